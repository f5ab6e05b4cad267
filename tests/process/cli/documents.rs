//! `zmesh doc` against a running node.

use std::io::{BufRead, BufReader, Write};
use std::process::Stdio;

use serde_json::{Value, json};

use super::nodes::{Served, done, failed};

/// Checks the output and the exit codes.
#[test]
fn document_is_created_changed_listed_and_deleted() {
    let served = Served::start(&["--data-dir", "data"]);
    let none = "error: NOT_FOUND: document plan does not exist\n  \
                next: see `zmesh doc list`, or create it: zmesh doc set NAME JSON\n";
    assert_eq!(served.run(&["doc", "get", "plan"]), failed(1, none));
    let created = served.run(&["doc", "set", "plan", r#"{"tasks": [], "title": "A"}"#]);
    assert_eq!(created, done("OK version 1\n"));
    let append = r#"[{"op": "add", "path": "/tasks/-", "value": "tea"}]"#;
    assert_eq!(served.run(&["doc", "patch", "plan", append]), done("OK version 2\n"));
    let text = "{\n  \"tasks\": [\n    \"tea\"\n  ],\n  \"title\": \"A\"\n}\n";
    assert_eq!(served.run(&["doc", "get", "plan"]), done(text));
    assert_eq!(served.run(&["doc", "get", "plan", "--path", "/tasks/0"]), done("\"tea\"\n"));
    assert_eq!(served.run(&["doc", "get", "plan", "--path", "/tasks/1"]).exit, 1);
    let part = served.json(&["doc", "get", "plan", "--path", "/title"]);
    assert_eq!(part, json!({ "document": "plan", "version": 2, "value": "A" }));
    assert_eq!(served.run(&["doc", "list"]), done(" DOCUMENT  VERSION\n plan      2\n"));
    assert_eq!(served.json(&["doc", "list", "pl"]), json!({ "document": "plan", "version": 2 }));
    assert_eq!(served.run(&["doc", "delete", "plan"]), done("OK\n"));
    assert_eq!(served.run(&["doc", "delete", "plan"]), done("OK, there was none\n"));
    assert_eq!(served.run(&["doc", "list", "--json"]), done(""));
}

#[test]
fn refused_change_reports_the_reason_and_a_next_step() {
    let served = Served::start(&["--data-dir", "data"]);
    let title = |title: &str| format!(r#"[{{"op":"replace","path":"/title","value":"{title}"}}]"#);
    let missing = served.run(&["doc", "patch", "plan", &title("B")]);
    assert_eq!(missing.exit, 1);
    assert!(missing.stderr.contains("create it with `zmesh doc set`"), "{}", missing.stderr);
    assert_eq!(served.run(&["doc", "set", "plan", r#"{"title":"A"}"#, "--on", "0"]).exit, 0);
    assert_eq!(served.run(&["doc", "set", "plan", "1", "--on", "0"]).exit, 1);
    assert_eq!(served.run(&["doc", "patch", "plan", &title("B"), "--on", "1"]).exit, 0);
    let lost = served.run(&["doc", "patch", "plan", &title("C"), "--on", "1"]);
    assert_eq!(lost.exit, 1);
    assert!(lost.stderr.starts_with("error: CAS_FAILED: cli-"), "{}", lost.stderr);
    let end = "has changed /title first, in version 2; nothing was changed\n  \
               next: read version 2 and base the change on it\n";
    assert!(lost.stderr.ends_with(end), "{}", lost.stderr);
    for (value, why) in [
        ("{", "the document is not JSON: EOF while parsing an object at line 1 column 1"),
        (&"[".repeat(10_000), "the document is nested more than 100 deep"),
        (&format!("\"{}\"", "x".repeat(100_000)).repeat(1), ""),
    ] {
        let refused = served.run(&["doc", "set", "plan", value]);
        match why {
            "" => assert_eq!(refused, done("OK version 3\n")),
            why => {
                assert_eq!(refused.exit, 2);
                assert!(refused.stderr.contains(why), "{}", refused.stderr);
            }
        }
    }
    let name = served.run(&["doc", "get", "a/b"]);
    assert_eq!((name.exit, name.stdout.as_str()), (2, ""));
    assert!(name.stderr.contains("letters, digits"), "{}", name.stderr);
}

#[test]
fn watch_prints_the_document_and_then_patches() {
    let served = Served::start(&["--data-dir", "data"]);
    let mut set = served.command(&["doc", "set", "plan", "-"]);
    let mut set = set.stdin(Stdio::piped()).stdout(Stdio::null()).spawn().unwrap();
    set.stdin.take().unwrap().write_all("\u{feff}{\r\n\"a\": 1}\r\n".as_bytes()).unwrap();
    assert!(set.wait().unwrap().success());
    let mut watch = served.command(&["doc", "watch", "plan", "--limit", "3", "--json"]);
    let mut watch = watch.stdout(Stdio::piped()).spawn().unwrap();
    let mut lines = BufReader::new(watch.stdout.take().unwrap()).lines();
    let mut next = || serde_json::from_str::<Value>(&lines.next().unwrap().unwrap()).unwrap();
    let whole = next();
    assert_eq!(whole["patch"], json!([{ "op": "add", "path": "", "value": { "a": 1 } }]));
    let patch = r#"[{"op":"replace","path":"/a","value":2}]"#;
    assert_eq!(served.run(&["doc", "patch", "plan", patch]).exit, 0);
    let change = next();
    assert_eq!((change["patch"].to_string().as_str(), &change["version"]), (patch, &json!(2)));
    assert!(change["from"].as_str().unwrap().starts_with("cli-"));
    assert_eq!(served.run(&["doc", "delete", "plan"]).exit, 0);
    assert_eq!(next()["version"], 0);
    assert!(watch.wait().unwrap().success());
}
