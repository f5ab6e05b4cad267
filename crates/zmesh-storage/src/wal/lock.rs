//! Ensures one WAL per directory by locking the file `lock` and the directory itself.
//!
//! The file shows that the directory is in use. It can be deleted, so the directory is locked as
//! well. The OS releases both when the process exits, so a crash leaves no stale lock.

use std::path::Path;

use super::disk::{Disk, DiskLock};
use super::error::WalError;

/// Holds the directory exclusively until dropped.
#[derive(Debug)]
pub(super) struct DirectoryLock {
    _lock: Box<dyn DiskLock>,
}

impl DirectoryLock {
    /// Acquires the lock, or fails immediately if another process holds it.
    pub(super) fn take(disk: &dyn Disk, dir: &Path) -> Result<Self, WalError> {
        let path = dir.join("lock");
        let lock = disk.try_lock(&path).map_err(WalError::io("lock", &path))?;
        let lock = lock.ok_or_else(|| WalError::Locked { dir: dir.to_path_buf() })?;
        Ok(Self { _lock: lock })
    }
}
