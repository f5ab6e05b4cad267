//! The queries of the first release, for programs that drive the state machine themselves.
//!
//! Clients and replicas use the [table](crate::log::table), which has every query. Pure; decoding
//! never panics and copies nothing.

use bytes::{BufMut, Bytes, BytesMut};

use super::InvalidCommand;
use super::valid_name::{NamePrefix, ValidName};
use crate::codec::{Rest, Wire};

const READ: u8 = 1;
/// The suffix of a read that requests record headers.
const WITH_HEADERS: u8 = 1;

/// Maximum rows per page of topics or cursors.
pub const PAGE_ROWS_MAX: u16 = zmesh_base::limit::LOG_PAGE_ROWS;

/// A read-only query.
#[derive(Clone, Debug, Eq, PartialEq, Wire)]
#[wire(error = InvalidCommand, unknown = InvalidCommand::Unknown)]
pub enum Query {
    /// Gets the offset of a cursor.
    #[wire(tag = 5)]
    Cursor {
        /// The topic.
        #[wire(with = ValidName)]
        topic: Bytes,
        /// The cursor.
        #[wire(with = ValidName)]
        cursor: Bytes,
    },
    /// Lists a page of a topic's cursors, sorted by name.
    #[wire(tag = 6)]
    Cursors {
        /// The topic.
        #[wire(with = ValidName)]
        topic: Bytes,
        /// Start after this name; empty for the first page.
        #[wire(with = NamePrefix)]
        after: Bytes,
        /// The maximum number of rows.
        limit: u16,
    },
    /// Finds the next topic that is due for compaction.
    #[wire(tag = 9)]
    Dirty {
        /// Start after this name; empty to start with the first topic.
        #[wire(with = NamePrefix)]
        after: Bytes,
    },
    /// Finds the first record appended at or after a time.
    #[wire(tag = 2)]
    Find {
        /// The topic.
        #[wire(with = ValidName)]
        topic: Bytes,
        /// The time, in milliseconds since the Unix epoch.
        timestamp: u64,
    },
    /// A consumer group query.
    #[wire(tag = 7)]
    Group {
        /// The topic.
        #[wire(with = ValidName)]
        topic: Bytes,
        /// A [`GroupQuery`](crate::log::consumers::GroupQuery), which is not decoded here.
        #[wire(with = Rest)]
        query: Bytes,
    },
    /// Reads records starting at an offset. Sent as a waiting query (a long poll), it completes
    /// once such records exist.
    #[wire(tag = 1)]
    Read(Read),
    /// Finds the records to relocate so that the Raft log holds at most twice the retained bytes
    /// plus `slack`.
    #[wire(tag = 8)]
    Spare {
        /// The additional allowance, in bytes.
        slack: u64,
    },
    /// Reads the next records of a topic's sweep, the oldest-first pass that rewrites the topic at
    /// the end of the Raft log. Returns the body of a relocation command, with as many index points
    /// (small runs of records) as fit in one command.
    #[wire(tag = 10)]
    Sweep {
        /// The topic.
        #[wire(with = ValidName)]
        topic: Bytes,
        /// The topic's id.
        id: u64,
        /// Selects only index points that end at or before this offset. 0 selects all remaining
        /// points of the sweep in progress.
        until: u64,
    },
    /// Gets the options and state of a topic.
    #[wire(tag = 3)]
    Topic {
        /// The topic.
        #[wire(with = ValidName)]
        topic: Bytes,
    },
    /// Lists a page of topics, sorted by name.
    #[wire(tag = 4)]
    Topics {
        /// Only names with this prefix.
        #[wire(with = NamePrefix)]
        prefix: Bytes,
        /// Start after this name; empty for the first page.
        #[wire(with = NamePrefix)]
        after: Bytes,
        /// The maximum number of rows.
        limit: u16,
    },
}

/// The parameters of a read.
#[derive(Clone, Debug, Eq, PartialEq, Wire)]
#[wire(error = InvalidCommand)]
pub struct Read {
    /// The topic.
    #[wire(with = ValidName)]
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
        let name = <ValidName>::validate;
        let prefix = NamePrefix::validate;
        match self {
            Self::Cursor { topic, cursor } => name(topic).and_then(|()| name(cursor)),
            Self::Cursors { topic, after, .. } => name(topic).and_then(|()| prefix(after)),
            Self::Dirty { after } => prefix(after),
            Self::Find { topic, .. }
            | Self::Group { topic, .. }
            | Self::Read(Read { topic, .. })
            | Self::Sweep { topic, .. }
            | Self::Topic { topic } => name(topic),
            Self::Spare { .. } => Ok(()),
            Self::Topics { prefix: start, after, .. } => prefix(start).and_then(|()| prefix(after)),
        }?;
        Ok(self.to_bytes())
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
        Self::from_bytes(bytes.clone())
    }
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
