//! Queries: confirmed by a quorum, answered from the local state, or waiting for something to happen.
//!
//! Pure.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::{Core, Operation, PREFETCHED_MAX};
use crate::consensus::Log;
use crate::replica::ack::AckLevel;
use crate::replica::ack::Applied;
use crate::replica::error::ReplicaError;
use crate::replica::machine::Machine;
use crate::replica::submission::CommandId;
use crate::time::Time;

impl<M: Machine, T, L: Log> Core<M, T, L> {
    /// Accepts a query that must see every write acknowledged before now, or answers why not.
    ///
    /// At the deadline the answer is [`ReplicaError::NoQuorum`].
    pub fn read(&mut self, query: Bytes, deadline: Time, ticket: T) {
        self.read_as(None, query, deadline, ticket);
    }

    /// As [`read`](Self::read), for a client that asks these followers for their terms. If they are a majority
    /// with this leader, the answer comes at once, with the level `leader`: it holds if they are in its term.
    /// Otherwise it is an ordinary read.
    pub(crate) fn read_in_parallel(
        &mut self,
        followers: &[u64],
        query: Bytes,
        deadline: Time,
        ticket: T,
    ) {
        // Not by waiting for entries to be applied: the term of the answer has to be that of this moment.
        let is_current = self.failure.is_none() && self.applied == self.consensus.commit();
        // A lease needs no messages at all, and reads that share rounds need fewer.
        let is_cheaper =
            self.options.read_leases || !self.rounds.is_empty() || !self.reads.is_empty();
        if is_cheaper || !is_current || !self.consensus.leads_with(followers) {
            return self.read(query, deadline, ticket);
        }
        let (index, response) = self.read_stale(&query);
        let level = AckLevel::Leader.held(self.consensus.is_durable());
        self.answer(ticket, Ok(Applied { index, term: self.consensus.term(), level, response }));
    }

    pub(super) fn read_as(
        &mut self,
        id: Option<CommandId>,
        query: Bytes,
        deadline: Time,
        ticket: T,
    ) {
        let refusal = match self.leads() {
            Err(error) => Some(error),
            Ok(()) if self.read_count >= self.options.reads_max => {
                Some(ReplicaError::ProposalsFull)
            }
            Ok(()) => None,
        };
        if let Some(error) = refusal {
            return self.answer(ticket, Err(error));
        }
        self.read_count += 1;
        self.expire_at(deadline);
        self.reads.push(Operation { id, ..Operation::new(query, deadline, ticket) });
    }

    /// Accepts a query that waits for something to happen, or answers why not. This replica need not lead: it
    /// answers when it has applied what the query waits for, see [`Machine::poll_query`]; at the deadline it
    /// answers from its present state.
    pub fn wait(&mut self, query: Bytes, deadline: Time, ticket: T) {
        if let Some(reason) = &self.failure {
            let error = ReplicaError::Io { reason: reason.clone() };
            return self.answer(ticket, Err(error));
        }
        if self.read_count >= self.options.reads_max {
            return self.answer(ticket, Err(ReplicaError::ProposalsFull));
        }
        if let Some(response) = self.machine.poll_query(&query, &self.past()) {
            return self.answer_query(ticket, response);
        }
        self.read_count += 1;
        self.expire_at(deadline);
        self.pending.push(Operation::new(query, deadline, ticket));
    }

    /// Answers a query from the present state of this replica, however old that is; the index says up to
    /// where it has applied.
    pub fn read_stale(&self, query: &Bytes) -> (u64, Bytes) {
        (self.applied, self.machine.query(query, &self.past()))
    }

    pub(super) fn take_unconfirmed_reads(&mut self) -> Vec<Operation<T>> {
        let mut reads: Vec<_> = std::mem::take(&mut self.rounds).into_values().flatten().collect();
        reads.append(&mut self.reads);
        reads
    }

    /// Asks a quorum whether this replica still leads, for all waiting reads. With a lease they are answered
    /// without that, and the round only extends the lease.
    pub(super) fn begin_round(&mut self) {
        if self.reads.is_empty() {
            return;
        }
        if self.options.read_leases && self.consensus.holds_lease() {
            let committed = self.confirmed.entry(self.consensus.commit()).or_default();
            committed.append(&mut self.reads);
            if !self.consensus.is_lease_due() {
                return;
            }
        }
        if let Some(round) = self.consensus.begin_read() {
            self.rounds.insert(round, std::mem::take(&mut self.reads));
        }
    }

    pub(super) fn answer_reads(&mut self) {
        while let Some(waiting) = self.confirmed.first_entry() {
            if *waiting.key() > self.applied {
                break;
            }
            let mut operations = waiting.remove().into_iter();
            while !operations.as_slice().is_empty() {
                let next = operations.as_slice().iter().take(PREFETCHED_MAX);
                self.machine.prefetch_queries(&mut next.map(|it| it.bytes.clone()));
                operations.by_ref().take(PREFETCHED_MAX).for_each(|it| self.answer_read(it));
            }
        }
    }

    fn answer_read(&mut self, operation: Operation<T>) {
        self.read_count -= 1;
        let response = match operation.id {
            Some(id) => self.machine.inquire(id, self.is_under_way(id)),
            None => self.machine.query(&operation.bytes, &self.past()),
        };
        self.answer_query(operation.ticket, response);
    }

    /// Checks the queries that wait for something to happen, if commands were applied.
    pub(super) fn answer_pending(&mut self) {
        if self.pending_seen == self.applied {
            return;
        }
        let since = std::mem::replace(&mut self.pending_seen, self.applied);
        // Many clients ask the same question, so equal queries are answered once.
        let mut answers = BTreeMap::new();
        for operation in std::mem::take(&mut self.pending) {
            if !self.machine.may_answer(&operation.bytes, since) {
                self.pending.push(operation);
                continue;
            }
            let known = answers.entry(operation.bytes.clone());
            let poll = || self.machine.poll_query(&operation.bytes, &self.past());
            match known.or_insert_with(poll).clone() {
                Some(response) => {
                    self.read_count -= 1;
                    self.answer_query(operation.ticket, response);
                }
                None => self.pending.push(operation),
            }
        }
    }

    pub(super) fn answer_query(&mut self, ticket: impl Into<Option<T>>, response: Bytes) {
        let (index, term) = (self.applied, self.consensus.term());
        let level = AckLevel::Quorum.held(self.consensus.is_durable());
        self.answer(ticket, Ok(Applied { index, term, level, response }));
    }
}
