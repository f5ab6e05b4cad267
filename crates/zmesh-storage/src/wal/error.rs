//! WAL errors, and the state that each leaves behind.
//!
//! Every corruption error names the file and the next step: the WAL never repairs data that may
//! have been acknowledged.

use std::io;
use std::path::{Path, PathBuf};

/// Operator advice for corruption that the WAL must not repair automatically. Restoring the file
/// from a copy is unsafe: the replica would vote without the entries it has acknowledged since.
const REMEDY: &str = "do not restore it from a copy; `zmesh repair` shows the recovery options";

/// Why a WAL operation failed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum WalError {
    /// The entries would replace committed ones. Nothing was written. The caller has a bug, or a
    /// leader violated the protocol.
    #[error("entry {index} would replace committed entries (committed up to {commit})")]
    BelowCommit {
        /// First index of the rejected batch.
        index: u64,
        /// The highest committed or compacted index.
        commit: u64,
    },
    /// The entry was compacted; its effect is in a snapshot.
    #[error("entry {index} was compacted; the first is {first}")]
    Compacted {
        /// The requested index.
        index: u64,
        /// The first index still in the WAL.
        first: u64,
    },
    /// The bytes on disk differ from what was synced. Nothing was changed on disk.
    #[error("{} is corrupt at byte {offset}: {reason}; {REMEDY}", file.display())]
    Corrupt {
        /// The damaged file.
        file: PathBuf,
        /// The byte offset at which the corruption starts.
        offset: u64,
        /// A description of the corruption.
        reason: String,
    },
    /// Two files claim to be the same segment. Nothing was changed on disk.
    #[error(
        "{} and {} are the same segment; {REMEDY}",
        file.display(), other.display()
    )]
    DuplicateSegment {
        /// One of the two files.
        file: PathBuf,
        /// The other file.
        other: PathBuf,
    },
    /// The file belongs to another cluster, node or data directory. Nothing was changed on disk.
    #[error("{} belongs to {found}, not to {expected}; {REMEDY}", file.display())]
    Foreign {
        /// The foreign file.
        file: PathBuf,
        /// The identity stored in the file.
        found: String,
        /// The identity that was given when the directory was opened.
        expected: String,
    },
    /// The entries of a batch are not contiguous with each other or with the log. Nothing was
    /// written.
    #[error("entry {index} of term {term} cannot follow entry {after} of term {after_term}")]
    Gap {
        /// Index of the offending entry.
        index: u64,
        /// Term of the offending entry.
        term: u64,
        /// Index of the preceding entry.
        after: u64,
        /// Term of the preceding entry.
        after_term: u64,
    },
    /// A system call failed without putting data at risk, such as a read or opening the directory.
    /// A failed write is [`WalError::Poisoned`].
    #[error("cannot {operation} {}: {source}", file.display())]
    Io {
        /// The operation that failed.
        operation: &'static str,
        /// The file it was applied to.
        file: PathBuf,
        /// The underlying I/O error.
        source: io::Error,
    },
    /// Another process, or another WAL in this process, has locked the directory.
    #[error("{} is in use by another process", dir.display())]
    Locked {
        /// The directory.
        dir: PathBuf,
    },
    /// A segment that was in use is missing. Nothing was changed on disk.
    #[error("{} is missing; {REMEDY}", file.display())]
    MissingSegment {
        /// The missing file; `*` stands for an unknown part of its name.
        file: PathBuf,
    },
    /// A segment's header does not match its file name. Nothing was changed on disk.
    #[error("{} was renamed: it is {found}; restore that name", file.display())]
    MisnamedSegment {
        /// The file.
        file: PathBuf,
        /// The original file name.
        found: String,
    },
    /// A newer zmesh wrote the file. Nothing was changed on disk.
    #[error(
        "{} has format version {found}, this zmesh reads up to {supported}; start a newer zmesh",
        file.display()
    )]
    NewerFormat {
        /// The file.
        file: PathBuf,
        /// The format version of the file.
        found: u32,
        /// The newest version that can be read.
        supported: u32,
    },
    /// The disk is full. The WAL is unchanged, and the call may be retried once space is available.
    #[error("no space for {bytes} more bytes of WAL; free some, or lower --segment-bytes")]
    NoSpace {
        /// The number of bytes requested.
        bytes: u64,
    },
    /// The range extends past the end of the log.
    #[error("requested entries up to {high}, but the last index is {last}")]
    OutOfRange {
        /// The highest requested index.
        high: u64,
        /// The last index in the log.
        last: u64,
    },
    /// A write or sync failed, in this call or an earlier one. The on-disk state of everything
    /// since the last successful sync is unknown, and nothing more is written. The process should
    /// stop acknowledging and exit; reopening the WAL recovers whatever survived.
    #[error("the WAL is closed after a failed write: {reason}")]
    Poisoned {
        /// The first failure.
        reason: String,
    },
    /// An entry, batch or blob is larger than the format can hold. Nothing was written.
    #[error("{bytes} bytes exceed the limit of {bytes_max}")]
    TooLarge {
        /// The actual size in bytes.
        bytes: u64,
        /// The limit.
        bytes_max: u64,
    },
}

/// Whether the disk is full or the quota is exceeded.
pub fn is_full(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

impl WalError {
    /// Adds the operation and the file to an I/O error.
    pub(super) fn io(operation: &'static str, file: &Path) -> impl Fn(io::Error) -> Self {
        move |source| Self::Io { operation, file: file.to_path_buf(), source }
    }

    /// Converts a write error. If the disk is full, the write may be retried; after any other
    /// failure the on-disk state is unknown.
    pub(super) fn write(file: &Path, bytes: usize) -> impl Fn(io::Error) -> Self {
        move |source| {
            if is_full(&source) {
                Self::NoSpace { bytes: bytes as u64 }
            } else {
                Self::io("write", file)(source)
            }
        }
    }

    /// Whether the files differ from what was synced. Nothing was changed on disk.
    pub const fn is_damage(&self) -> bool {
        matches!(
            self,
            Self::Corrupt { .. }
                | Self::DuplicateSegment { .. }
                | Self::MisnamedSegment { .. }
                | Self::MissingSegment { .. }
        )
    }

    /// Whether the directory belongs to another node, is locked by another process, or has a newer
    /// format.
    pub const fn is_of_others(&self) -> bool {
        matches!(self, Self::Foreign { .. } | Self::Locked { .. } | Self::NewerFormat { .. })
    }

    /// Whether the same call can succeed later without reopening the WAL.
    pub const fn is_retryable(&self) -> bool {
        matches!(self, Self::NoSpace { .. } | Self::Locked { .. })
    }
}
