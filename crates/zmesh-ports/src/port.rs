//! Shell: The [`Port`] interface, and what all ports share. See docs/internals/ports.md.
//!
//! A port implements a protocol for one [`Connection`]. [`listen`] accepts the connections and
//! limits their number. The [`Caller`] authenticates, and reserves memory. A port that does its own
//! framing reads and writes through a [`socket::Socket`].

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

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
pub(crate) mod problem;
mod slots;
pub(crate) mod socket;
pub(crate) mod stream;
pub(crate) mod subject;
mod tls;
mod tokens;
pub(crate) mod traffic;
mod write_timeout;

use std::path::PathBuf;

use caller::Caller;
use parking_lot::Mutex;
use problem::Problem;
pub(crate) use stream::ClientStream;
use zmesh_base::SmallMap;

use crate::access::Identity;

/// A protocol for clients without a zmesh node.
pub(crate) trait Port: Send + Sync + Sized + 'static {
    /// The protocol's name in metrics.
    const NAME: &'static str;
    /// The name of the port's thread, of at most 15 bytes.
    const THREAD: &'static str;
    /// The maximum number of authenticated connections.
    const CONNECTIONS_MAX: usize = zmesh_base::limit::PORT_CONNECTIONS;
    /// How long the connections may take to end when the port stops.
    const CLOSE_TIMEOUT: Duration = grace::CLOSE_TIMEOUT;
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

/// The number of values beyond which the unused ones are dropped.
const KEPT_MAX: usize = 1_024;

/// Values that all connections of an identity share.
pub(crate) struct PerIdentity<T>(Mutex<SmallMap<Identity, Arc<T>>>);

impl<T> PerIdentity<T> {
    /// Returns the value of an identity, which `create` makes on first use.
    pub(crate) fn get(&self, identity: &Identity, create: impl FnOnce(&Identity) -> T) -> Arc<T> {
        let mut all = self.0.lock();
        if let Some(known) = all.get(identity) {
            return Arc::clone(known);
        }
        if all.len() >= KEPT_MAX {
            all.retain(|_, value| Arc::strong_count(value) > 1);
        }
        Arc::clone(all.entry(identity.clone()).or_insert_with(|| Arc::new(create(identity))))
    }
}

impl<T> Default for PerIdentity<T> {
    fn default() -> Self {
        Self(Mutex::default())
    }
}

/// The tokens and the TLS certificate of a port. The default has neither.
///
/// A running port follows changes of all these files.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Security {
    /// A file with accepted tokens: one per line, each at least 16 characters long. With it, every
    /// client must present a token of the file or of an identity in the store.
    pub token_file: Option<PathBuf>,
    /// Whether every client must present a token even without a file, so that only the identities
    /// in the store get in.
    pub requires_token: bool,
    /// The PEM files with the certificate chain and its private key.
    pub tls: Option<(PathBuf, PathBuf)>,
    /// The PEM file of the authorities that must have signed each client's TLS certificate.
    pub client_ca: Option<PathBuf>,
}

impl Security {
    /// Returns whether clients must present a token.
    pub(crate) fn needs_token(&self) -> bool {
        self.requires_token || self.token_file.is_some()
    }
}
