//! The marker file `rescan`, which keeps a restart from forgetting damage in a sealed segment.
//!
//! A read or a scrub that finds damage creates it. A start then ignores the checkpoint and all
//! index files, reads every record, and so refuses the directory. If the damaged segment was
//! compacted since, the start succeeds and deletes the marker.
//!
//! Pure except for disk access.

use std::path::{Path, PathBuf};

use super::disk::{Disk, OpenMode};

const FILE: &str = "rescan";

/// The path of the marker in `dir`.
pub(super) fn path(dir: &Path) -> PathBuf {
    dir.join(FILE)
}

/// Durably marks a directory that has a damaged segment. If that fails, the first scrub after a
/// restart finds the damage again.
pub(super) fn require(disk: &dyn Disk, dir: &Path) {
    let marked = disk.open(&path(dir), OpenMode::CreateEmpty).and_then(|_| disk.sync_dir(dir));
    if let Err(error) = marked {
        tracing::debug!(dir = %dir.display(), %error, "cannot record that a segment is damaged");
    }
}
