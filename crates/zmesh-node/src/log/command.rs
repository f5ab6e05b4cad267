//! Log commands and their encoding.
//!
//! ```text
//! command   1 | topic | flags u8 | expected u64 | timestamp ms u64 | count u32 | record...  append
//!           2 | topic | options                                          create
//!           3 | topic | options                                          configure
//!           4 | topic                                                    delete
//!           5 | topic | before u64                                       trim
//!           6 | topic | cursor | expectation u8 | expected u64 | offset u64   set a cursor
//!           7 | topic | cursor                                           clear a cursor
//!           8 | seen s u32 | step s u32                                  clock
//!           9 | topic | consumer group command                           consumer group
//!          10 | carry                                                    relocate
//!          11 | compact                                                  compact
//! topic, cursor   bytes u8 | name
//! flags     1: an offset is expected; 2: the topic must exist; `expected` is 0 without 1
//! expectation     0: any; 1: no such cursor; 2: `expected`
//! ```
//!
//! A command that names a topic may end with the topic id (u64). The command is rejected if the
//! topic now has a different id, which means that it was deleted and recreated. An append may
//! include the id only if it has an expected offset. Below feature level 2, ids are not understood:
//! an append with an id is rejected for malformed records, and any other command with an id is
//! rejected as malformed.
//!
//! Numbers are little endian. Pure; decoding never panics and copies nothing.

#[doc(hidden)]
pub mod answer;
#[doc(hidden)]
pub mod query;
#[doc(hidden)]
pub mod refusal;

use std::borrow::Borrow;

use bytes::{BufMut, Bytes, BytesMut};

use super::name::{is_name, put_name, take_name};
use super::options::TopicOptions;
use super::record::{self, InvalidRecord, Record, WithHeaders};
use crate::codec::{Malformed, Reader};

const APPEND: u8 = 1;
const CREATE: u8 = 2;
const CONFIGURE: u8 = 3;
const DELETE: u8 = 4;
const TRIM: u8 = 5;
const SET_CURSOR: u8 = 6;
const CLEAR_CURSOR: u8 = 7;
const CLOCK: u8 = 8;
const GROUP: u8 = 9;
#[doc(hidden)]
pub const CARRY: u8 = 10;
#[doc(hidden)]
pub const COMPACT: u8 = 11;

const TOPIC_ID_BYTES: usize = 8;

const EXPECTS: u8 = 1;
const MUST_EXIST: u8 = 2;

/// A command that modifies the log.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum Command {
    /// Appends records to a topic atomically.
    Append(Append),
    /// Relocates old records into this Raft log entry, so that their original entries can be
    /// truncated. The body is a list of parts, which is not decoded here; a part that does not
    /// match the log is skipped. Proposed by the leader.
    Carry(Bytes),
    /// Deletes a cursor. Succeeds if it does not exist.
    ClearCursor {
        /// The topic.
        topic: Bytes,
        /// The cursor.
        cursor: Bytes,
    },
    /// Advances the replicated clock that measures record age. Proposed by the leader.
    Clock {
        /// The clock value at the start of the measured interval, in seconds.
        seen: u32,
        /// The elapsed time, in seconds.
        step: u32,
    },
    /// Starts a compaction round or performs one step of it. The body is not decoded here; a step
    /// that does not match the log is rejected. Proposed by the leader.
    Compact(Bytes),
    /// Replaces the options of a topic.
    Configure {
        /// The topic.
        topic: Bytes,
        /// The complete new options.
        options: TopicOptions,
    },
    /// Creates a topic. Succeeds if it already exists with the same options.
    Create {
        /// The topic.
        topic: Bytes,
        /// The topic options.
        options: TopicOptions,
    },
    /// Deletes a topic and all its contents. Succeeds if it does not exist.
    Delete {
        /// The topic.
        topic: Bytes,
    },
    /// A consumer group command. Like an append, creating or joining a consumer group creates a
    /// missing topic.
    Group {
        /// The topic.
        topic: Bytes,
        /// A [`GroupCommand`](super::consumers::GroupCommand), which is not decoded here.
        command: Bytes,
    },
    /// Sets a cursor.
    SetCursor {
        /// The topic.
        topic: Bytes,
        /// The cursor.
        cursor: Bytes,
        /// The precondition on the current value.
        expected: Expected,
        /// Its new offset.
        offset: u64,
    },
    /// Removes the records below an offset.
    Trim {
        /// The topic.
        topic: Bytes,
        /// The first offset to retain.
        before: u64,
    },
}

/// An append command, with the records as encoded by the producer.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Append {
    /// The topic.
    pub topic: Bytes,
    /// The offset that the first record must get, or `None` for any.
    pub expected: Option<u64>,
    /// Whether the topic must exist. Otherwise a missing topic is created with default options.
    pub must_exist: bool,
    /// The producer's timestamp, in milliseconds since the Unix epoch.
    pub timestamp: u64,
    /// The number of records.
    pub count: u32,
    /// The encoded records.
    pub records: Bytes,
}

/// The precondition for setting a cursor.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub enum Expected {
    /// The cursor must not exist.
    Absent,
    /// No precondition.
    #[default]
    Any,
    /// The cursor must be at this offset.
    Offset(u64),
}

/// Why a command or query is invalid.
#[derive(Clone, Copy, Debug, Eq, PartialEq, thiserror::Error)]
#[non_exhaustive]
pub enum InvalidCommand {
    /// The input is truncated or has trailing bytes.
    #[error("malformed log command or query")]
    Damaged,
    /// The name of a topic or a cursor is invalid.
    #[error("a name must be 1 to 255 ASCII letters, digits, dots, underscores or hyphens")]
    Name,
    /// An option is out of range.
    #[error("a topic option is out of range")]
    Options,
    /// The command number is unknown.
    #[error("unknown command number")]
    Unknown,
}

impl From<Malformed> for InvalidCommand {
    fn from(_: Malformed) -> Self {
        Self::Damaged
    }
}

impl Command {
    /// Encodes the command for proposal.
    ///
    /// # Errors
    ///
    /// [`InvalidCommand`]: a name is invalid or an option is out of range.
    pub fn encode(&self) -> Result<Bytes, InvalidCommand> {
        self.check()?;
        let mut out = BytesMut::new();
        match self {
            Self::Append(append) => append.put(&mut out),
            Self::Carry(parts) => {
                out.put_u8(CARRY);
                out.put_slice(parts);
            }
            Self::ClearCursor { topic, cursor } => {
                begin(&mut out, CLEAR_CURSOR, topic);
                put_name(&mut out, cursor);
            }
            Self::Clock { seen, step } => {
                out.put_u8(CLOCK);
                out.put_u32_le(*seen);
                out.put_u32_le(*step);
            }
            Self::Compact(step) => {
                out.put_u8(COMPACT);
                out.put_slice(step);
            }
            Self::Configure { topic, options } => {
                begin(&mut out, CONFIGURE, topic);
                options.put(&mut out);
            }
            Self::Create { topic, options } => {
                begin(&mut out, CREATE, topic);
                options.put(&mut out);
            }
            Self::Delete { topic } => begin(&mut out, DELETE, topic),
            Self::Group { topic, command } => {
                begin(&mut out, GROUP, topic);
                out.put_slice(command);
            }
            Self::SetCursor { topic, cursor, expected, offset } => {
                begin(&mut out, SET_CURSOR, topic);
                put_name(&mut out, cursor);
                expected.put(&mut out);
                out.put_u64_le(*offset);
            }
            Self::Trim { topic, before } => {
                begin(&mut out, TRIM, topic);
                out.put_u64_le(*before);
            }
        }
        Ok(out.freeze())
    }

    /// Decodes a command. Variable-length fields are slices of `bytes`. The records of an append
    /// are not validated.
    ///
    /// # Errors
    ///
    /// [`InvalidCommand`]: the input is malformed.
    pub fn decode(bytes: &Bytes) -> Result<Self, InvalidCommand> {
        let mut input = bytes.clone();
        let kind = input.u8()?;
        if kind == CLOCK {
            let (seen, step) = (input.u32()?, input.u32()?);
            input.end()?;
            return Ok(Self::Clock { seen, step });
        }
        if kind == CARRY {
            return Ok(Self::Carry(input));
        }
        if kind == COMPACT {
            return Ok(Self::Compact(input));
        }
        if kind != GROUP && !(APPEND..=CLEAR_CURSOR).contains(&kind) {
            return Err(InvalidCommand::Unknown);
        }
        let topic = take_name(&mut input).ok_or(InvalidCommand::Name)?;
        if kind == APPEND {
            return Append::take(topic, input).map(Self::Append);
        }
        let command = match kind {
            GROUP => return Ok(Self::Group { topic, command: input }),
            CREATE => Self::Create { topic, options: take_options(&mut input)? },
            CONFIGURE => Self::Configure { topic, options: take_options(&mut input)? },
            DELETE => Self::Delete { topic },
            TRIM => Self::Trim { topic, before: input.u64()? },
            SET_CURSOR => {
                let cursor = take_name(&mut input).ok_or(InvalidCommand::Name)?;
                let expected = Expected::take(&mut input)?;
                Self::SetCursor { topic, cursor, expected, offset: input.u64()? }
            }
            _ => {
                let cursor = take_name(&mut input).ok_or(InvalidCommand::Name)?;
                Self::ClearCursor { topic, cursor }
            }
        };
        input.end()?;
        Ok(command)
    }

    /// Like [`encode`](Self::encode), but restricts the command to the topic with this id.
    #[doc(hidden)]
    pub fn encode_with_id(&self, id: u64) -> Result<Bytes, InvalidCommand> {
        let mut out = BytesMut::from(self.encode()?);
        out.put_u64_le(id);
        Ok(out.freeze())
    }

    /// Like [`decode`](Self::decode), but also returns the topic id, if present. `level` is the
    /// agreed feature level.
    #[doc(hidden)]
    pub fn decode_with_id(
        bytes: &Bytes,
        level: u32,
    ) -> Result<(Self, Option<u64>), InvalidCommand> {
        match Self::decode(bytes) {
            Ok(Self::Append(mut append)) => {
                let id = append.take_id(level);
                Ok((Self::Append(append), id))
            }
            Ok(command) => Ok((command, None)),
            Err(invalid) => {
                let end = bytes.len().checked_sub(TOPIC_ID_BYTES).ok_or(invalid)?;
                let command = Self::decode(&bytes.slice(..end)).map_err(|_| invalid)?;
                Ok((command, Some(bytes.slice(end..).u64()?)))
            }
        }
    }

    /// The target topic, if any.
    #[doc(hidden)]
    pub fn topic(&self) -> Option<&Bytes> {
        match self {
            Self::Append(append) => Some(&append.topic),
            Self::Carry(_) | Self::Clock { .. } | Self::Compact(_) => None,
            Self::ClearCursor { topic, .. }
            | Self::Configure { topic, .. }
            | Self::Create { topic, .. }
            | Self::Delete { topic }
            | Self::Group { topic, .. }
            | Self::SetCursor { topic, .. }
            | Self::Trim { topic, .. } => Some(topic),
        }
    }

    fn check(&self) -> Result<(), InvalidCommand> {
        let (topic, cursor, options) = match self {
            Self::Append(append) => (&append.topic, None, None),
            Self::ClearCursor { topic, cursor } | Self::SetCursor { topic, cursor, .. } => {
                (topic, Some(cursor), None)
            }
            Self::Carry(_) | Self::Clock { .. } | Self::Compact(_) => return Ok(()),
            Self::Configure { topic, options } | Self::Create { topic, options } => {
                (topic, None, Some(options))
            }
            Self::Delete { topic } | Self::Group { topic, .. } | Self::Trim { topic, .. } => {
                (topic, None, None)
            }
        };
        if !is_name(topic) || cursor.is_some_and(|cursor| !is_name(cursor)) {
            return Err(InvalidCommand::Name);
        }
        options.map_or(Ok(()), |options| options.check().map_err(|_| InvalidCommand::Options))
    }
}

impl Append {
    /// Creates an append without an expected offset.
    ///
    /// # Errors
    ///
    /// [`InvalidRecord`]: a record or the whole batch exceeds its limits.
    pub fn new(
        topic: impl Into<Bytes>,
        timestamp: u64,
        records: &[Record],
    ) -> Result<Self, InvalidRecord> {
        let records: Vec<WithHeaders> = records.iter().cloned().map(Into::into).collect();
        Self::with_headers(topic, timestamp, &records)
    }

    /// Like [`new`](Self::new), but for records with headers, which require [feature
    /// level](crate::replica::FEATURE_LEVEL) 3.
    ///
    /// # Errors
    ///
    /// As [`new`](Self::new).
    pub fn with_headers(
        topic: impl Into<Bytes>,
        timestamp: u64,
        records: &[WithHeaders],
    ) -> Result<Self, InvalidRecord> {
        Self::of(topic.into(), timestamp, records)
    }

    pub(super) fn of(
        topic: Bytes,
        timestamp: u64,
        records: &[impl Borrow<WithHeaders>],
    ) -> Result<Self, InvalidRecord> {
        let bytes = record::encode_borrowed(records)?;
        let count = u32::try_from(records.len()).map_err(|_| InvalidRecord::Count)?;
        Ok(Self { topic, expected: None, must_exist: false, timestamp, count, records: bytes })
    }

    /// Decodes `command` if it is an append.
    #[doc(hidden)]
    pub fn peek(command: &Bytes) -> Option<Self> {
        if command.first() != Some(&APPEND) {
            return None;
        }
        let mut input = command.slice(1..);
        let topic = take_name(&mut input)?;
        Self::take(topic, input).ok()
    }

    /// Removes and returns the topic id that follows the records, if present.
    #[doc(hidden)]
    pub fn take_id(&mut self, level: u32) -> Option<u64> {
        self.expected?;
        let (end, _) = record::length(&self.records, self.count, level)?;
        let id = self.records.get(end..)?.try_into().ok()?;
        self.records.truncate(end);
        Some(u64::from_le_bytes(id))
    }

    fn put(&self, out: &mut BytesMut) {
        out.reserve(25 + self.topic.len() + self.records.len());
        begin(out, APPEND, &self.topic);
        let expects = if self.expected.is_some() { EXPECTS } else { 0 };
        out.put_u8(expects | if self.must_exist { MUST_EXIST } else { 0 });
        out.put_u64_le(self.expected.unwrap_or(0));
        out.put_u64_le(self.timestamp);
        out.put_u32_le(self.count);
        out.put_slice(&self.records);
    }

    fn take(topic: Bytes, mut input: Bytes) -> Result<Self, InvalidCommand> {
        let flags = input.u8()?;
        let expected = input.u64()?;
        let expects = flags & EXPECTS != 0;
        if flags & !(EXPECTS | MUST_EXIST) != 0 || (!expects && expected != 0) {
            return Err(InvalidCommand::Damaged);
        }
        Ok(Self {
            topic,
            expected: expects.then_some(expected),
            must_exist: flags & MUST_EXIST != 0,
            timestamp: input.u64()?,
            count: input.u32()?,
            records: input,
        })
    }
}

impl Expected {
    fn put(self, out: &mut BytesMut) {
        let (kind, offset) = match self {
            Self::Any => (0, 0),
            Self::Absent => (1, 0),
            Self::Offset(offset) => (2, offset),
        };
        out.put_u8(kind);
        out.put_u64_le(offset);
    }

    fn take(input: &mut Bytes) -> Result<Self, InvalidCommand> {
        match (input.u8()?, input.u64()?) {
            (0, 0) => Ok(Self::Any),
            (1, 0) => Ok(Self::Absent),
            (2, offset) => Ok(Self::Offset(offset)),
            _ => Err(InvalidCommand::Damaged),
        }
    }
}

fn begin(out: &mut BytesMut, kind: u8, topic: &[u8]) {
    out.put_u8(kind);
    put_name(out, topic);
}

fn take_options(input: &mut Bytes) -> Result<TopicOptions, InvalidCommand> {
    TopicOptions::take(input).map_err(|_| InvalidCommand::Options)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::log::options::Compaction;
    use proptest::prelude::*;

    fn some_name() -> impl Strategy<Value = Bytes> {
        "[a-z0-9._-]{1,12}".prop_map(|name| Bytes::from(name.into_bytes()))
    }

    fn some_options() -> impl Strategy<Value = TopicOptions> {
        let some = || prop::option::of(1_u64..1_000);
        let compaction = prop::option::of((0_u64..1_000, 0_u64..1_000, 1_u8..=100));
        (some(), some(), some(), compaction, 1_u32..1_000_000).prop_map(
            |(age, bytes, records, compaction, record_bytes_max)| TopicOptions {
                age: age.map(Duration::from_secs),
                bytes,
                records,
                compaction: compaction.map(|(after, tombstones_for, dirty_percent)| {
                    let [after, tombstones_for] = [after, tombstones_for].map(Duration::from_secs);
                    Compaction { after, tombstones_for, dirty_percent }
                }),
                record_bytes_max,
            },
        )
    }

    fn some_append() -> impl Strategy<Value = Append> {
        let numbers = (prop::option::of(any::<u64>()), any::<bool>(), any::<u64>(), any::<u32>());
        (some_name(), numbers, prop::collection::vec(any::<u8>(), 0..20)).prop_map(
            |(topic, (expected, must_exist, timestamp, count), records)| {
                let records = records.into();
                Append { topic, expected, must_exist, timestamp, count, records }
            },
        )
    }

    fn some_command() -> impl Strategy<Value = Command> {
        let expected = prop_oneof![
            Just(Expected::Any),
            Just(Expected::Absent),
            any::<u64>().prop_map(Expected::Offset)
        ];
        prop_oneof![
            some_append().prop_map(Command::Append),
            (some_name(), some_options())
                .prop_map(|(topic, options)| Command::Create { topic, options }),
            (some_name(), some_options())
                .prop_map(|(topic, options)| Command::Configure { topic, options }),
            some_name().prop_map(|topic| Command::Delete { topic }),
            (some_name(), any::<u64>()).prop_map(|(topic, before)| Command::Trim { topic, before }),
            (some_name(), some_name(), expected, any::<u64>()).prop_map(
                |(topic, cursor, expected, offset)| {
                    Command::SetCursor { topic, cursor, expected, offset }
                }
            ),
            (some_name(), some_name())
                .prop_map(|(topic, cursor)| Command::ClearCursor { topic, cursor }),
            (some_name(), prop::collection::vec(any::<u8>(), 0..20))
                .prop_map(|(topic, command)| Command::Group { topic, command: command.into() }),
            prop::collection::vec(any::<u8>(), 0..20)
                .prop_map(|parts| Command::Carry(parts.into())),
            any::<(u32, u32)>().prop_map(|(seen, step)| Command::Clock { seen, step }),
        ]
    }

    proptest! {
        /// Commands persist in the Raft log, so they must decode to exactly what was encoded.
        #[test]
        fn commands_round_trip(command in some_command()) {
            let bytes = command.encode().unwrap();
            prop_assert_eq!(Command::decode(&bytes), Ok(command.clone()));
            let Command::Append(append) = command else {
                prop_assert_eq!(Append::peek(&bytes), None);
                if matches!(command, Command::Carry(_) | Command::Group { .. }) {
                    return Ok(());
                }
                // Apart from opaque bodies, only the records of an append may have any length.
                for cut in 0..bytes.len() {
                    let options = match Command::decode(&bytes.slice(..cut)) {
                        Ok(Command::Create { options, .. } | Command::Configure { options, .. }) => {
                            options
                        }
                        other => {
                            prop_assert!(other.is_err(), "cut at {}", cut);
                            continue;
                        }
                    };
                    // This shorter form occurs in logs written before compaction was introduced.
                    prop_assert_eq!((options.compaction, bytes.len() - cut), (None, 17));
                }
                let mut long = BytesMut::from(&bytes[..]);
                long.put_u8(0);
                prop_assert!(Command::decode(&long.freeze()).is_err());
                return Ok(());
            };
            prop_assert_eq!(Append::peek(&bytes), Some(append));
        }

        /// Arbitrary client input is decoded or rejected without panicking.
        #[test]
        fn no_bytes_panic(bytes in prop::collection::vec(any::<u8>(), 0..60)) {
            let bytes = Bytes::from(bytes);
            drop(Command::decode(&bytes));
            drop(Append::peek(&bytes));
        }
    }

    /// Names are user input and end up in tables and files.
    #[test]
    fn names_and_options_are_checked_before_they_are_proposed() {
        let topic = Bytes::from_static(b"a/b");
        assert_eq!(Command::Delete { topic: topic.clone() }.encode(), Err(InvalidCommand::Name));
        let clear = Command::ClearCursor { topic: Bytes::from_static(b"a"), cursor: topic };
        assert_eq!(clear.encode(), Err(InvalidCommand::Name));
        let options = TopicOptions { bytes: Some(0), ..TopicOptions::default() };
        let create = Command::Create { topic: Bytes::from_static(b"a"), options };
        assert_eq!(create.encode(), Err(InvalidCommand::Options));
    }
}
