//! The records of a topic as jobs: the state of each, their numbers, and their notes for a copy.
//!
//! Pure and deterministic. Nothing here visits all records, because a queue may have millions.

use super::group::{Delayed, DeliveryHistory, GroupState};
use super::order::KeyOrder;
use super::{Bounds, Groups};
use crate::consumers::clock::GroupTimer;
use crate::log::jobs::{
    DiscardedJobs, JobNote, JobPlace, JobReport, JobState, QueueStop, QueueSummary, StopReason,
};
use crate::replica::Logged;

impl Groups {
    /// The state of the record at an offset below the topic's end.
    pub(crate) fn state_of(&self, offset: u64, key_hash: u64, bounds: Bounds) -> JobState {
        if self.cancellations.contains(offset) {
            JobState::Cancelled
        } else if offset < bounds.first {
            JobState::Done
        } else if offset < self.claimed_from() {
            JobState::Waiting
        } else {
            let states = self.groups.values().map(|it| it.state_of(offset, key_hash, bounds));
            states.min().unwrap_or(JobState::Waiting)
        }
    }

    /// Whether a consumer group has processed a record that is retained.
    pub(crate) fn has_processed(&self, offset: u64, key_hash: u64, bounds: Bounds) -> bool {
        let is_done = |it: &GroupState| it.state_of(offset, key_hash, bounds) == JobState::Done;
        self.groups.values().any(|it| it.start() <= offset && is_done(it))
    }

    /// Describes the record at an offset. Log time is `ahead` of the wall clocks.
    pub(crate) fn report(
        &self,
        offset: u64,
        key_hash: u64,
        bounds: Bounds,
        ahead: u64,
    ) -> JobReport {
        let state = self.state_of(offset, key_hash, bounds);
        let is_shared = self.len() > 1;
        let report =
            JobReport { state, offset: Some(offset), key_hash, is_shared, ..JobReport::default() };
        if let Some(it) = self.cancellations.get(JobPlace::Offset(offset)) {
            return JobReport { tries: it.tries, time: Some(it.time), ..report };
        }
        let mut groups = self.groups.iter();
        let found = groups.find(|(_, it)| it.state_of(offset, key_hash, bounds) == state);
        let Some((name, group)) = found else { return report };
        let running = group.in_flight.get(&offset);
        let consumer = running.and_then(|it| group.members.get(&it.member));
        let due = group.delayed.get(&offset).map(|it| it.time.saturating_sub(ahead));
        JobReport {
            tries: group.history(offset).map_or(0, |it| it.tries),
            time: running.map(|it| it.since).filter(|since| *since > 0).or(due),
            group: name.clone(),
            consumer: consumer.map(|it| it.name.clone()).unwrap_or_default(),
            attempt: group.attempt(offset),
            ..report
        }
    }

    /// The first offset from `from` on whose record may be in this state.
    pub(crate) fn next_candidate(&self, state: JobState, from: u64, bounds: Bounds) -> Option<u64> {
        let from = from.max(bounds.first);
        let of_group = |group: &GroupState| match state {
            JobState::Dead => group.dead.range(from..).next().map(|it| *it.0),
            JobState::Retrying => group.delayed.range(from..).next().map(|it| *it.0),
            JobState::Running => group.in_flight.range(from..).next().map(|it| *it.0),
            JobState::Waiting | _ => {
                let backlog = group.selection.as_ref().and_then(|it| it.backlog.first().copied());
                let queued = group.order.as_ref().and_then(KeyOrder::oldest).or(backlog);
                let unread = queued.unwrap_or(u64::MAX).min(group.unread(bounds.next)).max(from);
                Some(group.available.range(from..).next().map_or(unread, |it| unread.min(*it.0)))
            }
        };
        let is_unclaimed = self.is_empty() || from < self.claimed_from();
        let unclaimed = (state == JobState::Waiting && is_unclaimed).then_some(from);
        let first = self.groups.values().filter_map(|it| of_group(it)).chain(unclaimed).min();
        first.filter(|offset| *offset < bounds.next)
    }

    /// No consumer group has been offered the records below this offset, so nobody has processed them.
    pub(crate) fn claimed_from(&self) -> u64 {
        self.groups.values().map(|group| group.start()).min().unwrap_or(0)
    }

    /// Adds the numbers and the stops of the consumer groups to a summary.
    pub(crate) fn summarize(&self, summary: &mut QueueSummary, bounds: Bounds) {
        summary.waiting = self.unclaimed_below(bounds.next, bounds);
        for (name, group) in self.groups.iter() {
            let waiting = group.available.len() as u64 + self.undelivered(group, bounds);
            summary.waiting = summary.waiting.max(waiting);
            summary.running += group.in_flight.len() as u64;
            summary.retrying += group.delayed.len() as u64;
            summary.dead += group.dead.len() as u64;
            summary.workers += group.members.len() as u64;
            summary.is_paused |= self.is_paused(name);
            // A window that is full of running jobs has not stopped.
            if group.has_unread(bounds)
                && !group.has_room()
                && group.in_flight.len() + group.available.len() == 0
                && !group.members.is_empty()
            {
                summary.stops.push(QueueStop::new(StopReason::Window, name, ""));
            }
            let stops = group.notes.iter().flat_map(|notes| &notes.stops);
            let is_current = |reason| reason != StopReason::Memory || group.has_unread(bounds);
            for (member, reason) in stops.filter(|it| is_current(it.1)) {
                let worker = group.members.get(member).map_or("", |it| &it.name);
                summary.stops.push(QueueStop::new(*reason, name, worker));
            }
        }
    }

    /// The number of jobs below an offset that no consumer group will get.
    pub(crate) fn unclaimed_below(&self, before: u64, bounds: Bounds) -> u64 {
        let before = if self.is_empty() { before } else { before.min(self.claimed_from()) };
        self.jobs_below(before, bounds)
    }

    /// The number of retained jobs below an offset that are not cancelled.
    pub(crate) fn jobs_below(&self, before: u64, bounds: Bounds) -> u64 {
        before
            .saturating_sub(bounds.first)
            .saturating_sub(self.cancellations.count(bounds.first, before))
    }

    /// For each consumer group, the jobs below an offset that it has not processed.
    pub(crate) fn unprocessed_below(
        &self,
        before: u64,
        bounds: Bounds,
    ) -> impl Iterator<Item = DiscardedJobs> {
        self.groups.iter().map(move |(name, group)| {
            let delivered = group.in_flight.range(..before).count() as u64
                + group.available.count_below(before)
                + group.delayed.count_below(before);
            let is_plain = group.order.is_none() && group.selection.is_none();
            let oldest = group.order.as_ref().and_then(KeyOrder::oldest).unwrap_or(group.next);
            let undelivered = if is_plain {
                self.undelivered(group, Bounds { next: before.min(bounds.next), ..bounds })
            } else {
                self.undelivered(group, bounds).min(before.saturating_sub(oldest.max(bounds.first)))
            };
            DiscardedJobs {
                group: name.clone(),
                jobs: delivered + undelivered,
                dead: group.dead.count_below(before),
                scheduled: 0,
                is_bound: !is_plain && undelivered > 0 && before < bounds.next,
            }
        })
    }

    /// The start of a consumer group, the offset up to which it has read, and its unfinished
    /// records from an offset on. Log time is `ahead` of the wall clocks.
    pub(crate) fn notes(
        &self,
        name: &str,
        mut from: u64,
        ahead: u64,
    ) -> Option<(u64, u64, impl Iterator<Item = (JobPlace, JobNote)>)> {
        let group = self.groups.get(name)?;
        let notes = std::iter::from_fn(move || {
            let firsts = [
                group.in_flight.range(from..).next().map(|it| *it.0),
                group.available.range(from..).next().map(|it| *it.0),
                group.delayed.range(from..).next().map(|it| *it.0),
                group.dead.range(from..).next().map(|it| *it.0),
            ];
            let offset = firsts.into_iter().flatten().min()?;
            from = offset + 1;
            Some((JobPlace::Offset(offset), group.note(offset, ahead)))
        });
        Some((group.start(), group.next, notes))
    }

    /// Gives a consumer group that has just been placed the notes of its source.
    pub(crate) fn restore_notes(&mut self, name: &str, start: u64, notes: &[JobNote], now: Logged) {
        let Some(mut group) = self.groups.get_mut(name) else { return };
        group.set_time(now.time);
        group.ahead = Some(now.ahead);
        group.notes.get_or_insert_default().start = start.min(group.next);
        notes.iter().for_each(|note| group.restore_note(note, now.ahead));
    }

    /// The number of records that wait for their first delivery.
    pub(super) fn undelivered(&self, group: &GroupState, bounds: Bounds) -> u64 {
        let from = group.next.max(bounds.first);
        let unread = bounds.next.saturating_sub(from) - self.cancellations.count(from, bounds.next);
        let queued = group.order.as_ref().map_or(0, KeyOrder::undelivered);
        group.selection.as_ref().map_or(queued + unread, |it| it.waiting)
    }
}

impl GroupState {
    fn start(&self) -> u64 {
        self.notes.as_ref().map_or(0, |notes| notes.start)
    }

    fn state_of(&self, offset: u64, key_hash: u64, bounds: Bounds) -> JobState {
        if offset >= self.unread(bounds.next) {
            JobState::Waiting
        } else if self.in_flight.contains_key(&offset) {
            JobState::Running
        } else if self.delayed.contains_key(&offset) {
            JobState::Retrying
        } else if self.dead.contains_key(&offset) {
            JobState::Dead
        } else if self.available.contains_key(&offset)
            || self
                .order
                .as_ref()
                .is_some_and(|order| order.queues(offset, self.ordered_as(key_hash)))
            || self.selection.as_ref().is_some_and(|it| it.backlog.contains(&offset))
        {
            JobState::Waiting
        } else {
            JobState::Done
        }
    }

    /// The consumers stay with the source, so a job that runs waits in a copy, and loses no attempt.
    fn note(&self, offset: u64, ahead: u64) -> JobNote {
        let due = self.delayed.get(&offset).map(|it| it.time.saturating_sub(ahead));
        let state = match due {
            Some(_) => JobState::Retrying,
            None if self.dead.contains_key(&offset) => JobState::Dead,
            None => JobState::Waiting,
        };
        let tries = self.history(offset).map_or(0, |it| it.tries);
        let tries = tries - u32::from(self.in_flight.contains_key(&offset));
        let attempt = self.attempt(offset);
        let time = due.unwrap_or(0);
        JobNote { offset, is_scheduled: false, state, tries, time, until: 0, attempt }
    }

    /// The position has all unfinished records of an ordered or filtered consumer group, but not
    /// those of another that has very many.
    fn restore_note(&mut self, note: &JobNote, ahead: u64) {
        let offset = note.offset;
        let is_plain = self.order.is_none() && self.selection.is_none() && offset < self.next;
        if is_plain || self.key_turns.is_some() && self.history(offset).is_some() {
            self.withdraw(offset);
            self.deliveries = self.deliveries.max(1);
            let is_dead = note.state == JobState::Dead;
            let tries = note.tries.min(self.options.tries_max - u32::from(!is_dead));
            let tried = DeliveryHistory { tries, delivery: 1, is_suspect: false };
            if is_dead {
                self.dead.insert(offset, tried);
            } else if let (JobState::Retrying, Some(clock)) = (note.state, &mut self.clock) {
                let time = note.time.min(u64::MAX / 4) + ahead;
                clock.start(time, GroupTimer::Delay(offset));
                self.delayed.insert(offset, Delayed { tried, time });
            } else {
                self.make_available(offset, tried);
            }
        }
        if let Some(attempt) = note.attempt.clone().filter(|_| self.history(offset).is_some()) {
            self.restore_failures(&[(offset, attempt.failure.clone())]);
            self.notes.get_or_insert_default().add(offset, attempt);
        }
    }
}
