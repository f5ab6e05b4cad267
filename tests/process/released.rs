//! Compatibility with the released build 3c3161b: its stored data opens completely, and its members
//! can be upgraded to this build one by one.
//!
//! The files are in `tests/data/released`. `3c3161b/data.tar.xz` was created with that build's own
//! commands. It holds the directories of three members with keys, leases, topics, cursors and
//! consumer groups, after a graceful stop (`stopped`) and after `kill -9` under load (`killed`); a
//! dump of the same cluster; and key files, an allow-list and a configuration.
//! `3c3161b/content.jsonl` is that build's output for them; `ZMESH_RELEASED_WRITE=zmesh`
//! regenerates it with the named binary.

use std::path::{Path, PathBuf};

use serde_json::Value;
use tempfile::TempDir;
use zmesh::keys::read_key_pair;
use zmesh_testkit::processes::Processes;

mod content;
mod gateway;
mod upgrade;

use content::{Zmesh, assert_holds};

const RELEASED: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/data/released/3c3161b");

/// Unpacks the stored files into a temporary directory.
fn unpacked() -> TempDir {
    let dir = tempfile::tempdir().unwrap();
    let archive = Path::new(RELEASED).join("data.tar.xz");
    let tar =
        zmesh_testkit::command("tar").arg("-xJf").arg(archive).arg("-C").arg(dir.path()).status();
    assert!(tar.is_ok_and(|status| status.success()), "needs tar and xz");
    dir
}

/// Returns the binary with which to regenerate the expected output, if one is set.
fn writer() -> Option<PathBuf> {
    std::env::var_os("ZMESH_RELEASED_WRITE").map(PathBuf::from)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "full tier: needs tar and xz"]
async fn data_of_stopped_members_opens_completely() {
    open("stopped").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "full tier: needs tar and xz"]
async fn data_of_killed_members_opens_completely() {
    open("killed").await;
}

async fn open(how: &str) {
    let data = unpacked();
    let mut cluster = Processes::describe(3, &[]);
    for number in 0..cluster.count() {
        let stored = data.path().join(how).join(cluster.id(number)).join("data");
        Zmesh::offline().run(&["check", stored.to_str().unwrap()]);
        std::fs::rename(stored, cluster.data_dir(number)).unwrap();
        cluster.set_build(number, writer());
    }
    for number in 0..cluster.count() {
        cluster.spawn(number).await;
    }
    // All members must be running before their states are compared.
    let node = cluster.client("reader", 0).await;
    cluster.leader(&node, None).await;
    let found = Zmesh::of(&cluster, writer()).content();
    let file = Path::new(RELEASED).join("content.jsonl");
    if writer().is_some() {
        std::fs::write(&file, content::to_lines(&found)).unwrap();
    }
    assert_holds(&found, &content::from_lines(&std::fs::read_to_string(file).unwrap()));
    Zmesh::of(&cluster, None).run(&["check", "--online"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "full tier: needs tar and xz"]
async fn dump_is_restored_completely() {
    let data = unpacked();
    let dump = data.path().join("dump.jsonl");
    let cluster = Processes::start(1).await;
    let zmesh = Zmesh::of(&cluster, None);
    zmesh.run(&["restore", dump.to_str().unwrap()]);
    let again = data.path().join("again.jsonl");
    zmesh.run(&["dump", again.to_str().unwrap()]);
    let [stored, again] = [dump, again].map(|file| {
        let lines = content::from_lines(&std::fs::read_to_string(file).unwrap());
        content::dumped(lines)
    });
    assert_holds(&again, &stored);
}

/// Keys, allow-list and settings keep their meaning.
#[test]
#[ignore = "full tier: needs tar and xz"]
fn keys_and_settings_keep_their_meaning() {
    let data = unpacked();
    let dir = data.path().join("config");
    for name in ["app", "lost", "node", "other"] {
        let pair = read_key_pair(&dir.join(format!("{name}.key"))).unwrap();
        if let Ok(public) = std::fs::read_to_string(dir.join(format!("{name}.public"))) {
            assert_eq!(pair.public().to_string(), public.trim());
        }
    }
    for (command, file) in [
        ("key list --allow-list node.allow", "allow.json"),
        ("config print --config zmesh.toml", "config.json"),
    ] {
        let words: Vec<&str> = command.split(' ').collect();
        let printed = Zmesh::offline().in_dir(&dir).json(&words);
        let expected = std::fs::read_to_string(dir.join(file)).unwrap();
        let expected = serde_json::Deserializer::from_str(&expected).into_iter::<Value>();
        assert_holds(&printed, &expected.map(Result::unwrap).collect::<Vec<_>>());
    }
}
