//! Checking and repairing data directories from the command line.

use std::collections::BTreeMap;
use std::io::Write;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Stdio;

use serde_json::Value;
use tempfile::TempDir;

use super::nodes::{Served, done, failed, segment};
use super::{Run, finish, zmesh};

/// Returns a directory whose `data` belongs to a stopped node and holds a few writes.
pub(super) fn written() -> TempDir {
    let served = Served::start(&["--data-dir", "data", "--log-groups", "1"]);
    for key in ["a", "b", "c"] {
        assert_eq!(served.run(&["kv", "set", key, "value"]).exit, 0);
    }
    // The log's Raft group starts independently of the store's, so write to it too.
    let appended = served.run(&["log", "append", "orders", "one"]);
    assert_eq!(appended.exit, 0, "{appended:?}");
    let (exit, dir) = served.stop();
    assert_eq!(exit, Some(0));
    dir
}

/// Returns the contents of all files below a directory.
pub(super) fn image(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut files = BTreeMap::new();
    for entry in std::fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            files.extend(image(&path))
        } else {
            files.insert(path.clone(), std::fs::read(&path).unwrap());
        }
    }
    files
}

pub(super) fn run_in(dir: &TempDir, args: &[&str]) -> Run {
    finish(zmesh(dir.path()).args(args))
}

/// Flips a bit in the value of the first write, which is followed by others.
pub(super) fn damage(dir: &TempDir) -> (PathBuf, usize) {
    let segment = segment(&dir.path().join("data/kv"));
    let mut bytes = std::fs::read(&segment).unwrap();
    let at = bytes.windows(5).position(|window| window == b"value").unwrap();
    bytes[at] ^= 1;
    std::fs::write(&segment, &bytes).unwrap();
    (segment, at)
}

/// Damages the metadata of every replica, so that it is unknown whether there are other members.
pub(super) fn hide_membership(dir: &TempDir) {
    for service in ["kv", "log0"] {
        std::fs::write(dir.path().join("data").join(service).join("meta"), "damage").unwrap();
    }
}

/// An intact directory gives exit code 0, has its files listed, and is not modified.
#[test]
fn intact_directory_passes_the_check_unmodified() {
    let dir = written();
    let before = image(&dir.path().join("data"));
    let check = run_in(&dir, &["check", "data"]);
    assert_eq!((check.exit, check.stderr.as_str()), (0, ""), "{}", check.stdout);
    for text in ["data/kv/meta", "metadata", "segment", "data/kv: sound; node a, directory "] {
        assert!(check.stdout.contains(text), "{text} is not in {}", check.stdout);
    }
    let json = run_in(&dir, &["check", "data/kv", "--json"]);
    let report: Value = serde_json::from_str(&json.stdout).unwrap();
    assert_eq!((&report["sound"], &report["node"]), (&true.into(), &"a".into()));
    assert_eq!(report["last_index"], report["commit"], "nothing was lost: {report}");
    assert!(image(&dir.path().join("data")) == before, "the directory was changed");
}

/// Corruption gives exit code 5 with file and offset, and the directory is not modified.
#[test]
fn corruption_is_reported_with_file_and_offset() {
    let dir = written();
    let (segment, at) = damage(&dir);
    let before = image(&dir.path().join("data"));
    let check = run_in(&dir, &["check", "data"]);
    assert_eq!(check.exit, 5, "{}", check.stdout);
    let name = segment.file_name().unwrap().to_str().unwrap();
    let json = run_in(&dir, &["check", "data/kv", "--json"]);
    let report: Value = serde_json::from_str(&json.stdout).unwrap();
    let file = report["files"].as_array().unwrap().iter().find(|it| it["verdict"] == "damaged");
    let offset = file.unwrap()["offset"].as_u64().unwrap();
    // The record starts before its value.
    let before_value = u64::try_from(at).unwrap() - offset;
    assert!((32..200).contains(&before_value), "{report}");
    let message = format!("error: CORRUPT: data/kv/{name} is damaged at byte {offset}: ");
    assert!(check.stderr.starts_with(&message), "{}", check.stderr);
    assert!(check.stderr.ends_with("zmesh repair data\n"), "{}", check.stderr);
    assert!(check.stdout.contains("data/kv: NOT SOUND; node a"), "{}", check.stdout);
    assert!(image(&dir.path().join("data")) == before, "the directory was changed");
}

/// Without `--apply` nothing changes, and acknowledged entries are never truncated. If the damage
/// hides the membership, the remedy is to rejoin, with all old files kept.
#[test]
fn repair_plans_first_and_quarantines_the_directory_only_on_request() {
    let dir = written();
    // An intact replica would show that there is no other member.
    std::fs::remove_dir_all(dir.path().join("data/log0")).unwrap();
    let sound = run_in(&dir, &["repair", "data", "--rejoin", "--apply"]);
    assert_eq!(
        sound,
        done("data: sound; nothing to do\n"),
        "an intact directory is not quarantined"
    );
    let (segment, _) = damage(&dir);
    let before = image(&dir.path().join("data"));
    let name = segment.file_name().unwrap().to_str().unwrap();
    for args in [["repair", "data"].as_slice(), &["repair", "data", "--cut-unsynced", "--apply"]] {
        let plan = run_in(&dir, args);
        assert_eq!(plan.exit, 5, "{plan:?}");
        let text = format!("cannot repair data/kv/{name}: ");
        assert!(plan.stdout.starts_with(&text), "{plan:?}");
        assert!(plan.stderr.ends_with("zmesh repair data --rejoin --apply\n"), "{plan:?}");
        assert!(image(&dir.path().join("data")) == before, "the directory was changed");
    }
    assert_eq!(run_in(&dir, &["repair", "data", "--rejoin"]).exit, 5);
    assert!(image(&dir.path().join("data")) == before, "the directory was changed");

    let rejoin = run_in(&dir, &["repair", "data", "--rejoin", "--apply"]);
    assert_eq!((rejoin.exit, rejoin.stderr.as_str()), (0, ""), "{rejoin:?}");
    assert!(rejoin.stdout.contains("\n  zmesh member remove a\n"), "{rejoin:?}");
    let left: Vec<_> = image(&dir.path().join("data")).into_keys().collect();
    assert_eq!(left, [dir.path().join("data/kv/must-join")]);
    let quarantined = image(&dir.path().join("data.damaged-1"));
    let bytes = |files: &BTreeMap<PathBuf, Vec<u8>>| files.values().cloned().collect::<Vec<_>>();
    assert!(bytes(&quarantined) == bytes(&before), "files are missing");
}

/// The node would not start with it.
#[test]
fn directory_with_an_empty_key_file_is_not_sound() {
    let dir = written();
    assert_eq!(run_in(&dir, &["key", "new", "data/node.key"]).exit, 0);
    assert_eq!(run_in(&dir, &["check", "data"]).exit, 0);
    std::fs::write(dir.path().join("data/node.key"), "").unwrap();
    for command in ["check", "repair"] {
        let found = run_in(&dir, &[command, "data"]);
        assert!(found.exit == 5 && found.stderr.contains("data/node.key"), "{found:?}");
    }
}

/// With a new key, the other members would reject the node.
#[test]
fn recovered_and_rejoining_members_keep_their_keys() {
    let dir = written();
    let files = ["node.key", "node.allow"];
    files.iter().for_each(|name| std::fs::write(dir.path().join("data").join(name), name).unwrap());
    for (command, replacement) in [
        (["recover", "--force", "data", "--to", "new", "--yes"].as_slice(), "new"),
        (&["repair", "data", "--rejoin", "--apply"], "data"),
    ] {
        if command[0] == "repair" {
            hide_membership(&dir);
        }
        assert_eq!(run_in(&dir, command).exit, 0, "{command:?}");
        for name in files {
            let copy = std::fs::read_to_string(dir.path().join(replacement).join(name));
            assert_eq!(copy.unwrap(), name, "{command:?}");
        }
    }
}

/// A corrupt snapshot is not needed if the WAL continues from the previous one.
#[test]
fn corrupt_snapshot_is_quarantined_when_the_wal_covers_it() {
    let served =
        Served::start(&["--data-dir", "data", "--log-groups", "1", "--snapshot-entries", "5"]);
    for number in 0..30 {
        let key = format!("key-{number}");
        assert_eq!(served.run(&["kv", "set", &key, &"v".repeat(200)]).exit, 0);
    }
    let (_, dir) = served.stop();
    let data = dir.path().join("data/kv");
    let files = std::fs::read_dir(&data).unwrap().map(|entry| entry.unwrap().path());
    let mut snapshots: Vec<_> =
        files.filter(|file| file.extension().is_some_and(|it| it == "snapshot")).collect();
    snapshots.sort();
    assert!(snapshots.len() > 1, "{snapshots:?}");
    let newest = snapshots.last().unwrap();
    let mut bytes = std::fs::read(newest).unwrap();
    let at = bytes.len() / 2;
    bytes[at] ^= 1;
    std::fs::write(newest, &bytes).unwrap();
    let check = run_in(&dir, &["check", "data"]);
    assert_eq!(check.exit, 5, "{}", check.stdout);
    let name = newest.file_name().unwrap().to_str().unwrap();
    assert!(check.stderr.contains(&format!("data/kv/{name} is damaged at byte ")), "{check:?}");

    assert_eq!(run_in(&dir, &["repair", "data"]).exit, 5, "a dry run repairs nothing");
    let repaired = run_in(&dir, &["repair", "data", "--apply"]);
    assert_eq!((repaired.exit, repaired.stderr.as_str()), (0, ""), "{repaired:?}");
    assert!(repaired.stdout.contains("\ndata/kv: sound\n"), "{repaired:?}");
    assert!(data.join(format!("{name}.damaged-1")).exists());
    assert_eq!(run_in(&dir, &["check", "data"]).exit, 0);
    let again = Served::start_in(dir, &["--data-dir", "data", "--log-groups", "1"]);
    assert_eq!(again.run(&["kv", "get", "key-29"]).stdout, "v".repeat(200));
}

/// The last record of a single-node cluster is truncated only on request, and a copy is kept.
#[test]
fn corrupt_tail_is_truncated_only_on_request() {
    let served = Served::start(&["--data-dir", "data", "--log-groups", "1"]);
    assert_eq!(served.run(&["kv", "set", "first", "value"]).exit, 0);
    assert_eq!(served.run(&["kv", "set", "last", "value"]).exit, 0);
    // Kill the node, since a graceful stop would record the synced and committed positions.
    let dir = served.kill();
    let segment = segment(&dir.path().join("data/kv"));
    let mut bytes = std::fs::read(&segment).unwrap();
    let at = bytes.windows(5).rposition(|window| window == b"value").unwrap();
    bytes[at] ^= 1;
    std::fs::write(&segment, &bytes).unwrap();
    let refused = run_in(&dir, &["repair", "data", "--apply"]);
    assert_eq!(refused.exit, 5);
    assert!(refused.stdout.contains("--cut-unsynced"), "{refused:?}");
    assert!(std::fs::read(&segment).unwrap() == bytes, "the file was changed");

    let cut = run_in(&dir, &["repair", "data", "--apply", "--cut-unsynced"]);
    assert_eq!((cut.exit, cut.stderr.as_str()), (0, ""), "{cut:?}");
    let copy = segment.with_extension("wal.damaged-1");
    assert!(std::fs::read(copy).unwrap() == bytes, "the copy differs from the original");
    let again = Served::start_in(dir, &["--data-dir", "data", "--log-groups", "1"]);
    assert_eq!(again.run(&["kv", "get", "first"]).stdout, "value");
    assert_eq!(again.run(&["kv", "get", "last"]).exit, 1, "the truncated write is lost");
}

/// If two of three members are lost permanently, the third can found a new cluster from its data.
/// That needs two explicit flags and keeps the old directory.
#[test]
fn new_cluster_is_recovered_from_one_member() {
    let dir = written();
    let before = image(&dir.path().join("data"));
    let unconfirmed = run_in(&dir, &["recover", "--force", "data", "--to", "new"]);
    assert_eq!((unconfirmed.exit, unconfirmed.stdout.as_str()), (2, ""), "{unconfirmed:?}");
    assert_eq!(
        run_in(&dir, &["recover", "data", "--to", "new", "--yes"]).exit,
        2,
        "without --force"
    );
    assert!(!dir.path().join("new").exists(), "recovery ran without confirmation");

    let recovered = run_in(&dir, &["recover", "--force", "data", "--to", "new", "--yes"]);
    assert_eq!((recovered.exit, recovered.stderr.as_str()), (0, ""), "{recovered:?}");
    assert!(recovered.stdout.starts_with("kv: "), "{recovered:?}");
    assert!(recovered.stdout.contains("\nlog0: "), "{recovered:?}");
    assert!(recovered.stdout.ends_with("as new members\n"), "{recovered:?}");
    let after = image(&dir.path().join("data"));
    assert!(before.keys().all(|file| after.contains_key(file)), "files are missing");
    let again = run_in(&dir, &["recover", "--force", "data", "--to", "new", "--yes"]);
    assert_eq!(again.exit, 2, "the new directory is never overwritten: {again:?}");
    assert_eq!(run_in(&dir, &["check", "new"]).exit, 0);
    let served = Served::start_in(dir, &["--data-dir", "new", "--log-groups", "1"]);
    assert_eq!(served.run(&["kv", "get", "c"]).stdout, "value");
    assert_eq!(served.run(&["kv", "set", "d", "value"]).exit, 0);
}

/// A dump round-trips everything, including binary data. Restoring into a non-empty store needs a
/// flag, and a partial dump is always refused.
#[test]
fn dump_is_restored_completely_or_not_at_all() {
    let served = Served::start(&["--data-dir", "data", "--log-groups", "1"]);
    for number in [0, 100, 200] {
        let set = served.run(&["kv", "set", &format!("key-{number}"), &number.to_string()]);
        assert_eq!(set.exit, 0, "{}", set.stderr);
    }
    let mut command = served.command(&["kv", "set", "bytes", "-"]);
    let mut child = command.stdin(Stdio::piped()).stdout(Stdio::null()).spawn().unwrap();
    child.stdin.take().unwrap().write_all(b"\xff\0").unwrap();
    assert_eq!(child.wait().unwrap().code(), Some(0));
    for value in ["one", "two", "three"] {
        let appended = served.run(&["log", "append", "orders", value]);
        assert_eq!(appended.exit, 0, "{appended:?}");
    }
    let dump = served.run(&["dump", "all.dump"]);
    let text = "all.dump: 4 keys, 3 records of 1 topics\n";
    assert_eq!((dump.exit, dump.stdout.as_str()), (0, text), "{dump:?}");
    let mode = served.dir().join("all.dump").metadata().unwrap().permissions().mode();
    assert_eq!(mode & 0o777, 0o600, "others can read the dump");
    let text = std::fs::read_to_string(served.dir().join("all.dump")).unwrap();
    assert!(text.starts_with("{\"zmesh\":{\"version\":6,\"cluster\":\"zmesh\","), "{text}");
    assert!(text.contains("{\"key\":{\"key\":\"key-200\",\"value\":\"200\"}}\n"), "{text}");
    assert_eq!(served.run(&["dump"]).stdout, text, "standard output gets the same dump");
    let again = served.run(&["dump", "all.dump"]);
    assert_eq!(
        (again.exit, again.stderr.contains("all.dump already exists")),
        (1, true),
        "{again:?}"
    );

    let full = served.run(&["restore", "all.dump"]);
    assert_eq!(full.exit, 1, "{full:?}");
    assert!(full.stderr.contains("the store has 4 keys; nothing was written"), "{full:?}");

    let other = Served::start(&["--data-dir", "data", "--log-groups", "1"]);
    let file = other.dir().join("all.dump");
    let lines: Vec<&str> = text.split_inclusive('\n').collect();
    for (broken, exit) in [(lines[..3].concat(), 5), (text.replace("200", "201"), 5)] {
        std::fs::write(&file, broken).unwrap();
        let refused = other.run(&["restore", "all.dump"]);
        assert_eq!(refused.exit, exit, "{refused:?}");
        assert!(refused.stderr.contains("; nothing was written\n"), "{refused:?}");
        assert_eq!(other.run(&["kv", "get", "key-0"]).exit, 1, "the dump was partly restored");
    }
    std::fs::write(&file, &text).unwrap();
    let restored = other.run(&["restore", "all.dump"]);
    let message = "restored 4 keys, 3 records of 1 topics\n";
    assert_eq!((restored.exit, restored.stdout.as_str()), (0, message), "{restored:?}");
    assert_eq!(other.run(&["kv", "get", "key-200"]).stdout, "200");
    let bytes = other.command(&["kv", "get", "bytes"]).output().unwrap().stdout;
    assert_eq!(bytes, b"\xff\0");
    let merged = other.run(&["restore", "all.dump", "--merge", "--yes"]);
    assert_eq!(merged.exit, 0, "{merged:?}");
    let first = text.lines().skip(1);
    let second = other.run(&["dump"]).stdout;
    // These lines name the cluster, or count the others.
    let keys = |line: &&str| !["zmesh", "topic", "end"].contains(&line.split('"').nth(1).unwrap());
    let second: Vec<&str> = second.lines().filter(keys).collect();
    assert_eq!(first.filter(keys).collect::<Vec<_>>(), second, "the restored content differs");
}

/// `zcat all.gz | zmesh restore -`: input that can be read only once is also validated before any
/// write.
#[test]
fn dump_and_restore_work_with_pipes() {
    let served = Served::start(&["--data-dir", "data", "--log-groups", "1"]);
    assert_eq!(served.run(&["kv", "set", "colour", "green"]).exit, 0);
    assert_eq!(served.run(&["log", "append", "orders", "tea"]).exit, 0);
    let dump = served.run(&["dump", "-"]);
    assert_eq!((dump.exit, dump.stderr.as_str()), (0, ""), "no progress output without a terminal");
    assert!(!served.dir().join("-").exists(), "a file was written");

    let other = Served::start(&["--data-dir", "data", "--log-groups", "1"]);
    let restore = |text: &str| {
        let mut command = other.command(&["restore", "-"]);
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = command.spawn().unwrap();
        child.stdin.take().unwrap().write_all(text.as_bytes()).unwrap();
        let output = child.wait_with_output().unwrap();
        (output.status.code(), String::from_utf8(output.stderr).unwrap())
    };
    let (exit, message) = restore(&dump.stdout.replace("green", "grey"));
    assert_eq!(exit, Some(5), "{message}");
    assert!(message.contains("standard input, line 5: the dump was modified"), "{message}");
    assert!(message.contains("; nothing was written\n"), "{message}");
    assert_eq!(restore(&dump.stdout), (Some(0), String::new()));
    assert_eq!(other.run(&["kv", "get", "colour"]).stdout, "green");
    assert_eq!(other.run(&["log", "read", "orders"]).stdout, "tea\n");
}

#[test]
fn dump_and_restore_work_without_a_log() {
    let [from, to] = [(); 2].map(|()| Served::start(&["--data-dir", "data", "--log-groups", "0"]));
    assert_eq!(from.run(&["kv", "set", "colour", "green"]).exit, 0);
    let file = from.dir().join("all.dump").display().to_string();
    assert_eq!(from.json(&["dump", &file])["counts"]["keys"], 1);
    assert_eq!(to.json(&["restore", &file])["restored"]["keys"], 1);
    assert_eq!(to.run(&["kv", "get", "colour"]).stdout, "green");
}

#[test]
fn merge_reports_the_records_of_the_dump_that_a_topic_no_longer_has() {
    let served = Served::start(&["--data-dir", "data", "--log-groups", "1"]);
    assert_eq!(served.run(&["log", "append", "orders", "a", "b", "c"]).exit, 0);
    assert_eq!(served.run(&["dump", "all.dump"]).exit, 0);
    assert_eq!(served.run(&["log", "trim", "orders", "--before", "2", "--yes"]).exit, 0);
    let merge = ["restore", "all.dump", "--merge"];
    assert_eq!(served.run(&merge).stdout, "restored 0 keys, 1 records of 1 topics\n");
    let run = served.run(&[&merge[..], &["--json"]].concat());
    assert!(run.exit == 1 && run.stderr.contains("not restored: 2 records"), "{}", run.stderr);
    let json: Value = serde_json::from_str(&run.stdout).unwrap();
    assert_eq!(json["restored"]["records"], 3);
    assert_eq!(json["omitted"]["removed_records"], 2);
}

#[test]
fn plan_of_a_restore_counts_the_records_that_are_still_scheduled() {
    let served = Served::start(&["--data-dir", "data", "--log-groups", "1"]);
    let run = |command: &str| served.run(&Vec::from_iter(command.split(' ')));
    for command in ["log append t a b", "log append t c --deliver-after 1h", "dump all.dump"] {
        assert_eq!(run(command).exit, 0, "{command}");
    }
    let plan = run("restore all.dump --topic t --dry-run").stdout;
    assert_eq!(plan, "dry run:\ntopic t: exists, and gets 0 of 3 records\n");
}

#[test]
fn restore_of_a_part_changes_nothing_else() {
    let served = Served::start(&["--data-dir", "data", "--log-groups", "1"]);
    let run = |command: &str| served.run(&Vec::from_iter(command.split(' ')));
    let before =
        ["log append orders a b c", "log trim orders --before 1 --yes", "log append other x"];
    let keys = ["kv set app/a 1", "kv set balance 100", "dump all.dump"];
    let after = [
        "log delete orders --yes",
        "log delete other --yes",
        "kv set app/a 2",
        "kv set balance 40",
    ];
    for command in [&before[..], &keys, &after].concat() {
        assert_eq!(run(command).exit, 0, "{command}");
    }
    let plan = run("restore all.dump --topic orders --prefix app/ --dry-run").stdout;
    assert_eq!(
        plan,
        "dry run:\nkeys: 0 new, 1 kept\ntopic orders: is new, and gets 2 of 2 records\n\
         consumers repeat the jobs and transactions since the dump, and cancelled jobs return\n"
    );
    assert_eq!(run("restore all.dump --topic orders").exit, 0);
    assert_eq!(run("restore all.dump --prefix app/ --as old/").exit, 0);
    assert_eq!(run("log read orders --from 2").stdout, "c\n");
    let values = ["old/a", "app/a", "balance"].map(|key| run(&format!("kv get {key}")).stdout);
    assert_eq!(values, ["1", "2", "40"]);
    assert_ne!(run("log read other").exit, 0);

    assert_eq!(run("log append other new").exit, 0);
    for (flags, hint) in
        [("--topic other", "--as NEW"), ("--topic odrers", "has no topic"), ("--add", "--as NEW")]
    {
        let refused = run(&format!("restore all.dump {flags}"));
        assert!(refused.exit == 1 && refused.stderr.contains(hint), "{flags}: {}", refused.stderr);
    }
    assert_eq!(run("restore all.dump --topic other --as other.old").exit, 0);
    assert_eq!([run("log read other").stdout, run("log read other.old").stdout], ["new\n", "x\n"]);
}

/// A job that fails every night would otherwise fill the disk with partial files.
#[test]
fn failed_dump_leaves_no_file() {
    let dir = tempfile::tempdir().unwrap();
    let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let address = format!("tcp://{}", silent.local_addr().unwrap());
    let dump = ["dump", "all.dump", "--connect", &address, "--timeout", "300ms"];
    assert_eq!(run_in(&dir, &dump).exit, 3);
    assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0, "files were left behind");
}

/// A longer timeout would not help.
#[test]
fn dump_without_a_quorum_says_so() {
    let served = Served::start(&["--data-dir", "data", "--members", "a,b,c"]);
    let dump = ["dump", "all.dump", "--connect", "ipc://socket", "--timeout", "2s"];
    let dump = finish(zmesh(served.dir()).args(dump));
    assert!(dump.exit == 3 && dump.stderr.contains("more than half of the members"), "{dump:?}");
}

/// Concurrent writes of a running node would look like corruption.
#[test]
fn directory_in_use_is_not_checked() {
    let served = Served::start(&["--data-dir", "data", "--log-groups", "1"]);
    assert_eq!(served.run(&["kv", "set", "a", "value"]).exit, 0);
    let check = finish(zmesh(served.dir()).args(["check", "data"]));
    assert_eq!((check.exit, check.stdout.as_str()), (1, ""));
    assert!(check.stderr.starts_with("error: data/kv is in use by another process\n"));
    std::fs::create_dir(served.dir().join("empty")).unwrap();
    let nothing = finish(zmesh(served.dir()).args(["check", "empty"]));
    let stderr = "error: empty holds no replica\n  next: specify the --data-dir of a node\n";
    assert_eq!(nothing, failed(1, stderr));
}

/// If a Raft group of the log has no data left, its loss must not be silent.
#[test]
fn recovery_reports_which_raft_group_starts_empty() {
    let dir = written();
    std::fs::remove_dir_all(dir.path().join("data/log0")).unwrap();
    let recovered = run_in(&dir, &["recover", "--force", "data", "--to", "new", "--yes"]);
    assert_eq!((recovered.exit, recovered.stderr.as_str()), (0, ""), "{recovered:?}");
    let remark = "\nlog0: no data found, starting empty\n";
    assert!(recovered.stdout.contains(remark), "{recovered:?}");
}
