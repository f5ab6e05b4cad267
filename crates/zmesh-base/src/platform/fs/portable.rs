//! Shell: File system calls on other Unix systems.
//!
//! Boots and mounts cannot be identified here, so after a crash a replica assumes that its
//! unsynced writes are lost.

use std::io;
use std::path::Path;

/// Unknown.
pub fn boot_id() -> Option<String> {
    None
}

/// Unknown.
pub fn boot_time_micros() -> Option<i64> {
    None
}

/// Unknown.
pub fn mount_id(_dir: &Path) -> Option<(String, u64)> {
    None
}

/// Not available.
///
/// # Errors
///
/// Always.
pub fn disable_copy_on_write(_dir: &Path) -> io::Result<()> {
    Err(io::ErrorKind::Unsupported.into())
}

/// Flushes all file systems.
pub fn sync_file_system(_dir: &Path) {
    rustix::fs::sync();
}
