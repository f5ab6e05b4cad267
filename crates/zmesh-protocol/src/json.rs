//! Human-readable payloads: JSON for MessagePack, and text or base64 for raw bytes.
//!
//! Every port reads JSON with [`parse()`] and writes it with [`try_to_json`], or with their forms
//! that build no tree, so that all agree on what a value is. docs/reference/values.md has the
//! rules.
//!
//! Pure. Invariant: a value is converted exactly or refused; no part is rounded or dropped.

pub mod marks;
mod parse;
mod render;
mod shape;

use std::io;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
pub use parse::{Checked, InvalidJson, parse, parse_with};
pub use render::NoJsonForm;
use serde_json::{Value, json};
pub use shape::Shape;

use crate::payload::{ELEMENTS_MAX, Format};

/// The maximum number of characters of a value that an error quotes.
const EXCERPT_CHARS_MAX: usize = 80;

/// Converts a payload to JSON. MessagePack is converted structurally, and a map key that is not a
/// string becomes its JSON text. Bytes become a string, or an object with a `base64` field if they
/// are not UTF-8.
///
/// # Errors
///
/// [`NoJsonForm`]: the value contains NaN or an infinity, two map keys with the same JSON text, or
/// a compound key that is huge or within a key.
#[expect(clippy::missing_panics_doc, reason = "a tree accepts every JSON value")]
pub fn try_to_json(format: Format, bytes: &[u8]) -> Result<Value, NoJsonForm> {
    render::render(format, bytes, serde_json::value::Serializer)
        .map_err(|refusal| refusal.expect("a tree accepts every JSON value"))
}

/// Like [`try_to_json`], but writes the text to `to` and builds no tree. It allocates at most
/// [`writing_bytes`].
///
/// # Errors
///
/// `None` if `to` failed, or else as [`try_to_json`]. A part of the text may have been written.
pub fn write(format: Format, bytes: &[u8], to: impl io::Write) -> Result<(), Option<NoJsonForm>> {
    render::render(format, bytes, &mut serde_json::Serializer::new(to))
}

/// Returns the most memory that [`write()`] needs for a payload of this size, besides its output.
pub fn writing_bytes(payload_bytes: usize) -> usize {
    // A map entry is two elements of at least one byte. It adds 16 bytes to a half-full B-tree.
    payload_bytes.min(usize::try_from(ELEMENTS_MAX).unwrap_or(usize::MAX)) / 2 * 40
}

/// Like [`try_to_json`], for a stream that must continue. A payload without a JSON form becomes an
/// object with the reason in `error` and the whole payload in `base64`.
pub fn to_json(format: Format, bytes: &[u8]) -> Value {
    try_to_json(format, bytes).unwrap_or_else(|refusal| report(bytes, &refusal))
}

/// Like [`to_json`], but returns the text and builds no tree.
pub fn to_text(format: Format, bytes: &[u8]) -> Vec<u8> {
    let mut text = Vec::new();
    match write(format, bytes, &mut text) {
        Ok(()) | Err(None) => text,
        Err(Some(refusal)) => report(bytes, &refusal).to_string().into_bytes(),
    }
}

fn report(bytes: &[u8], refusal: &NoJsonForm) -> Value {
    json!({ "base64": to_base64(bytes), "error": refusal.to_string() })
}

/// Encodes bytes in standard base64.
pub fn to_base64(bytes: &[u8]) -> String {
    STANDARD.encode(bytes)
}

/// Shortens a part of the input for an error message.
pub fn excerpt(text: &str) -> String {
    match text.char_indices().nth(EXCERPT_CHARS_MAX) {
        Some((end, _)) => format!("{}...", &text[..end]),
        None => text.to_owned(),
    }
}

/// Encodes bytes as a JSON string, and returns it with the name of the encoding used.
pub fn encoded(bytes: &[u8]) -> (String, &'static str) {
    match std::str::from_utf8(bytes) {
        Ok(text) => (text.to_owned(), "utf-8"),
        Err(_) => (to_base64(bytes), "base64"),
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

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::payload;

    proptest! {
        /// The standard library writes and reads the text, so that it is an independent witness.
        #[test]
        fn numbers_survive_the_round_trip(bits: u64, signed: i64, unsigned: u64) {
            let double = Some(f64::from_bits(bits)).filter(|it| it.is_finite()).unwrap_or(-0.0);
            let text = format!("[{signed},{unsigned},{double:e}]");
            let bytes = payload::encode(&parse::<Value>(text.as_bytes()).unwrap()).unwrap();
            prop_assert_eq!(&bytes, &payload::encode(&(signed, unsigned, double)).unwrap());
            let back = try_to_json(Format::MessagePack, &bytes).unwrap().to_string();
            let last = back.strip_prefix(&format!("[{signed},{unsigned},")).unwrap();
            let last: f64 = last.trim_end_matches(']').parse().unwrap();
            prop_assert_eq!(last.to_bits(), double.to_bits());
        }
    }

    #[test]
    fn conversions_without_a_tree_agree_with_those_through_one() {
        let long = (0..70_000).map(|it| it.to_string()).collect::<Vec<_>>().join(",");
        let deep = format!("{}{}", "[".repeat(127), "]".repeat(127));
        let mixed = r#"{"a":[1,-2,0.5,null,true,"x\n"],"b\"":{},"c":{"d":[[]]}}"#;
        for text in [mixed, &format!("[{long}]"), &deep] {
            let tree = parse::<Value>(text.as_bytes()).unwrap();
            let packed = payload::encode(&Checked::new(text.as_bytes()).unwrap()).unwrap();
            assert_eq!(packed, payload::encode(&tree).unwrap());
            let mut back = Vec::new();
            write(Format::MessagePack, &packed, &mut back).unwrap();
            assert_eq!(back, text.as_bytes());
        }
        for wrong in ["[1,", "1 1", r#"{"a":1,"a":1}"#, "1e999", "\"\\ud800\"", &"[".repeat(999)] {
            Checked::new(wrong.as_bytes()).unwrap_err();
        }
        assert_eq!(write(Format::Raw, b"text", &mut [0; 3][..]), Err(None));
    }

    #[test]
    fn payload_without_a_json_form_is_reported_with_its_bytes() {
        let report = json!({ "base64": "yn/AAAA=", "error": "JSON cannot express the number NaN" });
        let not_a_number = [0xca, 0x7f, 0xc0, 0, 0];
        assert_eq!(to_json(Format::MessagePack, &not_a_number), report);
        assert_eq!(to_text(Format::MessagePack, &not_a_number), report.to_string().as_bytes());
    }

    #[test]
    fn message_pack_becomes_json() {
        let value = json!({ "a": [1, -2, 0.5, null, true, "x"] });
        let bytes = payload::encode(&value).unwrap();
        assert_eq!(to_json(Format::MessagePack, &bytes), value);
        // {1: bin(ff), 2: bin("y")}
        let odd = [0x82, 0x01, 0xc4, 0x01, 0xff, 0x02, 0xc4, 0x01, b'y'];
        let expected = json!({ "1": { "base64": "/w==" }, "2": "y" });
        assert_eq!(to_json(Format::MessagePack, &odd), expected);
        assert_eq!(to_json(Format::MessagePack, &[0xc1]), json!({ "base64": "wQ==" }));
        assert_eq!(to_json(Format::Raw, b"text"), json!("text"));
    }
}
