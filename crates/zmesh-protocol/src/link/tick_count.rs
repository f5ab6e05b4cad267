//! Counts the ticks that two incarnations of nodes have sent each other, over all connections between them.
//!
//! When a connection breaks, the messages in transit are lost without a visible gap. So both ends count, and
//! every ping and pong says how many ticks its sender has sent so far. Messages on one connection stay in
//! order: a tick that has not arrived before the ping never will.
//!
//! Pure.

use std::collections::BTreeMap;

use super::Direction;
use crate::id::{Incarnation, NodeId};

/// How many peers that left are remembered in case they return: twice the default limit of peers, since after
/// a network failure all of them return.
const REMEMBERED_MAX: usize = 8_192;

/// The ticks of one link.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
#[doc(hidden)]
pub struct TickCount {
    /// That went to the peer, or wait for it.
    #[doc(hidden)]
    pub sent: u64,
    /// That came from it.
    #[doc(hidden)]
    pub received: u64,
    /// That it has sent and that never came.
    lost: u64,
}

impl TickCount {
    /// Takes the number of ticks that the peer has sent so far; returns how many of them are lost, according
    /// to the last report and to this one.
    #[doc(hidden)]
    pub fn told(&mut self, sent: u64) -> (u64, u64) {
        let lost = sent.saturating_sub(self.received);
        (std::mem::replace(&mut self.lost, lost), lost)
    }
}

/// The counts with peers that are not linked at present, by name and direction of the link.
#[derive(Debug, Default)]
#[doc(hidden)]
pub struct TickCounts(BTreeMap<(NodeId, Direction), (Incarnation, TickCount)>);

impl TickCounts {
    /// Keeps the tick_count of a peer that left, instead of any other's if there are too many.
    #[doc(hidden)]
    pub fn keep(
        &mut self,
        peer: (NodeId, Direction),
        incarnation: Incarnation,
        tick_count: TickCount,
    ) {
        if tick_count == TickCount::default() {
            return;
        }
        if self.0.len() >= REMEMBERED_MAX {
            self.0.pop_first();
        }
        self.0.insert(peer, (incarnation, tick_count));
    }

    /// Continues the count with a peer that is back; another incarnation of it starts from zero.
    #[doc(hidden)]
    pub fn take(
        &mut self,
        peer: &(NodeId, Direction),
        incarnation: Incarnation,
    ) -> TickCount {
        let kept = self.0.remove(peer).filter(|(known, _)| *known == incarnation);
        kept.map(|(_, tick_count)| tick_count).unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn peer(name: &str) -> (NodeId, Direction) {
        (NodeId::new(name).unwrap(), Direction::Upstream)
    }

    /// What was said too early, for what then never left, is put right by the next ping.
    #[test]
    fn what_is_lost_is_what_was_sent_and_did_not_come() {
        let mut tick_count = TickCount { received: 7, ..TickCount::default() };
        assert_eq!(tick_count.told(7), (0, 0));
        assert_eq!(tick_count.told(10), (0, 3));
        assert_eq!(tick_count.told(9), (3, 2));
        assert_eq!(tick_count.told(0), (2, 0), "an older build does not say");
    }

    /// A life that ended takes its numbers along, and strangers cost a stated amount of memory.
    #[test]
    fn tallies_belong_to_one_life_and_are_limited() {
        let (mut tick_counts, tick_count) =
            (TickCounts::default(), TickCount { sent: 5, ..TickCount::default() });
        tick_counts.keep(peer("a"), Incarnation(1), tick_count);
        assert_eq!(tick_counts.take(&peer("a"), Incarnation(2)), TickCount::default());
        assert_eq!(
            tick_counts.take(&peer("a"), Incarnation(1)),
            TickCount::default(),
            "it is gone"
        );
        tick_counts.keep(peer("a"), Incarnation(1), tick_count);
        assert_eq!(tick_counts.take(&peer("a"), Incarnation(1)), tick_count);
        for number in 0..=REMEMBERED_MAX {
            tick_counts.keep(peer(&format!("n{number}")), Incarnation(1), tick_count);
        }
        assert_eq!(tick_counts.0.len(), REMEMBERED_MAX);
    }
}
