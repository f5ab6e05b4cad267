//! Shell: Whether a socket may be ready, and when it has to be checked again.
//!
//! A socket's descriptor is edge-triggered and any call on the socket may consume the edge, so the order in
//! [`Watched::arm`] and its callers matters: first clear and register, then receive until nothing is left. An
//! edge in between causes one wake-up too many, never one too few.

use std::task::{Context, Poll, Waker};

use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

use crate::transport::LinkId;

/// What a wake-up is about.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Key {
    /// One link.
    Link(LinkId),
    /// The listener and its monitor.
    Listener,
    /// The timer after which full downstream routes are tried again.
    Retry,
}

/// A socket whose descriptor the runtime watches.
///
/// Invariant: while `dirty` is unset, the last check found nothing, and the waker given to [`Watched::arm`]
/// is woken when that may have changed. The exception is a call on the socket itself: the caller has to set
/// `dirty` then.
#[derive(Debug)]
pub(super) struct Watched {
    // The descriptor is taken from the runtime before the socket closes it: AsyncFd does both.
    socket: AsyncFd<Socket>,
    /// Whether there may be something to receive.
    pub(super) dirty: bool,
    /// Whether the next frame belongs to a message that is being dropped.
    pub(super) skipping: bool,
}

impl Watched {
    /// Watches `socket`. It starts as dirty, since no edge reports what is already there.
    ///
    /// # Panics
    ///
    /// Outside a tokio runtime with I/O.
    pub(super) fn new(socket: ::zmq::Socket) -> std::io::Result<Self> {
        #[expect(deprecated, reason = "its successor is unsafe; `Socket` owns its descriptor")]
        let socket = AsyncFd::with_interest(Socket(socket), Interest::READABLE)?;
        Ok(Self { socket, dirty: true, skipping: false })
    }

    /// Forgets past edges and registers `waker` for the next one.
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
        match again_if_interrupted(|| self.socket().recv(frame, ::zmq::DONTWAIT)) {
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

    /// Whether a message could be sent. This call also processes events of libzmq's I/O thread, so `dirty` is
    /// set if something can be received.
    pub(super) fn is_writable(&mut self) -> bool {
        let events = again_if_interrupted(|| self.socket().get_events());
        let events = events.unwrap_or(::zmq::PollEvents::empty());
        self.dirty |= events.contains(::zmq::POLLIN);
        events.contains(::zmq::POLLOUT)
    }
}

/// Calls `call` until no signal interrupts it.
pub(super) fn again_if_interrupted<T>(
    mut call: impl FnMut() -> ::zmq::Result<T>,
) -> ::zmq::Result<T> {
    loop {
        match call() {
            Err(::zmq::Error::EINTR) => {}
            result => return result,
        }
    }
}

/// A socket that can be shown.
struct Socket(::zmq::Socket);

impl std::os::fd::AsRawFd for Socket {
    fn as_raw_fd(&self) -> std::os::fd::RawFd {
        self.0.as_raw_fd()
    }
}

impl std::fmt::Debug for Socket {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Socket")
    }
}
