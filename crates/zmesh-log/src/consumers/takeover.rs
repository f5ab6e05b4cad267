//! Consumer groups that a standby has copied from its source.
//!
//! Pure and deterministic.

use super::{GroupOptions, GroupPolicy, Groups};

impl Groups {
    pub(crate) fn settings(&self, name: &str) -> Option<(GroupOptions, GroupPolicy)> {
        self.groups.get(name).map(|group| (group.options, group.policy))
    }

    /// Whether a consumer group has delivered a record, and not finished it.
    pub(crate) fn has_delivery(&self, offset: u64) -> bool {
        self.groups.values().any(|group| group.last_delivery(offset).is_some())
    }

    /// Continues at log time `now`, which is `shift` ahead of the source's. The consumers stay with the
    /// source. Their records are not at fault, so those lose no attempt.
    pub(crate) fn take_over(&mut self, now: u64, shift: i64) {
        self.cancellations.resume(now);
        self.groups.change_all(|_, group| {
            for (offset, mut record) in std::mem::take(&mut group.in_flight) {
                record.tried.tries -= 1;
                group.key_turns.iter_mut().for_each(|turns| turns.ended(offset));
                group.make_available(offset, record.tried);
            }
            group.job_policy.iter_mut().for_each(|applied| applied.shift(shift));
            group.members.clear();
            // A standby gets only the records that have rows.
            group.skip_replaced(|_| true);
            group.delayed.change_all(|it| it.time = it.time.saturating_add_signed(shift));
            if group.clock.is_some() {
                group.queue_timers(now);
            }
            group.notes.iter_mut().for_each(|notes| notes.stops.clear());
            group.restart_timeouts(now);
        });
    }
}
