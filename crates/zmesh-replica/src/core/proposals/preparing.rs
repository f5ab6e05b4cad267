//! Schedules the [preparation](crate::preparation) of commands, in rounds.
//!
//! A round starts once the previous one is applied, so rounds do not conflict with each other. Other
//! commands are proposed meanwhile, and may make a prepared command stale. Stale commands get an
//! exclusive round: the leader holds back all other commands and ticks, and waits until its whole
//! log is applied. Their state then cannot change before they are applied.
//!
//! A command that is not alone is on trial: if it is slow, it is interrupted, and later gets a round
//! of its own. All commands that waited for such a round are tried before the next one, so a quick
//! command waits for one slow command at most.
//!
//! A client's attempts are shorter than a slow command. At its deadline, a command that has been run
//! is therefore abandoned: it fails, but keeps its place and its result for a retry to adopt.
//!
//! Pure. Invariants: a command is in at most one list; commands are held back for one round at most;
//! an abandoned command is never proposed.

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use bytes::Bytes;

use super::Proposals;
use crate::ack::{self, AckLevel, Acks, Applied};
use crate::consensus::Log;
use crate::core::Core;
use crate::core::operation::OpenOperation;
use crate::error::ReplicaError;
use crate::machine::StateMachine;
use crate::owner;
use crate::preparation::{Attempt, Preparation, Stage};
use crate::stamp::Stamp;
use crate::time::Time;

/// Maximum number of commands in a round.
const ROUND_MAX: usize = 1_024;
/// How long an abandoned command waits for a retry.
const ABANDONED_MAX: Duration = Duration::from_secs(1);
/// After a round without a trial, slow commands pause for its duration divided by this. A client can
/// then send several quick commands in sequence.
const PAUSE_DIVISOR: u32 = 8;

/// The commands that are not proposed yet because they need preparation.
pub(super) struct Preparing<T> {
    fresh: VecDeque<OpenOperation<T>>,
    /// The commands whose trial was interrupted.
    slow: VecDeque<OpenOperation<T>>,
    stale: VecDeque<OpenOperation<T>>,
    round: Option<PreparationRound<T>>,
    /// The work of the round, until the driver takes it.
    work: Option<Preparation>,
    /// The term and the index of the entry that the next round waits for.
    awaited: (u64, u64),
    /// How many fresh commands are tried before the next slow one.
    owed_trials: usize,
    /// When the next slow command may start.
    pause_end: Option<Time>,
    /// Whether commands and ticks are held back for an exclusive round.
    is_exclusive: bool,
    /// Whether a read waits for a tick that is held back.
    owes_tick: bool,
}

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum PreparationQueue {
    Fresh,
    Slow,
    Stale,
}

/// The commands that are being prepared.
struct PreparationRound<T> {
    operations: Vec<OpenOperation<T>>,
    queue: PreparationQueue,
    is_trial: bool,
    started: Time,
    term: u64,
    /// The log time at which they run.
    time: u64,
    /// The result that waits for a retry, and until when.
    unclaimed: Option<(Vec<Attempt>, Time)>,
}

impl<T> PreparationRound<T> {
    /// Whether a slow command is between two attempts of its client. Only an exclusive round holds
    /// back other commands than scripts, so that one does not wait.
    fn awaits_retry(&self) -> bool {
        let may_wait = !self.is_trial && self.queue != PreparationQueue::Stale;
        may_wait && self.operations.iter().all(OpenOperation::is_abandoned)
    }
}

impl<T> OpenOperation<T> {
    fn is_abandoned(&self) -> bool {
        self.ticket.is_none() && self.acks != Acks::None
    }
}

impl<T> Proposals<T> {
    /// Whether commands and ticks are held back, for an exclusive round or a cut.
    pub(in crate::core) fn holds_back(&self) -> bool {
        self.preparing.is_exclusive || self.is_cutting()
    }

    /// Makes the end of that propose a tick, for which a read waits.
    pub(in crate::core) fn owe_tick(&mut self) {
        self.preparing.owes_tick = true;
    }
}

impl<T> Preparing<T> {
    /// Queues a command whose prepared form has turned out stale.
    pub(super) fn repeat(&mut self, operation: OpenOperation<T>) {
        self.stale.push_back(operation);
    }

    pub(super) fn len(&self) -> usize {
        self.fresh.len() + self.slow.len() + self.stale.len() + self.running().len()
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &OpenOperation<T>> {
        self.fresh.iter().chain(&self.slow).chain(&self.stale).chain(self.running())
    }

    pub(super) fn iter_mut(&mut self) -> impl Iterator<Item = &mut OpenOperation<T>> {
        let running = self.round.iter_mut().flat_map(|round| &mut round.operations);
        self.fresh.iter_mut().chain(&mut self.slow).chain(&mut self.stale).chain(running)
    }

    pub(super) fn take_all(&mut self) -> Vec<OpenOperation<T>> {
        let Self { fresh, slow, stale, round, .. } = std::mem::take(self);
        let running = round.into_iter().flat_map(|it| it.operations);
        fresh.into_iter().chain(slow).chain(stale).chain(running).collect()
    }

    fn queue(&mut self, queue: PreparationQueue) -> &mut VecDeque<OpenOperation<T>> {
        match queue {
            PreparationQueue::Fresh => &mut self.fresh,
            PreparationQueue::Slow => &mut self.slow,
            PreparationQueue::Stale => &mut self.stale,
        }
    }

    /// The queue that the next round is taken from, if one can start.
    fn next_queue(&self, now: Time) -> Option<PreparationQueue> {
        let waits =
            |queue: &VecDeque<OpenOperation<T>>| !queue.iter().all(OpenOperation::is_abandoned);
        let is_slow_due = !self.is_paused(now) && (self.owed_trials == 0 || !waits(&self.fresh));
        if waits(&self.stale) {
            Some(PreparationQueue::Stale)
        } else if is_slow_due && waits(&self.slow) {
            Some(PreparationQueue::Slow)
        } else {
            waits(&self.fresh).then_some(PreparationQueue::Fresh)
        }
    }

    fn is_paused(&self, now: Time) -> bool {
        self.pause_end.is_some_and(|end| now < end)
    }

    fn running(&self) -> &[OpenOperation<T>] {
        self.round.as_ref().map_or(&[], |round| &round.operations)
    }

    /// The commands that have been run, or are running.
    fn started(&mut self) -> impl Iterator<Item = &mut OpenOperation<T>> {
        let running = self.round.iter_mut().flat_map(|round| &mut round.operations);
        running.chain(&mut self.slow).chain(&mut self.stale)
    }
}

impl<T> Default for Preparing<T> {
    fn default() -> Self {
        Self {
            fresh: VecDeque::new(),
            slow: VecDeque::new(),
            stale: VecDeque::new(),
            round: None,
            work: None,
            awaited: (0, 0),
            owed_trials: 0,
            pause_end: None,
            is_exclusive: false,
            owes_tick: false,
        }
    }
}

impl<M: StateMachine, T, L: Log> Core<M, T, L> {
    /// Queues a command. A retry takes the place of its abandoned original.
    pub(super) fn await_preparation(&mut self, operation: OpenOperation<T>) {
        let is_original = |it: &&mut OpenOperation<T>| {
            it.is_abandoned()
                && it.id.is_some()
                && it.id == operation.id
                && owner::detach(&it.bytes).0 == owner::detach(&operation.bytes).0
        };
        let original = self.proposals.preparing.started().find(is_original);
        match original {
            Some(original) => self.proposals.bytes -= std::mem::replace(original, operation).size,
            None => self.proposals.preparing.fresh.push_back(operation),
        }
    }

    /// Takes the work of a new round. Pass its result to [`prepared`](Self::prepared).
    pub(crate) fn take_preparation(&mut self) -> Option<Preparation> {
        if self.proposals.preparing.round.as_ref().is_some_and(|it| !self.leads_in(it.term)) {
            // Its result cannot be proposed, and it would delay the next round.
            self.machine.interrupt_preparer();
        }
        self.claim_result();
        self.start_round();
        self.proposals.preparing.work.take()
    }

    fn leads_in(&self, term: u64) -> bool {
        self.is_leader() && self.consensus.term() == term
    }

    /// Takes the result of the round.
    pub(crate) fn prepared(&mut self, now: Time, attempts: Vec<Attempt>) {
        self.now = now;
        self.expire();
        let is_cutting = self.proposals.is_cutting();
        match &mut self.proposals.preparing.round {
            Some(round) if is_cutting || round.awaits_retry() => {
                round.unclaimed = Some((attempts, now + ABANDONED_MAX))
            }
            Some(_) | None => self.end_round(attempts),
        }
    }

    /// Ends a round whose result has waited, once a retry has adopted it or none is to be expected.
    fn claim_result(&mut self) {
        if self.proposals.is_cutting() {
            return;
        }
        let Some(round) = &mut self.proposals.preparing.round else { return };
        let Some((attempts, end)) = round.unclaimed.take() else { return };
        if round.awaits_retry() && self.now < end {
            round.unclaimed = Some((attempts, end));
            return self.answers.expire_at(end);
        }
        self.end_round(attempts);
        self.has_more = true;
    }

    /// Proposes the prepared commands of the round, and queues the others again.
    fn end_round(&mut self, attempts: Vec<Attempt>) {
        let (now, Some(round)) = (self.now, self.proposals.preparing.round.take()) else { return };
        let PreparationRound {
            operations: mut attempted,
            queue,
            is_trial,
            started,
            term,
            time,
            ..
        } = round;
        let may_propose = self.leads_in(term) && !self.consensus.is_transferring();
        let rest = attempted.split_off(if may_propose { attempts.len() } else { 0 });
        rest.into_iter().rev().for_each(|it| self.proposals.preparing.queue(queue).push_front(it));
        if is_trial {
            self.proposals.preparing.owed_trials =
                self.proposals.preparing.owed_trials.saturating_sub(attempted.len());
        } else {
            self.proposals.preparing.owed_trials = self.proposals.preparing.fresh.len();
            self.proposals.preparing.pause_end =
                Some(now + now.saturating_since(started) / PAUSE_DIVISOR);
        }
        let mut operations = Vec::new();
        let mut entries = Vec::new();
        let mut parts = Vec::new();
        for (operation, attempt) in attempted.into_iter().zip(attempts) {
            match attempt {
                Attempt::Interrupted => self.proposals.preparing.slow.push_back(operation),
                // Later commands that depend on its changes turn out stale.
                Attempt::Prepared(_) if operation.is_abandoned() => {
                    self.proposals.bytes -= operation.size;
                }
                Attempt::Prepared(mut command) => {
                    if command.len() > self.options.command_bytes_max {
                        parts.extend(self.machine.split(&mut command));
                    }
                    // With the time of the round, no key expires between preparing and applying.
                    entries.push(Stamp { time, step: None }.attach(&command));
                    operations.push(operation);
                }
            }
        }
        if self.space.is_full() {
            operations.into_iter().for_each(|it| self.reject(it, ReplicaError::NoSpace));
        } else if !operations.is_empty()
            && let Some(indexes) =
                self.propose_operations(operations, [parts, entries].concat(), true)
        {
            self.proposals.preparing.awaited = (term, *indexes.end());
            self.proposed_ttl(*indexes.end());
        }
        self.end_exclusion();
    }

    /// Fails the commands whose deadline has passed, and abandons those that have been run.
    pub(super) fn expire_unprepared(&mut self) {
        let now = self.now;
        let preparing = &mut self.proposals.preparing;
        // Otherwise the next round waits for a commit.
        let is_busy = preparing.round.is_some() || preparing.is_paused(now);
        let error = if is_busy { ReplicaError::ScriptsRunning } else { ReplicaError::NoQuorum };
        let mut late = Vec::new();
        let mut tickets = Vec::new();
        for queue in [PreparationQueue::Fresh, PreparationQueue::Slow, PreparationQueue::Stale] {
            let ends = |it: &OpenOperation<T>| {
                it.deadline <= now && (queue == PreparationQueue::Fresh || it.ticket.is_none())
            };
            let (ended, rest): (VecDeque<_>, _) = preparing.queue(queue).drain(..).partition(ends);
            *preparing.queue(queue) = rest;
            late.extend(ended);
        }
        for operation in preparing.started().filter(|operation| operation.deadline <= now) {
            operation.deadline = now + ABANDONED_MAX;
            tickets.extend(operation.ticket.take());
        }
        tickets.into_iter().for_each(|it| self.answers.push(it, Err(error.clone())));
        late.into_iter().for_each(|operation| self.reject(operation, error.clone()));
    }

    fn start_round(&mut self) {
        if self.proposals.preparing.round.is_some() {
            return;
        }
        let queue = self.proposals.preparing.next_queue(self.now);
        if queue != Some(PreparationQueue::Stale) {
            self.end_exclusion();
        }
        let is_paused = self.proposals.preparing.is_paused(self.now);
        let pause_end = self.proposals.preparing.pause_end;
        if let Some(end) =
            pause_end.filter(|_| is_paused && !self.proposals.preparing.slow.is_empty())
        {
            self.answers.expire_at(end);
        }
        let Some(queue) = queue else { return };
        if !self.is_leader() {
            for operation in self.proposals.preparing.take_all() {
                self.reject(operation, self.not_leader());
            }
            self.has_more = true;
            return;
        }
        let term = self.consensus.term();
        if self.proposals.preparing.awaited > (term, self.applier.index())
            || self.consensus.is_transferring()
        {
            return;
        }
        let Some(Stamp { time, step }) = self.stamp() else { return };
        if step.is_some() {
            // The round must see the clock after its step.
            self.proposals.preparing.awaited = (term, self.require_tick().unwrap_or(0));
            return;
        }
        self.proposals.preparing.is_exclusive = queue == PreparationQueue::Stale;
        if self.proposals.preparing.is_exclusive
            && self.applier.index() < self.consensus.last_index()
        {
            return;
        }
        let operations = self.choose_round(queue);
        if !operations.is_empty() {
            let commands = operations.iter().map(|operation| operation.bytes.clone()).collect();
            let preparer = self.machine.preparer(time, self.options.command_bytes_max);
            let is_alone =
                operations.len() == 1 && self.proposals.preparing.slow.is_empty() && !is_paused;
            let is_trial = queue == PreparationQueue::Fresh && !is_alone;
            let started = self.now;
            self.proposals.preparing.work = Some(Preparation { preparer, commands, is_trial });
            self.proposals.preparing.round = Some(PreparationRound {
                operations,
                queue,
                is_trial,
                started,
                term,
                time,
                unclaimed: None,
            });
        }
    }

    /// Takes the next commands. A retry waits for the original, and then needs no preparation.
    fn choose_round(&mut self, queue: PreparationQueue) -> Vec<OpenOperation<T>> {
        let most = if queue == PreparationQueue::Slow { 1 } else { ROUND_MAX };
        let mut chosen = Vec::new();
        let mut ids = BTreeSet::new();
        for operation in std::mem::take(self.proposals.preparing.queue(queue)) {
            if chosen.len() == most
                || operation.is_abandoned()
                || operation.id.is_some_and(|id| !ids.insert(id))
            {
                self.proposals.preparing.queue(queue).push_back(operation);
            } else if self.machine.stage(&operation.bytes) != Stage::Unprepared {
                self.proposals.queued.push(operation);
                self.has_more = true;
            } else if let Some(response) = self.machine.refusal(&operation.bytes) {
                self.refuse(operation, response);
            } else {
                chosen.push(operation);
            }
        }
        chosen
    }

    /// Answers a command with the state machine's refusal, without an entry.
    fn refuse(&mut self, operation: OpenOperation<T>, response: Bytes) {
        self.proposals.bytes -= operation.size;
        self.has_more = true;
        let Some(ticket) = operation.ticket else { return };
        let index = self.applier.index();
        let term = self.consensus.term();
        let level = ack::held(AckLevel::Quorum, self.consensus.is_durable());
        let applied = Applied { index, term, level, response };
        self.acknowledge(applied, operation.acks, operation.deadline, ticket);
    }

    fn end_exclusion(&mut self) {
        if std::mem::take(&mut self.proposals.preparing.is_exclusive) {
            self.release_held();
        }
    }

    /// Proposes what was held back. Commands go first, because they may renew a lease.
    pub(super) fn release_held(&mut self) {
        self.has_more = true;
        if self.proposals.holds_back() {
            return;
        }
        self.propose_queued();
        if std::mem::take(&mut self.proposals.preparing.owes_tick) {
            // Without a tick, the reads wait for the next entry or their deadline.
            drop(self.require_tick());
        }
    }
}
