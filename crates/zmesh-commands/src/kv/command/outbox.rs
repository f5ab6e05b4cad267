//! What the commands and responses of the outbox consist of: feeds, lanes and their entries.
//!
//! Pure.

use bytes::Bytes;
use zmesh_base::internals;
use zmesh_protocol::json::encoded;

use super::{InvalidCommand, KEY_BYTES_MAX, Settled};
use crate::codec::{Key, List, Malformed, Name, NonDefault, Optional, Plain, Reader, Tagged, Wire};
use crate::log::relayed::Parcel;
use crate::log::schedule::Due;
use crate::log::{ValidName, is_name};

/// Maximum topics per branch of a transaction, and maximum deliveries.
pub const OUTPUTS_MAX: usize = zmesh_base::limit::TRANSACTION_OUTPUTS;
/// Maximum feeds per store.
pub const FEEDS_MAX: usize = zmesh_base::limit::FEEDS;
/// Maximum bytes of the reason why a lane is blocked.
pub const REASON_BYTES_MAX: usize = 512;

/// A feed, which appends every change of the keys with a prefix to a topic.
#[derive(Clone, Debug, Eq, PartialEq, Wire)]
#[non_exhaustive]
#[wire(error = InvalidCommand, check = Self::check_limits)]
#[wire(ensure = |it: &Self| it.check_names().is_ok())]
pub struct Feed {
    /// The name of the feed.
    #[wire(with = Name)]
    pub name: String,
    /// The topic.
    #[wire(with = Name)]
    pub topic: String,
    /// The prefix of the keys.
    #[wire(with = Key)]
    pub prefix: Bytes,
    /// The topic's record limit when the feed was created. A value that would exceed it is
    /// described instead of copied.
    pub record_bytes_max: u32,
    /// While the feed still copies the keys that existed at its creation, the next of them.
    #[wire(with = Optional<Key>)]
    pub copying: Option<Bytes>,
}

/// What the outbox holds for one topic.
#[derive(Clone, Debug, Default, Eq, PartialEq, serde::Serialize, Wire)]
pub struct Backlog {
    /// The topic.
    #[wire(with = Name)]
    pub topic: String,
    /// The number of records that wait to be appended.
    pub records: u64,
    /// The number of acknowledgements that wait to reach the topic's consumer groups.
    pub acks: u64,
    /// The size of both, as counted against the store's limit.
    pub bytes: u64,
    /// When the oldest of them was committed, in milliseconds since the Unix epoch, or 0.
    pub oldest_ms: u64,
    /// Whether a feed is still copying its initial keys to the topic.
    pub is_copying: bool,
    /// Why the log does not accept the oldest record or acknowledgement, if it has refused it.
    #[wire(with = NonDefault<Key>)]
    pub blocked: Option<String>,
}

/// One incarnation of a consumer group.
#[derive(Clone, Debug, Eq, Ord, PartialEq, PartialOrd, Wire)]
#[wire(ensure = |it: &Self| is_name(&it.topic))]
pub struct GroupId {
    #[wire(with = Name)]
    pub topic: Bytes,
    #[wire(with = Name)]
    pub name: String,
    pub id: u64,
}

/// A record as one consumer group processes it. All deliveries of the record have the same job.
#[derive(Clone, Debug, Eq, PartialEq, Wire)]
pub struct ClaimedJob {
    pub group: GroupId,
    /// See [`Lineage`](crate::log::relayed::Lineage).
    pub epoch: u64,
    pub offset: u64,
}

/// What one branch of a transaction adds to the outbox.
#[derive(Clone, Debug, Default, Eq, PartialEq, Wire)]
pub struct Output {
    pub parcels: Vec<Parcel>,
    pub jobs: Vec<ClaimedJob>,
}

/// Records that a transaction schedules. They enter the outbox when they are due.
#[derive(Clone, Debug, Eq, PartialEq, Wire)]
pub struct DelayedParcel {
    pub due: Due,
    pub parcel: Parcel,
}

/// One queue of the outbox. Lanes do not wait for each other.
#[derive(Clone, Debug, Eq, Ord, PartialEq, PartialOrd, Wire)]
pub struct Lane {
    #[wire(with = ValidName, invalid = Malformed)]
    pub topic: Bytes,
    /// Whether it holds acknowledgements instead of records.
    pub is_acks: bool,
}

/// One element of a lane.
#[derive(Clone, Debug, Eq, PartialEq, Wire)]
pub struct LaneEntry {
    /// When it was committed, in milliseconds since the Unix epoch.
    pub time: u64,
    pub item: LaneItem,
}

#[derive(Clone, Debug, Eq, PartialEq, Wire)]
pub enum LaneItem {
    /// All records of one transaction for the topic.
    #[wire(tag = 0)]
    Records(Parcel),
    /// One record of a feed.
    #[wire(tag = 1)]
    Change(Parcel),
    #[wire(tag = 2)]
    Ack(ClaimedJob),
}

/// The backlogs, sorted by topic, and the store's revision.
#[derive(Clone, Debug, Eq, PartialEq, Wire)]
#[wire(tag = [17, 0])]
pub struct BacklogList {
    pub revision: u64,
    pub backlogs: Vec<Backlog>,
}

/// The next entries of a lane, each with its sequence number.
#[derive(Clone, Debug, Eq, PartialEq, Wire)]
#[wire(tag = [17, 1])]
pub struct LanePage {
    /// The store's id in the log.
    pub source: u64,
    pub is_copying: bool,
    /// Why the lane is blocked, or empty.
    #[wire(with = Key)]
    pub reason: String,
    #[wire(with = List<(Plain, Plain)>)]
    pub entries: Vec<(u128, LaneEntry)>,
}

/// The response to a transaction that has outputs.
#[derive(Clone, Debug, Eq, PartialEq, Wire)]
pub enum Transacted {
    #[wire(tag = 18)]
    Committed {
        source: u64,
        #[wire(with = Tagged<7>)]
        settled: Settled,
    },
    /// It did not run, because the jobs at these positions were processed before. Positions count
    /// the jobs of both branches.
    #[wire(tag = [19, 0])]
    Processed { revision: u64, positions: Vec<u32> },
    /// It did not run, because the consumer group of a job may have been deleted and forgotten.
    /// Look it up again, and repeat the transaction with this revision as `checked`.
    #[wire(tag = [19, 2])]
    Unchecked { revision: u64 },
}

/// The response to the other commands of the outbox.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Wire)]
#[wire(tag = [19, 1])]
pub struct OutboxResponse {
    /// The number of records, feeds or rows that were removed.
    pub removed: u64,
}

impl Lane {
    pub fn records(topic: Bytes) -> Self {
        Self { topic, is_acks: false }
    }
}

impl LaneEntry {
    /// The number of records or acknowledgements in an encoded entry, without decoding it.
    pub fn count(encoded: &[u8]) -> u64 {
        let count = || {
            let (&kind, parcel) = encoded.get(size_of::<u64>()..)?.split_first()?;
            let mut count = parcel.get(usize::from(*parcel.first()?) + 2..).filter(|_| kind < 2)?;
            count.u32().ok()
        };
        count().unwrap_or(1).into()
    }

    pub fn parcel(&self) -> Option<&Parcel> {
        match &self.item {
            LaneItem::Records(parcel) | LaneItem::Change(parcel) => Some(parcel),
            LaneItem::Ack(_) => None,
        }
    }
}

#[internals]
impl Feed {
    /// Converts the feed to JSON. A prefix that is not UTF-8 is in base64.
    pub fn to_json(&self) -> serde_json::Value {
        let (prefix, encoding) = encoded(&self.prefix);
        serde_json::json!({
            "name": self.name, "topic": self.topic, "prefix": prefix, "key_encoding": encoding,
            "is_copying": self.copying.is_some(),
        })
    }

    /// Creates a feed that copies no keys.
    #[internal]
    pub(crate) fn new(name: String, topic: String, prefix: Bytes, record_bytes_max: u32) -> Self {
        Self { name, topic, prefix, record_bytes_max, copying: None }
    }

    fn check_limits(&self) -> Result<(), InvalidCommand> {
        let mut keys = self.copying.iter().chain([&self.prefix]);
        if keys.any(|key| key.len() > KEY_BYTES_MAX) {
            Err(InvalidCommand::Key)
        } else {
            self.check_names()
        }
    }

    fn check_names(&self) -> Result<(), InvalidCommand> {
        check_name(&self.name).and_then(|()| check_name(&self.topic))
    }
}

pub(crate) fn check_name(name: impl AsRef<[u8]>) -> Result<(), InvalidCommand> {
    if is_name(name.as_ref()) { Ok(()) } else { Err(InvalidCommand::Name) }
}

pub(crate) fn check_group(group: &GroupId) -> Result<(), InvalidCommand> {
    check_name(&group.topic).and_then(|()| check_name(&group.name))
}

pub(crate) fn check_reason(reason: &str) -> Result<(), InvalidCommand> {
    if reason.len() > REASON_BYTES_MAX { Err(InvalidCommand::Value) } else { Ok(()) }
}

pub(crate) fn check_outputs(outputs: &[Output]) -> Result<(), InvalidCommand> {
    if outputs.iter().any(|it| it.parcels.len().max(it.jobs.len()) > OUTPUTS_MAX) {
        return Err(InvalidCommand::Outputs);
    }
    outputs.iter().flat_map(|it| &it.parcels).try_for_each(|it| check_name(&it.topic))
}
