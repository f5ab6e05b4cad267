//! What the commands of the log's [table](super::table) consist of.
//!
//! Pure; decoding never panics and copies nothing.

pub mod answer;
pub mod query;
pub mod refusal;
pub mod valid_name;

use std::borrow::Borrow;

use bytes::{BufMut, Bytes, BytesMut};
use valid_name::ValidName;

use super::options::TopicOptions;
use super::record::{self, InvalidRecord, Record, WithHeaders};
use crate::codec::{Encoding, Malformed, Name, Reader, Wire};

/// The length of the topic id that may follow a command.
pub(super) const TOPIC_ID_BYTES: usize = 8;

const APPEND: u8 = 1;
const EXPECTS: u8 = 1;
const MUST_EXIST: u8 = 2;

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

    /// Like [`new`](Self::new), but for records with headers.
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
    pub fn peek(command: &Bytes) -> Option<Self> {
        let mut input = command.starts_with(&[APPEND]).then(|| command.slice(1..))?;
        Self::read(&mut input).ok()
    }

    /// Removes and returns the topic id that follows the records, if present.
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

    use proptest::prelude::*;

    use super::*;
    use crate::codec::Row;
    use crate::log::options::Compaction;
    use crate::log::table::{
        AdvanceAge, ChangeGroups, ClearCursor, ConfigureTopic, CreateTopic, DeleteTopic,
        LogCommand, RelocateRecords, SetCursor, TrimTopic,
    };

    fn decode(bytes: &Bytes) -> Result<LogCommand, InvalidCommand> {
        LogCommand::decode(bytes, |_| true).ok_or(InvalidCommand::Unknown)?
    }

    fn some_name() -> impl Strategy<Value = ValidName> {
        "[a-z0-9._-]{1,12}".prop_map(|name| Bytes::from(name).try_into().unwrap())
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
                Append {
                    topic: Bytes::clone(&topic),
                    expected,
                    must_exist,
                    timestamp,
                    count,
                    records,
                }
            },
        )
    }

    fn some_command() -> impl Strategy<Value = LogCommand> {
        let expected = prop_oneof![
            Just(Expected::Any),
            Just(Expected::Absent),
            any::<u64>().prop_map(Expected::Offset)
        ];
        prop_oneof![
            some_append().prop_map(LogCommand::Append),
            (some_name(), some_options()).prop_map(|(topic, options)| LogCommand::CreateTopic(
                CreateTopic { topic, options }
            )),
            (some_name(), some_options()).prop_map(|(topic, options)| LogCommand::ConfigureTopic(
                ConfigureTopic { topic, options }
            )),
            some_name().prop_map(|topic| LogCommand::DeleteTopic(DeleteTopic { topic })),
            (some_name(), any::<u64>())
                .prop_map(|(topic, before)| LogCommand::TrimTopic(TrimTopic { topic, before })),
            (some_name(), some_name(), expected, any::<u64>()).prop_map(
                |(topic, cursor, expected, offset)| {
                    LogCommand::SetCursor(SetCursor { topic, cursor, expected, offset })
                }
            ),
            (some_name(), some_name())
                .prop_map(|(topic, cursor)| LogCommand::ClearCursor(ClearCursor { topic, cursor })),
            (some_name(), prop::collection::vec(any::<u8>(), 0..20)).prop_map(
                |(topic, command)| LogCommand::ChangeGroups(ChangeGroups {
                    topic,
                    command: command.into()
                })
            ),
            prop::collection::vec(any::<u8>(), 0..20).prop_map(
                |parts| LogCommand::RelocateRecords(RelocateRecords { parts: parts.into() })
            ),
            any::<(u32, u32)>()
                .prop_map(|(seen, step)| LogCommand::AdvanceAge(AdvanceAge { seen, step })),
        ]
    }

    proptest! {
        /// Commands persist in the Raft log, so they must decode to exactly what was encoded.
        #[test]
        fn commands_round_trip(command in some_command()) {
            let bytes = command.request().unwrap();
            prop_assert_eq!(decode(&bytes), Ok(command.clone()));
            let LogCommand::Append(append) = command else {
                prop_assert_eq!(Append::peek(&bytes), None);
                if matches!(command, LogCommand::RelocateRecords(_) | LogCommand::ChangeGroups(_)) {
                    return Ok(());
                }
                // Apart from opaque bodies, only the records of an append may have any length.
                for cut in 0..bytes.len() {
                    let options = match decode(&bytes.slice(..cut)) {
                        Ok(LogCommand::CreateTopic(row)) => row.options,
                        Ok(LogCommand::ConfigureTopic(row)) => row.options,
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
                prop_assert!(decode(&long.freeze()).is_err());
                return Ok(());
            };
            prop_assert_eq!(Append::peek(&bytes), Some(append));
        }

        /// Arbitrary client input is decoded or rejected without panicking.
        #[test]
        fn no_bytes_panic(bytes in prop::collection::vec(any::<u8>(), 0..60)) {
            let bytes = Bytes::from(bytes);
            drop(decode(&bytes));
            drop(Append::peek(&bytes));
        }
    }

    /// Names are user input and end up in tables and files.
    #[test]
    fn names_and_options_are_checked_before_they_are_proposed() {
        let name = |text: &'static str| <ValidName>::try_from(Bytes::from(text));
        assert_eq!(name("a/b"), Err(InvalidCommand::Name));
        let append = Append::new("a/b", 0, &[Record::new("v")]).unwrap();
        assert_eq!(append.request(), Err(InvalidCommand::Name));
        let options = TopicOptions { bytes: Some(0), ..TopicOptions::default() };
        let create = CreateTopic { topic: name("a").unwrap(), options };
        assert_eq!(create.request(), Err(InvalidCommand::Options));
    }
}
