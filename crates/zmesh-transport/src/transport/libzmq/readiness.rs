//! Shell: Tracks whether a socket may be ready and must be checked again.
//!
//! A socket's descriptor is edge-triggered, and any call on the socket may consume the edge. So the
//! order matters: first call [`WatchedSocket::arm`] to clear readiness and register the waker, then
//! receive until the socket is empty. An edge between the two steps causes a spurious wake-up,
//! never a lost one.

use std::task::{Context, Poll, Waker};

use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

use crate::transport::LinkId;

/// How many frames are discarded at a time, so that a flood cannot delay closing.
const DISCARDS_MAX: usize = 1_024;

/// The source of a wake-up.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(in crate::transport) enum Key {
    /// One link.
    Link(LinkId),
    /// The listener and its monitor.
    Listener,
    /// The retry timer for full downstream routes.
    Retry,
}

/// A socket whose descriptor the runtime watches.
///
/// Invariant: while `dirty` is unset, the last check found nothing, and the waker given to
/// [`WatchedSocket::arm`] is woken when that may have changed. The exception is a call on the
/// socket itself: the caller has to set `dirty` then.
#[derive(Debug)]
pub(super) struct WatchedSocket {
    // The descriptor must be deregistered before the socket closes it; `AsyncFd` drops in that
    // order.
    socket: AsyncFd<DebugSocket>,
    /// Whether there may be something to receive.
    pub(super) dirty: bool,
    /// Whether the next frame belongs to a message that is being dropped.
    pub(super) skipping: bool,
}

impl WatchedSocket {
    /// Watches `socket`. It starts dirty, because no edge reports data that is already queued.
    ///
    /// # Panics
    ///
    /// Outside a tokio runtime with I/O.
    pub(super) fn new(socket: ::zmq::Socket) -> std::io::Result<Self> {
        #[expect(deprecated, reason = "its successor is unsafe; `Socket` owns its descriptor")]
        let socket = AsyncFd::with_interest(DebugSocket(socket), Interest::READABLE)?;
        Ok(Self { socket, dirty: true, skipping: false })
    }

    /// Clears past edges and registers `waker` for the next one.
    pub(super) fn arm(&mut self, waker: &Waker) {
        let mut cx = Context::from_waker(waker);
        while let Poll::Ready(ready) = self.socket.poll_read_ready(&mut cx) {
            self.dirty = true;
            match ready {
                Ok(mut guard) => guard.clear_ready(),
                // The runtime is shutting down; nothing will be polled again.
                Err(_) => return,
            }
        }
    }

    /// The socket. After sending on it, the caller has to set `dirty`.
    pub(super) fn socket(&self) -> &::zmq::Socket {
        &self.socket.get_ref().0
    }

    /// Receives one frame into `frame`; `false` when there is none.
    pub(super) fn receive(&mut self, frame: &mut ::zmq::Message) -> bool {
        if !self.dirty {
            return false;
        }
        match retry_on_intr(|| self.socket().recv(frame, ::zmq::DONTWAIT)) {
            Ok(()) => true,
            Err(error) => {
                if error != ::zmq::Error::EAGAIN {
                    tracing::error!(%error, "receiving failed");
                }
                self.dirty = false;
                false
            }
        }
    }

    /// Discards the available frames without the runtime, and returns whether there were any.
    pub(super) fn discard_input(&mut self) -> bool {
        let mut frame = ::zmq::Message::new();
        self.dirty = true;
        (0..DISCARDS_MAX).take_while(|_| self.receive(&mut frame)).count() > 0
    }

    /// Whether a message could be sent. This call also processes events of libzmq's I/O thread, so
    /// `dirty` is set if something can be received.
    pub(super) fn is_writable(&mut self) -> bool {
        let events = self.events();
        self.dirty |= events.contains(::zmq::POLLIN);
        events.contains(::zmq::POLLOUT)
    }

    /// Whether a message could be received. The caller has to set `dirty`.
    pub(super) fn has_input(&self) -> bool {
        self.events().contains(::zmq::POLLIN)
    }

    fn events(&self) -> ::zmq::PollEvents {
        retry_on_intr(|| self.socket().get_events()).unwrap_or(::zmq::PollEvents::empty())
    }
}

/// Retries `call` while it fails with `EINTR`.
pub(super) fn retry_on_intr<T>(mut call: impl FnMut() -> ::zmq::Result<T>) -> ::zmq::Result<T> {
    loop {
        match call() {
            Err(::zmq::Error::EINTR) => {}
            result => return result,
        }
    }
}

/// A socket wrapper that implements `Debug`.
struct DebugSocket(::zmq::Socket);

impl std::os::fd::AsRawFd for DebugSocket {
    fn as_raw_fd(&self) -> std::os::fd::RawFd {
        self.0.as_raw_fd()
    }
}

impl std::fmt::Debug for DebugSocket {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Socket")
    }
}
