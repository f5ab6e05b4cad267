//! Commands that delete, overwrite or move data: a slip is refused before anything changes.

use std::fs;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::process::Stdio;

use serde_json::json;
use tempfile::TempDir;

use super::directories::{damage, hide_membership, image, run_in, written};
use super::nodes::{Served, done, serve};
use super::zmesh;

const REJOIN: &str = "repair data --rejoin --even-if-sound --apply";
const NODE: [&str; 4] = ["--data-dir", "data", "--log-groups", "1"];

fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

/// Asserts that a command fails with `exit` and `reason`, and changes no file.
#[track_caller]
fn assert_refused(dir: &TempDir, line: &str, exit: i32, reason: &str) {
    let before = image(dir.path());
    let run = run_in(dir, &words(line));
    assert!(run.exit == exit && run.stderr.contains(reason), "{line}: {run:?}");
    assert!(image(dir.path()) == before, "{line} changed a file");
}

#[track_caller]
fn assert_done(served: &Served, line: &str) {
    let run = served.run(&words(line));
    assert_eq!(run.exit, 0, "{line}: {run:?}");
}

/// It would restart empty, and serve that as the cluster's data.
#[test]
fn only_member_is_neither_allowed_nor_advised_to_rejoin() {
    let dir = written();
    assert_refused(&dir, REJOIN, 1, "only voter");
    damage(&dir);
    assert_refused(&dir, "repair data --rejoin --apply", 1, "only voter");
    assert_refused(&dir, "repair data", 5, "next: this is the only voter: keep this directory");
}

/// The initial members say nothing about who is a member today.
#[test]
fn rejoin_depends_on_the_latest_membership() {
    let served = Served::start(&NODE);
    let joining = words("--data-dir data-b --log-groups 1 --peer ipc://socket --join");
    let (mut second, _stdout, _) = serve(served.dir(), "b", "ipc://socket-b", &joining);
    assert_done(&served, "kv set colour green");
    assert_done(&served, "member add b --promote");
    assert_done(&served, "member remove a");
    second.kill().unwrap();
    second.wait().unwrap();
    let (_, dir) = served.stop();
    fs::remove_file(dir.path().join("socket-b")).unwrap();
    assert_refused(&dir, "repair data-b --rejoin --even-if-sound --apply", 1, "only voter");
    let founder = run_in(&dir, &words(REJOIN));
    assert_eq!(founder.exit, 0, "{founder:?}");
}

/// The printed steps must work, and must leave a member that restarts like any other.
#[test]
fn join_marker_is_removed_once_the_node_has_joined() {
    let dir = written();
    hide_membership(&dir);
    assert_eq!(run_in(&dir, &words(REJOIN)).exit, 0);
    let served = Served::start_in(dir, &words("--data-dir other --log-groups 1"));
    assert_done(&served, "kv set colour green");
    let joining = [&NODE[..], &words("--peer ipc://socket --join")].concat();
    let (mut second, _stdout, _) = serve(served.dir(), "b", "ipc://socket-b", &joining);
    assert_done(&served, "member add b");
    second.kill().unwrap();
    second.wait().unwrap();
    assert!(!served.dir().join("data/kv/must-join").exists());
}

/// Damage can hide whether there are other members. The link shows that the data is replaced on its
/// own file system.
#[test]
fn quarantined_node_never_forms_an_empty_cluster() {
    let dir = written();
    hide_membership(&dir);
    fs::rename(dir.path().join("data"), dir.path().join("volume")).unwrap();
    symlink("volume", dir.path().join("data")).unwrap();
    let rejoin = run_in(&dir, &words(REJOIN));
    assert_eq!(rejoin.exit, 0, "{rejoin:?}");
    assert!(dir.path().join("data").is_symlink());
    assert!(dir.path().join("volume.damaged-1/kv/meta").exists());
    let start = run_in(&dir, &[&words("serve --id a --bind ipc://socket")[..], &NODE].concat());
    assert!(start.exit == 2 && start.stderr.contains("start it with --join"), "{start:?}");
}

/// A parent directory may hold all members of a cluster, and anything else.
#[test]
fn directory_that_only_contains_a_data_directory_is_refused() {
    let dir = written();
    fs::create_dir(dir.path().join("all")).unwrap();
    fs::rename(dir.path().join("data"), dir.path().join("all/data")).unwrap();
    let reason = "it contains the data directory all/data";
    assert_refused(&dir, "repair all --rejoin --even-if-sound --apply", 2, reason);
    assert_refused(&dir, "recover --force --yes all --to new", 2, reason);
}

#[test]
fn recovery_checks_all_directories_before_it_writes() {
    let dir = written();
    let other = written();
    fs::rename(other.path().join("data"), dir.path().join("other")).unwrap();
    fs::create_dir(dir.path().join("used")).unwrap();
    fs::write(dir.path().join("used/log-groups"), "4\n").unwrap();
    for (arguments, reason) in [
        ("data other --to new", "different clusters"),
        ("data --to data/new", "within the old directory"),
        ("data --to used", "is not empty"),
        ("data/log0 --to new", "one Raft group of the log"),
    ] {
        assert_refused(&dir, &format!("recover --force --yes {arguments}"), 2, reason);
    }
}

/// `zmesh recover ... | head -1` must not leave a cluster that has its keys but not its topics.
#[test]
fn recovery_is_complete_or_cannot_be_started() {
    let dir = written();
    let (reader, unread) = std::io::pipe().unwrap();
    drop(reader);
    let mut recover = zmesh(dir.path());
    recover.args(words("recover --force --yes data --to new")).stdout(Stdio::from(unread));
    assert!(recover.status().unwrap().success());
    assert!(["log0/meta", "log-groups"].iter().all(|it| dir.path().join("new").join(it).exists()));

    fs::create_dir_all(dir.path().join("killed/unfinished-recovery")).unwrap();
    let start = run_in(&dir, &words("serve --id a --bind ipc://socket --data-dir killed"));
    assert!(start.exit == 2 && start.stderr.contains("did not finish"), "{start:?}");
}

#[test]
fn topic_commands_check_and_describe_what_they_discard() {
    let served = Served::start(&NODE);
    let run = |line: &str| served.run(&words(line));
    assert_done(&served, "log append jobs a b c d");
    let typo = run("log trim jobs --before 20");
    assert!(typo.exit == 1 && typo.stderr.contains("past the end of jobs, which is 4"), "{typo:?}");
    for (command, loss) in [
        ("trim jobs --before 2", "the records at offsets 0 to 1"),
        ("configure jobs --records 4", "nothing"),
        (
            "configure jobs --records 1 --age 7m",
            "the records at offsets 0 to 2; records older than 7m",
        ),
        ("delete jobs", "the records at offsets 0 to 3; its options, cursors and consumer groups"),
    ] {
        let expected = done(&format!("jobs: would discard {loss}\n"));
        assert_eq!(run(&format!("log {command} --dry-run")), expected);
    }
    let absent = served.json(&words("log delete absent --dry-run"));
    assert_eq!(absent, json!({ "topic": "absent", "would_discard": [] }));
    assert_eq!(run("log read jobs"), done("a\nb\nc\nd\n"));
    assert!(run("log cursors set jobs me 40").stderr.contains("past the end"));
    assert_eq!(run("log trim jobs --before end --yes"), done("OK first offset 4\n"));
}

#[test]
fn script_discards_nothing_without_consent() {
    let served = Served::start(&NODE);
    let run = |line: &str| served.run(&words(line));
    assert_done(&served, "log append jobs a b c d");
    assert_done(&served, "log consume jobs workers --count 2");
    assert_done(&served, "kv set shop/price 4");
    assert_done(&served, "kv set shop/price 5");
    for line in [
        "log delete jobs",
        "log trim jobs --before 1",
        "log configure jobs --records 3",
        "log configure jobs --age 1s",
        "log queue enable jobs",
        "log groups delete jobs workers",
        "kv clear  --prefix",
        "kv compact",
    ] {
        let refused = run(line);
        assert!(refused.exit == 2 && refused.stderr.contains("--yes"), "{line}: {refused:?}");
    }
    assert_eq!(run("log read jobs"), done("a\nb\nc\nd\n"));
    assert_eq!(run("kv list --count"), done("1\n"));
    assert_done(&served, "log create empty");
    assert_done(&served, "log delete empty");
}

#[test]
fn configure_changes_only_the_options_that_it_names() {
    let served = Served::start(&NODE);
    let json = |line: &str| served.json(&words(line));
    let created = json("log create users --age 1h --records 9 --compact --compact-after 30days");
    let mut options = created["options"].clone();
    options["record_bytes_max"] = json!(4 << 20);
    assert_eq!(json("log configure users --record-bytes-max 4MiB")["options"], options);
    assert_eq!(json("log configure users --compact")["options"], options);
    options["compaction"]["dirty_percent"] = json!(10);
    options["age"] = json!(null);
    assert_eq!(json("log configure users --dirty-percent 10 --age none")["options"], options);
    options["compaction"] = json!(null);
    assert_eq!(json("log configure users --compact=false")["options"], options);
    assert_eq!(served.run(&words("log configure users --compact-after 1h")).exit, 2);

    assert_done(&served, "log queue enable mails --keep-finished");
    assert_eq!(json("log queue enable mails")["until_consumed"], false);
    assert_eq!(json("log queue enable mails --keep-finished=false")["until_consumed"], true);
}

/// An unset shell variable must never select everything, and the last member holds the only copy.
#[test]
fn empty_arguments_and_the_last_member_destroy_nothing() {
    let served = Served::start(&NODE);
    assert_done(&served, "log append jobs a");
    assert_done(&served, "doc set plan 1");
    for line in ["doc delete ", "doc set plan ", "doc set plan -", "log trim jobs --before "] {
        assert_ne!(served.run(&words(line)).exit, 0, "{line}");
    }
    served.run(&words("log delete "));
    let last = served.run(&words("member remove a"));
    assert!(last.exit == 3 && last.stderr.contains("a is the only voter of kv"), "{last:?}");
    assert_eq!(served.run(&words("log read jobs")), done("a\n"));
    assert_eq!(served.run(&words("doc get plan")), done("1\n"));
}

/// They would overwrite a node's configuration, and write to its data.
#[test]
fn local_clusters_and_plots_overwrite_no_foreign_file() {
    let dir = tempfile::tempdir().unwrap();
    fs::create_dir(dir.path().join("n2")).unwrap();
    fs::write(dir.path().join("n2/zmesh.toml"), "# Mine.\n").unwrap();
    fs::write(dir.path().join("cluster.lock"), "").unwrap();
    for command in ["demo", "bench set"] {
        assert_refused(&dir, &format!("{command} --dir ."), 1, "n2 is not empty");
    }
    assert_refused(&dir, "bench set --plot n2/zmesh.toml", 2, "is not an SVG image");
}

#[test]
fn revocation_edits_the_real_allow_list_and_no_other_file() {
    let dir = tempfile::tempdir().unwrap();
    let key = run_in(&dir, &words("key new node.key")).stdout.trim().to_owned();
    assert_refused(&dir, "key new node.key", 2, "node.key");
    fs::write(dir.path().join("backup.gz"), b"\x1f\x8b\x08\xff\r\n\xfe").unwrap();
    for file in ["node.key", "backup.gz"] {
        let revoke = format!("key revoke {key} --allow-list {file}");
        assert_refused(&dir, &revoke, 2, "is not an allow-list");
    }
    let shared = dir.path().join("shared");
    fs::write(&shared, format!("app client {key}\n")).unwrap();
    fs::set_permissions(&shared, fs::Permissions::from_mode(0o640)).unwrap();
    symlink("shared", dir.path().join("node.allow")).unwrap();
    assert_eq!(run_in(&dir, &words("key revoke app --allow-list node.allow")), done(""));
    assert_eq!(fs::read_to_string(&shared).unwrap(), format!("app revoked {key}\n"));
    assert_eq!(fs::metadata(&shared).unwrap().permissions().mode() & 0o777, 0o640);
}
