//! The timers of one consumer group on the replicated clock; [`timing`](super::timing) runs them.
//!
//! Pure.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::cow::Map;

/// A consumer group's view of the replicated clock.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub(super) struct GroupClock {
    /// The log time of the last change.
    pub(super) now: u64,
    /// The timeouts, each with the first log time at which it is due.
    pub(super) timeouts: BTreeSet<(u64, GroupTimer)>,
    /// The same for the delays, by offset. There may be millions.
    pub(super) delays: Map<(u64, u64), ()>,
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

impl GroupClock {
    pub(super) fn start(&mut self, time: u64, timer: GroupTimer) {
        match timer {
            GroupTimer::Delay(offset) => _ = self.delays.insert((time, offset), ()),
            GroupTimer::Ack(_) | GroupTimer::Session(_) => _ = self.timeouts.insert((time, timer)),
        }
    }

    pub(super) fn cancel(&mut self, time: u64, timer: GroupTimer) {
        match timer {
            GroupTimer::Delay(offset) => _ = self.delays.remove(&(time, offset)),
            GroupTimer::Ack(_) | GroupTimer::Session(_) => _ = self.timeouts.remove(&(time, timer)),
        }
    }

    /// The timer that is due first, with its time.
    pub(super) fn first(&self) -> Option<(u64, GroupTimer)> {
        let timeout = self.timeouts.first().copied();
        if self.delays.is_empty() {
            return timeout;
        }
        let delay =
            self.delays.iter().next().map(|((time, at), ())| (*time, GroupTimer::Delay(*at)));
        timeout.into_iter().chain(delay).min()
    }
}

/// The first log time at which `duration` has certainly passed: a stamp is rounded down.
pub(super) fn due(now: u64, duration: Duration) -> u64 {
    now.saturating_add(u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)).saturating_add(1)
}
