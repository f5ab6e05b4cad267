//! Tracks in-flight disk writes and the messages that wait for them.
//!
//! A message that depends on a write is sent once that write and all earlier ones are on disk.
//! Committed entries do not wait: an entry that a quorum of other replicas has persisted is safe,
//! so a leader applies it even if its own disk is slow or full.
//!
//! Pure.

use raft::prelude::{Entry, MessageType};

use super::storage::entry_to_log;
use super::{Consensus, Log, Persist, Role};
use crate::wal;

impl<L: Log> Consensus<L> {
    /// Confirms that a write and all earlier ones are on disk. Call [`Self::poll`] afterwards.
    pub fn persisted(&mut self, number: u64) {
        while self.writing.front().is_some_and(|(written, _)| *written <= number) {
            if let Some((_, Some((index, term)))) = self.writing.pop_front() {
                self.node.mut_store().confirm(index, term);
            }
        }
        self.release();
        self.after_call();
        self.broadcast_commit(self.now);
    }

    /// Reports that the term and vote of this write are on disk, although its entries did not fit.
    /// This releases vote and heartbeat responses, which depend on nothing else.
    pub fn promised(&mut self, number: u64) {
        let mut free = Vec::new();
        for (_, messages) in self.held.iter_mut().take_while(|(held, _)| *held <= number) {
            free.extend(messages.extract_if(.., |message| {
                matches!(
                    message.get_msg_type(),
                    MessageType::MsgHeartbeatResponse
                        | MessageType::MsgRequestPreVoteResponse
                        | MessageType::MsgRequestVoteResponse
                )
            }));
        }
        self.post(free);
    }

    /// Whether the bytes waiting for the local disk exceed the limit for uncommitted bytes.
    pub fn is_disk_behind(&self) -> bool {
        self.node.store().unconfirmed_bytes() > self.options.uncommitted_bytes_max
    }

    /// The last index persisted on the local disk.
    pub fn persisted_index(&self) -> u64 {
        let known = self.node.raft.raft_log.persisted;
        self.node.store().first_unconfirmed().map_or(known, |first| known.min(first - 1))
    }

    /// Whether the log has entries that are not on the local disk.
    pub(super) fn is_behind(&self) -> bool {
        self.persisted_index() < self.last_index()
    }

    /// Whether the current term and vote are on the local disk.
    pub(super) fn is_term_durable(&self) -> bool {
        self.writing.front().is_none_or(|(number, _)| *number > self.durable_with)
    }

    /// Lets a leader apply committed entries before its own write completes. The `raft` crate
    /// returns only committed entries that it considers persisted locally, so this advances its
    /// `persisted` index. The leader's contribution to the quorum uses a separate index, which is
    /// not changed.
    pub(super) fn expose_committed(&mut self) {
        if self.role() == Role::Leader {
            let log = &mut self.node.raft.raft_log;
            let handed_out = log.unstable.offset - 1;
            log.persisted = log.persisted.max(log.committed.min(handed_out));
        }
    }

    /// Builds the write for one step, if anything must be persisted.
    pub(super) fn write(
        &mut self,
        number: u64,
        entries: &[Entry],
        changes: bool,
    ) -> Option<Persist> {
        let raft = &self.node.raft;
        let durable = (raft.term, raft.vote);
        // The commit index need not be synced, with one exception: if an applied membership change
        // were lost, the old quorum could elect a leader again.
        let must = durable != self.durable || changes;
        let hard_state = must.then(|| wal::HardState {
            term: raft.term,
            vote: raft.vote,
            commit: raft.raft_log.committed,
        });
        if hard_state.is_none() && entries.is_empty() {
            return None;
        }
        if durable != self.durable {
            self.durable = durable;
            self.durable_with = number;
        }
        self.writing.push_back((number, entries.last().map(|last| (last.index, last.term))));
        Some(Persist { number, hard_state, entries: entries.iter().map(entry_to_log).collect() })
    }

    /// Confirms completed writes to the `raft` crate, and releases the messages that were waiting
    /// for them.
    pub(super) fn release(&mut self) {
        let through = self.writing.front().map_or(self.newest, |(number, _)| number - 1);
        self.node.on_persist_ready(through);
        self.note_quorum();
        while self.held.front().is_some_and(|(number, _)| *number <= through) {
            if let Some((_, messages)) = self.held.pop_front() {
                self.post(messages);
            }
        }
    }
}
