//! The responses of the log.
//!
//! Pure; decoding never panics and copies nothing. The records of a batch are the bytes that were
//! proposed.

use bytes::{Bytes, BytesMut};

use super::InvalidCommand;
use super::refusal::Refusal;
use super::valid_name::ValidName;
use crate::codec::{Encoding, Padded, Plain, Reader, Repeated, Rest, Trailing, Wire};
use crate::log::batch::{Batch, Batches};
use crate::log::options::TopicOptions;

/// A response from the log state machine.
#[derive(Clone, Debug, Eq, PartialEq, Wire)]
#[wire(error = InvalidCommand)]
#[wire(ensure = |it: &Self| !matches!(it, Self::Appended { first, next, .. } if first >= next))]
pub enum Answer {
    /// Records were appended.
    #[wire(tag = 1)]
    Appended {
        /// The topic's id.
        id: u64,
        /// The offset of the first record.
        first: u64,
        /// The offset after the last record.
        next: u64,
    },
    /// The offset of a cursor, or `None` if it does not exist.
    #[wire(tag = 6)]
    Cursor(#[wire(with = Padded)] Option<u64>),
    /// A page of cursors, sorted by name.
    #[wire(tag = 7, order(more, cursors))]
    Cursors {
        /// Cursor names and offsets.
        #[wire(with = NamedRows)]
        cursors: Vec<(Bytes, u64)>,
        /// Whether more cursors follow.
        more: bool,
    },
    /// A topic that is due for compaction, if any.
    #[wire(tag = 10)]
    Dirty(#[wire(with = Trailing)] Option<Dirty>),
    /// The command was applied.
    #[wire(tag = 0)]
    Done,
    /// An encoded [`GroupResponse`](crate::log::consumers::GroupResponse), which is not decoded
    /// here.
    #[wire(tag = 8)]
    Group(#[wire(with = Rest)] Bytes),
    /// The offset found by a search, or the oldest retained offset after a trim.
    #[wire(tag = 3)]
    Offset(u64),
    /// Records of a topic.
    #[wire(tag = 2)]
    Records(Page),
    /// The command or query was rejected and had no effect.
    #[wire(tag = 255)]
    Refused(Refusal),
    /// The records to relocate, as the body of a [`Command::Carry`](crate::log::Command::Carry).
    /// Empty if no relocation is needed.
    #[wire(tag = 9)]
    Spare(#[wire(with = Rest)] Bytes),
    /// A topic.
    #[wire(tag = 4)]
    Topic(TopicView),
    /// A page of topics, sorted by name.
    #[wire(tag = 5, order(more, topics))]
    Topics {
        /// Topic names and states.
        #[wire(with = NamedRows)]
        topics: Vec<(Bytes, TopicView)>,
        /// Whether more topics follow.
        more: bool,
    },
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

/// The bytes are not a valid response.
#[derive(Clone, Copy, Debug, Eq, PartialEq, thiserror::Error)]
#[error("malformed log response")]
pub struct InvalidAnswer;

impl Answer {
    /// Encodes the response.
    pub fn encode(&self) -> Bytes {
        self.to_bytes()
    }

    /// Decodes a response. Names and records are slices of `bytes`.
    ///
    /// # Errors
    ///
    /// [`InvalidAnswer`]: the input is malformed.
    pub fn decode(bytes: &Bytes) -> Result<Self, InvalidAnswer> {
        Self::from_bytes(bytes.clone()).map_err(|_| InvalidAnswer)
    }
}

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
    use super::*;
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

    fn some_answer() -> impl Strategy<Value = Answer> {
        let name = || "[a-z]{1,9}".prop_map(|name| Bytes::from(name.into_bytes()));
        let refusal = (1_u8..20, any::<u64>()).prop_map(|(number, detail)| {
            // Variants without a detail field discard the value.
            let refusal = Refusal::from_parts(number, detail).unwrap();
            Answer::Refused(refusal)
        });
        prop_oneof![
            Just(Answer::Done),
            any::<(u64, u32, u16)>().prop_map(|(id, first, count)| Answer::Appended {
                id,
                first: u64::from(first),
                next: u64::from(first) + u64::from(count) + 1,
            }),
            some_page().prop_map(Answer::Records),
            any::<u64>().prop_map(Answer::Offset),
            (name(), any::<(u64, u64, u64, u64)>()).prop_map(
                |(topic, (id, from, until, tombstones))| {
                    Answer::Dirty(Some(Dirty { topic, id, from, until, tombstones }))
                }
            ),
            some_view().prop_map(Answer::Topic),
            (prop::collection::vec((name(), some_view()), 0..4), any::<bool>())
                .prop_map(|(topics, more)| Answer::Topics { topics, more }),
            any::<Option<u64>>().prop_map(Answer::Cursor),
            (prop::collection::vec((name(), any::<u64>()), 0..4), any::<bool>())
                .prop_map(|(cursors, more)| Answer::Cursors { cursors, more }),
            refusal,
        ]
    }

    proptest! {
        /// A response decodes to what was encoded, and a truncated one is rejected.
        #[test]
        fn answers_round_trip(answer in some_answer(), cut in any::<prop::sample::Index>()) {
            let bytes = answer.encode();
            prop_assert_eq!(Answer::decode(&bytes), Ok(answer.clone()));
            // Rows have no count prefix, so a page cut between two rows is still valid.
            let cut = bytes.slice(..cut.index(bytes.len()));
            if let Ok(less) = Answer::decode(&cut) {
                prop_assert_eq!(less.encode(), cut);
                let rows = matches!(
                    answer,
                    Answer::Topics { .. }
                        | Answer::Cursors { .. }
                        | Answer::Dirty(_)
                        | Answer::Records(_)
                );
                prop_assert!(rows, "{:?} was cut to {:?}", answer, less);
            }
        }

        /// Arbitrary peer input is decoded or rejected without panicking.
        #[test]
        fn no_bytes_panic(kind in 0_u8..11, bytes in prop::collection::vec(any::<u8>(), 0..90)) {
            let mut all = vec![kind];
            all.extend(bytes);
            drop(Answer::decode(&Bytes::from(all)));
        }
    }

    /// Accepting a page with an undeclared gap would make a reader skip records.
    #[test]
    fn page_with_undeclared_gap_is_rejected() {
        let batch = |base| Batch { base, timestamp: 0, count: 2, records: Bytes::new() };
        let page = |gaps, batches, next| {
            let page = Page { id: 1, first: 0, next, gaps, batches };
            Answer::decode(&Answer::Records(page).encode())
        };
        assert!(page(false, vec![batch(3), batch(5)], 7).is_ok());
        assert_eq!(page(false, vec![batch(3), batch(6)], 8), Err(InvalidAnswer));
        assert_eq!(page(false, vec![batch(3), batch(4)], 8), Err(InvalidAnswer));
        assert!(page(true, vec![batch(3), batch(6)], 8).is_ok());
        assert_eq!(page(true, vec![batch(3), batch(4)], 8), Err(InvalidAnswer));
        assert_eq!(page(false, vec![batch(3)], 4), Err(InvalidAnswer), "beyond the high watermark");
        assert_eq!(page(false, vec![batch(u64::MAX)], u64::MAX), Err(InvalidAnswer));
    }
}
