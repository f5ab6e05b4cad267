//! The HTTP gateway: metrics, health probes, and an API for programs without a zmesh node.
//!
//! [`Gateway::start`] serves a node on an address. HTTP clients can do what any mesh client can,
//! under the node's name; see docs/reference/http.md. The gateway runs on a dedicated thread, so a
//! large response never delays the node's heartbeats.

// Shell: this module does I/O.

use std::fmt;
use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;

use crate::host::Host;
use crate::node::Node;
use crate::port::listen::{ListenError, Listening, host_and_port};
use crate::status::Build;
use crate::transport::Address;

mod access;
mod api;
mod conditions;
mod contract;
mod entries;
mod feed;
mod fuzz;
mod half_close;
mod health;
mod input;
mod mesh;
mod metrics;
mod output;
mod problem;
mod request;
mod response;
mod routes;
mod server;
mod ttl_leases;
mod upload;
mod watchers;

#[doc(hidden)]
pub use fuzz::parse_request;

use crate::port::tls::{Certificate, Terms};
use crate::port::tokens::Tokens;
use mesh::Mesh;
use server::Server;

/// The configuration of a [`Gateway`].
#[derive(Clone, Debug)]
pub struct Options {
    /// The TCP address to listen on.
    pub address: Address,
    /// The file of accepted bearer tokens. `None` disables authentication.
    pub token_file: Option<PathBuf>,
    /// The certificate file and the private key file. `None` disables TLS.
    pub tls: Option<(PathBuf, PathBuf)>,
    /// The data directory of the node's replicas, used to report free disk space.
    pub data_dir: Option<PathBuf>,
    /// The build information of the program.
    pub build: Build,
}

/// A running HTTP gateway. Dropping it stops the gateway.
pub struct Gateway {
    listening: Listening,
    tcp: Arc<parking_lot::Mutex<Vec<crate::port::traffic::Traffic>>>,
}

/// An error starting the gateway.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum GatewayError {
    /// The address is in use, not permitted, or not local.
    #[error("cannot listen on {address} for HTTP: {source}")]
    Bind {
        /// The address.
        address: String,
        /// The operating system error.
        source: io::Error,
    },
    /// The certificate or its private key is unusable.
    #[error("cannot set up TLS for HTTP: {0}")]
    Certificate(#[source] io::Error),
    /// The thread or its runtime could not be created.
    #[error("cannot start the HTTP gateway: {0}")]
    Start(#[source] io::Error),
    /// The token file is unusable.
    #[error("{path}: {source}", path = path.display())]
    Tokens {
        /// The file.
        path: PathBuf,
        /// The cause.
        source: io::Error,
    },
}

impl Gateway {
    /// Starts serving `node` and the replicas that `host` runs on it.
    ///
    /// # Errors
    ///
    /// Returns a [`GatewayError`] if the gateway could not start.
    pub fn start(node: &Node, host: Option<&Host>, options: Options) -> Result<Self, GatewayError> {
        let Options { address, token_file, tls, data_dir, build } = options;
        let clock = node.clock();
        let tokens = token_file.map(|path| {
            Tokens::open(&path, clock).map_err(|source| GatewayError::Tokens { path, source })
        });
        let terms = Terms { protocols: &[b"http/1.1"], ..Terms::default() };
        let certificate = tls.map(|files| Certificate::open(files, terms, clock));
        let certificate = certificate.transpose().map_err(GatewayError::Certificate)?;
        let mesh = Mesh::new(node, host, build, data_dir);
        let (tcp, connections) = (Arc::clone(&mesh.tcp), Arc::clone(&mesh.connections));
        let server = Server::new(mesh, certificate);
        let listening = Listening::start(server, node, &address, tokens.transpose()?);
        let listening = listening.map_err(|error| match error {
            ListenError::Bind(source) => {
                GatewayError::Bind { address: host_and_port(&address), source }
            }
            ListenError::Start(source) => GatewayError::Start(source),
        })?;
        connections.get_or_init(|| listening.traffic().clone());
        Ok(Self { listening, tcp })
    }

    /// Adds the metrics of a TCP server on this node to the gateway's metrics.
    #[cfg(feature = "tcp")]
    pub fn measure(&self, server: &crate::tcp::Server) {
        self.tcp.lock().push(server.traffic().clone());
    }

    /// Exports the metrics of `others`, and returns the handle that all ports have in common.
    #[doc(hidden)]
    pub fn into_listening<'a>(self, others: impl Iterator<Item = &'a Listening>) -> Listening {
        self.tcp.lock().extend(others.map(|port| port.traffic().clone()));
        self.listening
    }

    /// Returns the listen address.
    pub fn address(&self) -> SocketAddr {
        self.listening.address()
    }

    /// Stops accepting connections and waits up to three seconds for in-flight requests.
    ///
    /// # Cancel safety
    ///
    /// The gateway stops even if the future is dropped.
    pub async fn stop(self) {
        self.listening.stop().await;
    }
}

impl fmt::Debug for Gateway {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Gateway").field("address", &self.address()).finish_non_exhaustive()
    }
}
