//! Queue groups: which member gets a message, and which is notified of a loss.
//!
//! The nearest connected member that was served least recently gets a message. That state belongs
//! to the member, so queue groups do not affect each other. A message that no member can get counts
//! as dropped for exactly one of them.
//!
//! Pure.

use std::cmp::Ordering;

use zmesh_base::{NodeId, Time};
use zmesh_mesh::message::peer_choice::sticky_weight;

use super::{Key, OfferedMessage, Publisher, RemoteSubscription};

impl Publisher {
    /// Orders the members of a queue group by their priority for the next message.
    pub(super) fn compare_members(&self, one: &Key, other: &Key) -> Ordering {
        let rank = |(node, id): &Key| {
            let peer = self.peers.get(node)?;
            Some((peer.disconnected.is_some(), peer.distance, peer.subscriptions.get(id)?.turn))
        };
        // Without this, all publishers would send their first message to the same member.
        let weight = |(node, id): &Key| sticky_weight(&(self.seed ^ id).to_le_bytes(), node);
        rank(one).cmp(&rank(other)).then_with(|| weight(one).cmp(&weight(other)))
    }

    /// The members that take turns with the one at `first`, which is the best with capacity.
    pub(super) fn equal_members(
        &self,
        candidates: &[Key],
        first: usize,
        is_held: bool,
        offer: &OfferedMessage,
    ) -> Vec<Key> {
        let distance = |(node, _): &Key| {
            self.peers
                .get(node)
                .filter(|peer| peer.disconnected.is_none())
                .map(|peer| peer.distance)
        };
        // An absent member has no turn, so the same one is preferred for every message.
        let Some(nearest) = distance(&candidates[first]) else {
            return vec![candidates[first].clone()];
        };
        let near = candidates[first..].iter().take_while(|key| distance(key) == Some(nearest));
        near.filter(|key| self.has_capacity(key, candidates, offer, is_held)).cloned().collect()
    }

    /// Counts a message that none of the candidates gets.
    pub(super) fn count_drop(&mut self, now: Time, candidates: &[Key], timed_out: bool) {
        for (node, id) in candidates {
            let Some(peer) = self.peers.get_mut(node) else { continue };
            let Some(subscription) = peer.subscriptions.get_mut(id) else { continue };
            if peer.disconnected.is_some() {
                subscription.unclaimed += 1;
            }
            if let Some(credit) = &mut subscription.credit {
                credit.stalled |= timed_out;
            }
            subscription.counts.dropped += 1;
            self.totals.dropped += 1;
            peer.outbox.note_drop(*id, subscription.counts);
            // The sender knows that an absent queue group has not got the job, and may repeat it.
            if peer.disconnected.is_none() || subscription.group.is_empty() {
                self.incomplete.add(node);
            }
            // Only one candidate would have received the message.
            return self.expect_notice(now);
        }
    }

    /// Moves to a returning member the losses that were counted for disconnected members with the
    /// same pattern, which may never return.
    pub(super) fn claim_losses(&mut self, node: &NodeId, id: u64) {
        let member = self.subscription_mut(node, id).filter(|member| !member.group.is_empty());
        let Some(member) = member else { return };
        let pattern = member.pattern.clone();
        let group = member.group.clone();
        let mut claimed = 0;
        for (other, id) in self.index.with_pattern(&pattern) {
            let peer = self.peers.get_mut(other).filter(|peer| peer.disconnected.is_some());
            let absent = peer.and_then(|peer| peer.subscriptions.get_mut(id));
            if let Some(absent) = absent.filter(|absent| absent.group == group) {
                absent.counts.dropped -= absent.unclaimed;
                claimed += std::mem::take(&mut absent.unclaimed);
            }
        }
        if let Some(member) = self.subscription_mut(node, id) {
            member.counts.dropped += claimed;
            member.unclaimed = 0;
        }
    }

    /// Whether a connected node other than `own` has a member with this pattern.
    pub(in crate::publish) fn has_member(&self, own: &NodeId, pattern: &str, group: &str) -> bool {
        let is_connected = |node| self.peers.get(node).is_some_and(|it| it.disconnected.is_none());
        let mut others = self.index.with_pattern(pattern).filter(|it| it.0 != *own);
        others.any(|key| {
            is_connected(&key.0) && self.subscription(key).is_some_and(|it| *it.group == *group)
        })
    }

    /// Whether this queue group is the only recipient of a subject.
    pub(in crate::publish) fn is_alone(&self, subject: &str, group: &str) -> bool {
        let mut all = self.index.matching(subject).filter_map(|key| self.subscription(key));
        all.all(|it| *it.group == *group || !it.wants(subject))
    }

    pub(super) fn subscription_mut(
        &mut self,
        node: &NodeId,
        id: u64,
    ) -> Option<&mut RemoteSubscription> {
        self.peers.get_mut(node)?.subscriptions.get_mut(&id)
    }
}
