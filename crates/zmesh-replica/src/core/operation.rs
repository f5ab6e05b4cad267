//! The operations that the core has accepted: their answers, and when they time out.
//!
//! Pure.

use std::ops::RangeInclusive;

use bytes::Bytes;

use super::{Core, Done, Reply};
use crate::ack::Acks;
use crate::consensus::Log;
use crate::error::ReplicaError;
use crate::machine::StateMachine;
use crate::submission::CommandId;
use crate::time::{Time, earliest};

/// A command or query, with the caller's ticket.
#[derive(Debug)]
pub(super) struct OpenOperation<T> {
    /// The id of the command or, for an inquiry, of the command being looked up.
    pub(super) id: Option<CommandId>,
    /// The ids of its commands, if it has several.
    pub(super) merged: Option<RangeInclusive<CommandId>>,
    pub(super) bytes: Bytes,
    pub(super) size: usize,
    /// The memory that the command adds to the state.
    pub(super) growth: u64,
    pub(super) deadline: Time,
    pub(super) acks: Acks,
    /// What this read has waited for, beyond its read round.
    pub(super) waited: Waited,
    /// `None` if the caller was answered before the operation was decided.
    pub(super) ticket: Option<T>,
}

impl<T> OpenOperation<T> {
    /// Creates an operation with the default acknowledgement level.
    pub(super) fn new(bytes: Bytes, deadline: Time, ticket: T) -> Self {
        let size = bytes.len();
        let id = None;
        let acks = Acks::Quorum;
        let ticket = Some(ticket);
        Self {
            id,
            merged: None,
            bytes,
            size,
            growth: 0,
            deadline,
            acks,
            waited: Waited::No,
            ticket,
        }
    }
}

/// An entry of this leader for which a read waits. It waits at most once for each, in this order.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Waited {
    No,
    StalledTtl,
    Tick,
}

/// What the callers get, and by when.
pub(super) struct Answers<T> {
    done: Vec<Done<T>>,
    /// A lower bound on the deadlines of all accepted operations.
    expiry: Option<Time>,
}

impl<T> Answers<T> {
    pub(super) const fn new() -> Self {
        Self { done: Vec::new(), expiry: None }
    }

    /// Completes an operation, unless it was already answered.
    pub(super) fn push(&mut self, ticket: impl Into<Option<T>>, result: Reply) {
        self.done.extend(ticket.into().map(|ticket| Done { ticket, result }));
    }

    /// Makes the core look for late operations no later than at `deadline`.
    pub(super) fn expire_at(&mut self, deadline: Time) {
        self.expiry = earliest(self.expiry, Some(deadline));
    }

    pub(super) fn poll_timeout(&self) -> Option<Time> {
        self.expiry
    }
}

impl<M: StateMachine, T, L: Log> Core<M, T, L> {
    /// Takes the completed operations, in order of completion.
    pub fn take_done(&mut self) -> Vec<Done<T>> {
        std::mem::take(&mut self.answers.done)
    }

    /// Completes operations whose deadline has passed. This scans all waiting operations, but only
    /// once the earliest deadline has passed.
    pub(super) fn expire(&mut self) {
        if self.answers.expiry.is_none_or(|expiry| expiry > self.now) {
            return;
        }
        self.expire_proposals();
        self.reads.expire_linearizable(self.now, &mut self.answers);
        self.expire_slow_reads();
        self.leadership.expire(self.now, &mut self.answers);
        self.expire_blocking_queries();
        self.acks.expire(self.now, &mut self.answers);
        let rest =
            self.proposals.iter().chain(self.reads.earliest()).chain(self.leadership.requests());
        let expiry = rest.map(|operation| operation.deadline).min();
        self.answers.expiry = earliest(expiry, self.acks.expiry());
    }

    /// Answers the callers that another replica can serve, because no turn will follow soon. Their
    /// commands stay, and may take effect. This does not read the log.
    pub(crate) fn release_callers(&mut self) {
        self.acks.fail(&ReplicaError::QuorumFailed, &mut self.answers);
        for command in self.proposals.iter_mut() {
            self.answers.push(command.ticket.take(), Err(ReplicaError::QuorumFailed));
        }
        self.reads.release_callers(&mut self.answers);
        for request in self.leadership.take_requests() {
            self.answers.push(request.ticket, Err(ReplicaError::NoQuorum));
        }
    }

    /// Fails every accepted operation.
    pub(super) fn fail_operations(&mut self, error: &ReplicaError) {
        self.acks.fail(error, &mut self.answers);
        let waiting =
            [self.proposals.take_all(), self.reads.take_all(), self.leadership.take_requests()];
        for operation in waiting.into_iter().flatten() {
            self.answers.push(operation.ticket, Err(error.clone()));
        }
        self.answers.expiry = None;
    }
}
