//! Which records a topic keeps: by size, number and age, and from an offset on.
//!
//! Pure. Whole points are dropped, so a topic keeps a little more than it has to.

use super::Topic;

impl Topic {
    /// Drops records beyond the limits of size and number.
    pub(crate) fn trim_to_size(&mut self) {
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

    /// Drops records that are older than the options allow, at this time of the clock.
    pub(crate) fn trim_to_age(&mut self, clock: u32) {
        while self.is_due(clock) {
            self.drop_front();
        }
    }

    /// Whether its oldest records are older than the options want to keep.
    pub(crate) fn is_due(&self, clock: u32) -> bool {
        let Some(age) = self.options.age_seconds() else { return false };
        // The newest record of a point is no newer than the first of the next.
        let newest = self.points.at(1).map_or(self.stamp, |next| next.stamp);
        self.points.len() > 0 && clock >= newest.saturating_add(age)
    }

    /// Drops the records below an offset, which may not exist yet.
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
        }
        self.settle_round();
    }
}
