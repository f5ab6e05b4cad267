//! When a publisher sends what its [outboxes](super::outbox) hold, and asks for acknowledgements.
//!
//! A timer only decides when to ask. Whether a tick was lost follows from the reply.
//!
//! Pure: time enters as `now`.

use std::time::Duration;

use zmesh_base::{NodeId, Time, earliest};

use super::outbox::KeptTick;
use super::{CAPACITY_POLL_INTERVAL, Publisher, SentBatch, SubscribedNode};
use crate::publish::wire::{Acknowledgement, PublishEnvelope, TickPosition};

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
        mut send: impl FnMut(&NodeId, TickPosition, &KeptTick) -> Option<SentBatch>,
        mut ask: impl FnMut(AckRequest),
    ) {
        let is_round = self.round_at.take_if(|at| *at <= now).is_some();
        let mut due = None;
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
                due = earliest(due, Some(peer.asking.paused_until));
                continue;
            }
            // The request goes first, or the ticks might leave it no space in the send queue.
            peer.poll_request(node).into_iter().for_each(&mut ask);
            while !peer.asking.is_resuming
                && let Some((position, tick)) = peer.outbox.next_unsent()
            {
                match send(node, position, tick) {
                    Some(SentBatch::Yes) => self.totals.sent += peer.advance(),
                    None if tick.shared.is_some() => peer.outbox.drop_next(),
                    None | Some(SentBatch::Gone) => {
                        peer.disconnected = Some(now);
                        break;
                    }
                    Some(SentBatch::Full) => {
                        due = earliest(due, Some(now + CAPACITY_POLL_INTERVAL));
                        break;
                    }
                }
            }
            peer.poll_request(node).into_iter().for_each(&mut ask);
        }
        if is_round {
            self.pool.unasked = 0;
        }
        self.due = due;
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
    let content = tick.shared.as_ref().map(|it| &it.content);
    let from = content.and_then(|it| it.from.as_ref());
    let head = PublishEnvelope::head_bytes(tick.targets.len(), from);
    (head + content.map_or(0, |it| it.tail.len())) as u64
}
