//! Replay: a subscriber that returns gets what it missed, as far as the publisher still has it.
//!
//! A link ends after the ghost timeout, and what it carried is lost, although the subscriber may only
//! have paused. No broker keeps those messages, so the publisher does:
//!
//! ```text
//! sent: 6 7 8 | held: 9 10    The link ended after 8. The subscriber returns, and reports 6.
//! sent:       | held: 7..10   These are sent in order, and a new message queues behind them.
//! ```
//!
//! The subscriber discards duplicates by their counts, and reports what has not come as lost. Work must
//! not be done after its sender has learnt that nobody got it, so [`HoldFor`] depends on the sender.
//!
//! Pure. Invariant: a message is repeated at most once, so that a congested link does not collapse.

use std::collections::VecDeque;
use std::time::Duration;

use bytes::Bytes;

use super::{
    CAPACITY_POLL_INTERVAL, Key, Publisher, RemoteSubscription, SentBatch, SubscribedNode,
};
use crate::id::NodeId;
use crate::protocol::headers::Headers;
use crate::publish::wire::SentCounts;
use crate::time::{Time, earliest};

/// The memory for all nodes, which get equal shares, unless the send queues are larger than by default.
const REPLAY_BYTES: usize = 32 << 20;
/// The send queues are this many times as large.
const QUEUE_FACTOR: usize = 32;
/// With fewer nodes, each still gets only this share. By default that is 4 MiB of sent and 4 MiB of
/// held ticks: about what the socket buffers between a broker and its client hold.
const SHARES_MIN: usize = 4;
/// How long held messages wait for a returning node to report what it has.
const REPORT_WAIT: Duration = Duration::from_secs(1);
/// A subscriber repeats its report within this time if congestion delays the response.
const RETRIED_WITHIN: Duration = Duration::from_secs(8);

/// The memory for replays at a node whose send queues have `queue_total` bytes.
pub(in crate::publish) fn replay_bytes(queue_total: usize) -> usize {
    REPLAY_BYTES.max(queue_total / QUEUE_FACTOR)
}

/// The absent recipients for which a message is held.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(in crate::publish) enum HoldFor {
    /// The sender tries another destination.
    Nobody,
    /// Not for queue groups: the sender gets the count, and may publish the job again.
    Subscribers,
    /// For all if some recipient is present. Otherwise the request is refused, so nobody has lost it.
    AllIfHeard,
    /// The sender learns nothing.
    All,
}

/// The part of a tick that is the same for all nodes.
#[derive(Clone, Debug, Default)]
pub(in crate::publish) struct TickContent {
    pub(in crate::publish) subject: &'static str,
    pub(in crate::publish) from: Option<NodeId>,
    pub(in crate::publish) tail: Bytes,
    pub(in crate::publish) headers: Headers,
    pub(in crate::publish) messages: u64,
}

/// A tick for one node.
#[derive(Debug)]
pub(in crate::publish) struct RecentTick {
    pub(in crate::publish) targets: Vec<(u64, SentCounts)>,
    pub(in crate::publish) content: TickContent,
    is_repeated: bool,
}

impl RecentTick {
    fn bytes(&self) -> usize {
        let TickContent { tail, headers, .. } = &self.content;
        size_of::<Self>()
            + self.targets.capacity() * size_of::<(u64, SentCounts)>()
            + tail.len()
            + headers.as_bytes().len()
    }
}

/// Ticks in the order of their counts.
#[derive(Debug, Default)]
struct TickQueue {
    ticks: VecDeque<RecentTick>,
    bytes: usize,
}

impl TickQueue {
    fn push(&mut self, tick: RecentTick) {
        self.bytes += tick.bytes();
        self.ticks.push_back(tick);
    }

    fn pop(&mut self) -> Option<RecentTick> {
        self.ticks.pop_front().inspect(|tick| self.bytes -= tick.bytes())
    }

    /// Keeps the targets for which `is_wanted` accepts the id and the number of the last message.
    fn retain(&mut self, is_wanted: impl Fn(u64, u64) -> bool) {
        for mut tick in std::mem::take(self).ticks {
            let further = tick.content.messages.saturating_sub(1);
            tick.targets.retain(|(id, first)| is_wanted(*id, first.sent.saturating_add(further)));
            if !tick.targets.is_empty() {
                self.push(tick);
            }
        }
    }
}

/// The latest ticks for one node.
#[derive(Debug, Default)]
pub(super) struct ReplayBuffer {
    sent: TickQueue,
    held: TickQueue,
    resumes_at: Time,
    /// When the node last reported what it has, unless links have changed since.
    pub(super) reported: Option<Time>,
}

impl ReplayBuffer {
    /// Queues the sent ticks again that the subscriber `lacks`; see [`TickQueue::retain`].
    pub(super) fn rewind(&mut self, now: Time, lacks: impl Fn(u64, u64) -> bool) {
        self.resumes_at = Time::ZERO;
        if self.reported.replace(now).is_some_and(|last| now < last + RETRIED_WITHIN) {
            // The missing ticks are still in transit.
            return;
        }
        self.sent.retain(lacks);
        self.sent.ticks.iter_mut().for_each(|tick| tick.is_repeated = true);
        let later = std::mem::replace(&mut self.held, std::mem::take(&mut self.sent));
        later.ticks.into_iter().for_each(|tick| self.held.push(tick));
    }

    pub(super) fn retain_subscriptions(&mut self, is_kept: impl Fn(u64) -> bool) {
        self.sent.retain(|id, _| is_kept(id));
        self.held.retain(|id, _| is_kept(id));
    }

    /// Drops the oldest sent ticks, which have most likely arrived.
    pub(super) fn trim(&mut self, share: usize) {
        let bytes_max = share.min((2 * share).saturating_sub(self.held.bytes));
        while self.sent.bytes > bytes_max && self.sent.pop().is_some() {}
    }
}

impl SubscribedNode {
    /// Whether a new message must be held instead of being sent.
    pub(super) fn is_holding(&self) -> bool {
        self.disconnected.is_some() || !self.replay.held.ticks.is_empty()
    }

    fn is_catching_up(&self) -> bool {
        self.disconnected.is_none() && self.is_holding()
    }

    /// Marks the node as linked, and returns how many messages were held in its absence.
    pub(super) fn reconnect(&mut self, now: Time) -> u64 {
        if self.disconnected.take().is_none() {
            return 0;
        }
        self.replay.resumes_at = now + REPORT_WAIT;
        self.subscriptions.values_mut().map(|it| std::mem::take(&mut it.held)).sum()
    }

    /// Whether a message of `bytes` can be held for a subscription of this node.
    pub(super) fn can_hold(&self, of: &RemoteSubscription, bytes: usize, share: usize) -> bool {
        // After a rewind, the held ticks include the sent ones.
        let bytes_max = if self.disconnected.is_some() { share } else { 2 * share };
        // The clients without bursts may not expect duplicates either.
        self.supports_bursts
            && of.credit.as_ref().is_none_or(|it| it.has_capacity(bytes))
            && self.replay.held.bytes + bytes < bytes_max
    }

    /// Keeps a tick that was sent, or that the node [is holding](Self::is_holding).
    pub(super) fn keep(
        &mut self,
        targets: Vec<(u64, SentCounts)>,
        content: TickContent,
        share: usize,
    ) {
        let tick = RecentTick { targets, content, is_repeated: false };
        if self.is_holding() {
            self.replay.held.push(tick);
        } else if self.supports_bursts {
            self.replay.sent.push(tick);
        }
        self.replay.trim(share);
    }
}

impl Publisher {
    /// The bytes that each of a node's two queues may take.
    pub(super) fn replay_share(&self) -> usize {
        self.replay_bytes_max / 2 / self.peers.len().max(SHARES_MIN)
    }

    pub(super) fn is_present(&self, key: &Key) -> bool {
        self.peers.get(&key.0).is_some_and(|it| it.disconnected.is_none())
    }

    /// Whether a message may wait for one of a recipient's `candidates` to return.
    pub(super) fn may_hold(&self, hold_for: HoldFor, candidates: &[Key]) -> bool {
        candidates.iter().all(|key| match hold_for {
            HoldFor::Nobody => false,
            HoldFor::Subscribers => self.subscription(key).is_some_and(|it| it.group.is_empty()),
            HoldFor::AllIfHeard | HoldFor::All => !self.is_present(key),
        })
    }

    pub(super) fn is_replaying(&self) -> bool {
        self.peers.values().any(SubscribedNode::is_catching_up)
    }

    /// Sends the held ticks of the linked nodes. Returns when to continue, if some are left.
    pub(in crate::publish) fn replay(
        &mut self,
        now: Time,
        mut send: impl FnMut(&NodeId, &RecentTick) -> SentBatch,
    ) -> Option<Time> {
        let mut next = None;
        for (node, peer) in self.peers.iter_mut().filter(|(_, it)| it.is_catching_up()) {
            let ReplayBuffer { sent, held, resumes_at, .. } = &mut peer.replay;
            while let Some(tick) = held.ticks.front() {
                match if now < *resumes_at { SentBatch::Full } else { send(node, tick) } {
                    SentBatch::Yes => {
                        if let Some(tick) = held.pop().filter(|it| !it.is_repeated) {
                            sent.push(tick);
                        }
                        continue;
                    }
                    SentBatch::Gone => peer.disconnected = Some(now),
                    SentBatch::Full => next = earliest(next, Some(now + CAPACITY_POLL_INTERVAL)),
                }
                break;
            }
        }
        next
    }
}
