//! When a failed record is retried and when it becomes a dead letter, and what then happens to it.
//!
//! Pure and deterministic.

use std::time::Duration;

use super::clock::GroupTimer;
use super::group::{Delayed, DeliveryHistory, GroupState};
use super::table::{FailRecords, PostponeRecords};
use super::{Bounds, DeadLetter, Outcome, PENDING_MAX, Verdict};

impl GroupState {
    /// Schedules a failed delivery for retry, or makes it a dead letter if its attempts are used
    /// up.
    pub(super) fn put_back(&mut self, offset: u64, tried: DeliveryHistory, after: Duration) {
        if tried.tries >= self.options.tries_max {
            self.bury(offset, tried);
        } else if after.is_zero() {
            self.make_available(offset, tried);
        } else {
            let time = self.start_timer(GroupTimer::Delay(offset), after);
            self.delayed.insert(offset, Delayed { tried, time });
        }
    }

    /// Like [`put_back`](Self::put_back), for a delivery that ended without a verdict.
    pub(super) fn abandon(&mut self, offset: u64, tried: DeliveryHistory, after: Duration) {
        let is_suspect = self.clock.is_some() && tried.tries + 1 == self.options.tries_max;
        self.put_back(offset, DeliveryHistory { is_suspect, ..tried }, after);
    }

    pub(super) fn bury(&mut self, offset: u64, tried: DeliveryHistory) {
        self.counts.buried += 1;
        if let Some(it) = &mut self.selection {
            let is_reported = it.asked_at > 0 && it.exhausted.len() < PENDING_MAX as usize;
            if is_reported && tried.tries >= self.options.tries_max {
                it.exhausted.push(DeadLetter { offset, tries: tried.tries });
            }
            if it.terms.forgets_dead {
                self.counts.dropped += 1;
                return self.release_key(offset);
            }
        }
        self.dead.insert(offset, DeliveryHistory { is_suspect: false, ..tried });
        self.note_death(offset);
        self.advance_finished(offset);
    }

    /// `tracebacks` is empty, or has an item for each delivery.
    pub(super) fn fail(
        &mut self,
        command: &FailRecords,
        tracebacks: &[String],
        bounds: Bounds,
    ) -> Vec<Outcome> {
        let FailRecords { member, buries, ref deliveries, .. } = *command;
        let verdict = if buries { Verdict::Bury } else { Verdict::Again { after: Duration::ZERO } };
        let settlements = Vec::from_iter(deliveries.iter().map(|it| it.settlement));
        let outcomes = self.settle(member, verdict, true, &settlements, bounds);
        for (at, failed) in
            deliveries.iter().enumerate().filter(|it| outcomes[it.0] == Outcome::Done)
        {
            let traceback = tracebacks.get(at).map_or("", String::as_str);
            self.note_failure(failed.settlement.offset, member, &failed.error, traceback);
        }
        outcomes
    }

    pub(super) fn postpone(&mut self, command: &PostponeRecords, bounds: Bounds) -> Vec<Outcome> {
        let PostponeRecords { member, after, ref deliveries, .. } = *command;
        let outcomes = self.settle(member, Verdict::Release, false, deliveries, bounds);
        for (released, _) in deliveries.iter().zip(&outcomes).filter(|it| *it.1 == Outcome::Done) {
            if let Some(tried) = self.take_available(released.offset) {
                self.put_back(released.offset, tried, after);
                if after.is_zero() {
                    self.start_turns();
                }
            }
        }
        outcomes
    }

    /// Makes a record available that waits for the time of its retry. Returns whether it did.
    pub(super) fn end_delay(&mut self, offset: u64) -> bool {
        let Some(tried) = self.take_delayed(offset) else { return false };
        self.make_available(offset, tried);
        self.start_turns();
        true
    }

    pub(super) fn take_dead(&mut self, offset: u64) -> Option<DeliveryHistory> {
        self.forget_death(offset);
        self.failures.remove(&offset);
        self.dead.remove(&offset)
    }

    /// Makes dead letters available again, with their attempt counts reset.
    pub(super) fn requeue(&mut self, offsets: &[u64], bounds: Bounds) -> Vec<Outcome> {
        self.trim(bounds.first);
        offsets.iter().map(|offset| self.requeue_one(*offset)).collect()
    }

    fn requeue_one(&mut self, offset: u64) -> Outcome {
        let Some(tried) = self.dead.remove(&offset) else { return Outcome::Stale };
        if !self.has_room() {
            self.dead.insert(offset, tried);
            return Outcome::Full;
        }
        self.failures.remove(&offset);
        self.forget_death(offset);
        self.make_available(offset, DeliveryHistory { tries: 0, ..tried });
        Outcome::Done
    }

    /// Discards dead letters.
    pub(super) fn drop_dead(&mut self, offsets: &[u64]) -> Vec<Outcome> {
        let drop_one = |offset: &u64| match self.take_dead(*offset) {
            Some(_) => {
                self.counts.dropped += 1;
                self.finish(*offset);
                Outcome::Done
            }
            None => Outcome::Stale,
        };
        offsets.iter().map(drop_one).collect()
    }

    /// Lists dead letters, starting at offset `from`.
    pub(super) fn dead_letters(&self, from: u64, max: usize) -> Vec<DeadLetter> {
        let dead = self.dead.range(from..).take(max);
        dead.map(|(offset, tried)| DeadLetter { offset: *offset, tries: tried.tries }).collect()
    }
}
