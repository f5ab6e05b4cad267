//! Shell: Asks the subscribers' nodes whether the published messages have arrived.

use std::collections::BTreeSet;
use std::time::Duration;

use tokio::task::JoinSet;

use super::Service;
use crate::error::ErrorCode;
use crate::id::NodeId;
use crate::node::{Node, RequestError};
use crate::publish::publisher::{AwaitedReceipt, ReceiptState};
use crate::publish::wire::{PublishEnvelope, RECEIPT};

/// The pause before a node is asked again doubles from the first value to the second.
const RETRY_DELAY_MIN: Duration = Duration::from_millis(1);
const RETRY_DELAY_MAX: Duration = Duration::from_millis(100);

/// The nodes whose receipts are worth waiting for.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(in crate::publish) enum ReceiptsOf {
    All,
    Linked,
}

impl Service {
    pub(super) fn awaited_receipts(&self) -> Vec<AwaitedReceipt> {
        self.publishing.lock().counted().awaited_receipts(&self.own)
    }

    /// Returns the nodes that have not confirmed the messages so far within `limit`.
    pub(in crate::publish) async fn collect_receipts(
        &self,
        node: &Node,
        of: ReceiptsOf,
        limit: Duration,
    ) -> Vec<NodeId> {
        let (mut missing, mut tasks) = (BTreeSet::new(), JoinSet::new());
        for receipt in self.awaited_receipts() {
            missing.insert(receipt.node.clone());
            let collected = node.internal(collect(node.weak().itself(), receipt, of));
            tasks.spawn_on(collected, node.runtime());
        }
        let all = async {
            while let Some(ended) = tasks.join_next().await {
                if let Ok(Some(Some(confirmed))) = ended {
                    missing.remove(&confirmed);
                }
            }
        };
        let _late = tokio::time::timeout(limit, all).await;
        Vec::from_iter(missing)
    }

    /// Whether this node has, or has reported as lost, all messages up to the counts of `asked`.
    pub(in crate::publish) fn has_received(&self, asked: &PublishEnvelope) -> bool {
        self.subscribing.lock().table.has_received(asked.origin, &asked.targets)
    }

    async fn ask_for(&self, node: &Node, receipt: &AwaitedReceipt) -> bool {
        let is_all_sent = !self.inspect(node, |table| table.holds_for(&receipt.node));
        let counts = PublishEnvelope::head(self.incarnation, &receipt.counts, None);
        let announced = self.announced(node, receipt.node.as_str());
        match node.system_request(&receipt.node, RECEIPT, counts).provided(announced).await {
            Ok(reply) => reply.first() == Some(&1),
            // A node of an earlier release has at least read what was sent before the request.
            Err(RequestError::Handler { code: ErrorCode::NoHandler, .. }) => is_all_sent,
            Err(_) => false,
        }
    }
}

/// Returns the receipt's node once it is settled, or `None` if waiting is of no use.
async fn collect(node: Node, receipt: AwaitedReceipt, of: ReceiptsOf) -> Option<NodeId> {
    let (service, mut delay) = (Service::of(&node), RETRY_DELAY_MIN);
    loop {
        match service.inspect(&node, |table| table.receipt_state(&receipt)) {
            ReceiptState::Settled => return Some(receipt.node),
            ReceiptState::Open if service.ask_for(&node, &receipt).await => {
                service.publishing.lock().table.confirm(&receipt);
                continue;
            }
            ReceiptState::Open => {}
            ReceiptState::Absent if of == ReceiptsOf::All => {}
            ReceiptState::Absent | ReceiptState::Void => return None,
        }
        tokio::time::sleep(delay).await;
        delay = (delay * 2).min(RETRY_DELAY_MAX);
    }
}
