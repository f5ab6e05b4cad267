//! Shell: Replicas of a test's custom state machines, run alongside the key-value store.

use std::fmt;
use std::path::Path;
use std::sync::Arc;

use zmesh_member::Replica;
use zmesh_member::internals::*;
use zmesh_node::Node;
use zmesh_replica::{ReplicaSettings, StateMachine};

use crate::wal::Disk;

/// A service that is replicated on every node of the cluster.
#[derive(Clone)]
pub(super) struct CustomService {
    pub(super) name: &'static str,
    start: Arc<StartReplica>,
}

/// Starts a replica with a new state machine.
type StartReplica = dyn Fn(Arc<dyn Disk>, &Node, ReplicaSettings) -> Replica + Send + Sync;

impl CustomService {
    pub(super) fn new<M: StateMachine + Send + 'static>(
        name: &'static str,
        machine: impl Fn() -> M + Send + Sync + 'static,
    ) -> Self {
        let start = move |disk, node: &Node, settings| {
            Replica::start_on(disk, node, name, settings, machine())
        };
        Self { name, start: Arc::new(start) }
    }

    /// Starts a replica on the current runtime, in a sibling of the node's data directory.
    pub(super) fn start(
        &self,
        disk: Arc<dyn Disk>,
        node: &Node,
        store: ReplicaSettings,
    ) -> Replica {
        let mut dir = store.data_dir.file_name().unwrap_or_default().to_owned();
        dir.push("-");
        dir.push(self.name);
        let data_dir = store.data_dir.parent().unwrap_or_else(|| Path::new("")).join(dir);
        (self.start)(disk, node, ReplicaSettings { data_dir, ..store })
    }
}

impl fmt::Debug for CustomService {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name)
    }
}
