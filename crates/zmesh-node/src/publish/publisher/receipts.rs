//! Receipts: which messages the subscribers' nodes are known to have.
//!
//! A message that was sent may be in a socket's buffer or wait for a [replay](super::replay), and is
//! then lost when the publisher exits. Messages have no acknowledgements, so a publisher asks for a
//! receipt when it needs to know.
//!
//! Pure.

use super::Publisher;
use crate::id::{Incarnation, NodeId};
use crate::publish::wire::SentCounts;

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
            let open = peer.subscriptions.iter().filter(|(_, it)| it.confirmed < it.counts.sent);
            let counts = open.map(|(id, it)| (*id, it.counts)).collect();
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
            None => ReceiptState::Open,
        }
    }

    /// Whether messages for a node have yet to be sent.
    pub(in crate::publish) fn holds_for(&self, node: &NodeId) -> bool {
        self.peers.get(node).is_some_and(super::SubscribedNode::is_holding)
    }

    pub(in crate::publish) fn confirm(&mut self, receipt: &AwaitedReceipt) {
        if self.receipt_state(receipt) == ReceiptState::Void {
            return;
        }
        for (id, counts) in &receipt.counts {
            if let Some(subscription) = self.subscription_mut(&receipt.node, *id) {
                subscription.confirmed = subscription.confirmed.max(counts.sent);
            }
        }
    }
}
