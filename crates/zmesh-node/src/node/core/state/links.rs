//! The open links of a node: who has joined on each, and the envelopes that wait to be sent on it.
//!
//! Every outgoing envelope is numbered and encoded here.
//!
//! Pure. Invariant: a link names a peer exactly while the peer table lists that link for the peer.

use std::collections::VecDeque;
use std::num::NonZeroU32;
use std::time::Duration;

use bytes::Bytes;

use crate::error::ErrorCode;
use crate::id::{Incarnation, NodeId, RequestId};
use crate::link::assembly::Added;
use crate::link::greeting::{LeaveReason, PeerInfo};
use crate::link::send_queue::{Outbound, QueueLimits, Queued, SendQueue, SendQueues};
use crate::link::tick_count::TickCounts;
use crate::memory::{Budget, Priority, SMALL_BYTES_MAX};
use crate::node::core::message::{Message, OutgoingResponse};
use crate::node::event::Direction;
use crate::node::memory::HEADROOM_BYTES;
use crate::node::peers::Peers;
use crate::node::status::Counters;
use crate::protocol::envelope::{Envelope, Format, Kind, Outgoing};
use crate::protocol::part::{PARTS_LABEL, Part};
use crate::protocol::system::HEADERS_FEATURE;
use crate::time::Time;
use crate::transport::{Route, SendError};

/// Maximum number of queued responses to routes that have not joined.
pub(crate) const STRAY_SENDS_MAX: usize = 1_024;

/// How often a heartbeat is sent to the sender of a message that arrives in parts. Transports
/// report the progress of an unsplit message at the same interval.
const ARRIVING_HEARTBEAT_INTERVAL: Duration = Duration::from_millis(500);

/// The links of a node, in both directions.
pub(crate) struct Links {
    /// This node's incarnation, which every envelope carries.
    from: Incarnation,
    limits: QueueLimits,
    queues: SendQueues,
    /// Responses to routes that have not joined: refusals and `HelloAgain`.
    strays: VecDeque<(Route, Queued)>,
    /// The counts of peers that have left, which resume if they return.
    tick_counts: TickCounts,
    /// A send queue stops counting a message when the transport takes it. Unless large replies were
    /// charged to a budget until they are written, every peer that does not read would hold one.
    reply_budget: Option<Budget>,
}

/// A peer that has left a link.
pub(crate) struct LeftPeer {
    pub(crate) peer: NodeId,
    pub(crate) incarnation: Incarnation,
    /// The messages that were still queued for it.
    pub(crate) unsent: VecDeque<Queued>,
}

impl Links {
    pub(crate) fn new(from: Incarnation, limits: QueueLimits) -> Self {
        Self {
            from,
            limits,
            queues: SendQueues::default(),
            strays: VecDeque::new(),
            tick_counts: TickCounts::default(),
            reply_budget: None,
        }
    }

    pub(crate) fn charge_replies_to(&mut self, budget: Option<Budget>) {
        self.reply_budget = budget;
    }

    // ---- opening and closing ---------------------------------------------------------------

    pub(crate) fn open(&mut self, route: Route) {
        self.queues.open(route);
    }

    /// Removes a link, and returns its queued messages.
    pub(crate) fn close(&mut self, route: Route) -> VecDeque<Queued> {
        self.queues.close(route)
    }

    /// Resets a dialed link that lost its connection, and returns its queued messages.
    pub(crate) fn reset(&mut self, route: Route) -> VecDeque<Queued> {
        self.queues.reset(route)
    }

    /// Records that a peer has joined with a handshake that had these feature bits.
    pub(crate) fn join(&mut self, route: Route, info: PeerInfo, features: u64, peers: &mut Peers) {
        let key = (info.node.clone(), direction(route));
        let link = self.queues.open(route);
        link.tick_count = self.tick_counts.take(&key, info.incarnation);
        link.peer = Some(key.0);
        link.supports_parts = info.labels.contains_key(PARTS_LABEL);
        link.supports_headers = features & HEADERS_FEATURE != 0;
        peers.joined(route, info);
    }

    /// Records that the peer on a route has left; `None` if none had joined.
    pub(crate) fn leave(
        &mut self,
        route: Route,
        reason: LeaveReason,
        peers: &mut Peers,
    ) -> Option<LeftPeer> {
        let link = self.queues.link(route)?;
        let peer = link.peer.take()?;
        let incarnation = peers.left(&peer, route);
        self.tick_counts.keep((peer.clone(), direction(route)), incarnation, link.end_tick_count());
        let unsent = match (reason, route) {
            // On a local stop, keep the queue: messages that were already accepted are still sent,
            // followed by the goodbye.
            (LeaveReason::Stopped, _) => VecDeque::new(),
            (_, Route::Downstream(_)) => self.queues.close(route),
            (_, Route::Upstream(_)) => self.queues.reset(route),
        };
        Some(LeftPeer { peer, incarnation, unsent })
    }

    // ---- receiving -------------------------------------------------------------------------

    /// Records the arrival of an envelope, and returns how long it was in transit.
    #[inline]
    pub(crate) fn received(
        &mut self,
        now: Time,
        route: Route,
        envelope: &Envelope,
        counters: &mut Counters,
    ) -> Duration {
        let Some(link) = self.queues.link(route) else { return Duration::ZERO };
        link.heard = now;
        counters.lost_on_links += u64::from(link.note_sequence(envelope.sequence));
        link.tick_count.received += u64::from(envelope.kind == Kind::Tick);
        link.lateness(now, envelope.sent_ms)
    }

    /// Adds a part to the envelope that is arriving, which may have up to `bytes_max` bytes.
    pub(crate) fn add_part(
        &mut self,
        now: Time,
        route: Route,
        part: &Part,
        bytes_max: usize,
    ) -> Option<Added> {
        self.queues.link(route)?.heard = now;
        Some(self.queues.add_part(now, route, part, bytes_max, self.limits))
    }

    /// Whether a peer that is sending a message in parts is due a heartbeat.
    pub(crate) fn is_heartbeat_due(&mut self, now: Time, route: Route) -> bool {
        self.queues.is_answer_due(now, route, ARRIVING_HEARTBEAT_INTERVAL)
    }

    /// Handles a peer's report of how many ticks it has sent. Ticks that were not received are
    /// counted as lost.
    pub(crate) fn record_tick_report(&mut self, route: Route, ticks: u64, counters: &mut Counters) {
        if let Some(link) = self.queues.link(route) {
            let (before, lost) = link.tick_count.record_report(ticks);
            // The peer repeats its total with every ping, so replace its previous share of the
            // counter. The total is untrusted, hence the wrapping arithmetic.
            counters.ticks_lost = counters.ticks_lost.wrapping_add(lost).wrapping_sub(before);
        }
    }

    /// Counts a message against the peer's rate limit; returns whether it is within the limit.
    pub(crate) fn take_rate(&mut self, now: Time, route: Route, per_second: NonZeroU32) -> bool {
        self.queues.link(route).is_none_or(|link| link.rate.take(now, per_second))
    }

    // ---- queueing --------------------------------------------------------------------------

    /// Queues a request. The caller has checked [`has_capacity`](Self::has_capacity).
    #[inline]
    pub(crate) fn push_request(
        &mut self,
        now: Time,
        route: Route,
        request: RequestId,
        timeout: Duration,
        message: Message<'_>,
        peers: &Peers,
    ) {
        let outgoing = self.envelope(now, Kind::Request, message);
        self.push(
            route,
            Outgoing { request, time_left: Some(timeout), ..outgoing },
            message,
            peers,
        );
    }

    /// Queues a tick. The caller has checked [`has_capacity`](Self::has_capacity).
    #[inline]
    pub(crate) fn push_tick(&mut self, now: Time, route: Route, tick: Message<'_>, peers: &Peers) {
        self.push(route, self.envelope(now, Kind::Tick, tick), tick, peers);
    }

    #[inline]
    fn push(&mut self, route: Route, mut outgoing: Outgoing<'_>, of: Message<'_>, peers: &Peers) {
        let Some(link) = self.queues.link(route) else { return };
        let to = link.peer.as_ref().and_then(|peer| peers.incarnation(peer, route));
        outgoing.to = to.unwrap_or(Incarnation::UNKNOWN);
        outgoing.sequence = link.next_sequence();
        let (request, kind) = (outgoing.request, outgoing.kind);
        let message = if link.supports_headers {
            outgoing.encode_with(of.headers)
        } else {
            outgoing.encode()
        };
        self.queues.push(route, Queued { message, request, kind });
    }

    /// Queues the response to a request, or counts it as dropped if there is no capacity.
    #[inline]
    pub(crate) fn push_response(
        &mut self,
        now: Time,
        route: Route,
        response: OutgoingResponse<'_>,
        peers: &Peers,
        counters: &mut Counters,
    ) {
        let OutgoingResponse { request, error, format, payload } = response;
        let joined = self.joined_as(route, peers);
        if joined.is_some() && !self.queues.has_capacity(route, payload.len(), self.limits) {
            counters.replies_dropped_full += 1;
            return;
        }
        let kind = if error.is_some() { Kind::Error } else { Kind::Reply };
        let outgoing = Outgoing {
            format,
            code: error.map_or(0, ErrorCode::number),
            sequence: self.queues.link(route).map_or(0, SendQueue::next_sequence),
            request,
            to: joined.unwrap_or(Incarnation::UNKNOWN),
            ..self.envelope(now, kind, Message::of_system("", payload))
        };
        let queued = Queued::new(self.charged(outgoing.encode()), kind);
        if joined.is_some() {
            self.queues.push(route, queued);
        } else {
            self.push_stray(route, queued, counters);
        }
    }

    /// Queues a system message, or drops it if the peer is not reading and too many are queued.
    pub(crate) fn push_system(
        &mut self,
        now: Time,
        route: Route,
        kind: Kind,
        payload: &[u8],
        peers: &Peers,
        counters: &mut Counters,
    ) {
        let outgoing = Outgoing {
            format: Format::default(),
            to: self.joined_as(route, peers).unwrap_or(Incarnation::UNKNOWN),
            ..self.envelope(now, kind, Message::of_system("", payload))
        };
        match self.queues.link(route) {
            None => self.push_stray(route, Queued::new(outgoing.encode(), kind), counters),
            Some(link) if !link.has_system_capacity() => counters.dropped_full += 1,
            Some(link) => {
                let encoded = Outgoing { sequence: link.next_sequence(), ..outgoing }.encode();
                self.queues.push(route, Queued::new(encoded, kind));
            }
        }
    }

    /// Queues a message for a route on which no peer has joined.
    pub(crate) fn push_stray(&mut self, route: Route, message: Queued, counters: &mut Counters) {
        if self.strays.len() < STRAY_SENDS_MAX {
            self.strays.push_back((route, message));
        } else {
            counters.dropped_full += 1;
        }
    }

    /// An envelope without the fields that depend on its link or request.
    #[inline]
    fn envelope<'a>(&self, now: Time, kind: Kind, message: Message<'a>) -> Outgoing<'a> {
        Outgoing {
            kind,
            format: message.format,
            code: 0,
            sequence: 0,
            request: RequestId::NONE,
            from: self.from,
            to: Incarnation::UNKNOWN,
            sent_ms: millis(now),
            time_left: None,
            subject: message.subject,
            payload: message.payload,
        }
    }

    /// Attaches a reservation to a large reply. If none is free, the reply is sent all the same,
    /// because its handler has run.
    #[inline]
    fn charged(&self, reply: Bytes) -> Bytes {
        let budget = self.reply_budget.as_ref().filter(|_| reply.len() > SMALL_BYTES_MAX);
        match budget.map(|budget| budget.try_reserve(reply.len(), Priority::Reply)) {
            Some(Ok(reservation)) => reservation.attach(reply),
            Some(Err(_)) | None => reply,
        }
    }

    // ---- the transport ---------------------------------------------------------------------

    /// The next frame for the transport. The caller reports the result with [`sent`](Self::sent).
    #[inline]
    pub(crate) fn next_frame(&mut self) -> Option<Outbound> {
        if let Some((route, message)) = self.strays.pop_front() {
            return Some(Outbound::one(route, message));
        }
        self.queues.next_frame()
    }

    /// Records the result of sending a frame, and returns the messages that can never be sent.
    #[inline]
    pub(crate) fn sent(
        &mut self,
        outbound: Outbound,
        result: &Result<(), SendError>,
        counters: &mut Counters,
    ) -> Option<Vec<Queued>> {
        let messages = outbound.messages() as u64;
        match result {
            Ok(()) => {
                counters.sent += messages;
                self.queues.sent(&outbound);
            }
            Err(SendError::Full) if self.is_open(outbound.route) => self.queues.blocked(outbound),
            Err(SendError::Full) => counters.dropped_full += messages,
            Err(_) => return Some(self.queues.unsent(outbound)),
        }
        None
    }

    pub(crate) fn writable(&mut self, route: Route) {
        self.queues.writable(route);
    }

    pub(crate) fn all_writable(&mut self) {
        self.queues.all_writable();
    }

    /// Whether a frame is ready for the transport.
    #[inline]
    pub(crate) fn has_ready(&self) -> bool {
        !self.strays.is_empty() || self.queues.has_ready()
    }

    pub(crate) fn is_drained(&self) -> bool {
        self.strays.is_empty() && self.queues.is_drained()
    }

    // ---- queries ---------------------------------------------------------------------------

    pub(crate) fn queues(&self) -> &SendQueues {
        &self.queues
    }

    pub(crate) fn is_open(&self, route: Route) -> bool {
        self.queues.peek(route).is_some()
    }

    /// The peer that has joined on this route.
    #[inline]
    pub(crate) fn peer(&self, route: Route) -> Option<&NodeId> {
        self.queues.peek(route)?.peer.as_ref()
    }

    /// The incarnation that has joined on this route.
    #[inline]
    pub(crate) fn joined_as(&self, route: Route, peers: &Peers) -> Option<Incarnation> {
        peers.incarnation(self.peer(route)?, route)
    }

    pub(crate) fn supports_headers(&self, route: Route) -> bool {
        self.queues.peek(route).is_some_and(|link| link.supports_headers)
    }

    #[inline]
    pub(crate) fn has_capacity(&self, route: Route, message: Message<'_>) -> bool {
        let headers = message.headers.as_bytes();
        let bytes = message.payload.len() + message.subject.len() + headers.len();
        self.queues.has_capacity(route, bytes, self.limits)
    }

    /// Whether several messages with this many bytes in all can be queued together.
    pub(crate) fn has_capacity_for_all(&self, route: Route, bytes: usize) -> bool {
        self.queues.has_capacity(route, bytes, self.limits) && bytes <= self.limits.total_bytes_max
    }

    /// Whether a large reply can be queued, with space left for other traffic.
    pub(crate) fn has_capacity_for_reply(&self, route: Route, bytes: usize) -> bool {
        let bytes = bytes + bytes.min(HEADROOM_BYTES);
        let is_free = |budget: &Budget| {
            budget.usage(Priority::Reply).used + bytes <= budget.largest(Priority::Reply)
        };
        self.queues.has_capacity(route, bytes, self.limits)
            && self.reply_budget.as_ref().is_none_or(is_free)
    }
}

pub(crate) fn direction(route: Route) -> Direction {
    match route {
        Route::Downstream(_) => Direction::Downstream,
        Route::Upstream(_) => Direction::Upstream,
    }
}

/// Milliseconds on our clock. The value wraps after 49 days, like the 32-bit field on the wire.
#[inline]
fn millis(now: Time) -> u32 {
    let millis = now.since_start().as_millis() & u128::from(u32::MAX);
    u32::try_from(millis).expect("masked to 32 bits")
}
