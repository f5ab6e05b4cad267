//! The timers of one consumer group on the replicated clock; [`timing`](super::timing) runs them.
//!
//! Pure.

use std::collections::BTreeSet;
use std::time::Duration;

/// A consumer group's view of the replicated clock.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(super) struct GroupClock {
    /// The log time of the last change.
    pub(super) now: u64,
    /// The timers, each with the first log time at which it is due.
    pub(super) queue: BTreeSet<(u64, GroupTimer)>,
}

/// What a timer measures.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(super) enum GroupTimer {
    /// The ack timeout of the record at this offset.
    Ack(u64),
    /// The redelivery delay of the record at this offset.
    Delay(u64),
    /// The session timeout of the consumer with this id.
    Session(u64),
}

/// The first log time at which `duration` has certainly passed: a stamp is rounded down.
pub(super) fn due(now: u64, duration: Duration) -> u64 {
    now.saturating_add(u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)).saturating_add(1)
}
