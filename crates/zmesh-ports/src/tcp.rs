//! The store and the log over plain TCP.
//!
//! [`Server::kv`] serves SET, GET, CLEAR and PING; [`Server::log`] appends and reads records.
//! docs/reference/tcp.md specifies both wire formats. Neither protocol has authentication: any
//! client that reaches the address acts as the port's anonymous identity. [`Server::redis`] serves
//! Redis clients and can require a password; see docs/reference/redis.md.
//!
//! All three run on any node and write through the regular mesh clients, with the same guarantees.
//! The requests of one connection are processed sequentially, in order.
//!
//! [`Server::zeromq`] serves plain ZeroMQ sockets; see docs/guide/zeromq.md.
//! [`Server::nats`] serves NATS clients; see docs/guide/nats.md.

// Shell: this module does I/O.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::{fmt, io};

use zmesh_node::Node;
use zmesh_server::internals::*;

use crate::host::Host;
use crate::nats::{Nats, NatsSetup};
pub use crate::nats::{Options as NatsOptions, TlsMode as NatsTlsMode, fuzz as fuzz_nats};
use crate::port::Port;
pub use crate::port::Security;
use crate::port::listen::{ListenError, Listening, bind, host_and_port};
use crate::port::origins::AllowedOrigins;
pub use crate::port::traffic::Traffic;
use crate::publish::Bridge;
use crate::redis::Redis;
pub use crate::redis::{Decoder as RedisDecoder, RedisOptions, Scanned, Store as RedisStore};
use crate::simple::connection::Simple;
pub use crate::simple::wire::{Decode, Decoded, Malformed};
pub use crate::simple::{kv, log};
use crate::transport::Address;
use crate::zeromq::{ZeroMq, ZmqBridges};
pub use crate::zeromq::{ZmqBridge, ZmqSocketType, fuzz as fuzz_zeromq};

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
        Self::kv_with(node, host, address, replies, &Security::default())
    }

    /// Like [`kv`](Self::kv), with TLS.
    ///
    /// # Errors
    ///
    /// Returns a [`ServerError`] if the server could not start, or if `security` requires tokens,
    /// which this protocol cannot present.
    pub fn kv_with(
        node: &Node,
        host: Option<&Host>,
        address: &Address,
        replies: kv::Replies,
        security: &Security,
    ) -> Result<Self, ServerError> {
        let (store, _) = Host::clients(host, node);
        let port = Simple(kv::Service::new(&store, replies));
        Self::start(port, node, address, without_tokens(security)?)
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
        Self::log_with(node, host, address, options, &Security::default())
    }

    /// Like [`log`](Self::log), with TLS.
    ///
    /// # Errors
    ///
    /// Returns a [`ServerError`] if the server could not start, or if `security` requires tokens,
    /// which this protocol cannot present.
    pub fn log_with(
        node: &Node,
        host: Option<&Host>,
        address: &Address,
        options: log::Options,
        security: &Security,
    ) -> Result<Self, ServerError> {
        let security = without_tokens(security)?;
        let (_, log) = Host::clients(host, node);
        Self::start(Simple(log::Service::new(node, host, &log, options)), node, address, security)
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
        let (kv, log) = Host::clients(host, node);
        let port = ZeroMq::new(node, kv, log);
        Self::start(port, node, address, &Security::default())
    }

    /// Runs bridges for unchanged ZeroMQ programs. If `node` has keys, a socket that connects to one
    /// must use CURVE, unless they are `without_keys`.
    ///
    /// # Errors
    ///
    /// Returns a [`ServerError`] if the server could not start.
    pub fn zeromq_bridges(
        node: &Node,
        host: Option<&Host>,
        bridges: &[ZmqBridge],
        without_keys: bool,
    ) -> Result<Self, ServerError> {
        let keys = node.keys().cloned().filter(|_| !without_keys);
        let (kv, log) = Host::clients(host, node);
        let (port, endpoints) = ZmqBridges::open(node, kv, log, bridges, keys)
            .map_err(|(address, source)| ServerError::Bind { address, source })?;
        let started = Listening::start_on(|_, _| port, node, endpoints, &Security::default());
        Self::new(started, &Address::tcp("*", 0))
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
        let token_file = password_file.map(Path::to_owned);
        Self::redis_with(node, host, address, &Security { token_file, ..Security::default() })
    }

    /// Like [`redis`](Self::redis), with TLS or with only the passwords of the store's identities.
    ///
    /// # Errors
    ///
    /// Returns a [`ServerError`] if the server could not start.
    pub fn redis_with(
        node: &Node,
        host: Option<&Host>,
        address: &Address,
        security: &Security,
    ) -> Result<Self, ServerError> {
        Self::redis_with_options(node, host, address, security, RedisOptions::default())
    }

    /// Like [`redis_with`](Self::redis_with), with settings for outages and for Sentinel clients.
    ///
    /// # Errors
    ///
    /// Returns a [`ServerError`] if the server could not start.
    pub fn redis_with_options(
        node: &Node,
        host: Option<&Host>,
        address: &Address,
        security: &Security,
        options: RedisOptions,
    ) -> Result<Self, ServerError> {
        let (kv, log) = Host::clients(host, node);
        Self::start(Redis::new(node, kv, log, options), node, address, security)
    }

    /// Serves NATS clients on a TCP address; see docs/guide/nats.md.
    ///
    /// # Errors
    ///
    /// Returns a [`ServerError`] if the server could not start.
    pub fn nats(node: &Node, address: &Address, options: NatsOptions) -> Result<Self, ServerError> {
        Self::nats_with(node, None, address, options)
    }

    /// Like [`nats`](Self::nats). `host` holds the replicas of `node`, if it runs any, which streams
    /// then use directly.
    ///
    /// # Errors
    ///
    /// Returns a [`ServerError`] if the server could not start.
    pub fn nats_with(
        node: &Node,
        host: Option<&Host>,
        address: &Address,
        options: NatsOptions,
    ) -> Result<Self, ServerError> {
        let security = options.security();
        let origins = AllowedOrigins::new(&options.origins, security.needs_token());
        let origins = origins.map_err(|reason| ServerError::Start(io::Error::other(reason)))?;
        let websocket = options.websocket.as_ref().map(|address| {
            bind(address)
                .map_err(|source| ServerError::Bind { address: host_and_port(address), source })
        });
        let websocket = websocket.transpose()?;
        let websocket_address = websocket.as_ref().and_then(|it| it.local_addr().ok());
        let bridge = Bridge::open(node, Nats::NAME).map_err(io::Error::other);
        let bridge = bridge.map_err(ServerError::Start)?;
        let setup = NatsSetup { node, host, bridge, options, origins, websocket_address };
        let port = |bound, caller| Nats::new(setup, bound, caller);
        Self::new(Listening::start_with(port, node, address, websocket, &security), address)
    }

    fn start(
        port: impl Port,
        node: &Node,
        address: &Address,
        security: &Security,
    ) -> Result<Self, ServerError> {
        Self::new(Listening::start(port, node, address, security), address)
    }

    fn new(
        started: Result<Listening, ListenError>,
        address: &Address,
    ) -> Result<Self, ServerError> {
        started.map(Self).map_err(|error| match error {
            ListenError::Bind(source) => {
                ServerError::Bind { address: host_and_port(address), source }
            }
            ListenError::Certificate(source) => ServerError::Certificate(source),
            ListenError::Start(source) => ServerError::Start(source),
            ListenError::Tokens(path, source) => ServerError::Passwords { path, source },
        })
    }

    /// Returns the handle that all ports have in common.
    pub fn into_listening(self) -> Listening {
        self.0
    }

    /// Returns the listen address.
    pub fn address(&self) -> SocketAddr {
        self.0.address()
    }

    /// Returns the address on which a NATS server accepts WebSocket connections, if it does.
    pub fn websocket_address(&self) -> Option<SocketAddr> {
        self.0.second_address()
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

fn without_tokens(security: &Security) -> Result<&Security, ServerError> {
    if security.needs_token() {
        Err(ServerError::Start(io::Error::other("this protocol has no tokens")))
    } else {
        Ok(security)
    }
}

impl fmt::Debug for Server {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Server").field("address", &self.address()).finish_non_exhaustive()
    }
}
