//! The store and the log over plain TCP.
//!
//! [`Server::kv`] serves SET, GET, CLEAR and PING; [`Server::log`] appends and reads records.
//! docs/reference/tcp.md specifies both wire formats. Neither protocol has authentication: any
//! client that reaches the address can read and write. [`Server::redis`] serves Redis clients and
//! can require a password; see docs/reference/redis.md.
//!
//! All three run on any node and write through the regular mesh clients, with the same guarantees.
//! The requests of one connection are processed sequentially, in order.
//!
//! [`Server::zeromq`] serves plain ZeroMQ sockets; see docs/guide/zeromq.md.
//! [`Server::nats`] serves NATS clients; see docs/guide/nats.md.

// Shell: this module does I/O.

use std::fmt;
use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use crate::host::Host;
use crate::nats::Nats;
use crate::node::Node;
use crate::port::Port;
use crate::port::listen::{ListenError, Listening, host_and_port};
use crate::port::tls::{Certificate, Terms};
use crate::port::tokens::Tokens;
use crate::publish::Bridge;
use crate::redis::Redis;
use crate::simple::connection::Simple;
use crate::transport::Address;
use crate::zeromq::ZeroMq;

#[doc(hidden)]
pub use crate::nats::fuzz as fuzz_nats;
pub use crate::nats::{Options as NatsOptions, TlsMode as NatsTlsMode};
pub use crate::port::traffic::Traffic;
#[doc(hidden)]
pub use crate::redis::{Decoder as RedisDecoder, Scanned, Store as RedisStore};
pub use crate::simple::wire::{Decode, Decoded, Malformed};
pub use crate::simple::{kv, log};
#[doc(hidden)]
pub use crate::zeromq::fuzz as fuzz_zeromq;

/// A running server for one of the protocols. Dropping it stops the server.
pub struct Server(Listening);

/// An error starting a server.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ServerError {
    /// The address is in use, not permitted, or not local.
    #[error("cannot listen on {address}: {source}")]
    Bind {
        /// The address.
        address: String,
        /// The operating system error.
        source: io::Error,
    },
    /// The password file is unusable.
    #[error("cannot use the passwords in {}: {source}", path.display())]
    Passwords {
        /// The file.
        path: PathBuf,
        /// The cause.
        source: io::Error,
    },
    /// The thread or its runtime could not be created.
    #[error("cannot serve clients over TCP: {0}")]
    Start(#[source] io::Error),
    /// The TLS certificate or its key is unusable.
    #[error("cannot use the TLS certificate: {0}")]
    Certificate(#[source] io::Error),
}

impl Server {
    /// Serves the store on a TCP address. `host` holds the replicas of `node`, if it runs any.
    ///
    /// # Errors
    ///
    /// Returns a [`ServerError`] if the server could not start.
    pub fn kv(
        node: &Node,
        host: Option<&Host>,
        address: &Address,
        replies: kv::Replies,
    ) -> Result<Self, ServerError> {
        let (store, _) = Host::clients(host, node);
        Self::start(Simple(kv::Service::new(store, replies)), node, address, None)
    }

    /// Serves a topic on a TCP address. `host` holds the replicas of `node`, if it runs any.
    ///
    /// # Errors
    ///
    /// Returns a [`ServerError`] if the server could not start.
    pub fn log(
        node: &Node,
        host: Option<&Host>,
        address: &Address,
        options: log::Options,
    ) -> Result<Self, ServerError> {
        let (_, log) = Host::clients(host, node);
        Self::start(Simple(log::Service::new(node, host, &log, options)), node, address, None)
    }

    /// Serves plain ZeroMQ sockets on a TCP address; see docs/guide/zeromq.md. If `node` has keys,
    /// a socket must use CURVE with a key on the node's allow-list.
    ///
    /// # Errors
    ///
    /// Returns a [`ServerError`] if the server could not start, or if other machines can reach
    /// `address` and `node` has no keys.
    pub fn zeromq(
        node: &Node,
        host: Option<&Host>,
        address: &Address,
    ) -> Result<Self, ServerError> {
        if !address.is_local() && node.keys().is_none() {
            let reason = "other machines can reach it, which requires a node with keys";
            let source = io::Error::new(io::ErrorKind::PermissionDenied, reason);
            return Err(ServerError::Bind { address: host_and_port(address), source });
        }
        Self::start(ZeroMq::new(node, Host::clients(host, node)), node, address, None)
    }

    /// Serves Redis clients on a TCP address. If `password_file` is given, clients must
    /// authenticate with one of its passwords: one per line, each at least 16 characters long.
    ///
    /// # Errors
    ///
    /// Returns a [`ServerError`] if the server could not start.
    pub fn redis(
        node: &Node,
        host: Option<&Host>,
        address: &Address,
        password_file: Option<&Path>,
    ) -> Result<Self, ServerError> {
        let port = Redis::new(node, Host::clients(host, node));
        Self::start(port, node, address, tokens(node, password_file)?)
    }

    /// Serves NATS clients on a TCP address; see docs/guide/nats.md.
    ///
    /// # Errors
    ///
    /// Returns a [`ServerError`] if the server could not start.
    pub fn nats(node: &Node, address: &Address, options: NatsOptions) -> Result<Self, ServerError> {
        let tokens = tokens(node, options.token_file.as_deref())?;
        if options.client_ca.is_some() && options.tls.is_none() {
            let reason = "client certificates require a certificate of the server";
            return Err(ServerError::Certificate(io::Error::other(reason)));
        }
        let terms = Terms { client_ca: options.client_ca.clone(), ..Terms::default() };
        let certificate = options.tls.clone().map(|it| Certificate::open(it, terms, node.clock()));
        let certificate = certificate.transpose().map_err(ServerError::Certificate)?;
        let bridge = Bridge::open(node, Nats::NAME).map_err(io::Error::other);
        let bridge = bridge.map_err(ServerError::Start)?;
        let port = |bound, caller| Nats::new(node, bridge, options, certificate, bound, caller);
        Self::new(Listening::start_with(port, node, address, tokens), address)
    }

    fn start(
        port: impl Port,
        node: &Node,
        address: &Address,
        tokens: Option<Tokens>,
    ) -> Result<Self, ServerError> {
        Self::new(Listening::start(port, node, address, tokens), address)
    }

    fn new(
        started: Result<Listening, ListenError>,
        address: &Address,
    ) -> Result<Self, ServerError> {
        started.map(Self).map_err(|error| match error {
            ListenError::Bind(source) => {
                ServerError::Bind { address: host_and_port(address), source }
            }
            ListenError::Start(source) => ServerError::Start(source),
        })
    }

    /// Returns the handle that all ports have in common.
    #[doc(hidden)]
    pub fn into_listening(self) -> Listening {
        self.0
    }

    /// Returns the listen address.
    pub fn address(&self) -> SocketAddr {
        self.0.address()
    }

    /// Returns the server's counters.
    pub fn traffic(&self) -> &Traffic {
        self.0.traffic()
    }

    /// Stops accepting connections and waits up to three seconds for in-flight requests.
    ///
    /// # Cancel safety
    ///
    /// The server stops even if the future is dropped.
    pub async fn stop(self) {
        self.0.stop().await;
    }
}

fn tokens(node: &Node, file: Option<&Path>) -> Result<Option<Tokens>, ServerError> {
    let open = |path: &Path| {
        Tokens::open(path, node.clock())
            .map_err(|source| ServerError::Passwords { path: path.to_owned(), source })
    };
    file.map(open).transpose()
}

impl fmt::Debug for Server {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Server").field("address", &self.address()).finish_non_exhaustive()
    }
}
