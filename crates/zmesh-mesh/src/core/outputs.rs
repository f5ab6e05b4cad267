//! The effects that wait for the shell, in the order in which they were decided.
//!
//! Pure. Invariant: a program that never yields cannot fill the queue without bound, either with
//! messages to itself or with denials.

use std::collections::VecDeque;

use zmesh_protocol::access::Denied;

use super::Output;
use crate::link::send_queue::QueueLimits;
use crate::message::Inbound;

/// Denials are dropped while this many effects are waiting.
const OUTPUTS_FOR_DENIALS_MAX: usize = 4_096;

/// The queue of effects.
pub(crate) struct OutputQueue<T> {
    queue: VecDeque<Output<T>>,
    /// Loopback bytes delivered since the queue was last empty. This estimates what the shell has
    /// not taken yet.
    loopback_bytes: usize,
}

impl<T> OutputQueue<T> {
    pub(crate) const fn new() -> Self {
        Self { queue: VecDeque::new(), loopback_bytes: 0 }
    }

    #[inline]
    pub(crate) fn push(&mut self, output: Output<T>) {
        self.queue.push_back(output);
    }

    pub(crate) fn push_denial(&mut self, denied: &Denied) {
        if self.queue.len() < OUTPUTS_FOR_DENIALS_MAX {
            self.queue.push_back(Output::Denied(denied.clone()));
        }
    }

    /// Queues a message from the node to itself.
    pub(crate) fn push_loopback(&mut self, delivery: Inbound) {
        if self.queue.is_empty() {
            self.loopback_bytes = 0;
        }
        self.loopback_bytes += delivery.payload.len();
        self.queue.push_back(Output::Deliver(delivery));
    }

    /// Takes all effects by swapping in an empty queue, which avoids copying the large values.
    pub(crate) fn swap(&mut self, empty: &mut VecDeque<Output<T>>) {
        std::mem::swap(&mut self.queue, empty);
    }

    #[cfg(test)]
    pub(crate) fn pop(&mut self) -> Option<Output<T>> {
        self.queue.pop_front()
    }

    /// Whether a loopback message fits; the limits are those of a peer's send queue.
    pub(crate) fn has_loopback_capacity(&self, bytes: usize, limits: QueueLimits) -> bool {
        self.queue.is_empty()
            || self.queue.len() < limits.messages_max
                && self.loopback_bytes + bytes <= limits.bytes_max
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.queue.is_empty()
    }
}
