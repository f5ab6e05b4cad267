//! Schedules the [preparation](crate::replica::preparation) of commands, in rounds.
//!
//! A round starts once the previous one is applied, so rounds do not conflict with each other. Other
//! commands are proposed meanwhile, and may make a prepared command stale. Stale commands get an
//! exclusive round: the leader holds back all other commands and ticks, and waits until its whole
//! log is applied. Their state then cannot change before they are applied.
//!
//! Pure. Invariants: a command is in at most one list; commands are held back for one round at most.

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use bytes::Bytes;

use super::{Core, Operation, Waited};
use crate::consensus::Log;
use crate::replica::error::ReplicaError;
use crate::replica::machine::Machine;
use crate::replica::preparation::{Preparation, Stage};
use crate::replica::stamp::Stamp;
use crate::time::Time;

/// Maximum number of commands in a round.
const ROUND_MAX: usize = 1_024;
/// How long a command that has been run continues after its deadline.
const UNATTENDED_MAX: Duration = Duration::from_secs(5);

/// The commands that are not proposed yet because they need preparation.
pub(super) struct Preparing<T> {
    pub(super) fresh: VecDeque<Operation<T>>,
    pub(super) stale: VecDeque<Operation<T>>,
    round: Option<Round<T>>,
    /// The work of the round, until the driver takes it.
    work: Option<Preparation>,
    /// The term and the index of the entry that the next round waits for.
    awaited: (u64, u64),
    /// Whether commands and ticks are held back for an exclusive round.
    pub(super) is_exclusive: bool,
    /// Whether a read waits for a tick that is held back.
    owes_tick: bool,
}

/// The commands that are being prepared.
struct Round<T> {
    operations: Vec<Operation<T>>,
    term: u64,
    /// The log time at which they run.
    time: u64,
}

impl<T> Preparing<T> {
    pub(super) fn len(&self) -> usize {
        self.fresh.len() + self.stale.len() + self.running().len()
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &Operation<T>> {
        self.fresh.iter().chain(&self.stale).chain(self.running())
    }

    pub(super) fn take_all(&mut self) -> Vec<Operation<T>> {
        let Self { fresh, stale, round, .. } = std::mem::take(self);
        fresh
            .into_iter()
            .chain(stale)
            .chain(round.into_iter().flat_map(|it| it.operations))
            .collect()
    }

    /// The queue that rounds are taken from.
    fn current(&mut self) -> &mut VecDeque<Operation<T>> {
        if self.is_exclusive { &mut self.stale } else { &mut self.fresh }
    }

    fn running(&self) -> &[Operation<T>] {
        self.round.as_ref().map_or(&[], |round| &round.operations)
    }
}

impl<T> Default for Preparing<T> {
    fn default() -> Self {
        Self {
            fresh: VecDeque::new(),
            stale: VecDeque::new(),
            round: None,
            work: None,
            awaited: (0, 0),
            is_exclusive: false,
            owes_tick: false,
        }
    }
}

impl<M: Machine, T, L: Log> Core<M, T, L> {
    /// Takes the work of a new round. Pass its result to [`prepared`](Self::prepared).
    pub(in crate::replica) fn take_preparation(&mut self) -> Option<Preparation> {
        self.start_round();
        self.preparing.work.take()
    }

    /// Proposes the prepared commands of the round, and queues the others again.
    pub(in crate::replica) fn prepared(&mut self, now: Time, commands: Vec<Bytes>) {
        self.now = now;
        self.expire();
        let Some(Round { mut operations, term, time }) = self.preparing.round.take() else {
            return;
        };
        let may_propose =
            self.is_leader() && self.consensus.term() == term && !self.consensus.is_transferring();
        let rest = operations.split_off(if may_propose { commands.len() } else { 0 });
        rest.into_iter().rev().for_each(|operation| self.preparing.current().push_front(operation));
        // With the time of the round, no key expires between preparing and applying.
        let entries = commands.iter().map(|command| Stamp { time, step: None }.attach(command));
        if !self.has_space {
            operations.into_iter().for_each(|it| self.reject(it, ReplicaError::NoSpace));
        } else if !operations.is_empty()
            && let Some(indexes) = self.propose_operations(operations, entries.collect(), true)
        {
            self.preparing.awaited = (term, *indexes.end());
            self.proposed_ttl(*indexes.end());
        }
        self.end_exclusion();
    }

    /// Makes a read wait until ticks are no longer held back.
    pub(super) fn await_exclusive_round(&mut self, read: Operation<T>) {
        self.preparing.owes_tick = true;
        let read = Operation { waited: Waited::StalledTtl, ..read };
        self.confirmed.entry(self.consensus.last_index() + 1).or_default().push(read);
    }

    /// Answers the commands whose deadline has passed. Those that have been run continue without a
    /// caller: a client's attempts are shorter than a slow command, and its next one gets the result.
    pub(super) fn expire_unprepared(&mut self) {
        let (now, Preparing { fresh, stale, round, .. }) = (self.now, &mut self.preparing);
        let (mut late, mut tickets) = (Vec::new(), Vec::new());
        for (queue, may_continue) in [(&mut *fresh, false), (&mut *stale, true)] {
            let ends =
                |it: &Operation<T>| it.deadline <= now && !(may_continue && it.ticket.is_some());
            let (ended, rest): (VecDeque<_>, _) = queue.drain(..).partition(ends);
            *queue = rest;
            late.extend(ended);
        }
        let running = round.iter_mut().flat_map(|round| &mut round.operations);
        for operation in running.chain(stale).filter(|operation| operation.deadline <= now) {
            operation.deadline = now + UNATTENDED_MAX;
            tickets.extend(operation.ticket.take());
        }
        tickets.into_iter().for_each(|it| self.answer(it, Err(ReplicaError::QuorumFailed)));
        late.into_iter().for_each(|operation| self.reject(operation, ReplicaError::NoQuorum));
    }

    fn start_round(&mut self) {
        if self.preparing.round.is_some() {
            return;
        }
        if self.preparing.stale.is_empty() {
            self.end_exclusion();
            if self.preparing.fresh.is_empty() {
                return;
            }
        }
        if !self.is_leader() {
            for operation in self.preparing.take_all() {
                self.reject(operation, self.not_leader());
            }
            self.has_more = true;
            return;
        }
        let term = self.consensus.term();
        if self.preparing.awaited > (term, self.applied) || self.consensus.is_transferring() {
            return;
        }
        let Some(Stamp { time, step }) = self.stamp() else { return };
        if step.is_some() {
            // The round must see the clock after its step.
            self.preparing.awaited = (term, self.require_tick().unwrap_or(0));
            return;
        }
        self.preparing.is_exclusive = !self.preparing.stale.is_empty();
        if self.preparing.is_exclusive && self.applied < self.consensus.last_index() {
            return;
        }
        let operations = self.choose_round();
        if !operations.is_empty() {
            let commands = operations.iter().map(|operation| operation.bytes.clone()).collect();
            let preparer = self.machine.preparer(time, self.options.command_bytes_max);
            self.preparing.work = Some(Preparation { preparer, commands });
            self.preparing.round = Some(Round { operations, term, time });
        }
    }

    /// Takes the next commands. A retry waits for the original, and then needs no preparation.
    fn choose_round(&mut self) -> Vec<Operation<T>> {
        let queue = self.preparing.current();
        let (mut chosen, mut ids) = (Vec::new(), BTreeSet::new());
        for operation in std::mem::take(queue) {
            if chosen.len() == ROUND_MAX || operation.id.is_some_and(|id| !ids.insert(id)) {
                queue.push_back(operation);
            } else if self.machine.stage(&operation.bytes) == Stage::Unprepared {
                chosen.push(operation);
            } else {
                self.queued.push(operation);
                self.has_more = true;
            }
        }
        chosen
    }

    /// Proposes what was held back. Commands go first, because they may renew a lease.
    fn end_exclusion(&mut self) {
        if !std::mem::take(&mut self.preparing.is_exclusive) {
            return;
        }
        self.has_more = true;
        self.propose_queued();
        if std::mem::take(&mut self.preparing.owes_tick) {
            // Without a tick, the reads wait for the next entry or their deadline.
            drop(self.require_tick());
        }
    }
}
