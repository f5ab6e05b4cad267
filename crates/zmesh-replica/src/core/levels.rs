//! Feature level negotiation, which ensures that no member receives anything it does not support.
//!
//! The leader raises the level when all members announce a higher one. A member that is
//! disconnected, or announces no level, counts as running the first release.
//!
//! Pure.

use std::collections::BTreeMap;

use super::Core;
use crate::consensus::{Log, Role};
use crate::feature::LEVEL_MIN;
use crate::machine::{Machine, own_level};

impl<M: Machine, T, L: Log> Core<M, T, L> {
    /// The agreed feature level as of this replica's applied index.
    pub fn level(&self) -> u32 {
        self.consensus.membership().level()
    }

    /// Whether this replica is the leader and supports a higher level than the agreed one. Only
    /// then does it need calls to [`announced`](Self::announced).
    pub fn may_raise_level(&self) -> bool {
        self.consensus.role() == Role::Leader && self.level() < own_level()
    }

    /// Passes in the feature level that each connected replica announces, by Raft id. A leader
    /// proposes the highest level that all members support, unless a membership change is in
    /// progress.
    pub fn announced(&mut self, levels: &BTreeMap<u64, u32>) {
        if !self.may_raise_level() || self.space.is_full() {
            return;
        }
        let me = self.raft_id();
        let others = self.consensus.membership().members().filter(|member| member.raft_id != me);
        let supported = others.map(|it| levels.get(&it.raft_id).copied().unwrap_or(LEVEL_MIN));
        let level = supported.fold(own_level(), u32::min);
        if level > self.level()
            && let Ok((index, _)) = self.consensus.propose_level(level)
        {
            self.stamping.proposed_level(level, index);
            tracing::info!(
                level,
                "all members support a newer feature level: raising the agreed level"
            );
        }
    }
}
