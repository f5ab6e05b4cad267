//! Send queues.
//!
//! Every route has its own queue, limited in messages and in bytes, so a peer that does not read
//! delays no other peer and costs a bounded amount of memory. A peer that opts in gets large
//! messages in [parts](crate::wire::part); such a message stays queued until its last part is
//! sent. The last envelope of a queue stays open, so that further messages can join its batch.
//!
//! Pure.

use std::collections::VecDeque;
use std::time::Duration;

use bytes::Bytes;
use zmesh_base::limit::PUBLICATIONS_PER_MESSAGE;
use zmesh_base::{Incarnation, NodeId, RequestId, Time, buffers};
use zmesh_protocol::headers::Headers;
use zmesh_protocol::rate::Rate;
use zmesh_transport::transport::Route;

use super::assembly::{Added, Assembly};
use super::lateness::Lateness;
use super::route_map::RouteMap;
use super::tick_count::TickCount;
use crate::message::Message;
use crate::wire::envelope::{Draft, Envelope, Kind, Outgoing};
use crate::wire::frame;
use crate::wire::part::{PART_BYTES_MAX, Part};

/// Maximum number of system messages in one queue.
const SYSTEM_MESSAGES_MAX: usize = 64;
/// A payload of this size is not copied into its envelope. A smaller one may be a slice that keeps
/// a much larger buffer allocated.
const UNCOPIED_BYTES_MIN: usize = 32 << 10;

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
    /// The encoded frame, up to its `tail`.
    pub frame: Bytes,
    /// A large payload that ends the frame, or nothing.
    pub tail: Bytes,
    messages: usize,
    content: OutboundContent,
}

#[derive(Clone, Copy, Debug)]
enum OutboundContent {
    /// One envelope, which is the whole frame and has been dequeued.
    One(Tally),
    /// This many envelopes, which are still at the front of the queue.
    Many(usize),
    /// A part of the first envelope, up to offset `end`.
    Part { end: usize, is_last: bool },
}

impl Outbound {
    /// A frame that has one envelope.
    pub fn one(route: Route, queued: Queued) -> Self {
        let Queued { message, tail, tally } = queued;
        let content = OutboundContent::One(tally);
        Self { route, frame: message, tail, messages: tally.messages, content }
    }

    /// The number of messages that this frame completes.
    pub fn messages(&self) -> usize {
        self.messages
    }

    /// The frame in one piece.
    pub fn whole(&self) -> Bytes {
        buffers::joined(&self.frame, &self.tail)
    }
}

/// An envelope waiting to be sent.
#[derive(Clone, Debug)]
pub struct Queued {
    /// The encoded envelope, up to its `tail`.
    pub message: Bytes,
    tail: Bytes,
    tally: Tally,
}

/// A number of messages, and how many of them are of the kinds that are counted separately.
#[derive(Clone, Copy, Debug, Default)]
struct Tally {
    messages: usize,
    system: usize,
    /// The ticks whose loss is counted.
    ticks: usize,
    publications: usize,
}

impl Queued {
    /// An envelope with one message.
    pub fn new(message: Bytes, kind: Kind) -> Self {
        let system = kind.is_system().into();
        let ticks = (kind == Kind::Tick).into();
        Self {
            message,
            tail: Bytes::new(),
            tally: Tally { messages: 1, system, ticks, publications: 0 },
        }
    }

    /// Whether this is a system message, which is still sent after the peer has left.
    pub fn is_system(&self) -> bool {
        self.tally.system > 0
    }

    /// The number of its messages.
    pub fn messages(&self) -> usize {
        self.tally.messages
    }

    /// The ids of its requests, whose callers are notified immediately if it cannot be sent.
    pub fn requests(&self) -> Vec<RequestId> {
        Envelope::request_ids(&self.message)
    }

    fn bytes(&self) -> usize {
        self.message.len() + self.tail.len()
    }
}

impl Tally {
    #[inline]
    fn add(&mut self, other: Self) {
        self.messages += other.messages;
        self.system += other.system;
        self.ticks += other.ticks;
        self.publications += other.publications;
    }

    #[inline]
    fn subtract(&mut self, other: Self) {
        self.messages -= other.messages;
        self.system -= other.system;
        self.ticks -= other.ticks;
        self.publications -= other.publications;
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
    /// Whether it understands envelopes with several messages.
    pub supports_batches: bool,
    queue: VecDeque<Queued>,
    /// The envelope after those.
    open: Option<(Draft, Tally)>,
    /// The size and the messages of all.
    queued_bytes: usize,
    tally: Tally,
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
    /// The peer has sent later messages another way, which those before this number must not
    /// follow.
    pub(super) overtaken_before: Option<u32>,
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
            supports_batches: false,
            queue: VecDeque::new(),
            open: None,
            queued_bytes: 0,
            tally: Tally::default(),
            blocked: false,
            listed: false,
            supports_parts: false,
            part_offset: 0,
            assembly: Assembly::default(),
            sequence_out: 0,
            overtaken_before: None,
            sequence_in: None,
            tick_count: TickCount::default(),
            heard: Time::ZERO,
            is_unanswered: false,
            rate: Rate::default(),
            lateness: Lateness::default(),
        }
    }

    /// The sequence number of the next message on this link.
    pub fn next_sequence(&mut self) -> u32 {
        let sequence = self.sequence_out;
        self.sequence_out = sequence.wrapping_add(1);
        sequence
    }

    /// The sequence number that the next message will get.
    pub(super) fn upcoming_sequence(&self) -> u32 {
        self.sequence_out
    }

    /// Whether a received message was overtaken by later ones.
    #[inline]
    pub(super) fn is_overtaken(&mut self, sequence: u32) -> bool {
        self.overtaken_before.take_if(|end| sequence.wrapping_sub(*end) <= u32::MAX / 2);
        self.overtaken_before.is_some()
    }

    /// Whether another message of `bytes` fits into the queue.
    #[inline]
    pub(crate) fn has_capacity(&self, bytes: usize, limits: QueueLimits) -> bool {
        // An empty queue accepts any message; otherwise a message larger than the byte limit could
        // never be sent.
        self.tally.messages == 0
            || (self.counted() < limits.messages_max
                && self.queued_bytes + bytes <= limits.bytes_max)
    }

    /// Whether another system message fits. System messages have a separate budget, so that a full
    /// queue does not block them. The budget is bounded; otherwise a peer that pings and never
    /// reads would exhaust our memory with pongs.
    pub fn has_system_capacity(&self) -> bool {
        self.tally.system < SYSTEM_MESSAGES_MAX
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
        self.tally.messages
    }

    /// The number of queued messages as their limit counts them.
    pub fn counted(&self) -> usize {
        let Tally { messages, publications, .. } = self.tally;
        messages - publications + publications / PUBLICATIONS_PER_MESSAGE
    }

    /// Takes the tick count when the peer leaves. Ticks that are still queued do not count as sent.
    pub fn end_tick_count(&mut self) -> TickCount {
        let mut tick_count = std::mem::take(&mut self.tick_count);
        tick_count.sent = tick_count.sent.saturating_sub(self.tally.ticks as u64);
        tick_count
    }

    /// Addresses and numbers the next message, and returns the headers that it can have.
    #[inline]
    pub(super) fn number<'a>(
        &mut self,
        outgoing: &mut Outgoing<'_>,
        of: Message<'a>,
    ) -> &'a Headers {
        static NO_HEADERS: Headers = Headers::new();
        outgoing.to = self.incarnation.unwrap_or(Incarnation::UNKNOWN);
        outgoing.sequence = self.next_sequence();
        if outgoing.kind.is_addressed() {
            self.is_unanswered = true;
            self.is_ordered = self.is_ordered || of.is_ordered();
        }
        if self.supports_headers { of.headers } else { &NO_HEADERS }
    }

    /// Adds a message to the open envelope, or to a new one. Returns the bytes that this has added.
    #[inline]
    fn write(
        &mut self,
        outgoing: &Outgoing<'_>,
        headers: &Headers,
        tail: &Bytes,
        tally: Tally,
    ) -> usize {
        if self.supports_batches
            && let Some((draft, of_draft)) = &mut self.open
        {
            let before = draft.len();
            if draft.append(outgoing, headers, tail) {
                of_draft.add(tally);
                return draft.len() - before;
            }
        }
        self.seal();
        // Parts are cut from an envelope in one piece.
        if tail.len() < UNCOPIED_BYTES_MIN || self.supports_parts {
            let (draft, _) = self.open.insert((Draft::new(outgoing, headers, tail), tally));
            return draft.len();
        }
        let message = Draft::new(outgoing, headers, &[]).finish(tail);
        let queued = Queued { message, tail: tail.clone(), tally };
        let bytes = queued.bytes();
        self.queue.push_back(queued);
        bytes
    }

    /// Completes the open envelope.
    #[inline]
    fn seal(&mut self) {
        if let Some((draft, tally)) = self.open.take() {
            self.queue.push_back(Queued { message: draft.finish(&[]), tail: Bytes::new(), tally });
        }
    }

    #[inline]
    fn count(&mut self, bytes: usize, tally: Tally) {
        self.queued_bytes += bytes;
        self.tally.add(tally);
    }

    fn pop(&mut self) -> Option<Queued> {
        let queued = self.queue.pop_front()?;
        self.queued_bytes -= queued.bytes();
        self.tally.subtract(queued.tally);
        debug_assert!(self.tally.messages > 0 || self.queued_bytes == 0, "only queued bytes count");
        Some(queued)
    }

    /// Adds the link to `ready`, if it has something to send and is not listed yet.
    #[inline]
    fn list(&mut self, route: Route, ready: &mut VecDeque<Route>) {
        if !self.listed && !self.blocked && self.tally.messages > 0 {
            self.listed = true;
            ready.push_back(route);
        }
    }

    #[inline(always)]
    fn next_frame(&mut self, route: Route, total_bytes: &mut usize) -> Option<Outbound> {
        self.seal();
        let tail = Bytes::new();
        let count = self.shareable();
        if count > 1 {
            let frame = self.join(count);
            let messages = self.queue.iter().take(count).map(Queued::messages).sum();
            let content = OutboundContent::Many(count);
            return Some(Outbound { route, frame, tail, messages, content });
        }
        if let Some(part) = self.part() {
            let messages = part.is_last().into();
            let content = OutboundContent::Part { end: part.end(), is_last: part.is_last() };
            return Some(Outbound { route, frame: part.encode(), tail, messages, content });
        }
        let queued = self.pop()?;
        *total_bytes -= queued.bytes();
        Some(Outbound::one(route, queued))
    }

    /// How many envelopes at the front of the queue fit into one frame.
    fn shareable(&self) -> usize {
        let mut bytes = 0;
        let fits = |queued: &&Queued| {
            let fits = frame::may_share(bytes, queued.bytes());
            bytes += queued.bytes();
            fits
        };
        self.queue.iter().take_while(fits).count()
    }

    /// The next part of the first message, if it is large and the peer accepts parts.
    fn part(&self) -> Option<Part> {
        let first = self.queue.front().filter(|first| first.tail.is_empty())?;
        let is_parted = self.supports_parts && first.message.len() > PART_BYTES_MAX;
        is_parted.then(|| Part::of(&first.message, self.part_offset))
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
        let Some(mut link) = self.queues.remove(route) else { return VecDeque::new() };
        link.seal();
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
    #[inline]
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

    /// Appends an envelope to a queue. The caller has checked `has_capacity`.
    pub fn push(&mut self, route: Route, queued: Queued) {
        let Some(link) = self.queues.get_mut(route) else { return };
        link.seal();
        self.queued_bytes += queued.bytes();
        link.count(queued.bytes(), queued.tally);
        link.tick_count.sent += queued.tally.ticks as u64;
        link.queue.push_back(queued);
        link.list(route, &mut self.ready);
    }

    /// Appends a message, of which `outgoing` has all but the headers and the tail. The caller has
    /// checked `has_capacity`. The loss of a tick is reported only if it `is_counted`.
    #[inline]
    pub(crate) fn push_message(
        &mut self,
        route: Route,
        mut outgoing: Outgoing<'_>,
        of: Message<'_>,
        is_counted: bool,
    ) {
        let Some(link) = self.queues.get_mut(route) else { return };
        let headers = link.number(&mut outgoing, of);
        let is_publication = is_counted && of.system && of.subject.starts_with("_publish.");
        let tally = Tally {
            messages: 1,
            system: 0,
            ticks: is_counted.into(),
            publications: is_publication.into(),
        };
        let bytes = link.write(&outgoing, headers, of.tail, tally);
        self.queued_bytes += bytes;
        link.count(bytes, tally);
        link.tick_count.sent += u64::from(is_counted);
        link.list(route, &mut self.ready);
    }

    /// The next frame to send; routes take turns. The result has to be reported with
    /// [`sent`](Self::sent), [`blocked`](Self::blocked) or [`unsent`](Self::unsent).
    pub fn next_frame(&mut self) -> Option<Outbound> {
        while let Some(route) = self.ready.pop_front() {
            let Some(link) = self.queues.get_mut(route) else { continue };
            link.listed = false;
            if !link.blocked && link.queued() > 0 {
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
            OutboundContent::One(_) => 0,
            OutboundContent::Many(count) => count,
            OutboundContent::Part { end, is_last } => {
                link.part_offset = if is_last { 0 } else { end };
                usize::from(is_last)
            }
        };
        let sent = (0..done).filter_map(|_| link.pop());
        self.queued_bytes -= sent.map(|queued| queued.bytes()).sum::<usize>();
        link.list(outbound.route, &mut self.ready);
    }

    /// Records that the transport is full. The frame's messages stay at the front of the queue.
    pub fn blocked(&mut self, outbound: Outbound) {
        let Some(link) = self.queues.get_mut(outbound.route) else { return };
        if let OutboundContent::One(tally) = outbound.content {
            let queued = Queued { message: outbound.frame, tail: outbound.tail, tally };
            self.queued_bytes += queued.bytes();
            link.count(queued.bytes(), tally);
            link.queue.push_front(queued);
        }
        link.blocked = true;
    }

    /// Records that the transport cannot send a frame at all, and returns the lost messages.
    pub fn unsent(&mut self, outbound: Outbound) -> Vec<Queued> {
        let Outbound { route, frame, tail, content, .. } = outbound;
        let lost = match content {
            OutboundContent::One(tally) => vec![Queued { message: frame, tail, tally }],
            OutboundContent::Many(count) => self.lose(route, count),
            OutboundContent::Part { .. } => self.lose(route, 1),
        };
        if let Some(link) = self.queues.get_mut(route) {
            let ticks = lost.iter().map(|queued| queued.tally.ticks as u64).sum();
            link.tick_count.sent = link.tick_count.sent.saturating_sub(ticks);
            link.list(route, &mut self.ready);
        }
        lost
    }

    fn lose(&mut self, route: Route, count: usize) -> Vec<Queued> {
        let Some(link) = self.queues.get_mut(route) else { return Vec::new() };
        link.part_offset = 0;
        let lost: Vec<Queued> = (0..count).filter_map(|_| link.pop()).collect();
        self.queued_bytes -= lost.iter().map(Queued::bytes).sum::<usize>();
        lost
    }

    /// Unblocks a route whose transport may have capacity again.
    pub fn writable(&mut self, route: Route) {
        let Some(link) = self.queues.get_mut(route) else { return };
        link.blocked = false;
        link.list(route, &mut self.ready);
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
        self.queues.values().map(|link| link.queued() - link.tally.system).sum()
    }

    /// All queues, including those of tunnels and those whose peer has not joined.
    pub fn all(&self) -> impl Iterator<Item = (Route, &SendQueue)> {
        self.queues.keys().filter_map(|route| Some((route, self.peek(route)?)))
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
        self.queues.values().all(|link| link.queued() == 0)
    }
}

#[cfg(test)]
mod tests;
