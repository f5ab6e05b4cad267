//! The commands of the first release, for programs that drive the state machine themselves.
//!
//! Clients and replicas use the [table](super::table), which has every command. Pure; decoding
//! never panics and copies nothing.

pub mod answer;
pub mod query;
pub mod refusal;
pub mod valid_name;

use std::borrow::Borrow;

use bytes::{BufMut, Bytes, BytesMut};

use super::name::is_name;
use super::options::TopicOptions;
use super::record::{self, InvalidRecord, Record, WithHeaders};
use crate::codec::{Encoding, Malformed, Name, Reader, Rest, Wire};
use valid_name::ValidName;

/// The length of the topic id that may follow a command.
pub(super) const TOPIC_ID_BYTES: usize = 8;

const APPEND: u8 = 1;
const EXPECTS: u8 = 1;
const MUST_EXIST: u8 = 2;

/// A command that modifies the log.
#[derive(Clone, Debug, Eq, PartialEq, Wire)]
#[wire(error = InvalidCommand, unknown = InvalidCommand::Unknown)]
pub enum Command {
    /// Appends records to a topic atomically.
    #[wire(tag = 1)]
    Append(Append),
    /// Relocates old records into this Raft log entry, so that their original entries can be
    /// truncated. The body is a list of parts, which is not decoded here; a part that does not
    /// match the log is skipped. Proposed by the leader.
    #[wire(tag = 10)]
    Carry(#[wire(with = Rest)] Bytes),
    /// Deletes a cursor. Succeeds if it does not exist.
    #[wire(tag = 7)]
    ClearCursor {
        /// The topic.
        #[wire(with = ValidName)]
        topic: Bytes,
        /// The cursor.
        #[wire(with = ValidName)]
        cursor: Bytes,
    },
    /// Advances the replicated clock that measures record age. Proposed by the leader.
    #[wire(tag = 8)]
    Clock {
        /// The clock value at the start of the measured interval, in seconds.
        seen: u32,
        /// The elapsed time, in seconds.
        step: u32,
    },
    /// Starts a compaction round or performs one step of it. The body is not decoded here; a step
    /// that does not match the log is rejected. Proposed by the leader.
    #[wire(tag = 11)]
    Compact(#[wire(with = Rest)] Bytes),
    /// Replaces the options of a topic.
    #[wire(tag = 3)]
    Configure {
        /// The topic.
        #[wire(with = ValidName)]
        topic: Bytes,
        /// The complete new options.
        options: TopicOptions,
    },
    /// Creates a topic. Succeeds if it already exists with the same options.
    #[wire(tag = 2)]
    Create {
        /// The topic.
        #[wire(with = ValidName)]
        topic: Bytes,
        /// The topic options.
        options: TopicOptions,
    },
    /// Deletes a topic and all its contents. Succeeds if it does not exist.
    #[wire(tag = 4)]
    Delete {
        /// The topic.
        #[wire(with = ValidName)]
        topic: Bytes,
    },
    /// A consumer group command. Like an append, creating or joining a consumer group creates a
    /// missing topic.
    #[wire(tag = 9)]
    Group {
        /// The topic.
        #[wire(with = ValidName)]
        topic: Bytes,
        /// A [`GroupCommand`](super::consumers::GroupCommand), which is not decoded here.
        #[wire(with = Rest)]
        command: Bytes,
    },
    /// Sets a cursor.
    #[wire(tag = 6)]
    SetCursor {
        /// The topic.
        #[wire(with = ValidName)]
        topic: Bytes,
        /// The cursor.
        #[wire(with = ValidName)]
        cursor: Bytes,
        /// The precondition on the current value.
        expected: Expected,
        /// Its new offset.
        offset: u64,
    },
    /// Removes the records below an offset.
    #[wire(tag = 5)]
    Trim {
        /// The topic.
        #[wire(with = ValidName)]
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
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq, Wire)]
pub enum Expected {
    /// The cursor must not exist.
    #[wire(tag = [1, 0, 0, 0, 0, 0, 0, 0, 0])]
    Absent,
    /// No precondition.
    #[default]
    #[wire(tag = [0, 0, 0, 0, 0, 0, 0, 0, 0])]
    Any,
    /// The cursor must be at this offset.
    #[wire(tag = 2)]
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
        self.validate().map(|()| self.to_bytes())
    }

    /// Decodes a command. Variable-length fields are slices of `bytes`. The records of an append
    /// are not validated.
    ///
    /// # Errors
    ///
    /// [`InvalidCommand`]: the input is malformed.
    pub fn decode(bytes: &Bytes) -> Result<Self, InvalidCommand> {
        Self::from_bytes(bytes.clone())
    }

    /// Like [`encode`](Self::encode), but restricts the command to the topic with this id.
    #[doc(hidden)]
    pub fn encode_with_id(&self, id: u64) -> Result<Bytes, InvalidCommand> {
        Ok(with_topic_id(self.encode()?, id))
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

    fn validate(&self) -> Result<(), InvalidCommand> {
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

    /// Like [`new`](Self::new), but for records with headers, which require feature
    /// level 3.
    ///
    /// # Errors
    ///
    /// As [`new`](Self::new).
    pub fn with_headers(
        topic: impl Into<Bytes>,
        timestamp: u64,
        records: &[WithHeaders],
    ) -> Result<Self, InvalidRecord> {
        append_of(topic.into(), timestamp, records)
    }

    /// Decodes `command` if it is an append.
    #[doc(hidden)]
    pub fn peek(command: &Bytes) -> Option<Self> {
        let mut input = command.starts_with(&[APPEND]).then(|| command.slice(1..))?;
        Self::read(&mut input).ok()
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
}

impl Wire for Append {
    type Error = InvalidCommand;

    fn size(&self) -> usize {
        22 + self.topic.len() + self.records.len()
    }

    fn write(&self, out: &mut BytesMut) {
        Name::write(&self.topic, out);
        let expects = if self.expected.is_some() { EXPECTS } else { 0 };
        out.put_u8(expects | if self.must_exist { MUST_EXIST } else { 0 });
        out.put_u64_le(self.expected.unwrap_or(0));
        out.put_u64_le(self.timestamp);
        out.put_u32_le(self.count);
        out.put_slice(&self.records);
    }

    fn read(input: &mut Bytes) -> Result<Self, InvalidCommand> {
        let topic = <ValidName as Encoding<Bytes>>::read(input)?;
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
            records: std::mem::take(input),
        })
    }

    fn check(&self) -> Result<(), InvalidCommand> {
        <ValidName>::validate(&self.topic)
    }
}

impl Wire for TopicOptions {
    type Error = InvalidCommand;

    fn size(&self) -> usize {
        45
    }

    fn write(&self, out: &mut BytesMut) {
        self.put(out);
    }

    fn read(input: &mut Bytes) -> Result<Self, InvalidCommand> {
        Self::take(input).map_err(|_| InvalidCommand::Options)
    }
}

/// Like [`Append::with_headers`], for records that may be borrowed.
///
/// # Errors
///
/// As [`Append::new`].
pub fn append_of(
    topic: Bytes,
    timestamp: u64,
    records: &[impl Borrow<WithHeaders>],
) -> Result<Append, InvalidRecord> {
    let bytes = record::encode_borrowed(records)?;
    let count = u32::try_from(records.len()).map_err(|_| InvalidRecord::Count)?;
    Ok(Append { topic, expected: None, must_exist: false, timestamp, count, records: bytes })
}

/// Restricts an encoded command to the topic with this id.
pub fn with_topic_id(command: Bytes, id: u64) -> Bytes {
    let mut out = BytesMut::from(command);
    out.put_u64_le(id);
    out.freeze()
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
