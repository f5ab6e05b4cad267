//! Shell: What a member of the store does for the policy: it offers its replica's policy to its own
//! node, and holds the cluster's keys. While it leads, it refuses changes that would lock the cluster
//! out, removes unused keys and expired tokens, and moves the journal of changes to the audit topic.

mod cluster_keys;
mod gate;
mod journal;
pub(super) mod sessions;
mod tokens;

use std::sync::Arc;
use std::time::Duration;

use tokio::task::AbortHandle;
use zmesh_base::{Effect, watch};
use zmesh_client::internals::*;
use zmesh_client::kv::Kv;
use zmesh_client::log::Log;
use zmesh_client::replica::AsLocalReplica;
use zmesh_commands::kv::command::policy::{PolicyCommand, PolicyTable};
use zmesh_member::Replica;
use zmesh_member::internals::*;
use zmesh_member::leader_task::{Leader, LeaderTask, TaskError, spawn_leader_task};
use zmesh_mesh::internals::*;
use zmesh_protocol::access::Change;

use super::copy::PolicyCopy;
use super::follower::{LocalReplicas, PolicyFollower};
use crate::Node;

/// How often a replica that is opening its directory is asked for its cluster.
const CLUSTER_POLL: Duration = Duration::from_millis(5);
/// The delay before a revocation is repeated.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// The link between a node's replicas and its policy. Dropping it ends that.
#[derive(Debug)]
pub struct Membership {
    follower: Arc<PolicyFollower>,
    tasks: Vec<AbortHandle>,
}

impl Membership {
    /// Makes `node` follow `tables`, the policy of the state machine of `store`.
    pub fn start(
        node: &Node,
        store: &Replica,
        log: &[Replica],
        tables: watch::Receiver<Arc<PolicyTable>>,
    ) -> Self {
        let follower = PolicyFollower::of(node);
        let weak = node.weak();
        let kv = Kv::local(&weak, store);
        if node.keys().is_some() {
            store.set_gate(gate::PolicyGate::new(node, store, log));
        }
        let upkeep = sessions::CredentialUpkeep::new(node, tables.clone());
        let tokens = tokens::TokenUpkeep::new(node, kv.clone(), tables.clone());
        let mut tasks = vec![
            spawn_leader_task(store, move || tokens.clone()),
            spawn_leader_task(store, move || upkeep.clone()),
            node.spawn_task(cluster_keys::maintain(node.weak(), tables.clone())).abort_handle(),
            node.spawn_task(repeat_revocations(node.weak())).abort_handle(),
        ];
        let log = (!log.is_empty()).then(|| Log::local(&weak, log.to_vec()));
        let member = LocalReplicas {
            store: store.as_local(),
            log: log.clone(),
            applied: None,
            table: Arc::default(),
        };
        follower.update_member(|own| *own = Some(member));
        let audit = log.map(|log| ChangeAudit { kv, log, tables: tables.clone() });
        tasks.extend(audit.map(|audit| spawn_leader_task(store, move || audit.clone())));
        let store = store.clone();
        let shared = Arc::clone(&follower);
        let offering = node.spawn_task(async move {
            tokio::select! {
                biased;
                _ = store.stopped() => {}
                () = offer(&shared, &store, tables) => {}
            }
        });
        tasks.push(offering.abort_handle());
        Self { follower, tasks }
    }
}

impl Drop for Membership {
    fn drop(&mut self) {
        self.tasks.iter().for_each(AbortHandle::abort);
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
        let table = Arc::clone(&tables.borrow_and_update());
        let applied =
            PolicyCopy::of_store(cluster, table.definition.clone(), table.ledger.session_changes);
        follower.update_member(|own| {
            if let Some(own) = own {
                own.applied = applied;
                own.table = table;
            }
        });
    }
}

/// Revokes again what this node knows as revoked, if the store has been recovered without that.
async fn repeat_revocations(node: Node) {
    let mut revived = PolicyFollower::of(&node).revived.subscribe();
    while revived.changed().await.is_ok() {
        let keys = revived.borrow_and_update().clone();
        loop {
            let changes = keys.iter().copied().map(Change::RevokeKey).collect();
            match node.access().amend(Vec::new(), changes).await {
                Ok(_) => {
                    let count = keys.len();
                    tracing::warn!(count, "repeated revocations that the store had lost");
                    break;
                }
                Err(error) if error.effect() == Effect::None && !error.code().is_retryable() => {
                    tracing::warn!(%error, "cannot repeat revocations that the store has lost");
                    break;
                }
                Err(_) => tokio::time::sleep(RETRY_DELAY).await,
            }
        }
    }
}

/// Moves the journal to the audit topic. The append skips the changes that the topic has, so a step
/// can be cancelled anywhere.
#[derive(Clone)]
struct ChangeAudit {
    kv: Kv,
    log: Log,
    tables: watch::Receiver<Arc<PolicyTable>>,
}

impl LeaderTask for ChangeAudit {
    const NAME: &'static str = "policy audit";

    async fn step(&mut self, leader: &Leader) -> Result<(), TaskError> {
        let changed = self.tables.wait_for(|table| !table.journal.is_empty());
        let table = match tokio::time::timeout(leader.idle_max(), changed).await {
            Ok(table) => Arc::clone(&*table?),
            Err(_idle) => return Ok(()),
        };
        journal::append_changes(&self.log, &Vec::from_iter(table.journal.iter().cloned())).await?;
        self.kv.change_policy(&PolicyCommand::Audited(table.position())).await??;
        Ok(())
    }
}
