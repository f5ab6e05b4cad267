//! Shell: The state that handlers share: the node, its replicas, and store and log handles.
//!
//! A handler gets handles that act on behalf of its caller, so the mesh and the replicas apply the
//! policy. It must check or filter what it takes from the node's own handles or replicas.

use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use tokio::sync::Semaphore;
use tokio::time::timeout;
use zmesh_base::erased;
use zmesh_base::limit::{HTTP_STREAMS, HTTP_TOPIC_STREAMS};
use zmesh_commands::internals::*;
use zmesh_mesh::internals::*;
use zmesh_node::__private::is_stalled;
use zmesh_node::Node;
use zmesh_protocol::codec::Row;
use zmesh_server::internals::*;

use super::actions::ConsoleActions;
use super::feed::WatchFeed;
use super::monitor::Monitor;
use super::output::ReplyBudget;
use crate::access::Identity;
use crate::host::Host;
use crate::kv::table::GetUsage;
use crate::kv::{Kv, Usage};
use crate::log::Log;
use crate::port::traffic;
use crate::status::{Build, Overview, Status};

/// The maximum number of watches that concurrently query the store to catch up.
const CATCHING_UP_MAX: usize = 16;
/// How long a probe or a scrape waits for the usage of the store.
const USAGE_TIMEOUT: Duration = Duration::from_secs(2);

/// Request metrics by method, route and response status.
pub(super) type RouteMetrics = traffic::Latencies<(&'static str, &'static str, u16)>;

/// A node and the services reachable through it.
#[derive(Clone, Debug)]
pub(super) struct Mesh {
    pub(super) node: Node,
    pub(super) host: Option<Host>,
    pub(super) kv: Kv,
    pub(super) log: Log,
    pub(super) own: Arc<Own>,
    build: Build,
    /// The data directory of the replicas.
    pub(super) data_dir: Option<PathBuf>,
    pub(super) feed: Arc<WatchFeed>,
    pub(super) monitor: Arc<Monitor>,
    pub(super) actions: Arc<ConsoleActions>,
    pub(super) replies: ReplyBudget,
    /// This semaphore and the next two enforce the `*_MAX` limits.
    pub(super) streams: Arc<Semaphore>,
    pub(super) tails: Arc<Semaphore>,
    pub(super) catching_up: Arc<Semaphore>,
    /// The counters of the gateway's own connections, once it listens.
    pub(super) connections: Arc<OnceLock<traffic::Traffic>>,
    /// The counters of this node's TCP servers.
    pub(super) tcp: Arc<parking_lot::Mutex<Vec<traffic::Traffic>>>,
}

/// The node's own handles, which no caller's rights limit.
#[derive(Debug)]
pub(super) struct Own {
    pub(super) node: Node,
    pub(super) kv: Kv,
}

impl Mesh {
    pub(super) fn new(
        node: &Node,
        host: Option<&Host>,
        build: Build,
        data_dir: Option<PathBuf>,
    ) -> Self {
        let (kv, log) = Host::clients(host, node);
        let [streams, tails, catching_up] = [HTTP_STREAMS, HTTP_TOPIC_STREAMS, CATCHING_UP_MAX]
            .map(|limit| Arc::new(Semaphore::new(limit)));
        let replies = ReplyBudget::new(node.budget().clone());
        Self {
            node: node.clone(),
            host: host.cloned(),
            feed: Arc::new(WatchFeed::new(kv.clone(), replies.clone())),
            actions: Arc::new(ConsoleActions::new(node, replies.clone())),
            replies,
            monitor: Arc::new(Monitor::new(node, host, build.clone())),
            own: Arc::new(Own { node: node.clone(), kv: kv.clone() }),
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

    /// Returns the same state with handles that act on behalf of `identity`.
    pub(super) fn on_behalf_of(&self, identity: &Identity) -> Self {
        Self {
            node: self.node.on_behalf_of(identity.clone()),
            kv: self.kv.on_behalf_of(identity.clone()),
            log: self.log.on_behalf_of(identity.clone()),
            ..self.clone()
        }
    }

    /// Returns the node's status, as `zmesh status` shows it.
    pub(super) async fn status(&self) -> Status {
        self.overview().await.status
    }

    /// Returns the store's usage according to this node's replica, if it has one that responds.
    pub(super) async fn local_usage(&self) -> Option<Usage> {
        let store = self.host.as_ref().filter(|_| !is_stalled(self.own.kv.client()))?.store();
        let read = store.read_stale(GetUsage {}.request().ok()?);
        let applied = timeout(USAGE_TIMEOUT, read).await.ok()?.ok()?;
        Usage::decode(&applied.response).ok()
    }

    /// Returns the node's status, plus missing links and latencies.
    #[erased]
    pub(super) async fn overview(&self) -> Overview {
        let log = self.host.as_ref().map(Host::log).unwrap_or_default();
        let store = self.host.as_ref().map(Host::store);
        Overview::of(&self.own.node, store, log, self.build.clone()).await
    }
}
