//! A node's totals of published, received and lost messages.
//!
//! Pure.

use serde::{Deserialize, Serialize};

/// A node's publish/subscribe counters since startup. Messages that are read from a topic are not
/// included. See [`Node::publications`](crate::Node::publications).
#[derive(Clone, Copy, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Publications {
    /// Messages that this node published, or relayed for another node.
    pub published: u64,
    /// Copies of those messages that were sent to subscriptions.
    pub sent: u64,
    /// Copies that were not sent, because the subscriber was away for too long or too slow.
    pub dropped: u64,
    /// Messages that arrived for this node's subscriptions.
    pub received: u64,
    /// Messages that its subscriptions lost: at the publisher, in transit or in their queue.
    pub missed: u64,
    /// [Possible gaps](super::Loss::is_possible_gap) reported to this node's subscriptions.
    pub gaps: u64,
}

/// The totals of one or more subscriptions.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub(super) struct ReceivedTotals {
    pub(super) messages: u64,
    pub(super) missed: u64,
    pub(super) gaps: u64,
}

impl ReceivedTotals {
    pub(super) fn plus(self, other: Self) -> Self {
        Self {
            messages: self.messages + other.messages,
            missed: self.missed.saturating_add(other.missed),
            gaps: self.gaps + other.gaps,
        }
    }
}
