//! Feature level negotiation, which ensures that no member receives anything it does not support.
//!
//! The leader raises the level when all members announce a higher one. A member that is
//! disconnected counts as supporting [`LEVEL_FLOOR`], because no older build takes part.
//!
//! The log of a new cluster is at level 1, and that of an early release ends below the floor too.
//! So a leader first applies the entries of earlier terms, by the rules of their levels. It then
//! proposes at least the floor, and holds commands and reads until it has applied that entry:
//!
//! ```text
//! stored, at level 3 │ this leader's term
//! set, append, set   │ (empty), level 7, set, append
//! ```
//!
//! Pure. Invariant: no command is proposed, and no linearizable read answered, below the floor.

use std::collections::BTreeMap;

use super::Core;
use crate::consensus::Log;
use crate::feature::LEVEL_FLOOR;
use crate::machine::{StateMachine, own_level};

impl<M: StateMachine, T, L: Log> Core<M, T, L> {
    /// The agreed feature level as of this replica's applied index.
    pub fn level(&self) -> u32 {
        self.consensus.membership().level()
    }

    /// Whether this replica is the leader and supports a higher level than the agreed one. Only
    /// then does it need calls to [`announced`](Self::announced).
    pub fn may_raise_level(&self) -> bool {
        self.is_leader() && self.level() < own_level()
    }

    /// Passes in the feature level that each connected replica announces, by Raft id. A leader
    /// proposes the highest level that all members support, unless a membership change is in
    /// progress.
    pub fn announced(&mut self, levels: &BTreeMap<u64, u32>) {
        // Below the floor, the commands that would free space wait for this entry.
        let lacks_space = self.space.is_full() && !self.awaits_floor();
        if !self.may_raise_level() || lacks_space {
            return;
        }
        let me = self.raft_id();
        let others = self.consensus.membership().members().filter(|member| member.raft_id != me);
        let supported = others.map(|other| levels.get(&other.raft_id).copied().unwrap_or(0));
        let level = supported.fold(own_level(), u32::min).max(LEVEL_FLOOR);
        // A refused proposal is repeated with the next announcements.
        if level > self.level() && self.consensus.propose_level(level).is_ok() {
            tracing::info!(level, "raising the agreed feature level");
        }
    }

    /// Whether this replica is the leader, and has yet to apply an entry that reaches the floor.
    pub(crate) fn awaits_floor(&self) -> bool {
        self.level() < LEVEL_FLOOR && self.is_leader()
    }

    /// Proposes the floor, unless the announcements before this turn have led to a proposal.
    pub(super) fn propose_floor(&mut self) {
        if self.awaits_floor() {
            self.announced(&BTreeMap::new());
        }
    }
}
