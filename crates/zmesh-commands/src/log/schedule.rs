//! The limits of scheduled records, and what their commands and responses contain.
//!
//! Times are wall-clock times. Pure; decoding never panics.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use bytes::Bytes;

use super::batch::{Batch, Batches};
use super::options::AGE_MAX;
use crate::codec::Wire;

/// The header that a scheduled record gets when it is appended to its topic. It holds the record's
/// id.
pub const SCHEDULED_HEADER: &str = "zmesh-scheduled";
/// Maximum pending scheduled records per Raft group, across all topics.
///
/// This applies below feature level 5. From then on, only memory limits them.
pub const SCHEDULED_MAX: u64 = 5_000_000;
/// How far in the future a record can be scheduled: 100 years.
pub const SCHEDULE_DELAY_MAX: Duration = AGE_MAX;

/// Maximum ids per listing and per cancellation.
pub const IDS_MAX: u32 = 10_000;
/// Ids and due times of copied records are below this, which keeps them far from overflow.
pub const NUMBER_MAX: u64 = 1 << 60;

/// When a record is due, in milliseconds.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Wire)]
pub enum Due {
    /// This long after the command's stamp.
    #[wire(tag = 1)]
    After(u64),
    /// At this time since the Unix epoch.
    #[wire(tag = 0)]
    At(u64),
}

impl Due {
    pub fn after(delay: Duration) -> Self {
        Self::After(millis(delay))
    }

    pub fn at(time: SystemTime) -> Self {
        Self::At(millis(time.duration_since(UNIX_EPOCH).unwrap_or_default()))
    }
}

/// Rounds up, so that a record is never early.
fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_nanos().div_ceil(1_000_000)).unwrap_or(u64::MAX)
}

/// The id of the first scheduled record, and when all are due.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Wire)]
#[wire(tag = 16)]
pub struct FirstScheduled {
    pub id: u64,
    pub due: u64,
}

/// A page of a topic's pending records, and the topic's state at the same instant.
#[derive(Clone, Debug, Default, Eq, PartialEq, Wire)]
#[wire(tag = 17)]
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
    /// Batches of one record, with its id as the base and its due time as the timestamp. The
    /// records are empty unless requested.
    #[wire(with = Batches)]
    pub items: Vec<Batch>,
}

impl Listing {
    pub fn encode(&self) -> Bytes {
        self.to_bytes()
    }

    /// The highest id that the page covers.
    pub fn through(&self) -> u64 {
        self.items.last().filter(|_| self.more).map_or(u64::MAX, |last| last.base)
    }
}

/// Whether a command may copy these items.
pub(super) fn are_items(items: &[Batch]) -> bool {
    let is_item = |item: &Batch| {
        item.count == 1 && (1..NUMBER_MAX).contains(&item.base) && item.timestamp < NUMBER_MAX
    };
    items.len() <= IDS_MAX as usize && items.iter().all(is_item)
}
