//! Parses JSON text, and refuses text whose value would change on the way in.
//!
//! `serde_json` rounds an integer beyond 64 bits to a double, reads a tiny number as zero, and
//! keeps only the last of two equal keys. None of this shows in the parsed value, so a second pass
//! over the text looks for it.
//!
//! Pure.

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::fmt;
use std::marker::PhantomData;

use serde::de::{DeserializeOwned, DeserializeSeed, MapAccess, SeqAccess, Visitor};
use serde::{Deserializer, Serialize, Serializer};

use super::excerpt;
use super::render::transcode;

/// Parses UTF-8 JSON without changing or dropping any part of it.
///
/// A number with a fraction or an exponent is the nearest double, and `-0` is the double `-0.0`.
/// Any other number is a 64-bit integer.
///
/// # Errors
///
/// [`InvalidJson`]: the text is not JSON or not a `T`, a number is out of range, or an object has a
/// key twice.
///
/// # Examples
///
/// ```
/// # use zmesh_protocol as zmesh;
/// use zmesh_protocol::json::parse;
///
/// assert_eq!(parse::<u64>(b"18446744073709551615"), Ok(u64::MAX));
/// assert!(parse::<f64>(b"1e-999").is_err());
/// ```
pub fn parse<T: DeserializeOwned>(text: &[u8]) -> Result<T, InvalidJson> {
    parse_with(PhantomData, text)
}

/// Like [`parse()`], with a reader that has state, such as limits to check while it reads.
///
/// # Errors
///
/// As [`parse()`].
pub fn parse_with<'de, R: DeserializeSeed<'de>>(
    reader: R,
    text: &'de [u8],
) -> Result<R::Value, InvalidJson> {
    let mut from = serde_json::Deserializer::from_slice(text);
    let value = reader.deserialize(&mut from).and_then(|value| from.end().map(|()| value));
    drop(from);
    let value = value.map_err(|error| {
        let reason = error.to_string();
        InvalidJson { is_inexact: reason.starts_with("number out of range"), reason }
    })?;
    check(text).map(|()| value)
}

/// JSON text that [`parse()`] accepts. It serializes as its value, without a tree in between.
#[derive(Clone, Copy, Debug)]
pub struct Checked<'a>(&'a [u8]);

impl<'a> Checked<'a> {
    /// Checks `text`.
    ///
    /// # Errors
    ///
    /// As [`parse()`].
    pub fn new(text: &'a [u8]) -> Result<Self, InvalidJson> {
        parse_with(Discard, text).map(|()| Self(text))
    }
}

impl Serialize for Checked<'_> {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        transcode(self.0, to)
    }
}

/// Reads a value and keeps nothing. Serde's `IgnoredAny` would not check depth, numbers or strings.
struct Discard;

impl<'de> DeserializeSeed<'de> for Discard {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, from: D) -> Result<(), D::Error> {
        from.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for Discard {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a value")
    }

    fn visit_bool<E>(self, _: bool) -> Result<(), E> {
        Ok(())
    }

    fn visit_i64<E>(self, _: i64) -> Result<(), E> {
        Ok(())
    }

    fn visit_u64<E>(self, _: u64) -> Result<(), E> {
        Ok(())
    }

    fn visit_f64<E>(self, _: f64) -> Result<(), E> {
        Ok(())
    }

    fn visit_str<E>(self, _: &str) -> Result<(), E> {
        Ok(())
    }

    fn visit_unit<E>(self) -> Result<(), E> {
        Ok(())
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut from: A) -> Result<(), A::Error> {
        while from.next_element_seed(Self)?.is_some() {}
        Ok(())
    }

    fn visit_map<A: MapAccess<'de>>(self, mut from: A) -> Result<(), A::Error> {
        while from.next_entry_seed(Self, Self)?.is_some() {}
        Ok(())
    }
}

/// Why JSON text is refused, and at which position.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
#[error("{reason}")]
pub struct InvalidJson {
    reason: String,
    is_inexact: bool,
}

impl InvalidJson {
    /// How to correct a text that [is inexact](Self::is_inexact).
    pub const ADVICE: &str = "write a number that is out of range as a string, and each key once";

    /// Whether the text is refused because a part of it would be rounded or dropped.
    pub const fn is_inexact(&self) -> bool {
        self.is_inexact
    }
}

/// Checks the numbers and keys of well-formed JSON, in one pass and without recursion.
fn check(text: &[u8]) -> Result<(), InvalidJson> {
    // The keys so far of each open object.
    let mut objects: Vec<BTreeSet<Cow<'_, [u8]>>> = Vec::new();
    let mut at = 0;
    while at < text.len() {
        let (token, rest) = text[at..].split_at(token_length(&text[at..]));
        match token[0] {
            b'{' => objects.push(BTreeSet::new()),
            b'}' => drop(objects.pop()),
            b'"' if rest.trim_ascii_start().starts_with(b":") => {
                let is_known =
                    objects.last_mut().is_some_and(|keys| !keys.insert(unescaped(token)));
                if is_known {
                    let key = excerpt(&String::from_utf8_lossy(token));
                    return Err(inexact(&format!("duplicate key {key}"), &text[..at]));
                }
            }
            b'-' | b'0'..=b'9' => {
                let number = String::from_utf8_lossy(token);
                if let Some(flaw) = flaw(&number) {
                    return Err(inexact(&format!("{} {flaw}", excerpt(&number)), &text[..at]));
                }
            }
            _ => {}
        }
        at += token.len();
    }
    Ok(())
}

/// Returns the length of the string or number at the start of `text`, or 1 for anything else.
pub(super) fn token_length(text: &[u8]) -> usize {
    match text.first() {
        Some(b'"') => {
            let mut end = 1;
            while let Some(byte) = text.get(end).filter(|byte| **byte != b'"') {
                end += if *byte == b'\\' { 2 } else { 1 };
            }
            text.len().min(end + 1)
        }
        Some(b'-' | b'0'..=b'9') => {
            text.iter().take_while(|byte| byte.is_ascii_digit() || b"+-.Ee".contains(byte)).count()
        }
        _ => 1,
    }
}

/// Returns the content of a quoted string, so that `"a"` and `"\u0061"` are the same key.
fn unescaped(string: &[u8]) -> Cow<'_, [u8]> {
    match string {
        [b'"', content @ .., b'"'] if !content.contains(&b'\\') => content.into(),
        _ => serde_json::from_slice::<String>(string)
            .map_or(Cow::Borrowed(string), |content| content.into_bytes().into()),
    }
}

/// Returns why a number cannot be read without changing it.
fn flaw(number: &str) -> Option<&'static str> {
    if number.contains(['.', 'E', 'e']) {
        let mut mantissa = number.bytes().take_while(|byte| !b"Ee".contains(byte));
        let vanishes =
            number.parse::<f64>() == Ok(0.0) && mantissa.any(|byte| matches!(byte, b'1'..=b'9'));
        return vanishes.then_some("is too close to zero for a double");
    }
    // JavaScript and Go write the double 1e20 as an integer. Such a number is accepted if it is
    // exactly a double, and is also printed with the same digits.
    let is_double = |double: f64| double.to_string() == number && format!("{double:.0}") == number;
    let fits = number.parse::<i64>().is_ok()
        || number.parse::<u64>().is_ok()
        || number.parse().is_ok_and(is_double);
    (!fits).then_some("does not fit in a 64-bit integer")
}

/// Creates the error for the token that follows the text `before`.
fn inexact(reason: &str, before: &[u8]) -> InvalidJson {
    let lines = before.split(|byte| *byte == b'\n');
    let column = lines.clone().next_back().map_or(0, <[u8]>::len) + 1;
    let reason = format!("{reason} at line {} column {column}", lines.count());
    InvalidJson { reason, is_inexact: true }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn refusal(text: &str) -> String {
        match parse::<Value>(text.as_bytes()) {
            Err(error) if error.is_inexact() => error.to_string(),
            other => panic!("{text}: {other:?}"),
        }
    }

    #[test]
    fn numbers_at_the_limits_keep_their_value_and_kind() {
        for (text, value) in [
            ("18446744073709551615", json!(u64::MAX)),
            ("-9223372036854775808", json!(i64::MIN)),
            ("1.7976931348623157e308", json!(f64::MAX)),
            ("5e-324", json!(5e-324)),
            ("1.0", json!(1.0)),
            ("-0", json!(-0.0)),
            ("0.000E-999", json!(0.0)),
            ("100000000000000000000", json!(1e20)),
        ] {
            assert_eq!(parse::<Value>(text.as_bytes()).unwrap().to_string(), value.to_string());
        }
    }

    #[test]
    fn numbers_out_of_range_are_refused() {
        let tiny = format!("0.{}1", "0".repeat(400));
        for text in [
            "18446744073709551616",
            "18446744073709552000",
            "-9223372036854775809",
            "1000000000000000000000000000000",
            "1e999",
            "-1e999",
            "1e-999",
            "-2E-324",
            &tiny,
            &"9".repeat(400),
        ] {
            assert!(refusal(text).len() < 150, "{text}");
        }
        assert_eq!(
            refusal("[true,\n 18446744073709551617]"),
            "18446744073709551617 does not fit in a 64-bit integer at line 2 column 2"
        );
    }

    #[test]
    fn duplicate_keys_are_refused() {
        assert_eq!(refusal(r#"{"a":{},"a" :2}"#), r#"duplicate key "a" at line 1 column 9"#);
        refusal(r#"[{"b":{"a":1,"\u0061":1}}]"#);
    }

    #[test]
    fn strings_and_other_objects_are_not_mistaken_for_flaws() {
        let text = br#"{"a":"a","b":{"a":"\\","c":[{"a":1},{"a":"\":1e-999}"}]},"c":"1e-999"}"#;
        assert_eq!(parse::<Value>(text), Ok(serde_json::from_slice(text).unwrap()));
        assert!(!parse::<Value>(b"NaN").unwrap_err().is_inexact());
    }
}
