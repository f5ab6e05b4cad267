//! Cancels a job in every consumer group, and sweeps the [`Cancellations`] that have expired.
//!
//! Pure and deterministic.

use std::ops::Range;

use super::cancellations::{Cancellation, Cancellations, ExpirySweep, SCHEDULED, key_of};
use super::group::GroupState;
use super::offset_map::OffsetMap;
use super::{Bounds, Groups};
use crate::log::jobs::{JobNote, JobPlace, JobState};
use crate::replica::Logged;

/// The entries of each map that one tick examines.
const SWEEP_ENTRIES: usize = 4_096;

impl Groups {
    /// Cancels a job. A consumer that runs it loses it.
    pub(crate) fn cancel(&mut self, place: JobPlace, cancellation: Cancellation, now: u64) {
        self.cancellations.jobs.insert(key_of(place), cancellation);
        self.cancellations.plan_sweep(now);
        let JobPlace::Offset(offset) = place else { return };
        let cancellations = &self.cancellations;
        self.groups.change_all(|_, group| {
            if group.last_delivery(offset).is_some() {
                group.drop_cancelled(offset);
            }
            // Without a consumer, nothing else would pass it.
            if group.order.is_none() && group.next == offset {
                while cancellations.contains(group.next) {
                    group.next += 1;
                    group.drop_cancelled(group.next - 1);
                }
            }
            group.stop_idle_wheels();
        });
    }

    /// Forgets a cancellation that a commit has preceded.
    pub(crate) fn withdraw_cancellation(&mut self, offset: u64) {
        let Cancellations { jobs, offsets, sweep } = &mut self.cancellations;
        jobs.remove(&key_of(JobPlace::Offset(offset)));
        sweep.take_if(|_| jobs.len() + offsets.len() == 0);
    }

    /// Whether a consumer has had a record that is not done.
    pub(crate) fn was_delivered(&self, offset: u64) -> bool {
        self.groups.values().any(|group| group.last_delivery(offset).is_some_and(|it| it > 0))
    }

    /// Notes the offset at which a job was appended that is known by another place.
    pub(crate) fn note_offset(&mut self, id: u64, offset: u64, now: u64) {
        self.cancellations.offsets.insert(id, offset);
        self.cancellations.plan_sweep(now);
    }

    /// The offset of a job, if it has one. That of a delayed job is forgotten once it is finished.
    pub(crate) fn offset_of(&self, place: JobPlace) -> Option<u64> {
        match place {
            JobPlace::Offset(offset) => Some(offset),
            JobPlace::Scheduled(id) => self.cancellations.offsets.get(&id).copied(),
        }
    }

    /// The numbers in this range whose offsets are known, with those.
    pub(crate) fn offsets_of(&self, ids: Range<u64>) -> impl Iterator<Item = (u64, u64)> {
        self.cancellations.offsets.range(ids).map(|(id, offset)| (*id, *offset))
    }

    pub(crate) fn cancellation(&self, place: JobPlace) -> Option<Cancellation> {
        self.cancellations.get(place).copied()
    }

    /// The cancelled jobs from a place on.
    pub(crate) fn cancelled(&self, from: JobPlace) -> impl Iterator<Item = (JobPlace, JobNote)> {
        self.cancellations.from(from).map(|(place, &Cancellation { tries, time, until })| {
            let offset = place.number();
            let is_scheduled = matches!(place, JobPlace::Scheduled(_));
            let state = JobState::Cancelled;
            (place, JobNote { offset, is_scheduled, state, tries, time, until, attempt: None })
        })
    }

    /// Forgets some entries that have expired, if that is due. Compaction has removed the finished
    /// records below `cleaned`. A queue that `is_reserved` waits for its workers.
    pub(crate) fn sweep(&mut self, now: Logged, bounds: Bounds, cleaned: u64, is_reserved: bool) {
        let Some(sweep) = self.cancellations.sweep.filter(|it| it.due <= now.time) else { return };
        let has_workers = !self.is_empty() && !is_reserved;
        let is_finished = |offset: u64| {
            offset < bounds.first
                || has_workers && self.groups.values().all(|it| it.is_surely_finished(offset))
        };
        let is_gone =
            |key: u64| key >= SCHEDULED || key < bounds.first || key < cleaned && is_finished(key);
        let Cancellations { jobs, offsets, .. } = &self.cancellations;
        let wall = now.time - now.ahead;
        let (expired, next_job) =
            select(jobs, sweep.from[0], |key, it| it.until <= wall && is_gone(key));
        let (finished, next_id) = select(offsets, sweep.from[1], |_, offset| {
            is_finished(*offset) && !jobs.contains_key(offset)
        });
        let it = &mut self.cancellations;
        expired.iter().for_each(|key| _ = it.jobs.remove(key));
        finished.iter().for_each(|id| _ = it.offsets.remove(id));
        it.sweep = None;
        if it.jobs.len() + it.offsets.len() > 0 {
            let from = [next_job, next_id];
            it.sweep = (from != [u64::MAX; 2]).then_some(ExpirySweep { due: now.time + 1, from });
            it.plan_sweep(now.time);
        }
    }
}

impl GroupState {
    /// Finishes a cancelled record that was taken from the topic.
    pub(super) fn drop_cancelled(&mut self, offset: u64) {
        self.withdraw(offset);
        self.counts.dropped += 1;
        self.finish(offset);
    }

    /// Whether a record is finished, as far as that is known without its key.
    fn is_surely_finished(&self, offset: u64) -> bool {
        offset < self.next
            && self.last_delivery(offset).is_none()
            && self.order.as_ref().is_none_or(|order| order.oldest().is_none_or(|it| offset < it))
    }
}

/// Examines some entries. Returns the keys of those that are selected, and the next key or `u64::MAX`.
fn select<V: Clone>(
    map: &OffsetMap<V>,
    from: u64,
    is_selected: impl Fn(u64, &V) -> bool,
) -> (Vec<u64>, u64) {
    let mut entries = map.range(from..).map(|(key, value)| (*key, value));
    let examined = entries.by_ref().take(SWEEP_ENTRIES);
    let selected =
        examined.filter(|(key, value)| is_selected(*key, value)).map(|it| it.0).collect();
    (selected, entries.next().map_or(u64::MAX, |it| it.0))
}
