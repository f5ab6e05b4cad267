//! One log per directory: a lock on the file `lock`, and on the directory itself.
//!
//! The file shows that the directory is in use. Somebody may delete it, so the directory is locked as well.
//! The system releases both when the process dies, so a crash leaves no stale lock behind.

use std::path::Path;

use super::disk::{Disk, DiskLock};
use super::error::WalError;

/// The directory is ours while this lives.
#[derive(Debug)]
pub(super) struct DirectoryLock {
    _lock: Box<dyn DiskLock>,
}

impl DirectoryLock {
    /// Takes the lock, or fails at once if another process has it.
    pub(super) fn take(disk: &dyn Disk, dir: &Path) -> Result<Self, WalError> {
        let path = dir.join("lock");
        let lock = disk.try_lock(&path).map_err(WalError::io("lock", &path))?;
        let lock = lock.ok_or_else(|| WalError::Locked { dir: dir.to_path_buf() })?;
        Ok(Self { _lock: lock })
    }
}
