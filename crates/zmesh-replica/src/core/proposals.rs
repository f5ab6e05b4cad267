//! Accepts commands and proposes them to the consensus layer.
//!
//! Pure.

use std::ops::RangeInclusive;

use bytes::Bytes;

use super::{Core, Operation};
use crate::ack::{AckLevel, Acks, Applied};
use crate::consensus::{Log, ProposeError};
use crate::error::ReplicaError;
use crate::machine::Machine;
use crate::preparation::Stage;
use crate::stamp::Stamp;
use crate::time::Time;

impl<M: Machine, T, L: Log> Core<M, T, L> {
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
        if let Err(error) = self.may_propose(&command).and_then(|()| self.may_acknowledge(acks)) {
            return self.answer(ticket, Err(error));
        }
        let id = self.machine.command_id(&command);
        let mut operation = Operation { id, acks, ..Operation::new(command, deadline, ticket) };
        self.command_bytes += operation.size;
        self.expire_at(deadline);
        if acks == Acks::None {
            let (term, response) = (self.consensus.term(), Bytes::new());
            let applied = Applied { index: 0, term, level: AckLevel::None, response };
            self.answer(operation.ticket.take(), Ok(applied));
        }
        if self.machine.stage(&operation.bytes) == Stage::Unprepared && self.has_clock() {
            self.await_preparation(operation)
        } else {
            self.queued.push(operation)
        }
    }

    pub(super) fn may_propose(&self, command: &Bytes) -> Result<(), ReplicaError> {
        self.leads()?;
        let (bytes, bytes_max) = (command.len(), self.options.command_bytes_max);
        if bytes == 0 {
            return Err(ReplicaError::CommandEmpty);
        }
        if bytes > bytes_max {
            return Err(ReplicaError::CommandTooLarge { bytes, bytes_max });
        }
        if !self.quorum_has_space() && !self.awaits_voter_with_space() {
            return Err(ReplicaError::NoSpace);
        }
        let full = self.undecided() >= self.options.proposals_max
            || self.consensus.is_disk_behind()
            || self.command_bytes + bytes > self.options.proposal_bytes_max.max(bytes);
        if full { Err(ReplicaError::ProposalsFull) } else { Ok(()) }
    }

    pub(super) fn propose_queued(&mut self) {
        // A leader proposes nothing during a transfer. Afterwards, either the new leader accepts
        // the commands or this one resumes.
        if self.queued.is_empty()
            || self.consensus.is_transferring()
            || self.awaits_voter_with_space()
            || self.awaits_clock()
            || self.preparing.is_exclusive
        {
            return;
        }
        let queued = std::mem::take(&mut self.queued);
        if self.is_leader() && !self.has_space {
            for operation in queued {
                self.reject(operation, ReplicaError::NoSpace);
            }
            return;
        }
        let mut stamp = self.stamp();
        let starts_ttl = |it: &Operation<T>| self.machine.may_start_ttl(&it.bytes);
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
            self.stamping.clock.stamped();
            if let Some(position) = last_timed {
                self.proposed_ttl(indexes.start() + position as u64);
            }
        }
    }

    /// Proposes one entry for each operation and returns their indexes, or rejects them all.
    /// Prepared operations keep their command, in case they turn out stale.
    pub(super) fn propose_operations(
        &mut self,
        operations: Vec<Operation<T>>,
        entries: Vec<Bytes>,
        are_prepared: bool,
    ) -> Option<RangeInclusive<u64>> {
        match self.consensus.propose(entries) {
            Ok((first, term)) => {
                let indexes = first..=first + operations.len() as u64 - 1;
                for (index, mut operation) in (first..).zip(operations) {
                    if !are_prepared {
                        operation.bytes = Bytes::new();
                    }
                    match operation.acks {
                        Acks::All { .. } => self.consensus.send_to_all(),
                        // A prepared command has no effect until it is validated.
                        Acks::Leader if are_prepared => operation.acks = Acks::Quorum,
                        Acks::Leader => self.await_leader((index, term)),
                        Acks::None | Acks::Quorum => {}
                    }
                    self.proposed.insert((index, term), operation);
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
    pub(super) fn reject(&mut self, operation: Operation<T>, error: ReplicaError) {
        self.command_bytes -= operation.size;
        self.answer(operation.ticket, Err(error));
    }

    /// The number of commands that are accepted and not yet decided.
    pub(super) fn undecided(&self) -> usize {
        self.preparing.len() + self.queued.len() + self.proposed.len()
    }

    /// Proposes the commands of expired timers. No caller waits for them, and lost proposals are
    /// repeated.
    pub(super) fn propose_due_timers(&mut self) {
        while let Some(command) = self.timers.poll(self.now) {
            if self.may_propose(&command).is_ok() {
                // A rejected proposal is retried like a lost one.
                let _ = self.consensus.propose(vec![command]);
            }
        }
    }
}
