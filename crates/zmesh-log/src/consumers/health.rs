//! What an attended consumer group and a lost record are.
//!
//! Pure.

use zmesh_commands::log::GroupHealth;

use super::group::GroupState;
use super::{BATCH_MAX, Bounds, Groups};
use crate::log::subjects::AckMode;

/// A JetStream client never joins, and may pause between two requests. It counts as present for this
/// many milliseconds after each.
const ASKED_MS: u64 = 60_000;

impl Groups {
    /// Judges the consumer groups at the wall time `now`.
    pub(crate) fn health(&self, bounds: Bounds, now: u64) -> Vec<GroupHealth> {
        let lasting = self.groups.iter().filter(|(_, group)| !group.is_temporary_reader());
        let judged = lasting.take(BATCH_MAX).map(|(name, group)| {
            let mut unattended = group.available.len() as u64;
            if group.has_new(bounds) {
                unattended += self.undelivered(group, bounds);
            }
            if self.is_paused(name) || group.is_attended(now) {
                unattended = 0;
            }
            let lost = Some(group.lost(bounds));
            GroupHealth { status: group.status(name, bounds), unattended, lost }
        });
        judged.collect()
    }
}

impl GroupState {
    /// Clients create one to list or watch a bucket, and leave it to expire.
    fn is_temporary_reader(&self) -> bool {
        let terms = self.selection.as_ref().map(|it| &it.terms);
        terms.is_some_and(|it| it.idle_timeout.is_some() && it.acks == AckMode::None)
    }

    fn is_attended(&self, now: u64) -> bool {
        !self.members.is_empty()
            || !self.in_flight.is_empty()
            || self.selection.as_ref().is_some_and(|it| {
                now < it.asked_at.saturating_add(ASKED_MS) || now < it.terms.paused_until
            })
    }

    /// Without a subject index, a consumer group learns of a trim at its next command, and it gets
    /// none while its consumers are down.
    fn lost(&self, bounds: Bounds) -> u64 {
        let uncounted = match bounds.first.checked_sub(self.next) {
            _ if self.selection.is_some() => 0,
            Some(unread) => {
                let held = [
                    self.in_flight.len(),
                    self.available.len(),
                    self.delayed.len(),
                    self.dead.len(),
                ];
                unread + held.iter().sum::<usize>() as u64
            }
            None => u64::from(self.low_water_mark(bounds.next) < bounds.first),
        };
        self.counts.skipped.wrapping_add(uncounted)
    }
}
