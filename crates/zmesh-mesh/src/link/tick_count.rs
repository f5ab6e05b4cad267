//! Counts the ticks (one-way messages) that two node incarnations have sent each other, over all
//! connections between them.
//!
//! When a connection breaks, the messages in transit are lost without a gap in the sequence
//! numbers. To detect this, both ends count ticks, and every ping and pong carries the number of
//! ticks its sender has sent so far. Messages on one connection stay in order, so a tick that has
//! not arrived before the ping is lost.
//!
//! Pure.

use std::collections::BTreeMap;

use zmesh_base::{Incarnation, NodeId};

use super::Direction;

/// How many departed peers are remembered in case they return. This is twice the default peer
/// limit, because all peers leave and return when the network fails.
const REMEMBERED_MAX: usize = 8_192;

/// The tick counts of one link.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct TickCount {
    /// Ticks sent to the peer or queued for it.
    pub sent: u64,
    /// Ticks received from the peer.
    pub received: u64,
    /// Ticks that the peer sent and that never arrived.
    lost: u64,
}

impl TickCount {
    /// Records the number of ticks that the peer reports having sent. Returns the previous and the
    /// new total of lost ticks.
    pub fn record_report(&mut self, sent: u64) -> (u64, u64) {
        let lost = sent.saturating_sub(self.received);
        (std::mem::replace(&mut self.lost, lost), lost)
    }
}

/// The counts of peers that are not currently linked, by name and link direction.
#[derive(Debug, Default)]
pub struct TickCounts(BTreeMap<(NodeId, Direction), (Incarnation, TickCount)>);

impl TickCounts {
    /// Stores the count of a peer that left, evicting another entry if the map is full.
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

    /// The count of a peer that has left, or zero.
    pub fn get(&self, peer: &(NodeId, Direction), incarnation: Incarnation) -> TickCount {
        let kept = self.0.get(peer).filter(|(known, _)| *known == incarnation);
        kept.map(|(_, tick_count)| *tick_count).unwrap_or_default()
    }

    /// Resumes the count of a returning peer; a new incarnation starts from zero.
    pub fn take(&mut self, peer: &(NodeId, Direction), incarnation: Incarnation) -> TickCount {
        let tick_count = self.get(peer, incarnation);
        self.0.remove(peer);
        tick_count
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn peer(name: &str) -> (NodeId, Direction) {
        (NodeId::new(name).unwrap(), Direction::Upstream)
    }

    /// The next ping corrects a report that included ticks which were never sent.
    #[test]
    fn lost_ticks_are_sent_minus_received() {
        let mut tick_count = TickCount { received: 7, ..TickCount::default() };
        assert_eq!(tick_count.record_report(7), (0, 0));
        assert_eq!(tick_count.record_report(10), (0, 3));
        assert_eq!(tick_count.record_report(9), (3, 2));
        assert_eq!(tick_count.record_report(0), (2, 0), "a minimal client reports no count");
    }

    /// Counts do not carry over to a new incarnation, and their memory use is bounded.
    #[test]
    fn counts_belong_to_one_incarnation_and_are_bounded() {
        let mut tick_counts = TickCounts::default();
        let tick_count = TickCount { sent: 5, ..TickCount::default() };
        tick_counts.keep(peer("a"), Incarnation(1), tick_count);
        assert_eq!(tick_counts.take(&peer("a"), Incarnation(2)), TickCount::default());
        assert_eq!(
            tick_counts.take(&peer("a"), Incarnation(1)),
            TickCount::default(),
            "the entry was removed"
        );
        tick_counts.keep(peer("a"), Incarnation(1), tick_count);
        assert_eq!(tick_counts.take(&peer("a"), Incarnation(1)), tick_count);
        for number in 0..=REMEMBERED_MAX {
            tick_counts.keep(peer(&format!("n{number}")), Incarnation(1), tick_count);
        }
        assert_eq!(tick_counts.0.len(), REMEMBERED_MAX);
    }
}
