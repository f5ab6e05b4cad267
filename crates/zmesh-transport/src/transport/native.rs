//! Shell: A native ZMTP implementation: wire-compatible with libzmq, but without its I/O thread.
//!
//! libzmq passes each message to its I/O thread and back, which costs two wake-ups per hop. Here
//! the task that polls the transport reads and writes the sockets directly. Each connection acts as
//! a ROUTER or a DEALER, so peers may use libzmq.
//!
//! No existing crate fits: a route needs a send that fails immediately, size limits that apply
//! before allocation, and an event for each lost connection. According to their sources, `zeromq`
//! 0.7 has no message size limit, `rzmq` 0.5 sends through async calls to internal tasks, and
//! `celerity` 0.1 supports neither ROUTER nor DEALER.
//!
//! With keys, this transport uses the same CURVE encryption as libzmq, so either end may be libzmq.
//! Two native ends with the feature `tls` continue in TLS 1.3 after the CURVE handshake.
//! It supports TCP and Unix sockets, and rejects `inproc` addresses.
//!
//! Bytes move only while the transport is polled, so a stalled node sends no heartbeats. Unlike
//! with libzmq, its peers then close the connection after their idle timeout.
//!
//! Uses sockets, timers and the clock.
//!
//! Invariants: everything that may have work is queued or has its waker registered; at most
//! `INBOUND_HANDSHAKES` handshakes are incomplete, and the oldest is evicted to admit a new one.

use std::collections::{BTreeMap, BTreeSet};
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::time::Sleep;
use zmesh_base::limit::{INBOUND_CONNECTIONS, INBOUND_HANDSHAKES};

mod connection;
mod failures;
mod link;
pub(crate) mod lookup;
mod socket;
mod tls;
mod wire;

use connection::{Connection, ConnectionOwner, LossReason};
use failures::Failures;
use link::{NativeLink, permanent_failure};
use socket::{Acceptor, NO_INPROC, PeerStream};
use tls::TlsKeys;
use wire::{Item, LocalEnd};

use super::refusal_log::RefusalLog;
use super::report::Reports;
use super::run_queue::{self, Polled, RunQueue, Step};
use super::zmtp::WireError;
use super::zmtp::curve::{CurveSession, LookupAnswers};
use super::{
    Address, BindError, Counters, DialError, Event, IdleTimeout, Linger, LinkId, Options, Report,
    Route, RoutingId, SendError, Transport,
};
use crate::keys::{AllowList, KeyPair};

/// Interval between timeout checks of all connections.
const TICK: Duration = Duration::from_millis(500);
/// Consecutive accept errors after which the listener pauses until the next tick.
const ACCEPT_ERRORS_MAX: u32 = 8;
/// A connection that lasted this long resets the backoff.
const STABLE: Duration = Duration::from_millis(500);

/// A [`Transport`] that interoperates with libzmq without depending on it. See the [module](self).
///
/// All calls must be made within a tokio runtime that has I/O and time enabled; they panic
/// elsewhere.
pub struct NativeTransport {
    options: Options,
    idle_timeout: IdleTimeout,
    keys: Option<KeyPair>,
    /// Makes a connection's offer of TLS.
    offer: fn() -> Option<TlsKeys>,
    allowed: Arc<AllowList>,
    lookups: Option<Arc<LookupAnswers>>,
    refusals: RefusalLog,
    reports: Reports,
    listener: Option<Listener>,
    links: BTreeMap<LinkId, NativeLink>,
    connections: BTreeMap<u64, Connection>,
    next_connection: u64,
    /// Round-robin queue of the sockets and timers that may have work, without duplicates.
    queue: RunQueue<Key>,
    queued: BTreeSet<Key>,
    /// Consecutive errors of the listening socket.
    accept_errors: u32,
    /// Connections with something to write.
    unflushed: Vec<u64>,
    tick: Option<Pin<Box<Sleep>>>,
    tick_waker: Waker,
    counters: Counters,
}

struct Listener {
    /// `None` once the address has been [released](Transport::address_release).
    acceptor: Arc<Mutex<Option<Acceptor>>>,
    address: Address,
    keys: Option<KeyPair>,
    waker: Waker,
    routes: BTreeMap<RoutingId, u64>,
    half_open: BTreeSet<u64>,
    failures: Failures,
}

/// A source of work.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(super) enum Key {
    /// The listening socket.
    Accept,
    /// An inbound or outbound connection.
    Connection(u64),
    /// A link that is being dialed.
    Dial(LinkId),
    /// The periodic timeout check.
    Tick,
}

impl NativeTransport {
    /// A transport without sockets.
    pub fn new(options: Options) -> Self {
        let queue = RunQueue::new();
        Self {
            options,
            idle_timeout: IdleTimeout::MIN,
            keys: None,
            offer: TlsKeys::generate,
            allowed: Arc::default(),
            lookups: None,
            refusals: RefusalLog::default(),
            reports: Reports::default(),
            listener: None,
            links: BTreeMap::new(),
            connections: BTreeMap::new(),
            next_connection: 0,
            tick_waker: queue.waker(Key::Tick).into(),
            queue,
            queued: BTreeSet::new(),
            accept_errors: 0,
            unflushed: Vec::new(),
            tick: None,
            counters: Counters::default(),
        }
    }

    /// Enables encryption with these keys, if given, for listeners bound afterwards and for links
    /// to addresses with a key.
    #[must_use]
    pub fn with_keys(mut self, keys: impl Into<Option<KeyPair>>) -> Self {
        self.keys = keys.into();
        self
    }

    /// Behaves like a build without the feature `tls`.
    #[cfg(test)]
    pub(super) fn without_tls(self) -> Self {
        Self { offer: || None, ..self }
    }

    fn schedule(&mut self, key: Key) {
        if self.queued.insert(key) {
            self.queue.keys.push_back(key);
        }
    }

    fn accept(&mut self) -> Step {
        let Some(listener) = &self.listener else { return Step::Idle };
        let mut cx = Context::from_waker(&listener.waker);
        let accepted =
            listener.acceptor.lock().as_ref().map_or(Poll::Pending, |it| it.poll_accept(&mut cx));
        match accepted {
            Poll::Pending => return Step::Idle,
            Poll::Ready(Ok(stream)) => {
                self.counters.accepted += 1;
                let has_capacity =
                    listener.routes.len() + listener.half_open.len() < INBOUND_CONNECTIONS;
                let keys = listener.keys.clone();
                let may_try = |from| listener.failures.may_try(now(), from);
                // Rate-limit failed handshakes only when there are keys, because only then does a
                // handshake cost cryptographic work.
                let is_accepted =
                    has_capacity && (keys.is_none() || stream.ip().is_none_or(may_try));
                match is_accepted.then(|| keys.map(CurveSession::server).transpose()) {
                    Some(Ok(curve)) => {
                        let curve = curve.map(|curve| curve.answering(self.lookups.clone()));
                        self.open(stream, ConnectionOwner::Listener, LocalEnd::Listener, curve)
                    }
                    Some(Err(_)) | None => self.counters.handshakes_failed += 1,
                }
            }
            // Most errors affect only one connection, so the next accept may succeed.
            Poll::Ready(Err(error)) if self.accept_errors < ACCEPT_ERRORS_MAX => {
                self.accept_errors += 1;
                tracing::debug!(%error, "a connection closed before it was accepted");
                return Step::Again;
            }
            // Descriptor exhaustion persists, so retry on the next tick instead of spinning.
            Poll::Ready(Err(error)) => {
                self.accept_errors = 0;
                tracing::warn!(%error, "cannot accept a connection");
                self.start_ticking();
                return Step::Idle;
            }
        }
        self.accept_errors = 0;
        Step::Again
    }

    fn open(
        &mut self,
        stream: PeerStream,
        owner: ConnectionOwner,
        role: LocalEnd,
        curve: Option<CurveSession>,
    ) {
        let id = self.next_connection;
        self.next_connection += 1;
        let waker = self.queue.waker(Key::Connection(id)).into();
        let encryption = curve.map(|curve| (curve, (self.offer)()));
        let connection =
            Connection::new(stream, owner, role, encryption, &self.options, waker, now());
        self.connections.insert(id, connection);
        self.mark_unflushed(id);
        self.schedule(Key::Connection(id));
        self.start_ticking();
        match (owner, &mut self.listener) {
            (ConnectionOwner::Listener, Some(listener)) => {
                listener.half_open.insert(id);
                if listener.half_open.len() > INBOUND_HANDSHAKES
                    && let Some(oldest) = listener.half_open.first().copied()
                {
                    // The peer is unauthenticated, so there is nothing to report.
                    let _ = self.lose(oldest, &LossReason::Silence);
                }
            }
            (ConnectionOwner::Listener, None) => {}
            (ConnectionOwner::Link(link), _) => {
                if let Some(link) = self.links.get_mut(&link) {
                    link.connection = Some(id);
                }
            }
        }
    }

    fn dialed(&mut self, id: LinkId) -> Step {
        let Some(link) = self.links.get_mut(&id) else { return Step::Idle };
        let dialed = link.poll();
        if let Some(reason) = link.failure.take() {
            self.reports.push(Report::DialFailed { link: id, reason });
        }
        let Some((stream, name)) = dialed else { return Step::Idle };
        match link.curve() {
            Ok(curve) => {
                self.open(stream, ConnectionOwner::Link(id), LocalEnd::Dialer(name), curve)
            }
            // A secure connection is impossible without randomness.
            Err(_) => link.lost(false),
        }
        Step::Again
    }

    fn receive(&mut self, id: u64) -> Step {
        let Some(connection) = self.connections.get_mut(&id) else { return Step::Idle };
        let owner = connection.owner;
        if connection.is_writable_again(&self.options)
            && let Some(route) = route(connection)
        {
            connection.full = false;
            return Step::Event(Event::Writable { route });
        }
        match connection.receive(now()) {
            Err(loss) => self.lose(id, &loss),
            Ok(None) => {
                // One waker serves both directions, so this wake-up may mean that the socket is
                // writable.
                self.mark_unflushed(id);
                Step::Idle
            }
            Ok(Some(Item::Message(message))) => {
                let Some(route) = route(connection) else { return Step::Again };
                self.counters.received += 1;
                let sender = connection.key;
                Step::Event(Event::Message { route, sender, message })
            }
            Ok(Some(Item::Malformed)) => {
                self.counters.dropped_malformed += 1;
                Step::Again
            }
            Ok(Some(Item::Ping(ttl, context))) => {
                connection.pong(ttl, &context);
                self.mark_unflushed(id);
                Step::Again
            }
            Ok(Some(Item::Other)) => Step::Again,
            Ok(Some(Item::Handshake(step))) => {
                connection.put_handshake(&step);
                self.mark_unflushed(id);
                Step::Again
            }
            Ok(Some(Item::Proved(key, name))) => {
                let allowed = self.allowed.admits(&key);
                if !allowed {
                    self.refusals.of_key(&connection.socket_addr(), key, &self.allowed);
                }
                match connection.authorize(key, allowed) {
                    Ok(()) => {
                        self.mark_unflushed(id);
                        self.establish(id, owner, Some(name))
                    }
                    Err(loss) => self.lose(id, &loss),
                }
            }
            Ok(Some(Item::Established(peer))) => {
                connection.answer();
                self.mark_unflushed(id);
                self.establish(id, owner, peer)
            }
        }
    }

    fn establish(&mut self, id: u64, owner: ConnectionOwner, peer: Option<RoutingId>) -> Step {
        let Some(connection) = self.connections.get_mut(&id) else { return Step::Idle };
        if let (ConnectionOwner::Listener, Some(listener), Some(peer)) =
            (owner, &mut self.listener, peer)
        {
            if listener.routes.contains_key(&peer) {
                return self.lose(id, &LossReason::Taken);
            }
            listener.routes.insert(peer, id);
            listener.half_open.remove(&id);
            connection.peer = Some(peer);
        }
        connection.establish(now());
        let encryption = connection.encryption();
        tracing::debug!(address = connection.socket_addr(), encryption, "connection established");
        match owner {
            ConnectionOwner::Link(link) => Step::Event(Event::Ready { link }),
            ConnectionOwner::Listener => Step::Again,
        }
    }

    /// Removes a lost connection.
    fn lose(&mut self, id: u64, loss: &LossReason) -> Step {
        let Some(mut connection) = self.connections.remove(&id) else { return Step::Idle };
        connection.send_error(loss);
        tracing::debug!(owner = ?connection.owner, %loss, "connection lost");
        let established = connection.established;
        match (connection.owner, &mut self.listener) {
            (ConnectionOwner::Listener, Some(listener)) if connection.is_lookup() => {
                listener.half_open.remove(&id);
                connection
                    .ip
                    .into_iter()
                    .for_each(|from| listener.failures.note_lookup(now(), from));
            }
            (ConnectionOwner::Listener, Some(listener)) => {
                listener.half_open.remove(&id);
                if let Some(peer) = connection.peer {
                    listener.routes.remove(&peer);
                    self.reports.push(Report::Disconnected { peer });
                }
                self.counters.handshakes_failed += u64::from(!established);
                if !established && let Some(from) = connection.ip {
                    listener.failures.note(now(), from);
                }
                connection.log_refusal(loss, &mut self.refusals);
                // The retry fails, so a waiting sender does not depend on the report.
                if let Some(route) = route(&connection).filter(|_| connection.full) {
                    return Step::Event(Event::Writable { route });
                }
            }
            (ConnectionOwner::Listener, None) => {}
            (ConnectionOwner::Link(link), _) => return self.lose_link(link, &connection, loss),
        }
        Step::Again
    }

    /// Redials after a link lost its connection, unless the failure is permanent.
    fn lose_link(&mut self, link: LinkId, connection: &Connection, loss: &LossReason) -> Step {
        self.schedule(Key::Dial(link));
        let Some(known) = self.links.get_mut(&link) else { return Step::Again };
        if connection.established {
            known.lost(now().duration_since(connection.since) >= STABLE);
            return Step::Event(Event::NotReady { link });
        }
        // A listener that rejects our key has already proved its own key, so it is the intended
        // node and other addresses need not be tried.
        let is_known =
            connection.is_encrypted() && matches!(loss, LossReason::Wire(WireError::Refused));
        if known.has_untried_address() && !is_known {
            known.try_another();
            self.reports.push(Report::DialFailed { link, reason: loss.to_string() });
            return Step::Again;
        }
        let handshake_closes = known.handshake_closed(connection.has_received());
        if let Some(reason) = permanent_failure(loss, connection.is_encrypted(), handshake_closes) {
            self.links.remove(&link);
            return Step::Event(Event::Closed { link, reason: reason.to_owned() });
        }
        // After a timeout, reset the backoff: we have already waited, and the peer may resume at
        // any moment.
        known.lost(matches!(loss, LossReason::Silence));
        self.reports.push(Report::DialFailed { link, reason: loss.to_string() });
        Step::Again
    }

    fn start_ticking(&mut self) {
        if self.tick.is_none() {
            self.tick = Some(Box::pin(tokio::time::sleep(TICK)));
            self.schedule(Key::Tick);
        }
    }

    fn check_timeouts(&mut self) -> Step {
        let Some(tick) = &mut self.tick else { return Step::Idle };
        if tick.as_mut().poll(&mut Context::from_waker(&self.tick_waker)).is_pending() {
            return Step::Idle;
        }
        self.tick = None;
        let now = now();
        let mut lost = Vec::new();
        let mut due = Vec::new();
        for (id, connection) in &mut self.connections {
            if connection.is_arriving()
                && let Some(route) = route(connection)
            {
                self.reports.push(Report::Arriving { route });
            }
            match connection.tick(now, self.idle_timeout) {
                Ok(false) => {}
                Ok(true) => due.push(*id),
                Err(_) => lost.push(*id),
            }
        }
        for id in due.into_iter().chain(lost.iter().copied()) {
            self.mark_unflushed(id);
            self.schedule(Key::Connection(id));
        }
        self.schedule(Key::Accept);
        if !self.connections.is_empty() {
            self.start_ticking();
        }
        for id in lost {
            // The connection reports its closure the next time it is serviced.
            if let Some(connection) = self.connections.get_mut(&id) {
                connection.end();
            }
        }
        Step::Again
    }

    fn mark_unflushed(&mut self, id: u64) {
        if let Some(connection) = self.connections.get_mut(&id)
            && !std::mem::replace(&mut connection.unflushed, true)
        {
            self.unflushed.push(id);
        }
    }

    /// Writes the messages queued since the last flush, batched per connection.
    fn flush(&mut self) {
        while let Some(id) = self.unflushed.pop() {
            let Some(connection) = self.connections.get_mut(&id) else { continue };
            connection.unflushed = false;
            connection.flush();
            if connection.needs_turn(&self.options) {
                self.schedule(Key::Connection(id));
            }
        }
    }

    fn connection_of(&mut self, route: Route) -> Option<u64> {
        match route {
            Route::Downstream(peer) => self.listener.as_ref()?.routes.get(&peer).copied(),
            Route::Upstream(link) => self.links.get(&link)?.connection,
        }
    }
}

fn route(connection: &Connection) -> Option<Route> {
    match connection.owner {
        ConnectionOwner::Link(link) => Some(Route::Upstream(link)),
        ConnectionOwner::Listener => connection.peer.map(Route::Downstream),
    }
}

impl Polled for NativeTransport {
    type Key = Key;

    fn run_queue(&mut self) -> &mut RunQueue<Key> {
        &mut self.queue
    }

    fn wake(&mut self, key: Key) {
        self.schedule(key);
    }

    fn prepare(&mut self) {
        self.flush();
    }

    fn step(&mut self, key: Key) -> Step {
        match key {
            Key::Accept => self.accept(),
            Key::Connection(id) => self.receive(id),
            Key::Dial(link) => self.dialed(link),
            Key::Tick => self.check_timeouts(),
        }
    }

    fn dequeued(&mut self, key: Key) {
        self.queued.remove(&key);
    }
}

impl Transport for NativeTransport {
    fn bind(&mut self, address: &Address) -> Result<Address, BindError> {
        if let Some(listener) = &self.listener {
            return Err(BindError::AlreadyBound(listener.address.clone()));
        }
        let refused = |reason| BindError::Refused { address: address.clone(), reason };
        if self.keys.is_some() && !matches!(address, Address::Tcp { .. }) {
            return Err(refused("keys are supported only over tcp".to_owned()));
        }
        let (acceptor, bound) = Acceptor::bind(address).map_err(refused)?;
        let bound = bound.with_key(self.keys.as_ref().map(KeyPair::public));
        self.listener = Some(Listener {
            acceptor: Arc::new(Mutex::new(Some(acceptor))),
            address: bound.clone(),
            keys: self.keys.clone(),
            waker: self.queue.waker(Key::Accept).into(),
            routes: BTreeMap::new(),
            half_open: BTreeSet::new(),
            failures: Failures::default(),
        });
        self.schedule(Key::Accept);
        Ok(bound)
    }

    fn unbind(&mut self) {
        self.listener = None;
        self.connections.retain(|_, connection| connection.owner != ConnectionOwner::Listener);
    }

    fn address_release(&self) -> Option<Box<dyn Fn() + Send + Sync>> {
        let acceptor = Arc::downgrade(&self.listener.as_ref()?.acceptor);
        Some(Box::new(move || drop(acceptor.upgrade().and_then(|it| it.lock().take()))))
    }

    fn dial(
        &mut self,
        link: LinkId,
        address: &Address,
        routing_id: RoutingId,
    ) -> Result<(), DialError> {
        let refused = |reason: &str| {
            Err(DialError::Refused { address: address.clone(), reason: reason.to_owned() })
        };
        if matches!(address, Address::Inproc { .. }) {
            return refused(NO_INPROC);
        }
        if !address.is_dialable() {
            return refused("a wildcard is for binding only");
        }
        if self.links.contains_key(&link) {
            return refused("the link already exists");
        }
        let keys = match (address.key(), &self.keys) {
            (None, _) => None,
            (Some(theirs), Some(ours)) => Some((ours.clone(), theirs)),
            (Some(_), None) => return refused("the address has a key, but this node has none"),
        };
        let waker = self.queue.waker(Key::Dial(link)).into();
        self.links.insert(link, NativeLink::new(address, keys, routing_id, waker));
        self.schedule(Key::Dial(link));
        Ok(())
    }

    fn dial_eagerly(
        &mut self,
        link: LinkId,
        address: &Address,
        routing_id: RoutingId,
    ) -> Result<(), DialError> {
        self.dial(link, address, routing_id)?;
        if let Some(link) = self.links.get_mut(&link) {
            link.reconnect_max_ms = super::EAGER_RECONNECT_MAX_MS.into();
        }
        Ok(())
    }

    fn hang_up(&mut self, link: LinkId) {
        let connection = self.links.remove(&link).and_then(|link| link.connection);
        connection.and_then(|id| self.connections.remove(&id));
    }

    fn send(&mut self, route: Route, message: &Bytes) -> Result<(), SendError> {
        self.send_pieces(route, message, &Bytes::new())
    }

    fn send_pieces(&mut self, route: Route, head: &Bytes, tail: &Bytes) -> Result<(), SendError> {
        let bytes = head.len() + tail.len();
        let max = self.options.message_bytes_max;
        if bytes > max {
            return Err(SendError::TooLarge { bytes, max });
        }
        let id = self.connection_of(route).ok_or(SendError::NotConnected)?;
        let connection = self.connections.get_mut(&id).ok_or(SendError::NotConnected)?;
        connection.send(head, tail, &self.options)?;
        self.counters.sent += 1;
        self.mark_unflushed(id);
        Ok(())
    }

    fn poll_event(&mut self, cx: &mut Context<'_>) -> Poll<Event> {
        run_queue::poll(self, cx)
    }

    fn next_report(&mut self) -> Option<Report> {
        self.reports.next()
    }

    fn allow(&mut self, allowed: Arc<AllowList>) {
        self.allowed = allowed;
    }

    fn answer_lookups(&mut self, name: &crate::id::NodeId, cluster_keys: Vec<KeyPair>) {
        self.lookups = Some(Arc::new(LookupAnswers { name: name.clone(), cluster_keys }));
    }

    fn replace_keys(&mut self, keys: KeyPair) {
        if let Some(listener) = &mut self.listener {
            listener.keys = Some(keys.clone());
        }
        self.keys = Some(keys);
    }

    fn tolerate_silence(&mut self, timeout: Duration) {
        self.idle_timeout = IdleTimeout::at_least(timeout);
    }

    fn counters(&self) -> Counters {
        self.counters
    }

    fn has_sockets(&self) -> bool {
        true
    }

    fn linger(&mut self, is_complete: bool) -> Linger {
        if is_complete {
            self.listener = None;
        }
        let mut is_busy = false;
        self.connections.retain(|_, connection| {
            let state = connection.linger(is_complete);
            is_busy |= state == Linger::Busy;
            state != Linger::Done
        });
        match (self.connections.is_empty(), is_busy) {
            (true, _) => Linger::Done,
            (false, true) => Linger::Busy,
            (false, false) => Linger::Quiet,
        }
    }

    fn close(&mut self, _limit: Duration) -> bool {
        self.listener = None;
        self.connections.clear();
        true
    }
}

/// The real clock, for timeouts that tests do not need to control.
#[expect(clippy::disallowed_methods, reason = "a shell: real peers, real time")]
fn now() -> Instant {
    Instant::now()
}

#[cfg(test)]
mod tests;
