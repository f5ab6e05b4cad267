//! Topic retention by size, count and age, and explicit trimming.
//!
//! Pure. Only whole points are dropped, so a topic retains slightly more than required. A page is
//! normally paged in before it is the oldest point; otherwise it too is dropped only as a whole.

use zmesh_commands::internals::*;

use super::TopicState;

impl TopicState {
    /// Drops records beyond the size and count limits, unless those reject appends instead.
    pub(crate) fn trim_to_size(&mut self) {
        if self.queue.options.rejects_when_full || self.origin.is_some() {
            return;
        }
        if let Some(bytes) = self.options.bytes {
            while let Some(front) = self.points.front() {
                if self.points.len() == 1 || self.bytes - u64::from(front.bytes) < bytes {
                    break;
                }
                self.drop_front();
            }
        }
        if let Some(records) = self.options.records {
            self.trim(self.next.saturating_sub(records));
        }
    }

    /// Drops records that exceed the age limit at time `clock`.
    pub(crate) fn trim_to_age(&mut self, clock: u32) {
        while self.is_due(clock) {
            self.drop_front();
        }
    }

    /// Whether the oldest point exceeds the age limit.
    pub(crate) fn is_due(&self, clock: u32) -> bool {
        let Some(age) = self.options.age_seconds().filter(|_| self.origin.is_none()) else {
            return false;
        };
        // A point has expired once the next point's first record has.
        let newest = self.points.at(1).map_or(self.stamp, |next| next.stamp);
        self.points.len() > 0 && clock >= newest.saturating_add(age)
    }

    /// Drops the records below `before`, which may be past the end of the topic.
    pub(crate) fn trim(&mut self, before: u64) {
        let before = before.min(self.next);
        while self.points.front().is_some() && self.end_of(0) <= before {
            self.drop_front();
        }
        self.first = self.first.max(before);
    }

    fn drop_front(&mut self) {
        let end = self.end_of(0);
        if let Some(front) = self.points.pop_front() {
            self.bytes -= u64::from(front.bytes);
            self.first = self.first.max(end);
        }
        if self.points.len() == 0 {
            self.open = None;
            self.take_skip();
        }
        self.settle_round();
    }
}
