//! Shell: The [`Port`] interface, and what all ports share. See docs/internals/ports.md.
//!
//! A port implements a protocol for one [`Connection`]. [`listen`] accepts the connections and
//! limits their number. The [`Caller`] authenticates, and reserves memory. A port that does its own
//! framing reads and writes through a [`socket::Socket`].

use std::net::SocketAddr;
use std::sync::Arc;

use bytes::Bytes;
use tokio::sync::watch;

mod backlog;
pub(crate) mod caller;
pub(crate) mod charge;
pub(crate) mod credentials;
pub(crate) mod grace;
mod input;
pub(crate) mod listen;
pub(crate) mod nats_reports;
pub(crate) mod origins;
pub(crate) mod output;
pub(crate) mod payload;
pub(crate) mod per_identity;
pub(crate) mod problem;
pub(crate) mod security;
mod slots;
pub(crate) mod socket;
pub(crate) mod stream;
pub(crate) mod subject;
mod tls;
mod tokens;
pub(crate) mod traffic;
mod write_timeout;

use caller::Caller;
use problem::Problem;
pub(crate) use stream::ClientStream;

/// A protocol for clients without a zmesh node.
pub(crate) trait Port: Send + Sync + Sized + 'static {
    /// The protocol's name in metrics.
    const NAME: &'static str;
    /// The name of the port's thread, of at most 15 bytes.
    const THREAD: &'static str;
    /// The maximum number of authenticated connections.
    const CONNECTIONS_MAX: usize = zmesh_base::limit::PORT_CONNECTIONS;
    /// The application protocols that the port offers in a TLS handshake (ALPN).
    const TLS_PROTOCOLS: &'static [&'static [u8]] = &[];

    /// Returns whether the protocol begins in plaintext, and calls [`ClientStream::start_tls`]
    /// itself.
    fn defers_tls(&self) -> bool {
        false
    }

    /// Serves a connection until it should close. The port calls [`Caller::authenticate`] before it
    /// runs a request, even if no token is required. Until then, the future may be dropped in favor
    /// of a newer connection.
    fn serve(&self, connection: Connection<'_>) -> impl Future<Output = ()> + Send;

    /// Encodes an error for a client that is disconnected before it has authenticated.
    fn refusal(&self, problem: &Problem) -> Bytes;

    /// Returns work that runs on the port's thread while it listens on an address.
    fn background(self: Arc<Self>, _: SocketAddr) -> impl Future<Output = ()> + Send + 'static {
        async {}
    }
}

/// An accepted connection.
pub(crate) struct Connection<'a> {
    pub(crate) stream: &'a mut ClientStream,
    pub(crate) caller: &'a Caller,
    /// Changes when the port stops. Requests in flight then have
    /// [`STOP_GRACE`](zmesh_base::limit::STOP_GRACE).
    pub(crate) stop: watch::Receiver<()>,
}
