//! Outputs of the Raft layer: writes, committed entries, confirmed reads and proposal errors.
//!
//! Pure.

use crate::wal;

/// A pending disk write. All of it must be on disk before
/// [`Consensus::persisted`](super::Consensus::persisted) is called.
///
/// Order on disk: hard state first, then the entries, then one sync.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Persist {
    /// The write number. Confirming it confirms all earlier writes too.
    pub number: u64,
    /// The hard state, if it must be durable with this write.
    pub hard_state: Option<wal::HardState>,
    /// Entries to append. They replace existing entries from the first one's index onwards.
    pub entries: Vec<wal::Entry>,
}

impl Persist {
    /// Merges the next write into this one, for writes queued behind a slow disk.
    pub fn absorb(&mut self, next: Self) {
        self.number = next.number;
        self.hard_state = next.hard_state.or(self.hard_state);
        if let Some(first) = next.entries.first() {
            self.entries.retain(|entry| entry.index < first.index);
            self.entries.extend(next.entries);
        }
    }

    /// Total size of the commands in this write.
    pub fn bytes(&self) -> usize {
        self.entries.iter().map(|entry| entry.data.len()).sum()
    }

    /// An upper bound on the space that this write takes in the WAL.
    pub fn stored_bytes(&self) -> u64 {
        (self.bytes() + self.entries.len() * super::report::ENTRY_BYTES) as u64
    }
}

/// The output of one step; handle it in the order of the fields.
#[derive(Debug, Default)]
pub struct Output {
    /// The write, if there is anything to write.
    pub persist: Option<Persist>,
    /// Committed entries, in order, each returned once. If they include a membership change, they
    /// are durably committed only after `persist` completes; see [`Self::apply_after_persist`].
    pub committed: Vec<wal::Entry>,
    /// Whether the committed entries may be applied only after the write.
    pub apply_after_persist: bool,
    /// Read rounds that a quorum confirmed, with the index that must be applied first.
    pub reads: Vec<(u64, u64)>,
}

/// Why entries were not proposed. The call had no effect.
#[derive(Clone, Copy, Debug, Eq, PartialEq, thiserror::Error)]
#[non_exhaustive]
pub enum ProposeError {
    /// A membership change is in progress, or there is no joint consensus to leave.
    #[error("a membership change is in progress")]
    ChangePending,
    /// Too many proposals are uncommitted, or a leadership transfer is in progress.
    #[error("too many proposals are waiting for a quorum")]
    Full,
    /// This replica is not the leader.
    #[error("not the leader")]
    NotLeader,
}
