//! The types of keys.
//!
//! Pure.

use std::fmt;

use bytes::Bytes;

use crate::codec::Malformed;

/// The type of a key. Every type but [`String`](Self::String) is a collection, which is read and
/// changed through the Redis port.
#[derive(Clone, Copy, Debug, Default, Eq, Hash, PartialEq)]
#[non_exhaustive]
pub enum Kind {
    /// A plain value.
    #[default]
    String = 0,
    /// A map from fields to values.
    Hash = 1,
    /// A sequence of values.
    List = 2,
    /// A set of members.
    Set = 3,
    /// A set of members, ordered by score.
    SortedSet = 4,
    /// A Redis stream.
    Stream = 5,
}

impl Kind {
    /// The names, in the order of the types' numbers.
    #[doc(hidden)]
    pub const NAMES: [&str; 6] = ["string", "hash", "list", "set", "zset", "stream"];
    const ALL: [Self; 6] =
        [Self::String, Self::Hash, Self::List, Self::Set, Self::SortedSet, Self::Stream];

    /// The name that the Redis command `TYPE` returns.
    pub const fn name(self) -> &'static str {
        Self::NAMES[self as usize]
    }

    /// The type with this stored number.
    #[doc(hidden)]
    pub fn from_number(number: u8) -> Result<Self, Malformed> {
        Self::ALL.get(usize::from(number)).copied().ok_or(Malformed)
    }

    /// The text that stands for a collection where a value is expected.
    #[doc(hidden)]
    pub fn describe(self, length: u64) -> Bytes {
        format!("({self} of length {length})").into()
    }
}

impl fmt::Display for Kind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}
