//! Shell: The state that handlers share: the node, its replicas, and store and log handles.
//!
//! Every client request goes through these public handles, under the node's name. A client can
//! therefore do what any program on the node could, and no more.

use std::path::PathBuf;
use std::sync::{Arc, OnceLock};

use tokio::sync::Semaphore;

use super::feed::Feed;
use super::output::Replies;
use super::ttl_leases::TtlLeases;
use crate::host::Host;
use crate::kv::command::extension::ExtendedQuery;
use crate::kv::{Kv, Usage};
use crate::log::Log;
use crate::node::Node;
use crate::port::traffic;
use crate::status::{Build, Overview, Status};

/// The maximum number of concurrent watches and subscriptions. These streams share their event
/// data.
const STREAMS_MAX: usize = 1_536;
/// The maximum number of concurrent topic streams, each of which reads independently.
const TAILS_MAX: usize = 64;
/// The maximum number of watches that concurrently query the store to catch up.
const CATCHING_UP_MAX: usize = 16;

/// Request metrics by method, route and response status.
pub(super) type Traffic = traffic::Latencies<(&'static str, &'static str, u16)>;

/// A node and the services reachable through it.
#[derive(Clone, Debug)]
pub(super) struct Mesh {
    pub(super) node: Node,
    pub(super) host: Option<Host>,
    pub(super) kv: Kv,
    pub(super) log: Log,
    build: Build,
    /// The data directory of the replicas.
    pub(super) data_dir: Option<PathBuf>,
    pub(super) feed: Arc<Feed>,
    pub(super) ttl_leases: Arc<TtlLeases>,
    pub(super) replies: Replies,
    /// This semaphore and the next two enforce the `*_MAX` limits.
    pub(super) streams: Arc<Semaphore>,
    pub(super) tails: Arc<Semaphore>,
    pub(super) catching_up: Arc<Semaphore>,
    /// The counters of the gateway's own connections, once it listens.
    pub(super) connections: Arc<OnceLock<traffic::Traffic>>,
    /// The counters of this node's TCP servers.
    pub(super) tcp: Arc<parking_lot::Mutex<Vec<traffic::Traffic>>>,
}

impl Mesh {
    pub(super) fn new(
        node: &Node,
        host: Option<&Host>,
        build: Build,
        data_dir: Option<PathBuf>,
    ) -> Self {
        let (kv, log) = Host::clients(host, node);
        let [streams, tails, catching_up] =
            [STREAMS_MAX, TAILS_MAX, CATCHING_UP_MAX].map(|limit| Arc::new(Semaphore::new(limit)));
        let replies = Replies::new(node.budget().clone());
        Self {
            node: node.clone(),
            host: host.cloned(),
            feed: Arc::new(Feed::new(kv.clone(), replies.clone())),
            replies,
            ttl_leases: Arc::default(),
            kv,
            log,
            build,
            data_dir,
            streams,
            tails,
            catching_up,
            connections: Arc::default(),
            tcp: Arc::default(),
        }
    }

    /// Returns the node's status, as `zmesh status` shows it.
    pub(super) async fn status(&self) -> Status {
        self.overview().await.status
    }

    /// Returns the store's usage according to this node's replica, if it has one that is running.
    pub(super) async fn local_usage(&self) -> Option<Usage> {
        let store = self.host.as_ref()?.store();
        let applied = store.read_stale(ExtendedQuery::Usage.encode().ok()?).await.ok()?;
        Usage::decode(&applied.response).ok()
    }

    /// Returns the node's status, plus missing links and latencies.
    pub(super) async fn overview(&self) -> Overview {
        let log = self.host.as_ref().map(Host::log).unwrap_or_default();
        let store = self.host.as_ref().map(Host::store);
        Overview::of(&self.node, store, log, self.build.clone()).await
    }
}
