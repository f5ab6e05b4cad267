//! Send queues, and an estimate of the delay of incoming messages.
//!
//! Every route has its own queue, limited in messages and in bytes, so a peer that does not read
//! delays no other peer and costs a bounded amount of memory. A peer that opts in gets large
//! messages in [parts](crate::wire::part); such a message stays queued until its last part is
//! sent.
//!
//! Pure.

use std::collections::VecDeque;
use std::time::Duration;

use bytes::Bytes;
use zmesh_base::limit::PUBLICATIONS_PER_MESSAGE;
use zmesh_base::{Incarnation, NodeId, RequestId, Time};
use zmesh_protocol::rate::Rate;
use zmesh_transport::transport::Route;

use super::assembly::{Added, Assembly};
use super::route_map::RouteMap;
use super::tick_count::TickCount;
use crate::wire::envelope::{HEADER_BYTES, Kind};
use crate::wire::frame;
use crate::wire::part::{PART_BYTES_MAX, Part};

/// Maximum number of system messages in one queue.
const SYSTEM_MESSAGES_MAX: usize = 64;

/// The limits for each send queue, and for all queues together.
#[derive(Clone, Copy, Debug)]
pub struct QueueLimits {
    /// The most messages for one peer.
    pub messages_max: usize,
    /// The most bytes for one peer.
    pub bytes_max: usize,
    /// The most bytes for all peers together.
    pub total_bytes_max: usize,
}

/// One frame for the transport: a single envelope, or several that share the frame.
#[derive(Clone, Debug)]
pub struct Outbound {
    /// The link to send it on.
    pub route: Route,
    /// The encoded frame.
    pub frame: Bytes,
    content: OutboundContent,
}

#[derive(Clone, Copy, Debug)]
enum OutboundContent {
    /// One message, which is the whole frame and has been dequeued.
    One { request: RequestId, kind: Kind },
    /// This many messages, which are still at the front of the queue.
    Many(usize),
    /// A part of the first message, up to offset `end`.
    Part { end: usize, is_last: bool },
}

impl Outbound {
    /// A frame that has one envelope.
    pub fn one(route: Route, queued: Queued) -> Self {
        let Queued { message, request, kind } = queued;
        Self { route, frame: message, content: OutboundContent::One { request, kind } }
    }

    /// The number of envelopes that this frame completes.
    pub fn messages(&self) -> usize {
        match self.content {
            OutboundContent::One { .. } => 1,
            OutboundContent::Many(count) => count,
            OutboundContent::Part { is_last, .. } => usize::from(is_last),
        }
    }
}

/// A message waiting to be sent.
#[derive(Clone, Debug)]
pub struct Queued {
    /// The encoded envelope.
    pub message: Bytes,
    /// The id of the request that the message carries, so that its caller can be notified
    /// immediately if the message cannot be sent.
    pub request: RequestId,
    /// The kind of the envelope.
    pub kind: Kind,
}

impl Queued {
    /// A message that no caller is waiting for.
    pub fn new(message: Bytes, kind: Kind) -> Self {
        Self { message, request: RequestId::NONE, kind }
    }

    /// Whether this is a system message, which is still sent after the peer has left.
    pub fn is_system(&self) -> bool {
        self.kind.is_system()
    }

    fn is_publication(&self) -> bool {
        self.is_tick()
            && self
                .message
                .get(HEADER_BYTES..)
                .is_some_and(|subject| subject.starts_with(b"_publish."))
    }

    fn is_tick(&self) -> bool {
        self.kind == Kind::Tick
    }
}

/// The send queue and timing state of one link.
#[derive(Debug)]
pub struct SendQueue {
    /// The peer at the other end, once the handshake is done.
    pub peer: Option<NodeId>,
    /// The incarnation of the peer, once it has joined.
    pub incarnation: Option<Incarnation>,
    /// Whether that peer understands messages with headers.
    pub supports_headers: bool,
    /// Whether the link has carried a message that later ones must not overtake.
    pub is_ordered: bool,
    queue: VecDeque<Queued>,
    queued_bytes: usize,
    /// The number of queued system messages.
    queued_system: usize,
    publications: usize,
    /// The transport is full for this route; wait until it reports that the route is writable.
    blocked: bool,
    /// Whether the link is in `SendQueues::ready`.
    listed: bool,
    /// Whether the peer accepts large messages in parts.
    pub supports_parts: bool,
    /// Bytes of the first message that have been sent as parts.
    part_offset: usize,
    /// The large message that is arriving in parts.
    assembly: Assembly,
    sequence_out: u32,
    sequence_in: Option<u32>,
    /// The ticks that have been exchanged with the peer.
    pub tick_count: TickCount,
    /// The rate limiter for messages from the peer.
    pub rate: Rate,
    /// When an envelope, or a part of one, last arrived.
    pub heard: Time,
    /// Whether a request or tick was queued since then.
    pub is_unanswered: bool,
    lateness: Lateness,
}

impl SendQueue {
    fn new() -> Self {
        Self {
            peer: None,
            incarnation: None,
            supports_headers: false,
            is_ordered: false,
            queue: VecDeque::new(),
            queued_bytes: 0,
            queued_system: 0,
            publications: 0,
            blocked: false,
            listed: false,
            supports_parts: false,
            part_offset: 0,
            assembly: Assembly::default(),
            sequence_out: 0,
            sequence_in: None,
            tick_count: TickCount::default(),
            heard: Time::ZERO,
            is_unanswered: false,
            rate: Rate::default(),
            lateness: Lateness::default(),
        }
    }

    /// The sequence number of the next envelope on this link.
    pub fn next_sequence(&mut self) -> u32 {
        let sequence = self.sequence_out;
        self.sequence_out = sequence.wrapping_add(1);
        sequence
    }

    /// Whether another message of `bytes` fits into the queue.
    pub(crate) fn has_capacity(&self, bytes: usize, limits: QueueLimits) -> bool {
        // An empty queue accepts any message; otherwise a message larger than the byte limit could
        // never be sent.
        self.queue.is_empty()
            || (self.counted() < limits.messages_max
                && self.queued_bytes + bytes <= limits.bytes_max)
    }

    /// Whether another system message fits. System messages have a separate budget, so that a full
    /// queue does not block them. The budget is bounded; otherwise a peer that pings and never
    /// reads would exhaust our memory with pongs.
    pub fn has_system_capacity(&self) -> bool {
        self.queued_system < SYSTEM_MESSAGES_MAX
    }

    /// Records the sequence number of a received envelope; returns how many are missing before it.
    #[inline]
    pub fn note_sequence(&mut self, sequence: u32) -> u32 {
        let missing =
            self.sequence_in.map_or(0, |last| sequence.wrapping_sub(last.wrapping_add(1)));
        self.sequence_in = Some(sequence);
        // A jump of more than half the range is an old number, not a gap.
        if missing > u32::MAX / 2 { 0 } else { missing }
    }

    /// How long an envelope sent at `sent_ms` on the peer's clock was in transit.
    #[inline]
    pub fn lateness(&mut self, now: Time, sent_ms: u32) -> Duration {
        self.lateness.note(now, sent_ms)
    }

    /// Records that an envelope, or a part of one, has arrived.
    #[inline]
    pub fn note_heard(&mut self, now: Time) {
        self.heard = now;
        self.is_unanswered = false;
    }

    /// The number of queued messages.
    pub fn queued(&self) -> usize {
        self.queue.len()
    }

    /// The number of queued messages as their limit counts them.
    pub fn counted(&self) -> usize {
        self.queue.len() - self.publications + self.publications / PUBLICATIONS_PER_MESSAGE
    }

    /// Takes the tick count when the peer leaves. Ticks that are still queued do not count as sent.
    pub fn end_tick_count(&mut self) -> TickCount {
        let mut tick_count = std::mem::take(&mut self.tick_count);
        let waiting = self.queue.iter().filter(|queued| queued.is_tick()).count() as u64;
        tick_count.sent = tick_count.sent.saturating_sub(waiting);
        tick_count
    }

    fn count(&mut self, queued: &Queued) {
        self.queued_bytes += queued.message.len();
        self.publications += usize::from(queued.is_publication());
        self.queued_system += usize::from(queued.is_system());
    }

    fn push_front(&mut self, queued: Queued) {
        self.count(&queued);
        self.queue.push_front(queued);
    }

    fn pop(&mut self) -> Option<Queued> {
        let queued = self.queue.pop_front()?;
        self.queued_bytes -= queued.message.len();
        self.publications -= usize::from(queued.is_publication());
        self.queued_system -= usize::from(queued.is_system());
        debug_assert!(!self.queue.is_empty() || self.queued_bytes == 0, "only queued bytes count");
        Some(queued)
    }

    #[inline(always)]
    fn next_frame(&mut self, route: Route, total_bytes: &mut usize) -> Option<Outbound> {
        let count = self.shareable();
        if count > 1 {
            let frame = self.join(count);
            return Some(Outbound { route, frame, content: OutboundContent::Many(count) });
        }
        if let Some(part) = self.part() {
            let content = OutboundContent::Part { end: part.end(), is_last: part.is_last() };
            return Some(Outbound { route, frame: part.encode(), content });
        }
        let queued = self.pop()?;
        *total_bytes -= queued.message.len();
        Some(Outbound::one(route, queued))
    }

    /// How many messages at the front of the queue fit into one frame.
    fn shareable(&self) -> usize {
        let mut bytes = 0;
        let fits = |queued: &&Queued| {
            let fits = frame::may_share(bytes, queued.message.len());
            bytes += queued.message.len();
            fits
        };
        self.queue.iter().take_while(fits).count()
    }

    /// The next part of the first message, if it is large and the peer accepts parts.
    fn part(&self) -> Option<Part> {
        let first = &self.queue.front()?.message;
        let is_parted = self.supports_parts && first.len() > PART_BYTES_MAX;
        is_parted.then(|| Part::of(first, self.part_offset))
    }

    fn join(&self, count: usize) -> Bytes {
        let messages = || self.queue.iter().take(count).map(|queued| &queued.message);
        let mut frame = Vec::with_capacity(messages().map(Bytes::len).sum());
        messages().for_each(|message| frame.extend_from_slice(message));
        frame.into()
    }
}

/// The send queues of a node, served round-robin.
#[derive(Debug, Default)]
pub struct SendQueues {
    queues: RouteMap<SendQueue>,
    ready: VecDeque<Route>,
    /// Total bytes in all queues.
    queued_bytes: usize,
    /// Bytes of large messages that are arriving in parts.
    arriving_bytes: usize,
}

impl SendQueues {
    /// The queue of a link, which is created if it is missing.
    pub fn open(&mut self, route: Route) -> &mut SendQueue {
        self.queues.get_or_insert_with(route, SendQueue::new)
    }

    /// Removes a link and returns its queued messages.
    pub fn close(&mut self, route: Route) -> VecDeque<Queued> {
        // Any entry for the route stays in `ready`; `next_frame` skips it.
        let Some(link) = self.queues.remove(route) else { return VecDeque::new() };
        self.queued_bytes -= link.queued_bytes;
        self.arriving_bytes -= link.assembly.bytes();
        link.queue
    }

    /// Adds a part received on a route. A message is refused if it is larger than `bytes_max`, or
    /// if it could not be completed beside the other partial messages within the total limit. So
    /// those with the least left to arrive are refused last.
    pub fn add_part(
        &mut self,
        now: Time,
        route: Route,
        part: &Part,
        bytes_max: usize,
        limits: QueueLimits,
    ) -> Added {
        let Some(link) = self.queues.get_mut(route) else { return Added::Misplaced };
        let others = self.arriving_bytes - link.assembly.bytes();
        let fits = part.total <= bytes_max
            && (others == 0 || others + part.total <= limits.total_bytes_max);
        let added = link.assembly.add(now, part, fits);
        self.arriving_bytes = others + link.assembly.bytes();
        added
    }

    /// Whether a heartbeat should be sent to a peer that is sending a large message. Returns `true`
    /// at most once per `after`.
    pub fn is_answer_due(&mut self, now: Time, route: Route, after: Duration) -> bool {
        self.queues.get_mut(route).is_some_and(|link| link.assembly.is_due(now, after))
    }

    /// Whether another message of `bytes` fits within both this route's limits and the total limit.
    pub fn has_capacity(&self, route: Route, bytes: usize, limits: QueueLimits) -> bool {
        let Some(link) = self.queues.get(route) else { return false };
        let all = self.queued_bytes;
        // When all queues are empty, a message of any size is accepted.
        link.has_capacity(bytes, limits) && (all == 0 || all + bytes <= limits.total_bytes_max)
    }

    /// Resets a dialed link that lost its connection, and returns its queued messages.
    pub fn reset(&mut self, route: Route) -> VecDeque<Queued> {
        let queue = self.close(route);
        self.open(route);
        queue
    }

    /// The queue of a link, if it is open.
    #[inline]
    pub fn link(&mut self, route: Route) -> Option<&mut SendQueue> {
        self.queues.get_mut(route)
    }

    /// Like [`link`](Self::link), for reading.
    #[inline]
    pub fn peek(&self, route: Route) -> Option<&SendQueue> {
        self.queues.get(route)
    }

    /// Appends a message to a queue. The caller has checked `has_capacity`.
    pub fn push(&mut self, route: Route, queued: Queued) {
        let Some(link) = self.queues.get_mut(route) else { return };
        self.queued_bytes += queued.message.len();
        link.count(&queued);
        link.tick_count.sent += u64::from(queued.is_tick());
        link.queue.push_back(queued);
        if !link.blocked && !link.listed {
            link.listed = true;
            self.ready.push_back(route);
        }
    }

    /// The next frame to send; routes take turns. The result has to be reported with
    /// [`sent`](Self::sent), [`blocked`](Self::blocked) or [`unsent`](Self::unsent).
    pub fn next_frame(&mut self) -> Option<Outbound> {
        while let Some(route) = self.ready.pop_front() {
            let Some(link) = self.queues.get_mut(route) else { continue };
            link.listed = false;
            if !link.blocked && !link.queue.is_empty() {
                return link.next_frame(route, &mut self.queued_bytes);
            }
        }
        None
    }

    /// Like [`next_frame`](Self::next_frame), for one route, even if that is blocked.
    pub fn frame_of(&mut self, route: Route) -> Option<Outbound> {
        self.queues.get_mut(route)?.next_frame(route, &mut self.queued_bytes)
    }

    /// Records that the transport accepted a frame.
    pub fn sent(&mut self, outbound: &Outbound) {
        let Some(link) = self.queues.get_mut(outbound.route) else { return };
        let done = match outbound.content {
            OutboundContent::One { .. } => 0,
            OutboundContent::Many(count) => count,
            OutboundContent::Part { end, is_last } => {
                link.part_offset = if is_last { 0 } else { end };
                usize::from(is_last)
            }
        };
        let sent = (0..done).filter_map(|_| link.pop());
        self.queued_bytes -= sent.map(|queued| queued.message.len()).sum::<usize>();
        self.list(outbound.route);
    }

    /// Records that the transport is full. The frame's messages stay at the front of the queue.
    pub fn blocked(&mut self, outbound: Outbound) {
        let Some(link) = self.queues.get_mut(outbound.route) else { return };
        if let OutboundContent::One { request, kind } = outbound.content {
            self.queued_bytes += outbound.frame.len();
            link.push_front(Queued { message: outbound.frame, request, kind });
        }
        link.blocked = true;
    }

    /// Records that the transport cannot send a frame at all, and returns the lost messages.
    pub fn unsent(&mut self, outbound: Outbound) -> Vec<Queued> {
        let Outbound { route, frame, content } = outbound;
        let lost = match content {
            OutboundContent::One { request, kind } => {
                vec![Queued { message: frame, request, kind }]
            }
            OutboundContent::Many(count) => self.lose(route, count),
            OutboundContent::Part { .. } => self.lose(route, 1),
        };
        if let Some(link) = self.queues.get_mut(route) {
            let ticks = lost.iter().filter(|queued| queued.is_tick()).count() as u64;
            link.tick_count.sent = link.tick_count.sent.saturating_sub(ticks);
        }
        self.list(route);
        lost
    }

    fn lose(&mut self, route: Route, count: usize) -> Vec<Queued> {
        let Some(link) = self.queues.get_mut(route) else { return Vec::new() };
        link.part_offset = 0;
        let lost: Vec<Queued> = (0..count).filter_map(|_| link.pop()).collect();
        self.queued_bytes -= lost.iter().map(|queued| queued.message.len()).sum::<usize>();
        lost
    }

    /// Adds a route to `ready` if it has something to send.
    fn list(&mut self, route: Route) {
        let Some(link) = self.queues.get_mut(route) else { return };
        if !link.queue.is_empty() && !link.blocked && !link.listed {
            link.listed = true;
            self.ready.push_back(route);
        }
    }

    /// Unblocks a route whose transport may have capacity again.
    pub fn writable(&mut self, route: Route) {
        let Some(link) = self.queues.get_mut(route) else { return };
        link.blocked = false;
        self.list(route);
    }

    /// Unblocks every route.
    pub fn all_writable(&mut self) {
        let routes: Vec<Route> = self.queues.keys().collect();
        for route in routes {
            self.writable(route);
        }
    }

    /// The number of queued messages, without those of the link protocol.
    pub fn application_messages(&self) -> usize {
        self.queues.values().map(|link| link.queue.len() - link.queued_system).sum()
    }

    /// Whether a frame is ready for the transport.
    pub fn has_ready(&self) -> bool {
        !self.ready.is_empty()
    }

    /// The number of queues, including those whose peer has not joined.
    pub fn count(&self) -> usize {
        self.queues.len()
    }

    /// Whether every queue is empty.
    pub fn is_drained(&self) -> bool {
        self.queues.values().all(|link| link.queue.is_empty())
    }
}

/// Estimates how long envelopes of one link were in transit, without a common clock.
///
/// Each envelope gives a sample: our receive time minus the peer's send time. The smallest sample
/// is treated as zero delay. Any excess is time spent in queues, in the network, or while one side
/// was paused. To follow clock drift between the machines, the minimum is taken over only the last
/// two one-minute windows. So up to two minutes of drift count as lateness, which is 24 ms at 200
/// ppm.
#[derive(Debug, Default)]
struct Lateness {
    window_end: Option<Time>,
    current: Option<i64>,
    previous: Option<i64>,
}

/// The length of the window over which the minimum difference is taken.
const LATENESS_WINDOW: Duration = Duration::from_secs(60);

impl Lateness {
    fn note(&mut self, now: Time, sent_ms: u32) -> Duration {
        let now_ms = i64::try_from(now.since_start().as_millis()).unwrap_or(i64::MAX);
        let mut difference = now_ms - i64::from(sent_ms);
        // The peer's 32-bit millisecond clock wraps every 49 days, so compare modulo 2^32.
        if let Some(base) = self.base() {
            #[expect(clippy::cast_possible_truncation, reason = "that is the modulo")]
            let excess = (difference - base) as i32;
            difference = base + i64::from(excess);
        }
        if self.window_end.is_none_or(|end| now >= end) {
            self.window_end = Some(now + LATENESS_WINDOW);
            self.previous = self.current.take();
        }
        let base = self.base().map_or(difference, |base| base.min(difference));
        self.current = Some(self.current.map_or(difference, |current| current.min(difference)));
        Duration::from_millis(u64::try_from(difference - base).unwrap_or(0))
    }

    fn base(&self) -> Option<i64> {
        match (self.current, self.previous) {
            (Some(current), Some(previous)) => Some(current.min(previous)),
            (current, previous) => current.or(previous),
        }
    }
}

#[cfg(test)]
mod tests;
