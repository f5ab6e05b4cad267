//! `zmesh publish` and `zmesh subscribe` against a running node.

use std::io::{BufRead, BufReader, Write};
use std::process::{Child, ChildStdout, Stdio};

use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};

use super::nodes::{Served, done, failed};

/// A subscriber process with captured output, killed on drop.
struct Subscriber(Child, BufReader<ChildStdout>);

impl Subscriber {
    fn start(served: &Served, args: &[&str]) -> Self {
        let mut command = served.command(&[&["subscribe"], args].concat());
        let mut child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        let stdout = BufReader::new(child.stdout.take().unwrap());
        Self(child, stdout)
    }

    fn line(&mut self) -> Vec<u8> {
        let mut line = Vec::new();
        self.1.read_until(b'\n', &mut line).unwrap();
        line
    }

    fn json(&mut self) -> Value {
        serde_json::from_slice(&self.line()).unwrap()
    }
}

impl Drop for Subscriber {
    fn drop(&mut self) {
        // The process may have exited already.
        self.0.kill().ok();
        self.0.wait().ok();
    }
}

/// Publishes until `subscribers` subscribers receive the message, since they take a moment to
/// start.
fn publish_to(served: &Served, subscribers: usize, args: &[&str]) {
    let expected = json!({ "subscribers": subscribers });
    while served.json(&[&["publish"], args].concat()) != expected {}
}

/// Publisher and subscribers are separate commands, connected through one node.
#[test]
fn published_messages_are_printed_by_subscribers() {
    let served = Served::start(&[]);
    assert_eq!(served.run(&["publish", "a.b", "hello"]), done("sent to 0 subscribers\n"));
    let mut plain = Subscriber::start(&served, &["a.*"]);
    publish_to(&served, 1, &["a.b", "hello"]);
    assert_eq!(plain.line(), b"hello\n");
    let mut json = Subscriber::start(&served, &["a.>", "--json"]);
    publish_to(&served, 2, &["a.b", "-1"]);
    while plain.line() != b"-1\n" {}
    let first = json.json();
    assert_eq!((&first["subject"], &first["value"]), (&json!("a.b"), &json!("-1")));
    assert_eq!((&first["encoding"], first["from"].is_string()), (&json!("utf-8"), true));

    let typed = ["publish", "a.b", "{\"n\": [1, null]}", "--message-pack", "--header", "tenant=a"];
    assert_eq!(served.run(&typed), done("sent to 2 subscribers\n"));
    // This subscriber may also have received retries from before the second one joined.
    let line = std::iter::repeat_with(|| plain.line()).find(|line| line != b"-1\n");
    assert_eq!(line.unwrap(), b"{\"n\":[1,null]}\n");
    let message = json.json();
    assert_eq!(message["headers"], json!({ "tenant": "a" }));
    assert_eq!(
        (&message["value"], &message["encoding"]),
        (&json!({ "n": [1, null] }), &json!("message-pack"))
    );

    // Binary payloads arrive unchanged.
    let mut publish = served.command(&["publish", "a.b", "-"]);
    let mut publish = publish.stdin(Stdio::piped()).stdout(Stdio::null()).spawn().unwrap();
    publish.stdin.take().unwrap().write_all(b"\x00\xff\r\n\x80").unwrap();
    assert!(publish.wait().unwrap().success());
    assert_eq!([plain.line(), plain.line()].concat(), b"\x00\xff\r\n\x80\n");
    let message = json.json();
    assert_eq!((&message["value"], &message["encoding"]), (&json!("AP8NCoA="), &json!("base64")));
}

#[test]
fn flush_fails_while_a_subscriber_is_paused() {
    let served = Served::start(&[]);
    let subscriber = Subscriber::start(&served, &["a"]);
    publish_to(&served, 1, &["a", "x"]);
    let flush = |limit| served.run(&["publish", "a", "x", "--flush", limit]);
    assert_eq!(flush("1min"), done("sent to 1 subscriber\n"));
    kill_process(Pid::from_child(&subscriber.0), Signal::STOP).unwrap();
    let run = flush("100ms");
    assert!(run.exit != 0 && run.stderr.contains("published, but may not have reached"), "{run:?}");
}

#[test]
fn subscriber_exits_after_its_count() {
    let served = Served::start(&[]);
    let mut subscriber = Subscriber::start(&served, &["a", "--count", "1", "--group", "g"]);
    publish_to(&served, 1, &["a", "x"]);
    assert_eq!(subscriber.line(), b"x\n");
    assert_eq!(subscriber.0.wait().unwrap().code(), Some(0));
}

/// A late subscriber gets the latest value or the whole history.
#[test]
fn retained_messages_are_available_to_later_subscribers() {
    let served = Served::start(&["--data-dir", "data"]);
    for value in ["1", "2"] {
        let publish = ["publish", "price.x", value, "--keep", "prices"];
        assert_eq!(served.run(&publish), done("sent to 0 subscribers\n"));
    }
    let subscribe = ["subscribe", "price.*", "--topic", "prices", "--count"];
    assert_eq!(served.run(&[&subscribe[..], &["1"]].concat()), done("2\n"));
    assert_eq!(served.run(&[&subscribe[..], &["2", "--from", "first"]].concat()), done("1\n2\n"));
    let last = served.json(&[&subscribe[..], &["1", "--from", "1"]].concat());
    assert_eq!((&last["offset"], &last["value"]), (&json!(1), &json!("2")));
}

#[test]
fn invalid_subjects_are_usage_errors() {
    let served = Served::start(&[]);
    let error = "error: INVALID_SUBJECT: invalid message: subject \"a..b\" is malformed: dotted words \
                 of printable ASCII, 1 to 255 bytes\n";
    assert_eq!(served.run(&["publish", "a..b", "x"]), failed(2, error));
    let error = "error: INVALID_SUBJECT: a subject may not have an empty word\n";
    assert_eq!(served.run(&["subscribe", "a..b"]), failed(2, error));
    let error = "error: INVALID_SUBJECT: pattern \"_kv.>\" is reserved for the system\n";
    assert_eq!(served.run(&["subscribe", "_kv.>"]), failed(2, error));
    let typed = served.run(&["publish", "a", "{", "--message-pack"]);
    assert_eq!(typed.exit, 2, "{}", typed.stderr);
}
