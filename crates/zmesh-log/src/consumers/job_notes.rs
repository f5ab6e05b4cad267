//! What a consumer group notes for its operators: since when each job runs, and why one has failed.
//!
//! Pure and deterministic. Invariant: only dead letters have a failure.

use std::sync::Arc;

use super::failure::{JobFailure, OldestJobs, RecordState};
use super::group::GroupState;
use super::order::KeyOrder;
use super::table::NoteStop;
use super::{BATCH_MAX, Bounds, Groups, Refusal};
use crate::log::jobs::FailedAttempt;

impl GroupState {
    /// The time in milliseconds since the Unix epoch, if the consumer group takes notes.
    pub(super) fn wall(&self) -> Option<u64> {
        Some(self.clock.as_ref()?.now.saturating_sub(self.ahead?))
    }

    pub(super) fn forget_attempt(&mut self, offset: u64) {
        self.notes.iter_mut().for_each(|notes| notes.remove(offset));
    }

    /// The last failure of a record, as far as it is remembered.
    pub(super) fn attempt(&self, offset: u64) -> Option<FailedAttempt> {
        let noted = self.notes.as_ref().and_then(|notes| notes.attempts.get(&offset));
        noted.map(|it| (**it).clone()).or_else(|| {
            let failure = (**self.failures.get(&offset)?).clone();
            Some(FailedAttempt { failure, traceback: String::new() })
        })
    }

    pub(super) fn note_stop(&mut self, note: &NoteStop) -> Result<(), Refusal> {
        self.keep_alive(note.member)?;
        let stops = &mut self.notes.get_or_insert_default().stops;
        let stop = (note.member, note.reason);
        if note.is_stopped {
            stops.insert(stop)
        } else {
            stops.remove(&stop)
        };
        Ok(())
    }

    /// Notes the failure of a consumer's attempt.
    pub(super) fn note_failure(&mut self, offset: u64, member: u64, error: &str, traceback: &str) {
        let Some(time) = self.wall().filter(|_| self.last_delivery(offset).is_some()) else {
            return;
        };
        let consumer = self.members.get(&member).map_or("", |it| &it.name);
        let failure = JobFailure::new(error, consumer, time);
        if self.dead.contains_key(&offset) {
            self.failures.insert(offset, failure.clone().into());
        }
        if let Some(notes) = &mut self.notes {
            notes.add(offset, FailedAttempt { failure, traceback: traceback.to_owned() });
        }
    }

    pub(super) fn restore_failures(&mut self, failures: &[(u64, JobFailure)]) {
        for (offset, failure) in failures {
            if self.dead.contains_key(offset) && !self.failures.contains_key(offset) {
                self.failures.insert(*offset, failure.clone().into());
            }
        }
    }

    fn has_finished(&self, offset: u64) -> bool {
        offset < self.unread(u64::MAX)
            && self.last_delivery(offset).is_none()
            && self.order.as_ref().is_none_or(|order| !order.may_hold(offset))
    }
}

impl Groups {
    /// Has a consumer group take notes. Log time is `ahead` of the wall clocks.
    pub(crate) fn take_notes(&mut self, name: &str, ahead: u64, has_queues: bool) {
        if let Some(mut group) = self.groups.get_mut(name) {
            group.ahead = Some(ahead);
            if has_queues {
                group.notes.get_or_insert_default();
            }
        }
    }

    pub(crate) fn failures(
        &self,
        name: &str,
        from: u64,
        max: u32,
    ) -> Result<Vec<(u64, JobFailure)>, Refusal> {
        let failures = self.groups.get(name).ok_or(Refusal::NoGroup)?.failures.range(from..);
        Ok(failures
            .take(BATCH_MAX.min(max as usize))
            .map(|(at, it)| (*at, (**it).clone()))
            .collect())
    }

    pub(crate) fn failure_count(&self) -> u64 {
        self.groups.values().map(|group| group.failures.len() as u64).sum()
    }

    pub(crate) fn oldest_jobs(&self, bounds: Bounds) -> Vec<OldestJobs> {
        let oldest = |(name, group): (&String, &Arc<GroupState>)| {
            let undelivered = group.order.as_ref().and_then(KeyOrder::low_water_mark);
            let waiting = group.available.keys().copied().take(1).chain(undelivered);
            let waiting = waiting.fold(group.unread(bounds.next), u64::min).max(bounds.first);
            OldestJobs {
                group: name.clone(),
                waiting: (waiting < bounds.next).then_some(waiting),
                running_since: group
                    .in_flight
                    .values()
                    .map(|it| it.since)
                    .filter(|it| *it > 0)
                    .min(),
            }
        };
        self.groups.iter().map(oldest).collect()
    }

    pub(crate) fn job_state(&self, offset: u64, bounds: Bounds) -> RecordState {
        let is_dead = |it: &&Arc<GroupState>| it.dead.contains_key(&offset);
        let is_over = |it| is_dead(&it) || it.has_finished(offset);
        let is_retained = (bounds.first..bounds.next).contains(&offset);
        if is_retained && (self.is_empty() || !self.groups.values().all(is_over)) {
            return if self.groups.len() > 1 {
                RecordState::PartlyUnfinished
            } else {
                RecordState::Unfinished
            };
        }
        self.groups.values().find(is_dead).map_or(RecordState::Finished, |group| {
            RecordState::Dead(
                group.failures.get(&offset).map(|it| (**it).clone()).unwrap_or_default(),
            )
        })
    }
}
