//! Shell: Loop detection. Each mirror stores the clusters that its data has passed through, so that
//! a loop of any length is visible from the source alone.

use serde::{Deserialize, Serialize};
use uuid::Uuid;
use zmesh_base::erased;
use zmesh_mesh::Mesh;

use super::checkpoint::{self, MirrorCheckpoint};
use super::standby_groups::state_of;
use super::{Mirror, MirrorError, OPERATION_TIMEOUT, What, status};
use crate::cuts::note::StandbyNote;
use crate::kv::{Condition, Kv, Operation};

/// A cluster from which a mirror receives data, directly or through other mirrors.
#[derive(Clone, Debug, Deserialize, Eq, Ord, PartialEq, PartialOrd, Serialize)]
struct Upstream {
    cluster: String,
    /// The topic, or the prefix of the keys that come from there.
    name: String,
}

/// Fails if any of the data came from the target. Otherwise stores where it came from.
#[erased]
pub(super) async fn trace(
    mirror: &Mirror,
    source_id: Option<Uuid>,
    target_id: Option<Uuid>,
) -> Result<(), MirrorError> {
    let store = |node| Kv::new(node).with_timeout(OPERATION_TIMEOUT);
    let source = store(&mirror.source);
    let target = store(&mirror.target);
    let cluster = source_id.unwrap_or_default().to_string();
    let mut all = vec![Upstream { cluster, name: mirror.what.name().to_owned() }];
    all.extend(beyond(&source, &mirror.what).await?);
    let own = target_id.unwrap_or_default().to_string();
    if all.iter().any(|upstream| upstream.cluster == own) {
        return Err(MirrorError::Reversed(mirror.what.clone()));
    }
    all.sort();
    all.dedup();
    let key = checkpoint::upstream_key(&mirror.what);
    let value = serde_json::to_vec(&all);
    let value = value.unwrap_or_default();
    if target.get(key.clone()).await?.is_none_or(|entry| entry.value != value) {
        let is_mirror = Condition::absent(checkpoint::promoted_key(&mirror.what));
        target.txn().when(is_mirror).then(Operation::set(key, value)).await?;
    }
    Ok(())
}

/// The clusters from which `source` has itself received some of the data `what`.
pub(super) async fn of_source(source: &Mesh, what: &What) -> Result<Vec<Uuid>, MirrorError> {
    let all = beyond(&Kv::new(source).with_timeout(OPERATION_TIMEOUT), what).await?;
    Ok(all.iter().filter_map(|upstream| upstream.cluster.parse().ok()).collect())
}

async fn beyond(source: &Kv, what: &What) -> Result<Vec<Upstream>, MirrorError> {
    let upstream = |cluster: &str, what: &What| Upstream {
        cluster: cluster.to_owned(),
        name: what.name().to_owned(),
    };
    let mut all = Vec::new();
    let standby = state_of(source).await?;
    if standby.phase.is_standby() {
        let note = StandbyNote::of(&standby.note);
        all.extend(
            note.clusters.iter().chain(&note.upstream).map(|it| upstream(&it.to_string(), what)),
        );
    }
    for entry in status::checkpoints(source).await? {
        let Some(other) = checkpoint::what_of(&entry.key) else { continue };
        let Some(both) = other.shared(what) else { continue };
        let position = MirrorCheckpoint::of(&entry)?.position;
        let direct = position.as_deref().and_then(checkpoint::cluster_of);
        all.extend(direct.map(|cluster| upstream(cluster, both)));
        let stored = source.get(checkpoint::upstream_key(&other)).await?;
        let stored = stored.and_then(|entry| serde_json::from_slice(&entry.value).ok());
        all.extend(narrow(stored.unwrap_or_default(), both));
    }
    Ok(all)
}

/// Deletes what [`trace`] stored for a mirror that did not begin after all.
pub(super) async fn abandon(store: &Kv, what: &What) -> Result<(), MirrorError> {
    let clear = Operation::clear(checkpoint::upstream_key(what));
    store.txn().when(Condition::absent(checkpoint::key(what))).then(clear).await?;
    Ok(())
}

/// Keeps the clusters that supply some of `what`, with the part that they supply.
fn narrow(all: Vec<Upstream>, what: &What) -> impl Iterator<Item = Upstream> {
    all.into_iter().filter_map(move |Upstream { cluster, name }| {
        let supplied = match what {
            What::Keys(_) => What::Keys(name),
            What::Topic(_) => What::Topic(name),
        };
        supplied.shared(what).map(|both| Upstream { cluster, name: both.name().to_owned() })
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Clusters may exchange different prefixes in a ring.
    #[test]
    fn only_clusters_that_supply_the_same_keys_are_upstream() {
        let of =
            |cluster: &str, name: &str| Upstream { cluster: cluster.into(), name: name.into() };
        let all = vec![of("a", "east/"), of("b", ""), of("c", "west/7")];
        let found: Vec<_> = narrow(all, &What::Keys("west/".to_owned())).collect();
        assert_eq!(found, [of("b", "west/"), of("c", "west/7")]);
    }
}
