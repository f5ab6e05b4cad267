//! Acknowledgement by offset, for records that a store transaction has processed.
//!
//! Pure.

use std::ops::Range;

use super::group::{DeliveryHistory, GroupState, RELAY};
use super::table::SettleRecords;
use super::{BATCH_MAX, Groups, Settlement, Verdict};

impl Groups {
    /// The id of a consumer group.
    pub(crate) fn id(&self, name: &str) -> Option<u64> {
        self.groups.get(name).map(|group| group.id)
    }

    /// The ids of all consumer groups.
    pub(crate) fn ids(&self) -> impl Iterator<Item = u64> {
        self.groups.values().map(|group| group.id)
    }

    /// The wrapping sum of the [ids](Self::ids).
    pub(crate) fn id_sum(&self) -> u64 {
        self.groups.summary().id_sum
    }

    /// The commands that acknowledge the last delivery of each record, whoever received it.
    pub(crate) fn acknowledgements(&self, name: &str, offsets: &[u64]) -> Vec<SettleRecords> {
        let last = |&offset: &u64| {
            Some(Settlement { offset, delivery: self.groups.get(name)?.last_delivery(offset)? })
        };
        let settle = |deliveries: &[Settlement]| SettleRecords {
            group: name.to_owned(),
            member: RELAY,
            verdict: Verdict::Ack,
            deliveries: deliveries.to_vec(),
        };
        Vec::from_iter(offsets.iter().filter_map(last)).chunks(BATCH_MAX).map(settle).collect()
    }

    /// The longest ranges around these offsets in which no record can be delivered again. A dead
    /// letter can, so it ends a range.
    ///
    /// Unless it `is_exact`, no range goes beyond the first record that waits for its key. If it
    /// `omits_cancelled`, the store does not mistake a cancelled job for one that has committed.
    pub(crate) fn settled_around(
        &self,
        name: &str,
        offsets: &[u64],
        is_exact: bool,
        omits_cancelled: bool,
    ) -> Vec<Range<u64>> {
        let Some(group) = self.groups.get(name) else { return Vec::new() };
        let (Some(low), Some(high)) = (offsets.iter().min(), offsets.iter().max()) else {
            return Vec::new();
        };
        // With ordering by key, records below `next` may not have been delivered yet.
        let mut undelivered = match &group.order {
            Some(order) if is_exact => order.undelivered_around(&(*low..high.saturating_add(1))),
            Some(order) => Vec::from_iter(order.low_water_mark().map(|mark| mark..u64::MAX)),
            None => Vec::new(),
        };
        undelivered.push(group.next..u64::MAX);
        undelivered.sort_unstable_by_key(|range| range.start);
        // Each range then ends no earlier than those before it.
        (1..undelivered.len())
            .for_each(|at| undelivered[at].end = undelivered[at].end.max(undelivered[at - 1].end));
        let unsettled = |range: Range<u64>| {
            let cancelled = ends(self.cancellations.jobs.range(range.clone()));
            group
                .unsettled(range)
                .chain(cancelled.into_iter().flatten().filter(|_| omits_cancelled))
        };
        let around = |&offset: &u64| {
            let (before, after) =
                undelivered.split_at(undelivered.partition_point(|it| it.start <= offset));
            let start = unsettled(0..offset)
                .map(|it| it + 1)
                .fold(before.last().map_or(0, |it| it.end), u64::max);
            let end = unsettled(offset..u64::MAX).fold(after.first()?.start, u64::min);
            (start..end).contains(&offset).then_some(start..end)
        };
        let mut ranges = Vec::from_iter(offsets.iter().filter_map(around));
        ranges.sort_by_key(|range| range.start);
        ranges.dedup();
        ranges
    }
}

impl GroupState {
    pub(super) fn last_delivery(&self, offset: u64) -> Option<u64> {
        self.history(offset).map(|tried| tried.delivery)
    }

    /// The history of a record that was delivered and is not done.
    pub(super) fn history(&self, offset: u64) -> Option<&DeliveryHistory> {
        (self.in_flight.get(&offset).map(|it| &it.tried))
            .or_else(|| self.delayed.get(&offset).map(|it| &it.tried))
            .or_else(|| self.available.get(&offset))
            .or_else(|| self.dead.get(&offset))
    }

    /// Some offsets in the range that may still be delivered, including the lowest and the highest.
    fn unsettled(&self, range: Range<u64>) -> impl Iterator<Item = u64> {
        let ends = [
            ends(self.in_flight.range(range.clone())),
            ends(self.available.range(range.clone())),
            ends(self.delayed.range(range.clone())),
            ends(self.dead.range(range)),
        ];
        ends.into_iter().flatten().flatten()
    }
}

/// The first and the last offset of some records.
fn ends<'a, T: 'a>(
    mut records: impl DoubleEndedIterator<Item = (&'a u64, &'a T)>,
) -> [Option<u64>; 2] {
    [records.next(), records.next_back()].map(|record| record.map(|it| *it.0))
}
