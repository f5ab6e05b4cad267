//! Which record a fetch takes next: one that was delivered before, or a new one.
//!
//! Redeliveries normally come first and by offset, so that a restarted consumer resumes in order.
//! But records that fail or are postponed again and again can be due sooner than they are processed,
//! and the lowest of them would starve all others. So from the end of a delay until nothing waits for
//! a redelivery, records are delivered in rounds: first the new ones that waited at its start, and then
//! the redeliveries that did. That is nearly the order in which they became ready.
//!
//! Pure and deterministic.

use std::iter::from_fn;

use super::attempts::Round;
use super::group::GroupState;
use super::options::Bounds;
use crate::subjects::IndexRows;

/// One delivery in this many is out of turn, because either part of a round can have millions of
/// records. A failing job often takes its whole time limit, so a larger share would be most of the time.
const OUT_OF_TURN: u64 = 16;

/// The offsets from which one fetch has yet to look for redeliveries, the next one last.
pub(super) struct RedeliverySearch(Vec<u64>);

impl GroupState {
    pub(super) fn start_turns(&mut self) {
        if self.parks_records() {
            self.notes.iter_mut().for_each(|notes| _ = notes.round.get_or_insert_default());
        }
    }

    /// Returns to the normal order if nothing waits for a redelivery.
    pub(super) fn end_turns(&mut self) {
        if self.available.is_empty() {
            self.notes.iter_mut().for_each(|notes| notes.round = None);
        }
    }

    pub(super) fn start_search(&self) -> RedeliverySearch {
        if self.available.is_empty() {
            return RedeliverySearch(Vec::new());
        }
        RedeliverySearch([0].into_iter().chain(self.round().map(|it| it.from)).collect())
    }

    /// Chooses the next record for a consumer, and returns whether it was delivered before.
    pub(super) fn take_next(
        &mut self,
        member: u64,
        search: &mut RedeliverySearch,
        bounds: Bounds,
        rows: Option<&IndexRows>,
    ) -> Option<(u64, bool)> {
        if self.key_turns.is_some() {
            return self.take_turn(member);
        }
        let prefers_new = self.current_round(search, bounds).is_some_and(|round| {
            (round.new_records > 0) != self.deliveries.is_multiple_of(OUT_OF_TURN)
        });
        let new = if prefers_new { self.take_new(bounds, rows) } else { None };
        let again = if new.is_none() { self.search(member, search) } else { None };
        let offset = new.or(again).or_else(|| self.take_new(bounds, rows))?;
        if let Some(round) = self.notes.as_mut().and_then(|notes| notes.round.as_mut()) {
            match again {
                Some(_) => round.from = offset + 1,
                None => round.new_records = round.new_records.saturating_sub(1),
            }
        }
        Some((offset, again.is_some()))
    }

    /// Starts the next round once every redelivery has had its turn.
    fn current_round(&mut self, search: &mut RedeliverySearch, bounds: Bounds) -> Option<Round> {
        let Round { from, end, .. } = self.round()?;
        if self.available.range(from..).next().is_none_or(|(offset, _)| *offset >= end) {
            let end = self.available.keys().next_back().map_or(0, |last| last + 1);
            let round = Round { new_records: self.new_records(bounds), from: 0, end };
            self.notes.as_mut()?.round = Some(round);
            *search = self.start_search();
        }
        self.round()
    }

    fn search(&self, member: u64, RedeliverySearch(starts): &mut RedeliverySearch) -> Option<u64> {
        let offset = from_fn(|| starts.pop()).find_map(|from| self.next_available(member, from))?;
        starts.push(offset);
        Some(offset)
    }

    /// The first record from offset `from` on that may be redelivered to this consumer.
    pub(super) fn next_available(&self, member: u64, from: u64) -> Option<u64> {
        self.available.first()?;
        let mut available = self.available.range(from..);
        let (offset, tried) = available.next()?;
        if tried.is_suspect && self.holds_suspect(member) {
            return available.find(|(_, tried)| !tried.is_suspect).map(|(offset, _)| *offset);
        }
        Some(*offset)
    }

    pub(super) fn holds_suspect(&self, member: u64) -> bool {
        self.in_flight.values().any(|record| record.member == member && record.tried.is_suspect)
    }

    fn round(&self) -> Option<Round> {
        self.notes.as_ref()?.round
    }
}
