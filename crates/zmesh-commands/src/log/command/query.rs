//! What the queries of the log's [table](crate::log::table) consist of.
//!
//! Pure; decoding never panics and copies nothing.

use bytes::Bytes;

use super::InvalidCommand;
use super::valid_name::ValidName;
use crate::codec::Wire;

/// Maximum rows per page of topics or cursors.
pub const PAGE_ROWS_MAX: u16 = zmesh_base::limit::LOG_PAGE_ROWS;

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

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::log::NamePrefix;
    use crate::log::table::{
        FindOffset, GetCursor, GetTopic, ListCursors, ListTopics, LogQuery, NextDirty,
        NextRelocation, NextSweep, ReadRecords,
    };

    fn some_name() -> impl Strategy<Value = ValidName> {
        "[a-z0-9._-]{1,12}".prop_map(|name| Bytes::from(name).try_into().unwrap())
    }

    fn some_prefix() -> impl Strategy<Value = NamePrefix> {
        "[a-z0-9._-]{0,12}".prop_map(|name| Bytes::from(name).try_into().unwrap())
    }

    fn some_read() -> impl Strategy<Value = Read> {
        (some_name(), any::<(u64, u64, u32, u32)>()).prop_map(
            |(topic, (id, from, bytes_max, records_max))| Read {
                topic: Bytes::clone(&topic),
                id,
                from,
                bytes_max,
                records_max,
            },
        )
    }

    fn some_query() -> impl Strategy<Value = LogQuery> {
        prop_oneof![
            some_read().prop_map(|read| LogQuery::ReadRecords(ReadRecords { read, headers: None })),
            (some_name(), any::<u64>()).prop_map(|(topic, timestamp)| LogQuery::FindOffset(
                FindOffset { topic, timestamp }
            )),
            some_name().prop_map(|topic| LogQuery::GetTopic(GetTopic { topic })),
            any::<u64>().prop_map(|slack| LogQuery::NextRelocation(NextRelocation { slack })),
            some_prefix().prop_map(|after| LogQuery::NextDirty(NextDirty { after })),
            (some_name(), any::<(u64, u64)>()).prop_map(
                |(topic, (id, until))| LogQuery::NextSweep(NextSweep { topic, id, until })
            ),
            (some_prefix(), some_prefix(), any::<u16>()).prop_map(|(prefix, after, limit)| {
                LogQuery::ListTopics(ListTopics { prefix, after, limit })
            }),
            (some_name(), some_name())
                .prop_map(|(topic, cursor)| LogQuery::GetCursor(GetCursor { topic, cursor })),
            (some_name(), some_prefix(), any::<u16>()).prop_map(|(topic, after, limit)| {
                LogQuery::ListCursors(ListCursors { topic, after, limit })
            }),
        ]
    }

    proptest! {
        /// A query decodes to what was encoded, and a truncated one is rejected.
        #[test]
        fn queries_round_trip(query in some_query()) {
            let bytes = query.request().unwrap();
            prop_assert_eq!(LogQuery::parse(&bytes), Ok(query));
            for cut in 0..bytes.len() {
                prop_assert!(LogQuery::parse(&bytes.slice(..cut)).is_err(), "cut at {}", cut);
            }
        }

        #[test]
        fn read_with_headers_round_trips(read in some_read()) {
            let query = LogQuery::ReadRecords(ReadRecords { read, headers: Some(()) });
            prop_assert_eq!(LogQuery::parse(&query.request().unwrap()), Ok(query));
        }

        /// Arbitrary client input is decoded or rejected without panicking.
        #[test]
        fn no_bytes_panic(bytes in prop::collection::vec(any::<u8>(), 0..60)) {
            drop(LogQuery::parse(&Bytes::from(bytes)));
        }
    }
}
