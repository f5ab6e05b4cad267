//! Shell: Allocates sockets to libzmq contexts, and terminates the contexts on a separate thread.
//!
//! A context holds at most 1,023 sockets, and the `zmq` crate cannot raise that limit; a link uses
//! three (its DEALER and both ends of its monitor). Terminating a context blocks until its I/O
//! thread has closed every socket, so it never happens on a runtime thread.

use std::sync::Arc;
use std::thread::JoinHandle;

use super::readiness::WatchedSocket;

/// Maximum connections per context. This leaves headroom below the socket limit, because closed
/// sockets still count until libzmq reaps them.
const CONNECTIONS_MAX: usize = 250;

/// The monitor events that this transport subscribes to.
const EVENTS: i32 = (::zmq::SocketEvent::ACCEPTED as i32)
    | (::zmq::SocketEvent::CONNECT_RETRIED as i32)
    | (::zmq::SocketEvent::DISCONNECTED as i32)
    | (::zmq::SocketEvent::HANDSHAKE_FAILED_AUTH as i32)
    | (::zmq::SocketEvent::HANDSHAKE_FAILED_NO_DETAIL as i32)
    | (::zmq::SocketEvent::HANDSHAKE_FAILED_PROTOCOL as i32)
    | (::zmq::SocketEvent::HANDSHAKE_SUCCEEDED as i32);

/// A growing set of contexts.
#[derive(Default)]
pub(super) struct Contexts {
    slots: Vec<ContextSlot>,
    monitors: u64,
    /// The thread that terminates the contexts.
    ending: Option<JoinHandle<()>>,
}

struct ContextSlot {
    context: ::zmq::Context,
    /// Whether other connections may use this context.
    shared: bool,
    in_use: Arc<()>,
}

/// Reserves capacity in a context until dropped.
#[derive(Debug)]
pub(super) struct ContextLease(#[expect(dead_code, reason = "counted by its clones")] Arc<()>);

impl Contexts {
    /// A context with capacity for one more connection.
    pub(super) fn lease(&mut self) -> (::zmq::Context, ContextLease) {
        let free =
            |slot: &ContextSlot| slot.shared && Arc::strong_count(&slot.in_use) <= CONNECTIONS_MAX;
        match self.slots.iter().find(|slot| free(slot)) {
            Some(slot) => (slot.context.clone(), ContextLease(Arc::clone(&slot.in_use))),
            None => self.add(true),
        }
    }

    /// A dedicated context for a listener that authenticates peers. The listener's ZAP
    /// (authentication) socket has a fixed name, so a context can hold only one, and closing the
    /// socket does not free the name immediately.
    pub(super) fn own(&mut self) -> (::zmq::Context, ContextLease) {
        self.add(false)
    }

    fn add(&mut self, shared: bool) -> (::zmq::Context, ContextLease) {
        let context = ::zmq::Context::new();
        let in_use = Arc::new(());
        let leased = (context.clone(), ContextLease(Arc::clone(&in_use)));
        self.slots.push(ContextSlot { context, shared, in_use });
        leased
    }

    /// How many contexts there are.
    #[cfg(test)]
    pub(super) fn slots(&self) -> usize {
        self.slots.len()
    }

    /// Creates a monitor socket that reports the connection events of `socket`.
    pub(super) fn monitor(
        &mut self,
        context: &::zmq::Context,
        socket: &::zmq::Socket,
    ) -> ::zmq::Result<::zmq::Socket> {
        self.monitors += 1;
        let endpoint = format!("inproc://zmesh-monitor-{}", self.monitors);
        socket.monitor(&endpoint, EVENTS)?;
        let monitor = context.socket(::zmq::PAIR)?;
        monitor.set_linger(0)?;
        // With a limit, a full queue would block libzmq's I/O thread and all its connections.
        monitor.set_rcvhwm(0)?;
        monitor.connect(&endpoint)?;
        Ok(monitor)
    }

    /// Starts to terminate the contexts, whose sockets must be closed. Returns whether they have
    /// ended, which they do once the sockets have sent their messages or given up.
    pub(super) fn terminate(&mut self) -> bool {
        let slots = std::mem::take(&mut self.slots);
        if !slots.is_empty() {
            match std::thread::Builder::new().name("zmq-end".into()).spawn(move || drop(slots)) {
                Ok(thread) => self.ending = Some(thread),
                Err(error) => {
                    tracing::warn!(%error, "cannot spawn a thread; terminated contexts inline");
                }
            }
        }
        self.ending.as_ref().is_none_or(JoinHandle::is_finished)
    }
}

impl Drop for Contexts {
    fn drop(&mut self) {
        self.terminate();
    }
}

/// Stops the monitoring of `socket`. Call this before closing the monitor: libzmq's I/O thread
/// sends events with a blocking call, and without a receiver it would hang forever, stalling every
/// connection in its context.
pub(super) fn stop_monitor(socket: &::zmq::Socket) {
    // The `zmq` crate cannot remove a monitor, but it can set one with no events. If the name is in
    // use, libzmq rejects the new monitor, but only after removing the old one.
    let _ = socket.monitor("inproc://zmesh-no-monitor", 0);
}

/// The events of a monitor.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum MonitorEvent {
    /// With the descriptor of the connection.
    Accepted(u32),
    AuthenticationFailed,
    ConnectRetried,
    /// With the descriptor of the connection.
    Disconnected(u32),
    HandshakeFailed,
    HandshakeSucceeded,
    Other,
    ProtocolFailed,
}

/// The next event of a monitor, if there is one.
pub(super) fn monitor_event(
    monitor: &mut WatchedSocket,
    frame: &mut ::zmq::Message,
) -> Option<MonitorEvent> {
    use ::zmq::SocketEvent as Raw;
    if !monitor.receive(frame) {
        return None;
    }
    let (number, value) = match **frame {
        #[expect(clippy::host_endian_bytes, reason = "libzmq uses host byte order here")]
        [low, high, a, b, c, d] => {
            (u16::from_ne_bytes([low, high]), u32::from_ne_bytes([a, b, c, d]))
        }
        _ => (0, 0),
    };
    // The second frame is an address.
    while frame.get_more() && monitor.receive(frame) {}
    let is = |event: Raw| number == event.to_raw();
    Some(match number {
        _ if is(Raw::ACCEPTED) => MonitorEvent::Accepted(value),
        _ if is(Raw::CONNECT_RETRIED) => MonitorEvent::ConnectRetried,
        _ if is(Raw::DISCONNECTED) => MonitorEvent::Disconnected(value),
        _ if is(Raw::HANDSHAKE_FAILED_AUTH) => MonitorEvent::AuthenticationFailed,
        _ if is(Raw::HANDSHAKE_FAILED_NO_DETAIL) => MonitorEvent::HandshakeFailed,
        _ if is(Raw::HANDSHAKE_FAILED_PROTOCOL) => MonitorEvent::ProtocolFailed,
        _ if is(Raw::HANDSHAKE_SUCCEEDED) => MonitorEvent::HandshakeSucceeded,
        _ => MonitorEvent::Other,
    })
}
