//! Shell: One incarnation of a test's node, on a thread and a runtime of its own.

use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;
use std::thread::JoinHandle;

use tokio::sync::{mpsc, oneshot};
use zmesh_member::Replica;
use zmesh_node::Node;
use zmesh_replica::ReplicaSettings;

use super::services::CustomService;
use super::{SharedConfig, TestError};
use crate::host::Host;
use crate::id::NodeId;
use crate::transport::Address;
use crate::wal;

/// A running node.
pub(super) struct RunningNode {
    pub(super) node: Node,
    pub(super) host: Host,
    pub(super) services: Vec<Replica>,
    /// Dropped to stop the thread.
    end: Option<oneshot::Sender<()>>,
    thread: Option<JoinHandle<()>>,
}

/// The parameters of one incarnation of a node.
pub(super) struct Launch {
    pub(super) config: Arc<SharedConfig>,
    pub(super) id: NodeId,
    pub(super) data_dir: PathBuf,
    pub(super) join: bool,
    pub(super) disk: Arc<dyn wal::Disk>,
    pub(super) bind: Option<Address>,
    pub(super) others: Vec<Address>,
}

impl Launch {
    /// Starts the node and its replicas on the current runtime.
    fn start(&self) -> Result<(Node, Host, Vec<Replica>), TestError> {
        zmesh_replica::understand_only(self.config.level);
        let any_port = || Address::tcp("127.0.0.1", 0);
        let node = match &self.bind {
            None => self.node(any_port()),
            // Another process may have taken the port meanwhile.
            Some(address) => match self.node(address.clone()) {
                Err(zmesh_mesh::StartError::Bind(_)) => self.node(any_port()),
                started => started,
            },
        };
        let start = |source| TestError::Start { node: self.id.clone(), source };
        let node = node.map_err(start)?;
        let settings = ReplicaSettings {
            join: self.join,
            sync: self.config.sync,
            wal: self.config.wal,
            options: self.config.options.clone(),
            ..ReplicaSettings::new(&self.data_dir, self.config.members.clone())
        };
        let disk = || Arc::clone(&self.disk);
        let start = |service: &CustomService| service.start(disk(), &node, settings.clone());
        let services = self.config.services.iter().map(start).collect();
        let host = Host::start_on(disk(), &node, &settings, self.config.log_groups)?;
        Ok((node, host, services))
    }

    fn node(&self, bind: Address) -> Result<Node, zmesh_mesh::StartError> {
        let mut builder =
            Node::builder(self.id.as_str()).heartbeat(self.config.heartbeat).bind(bind);
        for other in &self.others {
            builder = builder.connect(other);
        }
        self.config.on_network(builder).start()
    }
}

impl RunningNode {
    pub(super) async fn start(launch: Launch) -> Result<Self, TestError> {
        let name = launch.id.to_string();
        let (end, ended) = oneshot::channel();
        let (started, mut start) = mpsc::channel(1);
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let thread = std::thread::Builder::new().name(name).spawn(move || {
            runtime.block_on(async move {
                let result = launch.start();
                if started.send(result).await.is_ok() {
                    // Nothing is ever sent: this completes when the sender is dropped.
                    drop(ended.await);
                }
            });
            // Dropping the runtime cancels its tasks at whatever await point they have reached.
        })?;
        let end = Some(end);
        let thread = Some(thread);
        match start.recv().await {
            Some(Ok((node, host, services))) => Ok(Self { node, host, services, end, thread }),
            Some(Err(error)) => Err(error),
            None => Err(TestError::System(std::io::Error::other("the node's thread has exited"))),
        }
    }
}

impl Drop for RunningNode {
    fn drop(&mut self) {
        drop(self.end.take());
        // Ignore a panic: the thread has exited either way.
        drop(self.thread.take().map(JoinHandle::join));
    }
}

impl fmt::Debug for RunningNode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Running").field("node", &self.node).finish_non_exhaustive()
    }
}
