//! The responses of the log's [table](crate::log::table).
//!
//! Pure; decoding never panics and copies nothing. The records of a batch are the bytes that were
//! proposed.

use bytes::{Bytes, BytesMut};

use super::InvalidCommand;
use super::valid_name::ValidName;
use crate::codec::{Encoding, Plain, Reader, Repeated, Wire};
use crate::log::batch::{Batch, Batches};
use crate::log::options::TopicOptions;

/// The response to a step of a compaction round.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Wire)]
pub enum CompactionReply {
    /// The round has begun.
    #[wire(tag = 3)]
    Begun {
        /// The offset at which it ends.
        until: u64,
    },
    /// Records were replaced with their survivors.
    #[wire(tag = 0)]
    Replaced,
}

/// The response to an action of a mirror.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Wire)]
#[wire(error = InvalidCommand)]
pub enum MirrorReply {
    /// An offset or a count, depending on the action.
    #[wire(tag = 3)]
    Number(u64),
    /// The topic that has become a mirror, or was restored.
    #[wire(tag = 4)]
    Topic(TopicView),
}

/// The offset ranges for a compaction round.
#[derive(Clone, Debug, Eq, PartialEq, Wire)]
#[wire(error = InvalidCommand)]
pub struct Dirty {
    /// The topic.
    #[wire(with = ValidName)]
    pub topic: Bytes,
    /// The topic's id.
    pub id: u64,
    /// The records below this offset are already compacted: they contain no duplicate keys.
    pub from: u64,
    /// The exclusive upper bound of the offsets that may be compacted.
    pub until: u64,
    /// Tombstones below this offset may be dropped.
    pub tombstones: u64,
}

/// Records of a topic, in order, and without gaps unless `gaps` is set.
#[derive(Clone, Debug, Eq, PartialEq, Wire)]
#[wire(ensure = Self::is_consistent)]
pub struct Page {
    /// The topic's id.
    pub id: u64,
    /// The oldest retained offset.
    pub first: u64,
    /// The offset of the next record, according to the responding replica's applied state.
    pub next: u64,
    /// Whether compaction may have removed records that a later record with the same key
    /// superseded.
    pub gaps: bool,
    /// The records. The first batch may begin before the requested offset.
    #[wire(with = Batches)]
    pub batches: Vec<Batch>,
}

/// The options and current state of a topic.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Wire, serde::Serialize)]
#[wire(error = InvalidCommand, ensure = |view: &Self| view.first <= view.next)]
pub struct TopicView {
    /// The Raft log index of the entry that created the topic. It distinguishes the topic from a
    /// deleted one of the same name.
    pub id: u64,
    /// The topic options.
    pub options: TopicOptions,
    /// The oldest retained offset.
    pub first: u64,
    /// The offset that the next record will have.
    pub next: u64,
    /// Bytes of retained records, rounded to whole index intervals (a few KiB, or one larger
    /// batch).
    pub bytes: u64,
    /// The highest producer timestamp so far, in milliseconds since the Unix epoch, or 0 if nothing
    /// was appended.
    pub timestamp: u64,
    /// The number of cursors.
    pub cursors: u32,
}

/// Where records were appended.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Wire)]
#[wire(tag = 1, ensure = |it: &Self| it.first < it.next)]
pub struct AppendedRange {
    /// The topic's id.
    pub id: u64,
    /// The offset of the first record.
    pub first: u64,
    /// The offset after the last record.
    pub next: u64,
}

/// A page of topics or cursors.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct NamedPage<T> {
    /// Whether more rows follow.
    pub more: bool,
    /// Sorted by name.
    pub rows: Vec<(Bytes, T)>,
}

impl<T: Wire> Wire for NamedPage<T>
where
    InvalidCommand: From<T::Error>,
{
    type Error = InvalidCommand;

    fn size(&self) -> usize {
        1 + NamedRows::size(&self.rows)
    }

    fn write(&self, out: &mut BytesMut) {
        self.more.write(out);
        NamedRows::write(&self.rows, out);
    }

    fn read(input: &mut Bytes) -> Result<Self, InvalidCommand> {
        let more = input.flag().map_err(|_| InvalidCommand::Damaged)?;
        Ok(Self { more, rows: NamedRows::read(input)? })
    }
}

type NamedRows = Repeated<(ValidName, Plain)>;

impl Page {
    /// Whether the records exist, and have no gap that the page does not declare.
    fn is_consistent(&self) -> bool {
        let follows = |pair: &[Batch]| pair[0].end() == Some(pair[1].base);
        self.batches.last().and_then(Batch::end).is_none_or(|end| end <= self.next)
            && (self.gaps || self.batches.windows(2).all(follows))
    }
}

#[cfg(test)]
mod tests {
    use std::fmt::Debug;

    use super::*;
    use crate::codec::Row;
    use crate::log::table::{
        AsRefusal, GetCursor, GetTopic, ListCursors, ListTopics, NextDirty, ReadRecords, TrimTopic,
        response_to,
    };
    use crate::log::{Append, Refusal};
    use proptest::prelude::*;

    fn some_view() -> impl Strategy<Value = TopicView> {
        any::<(u64, u32, u32, u64, u64, u32)>().prop_map(
            |(id, first, more, bytes, timestamp, cursors)| TopicView {
                id,
                options: TopicOptions::default(),
                first: u64::from(first),
                next: u64::from(first) + u64::from(more),
                bytes,
                timestamp,
                cursors,
            },
        )
    }

    fn some_page() -> impl Strategy<Value = Page> {
        let batch = (any::<u64>(), 1_u32..5, prop::collection::vec(any::<u8>(), 0..20));
        (any::<u32>(), prop::collection::vec(batch, 0..5)).prop_map(|(base, batches)| {
            let mut base = u64::from(base);
            let batch = |(timestamp, count, records): (u64, u32, Vec<u8>)| {
                let batch = Batch { base, timestamp, count, records: records.into() };
                base += u64::from(count);
                batch
            };
            let batches: Vec<_> = batches.into_iter().map(batch).collect();
            Page { id: 7, first: 0, next: base, gaps: false, batches }
        })
    }

    fn some_name() -> impl Strategy<Value = Bytes> {
        "[a-z]{1,9}".prop_map(Bytes::from)
    }

    /// Checks that a response decodes to what was encoded. Returns whether each truncation of it is
    /// rejected. One that is accepted must be a whole, shorter response.
    fn round_trips<R: Row<Response: Debug + PartialEq>>(response: R::Response) -> bool {
        let bytes = R::Reply::encode(&response);
        assert_eq!(response_to::<R>(&bytes), Some(Ok(response)));
        let mut rejects_cuts = true;
        for cut in (0..bytes.len()).map(|end| bytes.slice(..end)) {
            if let Some(shorter) = R::response(&cut) {
                assert_eq!(R::Reply::encode(&shorter), cut);
                rejects_cuts = false;
            }
        }
        rejects_cuts
    }

    proptest! {
        #[test]
        fn fixed_responses_round_trip_and_reject_truncation(
            (id, first, count) in any::<(u64, u32, u16)>(),
            view in some_view(),
            cursor in any::<Option<u64>>(),
        ) {
            let first = u64::from(first);
            let next = first + u64::from(count) + 1;
            assert!(round_trips::<Append>(AppendedRange { id, first, next }));
            assert!(round_trips::<TrimTopic>(first));
            assert!(round_trips::<GetTopic>(view));
            assert!(round_trips::<GetCursor>(cursor));
        }

        /// Lists have no count prefix, so one that is cut between two items is still valid.
        #[test]
        fn lists_round_trip(
            page in some_page(),
            topics in prop::collection::vec((some_name(), some_view()), 0..4),
            cursors in prop::collection::vec((some_name(), any::<u64>()), 0..4),
            more in any::<bool>(),
            topic in some_name(),
            (id, from, until, tombstones) in any::<(u64, u64, u64, u64)>(),
        ) {
            round_trips::<ReadRecords>(page);
            round_trips::<ListTopics>(NamedPage { more, rows: topics });
            round_trips::<ListCursors>(NamedPage { more, rows: cursors });
            round_trips::<NextDirty>(Some(Dirty { topic, id, from, until, tombstones }));
        }

        #[test]
        fn refusals_round_trip(number in 1_u8..20, detail in any::<u64>()) {
            // Variants without a detail field discard the value.
            let refusal = Refusal::from_parts(number, detail).unwrap();
            let bytes = AsRefusal::encode(&refusal);
            prop_assert_eq!(response_to::<GetTopic>(&bytes), Some(Err(refusal)));
            prop_assert_eq!(response_to::<GetTopic>(&bytes.slice(..bytes.len() - 1)), None);
        }

        /// Arbitrary peer input is decoded or rejected without panicking.
        #[test]
        fn no_bytes_panic(tag in 0_u8..11, rest in prop::collection::vec(any::<u8>(), 0..90)) {
            let bytes = Bytes::from([&[tag], &rest[..]].concat());
            _ = Append::response(&bytes);
            _ = GetCursor::response(&bytes);
            _ = GetTopic::response(&bytes);
            _ = ListCursors::response(&bytes);
            _ = ListTopics::response(&bytes);
            _ = NextDirty::response(&bytes);
            _ = ReadRecords::response(&bytes);
        }
    }

    /// Accepting a page with an undeclared gap would make a reader skip records.
    #[test]
    fn page_with_undeclared_gap_is_rejected() {
        let batch = |base| Batch { base, timestamp: 0, count: 2, records: Bytes::new() };
        let page = |gaps, batches, next| {
            let page = Page { id: 1, first: 0, next, gaps, batches };
            ReadRecords::response(&<ReadRecords as Row>::Reply::encode(&page))
        };
        assert!(page(false, vec![batch(3), batch(5)], 7).is_some());
        assert_eq!(page(false, vec![batch(3), batch(6)], 8), None);
        assert_eq!(page(false, vec![batch(3), batch(4)], 8), None);
        assert!(page(true, vec![batch(3), batch(6)], 8).is_some());
        assert_eq!(page(true, vec![batch(3), batch(4)], 8), None);
        assert_eq!(page(false, vec![batch(3)], 4), None, "beyond the high watermark");
        assert_eq!(page(false, vec![batch(u64::MAX)], u64::MAX), None);
    }
}
