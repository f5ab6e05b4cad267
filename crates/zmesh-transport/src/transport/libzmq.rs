//! Shell: The libzmq transport: one listening ROUTER, and one DEALER per dialed link.
//!
//! There is no polling thread, because waking another thread costs more than the rest of a
//! message's path. The task that polls the transport uses the sockets directly, and the runtime
//! watches their descriptors. The descriptors are edge-triggered, and any call on a socket may
//! consume the edge: see `readiness` for the order of calls that avoids lost wake-ups.
//!
//! Shell: uses sockets and the clock. The clock rate-limits log output and determines when to
//! recheck a socket monitor.
//!
//! Invariants: a link or listener that may have work is queued or has its waker registered; the
//! cost of a turn depends on the pending work, not on the number of sockets; sockets are closed
//! before their contexts, and contexts are terminated on a separate thread.
//!
//! `inproc` connections are not counted as accepted or failed, because libzmq reports neither.

use std::collections::{BTreeMap, BTreeSet};
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

use bytes::Bytes;
use tokio::time::Sleep;
use zmesh_libzmq as _;

mod contexts;
mod handshakes;
mod inproc;
mod limits;
mod link;
mod listener;
mod options;
mod probe;
mod readiness;
mod receive;
mod zap;

use contexts::Contexts;
pub use limits::check_descriptors;
use link::ZmqLink;
use listener::Listener;
use options::ZmqSettings;
use readiness::{Key, WatchedSocket};
use receive::SocketReader;

use super::report::Reports;
use super::run_queue::{self, Polled, RunQueue, Step};
use super::{
    Address, BindError, Counters, DialError, Event, IdleTimeout, Linger, LinkId, Options, Report,
    Route, RoutingId, SendError, Transport,
};
use crate::keys::{AllowList, KeyPair};

/// The linked libzmq version, and whether it supports CURVE encryption.
pub fn version() -> (String, bool) {
    let (major, minor, patch) = zmq::version();
    (format!("{major}.{minor}.{patch}"), zmq::has("curve").unwrap_or(false))
}

/// Retry interval for a full downstream route; a ROUTER cannot report which peer became writable.
const RETRY: Duration = Duration::from_millis(1);

/// A [`Transport`] over ZeroMQ.
///
/// All calls must be made within a tokio runtime that has I/O and time enabled; they panic
/// elsewhere. `inproc` addresses are shared by all transports of the process.
///
/// After [`Transport::unbind`] or dropping, the operating system may take a moment to free the
/// address.
pub struct ZmqTransport {
    // Fields are dropped in order, so sockets are closed before their contexts.
    links: BTreeMap<LinkId, ZmqLink>,
    listener: Option<Listener>,
    retry: Retry,
    receiver: SocketReader,
    reports: Reports,
    contexts: Contexts,
    options: ZmqSettings,
    keys: Option<KeyPair>,
    allowed: Arc<AllowList>,
    /// Round-robin queue of the sockets and timers that may have work, without duplicates.
    queue: RunQueue<Key>,
}

impl ZmqTransport {
    /// A transport without sockets.
    pub fn new(options: Options) -> Self {
        let queue = RunQueue::new();
        Self {
            links: BTreeMap::new(),
            listener: None,
            retry: Retry::new(Waker::from(queue.waker(Key::Retry))),
            receiver: SocketReader::new(options.message_bytes_max),
            reports: Reports::default(),
            contexts: Contexts::default(),
            options: options.into(),
            keys: None,
            allowed: Arc::default(),
            queue,
        }
    }

    /// Enables encryption with these keys, if given, for listeners bound afterwards and for links
    /// to addresses with a key.
    #[must_use]
    pub fn with_keys(mut self, keys: impl Into<Option<KeyPair>>) -> Self {
        self.keys = keys.into();
        self
    }

    /// Queues `key` unless it is already queued.
    fn schedule(&mut self, key: Key, woken: bool) {
        let scheduled = match key {
            Key::Link(id) => self.links.get_mut(&id).map(|link| {
                link.woken |= woken;
                &mut link.scheduled
            }),
            Key::Listener => self.listener.as_mut().map(|listener| {
                listener.woken |= woken;
                &mut listener.scheduled
            }),
            Key::Retry => Some(&mut self.retry.scheduled),
        };
        if let Some(scheduled) = scheduled
            && !std::mem::replace(scheduled, true)
        {
            self.queue.keys.push_back(key);
        }
    }

    /// The sockets that carry messages.
    fn sockets(&mut self) -> impl Iterator<Item = &mut WatchedSocket> {
        let router = self.listener.as_mut().map(Listener::router);
        self.links.values_mut().filter_map(ZmqLink::dealer).chain(router)
    }

    fn check_size(&self, message: &Bytes) -> Result<(), SendError> {
        let bytes = message.len();
        let max = self.options.limits.message_bytes_max;
        if bytes > max { Err(SendError::TooLarge { bytes, max }) } else { Ok(()) }
    }

    fn open_link(
        &mut self,
        link: LinkId,
        address: &Address,
        routing_id: RoutingId,
        reconnect_max_ms: i32,
    ) -> Result<(), DialError> {
        let refused = |reason| DialError::Refused { address: address.clone(), reason };
        if !address.is_dialable() {
            return Err(refused("a wildcard is for binding only".into()));
        }
        if self.links.contains_key(&link) {
            return Err(refused("the link already exists".into()));
        }
        let keys = match (address.key(), &self.keys) {
            (None, _) => None,
            (Some(theirs), Some(ours)) => Some((ours.clone(), theirs)),
            (Some(_), None) => {
                return Err(refused("the address has a key, but this node has none".into()));
            }
        };
        let waker = self.queue.waker(Key::Link(link));
        let mut new = ZmqLink::new(link, address, keys, routing_id, waker);
        new.reconnect_max_ms = reconnect_max_ms;
        new.start(&mut self.contexts, &self.options).map_err(refused)?;
        self.links.insert(link, new);
        self.schedule(Key::Link(link), true);
        Ok(())
    }
}

impl Polled for ZmqTransport {
    type Key = Key;

    fn run_queue(&mut self) -> &mut RunQueue<Key> {
        &mut self.queue
    }

    fn wake(&mut self, key: Key) {
        self.schedule(key, true);
    }

    fn step(&mut self, key: Key) -> Step {
        let Self { links, listener, retry, receiver, reports, contexts, options, .. } = self;
        match key {
            Key::Link(id) => {
                let Some(link) = links.get_mut(&id) else { return Step::Idle };
                let step = link.service(contexts, options, receiver);
                if let Some(reason) = link.failure.take() {
                    reports.push(Report::DialFailed { link: id, reason });
                }
                if matches!(step, Step::Closed(_)) {
                    links.remove(&id);
                }
                step
            }
            Key::Listener => {
                listener.as_mut().map_or(Step::Idle, |listener| listener.service(receiver))
            }
            Key::Retry => retry.service(),
        }
    }

    fn dequeued(&mut self, key: Key) {
        match key {
            Key::Link(id) => {
                if let Some(link) = self.links.get_mut(&id) {
                    link.scheduled = false;
                }
            }
            Key::Listener => {
                if let Some(listener) = &mut self.listener {
                    listener.scheduled = false;
                }
            }
            Key::Retry => self.retry.scheduled = false,
        }
    }
}

impl Transport for ZmqTransport {
    fn bind(&mut self, address: &Address) -> Result<Address, BindError> {
        if let Some(listener) = &self.listener {
            return Err(BindError::AlreadyBound(listener.address().clone()));
        }
        let waker = Waker::from(self.queue.waker(Key::Listener));
        let keys = self.keys.as_ref().map(|pair| (pair, Arc::clone(&self.allowed)));
        let listener = Listener::bind(address, &mut self.contexts, &self.options, keys, waker)
            .map_err(|reason| BindError::Refused { address: address.clone(), reason })?;
        let bound = listener.address().clone();
        self.listener = Some(listener);
        self.schedule(Key::Listener, true);
        Ok(bound)
    }

    fn unbind(&mut self) {
        self.listener = None;
        self.retry.forget();
        self.queue.keys.retain(|key| *key != Key::Listener);
    }

    fn dial(
        &mut self,
        link: LinkId,
        address: &Address,
        routing_id: RoutingId,
    ) -> Result<(), DialError> {
        self.open_link(link, address, routing_id, options::RECONNECT_MAX_MS)
    }

    fn dial_eagerly(
        &mut self,
        link: LinkId,
        address: &Address,
        routing_id: RoutingId,
    ) -> Result<(), DialError> {
        self.open_link(link, address, routing_id, super::EAGER_RECONNECT_MAX_MS.into())
    }

    fn hang_up(&mut self, link: LinkId) {
        if self.links.remove(&link).is_some() {
            self.queue.keys.retain(|key| *key != Key::Link(link));
        }
    }

    fn send(&mut self, route: Route, message: &Bytes) -> Result<(), SendError> {
        self.check_size(message)?;
        let (key, sent) = match route {
            Route::Downstream(peer) => {
                let listener = self.listener.as_mut().ok_or(SendError::NotConnected)?;
                let sent = listener.send(peer, message);
                if sent == Err(SendError::Full) {
                    self.retry.add(peer);
                    self.schedule(Key::Retry, true);
                }
                (Key::Listener, sent)
            }
            Route::Upstream(id) => {
                let link = self.links.get_mut(&id).ok_or(SendError::NotConnected)?;
                (Key::Link(id), link.send(message, &mut self.receiver))
            }
        };
        // The call may have consumed the edge of an incoming message, so recheck the socket.
        self.schedule(key, false);
        self.receiver.counters.sent += u64::from(sent.is_ok());
        sent
    }

    fn poll_event(&mut self, cx: &mut Context<'_>) -> Poll<Event> {
        run_queue::poll(self, cx)
    }

    fn next_report(&mut self) -> Option<Report> {
        self.reports.next()
    }

    fn allow(&mut self, allowed: Arc<AllowList>) {
        if let Some(listener) = &mut self.listener {
            listener.allow(Arc::clone(&allowed));
        }
        self.allowed = allowed;
    }

    fn replace_keys(&mut self, keys: KeyPair) {
        self.keys = Some(keys);
    }

    fn tolerate_silence(&mut self, timeout: Duration) {
        self.options.idle_timeout = IdleTimeout::at_least(timeout);
    }

    fn counters(&self) -> Counters {
        self.receiver.counters
    }

    fn has_sockets(&self) -> bool {
        true
    }

    // libzmq writes on its own thread, and does not report its progress.
    fn linger(&mut self, _is_complete: bool) -> Linger {
        let busy = self.sockets().map(|socket| usize::from(socket.discard_input())).sum::<usize>();
        if busy > 0 { Linger::Busy } else { Linger::Quiet }
    }

    fn close(&mut self, limit: Duration) -> bool {
        let linger = i32::try_from(limit.as_millis()).unwrap_or(i32::MAX);
        for socket in self.sockets() {
            if let Err(error) = socket.socket().set_linger(linger) {
                tracing::debug!(%error, "cannot wait for the queued messages of a socket");
            }
        }
        self.links.clear();
        self.unbind();
        self.contexts.terminate()
    }
}

/// Downstream routes that were full, and their retry timer.
struct Retry {
    waker: Waker,
    timer: Option<Pin<Box<Sleep>>>,
    waiting: BTreeSet<RoutingId>,
    due: BTreeSet<RoutingId>,
    scheduled: bool,
}

impl Retry {
    fn new(waker: Waker) -> Self {
        Self {
            waker,
            timer: None,
            waiting: BTreeSet::new(),
            due: BTreeSet::new(),
            scheduled: false,
        }
    }

    fn add(&mut self, peer: RoutingId) {
        self.waiting.insert(peer);
        self.timer.get_or_insert_with(|| Box::pin(tokio::time::sleep(RETRY)));
    }

    fn forget(&mut self) {
        self.waiting.clear();
        self.due.clear();
    }

    fn service(&mut self) -> Step {
        if let Some(peer) = self.due.pop_first() {
            return Step::Event(Event::Writable { route: Route::Downstream(peer) });
        }
        let Some(timer) = &mut self.timer else { return Step::Idle };
        if timer.as_mut().poll(&mut Context::from_waker(&self.waker)).is_pending() {
            return Step::Idle;
        }
        self.timer = None;
        self.due = std::mem::take(&mut self.waiting);
        Step::Again
    }
}

/// The real clock, for timing that tests do not need to control.
#[expect(clippy::disallowed_methods, reason = "a shell; libzmq's own timers run on this clock")]
fn now() -> Instant {
    Instant::now()
}

#[cfg(test)]
mod tests;
