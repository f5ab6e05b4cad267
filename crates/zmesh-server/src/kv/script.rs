//! Transactions as JSON, for people and for programs in any language.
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
//! Every part may be left out. A condition may also be about `created`, `version`, `lease` or `not_value`. Values
//! that are no text are base64, with `"encoding": "base64"` beside them; keys likewise, with `key_encoding`.
//!
//! Pure.

use bytes::Bytes;
use serde_json::{Map, Value};

use super::command::{
    Comparison, Condition, Field, KEY_BYTES_MAX, KeyRange, Operation, Transaction, VALUE_BYTES_MAX,
};
use crate::protocol::json::Coding;
use crate::text;

/// What a condition can say about its key, one of these.
const TESTS: [&str; 7] =
    ["absent", "created", "lease", "not_value", "revision", "value", "version"];
/// The operations, by the field that names them and has their key.
const OPERATIONS: [&str; 5] = ["add", "clear", "clear_prefix", "get", "set"];

/// The text is no transaction. It begins with the place of the mistake, such as `then[2].value`.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
#[error("{0}")]
pub struct InvalidScript(String);

/// Reads a transaction.
///
/// # Errors
///
/// [`InvalidScript`] says what is wrong, and where.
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
    let test = fields.only_one(&TESTS, "thing about the key")?;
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

/// The fields of an object, from which they are taken, and where it stands.
#[derive(Debug)]
struct Fields {
    place: String,
    fields: Map<String, Value>,
}

impl Fields {
    fn of(place: String, value: Value) -> Result<Self, String> {
        let Value::Object(mut fields) = value else {
            return Err(Self { place, fields: Map::new() }.expected("", "an object", &value));
        };
        fields.retain(|_, value| !value.is_null());
        Ok(Self { place, fields })
    }

    fn has(&self, name: &str) -> bool {
        self.fields.contains_key(name)
    }

    fn take(&mut self, name: &str) -> Result<Value, String> {
        self.fields.remove(name).ok_or_else(|| self.wrong("", &format!("missing field `{name}`")))
    }

    /// The objects in a list, each read.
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
        coding.decode(text).map(Bytes::from).map_err(|reason| self.wrong(name, &reason))
    }

    fn key(&mut self, name: &str) -> Result<Bytes, String> {
        let key = self.bytes(name, "key_encoding")?;
        let is_whole = name == "clear_prefix" || !key.is_empty();
        match is_whole && key.len() <= KEY_BYTES_MAX {
            true => Ok(key),
            false => Err(self.wrong(name, &format!("a key has 1 to {KEY_BYTES_MAX} bytes"))),
        }
    }

    fn value(&mut self, name: &str) -> Result<Bytes, String> {
        let value = self.bytes(name, "encoding")?;
        match value.len() <= VALUE_BYTES_MAX {
            true => Ok(value),
            false => Err(self.wrong(name, &format!("a value has at most {VALUE_BYTES_MAX} bytes"))),
        }
    }

    fn number(&mut self, name: &str) -> Result<u64, String> {
        let value = self.take(name)?;
        value.as_u64().ok_or_else(|| self.expected(name, "a whole number, not negative", &value))
    }

    fn signed(&mut self, name: &str) -> Result<i64, String> {
        let value = self.take(name)?;
        value.as_i64().ok_or_else(|| self.expected(name, "a whole number", &value))
    }

    fn flag(&mut self, name: &str) -> Result<bool, String> {
        let value = self.take(name)?;
        value.as_bool().ok_or_else(|| self.expected(name, "true or false", &value))
    }

    /// Which of these fields is there.
    fn only_one(&self, names: &[&'static str], what: &str) -> Result<&'static str, String> {
        let mut given = names.iter().filter(|name| self.has(name));
        if let (Some(name), None) = (given.next(), given.next()) {
            return Ok(name);
        }
        let given = self.fields.keys().map(|name| format!("`{name}`")).collect::<Vec<_>>();
        let (given, names) = (given.join(", "), names.join(", "));
        Err(self.wrong("", &format!("expected one {what}, of {names}; found {given}")))
    }

    /// Refuses a field that is none of these.
    fn check(&self, known: &[&str]) -> Result<(), String> {
        match self.fields.keys().find(|name| !known.contains(&name.as_str())) {
            Some(name) => {
                let known = known.join(", ");
                Err(self.wrong("", &format!("unknown field `{name}`, expected {known}")))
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
        self.wrong(name, &format!("expected {expected}, found {found}"))
    }

    fn wrong(&self, name: &str, reason: &str) -> String {
        let place = [self.place.as_str(), name].into_iter().filter(|part| !part.is_empty());
        let place = place.collect::<Vec<_>>().join(".");
        if place.is_empty() { reason.to_owned() } else { format!("{place}: {reason}") }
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

    /// Whoever mistypes a step is told which one, what is wrong, and what there is.
    #[test]
    fn mistakes_are_named_with_their_place() {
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
            (r#"{"then":[{"add":"n","by":"1"}]}"#, "then[0].by: expected a whole number, found "),
            (r#"{"then":[{"get":""}]}"#, "then[0].get: a key has 1 to "),
            (r#"{"then":{"get":"a"}}"#, "then: expected a list, found "),
            (r#"{"then":["get"]}"#, "then[0]: expected an object, found \"get\""),
            (r#"{"them":[]}"#, "unknown field `them`, expected if, then, else"),
            (r#"{"if":[{"key":"a"}]}"#, "if[0]: expected one thing about the key, of absent, "),
            (r#"{"if":[{"key":"a","revison":1}]}"#, "if[0]: unknown field `revison`, expected "),
            (r#"{"if":[{"absent":true}]}"#, "if[0]: missing field `key`"),
            (r#"{"if":[{"key":"a","absent":1}]}"#, "if[0].absent: expected true or false, found 1"),
            (r#"{"then":[{"get":"?","key_encoding":"base64"}]}"#, "then[0].get: no base64: "),
            ("{\n  \"then\": [}", "expected value at line 2 column 12"),
            ("[]", "expected an object, found []"),
        ] {
            let error = parse(text.as_bytes()).unwrap_err();
            assert!(error.starts_with(expected), "{text}: {error}");
        }
    }

    /// What `--json` prints of any key and value can be written again.
    #[test]
    fn bytes_that_are_no_text_go_as_base64() {
        let text = "\u{feff}{\"then\":[{\"set\":\"/w==\",\"key_encoding\":\"base64\",\r\n\
            \"value\":\"AP8=\",\"encoding\":\"base64\"}]}";
        let script = parse(text.as_bytes()).unwrap();
        assert_eq!(script.then, [Operation::set(&b"\xff"[..], &b"\0\xff"[..])]);
        assert!(script.conditions.is_empty() && script.otherwise.is_empty());
    }
}
