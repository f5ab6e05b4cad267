//! Human-readable payloads: JSON for MessagePack, and text or base64 for raw bytes.

use std::fmt;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde::de::{Deserialize, Deserializer, MapAccess, SeqAccess, Visitor};
use serde_json::{Map, Number, Value, json};

use super::envelope::Format;
use super::payload;

/// Converts a payload to JSON. MessagePack is converted structurally. Raw bytes become a string, or
/// an object with a `base64` field if they are not UTF-8.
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

/// Encodes bytes as a JSON string, and returns it with the name of the encoding used.
pub fn encoded(bytes: &[u8]) -> (String, &'static str) {
    match std::str::from_utf8(bytes) {
        Ok(text) => (text.to_owned(), "utf-8"),
        Err(_) => (STANDARD.encode(bytes), "base64"),
    }
}

/// How bytes are represented as text.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq, serde::Deserialize)]
#[cfg_attr(feature = "clap", derive(clap::ValueEnum))]
pub enum Coding {
    /// Plain UTF-8 text.
    #[default]
    #[serde(rename = "utf-8")]
    #[cfg_attr(feature = "clap", value(name = "utf-8"))]
    Utf8,
    /// Base64, for binary data.
    #[serde(rename = "base64")]
    #[cfg_attr(feature = "clap", value(name = "base64"))]
    Base64,
}

impl Coding {
    /// Decodes `text` to bytes.
    ///
    /// # Errors
    ///
    /// A description of why the text is not valid base64.
    pub fn decode(self, text: &str) -> Result<Vec<u8>, String> {
        match self {
            Self::Base64 => {
                STANDARD.decode(text).map_err(|error| format!("invalid base64: {error}"))
            }
            Self::Utf8 => Ok(text.as_bytes().to_vec()),
        }
    }
}

/// Any MessagePack value as JSON. Binary values are converted like raw payloads, and non-string map
/// keys become their JSON text.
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

    /// Every payload is printable, but the conversion is lossless only where JSON can express the
    /// value.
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
