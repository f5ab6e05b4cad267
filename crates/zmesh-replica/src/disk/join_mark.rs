//! Marks an empty directory that replaces a quarantined one whose identity could not be taken over.
//!
//! A replica that is its own only initial member would form a new, empty cluster in such a
//! directory, and serve it in place of the real one. While the file `must-join` exists, a replica
//! starts there only in join mode.
//!
//! Pure except for disk access.

use std::io;
use std::path::Path;

use super::unsynced_mark;
use crate::wal::Disk;

/// The name of the marker file.
pub const JOIN_MARK: &str = "must-join";

/// Creates `dir` so that a replica started on it can join a cluster, but never form one.
///
/// # Errors
///
/// Any disk error. The call is safe to retry.
pub fn require_join(disk: &dyn Disk, dir: &Path) -> io::Result<()> {
    disk.create_dir(dir)?;
    unsynced_mark::replace(disk, dir, JOIN_MARK, b"This replica must join an existing cluster.\n")
}

/// Whether the directory is marked.
///
/// # Errors
///
/// Any disk error.
pub fn must_join(disk: &dyn Disk, dir: &Path) -> io::Result<bool> {
    Ok(unsynced_mark::read(disk, dir, JOIN_MARK)?.is_some())
}
