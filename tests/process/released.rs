//! What the released build 3c3161b has stored is opened whole, and its members are replaced by those of this
//! build one by one.
//!
//! The files are in `tests/data/released`.
//! `3c3161b/data.tar.xz` was made by that build's own commands: the directories of three members that held keys,
//! leases, topics, cursors and groups, after a stop in order (`stopped`) and after `kill -9` under load (`killed`);
//! a dump of the same cluster; key files, an allow-list and a configuration. `3c3161b/content.jsonl` is what that
//! build answers about them; `ZMESH_RELEASED_WRITE=zmesh` writes it anew with the binary that is named.

use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::Value;
use tempfile::TempDir;
use zmesh::keys::read_key_pair;
use zmesh_testkit::processes::Processes;

mod content;
mod upgrade;

use content::{Zmesh, assert_holds};

const RELEASED: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/data/released/3c3161b");

/// The stored files, in a folder that vanishes.
fn unpacked() -> TempDir {
    let dir = tempfile::tempdir().unwrap();
    let archive = Path::new(RELEASED).join("data.tar.xz");
    let tar = Command::new("tar").arg("-xJf").arg(archive).arg("-C").arg(dir.path()).status();
    assert!(tar.is_ok_and(|status| status.success()), "needs tar and xz");
    dir
}

/// Another binary than this build's, to write down what is expected.
fn writer() -> Option<PathBuf> {
    std::env::var_os("ZMESH_RELEASED_WRITE").map(PathBuf::from)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "full tier: needs tar and xz"]
async fn members_that_were_stopped_are_opened_whole() {
    open("stopped").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "full tier: needs tar and xz"]
async fn members_that_were_killed_are_opened_whole() {
    open("killed").await;
}

async fn open(how: &str) {
    let data = unpacked();
    let mut cluster = Processes::describe(3, &[]);
    for number in 0..cluster.count() {
        let stored = data.path().join(how).join(cluster.id(number)).join("data");
        Zmesh::alone().must(&["check", stored.to_str().unwrap()]);
        std::fs::rename(stored, cluster.data_dir(number)).unwrap();
        cluster.set_build(number, writer());
    }
    for number in 0..cluster.count() {
        cluster.spawn(number).await;
    }
    // All of them take part before their states are compared.
    let node = cluster.client("reader", 0).await;
    cluster.leader(&node, None).await;
    let found = Zmesh::of(&cluster, writer()).content();
    let file = Path::new(RELEASED).join("content.jsonl");
    if writer().is_some() {
        std::fs::write(&file, content::to_lines(&found)).unwrap();
    }
    assert_holds(&found, &content::from_lines(&std::fs::read_to_string(file).unwrap()));
    Zmesh::of(&cluster, None).must(&["check", "--online"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "full tier: needs tar and xz"]
async fn dump_is_restored_whole() {
    let data = unpacked();
    let dump = data.path().join("dump.jsonl");
    let cluster = Processes::start(1).await;
    let zmesh = Zmesh::of(&cluster, None);
    zmesh.must(&["restore", dump.to_str().unwrap()]);
    let again = data.path().join("again.jsonl");
    zmesh.must(&["dump", again.to_str().unwrap()]);
    let [stored, again] = [dump, again].map(|file| {
        let lines = content::from_lines(&std::fs::read_to_string(file).unwrap());
        content::dumped(lines)
    });
    assert_holds(&again, &stored);
}

/// Whoever may come in, and with which key and which settings, is the same.
#[test]
#[ignore = "full tier: needs tar and xz"]
fn keys_and_settings_are_read_as_they_were_meant() {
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
        let said = Zmesh::alone().in_dir(&dir).ask(&words);
        let expected = std::fs::read_to_string(dir.join(file)).unwrap();
        let expected = serde_json::Deserializer::from_str(&expected).into_iter::<Value>();
        assert_holds(&said, &expected.map(Result::unwrap).collect::<Vec<_>>());
    }
}
