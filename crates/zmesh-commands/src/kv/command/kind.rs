//! The types of keys.
//!
//! Pure.

use std::fmt;

use bytes::Bytes;
use zmesh_base::internals;

use crate::codec::{Malformed, Wire};

/// The type of a key. Every type but [`String`](Self::String) is a collection, which is read and
/// changed through the Redis port.
#[derive(Clone, Copy, Debug, Default, Eq, Hash, PartialEq, Wire)]
#[non_exhaustive]
pub enum Kind {
    /// A plain value.
    #[default]
    #[wire(tag = 0)]
    String = 0,
    /// A map from fields to values.
    #[wire(tag = 1)]
    Hash = 1,
    /// A sequence of values.
    #[wire(tag = 2)]
    List = 2,
    /// A set of members.
    #[wire(tag = 3)]
    Set = 3,
    /// A set of members, ordered by score.
    #[wire(tag = 4)]
    SortedSet = 4,
    /// A Redis stream.
    #[wire(tag = 5)]
    Stream = 5,
}

#[internals]
impl Kind {
    /// The names, in the order of the types' numbers.
    pub const NAMES: [&str; 6] = ["string", "hash", "list", "set", "zset", "stream"];
    const ALL: [Self; 6] =
        [Self::String, Self::Hash, Self::List, Self::Set, Self::SortedSet, Self::Stream];

    /// The name that the Redis command `TYPE` returns.
    pub const fn name(self) -> &'static str {
        Self::NAMES[self as usize]
    }

    /// The type with this stored number.
    #[internal]
    pub(crate) fn from_number(number: u8) -> Result<Self, Malformed> {
        Self::ALL.get(usize::from(number)).copied().ok_or(Malformed)
    }

    /// The text that stands for a collection where a value is expected.
    #[internal]
    pub(crate) fn describe(self, length: u64) -> Bytes {
        format!("({self} of length {length})").into()
    }
}

impl fmt::Display for Kind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}
