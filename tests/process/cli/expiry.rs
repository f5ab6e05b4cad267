//! The store's key model from the command line: TTLs, collections, a full store, and the commands
//! that destroy data.

use serde_json::{Value, json};

use super::nodes::{Served, done};
use super::{Run, finish};

fn start() -> Served {
    Served::start(&["--data-dir", "data"])
}

fn txn(served: &Served, script: &Value) -> Run {
    let path = served.dir().join("script.json");
    std::fs::write(&path, script.to_string()).unwrap();
    finish(served.command(&["kv", "txn"]).stdin(std::fs::File::open(path).unwrap()))
}

fn lines(run: &Run) -> Vec<Value> {
    assert_eq!(run.exit, 0, "{run:?}");
    run.stdout.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
}

#[test]
fn ttl_is_set_read_and_removed_without_a_lease() {
    let served = start();
    assert_eq!(served.run(&["kv", "set", "k", "v", "--ttl", "1h"]).exit, 0);
    for read in [&["get", "k"][..], &["get", "k", "--stale"], &["list"], &["ttl", "k"]] {
        let ttl = served.json(&[&["kv"], read].concat())["ttl_ms"].as_u64();
        assert!(ttl.is_some_and(|ttl| (3_000_000..=3_601_000).contains(&ttl)), "{read:?}: {ttl:?}");
    }
    assert_eq!(served.run(&["kv", "get", "k"]), done("v"));
    let state = served.json(&["kv", "state"]);
    assert_eq!([&state["keys"], &state["expiring"], &state["leases"]], [1, 1, 0]);

    assert_eq!(served.run(&["kv", "persist", "k"]).exit, 0);
    for (args, exit) in [
        (&["expire", "k", "0s"][..], 2),
        (&["expire", "k", "1ms", "--if-value", "other"], 1),
        (&["expire", "k", "1ms", "--fence", "_lock/l/1@1"], 1),
        (&["expire", "absent", "1h"], 1),
        (&["ttl", "absent"], 1),
    ] {
        assert_eq!(served.run(&[&["kv"], args].concat()).exit, exit, "{args:?}");
    }
    assert_eq!(served.run(&["kv", "ttl", "k"]), done("none\n"));

    let revision = served.json(&["kv", "expire", "k", "50ms"])["revision"].to_string();
    let expired = served.run(&["kv", "watch", "k", "--after", &revision, "--limit", "1"]);
    assert!(expired.stdout.ends_with(" clear k\n"), "{expired:?}");
}

#[test]
fn transaction_with_ttls_has_one_result_per_operation() {
    let served = start();
    let script = json!({ "then": [
        { "set": "a", "value": "1", "ttl": "1h" }, { "set": "b", "value": "2" },
        { "expire": "b", "ttl": 60 }, { "persist": "c" }, { "add": "n", "by": 1 },
    ] });
    let results = json!([
        { "set": true }, { "set": true }, { "found": true }, { "found": false }, { "number": 1 },
    ]);
    assert_eq!(lines(&txn(&served, &script))[0]["results"], results);
    assert_eq!(served.json(&["kv", "state"])["expiring"], 2);
}

/// The string has the same text as the description of the hash.
#[cfg(feature = "tcp")]
#[test]
fn collection_is_one_key_and_never_has_a_value_in_json() {
    use std::io::{Read, Write};

    const TEXT: &str = "(hash of length 2)";
    let served = Served::start(&["--data-dir", "data", "--redis", "127.0.0.1:0"]);
    assert_eq!(served.run(&["kv", "set", "s", TEXT]).exit, 0);
    let mut redis = std::net::TcpStream::connect(served.ready_field("redis=")).unwrap();
    redis.write_all(b"HSET h a 1 b 2\r\n").unwrap();
    let mut reply = [0; 4];
    redis.read_exact(&mut reply).unwrap();
    assert_eq!(&reply, b":2\r\n");

    let get = served.run(&["kv", "get", "h"]);
    assert_eq!((get.exit, get.stdout.as_str()), (1, ""));
    assert!(get.stderr.contains("WRONG_TYPE") && get.stderr.contains("HGETALL"), "{get:?}");
    assert_eq!(served.run(&["kv", "list", "--count"]), done("2\n"));

    let check = |hash: &Value, string: &Value| {
        assert_eq!((&hash["type"], &hash["length"]), (&json!("hash"), &json!(2)), "{hash}");
        assert_eq!((hash.get("value"), &string["value"]), (None, &json!(TEXT)), "{string}");
    };
    let json = |args: &[&str]| lines(&served.run(&[&["kv", "--json"], args].concat()));
    let listed = json(&["list"]);
    check(&listed[0], &listed[1]);
    let got = lines(&txn(&served, &json!({ "then": [{ "get": "h" }, { "get": "s" }] })));
    check(&got[0]["results"][0]["entry"], &got[0]["results"][1]["entry"]);
    let replaced = json(&["set", "s", "x", "--previous"]);
    assert_eq!(json(&["clear", "h", "--prefix"])[0]["cleared"], 1);
    check(&json(&["history", "h"])[0], &replaced[0]["previous"]);
    let events = json(&["watch", "--after", "0", "--limit", "4", "--previous"]);
    check(&events[1], &events[0]);
    check(&events[3]["previous"], &events[2]["previous"]);
}

#[test]
fn full_store_is_reported_and_eviction_is_a_setting() {
    let served = start();
    assert_eq!(served.run(&["kv", "set", "k", &"x".repeat(2_000), "--ttl", "1h"]).exit, 0);
    assert!(!served.run(&["status"]).stdout.contains("full"));
    let lower = ["kv", "limits", "--bytes-max", "1KiB"];
    let preview = served.run(&[&lower[..], &["--eviction", "expiring", "--dry-run"]].concat());
    assert!(preview.stdout.contains("evict the 1 keys"), "{preview:?}");
    let refused = served.run(&lower);
    assert!(refused.exit == 2 && refused.stderr.contains("rejects writes"), "{refused:?}");
    let lowered = served.run(&[&lower[..], &["--yes"]].concat());
    assert!(lowered.stdout.contains("full     yes") && lowered.stdout.contains("eviction off"));
    assert!(served.run(&["status", "--all"]).stdout.contains("\nthe store is full"));
    assert_eq!(served.json(&["status"])["store"]["is_full"], true);
    assert!(served.run(&["kv", "set", "new", "v"]).stderr.contains("zmesh kv limits"));

    let state = served.json(&["kv", "limits", "--eviction", "expiring", "--yes"]);
    assert_eq!(
        (&state["eviction"], &state["limits"]["bytes_max"]),
        (&json!("expiring"), &json!(1024))
    );
    assert_eq!(served.run(&["kv", "set", "new", "v"]).exit, 0);
    assert_eq!(served.run(&["kv", "get", "k"]).exit, 1);
}

#[test]
fn dry_runs_destroy_nothing_and_scripts_are_refused() {
    let served = start();
    let lease = served.json(&["kv", "lease", "grant", "1h"])["id"].to_string();
    assert_eq!(served.run(&["kv", "set", "a", "1", "--lease", &lease]).exit, 0);
    assert_eq!(served.run(&["kv", "set", "b", "2"]).exit, 0);
    let before = served.json(&["kv", "state"]);
    for (args, effect) in [
        (&["clear", "", "--prefix"][..], "deletes 2 keys"),
        (&["lease", "revoke", &lease], "its 1 keys"),
        (&["compact"], "the whole history"),
        (&["limits", "--history-changes-max", "0"], "discards the oldest history"),
    ] {
        let run = served.run(&[&["kv"], args, &["--dry-run"]].concat());
        assert!(run.exit == 0 && run.stdout.contains(effect), "{args:?}: {run:?}");
    }
    assert_eq!(served.run(&["kv", "clear", "a", "--dry-run"]).exit, 2);
    assert_eq!(served.json(&["kv", "state"]), before);

    let cleared = served.run(&["kv", "clear", "", "--prefix"]);
    assert!(cleared.exit == 2 && cleared.stderr.contains("deletes all 2 keys"), "{cleared:?}");
    let compacted = served.run(&["kv", "compact", "99999"]);
    assert!(compacted.stderr.contains("beyond the latest revision"), "{compacted:?}");
}

/// The first step would delete the keys that sort before the mirrored ones.
#[test]
fn prefix_with_mirrored_keys_is_refused_before_anything_is_deleted() {
    let served = start();
    let set = |key| json!({ "set": key, "value": "" });
    let script = json!({ "then": [set("p/a"), set("p/m/1"), set("_mirror/keys/p/m/")] });
    assert_eq!(txn(&served, &script).exit, 0);
    let refused = served.run(&["kv", "clear", "p/", "--prefix"]);
    assert!(refused.exit == 1 && refused.stderr.contains("\"p/m/\" is a mirror"), "{refused:?}");
    for prefix in ["", "_", "_mirror/"] {
        let refused = served.run(&["kv", "clear", prefix, "--prefix", "--yes"]);
        assert!(refused.exit == 1 && refused.stderr.contains("state of a mirror"), "{refused:?}");
    }
    assert_eq!(served.json(&["kv", "clear", "p/a", "--prefix"])["cleared"], 1);
}

#[test]
fn delete_beyond_the_history_says_that_it_cannot_be_undone() {
    let served = start();
    let sets: Vec<_> =
        (0..20).map(|key| json!({ "set": format!("p/{key}"), "value": "" })).collect();
    assert_eq!(txn(&served, &json!({ "then": sets })).exit, 0);
    assert_eq!(served.run(&["kv", "limits", "--history-changes-max", "10", "--yes"]).exit, 0);
    let preview = served.run(&["kv", "clear", "p/", "--prefix", "--dry-run"]);
    assert!(preview.stdout.contains("cannot be undone"), "{preview:?}");
    let cleared = served.run(&["kv", "clear", "p/", "--prefix"]);
    assert!(cleared.exit == 2 && cleared.stderr.contains("cannot be undone"), "{cleared:?}");
}

#[cfg(target_os = "linux")]
#[test]
#[ignore = "full tier: needs script and bash"]
fn terminal_shows_ttls_and_asks_before_everything_is_deleted() {
    use super::terminal::{PROMPT, Terminal};

    let served = start();
    assert_eq!(served.run(&["kv", "set", "k", "v", "--ttl", "1h"]).exit, 0);
    let mut terminal = Terminal::open(served.dir());
    let connect = "--connect ipc://socket --timeout 20s";
    terminal.press(&format!("$BINARY kv list {connect}\n"));
    ["TYPE", "TTL", "string", PROMPT].into_iter().for_each(|text| terminal.wait_for(text));
    for (answer, outcome) in [("n\n", "nothing was done"), ("y\n", "1 keys cleared")] {
        terminal.press(&format!("$BINARY kv clear \"$UNSET\" --prefix {connect}\n"));
        terminal.wait_for("[y/N] ");
        terminal.press(answer);
        terminal.wait_for(outcome);
        terminal.wait_for(PROMPT);
    }
}
