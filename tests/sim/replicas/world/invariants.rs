//! The invariants that hold across replicas at every step, whether or not clients can observe them.
//!
//! These are the properties of figure 3 in the Raft paper (Ongaro and Ousterhout, 2014), except
//! election safety and state machine safety, which the history checks.

use std::collections::BTreeMap;

use zmesh_replica::SharedLog;
use zmesh_storage::consensus::{Log, Persist};
use zmesh_storage::wal::HardState;

use super::{Running, World, check, hash};

type Checked = Result<(), String>;

/// Every entry ever written to any log, and when it was committed.
#[derive(Default)]
pub(super) struct Invariants {
    /// The previous entry's term and a hash of the data, by index and term.
    written: BTreeMap<(u64, u64), (u64, u64)>,
    /// The term of each committed entry, and the highest term that had a leader at that time.
    committed: BTreeMap<u64, (u64, u64)>,
    newest_term: u64,
}

/// Values that must not decrease while a replica runs.
#[derive(Clone, Copy, Default)]
pub(super) struct Progress {
    term: u64,
    commit: u64,
    applied: u64,
}

impl Invariants {
    /// Log matching: all logs that contain an entry are identical up to that entry.
    pub(super) fn writes(&mut self, persist: &Persist, log: &SharedLog) -> Checked {
        let Some(first) = persist.entries.first() else { return Ok(()) };
        let mut before = log.term(first.index - 1).unwrap_or(0);
        for entry in &persist.entries {
            let found = (before, hash(&entry.data));
            let known = *self.written.entry((entry.index, entry.term)).or_insert(found);
            check(known == found, || {
                format!("entry {} of term {} differs between logs", entry.index, entry.term)
            })?;
            before = entry.term;
        }
        Ok(())
    }

    /// Leader completeness: a leader has every entry committed in earlier terms.
    pub(super) fn leads(&mut self, term: u64, log: &SharedLog) -> Checked {
        self.newest_term = self.newest_term.max(term);
        let before = |(_, (_, in_term)): &(&u64, &(u64, u64))| *in_term < term;
        // Given log matching, checking the newest entry is sufficient.
        let Some((&index, &(of, _))) = self.committed.iter().rev().find(before) else {
            return Ok(());
        };
        check(index < log.first_index() || log.term(index) == Some(of), || {
            format!("the leader of term {term} lacks entry {index}, which was committed")
        })
    }
}

impl World {
    /// Checks that an applied entry is on a majority of voters. Nodes that are down are assumed to
    /// have it.
    pub(super) fn is_on_quorum(&mut self, running: &Running, index: u64, term: u64) -> Checked {
        let newest = self.invariants.newest_term;
        if self.invariants.committed.insert(index, (term, newest)).is_some()
            || self.plan.changes
            || self.plan.unsynced
        {
            return Ok(());
        }
        let has = |running: &Running| {
            let log = running.store.log();
            index < log.first_index() || log.term(index) == Some(term)
        };
        // The replica under inspection was moved out of its node, so that node counts as down.
        let others = self.nodes.iter().filter(|node| node.running.as_ref().is_none_or(has)).count();
        let holders = others - 1 + usize::from(has(running));
        check(holders > self.nodes.len() / 2, || {
            format!("entry {index} was applied, but only {holders} of {} have it", self.nodes.len())
        })
    }
}

impl Progress {
    /// Checks that the term, commit index and applied index never decrease, and that only committed
    /// entries are applied.
    pub(super) fn check_monotonic(&mut self, running: &Running) -> Checked {
        let consensus = running.core.consensus();
        let term = consensus.term();
        let commit = consensus.commit();
        let applied = running.core.applied();
        let grows = term >= self.term && commit >= self.commit && applied >= self.applied;
        check(grows && applied <= commit, || {
            let Self { term: old_term, commit: old_commit, applied: old_applied } = *self;
            format!(
                "from term {old_term}, commit {old_commit}, applied {old_applied} to {term}, \
                 {commit}, {applied}"
            )
        })?;
        *self = Self { term, commit, applied };
        Ok(())
    }
}

/// Checks that the persisted term and vote survive a restart. A lost vote allows a second vote.
pub(super) fn check_hard_state(before: HardState, after: HardState) -> Checked {
    let same_vote = after.vote == before.vote || before.vote == 0;
    check(after.term > before.term || (after.term == before.term && same_vote), || {
        format!("{before:?} was persisted, but is {after:?} after a restart")
    })
}
