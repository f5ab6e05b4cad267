//! The JSON format for transactions, usable by hand and from any language.
//!
//! ```json
//! {
//!   "if": [{"key": "a", "revision": 7}, {"key": "b", "absent": true}, {"key": "c", "value": "text"}],
//!   "then": [{"set": "a", "value": "text", "lease": 12}, {"clear": "b"}, {"clear_prefix": "tmp/"},
//!            {"add": "n", "by": -1}, {"get": "c"}, {"set": "s", "value": "text", "ttl": "30s"},
//!            {"expire": "b", "ttl": 3600}, {"persist": "c"}],
//!   "else": [{"get": "a"}]
//! }
//! ```
//!
//! Every part is optional. A condition may also test `created`, `version`, `lease` or `not_value`.
//! Binary values are base64 with `"encoding": "base64"` in the same object; binary keys use
//! `key_encoding`. A `ttl` is a duration or a whole number of seconds.
//!
//! `{"append": "topic", "value": "text"}` appends a record, which may have a `key` and `headers`;
//! with `"existing": true` it waits for a missing topic. `{"ack": "/v1/topics/…"}` acknowledges a
//! delivery. With `"wait": true` beside `then`, the results have the offsets of the records.
//!
//! Pure, except for [`Script::run`].

mod outputs;

use std::time::Duration;

use bytes::Bytes;
pub use outputs::Outcome;
use outputs::Output;
use serde_json::{Map, Value, json};
use zmesh_protocol::json::{Coding, Shape, excerpt};

use super::Fence;
use super::command::edit::{Expiry, KvEdit, Step};
use super::command::{
    Comparison, Condition, Field, KEY_BYTES_MAX, KeyRange, OPERATIONS_MAX, Operation,
    VALUE_BYTES_MAX,
};
use crate::text;

/// The tests that a condition can apply to its key. Each condition has exactly one.
const TESTS: [&str; 7] =
    ["absent", "created", "lease", "not_value", "revision", "value", "version"];
/// The operations. Each is named by the field that holds its key.
const OPERATIONS: [&str; 9] =
    ["add", "clear", "clear_prefix", "expire", "get", "persist", "set", "append", "ack"];
/// The maximum number of JSON elements. The longest transaction has fewer, even if every operation
/// lists all fields that it does not use as `null`.
const ELEMENTS_MAX: usize = 128 * OPERATIONS_MAX;

/// A parsed transaction, whose operations may also change the TTLs of keys.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Script {
    conditions: Vec<Condition>,
    then: Vec<ScriptAction>,
    otherwise: Vec<ScriptAction>,
    /// Whether to wait for the offsets of the records.
    waits: bool,
}

/// One operation of a script. A `set` with a `ttl` takes two steps, but has one result.
#[derive(Clone, Debug, Eq, PartialEq)]
struct ScriptAction {
    operation: Option<Operation>,
    expiry: Option<(Bytes, Expiry)>,
    output: Option<Output>,
}

/// The text is not a valid transaction. The message starts with the location of the error, such as
/// `then[2].value`.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
#[error("{0}")]
pub struct InvalidScript(String);

impl Script {
    /// Parses a script from JSON.
    ///
    /// # Errors
    ///
    /// [`InvalidScript`] describes the error and its location.
    pub fn parse(json: &[u8]) -> Result<Self, InvalidScript> {
        parse(json).map_err(InvalidScript)
    }

    /// Returns the most memory that parsing and sending this script takes. Allocates nothing.
    ///
    /// # Errors
    ///
    /// [`InvalidScript`]: the script is too long.
    pub fn bytes_needed(json: &[u8]) -> Result<usize, InvalidScript> {
        // UTF-16 can be measured only once it is decoded, so assume the worst.
        if json.iter().take(4).any(|byte| *byte == 0) {
            return Ok(5 * json.len() + 1024 * json.len().min(ELEMENTS_MAX));
        }
        let shape = measure(json).map_err(InvalidScript)?;
        Ok(shape.bytes + shape.parser_bytes() + shape.tree_bytes())
    }

    /// Rejects the whole transaction unless the lock is still held. This becomes the first
    /// condition, so that nothing else is evaluated for a client that has lost the lock.
    pub fn fenced_by(mut self, fence: &Fence) -> Self {
        self.conditions.insert(0, fence.condition());
        self
    }

    /// Whether the script has operations to run if a condition fails.
    pub fn has_else(&self) -> bool {
        !self.otherwise.is_empty()
    }

    /// The operations other than `expire` and `persist`, each with a path such as `then[2]`.
    pub fn operations(&self) -> impl Iterator<Item = (String, &Operation)> {
        [("then", &self.then), ("else", &self.otherwise)].into_iter().flat_map(|(part, actions)| {
            let actions = actions.iter().enumerate();
            actions
                .filter_map(move |(at, it)| Some((format!("{part}[{at}]"), it.operation.as_ref()?)))
        })
    }

    /// Rewrites the JSON report of a run, which has `succeeded` and one item of `results` per step,
    /// to have one item per operation. `expire` and `persist` report whether the key was `found`.
    pub fn condense(&self, outcome: &Outcome, mut report: Value) -> Value {
        if self.has_outputs() {
            report["already_processed"] = outcome.was_processed.into();
        }
        if outcome.was_processed {
            report["succeeded"] = false.into();
            report["processed"] = outcome.processed.clone().into();
            return report;
        }
        let mut offsets = outcome.offsets.clone();
        let actions = if report["succeeded"] == true { &self.then } else { &self.otherwise };
        let Some(Value::Array(results)) = report.get_mut("results") else { return report };
        let mut steps = std::mem::take(results).into_iter();
        for action in actions {
            let own = action.operation.as_ref().and_then(|_| steps.next());
            let own = own.or_else(|| Some(action.output.as_ref()?.report(&mut offsets)));
            let expiry = action.expiry.as_ref().and_then(|_| steps.next());
            results.extend(own.or_else(|| Some(json!({ "found": !expiry?["entry"].is_null() }))));
        }
        report
    }

    fn edit(&self) -> KvEdit {
        let steps = |ScriptAction { operation, expiry, .. }| {
            let expire = expiry.map(|(key, expiry)| Step::Expire { key, expiry });
            operation.map(Step::Operation).into_iter().chain(expire)
        };
        let [then, otherwise] =
            [&self.then, &self.otherwise].map(|it| it.iter().cloned().flat_map(steps).collect());
        KvEdit { conditions: self.conditions.clone(), then, otherwise }
    }
}

fn measure(json: &[u8]) -> Result<Shape, String> {
    Shape::of(json, ELEMENTS_MAX).ok_or_else(|| {
        format!("too long: at most {OPERATIONS_MAX} conditions and operations are allowed")
    })
}

fn parse(json: &[u8]) -> Result<Script, String> {
    let text = text::decode(json).map_err(|error| error.to_string())?;
    measure(text.as_bytes())?;
    let value = zmesh_protocol::json::parse(text.as_bytes()).map_err(|error| error.to_string())?;
    drop(text);
    let mut parts = Fields::of(String::new(), value)?;
    parts.check(&["if", "then", "else", "wait"])?;
    let conditions = parts.list("if", condition)?;
    let then = parts.list("then", action)?;
    let otherwise = parts.list("else", action)?;
    let waits = parts.has("wait") && parts.flag("wait")?;
    Ok(Script { conditions, then, otherwise, waits })
}

fn condition(mut fields: Fields) -> Result<Condition, String> {
    fields.check(&[&["key", "key_encoding", "encoding"], &TESTS[..]].concat())?;
    let test = fields.only_one(&TESTS, "key test")?;
    let key = fields.key("key")?;
    let equal = |field, number| {
        let comparison = Comparison::Equal;
        Condition::Number { key: key.clone(), field, comparison, number }
    };
    Ok(match test {
        "absent" if fields.flag(test)? => Condition::absent(key),
        "absent" => Condition::exists(key),
        "created" => equal(Field::Created, fields.number(test)?),
        "lease" => equal(Field::Lease, fields.number(test)?),
        "revision" => equal(Field::Revision, fields.number(test)?),
        "version" => equal(Field::Version, fields.number(test)?),
        _ => Condition::Value { is_equal: test == "value", value: fields.value(test)?, key },
    })
}

fn action(mut fields: Fields) -> Result<ScriptAction, String> {
    let name = fields.only_one(&OPERATIONS, "operation")?;
    let more: &[&str] = match name {
        "ack" | "append" => {
            let output = Some(Output::parse(name, fields)?);
            return Ok(ScriptAction { operation: None, expiry: None, output });
        }
        "add" => &["by"],
        "expire" => &["ttl"],
        "set" => &["value", "encoding", "lease", "ttl"],
        _ => &[],
    };
    fields.check(&[&[name, "key_encoding"], more].concat())?;
    let key = fields.key(name)?;
    let expiry = match name {
        "persist" => Some(Expiry::Never),
        _ if name == "expire" || fields.has("ttl") => Some(Expiry::After(fields.ttl("ttl")?)),
        _ => None,
    };
    let expiry = expiry.map(|expiry| (key.clone(), expiry));
    let operation = match name {
        "expire" | "persist" => return Ok(ScriptAction { operation: None, expiry, output: None }),
        "add" => Operation::add(key, fields.signed("by")?),
        "clear" => Operation::clear(key),
        "clear_prefix" => Operation::ClearRange { range: KeyRange::prefix(key) },
        "get" => Operation::get(key),
        _ => {
            let value = fields.value("value")?;
            let lease = if fields.has("lease") { Some(fields.number("lease")?) } else { None };
            Operation::Set { key, value, lease, wants_previous: false }
        }
    };
    Ok(ScriptAction { operation: Some(operation), expiry, output: None })
}

/// The unconsumed fields of a JSON object, and its path for error messages.
#[derive(Debug)]
struct Fields {
    path: String,
    fields: Map<String, Value>,
}

impl Fields {
    fn of(path: String, value: Value) -> Result<Self, String> {
        let Value::Object(mut fields) = value else {
            return Err(Self { path, fields: Map::new() }.expected("", "an object", &value));
        };
        fields.retain(|_, value| !value.is_null());
        Ok(Self { path, fields })
    }

    fn has(&self, name: &str) -> bool {
        self.fields.contains_key(name)
    }

    fn take(&mut self, name: &str) -> Result<Value, String> {
        self.fields.remove(name).ok_or_else(|| self.error("", &format!("missing field `{name}`")))
    }

    /// Parses each object of the list `name` with `read`.
    fn list<T>(
        &mut self,
        name: &str,
        read: impl Fn(Self) -> Result<T, String>,
    ) -> Result<Vec<T>, String> {
        match self.fields.remove(name) {
            None => Ok(Vec::new()),
            Some(Value::Array(items)) => {
                let items = items.into_iter().enumerate();
                items.map(|(at, item)| read(Self::of(format!("{name}[{at}]"), item)?)).collect()
            }
            Some(other) => Err(self.expected(name, "a list", &other)),
        }
    }

    fn bytes(&mut self, name: &str, encoding: &str) -> Result<Bytes, String> {
        let coding = match self.fields.get(encoding) {
            None => Coding::default(),
            Some(coding) => serde_json::from_value(coding.clone())
                .map_err(|_| self.expected(encoding, "\"utf-8\" or \"base64\"", coding))?,
        };
        let value = self.take(name)?;
        let text = value.as_str().ok_or_else(|| self.expected(name, "a string", &value))?;
        coding.decode(text).map(Bytes::from).map_err(|reason| self.error(name, &reason))
    }

    fn key(&mut self, name: &str) -> Result<Bytes, String> {
        let key = self.bytes(name, "key_encoding")?;
        let is_whole = name == "clear_prefix" || !key.is_empty();
        if is_whole && key.len() <= KEY_BYTES_MAX {
            Ok(key)
        } else {
            Err(self.error(name, &format!("a key must be 1 to {KEY_BYTES_MAX} bytes")))
        }
    }

    fn value(&mut self, name: &str) -> Result<Bytes, String> {
        let value = self.bytes(name, "encoding")?;
        if value.len() <= VALUE_BYTES_MAX {
            Ok(value)
        } else {
            Err(self.error(name, &format!("a value is limited to {VALUE_BYTES_MAX} bytes")))
        }
    }

    fn number(&mut self, name: &str) -> Result<u64, String> {
        let value = self.take(name)?;
        value.as_u64().ok_or_else(|| self.expected(name, "a non-negative integer", &value))
    }

    fn ttl(&mut self, name: &str) -> Result<Duration, String> {
        let value = self.take(name)?;
        let text = value.as_str().and_then(|text| humantime::parse_duration(text).ok());
        let ttl = text.or_else(|| value.as_u64().map(Duration::from_secs));
        let expected = "a duration above 0, such as \"30s\", or whole seconds";
        ttl.filter(|ttl| !ttl.is_zero()).ok_or_else(|| self.expected(name, expected, &value))
    }

    fn signed(&mut self, name: &str) -> Result<i64, String> {
        let value = self.take(name)?;
        value.as_i64().ok_or_else(|| self.expected(name, "an integer", &value))
    }

    fn flag(&mut self, name: &str) -> Result<bool, String> {
        let value = self.take(name)?;
        value.as_bool().ok_or_else(|| self.expected(name, "true or false", &value))
    }

    /// Returns which of `names` is present, requiring exactly one.
    fn only_one(&self, names: &[&'static str], what: &str) -> Result<&'static str, String> {
        let mut given = names.iter().filter(|name| self.has(name));
        if let (Some(name), None) = (given.next(), given.next()) {
            return Ok(name);
        }
        let given =
            self.fields.keys().map(|name| format!("`{}`", excerpt(name))).collect::<Vec<_>>();
        let given = given.join(", ");
        let names = names.join(", ");
        Err(self.error("", &format!("expected one {what}, of {names}; found {given}")))
    }

    /// Rejects unknown fields.
    fn check(&self, known: &[&str]) -> Result<(), String> {
        match self.fields.keys().find(|name| !known.contains(&name.as_str())) {
            Some(name) => {
                let name = excerpt(name);
                let known = known.join(", ");
                Err(self.error("", &format!("unknown field `{name}`, expected {known}")))
            }
            None => Ok(()),
        }
    }

    fn expected(&self, name: &str, expected: &str, found: &Value) -> String {
        let mut found = found.to_string();
        if let Some((cut, _)) = found.char_indices().nth(40) {
            found.truncate(cut);
            found.push_str("...");
        }
        self.error(name, &format!("expected {expected}, found {found}"))
    }

    fn error(&self, name: &str, reason: &str) -> String {
        let path = [self.path.as_str(), name].into_iter().filter(|part| !part.is_empty());
        let path = path.collect::<Vec<_>>().join(".");
        if path.is_empty() { reason.to_owned() } else { format!("{path}: {reason}") }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kv::Transaction;

    fn transaction(text: &str) -> Transaction {
        Script::parse(text.as_bytes()).unwrap().edit().into_transaction().unwrap()
    }

    #[test]
    fn every_part_is_read() {
        let text = r#"{"if": [{"key": "a", "revision": 7}, {"key": "/w==", "key_encoding": "base64",
            "not_value": "b", "encoding": "utf-8"}], "then": [{"set": "a", "value": "/w==",
            "encoding": "base64", "lease": 12}, {"clear_prefix": "t/"}, {"add": "n", "by": -1}],
            "else": [{"get": "a"}, {"clear": "a"}]}"#;
        let key = Bytes::from_static(b"\xff");
        let expected = Transaction {
            conditions: vec![
                Condition::revision("a", 7),
                Condition::Value { key: key.clone(), is_equal: false, value: "b".into() },
            ],
            then: vec![
                Operation::Set {
                    key: "a".into(),
                    value: key,
                    lease: Some(12),
                    wants_previous: false,
                },
                Operation::ClearRange { range: KeyRange::prefix("t/") },
                Operation::add("n", -1),
            ],
            otherwise: vec![Operation::get("a"), Operation::clear("a")],
        };
        assert_eq!(transaction(text), expected);
        assert_eq!(transaction("{}"), Transaction::default());
    }

    #[test]
    fn ttl_is_a_step_without_a_result_of_its_own() {
        let text =
            br#"{"then": [{"set": "a", "value": "1", "ttl": "2s"}, {"expire": "b", "ttl": 3},
            {"persist": "c"}, {"get": "a"}], "else": [{"persist": "a"}]}"#;
        let script = Script::parse(text).unwrap();
        let expire = |key: &'static str, expiry| Step::Expire { key: key.into(), expiry };
        let steps = [
            Step::Operation(Operation::set("a", "1")),
            expire("a", Expiry::After(Duration::from_secs(2))),
            expire("b", Expiry::After(Duration::from_secs(3))),
            expire("c", Expiry::Never),
            Step::Operation(Operation::get("a")),
        ];
        assert_eq!(script.edit().then, steps);

        let set = json!({ "set": true });
        let found = json!({ "entry": {} });
        let absent = json!({ "entry": null });
        let report = json!({ "succeeded": true, "results": [set, found, absent, found, found] });
        let results = json!([set, { "found": false }, { "found": true }, found]);
        let settled = crate::kv::Settled { revision: 1, unmet: None, results: Vec::new() };
        let outcome =
            Outcome { settled, was_processed: false, processed: Vec::new(), offsets: Vec::new() };
        assert_eq!(script.condense(&outcome, report)["results"], results);
        let report = json!({ "succeeded": false, "results": [found] });
        assert_eq!(script.condense(&outcome, report)["results"], json!([{ "found": true }]));
    }

    /// An error names the location, the problem and the valid alternatives.
    #[test]
    fn errors_include_their_path() {
        for (text, expected) in [
            (r#"{"then":[{"set":"a","value":5}]}"#, "then[0].value: expected a string, found 5"),
            (r#"{"then":[{"set":"a"}]}"#, "then[0]: missing field `value`"),
            (
                r#"{"then":[{"get":"a"},{"set":"a","vlaue":"x"}]}"#,
                "then[1]: unknown field `vlaue`, expected set, ",
            ),
            (
                r#"{"then":[{"get":"a","value":"x"}]}"#,
                "then[0]: unknown field `value`, expected get, key_encoding",
            ),
            (r#"{"else":[{"delete":"a"}]}"#, "else[0]: expected one operation, of add, "),
            (r#"{"then":[{"set":"a","get":"a"}]}"#, "then[0]: expected one operation, of add, "),
            (r#"{"then":[{"add":"n","by":"1"}]}"#, "then[0].by: expected an integer, found "),
            (r#"{"then":[{"expire":"a"}]}"#, "then[0]: missing field `ttl`"),
            (r#"{"then":[{"expire":"a","ttl":0}]}"#, "then[0].ttl: expected a duration above 0"),
            (r#"{"then":[{"expire":"a","ttl":-1}]}"#, "then[0].ttl: expected a duration above 0"),
            (r#"{"then":[{"persist":"a","ttl":1}]}"#, "then[0]: unknown field `ttl`"),
            (r#"{"then":[{"get":""}]}"#, "then[0].get: a key must be 1 to "),
            (r#"{"then":{"get":"a"}}"#, "then: expected a list, found "),
            (r#"{"then":["get"]}"#, "then[0]: expected an object, found \"get\""),
            (r#"{"them":[]}"#, "unknown field `them`, expected if, then, else"),
            (r#"{"if":[{"key":"a"}]}"#, "if[0]: expected one key test, of absent, "),
            (r#"{"if":[{"key":"a","revison":1}]}"#, "if[0]: unknown field `revison`, expected "),
            (r#"{"if":[{"absent":true}]}"#, "if[0]: missing field `key`"),
            (r#"{"if":[{"key":"a","absent":1}]}"#, "if[0].absent: expected true or false, found 1"),
            (r#"{"then":[{"get":"?","key_encoding":"base64"}]}"#, "then[0].get: invalid base64: "),
            ("{\n  \"then\": [}", "expected value at line 2 column 12"),
            ("[]", "expected an object, found []"),
        ] {
            let error = parse(text.as_bytes()).unwrap_err();
            assert!(error.starts_with(expected), "{text}: {error}");
        }
    }

    #[test]
    fn overlong_script_is_refused_before_it_is_parsed() {
        let script = |count| format!(r#"{{"then":[{}]}}"#, vec![r#"{"get":"a"}"#; count].join(","));
        Script::parse(script(OPERATIONS_MAX).as_bytes()).unwrap();
        let error = Script::bytes_needed(script(100_000).as_bytes()).unwrap_err();
        assert!(error.to_string().contains("at most 128"), "{error}");
        assert_eq!(Script::parse(script(100_000).as_bytes()), Err(error));
    }

    /// Any key or value printed by `--json` can be written back.
    #[test]
    fn binary_data_is_base64() {
        let text = "\u{feff}{\"then\":[{\"set\":\"/w==\",\"key_encoding\":\"base64\",\r\n\
            \"value\":\"AP8=\",\"encoding\":\"base64\"}]}";
        let script = transaction(text);
        assert_eq!(script.then, [Operation::set(&b"\xff"[..], &b"\0\xff"[..])]);
        assert!(script.conditions.is_empty() && script.otherwise.is_empty());
    }
}
