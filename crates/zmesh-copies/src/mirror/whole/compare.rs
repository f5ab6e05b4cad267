//! Shell: Compares a standby with its running source.
//!
//! The source is read as of the cut that the standby has, so neither cluster has to be idle. That
//! cut is later than the start of the comparison, so a standby that equals it has every earlier
//! write.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use zmesh_base::erased;
use zmesh_mesh::{HandlerError, Mesh};
use zmesh_node::access::Access;
use zmesh_node::internals::*;
use zmesh_replica::digest::RULES;

use super::of_member;
use crate::cuts::note::StandbyNote;
use crate::cuts::reader::{CopyMember, LOG_KEYS, SessionReader};
use crate::cuts::wire::{CopyRequest, StreamPiece};
use crate::error::ErrorCode;
use crate::kv::Kv;
use crate::mirror::standby_groups::state_of;
use crate::mirror::status::{SILENT_MAX, time_of};
use crate::mirror::{MirrorError, OPERATION_TIMEOUT, standby_policy};

/// The most attempts to find the standby's cut in the source, and the time between two attempts.
const ATTEMPTS: usize = 50;
const ATTEMPT_DELAY: Duration = Duration::from_millis(400);

/// The outcome of [`compare`].
#[derive(Clone, Debug, Eq, PartialEq)]
#[non_exhaustive]
pub struct ClusterComparison {
    /// The number of parts that were compared.
    pub parts: usize,
    /// The parts that differ or that only one cluster has, such as `keys` or `topic orders: cursors`.
    pub differing: Vec<String>,
    /// Whether the source was read as of the standby's state. That needs a mirror that keeps up.
    /// Otherwise its present state was read, so its later writes count as differences.
    pub is_same_moment: bool,
}

/// Compares all data of two clusters, usually a standby and its source. Both keep running, and each
/// reads all its records to hash them. If nothing differs, the target has every write from before
/// the call.
///
/// # Errors
///
/// Returns a [`MirrorError`] if a cluster cannot be read. The call has no effect.
///
/// # Cancel safety
///
/// Dropping the future has no effect.
#[erased]
pub async fn compare(source: &Mesh, target: &Mesh) -> Result<ClusterComparison, MirrorError> {
    let mut turn = 0;
    loop {
        match compare_through(source, target, turn).await {
            Err(error) if error.is_transient() && turn + 1 < member_count(source, target) => {
                tracing::warn!(%error, "comparing through other members");
            }
            compared => return compared,
        }
        turn += 1;
    }
}

/// The number of connected members, in the cluster that has more.
fn member_count(source: &Mesh, target: &Mesh) -> usize {
    let count = |node| Kv::new(node).client().replicas().len();
    count(source).max(count(target))
}

/// Compares through the members whose `turn` it is.
#[erased]
async fn compare_through(
    source: &Mesh,
    target: &Mesh,
    turn: usize,
) -> Result<ClusterComparison, MirrorError> {
    let store = Kv::new(target).with_timeout(OPERATION_TIMEOUT);
    let source_id =
        Kv::new(source).with_timeout(OPERATION_TIMEOUT).pinned().await?.client().cluster();
    if source_id == store.pinned().await?.client().cluster() {
        return Err(MirrorError::SameCluster(crate::mirror::all_keys()));
    }
    let standby = CopyMember::choose(target, turn).await.map_err(of_member)?;
    let mut aligned = None;
    // When each member of the source was first asked, on its own clock.
    let mut began = BTreeMap::new();
    for _ in 0..ATTEMPTS {
        let state = state_of(&store).await?;
        let note = StandbyNote::of(&state.note);
        let is_running = state.phase.is_standby()
            && note.clusters.first().copied() == source_id
            && Duration::from_millis(time_of(&store).await?.abs_diff(state.heard)) < SILENT_MAX;
        let Some(member) = note.member.parse().ok().filter(|_| is_running) else { break };
        let member = CopyMember::named(source, member).await;
        let now: u64 = member.ask(&CopyRequest::KeepCuts {}).await.map_err(of_member)?;
        if note.taken > *began.entry(member.id.clone()).or_insert(now) {
            aligned = align(&member, &standby).await.map_err(of_member)?;
        }
        if aligned.is_some() {
            break;
        }
        tokio::time::sleep(ATTEMPT_DELAY).await;
    }
    let is_same_moment = aligned.is_some();
    // Each cluster has credentials of its own, so they have no digest, and the revision of the
    // policy is compared instead. An aligned standby needs no such check, because the policy is
    // applied before the data of its cut.
    let state = state_of(&store).await?;
    let is_copy = StandbyNote::of(&state.note).clusters.first().copied() == source_id;
    let lacks_credentials =
        is_copy && !is_same_moment && !standby_policy::is_current(source, &state.memo).await?;
    let present = async {
        let source = CopyMember::choose(source, turn).await?;
        Ok([source.open(&hold(None)).await?, standby.open(&hold(None)).await?])
    };
    let [one, other] = match aligned {
        Some(readers) => readers,
        None => present.await.map_err(of_member)?,
    };
    let has_same_groups = one.info.cut.groups.len() == other.info.cut.groups.len();
    let (one, other) = tokio::join!(read(one), read(other));
    let one = one.map_err(of_member)?;
    let other = other.map_err(of_member)?;
    let parts = one.keys().chain(other.keys()).filter(|part| has_same_groups || *part != LOG_KEYS);
    let parts = BTreeSet::from_iter(parts);
    let differing = parts.iter().filter(|part| one.get(**part) != other.get(**part));
    let mut differing = Vec::from_iter(differing.map(|it| (*it).clone()));
    // A standby applies the rules before the data of their cut, so they may be newer than the cut.
    if is_same_moment
        && differing.iter().any(|it| it == RULES)
        && rules_meet(source, target).await?
    {
        differing.retain(|it| it != RULES);
    }
    differing.extend(lacks_credentials.then(|| "credentials".to_owned()));
    Ok(ClusterComparison { parts: parts.len() + usize::from(is_copy), differing, is_same_moment })
}

/// Whether the current rules of the two clusters become equal within a few attempts.
async fn rules_meet(source: &Mesh, target: &Mesh) -> Result<bool, MirrorError> {
    let rules = async |node: &Mesh| {
        let policy = Access::of(node).with_timeout(OPERATION_TIMEOUT).read().await?;
        Ok::<_, MirrorError>((policy.enforced, policy.rules, policy.quotas))
    };
    for _ in 0..ATTEMPTS {
        if rules(source).await? == rules(target).await? {
            return Ok(true);
        }
        tokio::time::sleep(ATTEMPT_DELAY).await;
    }
    Ok(false)
}

/// Opens sessions that hold the standby's current state and the matching cut of the source. Returns
/// `None` if the source has already dropped that cut.
async fn align(
    source: &CopyMember,
    standby: &CopyMember,
) -> Result<Option<[SessionReader; 2]>, HandlerError> {
    let copy = standby.open(&hold(None)).await?;
    match source.open(&hold(Some(StandbyNote::of(&copy.info.cut.note).cut))).await {
        Ok(original) => Ok(Some([original, copy])),
        Err(error) => {
            copy.close().await;
            if error.code == ErrorCode::NotFound { Ok(None) } else { Err(error) }
        }
    }
}

const fn hold(cut: Option<u64>) -> CopyRequest {
    CopyRequest::Hold { cut, wants_digests: true }
}

async fn read(mut reader: SessionReader) -> Result<BTreeMap<String, u128>, HandlerError> {
    let mut digests = BTreeMap::new();
    while let StreamPiece::Digest { part, digest } = reader.next().await? {
        digests.insert(part, digest);
    }
    reader.close().await;
    Ok(digests)
}
