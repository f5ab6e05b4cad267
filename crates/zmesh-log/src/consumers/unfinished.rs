//! What the consumer groups of a topic still need of it.
//!
//! Pure. Nothing here visits all records or keys, because every command of a queue asks.

use super::Bounds;
use super::Groups;
use super::group::GroupState;
use super::order::KeyOrder;
use crate::log::HolderKind;

impl Groups {
    /// The lowest offset that each consumer group has not finished, with its name.
    pub(crate) fn oldest_unfinished(
        &self,
        end: u64,
    ) -> impl Iterator<Item = (u64, HolderKind, &[u8])> {
        self.groups.iter().map(move |(name, group)| {
            let GroupState { in_flight, available, delayed, dead, order, .. } = &**group;
            let firsts = [in_flight.keys().next().copied(), available.first(), delayed.first()];
            let alive = firsts.into_iter().flatten();
            let alive = alive
                .chain(order.as_ref().and_then(KeyOrder::oldest))
                .fold(group.unread(end), u64::min);
            match dead.first().filter(|dead| *dead <= alive) {
                Some(dead) => (dead, HolderKind::DeadLetter, name.as_bytes()),
                None => (alive, HolderKind::Group, name.as_bytes()),
            }
        })
    }

    /// The most records that any consumer group has not finished, if there is one.
    pub(crate) fn unfinished_max(&self, bounds: Bounds) -> Option<u64> {
        let unfinished = self.groups.values().map(|it| {
            let delivered =
                it.in_flight.len() + it.available.len() + it.delayed.len() + it.dead.len();
            let unread = bounds.next.saturating_sub(it.next.max(bounds.first));
            delivered as u64 + it.order.as_ref().map_or(0, KeyOrder::undelivered) + unread
        });
        unfinished.max()
    }

    /// The offset up to which all consumer groups have read, and how many records they have finished.
    pub(crate) fn progress(&self) -> Option<(u64, u64)> {
        let counts = self.groups.values().map(|it| it.counts.acked + it.counts.dropped);
        Some((self.groups.values().map(|it| it.next).min()?, counts.fold(0, u64::saturating_add)))
    }
}
