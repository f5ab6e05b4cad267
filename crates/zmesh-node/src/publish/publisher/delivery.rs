//! When a publisher sends what its [outboxes](super::outbox) hold, and asks for acknowledgements.
//!
//! A timer only decides when to ask. Whether a tick was lost follows from the reply.
//!
//! Pure: time enters as `now`.

use std::time::Duration;

use zmesh_base::{Incarnation, NodeId, Time, earliest};

use super::outbox::KeptTick;
use super::{Publisher, REDELIVERY_DELAY, SubscribedNode};
use crate::publish::wire::{Acknowledgement, TickPosition};

/// The time between two rounds, in which all nodes with unacknowledged ticks are asked.
const ROUND_INTERVAL: Duration = Duration::from_millis(500);
/// A round begins earlier when one of this many parts of the pool has been filled since the last.
const ROUND_PARTS: usize = 8;
/// How long a notice waits for further losses.
const NOTICE_DELAY: Duration = Duration::from_millis(20);
/// The pause after a failure doubles from this value, up to 64 times as much.
const RETRY_DELAY: Duration = Duration::from_millis(20);
/// The same for the timeout of a request, which may be queued behind much data on a slow link.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
const DOUBLINGS_MAX: u32 = 6;

/// The requests for acknowledgements to one node.
#[derive(Debug, Default)]
pub(super) struct Asking {
    /// The number up to which an acknowledgement is wanted now.
    pub(super) wanted: u64,
    is_in_flight: bool,
    /// Whether a link has ended under unacknowledged ticks. Sending then waits for the next reply.
    is_resuming: bool,
    /// How often sending has gone back. A request from before cannot show a loss.
    returns: u64,
    /// The failed requests, and the replies that have shown a loss, since the last good reply.
    failures: u32,
    pub(super) timeouts: u32,
    /// Until when nothing is asked or repeated, after a failure.
    paused_until: Time,
}

/// The next tick of a node.
#[derive(Debug)]
pub(in crate::publish) struct OutgoingTick<'a> {
    pub(in crate::publish) node: &'a NodeId,
    pub(in crate::publish) position: TickPosition,
    pub(in crate::publish) tick: &'a KeptTick,
}

/// The result of sending it.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(in crate::publish) enum SentTick {
    Gone,
    Full,
    Yes,
}

/// A request for an acknowledgement.
#[derive(Debug)]
pub(in crate::publish) struct AckRequest {
    pub(in crate::publish) node: NodeId,
    pub(in crate::publish) position: TickPosition,
    pub(in crate::publish) timeout: Duration,
    epoch: u64,
    returns: u64,
}

/// Why a [`AckRequest`] got no [`Acknowledgement`].
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(in crate::publish) enum AckFailure {
    /// The subscriber is this node itself, or a minimal client without receipts. It has read what
    /// was sent before on that link.
    Unsupported,
    TimedOut,
    Failed,
}

impl SubscribedNode {
    /// Whether a new message must wait in the outbox.
    pub(super) fn is_holding(&self) -> bool {
        self.disconnected.is_some() || self.asking.is_resuming || self.outbox.has_unsent()
    }

    /// Marks the node as linked.
    pub(super) fn reconnect(&mut self) {
        if self.disconnected.take().is_some() {
            self.subscriptions.values_mut().for_each(|it| it.held = 0);
            self.flush_waited = Duration::ZERO;
            self.asking.is_resuming = self.outbox.has_in_transit();
            self.ask_again();
        }
    }

    /// Asks immediately, because the last request may have been lost with the ticks before it.
    pub(super) fn ask_again(&mut self) {
        self.asking.wanted = self.outbox.last();
        self.asking.is_in_flight = false;
        self.asking.paused_until = Time::ZERO;
    }

    /// Records that the next tick was sent. Returns its copies, unless it was repeated.
    pub(super) fn advance(&mut self) -> u64 {
        let copies = self.outbox.advance();
        if !self.supports_bursts {
            self.outbox.forget_sent();
        }
        copies
    }

    fn poll_request(&mut self, node: &NodeId) -> Option<AckRequest> {
        let position = self.outbox.sent();
        let asking = &mut self.asking;
        let is_wanted = self.outbox.acknowledged() < asking.wanted.min(position.number);
        if asking.is_in_flight || !(is_wanted || asking.is_resuming) {
            return None;
        }
        asking.is_in_flight = true;
        Some(AckRequest {
            node: node.clone(),
            position,
            timeout: doubled(REQUEST_TIMEOUT, asking.timeouts),
            epoch: self.epoch,
            returns: asking.returns,
        })
    }

    /// The number up to which a reply shows that the ticks have arrived.
    fn received(&self, request: &AckRequest, reply: Option<&Acknowledgement>) -> u64 {
        let is_same_link = !self.asking.is_resuming && request.returns == self.asking.returns;
        match reply {
            Some(reply) => reply.received,
            None if is_same_link => request.position.number,
            None => 0,
        }
    }

    fn acknowledged(&mut self, now: Time, request: &AckRequest, reply: Option<&Acknowledgement>) {
        let received = self.received(request, reply);
        let before = self.outbox.acknowledged();
        // What cannot be repeated is not waited for either.
        self.outbox.acknowledge(received.max(request.position.floor));
        if self.outbox.acknowledged() > before {
            self.progressed = now;
        }
        let has_arrived = self.outbox.acknowledged() >= request.position.number;
        let was_resuming = std::mem::take(&mut self.asking.is_resuming);
        self.asking.timeouts = 0;
        if was_resuming || !has_arrived && request.returns == self.asking.returns {
            self.asking.returns += 1;
            self.outbox.go_back();
        }
        if let Some(bytes_max) = reply.and_then(|it| it.bytes_max).filter(|_| !has_arrived) {
            self.outbox.drop_refused(|tick| tick_bytes(tick) > bytes_max);
        }
        if has_arrived || was_resuming {
            self.asking.failures = 0;
        } else {
            self.asking.pause(now);
        }
    }
}

impl Asking {
    fn pause(&mut self, now: Time) {
        self.paused_until = now + doubled(RETRY_DELAY, self.failures);
        self.failures = self.failures.saturating_add(1);
    }
}

impl Publisher {
    /// When [`deliver`](Self::deliver) is next due.
    pub(in crate::publish) fn due(&self) -> Option<Time> {
        earliest(self.due, self.round_at)
    }

    pub(super) fn deliver_at(&mut self, time: Time) {
        self.due = earliest(self.due, Some(time));
    }

    /// Schedules the round that follows a new tick.
    #[inline]
    pub(in crate::publish) fn expect_acknowledgements(&mut self, now: Time) {
        if self.pool.unasked > self.pool.bytes_max / ROUND_PARTS {
            self.round_at = earliest(self.round_at, Some(now));
        } else if self.round_at.is_none() {
            self.round_at = Some(now + ROUND_INTERVAL);
        }
    }

    pub(super) fn expect_notice(&mut self, now: Time) {
        self.deliver_at(now + NOTICE_DELAY);
    }

    /// Sends the ticks that wait, and the requests that are due. The caller reports the reply to
    /// each with [`answered`](Self::answered).
    pub(in crate::publish) fn deliver(
        &mut self,
        now: Time,
        send: impl FnMut(&[OutgoingTick<'_>]) -> Vec<SentTick>,
        mut ask: impl FnMut(AckRequest),
    ) {
        let is_round = self.round_at.take_if(|at| *at <= now).is_some();
        let mut ready = Vec::new();
        self.due = None;
        self.awaits_capacity = false;
        for (node, peer) in self.peers.iter_mut().filter(|(_, it)| !it.outbox.is_settled()) {
            // Rounds also continue for an absent node, because only they notice its return.
            self.round_at.get_or_insert(now + ROUND_INTERVAL);
            if peer.disconnected.is_some() {
                continue;
            }
            let last = peer.outbox.last();
            let subscriptions = &peer.subscriptions;
            peer.outbox.push_notices(&mut self.pool, |id| Some(subscriptions.get(&id)?.counts));
            self.numbered += peer.outbox.last() - last;
            if is_round {
                peer.asking.wanted = peer.outbox.last();
            }
            if now < peer.asking.paused_until {
                self.due = earliest(self.due, Some(peer.asking.paused_until));
                continue;
            }
            // The request goes first, or the ticks might leave it no space in the send queue.
            peer.poll_request(node).into_iter().for_each(&mut ask);
            if !peer.asking.is_resuming {
                ready.push(node.clone());
            }
        }
        self.send_ticks(now, ready.clone(), send);
        for node in &ready {
            let request = self.peers.get_mut(node).and_then(|peer| peer.poll_request(node));
            request.into_iter().for_each(&mut ask);
        }
        if is_round {
            self.pool.unasked = 0;
        }
    }

    /// Sends the waiting ticks of these nodes, as far as their links take them. Each call of `send`
    /// gets ticks with the same content, and returns the result for each.
    pub(in crate::publish) fn send_ticks(
        &mut self,
        now: Time,
        mut nodes: Vec<NodeId>,
        mut send: impl FnMut(&[OutgoingTick<'_>]) -> Vec<SentTick>,
    ) {
        let content = |it: &OutgoingTick<'_>| it.tick.shared.as_ref().map(|shared| shared.number);
        while !nodes.is_empty() {
            let mut ticks = Vec::from_iter(nodes.iter().filter_map(|node| {
                let (position, tick) = self.peers.get(node)?.outbox.next_unsent()?;
                Some(OutgoingTick { node, position, tick })
            }));
            ticks.sort_unstable_by_key(|it| (content(it), it.node));
            let mut results = Vec::with_capacity(ticks.len());
            for alike in ticks.chunk_by(|one, other| content(one) == content(other)) {
                results.extend(alike.iter().map(|it| it.node.clone()).zip(send(alike)));
            }
            nodes.clear();
            for (node, result) in results {
                let Some(peer) = self.peers.get_mut(&node) else { continue };
                match result {
                    SentTick::Yes => {
                        self.totals.sent += peer.advance();
                        nodes.extend(peer.outbox.has_unsent().then_some(node));
                    }
                    SentTick::Gone => peer.disconnected = Some(now),
                    SentTick::Full => {
                        self.awaits_capacity = true;
                        self.deliver_at(now + REDELIVERY_DELAY);
                    }
                }
            }
        }
    }

    /// Handles the reply to a request.
    pub(in crate::publish) fn answered(
        &mut self,
        now: Time,
        request: &AckRequest,
        reply: Result<Acknowledgement, AckFailure>,
    ) {
        let peer = self.peers.get_mut(&request.node).filter(|it| it.epoch == request.epoch);
        let Some(peer) = peer else { return };
        peer.asking.is_in_flight = false;
        match &reply {
            Ok(reply) => peer.acknowledged(now, request, Some(reply)),
            Err(AckFailure::Unsupported) => peer.acknowledged(now, request, None),
            Err(AckFailure::TimedOut) => peer.asking.timeouts += 1,
            Err(AckFailure::Failed) => peer.asking.pause(now),
        }
        if peer.outbox.acknowledged() < peer.asking.wanted || peer.is_holding() {
            self.deliver_at(now);
        }
        if let Ok(reply) = reply {
            self.note_losses(&request.node, reply.losses);
        }
    }

    /// Whether a linked node has yet to be sent some ticks.
    pub(in crate::publish) fn is_catching_up(&self) -> bool {
        self.peers.values().any(|it| it.disconnected.is_none() && it.outbox.has_unsent())
    }
}

fn doubled(first: Duration, times: u32) -> Duration {
    first * (1 << times.min(DOUBLINGS_MAX))
}

/// The size of a tick's payload.
fn tick_bytes(tick: &KeptTick) -> u64 {
    let head = tick.head(Incarnation::UNKNOWN, TickPosition::default());
    (head.len() + tick.shared.as_ref().map_or(0, |it| it.content.tail.len())) as u64
}
