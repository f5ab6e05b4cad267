//! Names of topics and cursors.
//!
//! Pure.

use bytes::{Buf, BufMut, Bytes, BytesMut};

/// Bytes that the name of a topic or a cursor may have; it has at least one.
pub const NAME_BYTES_MAX: usize = 255;
/// Whether these bytes may name a topic or a cursor: letters, digits, `.`, `_` and `-` of ASCII.
pub fn is_name(name: &[u8]) -> bool {
    let is_valid = |byte: &u8| byte.is_ascii_alphanumeric() || b"._-".contains(byte);
    (1..=NAME_BYTES_MAX).contains(&name.len()) && name.iter().all(is_valid)
}

/// Writes `bytes u8 | name`.
#[doc(hidden)]
pub fn put_name(out: &mut BytesMut, name: &[u8]) {
    out.put_u8(u8::try_from(name.len()).expect("a name is short"));
    out.put_slice(name);
}

/// Reads a name; none if there is no valid one.
#[doc(hidden)]
pub fn take_name(input: &mut Bytes) -> Option<Bytes> {
    let name = take_text(input)?;
    is_name(&name).then_some(name)
}

/// Reads the beginning of a name, which may be empty.
pub(super) fn take_prefix(input: &mut Bytes) -> Option<Bytes> {
    let prefix = take_text(input)?;
    (prefix.is_empty() || is_name(&prefix)).then_some(prefix)
}

fn take_text(input: &mut Bytes) -> Option<Bytes> {
    let bytes = usize::from(input.try_get_u8().ok()?);
    (bytes <= input.remaining()).then(|| input.split_to(bytes))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// What stands in a subject, a file or a table needs no escape.
    #[test]
    fn names_are_plain() {
        for name in ["a", "orders.eu-1_x", &"n".repeat(NAME_BYTES_MAX)] {
            assert!(is_name(name.as_bytes()), "{name}");
        }
        for name in ["", "a b", "a/b", "ä", "a\0", &"n".repeat(NAME_BYTES_MAX + 1)] {
            assert!(!is_name(name.as_bytes()), "{name}");
        }
    }

    /// A length that says more than there is must not be believed.
    #[test]
    fn name_that_is_cut_short_is_none() {
        let mut out = BytesMut::new();
        put_name(&mut out, b"orders");
        let bytes = out.freeze();
        assert_eq!(take_name(&mut bytes.clone()).unwrap(), "orders");
        for cut in 0..bytes.len() {
            assert_eq!(take_name(&mut bytes.slice(..cut)), None, "cut at {cut}");
        }
        assert_eq!(take_name(&mut Bytes::from_static(b"\0")), None);
        assert_eq!(take_prefix(&mut Bytes::from_static(b"\0")).unwrap(), "");
    }
}
