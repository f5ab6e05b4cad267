//! Shell: The listener: a ROUTER and its monitor.

use std::sync::Arc;
use std::task::Waker;

use bytes::Bytes;

use super::contexts::{ContextLease, Contexts, MonitorEvent, monitor_event, stop_monitor};
use super::handshakes::{Failure, Handshakes};
use super::options::{Mechanism, SocketPurpose, ZmqSettings, configure};
use super::readiness::{WatchedSocket, retry_on_intr};
use super::receive::{ReceiveResult, SocketReader};
use super::zap::Zap;
use super::{Step, inproc};
use crate::keys::{AllowList, KeyPair};
use crate::transport::{Address, Event, Route, RoutingId, SendError, listening};

/// A bound ROUTER.
pub(super) struct Listener {
    address: Address,
    router: WatchedSocket,
    monitor: Option<WatchedSocket>,
    handshakes: Handshakes,
    /// Decides which peers may connect; closed after the ROUTER.
    zap: Option<Zap>,
    waker: Waker,
    /// Whether the listener is in the transport's queue.
    pub(super) scheduled: bool,
    /// Whether the waker must be registered again.
    pub(super) woken: bool,
    _lease: Option<ContextLease>,
}

impl Listener {
    /// Binds to `address`, or returns the reason it cannot.
    pub(super) fn bind(
        address: &Address,
        contexts: &mut Contexts,
        options: &ZmqSettings,
        keys: Option<(&KeyPair, Arc<AllowList>)>,
        waker: Waker,
    ) -> Result<Self, String> {
        let text = |error: ::zmq::Error| error.to_string();
        let leased = |(context, lease)| (context, Some(lease));
        let (context, lease) = match (address, &keys) {
            (Address::Tcp { .. }, Some(_)) => leased(contexts.own()),
            (_, Some(_)) => return Err("keys are supported only over tcp".to_owned()),
            (Address::Inproc { .. }, None) => (inproc::context().clone(), None),
            (Address::Ipc { .. } | Address::Tcp { .. }, None) => leased(contexts.lease()),
        };
        let router = context.socket(::zmq::ROUTER).map_err(text)?;
        let mechanism = keys.as_ref().map_or(Mechanism::Null, |(p, _)| Mechanism::CurveListener(p));
        configure(&router, SocketPurpose::Listener, mechanism, options).map_err(text)?;
        let own_key = keys.as_ref().map(|(pair, _)| pair.public());
        let zap = keys.map(|(_, allowed)| Zap::bind(&context, allowed)).transpose()?;
        let watch = |socket| WatchedSocket::new(socket).map_err(|error| error.to_string());
        let monitor = match address {
            Address::Inproc { .. } => None,
            Address::Ipc { .. } | Address::Tcp { .. } => {
                Some(watch(contexts.monitor(&context, &router).map_err(text)?)?)
            }
        };
        // Build the `Listener` before binding, so that its `Drop` runs on any later error.
        let mut listener = Self {
            address: address.clone(),
            router: watch(router)?,
            monitor,
            handshakes: Handshakes::default(),
            zap,
            waker,
            scheduled: false,
            woken: true,
            _lease: lease,
        };
        listener.listen()?;
        listener.address = listener.address.clone().with_key(own_key);
        Ok(listener)
    }

    /// Replaces the allow-list for new connections.
    pub(super) fn allow(&mut self, allowed: Arc<AllowList>) {
        if let Some(zap) = &mut self.zap {
            zap.allow(allowed);
        }
    }

    fn listen(&mut self) -> Result<(), String> {
        let text = |error: ::zmq::Error| error.to_string();
        let router = self.router.socket();
        match &self.address {
            Address::Inproc { name } => inproc::bind(name, router).map_err(text)?,
            Address::Ipc { .. } | Address::Tcp { .. } => {
                router.bind(&endpoint(&self.address)?).map_err(text)?;
            }
        }
        let bound = router.get_last_endpoint().map_err(text)?;
        if let Some(bound) = bound.ok().and_then(|endpoint| endpoint.parse().ok()) {
            self.address = bound;
        }
        Ok(())
    }

    /// The bound address, with the actual port.
    pub(super) fn address(&self) -> &Address {
        &self.address
    }

    pub(super) fn router(&mut self) -> &mut WatchedSocket {
        &mut self.router
    }

    /// Performs one step of pending work.
    pub(super) fn service(&mut self, receiver: &mut SocketReader) -> Step {
        if std::mem::take(&mut self.woken) {
            self.router.arm(&self.waker);
            if let Some(monitor) = &mut self.monitor {
                monitor.arm(&self.waker);
            }
            if let Some(zap) = &mut self.zap {
                zap.arm(&self.waker);
            }
        }
        if self.zap.as_mut().is_some_and(Zap::answer) {
            return Step::Again;
        }
        if let Some(monitor) = &mut self.monitor
            && let Some(event) = monitor_event(monitor, &mut receiver.frame)
        {
            let counters = &mut receiver.counters;
            counters.accepted += u64::from(matches!(event, MonitorEvent::Accepted(_)));
            counters.handshakes_failed += u64::from(matches!(
                event,
                MonitorEvent::AuthenticationFailed
                    | MonitorEvent::HandshakeFailed
                    | MonitorEvent::ProtocolFailed
            ));
            match self.handshakes.follow(event) {
                Some(Failure::SocketType) => receiver.refusals.of_plain_socket(None),
                Some(Failure::Unexplained) => receiver.refusals.of_handshake(),
                None => {}
            }
        }
        match receiver.router_message(&mut self.router, self.zap.is_some()) {
            ReceiveResult::Dropped => Step::Again,
            ReceiveResult::Message((peer, sender, message)) => {
                Step::Event(Event::Message { route: Route::Downstream(peer), sender, message })
            }
            ReceiveResult::Nothing if self.monitor.as_ref().is_some_and(|m| m.dirty) => Step::Again,
            ReceiveResult::Nothing => Step::Idle,
        }
    }

    /// Passes one message for `peer` to libzmq.
    ///
    /// The caller ignores the messages of a peer that it knows to be gone, and libzmq does not say
    /// whose messages are unread. So a closed route counts as full until the ROUTER is empty.
    pub(super) fn send(&mut self, peer: RoutingId, message: &Bytes) -> Result<(), SendError> {
        let router = &mut self.router;
        router.dirty = true;
        let socket = router.socket();
        let first = ::zmq::DONTWAIT | ::zmq::SNDMORE;
        match retry_on_intr(|| socket.send(&peer.0[..], first)) {
            Ok(()) => {}
            Err(::zmq::Error::EAGAIN) => return Err(SendError::Full),
            Err(_) if router.has_input() => return Err(SendError::Full),
            Err(_) => return Err(SendError::NotConnected),
        }
        // Once the routing id is accepted, the body cannot block: the ROUTER queues it, or drops it
        // if the peer disconnected in between.
        retry_on_intr(|| socket.send(&message[..], ::zmq::DONTWAIT))
            .map_err(|_| SendError::NotConnected)
    }
}

impl Drop for Listener {
    fn drop(&mut self) {
        if let Address::Inproc { name } = &self.address {
            inproc::unbind(name, self.router.socket());
        }
        if self.monitor.is_some() {
            stop_monitor(self.router.socket());
        }
    }
}

/// The libzmq endpoint for `address`, after a trial bind has succeeded.
///
/// The trial is needed because the `zmq` crate panics on unknown error numbers, and because libzmq
/// would delete any file at the path of an ipc socket.
fn endpoint(address: &Address) -> Result<String, String> {
    match address {
        Address::Inproc { .. } => Ok(address.to_string()),
        Address::Ipc { path } => {
            zmesh_base::platform::ipc::probe(path).map_err(|error| error.to_string())?;
            Ok(address.to_string())
        }
        Address::Tcp { host, port, .. } => {
            drop(listening::tcp(host, *port).map_err(|error| error.to_string())?);
            Ok(format!("tcp://{}", listening::socket_addr(host, *port)?))
        }
    }
}
