//! What holds between the replicas of one cluster at every step, whatever clients see of it.
//!
//! These are the properties of figure 3 in the Raft paper (Ongaro and Ousterhout, 2014), besides the
//! two that the history knows: one leader a term, and one entry an index that is applied.

use std::collections::BTreeMap;

use zmesh::consensus::{Log, Persist};
use zmesh::replica::SharedLog;
use zmesh::wal::HardState;

use super::{Running, World, check, hash};

type Checked = Result<(), String>;

/// Entries of all logs there have ever been, and what was committed when.
#[derive(Default)]
pub(super) struct Invariants {
    /// The term before each entry, and a sum of its data, by index and term.
    written: BTreeMap<(u64, u64), (u64, u64)>,
    /// The term of each committed entry, and the newest that anybody had led by then.
    committed: BTreeMap<u64, (u64, u64)>,
    newest_term: u64,
}

/// What must not go back while a replica runs.
#[derive(Clone, Copy, Default)]
pub(super) struct Progress {
    term: u64,
    commit: u64,
    applied: u64,
}

impl Invariants {
    /// Log matching: who has an entry has the same before it as everybody else who has it.
    pub(super) fn writes(&mut self, persist: &Persist, log: &SharedLog) -> Checked {
        let Some(first) = persist.entries.first() else { return Ok(()) };
        let mut before = log.term(first.index - 1).unwrap_or(0);
        for entry in &persist.entries {
            let found = (before, hash(&entry.data));
            let known = *self.written.entry((entry.index, entry.term)).or_insert(found);
            check(known == found, || {
                format!("entry {} of term {} is not the same in all logs", entry.index, entry.term)
            })?;
            before = entry.term;
        }
        Ok(())
    }

    /// Leader completeness: who leads has everything that was committed in the terms before.
    pub(super) fn leads(&mut self, term: u64, log: &SharedLog) -> Checked {
        self.newest_term = self.newest_term.max(term);
        let before = |(_, (_, in_term)): &(&u64, &(u64, u64))| *in_term < term;
        // With log matching, the newest speaks for all.
        let Some((&index, &(of, _))) = self.committed.iter().rev().find(before) else {
            return Ok(());
        };
        check(index < log.first_index() || log.term(index) == Some(of), || {
            format!("the leader of term {term} lacks entry {index}, which was committed")
        })
    }
}

impl World {
    /// An entry is applied only when most voters have it. Machines without power are believed.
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
        // The one that is looked at has been taken out, so it looks like one without power.
        let others = self.nodes.iter().filter(|node| node.running.as_ref().is_none_or(has)).count();
        let holders = others - 1 + usize::from(has(running));
        check(holders > self.nodes.len() / 2, || {
            format!("entry {index} was applied, and {holders} of {} have it", self.nodes.len())
        })
    }
}

impl Progress {
    /// Term, commit and what is applied only grow, and nothing is applied that is not committed.
    pub(super) fn goes_on(&mut self, running: &Running) -> Checked {
        let consensus = running.core.consensus();
        let (term, commit, applied) =
            (consensus.term(), consensus.commit(), running.core.applied());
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

/// What was on disk is there after the next start: a forgotten vote is a second vote.
pub(super) fn remembers(before: HardState, after: HardState) -> Checked {
    let same_vote = after.vote == before.vote || before.vote == 0;
    check(after.term > before.term || (after.term == before.term && same_vote), || {
        format!("{before:?} was on disk, and is {after:?} after a start")
    })
}
