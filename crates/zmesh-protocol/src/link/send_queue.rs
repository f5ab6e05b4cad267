//! Send queues, and an estimate of the delay of incoming messages.
//!
//! Every route has its own queue, limited in messages and in bytes, so a peer that does not read
//! delays no other peer and costs a bounded amount of memory. A peer that opts in gets large
//! messages in [parts](crate::protocol::part); such a message stays queued until its last part is
//! sent.
//!
//! Pure.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use bytes::Bytes;

use super::assembly::{Added, Assembly};
use super::rate::Rate;
use super::tick_count::TickCount;
use crate::id::{NodeId, RequestId};
use crate::protocol::envelope::Kind;
use crate::protocol::frame;
use crate::protocol::part::{PART_BYTES_MAX, Part};
use crate::time::Time;
use crate::transport::Route;

/// Maximum number of system messages in one queue.
const SYSTEM_MESSAGES_MAX: usize = 64;

/// The limits for each send queue, and for all queues together.
#[derive(Clone, Copy, Debug)]
pub struct QueueLimits {
    pub messages_max: usize,
    pub bytes_max: usize,
    pub total_bytes_max: usize,
}

/// One frame for the transport: a single envelope, or several that share the frame.
#[derive(Clone, Debug)]
pub struct Outbound {
    pub route: Route,
    pub frame: Bytes,
    content: Content,
}

#[derive(Clone, Copy, Debug)]
enum Content {
    /// One message, which is the whole frame and has been dequeued.
    One { request: RequestId, kind: Kind },
    /// This many messages, which are still at the front of the queue.
    Many(usize),
    /// A part of the first message, up to offset `end`.
    Part { end: usize, is_last: bool },
}

impl Outbound {
    pub fn one(route: Route, queued: Queued) -> Self {
        let Queued { message, request, kind } = queued;
        Self { route, frame: message, content: Content::One { request, kind } }
    }

    /// The number of envelopes that this frame completes.
    pub fn messages(&self) -> usize {
        match self.content {
            Content::One { .. } => 1,
            Content::Many(count) => count,
            Content::Part { is_last, .. } => usize::from(is_last),
        }
    }
}

/// A message waiting to be sent.
#[derive(Clone, Debug)]
pub struct Queued {
    pub message: Bytes,
    /// The id of the request that the message carries, so that its caller can be notified
    /// immediately if the message cannot be sent.
    pub request: RequestId,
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

    fn is_tick(&self) -> bool {
        self.kind == Kind::Tick
    }
}

/// The send queue and timing state of one link.
#[derive(Debug)]
pub struct SendQueue {
    /// The peer at the other end, once the handshake is done.
    pub peer: Option<NodeId>,
    /// Whether that peer understands messages with headers.
    pub supports_headers: bool,
    queue: VecDeque<Queued>,
    queued_bytes: usize,
    /// The number of queued system messages.
    queued_system: usize,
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
    pub tick_count: TickCount,
    /// The rate limiter for messages from the peer.
    pub rate: Rate,
    /// When an envelope, or a part of one, last arrived.
    #[doc(hidden)]
    pub heard: Time,
    lateness: Lateness,
}

impl SendQueue {
    fn new() -> Self {
        Self {
            peer: None,
            supports_headers: false,
            queue: VecDeque::new(),
            queued_bytes: 0,
            queued_system: 0,
            blocked: false,
            listed: false,
            supports_parts: false,
            part_offset: 0,
            assembly: Assembly::default(),
            sequence_out: 0,
            sequence_in: None,
            tick_count: TickCount::default(),
            heard: Time::ZERO,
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
            || (self.queue.len() < limits.messages_max
                && self.queued_bytes + bytes <= limits.bytes_max)
    }

    /// Whether another system message fits. System messages have a separate budget, so that a full
    /// queue does not block them. The budget is bounded; otherwise a peer that pings and never
    /// reads would exhaust our memory with pongs.
    pub fn has_system_capacity(&self) -> bool {
        self.queued_system < SYSTEM_MESSAGES_MAX
    }

    /// Records the sequence number of a received envelope; returns how many are missing before it.
    pub fn note_sequence(&mut self, sequence: u32) -> u32 {
        let missing =
            self.sequence_in.map_or(0, |last| sequence.wrapping_sub(last.wrapping_add(1)));
        self.sequence_in = Some(sequence);
        // A jump of more than half the range is an old number, not a gap.
        if missing > u32::MAX / 2 { 0 } else { missing }
    }

    /// How long an envelope sent at `sent_ms` on the peer's clock was in transit.
    pub fn lateness(&mut self, now: Time, sent_ms: u32) -> Duration {
        self.lateness.note(now, sent_ms)
    }

    /// The number of queued messages.
    pub fn queued(&self) -> usize {
        self.queue.len()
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
        self.queued_system += usize::from(queued.is_system());
    }

    fn push_front(&mut self, queued: Queued) {
        self.count(&queued);
        self.queue.push_front(queued);
    }

    fn pop(&mut self) -> Option<Queued> {
        let queued = self.queue.pop_front()?;
        self.queued_bytes -= queued.message.len();
        self.queued_system -= usize::from(queued.is_system());
        Some(queued)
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
    // Looked up several times per message. A hash map would need a DoS-resistant hash, because
    // unauthenticated peers choose the routing ids; a tree is faster than that.
    queues: BTreeMap<Route, SendQueue>,
    ready: VecDeque<Route>,
    /// Total bytes in all queues.
    queued_bytes: usize,
    /// Bytes of large messages that are arriving in parts.
    arriving_bytes: usize,
}

impl SendQueues {
    pub fn open(&mut self, route: Route) -> &mut SendQueue {
        self.queues.entry(route).or_insert_with(SendQueue::new)
    }

    /// Removes a link and returns its queued messages.
    pub fn close(&mut self, route: Route) -> VecDeque<Queued> {
        // Any entry for the route stays in `ready`; `next_frame` skips it.
        let Some(link) = self.queues.remove(&route) else { return VecDeque::new() };
        self.queued_bytes -= link.queued_bytes;
        self.arriving_bytes -= link.assembly.bytes();
        link.queue
    }

    /// Adds a part received on a route. A message is refused if it is larger than `bytes_max`, or
    /// if all partial messages together would exceed the total limit.
    pub fn add_part(
        &mut self,
        now: Time,
        route: Route,
        part: &Part,
        bytes_max: usize,
        limits: QueueLimits,
    ) -> Added {
        let Some(link) = self.queues.get_mut(&route) else { return Added::Misplaced };
        let others = self.arriving_bytes - link.assembly.bytes();
        let fits = part.total <= bytes_max
            && (others == 0 || others + part.end() <= limits.total_bytes_max);
        let added = link.assembly.add(now, part, fits);
        self.arriving_bytes = others + link.assembly.bytes();
        added
    }

    /// Whether a heartbeat should be sent to a peer that is sending a large message. Returns `true`
    /// at most once per `after`.
    pub fn is_answer_due(&mut self, now: Time, route: Route, after: Duration) -> bool {
        self.queues.get_mut(&route).is_some_and(|link| link.assembly.is_due(now, after))
    }

    /// Whether another message of `bytes` fits within both this route's limits and the total limit.
    pub fn has_capacity(&self, route: Route, bytes: usize, limits: QueueLimits) -> bool {
        let Some(link) = self.queues.get(&route) else { return false };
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

    pub fn link(&mut self, route: Route) -> Option<&mut SendQueue> {
        self.queues.get_mut(&route)
    }

    pub fn peek(&self, route: Route) -> Option<&SendQueue> {
        self.queues.get(&route)
    }

    /// Appends a message to a queue. The caller has checked `has_capacity`.
    pub fn push(&mut self, route: Route, queued: Queued) {
        let Some(link) = self.queues.get_mut(&route) else { return };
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
            let Some(link) = self.queues.get_mut(&route) else { continue };
            link.listed = false;
            if link.blocked {
                continue;
            }
            let count = link.shareable();
            if count > 1 {
                let frame = link.join(count);
                return Some(Outbound { route, frame, content: Content::Many(count) });
            }
            if let Some(part) = link.part() {
                let content = Content::Part { end: part.end(), is_last: part.is_last() };
                return Some(Outbound { route, frame: part.encode(), content });
            }
            if let Some(queued) = link.pop() {
                self.queued_bytes -= queued.message.len();
                return Some(Outbound::one(route, queued));
            }
        }
        None
    }

    /// Records that the transport accepted a frame.
    pub fn sent(&mut self, outbound: &Outbound) {
        let Some(link) = self.queues.get_mut(&outbound.route) else { return };
        let done = match outbound.content {
            Content::One { .. } => 0,
            Content::Many(count) => count,
            Content::Part { end, is_last } => {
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
        let Some(link) = self.queues.get_mut(&outbound.route) else { return };
        if let Content::One { request, kind } = outbound.content {
            self.queued_bytes += outbound.frame.len();
            link.push_front(Queued { message: outbound.frame, request, kind });
        }
        link.blocked = true;
    }

    /// Records that the transport cannot send a frame at all, and returns the lost messages.
    pub fn unsent(&mut self, outbound: Outbound) -> Vec<Queued> {
        let Outbound { route, frame, content } = outbound;
        let lost = match content {
            Content::One { request, kind } => vec![Queued { message: frame, request, kind }],
            Content::Many(count) => self.lose(route, count),
            Content::Part { .. } => self.lose(route, 1),
        };
        if let Some(link) = self.queues.get_mut(&route) {
            let ticks = lost.iter().filter(|queued| queued.is_tick()).count() as u64;
            link.tick_count.sent = link.tick_count.sent.saturating_sub(ticks);
        }
        self.list(route);
        lost
    }

    fn lose(&mut self, route: Route, count: usize) -> Vec<Queued> {
        let Some(link) = self.queues.get_mut(&route) else { return Vec::new() };
        link.part_offset = 0;
        let lost: Vec<Queued> = (0..count).filter_map(|_| link.pop()).collect();
        self.queued_bytes -= lost.iter().map(|queued| queued.message.len()).sum::<usize>();
        lost
    }

    /// Adds a route to `ready` if it has something to send.
    fn list(&mut self, route: Route) {
        let Some(link) = self.queues.get_mut(&route) else { return };
        if !link.queue.is_empty() && !link.blocked && !link.listed {
            link.listed = true;
            self.ready.push_back(route);
        }
    }

    /// Unblocks a route whose transport may have capacity again.
    pub fn writable(&mut self, route: Route) {
        let Some(link) = self.queues.get_mut(&route) else { return };
        link.blocked = false;
        self.list(route);
    }

    /// Unblocks every route.
    #[doc(hidden)]
    pub fn all_writable(&mut self) {
        let routes: Vec<Route> = self.queues.keys().copied().collect();
        routes.into_iter().for_each(|route| self.writable(route));
    }

    /// The number of queued messages, without those of the link protocol.
    #[doc(hidden)]
    pub fn application_messages(&self) -> usize {
        self.queues.values().flat_map(|link| &link.queue).filter(|it| !it.is_system()).count()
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
            let wrap = i64::from(u32::MAX) + 1;
            difference -= wrap * ((difference - base + wrap / 2).div_euclid(wrap));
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
mod tests {
    use super::*;
    use crate::transport::LinkId;

    const LIMITS: QueueLimits = QueueLimits { messages_max: 2, bytes_max: 10, total_bytes_max: 12 };

    fn queued(bytes: usize) -> Queued {
        Queued::new(Bytes::from(vec![0; bytes]), Kind::Ping)
    }

    fn route(number: u64) -> Route {
        Route::Upstream(LinkId(number))
    }

    fn at(ms: u64) -> Time {
        Time::from_start(Duration::from_millis(ms))
    }

    /// Both limits hold, and a single message over the byte limit can still be sent.
    #[test]
    fn queue_is_limited_in_messages_and_bytes() {
        let mut queues = SendQueues::default();
        assert!(queues.open(route(1)).has_capacity(11, LIMITS), "a first message always fits");
        queues.push(route(1), queued(4));
        assert!(queues.open(route(1)).has_capacity(6, LIMITS));
        assert!(!queues.open(route(1)).has_capacity(7, LIMITS), "over the byte limit");
        queues.push(route(1), queued(1));
        assert!(!queues.open(route(1)).has_capacity(1, LIMITS), "over the message limit");
    }

    /// Slow peers together stay within the total limit, whether their messages are sent or lost.
    #[test]
    fn all_queues_together_have_a_limit() {
        let mut queues = SendQueues::default();
        (1..=3).for_each(|number| drop(queues.open(route(number)).peer.take()));
        queues.push(route(1), queued(9));
        assert!(queues.has_capacity(route(2), 3, LIMITS));
        assert!(!queues.has_capacity(route(2), 4, LIMITS));
        // Sent, blocked and lost frames are all accounted for correctly.
        let outbound = queues.next_frame().unwrap();
        assert!(queues.has_capacity(route(2), 100, LIMITS), "all queues are empty");
        queues.blocked(outbound);
        assert!(!queues.has_capacity(route(2), 4, LIMITS));
        queues.push(route(2), queued(1));
        queues.push(route(2), queued(1));
        let outbound = queues.next_frame().unwrap();
        assert_eq!(outbound.messages(), 2);
        queues.sent(&outbound);
        assert_eq!(queues.queued_bytes, 9);
        queues.writable(route(1));
        let outbound = queues.next_frame().unwrap();
        assert_eq!(queues.unsent(outbound).len(), 1);
        assert_eq!(queues.queued_bytes, 0);
        queues.push(route(3), queued(7));
        assert_eq!(queues.close(route(3)).len(), 1);
        assert_eq!(queues.queued_bytes, 0);
    }

    /// A peer that pings and never reads must not fill our memory with pongs. Other queued messages
    /// do not count against this limit.
    #[test]
    fn system_messages_have_a_separate_limit() {
        let mut queues = SendQueues::default();
        queues.open(route(1));
        queues.push(route(1), Queued::new(Bytes::new(), Kind::Tick));
        for waiting in 0..SYSTEM_MESSAGES_MAX {
            assert!(queues.open(route(1)).has_system_capacity(), "refused after {waiting}");
            queues.push(route(1), queued(1));
        }
        assert!(!queues.open(route(1)).has_system_capacity());
        let application = queues.next_frame().unwrap();
        assert_eq!(application.messages(), 1 + SYSTEM_MESSAGES_MAX, "all fit into one frame");
        queues.blocked(application.clone());
        assert!(!queues.open(route(1)).has_system_capacity(), "nothing was sent");
        queues.writable(route(1));
        let again = queues.next_frame().unwrap();
        queues.sent(&again);
        assert!(queues.open(route(1)).has_system_capacity());
    }

    /// One peer's thousand messages must not delay another peer's one.
    #[test]
    fn routes_take_turns() {
        let mut queues = SendQueues::default();
        for number in [1, 1, 1, 2] {
            queues.open(route(number));
            queues.push(route(number), queued(frame::SHARED_BYTES_MAX));
        }
        let order: Vec<Route> = std::iter::from_fn(|| {
            let next = queues.next_frame()?;
            queues.sent(&next);
            Some(next.route)
        })
        .collect();
        assert_eq!(order, [route(1), route(2), route(1), route(1)]);
    }

    /// A blocked route keeps its order and is skipped until it is writable.
    #[test]
    fn blocked_route_waits_and_keeps_its_order() {
        for large in [0, frame::SHARED_BYTES_MAX] {
            let mut queues = SendQueues::default();
            queues.open(route(1));
            queues.push(route(1), queued(1 + large));
            queues.push(route(1), queued(2 + large));
            let first = queues.next_frame().unwrap();
            queues.blocked(first);
            assert!(queues.next_frame().is_none(), "a blocked route was served");
            queues.writable(route(1));
            let sizes: Vec<usize> = std::iter::from_fn(|| {
                let next = queues.next_frame()?;
                queues.sent(&next);
                Some(next.frame.len())
            })
            .collect();
            match large {
                0 => assert_eq!(sizes, [3], "small ones share a frame"),
                _ => assert_eq!(sizes, [1 + large, 2 + large]),
            }
            assert!(queues.is_drained());
        }
    }

    /// The messages of a lost frame are returned individually, since each has its own caller.
    #[test]
    fn messages_of_a_lost_frame_are_returned_individually() {
        let mut queues = SendQueues::default();
        queues.open(route(1));
        for number in 1..=3 {
            let (message, request) = (Bytes::from(vec![0; 10]), RequestId(number));
            queues.push(route(1), Queued { message, request, kind: Kind::Request });
        }
        let outbound = queues.next_frame().unwrap();
        queues.push(route(1), queued(1));
        let lost: Vec<RequestId> =
            queues.unsent(outbound).iter().map(|lost| lost.request).collect();
        assert_eq!(lost, [RequestId(1), RequestId(2), RequestId(3)]);
        assert_eq!(
            queues.next_frame().unwrap().frame.len(),
            1,
            "the later message is still queued"
        );
    }

    /// A peer that opts in gets a large message in parts, in order, even after backpressure. A
    /// partially sent message counts as unsent.
    #[test]
    fn large_message_is_sent_in_parts() {
        let mut queues = SendQueues::default();
        queues.open(route(1)).supports_parts = true;
        let large = Bytes::from(vec![7; 2 * PART_BYTES_MAX + 1]);
        let request = RequestId(1);
        let message = || Queued { message: large.clone(), request, kind: Kind::Request };
        [queued(1), message(), queued(2)].into_iter().for_each(|it| queues.push(route(1), it));
        let mut frames = Vec::new();
        for turn in 0.. {
            let Some(next) = queues.next_frame() else { break };
            if turn % 2 == 0 {
                queues.blocked(next);
                queues.writable(route(1));
                continue;
            }
            frames.push((next.frame.clone(), next.messages()));
            queues.sent(&next);
        }
        let parts = [0, 1, 2].map(|number| Part::of(&large, number * PART_BYTES_MAX).encode());
        let [first, second, third] = parts;
        let one = |bytes: usize| (queued(bytes).message, 1);
        assert!(frames == [one(1), (first.clone(), 0), (second, 0), (third, 1), one(2)]);
        assert!(queues.is_drained());
        assert_eq!(queues.queued_bytes, 0);

        queues.push(route(1), message());
        let begun = queues.next_frame().unwrap();
        queues.sent(&begun);
        let next = queues.next_frame().unwrap();
        let lost: Vec<RequestId> = queues.unsent(next).iter().map(|it| it.request).collect();
        assert_eq!(lost, [request]);
        queues.push(route(1), message());
        assert!(queues.next_frame().unwrap().frame == first, "the next message starts at offset 0");
    }

    /// Partial messages have a total limit too, and an abandoned one releases its budget.
    #[test]
    fn partial_messages_have_a_total_limit() {
        let mut queues = SendQueues::default();
        (1..=2).for_each(|number| drop(queues.open(route(number)).peer.take()));
        let envelope = Bytes::from(vec![7; 2 * PART_BYTES_MAX]);
        let part = Part::of(&envelope, 0);
        let limits = QueueLimits { total_bytes_max: 2 * PART_BYTES_MAX - 1, ..LIMITS };
        let add = |queues: &mut SendQueues, number, bytes_max| {
            queues.add_part(at(0), route(number), &part, bytes_max, limits)
        };
        let refused = Added::Refused(part.bytes.clone());
        assert!(add(&mut queues, 1, envelope.len() - 1) == refused, "too large");
        assert_eq!(add(&mut queues, 1, envelope.len()), Added::More);
        assert!(add(&mut queues, 2, envelope.len()) == refused, "over the total limit");
        assert_eq!(
            add(&mut queues, 1, envelope.len()),
            Added::More,
            "replaces the link's partial message"
        );
        assert_eq!(queues.arriving_bytes, PART_BYTES_MAX);
        queues.close(route(1));
        assert_eq!(queues.arriving_bytes, 0);
        assert_eq!(add(&mut queues, 2, envelope.len()), Added::More);
    }

    /// A gap is counted once, and a wraparound is not a gap.
    #[test]
    fn sequence_gaps_are_counted() {
        let mut link = SendQueue::new();
        assert_eq!(link.note_sequence(u32::MAX - 1), 0, "nothing to compare the first with");
        assert_eq!(link.note_sequence(u32::MAX), 0);
        assert_eq!(link.note_sequence(0), 0);
        assert_eq!(link.note_sequence(4), 3);
    }

    /// The clocks differ by an hour; only the delay beyond the minimum counts.
    #[test]
    fn lateness_is_what_exceeds_the_quickest_delivery() {
        let mut link = SendQueue::new();
        assert_eq!(link.lateness(at(3_600_010), 0), Duration::ZERO);
        assert_eq!(link.lateness(at(3_600_510), 500), Duration::ZERO);
        assert_eq!(link.lateness(at(3_606_010), 1_000), Duration::from_secs(5));
    }

    /// The sender's milliseconds wrap after 49 days.
    #[test]
    fn lateness_survives_the_wrap_of_the_clock() {
        let mut link = SendQueue::new();
        let start = 7_000;
        assert_eq!(link.lateness(at(start), u32::MAX), Duration::ZERO);
        assert_eq!(link.lateness(at(start + 1), 0), Duration::ZERO);
        assert_eq!(link.lateness(at(start + 103), 2), Duration::from_millis(100));
    }
}
