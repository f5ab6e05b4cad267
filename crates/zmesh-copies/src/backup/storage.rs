//! The operations that backups need from a directory or from S3. All of them block.
//!
//! Pure.

use std::io;
use std::ops::Range;

use bytes::Bytes;

use super::name::{BackupFile, BackupName};

/// A flat folder of files, each of which appears completely or not at all.
pub(super) trait Storage: Send + Sync {
    /// Creates the folder if it has to exist.
    fn prepare(&self) -> io::Result<()>;

    /// The names and sizes of the files, which may include foreign ones.
    fn list(&self) -> io::Result<Vec<(String, u64)>>;

    /// Reads a range of a file, which must have all of it.
    fn read(&self, name: BackupName, kind: BackupFile, range: Range<u64>) -> io::Result<Bytes>;

    /// Starts a draft of the dump.
    fn upload(&self, name: BackupName) -> io::Result<Box<dyn DraftUpload + '_>>;

    /// Durably writes the manifest.
    fn write_manifest(&self, name: BackupName, manifest: Bytes) -> io::Result<()>;

    /// Deletes a file, if it exists. Deleting a draft frees all that was uploaded for it.
    fn delete(&self, name: BackupName, kind: BackupFile) -> io::Result<()>;
}

/// A draft that is being written. Dropping it leaves the draft behind.
pub(super) trait DraftUpload {
    /// Appends a part. Each but the last must have at least 5 MiB.
    fn append(&mut self, part: Bytes) -> io::Result<()>;

    /// Durably turns the draft into the dump.
    fn finish(self: Box<Self>) -> io::Result<()>;
}

/// Treats a missing file as no error.
pub(super) fn if_found<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}
