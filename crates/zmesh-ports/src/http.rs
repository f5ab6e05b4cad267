//! The HTTP gateway: metrics, health probes, and an API for programs without a zmesh node.
//!
//! [`Gateway::start`] serves a node on an address. HTTP clients can do what the policy allows
//! their identity; see docs/reference/http.md. The gateway runs on a dedicated thread, so a
//! large response never delays the node's heartbeats.

// Shell: this module does I/O.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::{fmt, io};

use zmesh_node::Node;

use crate::host::Host;
use crate::port::Security;
use crate::port::listen::{ListenError, Listening, host_and_port};
use crate::status::Build;
use crate::transport::Address;

mod access;
mod actions;
mod api;
mod conditions;
mod consumers;
mod cors;
mod entries;
mod feed;
mod fuzz;
mod half_close;
mod health;
mod input;
mod list;
mod mesh;
mod metrics;
mod monitor;
mod output;
mod page;
mod problem;
mod request;
mod response;
mod routes;
mod server;
mod site;
mod upload;
mod watchers;

pub use fuzz::parse_request;
use mesh::Mesh;
use server::HttpServer;
use site::PublicSite;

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

/// Who may use a [`Gateway`] and from where, in addition to its [`Options`].
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Exposure {
    /// Whether every client must present a token even without a token file, so that only the
    /// identities in the store get in.
    pub requires_token: bool,
    /// The URL at which clients reach the gateway through a proxy, such as
    /// `https://ops.example/zmesh/`.
    pub public_url: Option<String>,
    /// The origins whose pages may call the gateway (CORS), such as `https://app.example`. If
    /// clients need a token, `*` allows any.
    pub origins: Vec<String>,
    /// Whether `/varz` and `/jsz` serve clients without a token, as the identity `anonymous-http`.
    pub has_open_nats_monitoring: bool,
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
    /// The public URL or an origin of the [`Exposure`] is invalid.
    #[error("cannot start the HTTP gateway: {0}")]
    Exposure(String),
}

impl Gateway {
    /// Starts serving `node` and the replicas that `host` runs on it.
    ///
    /// # Errors
    ///
    /// Returns a [`GatewayError`] if the gateway could not start.
    pub fn start(node: &Node, host: Option<&Host>, options: Options) -> Result<Self, GatewayError> {
        Self::start_with(node, host, options, Exposure::default())
    }

    /// Like [`start`](Self::start), behind a proxy, for other origins, or with only the tokens of
    /// the store's identities.
    ///
    /// # Errors
    ///
    /// Returns a [`GatewayError`] if the gateway could not start.
    pub fn start_with(
        node: &Node,
        host: Option<&Host>,
        options: Options,
        exposure: Exposure,
    ) -> Result<Self, GatewayError> {
        let Options { address, token_file, tls, data_dir, build } = options;
        let Exposure { requires_token, public_url, origins, has_open_nats_monitoring } = exposure;
        let security = Security { token_file, requires_token, tls, client_ca: None };
        let site = PublicSite::new(public_url.as_deref(), &origins, security.needs_token());
        let mut site = site.map_err(GatewayError::Exposure)?;
        site.has_open_monitoring = has_open_nats_monitoring;
        let mesh = Mesh::new(node, host, build, data_dir);
        let tcp = Arc::clone(&mesh.tcp);
        let connections = Arc::clone(&mesh.connections);
        let server = HttpServer::new(mesh, site);
        let listening = Listening::start(server, node, &address, &security);
        let listening = listening.map_err(|error| match error {
            ListenError::Bind(source) => {
                GatewayError::Bind { address: host_and_port(&address), source }
            }
            ListenError::Certificate(source) => GatewayError::Certificate(source),
            ListenError::Start(source) => GatewayError::Start(source),
            ListenError::Tokens(path, source) => GatewayError::Tokens { path, source },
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
