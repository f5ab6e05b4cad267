//! What is being written to this replica's disk, and what waits for it.
//!
//! A message that promises something leaves when everything up to the write that it depends on is on disk.
//! Committed entries need not wait for that: what a quorum of the others has on disk is safe, so a leader
//! applies it even if its own disk is slow or full.
//!
//! Pure.

use raft::prelude::{Entry, MessageType};

use super::storage::entry_to_log;
use super::{Consensus, Log, Persist, Role};
use crate::wal;

impl<L: Log> Consensus<L> {
    /// Confirms a write, and all before it: they are on disk. Then call [`Self::poll`].
    pub fn persisted(&mut self, number: u64) {
        while self.writing.front().is_some_and(|(written, _)| *written <= number) {
            if let Some((_, Some((index, term)))) = self.writing.pop_front() {
                self.node.mut_store().confirm(index, term);
            }
        }
        self.release();
        self.after_call();
        self.tell_commit(self.now);
    }

    /// Says that term and vote are on disk up to this write, although the disk has no room for its entries.
    /// Votes and answers to heartbeats need nothing else.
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

    /// Whether more bytes wait for this replica's own disk than may wait for the quorum.
    pub fn is_disk_behind(&self) -> bool {
        self.node.store().unconfirmed_bytes() > self.options.uncommitted_bytes_max
    }

    /// The last index up to which the log is on this replica's own disk.
    pub fn persisted_index(&self) -> u64 {
        let known = self.node.raft.raft_log.persisted;
        self.node.store().first_unconfirmed().map_or(known, |first| known.min(first - 1))
    }

    /// Whether the log has entries that are not on this replica's own disk.
    pub(super) fn is_behind(&self) -> bool {
        self.persisted_index() < self.last_index()
    }

    /// Whether the present term and vote are on this replica's own disk.
    pub(super) fn is_term_durable(&self) -> bool {
        self.writing.front().is_none_or(|(number, _)| *number > self.durable_with)
    }

    /// The crate only returns committed entries that it takes for persisted here. The leader's own copy
    /// counts for the quorum by another number, which this does not change.
    pub(super) fn rely_on_others(&mut self) {
        if self.role() == Role::Leader {
            let log = &mut self.node.raft.raft_log;
            let handed_out = log.unstable.offset - 1;
            log.persisted = log.persisted.max(log.committed.min(handed_out));
        }
    }

    /// Creates the write of one step, if anything has to be durable.
    pub(super) fn write(
        &mut self,
        number: u64,
        entries: &[Entry],
        changes: bool,
    ) -> Option<Persist> {
        let raft = &self.node.raft;
        let durable = (raft.term, raft.vote);
        // A commit index need not be synced, with one exception: an applied change of members must not be
        // forgotten, or the old quorum could elect a leader again.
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
            (self.durable, self.durable_with) = (durable, number);
        }
        self.writing.push_back((number, entries.last().map(|last| (last.index, last.term))));
        Some(Persist { number, hard_state, entries: entries.iter().map(entry_to_log).collect() })
    }

    /// Confirms writes to the crate, and releases the messages that wait for no write any more.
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
