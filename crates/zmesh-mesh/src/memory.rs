//! Divides a node's memory between its [budget](Budget) and its queues.
//!
//! Queues are on the path of every message, so they reserve nothing: their limits are derived from
//! the same total. A node without a total keeps its configured limits. Pure.
//!
//! Invariant: the parts add up to the total, except that every queue can hold the largest message.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use zmesh_base::account::StateAccount;
use zmesh_base::memory::{Budget, Exhausted, Priority, SMALL_BYTES_MAX};

use crate::link::send_queue::QueueLimits;

/// The total is divided into this many parts.
const PARTS: usize = 64;
const BUDGET_PARTS: usize = 36;
/// For each of: send queues, messages that arrive in parts, and handler queues.
const QUEUE_PARTS: usize = 6;
/// For client operations that replicas hold. They count against the handler queues too, and must
/// leave space there for Raft messages.
const HELD_PARTS: usize = 3;
/// For the proposals of leaders and the unprocessed Raft messages of followers.
const REPLICATION_PARTS: usize = 7;
const _: () = assert!(BUDGET_PARTS + 3 * QUEUE_PARTS + HELD_PARTS + REPLICATION_PARTS == PARTS);

/// The number of peers that can fill their queues, so that one or two cannot block the others.
const FULL_PEERS: usize = 3;
/// The space that a queue keeps for other traffic beside a large message.
pub(crate) const HEADROOM_BYTES: usize = 1 << 20;
/// The memory of a message that waits for its handler, besides its payload. The default number of
/// messages in a queue follows from this.
pub(crate) const QUEUED_MESSAGE_BYTES: usize = 512;
/// The budget of a node without a total, which only its ports use.
const DEFAULT_BUDGET_BYTES: usize = 1 << 30;
/// The largest total at which a node asks for parts, which cost a copy on each side.
const PARTED_TOTAL_MAX: usize = 2 << 30;

/// The memory of one node.
#[derive(Debug)]
pub struct Memory {
    pub(crate) budget: Budget,
    /// What large responses are charged to. It is unlimited for a node without a total.
    responses: Budget,
    /// The size of one part, if there is a total.
    part: Option<usize>,
    /// The least that a queue must be able to hold.
    queue_bytes_min: usize,
    held: Arc<AtomicUsize>,
    replicas: AtomicUsize,
    /// The account of the replicated state, which has a total of its own.
    pub state: StateAccount,
}

impl Memory {
    pub(crate) fn new(total: Option<usize>, message_bytes_max: usize) -> Self {
        let part = total.map(|total| total / PARTS);
        let budget = Budget::new(part.map_or(DEFAULT_BUDGET_BYTES, |part| part * BUDGET_PARTS));
        Self {
            responses: part.map_or_else(|| Budget::new(usize::MAX), |_| budget.clone()),
            budget,
            part,
            queue_bytes_min: message_bytes_max.saturating_add(HEADROOM_BYTES),
            held: Arc::default(),
            replicas: AtomicUsize::new(0),
            state: StateAccount::default(),
        }
    }

    /// Whether large messages should arrive in parts. A transport buffers a whole frame for each
    /// connection, which no limit counts, so a few hundred senders would exceed a small total.
    pub(crate) fn wants_parts(total: Option<usize>) -> bool {
        total.is_some_and(|total| total <= PARTED_TOTAL_MAX)
    }

    /// The budget, if the node has a total.
    pub fn limited(&self) -> Option<&Budget> {
        self.part.map(|_| &self.budget)
    }

    /// Lowers the limits of the send queues and handler queues to their part.
    pub(crate) fn fit(&self, limits: QueueLimits) -> QueueLimits {
        let Some(part) = self.part else { return limits };
        let per_peer = (part * QUEUE_PARTS / FULL_PEERS).max(self.queue_bytes_min);
        QueueLimits {
            bytes_max: limits.bytes_max.min(per_peer),
            total_bytes_max: limits.total_bytes_max.min(per_peer.saturating_mul(FULL_PEERS)),
            messages_max: limits.messages_max.min(per_peer / QUEUED_MESSAGE_BYTES),
        }
    }

    /// Shares a response with its other readers, if it is large.
    ///
    /// # Errors
    ///
    /// [`Exhausted`]: the budget has no space for it.
    pub fn share(&self, response: Bytes) -> Result<Bytes, Exhausted> {
        if response.len() > SMALL_BYTES_MAX {
            self.responses.share(response, Priority::Reply)
        } else {
            Ok(response)
        }
    }
}

impl Memory {
    /// The budget for [shared](Budget::share) responses.
    pub fn responses(&self) -> &Budget {
        &self.responses
    }

    /// Counts a new replica. If the node has a total, returns the counter of the bytes that its
    /// replicas hold for clients, and its limit.
    pub fn add_replica(&self) -> Option<(Arc<AtomicUsize>, usize)> {
        self.replicas.fetch_add(1, Ordering::Relaxed);
        Some((Arc::clone(&self.held), self.part? * HELD_PARTS))
    }

    /// The bytes of proposals, or of Raft messages, that one replica may queue.
    pub fn replication_bytes_max(&self) -> usize {
        let replicas = self.replicas.load(Ordering::Relaxed).max(1);
        let each = self.part.map_or(usize::MAX, |part| part * REPLICATION_PARTS / replicas);
        each.max(self.queue_bytes_min)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: usize = 1 << 20;
    const LIMITS: QueueLimits =
        QueueLimits { messages_max: 10_000, bytes_max: 64 * MIB, total_bytes_max: 1_024 * MIB };

    #[test]
    fn budget_and_queues_fit_into_the_total() {
        for total in [512 * MIB, 1_000 * MIB, 3_000 * MIB] {
            let memory = Memory::new(Some(total), 8 * MIB);
            let held = (0..5).filter_map(|_| memory.add_replica()).last().unwrap().1;
            let queues = 3 * memory.fit(LIMITS).total_bytes_max;
            let sum = memory.budget.limit() + queues + held + 5 * memory.replication_bytes_max();
            assert!(sum <= total, "{sum} of {total}");
        }
    }

    #[test]
    fn smallest_total_still_passes_the_largest_message() {
        let memory = Memory::new(Some(0), 8 * MIB);
        assert!(memory.fit(LIMITS).bytes_max > 8 * MIB);
        assert!(memory.replication_bytes_max() > 8 * MIB);
    }

    #[test]
    fn node_without_a_total_keeps_its_limits() {
        let memory = Memory::new(None, 8 * MIB);
        let fitted = memory.fit(LIMITS);
        assert_eq!((fitted.bytes_max, fitted.total_bytes_max), (64 * MIB, 1_024 * MIB));
        assert!(memory.add_replica().is_none() && memory.limited().is_none());
        assert!(memory.responses().largest(Priority::Reply) > usize::MAX / 4);
    }
}
