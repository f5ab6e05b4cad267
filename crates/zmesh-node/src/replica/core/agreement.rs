//! The feature level that the members agree on, so that none is sent anything it does not understand.
//!
//! The leader raises it when all members announce a higher one. A member that is not linked, or announces
//! nothing, counts as one of the first release.
//!
//! Pure.

use std::collections::BTreeMap;

use super::Core;
use crate::consensus::{Log, Role};
use crate::member::LEVEL_MIN;
use crate::replica::machine::{Machine, own_level};

impl<M: Machine, T, L: Log> Core<M, T, L> {
    /// The feature level that the members have agreed on, as far as this replica has applied.
    pub fn level(&self) -> u32 {
        self.consensus.membership().level()
    }

    /// Whether this replica needs the levels that the others announce; see [`announced`](Self::announced).
    pub fn may_raise_level(&self) -> bool {
        self.consensus.role() == Role::Leader && self.level() < own_level()
    }

    /// Takes the feature level that each linked replica announces, by raft id. A leader proposes the highest
    /// one that all members support, unless a change of members is in progress.
    pub fn announced(&mut self, levels: &BTreeMap<u64, u32>) {
        if !self.may_raise_level() || !self.has_room {
            return;
        }
        let me = self.raft_id();
        let others = self.consensus.membership().members().filter(|member| member.raft_id != me);
        let understood = others.map(|it| levels.get(&it.raft_id).copied().unwrap_or(LEVEL_MIN));
        let level = understood.fold(own_level(), u32::min);
        if level > self.level() && self.consensus.propose_level(level).is_ok() {
            tracing::info!(level, "all members understand a newer feature level: it is agreed on");
        }
    }
}
