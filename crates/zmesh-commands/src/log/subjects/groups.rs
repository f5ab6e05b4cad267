//! The consumer groups of a topic with a subject index.
//!
//! Besides consumers that join, they serve callers without a session: a record is taken, and later
//! settled by its offset from any node. Only the ack timeout returns it.
//!
//! Pure. Times are milliseconds since the Unix epoch.
#![allow(missing_docs, reason = "not exported by `zmesh`")]

use std::time::Duration;

use bytes::Bytes;

use super::filter::SubjectFilter;
use crate::codec::{Name, Value, Wire};
use crate::log::consumers::{DeadLetter, GroupOptions, GroupPolicy};

/// All that the creator of a consumer group chooses, except for its start.
#[derive(Clone, Debug, Default, Eq, PartialEq, Wire)]
pub struct GroupDefinition {
    pub options: GroupOptions,
    pub policy: GroupPolicy,
    pub terms: GroupTerms,
}

/// What the subject index adds to the options of a consumer group.
#[derive(Clone, Debug, Default, Eq, PartialEq, Wire)]
pub struct GroupTerms {
    pub filter: SubjectFilter,
    pub acks: AckMode,
    /// If there are any, the ack timeout of each attempt. The last one repeats.
    pub ack_timeouts: Vec<Duration>,
    /// Gives up a record after its last attempt, instead of keeping it as a dead letter.
    pub forgets_dead: bool,
    /// Deletes the consumer group after this long without a consumer or an exchange.
    pub idle_timeout: Option<Duration>,
    /// Nothing is delivered before this time.
    pub paused_until: u64,
    /// The subject to whose subscribers the NATS ports deliver, or nothing.
    #[wire(with = Value)]
    pub pushes_to: Bytes,
    /// Text that the log only stores.
    #[wire(with = Value)]
    pub note: Bytes,
}

#[derive(Clone, Copy, Debug, Default, Eq, PartialEq, Wire)]
pub enum AckMode {
    #[default]
    #[wire(tag = 0)]
    Each,
    /// An acknowledgement covers the earlier offsets too.
    #[wire(tag = 1)]
    Cumulative,
    /// A record is finished when it is taken.
    #[wire(tag = 2)]
    None,
}

#[derive(Clone, Copy, Debug, Eq, PartialEq, Wire)]
pub enum GroupStart {
    /// It may lie beyond the end.
    #[wire(tag = 0)]
    Offset(u64),
    #[wire(tag = 1)]
    End,
    #[wire(tag = 2)]
    Time(u64),
    /// The last record that passes the filter.
    #[wire(tag = 3)]
    Last,
    /// The last record of each subject, then the new ones. Not with ordering by key.
    #[wire(tag = 4)]
    LastOfEach,
}

/// The result of defining a consumer group.
#[derive(Clone, Debug, Eq, PartialEq, Wire)]
pub enum GroupVerdict {
    #[wire(tag = 0)]
    Defined(Box<FilteredGroup>),
    /// It is not as the caller has last seen it.
    #[wire(tag = 1)]
    Changed,
    /// In a work queue, its filter overlaps that of another.
    #[wire(tag = 2)]
    Overlaps,
    #[wire(tag = 3)]
    TooMany,
}

/// The state of a consumer group.
#[derive(Clone, Debug, Eq, PartialEq, Wire)]
pub struct FilteredGroup {
    #[wire(with = Name)]
    pub name: String,
    pub id: u64,
    pub definition: GroupDefinition,
    pub created: u64,
    /// The time of the last exchange with a demand, of the last delivery and of the last ack, or 0.
    pub asked_at: u64,
    pub delivered_at: u64,
    pub acked_at: u64,
    /// The number of deliveries, and the offset after the newest delivered record (at first, the start).
    pub deliveries: u64,
    pub delivered_end: u64,
    /// The same for the part in which all is finished.
    pub finished_deliveries: u64,
    pub finished_end: u64,
    /// The records that were never delivered.
    pub waiting: u64,
    /// The delivered records that are unfinished, and those of them that were delivered again.
    pub unfinished: u64,
    pub redelivered: u64,
    pub is_paused: bool,
}

/// A consumer group that [pushes](GroupTerms::pushes_to).
#[derive(Clone, Debug, Eq, PartialEq, Wire)]
pub struct PushedGroup {
    #[wire(with = Name)]
    pub name: String,
    pub id: u64,
    #[wire(with = Value)]
    pub pushes_to: Bytes,
}

/// Settles a record, whichever of its deliveries the caller has.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Wire)]
pub enum OffsetVerdict {
    #[wire(tag = 0)]
    Ack,
    #[wire(tag = 1)]
    Retry(Duration),
    #[wire(tag = 2)]
    Extend,
    /// Makes it a dead letter, or finishes it if the consumer group forgets those.
    #[wire(tag = 3)]
    GiveUp,
    /// Nobody has received it, so the attempt does not count.
    #[wire(tag = 4)]
    Release,
}

/// How much a caller takes. Even a demand for no records shows that the consumer group is in use.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Wire)]
pub struct RecordDemand {
    /// At most 1,024 count.
    pub records: u32,
    pub bytes: u64,
    /// What each record counts instead of the topic's overhead.
    pub record_overhead: u32,
    /// Whether the first record may exceed `bytes`.
    pub takes_one: bool,
}

#[derive(Clone, Debug, Default, Eq, PartialEq, Wire)]
pub struct TakenRecords {
    /// In the order of delivery.
    pub records: Vec<TakenRecord>,
    /// Whether the next record did not fit into the bytes.
    pub is_cut: bool,
    /// Whether another record could be taken now.
    pub has_more: bool,
    /// The records that have used up their attempts since the last exchange.
    pub exhausted: Vec<DeadLetter>,
    /// The number of the consumer group's exchanges, including this one.
    pub exchanges: u64,
    /// As in [`FilteredGroup`], after this exchange.
    pub deliveries: u64,
    pub delivered_end: u64,
    pub waiting: u64,
}

#[derive(Clone, Copy, Debug, Eq, PartialEq, Wire)]
pub struct TakenRecord {
    pub offset: u64,
    pub time: u64,
    pub delivery: u64,
    pub tries: u32,
    /// The records that were never delivered, after this one.
    pub waiting: u64,
}
