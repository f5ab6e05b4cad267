//! Policies for a slow reader: block, skip records or fail.
//!
//! Pure: the time is passed in. This is the Suicidal Snail pattern from the ZeroMQ guide: a slow
//! reader should fail rather than process outdated records.

use std::time::Duration;

/// What a tail does when its reader falls behind.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub enum OnLag {
    /// Applies backpressure: records are fetched only as they are consumed, and remain available
    /// until retention removes them.
    #[default]
    Block,
    /// Skips the oldest records until the reader is within the limits, and
    /// [counts](super::Tail::skipped) them.
    DropOldest(Lag),
    /// Fails with [`TooSlow`](crate::log::Error::TooSlow).
    Fail(Lag),
}

/// The maximum lag of a reader. A field set to `None` imposes no limit.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct Lag {
    /// The maximum number of unread records.
    pub records: Option<u64>,
    /// The maximum age of the oldest unread record: the reader's wall clock minus the producer's
    /// timestamp. Clock skew between the two hosts directly affects the result.
    pub age: Option<Duration>,
}

/// The position of a reader.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) struct ReaderPosition {
    /// The next offset to read.
    pub(super) next: u64,
    /// The offset after the last record of the topic.
    pub(super) end: u64,
    /// The timestamp of the next record, in milliseconds since the Unix epoch.
    pub(super) timestamp: u64,
}

impl ReaderPosition {
    pub(super) fn records(&self) -> u64 {
        self.end.saturating_sub(self.next)
    }

    /// The age of the next record.
    pub(super) fn age(&self, now_ms: u64) -> Duration {
        Duration::from_millis(now_ms.saturating_sub(self.timestamp))
    }
}

impl Lag {
    /// Whether a reader at `at` exceeds either limit.
    pub(super) fn is_exceeded(&self, at: ReaderPosition, now_ms: u64) -> bool {
        self.records.is_some_and(|limit| at.records() > limit)
            || self.age.is_some_and(|limit| at.records() > 0 && at.age(now_ms) > limit)
    }

    /// The lowest offset that satisfies the record limit.
    pub(super) fn near_enough(&self, end: u64) -> u64 {
        self.records.map_or(0, |limit| end.saturating_sub(limit))
    }

    /// The oldest timestamp that satisfies the age limit.
    pub(super) fn young_enough(&self, now_ms: u64) -> Option<u64> {
        let age = u64::try_from(self.age?.as_millis()).unwrap_or(u64::MAX);
        Some(now_ms.saturating_sub(age))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks both sides of each limit, and the unlimited default.
    #[test]
    fn lag_is_exceeded_beyond_its_limits_only() {
        let at = ReaderPosition { next: 10, end: 15, timestamp: 1_000 };
        let records = |records| Lag { records: Some(records), age: None };
        assert!(!records(5).is_exceeded(at, 0));
        assert!(records(4).is_exceeded(at, 0));
        assert_eq!((records(4).near_enough(15), records(99).near_enough(15)), (11, 0));
        let age = |ms| Lag { records: None, age: Some(Duration::from_millis(ms)) };
        assert!(!age(500).is_exceeded(at, 1_500));
        assert!(age(499).is_exceeded(at, 1_500));
        assert!(!age(0).is_exceeded(at, 900), "the writer's clock is ahead");
        assert_eq!(age(499).young_enough(1_500), Some(1_001));
        assert!(!Lag::default().is_exceeded(at, u64::MAX));
        let all = ReaderPosition { next: 15, ..at };
        assert!(!age(0).is_exceeded(all, u64::MAX), "no unread records");
    }
}
