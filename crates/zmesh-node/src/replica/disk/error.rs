//! Why a replica's directory cannot be used.

use std::io;
use std::path::PathBuf;

use super::snapshot::SnapshotError;
use crate::consensus::membership::InvalidBootstrap;
use crate::replica::machine::InvalidSnapshot;
use crate::wal::{Identity, WalError};

/// Why a store cannot be opened or written.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StoreError {
    /// The initial members in the directory are invalid; the directory is damaged.
    #[error("the stored members cannot be: {0}")]
    Bootstrap(#[from] InvalidBootstrap),
    /// The replica was found to be damaged, and has stopped for good.
    #[error(
        "{} is not to be used any more: {reason}; `zmesh repair` says how its member gets everything \
         from the others",
        dir.display()
    )]
    Condemned {
        /// The directory.
        dir: PathBuf,
        /// Why.
        reason: String,
    },
    /// The log of another directory, which was to be copied, cannot be read.
    #[error("cannot read the log: {reason}")]
    Copy {
        /// The error of that log.
        reason: String,
    },
    /// The directory was begun but has no members yet; [`Store::create`](super::store::Store::create) with
    /// the same raft id completes it.
    #[error("the directory was not completely created")]
    Incomplete {
        /// The identity in the directory.
        identity: Identity,
    },
    /// The mark of unsynced writes could not be read, written or removed.
    #[error("{}: {source}", file.display())]
    Mark {
        /// Its file.
        file: PathBuf,
        /// The error of the system.
        source: io::Error,
    },
    /// The machine cannot restore an intact snapshot.
    #[error("the snapshot cannot be restored: {0}")]
    Restore(#[from] InvalidSnapshot),
    /// There is no usable snapshot.
    #[error(transparent)]
    Snapshot(#[from] SnapshotError),
    /// An error of the log.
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
