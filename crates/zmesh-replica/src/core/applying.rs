//! Drains the consensus outputs incrementally, and applies committed entries as soon as possible.
//!
//! Pure.

use bytes::Bytes;

use super::{APPLIED_MAX, Core, PREFETCHED_MAX};
use crate::ack::{self, AckLevel, Acks, Applied};
use crate::consensus::Log;
use crate::error::ReplicaError;
use crate::machine::Machine;
use crate::wal;

/// The number of entries applied between two calls of the `pause` callback: about 0.1 ms of work.
const PAUSE_AFTER: u64 = 128;
/// The size of the committed entries in memory at which no more are read from the log.
const UNAPPLIED_BYTES_MAX: usize = 8 << 20;

impl<M: Machine, T, L: Log> Core<M, T, L> {
    /// Applies the committed entries that are not blocked on a write, and returns whether there
    /// were any. A large backlog is spread over several turns.
    pub fn apply(&mut self) -> bool {
        self.apply_with(|| {})
    }

    /// Like [`apply`](Self::apply), but calls `pause` periodically.
    pub(crate) fn apply_with(&mut self, pause: impl Fn()) -> bool {
        if self.failure.is_some() || !self.may_apply() {
            return false;
        }
        if self.applied - self.applied_before >= APPLIED_MAX {
            self.has_more = true;
            return false;
        }
        let awaited_clock = self.awaits_clock();
        while self.may_apply() {
            let Some((_, entries)) = self.to_apply.pop_front() else { break };
            for (position, entry) in entries.iter().enumerate() {
                if position.is_multiple_of(PREFETCHED_MAX) {
                    let next = entries[position..].iter().take(PREFETCHED_MAX);
                    self.machine.prefetch_commands(&mut next.map(|it| it.data.clone()));
                }
                self.unapplied_bytes -= entry.data.len();
                self.apply_entry(entry);
                if (self.applied - self.applied_before).is_multiple_of(PAUSE_AFTER) {
                    pause();
                }
            }
            self.consensus.applied(self.applied);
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
        while self.unapplied() < APPLIED_MAX && self.unapplied_bytes < UNAPPLIED_BYTES_MAX {
            self.begin_round();
            let Some(output) = self.consensus.poll() else { break };
            let barrier = output.persist.as_ref().map(|persist| persist.number);
            self.persists.extend(output.persist);
            if !output.committed.is_empty() {
                let barrier = barrier.filter(|_| output.apply_after_persist);
                self.unapplied_bytes +=
                    output.committed.iter().map(|it| it.data.len()).sum::<usize>();
                self.to_apply.push_back((barrier, output.committed));
            }
            for (round, index) in output.reads {
                if let Some(reads) = self.rounds.remove(&round) {
                    self.confirmed.entry(index).or_default().extend(reads);
                }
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
        if self.may_apply() && self.applied - self.applied_before < APPLIED_MAX {
            return;
        }
        self.take_snapshot();
        self.answer_pending();
        self.settle_acks();
        self.expire();
    }

    /// Whether there are committed entries that are not blocked on a write.
    pub(super) fn may_apply(&self) -> bool {
        self.to_apply.front().is_some_and(|(barrier, _)| barrier.is_none())
    }

    /// The number of committed entries queued for applying.
    pub(crate) fn unapplied(&self) -> u64 {
        let last = self.to_apply.back().and_then(|(_, entries)| entries.last());
        last.map_or(0, |last| last.index - self.applied)
    }

    fn has_other_voters(&self) -> bool {
        let mut members = self.consensus.membership().members();
        members.any(|member| member.voter && member.raft_id != self.consensus.raft_id())
    }

    fn apply_entry(&mut self, entry: &wal::Entry) {
        assert_eq!(entry.index, self.applied + 1, "committed entries come in order, each once");
        (self.applied, self.applied_term) = (entry.index, entry.term);
        self.snapshots.applied(entry);
        let mut response = match entry.kind {
            wal::EntryKind::Membership => {
                self.consensus.apply_membership(entry);
                Bytes::new()
            }
            // A new leader's first entry has no command.
            wal::EntryKind::Normal if entry.data.is_empty() => Bytes::new(),
            wal::EntryKind::Normal => {
                self.effects.level = self.consensus.membership().level();
                self.effects.is_awaited = self.proposed.contains_key(&(entry.index, entry.term));
                self.machine.apply(entry.index, &entry.data, &mut self.effects)
            }
        };
        self.timers.take(self.now, &mut self.effects);
        if std::mem::take(&mut self.effects.marked) {
            self.mark(wal::Point { index: entry.index, term: entry.term });
        }
        let is_stale = std::mem::take(&mut self.effects.is_stale);
        while let Some(waiting) = self.proposed.first_entry() {
            let (index, term) = *waiting.key();
            if index > entry.index {
                break;
            }
            let operation = waiting.remove();
            if is_stale && (index, term) == (entry.index, entry.term) && !operation.bytes.is_empty()
            {
                self.preparing.stale.push_back(operation);
                continue;
            }
            self.command_bytes -= operation.size;
            let Some(ticket) = operation.ticket else { continue };
            if (index, term) == (entry.index, entry.term) {
                // A quorum may have been faster than the local disk. A `leader` write is still
                // reported at the `leader` level, because callers compare the level with their
                // request. The exception is a leader that is the only voter, since it is itself a
                // quorum.
                let (level, response) = match operation.acks {
                    Acks::Leader if self.has_other_voters() => {
                        (ack::held(AckLevel::Leader, self.consensus.is_synced()), Bytes::new())
                    }
                    Acks::All { .. } | Acks::Leader | Acks::None | Acks::Quorum => {
                        let level = ack::held(AckLevel::Quorum, self.consensus.is_durable());
                        (level, std::mem::take(&mut response))
                    }
                };
                let applied = Applied { index, term, level, response };
                self.acknowledge(applied, operation.acks, operation.deadline, ticket);
            } else {
                // A different entry was committed at this index, so the proposal can never commit.
                let error = ReplicaError::NotLeader { leader: self.leader() };
                self.answer(ticket, Err(error));
            }
        }
    }
}
