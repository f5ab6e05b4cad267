//! The marks of [typed text](typed_text) in JSON.
//!
//! Jobs and their results are stored as JSON, which any client may read unconverted. Whitespace is
//! all that every parser skips, so the mark is a run of it after the string. The zone of a time
//! follows the mark bit by bit, as a space for 0 and a tab for 1.
//!
//! Pure. Invariant: a mark changes neither the validity nor the value of JSON.

use std::borrow::Cow;

use bytes::Bytes;

use super::parse::token_length;
use crate::payload::{Format, typed_text};

/// No editor or formatter writes this, whereas a single tab after a string does occur.
const MARK: &[u8] = b"\t \t\t  \t ";

/// Copies the marks of a well-formed MessagePack value to the JSON of the same value.
pub fn mark_json(json: Bytes, packed: &[u8]) -> Bytes {
    if !typed_text::may_have_marks(packed) {
        return json;
    }
    let mut strings = typed_text::strings(packed);
    let mut marked = Vec::with_capacity(json.len());
    let mut rest = &json[..];
    while !rest.is_empty() {
        let (token, following) = rest.split_at(token_length(rest));
        rest = following;
        let typed = if token.starts_with(b"\"") { strings.next().flatten() } else { None };
        match typed.map(typed_text::split_zone) {
            Some((time, Some(zone))) => {
                marked.extend_from_slice(format!("\"{time}\"").as_bytes());
                marked.extend_from_slice(MARK);
                marked.extend(whitespace_of_zone(zone));
            }
            Some((_, None)) => marked.extend(token.iter().chain(MARK)),
            None => marked.extend_from_slice(token),
        }
    }
    marked.into()
}

/// Returns `string` with its zone if it is marked. A deserializer must have borrowed it from
/// `payload`, which is JSON if it is raw.
pub fn find_typed_text<'a>(
    format: Format,
    payload: &[u8],
    string: &'a str,
) -> Option<Cow<'a, str>> {
    if format == Format::MessagePack {
        return typed_text::is_marked(payload, string).then_some(Cow::Borrowed(string));
    }
    let (_, after) = typed_text::around(payload, string)?;
    let zone = zone_of_whitespace(after.strip_prefix(b"\"")?.strip_prefix(MARK)?)?;
    Some(if zone.is_empty() { string.into() } else { format!("{string}[{zone}]").into() })
}

fn whitespace_of_zone(zone: &str) -> impl Iterator<Item = u8> {
    let bits = zone.bytes().flat_map(|byte| (0..8).rev().map(move |bit| (byte >> bit) & 1));
    bits.map(|bit| if bit == 0 { b' ' } else { b'\t' })
}

/// Reads the zone at the start of `json`, which may be empty. Other whitespace is no mark.
fn zone_of_whitespace(json: &[u8]) -> Option<String> {
    let length = json.iter().take_while(|byte| b" \t".contains(byte)).count();
    let (letters, []) = json[..length].as_chunks::<8>() else { return None };
    let byte =
        |bits: &[u8; 8]| bits.iter().fold(0_u8, |sum, bit| 2 * sum + u8::from(*bit == b'\t'));
    String::from_utf8(letters.iter().map(byte).collect()).ok()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;
    use serde::{Serialize, Serializer};
    use serde_json::{Value, json};

    use super::*;
    use crate::payload::typed_text::TypedText;
    use crate::{json, payload, value};

    const ZONED: &str = "2030-01-31T12:00:00+01:00[Europe/Oslo]";

    fn found(format: Format, bytes: &[u8], strings: &[&str]) -> Vec<Option<String>> {
        strings.iter().map(|it| find_typed_text(format, bytes, it).map(Cow::into_owned)).collect()
    }

    proptest! {
        #[test]
        fn only_marked_strings_are_found(plain in "[ -!#-Z]{0,300}", typed in "[0-9.]{1,300}") {
            let sent = (&plain, TypedText(&typed), ZONED, TypedText(ZONED));
            let expected = [None, Some(typed.clone()), None, Some(ZONED.to_owned())];

            let packed = payload::encode(&sent).unwrap();
            let strings: Vec<&str> = rmp_serde::from_slice(&packed).unwrap();
            prop_assert_eq!(&found(Format::MessagePack, &packed, &strings), &expected);

            let text = mark_json(serde_json::to_vec(&sent).unwrap().into(), &packed);
            let strings: Vec<&str> = serde_json::from_slice(&text).unwrap();
            prop_assert_eq!(&found(Format::Raw, &text, &strings), &expected);
        }
    }

    #[test]
    fn whitespace_that_people_write_is_no_mark() {
        for space in ["\t", "\t\t", " \t", "\t ", "\t\t\t\t\t\t\t\t\t", "\t\n"] {
            let text = format!("[\"01234\"{space}]");
            let strings: Vec<&str> = serde_json::from_str(&text).unwrap();
            assert_eq!(found(Format::Raw, text.as_bytes(), &strings), [None], "{space:?}");
        }
    }

    #[test]
    fn other_readers_get_the_usual_text() {
        let by_time = [(TypedText(ZONED), [TypedText("4"), TypedText(ZONED)])];
        let sent = (BTreeMap::from([("plain", ZONED)]), Entries(&by_time));
        let time = "2030-01-31T12:00:00+01:00";
        let expected = json!([{ "plain": ZONED }, { time: ["4", time] }]);

        let packed = payload::encode(&sent).unwrap();
        assert_eq!(value::decode::<Value>(Format::MessagePack, &packed).unwrap(), expected);
        assert_eq!(json::to_json(Format::MessagePack, &packed), expected);
        let text = mark_json(serde_json::to_vec(&sent).unwrap().into(), &packed);
        assert_eq!(serde_json::from_slice::<Value>(&text).unwrap(), expected);
    }

    /// Such a string needs the format `str 32`, which then marks nothing.
    #[test]
    fn long_string_is_never_marked() {
        let long = "1".repeat(1 << 16) + "[UTC]";
        payload::encode(&TypedText(&long)).unwrap_err();
        let packed = payload::encode(&long).unwrap();
        assert_eq!(value::decode::<String>(Format::MessagePack, &packed).unwrap(), long);
    }

    /// A map whose keys have no order.
    struct Entries<'a, K, V>(&'a [(K, V)]);

    impl<K: Serialize, V: Serialize> Serialize for Entries<'_, K, V> {
        fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
            to.collect_map(self.0.iter().map(|(key, value)| (key, value)))
        }
    }
}
