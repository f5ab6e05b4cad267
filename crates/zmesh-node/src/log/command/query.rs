//! Log queries and their encoding.
//!
//! ```text
//! query     1 | topic | id u64 | from u64 | bytes u32 | records u32    read
//!           ... | 1                                                    read with record headers
//!           2 | topic | timestamp ms u64                               offset by time
//!           3 | topic                                                  one topic
//!           4 | prefix | after | limit u16                             topics
//!           5 | topic | cursor                                         one cursor
//!           6 | topic | after | limit u16                              cursors
//!           7 | topic | consumer group query                           consumer group
//!           8 | slack u64                                              spare
//!           9 | after                                                  dirty
//!          10 | topic | id u64 | until u64                             sweep
//! topic, cursor   bytes u8 | name
//! prefix, after   bytes u8 | name or name prefix, possibly empty
//! ```
//!
//! Numbers are little endian. Pure; decoding never panics and copies nothing.

use bytes::{BufMut, Bytes, BytesMut};

use super::InvalidCommand;
use crate::codec::Reader;
use crate::log::name::{is_name, put_name, take_name, take_prefix};

const READ: u8 = 1;
/// Suffix of a read that requests record headers. Sent only if the agreed feature level supports
/// headers.
const WITH_HEADERS: u8 = 1;
const FIND: u8 = 2;
const TOPIC: u8 = 3;
const TOPICS: u8 = 4;
const CURSOR: u8 = 5;
const CURSORS: u8 = 6;
const GROUP: u8 = 7;
const SPARE: u8 = 8;
const DIRTY: u8 = 9;
const SWEEP: u8 = 10;

/// Maximum rows per page of topics or cursors.
pub const PAGE_ROWS_MAX: u16 = 1_000;

/// A read-only query.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum Query {
    /// Gets the offset of a cursor.
    Cursor {
        /// The topic.
        topic: Bytes,
        /// The cursor.
        cursor: Bytes,
    },
    /// Lists a page of a topic's cursors, sorted by name.
    Cursors {
        /// The topic.
        topic: Bytes,
        /// Start after this name; empty for the first page.
        after: Bytes,
        /// The maximum number of rows.
        limit: u16,
    },
    /// Finds the next topic that is due for compaction.
    Dirty {
        /// Start after this name; empty to start with the first topic.
        after: Bytes,
    },
    /// Finds the first record appended at or after a time.
    Find {
        /// The topic.
        topic: Bytes,
        /// The time, in milliseconds since the Unix epoch.
        timestamp: u64,
    },
    /// A consumer group query.
    Group {
        /// The topic.
        topic: Bytes,
        /// A [`GroupQuery`](crate::log::consumers::GroupQuery), which is not decoded here.
        query: Bytes,
    },
    /// Reads records starting at an offset. Sent as a waiting query (a long poll), it completes
    /// once such records exist.
    Read(Read),
    /// Finds the records to relocate so that the Raft log holds at most twice the retained bytes
    /// plus `slack`.
    Spare {
        /// The additional allowance, in bytes.
        slack: u64,
    },
    /// Reads the next records of a topic's sweep, the oldest-first pass that rewrites the topic at
    /// the end of the Raft log. Returns the body of a relocation command, with as many index points
    /// (small runs of records) as fit in one command.
    Sweep {
        /// The topic.
        topic: Bytes,
        /// The topic's id.
        id: u64,
        /// Selects only index points that end at or before this offset. 0 selects all remaining
        /// points of the sweep in progress.
        until: u64,
    },
    /// Gets the options and state of a topic.
    Topic {
        /// The topic.
        topic: Bytes,
    },
    /// Lists a page of topics, sorted by name.
    Topics {
        /// Only names with this prefix.
        prefix: Bytes,
        /// Start after this name; empty for the first page.
        after: Bytes,
        /// The maximum number of rows.
        limit: u16,
    },
}

/// The parameters of a read.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Read {
    /// The topic.
    pub topic: Bytes,
    /// The required topic [id](crate::log::TopicView::id), or 0 for any.
    pub id: u64,
    /// The first offset.
    pub from: u64,
    /// The byte limit. The first batch is returned regardless of its size.
    pub bytes_max: u32,
    /// The record limit. The first batch is returned regardless of its record count.
    pub records_max: u32,
}

impl Query {
    /// Encodes the query.
    ///
    /// # Errors
    ///
    /// [`InvalidCommand::Name`]: a name is invalid.
    pub fn encode(&self) -> Result<Bytes, InvalidCommand> {
        let mut out = BytesMut::new();
        match self {
            Self::Cursor { topic, cursor } => {
                begin(&mut out, CURSOR, topic)?;
                put_checked(&mut out, cursor)?;
            }
            Self::Cursors { topic, after, limit } => {
                begin(&mut out, CURSORS, topic)?;
                put_prefix(&mut out, after)?;
                out.put_u16_le(*limit);
            }
            Self::Dirty { after } => {
                out.put_u8(DIRTY);
                put_prefix(&mut out, after)?;
            }
            Self::Find { topic, timestamp } => {
                begin(&mut out, FIND, topic)?;
                out.put_u64_le(*timestamp);
            }
            Self::Group { topic, query } => {
                begin(&mut out, GROUP, topic)?;
                out.put_slice(query);
            }
            Self::Read(read) => {
                begin(&mut out, READ, &read.topic)?;
                out.put_u64_le(read.id);
                out.put_u64_le(read.from);
                out.put_u32_le(read.bytes_max);
                out.put_u32_le(read.records_max);
            }
            Self::Spare { slack } => {
                out.put_u8(SPARE);
                out.put_u64_le(*slack);
            }
            Self::Sweep { topic, id, until } => {
                begin(&mut out, SWEEP, topic)?;
                out.put_u64_le(*id);
                out.put_u64_le(*until);
            }
            Self::Topic { topic } => begin(&mut out, TOPIC, topic)?,
            Self::Topics { prefix, after, limit } => {
                out.put_u8(TOPICS);
                put_prefix(&mut out, prefix)?;
                put_prefix(&mut out, after)?;
                out.put_u16_le(*limit);
            }
        }
        Ok(out.freeze())
    }

    /// Like [`encode`](Self::encode), but for a read that requests record headers.
    #[doc(hidden)]
    pub fn encode_with_headers(&self) -> Result<Bytes, InvalidCommand> {
        let mut out = BytesMut::from(self.encode()?);
        out.put_u8(WITH_HEADERS);
        Ok(out.freeze())
    }

    /// Like [`decode`](Self::decode), but also returns whether record headers were requested.
    #[doc(hidden)]
    pub fn decode_with_headers(bytes: &Bytes) -> Result<(Self, bool), InvalidCommand> {
        match (Self::decode(bytes), &bytes[..]) {
            (Err(_), [READ, read @ .., WITH_HEADERS]) => {
                Ok((Self::decode(&bytes.slice(..=read.len()))?, true))
            }
            (query, _) => Ok((query?, false)),
        }
    }

    /// Decodes a query. Names are slices of `bytes`.
    ///
    /// # Errors
    ///
    /// [`InvalidCommand`]: the input is malformed.
    pub fn decode(bytes: &Bytes) -> Result<Self, InvalidCommand> {
        let mut input = bytes.clone();
        let kind = input.u8()?;
        let name = |input: &mut Bytes| take_name(input).ok_or(InvalidCommand::Name);
        let prefix = |input: &mut Bytes| take_prefix(input).ok_or(InvalidCommand::Name);
        let query = match kind {
            READ => {
                let topic = name(&mut input)?;
                let (id, from) = (input.u64()?, input.u64()?);
                let (bytes_max, records_max) = (input.u32()?, input.u32()?);
                Self::Read(Read { topic, id, from, bytes_max, records_max })
            }
            FIND => {
                let topic = name(&mut input)?;
                Self::Find { topic, timestamp: input.u64()? }
            }
            SPARE => Self::Spare { slack: input.u64()? },
            DIRTY => Self::Dirty { after: prefix(&mut input)? },
            SWEEP => {
                let topic = name(&mut input)?;
                let (id, until) = (input.u64()?, input.u64()?);
                Self::Sweep { topic, id, until }
            }
            TOPIC => Self::Topic { topic: name(&mut input)? },
            TOPICS => {
                let (prefix, after) = (prefix(&mut input)?, prefix(&mut input)?);
                Self::Topics { prefix, after, limit: take_u16(&mut input)? }
            }
            CURSOR => Self::Cursor { topic: name(&mut input)?, cursor: name(&mut input)? },
            CURSORS => {
                let (topic, after) = (name(&mut input)?, prefix(&mut input)?);
                Self::Cursors { topic, after, limit: take_u16(&mut input)? }
            }
            GROUP => return Ok(Self::Group { topic: name(&mut input)?, query: input }),
            _ => return Err(InvalidCommand::Unknown),
        };
        input.end()?;
        Ok(query)
    }
}

fn begin(out: &mut BytesMut, kind: u8, topic: &[u8]) -> Result<(), InvalidCommand> {
    out.put_u8(kind);
    put_checked(out, topic)
}

fn put_checked(out: &mut BytesMut, name: &[u8]) -> Result<(), InvalidCommand> {
    if !is_name(name) {
        return Err(InvalidCommand::Name);
    }
    put_name(out, name);
    Ok(())
}

fn put_prefix(out: &mut BytesMut, prefix: &[u8]) -> Result<(), InvalidCommand> {
    if prefix.is_empty() {
        put_name(out, prefix);
        return Ok(());
    }
    put_checked(out, prefix)
}

pub(crate) fn take_u16(input: &mut Bytes) -> Result<u16, InvalidCommand> {
    let (low, high) = (input.u8()?, input.u8()?);
    Ok(u16::from_le_bytes([low, high]))
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn some_name() -> impl Strategy<Value = Bytes> {
        "[a-z0-9._-]{1,12}".prop_map(|name| Bytes::from(name.into_bytes()))
    }

    fn some_prefix() -> impl Strategy<Value = Bytes> {
        "[a-z0-9._-]{0,12}".prop_map(|name| Bytes::from(name.into_bytes()))
    }

    fn some_query() -> impl Strategy<Value = Query> {
        prop_oneof![
            (some_name(), any::<(u64, u64, u32, u32)>()).prop_map(
                |(topic, (id, from, bytes_max, records_max))| {
                    Query::Read(Read { topic, id, from, bytes_max, records_max })
                }
            ),
            (some_name(), any::<u64>())
                .prop_map(|(topic, timestamp)| Query::Find { topic, timestamp }),
            some_name().prop_map(|topic| Query::Topic { topic }),
            any::<u64>().prop_map(|slack| Query::Spare { slack }),
            some_prefix().prop_map(|after| Query::Dirty { after }),
            (some_name(), any::<(u64, u64)>()).prop_map(|(topic, (id, until))| Query::Sweep {
                topic,
                id,
                until
            }),
            (some_prefix(), some_prefix(), any::<u16>())
                .prop_map(|(prefix, after, limit)| Query::Topics { prefix, after, limit }),
            (some_name(), some_name()).prop_map(|(topic, cursor)| Query::Cursor { topic, cursor }),
            (some_name(), some_prefix(), any::<u16>())
                .prop_map(|(topic, after, limit)| Query::Cursors { topic, after, limit }),
        ]
    }

    proptest! {
        /// A query decodes to what was encoded, and a truncated one is rejected.
        #[test]
        fn queries_round_trip(query in some_query()) {
            let bytes = query.encode().unwrap();
            prop_assert_eq!(Query::decode(&bytes), Ok(query.clone()));
            if let Query::Read(_) = query {
                let more = query.encode_with_headers().unwrap();
                prop_assert_eq!(Query::decode_with_headers(&more), Ok((query.clone(), true)));
                prop_assert!(Query::decode(&more).is_err());
            }
            prop_assert_eq!(Query::decode_with_headers(&bytes), Ok((query, false)));
            for cut in 0..bytes.len() {
                prop_assert!(Query::decode(&bytes.slice(..cut)).is_err(), "cut at {}", cut);
            }
        }

        /// Arbitrary client input is decoded or rejected without panicking.
        #[test]
        fn no_bytes_panic(bytes in prop::collection::vec(any::<u8>(), 0..60)) {
            drop(Query::decode(&Bytes::from(bytes)));
        }
    }
}
