//! Reads the content of a cluster through the command line and checks that it is complete.

use std::collections::HashSet;
use std::path::{Path, PathBuf};

use serde_json::{Value, json};
use zmesh_testkit::processes::Processes;

/// The key and topic that were being written when the members were killed.
const NOISE: &str = "noise";
/// A topic with age-based retention, whose content depends on the date of the test.
const AGED: &str = "sized";
/// Longer strings are compared by checksum.
const TEXT_MAX: usize = 60;

/// Runs `zmesh` commands against a cluster or local files.
pub(crate) struct Zmesh {
    binary: PathBuf,
    addresses: Vec<String>,
    dir: PathBuf,
}

impl Zmesh {
    /// Creates a runner for commands that need no cluster.
    pub(crate) fn offline() -> Self {
        let binary = PathBuf::from(env!("CARGO_BIN_EXE_zmesh"));
        Self { binary, addresses: Vec::new(), dir: std::env::temp_dir() }
    }

    /// Creates a runner for `cluster`, using the binary `build` if one is given.
    pub(crate) fn of(cluster: &Processes, build: Option<PathBuf>) -> Self {
        let offline = Self::offline();
        let address = |number| cluster.address(number).to_string();
        let addresses = (0..cluster.count()).map(address).collect();
        Self { binary: build.unwrap_or(offline.binary), addresses, ..offline }
    }

    pub(crate) fn in_dir(self, dir: &Path) -> Self {
        Self { dir: dir.to_owned(), ..self }
    }

    /// Runs a command that must succeed and returns its output.
    pub(crate) fn run(&self, words: &[&str]) -> String {
        let mut command = zmesh_testkit::command(&self.binary);
        command.current_dir(&self.dir).args(["--json"]).args(words);
        for address in &self.addresses {
            command.args(["--connect", address]);
        }
        if !self.addresses.is_empty() {
            command.args(["--timeout", "60s"]);
        }
        let run = command.output().unwrap();
        let stderr = String::from_utf8_lossy(&run.stderr);
        assert!(run.status.success(), "zmesh {}: {} {stderr}", words.join(" "), run.status);
        String::from_utf8(run.stdout).unwrap()
    }

    /// Runs a command and returns the JSON values that it prints.
    pub(crate) fn json(&self, words: &[&str]) -> Vec<Value> {
        let printed = self.run(words);
        let values = serde_json::Deserializer::from_str(&printed).into_iter();
        values.collect::<Result<_, _>>().unwrap()
    }

    /// Returns the keys with their revisions, leases and history, and the topics with their
    /// records, cursors and consumer groups. Each value is keyed by the command that printed it.
    pub(crate) fn content(&self) -> Vec<Value> {
        let mut content = Vec::new();
        let mut collect = |words: &[&str]| {
            let question = words.join(" ");
            let answers =
                records_kept(self.json(words)).into_iter().filter(|it| it["key"] != NOISE);
            content.extend(answers.map(|answer| json!({ &question: answer })));
        };
        collect(&["kv", "list"]);
        collect(&["kv", "lease", "list"]);
        collect(&["kv", "history", "colour"]);
        collect(&["kv", "history", "gone"]);
        for topic in self.json(&["log", "topics"]) {
            let name = topic["topic"].as_str().unwrap();
            if [NOISE, AGED].contains(&name) {
                continue;
            }
            collect(&["log", "read", name]);
            collect(&["log", "cursors", "list", name]);
            for group in self.json(&["log", "groups", "list", name]) {
                let group = group["name"].as_str().unwrap();
                collect(&["log", "groups", "show", name, group]);
                collect(&["log", "groups", "dead", name, group]);
            }
        }
        content.iter_mut().for_each(shorten);
        content
    }
}

/// Returns the keys, topics and records of a dump, with each record tagged with its topic.
pub(crate) fn dumped(dump: Vec<Value>) -> Vec<Value> {
    let mut topic = Value::Null;
    let mut rows = Vec::new();
    for mut row in dump {
        if let Some(record) = row.get_mut("record") {
            record["topic"] = topic.clone();
            rows.push(record.take());
        } else if row.get("zmesh").is_none() && row.get("end").is_none() {
            topic = row["topic"]["name"].clone();
            rows.push(row);
        }
    }
    let mut rows = records_kept(rows);
    rows.iter_mut().for_each(shorten);
    rows
}

/// Keeps only the last record of each key, and only if it has a value, as full compaction would.
/// Other rows are unchanged.
fn records_kept(rows: Vec<Value>) -> Vec<Value> {
    let mut later = HashSet::new();
    let mut kept = Vec::new();
    for row in rows.into_iter().rev() {
        let is_record =
            row.get("offset").is_some() || row.get("topic").is_some_and(Value::is_string);
        let is_kept = match row.get("key") {
            Some(key) if is_record => later.insert(key.to_string()) && row["value"] != "",
            Some(_) | None => true,
        };
        if is_kept {
            kept.push(row);
        }
    }
    kept.reverse();
    kept
}

/// Replaces long strings with their length and checksum.
fn shorten(value: &mut Value) {
    match value {
        Value::Array(values) => values.iter_mut().for_each(shorten),
        Value::Object(fields) => {
            // The ages of jobs differ between two readings.
            fields.retain(|name, _| !["oldest_running_ms", "oldest_waiting_ms"].contains(&&**name));
            fields.values_mut().for_each(shorten);
        }
        Value::String(text) if text.len() > TEXT_MAX => {
            *text = format!("{} bytes, crc32c {:08x}", text.len(), crc32c::crc32c(text.as_bytes()));
        }
        Value::Bool(_) | Value::Null | Value::Number(_) | Value::String(_) => {}
    }
}

pub(crate) fn to_lines(values: &[Value]) -> String {
    values.iter().map(|value| format!("{value}\n")).collect()
}

pub(crate) fn from_lines(text: &str) -> Vec<Value> {
    text.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
}

/// Checks that exactly the expected values are present, in order. Objects may have additional
/// fields, since later builds add some.
pub(crate) fn assert_holds(found: &[Value], expected: &[Value]) {
    for (number, expected) in expected.iter().enumerate() {
        let found = found.get(number).unwrap_or(&Value::Null);
        assert!(holds(found, expected), "{number}: expected {expected}, found {found}");
    }
    assert!(found.len() == expected.len(), "unexpected value: {}", found[expected.len()]);
}

fn holds(found: &Value, expected: &Value) -> bool {
    match (found, expected) {
        (Value::Object(found), Value::Object(expected)) => expected
            .iter()
            .all(|(name, expected)| found.get(name).is_some_and(|found| holds(found, expected))),
        (Value::Array(found), Value::Array(expected)) => {
            found.len() == expected.len()
                && found.iter().zip(expected).all(|(found, expected)| holds(found, expected))
        }
        (found, expected) => found == expected,
    }
}
