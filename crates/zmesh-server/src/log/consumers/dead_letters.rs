//! When a failed record is retried and when it becomes a dead letter, and what then happens to it.
//!
//! Pure and deterministic.

use std::time::Duration;

use super::clock::GroupTimer;
use super::group::{Delayed, DeliveryHistory, GroupState};
use super::{Bounds, DeadLetter, Outcome};

impl GroupState {
    /// Schedules a failed delivery for retry, or makes it a dead letter if its attempts are used
    /// up.
    pub(super) fn put_back(&mut self, offset: u64, tried: DeliveryHistory, after: Duration) {
        if tried.tries >= self.options.tries_max {
            self.bury(offset, tried);
        } else if after.is_zero() {
            self.available.insert(offset, tried);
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
        self.dead.insert(offset, DeliveryHistory { is_suspect: false, ..tried });
        self.counts.buried += 1;
    }

    /// Makes dead letters available again, with their attempt counts reset.
    pub(super) fn requeue(&mut self, offsets: &[u64], bounds: Bounds) -> Vec<Outcome> {
        self.trim(bounds.first);
        offsets.iter().map(|offset| self.requeue_one(*offset)).collect()
    }

    fn requeue_one(&mut self, offset: u64) -> Outcome {
        let Some(tried) = self.dead.remove(&offset) else { return Outcome::Stale };
        if self.pending() >= u64::from(self.options.pending_max) {
            self.dead.insert(offset, tried);
            return Outcome::Full;
        }
        self.available.insert(offset, DeliveryHistory { tries: 0, ..tried });
        Outcome::Done
    }

    /// Discards dead letters.
    pub(super) fn drop_dead(&mut self, offsets: &[u64]) -> Vec<Outcome> {
        let drop_one = |offset: &u64| match self.dead.remove(offset) {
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
