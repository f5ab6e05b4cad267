//! The open links of a node: who has joined on each, and the envelopes that wait to be sent on it.
//!
//! Every outgoing envelope is numbered and encoded here.
//!
//! Pure. Invariant: a link names a peer exactly while the peer table lists that link for the peer,
//! or it is [suspended](super::suspension), or an open tunnel.

use std::collections::VecDeque;
use std::num::NonZeroU32;
use std::time::Duration;

use bytes::Bytes;
use zmesh_base::error::ErrorCode;
use zmesh_base::memory::{Budget, Priority, SMALL_BYTES_MAX};
use zmesh_base::{Incarnation, NodeId, RequestId, SmallSet, Time};
use zmesh_protocol::internals::*;
use zmesh_protocol::payload::Format;
use zmesh_transport::transport::{Route, SendError};

use super::assembly::Added;
use super::held_replies::HeldReplies;
use super::identity::{LeaveReason, PeerInfo};
use super::send_queue::{Outbound, QueueLimits, Queued, SendQueue, SendQueues};
use super::tick_count::{TickCount, TickCounts};
use crate::event::Direction;
use crate::memory::HEADROOM_BYTES;
use crate::message::{
    CHECK_SUBJECT, FLOW_CONTROL_PREFIX, Message, OutgoingResponse, TUNNEL_SUBJECT,
};
use crate::peers::{Peers, has_batches};
use crate::status::Counters;
use crate::wire::envelope::{Draft, Envelope, Kind, Outgoing};
use crate::wire::handshake::HEADERS_FEATURE;
use crate::wire::part::{PARTS_LABEL, Part};
use crate::wire::system::Ping;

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
    suspended: SmallSet<Route>,
    held: HeldReplies,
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
    pub(crate) was_suspended: bool,
    /// The messages that were still queued for it.
    pub(crate) unsent: VecDeque<Queued>,
}

impl Links {
    pub(crate) fn new(from: Incarnation, limits: QueueLimits) -> Self {
        Self {
            from,
            limits,
            queues: SendQueues::default(),
            suspended: SmallSet::new(),
            held: HeldReplies::default(),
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
        self.suspended.remove(&route);
        let mut unsent = self.queues.close(route);
        // The caller only counts the held replies, so they are not encoded.
        for _ in self.held.remove(route) {
            unsent.push_back(Queued::new(Bytes::new(), Kind::Reply));
        }
        unsent
    }

    /// Resets a dialed link that lost its connection, and returns its queued messages.
    pub(crate) fn reset(&mut self, route: Route) -> VecDeque<Queued> {
        let unsent = self.close(route);
        self.open(route);
        unsent
    }

    /// Opens the link of a tunnel. Parts keep its segments small.
    pub(crate) fn open_tunnel(
        &mut self,
        route: Route,
        peer: NodeId,
        incarnation: Incarnation,
        peers: &Peers,
    ) {
        let link = self.queues.open(route);
        link.supports_batches = peers.labels_of(&peer) == Some(incarnation)
            && peers.labels_ref(&peer).is_some_and(has_batches);
        link.peer = Some(peer);
        link.incarnation = Some(incarnation);
        link.supports_headers = true;
        link.supports_parts = true;
    }

    /// Records that a peer has joined with a handshake that had these feature bits.
    pub(crate) fn join(&mut self, route: Route, info: PeerInfo, features: u64, peers: &mut Peers) {
        let key = (info.node.clone(), direction(route));
        let link = self.queues.open(route);
        link.tick_count = self.tick_counts.take(&key, info.incarnation);
        link.peer = Some(key.0);
        link.incarnation = Some(info.incarnation);
        link.supports_parts = info.labels.contains_key(PARTS_LABEL);
        link.supports_headers = features & HEADERS_FEATURE != 0;
        link.supports_batches = has_batches(&info.labels);
        self.resume(route, info, peers);
    }

    /// Marks a link as suspended, and returns its peer.
    pub(crate) fn suspend(&mut self, route: Route) -> Option<NodeId> {
        let peer = self.peer(route)?.clone();
        self.suspended.insert(route);
        Some(peer)
    }

    /// Enters a link into the peer table.
    pub(crate) fn resume(&mut self, route: Route, info: PeerInfo, peers: &mut Peers) {
        self.suspended.remove(&route);
        // Messages on the new link could overtake those that the peer's first link has carried.
        let first = peers.route(info.node.as_str()).and_then(|(_, first)| self.queues.peek(first));
        let is_in_use = first
            .is_some_and(|first| first.is_ordered && first.incarnation == Some(info.incarnation));
        peers.joined(route, info, is_in_use);
    }

    /// Records that later messages must not overtake what a link has carried.
    pub(crate) fn set_ordered(&mut self, route: Route) {
        if let Some(link) = self.queues.link(route) {
            link.is_ordered = true;
        }
    }

    /// Records that the peer on a route has left; `None` if none had joined.
    pub(crate) fn leave(
        &mut self,
        now: Time,
        route: Route,
        reason: LeaveReason,
        peers: &mut Peers,
    ) -> Option<LeftPeer> {
        if reason == LeaveReason::Stopped {
            self.release_all(now, route);
        }
        let link = self.queues.link(route)?;
        let peer = link.peer.take()?;
        debug_assert!(link.incarnation.is_some(), "a link names its peer with the incarnation");
        let incarnation = link.incarnation.take().unwrap_or(Incarnation::UNKNOWN);
        let was_suspended = self.suspended.remove(&route);
        if !was_suspended {
            peers.left(&peer, route);
        }
        self.tick_counts.keep((peer.clone(), direction(route)), incarnation, link.end_tick_count());
        let unsent = match (reason, route) {
            // On a local stop, keep the queue: messages that were already accepted are still sent,
            // followed by the goodbye.
            (LeaveReason::Stopped, _) => VecDeque::new(),
            (_, Route::Downstream(_)) => self.close(route),
            (_, Route::Upstream(_)) => self.reset(route),
        };
        Some(LeftPeer { peer, incarnation, was_suspended, unsent })
    }

    // ---- receiving -------------------------------------------------------------------------

    /// Records the arrival of an envelope, and returns how long it was in transit.
    #[inline]
    pub(crate) fn envelope_received(&mut self, now: Time, route: Route, sent_ms: u32) -> Duration {
        let Some(link) = self.queues.link(route) else { return Duration::ZERO };
        link.note_heard(now);
        link.lateness(now, sent_ms)
    }

    /// Records that the peer sends batches. A tunnel can open before the labels of its dialer
    /// arrive.
    pub(crate) fn batch_received(&mut self, route: Route) {
        if let Some(link) = self.queues.link(route) {
            link.supports_batches = true;
        }
    }

    /// Counts a message that has arrived, and those that are missing before it. Returns false for a
    /// tick that is lost, because later ones have been delivered.
    #[inline]
    pub(crate) fn message_received(
        &mut self,
        route: Route,
        message: &Envelope,
        counters: &mut Counters,
    ) -> bool {
        counters.received += 1;
        let Some(link) = self.queues.link(route) else { return true };
        counters.lost_on_links += u64::from(link.note_sequence(message.sequence));
        let subject = message.subject.as_str();
        let is_counted =
            message.kind == Kind::Tick && !matches!(subject, TUNNEL_SUBJECT | CHECK_SUBJECT);
        if link.is_overtaken(message.sequence)
            && (is_counted || subject.starts_with(FLOW_CONTROL_PREFIX))
        {
            return false;
        }
        link.tick_count.received += u64::from(is_counted);
        true
    }

    /// Records that bytes have arrived on a link.
    pub(crate) fn note_heard(&mut self, now: Time, route: Route) {
        if let Some(link) = self.queues.link(route) {
            link.note_heard(now);
        }
    }

    /// Records a packet of a tunnel, which may have opened its window. Its time counts as a sample,
    /// so that even the first request is known to be late.
    pub(crate) fn tunnel_heard(&mut self, now: Time, route: Route, sent_ms: u32) {
        if let Some(link) = self.queues.link(route) {
            link.lateness(now, sent_ms);
        }
        self.queues.writable(route);
    }

    /// Adds a part to the envelope that is arriving, which may have up to `bytes_max` bytes.
    pub(crate) fn add_part(
        &mut self,
        now: Time,
        route: Route,
        part: &Part,
        bytes_max: usize,
    ) -> Option<Added> {
        self.queues.link(route)?.note_heard(now);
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
            count_lost_ticks(&mut link.tick_count, ticks, counters);
        }
    }

    /// Like [`record_tick_report`](Self::record_tick_report), for a report that a tunnel carries
    /// about a lost link. This end may still have that link.
    pub(crate) fn record_relayed_tick_report(
        &mut self,
        tunnel: Route,
        direction: Direction,
        Ping { number, ticks, .. }: Ping,
        peers: &Peers,
        counters: &mut Counters,
    ) {
        let Some(peer) = self.peer(tunnel).cloned() else { return };
        let Some(incarnation) = self.joined_as(tunnel) else { return };
        let link = peers.link(&peer, direction, incarnation);
        if let Some(route) = link.or_else(|| self.suspended_link(&peer, direction, incarnation)) {
            if let Some(link) = self.queues.link(route) {
                link.overtaken_before = number.checked_sub(1).and_then(|it| it.try_into().ok());
            }
            return self.record_tick_report(route, ticks, counters);
        }
        let mut tick_count = self.tick_counts.get(&(peer.clone(), direction), incarnation);
        count_lost_ticks(&mut tick_count, ticks, counters);
        self.tick_counts.keep((peer, direction), incarnation, tick_count);
    }

    /// The report about a link to a peer that is lost or suspended, if the peer needs one. It has
    /// the number of the ticks on that link. For a suspended one, `number` is 1 more than its next
    /// sequence number.
    pub(crate) fn tick_report(
        &self,
        peer: &NodeId,
        direction: Direction,
        incarnation: Incarnation,
    ) -> Option<Ping> {
        let suspended = self.suspended_link(peer, direction, incarnation);
        let (number, ticks) = match suspended.and_then(|route| self.queues.peek(route)) {
            Some(link) => (u64::from(link.upcoming_sequence()) + 1, link.tick_count.sent),
            None => (0, self.tick_counts.get(&(peer.clone(), direction), incarnation).sent),
        };
        (number > 0 || ticks > 0).then_some(Ping { number, revision: 0, ticks })
    }

    fn suspended_link(
        &self,
        peer: &NodeId,
        side: Direction,
        incarnation: Incarnation,
    ) -> Option<Route> {
        self.suspended().find(|&route| {
            direction(route) == side
                && self.peer(route) == Some(peer)
                && self.joined_as(route) == Some(incarnation)
        })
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
        time_left: Option<Duration>,
        message: Message<'_>,
    ) {
        let outgoing = self.envelope(now, Kind::Request, message);
        self.queues.push_message(
            route,
            Outgoing { request, time_left, ..outgoing },
            message,
            false,
        );
    }

    /// Queues a tick. The caller has checked [`has_capacity`](Self::has_capacity).
    #[inline]
    pub(crate) fn push_tick(&mut self, now: Time, route: Route, tick: Message<'_>) {
        self.queues.push_message(route, self.envelope(now, Kind::Tick, tick), tick, true);
    }

    /// Queues a tick with packets. Their loss is repaired, so it is not counted like that of a tick.
    pub(crate) fn push_packets(&mut self, now: Time, route: Route, tick: Message<'_>) {
        self.queues.push_message(route, self.envelope(now, Kind::Tick, tick), tick, false);
    }

    /// Queues the check of a silent link, unless the neighbour does not read. It is not counted
    /// either, and its own lack of an answer must not start another check.
    pub(crate) fn push_check(&mut self, now: Time, route: Route, tick: Message<'_>) {
        let was_unanswered = self.is_unanswered(route);
        if self.takes_signal(route) {
            self.push_packets(now, route, tick);
        }
        if let Some(link) = self.queues.link(route) {
            link.is_unanswered = was_unanswered;
        }
    }

    /// Encodes a tick as the next envelope of a link, without queueing it.
    pub(crate) fn encode_tick(
        &mut self,
        now: Time,
        route: Route,
        tick: Message<'_>,
    ) -> Option<Bytes> {
        let mut outgoing = self.envelope(now, Kind::Tick, tick);
        let headers = self.queues.link(route)?.number(&mut outgoing, tick);
        Some(Draft::new(&outgoing, headers, tick.tail).finish(&[]))
    }

    /// Queues or holds the response to a request, and returns whether it did.
    #[inline]
    pub(crate) fn push_response(
        &mut self,
        now: Time,
        route: Route,
        response: OutgoingResponse<'_>,
        counters: &mut Counters,
    ) -> bool {
        if self.joined_as(route).is_none() {
            let stray = self.encode_response(now, route, response);
            self.push_stray(route, stray, counters);
        } else if self.queues.has_capacity(route, response.payload.len(), self.limits)
            && !(response.is_paced && self.held.contains(route))
        {
            self.queue_response(now, route, response);
        } else {
            return self.held.push(route, response, self.limits.total_bytes_max);
        }
        true
    }

    /// Queues the held responses for which there is space. Each may exceed the limit of its link,
    /// so that small messages cannot keep a large one out.
    #[cold]
    fn release(&mut self, now: Time) {
        let limits = self.limits;
        let wider =
            |bytes| QueueLimits { bytes_max: limits.bytes_max.saturating_add(bytes), ..limits };
        while let Some((route, reply)) =
            self.held.pop(|route, bytes| self.queues.has_capacity(route, bytes, wider(bytes)))
        {
            self.queue_response(now, route, reply.response());
        }
    }

    /// Queues all held responses of a link that is about to close.
    pub(crate) fn release_all(&mut self, now: Time, route: Route) {
        for reply in self.held.remove(route) {
            self.queue_response(now, route, reply.response());
        }
    }

    #[inline]
    fn queue_response(&mut self, now: Time, route: Route, response: OutgoingResponse<'_>) {
        // A reservation has to last as long as the whole frame.
        if self.reply_budget.is_some() && response.payload.len() > SMALL_BYTES_MAX {
            let queued = self.encode_response(now, route, response);
            return self.queues.push(route, queued);
        }
        let message = Message::of_system_tail("", response.payload);
        self.queues.push_message(route, self.response(now, response, message), message, false);
    }

    fn encode_response(
        &mut self,
        now: Time,
        route: Route,
        response: OutgoingResponse<'_>,
    ) -> Queued {
        let outgoing = Outgoing {
            sequence: self.queues.link(route).map_or(0, SendQueue::next_sequence),
            to: self.joined_as(route).unwrap_or(Incarnation::UNKNOWN),
            ..self.response(now, response, Message::of_system("", response.payload))
        };
        Queued::new(self.charged(outgoing.encode()), outgoing.kind)
    }

    /// The envelope of a response, without the fields that depend on its link.
    #[inline]
    fn response<'a>(
        &self,
        now: Time,
        response: OutgoingResponse<'_>,
        message: Message<'a>,
    ) -> Outgoing<'a> {
        let OutgoingResponse { request, error, format, .. } = response;
        let kind = if error.is_some() { Kind::Error } else { Kind::Reply };
        let code = error.map_or(0, ErrorCode::number);
        Outgoing { format, code, request, ..self.envelope(now, kind, message) }
    }

    /// Queues a system message, or drops it if the peer is not reading and too many are queued.
    pub(crate) fn push_system(
        &mut self,
        now: Time,
        route: Route,
        kind: Kind,
        payload: &[u8],
        counters: &mut Counters,
    ) {
        let outgoing = Outgoing {
            format: Format::default(),
            to: self.joined_as(route).unwrap_or(Incarnation::UNKNOWN),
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
            payload: message.head,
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
    pub(crate) fn next_frame(&mut self, now: Time) -> Option<Outbound> {
        if !self.held.is_empty() {
            self.release(now);
        }
        if let Some((route, message)) = self.strays.pop_front() {
            return Some(Outbound::one(route, message));
        }
        self.queues.next_frame()
    }

    /// The next frame of one link, even if that is blocked.
    pub(crate) fn frame_of(&mut self, route: Route) -> Option<Outbound> {
        self.queues.frame_of(route)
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
        self.strays.is_empty() && self.held.is_empty() && self.queues.is_drained()
    }

    // ---- queries ---------------------------------------------------------------------------

    pub(crate) fn queues(&self) -> &SendQueues {
        &self.queues
    }

    #[inline]
    pub(crate) fn held(&self) -> &HeldReplies {
        &self.held
    }

    pub(crate) fn has_queued(&self, route: Route) -> bool {
        self.queues.peek(route).is_some_and(|link| link.queued() > 0)
    }

    /// Whether a link takes a packet without a segment. The queues that wait for it may be what
    /// fills the byte limits, so those do not apply.
    pub(crate) fn takes_signal(&self, route: Route) -> bool {
        let max = self.limits.messages_max.saturating_add(STRAY_SENDS_MAX);
        self.queues.peek(route).is_some_and(|link| link.counted() < max)
    }

    /// When anything last arrived on a link on which a peer has joined.
    pub(crate) fn heard(&self, route: Route) -> Option<Time> {
        self.queues.peek(route).filter(|link| link.peer.is_some()).map(|link| link.heard)
    }

    /// Whether nothing has arrived on a link since its last request or tick.
    pub(crate) fn is_unanswered(&self, route: Route) -> bool {
        self.queues.peek(route).is_some_and(|link| link.is_unanswered)
    }

    pub(crate) fn suspended(&self) -> impl Iterator<Item = Route> {
        self.suspended.iter().copied()
    }

    pub(crate) fn is_suspended(&self, route: Route) -> bool {
        self.suspended.contains(&route)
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
    pub(crate) fn joined_as(&self, route: Route) -> Option<Incarnation> {
        self.queues.peek(route)?.incarnation
    }

    #[inline]
    pub(crate) fn has_capacity(&self, route: Route, message: Message<'_>) -> bool {
        let headers = message.headers.as_bytes();
        let bytes = message.payload_bytes() + message.subject.len() + headers.len();
        self.queues.has_capacity(route, bytes, self.limits)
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

/// The peer repeats its total with every report, so this replaces its previous share of the counter.
/// The total is untrusted, hence the wrapping arithmetic.
fn count_lost_ticks(tick_count: &mut TickCount, sent: u64, counters: &mut Counters) {
    let (before, lost) = tick_count.record_report(sent);
    counters.ticks_lost = counters.ticks_lost.wrapping_add(lost).wrapping_sub(before);
}

pub(crate) fn direction(route: Route) -> Direction {
    match route {
        Route::Downstream(_) => Direction::Downstream,
        Route::Upstream(_) => Direction::Upstream,
    }
}

/// Milliseconds on our clock. The value wraps after 49 days, like the 32-bit field on the wire.
#[inline]
#[expect(clippy::cast_possible_truncation, reason = "that is the wrapping")]
pub(crate) fn millis(now: Time) -> u32 {
    let since_start = now.since_start();
    (since_start.as_secs() as u32).wrapping_mul(1_000).wrapping_add(since_start.subsec_millis())
}
