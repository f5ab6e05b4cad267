//! Shell: The store and the log over plain TCP.
//!
//! [`Server::kv`] has SET, GET, CLEAR and PING; [`Server::log`] appends and reads records. docs/reference/tcp.md describes
//! every byte. Whoever reaches the address may read and write: neither protocol has keys or tokens.
//! [`Server::redis`] is for clients of Redis, and may ask for a password; see docs/reference/redis.md.
//!
//! All write through the same clients as every program of the mesh, with the same guarantees, and on any node. The
//! requests of one connection are done one after the other, in their order.

use std::fmt;
use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use tokio::task::JoinSet;

use crate::host::Host;
use crate::listen::tokens::Tokens;
use crate::listen::{ListenError, Listening, host_and_port};
use crate::node::Node;
use crate::transport::Address;

mod connection;
pub mod kv;
pub mod log;
mod redis;
mod wire;

use connection::Connections;
pub use connection::Traffic;
pub use wire::{Decode, Decoded, Malformed};

/// Serves one of the protocols, until it is dropped.
pub struct Server {
    listening: Listening,
    traffic: Traffic,
    /// Until when other nodes may send clients here.
    announced: Option<log::RequiredLabel>,
    /// What runs beside the connections.
    tasks: JoinSet<()>,
}

/// Why a protocol is not served.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ServerError {
    /// The address is taken, forbidden, or does not exist here.
    #[error("cannot listen on {address}: {source}")]
    Bind {
        /// The address.
        address: String,
        /// What the system said.
        source: io::Error,
    },
    /// The file with the passwords cannot be used.
    #[error("cannot use the passwords in {}: {source}", path.display())]
    Passwords {
        /// The file.
        path: PathBuf,
        /// What is wrong with it.
        source: io::Error,
    },
    /// The system gives no thread, or no timer.
    #[error("cannot serve clients over TCP: {0}")]
    Start(#[source] io::Error),
}

impl Server {
    /// Serves the store at an address, which always is one of TCP. `host` has the replicas of `node`, if it runs any.
    ///
    /// # Errors
    ///
    /// [`ServerError`]: nothing is served.
    pub fn kv(
        node: &Node,
        host: Option<&Host>,
        address: &Address,
        replies: kv::Replies,
    ) -> Result<Self, ServerError> {
        let (store, _) = Host::clients(host, node);
        Self::start("zmesh-tcp-kv", node, address, kv::Service::new(store, replies))
    }

    /// Serves a topic at an address, likewise.
    ///
    /// # Errors
    ///
    /// [`ServerError`]: nothing is served.
    pub fn log(
        node: &Node,
        host: Option<&Host>,
        address: &Address,
        options: log::Options,
    ) -> Result<Self, ServerError> {
        let (_, log) = Host::clients(host, node);
        let service = log::Service::new(node, host, &log, options);
        let server = Self::start("zmesh-tcp-log", node, address, service)?;
        let announced = log::RequiredLabel::new(node, server.address());
        Ok(Self { announced: Some(announced), ..server })
    }

    /// Serves clients of Redis at an address, likewise. They have to show one of the passwords in
    /// `password_file`, if there is one: one in each line, of at least 16 characters.
    ///
    /// # Errors
    ///
    /// [`ServerError`]: nothing is served.
    ///
    /// # Panics
    ///
    /// Outside a runtime of tokio.
    pub fn redis(
        node: &Node,
        host: Option<&Host>,
        address: &Address,
        password_file: Option<&Path>,
    ) -> Result<Self, ServerError> {
        let passwords = password_file.map(|path| {
            Tokens::open(path, node.clock())
                .map_err(|source| ServerError::Passwords { path: path.to_owned(), source })
        });
        let (traffic, clients) = (Traffic::new("redis"), Host::clients(host, node));
        let port =
            Arc::new(redis::Port::new(node, clients, passwords.transpose()?, traffic.clone()));
        let maintain = Arc::clone(&port).maintain();
        let serve = move |stream, quota, stop| redis::serve(Arc::clone(&port), stream, quota, stop);
        let listening =
            Listening::start("zmesh-redis", address, connection::CONNECTIONS_MAX, serve);
        let mut server = Self::started(listening, address, traffic)?;
        server.tasks.spawn(maintain);
        Ok(server)
    }

    fn start<P: connection::Protocol>(
        name: &'static str,
        node: &Node,
        address: &Address,
        protocol: P,
    ) -> Result<Self, ServerError> {
        let traffic = Traffic::new(P::NAME);
        let connections = Arc::new(Connections::new(protocol, node.clock(), traffic.clone()));
        let serve = move |stream, quota, stop| Arc::clone(&connections).serve(stream, quota, stop);
        let listening = Listening::start(name, address, connection::CONNECTIONS_MAX, serve);
        Self::started(listening, address, traffic)
    }

    fn started(
        listening: Result<Listening, ListenError>,
        address: &Address,
        traffic: Traffic,
    ) -> Result<Self, ServerError> {
        let listening = listening.map_err(|error| match error {
            ListenError::Bind(source) => {
                ServerError::Bind { address: host_and_port(address), source }
            }
            ListenError::Start(source) => ServerError::Start(source),
        })?;
        Ok(Self { listening, traffic, announced: None, tasks: JoinSet::new() })
    }

    /// Where it listens.
    pub fn address(&self) -> SocketAddr {
        self.listening.address()
    }

    /// What it counts.
    pub fn traffic(&self) -> &Traffic {
        &self.traffic
    }

    /// Takes no more connections, and returns when the requests under way are answered, or after a second.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future stops it nevertheless.
    pub async fn stop(self) {
        drop(self.announced);
        self.listening.stop().await;
    }
}

impl fmt::Debug for Server {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Server").field("address", &self.address()).finish_non_exhaustive()
    }
}
