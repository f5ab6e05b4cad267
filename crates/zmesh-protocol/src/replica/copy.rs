//! The submissions and queries with which a whole cluster is copied, of feature level 6.
//!
//! A source [pauses](CopyCommand::Pause) all its Raft groups to take a cut. A standby
//! [stages](CopyCommand::Stage) the changes between two cuts, and exposes them only when they are
//! complete. `docs/internals/copies.md` has the design.
//!
//! Pure; decoding never panics.

use std::time::Duration;

use bytes::Bytes;

use super::owner;
use crate::codec::{Malformed, Optional, Rest, Value, Wire};

/// The first byte of a [`CopyCommand`], which no other submission has.
pub const TAG: u8 = 11;
/// The first byte of a [`CopyQuery`], which the store and the log do not use.
pub const QUERY_TAG: u8 = 254;

/// The smallest difference between the log times of two clusters, in milliseconds, for which a
/// promotion corrects expiry and due times. A smaller one may be mere skew between wall clocks.
pub const CLOCK_SHIFT_MIN: u64 = 1_000;

/// How long a standby keeps the replaced state that an undo restores.
pub const UNDO_PERIOD: Duration = Duration::from_secs(24 * 3_600);

/// A submission that copies a cluster. Each is safe to retry.
///
/// A *run* is the time in which one process writes to a standby. Its number fences earlier runs.
#[derive(Clone, Debug, Eq, PartialEq, Wire)]
pub enum CopyCommand {
    /// Makes the leader hold back all other commands, for `within` at most.
    #[wire(tag = [11, 0])]
    Pause { cut: u64, within: Duration },
    /// Ends a pause. A replica that expects the cut pins its state, unless the state has changed
    /// since the pause began.
    #[wire(tag = [11, 1])]
    Resume { cut: u64 },
    /// Begins a run, which makes the Raft group a standby. Changes that an earlier run has staged
    /// are committed if their cut is at most `decided`, and otherwise discarded.
    #[wire(tag = [11, 2])]
    Begin {
        run: u64,
        process: u64,
        decided: u64,
        #[wire(with = Value)]
        note: Bytes,
    },
    /// Stages one part of the changes of a cut. A run numbers its parts from 0, without gaps.
    #[wire(tag = [11, 3])]
    Stage {
        run: u64,
        part: u64,
        cut: u64,
        keys: Option<KeyChanges>,
        /// In the state machine's format. The state machine may keep referring to these bytes in
        /// the Raft log.
        #[wire(with = Rest)]
        changes: Bytes,
    },
    /// Exposes the staged changes of a cut. An empty `note` or `memo` leaves the stored one
    /// unchanged.
    #[wire(tag = [11, 4])]
    Commit {
        run: u64,
        cut: u64,
        #[wire(with = Value)]
        note: Bytes,
        #[wire(with = Value)]
        memo: Bytes,
    },
    /// Ends the last run, so that its last committed cut is final.
    #[wire(tag = [11, 5])]
    Seal {},
    /// Makes the state writable, and assigns numbers far above `above` from then on. Staged changes
    /// are committed or discarded as in `Begin`. An undo restores the idempotency keys, settings
    /// and outbox from before the first run.
    #[wire(tag = [11, 6])]
    Promote { run: u64, decided: u64, above: u64, is_undo: bool },
    /// Completes a promotion.
    #[wire(tag = [11, 7])]
    Close { run: u64 },
}

/// A query that the sessions answer instead of the state machine.
#[derive(Clone, Debug, Eq, PartialEq, Wire)]
pub enum CopyQuery {
    /// The [`StandbyState`].
    #[wire(tag = [254, 0])]
    State {},
    /// A query of the state machine, as of a cut that this replica has pinned. Without that pin, the
    /// response is empty.
    #[wire(tag = [254, 1])]
    AtCut {
        cut: u64,
        #[wire(with = Rest)]
        query: Bytes,
    },
    /// The index of the first pause since the state last changed, if there is one.
    #[wire(tag = [254, 2])]
    StillSince {},
}

/// How the idempotency keys change.
#[derive(Clone, Debug, Default, Eq, PartialEq, Wire)]
pub struct KeyChanges {
    /// Whether the existing keys are dropped first.
    pub replaces: bool,
    /// Oldest first.
    pub added: Vec<CopiedKey>,
    /// How many of the newest keys remain afterwards. `None` keeps all.
    pub kept: Option<u64>,
}

/// An idempotency key with the outcome of its command.
#[derive(Clone, Debug, Eq, PartialEq, Wire)]
pub struct CopiedKey {
    /// The halves of its name.
    pub name: [u64; 2],
    pub owner: u64,
    /// The hash of the command's content.
    pub content: u64,
    /// `None` if the response is too large, or was evicted.
    #[wire(with = Optional<Value>)]
    pub response: Option<Bytes>,
}

/// The response to a [`CopyCommand`].
#[derive(Clone, Copy, Debug, Eq, PartialEq, Wire)]
pub enum CopyVerdict {
    #[wire(tag = 0)]
    Done,
    /// Another run or a promotion has begun, or the Raft group is not ready. Nothing was changed.
    #[wire(tag = 1)]
    Overtaken,
    /// The changes do not follow from the state. Nothing was changed.
    #[wire(tag = 2)]
    Mismatch,
    /// The state exceeds a limit of this cluster. If the command was a commit, it has omitted the
    /// changes that do not fit.
    #[wire(tag = 3)]
    Full,
}

/// Whether a Raft group is a standby, and how far its promotion has progressed.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq, Wire)]
pub enum StandbyPhase {
    /// The Raft group is not a standby.
    #[default]
    #[wire(tag = 0)]
    Independent,
    #[wire(tag = 1)]
    Following,
    /// A promotion has begun, and the state is not writable yet.
    #[wire(tag = 2)]
    Sealed,
    /// The state is writable, but the promotion has further steps.
    #[wire(tag = 3)]
    Promoted,
}

/// The progress of a Raft group as a standby.
#[derive(Clone, Debug, Default, Eq, PartialEq, Wire)]
pub struct StandbyState {
    pub phase: StandbyPhase,
    /// The last run, and the process that has begun it. A promotion counts as a run.
    pub run: u64,
    pub process: u64,
    /// When that process last began a run or committed, in milliseconds since the Unix epoch.
    pub heard: u64,
    /// The last committed cut, and the cut of the staged changes, which is 0 if none are staged.
    pub cut: u64,
    pub staged: u64,
    /// The process's own metadata. It writes `note` with each cut, and `memo` only when the access
    /// policy changes.
    #[wire(with = Value)]
    pub note: Bytes,
    #[wire(with = Value)]
    pub memo: Bytes,
}

impl CopyCommand {
    /// Decodes a log entry, if it is a copy command.
    #[inline]
    pub fn of(entry: &Bytes) -> Option<Self> {
        let (_, submission) = owner::split(entry);
        let submission = (submission.first() == Some(&TAG)).then(|| entry.slice_ref(submission))?;
        Self::from_bytes(submission).ok()
    }
}

impl CopyQuery {
    /// Decodes a query, if it is a copy query.
    #[inline]
    pub fn of(query: &Bytes) -> Option<Self> {
        (query.first() == Some(&QUERY_TAG)).then(|| Self::from_bytes(query.clone()).ok())?
    }
}

impl StandbyPhase {
    /// Whether only a run changes the state.
    pub const fn is_standby(self) -> bool {
        matches!(self, Self::Following | Self::Sealed)
    }
}

/// Returns the changes in a log entry, if it stages any.
pub fn staged_changes(entry: &Bytes) -> Option<Bytes> {
    let CopyCommand::Stage { changes, .. } = CopyCommand::of(entry)? else { return None };
    Some(changes).filter(|changes| !changes.is_empty())
}

/// Decodes the response to [`CopyQuery::State`]. The response of a release that lacks the query
/// yields the default state, which is not a standby.
pub fn state_of(response: &Bytes) -> StandbyState {
    let state = response.strip_prefix(&[QUERY_TAG]).ok_or(Malformed);
    state.and_then(|it| StandbyState::from_bytes(response.slice_ref(it))).unwrap_or_default()
}

/// Encodes the response to [`CopyQuery::State`].
pub fn state_response(state: &StandbyState) -> Bytes {
    [&[QUERY_TAG][..], &state.to_bytes()].concat().into()
}
