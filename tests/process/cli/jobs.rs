//! Periodic jobs, results, time limits, and what the commands say about unprocessed jobs.

use std::io::{Seek, Write};

use serde_json::json;

use super::nodes::{Served, done};
use super::{Run, finish};

fn serve() -> Served {
    Served::start(&["--data-dir", "data", "--log-groups", "1"])
}

fn log(served: &Served, line: &str) -> Run {
    served.run(&Vec::from_iter(["log"].into_iter().chain(line.split(' '))))
}

#[track_caller]
fn assert_says(run: &Run, exit: i32, text: &str) {
    assert!(run.exit == exit && run.stderr.contains(text), "{run:?}");
}

#[test]
fn periodic_job_runs_until_it_is_deleted() {
    let served = serve();
    log(&served, "create t");
    for printed in ["OK\n", "OK unchanged\n"] {
        assert_eq!(log(&served, "periodic set t tick 7 --every 100ms --key k"), done(printed));
    }
    assert_eq!(log(&served, "consume t g --count 2").stdout, "7\n7\n");
    assert_says(&log(&served, "periodic set t bad --cron x"), 1, "nothing was changed");
    assert_eq!(
        served.json(&["log", "periodic", "list"])["timing"],
        json!({ "every": { "millis": 100 } })
    );
    assert!(log(&served, "periodic show t tick").stdout.ends_with("key     k\nvalue   7\n"));
    assert_eq!(log(&served, "periodic delete t tick"), done("OK\n"));
    assert_says(&log(&served, "periodic show t tick"), 1, "NOT_FOUND");
    assert_says(&served.run(&["queue"]), 2, "`zmesh job`");
}

#[test]
fn mistyped_topic_gets_the_name_of_a_similar_one() {
    let served = serve();
    log(&served, "append orders tea");
    assert_says(&log(&served, "read ordres"), 1, "did you mean orders?");
    assert_says(&served.run(&["job", "list", "Orders"]), 1, "did you mean orders?");
    assert_says(&log(&served, "periodic set order n --every 1h"), 0, "did you mean orders?");
    assert!(!log(&served, "read invoices").stderr.contains("did you mean"));
}

#[test]
fn producer_gets_the_output_or_the_error_of_a_command() {
    let served = serve();
    log(&served, "groups create t g --tries-max 1");
    let job = |limit, script| {
        let id = served.run(&["job", "enqueue", "t", "in"]).stdout;
        let show = |wait| served.run(&["job", "show", "t", id.trim(), "--wait", wait]);
        assert_says(&show("0s"), 3, "the job is waiting");
        let mut consume = served.command(&["log", "consume", "t", "g", "--count", "1"]);
        finish(consume.args(["--time-limit", limit, "--", "sh", "-c", script]));
        show("1min")
    };
    let assert_shows = |run: Run, exit, text| {
        assert!(run.exit == exit && run.stdout.contains(text), "{run:?}");
    };
    assert_shows(job("1h", "tr a-z A-Z"), 0, r#"result   "IN""#);
    assert_shows(job("1h", "exit 7"), 1, "exit status: 7");
    // A surviving `sleep` would keep the consumer's standard error open.
    assert_shows(job("100ms", "sleep 600; true"), 1, "time limit of 100ms");
    assert_says(&log(&served, "consume typo g --until-empty"), 0, "typo does not exist");
}

#[test]
fn unprocessed_jobs_are_reported_and_scripts_are_refused() {
    let served = serve();
    let status = || served.run(&["status"]).stdout;
    log(&served, "queue enable t");
    log(&served, "append t a b c d e");
    assert!(status().contains("queue t has 5 jobs and no consumer group"));
    log(&served, "groups create t g");
    assert!(status().contains("g of t has 5 jobs and no consumer"));
    assert!(served.json(&["log", "groups", "list"])["oldest_waiting_ms"].is_u64());
    log(&served, "groups pause t g");
    assert!(!status().contains("no consumer"));
    assert_eq!(log(&served, "trim t --before 1 --yes"), done("OK first offset 1\n"));
    assert_says(&log(&served, "trim t --before 2"), 2, "1 unprocessed job of consumer group g");
    assert_says(&log(&served, "groups delete t g"), 2, "discards 4 unprocessed jobs");
    assert_says(&log(&served, "delete t"), 2, "4 unprocessed jobs");
}

#[cfg(target_os = "linux")]
#[test]
fn terminal_is_asked_before_jobs_are_discarded() {
    let served = serve();
    log(&served, "groups create t g");
    log(&served, "append t a b");
    let mut terminal = super::terminal::Terminal::open(served.dir());
    for (answer, outcome) in [("n\n", "nothing was done"), ("y\n", "OK")] {
        terminal.press("$BINARY log groups delete t g --connect ipc://socket --timeout 30s\n");
        terminal.wait_for("2 unprocessed jobs of consumer group g, unless");
        terminal.wait_for("Continue?");
        terminal.press(answer);
        assert!(terminal.until_prompt().contains(outcome));
    }
}

#[test]
fn standard_input_is_decoded_and_never_mistaken_for_a_string() {
    let served = serve();
    let enqueue = |input: &[u8]| {
        let mut file = tempfile::tempfile().unwrap();
        file.write_all(input).unwrap();
        file.rewind().unwrap();
        finish(served.command(&["job", "enqueue", "q", "-"]).stdin(file))
    };
    assert_says(&enqueue(b"\n"), 2, "standard input is empty");
    let deep = ["[".repeat(128), "]".repeat(128)].concat();
    for input in ["# mail\n{\"a\": 1}", "// count\n7", "```json\n7\n```", "{a: 1}", &deep] {
        assert_says(&enqueue(input.as_bytes()), 2, "provide one JSON value");
    }
    for (input, payload) in
        [(&b"\xff\xfe[\x007\0]\0"[..], json!([7])), (b"#7 due\r\n", json!("#7 due"))]
    {
        let id = enqueue(input).stdout;
        assert_eq!(served.json(&["job", "show", "q", id.trim()])["payload"], payload);
    }
}

#[test]
fn job_is_enqueued_shown_cancelled_and_requeued() {
    let served = serve();
    let job = |line: &str| served.run(&Vec::from_iter(["job"].into_iter().chain(line.split(' '))));
    let [first, later] = ["enqueue q 7", "enqueue q 8 --after 1h"].map(|it| job(it).stdout);
    let [first, later] = [first.trim(), later.trim()];
    let state = |id| served.json(&["job", "show", "q", id])["state"].clone();
    assert_eq!(job(&format!("cancel q {later}")).exit, 0);
    assert_eq!([state(first), state(later)], ["waiting", "cancelled"]);
    assert_eq!(job(&format!("show q {first} --wait 0s")).exit, 3);

    log(&served, "groups create q workers --tries-max 1");
    let consume = |program| {
        finish(
            served
                .command(&["log", "consume", "q", "workers", "--count", "1"])
                .args(["--", program]),
        )
    };
    consume("false");
    assert_eq!(served.json(&["job", "list"])["dead"], 1);
    assert_eq!(job("requeue q --all").exit, 0);
    consume("cat");
    assert_eq!(served.json(&["job", "show", "q", first, "--wait", "30s"])["result"], 7);
    assert_says(&job(&format!("cancel q {first}")), 1, "done");
}

#[test]
fn chosen_id_is_unique_and_status_counts_dead_jobs() {
    let served = serve();
    log(&served, "groups create t g --tries-max 1");
    let enqueue = || served.json(&["job", "enqueue", "t", "--id", "17"])["duplicate"].clone();
    assert_eq!([enqueue(), enqueue()], [false, true]);
    finish(served.command(&["log", "consume", "t", "g", "--count", "1"]).args(["--", "false"]));
    assert!(served.run(&["status"]).stdout.contains("t has 1 dead job;"));
    assert_eq!(enqueue(), false);
    assert_eq!(served.run(&["job", "stop", "t", "17"]), done("stopped 1 of 1\n"));
    assert_eq!(served.json(&["job", "show", "t", "17"])["state"], "cancelled");
}

#[test]
fn job_is_found_by_its_payload_and_says_why_it_waits() {
    let served = serve();
    served.run(&["job", "enqueue", "mails", r#"{"to": "bob"}"#]);
    served.run(&["job", "enqueue", "mails", r#"{"to": "Ada"}"#, "--id", "welcome"]);
    assert_eq!(served.json(&["job", "find", "mails", "ada"])["id"], "welcome");
    assert_says(&served.run(&["job", "find", "mails", "eve"]), 1, "none of 2 jobs has");
    assert_eq!(
        served.json(&["job", "show", "mails", "welcome"])["reason"],
        "the queue has no worker"
    );
}
