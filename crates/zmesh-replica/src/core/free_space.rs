//! When a full disk refuses writes.
//!
//! A write needs space on a quorum. A leader whose own disk is full asks the followers for theirs,
//! and holds writes back while leadership may still move to one that has space.
//!
//! Pure.

use super::Core;
use crate::consensus::Log;
use crate::error::ReplicaError;
use crate::machine::Machine;
use crate::time::Time;

/// Whether the local disk has space for more entries.
#[derive(Debug, Default)]
pub(super) struct FreeSpace {
    is_full: bool,
    /// The time until which a leader with a full disk waits for the followers to report their free
    /// space.
    reports_deadline: Time,
}

impl FreeSpace {
    pub(super) fn is_full(&self) -> bool {
        self.is_full
    }

    /// Refuses an entry that the local disk cannot take.
    pub(super) fn check(&self) -> Result<(), ReplicaError> {
        if self.is_full { Err(ReplicaError::NoSpace) } else { Ok(()) }
    }
}

impl<M: Machine, T, L: Log> Core<M, T, L> {
    /// Sets whether the disk has free space for more entries. While it has none, entries from a
    /// leader are dropped, and proposals are rejected unless leadership moves to a member with free
    /// space. The remaining space is reserved for writes already in progress, because a write that
    /// does not fit would block every later vote.
    pub fn set_room(&mut self, has_space: bool) {
        let was_full = std::mem::replace(&mut self.space.is_full, !has_space);
        self.snapshots.set_full(!has_space);
        self.consensus.set_room(has_space);
        if has_space && was_full {
            tracing::info!("disk space is available again: accepting writes");
        } else if !has_space && !was_full {
            tracing::warn!("no space left for the log: rejecting writes");
            self.request_space_reports();
        }
    }

    /// Refuses a new write that neither this leader nor a successor could commit.
    pub(super) fn check_quorum_space(&self) -> Result<(), ReplicaError> {
        if self.quorum_has_space() || self.awaits_voter_with_space() {
            return Ok(());
        }
        Err(ReplicaError::NoSpace)
    }

    /// Requests free-space reports from the followers, because the local disk is full.
    pub(super) fn request_space_reports(&mut self) {
        if !self.consensus.followers().is_empty() {
            self.consensus.ask_for_reports();
            self.space.reports_deadline = self.now + self.options.consensus.heartbeat_interval;
            // The request is sent in the next turn, so schedule one immediately.
            self.has_more = true;
        }
    }

    /// Whether leadership may still move to a replica with free space. Writes wait meanwhile.
    pub(super) fn awaits_voter_with_space(&self) -> bool {
        self.space.is_full()
            && (self.consensus.is_transferring() || self.now < self.space.reports_deadline)
    }

    /// Whether enough voters have free space to commit more entries. If the leader has free space,
    /// followers count unless they have reported a full disk. If the leader's disk is full, it
    /// needs a successor, so only active followers that have reported free space count.
    pub(super) fn quorum_has_space(&self) -> bool {
        if !self.space.is_full() && !self.consensus.is_any_full() {
            return true;
        }
        let has_space = |raft_id| match (!self.space.is_full(), self.consensus.has_room(raft_id)) {
            (own, _) if raft_id == self.raft_id() => own,
            (true, reported) => reported != Some(false),
            (false, reported) => reported == Some(true) && self.is_active(raft_id),
        };
        let voters = self.consensus.membership().members().filter(|member| member.voter);
        let voters: Vec<bool> = voters.map(|voter| has_space(voter.raft_id)).collect();
        voters.iter().filter(|has_space| **has_space).count() > voters.len() / 2
    }
}
