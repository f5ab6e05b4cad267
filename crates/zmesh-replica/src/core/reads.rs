//! Queries: linearizable, stale and blocking reads.
//!
//! Pure.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::responses::Evaluated;
use super::{Core, Operation, PREFETCHED_MAX, Waited};
use crate::ack::{self, AckLevel, Applied};
use crate::consensus::Log;
use crate::error::ReplicaError;
use crate::machine::Machine;
use crate::owner;
use crate::submission::CommandId;
use crate::time::Time;

impl<M: Machine, T, L: Log> Core<M, T, L> {
    /// Accepts or rejects a linearizable read, which sees every write acknowledged before the call.
    ///
    /// At the deadline the result is [`ReplicaError::NoQuorum`].
    pub fn read(&mut self, query: Bytes, deadline: Time, ticket: T) {
        self.read_as(None, query, deadline, ticket);
    }

    /// Like [`read`](Self::read), for a client that checks the terms of `followers` itself. If
    /// these followers form a majority with the leader, the read completes immediately with the
    /// level `leader`, and the client must verify that they are in the response's term. Otherwise
    /// this performs a regular read.
    #[doc(hidden)]
    pub fn read_in_parallel(&mut self, followers: &[u64], query: Bytes, deadline: Time, ticket: T) {
        // Do not wait for entries to be applied: the response must carry the term at this instant.
        let is_current = self.failure.is_none() && self.applied == self.consensus.commit();
        // A regular read is cheaper with a lease, which needs no messages, or if it can share a
        // read round.
        let is_cheaper =
            self.options.read_leases || !self.rounds.is_empty() || !self.reads.is_empty();
        let must_wait = self.awaits_clock() || self.stalled_ttl().is_some();
        if is_cheaper || !is_current || must_wait || !self.consensus.leads_with(followers) {
            return self.read(query, deadline, ticket);
        }
        let Evaluated { response, depends_on_now } = self.evaluate(&query, self.log_now());
        if depends_on_now {
            return self.read(query, deadline, ticket);
        }
        let (index, term) = (self.applied, self.consensus.term());
        let level = ack::held(AckLevel::Leader, self.consensus.is_durable());
        self.answer(ticket, response.map(|response| Applied { index, term, level, response }));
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

    /// Accepts or rejects a blocking query. This replica need not be the leader. It responds once
    /// the query's condition is met (see [`Machine::poll_query`]), or at the deadline from its
    /// current state. A replica that has lost contact with the leader does not wait: the result is
    /// [`ReplicaError::NoQuorum`].
    pub fn wait(&mut self, query: Bytes, deadline: Time, ticket: T) {
        if let Some(reason) = &self.failure {
            let error = ReplicaError::Io { reason: reason.clone() };
            return self.answer(ticket, Err(error));
        }
        if self.read_count >= self.options.reads_max {
            return self.answer(ticket, Err(ReplicaError::ProposalsFull));
        }
        if let Some(evaluated) = self.evaluate_blocking(&query) {
            return self.answer_query(ticket, evaluated.response);
        }
        if self.contact.is_lost(self.now) {
            return self.answer(ticket, Err(ReplicaError::NoQuorum));
        }
        self.read_count += 1;
        self.expire_at(deadline);
        self.pending.push(Operation::new(query, deadline, ticket));
    }

    /// Answers a query from this replica's applied state, which may be arbitrarily stale. Also
    /// returns the applied index.
    pub fn read_stale(&self, query: &Bytes) -> (u64, Bytes) {
        (self.applied, self.machine.query(query, &self.past()))
    }

    /// Completes a query from this replica's applied state.
    pub(crate) fn answer_stale(&mut self, query: &Bytes, ticket: impl Into<Option<T>>) {
        let evaluated = self.evaluate(query, self.log_now());
        self.answer_query(ticket, evaluated.response);
    }

    /// Takes the reads that depend on this leader's term. They include those that wait for an
    /// entry, which the next leader may overwrite.
    pub(super) fn take_unconfirmed_reads(&mut self) -> Vec<Operation<T>> {
        let mut reads: Vec<_> = std::mem::take(&mut self.rounds).into_values().flatten().collect();
        reads.append(&mut self.reads);
        self.confirmed.retain(|_, waiting| {
            reads.extend(waiting.extract_if(.., |read| read.waited != Waited::No));
            !waiting.is_empty()
        });
        reads
    }

    /// Starts a read round that confirms leadership with a quorum for all waiting reads. While the
    /// leader holds a read lease, reads are served without confirmation, and a round only extends
    /// the lease.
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
        if self.confirmed.is_empty() || self.awaits_clock() {
            return;
        }
        // Start or correct log time, which the reads see.
        self.stamp();
        while let Some(waiting) = self.confirmed.first_entry() {
            if *waiting.key() > self.applied {
                break;
            }
            let (index, operations) = waiting.remove_entry();
            let mut operations = operations.into_iter();
            while !operations.as_slice().is_empty() {
                let next = operations.as_slice().iter().take(PREFETCHED_MAX);
                self.machine.prefetch_queries(&mut next.map(|it| it.bytes.clone()));
                for _ in 0..PREFETCHED_MAX.min(operations.len()) {
                    if self.responses.is_turn_full() {
                        self.has_more = true;
                        return self.confirmed.entry(index).or_default().extend(operations);
                    }
                    operations.next().into_iter().for_each(|read| self.answer_read(read));
                }
            }
        }
    }

    fn answer_read(&mut self, read: Operation<T>) {
        let is_new_query = read.waited == Waited::No && read.id.is_none();
        if let Some(index) = self.stalled_ttl().filter(|_| is_new_query) {
            let read = Operation { waited: Waited::StalledTtl, ..read };
            return self.confirmed.entry(index).or_default().push(read);
        }
        // After a tick, only the time in the log counts, so the read needs no second one.
        let now = self.log_now().filter(|_| read.waited != Waited::Tick);
        let Evaluated { response, depends_on_now } = match read.id {
            Some(id) => {
                let owner = owner::of_inquiry(&read.bytes);
                let response = Ok(self.machine.inquire_as(id, owner, self.is_in_flight(id)));
                Evaluated { response, depends_on_now: false }
            }
            None => self.evaluate(&read.bytes, now),
        };
        if depends_on_now && self.preparing.is_exclusive {
            return self.await_exclusive_round(read);
        }
        match depends_on_now.then(|| self.require_tick()) {
            Some(Ok(tick)) => {
                let read = Operation { waited: Waited::Tick, ..read };
                return self.confirmed.entry(tick).or_default().push(read);
            }
            // Keys must also expire while the log cannot grow.
            None | Some(Err(ReplicaError::NoSpace)) => self.answer_query(read.ticket, response),
            Some(Err(error)) => self.answer(read.ticket, Err(error)),
        }
        self.read_count -= 1;
    }

    /// Polls the blocking queries, if commands were applied since the last poll.
    pub(super) fn answer_pending(&mut self) {
        if self.pending_seen == self.applied {
            return;
        }
        let since = std::mem::replace(&mut self.pending_seen, self.applied);
        // Many clients send the same query, so identical ones are evaluated once.
        let mut answers = BTreeMap::new();
        // The relay always has a query here, which must not cost an allocation per turn.
        let due = self.pending.extract_if(.., |it| self.machine.may_answer(&it.bytes, since));
        for operation in Vec::from_iter(due) {
            let known = answers.entry(operation.bytes.clone());
            let poll = || self.evaluate_blocking(&operation.bytes).map(|it| it.response);
            match known.or_insert_with(poll).clone() {
                Some(response) => {
                    self.read_count -= 1;
                    self.answer_query(operation.ticket, response);
                }
                None => self.pending.push(operation),
            }
        }
    }

    pub(super) fn answer_query(
        &mut self,
        ticket: impl Into<Option<T>>,
        response: Result<Bytes, ReplicaError>,
    ) {
        let (index, term) = (self.applied, self.consensus.term());
        let level = ack::held(AckLevel::Quorum, self.consensus.is_durable());
        self.answer(ticket, response.map(|response| Applied { index, term, level, response }));
    }
}
