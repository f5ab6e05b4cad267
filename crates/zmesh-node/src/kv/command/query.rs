//! Store queries and their encoding.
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
//! Pure. See the [parent module](super) for the encoding of lengths and numbers.

use bytes::{BufMut, Bytes, BytesMut};

use super::range::KeyRange;
use super::{InvalidCommand, check_key};
use crate::codec::{Malformed, Reader};

/// Maximum entries or events per response, regardless of the requested limit.
pub const PAGE_LIMIT_MAX: u32 = 10_000;
/// Maximum bytes of keys and values per response, regardless of the requested limit. A single entry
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

/// A read-only query.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum Query {
    /// Runs a query on any replica that has reached this revision. Sent as a waiting query (a long
    /// poll), it completes once the replica catches up.
    AtLeast {
        /// The minimum revision.
        revision: u64,
        /// The inner query, which must not be `AtLeast` or `Events`.
        query: Box<Self>,
    },
    /// Gets a key's value and metadata at the current or an earlier revision.
    Entry {
        /// The key.
        key: Bytes,
        /// The revision, or 0 for the current one.
        revision: u64,
    },
    /// Gets changes in order. Sent as a waiting query (a long poll), it completes once a matching
    /// change exists.
    Events(EventQuery),
    /// Gets a key's value.
    Get {
        /// The key.
        key: Bytes,
    },
    /// Gets a key's changes, as far back as the history is retained.
    History {
        /// The key.
        key: Bytes,
        /// Only changes after this revision.
        after: u64,
        /// The maximum number of changes, oldest first.
        limit: u32,
    },
    /// Lists leases.
    Leases {
        /// Only leases with a higher id than this.
        after: u64,
        /// The maximum number of leases.
        limit: u32,
    },
    /// Lists a page of keys.
    List(Selection),
    /// Gets the store's size and oldest retained revision.
    State,
}

/// Selects the keys of a page.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Selection {
    /// The keys to select from.
    pub range: KeyRange,
    /// The revision at which to read, or 0 for the current one.
    pub revision: u64,
    /// The maximum number of keys, capped at [`PAGE_LIMIT_MAX`].
    pub limit: u32,
    /// The maximum bytes of keys and values, capped at [`PAGE_BYTES_MAX`]. The first entry is
    /// returned regardless of its size.
    pub bytes_max: u32,
    /// Omits the values.
    pub keys_only: bool,
    /// Returns keys in descending order.
    pub is_reverse: bool,
    /// Returns only the number of keys, ignoring the limits above.
    pub count_only: bool,
}

/// The parameters of an events query.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct EventQuery {
    /// The keys to match.
    pub range: KeyRange,
    /// The position to start at.
    pub from: Position,
    /// The maximum number of events, capped at [`PAGE_LIMIT_MAX`].
    pub limit: u32,
    /// The maximum bytes of keys and values, applied like [`Selection::bytes_max`].
    pub bytes_max: u32,
    /// Includes each key's previous entry.
    pub wants_previous: bool,
}

/// A position in the sequence of all changes.
#[derive(Clone, Copy, Debug, Default, Eq, Ord, PartialEq, PartialOrd)]
pub struct Position {
    /// The revision of the change.
    pub revision: u64,
    /// The zero-based index among the changes of that revision, in key order.
    pub ordinal: u32,
}

impl Selection {
    /// Selects the first page of `range` at the current revision.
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
    /// Encodes the query.
    ///
    /// # Errors
    ///
    /// [`InvalidCommand`]: a key exceeds its limits, or `AtLeast` wraps an unsupported query.
    pub fn encode(&self) -> Result<Bytes, InvalidCommand> {
        self.check()?;
        // Large enough for most queries without reallocating.
        let mut out = BytesMut::with_capacity(64);
        self.write(&mut out);
        Ok(out.freeze())
    }

    /// Decodes a query. Keys are slices of `bytes`.
    ///
    /// # Errors
    ///
    /// [`InvalidCommand`]: the input is malformed or exceeds a limit.
    pub fn decode(bytes: &Bytes) -> Result<Self, InvalidCommand> {
        let mut input = bytes.clone();
        let query = match input.u8()? {
            AT_LEAST => {
                let revision = input.u64()?;
                let inner = input;
                // Check before decoding, to prevent unbounded recursion.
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
    pub(super) fn write(&self, out: &mut BytesMut) {
        out.put_u8(u8::from(self.wants_previous));
        self.from.write(out);
        out.put_u32_le(self.limit);
        out.put_u32_le(self.bytes_max);
        self.range.write(out);
    }

    pub(super) fn read(mut input: Bytes) -> Result<Self, InvalidCommand> {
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
    /// The first position after all changes of `revision`.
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
