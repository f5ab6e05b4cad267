//! Runs a node as `zmesh serve` does, inside your own program.
//!
//! A [`Server`] takes the binary's [settings](crate::config). It creates or joins a cluster,
//! reloads its allow-list, fits its queues and the store into its memory, takes scheduled backups,
//! serves its ports and its status, and stops in order. The binary only adds flags, signals, log
//! output and the export of spans, so a server ignores the settings `log` and `node.otlp`.
//!
//! A server plans with all the memory of its process, so set `memory.max` to leave some for the
//! rest of your program. It also raises the process's soft limit of open files to the hard limit.
//!
//! # Examples
//!
//! ```
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! use zmesh::{config::Settings, serve::Server};
//!
//! let dir = tempfile::tempdir()?;
//! let mut settings = Settings::default();
//! settings.node.id = Some("n1".parse()?);
//! settings.node.bind = Some("tcp://127.0.0.1:0".parse()?);
//! settings.replica.data_dir = Some(dir.path().into());
//!
//! let server = Server::builder(settings).create_cluster(None).start().await?;
//! server.kv().set("colour", "green").await?;
//! server.stop().await;
//! # Ok(()) }
//! ```

// Shell: this module does I/O.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use ports::Ports;
use tokio::task::JoinSet;
use zmesh_server::internals::*;
use zmesh_server::serve::threads::{CLOSE_TIMEOUT, RaftThreads};

use crate::Node;
use crate::access::JoinToken;
use crate::config::{Config, Written};
use crate::host::Host;
use crate::join::Token;
use crate::kv::Kv;
use crate::log::Log;

pub(crate) mod builder;
mod enforcement;
mod enrollment;
mod error;
pub(crate) mod files;
mod founding;
pub(crate) mod memory;
mod options;
mod ports;
mod startup;

pub use builder::{PreparedServer, ServerBuilder};
pub use error::{Error, ErrorKind};

/// How long the program's own replicas may take to transfer their leadership.
const RESIGN_TIMEOUT: Duration = Duration::from_secs(1);

/// Time that a stopping node has to finish in-flight requests.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(3);
/// Time that a stopping node has to refuse the requests that were sent to its closed replicas.
const WITHDRAWAL_TIMEOUT: Duration = Duration::from_millis(500);

/// A running node with its replicas, ports and background tasks. See the [module](self).
///
/// End it with [`run_until`](Self::run_until) or [`stop`](Self::stop). Dropping it is safe for the
/// data, but neither finishes requests nor transfers leadership, and the node and its replicas run
/// for as long as handles to them exist.
#[derive(Debug)]
#[must_use = "dropping a server stops it"]
pub struct Server {
    // The fields are dropped in this order.
    /// The tasks that end first, because they write to the cluster.
    duties: JoinSet<Infallible>,
    ports: Ports,
    host: Option<Host>,
    _threads: RaftThreads,
    /// The tasks that protect the node until it has stopped.
    _watchers: JoinSet<()>,
    node: Node,
    config: Config,
    first_token: Option<(Token, JoinToken)>,
    admin_token_file: Option<PathBuf>,
}

/// Why a server shuts down.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum Ending {
    Asked,
    /// Requests in flight cannot succeed, so they are not awaited.
    Failed,
}

impl Server {
    /// Returns a builder for a server with these [`Settings`](crate::config::Settings), or with
    /// [`Written`] settings, such as those of a file.
    pub fn builder(settings: impl Into<Written>) -> ServerBuilder {
        ServerBuilder::new(settings.into())
    }

    /// Returns the node, on which the program can register its own handlers.
    pub const fn node(&self) -> &Node {
        &self.node
    }

    /// Returns the replicas, if the node is a member.
    pub const fn host(&self) -> Option<&Host> {
        self.host.as_ref()
    }

    /// Returns a client of the store, which uses the local replica if there is one.
    pub fn kv(&self) -> Kv {
        Host::clients(self.host(), &self.node).0
    }

    /// Returns a client of the topics, which uses the local replicas if there are any.
    pub fn log(&self) -> Log {
        Host::clients(self.host(), &self.node).1
    }

    /// Returns the configuration in effect.
    pub const fn config(&self) -> &Config {
        &self.config
    }

    /// Returns the address of each configured port, by its name: `http`, `nats`, `nats_websocket`,
    /// `redis`, `tcp_kv`, `tcp_log` or `zmq`.
    pub fn ports(&self) -> BTreeMap<&'static str, SocketAddr> {
        self.ports.addresses()
    }

    /// Returns the token that admits further members, with the cluster's record of it, if this
    /// start has [created the cluster](ServerBuilder::create_cluster).
    /// [`join::issue`](crate::join::issue) creates further tokens.
    pub fn first_token(&self) -> Option<(&Token, &JoinToken)> {
        self.first_token.as_ref().map(|(token, record)| (token, record))
    }

    /// Returns the file with the administrator's token, if this node keeps one.
    pub fn admin_token_file(&self) -> Option<&Path> {
        self.admin_token_file.as_deref()
    }

    /// Runs until `shutdown` completes or a replica fails, and then [stops](Self::stop).
    ///
    /// The server works without this call, but nothing else reports that a replica has failed.
    ///
    /// # Errors
    ///
    /// An [`Error`] of the kind `Disk`, `Corrupt` or `Settings`, after the server has stopped.
    ///
    /// # Panics
    ///
    /// Resumes the panic of a background task of the server.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future drops the server.
    pub async fn run_until(mut self, shutdown: impl Future) -> Result<(), Error> {
        let ended = tokio::select! {
            biased;
            error = failure(&self.node, self.host.as_ref(), &self.config) => Err(error),
            _ = shutdown => Ok(()),
            Some(Err(task)) = self.duties.join_next() => match task.try_into_panic() {
                Ok(panic) => std::panic::resume_unwind(panic),
                // The runtime of the task has ended, and the node with it.
                Err(_cancelled) => Ok(()),
            },
        };
        self.shut_down(if ended.is_ok() { Ending::Asked } else { Ending::Failed }).await;
        ended
    }

    /// Stops accepting requests, finishes those in flight, transfers leadership, closes the data
    /// directory and notifies the peers. Each step has a deadline.
    ///
    /// To let the program's own consumers and locks finish too, end them first.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future drops the server.
    pub async fn stop(self) {
        self.shut_down(Ending::Asked).await;
    }

    async fn shut_down(mut self, ending: Ending) {
        self.duties.shutdown().await;
        std::mem::take(&mut self.ports).stop().await;
        if ending == Ending::Asked {
            self.node.finish(DRAIN_TIMEOUT).await;
        }
        if let Some(host) = self.host.take() {
            let replicas = zmesh_member::replicas_of(&self.node);
            let own = replicas.iter().filter(|(name, _)| host.replicas().all(|it| it.0 != *name));
            for resigning in Vec::from_iter(own.map(|(_, it)| it.resign(RESIGN_TIMEOUT))) {
                resigning.await;
            }
            // A hung disk must not keep the process from exiting.
            drop(tokio::time::timeout(CLOSE_TIMEOUT, host.close()).await);
            // Peers send to a replica until they learn that it has closed. A request that crossed
            // the goodbye would have an unknown outcome, whereas a refused one goes elsewhere.
            self.node.finish(WITHDRAWAL_TIMEOUT).await;
        }
        self.node.stop().await;
    }
}

/// Waits until a replica stops or cannot form its Raft group; never returns if there is none.
async fn failure(node: &Node, host: Option<&Host>, config: &Config) -> Error {
    let Some((host, replica)) = host.zip(config.replica.as_ref()) else {
        return std::future::pending().await;
    };
    tokio::select! {
        biased;
        (name, stopped) = host.stopped() => {
            tracing::error!(replica = name, reason = stopped.reason, "replica failed");
            Error::stopped(stopped, &replica.data_dir)
        }
        disagreement = host.disagreement(node) => disagreement.into(),
    }
}
