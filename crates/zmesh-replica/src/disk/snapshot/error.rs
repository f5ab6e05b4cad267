//! Errors from reading and writing snapshot files.

use std::io;
use std::path::{Path, PathBuf};

use crate::wal;

/// The reason a snapshot cannot be written or used.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum SnapshotError {
    /// The file is corrupt. Nothing was changed on disk.
    #[error(
        "{} is corrupt at byte {offset}: {reason}; do not restore it from a copy; `zmesh \
         repair` shows the recovery options",
        file.display()
    )]
    Corrupt {
        /// The damaged file.
        file: PathBuf,
        /// The offset at which the corruption starts.
        offset: u64,
        /// A description of the corruption.
        reason: String,
    },
    /// The file belongs to another cluster. Nothing was changed on disk.
    #[error("{} belongs to another cluster", file.display())]
    Foreign {
        /// The file.
        file: PathBuf,
    },
    /// A file operation failed.
    #[error("cannot {operation} {}: {source}", file.display())]
    Io {
        /// The operation.
        operation: &'static str,
        /// The file.
        file: PathBuf,
        /// The underlying I/O error.
        source: io::Error,
    },
    /// The log is compacted, and no snapshot covers the dropped entries. Nothing was changed on
    /// disk.
    #[error(
        "{} has no snapshot, and the log begins after entry {compaction}; do not restore it from \
         a copy; `zmesh repair` shows the recovery options",
        dir.display()
    )]
    Missing {
        /// The directory.
        dir: PathBuf,
        /// The last compacted index.
        compaction: u64,
    },
    /// A newer zmesh wrote the file. Nothing was changed on disk.
    #[error("{} has format version {found}; start a newer zmesh", file.display())]
    NewerFormat {
        /// The file.
        file: PathBuf,
        /// The file's format version.
        found: u16,
    },
}

impl SnapshotError {
    /// Adds the operation and the file to an I/O error.
    pub(crate) fn io(operation: &'static str, file: &Path) -> impl Fn(io::Error) -> Self {
        move |source| Self::Io { operation, file: file.to_path_buf(), source }
    }

    /// The error for a failed read; a file that ends too early is damaged.
    pub(crate) fn read(file: &Path, offset: u64) -> impl Fn(io::Error) -> Self {
        move |source| {
            if source.kind() == io::ErrorKind::UnexpectedEof {
                Self::corrupt(file, offset, "it is truncated")
            } else {
                Self::io("read", file)(source)
            }
        }
    }

    pub(crate) fn corrupt(file: &Path, offset: u64, reason: impl Into<String>) -> Self {
        Self::Corrupt { file: file.to_path_buf(), offset, reason: reason.into() }
    }

    /// Whether the error is permanent: the file is damaged, is missing, belongs to another cluster
    /// or has a newer format.
    pub(crate) fn is_lasting(&self) -> bool {
        match self {
            Self::Io { source, .. } => source.kind() == io::ErrorKind::NotFound,
            Self::Corrupt { .. }
            | Self::Foreign { .. }
            | Self::Missing { .. }
            | Self::NewerFormat { .. } => true,
        }
    }

    /// Whether the error was caused by a full disk.
    pub(crate) fn is_full(&self) -> bool {
        matches!(self, Self::Io { source, .. } if wal::is_full(source))
    }

    /// Whether the file is damaged.
    pub const fn is_damage(&self) -> bool {
        matches!(self, Self::Corrupt { .. } | Self::Missing { .. })
    }
}
