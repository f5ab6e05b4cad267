//! Errors from opening or writing a replica's data directory.

use std::io;
use std::path::PathBuf;

use super::snapshot::SnapshotError;
use crate::consensus::membership::InvalidBootstrap;
use crate::error::StopCause;
use crate::machine::InvalidSnapshot;
use crate::wal::{Identity, WalError};

/// The reason a store cannot be opened or written.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StoreError {
    /// The initial members in the directory are invalid; the directory is damaged.
    #[error("invalid stored members: {0}")]
    Bootstrap(#[from] InvalidBootstrap),
    /// The replica was found to be corrupt, and has stopped permanently.
    #[error(
        "{} must no longer be used: {reason}; `zmesh repair` explains how to rebuild its member \
         from the others",
        dir.display()
    )]
    Condemned {
        /// The directory.
        dir: PathBuf,
        /// The reason recorded in the directory.
        reason: String,
    },
    /// The log of the directory being copied cannot be read.
    #[error("cannot read the log: {reason}")]
    Copy {
        /// The underlying log error.
        reason: String,
    },
    /// The directory was partially created and has no members yet.
    /// [`Store::create`](super::store::Store::create) with the same Raft id completes it.
    #[error("the directory was not completely created")]
    Incomplete {
        /// The identity in the directory.
        identity: Identity,
    },
    /// The unsynced-writes marker could not be read, written or removed.
    #[error("{}: {source}", file.display())]
    Mark {
        /// The marker file.
        file: PathBuf,
        /// The underlying I/O error.
        source: io::Error,
    },
    /// The machine cannot restore an intact snapshot.
    #[error("the snapshot cannot be restored: {0}")]
    Restore(#[from] InvalidSnapshot),
    /// There is no usable snapshot.
    #[error(transparent)]
    Snapshot(#[from] SnapshotError),
    /// A WAL error.
    #[error(transparent)]
    Wal(#[from] WalError),
}

impl StoreError {
    /// Whether the same call can succeed later: the disk was full and nothing was written.
    pub const fn is_retryable(&self) -> bool {
        match self {
            Self::Bootstrap(_)
            | Self::Condemned { .. }
            | Self::Copy { .. }
            | Self::Incomplete { .. }
            | Self::Mark { .. }
            | Self::Restore(_)
            | Self::Snapshot(_) => false,
            Self::Wal(error) => error.is_retryable(),
        }
    }
}

/// Why a replica stops whose store fails like this. An I/O error does not imply corruption.
pub fn stop_cause(error: &StoreError) -> StopCause {
    match error {
        StoreError::Bootstrap(_)
        | StoreError::Condemned { .. }
        | StoreError::Copy { .. }
        | StoreError::Restore(_) => StopCause::Corrupt,
        StoreError::Snapshot(error) if error.is_damage() => StopCause::Corrupt,
        StoreError::Wal(error) if error.is_damage() => StopCause::Corrupt,
        StoreError::Incomplete { .. }
        | StoreError::Snapshot(SnapshotError::Foreign { .. } | SnapshotError::NewerFormat { .. }) => {
            StopCause::Configuration
        }
        StoreError::Wal(error) if error.is_of_others() => StopCause::Configuration,
        StoreError::Mark { .. } | StoreError::Snapshot(_) | StoreError::Wal(_) => StopCause::Failed,
    }
}
