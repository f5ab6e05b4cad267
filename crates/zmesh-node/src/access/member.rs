//! Shell: What a member of the store does for the policy: it offers its replica's policy to its own
//! node, and while it leads, it moves the journal of changes to the audit topic.

use std::sync::Arc;
use std::time::Duration;

use tokio::task::AbortHandle;
use zmesh_base::watch;

use super::audit;
use super::copy::PolicyCopy;
use super::follower::{LocalReplicas, PolicyFollower};
use crate::kv::Kv;
use crate::kv::command::policy::{PolicyCommand, PolicyTable};
use crate::log::Log;
use crate::node::Node;
use crate::replica::{Replica, Role};

/// How often a replica that is opening its directory is asked for its cluster.
const CLUSTER_POLL: Duration = Duration::from_millis(5);
/// The delay before a failed append is repeated.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// The link between a node's replicas and its policy. Dropping it ends that.
#[derive(Debug)]
pub struct Membership {
    follower: Arc<PolicyFollower>,
    task: AbortHandle,
}

impl Membership {
    /// Makes `node` follow `tables`, the policy of the state machine of `store`.
    pub fn start(
        node: &Node,
        (store, log): (&Replica, &[Replica]),
        tables: watch::Receiver<Arc<PolicyTable>>,
    ) -> Self {
        let (follower, weak) = (PolicyFollower::of(node), node.weak());
        let kv = Kv::local(&weak, store);
        let log = (!log.is_empty()).then(|| Log::local(&weak, log.to_vec()));
        let member = LocalReplicas { store: store.clone(), log: log.clone(), applied: None };
        follower.update_member(|own| *own = Some(member));
        let (store, shared) = (store.clone(), Arc::clone(&follower));
        let task = node.spawn(node.internal(async move {
            tokio::select! {
                biased;
                _ = store.stopped() => {}
                () = offer(&shared, &store, tables.clone()) => {}
                () = audit_changes(&store, &kv, log.as_ref(), tables.clone()) => {}
            }
        }));
        Self { follower, task: task.abort_handle() }
    }
}

impl Drop for Membership {
    fn drop(&mut self) {
        self.task.abort();
        let mut member = None;
        // It may hold the last handles of the replicas, which must not stop under a lock.
        self.follower.update_member(|own| member = own.take());
    }
}

async fn offer(
    follower: &PolicyFollower,
    store: &Replica,
    mut tables: watch::Receiver<Arc<PolicyTable>>,
) {
    while tables.changed().await.is_ok() {
        let cluster = loop {
            match store.cluster() {
                Some(cluster) => break cluster,
                None => tokio::time::sleep(CLUSTER_POLL).await,
            }
        };
        let definition = tables.borrow_and_update().definition.clone();
        let applied = PolicyCopy::of_store(cluster, Arc::new(definition));
        follower.update_member(|own| {
            if let Some(own) = own {
                own.applied = applied;
            }
        });
    }
}

async fn audit_changes(
    store: &Replica,
    kv: &Kv,
    log: Option<&Log>,
    mut tables: watch::Receiver<Arc<PolicyTable>>,
) {
    let Some(log) = log else { return std::future::pending().await };
    let mut leadership = store.leadership_in_order();
    loop {
        if tables.wait_for(|table| !table.journal.is_empty()).await.is_err()
            || leadership.wait_for(|now| now.role == Some(Role::Leader)).await.is_err()
        {
            return;
        }
        let table = Arc::clone(&tables.borrow());
        let journal = Vec::from_iter(table.journal.iter().cloned());
        let audited = PolicyCommand::Audited(table.definition.revision);
        if audit::append_changes(log, &journal).await.is_err()
            || kv.change_policy(&audited).await.is_err()
        {
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }
}
