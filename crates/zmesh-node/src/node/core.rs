//! The node as a state machine: one listener, many dialers, one table of peers, and the messages
//! that travel between them and the application.
//!
//! Pure: time enters as `now`, messages as transport events, effects leave through [`Core::poll_output`] and
//! [`Core::poll_send`]. The ticket `T` stands for the caller that waits for a reply: a channel in the real
//! node, a number in a simulation.
//!
//! Invariant: a peer is routable exactly while at least one of its links has joined and not left.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::num::NonZeroU32;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use super::drop_log::RefuseLog;
use super::error::{HandlerError, RequestError, TickError};
use super::event::{Event, Source};
use super::peers::Peers;
use super::route::Chooser;
use super::status::Counters;
use super::unlinked::Complaints;
use crate::error::ErrorCode;
use crate::id::{Incarnation, NodeId, RequestId};
use crate::keys::{AllowList, PublicKey, Role};
use crate::link::dialer::{self, Dialer};
use crate::link::discovery::{self, Discovery};
use crate::link::greeting::{Heartbeat, Identity};
use crate::link::listener::{self, Listener};
use crate::link::send_queue::{Outbound, QueueLimits, Queued, SendQueues};
use crate::link::tick_count::TickCounts;
use crate::link::trust::{NotDialed, Trust};
use crate::protocol::envelope::{Format, Kind, Subject};
use crate::protocol::headers::Headers;
use crate::protocol::requests::Requests;
use crate::protocol::system::Labels;
use crate::time::{Time, earliest};
use crate::transport::{self, Address, LinkId, Route, RoutingId, SendError};

/// Everything about a node that is decided before it starts.
#[derive(Clone, Debug)]
pub(crate) struct Settings {
    pub(crate) identity: Arc<Identity>,
    pub(crate) heartbeat: Heartbeat,
    pub(crate) queue: QueueLimits,
    pub(crate) payload_bytes_max: usize,
    pub(crate) in_flight_max: usize,
    pub(crate) peers_max: usize,
    /// Messages that a peer may send in a second; none for no limit.
    pub(crate) peer_rate: Option<NonZeroU32>,
    /// Whether there is a listener.
    pub(crate) listens: bool,
    /// Whether to dial nodes that this one only hears of from peers.
    pub(crate) gossip: bool,
    pub(crate) trust: Trust,
}

/// What the shell has to do.
#[derive(Debug)]
pub(crate) enum Output<T> {
    /// Only accept peers on this list.
    Allow(Arc<AllowList>),
    /// Answer a request that was passed on.
    Answer(ReplyTo, Result<(Format, Bytes), HandlerError>),
    /// Hand a request or a tick to the handlers.
    Deliver(Delivery),
    /// Open a link.
    Dial { link: LinkId, address: Address, routing_id: RoutingId },
    /// Report an event to the subscribers.
    Event(Event),
    /// Close a link.
    HangUp(LinkId),
    /// A request is over.
    Resolve(T, Result<Reply, RequestError>),
}

/// A request or a tick for the handlers.
#[derive(Clone, Debug)]
pub(crate) struct Delivery {
    pub(crate) peer: NodeId,
    /// What the sender may ask for.
    pub(crate) role: Role,
    pub(crate) route: Route,
    /// [`RequestId::NONE`] for a tick.
    pub(crate) request: RequestId,
    pub(crate) subject: Subject,
    pub(crate) format: Format,
    pub(crate) payload: Bytes,
    pub(crate) headers: Headers,
    /// After this time no caller waits for the handler.
    pub(crate) deadline: Option<Time>,
}

impl Delivery {
    /// Where to send the answer.
    pub(crate) fn reply_to(&self) -> ReplyTo {
        ReplyTo { route: self.route, request: self.request, system: self.subject.is_system() }
    }
}

/// Where to send the answer to a request; a tick has none.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ReplyTo {
    pub(crate) route: Route,
    pub(crate) request: RequestId,
    /// Whether it was a system request; system messages may be a little larger.
    system: bool,
}

/// What a handler on another node answered.
#[derive(Clone, Debug)]
pub(crate) struct Reply {
    pub(crate) peer: NodeId,
    pub(crate) format: Format,
    pub(crate) payload: Bytes,
}

/// A message on its way out: what a request and a tick have in common.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Message<'a> {
    pub(crate) subject: &'a str,
    pub(crate) format: Format,
    pub(crate) payload: &'a [u8],
    /// Only sent to peers that understand them.
    pub(crate) headers: &'a Headers,
    /// Whether nobody else may get the message.
    pub(crate) needs_headers: bool,
    /// Whether the caller belongs to the system and may use subjects that begin with `_`.
    pub(crate) system: bool,
}

impl<'a> Message<'a> {
    /// Raw bytes from the system, without headers.
    pub(crate) fn of_system(subject: &'a str, payload: &'a [u8]) -> Self {
        let (format, headers, needs_headers) = (Format::Raw, &NO_HEADERS, false);
        Self { subject, format, payload, headers, needs_headers, system: true }
    }
}

static NO_HEADERS: Headers = Headers::new();

/// The most bytes of a payload of the system, whose messages carry those of applications with
/// something around them, and which needs some room even where applications have little.
pub(crate) fn system_bytes_max(payload_bytes_max: usize) -> usize {
    payload_bytes_max.max(SYSTEM_BYTES_MIN) + SYSTEM_BYTES_EXTRA
}

const SYSTEM_BYTES_MIN: usize = 4 * 1024 * 1024;
const SYSTEM_BYTES_EXTRA: usize = 64 * 1024;

/// Answers to strangers that may wait to be sent.
const STRAY_SENDS_MAX: usize = 1_024;

struct Dialed {
    dialer: Dialer,
    address: Address,
    timeout: Option<Time>,
    connected: bool,
}

use forwarding::{Forwarded, Way};
use names::Namesakes;

mod alone;
mod authorization;
mod forwarding;
mod incoming;
mod itself;
mod names;
mod outside;
mod reach;
mod unlinked;
mod wiring;

pub(crate) use outside::for_other_sites;
pub(crate) use reach::DRAINING_LABEL;

/// See the [module](self).
pub(crate) struct Core<T> {
    settings: Settings,
    listener: Listener,
    dialers: BTreeMap<LinkId, Dialed>,
    dialer_timeouts: BTreeSet<(Time, LinkId)>,
    discovery: Discovery,
    queues: SendQueues,
    /// The proven keys of peers that dialed us, if the node has keys.
    keys: BTreeMap<RoutingId, PublicKey>,
    /// Answers to routes that have not joined: refusals and requests to greet again.
    stray_sends: VecDeque<(Route, Queued)>,
    peers: Peers,
    itself: itself::Itself,
    alone: alone::Alone,
    tick_counts: TickCounts,
    requests: Requests<Waiting<T>>,
    forwarded: Forwarded,
    chooser: Chooser,
    outputs: VecDeque<Output<T>>,
    counters: Counters,
    /// Links that are closed once their goodbye has had its time.
    hang_ups: VecDeque<(Time, LinkId)>,
    next_link: u64,
    refuse_log: RefuseLog,
    /// Why there is no link to an address.
    missing: Complaints<Address>,
    /// Why nodes that greeted us were refused.
    turned_away: Complaints<NodeId>,
    namesakes: Namesakes,
    /// When another process with our name was mentioned, and where it is.
    namesake: Option<(Time, Address)>,
    /// Where the node listens that greeted us last, if it does.
    greeter: Option<Address>,
    /// What the peer understands whose greeting is being taken.
    greeter_features: u64,
    /// The sender of the frame that is being read, once it is known to have joined.
    heard: Option<Incarnation>,
    rng: fastrand::Rng,
    stopped: bool,
}

/// A caller that waits for a reply, and what its error depends on.
struct Waiting<T> {
    caller: Caller<T>,
    peer: NodeId,
    timeout: Duration,
}

/// Who waits for a reply.
enum Caller<T> {
    /// Somebody on this node.
    Here(T),
    /// Another node, whose request was passed on.
    There(ReplyTo),
}

impl<T> Core<T> {
    pub(crate) fn new(now: Time, settings: Settings, mut rng: fastrand::Rng) -> Self {
        let identity = settings.identity.clone();
        let options =
            listener::Options { peers_max: settings.peers_max, ..listener::Options::default() };
        let listener = Listener::new(now, Arc::clone(&identity), settings.heartbeat, options);
        let discovery = Discovery::new(identity.node.clone(), identity.address.clone(), rng.fork());
        let discovery = discovery.trusting(settings.trust.clone());
        let discovery = if settings.gossip { discovery } else { discovery.seeds_only() };
        let mut core = Self {
            listener,
            dialers: BTreeMap::new(),
            dialer_timeouts: BTreeSet::new(),
            discovery,
            queues: SendQueues::default(),
            keys: BTreeMap::new(),
            stray_sends: VecDeque::new(),
            peers: Peers::default(),
            itself: itself::Itself::default(),
            alone: alone::Alone::new(now),
            tick_counts: TickCounts::default(),
            requests: Requests::new(settings.in_flight_max, rng.u32(..)),
            forwarded: Forwarded::default(),
            chooser: Chooser::new(rng.fork()),
            outputs: VecDeque::new(),
            counters: Counters::default(),
            hang_ups: VecDeque::new(),
            next_link: 1,
            refuse_log: RefuseLog::default(),
            missing: Complaints::default(),
            turned_away: Complaints::default(),
            namesakes: Namesakes::default(),
            namesake: None,
            greeter: None,
            greeter_features: 0,
            heard: None,
            rng,
            stopped: false,
            settings,
        };
        if core.settings.listens {
            core.event(Event::TransportReady(Source::Server));
            core.listener.handle(now, listener::Input::Ready);
            core.drain_server(now);
        }
        core.event(Event::Ready { address: core.settings.identity.address.clone() });
        core
    }

    // ---- what the application asks for ----------------------------------------------------

    /// Sends a request to the peer `to`.
    pub(crate) fn request(
        &mut self,
        now: Time,
        to: &str,
        message: Message<'_>,
        timeout: Duration,
        ticket: T,
    ) -> Result<RequestId, (T, RequestError)> {
        if self.is_itself(to) {
            return self.request_itself(now, message, timeout, ticket);
        }
        let way = match self.find_way(to, message) {
            Ok(way) => way,
            Err(error) => {
                self.note_absence(now, message, matches!(error, RequestError::NoPeer { .. }));
                return Err((ticket, error));
            }
        };
        let waiting = Waiting { caller: Caller::Here(ticket), peer: way.peer.clone(), timeout };
        let sent = self.enqueue_request(now, way.route, way.message(message), waiting);
        sent.map_err(|(caller, error)| match caller {
            Caller::Here(ticket) => (ticket, error),
            Caller::There(_) => unreachable!("it was made here"),
        })
    }

    /// Looks for the reason if an application's message was for a peer that has not joined.
    fn note_absence(&mut self, now: Time, message: Message<'_>, is_absent: bool) {
        if is_absent && !message.system {
            self.found_nobody(now);
        }
    }

    fn find_way(&self, to: &str, message: Message<'_>) -> Result<Way, RequestError> {
        if self.stopped {
            return Err(RequestError::Stopped);
        }
        self.check(message).map_err(RequestError::Invalid)?;
        let no_peer = || RequestError::NoPeer { peer: to.to_owned() };
        let way = self.way(to, message).map_err(RequestError::Invalid)?.ok_or_else(no_peer)?;
        if message.needs_headers && !self.takes_headers(way.route) {
            return Err(RequestError::NoHeaders { peer: way.peer });
        }
        match self.has_room(way.route, way.message(message)) && self.requests.has_room() {
            true => Ok(way),
            false => Err(RequestError::Full { peer: way.peer }),
        }
    }

    fn enqueue_request(
        &mut self,
        now: Time,
        route: Route,
        message: Message<'_>,
        waiting: Waiting<T>,
    ) -> Result<RequestId, (Caller<T>, RequestError)> {
        let timeout = waiting.timeout;
        self.peers.request_started(&waiting.peer);
        match self.requests.insert(now + timeout, route, waiting) {
            Ok(request) => {
                self.enqueue(now, route, Kind::Request, request, Some(timeout), message);
                Ok(request)
            }
            Err(full) => {
                let Waiting { caller, peer, .. } = full.ticket;
                self.peers.request_ended(&peer);
                Err((caller, RequestError::Full { peer }))
            }
        }
    }

    /// Sends a tick to the peer `to`.
    pub(crate) fn tick(
        &mut self,
        now: Time,
        to: &str,
        message: Message<'_>,
    ) -> Result<(), TickError> {
        if self.stopped {
            return Err(TickError::Stopped);
        }
        if self.is_itself(to) {
            return self.tick_itself(message);
        }
        self.check(message).map_err(TickError::Invalid)?;
        let Some(way) = self.way(to, message).map_err(TickError::Invalid)? else {
            self.note_absence(now, message, true);
            return Err(TickError::NoPeer { peer: to.to_owned() });
        };
        if message.needs_headers && !self.takes_headers(way.route) {
            return Err(TickError::NoHeaders { peer: way.peer });
        }
        let message = way.message(message);
        if !self.has_room(way.route, message) {
            self.counters.ticks_refused_full += 1;
            return Err(TickError::Full { peer: way.peer });
        }
        self.enqueue(now, way.route, Kind::Tick, RequestId::NONE, None, message);
        Ok(())
    }

    /// Answers a request that was delivered.
    pub(crate) fn reply(&mut self, now: Time, to: ReplyTo, format: Format, payload: &[u8]) {
        let max = self.payload_bytes_max(to.system);
        let ReplyTo { route, request, .. } = to;
        if payload.len() > max {
            // The handler has run, so this is not the error of a request that was too large.
            let message = format!("reply of {} bytes is over the limit of {max}", payload.len());
            return self.reply_error(now, route, request, ErrorCode::HandlerError, &message);
        }
        let message = Message { format, ..Message::of_system("", payload) };
        self.answer(now, route, Kind::Reply, request, 0, message);
    }

    /// Refuses a request that was delivered.
    pub(crate) fn reply_error(
        &mut self,
        now: Time,
        route: Route,
        request: RequestId,
        code: ErrorCode,
        message: &str,
    ) {
        let text = cut(message, ERROR_MESSAGE_BYTES_MAX).as_bytes();
        let message = Message::of_system("", text);
        self.answer(now, route, Kind::Error, request, code.number(), message);
    }

    /// The handler of a tick failed. This is only logged, with a limit.
    pub(crate) fn tick_failed(&mut self, now: Time, route: Route, error: &HandlerError) {
        self.counters.reject("tick_failed");
        self.refuse_log.note(now, route, error);
    }

    /// The caller does not wait for this request any more. Whoever handles it is told: builds that do not
    /// know this subject ignore it.
    pub(crate) fn cancel(&mut self, now: Time, request: RequestId) {
        let Some(route) = self.requests.route(request) else { return };
        let Some(waiting) = self.requests.cancel(request) else { return };
        self.request_ended(&waiting);
        if let Caller::There(to) = waiting.caller {
            self.forwarded.ended(to);
        }
        let id = request.0.to_le_bytes();
        let message = Message::of_system(CANCEL_SUBJECT, &id);
        if route == itself::ITSELF {
            // If there is no room for it, the deadline ends the handler's wait.
            drop(self.tick_itself(message));
        } else if self.has_room(route, message) {
            self.enqueue(now, route, Kind::Tick, RequestId::NONE, None, message);
        }
    }

    /// Dials `address`, and again whenever the link is lost.
    pub(crate) fn connect(&mut self, now: Time, address: Address) -> Result<(), NotDialed> {
        if !self.discovery.is_ours(&address) {
            self.settings.trust.may_dial(&address)?;
        }
        self.discovery.handle(now, discovery::Input::AddSeed { address });
        self.drain_discovery(now);
        Ok(())
    }

    /// A random number; it is practically unique.
    pub(crate) fn random_nonzero(&mut self) -> u64 {
        self.rng.u64(1..)
    }

    /// Gives up the link to `address`; its peer leaves.
    pub(crate) fn disconnect(&mut self, now: Time, address: &Address) {
        self.discovery.handle(now, discovery::Input::RemoveSeed { address: address.clone() });
        self.drain_discovery(now);
    }

    /// Announces other labels.
    pub(crate) fn set_labels(&mut self, now: Time, labels: Labels) {
        Arc::make_mut(&mut self.settings.identity).set_labels(labels);
        let identity = Arc::clone(&self.settings.identity);
        self.listener.handle(now, listener::Input::Identity(identity));
        self.drain_server(now);
        let links: Vec<(LinkId, Address)> =
            self.dialers.iter().map(|(link, entry)| (*link, entry.address.clone())).collect();
        for (link, address) in links {
            let identity = self.identity_for(&address);
            self.dialer_input(now, link, dialer::Input::Identity(identity));
        }
    }

    /// Says goodbye to every peer and fails all requests in flight. Idempotent.
    pub(crate) fn stop(&mut self, now: Time) {
        if self.stopped {
            return;
        }
        // Before the peers leave: their requests are lost because we stop, not because they do.
        for (_, waiting) in self.requests.drain() {
            self.resolve(waiting, Err(RequestError::Stopped));
        }
        let links: Vec<LinkId> = self.dialers.keys().copied().collect();
        for &link in &links {
            self.dialer_input(now, link, dialer::Input::Stop);
        }
        self.listener.handle(now, listener::Input::Stop);
        self.drain_server(now);
        for link in links {
            self.forget_link(link);
        }
        if self.settings.listens {
            let reason = "the node stops".to_owned();
            self.listener.handle(now, listener::Input::Closed { reason });
            self.drain_server(now);
            self.event(Event::TransportClosed(Source::Server));
        }
        self.event(Event::Stopped);
        self.stopped = true;
    }

    // ---- what the world reports ------------------------------------------------------------

    /// Takes one event of the transport.
    pub(crate) fn handle_transport(&mut self, now: Time, event: transport::Event) {
        match event {
            transport::Event::Closed { link, reason } => {
                self.transport_closed(now, link, reason);
            }
            transport::Event::Message { route, sender, message } => {
                self.received(now, route, sender, message);
            }
            transport::Event::NotReady { link } => self.transport_not_ready(now, link),
            transport::Event::Ready { link } => self.transport_ready(now, link),
            transport::Event::Writable { route } => self.queues.writable(route),
        }
    }

    /// Does all work that is due.
    pub(crate) fn handle_timeout(&mut self, now: Time) {
        while let Some((_, waiting)) = self.requests.poll_expired(now) {
            let after = waiting.timeout;
            let error = RequestError::Timeout { peer: waiting.peer.clone(), after };
            self.resolve(waiting, Err(error));
        }
        if self.listener.poll_timeout().is_some_and(|due| due <= now) {
            self.listener.handle(now, listener::Input::Timeout);
            self.drain_server(now);
        }
        while let Some(&(due, link)) = self.dialer_timeouts.first() {
            if due > now {
                break;
            }
            self.dialer_timeouts.pop_first();
            self.dialer_input(now, link, dialer::Input::Timeout);
        }
        while self.hang_ups.front().is_some_and(|(due, _)| *due <= now) {
            let Some((_, link)) = self.hang_ups.pop_front() else { break };
            self.outputs.push_back(Output::HangUp(link));
            for queued in self.queues.close(Route::Upstream(link)) {
                self.unsent(&queued);
            }
        }
        if self.discovery.poll_timeout().is_some_and(|due| due <= now) {
            self.discovery.handle(now, discovery::Input::Timeout);
            self.drain_discovery(now);
        }
    }

    /// When [`handle_timeout`](Self::handle_timeout) has something to do next.
    pub(crate) fn poll_timeout(&mut self) -> Option<Time> {
        if self.stopped {
            return None;
        }
        let dialers = self.dialer_timeouts.first().map(|(due, _)| *due);
        let hang_up = self.hang_ups.front().map(|(due, _)| *due);
        let presence = earliest(earliest(self.listener.poll_timeout(), dialers), hang_up);
        earliest(earliest(presence, self.discovery.poll_timeout()), self.requests.next_deadline())
    }

    /// Takes all effects, in exchange for an empty queue. They are large, and stay where they are.
    pub(crate) fn swap_outputs(&mut self, empty: &mut VecDeque<Output<T>>) {
        std::mem::swap(&mut self.outputs, empty);
    }

    /// The next effect.
    #[cfg(test)]
    pub(crate) fn poll_output(&mut self) -> Option<Output<T>> {
        self.outputs.pop_front()
    }

    /// The next frame for the transport. The caller reports the result with [`sent`](Self::sent).
    pub(crate) fn poll_send(&mut self) -> Option<Outbound> {
        if let Some((route, message)) = self.stray_sends.pop_front() {
            return Some(Outbound::one(route, message));
        }
        self.queues.next_frame()
    }

    /// What became of a frame of [`poll_send`](Self::poll_send).
    pub(crate) fn sent(&mut self, now: Time, outbound: Outbound, result: Result<(), SendError>) {
        let (route, messages) = (outbound.route, outbound.messages() as u64);
        match result {
            Ok(()) => {
                self.counters.sent += messages;
                self.queues.sent(&outbound);
            }
            Err(SendError::Full) if self.queues.peek(route).is_some() => {
                self.queues.blocked(outbound);
            }
            Err(SendError::Full) => self.counters.dropped_full += messages,
            Err(error) => {
                for queued in self.queues.unsent(outbound) {
                    self.unsent(&queued);
                }
                if error == SendError::NotConnected {
                    self.unreachable(now, route);
                }
            }
        }
    }

    /// Whether the shell has something to do at once, other than wait for a time.
    pub(crate) fn has_work(&self) -> bool {
        !self.outputs.is_empty() || !self.stray_sends.is_empty() || self.queues.has_ready()
    }

    /// Whether everything was handed to the transport.
    pub(crate) fn is_drained(&self) -> bool {
        self.stray_sends.is_empty() && self.queues.is_drained()
    }

    /// The most bytes of a payload, of an application or of the system.
    pub(crate) fn payload_bytes_max(&self, system: bool) -> usize {
        match system {
            true => system_bytes_max(self.settings.payload_bytes_max),
            false => self.settings.payload_bytes_max,
        }
    }

    pub(crate) fn is_stopped(&self) -> bool {
        self.stopped
    }

    pub(crate) fn identity(&self) -> &Identity {
        &self.settings.identity
    }

    pub(crate) fn peers(&self) -> &Peers {
        &self.peers
    }

    pub(crate) fn queues(&self) -> &SendQueues {
        &self.queues
    }

    pub(crate) fn in_flight(&self) -> usize {
        self.requests.len()
    }

    /// Requests in flight that this node has passed on for others.
    pub(crate) fn forwarded(&self) -> usize {
        self.forwarded.len()
    }

    pub(crate) fn counters(&self) -> Counters {
        let requests = self.requests.counters();
        Counters {
            late_replies: requests.replies_late,
            misrouted_replies: requests.replies_misrouted,
            requests_timed_out: requests.expired,
            ..self.counters.clone()
        }
    }

    pub(crate) fn counters_mut(&mut self) -> &mut Counters {
        &mut self.counters
    }
}

/// The tick that takes a request back; its payload is the id, as 8 bytes, little-endian.
pub(crate) const CANCEL_SUBJECT: &str = "_cancel";

/// What stands in front of the subject of a tick that waits for room, and travels as a request.
pub(crate) const PACED_PREFIX: &str = "_tick.";

/// How long a goodbye has to leave before its link is closed.
const GOODBYE_GRACE: Duration = Duration::from_millis(50);
/// The most bytes of the message in an error reply.
const ERROR_MESSAGE_BYTES_MAX: usize = 1_024;

/// The longest prefix of `text` that has at most `bytes_max` bytes.
fn cut(text: &str, bytes_max: usize) -> &str {
    let end = (0..=bytes_max.min(text.len())).rev().find(|at| text.is_char_boundary(*at));
    &text[..end.unwrap_or(0)]
}

#[cfg(test)]
mod tests;
