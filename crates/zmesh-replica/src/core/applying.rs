//! Drains the consensus outputs incrementally, and applies committed entries as soon as possible.
//!
//! A [slow](StateMachine::is_slow) command is applied to a fork of the state machine, on another thread.
//! Meanwhile the replica goes on with the state before it, and then switches to the fork.
//!
//! Pure. Invariant: entries are applied in order, each once.

use std::collections::VecDeque;
use std::time::Duration;

use bytes::Bytes;

use super::{Core, PREFETCHED_MAX};
use crate::consensus::Log;
use crate::machine::{Effects, StateMachine};
use crate::wal;

/// Maximum number of entries applied in one turn before yielding to other work.
const APPLIED_MAX: u64 = 16_384;

/// The number of entries applied between two calls of the `pause` callback: about 0.1 ms of work.
const PAUSE_AFTER: u64 = 128;
/// The size of the committed entries in memory at which no more are read from the log.
const UNAPPLIED_BYTES_MAX: usize = 8 << 20;

/// How far the log is applied, and the committed entries that come next.
pub(super) struct Applier {
    /// The last applied entry.
    applied: wal::Point,
    /// The applied index at the start of the turn, and the time spent on entries since.
    turn_start: u64,
    turn_time: Duration,
    /// Batches of committed entries, each with the write that must be persisted first, if any.
    backlog: VecDeque<(Option<u64>, VecDeque<wal::Entry>)>,
    /// The size of the commands in the backlog.
    backlog_bytes: usize,
    /// Whether the first entry of the backlog is being applied to a fork.
    is_forked: bool,
    effects: Effects,
}

/// A command to apply to a fork of the state machine, on another thread than the replica's.
pub(crate) struct SlowCommand<M> {
    fork: M,
    index: u64,
    command: Bytes,
    effects: Effects,
    response: Bytes,
}

impl<M: StateMachine> SlowCommand<M> {
    /// Applies the command. Pass the result to [`Core::slow_command_done`].
    pub(crate) fn run(mut self) -> Self {
        self.response = self.fork.apply(self.index, &self.command, &mut self.effects);
        self
    }
}

impl Applier {
    pub(super) fn new(applied: wal::Point) -> Self {
        Self {
            applied,
            turn_start: applied.index,
            turn_time: Duration::ZERO,
            backlog: VecDeque::new(),
            backlog_bytes: 0,
            is_forked: false,
            effects: Effects::default(),
        }
    }

    pub(super) fn begin_turn(&mut self) {
        self.turn_start = self.applied.index;
        self.turn_time = Duration::ZERO;
    }

    /// Releases the entries that waited for this write, or for an earlier one.
    pub(super) fn persisted(&mut self, number: u64) {
        for (barrier, _) in &mut self.backlog {
            *barrier = barrier.filter(|barrier| *barrier > number);
        }
    }

    /// Continues after an installed snapshot.
    pub(super) fn skip_to(&mut self, point: wal::Point) {
        self.applied = point;
    }

    /// The last applied entry.
    pub(super) fn point(&self) -> wal::Point {
        self.applied
    }

    /// The applied index.
    pub(super) fn index(&self) -> u64 {
        self.applied.index
    }

    /// Whether a slow command is being applied.
    pub(super) fn is_forked(&self) -> bool {
        self.is_forked
    }

    pub(super) fn has_backlog(&self) -> bool {
        !self.backlog.is_empty()
    }

    /// Whether there are committed entries that wait neither for a write nor for a slow command.
    pub(super) fn may_apply(&self) -> bool {
        !self.is_forked && self.backlog.front().is_some_and(|(barrier, _)| barrier.is_none())
    }

    /// Whether so many entries wait behind a slow command that no more should be proposed.
    pub(super) fn is_congested(&self) -> bool {
        self.is_forked && self.holds(APPLIED_MAX, UNAPPLIED_BYTES_MAX)
    }

    fn push(&mut self, committed: Vec<wal::Entry>, barrier: Option<u64>) {
        if !committed.is_empty() {
            self.backlog_bytes += committed.iter().map(|it| it.data.len()).sum::<usize>();
            self.backlog.push_back((barrier, committed.into()));
        }
    }

    /// The next entry and those of its batch.
    fn upcoming(&self) -> impl Iterator<Item = &wal::Entry> {
        self.backlog.front().into_iter().flat_map(|(_, entries)| entries)
    }

    fn pop(&mut self) -> Option<wal::Entry> {
        let (_, entries) = self.backlog.front_mut()?;
        let entry = entries.pop_front()?;
        if entries.is_empty() {
            self.backlog.pop_front();
        }
        self.backlog_bytes -= entry.data.len();
        Some(entry)
    }

    fn unapplied(&self) -> u64 {
        let last = self.backlog.back().and_then(|(_, entries)| entries.back());
        last.map_or(0, |last| last.index - self.index())
    }

    fn holds(&self, entries: u64, bytes: usize) -> bool {
        self.unapplied() >= entries || self.backlog_bytes >= bytes
    }

    fn count_in_turn(&self) -> u64 {
        self.index() - self.turn_start
    }
}

impl<M: StateMachine, T, L: Log> Core<M, T, L> {
    /// Applies the committed entries that are not blocked on a write, and returns whether there
    /// were any. A large backlog is spread over several turns.
    pub fn apply(&mut self) -> bool {
        self.apply_with(|| {})
    }

    /// Like [`apply`](Self::apply), but calls `pause` periodically.
    pub(crate) fn apply_with(&mut self, pause: impl Fn()) -> bool {
        if self.damage.has_failed() || !self.applier.may_apply() {
            return false;
        }
        if self.has_applied_enough() {
            self.has_more = true;
            return false;
        }
        let held_operations = self.holds_operations();
        let mut began = self.stopwatch.read();
        let mut position = 0_usize;
        while self.applier.may_apply() && !self.has_applied_enough() {
            if position.is_multiple_of(PREFETCHED_MAX) {
                let next = self.applier.upcoming().take(PREFETCHED_MAX);
                self.machine.prefetch_commands(&mut next.map(|it| it.data.clone()));
            }
            position += 1;
            self.apply_next();
            let ended = self.stopwatch.read();
            self.applier.turn_time += ended - std::mem::replace(&mut began, ended);
            if self.applier.count_in_turn().is_multiple_of(PAUSE_AFTER) {
                pause();
            }
        }
        self.finish_applying(held_operations);
        true
    }

    /// Takes the command that must be applied on another thread, if the next one is slow.
    pub(crate) fn take_slow_command(&mut self) -> Option<SlowCommand<M>> {
        self.slow_command.take()
    }

    /// Switches to the fork that has applied the slow command, which `took` this long. Returns the
    /// former state machine, which may be slow to drop.
    pub(crate) fn slow_command_done(&mut self, done: SlowCommand<M>, took: Duration) -> M {
        let SlowCommand { fork, effects, response, .. } = done;
        if self.damage.has_failed() {
            return fork;
        }
        let held_operations = self.holds_operations();
        let former = std::mem::replace(&mut self.machine, fork);
        self.applier.effects = effects;
        self.applier.is_forked = false;
        let entry = self.applier.pop().expect("the slow command stays in the backlog");
        self.record_applied(&entry, response);
        self.snapshots.worked(took);
        self.finish_applying(held_operations);
        former
    }

    /// Drains the consensus outputs until none are left or the apply backlog is full. The limit
    /// matters at startup, when a replica replays its whole log.
    pub(super) fn drain(&mut self) {
        // Heartbeats are outputs too, so what was in flight must fit behind a slow command.
        let (entries, bytes) = if self.applier.is_forked {
            (self.options.proposals_max as u64, self.options.proposal_bytes_max)
        } else {
            (0, 0)
        };
        let entries = APPLIED_MAX.saturating_add(entries);
        let bytes = UNAPPLIED_BYTES_MAX.saturating_add(bytes);
        while !self.applier.holds(entries, bytes) {
            self.begin_round();
            let Some(output) = self.consensus.poll() else { break };
            let barrier = output.persist.as_ref().map(|persist| persist.number);
            self.persists.extend(output.persist);
            self.applier.push(output.committed, barrier.filter(|_| output.apply_after_persist));
            for (round, index) in output.reads {
                self.reads.confirm(round, index);
            }
            self.observe();
        }
        self.answer_reads();
        self.observe();
        if let Some(error) = self.consensus.failure() {
            self.fail(error.to_string());
        }
    }

    /// Does the work that depends on the applied index, when nothing more can be applied for now.
    pub(super) fn follow_up(&mut self) {
        self.observe_disk_latency();
        if self.applier.may_apply() && !self.has_applied_enough() {
            return;
        }
        self.take_snapshot();
        self.answer_pending();
        self.settle_acks();
        self.expire();
    }

    /// The number of committed entries queued for applying.
    pub(crate) fn unapplied(&self) -> u64 {
        self.applier.unapplied()
    }

    fn has_applied_enough(&self) -> bool {
        self.applier.count_in_turn() >= APPLIED_MAX || self.applier.turn_time > self.turn_time_max()
    }

    fn finish_applying(&mut self, held_operations: bool) {
        self.consensus.applied(self.applier.index());
        // The next turn proposes what has waited for these entries: the floor, the commands that
        // were held, or a slow command.
        let is_released = held_operations && !self.holds_operations();
        self.has_more |= self.awaits_floor() || is_released || self.may_propose_slow();
        self.drain();
        self.follow_up();
    }

    /// Applies the next entry, or forks the state machine for it.
    fn apply_next(&mut self) {
        let Some(next) = self.applier.upcoming().next() else { return };
        let index = next.index;
        let term = next.term;
        assert_eq!(index, self.applier.index() + 1, "committed entries come in order, each once");
        // A new leader's first entry has no command.
        let is_command = next.kind == wal::EntryKind::Normal && !next.data.is_empty();
        let is_slow = is_command && self.is_slow(&next.data);
        let fork = is_slow.then(|| Some((self.machine.fork()?, next.data.clone()))).flatten();
        self.applier.effects.level = self.consensus.membership().level();
        self.applier.effects.is_awaited = self.proposals.is_proposed((index, term));
        if let Some((fork, command)) = fork {
            let effects = std::mem::take(&mut self.applier.effects);
            let response = Bytes::new();
            self.slow_command = Some(SlowCommand { fork, index, command, effects, response });
            self.applier.is_forked = true;
            return;
        }
        let Some(entry) = self.applier.pop() else { return };
        let mut response = Bytes::new();
        if is_command {
            response = self.machine.apply(index, &entry.data, &mut self.applier.effects);
        } else if entry.kind == wal::EntryKind::Membership {
            self.consensus.apply_membership(&entry);
        }
        self.record_applied(&entry, response);
    }

    /// Whether a command is applied aside.
    pub(super) fn is_slow(&self, command: &Bytes) -> bool {
        self.stopwatch.is_running() && self.machine.is_slow(command)
    }

    fn record_applied(&mut self, entry: &wal::Entry, response: Bytes) {
        let point = wal::Point { index: entry.index, term: entry.term };
        self.applier.applied = point;
        self.snapshots.applied(entry, std::mem::take(&mut self.applier.effects.work));
        self.accounting.applied(entry);
        self.timers.take(self.now, &mut self.applier.effects);
        if std::mem::take(&mut self.applier.effects.marked) {
            self.mark(point);
        }
        if self.machine.last_barrier() == Some(point.index) {
            self.capture_barrier();
        }
        let is_stale = std::mem::take(&mut self.applier.effects.is_stale);
        self.decide_proposals(point, response, is_stale);
    }
}
