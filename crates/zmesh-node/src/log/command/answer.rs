//! Log responses and their encoding.
//!
//! ```text
//! answer    0                                                          done
//!           1 | id u64 | first u64 | next u64                          appended
//!           2 | id u64 | first u64 | next u64 | gaps u8 | batch...     records
//!           3 | offset u64                                             offset
//!           4 | view                                                   topic
//!           5 | more u8 | (topic | view)...                            topics
//!           6 | present u8 | offset u64                                cursor
//!           7 | more u8 | (cursor | offset u64)...                     cursors
//!           8 | consumer group response                                consumer group
//!           9 | carry, or nothing                                      spare
//!          10 | nothing, or topic | id u64 | from u64 | until u64 | tombstones u64   dirty
//!         255 | number u8 | detail u64                                 refused
//!         255 | 19 | is u64 | was u64                                  refused: topic recreated
//! batch     base u64 | timestamp ms u64 | count u32 | bytes u32 | record...
//! view      id u64 | options | first u64 | next u64 | bytes u64 | timestamp ms u64 | cursors u32
//! topic, cursor   bytes u8 | name
//! ```
//!
//! Numbers are little endian; `more`, `present` and `gaps` are 0 or 1. Pure; decoding never panics
//! and copies nothing. The records of a batch are the bytes that were proposed.

use bytes::{BufMut, Bytes, BytesMut};

use super::InvalidCommand;
use super::refusal::Refusal;
use crate::codec::Reader;
use crate::log::batch::Batch;
use crate::log::name::{put_name, take_name};
use crate::log::options::TopicOptions;

const DONE: u8 = 0;
const APPENDED: u8 = 1;
const RECORDS: u8 = 2;
const OFFSET: u8 = 3;
const TOPIC: u8 = 4;
const TOPICS: u8 = 5;
const CURSOR: u8 = 6;
const CURSORS: u8 = 7;
const GROUP: u8 = 8;
const SPARE: u8 = 9;
const DIRTY: u8 = 10;
const REFUSED: u8 = 255;

/// A response from the log state machine.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum Answer {
    /// Records were appended.
    Appended {
        /// The topic's id.
        id: u64,
        /// The offset of the first record.
        first: u64,
        /// The offset after the last record.
        next: u64,
    },
    /// The offset of a cursor, or `None` if it does not exist.
    Cursor(Option<u64>),
    /// A page of cursors, sorted by name.
    Cursors {
        /// Cursor names and offsets.
        cursors: Vec<(Bytes, u64)>,
        /// Whether more cursors follow.
        more: bool,
    },
    /// A topic that is due for compaction, if any.
    Dirty(Option<Dirty>),
    /// The command was applied.
    Done,
    /// An encoded [`GroupResponse`](crate::log::consumers::GroupResponse), which is not decoded
    /// here.
    Group(Bytes),
    /// The offset found by a search, or the oldest retained offset after a trim.
    Offset(u64),
    /// Records of a topic.
    Records(Page),
    /// The command or query was rejected and had no effect.
    Refused(Refusal),
    /// The records to relocate, as the body of a [`Command::Carry`](crate::log::Command::Carry).
    /// Empty if no relocation is needed.
    Spare(Bytes),
    /// A topic.
    Topic(TopicView),
    /// A page of topics, sorted by name.
    Topics {
        /// Topic names and states.
        topics: Vec<(Bytes, TopicView)>,
        /// Whether more topics follow.
        more: bool,
    },
}

/// The offset ranges for a compaction round.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Dirty {
    /// The topic.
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
#[derive(Clone, Debug, Eq, PartialEq)]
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
    pub batches: Vec<Batch>,
}

/// The options and current state of a topic.
#[derive(Clone, Copy, Debug, Eq, PartialEq, serde::Serialize)]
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

/// The bytes are not a valid response.
#[derive(Clone, Copy, Debug, Eq, PartialEq, thiserror::Error)]
#[error("malformed log response")]
pub struct InvalidAnswer;

impl Answer {
    /// Encodes the response.
    pub fn encode(&self) -> Bytes {
        let mut out = BytesMut::new();
        match self {
            Self::Appended { id, first, next } => put(&mut out, APPENDED, &[*id, *first, *next]),
            Self::Cursor(offset) => {
                out.put_slice(&[CURSOR, u8::from(offset.is_some())]);
                out.put_u64_le(offset.unwrap_or(0));
            }
            Self::Cursors { cursors, more } => {
                out.put_slice(&[CURSORS, u8::from(*more)]);
                for (cursor, offset) in cursors {
                    put_name(&mut out, cursor);
                    out.put_u64_le(*offset);
                }
            }
            Self::Dirty(dirty) => {
                out.put_u8(DIRTY);
                if let Some(dirty) = dirty {
                    dirty.put(&mut out);
                }
            }
            Self::Done => out.put_u8(DONE),
            Self::Group(response) => {
                out.put_u8(GROUP);
                out.put_slice(response);
            }
            Self::Offset(offset) => put(&mut out, OFFSET, &[*offset]),
            Self::Records(page) => page.put(&mut out),
            Self::Refused(refusal) => {
                out.put_u8(REFUSED);
                refusal.put(&mut out);
            }
            Self::Spare(carry) => {
                out.put_u8(SPARE);
                out.put_slice(carry);
            }
            Self::Topic(view) => {
                out.put_u8(TOPIC);
                view.put(&mut out);
            }
            Self::Topics { topics, more } => {
                out.put_slice(&[TOPICS, u8::from(*more)]);
                for (topic, view) in topics {
                    put_name(&mut out, topic);
                    view.put(&mut out);
                }
            }
        }
        out.freeze()
    }

    /// Decodes a response. Names and records are slices of `bytes`.
    ///
    /// # Errors
    ///
    /// [`InvalidAnswer`]: the input is malformed.
    pub fn decode(bytes: &Bytes) -> Result<Self, InvalidAnswer> {
        Self::read(&mut bytes.clone()).map_err(|_| InvalidAnswer)
    }

    fn read(input: &mut Bytes) -> Result<Self, InvalidCommand> {
        let answer = match input.u8()? {
            DONE => Self::Done,
            APPENDED => {
                let (id, first, next) = (input.u64()?, input.u64()?, input.u64()?);
                if first >= next {
                    return Err(InvalidCommand::Damaged);
                }
                Self::Appended { id, first, next }
            }
            RECORDS => Self::Records(Page::take(input)?),
            OFFSET => Self::Offset(input.u64()?),
            TOPIC => Self::Topic(TopicView::take(input)?),
            TOPICS => {
                let more = input.flag()?;
                Self::Topics { topics: rows(input, TopicView::take)?, more }
            }
            CURSOR => {
                let (is_present, offset) = (input.flag()?, input.u64()?);
                Self::Cursor(is_present.then_some(offset))
            }
            CURSORS => {
                let more = input.flag()?;
                Self::Cursors { cursors: rows(input, |input| Ok(input.u64()?))?, more }
            }
            GROUP => return Ok(Self::Group(std::mem::take(input))),
            SPARE => return Ok(Self::Spare(std::mem::take(input))),
            DIRTY if input.is_empty() => Self::Dirty(None),
            DIRTY => Self::Dirty(Some(Dirty::take(input)?)),
            REFUSED => Self::Refused(Refusal::take(input)?),
            _ => return Err(InvalidCommand::Unknown),
        };
        input.end()?;
        Ok(answer)
    }
}

impl Dirty {
    fn put(&self, out: &mut BytesMut) {
        put_name(out, &self.topic);
        for number in [self.id, self.from, self.until, self.tombstones] {
            out.put_u64_le(number);
        }
    }

    fn take(input: &mut Bytes) -> Result<Self, InvalidCommand> {
        let topic = take_name(input).ok_or(InvalidCommand::Name)?;
        let (id, from) = (input.u64()?, input.u64()?);
        Ok(Self { topic, id, from, until: input.u64()?, tombstones: input.u64()? })
    }
}

impl Page {
    fn put(&self, out: &mut BytesMut) {
        let bytes: usize = self.batches.iter().map(Batch::encoded_bytes).sum();
        out.reserve(26 + bytes);
        put(out, RECORDS, &[self.id, self.first, self.next]);
        out.put_u8(u8::from(self.gaps));
        self.batches.iter().for_each(|batch| batch.put(out));
    }

    fn take(input: &mut Bytes) -> Result<Self, InvalidCommand> {
        let (id, first, next) = (input.u64()?, input.u64()?, input.u64()?);
        let gaps = input.flag()?;
        let batches = Batch::take_all(input)?;
        let end = batches.last().and_then(Batch::end);
        let follows = |pair: &[Batch]| pair[0].end() == Some(pair[1].base);
        if end.is_some_and(|end| end > next) || !(gaps || batches.windows(2).all(follows)) {
            return Err(InvalidCommand::Damaged);
        }
        Ok(Self { id, first, next, gaps, batches })
    }
}

impl TopicView {
    fn put(&self, out: &mut BytesMut) {
        out.put_u64_le(self.id);
        self.options.put(out);
        for number in [self.first, self.next, self.bytes, self.timestamp] {
            out.put_u64_le(number);
        }
        out.put_u32_le(self.cursors);
    }

    fn take(input: &mut Bytes) -> Result<Self, InvalidCommand> {
        let id = input.u64()?;
        let options = TopicOptions::take(input).map_err(|_| InvalidCommand::Options)?;
        let (first, next) = (input.u64()?, input.u64()?);
        let (bytes, timestamp) = (input.u64()?, input.u64()?);
        if first > next {
            return Err(InvalidCommand::Damaged);
        }
        Ok(Self { id, options, first, next, bytes, timestamp, cursors: input.u32()? })
    }
}

fn put(out: &mut BytesMut, kind: u8, numbers: &[u64]) {
    out.put_u8(kind);
    for number in numbers {
        out.put_u64_le(*number);
    }
}

/// Decodes name-value rows to the end of the input.
fn rows<T>(
    input: &mut Bytes,
    take: impl Fn(&mut Bytes) -> Result<T, InvalidCommand>,
) -> Result<Vec<(Bytes, T)>, InvalidCommand> {
    let mut rows = Vec::new();
    while !input.is_empty() {
        let name = take_name(input).ok_or(InvalidCommand::Name)?;
        rows.push((name, take(input)?));
    }
    Ok(rows)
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
