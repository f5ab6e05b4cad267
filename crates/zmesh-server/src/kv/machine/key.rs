//! The in-memory key representation. Short keys are stored inline in the map node, so comparisons
//! need no pointer chasing. Long keys are reference-counted, so copying a node for a snapshot
//! copies no key.
//!
//! Pure. Invariant: keys are ordered by their bytes, and equal keys are stored the same way.

use std::borrow::Borrow;
use std::cmp::Ordering;
use std::fmt;
use std::sync::Arc;

/// The longest inline key. With its length and the enum tag, it takes as much space as a
/// reference-counted key.
const SHORT_BYTES_MAX: usize = 22;

/// The bytes of a key.
#[derive(Clone)]
pub(super) enum Key {
    Long(Arc<[u8]>),
    Short { len: u8, bytes: [u8; SHORT_BYTES_MAX] },
}

const _: () = assert!(size_of::<Key>() == 24);

impl Key {
    pub(super) fn new(key: &[u8]) -> Self {
        match u8::try_from(key.len()) {
            Ok(len) if key.len() <= SHORT_BYTES_MAX => {
                let mut bytes = [0; SHORT_BYTES_MAX];
                bytes[..key.len()].copy_from_slice(key);
                Self::Short { len, bytes }
            }
            _ => Self::Long(key.into()),
        }
    }

    pub(super) fn bytes(&self) -> &[u8] {
        match self {
            Self::Long(bytes) => bytes,
            Self::Short { len, bytes } => &bytes[..usize::from(*len)],
        }
    }
}

impl Borrow<[u8]> for Key {
    fn borrow(&self) -> &[u8] {
        self.bytes()
    }
}

impl fmt::Debug for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "\"{}\"", self.bytes().escape_ascii())
    }
}

impl Eq for Key {}

impl Ord for Key {
    #[inline(always)]
    fn cmp(&self, other: &Self) -> Ordering {
        match (self, other) {
            (Self::Short { len, bytes }, Self::Short { len: other_len, bytes: other }) => {
                (numbers(bytes), len).cmp(&(numbers(other), other_len))
            }
            _ => self.bytes().cmp(other.bytes()),
        }
    }
}

/// The leading and trailing bytes of a zero-padded short key as integers, which compare without a
/// function call.
#[inline]
fn numbers(bytes: &[u8; SHORT_BYTES_MAX]) -> (u128, u64) {
    let first = bytes.first_chunk().copied().map_or(0, u128::from_be_bytes);
    (first, bytes.last_chunk().copied().map_or(0, u64::from_be_bytes))
}

impl PartialEq for Key {
    fn eq(&self, other: &Self) -> bool {
        self.bytes() == other.bytes()
    }
}

impl PartialOrd for Key {
    #[inline(always)]
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        /// Maps are sorted by `Key` but searched by byte slice, so the two orders must agree.
        #[test]
        fn keys_are_ordered_as_their_bytes(
            start in prop::collection::vec(0_u8..3, 0..25),
            left in prop::collection::vec(0_u8..3, 0..6),
            right in prop::collection::vec(0_u8..3, 0..6),
        ) {
            let (left, right) = ([&start[..], &left].concat(), [start, right].concat());
            let keys = (Key::new(&left), Key::new(&right));
            prop_assert_eq!(keys.0.cmp(&keys.1), left.cmp(&right));
            prop_assert_eq!(keys.0 == keys.1, left == right);
            prop_assert_eq!(keys.0.bytes(), &left[..]);
        }
    }
}
