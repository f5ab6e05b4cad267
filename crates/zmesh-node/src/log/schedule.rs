//! Commands, queries and responses for scheduled records, and their encoding.
//!
//! ```text
//! command  16 | topic | must exist u8 | is delay u8 | time ms u64 | count u32 | record...   add
//!          17 | topic | mirror u64 | count u32 | id u64...                    cancel
//!          18 | topic | topic id u64 | is mirror u8 | end u64 | item...       copy
//! query    16 | topic | after u64 | limit u32 | with records u8               list
//!          17 | after                                                         counts
//!          18 | turn u32                                                      due
//! answer   16 | id u64 | due ms u64                                           added
//!          17 | topic id u64 | end u64 | count u64 | next id u64 | cancelled u64 | more u8
//!             | item...                                                       listing
//! item     id u64 | due ms u64 | 1 u32 | bytes u32 | record
//! ```
//!
//! An item is a [`Batch`] of one record, with the id as its base and the due time as its timestamp.
//! Times are wall-clock times. Numbers are little endian. Pure; decoding never panics.

use std::time::Duration;

use bytes::{BufMut, Bytes, BytesMut};

use super::batch::Batch;
use super::command::InvalidCommand;
use super::name::{is_name, put_name, take_name, take_prefix};
use super::options::AGE_MAX;
use crate::codec::{Malformed, Reader, Writer};

/// The header that a scheduled record gets when it is appended to its topic. It holds the record's
/// [id](super::Scheduled::id).
pub const SCHEDULED_HEADER: &str = "zmesh-scheduled";
/// Maximum pending scheduled records per Raft group, across all topics.
pub const SCHEDULED_MAX: u64 = 5_000_000;
/// How far in the future a record can be scheduled: 100 years.
pub const SCHEDULE_DELAY_MAX: Duration = AGE_MAX;

/// Maximum ids per listing and per cancellation.
pub const IDS_MAX: u32 = 10_000;
/// Ids and due times of copied records are below this, which keeps them far from overflow.
pub const NUMBER_MAX: u64 = 1 << 60;

const ADD: u8 = 16;
const CANCEL: u8 = 17;
const COPY: u8 = 18;

const LIST: u8 = 16;
const COUNTS: u8 = 17;
const DUE: u8 = 18;

const ADDED: u8 = 16;
const LISTING: u8 = 17;

/// When a record is due, in milliseconds.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Due {
    /// This long after the command's stamp.
    After(u64),
    /// At this time since the Unix epoch.
    At(u64),
}

/// A command that changes the scheduled records of a topic.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum ScheduleCommand {
    /// Schedules records, which get consecutive ids. Answered with [`Added`].
    Add { topic: Bytes, must_exist: bool, due: Due, count: u32, records: Bytes },
    /// Cancels records. A mirror process sets `mirror` to the topic's id, and other clients to 0.
    /// Answered with the number of records that were pending.
    Cancel { topic: Bytes, mirror: u64, ids: Vec<u64> },
    /// Schedules records from a dump or another cluster, preserving their ids. Ids that the topic
    /// has already passed are skipped. A mirror process passes the end offset of its copy.
    /// Answered with the number of skipped records that are not pending.
    Copy { topic: Bytes, id: u64, mirror_end: Option<u64>, items: Vec<Batch> },
}

/// A query about scheduled records.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum ScheduleQuery {
    /// Lists the pending records with ids above `after`. Answered with a [`Listing`].
    List { topic: Bytes, after: u64, limit: u32, with_records: bool },
    /// Lists the topics after this name that have pending records, and how many. Answered like a
    /// page of cursors.
    Counts { after: Bytes },
    /// Waits for due records, and returns the command that appends some of them. `turn` selects the
    /// topic that goes first.
    Due { turn: u32 },
}

/// The response to [`ScheduleCommand::Add`].
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Added {
    pub id: u64,
    pub due: u64,
}

/// A page of a topic's pending records, and the topic's state at the same instant.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct Listing {
    pub topic_id: u64,
    /// The offset of the topic's next record.
    pub end: u64,
    /// The number of pending records.
    pub count: u64,
    /// The topic has had no id from this one on. It is 0 if it never had a scheduled record.
    pub next_id: u64,
    /// The number of records that were ever cancelled.
    pub cancelled: u64,
    /// Whether more records follow the page.
    pub more: bool,
    /// Their records are empty unless requested.
    pub items: Vec<Batch>,
}

impl ScheduleCommand {
    /// Encodes the command, unless the name of its topic is invalid.
    pub fn encode(&self) -> Result<Bytes, InvalidCommand> {
        let mut out = BytesMut::new();
        match self {
            Self::Add { topic, must_exist, due, count, records } => {
                begin(&mut out, ADD, topic)?;
                let (Due::After(time) | Due::At(time)) = *due;
                out.put_slice(&[u8::from(*must_exist), u8::from(matches!(due, Due::After(_)))]);
                out.put_u64_le(time);
                out.put_u32_le(*count);
                out.put_slice(records);
            }
            Self::Cancel { topic, mirror, ids } => {
                begin(&mut out, CANCEL, topic)?;
                out.put_u64_le(*mirror);
                out.put_list(ids, |out, id| out.put_u64_le(*id));
            }
            Self::Copy { topic, id, mirror_end, items } => {
                begin(&mut out, COPY, topic)?;
                out.put_u64_le(*id);
                out.put_u8(u8::from(mirror_end.is_some()));
                out.put_u64_le(mirror_end.unwrap_or(0));
                items.iter().for_each(|item| item.put(&mut out));
            }
        }
        Ok(out.freeze())
    }

    /// Decodes `command` if it is one of these. Its records are not validated.
    pub fn peek(command: &Bytes) -> Option<Self> {
        let kind = *command.first().filter(|kind| (ADD..=COPY).contains(*kind))?;
        Self::take(kind, command.slice(1..)).ok()
    }

    fn take(kind: u8, mut input: Bytes) -> Result<Self, Malformed> {
        let topic = take_name(&mut input).ok_or(Malformed)?;
        match kind {
            ADD => {
                let (must_exist, is_delay, time) = (input.flag()?, input.flag()?, input.u64()?);
                let due = if is_delay { Due::After(time) } else { Due::At(time) };
                Ok(Self::Add { topic, must_exist, due, count: input.u32()?, records: input })
            }
            CANCEL => {
                let (mirror, ids) = (input.u64()?, input.list(Reader::u64)?);
                input.end()?;
                let is_bounded = ids.len() <= IDS_MAX as usize;
                is_bounded.then_some(Self::Cancel { topic, mirror, ids }).ok_or(Malformed)
            }
            _ => {
                let (id, is_mirror, end) = (input.u64()?, input.flag()?, input.u64()?);
                let (mirror_end, items) = (is_mirror.then_some(end), Batch::take_all(&mut input)?);
                let is_valid = items.len() <= IDS_MAX as usize
                    && items.iter().all(|item| {
                        let is_id = (1..NUMBER_MAX).contains(&item.base);
                        item.count == 1 && is_id && item.timestamp < NUMBER_MAX
                    });
                is_valid.then_some(Self::Copy { topic, id, mirror_end, items }).ok_or(Malformed)
            }
        }
    }
}

impl ScheduleQuery {
    /// Encodes the query, unless a name is invalid.
    pub fn encode(&self) -> Result<Bytes, InvalidCommand> {
        let mut out = BytesMut::new();
        match self {
            Self::List { topic, after, limit, with_records } => {
                begin(&mut out, LIST, topic)?;
                out.put_u64_le(*after);
                out.put_u32_le(*limit);
                out.put_u8(u8::from(*with_records));
            }
            Self::Counts { after } if after.is_empty() => out.put_slice(&[COUNTS, 0]),
            Self::Counts { after } => begin(&mut out, COUNTS, after)?,
            Self::Due { turn } => {
                out.put_u8(DUE);
                out.put_u32_le(*turn);
            }
        }
        Ok(out.freeze())
    }

    /// Decodes `query` if it is one of these.
    pub fn peek(query: &Bytes) -> Option<Self> {
        let kind = *query.first().filter(|kind| (LIST..=DUE).contains(*kind))?;
        let mut input = query.slice(1..);
        let query = match kind {
            LIST => {
                let (topic, after) = (take_name(&mut input)?, input.u64().ok()?);
                let (limit, with_records) = (input.u32().ok()?, input.flag().ok()?);
                Self::List { topic, after, limit, with_records }
            }
            COUNTS => Self::Counts { after: take_prefix(&mut input)? },
            _ => Self::Due { turn: input.u32().ok()? },
        };
        input.is_empty().then_some(query)
    }
}

impl Added {
    pub fn encode(self) -> Bytes {
        [&[ADDED][..], &self.id.to_le_bytes(), &self.due.to_le_bytes()].concat().into()
    }

    /// Decodes `response` if it is of this kind.
    pub fn peek(response: &[u8]) -> Option<Self> {
        let mut input = response.strip_prefix(&[ADDED])?;
        let added = Self { id: input.u64().ok()?, due: input.u64().ok()? };
        input.is_empty().then_some(added)
    }
}

impl Listing {
    pub fn encode(&self) -> Bytes {
        let mut out = BytesMut::new();
        out.put_u8(LISTING);
        for number in [self.topic_id, self.end, self.count, self.next_id, self.cancelled] {
            out.put_u64_le(number);
        }
        out.put_u8(u8::from(self.more));
        self.items.iter().for_each(|item| item.put(&mut out));
        out.freeze()
    }

    /// Decodes `response` if it is of this kind.
    pub fn peek(response: &Bytes) -> Option<Self> {
        let mut input = response.starts_with(&[LISTING]).then(|| response.slice(1..))?;
        let mut number = || input.u64().ok();
        let (topic_id, end, count) = (number()?, number()?, number()?);
        let (next_id, cancelled) = (number()?, number()?);
        let (more, items) = (input.flag().ok()?, Batch::take_all(&mut input).ok()?);
        Some(Self { topic_id, end, count, next_id, cancelled, more, items })
    }

    /// The highest id that the page covers.
    pub fn through(&self) -> u64 {
        self.items.last().filter(|_| self.more).map_or(u64::MAX, |last| last.base)
    }
}

fn begin(out: &mut BytesMut, kind: u8, topic: &[u8]) -> Result<(), InvalidCommand> {
    if !is_name(topic) {
        return Err(InvalidCommand::Name);
    }
    out.put_u8(kind);
    put_name(out, topic);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        /// Arbitrary input is rejected without panicking, or decodes to something that round-trips.
        #[test]
        fn no_bytes_panic(kind in 16_u8..19, bytes in prop::collection::vec(0_u8..2, 0..60)) {
            let bytes = Bytes::from([&[kind, 1, b't'][..], &bytes].concat());
            if let Some(command) = ScheduleCommand::peek(&bytes) {
                prop_assert_eq!(ScheduleCommand::peek(&command.encode().unwrap()), Some(command));
            }
            if let Some(query) = ScheduleQuery::peek(&bytes) {
                prop_assert_eq!(query.encode().unwrap(), bytes.clone());
            }
            drop((Added::peek(&bytes), Listing::peek(&bytes)));
        }
    }
}
