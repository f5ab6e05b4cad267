//! Shell: Promotes all mirrors in a cluster, and applies the access policy of their source.

use std::collections::{BTreeMap, BTreeSet};

use zmesh_base::erased;
use zmesh_mesh::{AsMesh, Mesh};
use zmesh_node::access::Access;
use zmesh_node::internals::*;

use super::standby::Standby;
use super::{
    ClusterNotes, MirrorError, NOT_YET, OPERATION_TIMEOUT, Promotion, What, checkpoint, checks,
    held, promote, standby_promotion, status, takeover, target,
};
use crate::kv::whole::PinnedView;
use crate::kv::{self, Kv};
use crate::policy_copy;
use crate::replica::Admin;

/// The outcome of [`promote_all`].
#[derive(Clone, Debug, Default, Eq, PartialEq)]
#[non_exhaustive]
pub struct ClusterPromotion {
    /// The outcome for the keys and for each topic.
    pub mirrors: BTreeMap<What, Promotion>,
    /// The topics and feeds of the source that the target lacks altogether, such as `topic orders`,
    /// each with the reason.
    pub omitted: BTreeMap<String, String>,
    /// Whether this call applied the source's access policy.
    pub has_applied_policy: bool,
}

impl ClusterPromotion {
    /// Whether the target is one state of the source: see [`Promotion::is_consistent`].
    pub fn is_consistent(&self) -> bool {
        self.omitted.is_empty() && self.mirrors.values().all(Promotion::is_consistent)
    }
}

/// [Promotes](promote) every mirror in a cluster. The standby of a [`ClusterMirror`](super::ClusterMirror)
/// then has a state that its source had. The source is not contacted.
///
/// # Errors
///
/// [`MirrorError::Incomplete`] if the first copy has not finished. Otherwise as [`promote`]: calling
/// again completes the promotion.
///
/// # Cancel safety
///
/// Dropping the future is like an error.
pub async fn promote_all(target: &impl AsMesh) -> Result<ClusterPromotion, MirrorError> {
    promote_all_erased(target.as_mesh()).await
}

#[erased]
async fn promote_all_erased(target: &Mesh) -> Result<ClusterPromotion, MirrorError> {
    standby_promotion::check_whole(&Kv::new(target).with_timeout(OPERATION_TIMEOUT)).await?;
    force_promote_all(target).await
}

/// Like [`promote_all`], but also makes a standby writable that has only a fragment of its source.
///
/// # Errors
///
/// As [`promote`]: calling again completes the promotion.
///
/// # Cancel safety
///
/// Dropping the future is like an error.
#[erased]
pub async fn force_promote_all(target: &Mesh) -> Result<ClusterPromotion, MirrorError> {
    let store = Kv::new(target).with_timeout(OPERATION_TIMEOUT);
    let mut promotion = ClusterPromotion::default();
    let standby = standby_promotion::promote(target, false).await?;
    promotion.has_applied_policy = standby.has_policy;
    for (what, record) in standby.parts {
        promotion.mirrors.insert(what.clone(), Promotion::of_standby(&what, record));
    }
    // The keys sort first, which matters because they decide which records the topics get. The loop
    // repeats because the mirror of a new topic may begin meanwhile.
    loop {
        let mut all = BTreeSet::from_iter(
            status::reports(target).await?.into_iter().map(|it| it.status.what),
        );
        all.retain(|what| !promotion.mirrors.contains_key(what));
        let before = promotion.mirrors.len();
        for what in all {
            promotion.mirrors.extend(promote(target, &what).await?.map(|it| (what, it)));
        }
        if promotion.mirrors.len() == before {
            break;
        }
    }
    // The keys were promoted before the topics, so their lists of mismatches were provisional. The
    // promotion of each topic has reported the final ones.
    for (_, keys) in promotion.mirrors.iter_mut().filter(|(what, _)| matches!(what, What::Keys(_)))
    {
        (keys.unmatched, keys.ahead) = Default::default();
    }
    requeue_uncopied(&store, &mut promotion.omitted).await?;
    // A topic whose mirror was interrupted as it began is read-only, and has no checkpoint.
    for name in checks::list(target).await? {
        if target::mark(&target::topic(target, &name)).load().await?.is_some() {
            let what = What::Topic(name);
            promotion.mirrors.extend(promote(target, &what).await?.map(|it| (what, it)));
        }
    }
    if let Some(notes) = store.get(checkpoint::CLUSTER).await? {
        apply_notes(&store, ClusterNotes::of(&notes.value), &mut promotion).await?;
    }
    Ok(promotion)
}

/// Applies the source's policy, and removes it from the notes so that it is applied once. The list
/// of omitted parts stays in the notes, so that a repeated promotion reports it too.
#[erased]
async fn apply_notes(
    store: &Kv,
    notes: ClusterNotes,
    promotion: &mut ClusterPromotion,
) -> Result<(), MirrorError> {
    let policy = notes.stored_policy();
    let is_copied = |name: &str| promotion.mirrors.keys().any(|what| what.to_string() == name);
    let omitted =
        notes.omitted.into_iter().filter(|(name, why)| why != NOT_YET || !is_copied(name));
    promotion.omitted.extend(Vec::from_iter(omitted));
    if let Some(policy) = policy {
        let node = store.client().node();
        let access = Access::of(node).with_timeout(OPERATION_TIMEOUT);
        if notes.replaces {
            let roster = Admin::new(node, kv::SERVICE).members(OPERATION_TIMEOUT).await;
            let members = roster.map_err(kv::Error::from)?.members.into_iter().map(|it| it.node);
            policy_copy::replace(&access, &policy, &Vec::from_iter(members)).await?;
        } else {
            policy_copy::restore(&access, policy, &Default::default(), false).await?;
        }
        promotion.has_applied_policy = true;
    }
    let done = ClusterNotes { omitted: promotion.omitted.clone(), ..ClusterNotes::default() };
    // The new policy may forbid this write. A repeated promotion would then apply the policy again.
    let _denied = store.set(checkpoint::CLUSTER, done.to_bytes()).await;
    Ok(())
}

/// Moves the held entries of the topics that were never copied to the target's outbox.
async fn requeue_uncopied(
    store: &Kv,
    omitted: &mut BTreeMap<String, String>,
) -> Result<(), MirrorError> {
    let (view, pin) = PinnedView::pinned(store).await?;
    let standby = Standby::read(&view).await?;
    for topic in standby.held_topics(&view).await? {
        let tail = standby.tail(&view, &topic, 0).await?;
        if !tail.placed.is_empty() {
            omitted.insert(format!("topic {topic}"), NOT_YET.to_owned());
        }
        takeover::requeue(store, tail.waiting).await?;
    }
    pin.release().await;
    Ok(super::revisions::clear_range(store, &kv::KeyRange::prefix(held::PREFIX)).await?)
}
