//! Shell: File permission checks.

use std::fs::Metadata;

/// The permission bits of a file if users other than its owner have any access.
#[cfg(unix)]
pub fn open_to_others(file: &Metadata) -> Option<u32> {
    let mode = std::os::unix::fs::MetadataExt::mode(file) & 0o777;
    (mode & 0o077 != 0).then_some(mode)
}

/// Always `None`: access control lists are not inspected.
#[cfg(not(unix))]
pub fn open_to_others(_file: &Metadata) -> Option<u32> {
    None
}
