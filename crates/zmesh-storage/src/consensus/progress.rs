//! The leader's view of each follower's replication progress.
//!
//! A slow, paused or dead follower never delays the others: it is sent what fits into its in-flight
//! window, then only a probe with each heartbeat until it responds. Raft implements this; this file
//! only reports it.
//!
//! Pure.

use raft::{ProgressState, ProgressTracker};

use crate::member::FollowerState;

/// A follower as the leader sees it.
#[derive(Clone, Copy, Debug, Eq, PartialEq, serde::Serialize)]
pub struct Follower {
    /// The follower's raft id.
    pub raft_id: u64,
    /// The last index that the follower is known to have on disk.
    pub matched: u64,
    /// The next index to send.
    pub next: u64,
    /// How many entries the follower is behind.
    pub lag: u64,
    /// The follower's replication state.
    pub state: FollowerState,
    /// Whether the leader heard from the follower within the last election timeout.
    pub active: bool,
}

/// All followers, sorted by raft id.
///
/// `active` returns whether a follower was heard from recently. The `raft` crate's own flag is
/// unsuitable: every quorum check clears it until the follower responds again.
pub(super) fn followers(
    leader: u64,
    tracker: &ProgressTracker,
    last: u64,
    active: impl Fn(u64) -> bool,
) -> Vec<Follower> {
    let others = tracker.iter().filter(|(raft_id, _)| **raft_id != leader);
    let mut followers: Vec<_> = others
        .map(|(&raft_id, progress)| Follower {
            raft_id,
            matched: progress.matched,
            next: progress.next_idx,
            lag: last.saturating_sub(progress.matched),
            state: match progress.state {
                ProgressState::Probe => FollowerState::Probing,
                ProgressState::Replicate => FollowerState::Replicating,
                ProgressState::Snapshot => FollowerState::Snapshot,
            },
            active: active(raft_id),
        })
        .collect();
    followers.sort_by_key(|follower| follower.raft_id);
    followers
}
