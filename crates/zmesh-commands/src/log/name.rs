//! Names of topics and cursors.
//!
//! Pure.

use bytes::{Buf, BufMut, Bytes, BytesMut};

/// Maximum length in bytes of a topic or cursor name. The minimum is 1.
pub const NAME_BYTES_MAX: usize = zmesh_base::limit::NAME_BYTES;
/// Whether `name` is a valid topic or cursor name: ASCII letters, digits, `.`, `_` and `-`.
pub fn is_name(name: &[u8]) -> bool {
    let is_valid = |byte: &u8| byte.is_ascii_alphanumeric() || b"._-".contains(byte);
    (1..=NAME_BYTES_MAX).contains(&name.len()) && name.iter().all(is_valid)
}

/// Writes `bytes u8 | name`.
///
/// # Panics
///
/// The name is too long.
pub fn put_name(out: &mut BytesMut, name: &[u8]) {
    out.put_u8(u8::try_from(name.len()).expect("name length was validated"));
    out.put_slice(name);
}

/// Reads a name, or returns `None` if it is truncated or invalid.
pub fn take_name(input: &mut Bytes) -> Option<Bytes> {
    let name = take_text(input)?;
    is_name(&name).then_some(name)
}

fn take_text(input: &mut Bytes) -> Option<Bytes> {
    let bytes = usize::from(input.try_get_u8().ok()?);
    (bytes <= input.remaining()).then(|| input.split_to(bytes))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Names must not need escaping in subjects, files or tables.
    #[test]
    fn names_are_plain() {
        for name in ["a", "orders.eu-1_x", &"n".repeat(NAME_BYTES_MAX)] {
            assert!(is_name(name.as_bytes()), "{name}");
        }
        for name in ["", "a b", "a/b", "ä", "a\0", &"n".repeat(NAME_BYTES_MAX + 1)] {
            assert!(!is_name(name.as_bytes()), "{name}");
        }
    }

    /// A length prefix that exceeds the input must be rejected.
    #[test]
    fn truncated_name_is_rejected() {
        let mut out = BytesMut::new();
        put_name(&mut out, b"orders");
        let bytes = out.freeze();
        assert_eq!(take_name(&mut bytes.clone()).unwrap(), "orders");
        for cut in 0..bytes.len() {
            assert_eq!(take_name(&mut bytes.slice(..cut)), None, "cut at {cut}");
        }
        assert_eq!(take_name(&mut Bytes::from_static(b"\0")), None);
    }
}
