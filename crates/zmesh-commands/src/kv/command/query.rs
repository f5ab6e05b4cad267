//! The parameters of the queries that list keys and changes.
//!
//! Pure.

use bytes::{BufMut, Bytes, BytesMut};

use super::InvalidCommand;
use super::encodings::{CheckedOnRead, Flag};
use super::range::KeyRange;
use crate::codec::{Encoding, Reader, Wire};

/// Maximum entries or events per response, regardless of the requested limit.
pub const PAGE_LIMIT_MAX: u32 = zmesh_base::limit::PAGE_ITEMS;
/// Maximum bytes of keys and values per response, regardless of the requested limit. A single entry
/// may be larger.
pub const PAGE_BYTES_MAX: u32 = zmesh_base::limit::PAGE_BYTES;

const KEYS_ONLY: u8 = 1;
const REVERSE: u8 = 2;
const COUNT_ONLY: u8 = 4;

/// Selects keys.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Selection {
    /// The keys to select from.
    pub range: KeyRange,
    /// The revision at which to read, or 0 for the current one.
    pub revision: u64,
    /// The maximum number of keys. One response has at most [`PAGE_LIMIT_MAX`].
    pub limit: u32,
    /// The maximum bytes of keys and values. One response has at most [`PAGE_BYTES_MAX`], or one
    /// entry of any size. Any value but `u32::MAX` [asks for one page](Self::is_page).
    pub bytes_max: u32,
    /// Omits the values.
    pub keys_only: bool,
    /// Returns keys in descending order.
    pub is_reverse: bool,
    /// Returns only the number of keys, ignoring the limits above.
    pub count_only: bool,
}

/// The parameters of an events query.
#[derive(Clone, Debug, Eq, PartialEq, Wire)]
#[wire(error = InvalidCommand, order(wants_previous, from, limit, bytes_max, range))]
pub struct EventQuery {
    /// The keys to match.
    #[wire(with = CheckedOnRead)]
    pub range: KeyRange,
    /// The position to start at.
    pub from: Position,
    /// The maximum number of events, capped at [`PAGE_LIMIT_MAX`].
    pub limit: u32,
    /// The maximum bytes of keys and values, applied like [`Selection::bytes_max`].
    pub bytes_max: u32,
    /// Includes each key's previous entry.
    #[wire(with = Flag)]
    pub wants_previous: bool,
}

/// A position in the sequence of all changes.
#[derive(Clone, Copy, Debug, Default, Eq, Ord, PartialEq, PartialOrd, Wire)]
pub struct Position {
    /// The revision of the change.
    pub revision: u64,
    /// The zero-based index among the changes of that revision, in key order.
    pub ordinal: u32,
}

impl Selection {
    /// Selects all keys of `range` at the current revision.
    pub fn of(range: KeyRange) -> Self {
        Self { limit: u32::MAX, bytes_max: u32::MAX, ..Self::first_page(range) }
    }

    /// Selects the first page of `range` at the current revision.
    pub fn first_page(range: KeyRange) -> Self {
        Self {
            range,
            revision: 0,
            limit: PAGE_LIMIT_MAX,
            bytes_max: PAGE_BYTES_MAX,
            keys_only: false,
            is_reverse: false,
            count_only: false,
        }
    }

    /// Whether it asks for one page, which may end before [`limit`](Self::limit).
    pub fn is_page(&self) -> bool {
        self.bytes_max != u32::MAX
    }
}

impl Wire for Selection {
    type Error = InvalidCommand;

    fn size(&self) -> usize {
        17 + self.range.size()
    }

    fn write(&self, out: &mut BytesMut) {
        let flag = |is_set: bool, flag: u8| if is_set { flag } else { 0 };
        out.put_u8(
            flag(self.keys_only, KEYS_ONLY)
                | flag(self.is_reverse, REVERSE)
                | flag(self.count_only, COUNT_ONLY),
        );
        out.put_u64_le(self.revision);
        out.put_u32_le(self.limit);
        out.put_u32_le(self.bytes_max);
        self.range.write(out);
    }

    fn read(input: &mut Bytes) -> Result<Self, InvalidCommand> {
        let flags = input.u8()?;
        if flags & !(KEYS_ONLY | REVERSE | COUNT_ONLY) != 0 {
            return Err(InvalidCommand::Unknown);
        }
        Ok(Self {
            keys_only: flags & KEYS_ONLY != 0,
            is_reverse: flags & REVERSE != 0,
            count_only: flags & COUNT_ONLY != 0,
            revision: input.u64()?,
            limit: input.u32()?,
            bytes_max: input.u32()?,
            range: CheckedOnRead::read(input)?,
        })
    }
}

impl Position {
    /// The first position after all changes of `revision`.
    pub fn after(revision: u64) -> Self {
        Self { revision: revision.saturating_add(1), ordinal: 0 }
    }
}
