//! The key-value store from the command line: conditions, lists, watches, transactions, leases and
//! locks.

use std::io::{BufRead, BufReader, Read, Write};
use std::process::{Child, ChildStdout, Command, Stdio};

use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};

use super::nodes::{Served, done, failed};
use super::{Run, finish, zmesh};

fn start() -> Served {
    Served::start(&["--data-dir", "data"])
}

/// Runs a command and parses its JSON lines.
fn lines(served: &Served, args: &[&str]) -> Vec<Value> {
    let run = served.run(&[args, &["--json"]].concat());
    assert_eq!((run.exit, run.stderr.as_str()), (0, ""), "{args:?}");
    run.stdout.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
}

fn revision(run: &Run) -> u64 {
    let revision = run.stdout.strip_prefix("OK revision ");
    let revision = revision.unwrap_or_else(|| panic!("{}{}", run.stdout, run.stderr));
    revision.trim_end().parse().unwrap()
}

/// Without conditions, two read-modify-write scripts would lose an update.
#[test]
fn write_with_a_failed_condition_is_refused_with_a_reason() {
    let served = start();
    let created = revision(&served.run(&["kv", "set", "k", "1", "--if-absent"]));
    let conflict = failed(
        1,
        &format!(
            "error: CAS_FAILED: a condition did not hold: the key is at revision {created}; \
             nothing was written\n"
        ),
    );
    assert_eq!(served.run(&["kv", "set", "k", "2", "--if-absent"]), conflict);
    assert_eq!(served.run(&["kv", "set", "k", "2", "--if-revision", "1"]), conflict);
    assert_eq!(served.run(&["kv", "clear", "k", "--if-value", "2"]), conflict);
    let at = created.to_string();
    let changed = revision(&served.run(&["kv", "set", "k", "2", "--if-revision", &at]));
    assert!(changed > created);
    let previous = served.json(&["kv", "set", "k", "3", "--if-exists", "--previous"]);
    assert_eq!(previous["previous"]["value"], "2");

    assert_eq!(served.run(&["kv", "get", "k", "--revision", &at]), done("1"));
    assert_eq!(served.run(&["kv", "get", "k", "--at-least", &at]), done("3"));
    let history = served.run(&["kv", "history", "k", "--limit", "2"]);
    assert_eq!(history, done(&format!("{created} set k 1\n{changed} set k 2\n")));
    assert_eq!(served.run(&["kv", "compact", "--yes"]).exit, 0);
    let compacted = served.run(&["kv", "get", "k", "--revision", &at]);
    assert_eq!(compacted.exit, 1);
    assert!(compacted.stderr.starts_with("error: COMPACTED: "), "{}", compacted.stderr);
}

/// A level below `quorum` must not be mistaken for a stronger one, and an unreachable level must be
/// reported as an error.
#[test]
fn write_reports_the_acknowledgement_level() {
    let served = start();
    let none = served.run(&["kv", "set", "n", "1", "--acks", "none"]);
    assert_eq!(none, done("OK none, not known to be applied\n"));
    revision(&served.run(&["kv", "set", "k", "2", "--acks", "all:1"]));
    let all = served.json(&["kv", "clear", "k", "--acks", "all"]);
    assert_eq!(all["level"], "all");
    let short = served.run_within("3s", &["kv", "set", "k", "3", "--acks", "all:2"]);
    assert_eq!(short.exit, 3);
    assert!(short.stderr.starts_with("error: INSUFFICIENT_ISR: "), "{}", short.stderr);
    assert_eq!(served.run(&["kv", "get", "k"]).exit, 1, "a refused write was applied");
}

/// Lists are sorted and paginated transparently. Also covers counters and limits.
#[test]
fn keys_are_listed_counted_and_cleared_by_prefix() {
    let served = start();
    assert_eq!(served.run(&["kv", "add", "n/1"]), done("1\n"));
    assert_eq!(served.run(&["kv", "add", "n/1", "-3"]), done("-2\n"));
    assert_eq!(served.run(&["kv", "set", "n/2", "two\nlines"]).exit, 0);
    assert_eq!(served.run(&["kv", "set", "other", "x"]).exit, 0);
    let no_number = served.run(&["kv", "add", "other"]);
    assert!(no_number.stderr.starts_with("error: NOT_A_NUMBER: "), "{}", no_number.stderr);
    assert_eq!(no_number.exit, 1);

    let rows = lines(&served, &["kv", "list", "n/"]);
    let values: Vec<_> = rows.iter().map(|row| (&row["key"], &row["value"])).collect();
    assert_eq!(values, [(&json!("n/1"), &json!("-2")), (&json!("n/2"), &json!("two\nlines"))]);
    let keys = lines(&served, &["kv", "list", "--keys-only", "--reverse", "--limit", "2"]);
    assert_eq!((&keys[0]["key"], &keys[1]["key"]), (&json!("other"), &json!("n/2")));
    assert_eq!((keys.len(), &keys[0]["value"]), (2, &Value::Null));
    let table = served.run(&["kv", "list", "n/2"]).stdout;
    assert!(table.ends_with("  two\\nlines\n"), "one line for each key: {table:?}");

    assert_eq!(served.run(&["kv", "list", "--count"]), done("3\n"));
    let cleared = served.run(&["kv", "clear", "n/", "--prefix"]);
    assert!(cleared.stdout.ends_with(", 2 keys cleared\n"), "{}", cleared.stdout);
    assert_eq!(served.run(&["kv", "list", "--count"]), done("1\n"));
    let state = served.json(&["kv", "limits", "--bytes-max", "1KiB"]);
    assert_eq!((&state["keys"], &state["limits"]["bytes_max"]), (&json!(1), &json!(1024)));
    let full = served.run(&["kv", "set", "large", &"x".repeat(2_000)]);
    assert_eq!(full.exit, 1);
    assert!(full.stderr.starts_with("error: QUOTA_EXCEEDED: "), "{}", full.stderr);
}

/// A watch from revision 0 shows all changes, and those of a transaction share one revision.
#[test]
fn watch_prints_what_a_transaction_did() {
    let served = start();
    let txn = |script: &Value| {
        let mut command = zmesh(served.dir());
        command.args(["kv", "txn", "--connect", "ipc://socket", "--timeout", "20s"]);
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = command.spawn().unwrap();
        child.stdin.take().unwrap().write_all(script.to_string().as_bytes()).unwrap();
        let output = child.wait_with_output().unwrap();
        let text = |bytes| String::from_utf8(bytes).unwrap();
        (output.status.code().unwrap(), text(output.stdout), text(output.stderr))
    };
    let script = json!({
        "if": [{ "key": "a", "absent": true }],
        "then": [{ "set": "a", "value": "1" }, { "add": "n", "by": 7 }, { "get": "a" }],
    });
    let (exit, stdout, stderr) = txn(&script);
    assert_eq!((exit, stderr.as_str()), (0, ""));
    let found: Value = serde_json::from_str(&stdout).unwrap();
    let at = &found["revision"];
    assert_eq!(
        (&found["succeeded"], &found["results"][1]),
        (&json!(true), &json!({ "number": 7 }))
    );
    assert_eq!(found["results"][2]["entry"]["value"], "1");
    let (exit, stdout, stderr) = txn(&script);
    assert_eq!((exit, stdout.as_str()), (1, ""));
    assert!(stderr.starts_with("error: CAS_FAILED: condition 1 does not hold"), "{stderr}");
    let other = json!({
        "if": [{ "key": "a", "value": "2" }],
        "else": [{ "clear_prefix": "a" }, { "clear": "n" }],
    });
    let (exit, stdout, _) = txn(&other);
    let found: Value = serde_json::from_str(&stdout).unwrap();
    let results = json!([{ "cleared": 1, "more": false }, { "cleared": 1 }]);
    assert_eq!((exit, &found["succeeded"], &found["results"]), (0, &json!(false), &results));
    assert_eq!(txn(&json!({ "if": [{ "key": "a" }] })).0, 2);
    assert_eq!(txn(&json!({ "them": [] })).0, 2);

    let then = &found["revision"];
    let watch = served.run(&["kv", "watch", "--after", "0", "--limit", "4"]);
    let expected = format!("{at} set a 1\n{at} set n 7\n{then} clear a\n{then} clear n\n");
    assert_eq!(watch, done(&expected));
    let before =
        lines(&served, &["kv", "watch", "n", "--after", "0", "--limit", "2", "--previous"]);
    assert_eq!(
        (&before[1]["event"], &before[1]["previous"]["value"]),
        (&json!("clear"), &json!("7"))
    );
}

/// Revoking a lease clears the keys attached to it.
#[test]
fn keys_are_cleared_with_their_lease() {
    let served = start();
    let granted = served.run(&["kv", "lease", "grant", "1h"]);
    let id = granted.stdout.trim_end();
    assert_eq!(served.run(&["kv", "set", "k", "v", "--lease", id]).exit, 0);
    assert_eq!(served.run(&["kv", "lease", "keep", id]), done(&format!("{id}\n")));
    let leases = lines(&served, &["kv", "lease", "list"]);
    let lease = json!({ "id": id.parse::<u64>().unwrap(), "ttl_ms": 3_600_000, "keys": 1 });
    assert_eq!(leases, [lease]);
    assert_eq!(served.run(&["kv", "lease", "revoke", id]).exit, 0);
    assert_eq!(served.run(&["kv", "get", "k"]).exit, 1);
    let gone = format!("error: LEASE_NOT_FOUND: there is no lease {id}; nothing was written\n");
    assert_eq!(served.run(&["kv", "lease", "keep", id]), failed(1, &gone));
}

fn lock(served: &Served, flags: &[&str], script: &str) -> Command {
    let mut command = zmesh(served.dir());
    let connect = ["--connect", "ipc://socket", "--timeout", "20s"];
    command.args(["lock", "l"]).args(connect).args(flags).args(["--", "sh", "-c", script]);
    command
}

/// Writes of a command under a lock are fenced automatically, and `zmesh lock` returns the
/// command's exit code.
#[test]
fn command_runs_under_a_lock_and_its_writes_are_fenced() {
    let served = start();
    let write = |then: &str| {
        let zmesh = env!("CARGO_BIN_EXE_zmesh");
        format!("{zmesh} kv set k v --connect ipc://socket --timeout 20s >/dev/null && {then}")
    };
    let held = finish(&mut lock(&served, &[], &write("echo $ZMESH_FENCE; exit 7")));
    assert_eq!((held.exit, held.stderr.as_str()), (7, ""));
    let fence = held.stdout.trim_end();
    assert!(fence.starts_with("_lock/l/"), "{fence}");
    assert_eq!(served.run(&["kv", "get", "k"]), done("v"));
    let late = served.run(&["kv", "set", "k", "late", "--fence", fence]);
    let fenced = "error: FENCED: the lock is not held with this token; nothing was written\n";
    assert_eq!(late, failed(1, fenced));
    // The fencing token comes with its cluster id and is invalid in any other cluster.
    let printed = finish(&mut lock(&served, &[], "echo $ZMESH_FENCE_CLUSTER"));
    let is = printed.stdout.trim_end();
    let was = "00000000-0000-0000-0000-000000000007";
    let under = |cluster| ["kv", "set", "k", "late", "--fence", fence, "--fence-cluster", cluster];
    assert_eq!(served.run(&under(is)), failed(1, fenced));
    let elsewhere = served.run(&under(was));
    let message = format!(
        "error: OTHER_CLUSTER: expected cluster {was}, but the replicas belong to cluster {is}; \
         nothing was written\n"
    );
    assert_eq!(elsewhere.exit, 1);
    assert!(elsewhere.stderr.starts_with(&message), "{}", elsewhere.stderr);
    assert_eq!(finish(&mut lock(&served, &[], "exit 0")), done(""));
}

/// Starts a script under the lock and returns once the lock is held.
fn hold(served: &Served, flags: &[&str], script: &str) -> (Child, BufReader<ChildStdout>) {
    hold_from(served, flags, &format!("echo held; {script}"))
}

/// Like [`hold`], for a script that prints `held` itself when it is ready.
fn hold_from(served: &Served, flags: &[&str], script: &str) -> (Child, BufReader<ChildStdout>) {
    let mut command = lock(served, flags, script);
    let mut holder = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let mut stdout = BufReader::new(holder.stdout.take().unwrap());
    let mut line = String::new();
    stdout.read_line(&mut line).unwrap();
    assert_eq!(line, "held\n");
    (holder, stdout)
}

/// Reads the remaining output, which ends when every process that could write to it has exited.
fn rest(mut stdout: BufReader<ChildStdout>) -> String {
    let mut rest = String::new();
    stdout.read_to_string(&mut rest).unwrap();
    rest
}

/// Starts a pipeline, a job in a separate process group, and a process that ignores signals. Any of
/// them that survives prints a line.
const PROCESS_TREE: &str = "(sleep 30; echo left) | cat & (trap '' TERM INT HUP QUIT; sleep 30; echo deaf) & \
                      bash -c 'set -m; (sleep 30; echo job) & wait' & wait; wait; wait";

/// Neither a command nor its descendants may keep running without the lock.
#[test]
fn command_and_its_descendants_are_killed_when_the_lock_is_lost() {
    let served = start();
    let revoke = || {
        let leases = lines(&served, &["kv", "lease", "list"]);
        served.run(&["kv", "lease", "revoke", &leases[0]["id"].to_string()])
    };
    let clear = || served.run(&["kv", "clear", "--prefix", "_lock/l/"]);
    for break_lock in [&revoke as &dyn Fn() -> Run, &clear] {
        let (holder, stdout) = hold(&served, &[], PROCESS_TREE);
        let refused = finish(&mut lock(&served, &["--try"], "exit 0"));
        assert_eq!(refused, failed(1, "error: the lock l is held or has waiters\n"));
        assert_eq!(break_lock().exit, 0);
        assert_eq!(rest(stdout), "");
        let output = holder.wait_with_output().unwrap();
        let stderr = String::from_utf8(output.stderr).unwrap();
        assert_eq!(output.status.code(), Some(4), "{stderr}");
        assert!(stderr.starts_with("error: LOCK_LOST: the lock l was lost"), "{stderr}");
    }
}

/// Whether this process ignores SIGHUP, which is the first bit of the mask.
fn ignores_sighup() -> bool {
    let status = std::fs::read_to_string("/proc/self/status").unwrap();
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:")).unwrap();
    u64::from_str_radix(mask.trim(), 16).unwrap() & 1 == 1
}

/// A signalled command may need to clean up, and the next holder waits for that.
#[test]
fn command_gets_the_signal_once_and_keeps_the_lock_until_it_exits() {
    let served = start();
    // A shell started under `nohup` ignores SIGHUP.
    let hangup = Some(Signal::HUP).filter(|_| !ignores_sighup());
    for signal in [Signal::TERM, Signal::INT, Signal::QUIT].into_iter().chain(hangup) {
        let number = signal.as_raw();
        let script = format!(
            "trap 'echo told' {number}; (echo held; exec sleep 30) & wait; \
             for _ in 1 2 3 4; do sleep 0.1; done; {} lock l --try -- true || echo tidy; exit 7",
            env!("CARGO_BIN_EXE_zmesh")
        );
        let (mut holder, stdout) = hold_from(&served, &[], &script);
        // Like `systemctl stop`, which signals every process of a service.
        let child = Pid::from_child(&holder);
        kill_process(child, signal).unwrap();
        assert_eq!(rest(stdout), "told\ntidy\n", "signal {number}");
        assert_eq!(holder.wait().unwrap().code(), Some(7));
        assert_eq!(finish(&mut lock(&served, &["--try"], "exit 0")), done(""));
    }
    // A command that does not exit is killed with all its descendants.
    let (mut holder, stdout) = hold_from(
        &served,
        &["--grace", "100ms"],
        &format!("trap '' TERM; echo held; {PROCESS_TREE}"),
    );
    kill_process(Pid::from_child(&holder), Signal::TERM).unwrap();
    assert_eq!((rest(stdout).as_str(), holder.wait().unwrap().code()), ("", Some(128 + 9)));
}

/// The lock can no longer be renewed, so the command must not continue.
#[test]
fn command_is_terminated_when_zmesh_lock_is_killed_or_hangs() {
    let served = start();
    let (mut holder, stdout) = hold(&served, &["--ttl", "2s"], PROCESS_TREE);
    holder.kill().unwrap();
    holder.wait().unwrap();
    assert_eq!(rest(stdout), "");

    // Jobs in a separate process group, whose shell has exited or exits first.
    let job = "(trap \"\" TERM HUP; echo held; sleep 30; echo job) &";
    for shell in [format!("bash -c 'set -m; {job}'"), format!("bash -c 'set -m; {job} wait'")] {
        let (mut holder, stdout) =
            hold_from(&served, &["--ttl", "2s"], &format!("{shell}; sleep 30"));
        holder.kill().unwrap();
        holder.wait().unwrap();
        assert_eq!(rest(stdout), "", "{shell}");
    }

    let script = "trap 'echo told' TERM; echo held; sleep 30 & wait; exit 0";
    let (mut holder, mut stdout) = hold_from(&served, &["--ttl", "2s"], script);
    kill_process(Pid::from_child(&holder), Signal::STOP).unwrap();
    let mut line = String::new();
    stdout.read_line(&mut line).unwrap();
    assert_eq!(line, "told\n");
    kill_process(Pid::from_child(&holder), Signal::CONT).unwrap();
    assert_eq!(holder.wait().unwrap().code(), Some(4), "the lost lock is reported");
}

/// The wait limit applies to acquiring the lock, not to running the command.
#[test]
fn waiting_for_a_lock_can_be_limited() {
    let served = start();
    let (mut holder, stdout) = hold(&served, &[], "sleep 30; echo left");
    for (flags, exit, error) in [
        (["--wait", "0s"], 1, "error: the lock l is held or has waiters\n"),
        (["--wait", "100ms"], 3, "error: the lock l is still held after 100ms;"),
    ] {
        let refused = finish(&mut lock(&served, &flags, "echo ran"));
        assert_eq!((refused.exit, refused.stdout.as_str()), (exit, ""));
        assert!(refused.stderr.starts_with(error), "{}", refused.stderr);
    }
    let mut in_all = zmesh(served.dir());
    in_all.args(["lock", "l", "--connect", "ipc://socket", "--timeout", "1s", "--", "echo", "ran"]);
    let refused = finish(&mut in_all);
    assert_eq!((refused.exit, refused.stdout.as_str()), (3, ""));
    kill_process(Pid::from_child(&holder), Signal::TERM).unwrap();
    assert_eq!((rest(stdout).as_str(), holder.wait().unwrap().code()), ("", Some(128 + 15)));
}

/// The exit code shows whether the command was not found, ran, or was killed.
#[test]
fn exit_code_follows_shell_conventions() {
    let served = start();
    std::fs::write(served.dir().join("plain"), "").unwrap();
    for (command, exit) in
        [(&["./missing"][..], 127), (&["./plain"], 126), (&["sh", "-c", "kill -9 $$"], 137)]
    {
        let mut lock = zmesh(served.dir());
        lock.args(["lock", "l", "--connect", "ipc://socket", "--"]).args(command);
        assert_eq!(finish(&mut lock).exit, exit, "{command:?}");
    }
}

/// Under the lock, `zmesh` needs no connection flags in any directory. A daemon that outlives the
/// lock gets an error that explains why it cannot write.
#[test]
fn command_reaches_its_cluster_by_its_environment() {
    let served = start();
    let write = format!("cd /; {} kv set k v", env!("CARGO_BIN_EXE_zmesh"));
    let late = format!("{write}; (while {write} >/dev/null; do :; done) 2>&1 &");
    let run = finish(&mut lock(&served, &[], &late));
    assert_eq!((run.exit, run.stderr.as_str()), (0, ""));
    assert!(run.stdout.contains("error: FENCED: "), "{}", run.stdout);
    assert!(run.stdout.contains("unset ZMESH_FENCE"), "{}", run.stdout);
}

/// At a terminal the command is the foreground job: it reads the input and gets Ctrl-Z and Ctrl-C.
/// The lock stays held while it is suspended.
#[cfg(target_os = "linux")]
#[test]
#[ignore = "full tier: needs script and bash"]
fn command_owns_the_terminal_and_keeps_its_lock_while_suspended() {
    use super::terminal::{PROMPT, Terminal};

    let served = start();
    let mut terminal = Terminal::open(served.dir());
    let script = "read x; echo \"<$x>\"; trap \"echo told; exit 7\" INT; cat";
    let lock_command = "\"$BINARY\" lock l --connect ipc://socket --ttl 2s";
    terminal.press(&format!("{lock_command} -- sh -c '{script}'\ntyped\n"));
    terminal.wait_for("<typed>");
    // Wait until `cat` runs: dash cannot stop while a child that it started with vfork is stopped.
    terminal.press("once\n");
    terminal.wait_for("once\r\nonce\r\n");
    terminal.press("\x1a");
    terminal.wait_for("Stopped");
    terminal.wait_for(PROMPT);
    // Wait for longer than the lock would last without renewal.
    assert_eq!(finish(&mut lock(&served, &["--wait", "4s"], "exit 0")).exit, 3);
    terminal.press("fg\n");
    terminal.wait_for("cat'\r\n");
    terminal.press("again\n");
    terminal.wait_for("again\r\nagain\r\n");
    terminal.press("\x03");
    terminal.wait_for("told");
    terminal.wait_for(PROMPT);
    terminal.press("echo \"<$?>\"\n");
    terminal.wait_for("<7>");
}

/// A script can pass keys from one command to the next, including binary keys.
#[test]
fn binary_keys_round_trip_through_the_output() {
    let served = start();
    for (key, encoding) in
        [("two\nlines\t\u{7f}", "utf-8"), ("/wA=", "base64"), ("gr\u{fc}n", "utf-8")]
    {
        let of = ["--key-encoding", encoding];
        let set = served.json(&[&["kv", "set", key, "v"], &of[..]].concat());
        let reported = set["key_encoding"].as_str().unwrap_or("utf-8");
        assert_eq!((set["key"].as_str().unwrap(), reported), (key, encoding));
        assert_eq!(served.run(&[&["kv", "get", key], &of[..]].concat()), done("v"));
    }
    let rows = lines(&served, &["kv", "list"]);
    assert_eq!(rows.len(), 3);
    for row in rows {
        let key = row["key"].as_str().unwrap();
        let encoding = row["key_encoding"].as_str().unwrap_or("utf-8");
        let clear = served.run(&["kv", "clear", key, "--key-encoding", encoding, "--if-exists"]);
        assert_eq!(clear.exit, 0, "{row}");
    }
    let watch = lines(&served, &["kv", "watch", "--after", "0", "--limit", "6"]);
    assert_eq!(watch.iter().filter(|event| event["key"] == "/wA=").count(), 2);
    let wrong = served.run(&["kv", "get", "?", "--key-encoding", "base64"]);
    assert!(wrong.exit == 2 && wrong.stderr.contains("invalid base64"), "{wrong:?}");
}

/// Files from Windows end each variable with a carriage return.
#[test]
fn padded_variable_is_refused_by_name() {
    let dir = tempfile::tempdir().unwrap();
    for (name, value) in [
        ("ZMESH_CLUSTER", "zmesh\r"),
        ("ZMESH_KEY_FILE", " "),
        ("ZMESH_PEERS", "ipc://socket, ipc://other"),
    ] {
        let refused = finish(zmesh(dir.path()).env(name, value).args(["config", "check"]));
        let message = format!("error: {name} has whitespace around a value\n");
        assert!(refused.exit == 2 && refused.stderr.starts_with(&message), "{refused:?}");
    }
}

/// If a template leaves the variable empty, the port must not open without a password.
#[test]
fn empty_variable_is_not_taken_for_unset() {
    let dir = tempfile::tempdir().unwrap();
    let mut check = zmesh(dir.path());
    let refused = finish(check.env("ZMESH_REDIS_PASSWORD_FILE", "").args(["config", "check"]));
    assert!(refused.exit == 2 && refused.stderr.contains("--redis-password-file"), "{refused:?}");
}

/// An error names the cause and a next step.
#[test]
fn store_errors_name_the_cause_and_a_next_step() {
    let served = start();
    assert_eq!(served.run(&["kv", "set", "k", "v"]).exit, 0);
    assert_eq!(served.run(&["kv", "set", "k", "w"]).exit, 0);
    assert_eq!(served.run(&["kv", "compact", "--yes"]).exit, 0);
    let state = served.json(&["kv", "state"]);
    let first = state["first"].to_string();
    let watch = served.run(&["kv", "watch", "--after", "1"]);
    let message = format!("error: COMPACTED: the oldest available revision is {first}\n  next: ");
    assert!(watch.exit == 1 && watch.stderr.starts_with(&message), "{}", watch.stderr);
    assert!(watch.stderr.contains(&format!("--after {first}")), "{}", watch.stderr);
    assert_eq!(served.run(&["kv", "get", "k", "--revision", &first]), done("w"));

    let mut txn = served.command(&["kv", "txn"]);
    let script = served.dir().join("script.json");
    let steps = json!({ "then": [{ "add": "n", "by": 1 }, { "add": "k", "by": 1 }] });
    std::fs::write(&script, format!("\u{feff}{steps}\r\n")).unwrap();
    let refused = finish(txn.stdin(std::fs::File::open(script).unwrap()));
    assert!(refused.stderr.contains("then[0] (n), then[1] (k)"), "{}", refused.stderr);
    let add = served.run(&["kv", "add", "k"]);
    assert!(add.stderr.contains("the key is k"), "{}", add.stderr);
    for ttl in ["1ms", "400d"] {
        let refused = served.run(&["kv", "lease", "grant", ttl]);
        assert!(refused.exit == 2 && refused.stderr.contains("from 100ms to 1year"), "{refused:?}");
    }
    assert_eq!(served.run(&["kv", "set", "k", "v", "--lease", "0"]).exit, 2);

    let (reader, closed) = std::io::pipe().unwrap();
    drop(reader);
    let cut = served.command(&["kv", "list"]).stdout(closed).output().unwrap();
    assert_eq!((cut.status.code(), cut.stderr.len()), (Some(1), 0), "partial output must fail");
}

/// A partial restore is worse than none, so conflicts are detected before any write.
#[test]
fn restore_checks_topics_before_it_writes_keys() {
    let served = start();
    assert_eq!(served.run(&["kv", "set", "k", "v"]).exit, 0);
    assert_eq!(served.run(&["log", "append", "jobs", "a"]).exit, 0);
    let dump = served.dir().join("all.dump").display().to_string();
    assert_eq!(served.run(&["dump", &dump]).exit, 0);
    assert_eq!(served.run(&["kv", "clear", "k"]).exit, 0);
    let refused = served.run(&["restore", &dump]);
    let message = "error: the topic jobs has records; nothing was written\n";
    assert!(refused.exit == 1 && refused.stderr.starts_with(message), "{}", refused.stderr);
    assert_eq!(served.run(&["kv", "list", "--count"]), done("0\n"));
}
