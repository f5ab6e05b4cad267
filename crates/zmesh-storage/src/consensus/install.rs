//! Offers snapshots to followers, and accepts and installs them.
//!
//! Pure.

use raft::SnapshotStatus;
use raft::prelude::Message;

use super::{Consensus, Log, Offer, Snapshot, validate};
use crate::wal;

impl<L: Log> Consensus<L> {
    /// Sets the local snapshot that is offered to followers that lack compacted entries. The log
    /// must continue from it.
    pub fn set_snapshot(&mut self, snapshot: Option<Snapshot>) {
        self.node.mut_store().set_snapshot(snapshot);
    }

    /// Whether a follower needed a snapshot while none was set, since the last call.
    pub fn take_snapshot_wanted(&mut self) -> bool {
        self.node.store().take_snapshot_wanted()
    }

    /// Takes the followers that were offered a snapshot. The caller must report each outcome with
    /// [`Self::report_snapshot`]; until then, nothing more is sent to that follower.
    pub fn take_offered(&mut self) -> Vec<(u64, Snapshot)> {
        std::mem::take(&mut self.offered)
    }

    /// Reports whether a follower received the snapshot it was offered.
    pub fn report_snapshot(&mut self, raft_id: u64, arrived: bool) {
        let status = if arrived { SnapshotStatus::Finish } else { SnapshotStatus::Failure };
        self.node.report_snapshot(raft_id, status);
        self.after_call();
    }

    /// The latest snapshot that a leader offered to this replica. Its body must be on disk before
    /// it is [installed](Self::install).
    pub fn take_offer(&mut self) -> Option<Offer> {
        self.offer.take()
    }

    /// Whether [`Self::install`] may be called: every write is confirmed.
    pub fn is_settled(&self) -> bool {
        self.writing.is_empty()
    }

    /// Installs a snapshot whose body is on disk, if it is still needed. Returns whether it was
    /// installed.
    ///
    /// Accepting and applying the snapshot happen in a single call, because the `raft` crate must
    /// not be used in between: starting a campaign before the snapshot is applied would be fatal.
    /// `write` must durably reset the log to start after the snapshot, and store the hard state.
    ///
    /// # Errors
    ///
    /// The error returned by `write`. The replica must then stop.
    ///
    /// # Panics
    ///
    /// If a write is still unconfirmed: see [`Self::is_settled`].
    pub fn install<E>(
        &mut self,
        offer: Offer,
        write: impl FnOnce(wal::HardState) -> Result<(), E>,
    ) -> Result<bool, E> {
        assert!(self.is_settled(), "cannot install a snapshot while writes are in flight");
        let Offer { snapshot, message, .. } = offer;
        if validate::check(&self.node.raft, &message).is_err() {
            return Ok(false);
        }
        let _ = self.node.step(message);
        self.after_call();
        if self.node.snap().is_none() {
            return Ok(false);
        }
        let mut ready = self.node.ready();
        let number = ready.number();
        let now = ready.take_messages();
        let later = ready.take_persisted_messages();
        let term = self.node.raft.term;
        let vote = self.node.raft.vote;
        write(wal::HardState { term, vote, commit: snapshot.point.index })?;
        self.durable = (term, vote);
        self.node.mut_store().reset();
        self.room.dropped_bytes = 0;
        self.node.advance_append_async(ready);
        self.newest = number;
        self.membership = snapshot.membership.clone();
        self.membership_changes += 1;
        self.post(now);
        self.held.push_back((number, later));
        self.release();
        self.node.advance_apply_to(snapshot.point.index);
        self.set_snapshot(Some(snapshot));
        self.after_call();
        Ok(true)
    }

    /// Adds this replica to the snapshot's configuration as a learner, because the `raft` crate
    /// rejects a snapshot that omits the receiver. Raft ids are never reused, so a replica missing
    /// from the snapshot joined later. As a learner it affects no quorum, and it gets its real role
    /// when it applies the entry that added it.
    pub(super) fn add_self_as_learner(&self, message: &mut Message) {
        let Some(snapshot) = Snapshot::from_raft(message.get_snapshot()) else { return };
        if !snapshot.membership.contains(self.raft_id) {
            let metadata = message.mut_snapshot().mut_metadata();
            metadata.mut_conf_state().learners.push(self.raft_id);
        }
    }

    /// Holds a snapshot offer until its body arrives. Returns false, leaving the response to the
    /// `raft` crate, if the snapshot contains nothing new.
    pub(super) fn keep_offer(&mut self, message: &Message) -> bool {
        let Some(snapshot) = Snapshot::from_raft(message.get_snapshot()) else { return false };
        let wal::Point { index, term } = snapshot.point;
        let log = &self.node.raft.raft_log;
        if index <= log.committed || log.match_term(index, term) {
            return false;
        }
        self.offer = Some(Offer { from: message.from, snapshot, message: message.clone() });
        true
    }
}
