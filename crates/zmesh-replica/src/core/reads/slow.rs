//! Runs [slow](StateMachine::is_slow_query) queries one at a time, each on a fork of the state machine
//! and on another thread. So no number of them delays a heartbeat, a write or a quick read.
//!
//! A read may see any state from its read index on, so it is forked only when its turn has come.
//!
//! Pure.

use std::cell::Cell;
use std::collections::VecDeque;
use std::time::Duration;

use bytes::Bytes;

use super::super::operation::{OpenOperation, Waited};
use crate::applied_log::{AppliedCommands, AppliedLog, AppliedLogError};
use crate::consensus::Log;
use crate::core::Core;
use crate::error::ReplicaError;
use crate::machine::StateMachine;
use crate::time::Time;

/// The slow reads, each with whether it is linearizable.
pub(super) struct SlowReads<T> {
    waiting: VecDeque<(OpenOperation<T>, bool)>,
    running: Option<(OpenOperation<T>, bool)>,
    /// How long the last one took.
    last_duration: Duration,
}

/// A query to run on another thread than the replica's.
pub(crate) struct SlowRead<M> {
    fork: M,
    query: Bytes,
    applied: u64,
    now: Option<u64>,
}

/// The result of a [`SlowRead`].
pub(crate) struct SlowReadDone {
    response: Bytes,
    depends_on_now: bool,
    applied: u64,
}

/// The log as a fork sees it: the time, but no entries.
struct DetachedLog {
    now: Option<u64>,
    depends_on_now: Cell<bool>,
}

impl<T> SlowReads<T> {
    pub(super) const fn new() -> Self {
        Self { waiting: VecDeque::new(), running: None, last_duration: Duration::ZERO }
    }

    pub(super) fn push(&mut self, read: OpenOperation<T>, is_linearizable: bool) {
        self.waiting.push_back((read, is_linearizable));
    }

    /// Takes the waiting reads whose deadline has passed.
    pub(super) fn take_late(&mut self, now: Time) -> Vec<OpenOperation<T>> {
        let (late, rest): (VecDeque<_>, _) =
            self.waiting.drain(..).partition(|(read, _)| read.deadline <= now);
        self.waiting = rest;
        late.into_iter().map(|(read, _)| read).collect()
    }

    pub(super) fn take_all(&mut self) -> impl Iterator<Item = OpenOperation<T>> {
        self.waiting.drain(..).chain(self.running.take()).map(|(read, _)| read)
    }

    pub(super) fn linearizable_mut(&mut self) -> impl Iterator<Item = &mut OpenOperation<T>> {
        let all = self.waiting.iter_mut().chain(&mut self.running);
        all.filter_map(|(read, is_linearizable)| is_linearizable.then_some(read))
    }

    pub(super) fn waiting(&self) -> impl Iterator<Item = &OpenOperation<T>> {
        self.waiting.iter().map(|(read, _)| read)
    }

    /// The oldest read that can finish in time, or else the newest. Under overload, the oldest one
    /// is always about to time out, and running only those would answer nobody.
    fn take_next(&mut self, now: Time) -> Option<(OpenOperation<T>, bool)> {
        let needed = now + self.last_duration * 2;
        let position = self.waiting.iter().position(|(read, _)| read.deadline > needed);
        self.waiting.remove(position.unwrap_or_else(|| self.waiting.len().saturating_sub(1)))
    }
}

impl<M: StateMachine> SlowRead<M> {
    /// Runs the query. Pass the result to [`Core::slow_read_done`].
    pub(crate) fn run(self) -> SlowReadDone {
        let log = DetachedLog { now: self.now, depends_on_now: Cell::new(false) };
        let response = self.fork.query(&self.query, &log);
        SlowReadDone { response, depends_on_now: log.depends_on_now.get(), applied: self.applied }
    }
}

impl AppliedLog for DetachedLog {
    fn commands(&self, _: u64, _: u64) -> Result<AppliedCommands, AppliedLogError> {
        Err(AppliedLogError::Unreadable { reason: "a slow query cannot read the log".to_owned() })
    }

    fn now(&self) -> Option<u64> {
        self.now
    }

    fn depends_on_now(&self) {
        self.depends_on_now.set(true);
    }
}

impl<M: StateMachine, T, L: Log> Core<M, T, L> {
    /// Takes the next slow read, unless one is running.
    pub(crate) fn take_slow_read(&mut self) -> Option<SlowRead<M>> {
        if self.reads.slow.running.is_some() {
            return None;
        }
        let (read, is_linearizable) = self.reads.slow.take_next(self.now)?;
        let Some(fork) = self.machine.fork() else {
            let evaluated = self.evaluate(&read.bytes, self.time_of(&read));
            self.conclude_read(read, evaluated, self.applier.index(), is_linearizable);
            self.has_more = true;
            return None;
        };
        let query = read.bytes.clone();
        let now = self.time_of(&read);
        self.reads.slow.running = Some((read, is_linearizable));
        Some(SlowRead { fork, query, applied: self.applier.index(), now })
    }

    /// Answers the slow read, which `took` this long.
    pub(crate) fn slow_read_done(&mut self, done: SlowReadDone, took: Duration) {
        self.reads.slow.last_duration = took;
        let Some((read, is_linearizable)) = self.reads.slow.running.take() else { return };
        let evaluated = self.reads.responses.charge(done.response, done.depends_on_now);
        self.answers.expire_at(read.deadline);
        self.conclude_read(read, evaluated, done.applied, is_linearizable);
    }

    pub(super) fn is_slow_query(&self, query: &Bytes) -> bool {
        self.stopwatch.is_running() && self.machine.is_slow_query(query)
    }

    /// The log time at which a read runs. After a tick, only the time in the log counts, so the
    /// read needs no second one.
    pub(super) fn time_of(&self, read: &OpenOperation<T>) -> Option<u64> {
        self.log_now().filter(|_| read.waited != Waited::Tick)
    }

    pub(in crate::core) fn expire_slow_reads(&mut self) {
        for read in self.reads.slow.take_late(self.now) {
            self.reads.count -= 1;
            self.answers.push(read.ticket, Err(ReplicaError::Overloaded));
        }
    }
}
