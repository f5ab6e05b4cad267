//! How a consumer group skips the records that compaction has removed.
//!
//! The state cannot read the log. It learns of removed records from a consumer that was assigned
//! one and, if it is ordered, from scans.
//!
//! Pure and deterministic.

use std::ops::Range;

use super::group::GroupState;
use super::keys::ScannedKeys;
use super::response::{Outcome, Settlement};

impl GroupState {
    /// Runs a `step` over offsets that have no record, which may be exempt from being counted.
    pub(super) fn pass_gaps<T>(
        &mut self,
        are_counted: bool,
        step: impl FnOnce(&mut Self) -> T,
    ) -> T {
        let before = self.counts.skipped;
        let result = step(self);
        if !are_counted {
            self.counts.skipped = before;
        }
        result
    }

    /// Skips deliveries whose records are gone, and the unassigned offsets in `gap`, where the topic
    /// has no record. Other deliveries stay: their records may have been read in time.
    pub(super) fn skip(&mut self, deliveries: &[Settlement], gap: Range<u64>) -> Vec<Outcome> {
        let outcomes = deliveries.iter().map(|it| self.skip_delivery(*it)).collect();
        for offset in Vec::from_iter(self.available.range(gap.clone()).map(|(offset, _)| *offset)) {
            self.take_available(offset);
            self.count_skipped(offset);
        }
        if let Some(order) = &mut self.order {
            let skipped = order.skip_ready(gap);
            self.add_skipped(skipped);
        } else if gap.contains(&self.next) {
            self.add_skipped(gap.end - self.next);
            self.next = gap.end;
        }
        outcomes
    }

    /// Takes in the keys of a range of records, if the consumer group is ordered.
    pub(super) fn learn(&mut self, keys: &ScannedKeys) {
        for offset in self.order.as_ref().map_or_else(Vec::new, |order| order.missing(keys)) {
            if self.take_dead(offset).is_some() {
                self.count_skipped(offset);
            }
        }
        let identified = self.key_turns.is_some().then(|| self.identify(keys));
        if let Some(order) = &mut self.order {
            let skipped = order.learn(identified.as_ref().unwrap_or(keys), &mut self.next);
            self.add_skipped(skipped);
        }
    }

    /// Has a scan look for the dead letters below `until` that block a key.
    pub(super) fn compacted(&mut self, until: u64) {
        if let Some(order) = &mut self.order {
            order.verify(self.dead.range(..until).map(|(offset, _)| *offset));
        }
    }

    fn skip_delivery(&mut self, Settlement { offset, delivery }: Settlement) -> Outcome {
        if self.in_flight.get(&offset).is_none_or(|record| record.tried.delivery != delivery) {
            return Outcome::Stale;
        }
        self.take_in_flight(offset);
        self.count_skipped(offset);
        Outcome::Done
    }

    /// A mirror's gap may have any size, and a move skips it again. All releases let the sum wrap.
    pub(super) fn add_skipped(&mut self, offsets: u64) {
        self.counts.skipped = self.counts.skipped.wrapping_add(offsets);
    }

    fn count_skipped(&mut self, offset: u64) {
        self.add_skipped(1);
        self.forget_attempt(offset);
        self.key_turns.iter_mut().for_each(|turns| _ = turns.keys.remove(&offset));
        if let Some(order) = &mut self.order {
            order.skip(offset);
            self.revocations.contested.remove(&offset);
        }
    }
}
