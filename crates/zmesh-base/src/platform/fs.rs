//! Shell: File system calls that the standard library lacks.
//!
//! Syncing needs no platform code: on macOS, `File::sync_data` and `File::sync_all` issue
//! `F_FULLFSYNC`, which also flushes the drive's cache.

use std::fs::File;
use std::io;
use std::path::Path;

use rustix::fs::FallocateFlags;
use rustix::io::{Errno, retry_on_intr};

#[cfg(target_os = "linux")]
mod linux;
#[cfg(not(target_os = "linux"))]
mod portable;

#[cfg(target_os = "linux")]
pub use linux::{boot_id, boot_time_micros, disable_copy_on_write, mount_id, sync_file_system};
#[cfg(not(target_os = "linux"))]
pub use portable::{boot_id, boot_time_micros, disable_copy_on_write, mount_id, sync_file_system};

/// The space available to unprivileged users on the file system of `dir`, in bytes.
///
/// # Errors
///
/// `dir` cannot be inspected.
pub fn free_bytes(dir: &Path) -> io::Result<u64> {
    let found = retry_on_intr(|| rustix::fs::statvfs(dir))?;
    Ok(found.f_bavail.saturating_mul(found.f_frsize))
}

/// Allocates the first `bytes` of a file and never shrinks it. Returns `false` if the file system
/// cannot preallocate.
///
/// # Errors
///
/// The disk is full or has failed.
pub fn allocate(file: &File, bytes: u64) -> io::Result<bool> {
    // On macOS `fallocate` is emulated and sets the file length, which could shrink the file.
    if bytes == 0 || cfg!(target_vendor = "apple") && file.metadata()?.len() >= bytes {
        return Ok(true);
    }
    match retry_on_intr(|| rustix::fs::fallocate(file, FallocateFlags::empty(), 0, bytes)) {
        Ok(()) => Ok(true),
        Err(error) if [Errno::NOSYS, Errno::NOTSUP, Errno::OPNOTSUPP].contains(&error) => Ok(false),
        Err(error) => Err(error.into()),
    }
}

/// Gives back the disk space of a range of a file, which then reads as zeros. Does nothing where
/// that is not possible.
pub fn punch_hole(file: &File, range: std::ops::Range<u64>) {
    #[cfg(target_os = "linux")]
    {
        let flags = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
        let bytes = range.end.saturating_sub(range.start);
        _ = retry_on_intr(|| rustix::fs::fallocate(file, flags, range.start, bytes));
    }
    #[cfg(not(target_os = "linux"))]
    let _ = (file, range);
}
