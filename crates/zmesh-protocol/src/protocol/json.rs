//! Payloads as people type and read them: JSON for MessagePack, text or base64 for bytes.

use std::fmt;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde::de::{Deserialize, Deserializer, MapAccess, SeqAccess, Visitor};
use serde_json::{Map, Number, Value, json};

use super::envelope::Format;
use super::payload;

/// A payload as one JSON value: MessagePack is converted; bytes are a text, or an object with
/// `base64` if they are none.
pub fn to_json(format: Format, bytes: &[u8]) -> Value {
    match format {
        Format::MessagePack => match payload::decode::<Json>(bytes) {
            Ok(Json(value)) => value,
            Err(_) => json!({ "base64": STANDARD.encode(bytes) }),
        },
        Format::Raw => of_bytes(bytes),
    }
}

fn of_bytes(bytes: &[u8]) -> Value {
    match std::str::from_utf8(bytes) {
        Ok(text) => json!(text),
        Err(_) => json!({ "base64": STANDARD.encode(bytes) }),
    }
}

/// Bytes as JSON has them, and how they are written there.
pub fn encoded(bytes: &[u8]) -> (String, &'static str) {
    match std::str::from_utf8(bytes) {
        Ok(text) => (text.to_owned(), "utf-8"),
        Err(_) => (STANDARD.encode(bytes), "base64"),
    }
}

/// How bytes are written as text.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq, serde::Deserialize)]
#[cfg_attr(feature = "clap", derive(clap::ValueEnum))]
pub enum Coding {
    /// As they are.
    #[default]
    #[serde(rename = "utf-8")]
    #[cfg_attr(feature = "clap", value(name = "utf-8"))]
    Utf8,
    /// In base64, for what is no text.
    #[serde(rename = "base64")]
    #[cfg_attr(feature = "clap", value(name = "base64"))]
    Base64,
}

impl Coding {
    /// The bytes that a text stands for.
    ///
    /// # Errors
    ///
    /// It is no base64, and why.
    pub fn decode(self, text: &str) -> Result<Vec<u8>, String> {
        match self {
            Self::Base64 => STANDARD.decode(text).map_err(|error| format!("no base64: {error}")),
            Self::Utf8 => Ok(text.as_bytes().to_vec()),
        }
    }
}

/// Any MessagePack value as JSON. What JSON has not is written in what it has: bytes as above, keys
/// that are no texts as their JSON.
struct Json(Value);

impl<'de> Deserialize<'de> for Json {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        from.deserialize_any(AnyValue).map(Json)
    }
}

struct AnyValue;

impl<'de> Visitor<'de> for AnyValue {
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

    fn visit_f64<E>(self, value: f64) -> Result<Value, E> {
        // JSON has no infinity and no NaN.
        Ok(Number::from_f64(value).map_or(Value::Null, Value::Number))
    }

    fn visit_str<E>(self, value: &str) -> Result<Value, E> {
        Ok(json!(value))
    }

    fn visit_bytes<E>(self, value: &[u8]) -> Result<Value, E> {
        Ok(of_bytes(value))
    }

    fn visit_none<E>(self) -> Result<Value, E> {
        Ok(Value::Null)
    }

    fn visit_unit<E>(self) -> Result<Value, E> {
        Ok(Value::Null)
    }

    fn visit_some<D: Deserializer<'de>>(self, from: D) -> Result<Value, D::Error> {
        from.deserialize_any(Self)
    }

    fn visit_newtype_struct<D: Deserializer<'de>>(self, from: D) -> Result<Value, D::Error> {
        from.deserialize_any(Self)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut from: A) -> Result<Value, A::Error> {
        let mut values = Vec::new();
        while let Some(Json(value)) = from.next_element()? {
            values.push(value);
        }
        Ok(Value::Array(values))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut from: A) -> Result<Value, A::Error> {
        let mut object = Map::new();
        while let Some((Json(key), Json(value))) = from.next_entry()? {
            let key = key.as_str().map_or_else(|| key.to_string(), ToOwned::to_owned);
            object.insert(key, value);
        }
        Ok(Value::Object(object))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Documents, publications and HTTP bodies are all parsed by `serde_json`.
    #[test]
    fn doubles_survive_a_round_trip_through_text() {
        let mut rng = fastrand::Rng::with_seed(1);
        let random = std::iter::repeat_with(|| rng.f64() * 180.0 - 90.0).take(1_000);
        for number in random.chain([8.500_792_242_154_405e-19, 3.196_778_967_519_342_3e-12]) {
            let parsed: Value = serde_json::from_str(&json!(number).to_string()).unwrap();
            assert_eq!(parsed.as_f64(), Some(number));
        }
    }

    /// Whatever a node sends is printed as something; only lossless where JSON can say it.
    #[test]
    fn message_pack_becomes_json() {
        let value = json!({ "a": [1, -2, 0.5, null, true, "x"] });
        let bytes = payload::encode(&value).unwrap();
        assert_eq!(to_json(Format::MessagePack, &bytes), value);
        // {1: bin(ff), 2: ext}
        let odd = [0x82, 0x01, 0xc4, 0x01, 0xff, 0x02, 0xc4, 0x01, b'y'];
        let expected = json!({ "1": { "base64": "/w==" }, "2": "y" });
        assert_eq!(to_json(Format::MessagePack, &odd), expected);
        assert_eq!(to_json(Format::MessagePack, &[0xc1]), json!({ "base64": "wQ==" }));
        assert_eq!(to_json(Format::Raw, b"text"), json!("text"));
    }
}
