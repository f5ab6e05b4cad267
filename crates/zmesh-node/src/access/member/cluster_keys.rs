//! Shell: A member's use of the [cluster's keys](ClusterKey): it answers lookups with them, and seals
//! them for new members and administrators.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use zmesh_base::watch;
use zmesh_commands::kv::command::policy::PolicyTable;
use zmesh_mesh::internals::*;
use zmesh_protocol::access::amendment::LedgerStep;
use zmesh_protocol::access::ledger::{ClusterKey, key_holders};

use crate::Node;

/// The delay before a failed change is repeated.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Runs until the replica stops. Every member does this, because a new leader may lack the keys.
pub(super) async fn maintain(node: Node, mut tables: watch::Receiver<Arc<PolicyTable>>) {
    let Some(own) = node.keys() else { return };
    let mut opened = BTreeMap::new();
    while tables.changed().await.is_ok() {
        let table = Arc::clone(&tables.borrow_and_update());
        let records = &table.ledger.cluster_keys;
        let holders = key_holders(&table.definition);
        let readable = records.iter().filter(|it| it.sealed.contains_key(&own.public()));
        if !readable.clone().map(|it| &it.public).all(|key| opened.contains_key(key))
            || readable.clone().count() != opened.len()
        {
            opened = readable.filter_map(|it| Some((it.public, it.open(own)?))).collect();
            node.answer_lookups(opened.values().cloned().collect());
        }
        let steps = Vec::from_iter(records.iter().filter_map(|record| {
            let missing = holders.iter().filter(|holder| !record.sealed.contains_key(holder));
            let added =
                ClusterKey::sealed_for(opened.get(&record.public)?, missing.copied()).ok()?;
            (!added.sealed.is_empty()).then_some(LedgerStep::ExtendClusterKey(added))
        }));
        if !steps.is_empty()
            && let Err(error) = node.access().amend(steps, Vec::new()).await
        {
            tracing::debug!(%error, "cannot share the cluster's keys yet");
            tokio::time::sleep(RETRY_DELAY).await;
            tables.mark_changed();
        }
    }
}
