//! Shell: Whether a driver makes progress, in a form that other threads can judge.
//!
//! A blocked driver cannot report that it is blocked. So each turn extends a deadline, and whoever
//! asks compares that with the clock. An idle driver still turns at every Raft tick.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use crate::time::Time;

/// The least time without progress after which a replica counts as stalled.
const STALL_TIMEOUT_MIN: Duration = Duration::from_secs(2);

/// The signs of progress of one driver.
#[derive(Debug)]
pub(super) struct DriverPulse {
    /// The millisecond from which the driver counts as blocked.
    deadline_ms: AtomicU64,
    is_disk_hung: AtomicBool,
    pub(super) is_catching_up: AtomicBool,
}

impl DriverPulse {
    pub(super) const fn new() -> Self {
        Self {
            deadline_ms: AtomicU64::new(u64::MAX),
            is_disk_hung: AtomicBool::new(false),
            is_catching_up: AtomicBool::new(true),
        }
    }

    /// Records progress, and when more is due.
    pub(super) fn extend(&self, deadline: Time) {
        self.deadline_ms.store(millis(deadline), Ordering::Release);
    }

    /// Records whether a disk operation is overdue, and logs a change.
    pub(super) fn set_disk_hung(&self, group: &str, is_hung: bool) {
        match (self.is_disk_hung.swap(is_hung, Ordering::Relaxed), is_hung) {
            (false, true) => tracing::warn!(group, "stalled: the disk does not respond"),
            (true, false) => tracing::info!(group, "the disk responds again"),
            (false, false) | (true, true) => {}
        }
    }

    /// Records that the driver has ended, so that no progress is due.
    pub(super) fn end(&self) {
        self.deadline_ms.store(u64::MAX, Ordering::Release);
        self.is_disk_hung.store(false, Ordering::Relaxed);
    }

    pub(super) fn is_blocked(&self, now: Time) -> bool {
        millis(now) >= self.deadline_ms.load(Ordering::Acquire)
    }

    pub(super) fn is_stalled(&self, now: Time) -> bool {
        self.is_blocked(now) || self.is_disk_hung.load(Ordering::Relaxed)
    }
}

/// How long a turn or a disk operation may take. A longer election timeout declares longer pauses
/// to be normal.
pub(super) fn stall_timeout(election_timeout_max: Duration) -> Duration {
    STALL_TIMEOUT_MIN.max(election_timeout_max)
}

fn millis(time: Time) -> u64 {
    u64::try_from(time.since_start().as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn driver_is_stalled_from_a_missed_turn_or_a_hung_sync_until_it_continues() {
        let pulse = DriverPulse::new();
        let at = |it| Time::from_start(Duration::from_secs(it));
        assert!(!pulse.is_stalled(at(60)), "it has not started");
        pulse.extend(at(62));
        assert_eq!((pulse.is_stalled(at(61)), pulse.is_stalled(at(62))), (false, true));
        pulse.extend(at(70));
        pulse.set_disk_hung("kv", true);
        assert_eq!((pulse.is_blocked(at(68)), pulse.is_stalled(at(68))), (false, true));
        pulse.end();
        assert!(!pulse.is_stalled(at(600)));
    }
}
