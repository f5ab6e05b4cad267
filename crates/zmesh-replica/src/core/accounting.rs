//! Keeps the replica's entry in the node's [account](crate::account) current, admits the commands
//! that grow the state, and lets the state machine expire what has become old.
//!
//! The age of an entry is the time since this replica applied it. That is never more than its real
//! age, so nothing expires early, whichever member leads and however the wall clocks jump.
//!
//! Pure, except for the shared account. A core without an account admits everything.

use std::collections::VecDeque;
use std::time::Duration;

use bytes::Bytes;

use super::Core;
use crate::account::{AccountEntry, Footprint, Horizon, ReplicaUse, StatePlan};
use crate::consensus::Log;
use crate::error::ReplicaError;
use crate::id::NodeId;
use crate::machine::StateMachine;
use crate::time::Time;
use crate::wal::Entry;

/// The least time between two measurements, except during a burst that could fill the disk.
const INTERVAL_MIN: Duration = Duration::from_millis(100);
/// Measuring a large state takes at most the inverse of this of the time.
const INTERVAL_FACTOR: u32 = 50;
/// The time after which a client has received its response, or has given up.
const RETRY_PERIOD: Duration = Duration::from_secs(60);
/// The number of marks per age.
const MARKS: u32 = 64;

/// The replica's entry in the account, and its last measurement.
#[derive(Debug, Default)]
pub(super) struct Accounting {
    entry: Option<AccountEntry>,
    footprint: Footprint,
    /// The applied index of the footprint.
    measured: u64,
    due: Time,
    /// The size of the entries that were applied since the last measurement.
    unmeasured_bytes: u64,
    /// The feature level at the last measurement. A new one may change what expires.
    level: u32,
    /// Whether a refusal has already caused a measurement in this interval.
    has_remeasured: bool,
    settled: AgeMarks,
    expired: AgeMarks,
    /// The term and index of the last command that this leader proposed to expire state.
    expiring: (u64, u64),
}

/// When the log had which applied index, oldest first.
#[derive(Debug, Default)]
struct AgeMarks {
    marks: VecDeque<(Time, u64)>,
    old: u64,
}

impl Accounting {
    pub(super) fn is_enabled(&self) -> bool {
        self.entry.is_some()
    }

    pub(super) fn footprint(&self) -> &Footprint {
        &self.footprint
    }

    pub(super) fn applied(&mut self, entry: &Entry) {
        self.unmeasured_bytes += entry.data.len() as u64;
    }
}

impl AgeMarks {
    /// Records the applied index, and returns one that was applied at least `age` ago.
    fn observe(&mut self, now: Time, applied: u64, age: Duration) -> u64 {
        let is_due = |(at, index): &(Time, u64)| *index < applied && now - *at >= age / MARKS;
        if self.marks.back().map_or(self.old < applied, is_due) {
            self.marks.push_back((now, applied));
        }
        while let Some(&(_, index)) = self.marks.front().filter(|(at, _)| now - *at >= age) {
            self.old = index;
            self.marks.pop_front();
        }
        self.old
    }
}

impl<M: StateMachine, T, L: Log> Core<M, T, L> {
    /// Counts the replica's state in its node's account.
    pub(crate) fn account_in(&mut self, entry: AccountEntry) {
        self.accounting.entry = Some(entry);
    }

    /// Passes in what the other members announce about their memory.
    pub(crate) fn observe_plans(&self, plan_of: impl Fn(&NodeId) -> Option<StatePlan>) {
        let members = self.consensus.membership().members();
        let others = members.filter(|member| member.raft_id != self.raft_id());
        if let Some(entry) = &self.accounting.entry {
            entry.set_members(others.map(|member| (member.node.clone(), plan_of(&member.node))));
        }
    }

    /// Whether the state machine keeps an earlier state for a reader.
    pub(crate) fn has_copies(&self) -> bool {
        self.accounting.footprint.has_copies
    }

    /// Refuses a command that does not fit into the smallest member. Returns the bytes that it adds.
    pub(super) fn admit_growth(&mut self, command: &Bytes) -> Result<u64, ReplicaError> {
        let Some(entry) = &self.accounting.entry else { return Ok(0) };
        let Some(growth) = self.machine.growth(command) else { return Ok(0) };
        let admitted = entry.admit(growth);
        if admitted.is_err() && !std::mem::replace(&mut self.accounting.has_remeasured, true) {
            // Since the last measurement, state may have been freed, or admitted and not added.
            self.measure();
            return self.admit_growth(command);
        }
        admitted.map(|()| growth.bytes).map_err(ReplicaError::StateFull)
    }

    /// Updates the account if that is due. A leader then proposes to expire what is old.
    pub(super) fn keep_account(&mut self) {
        let is_due = self.accounting.due <= self.now
            || self.accounting.level != self.level()
            || self.space.is_outrun_by(self.accounting.unmeasured_bytes);
        if !is_due || !self.accounting.is_enabled() {
            return;
        }
        let began = self.stopwatch.read();
        let horizon = self.measure();
        let took = self.stopwatch.read() - began;
        self.accounting.due = self.now + (took * INTERVAL_FACTOR).max(INTERVAL_MIN);
        self.accounting.level = horizon.level;
        self.accounting.has_remeasured = false;
        let term = self.consensus.term();
        let is_current = self.applier.point().term == term
            && self.accounting.expiring <= (term, self.applier.index());
        if self.is_leader()
            && is_current
            && let Some(command) = self.machine.expire(&horizon)
            && self.may_propose_own(&command)
            && !self.space.is_full()
            && let Ok((index, _)) = self.consensus.propose(vec![command])
        {
            self.accounting.expiring = (term, index);
        }
    }

    fn measure(&mut self) -> Horizon {
        let now = self.now;
        let applied = self.applier.index();
        self.accounting.unmeasured_bytes = 0;
        if std::mem::replace(&mut self.accounting.measured, applied) != applied {
            self.accounting.footprint = self.machine.footprint();
        }
        let figures = ReplicaUse {
            footprint: self.accounting.footprint,
            promised: self.proposals.iter().map(|operation| operation.growth).sum(),
            ..self.disk_needs()
        };
        let mut horizon = Horizon::default();
        let Accounting { entry: Some(entry), settled, expired, .. } = &mut self.accounting else {
            return horizon;
        };
        let totals = entry.update(figures);
        horizon.settled = settled.observe(now, applied, RETRY_PERIOD);
        horizon.expired = expired.observe(now, applied, entry.idempotency_ttl());
        horizon.memory = totals.other_limit;
        horizon.is_memory_short = totals.other > totals.other_limit / 4 * 3;
        horizon.level = self.level();
        self.observe_reserve(&totals);
        horizon
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entry_is_old_soon_after_its_age_and_never_before() {
        let mut marks = AgeMarks::default();
        let age = Duration::from_secs(640);
        for second in 1..5_000_u64 {
            let applied = second.min(3_000);
            let old = marks.observe(Time::from_start(Duration::from_secs(second)), applied, age);
            assert!(old <= second.saturating_sub(640), "{old} at {second}");
            assert!(old + 650 >= second || old == applied, "{old} at {second}");
            assert!(marks.marks.len() <= MARKS as usize + 1);
        }
    }
}
