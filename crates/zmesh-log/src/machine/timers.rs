//! The log's one timer queue, on the replicated clock.
//!
//! Pure. The queue is derived from the state, so snapshots do not contain it.

use std::collections::{BTreeMap, BTreeSet};

/// What a tick does when a timer is due.
#[derive(Clone, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(super) enum LogTimer {
    /// Advances the age of all records by one step. This variant sorts first.
    Age,
    /// Runs the timeouts and delays of the consumer groups of this topic.
    Groups(bytes::Bytes),
    /// Finds that the first scheduled record of this topic is due.
    Scheduled(bytes::Bytes),
    /// The next expiry, trim or step of a purge in a topic's subject index.
    Subjects(bytes::Bytes),
}

/// The timers, each with the first log time at which it is due.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub(super) struct LogTimers {
    queue: BTreeSet<(u64, LogTimer)>,
    times: BTreeMap<LogTimer, u64>,
}

impl LogTimers {
    /// Sets or moves a timer; `None` cancels it.
    pub(super) fn set(&mut self, timer: LogTimer, due: Option<u64>) {
        if self.get(&timer) == due {
            return;
        }
        let before = match due {
            Some(due) => self.times.insert(timer.clone(), due),
            None => self.times.remove(&timer),
        };
        if let Some(before) = before {
            self.queue.remove(&(before, timer.clone()));
        }
        self.queue.extend(due.map(|due| (due, timer)));
    }

    /// When a timer is due, if it is set.
    pub(super) fn get(&self, timer: &LogTimer) -> Option<u64> {
        self.times.get(timer).copied()
    }

    /// The timers that are due at `now`, earliest first.
    pub(super) fn due(&self, now: u64) -> impl Iterator<Item = &LogTimer> {
        self.queue.iter().take_while(move |(due, _)| *due <= now).map(|(_, timer)| timer)
    }

    /// The first time later than `after` at which a timer is due.
    pub(super) fn next(&self, after: u64) -> Option<u64> {
        self.queue.range((after.saturating_add(1), LogTimer::Age)..).next().map(|(due, _)| *due)
    }
}
