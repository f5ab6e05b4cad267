//! Shell: One dialed link: a DEALER and its monitor, recreated for every connection.
//!
//! ```text
//! Waiting --connect--> Connecting --handshake, writable--> Ready --lost--> Draining --empty-+
//!    ^                     |                                                                |
//!    +------ failed -------+-------------------------- NotReady ----------------------------+
//! ```
//!
//! libzmq retries until the first connection is established. When that connection is lost, its
//! sockets are closed: all queued messages are discarded, and the next connection gets a routing id
//! that the listener has never seen.
//!
//! Host names are resolved here, because libzmq would resolve them on the shared I/O thread, where
//! a dead resolver blocks all sockets for many seconds.
//!
//! Invariant: messages are received only between the `Ready` and the `NotReady` event.

use std::collections::VecDeque;
use std::future::Future;
use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

use bytes::Bytes;
use tokio::task::JoinHandle;
use tokio::time::Sleep;
use zmesh_base::backoff::ExponentialBackoff;

use super::contexts::{ContextLease, Contexts, MonitorEvent, monitor_event, stop_monitor};
use super::inproc;
use super::options::{
    Mechanism, RECONNECT_MAX_MS, RECONNECT_MS, SocketPurpose, ZmqSettings, configure,
};
use super::probe::responds;
use super::readiness::{Key, WatchedSocket, retry_on_intr};
use super::receive::{ReceiveResult, SocketReader};
use super::{Step, now};
use crate::keys::{KeyPair, PublicKey};
use crate::transport::cause::{KEY_NOT_ALLOWED, OTHER_KEY};
use crate::transport::wakers::KeyWaker;
use crate::transport::{
    Address, Event, HANDSHAKE_CLOSES_MAX, LinkId, Route, RoutingId, SendError, resolving,
};

/// How long the result of a monitor check stays valid. libzmq waits at least [`RECONNECT_MS`]
/// before reconnecting. So within half that time of a check, a message cannot be sent on a new
/// connection that the caller does not know about.
const MONITOR_FRESH: Duration = Duration::from_millis(RECONNECT_MS as u64 / 2);
/// A connection that lasted this long resets the backoff.
const STABLE: Duration = Duration::from_secs(5);
/// While messages keep arriving, writability is checked once per this many messages.
const WRITABLE_CHECK_MESSAGES: u32 = 64;

/// A dialed link.
pub(super) struct ZmqLink {
    id: LinkId,
    routing_id: RoutingId,
    connections: u16,
    waker: Waker,
    target: LinkTarget,
    /// The local key pair and the listener's expected public key.
    keys: Option<(KeyPair, PublicKey)>,
    phase: Phase,
    connection: Option<Connection>,
    /// The backoff timer for the next attempt.
    timer: Option<Pin<Box<Sleep>>>,
    failures: u32,
    pub(super) reconnect_max_ms: i32,
    /// Consecutive connections that were closed during the handshake.
    handshake_closes: u32,
    /// Why the last connection attempt failed, until the transport collects it.
    pub(super) failure: Option<String>,
    /// The endpoint of the last connection.
    endpoint: String,
    /// The running probe, which checks whether the server at the endpoint sends any data.
    probe: Option<JoinHandle<bool>>,
    jitter: fastrand::Rng,
    /// Whether the caller has received `SendError::Full`.
    full: bool,
    received_since_check: u32,
    /// Whether the link is in the transport's queue.
    pub(super) scheduled: bool,
    /// Whether the waker must be registered again.
    pub(super) woken: bool,
}

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum Phase {
    /// No sockets yet: waiting for the timer, the resolver or an inproc name.
    Waiting,
    /// The sockets exist but are not connected.
    Connecting {
        handshaken: bool,
    },
    Ready,
    /// The connection is lost, but received messages may still be queued.
    Draining,
}

enum LinkTarget {
    /// An endpoint that needs no resolving.
    Fixed(String),
    Inproc(inproc::BindWatch),
    Named {
        host: String,
        port: u16,
        candidates: VecDeque<SocketAddr>,
        resolving: Option<JoinHandle<std::io::Result<Vec<SocketAddr>>>>,
    },
}

struct Connection {
    dealer: WatchedSocket,
    monitor: Option<WatchedSocket>,
    monitor_seen: Instant,
    ready_since: Option<Instant>,
    _lease: Option<ContextLease>,
}

impl ZmqLink {
    /// Creates a link without connecting it.
    pub(super) fn new(
        id: LinkId,
        address: &Address,
        keys: Option<(KeyPair, PublicKey)>,
        routing_id: RoutingId,
        waker: Arc<KeyWaker<Key>>,
    ) -> Self {
        let target = match address {
            Address::Inproc { name } => LinkTarget::Inproc(inproc::BindWatch::new(name, &waker)),
            Address::Ipc { .. } => LinkTarget::Fixed(address.to_string()),
            Address::Tcp { host, .. } if host.parse::<IpAddr>().is_ok() => {
                LinkTarget::Fixed(address.clone().with_key(None).to_string())
            }
            Address::Tcp { host, port, .. } => LinkTarget::Named {
                host: host.clone(),
                port: *port,
                candidates: VecDeque::new(),
                resolving: None,
            },
        };
        let seed = routing_id
            .0
            .iter()
            .fold(0, |seed: u64, byte| seed.wrapping_mul(0x100_0000_01b3) ^ u64::from(*byte));
        Self {
            id,
            routing_id,
            connections: 0,
            waker: Waker::from(waker),
            target,
            keys,
            phase: Phase::Waiting,
            connection: None,
            timer: None,
            failures: 0,
            reconnect_max_ms: RECONNECT_MAX_MS,
            handshake_closes: 0,
            failure: None,
            endpoint: String::new(),
            probe: None,
            jitter: fastrand::Rng::with_seed(seed),
            full: false,
            received_since_check: 0,
            scheduled: false,
            woken: true,
        }
    }

    /// Starts connecting if no lookup is needed, so that descriptor exhaustion is reported
    /// immediately.
    pub(super) fn start(
        &mut self,
        contexts: &mut Contexts,
        options: &ZmqSettings,
    ) -> Result<(), String> {
        match &self.target {
            LinkTarget::Fixed(endpoint) => self.connect(Some(endpoint.clone()), contexts, options),
            LinkTarget::Inproc(_) | LinkTarget::Named { .. } => Ok(()),
        }
    }

    /// Performs one step of pending work.
    pub(super) fn service(
        &mut self,
        contexts: &mut Contexts,
        options: &ZmqSettings,
        receiver: &mut SocketReader,
    ) -> Step {
        if std::mem::take(&mut self.woken) {
            self.arm();
        }
        match self.phase {
            Phase::Waiting => self.service_waiting(contexts, options),
            Phase::Connecting { handshaken } => self.service_connecting(handshaken, receiver),
            Phase::Ready => self.service_ready(receiver),
            Phase::Draining => self.service_draining(receiver),
        }
    }

    /// Passes one message to libzmq.
    pub(super) fn send(
        &mut self,
        message: &Bytes,
        receiver: &mut SocketReader,
    ) -> Result<(), SendError> {
        let now = now();
        if self.is_stale(now) {
            self.check_for_loss(receiver);
        }
        let (Phase::Ready, Some(connection)) = (self.phase, &mut self.connection) else {
            return Err(SendError::NotConnected);
        };
        let dealer = &mut connection.dealer;
        let sent = retry_on_intr(|| dealer.socket().send(&message[..], ::zmq::DONTWAIT));
        // The call may have consumed the edge of an incoming message.
        dealer.dirty = true;
        if sent.is_ok() {
            return Ok(());
        }
        self.check_for_loss(receiver);
        if self.phase != Phase::Ready {
            return Err(SendError::NotConnected);
        }
        self.full = true;
        Err(SendError::Full)
    }

    /// The socket, if it is connected.
    pub(super) fn dealer(&mut self) -> Option<&mut WatchedSocket> {
        let connection = self.connection.as_mut().filter(|_| self.phase == Phase::Ready)?;
        Some(&mut connection.dealer)
    }

    fn arm(&mut self) {
        if let Some(connection) = &mut self.connection {
            connection.dealer.arm(&self.waker);
            if let Some(monitor) = &mut connection.monitor {
                monitor.arm(&self.waker);
            }
        }
    }

    /// Whether a lost connection may have gone unnoticed.
    fn is_stale(&self, now: Instant) -> bool {
        match (&self.target, &self.connection) {
            (_, None) => false,
            (LinkTarget::Inproc(watch), Some(_)) => !watch.is_connected(),
            (LinkTarget::Fixed(_) | LinkTarget::Named { .. }, Some(connection)) => {
                now.duration_since(connection.monitor_seen) > MONITOR_FRESH
            }
        }
    }

    /// Reads the monitor, and starts draining if the connection is lost.
    fn check_for_loss(&mut self, receiver: &mut SocketReader) {
        let Some(connection) = &mut self.connection else { return };
        let mut lost = matches!(&self.target, LinkTarget::Inproc(watch) if !watch.is_connected());
        if let Some(monitor) = &mut connection.monitor {
            monitor.dirty = true;
            connection.monitor_seen = now();
            while let Some(event) = monitor_event(monitor, &mut receiver.frame) {
                lost |= matches!(event, MonitorEvent::Disconnected(_));
            }
        }
        if lost && self.phase == Phase::Ready {
            self.phase = Phase::Draining;
            connection.dealer.dirty = true;
        }
    }

    fn service_waiting(&mut self, contexts: &mut Contexts, options: &ZmqSettings) -> Step {
        let mut cx = Context::from_waker(&self.waker);
        if let Some(probe) = &mut self.probe {
            let Poll::Ready(responds) = Pin::new(probe).poll(&mut cx) else { return Step::Idle };
            self.probe = None;
            if responds.is_ok_and(|responds| responds) {
                return self.wrong_peer();
            }
            self.handshake_closes = 0;
        }
        if let Some(timer) = &mut self.timer {
            if timer.as_mut().poll(&mut cx).is_pending() {
                return Step::Idle;
            }
            self.timer = None;
        }
        let endpoint = match &mut self.target {
            LinkTarget::Fixed(endpoint) => Some(endpoint.clone()),
            LinkTarget::Inproc(watch) => {
                if watch.is_bound() {
                    None
                } else {
                    return Step::Idle;
                }
            }
            LinkTarget::Named { host, port, candidates, resolving } => {
                match next_candidate(host, *port, candidates, resolving, &mut cx) {
                    Poll::Pending => return Step::Idle,
                    Poll::Ready(Ok(address)) => Some(format!("tcp://{address}")),
                    Poll::Ready(Err(reason)) => {
                        self.failure = Some(reason);
                        return self.fail();
                    }
                }
            }
        };
        match self.connect(endpoint, contexts, options) {
            Ok(()) => Step::Again,
            Err(reason) => {
                tracing::warn!(link = self.id.0, reason, "cannot connect; retrying");
                self.fail()
            }
        }
    }

    /// Creates the sockets and connects them to `endpoint`, or to the inproc name if that is
    /// `None`.
    fn connect(
        &mut self,
        endpoint: Option<String>,
        contexts: &mut Contexts,
        options: &ZmqSettings,
    ) -> Result<(), String> {
        let routing_id = match self.connections {
            0 => self.routing_id,
            number => self.routing_id.for_connection(number),
        };
        let (context, lease) = match &self.target {
            LinkTarget::Inproc(_) => (inproc::context().clone(), None),
            LinkTarget::Fixed(_) | LinkTarget::Named { .. } => {
                let (context, lease) = contexts.lease();
                (context, Some(lease))
            }
        };
        let text = |error: ::zmq::Error| error.to_string();
        let watch = |socket| WatchedSocket::new(socket).map_err(|error| error.to_string());
        let dealer = context.socket(::zmq::DEALER).map_err(text)?;
        let mechanism = match &self.keys {
            Some((pair, server)) => Mechanism::CurveDialer(pair, *server),
            None => Mechanism::Null,
        };
        configure(&dealer, SocketPurpose::Dialer(routing_id), mechanism, options).map_err(text)?;
        dealer.set_reconnect_ivl_max(self.reconnect_max_ms).map_err(text)?;
        let monitor = match &self.target {
            LinkTarget::Inproc(_) => None,
            LinkTarget::Fixed(_) | LinkTarget::Named { .. } => {
                Some(watch(contexts.monitor(&context, &dealer).map_err(text)?)?)
            }
        };
        // Build the `Connection` before connecting, so that its `Drop` runs on any later error.
        let connection = Connection {
            dealer: watch(dealer)?,
            monitor,
            monitor_seen: now(),
            ready_since: None,
            _lease: lease,
        };
        let dealer = connection.dealer.socket();
        let connected = match &mut self.target {
            LinkTarget::Inproc(watch) => watch.connect(dealer).map_err(text)?,
            LinkTarget::Fixed(_) | LinkTarget::Named { .. } => {
                self.endpoint = endpoint.unwrap_or_default();
                dealer.connect(&self.endpoint).map_err(text)?;
                true
            }
        };
        if !connected {
            return Ok(());
        }
        self.connections = self.connections.wrapping_add(1);
        // An inproc connection has no monitor events: it is ready immediately.
        self.phase = Phase::Connecting { handshaken: connection.monitor.is_none() };
        self.connection = Some(connection);
        self.full = false;
        self.arm();
        Ok(())
    }

    fn service_connecting(&mut self, handshaken: bool, receiver: &mut SocketReader) -> Step {
        let Some(connection) = &mut self.connection else { return self.fail() };
        // The event may arrive before the I/O thread has attached the connection to the socket.
        if handshaken && connection.dealer.is_writable() {
            connection.ready_since = Some(now());
            connection.dealer.dirty = true;
            self.phase = Phase::Ready;
            self.handshake_closes = 0;
            return Step::Event(Event::Ready { link: self.id });
        }
        let Some(monitor) = &mut connection.monitor else { return self.fail() };
        match monitor_event(monitor, &mut receiver.frame) {
            None => Step::Idle,
            Some(MonitorEvent::AuthenticationFailed) => self.closed(KEY_NOT_ALLOWED),
            // The host name may have another address that leads to the right node.
            Some(MonitorEvent::ProtocolFailed) if self.has_untried_address() => self.fail(),
            Some(MonitorEvent::ProtocolFailed) => self.wrong_peer(),
            Some(MonitorEvent::ConnectRetried) => {
                self.failure =
                    Some("nothing is listening, or the host does not respond".to_owned());
                match self.target {
                    // The name may have another address, or may resolve differently now.
                    LinkTarget::Named { .. } => self.fail(),
                    LinkTarget::Fixed(_) | LinkTarget::Inproc(_) => Step::Again,
                }
            }
            Some(MonitorEvent::Disconnected(_)) => self.handshake_closed(),
            Some(MonitorEvent::HandshakeSucceeded) => {
                self.phase = Phase::Connecting { handshaken: true };
                Step::Again
            }
            Some(
                MonitorEvent::Accepted(_) | MonitorEvent::HandshakeFailed | MonitorEvent::Other,
            ) => Step::Again,
        }
    }

    fn service_ready(&mut self, receiver: &mut SocketReader) -> Step {
        let monitor_dirty = |connection: &Connection| {
            connection.monitor.as_ref().is_some_and(|monitor| monitor.dirty)
        };
        let lost_name = matches!(&self.target, LinkTarget::Inproc(watch) if !watch.is_connected());
        if lost_name || self.connection.as_ref().is_some_and(monitor_dirty) {
            self.check_for_loss(receiver);
            if self.phase != Phase::Ready {
                return Step::Again;
            }
        }
        let Some(connection) = &mut self.connection else { return self.fail() };
        self.received_since_check += 1;
        if self.full && self.received_since_check > WRITABLE_CHECK_MESSAGES {
            self.received_since_check = 0;
            if connection.dealer.is_writable() {
                return self.writable();
            }
        }
        match receiver.dealer_message(&mut connection.dealer) {
            ReceiveResult::Dropped => Step::Again,
            ReceiveResult::Message(message) => self.message(message),
            // Check writability last: the receive call may have consumed the edge that signals it.
            ReceiveResult::Nothing if self.full && connection.dealer.is_writable() => {
                self.writable()
            }
            ReceiveResult::Nothing if connection.dealer.dirty => Step::Again,
            ReceiveResult::Nothing => Step::Idle,
        }
    }

    fn service_draining(&mut self, receiver: &mut SocketReader) -> Step {
        let received = match &mut self.connection {
            Some(connection) => receiver.dealer_message(&mut connection.dealer),
            None => ReceiveResult::Nothing,
        };
        match received {
            ReceiveResult::Dropped => Step::Again,
            ReceiveResult::Message(message) => self.message(message),
            ReceiveResult::Nothing => {
                if let LinkTarget::Named { candidates, .. } = &mut self.target {
                    // The name may resolve to another host by now.
                    candidates.clear();
                }
                self.fail();
                Step::Event(Event::NotReady { link: self.id })
            }
        }
    }

    /// Handles a connection that the listener closed during the handshake. A listener does this if
    /// it cannot decrypt our first message because it does not own the key in the address, or if it
    /// requires a key and we sent none. A single close is not conclusive, because the listener may
    /// have crashed.
    fn handshake_closed(&mut self) -> Step {
        self.failure = Some("the peer closed the connection during the handshake".to_owned());
        if !self.has_untried_address() {
            self.handshake_closes = self.handshake_closes.saturating_add(1);
        }
        if self.handshake_closes >= HANDSHAKE_CLOSES_MAX
            && let Ok(address) = self.endpoint.parse()
        {
            self.probe = Some(tokio::spawn(responds(address)));
        }
        self.fail()
    }

    fn wrong_peer(&self) -> Step {
        self.closed(match self.keys {
            Some(_) => OTHER_KEY,
            None => "the peer uses another protocol, or requires a key: HOST:PORT#KEY",
        })
    }

    fn closed(&self, reason: &str) -> Step {
        Step::Closed(Event::Closed { link: self.id, reason: reason.to_owned() })
    }

    fn message(&self, message: Bytes) -> Step {
        Step::Event(Event::Message { route: Route::Upstream(self.id), sender: None, message })
    }

    fn writable(&mut self) -> Step {
        self.full = false;
        Step::Event(Event::Writable { route: Route::Upstream(self.id) })
    }

    /// Closes the sockets, and backs off before the next attempt unless an untried address remains.
    fn fail(&mut self) -> Step {
        let ready_since = self.connection.take().and_then(|connection| connection.ready_since);
        if ready_since.is_some_and(|since| now().duration_since(since) > STABLE) {
            self.failures = 0;
        }
        self.phase = Phase::Waiting;
        self.full = false;
        if !self.has_untried_address() {
            self.timer = Some(Box::pin(tokio::time::sleep(self.backoff())));
        }
        Step::Again
    }

    /// Whether the host name resolved to an address that has not been tried yet.
    fn has_untried_address(&self) -> bool {
        matches!(&self.target, LinkTarget::Named { candidates, .. } if !candidates.is_empty())
    }

    /// Counts a failure, and returns the delay before the next attempt.
    fn backoff(&mut self) -> Duration {
        let longest = self.reconnect_max_ms.unsigned_abs().into();
        let backoff = ExponentialBackoff::from_millis(RECONNECT_MS as u64, longest);
        let wait = backoff.delay(self.failures, self.jitter.f64());
        self.failures = self.failures.saturating_add(1);
        wait
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        if self.monitor.is_some() {
            stop_monitor(self.dealer.socket());
        }
    }
}

impl Drop for ZmqLink {
    fn drop(&mut self) {
        if let LinkTarget::Named { resolving: Some(task), .. } = &self.target {
            task.abort();
        }
        if let Some(probe) = &self.probe {
            probe.abort();
        }
    }
}

/// The next address of `host`, resolving the name again when none is left.
fn next_candidate(
    host: &str,
    port: u16,
    candidates: &mut VecDeque<SocketAddr>,
    resolving: &mut Option<JoinHandle<std::io::Result<Vec<SocketAddr>>>>,
    cx: &mut Context<'_>,
) -> Poll<Result<SocketAddr, String>> {
    if let Some(address) = candidates.pop_front() {
        return Poll::Ready(Ok(address));
    }
    let task = resolving.get_or_insert_with(|| {
        let host = host.to_owned();
        tokio::spawn(async move { resolving::resolve(&host, port).await })
    });
    let Poll::Ready(resolved) = Pin::new(task).poll(cx) else { return Poll::Pending };
    *resolving = None;
    match resolved {
        Ok(Ok(addresses)) => candidates.extend(addresses),
        Ok(Err(error)) => return Poll::Ready(Err(error.to_string())),
        Err(error) => return Poll::Ready(Err(error.to_string())),
    }
    Poll::Ready(candidates.pop_front().ok_or_else(|| "the name has no address".to_owned()))
}
