//! Queries to the store, as bytes.
//!
//! ```text
//! query      1 | key                                                     GET
//!            2 | revision u64, 0 now | key                               ENTRY
//!            3 | selection                                               LIST
//!            4 | after u64 | limit u32 | key                             HISTORY
//!            5 | previous u8 | position | limit u32 | bytes u32 | range  EVENTS
//!            6 | revision u64 | query                                    AT LEAST
//!            7 | after u64 | limit u32                                   LEASES
//!            8                                                           STATE
//! selection  flags u8 | revision u64, 0 now | limit u32 | bytes u32 | range
//!            flags: 1 keys only, 2 backwards, 4 count only
//! position   revision u64 | ordinal u32
//! ```
//!
//! Pure; see the [module above](super) for lengths and numbers.

use bytes::{BufMut, Bytes, BytesMut};

use super::range::KeyRange;
use super::{InvalidCommand, check_key};
use crate::codec::{Malformed, Reader};

/// The most entries or events in one answer, whatever the limit of the query.
pub const PAGE_LIMIT_MAX: u32 = 10_000;
/// An answer ends after this many bytes of keys and values, whatever the limit of the query. A single entry
/// may be larger.
pub const PAGE_BYTES_MAX: u32 = 1024 * 1024;

const GET: u8 = 1;
const ENTRY: u8 = 2;
const LIST: u8 = 3;
const HISTORY: u8 = 4;
const EVENTS: u8 = 5;
const AT_LEAST: u8 = 6;
const LEASES: u8 = 7;
const STATE: u8 = 8;

const KEYS_ONLY: u8 = 1;
const REVERSE: u8 = 2;
const COUNT_ONLY: u8 = 4;

/// A query; it changes nothing.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum Query {
    /// A query to a store that has reached at least this revision; any replica can answer it. If it waits, it
    /// is answered as soon as the replica has reached the revision.
    AtLeast {
        /// The revision.
        revision: u64,
        /// The query to answer then; not one of this kind, nor for events.
        query: Box<Self>,
    },
    /// What a key has, or had at a revision, with all its metadata.
    Entry {
        /// The key.
        key: Bytes,
        /// The revision; 0 for the present one.
        revision: u64,
    },
    /// Changes, in order. If the query waits, it is answered when there is one.
    Events(EventQuery),
    /// The value of a key.
    Get {
        /// The key.
        key: Bytes,
    },
    /// The changes of a key, as far back as history goes.
    History {
        /// The key.
        key: Bytes,
        /// Changes after this revision.
        after: u64,
        /// At most this many, the oldest first.
        limit: u32,
    },
    /// The leases there are.
    Leases {
        /// Only leases with a higher id than this.
        after: u64,
        /// At most this many.
        limit: u32,
    },
    /// A page of keys.
    List(Selection),
    /// The size of the store, and how far its history goes back.
    State,
}

/// Selects the keys of a page.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Selection {
    /// The keys to select from.
    pub range: KeyRange,
    /// The revision at which to read; 0 for the present one.
    pub revision: u64,
    /// At most this many keys, and never more than [`PAGE_LIMIT_MAX`].
    pub limit: u32,
    /// The page ends when keys and values exceed this many bytes, or [`PAGE_BYTES_MAX`]; it has at least one
    /// entry, if there is one.
    pub bytes_max: u32,
    /// Leaves out the values.
    pub keys_only: bool,
    /// Returns the last keys first.
    pub is_reverse: bool,
    /// Returns only how many keys there are; the limits do not apply then.
    pub count_only: bool,
}

/// Which events are asked for.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct EventQuery {
    /// Changes of these keys.
    pub range: KeyRange,
    /// From this position on.
    pub from: Position,
    /// At most this many, and never more than [`PAGE_LIMIT_MAX`].
    pub limit: u32,
    /// Limits the bytes as for a [`Selection`].
    pub bytes_max: u32,
    /// Includes what each key had before.
    pub wants_previous: bool,
}

/// A position in the sequence of all changes.
#[derive(Clone, Copy, Debug, Default, Eq, Ord, PartialEq, PartialOrd)]
pub struct Position {
    /// The revision of the change.
    pub revision: u64,
    /// The change's place among those of the same revision, in the order of their keys, from 0.
    pub ordinal: u32,
}

impl Selection {
    /// The first page of the range as it is now.
    pub fn of(range: KeyRange) -> Self {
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

    pub(super) fn write(&self, out: &mut BytesMut) {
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

    pub(super) fn read(input: &mut Bytes) -> Result<Self, InvalidCommand> {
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
            range: KeyRange::read(input)?,
        })
    }
}

impl Query {
    /// The bytes to ask with.
    ///
    /// # Errors
    ///
    /// [`InvalidCommand`]: a key is outside its limits, or a query is inside another that cannot be.
    pub fn encode(&self) -> Result<Bytes, InvalidCommand> {
        self.check()?;
        // Room for most, so that it need not grow.
        let mut out = BytesMut::with_capacity(64);
        self.write(&mut out);
        Ok(out.freeze())
    }

    /// Reads a query; keys are slices of `bytes`.
    ///
    /// # Errors
    ///
    /// [`InvalidCommand`] says what is wrong.
    pub fn decode(bytes: &Bytes) -> Result<Self, InvalidCommand> {
        let mut input = bytes.clone();
        let query = match input.u8()? {
            AT_LEAST => {
                let revision = input.u64()?;
                let inner = input;
                // Checked before it is decoded, so that queries cannot nest.
                if inner.first() == Some(&AT_LEAST) {
                    return Err(InvalidCommand::Unknown);
                }
                let query = Box::new(Self::decode(&inner)?);
                Self::AtLeast { revision, query }
            }
            ENTRY => Self::Entry { revision: input.u64()?, key: input },
            EVENTS => Self::Events(EventQuery::read(input)?),
            GET => Self::Get { key: input },
            HISTORY => Self::History { after: input.u64()?, limit: input.u32()?, key: input },
            LEASES => {
                let query = Self::Leases { after: input.u64()?, limit: input.u32()? };
                input.end()?;
                query
            }
            LIST => {
                let selection = Selection::read(&mut input)?;
                input.end()?;
                Self::List(selection)
            }
            STATE => {
                input.end()?;
                Self::State
            }
            _ => return Err(InvalidCommand::Unknown),
        };
        query.check()?;
        Ok(query)
    }

    fn check(&self) -> Result<(), InvalidCommand> {
        match self {
            Self::AtLeast { query, .. } => {
                let nests = matches!(**query, Self::AtLeast { .. } | Self::Events(_));
                if nests { Err(InvalidCommand::Unknown) } else { query.check() }
            }
            Self::Entry { key, .. } | Self::Get { key } | Self::History { key, .. } => {
                check_key(key)
            }
            Self::Events(events) => events.range.check(),
            Self::List(selection) => selection.range.check(),
            Self::Leases { .. } | Self::State => Ok(()),
        }
    }

    fn write(&self, out: &mut BytesMut) {
        match self {
            Self::AtLeast { revision, query } => {
                out.put_u8(AT_LEAST);
                out.put_u64_le(*revision);
                query.write(out);
            }
            Self::Entry { key, revision } => {
                out.put_u8(ENTRY);
                out.put_u64_le(*revision);
                out.put_slice(key);
            }
            Self::Events(events) => {
                out.put_u8(EVENTS);
                events.write(out);
            }
            Self::Get { key } => {
                out.put_u8(GET);
                out.put_slice(key);
            }
            Self::History { key, after, limit } => {
                out.put_u8(HISTORY);
                out.put_u64_le(*after);
                out.put_u32_le(*limit);
                out.put_slice(key);
            }
            Self::Leases { after, limit } => {
                out.put_u8(LEASES);
                out.put_u64_le(*after);
                out.put_u32_le(*limit);
            }
            Self::List(selection) => {
                out.put_u8(LIST);
                selection.write(out);
            }
            Self::State => out.put_u8(STATE),
        }
    }
}

impl EventQuery {
    fn write(&self, out: &mut BytesMut) {
        out.put_u8(u8::from(self.wants_previous));
        self.from.write(out);
        out.put_u32_le(self.limit);
        out.put_u32_le(self.bytes_max);
        self.range.write(out);
    }

    fn read(mut input: Bytes) -> Result<Self, InvalidCommand> {
        let wants_previous = match input.u8()? {
            0 => false,
            1 => true,
            _ => return Err(InvalidCommand::Unknown),
        };
        let query = Self {
            wants_previous,
            from: Position::read(&mut input)?,
            limit: input.u32()?,
            bytes_max: input.u32()?,
            range: KeyRange::read(&mut input)?,
        };
        input.end()?;
        Ok(query)
    }
}

impl Position {
    /// The first change after everything that happened at a revision.
    pub fn after(revision: u64) -> Self {
        Self { revision: revision.saturating_add(1), ordinal: 0 }
    }

    pub(super) fn write(self, out: &mut BytesMut) {
        out.put_u64_le(self.revision);
        out.put_u32_le(self.ordinal);
    }

    pub(super) fn read(input: &mut Bytes) -> Result<Self, Malformed> {
        Ok(Self { revision: input.u64()?, ordinal: input.u32()? })
    }
}
