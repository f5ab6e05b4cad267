//! Marks a directory as unusable because its replica was found to be corrupt.
//!
//! A restart would not help: the same files would produce the same state. The file `condemned`
//! holds the reason, and `zmesh repair` quarantines the directory.
//!
//! Pure except for disk access.

use std::io;
use std::path::Path;

use crate::wal::{Disk, OpenMode};

/// The name of the marker file.
pub(crate) const FILE: &str = "condemned";
/// Maximum size of the stored reason, in bytes.
const REASON_BYTES_MAX: usize = 4_096;

/// Marks a directory as unusable, durably.
///
/// # Errors
///
/// Any disk error; the directory may or may not be marked.
pub(crate) fn write(disk: &dyn Disk, dir: &Path, reason: &str) -> io::Result<()> {
    let file = disk.open(&dir.join(FILE), OpenMode::CreateEmpty)?;
    let end = reason.len().min(REASON_BYTES_MAX);
    file.write_at(&reason.as_bytes()[..end], 0)?;
    file.sync_data()?;
    disk.sync_dir(dir)
}

/// Returns the reason a directory is unusable, or `None` if it is not marked. An empty file counts
/// as a marker, since the host may have crashed while writing it.
///
/// # Errors
///
/// Any disk error.
pub(crate) fn read(disk: &dyn Disk, dir: &Path) -> io::Result<Option<String>> {
    let file = match disk.open(&dir.join(FILE), OpenMode::Reading) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        opened => opened?,
    };
    let bytes = usize::try_from(file.len()?).unwrap_or(usize::MAX).min(REASON_BYTES_MAX);
    let mut reason = vec![0; bytes];
    file.read_at(&mut reason, 0)?;
    if reason.is_empty() {
        Ok(Some("it was found to be damaged".to_owned()))
    } else {
        Ok(Some(String::from_utf8_lossy(&reason).into_owned()))
    }
}
