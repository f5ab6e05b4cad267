//! Read-only access to the Raft state.
//!
//! Pure, except that it reads the [`Log`].

use raft::StateRole;
use uuid::Uuid;

use super::membership::Membership;
use super::storage::entry_to_log;
use super::{Consensus, Follower, Log, LogError, Refusals, Role, progress};
use crate::wal;

impl<L: Log> Consensus<L> {
    /// The error that stopped this replica, if any. A stopped replica sends nothing.
    pub fn failure(&self) -> Option<LogError> {
        self.node.store().failure()
    }

    /// The role of this replica.
    pub fn role(&self) -> Role {
        match self.node.raft.state {
            StateRole::Candidate | StateRole::PreCandidate => Role::Candidate,
            StateRole::Follower => Role::Follower,
            StateRole::Leader => Role::Leader,
        }
    }

    /// Whether this replica is the leader, has committed an entry in its term, and forms a majority
    /// of the voters together with `others`.
    pub fn leads_with(&self, others: &[u64]) -> bool {
        let voters = &self.membership.conf_state().voters;
        let is_among = |voter: &&u64| **voter == self.raft_id || others.contains(voter);
        self.role() == Role::Leader
            && self.node.raft.commit_to_current_term()
            && !self.membership.is_joint()
            && voters.iter().filter(is_among).count() > voters.len() / 2
    }

    /// The current term.
    pub fn term(&self) -> u64 {
        self.node.raft.term
    }

    /// Raft id of the leader of the term, if it is known.
    pub fn leader(&self) -> Option<u64> {
        let leader = self.node.raft.leader_id;
        (leader != raft::INVALID_ID).then_some(leader)
    }

    /// Like [`leader`](Self::leader), but only if it was heard within the longest election timeout.
    /// Learners and removed members never campaign, so they would otherwise follow it forever.
    pub fn live_leader(&self) -> Option<u64> {
        let oldest = self.ticks.saturating_sub(self.options.election_ticks_max());
        let leader = self.leader()?;
        let is_heard = || self.last_heard.get(&leader).is_some_and(|tick| *tick >= oldest);
        (leader == self.raft_id || is_heard()).then_some(leader)
    }

    /// Raft id of this replica.
    pub fn raft_id(&self) -> u64 {
        self.raft_id
    }

    /// The id of the cluster.
    pub fn cluster(&self) -> Uuid {
        self.cluster
    }

    /// The highest index that is known to be committed.
    pub fn commit(&self) -> u64 {
        self.node.raft.raft_log.committed
    }

    /// Like [`commit`](Self::commit), but including the entries that this replica still lacks.
    pub(crate) fn leader_commit(&self) -> u64 {
        self.commit().max(self.announced_commit)
    }

    /// The last index of the log, persisted or not.
    pub fn last_index(&self) -> u64 {
        self.node.raft.raft_log.last_index()
    }

    /// The first index that can be read; one more than the last index if there are no entries.
    pub fn first_index(&self) -> u64 {
        self.node.store().log_first_index()
    }

    /// Entries with `low <= index < high`, whether they are persisted or not: as many as fit into
    /// `bytes_max`, at least one.
    ///
    /// # Errors
    ///
    /// [`LogError`]: they cannot be read. The replica continues, since other entries may be readable.
    pub fn entries(
        &self,
        low: u64,
        high: u64,
        bytes_max: u64,
    ) -> Result<Vec<wal::Entry>, LogError> {
        let high = high.min(self.last_index() + 1);
        let entries = self.node.store().joined(low, high, bytes_max)?;
        Ok(entries.iter().map(entry_to_log).collect())
    }

    /// Whether the entry of this index and term is on this replica's own disk.
    pub fn has_persisted(&self, index: u64, term: u64) -> bool {
        index <= self.persisted_index() && self.node.raft.raft_log.match_term(index, term)
    }

    /// The members, as of the last applied entry.
    pub fn membership(&self) -> &Membership {
        &self.membership
    }

    /// The number of membership changes since startup.
    pub fn membership_changes(&self) -> u64 {
        self.membership_changes
    }

    /// Counts of messages rejected by validation since startup.
    pub fn refusals(&self) -> Refusals {
        self.refusals
    }

    /// The replication progress of each other member, sorted by raft id. Empty unless this replica
    /// is the leader.
    pub fn followers(&self) -> Vec<Follower> {
        if self.role() != Role::Leader {
            return Vec::new();
        }
        let oldest = self.ticks.saturating_sub(self.options.election_ticks_min());
        let active = |raft_id| self.last_heard.get(&raft_id).is_some_and(|tick| *tick >= oldest);
        progress::followers(self.raft_id, self.node.raft.prs(), self.last_index(), active)
    }

    /// How many of the committed entries after `index` fit into `bytes_max`, if not all do. One
    /// always fits, unless it cannot be read. This reads the entries.
    pub fn fitting_after(&self, index: u64, bytes_max: u64) -> Option<u64> {
        let missing = self.commit().checked_sub(index).filter(|missing| *missing > 0)?;
        if index + 1 < self.node.store().log_first_index() {
            return Some(0);
        }
        let entries = self.entries(index + 1, self.commit() + 1, bytes_max);
        Some(entries.map_or(0, |entries| entries.len() as u64)).filter(|count| *count < missing)
    }
}
