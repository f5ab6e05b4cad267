//! The node as a state machine: one listener, many dialers, one table of peers, and the messages
//! that travel between them and the application.
//!
//! Pure: time enters as `now`, messages as transport events, effects leave through
//! [`Core::poll_output`] and [`Core::poll_send`]. The ticket `T` identifies the caller that waits
//! for a reply: a channel in the real node, a number in a simulation.
//!
//! Invariant: a peer is routable exactly while at least one of its links has joined and not left.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::num::NonZeroU32;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use zmesh_protocol::access::{Denied, Policy};

use self::drop_log::RefuseLog;
use super::error::{HandlerError, RequestError, TickError};
use super::event::unlinked::Failures;
use super::event::{Event, Source};
use super::peers::Peers;
use super::permissions::{Behalf, Sender};
use super::route::Chooser;
use super::status::Counters;
use crate::error::ErrorCode;
use crate::id::{Incarnation, NodeId, RequestId};
use crate::keys::{AllowList, PublicKey};
use crate::link::dialer::{self, Dialer};
use crate::link::discovery::{self, Discovery};
use crate::link::greeting::{Heartbeat, Identity};
use crate::link::listener::{self, Listener};
use crate::link::send_queue::{Outbound, QueueLimits, Queued, SendQueues};
use crate::link::tick_count::TickCounts;
use crate::link::trust::{NotDialed, Trust};
use crate::memory::Budget;
use crate::protocol::envelope::{Format, Kind, Subject};
use crate::protocol::headers::Headers;
use crate::protocol::requests::Requests;
use crate::protocol::system::Labels;
use crate::time::{Time, earliest};
use crate::transport::{self, Address, LinkId, Route, RoutingId, SendError};

/// The settings of a node, fixed before it starts.
#[derive(Clone, Debug)]
pub(crate) struct Settings {
    pub(crate) identity: Arc<Identity>,
    pub(crate) heartbeat: Heartbeat,
    pub(crate) queue: QueueLimits,
    pub(crate) payload_bytes_max: usize,
    pub(crate) in_flight_max: usize,
    pub(crate) peers_max: usize,
    /// Messages that a peer may send per second; `None` for no limit.
    pub(crate) peer_rate: Option<NonZeroU32>,
    /// Whether there is a listener.
    pub(crate) listens: bool,
    /// Whether to dial addresses learned from peers.
    pub(crate) gossip: bool,
    pub(crate) trust: Trust,
}

/// An effect for the shell to perform.
#[derive(Debug)]
pub(crate) enum Output<T> {
    /// Only accept peers on this list.
    Allow(Arc<AllowList>),
    /// Answer a forwarded request.
    Answer(ReplyTo, Result<(Format, Bytes), HandlerError>),
    /// Dispatch a request or a tick to the handlers.
    Deliver(Delivery),
    /// Record that the policy did not allow a message of this node.
    Denied(Denied),
    /// Open a link. A whole site depends on an uplink, so it reconnects eagerly.
    Dial { link: LinkId, address: Address, routing_id: RoutingId, is_uplink: bool },
    /// Report an event to the subscribers.
    Event(Event),
    /// Close a link.
    HangUp(LinkId),
    /// Complete a request.
    Resolve(T, Result<Reply, RequestError>),
    /// Check again whatever outlasts a message, under this policy and the current allow-list.
    RightsChanged(Arc<Policy>),
}

/// A request or a tick for the handlers.
#[derive(Clone, Debug)]
pub(crate) struct Delivery {
    pub(crate) peer: NodeId,
    pub(crate) sender: Sender,
    pub(crate) route: Route,
    /// [`RequestId::NONE`] for a tick.
    pub(crate) request: RequestId,
    pub(crate) subject: Subject,
    pub(crate) format: Format,
    pub(crate) payload: Bytes,
    pub(crate) headers: Headers,
    /// When the caller stops waiting for the reply.
    pub(crate) deadline: Option<Time>,
}

impl Delivery {
    /// Where to send the answer.
    pub(crate) fn reply_to(&self) -> ReplyTo {
        ReplyTo { route: self.route, request: self.request, system: self.subject.is_system() }
    }
}

/// Where to send the answer to a request. Ticks are not answered.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ReplyTo {
    pub(crate) route: Route,
    pub(crate) request: RequestId,
    /// Whether it was a system request; system messages may be a little larger.
    system: bool,
}

/// The reply of a handler on another node.
#[derive(Clone, Debug)]
pub(crate) struct Reply {
    pub(crate) peer: NodeId,
    pub(crate) format: Format,
    pub(crate) payload: Bytes,
}

/// An outgoing message: the fields that requests and ticks share.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Message<'a> {
    pub(crate) subject: &'a str,
    pub(crate) format: Format,
    pub(crate) payload: &'a [u8],
    /// Sent only to peers that support headers.
    pub(crate) headers: &'a Headers,
    /// Whether the message may only be sent to peers that support headers.
    pub(crate) needs_headers: bool,
    /// Whether the caller is system code, which may use subjects that start with `_`.
    pub(crate) system: bool,
    /// The subject of the application's message that this system message carries.
    pub(crate) wraps: Option<&'a str>,
    pub(crate) behalf: Option<&'a Behalf>,
}

impl<'a> Message<'a> {
    /// A system message of raw bytes, without headers.
    pub(crate) fn of_system(subject: &'a str, payload: &'a [u8]) -> Self {
        let (format, headers, needs_headers) = (Format::Raw, &NO_HEADERS, false);
        Self {
            subject,
            format,
            payload,
            headers,
            needs_headers,
            system: true,
            wraps: None,
            behalf: None,
        }
    }

    /// A system message that carries this one.
    pub(crate) fn wrapped(self, subject: &'a str, payload: &'a [u8]) -> Self {
        Self { subject, payload, system: true, wraps: self.application_subject(), ..self }
    }

    /// The subject that the access policy applies to.
    fn application_subject(self) -> Option<&'a str> {
        if self.system { self.wraps } else { Some(self.subject) }
    }
}

static NO_HEADERS: Headers = Headers::new();

/// The maximum size of a system payload. System messages wrap application payloads, and need a
/// minimum size even if the application's limit is small.
pub(crate) fn system_bytes_max(payload_bytes_max: usize) -> usize {
    payload_bytes_max.max(SYSTEM_BYTES_MIN) + SYSTEM_BYTES_EXTRA
}

const SYSTEM_BYTES_MIN: usize = 4 * 1024 * 1024;
const SYSTEM_BYTES_EXTRA: usize = 64 * 1024;

/// Maximum number of queued responses to routes that have not joined.
const STRAY_SENDS_MAX: usize = 1_024;

struct Dialed {
    dialer: Dialer,
    address: Address,
    timeout: Option<Time>,
    connected: bool,
}

use forwarding::{FirstHop, Forwarded};
use names::NameConflicts;

mod admission;
mod authorization;
mod discoverable;
mod drop_log;
pub(super) mod forward_wire;
mod forwarding;
mod incoming;
mod isolation;
mod large_replies;
mod loopback;
mod names;
mod outside;
mod recipients;
mod senders;
mod stalls;
mod unlinked;
mod wiring;

pub(crate) use outside::for_other_sites;
pub(crate) use recipients::DRAINING_LABEL;

/// The I/O-free state machine of a node.
pub(crate) struct Core<T> {
    settings: Settings,
    listener: Listener,
    dialers: BTreeMap<LinkId, Dialed>,
    dialer_timeouts: BTreeSet<(Time, LinkId)>,
    discovery: Discovery,
    queues: SendQueues,
    reply_budget: Option<Budget>,
    /// The authenticated keys of peers that dialed us, if the node has keys.
    keys: BTreeMap<RoutingId, PublicKey>,
    admission: admission::Admission,
    discoverable: discoverable::Discoverable,
    policy: Arc<Policy>,
    senders: senders::Senders,
    /// Reused for the nodes that match a filter, but may not serve the subject.
    barred: Vec<NodeId>,
    /// Responses to routes that have not joined: refusals and `HelloAgain`.
    stray_sends: VecDeque<(Route, Queued)>,
    peers: Peers,
    loopback: loopback::Loopback,
    isolation: isolation::Isolation,
    tick_counts: TickCounts,
    requests: Requests<Waiting<T>>,
    forwarded: Forwarded,
    chooser: Chooser,
    outputs: VecDeque<Output<T>>,
    counters: Counters,
    /// Links to close once their goodbye grace period has passed.
    hang_ups: VecDeque<(Time, LinkId)>,
    next_link: u64,
    refuse_log: RefuseLog,
    /// Why there is no link to an address.
    missing: Failures<Address>,
    /// Why the handshakes of other nodes were refused.
    refused_nodes: Failures<NodeId>,
    name_conflicts: NameConflicts,
    /// When another process with our name was last gossiped, and its address.
    name_conflict: Option<(Time, Address)>,
    /// The listen address in the last `Hello` received, if any.
    hello_address: Option<Address>,
    /// The feature bits of the peer whose handshake is being processed.
    handshake_features: u64,
    /// The sender of the frame that is being read, once it is known to have joined.
    frame_sender: Option<Incarnation>,
    /// The last headers that were received. A port sends the same with each message of a client.
    last_headers: Headers,
    rng: fastrand::Rng,
    stopped: bool,
}

/// A caller that waits for a reply, and the details needed to report an error.
struct Waiting<T> {
    caller: Caller<T>,
    peer: NodeId,
    timeout: Duration,
}

/// The origin of a request.
enum Caller<T> {
    /// A caller on this node.
    Local(T),
    /// Another node, whose request was forwarded.
    Remote(ReplyTo),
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
            reply_budget: None,
            keys: BTreeMap::new(),
            admission: admission::Admission::new(&settings.trust),
            discoverable: BTreeMap::new(),
            policy: Arc::default(),
            senders: senders::Senders::default(),
            barred: Vec::new(),
            stray_sends: VecDeque::new(),
            peers: Peers::default(),
            loopback: loopback::Loopback::default(),
            isolation: isolation::Isolation::new(now),
            tick_counts: TickCounts::default(),
            requests: Requests::new(settings.in_flight_max, rng.u32(..)),
            forwarded: Forwarded::default(),
            chooser: Chooser::new(rng.fork()),
            outputs: VecDeque::new(),
            counters: Counters::default(),
            hang_ups: VecDeque::new(),
            next_link: 1,
            refuse_log: RefuseLog::default(),
            missing: Failures::default(),
            refused_nodes: Failures::default(),
            name_conflicts: NameConflicts::default(),
            name_conflict: None,
            hello_address: None,
            handshake_features: 0,
            frame_sender: None,
            last_headers: Headers::new(),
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

    // ---- application calls -----------------------------------------------------------------

    /// Sends a request to the peer `to`.
    pub(crate) fn request(
        &mut self,
        now: Time,
        to: &str,
        message: Message<'_>,
        timeout: Duration,
        ticket: T,
    ) -> Result<RequestId, (T, RequestError)> {
        let headers = match self.admit(to, message) {
            Ok(headers) => headers,
            Err(invalid) => return Err((ticket, RequestError::Invalid(invalid))),
        };
        let message = Message { headers: headers.as_ref().unwrap_or(message.headers), ..message };
        if self.is_itself(to) {
            return self.request_itself(now, message, timeout, ticket);
        }
        let first_hop = match self.find_first_hop(to, message) {
            Ok(first_hop) => first_hop,
            Err(error) => {
                self.note_absence(now, message, matches!(error, RequestError::NoPeer { .. }));
                return Err((ticket, error));
            }
        };
        let waiting =
            Waiting { caller: Caller::Local(ticket), peer: first_hop.peer.clone(), timeout };
        let sent = self.enqueue_request(now, first_hop.route, first_hop.message(message), waiting);
        sent.map_err(|(caller, error)| match caller {
            Caller::Local(ticket) => (ticket, error),
            Caller::Remote(_) => unreachable!("the caller is local"),
        })
    }

    /// Logs a likely cause if an application message was addressed to a peer that has not joined.
    fn note_absence(&mut self, now: Time, message: Message<'_>, is_absent: bool) {
        if is_absent && !message.system {
            self.note_no_receiver(now);
        }
    }

    fn find_first_hop(&self, to: &str, message: Message<'_>) -> Result<FirstHop, RequestError> {
        if self.stopped {
            return Err(RequestError::Stopped);
        }
        self.check(message).map_err(RequestError::Invalid)?;
        let no_peer = || RequestError::NoPeer { peer: to.to_owned() };
        let first_hop =
            self.first_hop(to, message).map_err(RequestError::Invalid)?.ok_or_else(no_peer)?;
        if message.needs_headers && !self.supports_headers(first_hop.route) {
            return Err(RequestError::NoHeaders { peer: first_hop.peer });
        }
        if self.has_capacity(first_hop.route, first_hop.message(message))
            && self.requests.has_room()
        {
            Ok(first_hop)
        } else {
            Err(RequestError::Full { peer: first_hop.peer })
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
        let headers = self.admit(to, message).map_err(TickError::Invalid)?;
        let message = Message { headers: headers.as_ref().unwrap_or(message.headers), ..message };
        if self.is_itself(to) {
            return self.tick_itself(message);
        }
        self.check(message).map_err(TickError::Invalid)?;
        let Some(first_hop) = self.first_hop(to, message).map_err(TickError::Invalid)? else {
            self.note_absence(now, message, true);
            return Err(TickError::NoPeer { peer: to.to_owned() });
        };
        if message.needs_headers && !self.supports_headers(first_hop.route) {
            return Err(TickError::NoHeaders { peer: first_hop.peer });
        }
        let message = first_hop.message(message);
        if !self.has_capacity(first_hop.route, message) {
            self.counters.ticks_refused_full += 1;
            return Err(TickError::Full { peer: first_hop.peer });
        }
        self.enqueue(now, first_hop.route, Kind::Tick, RequestId::NONE, None, message);
        Ok(())
    }

    /// Answers a request that was delivered.
    pub(crate) fn reply(&mut self, now: Time, to: ReplyTo, format: Format, payload: &[u8]) {
        let max = self.payload_bytes_max(to.system);
        let ReplyTo { route, request, .. } = to;
        if payload.len() > max {
            // The handler has run, so `PayloadTooLarge`, which implies no effect, would be wrong.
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
        let text = truncate(message, ERROR_MESSAGE_BYTES_MAX).as_bytes();
        let message = Message::of_system("", text);
        self.answer(now, route, Kind::Error, request, code.number(), message);
    }

    /// Records that a tick handler failed. The failure is only counted and logged, rate-limited.
    pub(crate) fn tick_failed(&mut self, now: Time, route: Route, error: &HandlerError) {
        self.counters.reject("tick_failed");
        self.refuse_log.note(now, route, error);
    }

    /// Cancels a request and notifies the node that handles it. Builds that do not know the cancel
    /// subject ignore it.
    pub(crate) fn cancel(&mut self, now: Time, request: RequestId) {
        let Some(route) = self.requests.route(request) else { return };
        let Some(waiting) = self.requests.cancel(request) else { return };
        self.request_ended(&waiting);
        if let Caller::Remote(to) = waiting.caller {
            self.forwarded.ended(to);
        }
        let id = request.0.to_le_bytes();
        let message = Message::of_system(CANCEL_SUBJECT, &id);
        if route == loopback::LOOPBACK {
            // If the queue is full, the handler sees the cancellation at the request's deadline
            // instead.
            drop(self.tick_itself(message));
        } else if self.has_capacity(route, message) {
            self.enqueue(now, route, Kind::Tick, RequestId::NONE, None, message);
        }
    }

    /// Dials `address`, and redials whenever the link is lost.
    pub(crate) fn connect(&mut self, now: Time, address: Address) -> Result<(), NotDialed> {
        if !self.discovery.is_ours(&address) {
            self.settings.trust.may_dial(&address)?;
        }
        self.discovery.handle(now, discovery::Input::AddSeed { address });
        self.drain_discovery(now);
        Ok(())
    }

    /// Returns a nonzero random number that is unique in practice.
    pub(crate) fn random_nonzero(&mut self) -> u64 {
        self.rng.u64(1..)
    }

    /// Closes the link to `address`; its peer leaves.
    pub(crate) fn disconnect(&mut self, now: Time, address: &Address) {
        self.discovery.handle(now, discovery::Input::RemoveSeed { address: address.clone() });
        self.drain_discovery(now);
    }

    /// Announces new labels.
    pub(crate) fn set_labels(&mut self, now: Time, labels: Labels) {
        Arc::make_mut(&mut self.settings.identity).set_labels(labels);
        self.peers.revise();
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

    /// Sends a goodbye to every peer and fails all requests in flight. Idempotent.
    pub(crate) fn stop(&mut self, now: Time) {
        if self.stopped {
            return;
        }
        // Fail the requests before the peers leave, so that the error is `Stopped` and not
        // `PeerLost`.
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
            let reason = "the node is stopping".to_owned();
            self.listener.handle(now, listener::Input::Closed { reason });
            self.drain_server(now);
            self.event(Event::TransportClosed(Source::Server));
        }
        self.event(Event::Stopped);
        self.stopped = true;
    }

    // ---- transport events and timers -------------------------------------------------------

    /// Handles one transport event.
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

    /// When [`handle_timeout`](Self::handle_timeout) is next due.
    pub(crate) fn poll_timeout(&mut self) -> Option<Time> {
        if self.stopped {
            return None;
        }
        let dialers = self.dialer_timeouts.first().map(|(due, _)| *due);
        let hang_up = self.hang_ups.front().map(|(due, _)| *due);
        let presence = earliest(earliest(self.listener.poll_timeout(), dialers), hang_up);
        earliest(earliest(presence, self.discovery.poll_timeout()), self.requests.next_deadline())
    }

    /// Takes all effects by swapping in an empty queue, which avoids copying the large values.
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

    /// Records the result of sending a frame from [`poll_send`](Self::poll_send).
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

    /// Whether the shell has work to do immediately, apart from timers.
    pub(crate) fn has_work(&self) -> bool {
        !self.outputs.is_empty() || !self.stray_sends.is_empty() || self.queues.has_ready()
    }

    /// Whether all queued messages were passed to the transport.
    pub(crate) fn is_drained(&self) -> bool {
        self.stray_sends.is_empty() && self.queues.is_drained()
    }

    /// The maximum size of an application or system payload.
    pub(crate) fn payload_bytes_max(&self, system: bool) -> usize {
        if system {
            system_bytes_max(self.settings.payload_bytes_max)
        } else {
            self.settings.payload_bytes_max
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

    pub(crate) fn queue_total(&self) -> usize {
        self.settings.queue.total_bytes_max
    }

    pub(crate) fn in_flight(&self) -> usize {
        self.requests.len()
    }

    /// The number of requests in flight that this node forwarded for others.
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

/// The subject of the tick that cancels a request; its payload is the id, as 8 bytes,
/// little-endian.
pub(crate) const CANCEL_SUBJECT: &str = "_cancel";

/// The subject of a request that wraps an addressed call.
pub(crate) const CALL_SUBJECT: &str = "_call";

/// The subject prefix of a flow-controlled tick, which is sent as a request.
pub(crate) const FLOW_CONTROL_PREFIX: &str = "_tick.";

/// How long a link stays open so that its goodbye can be sent.
const GOODBYE_GRACE: Duration = Duration::from_millis(50);
/// Maximum size of the message in an error reply.
const ERROR_MESSAGE_BYTES_MAX: usize = 1_024;

/// The longest prefix of `text` that has at most `bytes_max` bytes.
fn truncate(text: &str, bytes_max: usize) -> &str {
    let end = (0..=bytes_max.min(text.len())).rev().find(|at| text.is_char_boundary(*at));
    &text[..end.unwrap_or(0)]
}

#[cfg(test)]
mod tests;
