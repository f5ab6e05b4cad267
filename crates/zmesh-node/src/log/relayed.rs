//! The commands and queries with which the store's outbox reaches the log.
//!
//! ```text
//! command   20 | source u64 | first u128 | last u128 | count u32 | (revision u64 | skip u64)...
//!              | append command                                          APPEND
//!           21 | topic | group | id u64 | count u32 | (epoch u64 | offset u64)...  ACK
//!           21                                                           RECOVERED
//! query     20 | topic | source u64                                      INSPECT a topic
//!           21 | 0 | topic | source u64 | revision u64                   OFFSET of a transaction
//!           21 | 1 | topic | group                                       LINEAGE of a consumer group
//!           21 | 2 | topic | source u64 | revision u64                   CUT
//!           21 | 3 | topic | group | id u64                              whether it EXISTS
//! reply     20 | through u128 | is mirror u8 | topic answer, or nothing   intake
//!           21 | 0 | number u64                                          number
//!           21 | 1                                                       pending
//!           21 | 2                                                       unknown
//!           21 | 3 | count u32 | run...                                  settled
//!           21 | 4 | lineage                                             lineage
//! ```
//!
//! A source is a store, and a [sequence number](sequence) orders the entries of its outbox. Numbers
//! are little endian. Pure; decoding never panics.

mod lineage;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use zmesh_base::feature::LEVEL_MAX;

use super::command::answer::{Answer, TopicView};
use super::command::refusal::Refusal;
use super::command::{Append, Command, InvalidCommand};
use super::name::take_name;
use super::options::TopicOptions;
use super::record::{self, InvalidRecord, WithHeaders};
use crate::codec::{Malformed, Reader, Writer};
pub use lineage::{Lineage, Run};

const APPEND: u8 = 20;
const ACK: u8 = 21;
const INSPECT: u8 = 20;
const LOOKUP: u8 = 21;

/// Encoded records for one topic, which are appended together.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Parcel {
    pub topic: Bytes,
    /// Whether the records wait for a missing topic instead of creating it.
    pub must_exist: bool,
    pub count: u32,
    pub records: Bytes,
}

/// Consecutive entries of an outbox, as one append.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct RelayedAppend {
    pub source: u64,
    /// The sequence numbers of the first and the last entry.
    pub first: u128,
    pub last: u128,
    /// The revision of each transaction, with the number of records before its first.
    pub transactions: Vec<(u64, u64)>,
    pub append: Append,
}

/// A command on behalf of the outbox. Those of the relay are idempotent.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum RelayCommand {
    /// Appends the records, unless the first was appended before. Yields [`Reply::Intake`].
    Append(RelayedAppend),
    /// Acknowledges records, each given as its epoch and offset, whoever holds them. Yields
    /// [`Reply::Settled`].
    Ack { topic: Bytes, group: String, id: u64, records: Vec<(u64, u64)> },
    /// Begins an [epoch](Lineage). Only a recovery applies this.
    Recovered,
}

#[derive(Clone, Debug, Eq, PartialEq)]
pub enum RelayQuery {
    /// Yields [`Reply::Intake`].
    Inspect { topic: Bytes, source: u64 },
    /// The offset of a transaction's first record. As a waiting query, it waits while that is
    /// [pending](Reply::Pending).
    Offset { topic: Bytes, source: u64, revision: u64 },
    /// Yields the [`Reply::Lineage`] of a consumer group.
    GroupId { topic: Bytes, group: String },
    /// Like `Inspect`, as of before the first append that has an entry after `revision`. Yields
    /// [`Reply::Unknown`] if that is too long ago.
    Cut { topic: Bytes, source: u64, revision: u64 },
    /// Yields the id if the consumer group exists, even in a topic that a mirror has set aside.
    Exists { topic: Bytes, group: String, id: u64 },
}

#[derive(Clone, Debug, Eq, PartialEq)]
pub enum Reply {
    Intake(Intake),
    Number(u64),
    Pending,
    Unknown,
    /// Offsets that a consumer group will never deliver again.
    Settled(Vec<Run>),
    Lineage(Lineage),
}

/// What a topic accepts, and what it has received from a source.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct Intake {
    /// The sequence number of the last entry that was appended, or 0.
    pub through: u128,
    pub is_mirror: bool,
    /// `None` if the topic does not exist.
    pub view: Option<TopicView>,
}

/// The sequence number of an outbox entry. Revisions increase even across a recovery or a restore,
/// so sequence numbers are never reused.
pub fn sequence(revision: u64, ordinal: u64) -> u128 {
    u128::from(revision) << 64 | u128::from(ordinal)
}

/// The revision in a sequence number.
pub fn revision_of(sequence: u128) -> u64 {
    u64::try_from(sequence >> 64).unwrap_or(u64::MAX)
}

impl Parcel {
    pub fn new(
        topic: Bytes,
        must_exist: bool,
        records: &[WithHeaders],
    ) -> Result<Self, InvalidRecord> {
        let Append { count, records, .. } = Append::with_headers(Bytes::new(), 0, records)?;
        Ok(Self { topic, must_exist, count, records })
    }

    pub fn decode_records(&self) -> Result<Vec<WithHeaders>, InvalidRecord> {
        record::decode(&self.records, self.count)
    }

    pub fn write(&self, out: &mut BytesMut) {
        out.put_name(&self.topic);
        out.put_u8(u8::from(self.must_exist));
        out.put_u32_le(self.count);
        out.put_value(&self.records);
    }

    pub fn read(input: &mut Bytes) -> Result<Self, Malformed> {
        let (topic, must_exist) = (name(input)?, input.flag()?);
        let (count, records) = (input.u32()?, input.value()?);
        record::walk(&records, count, LEVEL_MAX, drop).map_err(|_| Malformed)?;
        Ok(Self { topic, must_exist, count, records })
    }
}

impl Intake {
    /// The options that an append meets, or why every append is refused.
    pub fn options(&self, must_exist: bool) -> Result<TopicOptions, Refusal> {
        match self.view {
            _ if self.is_mirror => Err(Refusal::Mirror),
            Some(view) => Ok(view.options),
            None if must_exist => Err(Refusal::TopicUnknown),
            None => Ok(TopicOptions::default()),
        }
    }

    /// Predicts whether the topic accepts these records.
    pub fn check(&self, parcel: &Parcel) -> Result<(), Refusal> {
        self.options(parcel.must_exist)?.admit(&parcel.records, parcel.count, LEVEL_MAX)
    }
}

impl TopicOptions {
    /// Checks encoded records against the size limit, and against the need for keys.
    #[doc(hidden)]
    pub fn admit(&self, records: &Bytes, count: u32, level: u32) -> Result<(), Refusal> {
        let limit = u64::from(self.record_bytes_max);
        let (mut largest, mut all_have_keys) = (0, true);
        record::walk(records, count, level, |found| {
            largest = largest.max(found.bytes() as u64);
            all_have_keys &= found.record.key.is_some();
        })?;
        if largest > limit {
            return Err(Refusal::TooLarge { limit });
        }
        if self.compaction.is_some() && !all_have_keys { Err(Refusal::KeyMissing) } else { Ok(()) }
    }
}

impl RelayedAppend {
    /// Decodes `command` if it is a relayed append.
    pub fn peek(command: &Bytes) -> Option<Self> {
        (command.first() == Some(&APPEND)).then(|| Self::read(command.slice(1..)).ok())?
    }

    fn read(mut input: Bytes) -> Result<Self, Malformed> {
        let source = input.u64()?;
        let (first, last) = (input.try_get_u128_le()?, input.try_get_u128_le()?);
        let transactions = input.list(|input| Ok((input.u64()?, input.u64()?)))?;
        let append = Append::peek(&input).filter(|it| it.expected.is_none() && first <= last);
        Ok(Self { source, first, last, transactions, append: append.ok_or(Malformed)? })
    }
}

impl RelayCommand {
    pub fn encode(self) -> Result<Bytes, InvalidCommand> {
        let mut out = BytesMut::new();
        match self {
            Self::Append(RelayedAppend { source, first, last, transactions, append }) => {
                out.put_u8(APPEND);
                out.put_u64_le(source);
                out.put_u128_le(first);
                out.put_u128_le(last);
                out.put_list(&transactions, |out, (revision, skip)| {
                    out.put_u64_le(*revision);
                    out.put_u64_le(*skip);
                });
                out.put_slice(&Command::Append(append).encode()?);
            }
            Self::Ack { topic, group, id, records } => {
                out.put_u8(ACK);
                put_names(&mut out, &[&topic, group.as_bytes()])?;
                out.put_u64_le(id);
                out.put_list(&records, |out, (epoch, offset)| {
                    out.put_u64_le(*epoch);
                    out.put_u64_le(*offset);
                });
            }
            Self::Recovered => out.put_u8(ACK),
        }
        Ok(out.freeze())
    }

    /// Decodes `command` if it is one of these.
    pub fn peek(command: &Bytes) -> Option<Self> {
        let ack = |mut input: Bytes| -> Result<Self, Malformed> {
            let (topic, group, id) = (name(&mut input)?, input.text()?, input.u64()?);
            let records = input.list(|input| Ok((input.u64()?, input.u64()?)))?;
            input.end().map(|()| Self::Ack { topic, group, id, records })
        };
        match command.first() {
            Some(&ACK) if command.len() == 1 => Some(Self::Recovered),
            Some(&ACK) => ack(command.slice(1..)).ok(),
            _ => RelayedAppend::peek(command).map(Self::Append),
        }
    }
}

impl RelayQuery {
    pub fn encode(&self) -> Result<Bytes, InvalidCommand> {
        let mut out = BytesMut::new();
        match self {
            Self::Inspect { topic, source } => {
                out.put_u8(INSPECT);
                put_names(&mut out, &[topic])?;
                out.put_u64_le(*source);
            }
            Self::Cut { topic, source, revision } | Self::Offset { topic, source, revision } => {
                out.put_slice(&[LOOKUP, if matches!(self, Self::Cut { .. }) { 2 } else { 0 }]);
                put_names(&mut out, &[topic])?;
                out.put_u64_le(*source);
                out.put_u64_le(*revision);
            }
            Self::Exists { topic, group, id } => {
                out.put_slice(&[LOOKUP, 3]);
                put_names(&mut out, &[topic, group.as_bytes()])?;
                out.put_u64_le(*id);
            }
            Self::GroupId { topic, group } => {
                out.put_slice(&[LOOKUP, 1]);
                put_names(&mut out, &[topic, group.as_bytes()])?;
            }
        }
        Ok(out.freeze())
    }

    /// Decodes `query` if it is one of these.
    pub fn peek(query: &Bytes) -> Option<Self> {
        matches!(query.first(), Some(&(INSPECT | LOOKUP)))
            .then(|| Self::read(query.clone()).ok())?
    }

    fn read(mut input: Bytes) -> Result<Self, Malformed> {
        let input = &mut input;
        let lookup = if input.u8()? == INSPECT { None } else { Some(input.u8()?) };
        let topic = name(input)?;
        let query = match lookup {
            None => Self::Inspect { topic, source: input.u64()? },
            Some(0) => Self::Offset { topic, source: input.u64()?, revision: input.u64()? },
            Some(1) => Self::GroupId { topic, group: input.text()? },
            Some(2) => Self::Cut { topic, source: input.u64()?, revision: input.u64()? },
            Some(3) => Self::Exists { topic, group: input.text()?, id: input.u64()? },
            Some(_) => return Err(Malformed),
        };
        input.end().map(|()| query)
    }
}

impl Reply {
    pub fn encode(&self) -> Bytes {
        let mut out = BytesMut::new();
        match self {
            Self::Intake(Intake { through, is_mirror, view }) => {
                out.put_u8(INSPECT);
                out.put_u128_le(*through);
                out.put_u8(u8::from(*is_mirror));
                view.iter().for_each(|view| out.put_slice(&Answer::Topic(*view).encode()));
            }
            Self::Number(number) => {
                out.put_slice(&[LOOKUP, 0]);
                out.put_u64_le(*number);
            }
            Self::Pending => out.put_slice(&[LOOKUP, 1]),
            Self::Unknown => out.put_slice(&[LOOKUP, 2]),
            Self::Settled(settled) => {
                out.put_slice(&[LOOKUP, 3]);
                Run::write_all(&mut out, settled);
            }
            Self::Lineage(lineage) => {
                out.put_slice(&[LOOKUP, 4]);
                lineage.write(&mut out);
            }
        }
        out.freeze()
    }

    /// Decodes a reply. Any other answer of the log, such as a refusal, is malformed.
    pub fn decode(bytes: &Bytes) -> Result<Self, Malformed> {
        let mut input = bytes.clone();
        let reply = match input.u8()? {
            INSPECT => {
                let (through, is_mirror) = (input.try_get_u128_le()?, input.flag()?);
                let view = match Answer::decode(&input) {
                    _ if input.is_empty() => None,
                    Ok(Answer::Topic(view)) => Some(view),
                    Ok(_) | Err(_) => return Err(Malformed),
                };
                return Ok(Self::Intake(Intake { through, is_mirror, view }));
            }
            LOOKUP => match input.u8()? {
                0 => Self::Number(input.u64()?),
                1 => Self::Pending,
                2 => Self::Unknown,
                3 => Self::Settled(Run::read_all(&mut input)?),
                4 => Self::Lineage(Lineage::read(&mut input)?),
                _ => return Err(Malformed),
            },
            _ => return Err(Malformed),
        };
        input.end().map(|()| reply)
    }
}

/// Reads the name of a topic.
pub fn name(input: &mut Bytes) -> Result<Bytes, Malformed> {
    take_name(input).ok_or(Malformed)
}

fn put_names(out: &mut BytesMut, names: &[&[u8]]) -> Result<(), InvalidCommand> {
    if names.iter().any(|name| u8::try_from(name.len()).is_err()) || !super::is_name(names[0]) {
        return Err(InvalidCommand::Name);
    }
    names.iter().for_each(|name| out.put_name(name));
    Ok(())
}
