//! Shell: File system calls on other Unix systems.
//!
//! Boots and mounts cannot be identified here, so after a crash a replica assumes that its
//! unsynced writes are lost.

use std::io;
use std::path::Path;

/// Always `None`: the boot id is not available on this platform.
pub fn boot_id() -> Option<String> {
    None
}

/// Always `None`: the boot time is not available on this platform.
pub fn boot_time_micros() -> Option<i64> {
    None
}

/// Always `None`: mount ids are not available on this platform.
pub fn mount_id(_dir: &Path) -> Option<(String, u64)> {
    None
}

/// Fails: copy-on-write cannot be disabled on this platform.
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
