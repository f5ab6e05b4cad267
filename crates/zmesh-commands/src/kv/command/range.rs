//! Key ranges: one key, all keys with a prefix, or those between two bounds.
//!
//! Pure.

use bytes::{Bytes, BytesMut};
use zmesh_base::internals;

use super::{InvalidCommand, KEY_BYTES_MAX};
use crate::codec::{Key, Wire};

/// A half-open range of keys in byte order: the start is inclusive, the end exclusive.
#[derive(Clone, Debug, Default, Eq, PartialEq, Wire)]
#[wire(error = InvalidCommand, check = Self::check_bounds)]
pub struct KeyRange {
    /// The inclusive start; empty means unbounded.
    #[wire(with = Key)]
    pub start: Bytes,
    /// The exclusive end; empty means unbounded.
    #[wire(with = Key)]
    pub end: Bytes,
}

#[internals]
impl KeyRange {
    /// Every key.
    pub fn all() -> Self {
        Self::default()
    }

    /// One key.
    pub fn key(key: impl Into<Bytes>) -> Self {
        let start = key.into();
        Self { end: successor(&start), start }
    }

    /// Every key that starts with `prefix`. An empty prefix matches all keys.
    pub fn prefix(prefix: impl Into<Bytes>) -> Self {
        let start = prefix.into();
        let kept = start.iter().rposition(|byte| *byte != u8::MAX).map_or(0, |last| last + 1);
        let mut end = BytesMut::from(&start[..kept]);
        if let Some(last) = end.last_mut() {
            *last += 1;
        }
        Self { start, end: end.freeze() }
    }

    /// Keys from `start` (inclusive) to `end` (exclusive). An empty bound means unbounded.
    pub fn between(start: impl Into<Bytes>, end: impl Into<Bytes>) -> Self {
        Self { start: start.into(), end: end.into() }
    }

    /// Whether a key is in the range.
    pub fn contains(&self, key: &[u8]) -> bool {
        self.start.as_ref() <= key && (self.end.is_empty() || key < self.end.as_ref())
    }

    /// Whether the range cannot contain any key.
    pub fn is_empty(&self) -> bool {
        !self.end.is_empty() && self.end <= self.start
    }

    /// The remainder of the range from `key` inclusive, in the given direction.
    #[internal]
    pub(crate) fn starting_at(&self, key: &Bytes, is_reverse: bool) -> Self {
        if is_reverse {
            Self { start: self.start.clone(), end: successor(key) }
        } else {
            Self { start: key.clone(), end: self.end.clone() }
        }
    }

    /// The remainder of the range from `key` exclusive, in the given direction.
    #[internal]
    pub(crate) fn without(&self, key: &Bytes, is_reverse: bool) -> Self {
        if is_reverse {
            Self { start: self.start.clone(), end: key.clone() }
        } else {
            Self { start: successor(key), end: self.end.clone() }
        }
    }

    /// Validates the bounds. A bound may be one byte longer than a key, so that every key has a
    /// successor.
    fn check_bounds(&self) -> Result<(), InvalidCommand> {
        let is_long = |bound: &Bytes| bound.len() > KEY_BYTES_MAX + 1;
        if is_long(&self.start) || is_long(&self.end) { Err(InvalidCommand::Key) } else { Ok(()) }
    }
}

/// The first possible key after `key`.
fn successor(key: &[u8]) -> Bytes {
    let mut next = BytesMut::with_capacity(key.len() + 1);
    next.extend_from_slice(key);
    next.extend_from_slice(&[0]);
    next.freeze()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// A prefix that ends in 0xff has no successor of the same length.
    #[test]
    fn prefix_ends_before_the_next_one() {
        assert_eq!(KeyRange::prefix("ab"), KeyRange::between("ab", "ac"));
        assert_eq!(KeyRange::prefix(&b"a\xff\xff"[..]), KeyRange::between(&b"a\xff\xff"[..], "b"));
        assert_eq!(KeyRange::prefix(&b"\xff"[..]), KeyRange::between(&b"\xff"[..], ""));
        assert_eq!(KeyRange::prefix(""), KeyRange::all());
    }

    proptest! {
        /// Prefix and single-key ranges contain exactly the expected keys.
        #[test]
        fn prefix_and_key_ranges_match_exactly(key in prop::collection::vec(253_u8.., 0..4),
                                               other in prop::collection::vec(253_u8.., 0..4)) {
            let range = KeyRange::prefix(other.clone());
            prop_assert_eq!(range.contains(&key), key.starts_with(&other));
            prop_assert_eq!(KeyRange::key(other.clone()).contains(&key), key == other);
        }
    }
}
