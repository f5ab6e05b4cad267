//! Shell: Asks the subscribers' nodes whether the published messages have arrived.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use tokio::task::JoinSet;

use super::Service;
use crate::error::ErrorCode;
use crate::id::NodeId;
use crate::node::{Node, RequestError};
use crate::publish::publisher::{AwaitedReceipt, ReceiptState};
use crate::publish::wire::{ArrivalReceipt, PublishEnvelope, RECEIPT};

/// The pause before a node is asked again doubles from the first value to the second.
const RETRY_DELAY_MIN: Duration = Duration::from_millis(1);
const RETRY_DELAY_MAX: Duration = Duration::from_millis(100);

/// The nodes whose receipts are worth waiting for.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum ReceiptsOf {
    All,
    Linked,
}

impl Service {
    pub(super) fn awaited_receipts(&self) -> Vec<AwaitedReceipt> {
        self.publishing.lock().counted().awaited_receipts(&self.own)
    }

    /// See [`Node::flush`].
    pub(in crate::publish) async fn flush(&self, node: &Node, limit: Duration) -> Vec<NodeId> {
        let unconfirmed = self.collect_receipts(node, ReceiptsOf::All, limit).await;
        let mut nodes = self.publishing.lock().table.take_incomplete();
        nodes.extend(unconfirmed);
        Vec::from_iter(nodes)
    }

    /// Returns the nodes that have not confirmed the messages so far within `limit`.
    pub(super) async fn collect_receipts(
        &self,
        node: &Node,
        of: ReceiptsOf,
        limit: Duration,
    ) -> Vec<NodeId> {
        let mut missing = BTreeSet::new();
        let mut tasks = JoinSet::new();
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

    /// The reply to a publisher that has `asked` for a receipt.
    pub(in crate::publish) fn receipt(&self, from: &NodeId, asked: &PublishEnvelope) -> Bytes {
        let receipt = self.subscribing.lock().table.receipt(from, asked.origin, &asked.targets);
        self.work.notify_one();
        receipt.encode()
    }

    /// Asks once, and returns whether that has settled the receipt.
    async fn ask_for(&self, node: &Node, receipt: &AwaitedReceipt) -> bool {
        let asked = PublishEnvelope::head(self.incarnation, &receipt.counts, None);
        let announced = self.announced(node, receipt.node.as_str());
        let request = node.system_request(&receipt.node, RECEIPT, asked).provided(announced);
        let reply = match request.await {
            Ok(reply) => ArrivalReceipt::decode(reply).unwrap_or_default(),
            // A node of an earlier release has at least read what was sent before the request.
            Err(RequestError::Handler { code: ErrorCode::NoHandler, .. }) => {
                let counts = receipt.counts.iter().map(|(id, it)| (*id, it.sent)).collect();
                ArrivalReceipt { losses: 0, counts }
            }
            Err(_) => return false,
        };
        let table = &mut self.publishing.lock().table;
        table.confirm(receipt, &reply);
        table.receipt_state(receipt) == ReceiptState::Settled
    }
}

/// Returns the receipt's node once it is settled, or `None` if waiting is of no use.
async fn collect(node: Node, receipt: AwaitedReceipt, of: ReceiptsOf) -> Option<NodeId> {
    let service = Service::of(&node);
    let mut delay = RETRY_DELAY_MIN;
    loop {
        match service.inspect(&node, |table| table.receipt_state(&receipt)) {
            ReceiptState::Settled => return Some(receipt.node),
            ReceiptState::Open if service.ask_for(&node, &receipt).await => {
                return Some(receipt.node);
            }
            ReceiptState::Open | ReceiptState::Replaying => {}
            ReceiptState::Absent if of == ReceiptsOf::All => {}
            ReceiptState::Absent | ReceiptState::Void => return None,
        }
        tokio::time::sleep(delay).await;
        delay = (delay * 2).min(RETRY_DELAY_MAX);
    }
}
