//! Slow-disk detector: finds out whether the leader writes much more slowly than a quorum of
//! followers.
//!
//! It samples one entry at a time, and compares how long the leader's disk and a quorum of
//! followers take to persist it. If all disks are equally slow, or two of three are, the followers
//! are no faster and the leader keeps its role.
//!
//! Pure.

use std::time::Duration;

use crate::time::Time;

/// A write is late if it takes longer than the followers' latency times `LATE_FACTOR`, plus
/// `LATE_MARGIN`.
const LATE_FACTOR: u32 = 3;
const LATE_MARGIN: Duration = Duration::from_millis(10);
/// The number of consecutive late entries that marks a disk as slow. A single one may be an
/// outlier.
const LATE_MAX: u32 = 4;

/// Compares the leader's write latency with that of a quorum of followers.
#[derive(Debug)]
pub(super) struct SlowDiskDetector {
    /// A single entry that is late by this much marks the disk as slow.
    stall_timeout: Duration,
    sample: Option<Sample>,
    /// The number of consecutive late entries.
    late: u32,
}

/// The entry whose write is being timed.
#[derive(Clone, Copy, Debug)]
struct Sample {
    index: u64,
    began: Time,
    /// When a quorum of followers had persisted the entry.
    committed: Option<Time>,
}

impl Sample {
    fn is_late(&self, now: Time) -> bool {
        self.committed.is_some_and(|committed| {
            let others = committed.saturating_since(self.began);
            now.saturating_since(self.began) > others * LATE_FACTOR + LATE_MARGIN
        })
    }
}

impl SlowDiskDetector {
    pub(super) const fn new(stall_timeout: Duration) -> Self {
        Self { stall_timeout, sample: None, late: 0 }
    }

    /// Records the leader's current last index, commit index and locally persisted index.
    pub(super) fn observe(&mut self, now: Time, last: u64, committed: u64, persisted: u64) {
        if let Some(sample) = &mut self.sample {
            if sample.committed.is_none() && committed >= sample.index && persisted < sample.index {
                sample.committed = Some(now);
            }
            if persisted >= sample.index {
                self.late = if sample.is_late(now) { self.late + 1 } else { 0 };
                self.sample = None;
            }
        }
        if self.sample.is_none() && persisted < last {
            self.sample = Some(Sample { index: last, began: now, committed: None });
        }
    }

    /// Drops all measurements, because another replica is the leader.
    pub(super) fn follow(&mut self) {
        self.sample = None;
        self.late = 0;
    }

    pub(super) fn is_slow(&self, now: Time) -> bool {
        let hangs = |sample: Sample| {
            sample
                .committed
                .is_some_and(|committed| now.saturating_since(committed) >= self.stall_timeout)
        };
        self.late >= LATE_MAX || self.sample.is_some_and(hangs)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const STALL_TIMEOUT: Duration = Duration::from_millis(300);

    /// Writes entries sequentially; `others` and `own` are the latencies in milliseconds of the
    /// follower quorum and the leader's disk. Returns the number of entries after which the disk
    /// counts as slow.
    fn slow_after(others: u64, own: u64) -> Option<u64> {
        let mut detector = SlowDiskDetector::new(STALL_TIMEOUT);
        let mut now = Time::ZERO;
        (1..=100).find(|&index| {
            let committed = |ms| if ms >= others.min(own) { index } else { index - 1 };
            for ms in 0..=own {
                now = now + Duration::from_millis(1);
                let persisted = if ms >= own { index } else { index - 1 };
                detector.observe(now, index, committed(ms), persisted);
            }
            detector.is_slow(now)
        })
    }

    /// A leader keeps leading if it is only slightly slower, or no slower than a quorum.
    #[test]
    fn only_a_disk_that_is_much_slower_than_a_quorum_is_slow() {
        assert_eq!(slow_after(1, 50), Some(4));
        assert_eq!(slow_after(20, 100), Some(4));
        assert_eq!(slow_after(1, 5), None);
        assert_eq!(slow_after(40, 50), None);
        assert_eq!(slow_after(50, 50), None);
        assert_eq!(slow_after(50, 1), None);
    }

    /// A single hung write is enough, provided that the followers make progress.
    #[test]
    fn hung_disk_is_slow_after_the_stall_timeout() {
        let mut detector = SlowDiskDetector::new(STALL_TIMEOUT);
        detector.observe(Time::ZERO, 5, 4, 4);
        detector.observe(Time::ZERO + STALL_TIMEOUT * 2, 5, 4, 4);
        assert!(!detector.is_slow(Time::ZERO + STALL_TIMEOUT * 2), "no quorum has the entry");
        detector.observe(Time::ZERO + STALL_TIMEOUT * 2, 5, 5, 4);
        assert!(!detector.is_slow(Time::ZERO + STALL_TIMEOUT * 2));
        assert!(detector.is_slow(Time::ZERO + STALL_TIMEOUT * 3));
        detector.follow();
        assert!(!detector.is_slow(Time::ZERO + STALL_TIMEOUT * 3));
    }
}
