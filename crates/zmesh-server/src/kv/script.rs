//! The JSON format for transactions, usable by hand and from any language.
//!
//! ```json
//! {
//!   "if": [{"key": "a", "revision": 7}, {"key": "b", "absent": true}, {"key": "c", "value": "text"}],
//!   "then": [{"set": "a", "value": "text", "lease": 12}, {"clear": "b"}, {"clear_prefix": "tmp/"},
//!            {"add": "n", "by": -1}, {"get": "c"}],
//!   "else": [{"get": "a"}]
//! }
//! ```
//!
//! Every part is optional. A condition may also test `created`, `version`, `lease` or `not_value`.
//! Binary values are base64 with `"encoding": "base64"` in the same object; binary keys use
//! `key_encoding`.
//!
//! Pure.

use bytes::Bytes;
use serde_json::{Map, Value};

use super::command::{
    Comparison, Condition, Field, KEY_BYTES_MAX, KeyRange, Operation, Transaction, VALUE_BYTES_MAX,
};
use crate::protocol::json::Coding;
use crate::text;

/// The tests that a condition can apply to its key. Each condition has exactly one.
const TESTS: [&str; 7] =
    ["absent", "created", "lease", "not_value", "revision", "value", "version"];
/// The operations. Each is named by the field that holds its key.
const OPERATIONS: [&str; 5] = ["add", "clear", "clear_prefix", "get", "set"];

/// The text is not a valid transaction. The message starts with the location of the error, such as
/// `then[2].value`.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
#[error("{0}")]
pub struct InvalidScript(String);

/// Parses a transaction from JSON.
///
/// # Errors
///
/// [`InvalidScript`] describes the error and its location.
pub fn transaction(json: &[u8]) -> Result<Transaction, InvalidScript> {
    parse(json).map_err(InvalidScript)
}

fn parse(json: &[u8]) -> Result<Transaction, String> {
    let text = text::decode(json).map_err(|error| error.to_string())?;
    let value: Value = serde_json::from_str(&text).map_err(|error| error.to_string())?;
    let mut parts = Fields::of(String::new(), value)?;
    parts.check(&["if", "then", "else"])?;
    let conditions = parts.list("if", condition)?;
    let (then, otherwise) = (parts.list("then", operation)?, parts.list("else", operation)?);
    Ok(Transaction { conditions, then, otherwise })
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

fn operation(mut fields: Fields) -> Result<Operation, String> {
    let name = fields.only_one(&OPERATIONS, "operation")?;
    let more: &[&str] = match name {
        "add" => &["by"],
        "set" => &["value", "encoding", "lease"],
        _ => &[],
    };
    fields.check(&[&[name, "key_encoding"], more].concat())?;
    let key = fields.key(name)?;
    Ok(match name {
        "add" => Operation::add(key, fields.signed("by")?),
        "clear" => Operation::clear(key),
        "clear_prefix" => Operation::ClearRange { range: KeyRange::prefix(key) },
        "get" => Operation::get(key),
        _ => {
            let value = fields.value("value")?;
            let lease = if fields.has("lease") { Some(fields.number("lease")?) } else { None };
            Operation::Set { key, value, lease, wants_previous: false }
        }
    })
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
        match is_whole && key.len() <= KEY_BYTES_MAX {
            true => Ok(key),
            false => Err(self.error(name, &format!("a key must be 1 to {KEY_BYTES_MAX} bytes"))),
        }
    }

    fn value(&mut self, name: &str) -> Result<Bytes, String> {
        let value = self.bytes(name, "encoding")?;
        match value.len() <= VALUE_BYTES_MAX {
            true => Ok(value),
            false => {
                Err(self.error(name, &format!("a value is limited to {VALUE_BYTES_MAX} bytes")))
            }
        }
    }

    fn number(&mut self, name: &str) -> Result<u64, String> {
        let value = self.take(name)?;
        value.as_u64().ok_or_else(|| self.expected(name, "a non-negative integer", &value))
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
        let given = self.fields.keys().map(|name| format!("`{name}`")).collect::<Vec<_>>();
        let (given, names) = (given.join(", "), names.join(", "));
        Err(self.error("", &format!("expected one {what}, of {names}; found {given}")))
    }

    /// Rejects unknown fields.
    fn check(&self, known: &[&str]) -> Result<(), String> {
        match self.fields.keys().find(|name| !known.contains(&name.as_str())) {
            Some(name) => {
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
        assert_eq!(transaction(text.as_bytes()), Ok(expected));
        assert_eq!(transaction(b"{}"), Ok(Transaction::default()));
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

    /// Any key or value printed by `--json` can be written back.
    #[test]
    fn binary_data_is_base64() {
        let text = "\u{feff}{\"then\":[{\"set\":\"/w==\",\"key_encoding\":\"base64\",\r\n\
            \"value\":\"AP8=\",\"encoding\":\"base64\"}]}";
        let script = parse(text.as_bytes()).unwrap();
        assert_eq!(script.then, [Operation::set(&b"\xff"[..], &b"\0\xff"[..])]);
        assert!(script.conditions.is_empty() && script.otherwise.is_empty());
    }
}
