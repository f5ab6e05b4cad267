//! Which kind of client wrote the value of a string. A Redis flush deletes only what Redis clients
//! wrote.
//!
//! The store keeps the writer in the two highest bits of a row's version number, so it takes no
//! memory, and whatever copies rows with their numbers copies it too. Only the queries of dumps and
//! mirrors return such a *marked* version.
//!
//! Pure.

use serde::{Deserialize, Serialize};

use crate::codec::Wire;

/// The bits of a marked version below the writer.
const VERSION_BITS: u32 = 62;

/// Who wrote a value.
#[derive(Clone, Copy, Debug, Default, Deserialize, Eq, PartialEq, Serialize, Wire)]
#[serde(rename_all = "lowercase")]
pub enum ValueWriter {
    /// It was stored below feature level 8, or is no string.
    #[default]
    #[wire(tag = 0)]
    Unknown = 0,
    /// Another client than a Redis client wrote some of it.
    #[wire(tag = 1)]
    Native = 1,
    /// Redis clients wrote all of it.
    #[wire(tag = 2)]
    Redis = 2,
}

impl ValueWriter {
    /// Adds the writer to a version number.
    #[inline]
    pub const fn mark(self, version: u64) -> u64 {
        version | (self as u64) << VERSION_BITS
    }

    /// Reverses [`mark`](Self::mark).
    #[inline]
    pub const fn split(marked_version: u64) -> (Self, u64) {
        let writer = match marked_version >> VERSION_BITS {
            1 => Self::Native,
            2 => Self::Redis,
            _ => Self::Unknown,
        };
        (writer, marked_version - writer.mark(0))
    }
}
