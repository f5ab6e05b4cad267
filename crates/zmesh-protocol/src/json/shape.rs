//! Measures JSON text before it is parsed, so that counts are checked and memory is reserved first.
//!
//! A few bytes of JSON can be hundreds of bytes in memory: `{"a":1}` is a B-tree node.
//!
//! Pure. Measuring allocates nothing. The text need not be valid: a parser stops at its first error, and the
//! counts are exact up to there.

use serde::de::IgnoredAny;

use super::parse::token_length;
use crate::payload::ELEMENTS_MAX;

/// The deepest nesting that `serde_json` reads.
const DEPTH_MAX: usize = 127;
/// The size of a `serde_json::Value` in an array that has grown by doubling, or of a map entry.
const ELEMENT_BYTES: usize = 96;
/// The size of the first node of a `serde_json::Map`.
const OBJECT_BYTES: usize = 640;
/// The size of a key in the set that detects duplicates.
const KEY_BYTES: usize = 56;

/// The size of a JSON text.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
#[non_exhaustive]
pub struct Shape {
    /// The length of the text.
    pub bytes: usize,
    /// The elements of all arrays and objects. An object's entry counts twice, as in a payload.
    pub elements: usize,
    /// The entries of all objects.
    pub keys: usize,
    /// The number of objects.
    pub objects: usize,
    /// The deepest nesting of arrays and objects.
    pub depth: usize,
}

impl Shape {
    /// Measures `text`. Returns `None` as soon as it has more than `elements_max` elements.
    pub fn of(text: &[u8], elements_max: usize) -> Option<Self> {
        let mut shape = Self { bytes: text.len(), ..Self::default() };
        let mut at = 0;
        let mut values = 0;
        let mut open = 0_usize;
        while let Some(first) = text.get(at) {
            match first {
                b':' => shape.keys += 1,
                b'}' | b']' => open = open.saturating_sub(1),
                // `true`, `false` and `null` each contain exactly one of these letters.
                b'{' | b'[' | b'"' | b'-' | b'0'..=b'9' | b't' | b'f' | b'n' => {
                    // The outermost value is not an element.
                    shape.elements = values;
                    values += 1;
                    shape.objects += usize::from(*first == b'{');
                    open += usize::from(matches!(first, b'{' | b'['));
                    shape.depth = shape.depth.max(open);
                    if shape.elements > elements_max {
                        return None;
                    }
                }
                _ => {}
            }
            at += token_length(&text[at..]);
        }
        shape.keys = shape.keys.min(shape.elements);
        Some(shape)
    }

    /// Checks text that is passed on as it is, such as the payload of a job. Unlike a parser of
    /// values, it leaves numbers and duplicate keys to the receiver.
    ///
    /// # Errors
    ///
    /// Why the text is not JSON within the limits of a payload.
    pub fn check(text: &[u8]) -> Result<(), String> {
        let shape = Self::of(text, usize::try_from(ELEMENTS_MAX).unwrap_or(usize::MAX));
        let shape = shape.ok_or_else(|| format!("it has more than {ELEMENTS_MAX} elements"))?;
        if shape.depth > DEPTH_MAX {
            return Err(format!("it is nested more than {DEPTH_MAX} deep"));
        }
        let text = str::from_utf8(text).map_err(|error| error.to_string())?;
        serde_json::from_str(text).map(|IgnoredAny| ()).map_err(|error| error.to_string())
    }

    /// Returns the most memory that the parser itself needs: for unescaped strings, and for keys.
    pub const fn parser_bytes(&self) -> usize {
        self.bytes + self.keys * KEY_BYTES
    }

    /// Returns the most memory that the value takes as a `serde_json::Value`.
    pub const fn tree_bytes(&self) -> usize {
        self.bytes + self.elements * ELEMENT_BYTES + self.objects * OBJECT_BYTES
    }

    /// Returns the most memory that the value takes as MessagePack.
    pub const fn packed_bytes(&self) -> usize {
        // A double has three characters or more, and nine bytes.
        self.bytes + (self.elements + 1) * 6
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn elements_are_counted_as_in_a_payload() {
        let text = br#"{"a": [true, false, null, -1e-5, "[{:\"t"], "b": {}}"#;
        let shape = Shape { bytes: text.len(), elements: 9, keys: 2, objects: 2, depth: 2 };
        assert_eq!((Shape::of(text, 9), Shape::of(text, 8)), (Some(shape), None));
        assert_eq!(Shape::of(b"7", 0).map(|shape| shape.elements), Some(0));
    }
}
