//! Queries: linearizable, stale and blocking reads, and inquiries about commands.
//!
//! Pure. Invariant: the count is the number of reads that are held here.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use blocked::Blocked;
use bytes::Bytes;
use contact::LeaderContact;
use responses::{Evaluated, Responses};
use slow::SlowReads;

use super::operation::{Answers, OpenOperation, Waited};
use super::{Core, PREFETCHED_MAX};
use crate::ack::{self, AckLevel, Applied};
use crate::consensus::Log;
use crate::error::ReplicaError;
use crate::machine::StateMachine;
use crate::owner;
use crate::submission::CommandId;
use crate::time::Time;

mod blocked;
mod contact;
mod responses;
mod slow;

pub(crate) use slow::SlowReadDone;

/// How long a stale read, which has no deadline of its own, waits for its turn.
const STALE_WAIT_MAX: Duration = Duration::from_secs(30);

/// The reads that are accepted and not yet answered.
pub(super) struct Reads<T> {
    /// Reads accepted for the next read round.
    fresh: Vec<OpenOperation<T>>,
    /// Reads waiting for a quorum, by read round.
    rounds: BTreeMap<u64, Vec<OpenOperation<T>>>,
    /// Confirmed reads, by the index that must be applied first.
    confirmed: BTreeMap<u64, Vec<OpenOperation<T>>>,
    /// Blocking queries waiting for their condition. Any replica can serve them.
    blocking: Blocked<T>,
    /// Stale reads, and blocking queries to poll, for which an earlier turn had no time left.
    stale: VecDeque<OpenOperation<T>>,
    unpolled: VecDeque<OpenOperation<T>>,
    slow: SlowReads<T>,
    /// The applied index at which the blocking queries were last polled.
    polled_at: u64,
    /// The state machine's revision at that index. No waiting watch matches a change up to it.
    polled_revision: u64,
    count: usize,
    contact: LeaderContact,
    responses: Responses,
}

impl<T> Reads<T> {
    /// Blocking queries survive a loss of contact with the leader for `grace`.
    pub(super) fn new(applied: u64, now: Time, grace: Duration) -> Self {
        Self {
            fresh: Vec::new(),
            rounds: BTreeMap::new(),
            confirmed: BTreeMap::new(),
            blocking: Blocked::new(),
            stale: VecDeque::new(),
            unpolled: VecDeque::new(),
            slow: SlowReads::new(),
            polled_at: applied,
            polled_revision: 0,
            count: 0,
            contact: LeaderContact::new(now, grace),
            responses: Responses::default(),
        }
    }

    pub(super) fn begin_turn(&mut self) {
        self.responses.begin_turn();
    }

    /// Moves the reads of all started rounds to the next one.
    pub(super) fn restart_rounds(&mut self) {
        self.fresh.extend(std::mem::take(&mut self.rounds).into_values().flatten());
    }

    /// Records that a quorum has confirmed a round, whose reads must see the entry `index`.
    pub(super) fn confirm(&mut self, round: u64, index: u64) {
        if let Some(reads) = self.rounds.remove(&round) {
            self.confirmed.entry(index).or_default().extend(reads);
        }
    }

    /// Takes the reads that depend on this leader's term. They include those that wait for an
    /// entry, which the next leader may overwrite.
    pub(super) fn take_unconfirmed(&mut self) -> Vec<OpenOperation<T>> {
        let mut reads: Vec<_> = std::mem::take(&mut self.rounds).into_values().flatten().collect();
        reads.append(&mut self.fresh);
        self.confirmed.retain(|_, waiting| {
            reads.extend(waiting.extract_if(.., |read| read.waited != Waited::No));
            !waiting.is_empty()
        });
        self.count -= reads.len();
        reads
    }

    pub(super) fn take_all(&mut self) -> Vec<OpenOperation<T>> {
        let mut reads = self.take_unconfirmed();
        reads.extend(std::mem::take(&mut self.confirmed).into_values().flatten());
        reads.extend(self.blocking.take_all());
        reads.extend(self.stale.drain(..).chain(self.unpolled.drain(..)));
        reads.extend(self.slow.take_all());
        self.count = 0;
        reads
    }

    /// Refuses all but the stale reads.
    pub(super) fn release_callers(&mut self, answers: &mut Answers<T>) {
        for query in self.blocking.take_all().into_iter().chain(self.unpolled.drain(..)) {
            self.count -= 1;
            answers.push(query.ticket, Err(ReplicaError::NoQuorum));
        }
        let started = self.rounds.values_mut().chain(self.confirmed.values_mut()).flatten();
        for read in self.fresh.iter_mut().chain(started).chain(self.slow.linearizable_mut()) {
            answers.push(read.ticket.take(), Err(ReplicaError::NoQuorum));
        }
    }

    /// Fails the linearizable reads whose deadline has passed.
    pub(super) fn expire_linearizable(&mut self, now: Time, answers: &mut Answers<T>) {
        let started = self.rounds.values_mut().chain(self.confirmed.values_mut());
        for waiting in std::iter::once(&mut self.fresh).chain(started) {
            for read in waiting.extract_if(.., |read| read.deadline <= now) {
                self.count -= 1;
                answers.push(read.ticket, Err(ReplicaError::NoQuorum));
            }
        }
    }

    pub(super) fn len(&self) -> usize {
        self.count
    }

    /// Reads among which is the one that times out first.
    pub(super) fn earliest(&self) -> impl Iterator<Item = &OpenOperation<T>> {
        let started = self.rounds.values().chain(self.confirmed.values()).flatten();
        self.fresh.iter().chain(started).chain(self.blocking.earliest()).chain(self.slow.waiting())
    }

    /// Whether a linearizable read is in progress.
    pub(super) fn awaits_quorum(&self) -> bool {
        !(self.fresh.is_empty() && self.rounds.is_empty() && self.confirmed.is_empty())
    }
}

impl<M: StateMachine, T, L: Log> Core<M, T, L> {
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
    pub fn read_in_parallel(&mut self, followers: &[u64], query: Bytes, deadline: Time, ticket: T) {
        // Do not wait for entries to be applied: the response must carry the term at this instant.
        let is_current =
            !self.damage.has_failed() && self.applier.index() == self.consensus.commit();
        // A regular read is cheaper with a lease, which needs no messages, or if it can share a
        // read round.
        let is_cheaper = self.options.read_leases
            || !self.reads.rounds.is_empty()
            || !self.reads.fresh.is_empty();
        let must_wait = self.holds_operations()
            || self.stalled_ttl().is_some()
            || self.has_read_enough()
            || self.is_slow_query(&query);
        if is_cheaper || !is_current || must_wait || !self.consensus.leads_with(followers) {
            return self.read(query, deadline, ticket);
        }
        let Evaluated { response, depends_on_now } = self.evaluate(&query, self.log_now());
        if depends_on_now {
            return self.read(query, deadline, ticket);
        }
        let index = self.applier.index();
        let term = self.consensus.term();
        let level = ack::held(AckLevel::Leader, self.consensus.is_durable());
        self.answers
            .push(ticket, response.map(|response| Applied { index, term, level, response }));
    }

    /// Accepts or rejects an inquiry about a command. It behaves like [`Self::read`], with the
    /// response from [`StateMachine::inquire`].
    pub fn inquire(&mut self, id: CommandId, deadline: Time, ticket: T) {
        self.read_as(Some(id), Bytes::new(), deadline, ticket);
    }

    /// Accepts a read or, with an `id`, an inquiry, whose `query` is its encoded [`owner`] if any.
    pub(crate) fn read_as(
        &mut self,
        id: Option<CommandId>,
        query: Bytes,
        deadline: Time,
        ticket: T,
    ) {
        let refusal = match self.leads() {
            Err(error) => Some(error),
            Ok(()) if self.reads.count >= self.options.reads_max => {
                Some(ReplicaError::ProposalsFull)
            }
            Ok(()) => None,
        };
        if let Some(error) = refusal {
            return self.answers.push(ticket, Err(error));
        }
        self.reads.count += 1;
        self.answers.expire_at(deadline);
        self.reads.fresh.push(OpenOperation { id, ..OpenOperation::new(query, deadline, ticket) });
    }

    /// Accepts or rejects a blocking query. This replica need not be the leader. It responds once
    /// the query's condition is met (see [`StateMachine::poll_query`]), or at the deadline from its
    /// current state. A replica that has lost contact with the leader does not wait: the result is
    /// [`ReplicaError::NoQuorum`].
    pub fn wait(&mut self, query: Bytes, deadline: Time, ticket: T) {
        if let Err(error) = self.damage.check() {
            return self.answers.push(ticket, Err(error));
        }
        if self.reads.count >= self.options.reads_max {
            return self.answers.push(ticket, Err(ReplicaError::ProposalsFull));
        }
        if self.has_read_enough() {
            self.reads.count += 1;
            return self.reads.unpolled.push_back(OpenOperation::new(query, deadline, ticket));
        }
        if let Some(evaluated) = self.evaluate_blocking(&query, None) {
            return self.answer_query(ticket, self.applier.index(), evaluated.response);
        }
        if self.reads.contact.is_lost(self.now) {
            return self.answers.push(ticket, Err(ReplicaError::NoQuorum));
        }
        self.reads.count += 1;
        self.conclude_poll(OpenOperation::new(query, deadline, ticket), None);
    }

    /// Answers a query from this replica's applied state, which may be arbitrarily stale. Also
    /// returns the applied index.
    pub fn read_stale(&self, query: &Bytes) -> (u64, Bytes) {
        (self.applier.index(), self.machine.query(query, &self.past()))
    }

    /// Accepts or rejects a query of this replica's applied state.
    pub(crate) fn read_locally(&mut self, query: Bytes, ticket: T) {
        if self.has_read_enough() && self.reads.count >= self.options.reads_max {
            return self.answers.push(ticket, Err(ReplicaError::ProposalsFull));
        }
        self.reads.count += 1;
        self.answer_stale(OpenOperation::new(query, self.now + STALE_WAIT_MAX, ticket));
    }

    fn answer_stale(&mut self, read: OpenOperation<T>) {
        if self.is_slow_query(&read.bytes) {
            self.answers.expire_at(read.deadline);
            return self.reads.slow.push(read, false);
        }
        if self.has_read_enough() {
            self.has_more = true;
            return self.reads.stale.push_back(read);
        }
        let evaluated = self.evaluate(&read.bytes, self.log_now());
        self.conclude_read(read, evaluated, self.applier.index(), false);
    }

    /// Continues with the queries for which earlier turns had no time left. They have a time of
    /// their own, so that they and the linearizable reads cannot starve each other.
    pub(super) fn resume_queries(&mut self) {
        while !(self.has_read_enough()
            || (self.reads.stale.is_empty() && self.reads.unpolled.is_empty()))
        {
            self.reads.stale.pop_front().into_iter().for_each(|read| self.answer_stale(read));
            let Some(query) = self.reads.unpolled.pop_front() else { continue };
            let response = self.evaluate_blocking(&query.bytes, None).map(|it| it.response);
            self.conclude_poll(query, response);
        }
        self.has_more |= !(self.reads.stale.is_empty() && self.reads.unpolled.is_empty());
        self.reads.responses.renew_time();
    }

    /// Starts a read round that confirms leadership with a quorum for all waiting reads. While the
    /// leader holds a read lease, reads are served without confirmation, and a round only extends
    /// the lease.
    pub(super) fn begin_round(&mut self) {
        if self.reads.fresh.is_empty() {
            return;
        }
        if self.options.read_leases && self.consensus.holds_lease() {
            let committed = self.reads.confirmed.entry(self.consensus.commit()).or_default();
            committed.append(&mut self.reads.fresh);
            if !self.consensus.is_lease_due() {
                return;
            }
        }
        if let Some(round) = self.consensus.begin_read() {
            self.reads.rounds.insert(round, std::mem::take(&mut self.reads.fresh));
        }
    }

    pub(super) fn answer_reads(&mut self) {
        if self.reads.confirmed.is_empty() || self.holds_operations() {
            return;
        }
        // Start or correct log time, which the reads see.
        self.stamp();
        while let Some(waiting) = self.reads.confirmed.first_entry() {
            if *waiting.key() > self.applier.index() {
                break;
            }
            let (index, operations) = waiting.remove_entry();
            let mut operations = operations.into_iter();
            while !operations.as_slice().is_empty() {
                let next = operations.as_slice().iter().take(PREFETCHED_MAX);
                self.machine.prefetch_queries(&mut next.map(|it| it.bytes.clone()));
                for _ in 0..PREFETCHED_MAX.min(operations.len()) {
                    if self.reads.responses.is_turn_full() || self.has_read_enough() {
                        self.has_more = true;
                        return self.reads.confirmed.entry(index).or_default().extend(operations);
                    }
                    operations.next().into_iter().for_each(|read| self.answer_read(read));
                }
            }
        }
    }

    fn answer_read(&mut self, read: OpenOperation<T>) {
        let is_new_query = read.waited == Waited::No && read.id.is_none();
        if let Some(index) = self.stalled_ttl().filter(|_| is_new_query) {
            let read = OpenOperation { waited: Waited::StalledTtl, ..read };
            return self.reads.confirmed.entry(index).or_default().push(read);
        }
        let evaluated = match read.id {
            Some(id) => {
                let owner = owner::of_inquiry(&read.bytes);
                let response =
                    Ok(self.machine.inquire_as(id, owner, self.proposals.is_in_flight(id)));
                Evaluated { response, depends_on_now: false }
            }
            None if self.is_slow_query(&read.bytes) => return self.reads.slow.push(read, true),
            None => self.evaluate(&read.bytes, self.time_of(&read)),
        };
        self.conclude_read(read, evaluated, self.applier.index(), true);
    }

    /// Answers a read that was evaluated at the index `applied`, or makes it wait for a tick.
    fn conclude_read(
        &mut self,
        read: OpenOperation<T>,
        evaluated: Evaluated,
        applied: u64,
        is_linearizable: bool,
    ) {
        let depends_on_now = evaluated.depends_on_now && is_linearizable;
        if depends_on_now && self.proposals.holds_back() {
            // The read waits until ticks are no longer held back.
            self.proposals.owe_tick();
            let read = OpenOperation { waited: Waited::StalledTtl, ..read };
            return self
                .reads
                .confirmed
                .entry(self.consensus.last_index() + 1)
                .or_default()
                .push(read);
        }
        match depends_on_now.then(|| self.require_tick()) {
            Some(Ok(tick)) => {
                let read = OpenOperation { waited: Waited::Tick, ..read };
                return self.reads.confirmed.entry(tick).or_default().push(read);
            }
            // Keys must also expire while the log cannot grow.
            None | Some(Err(ReplicaError::NoSpace)) => {
                self.answer_query(read.ticket, applied, evaluated.response)
            }
            Some(Err(error)) => self.answers.push(read.ticket, Err(error)),
        }
        self.reads.count -= 1;
    }

    /// Polls the blocking queries, if commands were applied since the last poll.
    pub(super) fn answer_pending(&mut self) {
        let index = self.applier.index();
        let has_applied = std::mem::replace(&mut self.reads.polled_at, index) != index;
        let blocking = &mut self.reads.blocking;
        if !has_applied && !blocking.has_unchecked() {
            return;
        }
        let others = blocking.take_others(has_applied, |query| self.machine.may_answer(query));
        self.has_more |= blocking.has_unchecked();
        self.poll_each(others, None);
        if let Some(machine) = self.machine.watchable().filter(|_| has_applied) {
            let since = std::mem::replace(&mut self.reads.polled_revision, machine.last_revision());
            let watches = self.reads.blocking.take_watches(machine, since);
            self.poll_each(watches, Some(since));
        }
    }

    /// Polls blocking queries; with `since`, watches that match no change up to that revision.
    fn poll_each(&mut self, queries: Vec<OpenOperation<T>>, since: Option<u64>) {
        // Many clients send the same query, so identical ones are evaluated once.
        let mut answers = BTreeMap::new();
        for operation in queries {
            if self.has_read_enough() && !answers.contains_key(&operation.bytes) {
                self.has_more = true;
                self.reads.unpolled.push_back(operation);
                continue;
            }
            let known = answers.entry(operation.bytes.clone());
            let poll = || self.evaluate_blocking(&operation.bytes, since).map(|it| it.response);
            let response = known.or_insert_with(poll).clone();
            self.conclude_poll(operation, response);
        }
    }

    fn conclude_poll(
        &mut self,
        query: OpenOperation<T>,
        response: Option<Result<Bytes, ReplicaError>>,
    ) {
        let Some(response) = response else {
            self.answers.expire_at(query.deadline);
            return self.reads.blocking.push(query, self.machine.watchable());
        };
        self.reads.count -= 1;
        self.answer_query(query.ticket, self.applier.index(), response);
    }

    pub(super) fn answer_query(
        &mut self,
        ticket: impl Into<Option<T>>,
        index: u64,
        response: Result<Bytes, ReplicaError>,
    ) {
        let term = self.consensus.term();
        let level = ack::held(AckLevel::Quorum, self.consensus.is_durable());
        self.answers
            .push(ticket, response.map(|response| Applied { index, term, level, response }));
    }

    /// Answers the blocking queries whose deadline has passed from the current state.
    pub(super) fn expire_blocking_queries(&mut self) {
        for operation in self.reads.blocking.take_expired(self.now) {
            self.answer_stale(operation);
        }
    }
}
