//! Inspection of data directories.

use std::path::Path;

/// The total size in bytes of all files under `dir`.
pub fn bytes_of(dir: &Path) -> u64 {
    let entries = std::fs::read_dir(dir).unwrap().flatten();
    let sizes = entries.map(|entry| match entry.metadata() {
        Ok(found) if found.is_dir() => bytes_of(&entry.path()),
        Ok(found) => found.len(),
        // The file was removed concurrently.
        Err(_) => 0,
    });
    sizes.sum()
}
