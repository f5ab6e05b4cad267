//! Adding, promoting and removing members and transferring leadership from the command line.

use std::process::Child;

use serde_json::json;

use super::nodes::{Served, done, failed, segment, serve};
use super::{Run, finish, zmesh};

/// An additional node in the directory of the first, killed on drop.
struct Joined(Child);

impl Joined {
    fn start(first: &Served, id: &str, args: &[&str]) -> Self {
        let bind = format!("ipc://socket-{id}");
        let data = format!("data-{id}");
        let fixed = ["--data-dir", &data, "--log-groups", "1"];
        let fixed = [&fixed[..], &["--peer", "ipc://socket", "--join"]].concat();
        let (child, _stdout, ready) = serve(first.dir(), id, &bind, &[&fixed, args].concat());
        assert_eq!(ready, format!("ready node={id} address={bind}\n"));
        Self(child)
    }
}

impl Joined {
    /// Starts an initial member of the cluster `a,b,c`.
    fn member(first: &Served, id: &str) -> Self {
        let bind = format!("ipc://socket-{id}");
        let data = format!("data-{id}");
        let args = ["--data-dir", &data, "--peer", "ipc://socket", "--members", "a,b,c"];
        let args = [&args[..], &["--log-groups", "1"]].concat();
        Self(serve(first.dir(), id, &bind, &args).0)
    }
}

impl Drop for Joined {
    fn drop(&mut self) {
        drop(self.0.kill());
        drop(self.0.wait());
    }
}

/// Returns the exit code and stdout. Stderr has only progress output, so it is ignored.
fn result(run: &Run) -> (i32, &str) {
    (run.exit, run.stdout.as_str())
}

/// A full member lifecycle: a node joins, votes and takes over as leader, and the first is removed.
#[test]
fn node_joins_votes_and_replaces_the_first() {
    let served = Served::start(&["--data-dir", "data", "--log-groups", "1"]);
    assert_eq!(served.run(&["kv", "set", "colour", "green"]).exit, 0);
    let _second = Joined::start(&served, "b", &[]);

    let added = served.run(&["member", "add", "b"]);
    assert_eq!(result(&added), (0, "kv: b learner\nlog0: b learner\n"), "{}", added.stderr);
    let again = served.run(&["member", "add", "b", "--promote"]);
    let text = "kv: b learner\nlog0: b learner\nkv: b voter\nlog0: b voter\n";
    assert_eq!(result(&again), (0, text), "{}", again.stderr);

    let list = served.run(&["member", "list"]);
    let rows: Vec<Vec<&str>> =
        list.stdout.lines().map(|line| line.split_whitespace().collect()).collect();
    assert_eq!(rows[0], ["SERVICE", "NODE", "ROLE", "LAG", "STATE", "DIRECTORY"]);
    assert_eq!(rows[1][..3], ["kv", "a", "leader"], "{}", list.stdout);
    assert_eq!(rows[2][..3], ["kv", "b", "voter"], "{}", list.stdout);

    let compared = served.run(&["check", "--online"]);
    assert_eq!((compared.exit, compared.stderr.as_str()), (0, ""), "{}", compared.stdout);
    let cells: Vec<Vec<&str>> =
        compared.stdout.lines().map(|line| line.split_whitespace().collect()).collect();
    assert_eq!(cells[0], ["SERVICE", "NODE", "INDEX", "HASH", "BYTES", "VERDICT"]);
    assert_eq!((cells[1][1], cells[1][5], cells[2][1], cells[2][5]), ("a", "same", "b", "same"));
    assert_eq!(cells[1][2..5], cells[2][2..5], "same index, same hash");

    assert_eq!(served.run(&["member", "transfer", "b"]), done("kv: b leader\nlog0: b leader\n"));
    let removed = served.run(&["member", "remove", "a"]);
    let text = "kv: a removed\nlog0: a removed\nstop a if it is running: its data directory cannot be reused\n";
    assert_eq!(removed, done(text));
    assert_eq!(served.run(&["kv", "get", "colour"]), done("green"));
    let gone =
        failed(1, "error: MEMBER_UNKNOWN: a is not a member\n  next: see `zmesh member list`\n");
    assert_eq!(served.run(&["member", "remove", "a"]), gone);
}

/// Replacing a member is a single, idempotent command.
#[test]
fn member_is_replaced_by_one_command_that_may_be_repeated() {
    let served = Served::start(&["--data-dir", "data", "--log-groups", "1"]);
    assert_eq!(served.run(&["kv", "set", "colour", "green"]).exit, 0);
    let _second = Joined::start(&served, "b", &[]);
    let added = served.run(&["member", "add", "b", "--promote"]);
    assert_eq!(added.exit, 0, "{}", added.stderr);

    let _third = Joined::start(&served, "c", &[]);
    let replaced = served.run(&["member", "replace", "b", "c"]);
    let text = "kv: c learner\nlog0: c learner\nkv: c voter\nlog0: c voter\nkv: b removed\nlog0: b removed\n\
                stop b if it is running: its data directory cannot be reused\n";
    assert_eq!(result(&replaced), (0, text), "{}", replaced.stderr);
    let again = served.run(&["member", "replace", "b", "c"]);
    let text =
        "kv: c learner\nlog0: c learner\nkv: c voter\nlog0: c voter\nb was already removed\n";
    assert_eq!(result(&again), (0, text), "{}", again.stderr);
    assert_eq!(
        served.json(&["member", "transfer", "c", "--service", "kv"]),
        json!({
            "service": "kv", "node": "c", "state": "leader",
        })
    );
    assert_eq!(served.run(&["kv", "get", "colour"]), done("green"));
}

/// One of three members has corrupt data. It refuses to start, is quarantined, and rejoins as a new
/// member, after which it counts for the quorum when another member fails.
#[test]
fn corrupt_member_of_three_rejoins_and_counts_for_the_quorum() {
    let served = Served::start(&["--data-dir", "data", "--members", "a,b,c", "--log-groups", "1"]);
    let member = |id| Joined::member(&served, id);
    let second = member("b");
    let third = member("c");
    for number in 0..5 {
        let set = served.run(&["kv", "set", &format!("key-{number}"), "value"]);
        assert_eq!(set.exit, 0, "{}", set.stderr);
    }
    // Make sure that `c` has all entries, whichever node leads.
    let compared = served.run(&["check", "--online"]);
    assert_eq!(compared.exit, 0, "{}", compared.stderr);
    drop(third);
    let file = segment(&served.dir().join("data-c/kv"));
    let mut bytes = std::fs::read(&file).unwrap();
    let at = bytes.windows(5).position(|window| window == b"value").unwrap();
    bytes[at] ^= 1;
    std::fs::write(&file, &bytes).unwrap();

    let serve = ["serve", "--id", "c", "--bind", "ipc://socket-c", "--data-dir", "data-c"];
    let on = |args: &[&str]| finish(zmesh(served.dir()).args(args));
    let refused =
        on(&[&serve[..], &["--members", "a,b,c", "--peer", "ipc://socket", "--log-groups", "1"]]
            .concat());
    assert_eq!(refused.exit, 5, "{}", refused.stderr);
    let repair = on(&["repair", "data-c", "--rejoin", "--apply"]);
    assert_eq!(repair.exit, 0, "{}", repair.stderr);
    assert!(served.dir().join("data-c.damaged-1").is_dir());

    let removed = served.run(&["member", "remove", "c"]);
    assert_eq!(removed.exit, 0, "{}", removed.stderr);
    let _third = Joined::start(&served, "c", &[]);
    let added = served.run(&["member", "add", "c", "--promote"]);
    assert_eq!(
        result(&added),
        (0, "kv: c learner\nlog0: c learner\nkv: c voter\nlog0: c voter\n"),
        "{}",
        added.stderr
    );
    drop(second);
    assert_eq!(served.run(&["kv", "set", "after", "it"]).exit, 0);
    assert_eq!(served.run(&["kv", "get", "key-4"]), done("value"));
}

/// The member that is down must not use up the time for the others, or for later services.
#[test]
fn online_check_calls_only_a_stopped_member_silent_and_waits_for_its_return() {
    let served = Served::start(&["--data-dir", "data", "--members", "a,b,c", "--log-groups", "1"]);
    let _second = Joined::member(&served, "b");
    let third = Joined::member(&served, "c");
    for write in [&["kv", "set", "colour", "green"][..], &["log", "append", "orders", "tea"]] {
        assert_eq!(served.run(write).exit, 0);
    }
    drop(third);
    let compared = served.run_within("6s", &["check", "--online"]);
    let silent = "no response from c of kv, c of log0 in time";
    assert!(compared.stderr.contains(silent), "{}", compared.stderr);

    // It applies the marks of all checks together, and so has no hash for the later ones.
    let mut second = served.command(&["check", "--online"]);
    let compared = std::thread::spawn(move || finish(&mut second));
    assert_ne!(served.run_within("2s", &["check", "--online"]).exit, 0);
    let _third = Joined::member(&served, "c");
    let compared = compared.join().unwrap();
    assert_eq!(compared.exit, 0, "{}", compared.stderr);
}

#[test]
#[ignore = "full tier: waits for longer than the default of 5 s"]
fn node_to_add_may_start_within_the_given_timeout() {
    let served = Served::start(&["--data-dir", "data", "--log-groups", "1"]);
    assert_eq!(served.run(&["log", "append", "orders", "tea"]).exit, 0);
    std::thread::scope(|scope| {
        let patient = scope.spawn(|| served.run_within("30s", &["member", "add", "b"]));
        assert_eq!(served.run_within("7s", &["member", "add", "b"]).exit, 1);
        let _second = Joined::start(&served, "b", &[]);
        let added = patient.join().unwrap();
        assert_eq!(added.exit, 0, "{}", added.stderr);
    });
}

/// Wrong names are refused before any change, and much sooner than the catch-up timeout.
#[test]
fn wrong_names_are_refused_before_anything_is_changed() {
    let served = Served::start(&["--data-dir", "data", "--log-groups", "1"]);
    assert_eq!(served.run(&["kv", "set", "colour", "green"]).exit, 0);
    let absent = failed(
        1,
        "error: MEMBER_UNKNOWN: b is not in the mesh, or has no replica of kv, log0\n  \
         next: start it: zmesh serve --id b --join --data-dir DIR --peer ADDRESS (DIR must be empty)\n",
    );
    let without_timeout = ["member", "add", "b", "--connect", "ipc://socket"];
    assert_eq!(finish(zmesh(served.dir()).args(without_timeout)), absent);
    let gone =
        failed(1, "error: MEMBER_UNKNOWN: x is not a member\n  next: see `zmesh member list`\n");
    assert_eq!(served.run(&["member", "replace", "x", "b"]), gone);
    assert_eq!(served.run(&["member", "replace", "a", "a"]).exit, 2);
    let none = served.run(&["member", "transfer", "a", "--service", "nothing"]);
    assert_eq!((none.exit, none.stdout.as_str()), (1, ""), "{}", none.stderr);
}

/// Other nodes list a crashed node until it times out. A command tries to connect to all listed
/// nodes, but must not wait for that one.
#[test]
#[ignore = "full tier: measures real time"]
fn command_does_not_wait_for_a_node_that_has_just_crashed() {
    let served = Served::start(&["--data-dir", "data", "--log-groups", "1"]);
    let second = Joined::start(&served, "b", &[]);
    let added = served.run(&["member", "add", "b"]);
    assert_eq!(added.exit, 0, "{}", added.stderr);
    drop(second);
    let clock = zmesh_base::Clock::start();
    let list = served.run(&["member", "list"]);
    assert_eq!(list.exit, 0, "{}", list.stderr);
    let took = clock.now().since_start();
    assert!(took < std::time::Duration::from_secs(4), "{took:?}");
}
