//! Whether the consumer groups of a topic need an operator. The metrics, the status and the console
//! all report these verdicts of the log.
//!
//! Pure.

use super::groups::GroupStatus;
use crate::codec::Wire;

/// The verdicts on one topic.
#[derive(Clone, Debug, Default, Eq, PartialEq, Wire)]
pub struct TopicHealth {
    /// The records of a queue that has neither a consumer group nor a cursor.
    pub unclaimed: u64,
    /// The first consumer groups by name, without the temporary ones that take no acknowledgements.
    pub groups: Vec<GroupHealth>,
}

/// The verdicts on one consumer group.
#[derive(Clone, Debug, Eq, PartialEq, Wire)]
pub struct GroupHealth {
    /// Its numbers.
    pub status: GroupStatus,
    /// The records that it could deliver now, if nobody works for it and it is not paused.
    pub unattended: u64,
    /// The records that were removed before it had finished them. `None` in a topic in which new
    /// records replace old ones by design.
    pub lost: Option<u64>,
}
