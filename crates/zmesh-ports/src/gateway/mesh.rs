//! Shell: What the gateway serves: a node with its replicas, and handles to the store and the log.
//!
//! Everything that a client asks for goes through these public handles, under the name of the node. So it can do
//! what any program on the node could, and no more.

use std::path::PathBuf;
use std::sync::Arc;

use tokio::sync::Semaphore;

use super::feed::Feed;
use crate::host::Host;
use crate::kv::Kv;
use crate::listen::traffic;
use crate::log::Log;
use crate::node::Node;
use crate::status::{Build, Overview, Status};

/// Watches and subscriptions at once. They share what they are sent.
const STREAMS_MAX: usize = 1_536;
/// Streams of a topic at once. Each reads for itself.
const TAILS_MAX: usize = 64;
/// Watches that ask the store at once for what they lack.
const CATCHING_UP_MAX: usize = 16;
/// Bytes of events that wait for all clients together.
const UNSENT_BYTES_MAX: usize = 256 << 20;

/// Requests by their method, their route, and the status of the answer.
pub(super) type Traffic = traffic::Traffic<(&'static str, &'static str, u16)>;

/// A node, and what is reached through it.
#[derive(Clone, Debug)]
pub(super) struct Mesh {
    pub(super) node: Node,
    pub(super) host: Option<Host>,
    pub(super) kv: Kv,
    pub(super) log: Log,
    build: Build,
    /// Where the replicas keep their files.
    pub(super) data_dir: Option<PathBuf>,
    pub(super) feed: Arc<Feed>,
    /// What is left of the limits above.
    pub(super) streams: Arc<Semaphore>,
    pub(super) tails: Arc<Semaphore>,
    pub(super) catching_up: Arc<Semaphore>,
    pub(super) unsent: Arc<Semaphore>,
    /// What other servers of this node count.
    #[cfg(feature = "tcp")]
    pub(super) tcp: Arc<parking_lot::Mutex<Vec<crate::tcp::Traffic>>>,
}

impl Mesh {
    pub(super) fn new(
        node: &Node,
        host: Option<&Host>,
        build: Build,
        data_dir: Option<PathBuf>,
    ) -> Self {
        let (kv, log) = Host::clients(host, node);
        let [streams, tails, catching_up, unsent] =
            [STREAMS_MAX, TAILS_MAX, CATCHING_UP_MAX, UNSENT_BYTES_MAX]
                .map(|limit| Arc::new(Semaphore::new(limit)));
        Self {
            node: node.clone(),
            host: host.cloned(),
            feed: Arc::new(Feed::new(kv.clone())),
            kv,
            log,
            build,
            data_dir,
            streams,
            tails,
            catching_up,
            unsent,
            #[cfg(feature = "tcp")]
            tcp: Arc::default(),
        }
    }

    /// The status of the node, as `zmesh status` shows it.
    pub(super) async fn status(&self) -> Status {
        self.overview().await.status
    }

    /// The same with missing links and latencies.
    pub(super) async fn overview(&self) -> Overview {
        let log = self.host.as_ref().map(Host::log).unwrap_or_default();
        let store = self.host.as_ref().map(Host::store);
        Overview::of(&self.node, store, log, self.build.clone()).await
    }
}
