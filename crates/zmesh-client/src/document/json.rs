//! Bounded JSON handling: oversized or too deeply nested values are rejected before they become
//! expensive, and so are values that would be rounded or lose a part.
//!
//! Pure.

use std::cell::Cell;
use std::io;

use serde::Serialize;
use serde_json::Value;
use serde_json::ser::{CompactFormatter, Formatter, Serializer};
use zmesh_protocol::json;

use super::numbers;

/// The maximum size of a document or a patch, as compact JSON.
pub const DOCUMENT_BYTES_MAX: usize = zmesh_base::limit::DOCUMENT_BYTES;
/// The maximum nesting depth of a document's arrays and objects. JSON parsers stop at 128, and the
/// stored format wraps a document in a few more levels.
pub const NESTING_MAX: usize = zmesh_base::limit::DOCUMENT_NESTING;
/// The maximum nesting depth of a patch, which wraps each value in an array and an object.
pub(super) const PATCH_NESTING_MAX: usize = NESTING_MAX + 2;

/// Why a value cannot be a document, or part of one.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
#[non_exhaustive]
pub enum Unfit {
    /// The value is not valid JSON, or cannot be serialized as JSON.
    #[error("not JSON: {reason}")]
    NotJson {
        /// The cause.
        reason: String,
    },
    /// Arrays and objects are nested too deeply.
    #[error("nested more than {NESTING_MAX} deep")]
    TooDeep,
    /// The value is too large.
    #[error("larger than {bytes_max} bytes")]
    TooLarge {
        /// The limit.
        bytes_max: usize,
    },
    /// A number is NaN, infinite or out of range, or an object has a key twice.
    #[error("inexact: {reason}")]
    Inexact {
        /// The cause.
        reason: String,
    },
}

/// Parses a document or patch from user input, in UTF-8, or in UTF-16 with a byte order mark.
///
/// # Errors
///
/// Returns an [`Unfit`] that describes the problem and its position.
pub fn parse(text: &[u8]) -> Result<Value, Unfit> {
    let text = zmesh_base::text::decode(text)
        .map_err(|error| Unfit::NotJson { reason: error.to_string() })?;
    let value = read(text.as_bytes())?;
    write(&value, DOCUMENT_BYTES_MAX, PATCH_NESTING_MAX)?;
    Ok(value)
}

fn read(text: &[u8]) -> Result<Value, Unfit> {
    json::parse(text).map_err(|error| match error.to_string() {
        reason if error.is_inexact() => Unfit::Inexact { reason },
        reason if reason.starts_with("recursion limit") => Unfit::TooDeep,
        reason => Unfit::NotJson { reason },
    })
}

/// Serializes a value as compact JSON. Stops as soon as it is too large or too deep, which protects
/// memory and the stack.
pub(super) fn write(
    value: &impl Serialize,
    bytes_max: usize,
    nesting_max: usize,
) -> Result<Vec<u8>, Unfit> {
    let excess = Cell::new(None);
    let mut out = Bounded { bytes: Vec::new(), bytes_max, excess: &excess };
    let nesting = Nesting { left: nesting_max, excess: &excess };
    let written = value.serialize(&mut Serializer::with_formatter(&mut out, nesting));
    let bytes = out.bytes;
    match (written, excess.take()) {
        (_, Some(excess)) => Err(excess),
        (Err(error), None) => Err(Unfit::NotJson { reason: error.to_string() }),
        (Ok(()), None) => Ok(bytes),
    }
}

/// Converts a value to JSON exactly, within the document limits.
pub(super) fn value_of(value: &impl Serialize) -> Result<Value, Unfit> {
    // Writing comes first, because it bounds the depth.
    let text = write(value, DOCUMENT_BYTES_MAX, NESTING_MAX)?;
    numbers::check(value).map_err(|error| Unfit::Inexact { reason: error.to_string() })?;
    read(&text)
}

/// Like [`value_of`], but lossy, for a value that is compared and never stored.
pub(super) fn approximation_of(value: &impl Serialize) -> Result<Value, Unfit> {
    let text = write(value, DOCUMENT_BYTES_MAX, NESTING_MAX)?;
    serde_json::from_slice(&text).map_err(|error| Unfit::NotJson { reason: error.to_string() })
}

/// Returns whether two values have the same JSON text. Unlike `==`, it tells `0.0` from `-0.0`.
pub(super) fn is_same(one: &Value, other: &Value) -> bool {
    match (one, other) {
        (Value::Array(one), Value::Array(other)) => {
            one.len() == other.len() && one.iter().zip(other).all(|(a, b)| is_same(a, b))
        }
        (Value::Number(one), Value::Number(other)) => {
            one == other && one.as_f64().map(f64::to_bits) == other.as_f64().map(f64::to_bits)
        }
        (Value::Object(one), Value::Object(other)) => {
            // The names have the same order, unless a program has enabled `preserve_order`.
            let mut pairs = one.iter().zip(other).map(|((name, a), (beside, b))| {
                (a, if name == beside { Some(b) } else { other.get(name) })
            });
            one.len() == other.len() && pairs.all(|(a, b)| b.is_some_and(|b| is_same(a, b)))
        }
        _ => one == other,
    }
}

/// A writer that accepts at most `bytes_max` bytes.
struct Bounded<'a> {
    bytes: Vec<u8>,
    bytes_max: usize,
    excess: &'a Cell<Option<Unfit>>,
}

impl io::Write for Bounded<'_> {
    fn write(&mut self, part: &[u8]) -> io::Result<usize> {
        if self.bytes.len() + part.len() > self.bytes_max {
            self.excess.set(Some(Unfit::TooLarge { bytes_max: self.bytes_max }));
            return Err(io::ErrorKind::FileTooLarge.into());
        }
        self.bytes.extend_from_slice(part);
        Ok(part.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// A compact JSON formatter that tracks the remaining nesting depth.
struct Nesting<'a> {
    left: usize,
    excess: &'a Cell<Option<Unfit>>,
}

impl Nesting<'_> {
    fn enter(&mut self) -> io::Result<()> {
        if self.left == 0 {
            self.excess.set(Some(Unfit::TooDeep));
            return Err(io::ErrorKind::InvalidData.into());
        }
        self.left -= 1;
        Ok(())
    }
}

impl Formatter for Nesting<'_> {
    /// Writes the shortest text, unless reading that as a double and narrowing it, which rounds
    /// twice, gives another float.
    #[expect(clippy::cast_possible_truncation, reason = "serde narrows a double in this way")]
    fn write_f32<W: ?Sized + io::Write>(&mut self, writer: &mut W, value: f32) -> io::Result<()> {
        let text = serde_json::to_string(&value)?;
        if text.parse::<f64>().is_ok_and(|double| double as f32 == value) {
            writer.write_all(text.as_bytes())
        } else {
            CompactFormatter.write_f64(writer, value.into())
        }
    }

    fn begin_array<W: ?Sized + io::Write>(&mut self, writer: &mut W) -> io::Result<()> {
        self.enter()?;
        writer.write_all(b"[")
    }

    fn end_array<W: ?Sized + io::Write>(&mut self, writer: &mut W) -> io::Result<()> {
        self.left += 1;
        writer.write_all(b"]")
    }

    fn begin_object<W: ?Sized + io::Write>(&mut self, writer: &mut W) -> io::Result<()> {
        self.enter()?;
        writer.write_all(b"{")
    }

    fn end_object<W: ?Sized + io::Write>(&mut self, writer: &mut W) -> io::Result<()> {
        self.left += 1;
        writer.write_all(b"}")
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use serde_json::json;

    use super::*;

    fn nested(depth: usize) -> Value {
        (1..depth).fold(json!([]), |inner, _| Value::Array(vec![inner]))
    }

    /// Untrusted input must not control stack usage or running time.
    #[test]
    fn excessive_nesting_is_rejected_immediately() {
        assert_eq!(write(&nested(NESTING_MAX), 1_000, NESTING_MAX).unwrap().len(), 2 * NESTING_MAX);
        for depth in [PATCH_NESTING_MAX + 1, 10_000] {
            assert_eq!(
                write(&nested(depth), 1_000_000, NESTING_MAX),
                Err(Unfit::TooDeep),
                "{depth}"
            );
            let text = "[".repeat(depth) + &"]".repeat(depth);
            assert_eq!(parse(text.as_bytes()), Err(Unfit::TooDeep), "{depth}");
        }
        assert_eq!(parse(&[b'['; 1_000_000]), Err(Unfit::TooDeep));
    }

    #[test]
    fn size_limit_counts_compact_json() {
        let text = "x".repeat(98);
        assert_eq!(write(&text, 100, 0).unwrap().len(), 100);
        assert_eq!(write(&text, 99, 0), Err(Unfit::TooLarge { bytes_max: 99 }));
        let large = format!("[{}1]", "1 , ".repeat(DOCUMENT_BYTES_MAX / 3));
        assert!(parse(large.as_bytes()).is_ok(), "spaces do not count");
    }

    /// Editors and shells save JSON in different encodings.
    #[test]
    fn common_encodings_are_parsed() {
        let wanted = json!({ "a": "ä" });
        let plain = "{\r\n \"a\": \"ä\"\r\n}\r\n";
        assert_eq!(parse(plain.as_bytes()), Ok(wanted.clone()));
        assert_eq!(parse(format!("\u{feff}{plain}").as_bytes()), Ok(wanted.clone()));
        let marked = format!("\u{feff}{plain}");
        let utf16: Vec<u8> = marked.encode_utf16().flat_map(u16::to_le_bytes).collect();
        assert_eq!(parse(&utf16), Ok(wanted));
        let wrong = parse(b"{\"a\":}").unwrap_err().to_string();
        assert_eq!(wrong, "not JSON: expected value at line 1 column 6");
        assert!(parse(b"").is_err() && parse(b"{} {}").is_err());
    }

    #[test]
    fn value_without_a_json_form_is_rejected() {
        let keys = BTreeMap::from([(vec![1], 1)]);
        assert!(matches!(value_of(&keys), Err(Unfit::NotJson { .. })));
    }

    #[derive(Serialize)]
    struct JsonReading {
        level: Option<f32>,
        #[serde(flatten)]
        more: BTreeMap<&'static str, f64>,
    }

    #[test]
    fn value_that_would_change_is_rejected() {
        let reading =
            |level, name, more| JsonReading { level, more: BTreeMap::from([(name, more)]) };
        assert_eq!(value_of(&reading(None, "a", 1.0)), Ok(json!({ "level": null, "a": 1.0 })));
        assert_eq!(value_of(&[u128::from(u64::MAX)]), Ok(json!([u64::MAX])));
        for refused in [
            value_of(&reading(Some(f32::NAN), "a", 1.0)),
            value_of(&reading(None, "a", f64::INFINITY)),
            value_of(&reading(None, "level", 1.0)),
            value_of(&(1, [f64::NEG_INFINITY])),
            value_of(&10_u128.pow(20)),
            value_of(&(i128::from(i64::MIN) - 1)),
            parse(b"[18446744073709551616]"),
            parse(b"1e-999"),
        ] {
            assert!(matches!(refused, Err(Unfit::Inexact { .. })), "{refused:?}");
        }
    }

    #[test]
    fn floats_are_read_back_unchanged() {
        assert_eq!(value_of(&0.1_f32), Ok(json!(0.1)));
        // The shortest text of one of these, 7.038531e-26, narrows to the other.
        for float in [0x15ae_43fd, 0x15ae_43fe].map(f32::from_bits) {
            assert_eq!(serde_json::from_value::<f32>(value_of(&float).unwrap()).unwrap(), float);
        }
    }
}
