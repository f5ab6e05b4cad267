//! What a cluster holds, as its commands tell it, and whether it is all there.

use std::collections::HashSet;
use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::{Value, json};
use zmesh_testkit::processes::Processes;

/// What was being written when the members were killed.
const NOISE: &str = "noise";
/// Its records are let go by their age, which depends on the day of the test.
const AGED: &str = "sized";
/// Longer texts are known by their sum.
const TEXT_MAX: usize = 60;

/// The command line, as somebody uses it who has a cluster or files.
pub(crate) struct Zmesh {
    binary: PathBuf,
    addresses: Vec<String>,
    dir: PathBuf,
}

impl Zmesh {
    /// Commands that need no cluster.
    pub(crate) fn alone() -> Self {
        let binary = PathBuf::from(env!("CARGO_BIN_EXE_zmesh"));
        Self { binary, addresses: Vec::new(), dir: std::env::temp_dir() }
    }

    /// Commands for this cluster, by another build if one is named.
    pub(crate) fn of(cluster: &Processes, build: Option<PathBuf>) -> Self {
        let alone = Self::alone();
        let address = |number| cluster.address(number).to_string();
        let addresses = (0..cluster.count()).map(address).collect();
        Self { binary: build.unwrap_or(alone.binary), addresses, ..alone }
    }

    pub(crate) fn in_dir(self, dir: &Path) -> Self {
        Self { dir: dir.to_owned(), ..self }
    }

    /// Runs a command that has to succeed; returns what it prints.
    pub(crate) fn must(&self, words: &[&str]) -> String {
        let mut command = Command::new(&self.binary);
        for (name, _) in std::env::vars_os() {
            if name.to_string_lossy().starts_with("ZMESH_") {
                command.env_remove(name);
            }
        }
        command.current_dir(&self.dir).args(["--json"]).args(words);
        for address in &self.addresses {
            command.args(["--connect", address]);
        }
        if !self.addresses.is_empty() {
            command.args(["--timeout", "60s"]);
        }
        let run = command.output().unwrap();
        let said = String::from_utf8_lossy(&run.stderr);
        assert!(run.status.success(), "zmesh {}: {} {said}", words.join(" "), run.status);
        String::from_utf8(run.stdout).unwrap()
    }

    /// The JSON values that a command prints.
    pub(crate) fn ask(&self, words: &[&str]) -> Vec<Value> {
        let printed = self.must(words);
        let values = serde_json::Deserializer::from_str(&printed).into_iter();
        values.collect::<Result<_, _>>().unwrap()
    }

    /// Keys with their revisions, leases and history; topics with their records, cursors and groups.
    /// Each answer stands under its question.
    pub(crate) fn content(&self) -> Vec<Value> {
        let mut content = Vec::new();
        let mut tell = |words: &[&str]| {
            let question = words.join(" ");
            let answers = records_kept(self.ask(words)).into_iter().filter(|it| it["key"] != NOISE);
            content.extend(answers.map(|answer| json!({ &question: answer })));
        };
        tell(&["kv", "list"]);
        tell(&["kv", "lease", "list"]);
        tell(&["kv", "history", "colour"]);
        tell(&["kv", "history", "gone"]);
        for topic in self.ask(&["log", "topics"]) {
            let name = topic["topic"].as_str().unwrap();
            if [NOISE, AGED].contains(&name) {
                continue;
            }
            tell(&["log", "read", name]);
            tell(&["log", "cursors", "list", name]);
            for group in self.ask(&["log", "groups", "list", name]) {
                let group = group["name"].as_str().unwrap();
                tell(&["log", "groups", "show", name, group]);
                tell(&["log", "groups", "dead", name, group]);
            }
        }
        content.iter_mut().for_each(shorten);
        content
    }
}

/// The keys and topics of a dump, and the records under the names of their topics.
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

/// Of records with the same key the last one, and that only if it has a value: what compaction
/// leaves in the end. All else stays.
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

/// Long texts become their length and sum.
fn shorten(value: &mut Value) {
    match value {
        Value::Array(values) => values.iter_mut().for_each(shorten),
        Value::Object(fields) => fields.values_mut().for_each(shorten),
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

/// Checks that everything expected is there, in its order, and nothing else. An object may say more
/// than it did: later builds do.
pub(crate) fn assert_holds(found: &[Value], expected: &[Value]) {
    for (number, expected) in expected.iter().enumerate() {
        let found = found.get(number).unwrap_or(&Value::Null);
        assert!(holds(found, expected), "{number}: expected {expected}, found {found}");
    }
    assert!(found.len() == expected.len(), "there is more: {}", found[expected.len()]);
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
