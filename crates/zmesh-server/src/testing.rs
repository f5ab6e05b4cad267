//! An in-process cluster of real nodes, for testing programs that use this crate.
//!
//! The page of `zmesh::testing` describes it for users.

// Shell: this module does I/O.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use tempfile::TempDir;
use tokio::time::Instant;
use zmesh_base::member::Role;
use zmesh_member::Replica;
use zmesh_mesh::WaitError;
use zmesh_mesh::link::heartbeat::Heartbeat;
use zmesh_mesh::message::peer_choice::Filter;
use zmesh_node::Node;
use zmesh_replica::Progress;

use crate::host::{Host, HostError};
use crate::id::{InvalidNodeId, NodeId};
use crate::kv::{Kv, SERVICE};
use crate::log::Log;
use crate::transport::memory::Network;
use crate::transport::{self, Address};
use crate::wal;

mod health;
mod levels;
pub(crate) mod power;
mod running;
mod services;

use running::{Launch, RunningNode};
use services::CustomService;
use zmesh_base::internals;
use zmesh_member::internals::*;

/// How long a cluster may take to form and elect a leader, even on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(30);
/// The polling interval for conditions that raise no event.
const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// The first port of nodes in a [`Network`], where addresses are just names.
const MEMORY_PORT: u16 = 7001;

/// Nodes with replicas of the key-value store, plus a client, in one process.
///
/// The nodes are named `n1`, `n2` and so on; methods identify them by an index starting at 0. They
/// listen on ephemeral ports and keep their data in a temporary directory that is deleted with the
/// cluster. The [client](Self::client) runs on the caller's runtime, which may be of any flavor.
///
/// Dropping the cluster kills every node and waits for its thread.
///
/// # Examples
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// use std::time::Duration;
/// use zmesh::testing::TestCluster;
///
/// let mut cluster = TestCluster::start(3).await?;
/// let kv = cluster.kv();
/// kv.set("colour", "green").await?;
///
/// let leader = cluster.leader().await?;
/// cluster.kill(leader);
/// let found = kv.get("colour").await?.expect("it was acknowledged");
/// assert_eq!(found.value.as_ref(), b"green");
///
/// cluster.restart(leader).await?;
/// cluster.wait_healthy(Duration::from_secs(20)).await?;
/// # Ok(()) }
/// ```
#[derive(Debug)]
pub struct TestCluster {
    members: Vec<TestMember>,
    client: Node,
    /// The number of clients created so far, used to give each a unique name.
    clients: AtomicUsize,
    config: Arc<SharedConfig>,
    dir: TempDir,
}

/// Configures a cluster before it starts. See [`TestCluster::builder`].
#[derive(Debug)]
#[must_use = "a builder does nothing until it is started"]
pub struct TestClusterBuilder {
    nodes: usize,
    config: SharedConfig,
}

/// The configuration shared by all nodes.
#[derive(Clone, Debug)]
struct SharedConfig {
    heartbeat: Heartbeat,
    options: zmesh_replica::Options,
    wal: wal::Options,
    sync: zmesh_replica::SyncMode,
    memory_disks: bool,
    network: Option<Network>,
    members: Vec<NodeId>,
    services: Vec<CustomService>,
    log_groups: u16,
    /// The newest feature level that the nodes support.
    level: u32,
}

/// One node, with the state that survives its restarts.
#[derive(Debug)]
struct TestMember {
    id: NodeId,
    /// The directory of all the node's replicas. `store_dir` is the store's subdirectory.
    data_dir: PathBuf,
    store_dir: PathBuf,
    /// Whether the node joins after the cluster has formed.
    join: bool,
    /// The node's current or last listen address, which it reuses on restart if possible.
    address: Option<Address>,
    /// The node's in-memory disk, or `None` if it uses the real `data_dir`.
    disk: Option<wal::MemoryDisk>,
    running: Option<RunningNode>,
}

/// An error from a test cluster.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum TestError {
    /// The trust rules do not allow dialing a node's address.
    #[error(transparent)]
    Dial(#[from] zmesh_mesh::link::trust::NotDialed),
    /// A name is not a valid node id.
    #[error(transparent)]
    Name(#[from] InvalidNodeId),
    /// The cluster did not reach the expected state in time. The nodes keep running.
    #[error("cluster not ready within {within:?}: {missing}")]
    NotYet {
        /// The timeout.
        within: Duration,
        /// The condition that was still unmet.
        missing: String,
    },
    /// The replicas of a node did not start.
    #[error(transparent)]
    Host(#[from] HostError),
    /// A node did not start.
    #[error("{node} did not start: {source}")]
    Start {
        /// The node.
        node: NodeId,
        /// The cause.
        source: zmesh_mesh::StartError,
    },
    /// A directory, a thread or a runtime could not be created.
    #[error(transparent)]
    System(#[from] std::io::Error),
    /// The client did not find its peers.
    #[error("the client did not find its peers: {0}")]
    Wait(#[from] WaitError),
}

#[internals]
impl TestClusterBuilder {
    /// Sets the failure detection timing [default: a ping every 100 ms, lost after 2 s].
    pub fn heartbeat(mut self, heartbeat: Heartbeat) -> Self {
        self.config.heartbeat = heartbeat;
        self
    }

    /// Sets the replicas' timeouts and limits [default: [`zmesh_replica::Options::default`], with
    /// followers checked every 100 ms].
    pub fn options(mut self, options: zmesh_replica::Options) -> Self {
        self.config.options = options;
        self
    }

    /// Sets the WAL options [default: segments of 4 MiB and no reserve].
    #[internal]
    pub(crate) fn wal(mut self, options: wal::Options) -> Self {
        self.config.wal = options;
        self
    }

    /// Uses an in-memory network instead of sockets, so that a test can inject faults.
    pub fn network(mut self, network: Network) -> Self {
        self.config.network = Some(network);
        self
    }

    /// Sets the log's number of Raft groups [default: 0, no log; at most 16].
    /// [`TestCluster::wait_healthy`] waits for them as it does for the store.
    pub fn log_groups(mut self, groups: u16) -> Self {
        self.config.log_groups = groups;
        self
    }

    /// Also runs a replica of a custom state machine on every node, as the service `name`. Its
    /// client is [`Client`](zmesh_client::replica::Client). [`TestCluster::wait_healthy`] does not check it.
    pub fn service<M: zmesh_replica::StateMachine + Send + 'static>(
        mut self,
        name: &'static str,
        machine: impl Fn() -> M + Send + Sync + 'static,
    ) -> Self {
        self.config.services.push(CustomService::new(name, machine));
        self
    }

    /// Starts every node and the client, and waits until the cluster is healthy.
    ///
    /// # Errors
    ///
    /// Returns a [`TestError`] after stopping everything that was started.
    pub async fn start(self) -> Result<TestCluster, TestError> {
        let dir = tempfile::tempdir()?;
        let mut config = self.config;
        let name = |number: usize| NodeId::new(&format!("n{}", number + 1));
        config.members = (0..self.nodes).map(name).collect::<Result<_, _>>()?;
        let config = Arc::new(config);
        let member = |(number, id): (usize, &NodeId)| {
            let address = config.network.as_ref().map(|_| memory_address(number));
            let disk = config.memory_disks.then(wal::MemoryDisk::new);
            TestMember::new(id.clone(), dir.path(), false, address, disk)
        };
        let members = config.members.iter().enumerate().map(member).collect();
        let client = config.client("client", &[])?;
        let mut cluster =
            TestCluster { members, client, clients: AtomicUsize::new(0), config, dir };
        for number in 0..self.nodes {
            cluster.restart(number).await?;
        }
        cluster.wait_healthy(TIMEOUT).await?;
        Ok(cluster)
    }
}

impl TestCluster {
    /// Starts a cluster with default options, and waits until it is healthy.
    ///
    /// # Errors
    ///
    /// Returns a [`TestError`] after stopping everything that was started.
    pub async fn start(nodes: usize) -> Result<Self, TestError> {
        Self::builder(nodes).start().await
    }

    /// Returns a builder for a cluster of `nodes` nodes.
    pub fn builder(nodes: usize) -> TestClusterBuilder {
        let ms = Duration::from_millis;
        let config = SharedConfig {
            heartbeat: Heartbeat {
                ping_interval: ms(100),
                health_check_interval: ms(100),
                ghost_timeout: ms(2_000),
                handshake_timeout: ms(2_000),
            },
            options: zmesh_replica::Options { repair_interval: ms(100), ..Default::default() },
            wal: wal::Options { segment_bytes: 4 << 20, reserve_bytes: 0, ..Default::default() },
            sync: zmesh_replica::SyncMode::Always,
            memory_disks: false,
            network: None,
            members: Vec::new(),
            services: Vec::new(),
            log_groups: 0,
            level: zmesh_replica::FEATURE_LEVEL,
        };
        TestClusterBuilder { nodes, config }
    }

    /// Returns the number of nodes, running or not.
    pub fn nodes(&self) -> usize {
        self.members.len()
    }

    /// Returns the name of a node.
    ///
    /// # Panics
    ///
    /// Panics if there is no node with this index, as do all methods that take one.
    pub fn id(&self, number: usize) -> &NodeId {
        &self.members[number].id
    }

    /// Returns whether a node is running.
    pub fn is_running(&self, number: usize) -> bool {
        self.members[number].running.is_some()
    }

    /// Returns a running node. Its handlers and other tasks run on the node's own thread.
    ///
    /// # Panics
    ///
    /// Panics if the node is not running.
    pub fn node(&self, number: usize) -> &Node {
        &self.running(number).node
    }

    /// Returns the replicas of a running node: the store and the log's Raft groups.
    ///
    /// # Panics
    ///
    /// Panics if the node is not running.
    pub fn host(&self, number: usize) -> &Host {
        &self.running(number).host
    }

    /// Returns the store replica of a running node.
    ///
    /// # Panics
    ///
    /// Panics if the node is not running.
    pub fn replica(&self, number: usize) -> &Replica {
        self.running(number).host.store()
    }

    /// Returns the log replicas of a running node, indexed by Raft group.
    ///
    /// # Panics
    ///
    /// Panics if the node is not running.
    pub fn log_replicas(&self, number: usize) -> &[Replica] {
        self.running(number).host.log()
    }

    /// Returns a running node's replica of a custom service.
    ///
    /// # Panics
    ///
    /// Panics if the node is not running, or the cluster has no such service.
    pub fn service(&self, number: usize, name: &str) -> &Replica {
        let services = self.config.services.iter().zip(&self.running(number).services);
        let mut named = services.filter(|(service, _)| service.name == name);
        named.next().map(|(_, replica)| replica).expect("a service of the cluster")
    }

    /// Returns the directory of a node's store. Modify its files only while the node is not
    /// running.
    pub fn data_dir(&self, number: usize) -> &Path {
        &self.members[number].store_dir
    }

    /// Returns a directory for a test's other files. It is deleted with the cluster.
    pub fn dir(&self) -> &Path {
        self.dir.path()
    }

    /// Returns the client: a node without replicas that is linked to all others.
    pub fn client(&self) -> &Node {
        &self.client
    }

    /// Returns a store handle on the client.
    pub fn kv(&self) -> Kv {
        Kv::new(&self.client)
    }

    /// Returns a log handle on the client.
    pub fn log(&self) -> Log {
        Log::new(&self.client)
    }

    /// Returns a store handle on a new client that is linked to only one node.
    ///
    /// # Errors
    ///
    /// Returns a [`TestError`] if the client cannot reach the node.
    ///
    /// # Panics
    ///
    /// Panics if the node has never run.
    pub async fn kv_through(&self, number: usize) -> Result<Kv, TestError> {
        let address = self.members[number].address.clone().expect("the node has run");
        let name = format!("client-{}", self.clients.fetch_add(1, Ordering::Relaxed));
        let client = self.config.client(&name, &[address])?;
        client.wait_for_peers(&Filter::any(), 1, TIMEOUT).await?;
        Ok(Kv::new(&client))
    }

    /// Returns the index of the store's leader, waiting for one if necessary.
    ///
    /// # Errors
    ///
    /// Returns [`TestError::NotYet`] if there is no leader within 30 s.
    pub async fn leader(&self) -> Result<usize, TestError> {
        self.leader_at(0).await
    }

    /// Returns the index of the leader of one of the log's Raft groups, waiting for one if
    /// necessary.
    ///
    /// # Errors
    ///
    /// Returns [`TestError::NotYet`] if there is no leader within 30 s.
    ///
    /// # Panics
    ///
    /// Panics if the log has no such Raft group.
    pub async fn log_leader(&self, group: u16) -> Result<usize, TestError> {
        assert!(group < self.config.log_groups, "the log has no group {group}");
        self.leader_at(1 + usize::from(group)).await
    }

    /// Returns the leader of the service at `service_index` in [`Host::replicas`].
    async fn leader_at(&self, service_index: usize) -> Result<usize, TestError> {
        self.wait(TIMEOUT, || async {
            let statuses = self.statuses(service_index).await;
            let leaders = statuses.iter().filter_map(|(number, progress)| match progress {
                Progress::Running(status) if status.role == Role::Leader => {
                    Some((status.term, *number))
                }
                Progress::Doubtful
                | Progress::Forming { .. }
                | Progress::Running(_)
                | Progress::Stopped(_) => None,
            });
            // A deposed leader that has not noticed yet has a lower term.
            leaders.max().map(|(_, number)| number).ok_or_else(|| "no leader".to_owned())
        })
        .await
    }

    /// Waits until all running nodes are linked to each other and to the client, follow the same
    /// leader, and have applied every committed entry.
    ///
    /// # Errors
    ///
    /// Returns [`TestError::NotYet`] with the unmet condition once `deadline` has elapsed.
    pub async fn wait_healthy(&self, deadline: Duration) -> Result<(), TestError> {
        self.wait(deadline, || self.health()).await
    }

    /// Kills a node as a crash would: it stops mid-operation, sends no goodbye and writes nothing
    /// more. Its sockets are closed, as the operating system would close those of a killed process.
    /// Unsynced writes survive, unlike after a power cut. Does nothing if the node is not running.
    pub fn kill(&mut self, number: usize) {
        self.members[number].running = None;
    }

    /// Stops a node gracefully: it transfers its leaderships, closes its WAL and sends a goodbye.
    /// Does nothing if the node is not running.
    pub async fn stop(&mut self, number: usize) {
        let Some(running) = &self.members[number].running else { return };
        if tokio::time::timeout(TIMEOUT, running.host.close()).await.is_err() {
            tracing::warn!(node = %running.node.id(), "a replica did not stop in time");
        }
        running.node.stop().await;
        self.kill(number);
    }

    /// Starts a node with an empty directory to join the cluster, and returns its index. It
    /// participates once it is added as a member; see [`Replica::add_learner`].
    ///
    /// # Errors
    ///
    /// Returns a [`TestError`] if the node does not start.
    pub async fn join(&mut self) -> Result<usize, TestError> {
        let number = self.members.len();
        let id = NodeId::new(&format!("n{}", number + 1))?;
        let address = self.config.network.as_ref().map(|_| memory_address(number));
        let disk = self.config.memory_disks.then(wal::MemoryDisk::new);
        self.members.push(TestMember::new(id, self.dir.path(), true, address, disk));
        self.restart(number).await?;
        Ok(number)
    }

    /// Starts a node on its existing data, killing it first if it is running. Does not wait for it
    /// to rejoin.
    ///
    /// # Errors
    ///
    /// Returns a [`TestError`] if the node does not start.
    pub async fn restart(&mut self, number: usize) -> Result<(), TestError> {
        self.kill(number);
        let running = self.members.iter().filter(|member| member.running.is_some());
        let others: Vec<Address> = running.filter_map(|member| member.address.clone()).collect();
        let member = &self.members[number];
        let launch = Launch {
            config: Arc::clone(&self.config),
            id: member.id.clone(),
            data_dir: member.data_dir.clone(),
            join: member.join,
            disk: power::disk(member.disk.as_ref()),
            bind: member.address.clone(),
            others,
        };
        let running = RunningNode::start(launch).await?;
        let address = running.node.address().cloned();
        if let Some(address) = &address {
            self.client.connect(address.clone())?;
        }
        let member = &mut self.members[number];
        member.address = address;
        member.running = Some(running);
        Ok(())
    }

    fn running(&self, number: usize) -> &RunningNode {
        let member = &self.members[number];
        member.running.as_ref().unwrap_or_else(|| panic!("{} is not running", member.id))
    }

    /// Returns each running node's status for one service: 0 is the store, followed by the log's
    /// Raft groups.
    async fn statuses(&self, service_index: usize) -> Vec<(usize, Progress)> {
        let mut statuses = Vec::new();
        for (number, member) in self.members.iter().enumerate() {
            if let Some(running) = &member.running {
                let mut replicas = running.host.replicas();
                let (_, replica) =
                    replicas.nth(service_index).expect("all nodes run the same services");
                statuses.push((number, replica.status().await));
            }
        }
        statuses
    }

    /// Polls `check` until it succeeds or `within` has elapsed.
    async fn wait<R, F: Future<Output = Result<R, String>>>(
        &self,
        within: Duration,
        check: impl Fn() -> F,
    ) -> Result<R, TestError> {
        let began = Instant::now();
        loop {
            match check().await {
                Ok(found) => return Ok(found),
                Err(missing) if began.elapsed() >= within => {
                    return Err(TestError::NotYet { within, missing });
                }
                Err(_) => tokio::time::sleep(POLL_INTERVAL).await,
            }
        }
    }
}

impl TestMember {
    fn new(
        id: NodeId,
        dir: &Path,
        join: bool,
        address: Option<Address>,
        disk: Option<wal::MemoryDisk>,
    ) -> Self {
        let data_dir = dir.join(id.as_str());
        let store_dir = data_dir.join(SERVICE);
        Self { id, data_dir, store_dir, join, address, disk, running: None }
    }
}

impl SharedConfig {
    /// Starts a node without replicas on the caller's runtime.
    fn client(&self, name: &str, seeds: &[Address]) -> Result<Node, TestError> {
        let id = NodeId::new(name)?;
        let mut builder = Node::builder(name).heartbeat(self.heartbeat).gossip(false);
        for seed in seeds {
            builder = builder.connect(seed);
        }
        self.on_network(builder).start().map_err(|source| TestError::Start { node: id, source })
    }

    fn on_network(&self, builder: zmesh_node::Builder) -> zmesh_node::Builder {
        match &self.network {
            Some(network) => builder.transport(network.transport(transport::Options::default())),
            None => builder,
        }
    }
}

fn memory_address(number: usize) -> Address {
    let number = u16::try_from(number).expect("a test has few nodes");
    Address::tcp("memory", MEMORY_PORT + number)
}
