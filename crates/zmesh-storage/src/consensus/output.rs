//! What the consensus returns to its owner: writes, committed entries, confirmed reads, refusals.
//!
//! Pure.

use crate::wal;

/// A write: everything in it must be on disk before [`Consensus::persisted`](super::Consensus::persisted) is
/// called.
///
/// Order on disk: hard state first, then the entries, then one sync.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Persist {
    /// The number with which this write, and all before it, are confirmed.
    pub number: u64,
    /// The hard state, if it must be durable with this write.
    pub hard_state: Option<wal::HardState>,
    /// Entries. They replace those in the log from the first one's index on.
    pub entries: Vec<wal::Entry>,
}

impl Persist {
    /// Merges the next write into this one, because a slow disk delays them.
    #[doc(hidden)]
    pub fn absorb(&mut self, next: Self) {
        self.number = next.number;
        self.hard_state = next.hard_state.or(self.hard_state);
        if let Some(first) = next.entries.first() {
            self.entries.retain(|entry| entry.index < first.index);
            self.entries.extend(next.entries);
        }
    }

    /// Bytes of the commands in it.
    #[doc(hidden)]
    pub fn bytes(&self) -> usize {
        self.entries.iter().map(|entry| entry.data.len()).sum()
    }
}

/// The output of one step; handle it in the order of the fields.
#[derive(Debug, Default)]
pub struct Output {
    /// The write, if there is anything to write.
    pub persist: Option<Persist>,
    /// Committed entries, in order, each once. If the membership changes among them, they are durably
    /// committed only after the write above; see [`Self::apply_after_persist`].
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
    /// A change of the membership is in progress, or there is no joint membership to end.
    #[error("a change of the membership is under way")]
    ChangePending,
    /// Too many proposals wait for the quorum, or the leadership is being handed over.
    #[error("too many proposals wait for the quorum")]
    Full,
    /// This replica does not lead.
    #[error("not the leader")]
    NotLeader,
}
