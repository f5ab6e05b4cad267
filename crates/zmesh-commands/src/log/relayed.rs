//! What the store's outbox sends to the log, and what the log responds.
//!
//! A source is a store, and a [sequence number](sequence) orders the entries of its outbox. Pure;
//! decoding never panics.

mod lineage;

use std::marker::PhantomData;

use bytes::{Bytes, BytesMut};
pub use lineage::{Lineage, Run};
use zmesh_base::feature::{Feature, LEVEL_MAX};
use zmesh_base::internals;

use super::command::answer::TopicView;
use super::command::refusal::Refusal;
use super::command::valid_name::ValidName;
use super::command::{Append, InvalidCommand};
use super::name::{is_name, take_name};
use super::options::TopicOptions;
use super::record::{self, InvalidRecord, WithHeaders};
use crate::codec::{Encoding, List, Malformed, Name, Plain, Tagged, Trailing, Value, Wire};

/// Encoded records for one topic, which are appended together.
#[derive(Clone, Debug, Eq, PartialEq, Wire)]
#[wire(ensure = Self::is_valid)]
pub struct Parcel {
    #[wire(with = Name)]
    pub topic: Bytes,
    /// Whether the records wait for a missing topic instead of creating it.
    pub must_exist: bool,
    pub count: u32,
    #[wire(with = Value)]
    pub records: Bytes,
}

/// Records that a store transaction has processed for a consumer group.
#[derive(Clone, Debug, Eq, PartialEq, Wire)]
#[wire(error = InvalidCommand)]
pub struct ProcessedJobs {
    pub topic: ValidName,
    #[wire(with = Name)]
    pub group: String,
    /// The id of the consumer group.
    pub id: u64,
    /// The epoch and offset of each.
    #[wire(with = List<(Plain, Plain)>)]
    pub records: Vec<(u64, u64)>,
}

/// The offset of a transaction's first record.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Wire)]
pub enum RelayedOffset {
    #[wire(tag = [21, 0])]
    At(u64),
    /// The records have not arrived.
    #[wire(tag = [21, 1])]
    Pending,
    /// They were discarded, or arrived too long ago.
    #[wire(tag = [21, 2])]
    Unknown,
}

/// A response that is `None` if the log does not know the answer.
#[derive(Debug)]
pub struct OrUnknown<E = Plain>(PhantomData<E>);

impl<T, E: Encoding<T>> Encoding<Option<T>> for OrUnknown<E> {
    type Error = E::Error;

    fn size(value: &Option<T>) -> usize {
        value.as_ref().map_or(UNKNOWN.len(), E::size)
    }

    fn write(value: &Option<T>, out: &mut BytesMut) {
        match value {
            Some(value) => E::write(value, out),
            None => out.extend_from_slice(UNKNOWN),
        }
    }

    fn read(input: &mut Bytes) -> Result<Option<T>, E::Error> {
        if input != UNKNOWN {
            return E::read(input).map(Some);
        }
        input.clear();
        Ok(None)
    }
}

const UNKNOWN: &[u8] = &[21, 2];

/// What a topic accepts, and what it has received from a source.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq, Wire)]
#[wire(error = InvalidCommand, tag = 20)]
pub struct Intake {
    /// The sequence number of the last entry that was appended, or 0.
    pub through: u128,
    pub is_mirror: bool,
    /// `None` if the topic does not exist.
    #[wire(with = Trailing<Tagged<4>>)]
    pub view: Option<TopicView>,
}

/// Where a topic has put the entries of a source.
#[derive(Clone, Debug, Default, Eq, PartialEq, Wire)]
pub struct Placements {
    /// The sequence number of the last entry that was appended, or 0.
    pub through: u128,
    /// The end offset of the topic.
    pub end: u64,
    /// The recent appends in order: the sequence number of the last entry before each, and the
    /// offset of its first record. The records of one append are consecutive.
    #[wire(with = List<(Plain, Plain)>)]
    pub appends: Vec<(u128, u64)>,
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

    fn is_valid(&self) -> bool {
        let level = Feature::Outbox.level();
        is_name(&self.topic) && record::walk(&self.records, self.count, level, drop).is_ok()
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

#[internals]
impl TopicOptions {
    /// Checks encoded records against the size limit, and against the need for keys.
    #[internal]
    pub(crate) fn admit(&self, records: &Bytes, count: u32, level: u32) -> Result<(), Refusal> {
        let limit = u64::from(self.record_bytes_max);
        let mut largest = 0;
        let mut all_have_keys = true;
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

/// Reads the name of a topic.
pub fn name(input: &mut Bytes) -> Result<Bytes, Malformed> {
    take_name(input).ok_or(Malformed)
}
