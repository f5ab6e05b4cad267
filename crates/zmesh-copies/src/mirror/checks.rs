//! Shell: Checks that a mirror makes before it changes the target, which may hold the only copy.

use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::time::Duration;

use uuid::Uuid;
use zmesh_client::internals::*;
use zmesh_mesh::Mesh;
use zmesh_store::rows::is_of_system;

use super::{Mirror, MirrorError, OPERATION_TIMEOUT, What, checkpoint, status, target, upstream};
use crate::kv::{self, KeyRange, Kv};
use crate::log::scope::is_of_cluster;
use crate::log::{self, Log, TopicView};
use crate::replica::{Client, ClientError};

/// How long the first contact with the source may take without a warning.
const CONTACT_WARNING_DELAY: Duration = Duration::from_secs(5);

/// The ids of the source and the target cluster.
pub(super) struct Clusters {
    pub(super) source: Option<Uuid>,
    pub(super) target: Option<Uuid>,
}

impl Clusters {
    /// Waits until both clusters respond.
    pub(super) async fn of(source: &Client, target: &Client) -> Result<Self, ClientError> {
        let source = source.pinned().await?;
        let target = target.pinned().await?;
        Ok(Self { source: source.cluster(), target: target.cluster() })
    }

    /// Waits until the Raft groups that hold the mirrored data respond.
    pub(super) async fn of_mirror(mirror: &Mirror) -> Result<Self, MirrorError> {
        let nodes = [&mirror.source, &mirror.target];
        match &mirror.what {
            What::Keys(_) => {
                let [from, to] = nodes.map(|node| Kv::new(node).with_timeout(OPERATION_TIMEOUT));
                Ok(Self::of(from.client(), to.client()).await.map_err(kv::Error::from)?)
            }
            What::Topic(name) => {
                let [from, to] = nodes.map(|node| target::topic(node, name));
                let from = from.client().await?;
                let to = to.client().await?;
                Ok(Self::of(&from, &to).await.map_err(log::Error::from)?)
            }
        }
    }

    pub(super) fn check_distinct(&self, mirror: &Mirror) -> Result<(), MirrorError> {
        if self.source == self.target {
            Err(MirrorError::SameCluster(mirror.what.clone()))
        } else {
            Ok(())
        }
    }
}

/// Makes every check that must pass before a mirror begins, or begins again from another source.
/// A promotion needs no check here: it keeps every process from taking the mirror's lock.
pub(super) async fn check_start(mirror: &Mirror, clusters: &Clusters) -> Result<(), MirrorError> {
    clusters.check_distinct(mirror)?;
    let others = status::checkpoints(&Kv::new(&mirror.target)).await?;
    let mut others = others.iter().filter_map(|entry| checkpoint::what_of(&entry.key));
    match others.find(|other| *other != mirror.what && other.shared(&mirror.what).is_some()) {
        Some(other) => Err(MirrorError::Overlaps(other)),
        None => upstream::trace(mirror, clusters.source, clusters.target).await,
    }
}

/// Returns whether a cluster has keys with the prefix, or has had records in the topic.
pub(super) async fn has_data(node: &Mesh, what: &What) -> Result<bool, MirrorError> {
    let prefix = match what {
        What::Keys(prefix) => KeyRange::prefix(prefix.clone()),
        What::Topic(name) => {
            return Ok(target::used(&target::topic(node, name)).await?.is_some());
        }
    };
    let mut pages = Kv::new(node).with_timeout(OPERATION_TIMEOUT).list(prefix).keys_only().pages();
    while let Some(page) = pages.next().await? {
        if page.entries.iter().any(|entry| !is_of_system(&entry.key)) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Awaits the first contact with the source, and warns if it takes long: the address may be wrong.
pub(super) async fn first_contact<T>(mirror: &Mirror, contact: impl Future<Output = T>) -> T {
    let mut contact = pin!(contact);
    if let Ok(done) = tokio::time::timeout(CONTACT_WARNING_DELAY, &mut contact).await {
        return done;
    }
    tracing::warn!(what = %mirror.what, "waiting for the source cluster to respond");
    contact.await
}

/// Returns the first topic that has had a record. Mirrored topics are skipped unless
/// `mirrors_count`.
pub(super) async fn first_own(
    node: &Mesh,
    mirrors_count: bool,
) -> Result<Option<What>, log::Error> {
    for name in list(node).await? {
        let topic = target::topic(node, &name);
        if target::used(&topic).await?.is_some()
            && (mirrors_count || target::mark(&topic).load().await?.is_none())
        {
            return Ok(Some(What::Topic(name)));
        }
    }
    Ok(None)
}

/// The topics of a cluster that are mirrored with it.
pub(super) async fn list(node: &Mesh) -> Result<BTreeSet<String>, log::Error> {
    Ok(views(node).await?.into_keys().filter(|name| is_of_cluster(name)).collect())
}

/// All topics of a cluster.
pub(super) async fn views(node: &Mesh) -> Result<BTreeMap<String, TopicView>, log::Error> {
    let log = Log::new(node).with_timeout(OPERATION_TIMEOUT);
    Ok(log.topics("", "", None).await?.into_iter().collect())
}
