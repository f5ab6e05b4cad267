//! Read access to the applied commands still in the log, for state machines that refer to the log
//! instead of keeping copies.
//!
//! Pure except for the [`Log`], which may read from disk.

use std::cell::Cell;

use bytes::Bytes;

use crate::consensus::{Consensus, Log};
use crate::wal::EntryKind;

/// The applied commands that are still in the log.
///
/// A state machine wrapped in [`Sessions`](super::Sessions) sees its own commands without the
/// session envelopes. This includes commands that were rejected or deduplicated, which are reported
/// to [`StateMachine::skip`](super::StateMachine::skip).
pub trait AppliedLog {
    /// Returns commands in order, starting at index `from`, up to `bytes_max` bytes. At least one
    /// entry is read if any exists. Entries without a command for this state machine are omitted,
    /// so the result may be empty even though more follow: see [`AppliedCommands::next`].
    ///
    /// A command may be a slice of a larger block read from disk, and keeps that whole block in
    /// memory.
    ///
    /// # Errors
    ///
    /// [`AppliedLogError`]: the commands cannot be read on this replica.
    fn commands(&self, from: u64, bytes_max: u64) -> Result<AppliedCommands, AppliedLogError>;

    /// The current log time, if the log has a replicated clock. It is usually later than the stamp
    /// of the last applied command.
    fn now(&self) -> Option<u64> {
        None
    }

    /// Reports that a response depends on a timer that is due [now](Self::now), but not by the last
    /// stamp. A linearizable read is then repeated after a tick, so that no later leader with a
    /// slower clock can contradict it.
    fn depends_on_now(&self) {}
}

/// A range of the applied log.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct AppliedCommands {
    /// The commands, each with its log index.
    pub commands: Vec<(u64, Bytes)>,
    /// The index to continue from: one past the last entry read, whether or not it was included.
    /// Equals `from` if no entry at or after `from` has been applied.
    pub next: u64,
}

/// An empty applied log, for a state machine that stores its whole state or has not applied
/// anything.
#[derive(Clone, Copy, Debug, Default)]
pub struct NoAppliedLog;

impl AppliedLog for NoAppliedLog {
    fn commands(&self, from: u64, _bytes_max: u64) -> Result<AppliedCommands, AppliedLogError> {
        Ok(AppliedCommands { commands: Vec::new(), next: from })
    }
}

/// The reason the applied log could not be read.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
pub enum AppliedLogError {
    /// The entries were compacted: this replica started from a newer snapshot, or the state machine
    /// had released them.
    #[error("the log begins with entry {first}")]
    Forgotten {
        /// The first index in the log.
        first: u64,
    },
    /// The disk did not return what was written.
    #[error("cannot read the log: {reason}")]
    Unreadable {
        /// The underlying log error.
        reason: String,
    },
}

/// Maximum number of entries read per call. A byte limit is not enough, because the read blocks
/// other work and most entries may be omitted from the result.
const ENTRIES_MAX: u64 = 4_096;

/// A view of the Raft log up to the applied index.
pub struct LogReader<'a, L: Log> {
    pub(super) consensus: &'a Consensus<L>,
    /// The last readable index.
    pub(super) applied: u64,
    pub(super) now: Option<u64>,
    pub(super) depends_on_now: Cell<bool>,
    /// Whether a read through this view has failed.
    pub(super) has_failed: Cell<bool>,
    /// Receives each read that fails.
    pub(super) failed_read: &'a Cell<Option<FailedRead>>,
}

/// The arguments of a read of the log that has failed.
#[derive(Clone, Copy, Debug)]
pub(crate) struct FailedRead {
    pub(crate) from: u64,
    pub(crate) end: u64,
    pub(crate) bytes_max: u64,
}

impl<L: Log> AppliedLog for LogReader<'_, L> {
    fn now(&self) -> Option<u64> {
        self.now
    }

    fn depends_on_now(&self) {
        self.depends_on_now.set(true);
    }

    fn commands(&self, from: u64, bytes_max: u64) -> Result<AppliedCommands, AppliedLogError> {
        let first = self.consensus.first_index();
        if from < first {
            return Err(AppliedLogError::Forgotten { first });
        }
        let end = self.applied.saturating_add(1).min(from.saturating_add(ENTRIES_MAX));
        let mut past = AppliedCommands { commands: Vec::new(), next: from };
        if from >= end {
            return Ok(past);
        }
        let entries = self.consensus.entries(from, end, bytes_max).map_err(|error| {
            self.has_failed.set(true);
            self.failed_read.set(Some(FailedRead { from, end, bytes_max }));
            AppliedLogError::Unreadable { reason: error.reason }
        })?;
        for entry in entries {
            past.next = entry.index + 1;
            // A new leader's first entry has no command.
            if entry.kind == EntryKind::Normal && !entry.data.is_empty() {
                past.commands.push((entry.index, entry.data));
            }
        }
        Ok(past)
    }
}
