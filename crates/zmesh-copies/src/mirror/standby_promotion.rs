//! Shell: Promotes a standby.
//!
//! The store is sealed first, which fixes the cut that is promoted. It becomes writable last, so
//! that its outbox finds the topics writable. Every step can be repeated, and the store is closed
//! only after the last one, so calling again completes an interrupted promotion.

use std::collections::BTreeMap;

use bytes::Bytes;
use zmesh_base::erased;
use zmesh_mesh::Mesh;
use zmesh_protocol::replica::copy::{CopyCommand, CopyVerdict, StandbyPhase, StandbyState};

use super::standby_groups::{StandbyGroups, state_of};
use super::{ClusterNotes, all_keys};
use crate::cuts::note::StandbyNote;
use crate::kv::{self, Failure, Kv, OPERATIONS_MAX, Operation, Txn};
use crate::mirror::checkpoint::{self, Promoted};
use crate::mirror::replaced::Replacement;
use crate::mirror::{MirrorError, OPERATION_TIMEOUT, What};

/// The outcome of promoting a standby. It is empty if the cluster was not a standby.
#[derive(Debug, Default)]
pub(super) struct PromotedStandby {
    pub(super) parts: BTreeMap<What, Promoted>,
    /// Whether the standby had the source's access policy.
    pub(super) has_policy: bool,
}

/// Fails if the cluster is a standby that has no whole state of its source, and whose promotion has
/// not begun.
pub(super) async fn check_whole(store: &Kv) -> Result<(), MirrorError> {
    let state = state_of(store).await?;
    let note = StandbyNote::of(&state.note);
    let is_fragment = state.phase == StandbyPhase::Following && !note.is_whole && !note.is_legacy;
    if is_fragment { Err(MirrorError::Incomplete) } else { Ok(()) }
}

/// Promotes the cluster if it is a standby, and records that for each of its parts.
#[erased]
pub(super) async fn promote(target: &Mesh, is_undo: bool) -> Result<PromotedStandby, MirrorError> {
    let store = Kv::new(target).with_timeout(OPERATION_TIMEOUT);
    if state_of(&store).await?.phase == StandbyPhase::Independent {
        return Ok(PromotedStandby::default());
    }
    let groups = StandbyGroups::of(target).await?;
    let (state, verdicts) = seal(&groups).await?;
    if state.phase == StandbyPhase::Independent {
        // A concurrent call has just finished the promotion, and has dropped the note from which
        // the outcome is computed.
        return Ok(PromotedStandby::default());
    }
    let note = StandbyNote::of(&state.note);
    let topics = groups.positions().await?;
    if is_undo {
        super::standby_policy::undo(target, &state.memo).await?;
    }
    // This needs the records of the source's own promotion, which are overwritten below.
    if note.replaces && note.is_whole && !is_undo {
        super::duplicates::delete(target).await?;
    }
    release(&groups, &state, is_undo).await?;
    let is_partial = !note.is_whole || verdicts.contains(&CopyVerdict::Full);
    let record = |position, end| Promoted {
        position,
        end,
        told: state.heard,
        is_partial,
        is_undo,
        is_of_standby: true,
        ..Promoted::default()
    };
    let keys = record(note.position().map(|it| it.to_string()), note.revision.unwrap_or(0));
    let topics = topics.iter().map(|it| {
        (
            What::Topic(String::from_utf8_lossy(&it.topic).into_owned()),
            record(note.bookmark(it), it.next),
        )
    });
    // If the data is still the copy made by mirrors of the separate parts, each of those mirrors is
    // promoted separately and writes its own record.
    let records =
        Vec::from_iter([(all_keys(), keys)].into_iter().chain(topics).filter(|_| !note.is_legacy));
    for records in records.chunks(OPERATIONS_MAX) {
        let writes = records
            .iter()
            .map(|(what, it)| Operation::set(checkpoint::promoted_key(what), it.to_bytes()));
        unless_full(writes.fold(store.txn(), Txn::then).await.map(drop))?;
    }
    if !note.is_legacy {
        unless_full(finish_keys(&store).await)?;
    }
    groups.submit(0, &CopyCommand::Close { run: state.run }).await?;
    let parts = records.into_iter().collect();
    Ok(PromotedStandby { parts, has_policy: !state.memo.is_empty() })
}

/// Ignores the error of a full store. A standby may be far over its limit, as its source was, and
/// must still be promoted, although without a record.
fn unless_full(written: Result<(), kv::Error>) -> Result<(), kv::Error> {
    let Err(error @ kv::Error::Failed(Failure::Quota { .. })) = written else { return written };
    tracing::warn!(%error, "the promotion is complete, but `zmesh mirror status` will not show it");
    Ok(())
}

/// Returns a standby that has committed nothing yet to the state that it had before.
pub(super) async fn abandon(groups: &StandbyGroups) -> Result<(), MirrorError> {
    let (state, _) = seal(groups).await?;
    release(groups, &state, true).await?;
    Ok(groups.submit(0, &CopyCommand::Close { run: state.run }).await.map(drop)?)
}

/// Ends the last run, and commits the store's last cut in the Raft groups of the log that have only
/// staged it. Returns the state of the store, and the verdicts of those commits.
async fn seal(groups: &StandbyGroups) -> Result<(StandbyState, Vec<CopyVerdict>), MirrorError> {
    groups.submit(0, &CopyCommand::Seal {}).await?;
    let states = groups.states().await?;
    let mut verdicts = Vec::new();
    for (group, state) in
        states.iter().enumerate().filter(|(_, it)| (1..=states[0].cut).contains(&it.staged))
    {
        let run = state.run;
        let cut = state.staged;
        let note = Bytes::new();
        let memo = Bytes::new();
        verdicts.push(groups.submit(group, &CopyCommand::Commit { run, cut, note, memo }).await?);
    }
    Ok((states[0].clone(), verdicts))
}

/// Makes all Raft groups writable.
async fn release(
    groups: &StandbyGroups,
    store: &StandbyState,
    is_undo: bool,
) -> Result<(), MirrorError> {
    let above = StandbyNote::of(&store.note).number;
    let command = CopyCommand::Promote { run: store.run, decided: store.cut, above, is_undo };
    if groups.submit_to_logs(&command).await?.contains(&CopyVerdict::Overtaken)
        || groups.submit(0, &command).await? == CopyVerdict::Overtaken
    {
        return Err(MirrorError::Overtaken);
    }
    Ok(())
}

/// Sets the expiry of the replaced keys. Also deletes the notes of a promotion that the source has
/// had, which were copied with its keys.
async fn finish_keys(store: &Kv) -> Result<(), kv::Error> {
    if let Some(replacement) = Replacement::load(store, "").await?
        && let Some(closed) = replacement.close(store).await?
    {
        closed.retire(store).await?;
    }
    let notes = store.get(checkpoint::CLUSTER).await?;
    if notes.is_some_and(|it| ClusterNotes::of(&it.value).policy.is_none()) {
        store.clear(checkpoint::CLUSTER).await?;
    }
    Ok(())
}
