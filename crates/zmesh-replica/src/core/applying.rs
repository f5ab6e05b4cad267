//! Drains the consensus outputs incrementally, and applies committed entries as soon as possible.
//!
//! Pure. Invariant: entries are applied in order, each once.

use std::collections::VecDeque;

use bytes::Bytes;

use super::{Core, PREFETCHED_MAX};
use crate::consensus::Log;
use crate::machine::{Effects, Machine};
use crate::wal;

/// Maximum number of entries applied in one turn before yielding to other work. Small entries may
/// exceed it slightly.
const APPLIED_MAX: u64 = 16_384;

/// The number of entries applied between two calls of the `pause` callback: about 0.1 ms of work.
const PAUSE_AFTER: u64 = 128;
/// The size of the committed entries in memory at which no more are read from the log.
const UNAPPLIED_BYTES_MAX: usize = 8 << 20;

/// How far the log is applied, and the committed entries that come next.
pub(super) struct Applier {
    /// The last applied entry.
    applied: wal::Point,
    /// The applied index at the start of the turn.
    turn_start: u64,
    /// Batches of committed entries, each with the write that must be persisted first, if any.
    backlog: VecDeque<(Option<u64>, Vec<wal::Entry>)>,
    /// The size of the commands in the backlog.
    backlog_bytes: usize,
    effects: Effects,
}

impl Applier {
    pub(super) fn new(applied: wal::Point) -> Self {
        let (backlog, effects) = (VecDeque::new(), Effects::default());
        Self { applied, turn_start: applied.index, backlog, backlog_bytes: 0, effects }
    }

    pub(super) fn begin_turn(&mut self) {
        self.turn_start = self.applied.index;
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

    pub(super) fn has_backlog(&self) -> bool {
        !self.backlog.is_empty()
    }

    /// Whether there are committed entries that are not blocked on a write.
    pub(super) fn may_apply(&self) -> bool {
        self.backlog.front().is_some_and(|(barrier, _)| barrier.is_none())
    }

    fn push(&mut self, committed: Vec<wal::Entry>, barrier: Option<u64>) {
        if !committed.is_empty() {
            self.backlog_bytes += committed.iter().map(|it| it.data.len()).sum::<usize>();
            self.backlog.push_back((barrier, committed));
        }
    }

    fn unapplied(&self) -> u64 {
        let last = self.backlog.back().and_then(|(_, entries)| entries.last());
        last.map_or(0, |last| last.index - self.index())
    }

    fn is_full(&self) -> bool {
        self.unapplied() >= APPLIED_MAX || self.backlog_bytes >= UNAPPLIED_BYTES_MAX
    }

    fn count_in_turn(&self) -> u64 {
        self.index() - self.turn_start
    }
}

impl<M: Machine, T, L: Log> Core<M, T, L> {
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
        if self.applier.count_in_turn() >= APPLIED_MAX {
            self.has_more = true;
            return false;
        }
        let awaited_clock = self.awaits_clock();
        while self.applier.may_apply() {
            let Some((_, entries)) = self.applier.backlog.pop_front() else { break };
            for (position, entry) in entries.iter().enumerate() {
                if position.is_multiple_of(PREFETCHED_MAX) {
                    let next = entries[position..].iter().take(PREFETCHED_MAX);
                    self.machine.prefetch_commands(&mut next.map(|it| it.data.clone()));
                }
                self.applier.backlog_bytes -= entry.data.len();
                self.apply_entry(entry);
                if self.applier.count_in_turn().is_multiple_of(PAUSE_AFTER) {
                    pause();
                }
            }
            self.consensus.applied(self.applier.index());
        }
        // Commands that waited for the start of log time are proposed in the next turn.
        self.has_more |= awaited_clock && !self.awaits_clock();
        self.drain();
        self.follow_up();
        true
    }

    /// Drains the consensus outputs until none are left or the apply backlog is full. The limit
    /// matters at startup, when a replica replays its whole log.
    pub(super) fn drain(&mut self) {
        while !self.applier.is_full() {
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
        if self.applier.may_apply() && self.applier.count_in_turn() < APPLIED_MAX {
            return;
        }
        self.take_snapshot();
        self.answer_pending();
        self.settle_acks();
        self.expire();
    }

    fn apply_entry(&mut self, entry: &wal::Entry) {
        assert_eq!(
            entry.index,
            self.applier.index() + 1,
            "committed entries come in order, each once"
        );
        let point = wal::Point { index: entry.index, term: entry.term };
        self.applier.applied = point;
        self.snapshots.applied(entry);
        let response = match entry.kind {
            wal::EntryKind::Membership => {
                self.consensus.apply_membership(entry);
                Bytes::new()
            }
            // A new leader's first entry has no command.
            wal::EntryKind::Normal if entry.data.is_empty() => Bytes::new(),
            wal::EntryKind::Normal => {
                self.applier.effects.level = self.consensus.membership().level();
                self.applier.effects.is_awaited =
                    self.proposals.is_proposed((entry.index, entry.term));
                self.machine.apply(entry.index, &entry.data, &mut self.applier.effects)
            }
        };
        self.timers.take(self.now, &mut self.applier.effects);
        if std::mem::take(&mut self.applier.effects.marked) {
            self.mark(point);
        }
        let is_stale = std::mem::take(&mut self.applier.effects.is_stale);
        self.decide_proposals(point, response, is_stale);
    }

    /// The number of committed entries queued for applying.
    pub(crate) fn unapplied(&self) -> u64 {
        self.applier.unapplied()
    }
}
