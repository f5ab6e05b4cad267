//! Receipts: which messages the subscribers' nodes are known to have.
//!
//! A message that was sent may be in a socket's buffer or wait for a [replay](super::replay), and is
//! then lost when the publisher exits. Messages have no acknowledgements, so a publisher asks for a
//! receipt when it needs to know.
//!
//! Pure.

use std::collections::BTreeSet;

use super::{Publisher, SubscribedNode};
use crate::id::{Incarnation, NodeId};
use crate::publish::wire::{ArrivalReceipt, SentCounts};

/// A publisher that never flushes must not collect names for ever, and one name shows a loss.
const INCOMPLETE_MAX: usize = 1_024;

/// The nodes that have missed messages, or have vanished with unconfirmed ones.
#[derive(Debug, Default)]
pub(super) struct IncompleteNodes(BTreeSet<NodeId>);

impl IncompleteNodes {
    pub(super) fn add(&mut self, node: &NodeId) {
        if self.0.len() < INCOMPLETE_MAX {
            self.0.insert(node.clone());
        }
    }
}

/// The counts that the subscriptions of one node have yet to confirm.
#[derive(Debug)]
pub(in crate::publish) struct AwaitedReceipt {
    pub(in crate::publish) node: NodeId,
    pub(in crate::publish) counts: Vec<(u64, SentCounts)>,
    incarnation: Incarnation,
}

/// What has become of an [`AwaitedReceipt`].
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(in crate::publish) enum ReceiptState {
    /// Each subscription has confirmed its count or has ended.
    Settled,
    /// The node can be asked.
    Open,
    /// The node has yet to be sent what was held for it.
    Replaying,
    /// The node has no link, and may return.
    Absent,
    /// The node has restarted, or has been away for too long.
    Void,
}

impl Publisher {
    /// One receipt for each node other than `own` that has unconfirmed messages.
    pub(in crate::publish) fn awaited_receipts(&self, own: &NodeId) -> Vec<AwaitedReceipt> {
        let others = self.peers.iter().filter(|(node, _)| *node != own);
        let receipts = others.map(|(node, peer)| {
            let counts = peer.unconfirmed().collect();
            AwaitedReceipt { node: node.clone(), counts, incarnation: peer.incarnation }
        });
        receipts.filter(|it| !it.counts.is_empty()).collect()
    }

    pub(in crate::publish) fn receipt_state(&self, receipt: &AwaitedReceipt) -> ReceiptState {
        let peer = self.peers.get(&receipt.node).filter(|it| it.incarnation == receipt.incarnation);
        let Some(peer) = peer else { return ReceiptState::Void };
        let is_settled = receipt.counts.iter().all(|(id, counts)| {
            peer.subscriptions.get(id).is_none_or(|it| it.confirmed >= counts.sent)
        });
        match peer.disconnected {
            _ if is_settled => ReceiptState::Settled,
            Some(_) => ReceiptState::Absent,
            None if peer.is_holding() => ReceiptState::Replaying,
            None => ReceiptState::Open,
        }
    }

    pub(in crate::publish) fn confirm(&mut self, receipt: &AwaitedReceipt, reply: &ArrivalReceipt) {
        if self.receipt_state(receipt) == ReceiptState::Void {
            return;
        }
        self.note_losses(&receipt.node, reply.losses);
        for &(id, count) in &reply.counts {
            if let Some(subscription) = self.subscription_mut(&receipt.node, id) {
                subscription.confirmed = subscription.confirmed.max(count);
            }
        }
    }

    pub(super) fn note_losses(&mut self, node: &NodeId, losses: u64) {
        if let Some(peer) = self.peers.get_mut(node).filter(|it| it.losses < losses) {
            peer.losses = losses;
            self.incomplete.add(node);
        }
    }

    /// The nodes that have missed messages since the last call.
    pub(in crate::publish) fn take_incomplete(&mut self) -> BTreeSet<NodeId> {
        std::mem::take(&mut self.incomplete.0)
    }
}

impl SubscribedNode {
    pub(super) fn unconfirmed(&self) -> impl Iterator<Item = (u64, SentCounts)> {
        let open = self.subscriptions.iter().filter(|(_, it)| it.confirmed < it.counts.sent);
        open.map(|(id, it)| (*id, it.counts))
    }
}
