//! Shell: Checks that a mirror makes before it changes the target, which may hold the only copy.

use std::pin::pin;

use uuid::Uuid;

use super::{Mirror, MirrorError, REPORT_INTERVAL, Status, What, status};
use crate::replica::{Client, ClientError};

/// The ids of the source and the target cluster.
pub(super) struct Clusters {
    pub(super) source: Option<Uuid>,
    target: Option<Uuid>,
}

impl Clusters {
    /// Waits until both clusters respond.
    pub(super) async fn of(source: &Client, target: &Client) -> Result<Self, ClientError> {
        let (source, target) = (source.pinned().await?, target.pinned().await?);
        Ok(Self { source: source.cluster(), target: target.cluster() })
    }

    pub(super) fn check_distinct(&self, mirror: &Mirror) -> Result<(), MirrorError> {
        match self.source == self.target {
            true => Err(MirrorError::SameCluster(mirror.what.clone())),
            false => Ok(()),
        }
    }

    /// Fails if the source mirrors any of this data from the target.
    pub(super) async fn check_direction(&self, mirror: &Mirror) -> Result<(), MirrorError> {
        let Some(target) = self.target.map(|id| id.to_string()) else { return Ok(()) };
        // Revisions and bookmarks both end in the id of their cluster.
        let is_reverse = |other: &Status| {
            overlap(&other.what, &mirror.what)
                && other.position.as_ref().is_some_and(|it| it.ends_with(&target))
        };
        match status(&mirror.source).await?.iter().any(is_reverse) {
            true => Err(MirrorError::Reversed(mirror.what.clone())),
            false => Ok(()),
        }
    }
}

/// Makes every check that must pass before a mirror begins, or begins again from another source.
pub(super) async fn check_start(mirror: &Mirror, clusters: &Clusters) -> Result<(), MirrorError> {
    clusters.check_distinct(mirror)?;
    clusters.check_direction(mirror).await?;
    check_overlap(mirror).await
}

/// Fails if another mirror in the target covers some of the same keys.
pub(super) async fn check_overlap(mirror: &Mirror) -> Result<(), MirrorError> {
    let mut others = status(&mirror.target).await?.into_iter().map(|other| other.what);
    match others.find(|other| *other != mirror.what && overlap(other, &mirror.what)) {
        Some(other) => Err(MirrorError::Overlaps(other)),
        None => Ok(()),
    }
}

/// Awaits the first contact with the source, and warns if it takes long: the address may be wrong.
pub(super) async fn first_contact<T>(mirror: &Mirror, contact: impl Future<Output = T>) -> T {
    let mut contact = pin!(contact);
    if let Ok(done) = tokio::time::timeout(REPORT_INTERVAL, &mut contact).await {
        return done;
    }
    tracing::warn!(what = %mirror.what, "waiting for the source cluster to respond");
    contact.await
}

fn overlap(one: &What, other: &What) -> bool {
    match (one, other) {
        (What::Keys(one), What::Keys(other)) => one.starts_with(other) || other.starts_with(one),
        _ => one == other,
    }
}
