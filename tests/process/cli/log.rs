//! `zmesh log` against a running node: output and exit codes.

use std::io::Write;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};
use zmesh::Node;
use zmesh::log::Log;

use super::Run;
use super::nodes::{Served, done, failed};

fn serve() -> Served {
    Served::start(&["--data-dir", "data"])
}

/// Runs a command and parses its JSON lines.
fn lines(served: &Served, args: &[&str]) -> Vec<Value> {
    let Run { exit, stdout, stderr } = served.run(&[args, &["--json"]].concat());
    assert_eq!((exit, stderr.as_str()), (0, ""), "{args:?}");
    stdout.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
}

fn spawn(served: &Served, args: &[&str]) -> Child {
    spawn_piped(served.command(args))
}

fn spawn_piped(mut command: Command) -> Child {
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap()
}

fn wait(child: Child) -> Run {
    let output = child.wait_with_output().unwrap();
    let text = |bytes| String::from_utf8(bytes).unwrap();
    let exit = output.status.code().unwrap();
    Run { exit, stdout: text(output.stdout), stderr: text(output.stderr) }
}

/// A level below `quorum` must not be mistaken for a stronger one, and an unreachable level must be
/// reported as an error.
#[test]
fn append_reports_the_acknowledgement_level() {
    let served = serve();
    let run = |args: &[&str]| served.run(&[&["log", "append"], args].concat());
    assert_eq!(run(&["jobs", "a", "--acks", "all:1"]), done("OK offset 0\n"));
    let leader = served.json(&["log", "append", "jobs", "b", "c", "--acks", "leader"]);
    assert_eq!(leader["level"], "quorum", "one member that syncs is its own quorum");
    assert!(leader["index"].as_u64() > Some(1) && leader["last"] == 2, "{leader}");
    assert_eq!(run(&["jobs", "d", "--acks", "none"]), done("OK none, not known to be appended\n"));
    let short = served.run_within("3s", &["log", "append", "jobs", "e", "--acks", "all:2"]);
    assert_eq!(short.exit, 3);
    assert!(short.stderr.starts_with("error: INSUFFICIENT_ISR: "), "{}", short.stderr);
    assert_eq!(run(&["jobs", "f", "--acks", "all", "--expected", "4"]).exit, 2);
    // The unacknowledged append may be ordered after this one.
    assert_eq!(run(&["jobs", "f"]).exit, 0);
    let found = served.run(&["log", "read", "jobs"]).stdout;
    let mut found: Vec<&str> = found.lines().collect();
    found.sort_unstable();
    assert_eq!(found, ["a", "b", "c", "d", "f"]);
}

/// The basic workflow. Scripts rely on one record per line.
#[test]
fn records_are_appended_read_and_trimmed() {
    let served = serve();
    let run = |args: &[&str]| served.run(&[&["log"], args].concat());
    assert_eq!(run(&["append", "jobs", "wash", "dry"]), done("OK 2 records, offsets 0 to 1\n"));
    assert_eq!(run(&["read", "jobs"]), done("wash\ndry\n"));

    let expected = ["append", "jobs", "iron", "--key", "shirt", "--expected", "2"];
    assert_eq!(run(&expected), done("OK offset 2\n"));
    let mismatch = "error: OFFSET_MISMATCH: the next offset is 3, not the expected offset; \
                    nothing was changed\n";
    assert_eq!(run(&expected), failed(1, mismatch));
    let mut found = lines(&served, &["log", "read", "jobs", "--from", "2"]);
    let timestamp = found[0]["timestamp"].take();
    assert!(timestamp.as_u64().unwrap() > 1_600_000_000_000, "{timestamp}");
    let record = json!({
        "offset": 2, "timestamp": null, "key": "shirt", "key_encoding": "utf-8",
        "value": "iron", "encoding": "utf-8",
    });
    assert_eq!(found, [record]);

    let mut child = spawn(&served, &["log", "append", "jobs", "-"]);
    child.stdin.take().unwrap().write_all(b"fold\n\nstore").unwrap();
    assert_eq!(wait(child), done("OK 3 records, offsets 3 to 5\n"));
    assert_eq!(run(&["read", "jobs", "--from", "2", "--count", "3"]), done("iron\nfold\n\n"));
    assert_eq!(run(&["read", "jobs", "--from", "1h", "--count", "1"]), done("wash\n"));
    assert_eq!(run(&["read", "jobs", "--from", "end"]), done(""));

    assert_eq!(run(&["trim", "jobs", "--before", "2", "--yes"]), done("OK first offset 2\n"));
    assert_eq!(run(&["read", "jobs", "--count", "1"]), done("iron\n"));
    let old = "error: OFFSET_TOO_OLD: the oldest retained offset is 2\n  \
               next: resume at the oldest record: --from first\n";
    assert_eq!(run(&["read", "jobs", "--from", "0"]), failed(1, old));
}

#[test]
fn records_are_scheduled_listed_and_cancelled() {
    let served = serve();
    let run = |args: &[&str]| served.run(&[&["log"], args].concat());
    assert_eq!(run(&["append", "t", "x", "--deliver-at", "4102444800"]).exit, 2, "in seconds");
    assert_eq!(run(&["append", "t", "x", "--deliver-after", "1h", "--expected", "0"]).exit, 2);
    let added = served.json(&["log", "append", "t", "x", "--deliver-at", "2100-01-01"]);
    let listed = lines(&served, &["log", "scheduled", "list", "t", "--records"]);
    assert_eq!((&listed[0]["id"], &listed[0]["value"]), (&added["id"], &json!("x")));
    assert_eq!(listed[0]["due"], 4_102_444_800_000_u64);
    assert_eq!(served.json(&["log", "topics"])["scheduled"], 1);
    assert!(run(&["delete", "t", "--dry-run"]).stdout.contains("1 scheduled records"));
    let cancel = || run(&["scheduled", "cancel", "t", &added["id"].to_string()]).exit;
    assert_eq!([cancel(), cancel()], [0, 1]);
}

/// Covers topic options and missing topics.
#[test]
fn topics_are_created_listed_configured_and_deleted() {
    let served = serve();
    let run = |args: &[&str]| served.run(&[&["log"], args].concat());
    let create = ["create", "events", "--age", "1h", "--bytes", "1MiB"];
    assert_eq!((run(&create), run(&create)), (done("OK\n"), done("OK\n")));
    let exists = run(&["create", "events"]);
    let message =
        "error: TOPIC_EXISTS: the topic exists with different options; nothing was changed\n";
    assert_eq!(exists, failed(1, message));
    assert_eq!(run(&["configure", "events", "--records", "10"]), done("OK\n"));
    assert_eq!(run(&["append", "orders", "x"]), done("OK offset 0\n"));
    let compacted =
        ["create", "prices", "--compact", "--compact-after", "1m", "--dirty-percent", "30"];
    assert_eq!(run(&compacted), done("OK\n"));
    assert_eq!(run(&["append", "prices", "9", "--key", "tea"]), done("OK offset 0\n"));
    let keyless = "error: INVALID_PAYLOAD: records in a compacted topic must have a key; nothing \
                   was changed\n";
    assert_eq!(run(&["append", "prices", "9"]), failed(1, keyless));
    assert_eq!(run(&["create", "other", "--compact-after", "1m"]).exit, 2);
    assert_eq!(run(&["create", "other", "--compact", "--dirty-percent", "0"]).exit, 2);

    let table = run(&["topics"]).stdout;
    let rows: Vec<Vec<&str>> = table.lines().map(|row| row.split_whitespace().collect()).collect();
    assert_eq!(
        rows[0],
        ["TOPIC", "RECORDS", "FIRST", "NEXT", "BYTES", "KEEPS", "CURSORS", "SCHEDULED"]
    );
    assert_eq!(rows[1], ["events", "0", "0", "0", "0", "1h,", "1MiB,", "10", "records", "0", "0"]);
    assert_eq!(rows[2][..4], ["orders", "1", "0", "1"]);
    assert_eq!(rows[3][5..9], ["last", "of", "each", "key"]);
    let prices = &lines(&served, &["log", "topics", "prices"])[0]["options"]["compaction"];
    assert_eq!((&prices["dirty_percent"], &prices["after"]["secs"]), (&json!(30), &json!(60)));
    let orders = lines(&served, &["log", "topics", "ord"]);
    assert_eq!(
        (orders.len(), &orders[0]["topic"], &orders[0]["next"]),
        (1, &json!("orders"), &json!(1))
    );

    assert_eq!(run(&["delete", "orders", "--yes"]), done("OK\n"));
    assert_eq!(run(&["delete", "orders"]), done("OK\n"));
    let unknown = "error: TOPIC_UNKNOWN: there is no such topic\n  next: see `zmesh log topics`\n";
    assert_eq!(run(&["read", "orders"]), failed(1, unknown));
    assert_eq!(run(&["append", "orders", "x", "--existing"]).exit, 1);
    assert_eq!(run(&["append", "a b", "x"]).exit, 1, "invalid topic name");
    assert_eq!(run(&["create", "events", "--age", "1500ms"]).exit, 2);
    assert_eq!(run(&["read", "events", "--from", "yesterday"]).exit, 2);
    assert_eq!(run(&["append", "events", "-", "x"]).exit, 2);
}

/// A restarted reader resumes after the last record it printed.
#[test]
fn cursor_resumes_where_it_stopped() {
    let served = serve();
    let run = |args: &[&str]| served.run(&[&["log"], args].concat());
    run(&["append", "jobs", "wash", "dry", "iron"]);
    let read = ["read", "jobs", "--cursor", "me", "--count", "1"];
    assert_eq!((run(&read), run(&read)), (done("wash\n"), done("dry\n")));
    let cursors = lines(&served, &["log", "cursors", "list", "jobs"]);
    assert_eq!(cursors, [json!({ "cursor": "me", "offset": 2, "lag": 1 })]);
    assert_eq!(run(&["cursors", "set", "jobs", "me", "1"]), done("OK\n"));
    let rest = run(&["tail", "jobs", "--cursor", "me", "--count", "2"]);
    assert_eq!(rest, done("dry\niron\n"));
    assert_eq!(run(&["cursors", "clear", "jobs", "me"]), done("OK\n"));
    assert_eq!(lines(&served, &["log", "cursors", "list", "jobs"]), [json!(null); 0]);
}

/// A tail prints new records as they arrive, and a signal stops it without an error.
#[test]
fn tail_prints_records_until_its_count_or_an_interrupt() {
    let served = serve();
    served.run(&["log", "create", "jobs"]);
    let tail = spawn(&served, &["log", "tail", "jobs", "--from", "first", "--count", "2"]);
    assert_eq!(served.run(&["log", "append", "jobs", "wash"]), done("OK offset 0\n"));
    assert_eq!(served.run(&["log", "append", "jobs", "dry"]), done("OK offset 1\n"));
    assert_eq!(wait(tail), done("wash\ndry\n"));

    let mut follow = spawn(&served, &["log", "read", "jobs", "--follow", "--cursor", "me"]);
    let mut stdout = std::io::BufReader::new(follow.stdout.take().unwrap());
    let mut line = String::new();
    while line != "wash\ndry\n" {
        std::io::BufRead::read_line(&mut stdout, &mut line).unwrap();
    }
    let pid = Pid::from_raw(i32::try_from(follow.id()).unwrap()).unwrap();
    kill_process(pid, Signal::INT).unwrap();
    assert_eq!(wait(follow), done(""));
    let cursors = lines(&served, &["log", "cursors", "list", "jobs"]);
    assert_eq!(cursors[0]["offset"], json!(2), "the cursor is not after the last printed record");

    let slow = ["log", "tail", "jobs", "--from", "first", "--policy", "fail", "--lag-records", "1"];
    let slow = served.run(&slow);
    assert_eq!((slow.exit, slow.stdout.as_str()), (1, ""));
    assert!(slow.stderr.starts_with("error: TOO_SLOW: 2 records behind"), "{}", slow.stderr);
    assert_eq!(served.run(&["log", "tail", "jobs", "--policy", "fail"]).exit, 2);
}

/// When workers fail, an operator needs the consumers, the lag and the dead letters.
#[test]
fn consumer_groups_are_shown_and_their_dead_letters_settled() {
    let served = serve();
    let run = |args: &[&str]| served.run(&[&["log"], args].concat());
    run(&["append", "jobs", "wash", "burn", "dry"]);
    let create = ["groups", "create", "jobs", "workers", "--tries-max", "1"];
    assert_eq!((run(&create), run(&create)), (done("OK\n"), done("OK\n")));
    assert_eq!(run(&["groups", "create", "jobs", "workers"]).exit, 1, "with other options");
    let unknown = "error: GROUP_NOT_FOUND: the topic has no such consumer group\n  \
                   next: see `zmesh log groups list TOPIC`\n";
    assert_eq!(run(&["groups", "show", "jobs", "nobody"]), failed(1, unknown));

    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build().unwrap();
    let address = format!("ipc://{}", served.dir.path().join("socket").display());
    let member = runtime.block_on(async {
        let node = Node::builder("worker").connect(address.as_str()).start().unwrap();
        let log = Log::new(&node).with_timeout(Duration::from_secs(30));
        let mut member = log.topic("jobs").group("workers").consumer("w1").join().await.unwrap();
        for _ in 0..3 {
            let delivery = member.next().await.unwrap();
            match delivery.offset {
                0 => delivery.ack().await.unwrap(),
                _ => delivery.nack(Duration::ZERO).await.unwrap(),
            }
        }
        member
    });
    let table = run(&["groups", "list", "jobs"]).stdout;
    let row: Vec<&str> = table.lines().nth(1).unwrap().split_whitespace().collect();
    assert_eq!(row, ["workers", "0", "3", "3", "0", "0", "2", "1", "-", "-"]);
    let status = served.json(&["log", "groups", "show", "jobs", "workers"]);
    assert_eq!((&status["dead"], &status["counts"]["acked"]), (&json!(2), &json!(1)));
    assert_eq!(status["members"][0]["name"], json!("w1"));
    assert!(run(&["groups", "show", "jobs", "workers"]).stdout.contains("w1, 0 in flight"));

    let dead = lines(&served, &["log", "groups", "dead", "jobs", "workers"]);
    let dead = dead.iter().map(|it| json!([it["offset"], it["tries"]]));
    assert_eq!(Vec::from_iter(dead), [json!([1, 1]), json!([2, 1])]);
    assert_eq!(run(&["groups", "drop", "jobs", "workers", "1", "--yes"]), done("OK 1 of 1\n"));
    let stale = run(&["groups", "drop", "jobs", "workers", "1", "--yes"]);
    assert_eq!((stale.exit, stale.stdout.as_str()), (1, "OK 0 of 1\n"));
    assert!(stale.stderr.starts_with("error: NOT_FOUND: record 1 is not a dead letter"));
    assert_eq!(run(&["groups", "requeue", "jobs", "workers", "--all"]), done("OK 1 of 1\n"));
    runtime.block_on(async move {
        let mut member = member;
        let again = member.next().await.unwrap();
        assert_eq!(again.offset, 2);
        again.ack().await.unwrap();
        member.leave().await.unwrap();
    });
    let status = served.json(&["log", "groups", "show", "jobs", "workers"]);
    assert_eq!(
        (&status["dead"], &status["lag"], &status["members"]),
        (&json!(0), &json!(0), &json!([]))
    );
    assert_eq!(run(&["groups", "delete", "jobs", "workers"]), done("OK\n"));
    assert_eq!(lines(&served, &["log", "groups", "list", "jobs"]), [json!(null); 0]);
}

/// A restarted reader must get all records of a recreated topic, so its position in the deleted
/// topic must not be stored there.
#[test]
fn tail_ends_with_its_topic_and_leaves_no_cursor_in_the_next() {
    let served = serve();
    assert_eq!(served.run(&["log", "append", "jobs", "a", "b", "c"]).exit, 0);
    let tail = spawn(&served, &["log", "tail", "jobs", "--from", "first", "--cursor", "worker"]);
    let cursors = || lines(&served, &["log", "cursors", "list", "jobs"]);
    while cursors().first().is_none_or(|cursor| cursor["offset"] != 3) {}
    assert_eq!(served.run(&["log", "delete", "jobs", "--yes"]).exit, 0);
    assert_eq!(served.run(&["log", "append", "jobs", "1", "2", "3", "4", "5"]).exit, 0);
    let Run { exit, stdout, stderr } = wait(tail);
    assert_eq!((exit, stdout.as_str()), (1, "a\nb\nc\n"), "{stderr}");
    assert!(stderr.starts_with("error: TOPIC_"), "{stderr}");
    assert_eq!(cursors(), [] as [Value; 0]);
}

/// Runs `log append` with `input` on its standard input.
fn append(served: &Served, args: &[&str], input: &[u8]) -> Run {
    let mut child = spawn(served, &[&["log", "append"], args].concat());
    // A command that refuses the first line does not read the rest.
    child.stdin.take().unwrap().write_all(input).ok();
    wait(child)
}

fn offset(served: &Served, topic: &str, cursor: &str) -> Value {
    let cursors = lines(served, &["log", "cursors", "list", topic]);
    cursors
        .iter()
        .find(|found| found["cursor"] == cursor)
        .map_or(Value::Null, |it| it["offset"].clone())
}

/// A record that could not be written out must be delivered again, and a script must not mistake
/// partial output for complete output.
#[test]
fn cursor_does_not_advance_when_output_fails() {
    let served = serve();
    assert_eq!(served.run(&["log", "append", "jobs", "a", "b", "c"]).exit, 0);
    let full = || std::fs::File::options().write(true).open("/dev/full").unwrap();
    for read in [
        &["log", "read", "jobs", "--cursor", "me"][..],
        &["log", "tail", "jobs", "--cursor", "me", "--count", "2"],
        &["log", "read", "jobs", "--cursor", "me", "--json", "--follow"],
    ] {
        assert_eq!(served.run(&["log", "cursors", "set", "jobs", "me", "1"]).exit, 0);
        let (reader, closed) = std::io::pipe().unwrap();
        drop(reader);
        for (stdout, is_silent) in [(Stdio::from(closed), true), (Stdio::from(full()), false)] {
            let mut command = served.command(read);
            let output = command.stdout(stdout).stderr(Stdio::piped()).output().unwrap();
            let stderr = String::from_utf8(output.stderr).unwrap();
            assert_eq!((output.status.code(), stderr.is_empty()), (Some(1), is_silent), "{stderr}");
            assert_eq!(offset(&served, "jobs", "me"), 1, "{read:?}");
        }
    }
    assert_eq!(served.run(&["log", "read", "jobs", "--cursor", "me"]), done("b\nc\n"));
}

/// Ctrl-C stops any command, and a finite command then reports that it did not complete.
#[test]
fn interrupted_commands_exit_and_report_incomplete_work() {
    let served = serve();
    assert_eq!(served.run(&["log", "append", "jobs", "a"]).exit, 0);
    let interrupt = |child: &Child| {
        kill_process(Pid::from_raw(i32::try_from(child.id()).unwrap()).unwrap(), Signal::INT)
            .unwrap();
    };
    let mut tail = spawn(&served, &["log", "tail", "jobs", "--from", "first", "--count", "2"]);
    let mut first = [0; 2];
    std::io::Read::read_exact(tail.stdout.as_mut().unwrap(), &mut first).unwrap();
    interrupt(&tail);
    assert_eq!(wait(tail), failed(1, "error: interrupted before completion\n"));

    let mut writer = spawn(&served, &["log", "append", "jobs", "-"]);
    // Keep stdin open so that the input never ends.
    let mut input = writer.stdin.take().unwrap();
    input.write_all(b"b\n").unwrap();
    while served.run(&["log", "read", "jobs"]).stdout != "a\nb\n" {}
    interrupt(&writer);
    let message =
        "error: interrupted before the end of standard input; 1 earlier records were appended\n";
    assert_eq!(wait(writer), failed(1, message));
}

/// A script may repeat a command that exits with 3, which would append the first line twice.
#[test]
fn append_that_fails_midway_does_not_claim_that_nothing_changed() {
    let served = serve();
    let mut writer = spawn_piped(served.command_within("5s", &["log", "append", "jobs", "-"]));
    let mut input = writer.stdin.take().unwrap();
    input.write_all(b"a\n").unwrap();
    while served.run(&["log", "read", "jobs"]).stdout != "a\n" {}
    let _stopped = served.stop();
    input.write_all(b"b\n").unwrap();
    let Run { exit, stderr, .. } = wait(writer);
    assert!(exit == 4 && !stderr.contains("nothing was changed"), "{exit}: {stderr}");
}

/// `read --json | append --json-lines` copies a topic, including binary records.
#[test]
fn topic_is_copied_through_json() {
    let served = serve();
    let pairs = append(
        &served,
        &["jobs", "--key-delimiter", "=", "--delimiter", "\\0"],
        b"a=1\n\0\xff=\xfe\0c=",
    );
    assert_eq!(pairs, done("OK 3 records, offsets 0 to 2\n"));
    assert_eq!(served.run(&["log", "append", "jobs", "no key", "--header", "Tenant=a"]).exit, 0);
    let read = |topic| {
        let mut records = lines(&served, &["log", "read", topic]);
        records.iter_mut().for_each(|record| record["timestamp"] = Value::Null);
        records
    };
    let json = served.run(&["log", "read", "jobs", "--json", "--bookmarks"]).stdout;
    assert_eq!(append(&served, &["copy", "--json-lines"], json.as_bytes()).exit, 0);
    assert_eq!(read("copy"), read("jobs"));
    assert_eq!(read("jobs")[1]["key"], "/w==");
    assert_eq!(read("copy")[3]["headers"], json!({ "tenant": "a" }));

    let second: Value = serde_json::from_str(json.lines().nth(1).unwrap()).unwrap();
    let bookmark = second["bookmark"].as_str().unwrap();
    assert_eq!(served.run(&["log", "read", "jobs", "--from", bookmark]), done("\nno key\n"));
    assert_eq!(served.run(&["log", "delete", "jobs", "--yes"]).exit, 0);
    assert_eq!(served.run(&["log", "append", "jobs", "1", "2", "3", "4"]).exit, 0);
    let recreated = served.run(&["log", "read", "jobs", "--from", bookmark]);
    assert!(recreated.exit == 1 && recreated.stderr.contains("TOPIC_REMADE"), "{recreated:?}");
}

/// Any file whose lines fit can be appended; otherwise the offending line is reported.
#[test]
fn lines_are_appended_up_to_the_one_that_does_not_fit() {
    let served = serve();
    assert_eq!(served.run(&["log", "create", "long", "--record-bytes-max", "8M"]).exit, 2);
    assert_eq!(served.run(&["log", "create", "long", "--record-bytes-max", "7M"]).exit, 0);
    let line = [vec![b'x'; 7 << 20], vec![b'\n']].concat();
    let input = [&b"short\n"[..], &line, &line, b"end"].concat();
    assert_eq!(append(&served, &["long", "-"], &input), done("OK 4 records, offsets 0 to 3\n"));

    assert_eq!(served.run(&["log", "create", "short", "--record-bytes-max", "3"]).exit, 0);
    let refused = append(&served, &["short", "-"], b"one\ntwo\nthree\nsix\n");
    let message = "error: PAYLOAD_TOO_LARGE: line 3 of standard input: it has 5 bytes; records in \
                   this topic are limited to 3 bytes; 2 earlier records were appended\n  next: ";
    assert!(refused.exit == 1 && refused.stderr.starts_with(message), "{}", refused.stderr);
    assert_eq!(served.run(&["log", "read", "short"]), done("one\ntwo\n"));

    assert_eq!(served.run(&["log", "create", "prices", "--compact"]).exit, 0);
    let keyless = append(&served, &["prices", "-"], b"9\n");
    assert!(
        keyless.stderr.contains("line 1 ") && keyless.stderr.contains("--key-delimiter"),
        "{keyless:?}"
    );
    let wrong = append(&served, &["prices", "--json-lines"], b"{\"key\":\"tea\",\"value\":9}\n");
    assert!(wrong.exit == 2 && wrong.stderr.contains("line 1 "), "{wrong:?}");
}

/// The error names the refused option and its valid range.
#[test]
fn out_of_range_options_are_reported() {
    let served = serve();
    for (option, value) in [
        ("--age", "1500ms"),
        ("--bytes", "0"),
        ("--records", "0"),
        ("--record-bytes-max", "8MiB"),
        ("--dirty-percent", "101"),
        ("--compact-after", "1ms"),
    ] {
        let refused = served.run(&["log", "create", "jobs", "--compact", option, value]);
        let message = format!("error: {option} is out of range: ");
        assert!(refused.exit == 2 && refused.stderr.starts_with(&message), "{}", refused.stderr);
    }
    for (option, value) in
        [("--ack-timeout", "2days"), ("--tries-max", "0"), ("--pending-max", "0")]
    {
        let refused = served.run(&["log", "groups", "create", "jobs", "workers", option, value]);
        let message = format!("error: {option} is out of range: ");
        assert!(refused.exit == 2 && refused.stderr.starts_with(&message), "{}", refused.stderr);
    }
    let months = served.run(&["log", "create", "jobs", "--age", "5M"]);
    assert!(months.stderr.contains("`5min` or `5months`"), "{}", months.stderr);
}

/// Offsets of compacted records count neither as records nor as lag.
#[test]
fn records_of_a_compacted_topic_are_counted() {
    let served = serve();
    assert_eq!(
        served.run(&["log", "create", "prices", "--compact", "--dirty-percent", "1"]).exit,
        0
    );
    let input: String =
        (0..3_000).map(|number| format!("{}={number:0100}\n", number % 10)).collect();
    assert_eq!(append(&served, &["prices", "--key-delimiter", "="], input.as_bytes()).exit, 0);
    assert_eq!(served.run(&["log", "cursors", "set", "prices", "me", "0"]).exit, 0);
    assert_eq!(served.run(&["log", "groups", "create", "prices", "workers"]).exit, 0);
    let records = || served.run(&["log", "read", "prices"]).stdout.lines().count();
    let mut left = records();
    while left == 3_000 || left != records() {
        left = records();
    }
    let lag = || lines(&served, &["log", "cursors", "list", "prices"])[0]["lag"].clone();
    let table = served.run(&["log", "topics"]).stdout;
    let row: Vec<&str> = table.lines().nth(1).unwrap().split_whitespace().collect();
    let group = served.json(&["log", "groups", "show", "prices", "workers"])["lag"].clone();
    // A compaction round may finish in between.
    let now = records();
    assert!(now < 3_000);
    assert_eq!((row[1].to_owned(), lag(), group), (now.to_string(), json!(now), json!(now)));
    let last = served.run(&["log", "read", "prices", "--from", "-2"]).stdout;
    assert_eq!(last, format!("{:0100}\n{:0100}\n", 2_998, 2_999));
}

/// A record is acknowledged only if the command succeeds.
#[test]
fn consumer_that_ends_says_which_records_wait_behind_dead_letters() {
    let served = serve();
    assert_eq!(served.run(&["log", "append", "jobs", "burn", "dry", "fold", "--key", "k"]).exit, 0);
    let create =
        ["log", "groups", "create", "jobs", "workers", "--tries-max=1", "--ordered-by-key"];
    assert_eq!(served.run(&create).exit, 0);
    let mut consume = served.command(&["log", "consume", "jobs", "workers", "--until-empty"]);
    let run = super::finish(consume.args(["--", "false"]));
    assert!(run.exit == 0 && run.stderr.contains("behind dead letters records=2"), "{run:?}");
}

#[test]
fn consumer_group_runs_a_command_for_each_record() {
    let served = serve();
    let jobs = ["log", "append", "jobs", "wash", "burn", "dry", "--key", "k", "--header", "a: b"];
    assert_eq!(served.run(&jobs).exit, 0);
    assert_eq!(
        served.run(&["log", "groups", "create", "jobs", "workers", "--tries-max", "2"]).exit,
        0
    );
    let script = r#"read -r it; echo "$ZMESH_TOPIC $ZMESH_OFFSET $ZMESH_KEY $ZMESH_TRIES $ZMESH_HEADERS $it"; [ "$it" != burn ]"#;
    let mut consume = served.command(&["log", "consume", "jobs", "workers", "--until-empty"]);
    consume.args(["--retry-after", "0s", "--log-level", "error", "--", "bash", "-c", script]);
    let Run { exit, stdout, stderr } = super::finish(&mut consume);
    let mut worked: Vec<&str> = stdout.lines().collect();
    worked.sort_unstable();
    let expected = ["0 k 1", "1 k 1", "1 k 2", "2 k 1"].iter().zip(["wash", "burn", "burn", "dry"]);
    let expected: Vec<_> =
        expected.map(|(place, it)| format!("jobs {place} {{\"a\":\"b\"}} {it}")).collect();
    assert_eq!((exit, stderr.as_str()), (0, ""));
    assert_eq!(worked, expected);
    let dead = lines(&served, &["log", "groups", "dead", "jobs", "workers"]);
    assert_eq!(dead, [json!({ "offset": 1, "tries": 2, "failure": dead[0]["failure"] })]);
    let inspect = |which| served.run(&["log", "groups", "inspect", "jobs", "workers", which]);
    let letter = inspect("1");
    let end = "exit status: 1\nkey     k\nheader  a: b\nvalue   burn\n\n";
    assert!(letter.stdout.starts_with("offset  1\ntries   2\nfailed  2"), "{letter:?}");
    assert!(letter.stdout.ends_with(end), "{letter:?}");
    assert_eq!(inspect("--all"), letter);
    assert!(inspect("0").stderr.contains("record 0 is not a dead letter"));

    let print = ["log", "consume", "jobs", "printers", "--count", "2"];
    assert_eq!(served.run(&print), done("wash\nburn\n"));
    let print = ["log", "consume", "jobs", "printers", "--until-empty"];
    assert_eq!(served.run(&print), done("dry\n"));
    let missing = ["log", "consume", "jobs", "others", "--count", "1", "--", "./no-such-command"];
    let mut command = served.command(&missing[..6]);
    let missing = super::finish(command.args(&missing[6..]));
    assert!(
        missing.exit == 2 && missing.stderr.contains("cannot start ./no-such-command"),
        "{missing:?}"
    );
}
