//! Which record a fetch takes next: one that was delivered before, or a new one.
//!
//! Redeliveries normally come first and by offset, so that a restarted consumer resumes in order.
//! But records that fail or are postponed again and again can be due sooner than they are processed,
//! and the lowest of them would starve all others. So from the end of a delay until nothing waits for
//! a redelivery, those records take turns with each other and with new ones.
//!
//! Pure and deterministic.

use super::group::{GroupState, InFlightRecord};
use super::options::Bounds;
use crate::subjects::IndexRows;

/// While new records wait too, one delivery in this many is a redelivery. A failing job often takes
/// its whole time limit, so an equal share of the deliveries would be nearly all of the time.
const DELIVERIES_PER_TURN: u64 = 16;

/// The offsets from which one fetch has yet to look for redeliveries, the next one last.
pub(super) struct RedeliverySearch(Vec<u64>);

impl GroupState {
    pub(super) fn start_turns(&mut self) {
        if self.parks_records() {
            self.notes.iter_mut().for_each(|notes| _ = notes.turn.get_or_insert(0));
        }
    }

    /// Returns to the normal order if nothing waits for a redelivery.
    pub(super) fn end_turns(&mut self) {
        if self.available.is_empty() {
            self.notes.iter_mut().for_each(|notes| notes.turn = None);
        }
    }

    pub(super) fn start_search(&self) -> RedeliverySearch {
        if self.available.is_empty() {
            return RedeliverySearch(Vec::new());
        }
        RedeliverySearch([0].into_iter().chain(self.turn()).collect())
    }

    /// Chooses the next record for a consumer, and returns whether it was delivered before.
    pub(super) fn take_next(
        &mut self,
        member: u64,
        search: &mut RedeliverySearch,
        bounds: Bounds,
        rows: Option<&IndexRows>,
    ) -> Option<(u64, bool)> {
        if self.turn().is_some()
            && !self.deliveries.is_multiple_of(DELIVERIES_PER_TURN)
            && let Some(offset) = self.take_new(bounds, rows)
        {
            return Some((offset, false));
        }
        while let Some(from) = search.0.pop() {
            let Some(offset) = self.next_available(member, from) else { continue };
            search.0.push(offset);
            self.notes.iter_mut().for_each(|notes| notes.turn = notes.turn.map(|_| offset + 1));
            return Some((offset, true));
        }
        self.take_new(bounds, rows).map(|offset| (offset, false))
    }

    /// The first record from offset `from` on that may be redelivered to this consumer.
    pub(super) fn next_available(&self, member: u64, from: u64) -> Option<u64> {
        self.available.first()?;
        let mut available = self.available.range(from..);
        let (offset, tried) = available.next()?;
        let is_held = |record: &InFlightRecord| record.member == member && record.tried.is_suspect;
        if tried.is_suspect && self.in_flight.values().any(is_held) {
            return available.find(|(_, tried)| !tried.is_suspect).map(|(offset, _)| *offset);
        }
        Some(*offset)
    }

    fn turn(&self) -> Option<u64> {
        self.notes.as_ref()?.turn
    }
}
