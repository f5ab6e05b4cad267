//! What the responses of consumer groups consist of.
//!
//! Pure; decoding never panics, and its allocations are bounded by the input size.

use std::time::Duration;

use zmesh_base::internals;

use super::fields::{GroupText, RoundedUp};
use super::options::GroupOptions;
use crate::codec::Wire;

/// A record assigned to a consumer.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Wire)]
pub struct Delivered {
    /// The offset of the record.
    pub offset: u64,
    /// The delivery number, needed to settle it.
    pub delivery: u64,
    /// The delivery attempt, starting at 1.
    pub tries: u32,
}

/// Identifies a delivery that is being settled.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Wire)]
pub struct Settlement {
    /// The offset of the record.
    pub offset: u64,
    /// The delivery number. Only the record's latest delivery is valid.
    pub delivery: u64,
}

/// A consumer's verdict on a record.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Wire)]
pub enum Verdict {
    /// Processing succeeded.
    #[wire(tag = 0)]
    Ack,
    /// Processing failed. The record is redelivered, or becomes a dead letter if its attempts are
    /// used up.
    #[wire(tag = 1)]
    Again {
        /// The minimum delay before redelivery; at most one day.
        #[wire(with = RoundedUp)]
        after: Duration,
    },
    /// Processing failed permanently. The record becomes a dead letter.
    #[wire(tag = 2)]
    Bury,
    /// The consumer needs more time. The ack timeout restarts.
    #[wire(tag = 3)]
    Extend,
    /// The consumer returns the record unprocessed. This does not count as an attempt.
    #[wire(tag = 4)]
    Release,
}

/// The outcome of an operation for one record.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Wire, serde::Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Outcome {
    /// The operation was applied.
    #[wire(tag = 0)]
    Done,
    /// Not applied: the consumer group has reached its limit of pending records.
    #[wire(tag = 2)]
    Full,
    /// Not applied: the record was reassigned, is already done, is no longer retained, or is not a
    /// dead letter.
    #[wire(tag = 1)]
    Stale,
}

/// A record that failed permanently or used up its attempts. It remains in the topic.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Wire, serde::Serialize)]
pub struct DeadLetter {
    /// The offset of the record.
    pub offset: u64,
    /// The number of delivery attempts.
    pub tries: u32,
}

/// The status of a consumer.
#[derive(Clone, Debug, Eq, PartialEq, Wire, serde::Serialize)]
pub struct MemberStatus {
    /// The consumer id.
    pub id: u64,
    /// The consumer name.
    #[wire(with = GroupText)]
    pub name: String,
    /// The number of records assigned to the consumer.
    pub in_flight: u32,
}

/// The status of a consumer group.
#[derive(Clone, Debug, Eq, PartialEq, Wire, serde::Serialize)]
pub struct GroupStatus {
    /// The name of the consumer group.
    #[wire(with = GroupText)]
    pub name: String,
    /// The options of the consumer group.
    pub options: GroupOptions,
    /// The low-water mark: all records below this offset are done or are dead letters.
    pub floor: u64,
    /// The lowest offset that was never delivered. With ordering by key, it is the offset up to
    /// which the consumer group has read ahead.
    pub next: u64,
    /// Records of the topic that are neither done nor dead letters.
    pub lag: u64,
    /// Records currently assigned to consumers.
    pub in_flight: u64,
    /// Records ready for redelivery.
    pub available: u64,
    /// Records waiting for a redelivery delay to pass.
    pub delayed: u64,
    /// The number of dead letters.
    pub dead: u64,
    /// The number of consumers.
    pub members: u64,
    /// Counters since the consumer group was created.
    pub counts: Counts,
}

/// Counters of a consumer group since its creation.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq, Wire, serde::Serialize)]
pub struct Counts {
    /// Records that were acknowledged.
    pub acked: u64,
    /// Redeliveries.
    pub redelivered: u64,
    /// Deliveries that exceeded the ack timeout.
    pub expired: u64,
    /// Consumers removed by the session timeout.
    pub lost: u64,
    /// Records that became dead letters.
    pub buried: u64,
    /// Dead letters that were dropped.
    pub dropped: u64,
    /// Records removed from the topic before they were done.
    pub skipped: u64,
}

#[internals]
impl Counts {
    /// The counters in wire order.
    #[internal]
    pub(crate) const fn numbers(&self) -> [u64; 7] {
        let Self { acked, redelivered, expired, lost, buried, dropped, skipped } = *self;
        [acked, redelivered, expired, lost, buried, dropped, skipped]
    }
}
