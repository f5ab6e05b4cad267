//! Converts MessagePack to JSON, and refuses a value that JSON cannot express.
//!
//! Pure. Invariant: the size of the JSON is linear in the size of the payload.

use std::fmt;

use serde::de::{self, Deserialize, DeserializeSeed, Deserializer, MapAccess, SeqAccess, Visitor};
use serde_json::map::Entry;
use serde_json::{Map, Number, Value, json};

use super::{excerpt, of_bytes, to_base64};
use crate::protocol::payload;

/// Why a MessagePack value cannot be converted to JSON, and which part of it is the cause.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
#[error("{reason}{}{}", if path.is_empty() { "" } else { " at " }, excerpt(path))]
pub struct NoJsonForm {
    reason: String,
    /// A JSON Pointer.
    path: String,
}

/// Converts one MessagePack value. Bytes that are not MessagePack are returned in base64.
pub(super) fn render(bytes: &[u8]) -> Result<Value, NoJsonForm> {
    let mut refusal = None;
    let value = payload::check(bytes).ok().and_then(|()| {
        let from = &mut rmp_serde::Deserializer::from_read_ref(bytes);
        Render { refusal: &mut refusal, is_in_key: false }.deserialize(from).ok()
    });
    refusal.map_or_else(|| Ok(value.unwrap_or_else(|| json!({ "base64": to_base64(bytes) }))), Err)
}

/// Converts the next value.
struct Render<'a> {
    /// Holds the refusal while the deserializer unwinds, because serde's errors are only text.
    refusal: &'a mut Option<NoJsonForm>,
    /// Whether the value is a map key, or a part of one.
    is_in_key: bool,
}

impl Render<'_> {
    fn inner(&mut self, is_key: bool) -> Render<'_> {
        Render { refusal: self.refusal, is_in_key: self.is_in_key || is_key }
    }

    fn refuse<E: de::Error>(self, reason: String) -> E {
        let error = E::custom(&reason);
        *self.refusal = Some(NoJsonForm { reason, path: String::new() });
        error
    }

    /// Records that the refused value is inside the element `name`. A key has no path of its own.
    fn locate(&mut self, name: &str) {
        if let Some(refusal) = self.refusal.as_mut().filter(|_| !self.is_in_key) {
            let name = name.replace('~', "~0").replace('/', "~1");
            refusal.path = format!("/{}{}", excerpt(&name), refusal.path);
        }
    }
}

impl<'de> DeserializeSeed<'de> for Render<'_> {
    type Value = Value;

    fn deserialize<D: Deserializer<'de>>(self, from: D) -> Result<Value, D::Error> {
        from.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for Render<'_> {
    type Value = Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a value")
    }

    fn visit_bool<E>(self, value: bool) -> Result<Value, E> {
        Ok(Value::Bool(value))
    }

    fn visit_i64<E>(self, value: i64) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_u64<E>(self, value: u64) -> Result<Value, E> {
        Ok(value.into())
    }

    /// Also receives a 32-bit float, as the double of the same value.
    fn visit_f64<E: de::Error>(self, value: f64) -> Result<Value, E> {
        let number = Number::from_f64(value).map(Value::Number);
        number.ok_or_else(|| self.refuse(format!("JSON cannot express the number {value}")))
    }

    fn visit_str<E>(self, value: &str) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_bytes<E>(self, value: &[u8]) -> Result<Value, E> {
        Ok(of_bytes(value))
    }

    fn visit_unit<E>(self) -> Result<Value, E> {
        Ok(Value::Null)
    }

    /// `rmp_serde` presents an extension as a newtype around its type and data.
    fn visit_newtype_struct<D: Deserializer<'de>>(self, from: D) -> Result<Value, D::Error> {
        let (kind, data) = <(i8, &[u8])>::deserialize(from)?;
        Ok(json!({ "base64": to_base64(data), "ext": kind }))
    }

    fn visit_seq<A: SeqAccess<'de>>(mut self, mut from: A) -> Result<Value, A::Error> {
        let mut values = Vec::new();
        loop {
            let next = from.next_element_seed(self.inner(false));
            match next.inspect_err(|_| self.locate(&values.len().to_string()))? {
                Some(value) => values.push(value),
                None => return Ok(Value::Array(values)),
            }
        }
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut from: A) -> Result<Value, A::Error> {
        let mut object = Map::new();
        while let Some(key) = from.next_key_seed(self.inner(true))? {
            let key = match key {
                Value::String(key) => key,
                // Each level of keys within keys would double the backslashes of the text.
                Value::Array(_) | Value::Object(_) if self.is_in_key => {
                    let reason = "JSON cannot express a compound key within a map key";
                    return Err(self.refuse(reason.to_owned()));
                }
                Value::Array(_)
                | Value::Bool(_)
                | Value::Null
                | Value::Number(_)
                | Value::Object(_) => key.to_string(),
            };
            match object.entry(key) {
                Entry::Occupied(entry) => {
                    let key = excerpt(entry.key());
                    return Err(self.refuse(format!("two map keys are both {key:?} in JSON")));
                }
                Entry::Vacant(entry) => {
                    let value = from.next_value_seed(self.inner(false));
                    let value = value.inspect_err(|_| self.locate(entry.key()))?;
                    entry.insert(value);
                }
            }
        }
        Ok(Value::Object(object))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    fn rendered(value: &impl serde::Serialize) -> Result<Value, String> {
        render(&payload::encode(value).unwrap()).map_err(|refusal| refusal.to_string())
    }

    #[test]
    fn numbers_that_json_lacks_are_refused_with_their_path() {
        let nested = BTreeMap::from([("a/b", [1.0, f64::NAN])]);
        assert_eq!(rendered(&nested).unwrap_err(), "JSON cannot express the number NaN at /a~1b/1");
        assert_eq!(rendered(&f32::INFINITY).unwrap_err(), "JSON cannot express the number inf");
        assert!(rendered(&Some(f64::NEG_INFINITY)).is_err());
        // {NaN: 1}
        assert!(render(&[0x81, 0xca, 0x7f, 0xc0, 0, 0, 1]).is_err());
    }

    #[test]
    fn float_becomes_the_double_of_the_same_value() {
        assert_eq!(rendered(&0.1_f32), Ok(json!(f64::from(0.1_f32))));
    }

    #[test]
    fn keys_that_collide_are_refused() {
        // {1: "a", "1": "b"}, {"a": 1, "a": 1} and {"a": 1, bin("a"): 2}
        let refusal = render(b"\x82\x01\xa1a\xa11\xa1b").unwrap_err();
        assert_eq!(refusal.to_string(), "two map keys are both \"1\" in JSON");
        assert!(render(b"\x82\xa1a\x01\xa1a\x01").is_err());
        assert!(render(b"\x82\xa1a\x01\xc4\x01a\x02").is_err());
    }

    /// Thirty maps, each the key of the next, would be a gigabyte of backslashes.
    #[test]
    fn compound_keys_do_not_nest() {
        let by_pair = BTreeMap::from([((1, "a"), BTreeMap::from([([2], 3)]))]);
        assert_eq!(rendered(&by_pair), Ok(json!({ "[1,\"a\"]": { "[2]": 3 } })));
        let by_map = BTreeMap::from([(BTreeMap::from([(1, 2)]), 3)]);
        assert_eq!(rendered(&by_map), Ok(json!({ "{\"1\":2}": 3 })));
        // The next map is the key itself, an element of the key, or a value in the key.
        for level in [&b"\x81"[..], b"\x81\x91", b"\x81\x81\x00"] {
            let bytes = [level.repeat(30), b"\xa1\"".to_vec(), vec![0; 30]].concat();
            assert!(render(&bytes).unwrap_err().to_string().contains("compound key"));
        }
    }

    #[test]
    fn extension_keeps_its_type_and_bytes() {
        let timestamp = json!({ "base64": "YWJjZA==", "ext": -1 });
        assert_eq!(render(b"\x92\xd6\xffabcd\x01"), Ok(json!([timestamp, 1])));
        assert_eq!(render(b"\xc7\x00\x05"), Ok(json!({ "base64": "", "ext": 5 })));
    }
}
