//! Read access to the applied commands that the log still has, for machines that refer to the log instead of
//! keeping copies.
//!
//! Pure but for the [`Log`], which may read a disk.

use bytes::Bytes;

use crate::consensus::{Consensus, Log};
use crate::wal::EntryKind;

/// The applied commands that the log still has.
///
/// Through [`Sessions`](super::Sessions) a machine sees its own commands, without their envelopes. They
/// include commands that its session refused or had seen before, which
/// [`Machine::skip`](super::Machine::skip) reports.
pub trait AppliedLog {
    /// Commands from index `from` on, in order, as many as fit into `bytes_max`, but at least one entry if
    /// there is any. Entries without a command for this machine are left out, so the result may be empty
    /// although there are more: see [`AppliedCommands::next`].
    ///
    /// A command may be a slice of a larger block that was read from disk. The block stays in memory as long
    /// as one of its commands.
    ///
    /// # Errors
    ///
    /// [`AppliedLogError`]: the commands cannot be read here.
    fn commands(&self, from: u64, bytes_max: u64) -> Result<AppliedCommands, AppliedLogError>;
}

/// A part of the applied log.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct AppliedCommands {
    /// Each with its index.
    pub commands: Vec<(u64, Bytes)>,
    /// Where to continue: after the last entry that was read, whether it is included or not. It is `from` if
    /// nothing from there on has been applied.
    pub next: u64,
}

/// The applied log of a machine that keeps its whole state itself, or has not applied anything.
#[derive(Clone, Copy, Debug, Default)]
pub struct NoAppliedLog;

impl AppliedLog for NoAppliedLog {
    fn commands(&self, from: u64, _bytes_max: u64) -> Result<AppliedCommands, AppliedLogError> {
        Ok(AppliedCommands { commands: Vec::new(), next: from })
    }
}

/// Why nothing was read.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
pub enum AppliedLogError {
    /// The log does not reach back so far: this replica started from a newer snapshot, or the machine had
    /// released these entries.
    #[error("the log begins with entry {first}")]
    Forgotten {
        /// The first index that the log has.
        first: u64,
    },
    /// The disk does not return what was written.
    #[error("cannot read the log: {reason}")]
    Unreadable {
        /// The error of the log.
        reason: String,
    },
}

/// The most entries that one call reads. Most of them may be left out, and other work waits meanwhile.
const ENTRIES_MAX: u64 = 4_096;

/// The log of a consensus, up to what was applied.
pub(super) struct LogReader<'a, L: Log> {
    pub(super) consensus: &'a Consensus<L>,
    /// The last index.
    pub(super) applied: u64,
}

impl<L: Log> AppliedLog for LogReader<'_, L> {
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
        let entries = self.consensus.entries(from, end, bytes_max);
        let entries =
            entries.map_err(|error| AppliedLogError::Unreadable { reason: error.reason })?;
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
