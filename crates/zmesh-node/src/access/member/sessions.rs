//! Shell: The leader's upkeep of credentials: it removes the temporary keys that no member has a link
//! from, and ends overlaps.
//!
//! A new leader counts idle time from zero, so a key is removed late, but never early.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use zmesh_base::limit::PROCESS_KEY_IDLE;
use zmesh_base::{SmallMap, Time, watch};
use zmesh_commands::kv::command::policy::PolicyTable;
use zmesh_commands::log::GROUPS_LABEL;
use zmesh_member::leader_task::{Leader, LeaderTask, TaskError};
use zmesh_mesh::RegisterError;
use zmesh_mesh::internals::*;
use zmesh_protocol::access::amendment::LedgerStep;
use zmesh_transport::keys::{KEY_BYTES, PublicKey, Role};

use crate::Node;
use crate::access::follower::now;

/// The request for the keys from which a member has links.
const SUBJECT: &str = "_access.linked";
const SURVEY_INTERVAL: Duration = Duration::from_secs(PROCESS_KEY_IDLE.as_secs() / 6);
/// The least time between two steps, because the cluster's clock may be behind this node's.
const PAUSE_MIN: Duration = Duration::from_millis(200);

#[derive(Clone)]
pub(super) struct CredentialUpkeep {
    node: Node,
    tables: watch::Receiver<Arc<PolicyTable>>,
    idle_since: SmallMap<PublicKey, Time>,
}

/// Answers the leader's surveys.
pub(in crate::access) fn serve(node: &Node) -> Result<(), RegisterError> {
    node.on_system(SUBJECT, Role::Peer).ordered().request_raw(|call| {
        let keys = call.peer.node().inbound_keys();
        std::future::ready(Ok(Bytes::from_iter(keys.iter().flat_map(|key| *key.as_bytes()))))
    })?;
    Ok(())
}

impl CredentialUpkeep {
    pub(super) fn new(node: &Node, tables: watch::Receiver<Arc<PolicyTable>>) -> Self {
        Self { node: node.weak(), tables, idle_since: SmallMap::new() }
    }

    /// The temporary keys that have been unused for too long.
    async fn idle_keys(&mut self, table: &PolicyTable) -> Result<BTreeSet<PublicKey>, TaskError> {
        let mut limits = table.stored().idle_limits(now(&self.node));
        let mut linked = self.node.inbound_keys();
        let mut members = Vec::new();
        self.node.for_each_peer(|name, labels| {
            members.extend(labels.contains_key(GROUPS_LABEL).then(|| name.clone()));
        });
        for member in members {
            limits.retain(|(key, _)| !linked.contains(key));
            if !limits.is_empty() {
                let keys = self.node.system_request(member, SUBJECT, Bytes::new()).await?;
                linked.extend(keys.chunks(KEY_BYTES).flat_map(PublicKey::from_bytes));
            }
        }
        limits.retain(|(key, _)| !linked.contains(key));
        let now = self.node.clock().now();
        let since = |key| self.idle_since.get(&key).copied().unwrap_or(now);
        self.idle_since = limits.iter().map(|(key, _)| (*key, since(*key))).collect();
        limits.retain(|(key, limit)| now >= self.idle_since[key] + *limit);
        Ok(limits.into_iter().map(|(key, _)| key).collect())
    }
}

impl LeaderTask for CredentialUpkeep {
    const NAME: &'static str = "credential upkeep";

    async fn step(&mut self, leader: &Leader) -> Result<(), TaskError> {
        let has_work = |table: &Arc<PolicyTable>| {
            table.ledger.next_retirement().is_some()
                || table.definition.identities.values().any(|it| !it.temporary_keys.is_empty())
        };
        let due =
            match tokio::time::timeout(leader.idle_max(), self.tables.wait_for(has_work)).await {
                Ok(table) => table?.ledger.next_retirement(),
                Err(_idle) => return Ok(()),
            };
        let left = due.map(|due| due.duration_since(now(&self.node)).unwrap_or_default());
        let pause = left.unwrap_or(SURVEY_INTERVAL).clamp(PAUSE_MIN, SURVEY_INTERVAL);
        // An overlap that begins meanwhile may be shorter.
        let has_other_overlap = self.tables.wait_for(|it| it.ledger.next_retirement() != due);
        let _is_early = tokio::time::timeout(pause, has_other_overlap).await.is_ok();
        let table = Arc::clone(&self.tables.borrow());
        let is_due = table.ledger.next_retirement().is_some_and(|due| due <= now(&self.node));
        let ended = if is_due { BTreeSet::new() } else { self.idle_keys(&table).await? };
        if is_due || !ended.is_empty() {
            self.node.access().amend(vec![LedgerStep::EndSessions(ended)], Vec::new()).await?;
        }
        Ok(())
    }
}
