//! Shell: A node over HTTP: metrics, probes, and an API for programs that have no zmesh.
//!
//! [`Gateway::start`] serves a node at an address. What clients may do is what a client of the mesh may do, under the
//! name of the node; docs/reference/http.md describes it. The gateway has a thread of its own: however large an answer is, it
//! holds up no heartbeat of the node.

use std::fmt;
use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;

use crate::host::Host;
use crate::listen::{ListenError, Listening, host_and_port};
use crate::node::Node;
use crate::status::Build;
use crate::transport::Address;

mod access;
mod api;
mod entries;
mod feed;
mod health;
mod mesh;
mod metrics;
mod problem;
mod request;
mod response;
mod routes;
mod server;
mod tls;
mod watchers;

use crate::listen::tokens::Tokens;
use mesh::Mesh;
use server::{CONNECTIONS_MAX, Server};
use tls::Certificate;

/// How a node is served.
#[derive(Clone, Debug)]
pub struct Options {
    /// Where to listen; always TCP.
    pub address: Address,
    /// The file with the tokens that clients may show; none if everybody who reaches the address may come in.
    pub token_file: Option<PathBuf>,
    /// The files with a certificate and with its secret key; none for no TLS.
    pub tls: Option<(PathBuf, PathBuf)>,
    /// Where the replicas of the node keep their files, to tell how much room there is.
    pub data_dir: Option<PathBuf>,
    /// What only the program knows about itself.
    pub build: Build,
}

/// A node that is served over HTTP, until this is dropped.
pub struct Gateway {
    listening: Listening,
    #[cfg(feature = "tcp")]
    tcp: Arc<parking_lot::Mutex<Vec<crate::tcp::Traffic>>>,
}

/// Why a node is not served.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum GatewayError {
    /// The address is taken, forbidden, or does not exist here.
    #[error("cannot listen on {address} for HTTP: {source}")]
    Bind {
        /// The address.
        address: String,
        /// What the system said.
        source: io::Error,
    },
    /// The certificate or its key cannot be used.
    #[error("no TLS for HTTP: {0}")]
    Certificate(#[source] io::Error),
    /// The system gives no thread, or no timer.
    #[error("cannot start HTTP: {0}")]
    Start(#[source] io::Error),
    /// The file of tokens cannot be used.
    #[error("{path}: {source}", path = path.display())]
    Tokens {
        /// The file.
        path: PathBuf,
        /// What is wrong with it.
        source: io::Error,
    },
}

impl Gateway {
    /// Serves `node`, with the replicas that it runs.
    ///
    /// # Errors
    ///
    /// [`GatewayError`]: nothing is served.
    pub fn start(node: &Node, host: Option<&Host>, options: Options) -> Result<Self, GatewayError> {
        let Options { address, token_file, tls, data_dir, build } = options;
        let clock = node.clock();
        let tokens = token_file.map(|path| {
            Tokens::open(&path, clock).map_err(|source| GatewayError::Tokens { path, source })
        });
        let certificate = tls.map(|files| Certificate::open(files, clock));
        let certificate = certificate.transpose().map_err(GatewayError::Certificate)?;
        let mesh = Mesh::new(node, host, build, data_dir);
        #[cfg(feature = "tcp")]
        let tcp = Arc::clone(&mesh.tcp);
        let server = Arc::new(Server::new(mesh, tokens.transpose()?, certificate));
        let serve = move |stream, quota, stop| Arc::clone(&server).take(stream, quota, stop);
        let listening = Listening::start("zmesh-http", &address, CONNECTIONS_MAX, serve);
        let listening = listening.map_err(|error| match error {
            ListenError::Bind(source) => {
                GatewayError::Bind { address: host_and_port(&address), source }
            }
            ListenError::Start(source) => GatewayError::Start(source),
        })?;
        Ok(Self {
            listening,
            #[cfg(feature = "tcp")]
            tcp,
        })
    }

    /// Shows what another server of the node counts among its metrics.
    #[cfg(feature = "tcp")]
    pub fn measure(&self, server: &crate::tcp::Server) {
        self.tcp.lock().push(server.traffic().clone());
    }

    /// Where it listens.
    pub fn address(&self) -> SocketAddr {
        self.listening.address()
    }

    /// Takes no more connections, and returns when the requests under way are answered, or after a second.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future stops it nevertheless.
    pub async fn stop(self) {
        self.listening.stop().await;
    }
}

impl fmt::Debug for Gateway {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Gateway").field("address", &self.address()).finish_non_exhaustive()
    }
}
