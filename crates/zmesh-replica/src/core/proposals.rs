//! Accepts commands, proposes them to the consensus layer, and answers them once the log decides.
//!
//! A command waits for all before it in the log. So only one [slow](StateMachine::is_slow) command is in
//! the log at a time, and quick ones overtake the others.
//!
//! Pure. Invariant: the byte count is the size of the commands that are held here.

use std::collections::{BTreeMap, VecDeque};
use std::ops::RangeInclusive;

use bytes::Bytes;
use preparing::Preparing;
use zmesh_base::SmallMap;

use super::Core;
use super::operation::OpenOperation;
use crate::ack::{self, AckLevel, Acks, Applied};
use crate::consensus::{Log, ProposeError};
use crate::error::ReplicaError;
use crate::machine::StateMachine;
use crate::preparation::Stage;
use crate::stamp::Stamp;
use crate::submission::CommandId;
use crate::time::Time;
use crate::wal::Point;

mod pauses;
mod preparing;

/// The commands that are accepted and not yet decided.
pub(super) struct Proposals<T> {
    preparing: Preparing<T>,
    /// Commands accepted for the next proposal.
    queued: Vec<OpenOperation<T>>,
    /// Slow commands, and the term and index of the last one that was proposed.
    slow: VecDeque<OpenOperation<T>>,
    last_slow: (u64, u64),
    /// Proposed commands and membership changes, by index and term.
    proposed: BTreeMap<(u64, u64), OpenOperation<T>>,
    /// The cuts that are being taken, and when each pause ends.
    pauses: SmallMap<u64, Time>,
    bytes: usize,
}

impl<T> Proposals<T> {
    pub(super) fn new() -> Self {
        let queued = Vec::new();
        let proposed = BTreeMap::new();
        let slow = VecDeque::new();
        let last_slow = (0, 0);
        let preparing = Preparing::default();
        let pauses = SmallMap::new();
        Self { preparing, queued, slow, last_slow, proposed, pauses, bytes: 0 }
    }

    /// Waits for a membership change that was proposed at this index and term.
    pub(super) fn await_change(&mut self, at: (u64, u64), deadline: Time, ticket: T) {
        self.proposed.insert(at, OpenOperation::new(Bytes::new(), deadline, ticket));
    }

    /// Takes the ticket of a proposed command, to answer it before it is decided.
    pub(super) fn take_ticket(&mut self, at: (u64, u64)) -> Option<T> {
        self.proposed.get_mut(&at)?.ticket.take()
    }

    pub(super) fn take_all(&mut self) -> Vec<OpenOperation<T>> {
        let Self { mut preparing, queued, slow, proposed, .. } =
            std::mem::replace(self, Self::new());
        let accepted = queued.into_iter().chain(slow).chain(proposed.into_values());
        accepted.chain(preparing.take_all()).collect()
    }

    pub(super) fn len(&self) -> usize {
        self.preparing.len() + self.queued.len() + self.slow.len() + self.proposed.len()
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &OpenOperation<T>> {
        let accepted = self.queued.iter().chain(&self.slow).chain(self.proposed.values());
        accepted.chain(self.preparing.iter())
    }

    pub(super) fn iter_mut(&mut self) -> impl Iterator<Item = &mut OpenOperation<T>> {
        let accepted = self.queued.iter_mut().chain(&mut self.slow);
        accepted.chain(self.proposed.values_mut()).chain(self.preparing.iter_mut())
    }

    /// Whether commands wait for the next proposal.
    pub(super) fn has_queued(&self) -> bool {
        !self.queued.is_empty()
    }

    /// Whether an undecided command was proposed at this index and term.
    pub(super) fn is_proposed(&self, at: (u64, u64)) -> bool {
        self.proposed.contains_key(&at)
    }

    /// Whether the command is held here. A linear scan suffices, since inquiries are rare.
    pub(super) fn is_in_flight(&self, id: CommandId) -> bool {
        self.iter()
            .any(|it| it.id == Some(id) || it.merged.as_ref().is_some_and(|ids| ids.contains(&id)))
    }
}

impl<M: StateMachine, T, L: Log> Core<M, T, L> {
    /// Queues a command for the next turn's proposal, or rejects it immediately.
    ///
    /// A result before `deadline` is definite: committed, rejected, or overwritten by another
    /// leader's entry. At the deadline the result is [`ReplicaError::QuorumFailed`], and the
    /// command may still be committed.
    pub fn propose(&mut self, command: Bytes, deadline: Time, ticket: T) {
        self.propose_with(command, Acks::Quorum, deadline, ticket);
    }

    /// Like [`propose`](Self::propose), but completes when `acks` is reached, which for
    /// [`None`](Acks::None) is immediately. An [`All`](Acks::All) write that is committed but does
    /// not reach its level by the deadline fails with [`ReplicaError::NotOnAll`].
    pub fn propose_with(&mut self, command: Bytes, acks: Acks, deadline: Time, ticket: T) {
        let allowed = self.may_propose(&command).and_then(|()| self.may_acknowledge(acks));
        let growth = match allowed.and_then(|()| self.admit_growth(&command)) {
            Ok(growth) => growth,
            Err(error) => return self.answers.push(ticket, Err(error)),
        };
        let id = self.machine.command_id(&command);
        let merged = self.machine.merged_ids(&command);
        let mut operation = OpenOperation {
            id,
            merged,
            acks,
            growth,
            ..OpenOperation::new(command, deadline, ticket)
        };
        self.proposals.bytes += operation.size;
        self.answers.expire_at(deadline);
        if acks == Acks::None {
            let term = self.consensus.term();
            let response = Bytes::new();
            let applied = Applied { index: 0, term, level: AckLevel::None, response };
            self.answers.push(operation.ticket.take(), Ok(applied));
        }
        let Some(operation) = self.propose_pause(operation) else { return };
        if self.machine.stage(&operation.bytes) == Stage::Unprepared && self.has_wall() {
            self.await_preparation(operation)
        } else if self.is_slow(&operation.bytes) && !self.is_retry(&operation) {
            self.proposals.slow.push_back(operation)
        } else {
            self.proposals.queued.push(operation)
        }
    }

    /// Whether the command is in the log already, so that applying it again costs nothing.
    fn is_retry(&self, operation: &OpenOperation<T>) -> bool {
        operation.id.is_some() && self.proposals.proposed.values().any(|it| it.id == operation.id)
    }

    /// Whether a slow command waits, and the previous one is applied.
    pub(super) fn may_propose_slow(&self) -> bool {
        !self.proposals.slow.is_empty()
            && self.proposals.last_slow <= (self.consensus.term(), self.applier.index())
    }

    fn may_propose(&self, command: &Bytes) -> Result<(), ReplicaError> {
        self.leads()?;
        // A full disk is the more useful reason, since it also holds back what is in flight.
        self.check_space(command).and_then(|()| self.may_propose_any(command))
    }

    /// Whether a command that has no caller, and so is not queued, can be proposed immediately.
    pub(super) fn may_propose_own(&self, command: &Bytes) -> bool {
        !self.awaits_floor() && self.may_propose(command).is_ok()
    }

    /// Like [`may_propose`](Self::may_propose), regardless of disk space.
    pub(super) fn may_propose_any(&self, command: &Bytes) -> Result<(), ReplicaError> {
        self.leads()?;
        let bytes = command.len();
        let bytes_max = self.options.command_bytes_max;
        if bytes == 0 {
            return Err(ReplicaError::CommandEmpty);
        }
        if bytes > bytes_max {
            return Err(ReplicaError::CommandTooLarge { bytes, bytes_max });
        }
        let full = self.proposals.len() >= self.options.proposals_max
            || self.consensus.is_disk_behind()
            || self.applier.is_congested()
            || self.proposals.bytes + bytes > self.options.proposal_bytes_max.max(bytes);
        if full { Err(ReplicaError::ProposalsFull) } else { Ok(()) }
    }

    pub(super) fn propose_queued(&mut self) {
        // A leader proposes nothing during a transfer. Afterwards, either the new leader accepts
        // the commands or this one resumes.
        if (self.proposals.queued.is_empty() && !self.may_propose_slow())
            || self.consensus.is_transferring()
            || self.awaits_voter_with_space()
            || self.holds_operations()
            || self.proposals.holds_back()
        {
            return;
        }
        let mut queued = std::mem::take(&mut self.proposals.queued);
        let has_slow = self.may_propose_slow();
        if has_slow {
            let count = if self.is_leader() { 1 } else { self.proposals.slow.len() };
            queued.extend(self.proposals.slow.drain(..count));
        }
        if self.is_leader() && self.space.is_full() {
            let refused = queued.extract_if(.., |it| !self.may_use_remainder(&it.bytes));
            Vec::from_iter(refused)
                .into_iter()
                .for_each(|it| self.reject(it, ReplicaError::NoSpace));
            if queued.is_empty() {
                return;
            }
        }
        let mut stamp = self.stamp();
        let starts_ttl = |it: &OpenOperation<T>| self.machine.may_start_ttl(&it.bytes);
        let last_timed = stamp.and_then(|_| queued.iter().rposition(starts_ttl));
        let commands = queued.iter().map(|operation| match &mut stamp {
            // Only the first command announces a step.
            Some(Stamp { time, step }) => {
                Stamp { time: *time, step: step.take() }.attach(&operation.bytes)
            }
            None => operation.bytes.clone(),
        });
        let entries = commands.collect();
        if let Some(indexes) = self.propose_operations(queued, entries, false) {
            self.stamping.stamped();
            if has_slow {
                self.proposals.last_slow = (self.consensus.term(), *indexes.end());
            }
            if let Some(position) = last_timed {
                self.proposed_ttl(indexes.start() + position as u64);
            }
        }
    }

    /// Proposes one entry for each operation and returns their indexes, or rejects them all.
    /// Prepared operations keep their command, in case they turn out stale, and their entries follow
    /// those with their [parts](StateMachine::split).
    fn propose_operations(
        &mut self,
        operations: Vec<OpenOperation<T>>,
        entries: Vec<Bytes>,
        are_prepared: bool,
    ) -> Option<RangeInclusive<u64>> {
        let parts = (entries.len() - operations.len()) as u64;
        match self.consensus.propose(entries) {
            // A proposal of any size is accepted while nothing else is uncommitted, as in the
            // exclusive round that this leads to.
            Err(ProposeError::Full) if parts > 0 => {
                operations.into_iter().for_each(|it| self.proposals.preparing.repeat(it));
                self.has_more = true;
                None
            }
            Ok((first, term)) => {
                let first = first + parts;
                let indexes = first..=first + operations.len() as u64 - 1;
                for (index, mut operation) in (first..).zip(operations) {
                    if !are_prepared {
                        operation.bytes = Bytes::new();
                    }
                    match operation.acks {
                        Acks::All { .. } => self.consensus.send_to_all(),
                        // A prepared command has no effect until it is validated.
                        Acks::Leader if are_prepared => operation.acks = Acks::Quorum,
                        Acks::Leader => self.acks.await_leader((index, term)),
                        Acks::None | Acks::Quorum => {}
                    }
                    self.proposals.proposed.insert((index, term), operation);
                }
                Some(indexes)
            }
            Err(error) => {
                for operation in operations {
                    let error = if error == ProposeError::NotLeader {
                        self.not_leader()
                    } else {
                        ReplicaError::ProposalsFull
                    };
                    self.reject(operation, error);
                }
                None
            }
        }
    }

    /// Fails a command that was accepted.
    fn reject(&mut self, operation: OpenOperation<T>, error: ReplicaError) {
        self.proposals.bytes -= operation.size;
        self.answers.push(operation.ticket, Err(error));
    }

    /// Proposes the commands of expired timers. No caller waits for them, and lost proposals are
    /// repeated.
    pub(super) fn propose_due_timers(&mut self) {
        while let Some(command) = self.timers.poll(self.now) {
            if self.may_propose_own(&command) {
                // A rejected proposal is retried like a lost one.
                let _ = self.consensus.propose(vec![command]);
            }
        }
    }

    /// Answers the commands that were proposed up to an applied entry. If the entry `is_stale`, its
    /// command is prepared again instead.
    pub(super) fn decide_proposals(&mut self, entry: Point, mut response: Bytes, is_stale: bool) {
        while let Some(waiting) = self.proposals.proposed.first_entry() {
            let (index, term) = *waiting.key();
            if index > entry.index {
                break;
            }
            let operation = waiting.remove();
            let is_committed = entry == Point { index, term };
            if is_stale && is_committed && !operation.bytes.is_empty() {
                self.proposals.preparing.repeat(operation);
                continue;
            }
            self.proposals.bytes -= operation.size;
            let Some(ticket) = operation.ticket else { continue };
            if !is_committed {
                // A different entry was committed at this index, so the proposal can never commit.
                self.answers.push(ticket, Err(ReplicaError::NotLeader { leader: self.leader() }));
                continue;
            }
            // A quorum may have been faster than the local disk. A `leader` write is still reported
            // at the `leader` level, because callers compare the level with their request. The
            // exception is a leader that is the only voter, since it is itself a quorum.
            let (level, response) = if operation.acks == Acks::Leader && self.has_other_voters() {
                (ack::held(AckLevel::Leader, self.consensus.is_synced()), Bytes::new())
            } else {
                let level = ack::held(AckLevel::Quorum, self.consensus.is_durable());
                (level, std::mem::take(&mut response))
            };
            let applied = Applied { index, term, level, response };
            self.acknowledge(applied, operation.acks, operation.deadline, ticket);
        }
    }

    /// Fails the commands that were proposed up to `index`, because a snapshot hides their outcome.
    pub(super) fn give_up_proposals(&mut self, index: u64) {
        let later = self.proposals.proposed.split_off(&(index + 1, 0));
        for operation in std::mem::replace(&mut self.proposals.proposed, later).into_values() {
            self.reject(operation, ReplicaError::QuorumFailed);
        }
    }

    /// Fails the commands whose deadline has passed.
    pub(super) fn expire_proposals(&mut self) {
        let now = self.now;
        let late =
            self.proposals.proposed.iter().filter(|(_, operation)| operation.deadline <= now);
        for key in Vec::from_iter(late.map(|(key, _)| *key)) {
            if let Some(operation) = self.proposals.proposed.remove(&key) {
                self.reject(operation, ReplicaError::QuorumFailed);
            }
        }
        for operation in
            Vec::from_iter(self.proposals.queued.extract_if(.., |it| it.deadline <= now))
        {
            self.reject(operation, ReplicaError::NoQuorum);
        }
        let (late, rest): (VecDeque<_>, _) =
            self.proposals.slow.drain(..).partition(|it| it.deadline <= now);
        self.proposals.slow = rest;
        late.into_iter().for_each(|operation| self.reject(operation, ReplicaError::Overloaded));
        self.expire_unprepared();
        self.expire_pauses();
    }

    fn has_other_voters(&self) -> bool {
        let mut members = self.consensus.membership().members();
        members.any(|member| member.voter && member.raft_id != self.consensus.raft_id())
    }
}
