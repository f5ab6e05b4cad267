//! The in-memory key representation. Short keys are stored inline in the map node, so they need no
//! allocation. Long keys are reference-counted, so copying a node for a snapshot copies no key.
//!
//! Pure. Invariant: keys are ordered by their bytes, and equal keys are stored the same way.

use std::borrow::Borrow;
use std::cmp::Ordering;
use std::fmt;
use std::ops::Bound;
use std::sync::Arc;

use crate::cow::SortKey;
use crate::kv::command::KeyRange;

/// The longest inline key. With its length and the enum tag, it takes as much space as a
/// reference-counted key.
const SHORT_BYTES_MAX: usize = 22;

/// The bytes of a key.
#[derive(Clone)]
pub(crate) enum Key {
    Long(Arc<[u8]>),
    Short { len: u8, bytes: [u8; SHORT_BYTES_MAX] },
}

const _: () = assert!(size_of::<Key>() == 24);

impl Key {
    pub(crate) fn new(key: &[u8]) -> Self {
        match u8::try_from(key.len()) {
            Ok(len) if key.len() <= SHORT_BYTES_MAX => {
                let mut bytes = [0; SHORT_BYTES_MAX];
                bytes[..key.len()].copy_from_slice(key);
                Self::Short { len, bytes }
            }
            _ => Self::Long(key.into()),
        }
    }

    #[inline]
    pub(crate) fn bytes(&self) -> &[u8] {
        match self {
            Self::Long(bytes) => bytes,
            Self::Short { len, bytes } => &bytes[..usize::from(*len)],
        }
    }
}

/// The bounds of a range in a map of keys.
pub(crate) fn bounds(range: &KeyRange) -> (Bound<&[u8]>, Bound<&[u8]>) {
    let end = if range.end.is_empty() { Bound::Unbounded } else { Bound::Excluded(&range.end[..]) };
    (Bound::Included(&range.start[..]), end)
}

impl Borrow<[u8]> for Key {
    #[inline]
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
    fn cmp(&self, other: &Self) -> Ordering {
        self.bytes().cmp(other.bytes())
    }
}

impl PartialEq for Key {
    fn eq(&self, other: &Self) -> bool {
        self.bytes() == other.bytes()
    }
}

impl PartialOrd for Key {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl SortKey for Key {
    fn sort_bytes(&self) -> impl AsRef<[u8]> {
        self.bytes()
    }
}
