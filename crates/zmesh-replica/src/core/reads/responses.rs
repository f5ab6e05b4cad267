//! Evaluates queries, so that the readers of a large response share one copy of it.
//!
//! A state machine cannot tell the size of a response before it has built it. So responses are
//! built one at a time, and a large one is kept only if it fits into the memory budget. Pure.
//!
//! Invariant: a remembered response is used only at the applied index and log time at which it was
//! built, where the state machine would build the same bytes again.

use std::collections::VecDeque;
use std::time::Duration;

use bytes::Bytes;

use crate::applied_log::LogReader;
use crate::consensus::Log;
use crate::core::Core;
use crate::error::ReplicaError;
use crate::machine::StateMachine;
use crate::memory::{Budget, Priority, SMALL_BYTES_MAX};

/// The response bytes after which linearizable reads wait for the next turn. Until then, no reader
/// can release memory and no heartbeat is sent.
const TURN_BYTES_MAX: usize = 16 << 20;
/// The largest response that is not charged, once a turn has built [`TURN_BYTES_MAX`].
const TINY_BYTES_MAX: usize = 256;
/// Maximum number of responses remembered in a turn.
const REMEMBERED_MAX: usize = 32;

/// The responses of the current turn.
#[derive(Debug, Default)]
pub(super) struct Responses {
    budget: Option<Budget>,
    /// The latest large responses, with their queries.
    remembered: VecDeque<(Bytes, Circumstances, Evaluated)>,
    built_bytes: usize,
    /// The time spent on building them.
    time: Duration,
}

/// Everything but the query on which a response depends.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
struct Circumstances {
    applied: u64,
    now: Option<u64>,
    is_blocking: bool,
}

/// The result of a query.
#[derive(Clone, Debug)]
pub(super) struct Evaluated {
    pub(super) response: Result<Bytes, ReplicaError>,
    /// See [`AppliedLog::depends_on_now`](crate::AppliedLog::depends_on_now).
    pub(super) depends_on_now: bool,
}

impl Responses {
    pub(super) fn begin_turn(&mut self) {
        self.remembered.clear();
        self.built_bytes = 0;
        self.time = Duration::ZERO;
    }

    pub(super) fn renew_time(&mut self) {
        self.time = Duration::ZERO;
    }

    pub(super) fn is_turn_full(&self) -> bool {
        self.built_bytes >= TURN_BYTES_MAX
    }

    fn recall(&self, query: &Bytes, under: Circumstances) -> Option<Evaluated> {
        let found = self.remembered.iter().find(|it| it.1 == under && it.0 == *query);
        found.map(|(.., evaluated)| evaluated.clone())
    }

    /// Charges a response to the budget, unless it is small.
    pub(super) fn charge(&mut self, response: Bytes, depends_on_now: bool) -> Evaluated {
        let budget = self.budget.as_ref().filter(|_| response.len() > self.free_bytes_max());
        self.built_bytes = self.built_bytes.saturating_add(response.len());
        let response = match budget {
            Some(budget) => budget.share(response, Priority::Reply).map_err(ReplicaError::Memory),
            None => Ok(response),
        };
        Evaluated { response, depends_on_now }
    }

    fn keep(&mut self, query: &Bytes, under: Circumstances, built: (Bytes, bool)) -> Evaluated {
        let (response, depends_on_now) = built;
        let is_large = response.len() > self.free_bytes_max();
        let evaluated = self.charge(response, depends_on_now);
        if is_large {
            self.remembered.truncate(REMEMBERED_MAX - 1);
            self.remembered.push_front((query.clone(), under, evaluated.clone()));
        }
        evaluated
    }

    fn free_bytes_max(&self) -> usize {
        if self.is_turn_full() { TINY_BYTES_MAX } else { SMALL_BYTES_MAX }
    }
}

impl<M: StateMachine, T, L: Log> Core<M, T, L> {
    /// Sets the budget that large responses are charged to.
    pub(crate) fn charge_responses_to(&mut self, budget: Budget) {
        self.reads.responses.budget = Some(budget);
    }

    /// Whether the queries of this turn have used up their time.
    pub(super) fn has_read_enough(&self) -> bool {
        self.reads.responses.time > self.turn_time_max()
    }

    /// Answers a query at the log time `now`.
    pub(super) fn evaluate(&mut self, query: &Bytes, now: Option<u64>) -> Evaluated {
        let under = Circumstances { applied: self.applier.index(), now, is_blocking: false };
        self.reads.responses.recall(query, under).unwrap_or_else(|| {
            let past = LogReader { now, ..self.past() };
            let began = self.stopwatch.read();
            let built = (self.machine.query(query, &past), past.depends_on_now.get());
            let has_failed = past.has_failed.get();
            self.reads.responses.time += self.stopwatch.read() - began;
            self.refer_elsewhere(has_failed)
                .unwrap_or_else(|| self.reads.responses.keep(query, under, built))
        })
    }

    /// Answers a blocking query, if its condition is met. With `since`, it is a watch that matches no
    /// change up to that revision.
    pub(super) fn evaluate_blocking(
        &mut self,
        query: &Bytes,
        since: Option<u64>,
    ) -> Option<Evaluated> {
        let under =
            Circumstances { applied: self.applier.index(), now: self.log_now(), is_blocking: true };
        self.reads.responses.recall(query, under).or_else(|| {
            let began = self.stopwatch.read();
            let past = self.past();
            let response = match self.machine.watchable().zip(since) {
                Some((machine, since)) => machine.poll_watch(query, since, past.now),
                None => self.machine.poll_query(query, &past),
            };
            let has_failed = past.has_failed.get();
            self.reads.responses.time += self.stopwatch.read() - began;
            self.refer_elsewhere(has_failed)
                .or_else(|| Some(self.reads.responses.keep(query, under, (response?, false))))
        })
    }

    /// If a query could not read the log, makes its client try again, because other members have
    /// the same entries. A lone member answers with the state machine's refusal.
    fn refer_elsewhere(&self, has_failed: bool) -> Option<Evaluated> {
        (has_failed && self.consensus.membership().members().count() > 1)
            .then_some(Evaluated { response: Err(ReplicaError::Unreadable), depends_on_now: false })
    }
}
