//! Decodes a payload of either format as a value: raw bytes are read as JSON.
//!
//! The clients of ports send bytes, which travel unchanged. Only a receiver that expects a value
//! interprets them, within the same limits as MessagePack.
//!
//! Pure.

use std::marker::PhantomData;

use serde::de::{DeserializeOwned, DeserializeSeed};

use crate::json::{self, Shape};
use crate::payload::{self, ELEMENTS_MAX, Format, PayloadError};

/// Decodes MessagePack, or raw bytes that are JSON. An empty raw payload is `null`.
///
/// # Errors
///
/// As [`payload::decode`], and [`PayloadError::NotMessagePack`] if raw bytes do not resemble JSON.
///
/// # Examples
///
/// ```
/// use zmesh_protocol::payload::Format;
/// use zmesh_protocol::value;
///
/// assert_eq!(value::decode::<Vec<u8>>(Format::Raw, b"[1, 2]"), Ok(vec![1, 2]));
/// ```
pub fn decode<T: DeserializeOwned>(format: Format, bytes: &[u8]) -> Result<T, PayloadError> {
    match format {
        Format::MessagePack => payload::decode_checked(&payload::checked_without_zones(bytes)?),
        Format::Raw => decode_json(PhantomData, bytes),
    }
}

/// Like [`decode`], for a reader that has state, or borrows from `bytes`. It gets each string as it
/// was sent, so a time from Python may end with its zone.
///
/// # Errors
///
/// As [`decode`].
pub fn decode_with<'de, R: DeserializeSeed<'de>>(
    reader: R,
    format: Format,
    bytes: &'de [u8],
) -> Result<R::Value, PayloadError> {
    match format {
        Format::MessagePack => {
            payload::check(bytes)?;
            let mut from = rmp_serde::Deserializer::from_read_ref(bytes).with_human_readable();
            reader.deserialize(&mut from).map_err(|error| PayloadError::Decode(error.to_string()))
        }
        Format::Raw => decode_json(reader, bytes),
    }
}

fn decode_json<'de, R: DeserializeSeed<'de>>(
    reader: R,
    bytes: &'de [u8],
) -> Result<R::Value, PayloadError> {
    let text: &[u8] = if bytes.is_empty() { b"null" } else { bytes };
    let text = text.strip_prefix("\u{feff}".as_bytes()).unwrap_or(text);
    let elements_max = usize::try_from(ELEMENTS_MAX).unwrap_or(usize::MAX);
    Shape::of(text, elements_max).ok_or(PayloadError::Elements)?;
    json::parse_with(reader, text).map_err(|error| {
        let resembles_json = matches!(text.trim_ascii_start(), [b'{' | b'[' | b'"', ..])
            || error.is_inexact()
            || json::Checked::new(text).is_ok();
        if resembles_json {
            PayloadError::Decode(error.to_string())
        } else {
            PayloadError::NotMessagePack
        }
    })
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn raw<T: DeserializeOwned>(text: &str) -> Result<T, PayloadError> {
        decode(Format::Raw, text.as_bytes())
    }

    #[test]
    fn raw_json_is_a_value() {
        assert_eq!(raw("\u{feff} {\"id\": 7}\r\n"), Ok(json!({ "id": 7 })));
        assert_eq!(raw(""), Ok(()));
    }

    #[test]
    fn errors_tell_wrong_json_from_other_bytes() {
        assert_eq!(raw::<String>("hello"), Err(PayloadError::NotMessagePack));
        assert_eq!(raw::<String>(""), raw("null"));
        for text in ["7", "{\"id\": ", "1e999"] {
            assert!(matches!(raw::<String>(text), Err(PayloadError::Decode(_))), "{text}");
        }
    }

    #[test]
    fn raw_json_has_the_limits_of_message_pack() {
        assert_eq!(
            raw::<Value>(&format!("[{}0]", "0,".repeat(1 << 20))),
            Err(PayloadError::Elements)
        );
        assert!(raw::<Value>(&"[".repeat(100_000)).is_err());
    }
}
