//! Shell: Lists and reads the backups in a target. Every method but [`BackupTarget::open`] blocks.

use std::fmt;
use std::io::{self, BufRead, Read};
use std::time::Duration;

use bytes::{Buf, Bytes};
use uuid::Uuid;

use super::choice::BackupListing;
use super::directory::BackupDirectory;
use super::location::Location;
use super::manifest::Backup;
use super::name::{self, BackupFile, BackupFiles, BackupName, Catalog};
use super::storage::{Storage, if_found};

/// How many bytes of a dump are read with one request.
const RANGE_BYTES: u64 = 4 << 20;
/// A larger file is no manifest.
const MANIFEST_BYTES_MAX: u64 = 64 << 10;

/// A directory, or a folder in S3, that holds backups.
pub struct BackupTarget {
    location: Location,
    pub(super) storage: Box<dyn Storage>,
}

impl BackupTarget {
    /// Prepares access to `location`, without contacting it. A request to S3 is repeated, and fails within `timeout`.
    ///
    /// # Errors
    ///
    /// The `AWS_*` variables provide no credentials or are invalid, or this build has no S3.
    #[cfg_attr(not(feature = "s3"), expect(unused_variables))]
    pub fn open(location: Location, timeout: Duration) -> io::Result<Self> {
        let storage: Box<dyn Storage> = match &location {
            Location::Directory(path) => Box::new(BackupDirectory(path.clone())),
            #[cfg(feature = "s3")]
            Location::S3 { bucket, prefix } => {
                Box::new(super::s3::S3::new(bucket, prefix, timeout)?)
            }
            #[cfg(not(feature = "s3"))]
            Location::S3 { .. } => {
                return Err(io::Error::other("this zmesh was built without the feature `s3`"));
            }
        };
        Ok(Self { location, storage })
    }

    /// Where the backups are.
    pub fn location(&self) -> &Location {
        &self.location
    }

    /// The verified backups of all clusters, or only the one with this `name`. Logs a warning for each
    /// whose manifest cannot be read.
    ///
    /// # Errors
    ///
    /// The target cannot be listed.
    pub fn backups(&self, name: Option<BackupName>) -> io::Result<BackupListing> {
        let mut listing = BackupListing::default();
        let catalog = self.catalog()?;
        for (name, files) in catalog.iter().filter(|(it, _)| name.is_none_or(|name| name == **it)) {
            match self.describe(*name, files) {
                Described::Absent => {}
                Described::Readable(backup) => listing.backups.push(backup),
                Described::Unreadable => listing.unreadable.push(*name),
            }
        }
        Ok(listing)
    }

    /// Streams the dump of a backup.
    pub fn read(&self, backup: &Backup) -> impl BufRead + use<'_> {
        self.read_dump(backup.name, backup.bytes)
    }

    pub(super) fn read_dump(&self, name: BackupName, bytes: u64) -> impl BufRead + use<'_> {
        Download { storage: &*self.storage, name, offset: 0, end: bytes, buffer: Bytes::new() }
    }

    pub(super) fn catalog(&self) -> io::Result<Catalog> {
        self.storage.list().map(name::catalog)
    }

    /// The start of the newest backup of `cluster` that is not later than `until_ms`.
    pub(super) fn newest_ms(&self, cluster: Uuid, until_ms: u64) -> io::Result<Option<u64>> {
        for (name, files) in self.catalog()?.into_iter().rev() {
            let is_candidate = name.cluster == cluster && name.started_ms <= until_ms;
            if is_candidate && matches!(self.describe(name, &files), Described::Readable(_)) {
                return Ok(Some(name.started_ms));
            }
        }
        Ok(None)
    }

    /// Reads a manifest. One that cannot be read is logged, and must not block the other backups.
    pub(super) fn describe(&self, name: BackupName, files: &BackupFiles) -> Described {
        // A manifest is written last and deleted first, so one without its dump marks a loss.
        let Some(&manifest) = files.get(&BackupFile::Manifest) else { return Described::Absent };
        let dump = files.get(&BackupFile::Dump).copied().unwrap_or(0);
        match if_found(self.read_manifest(name, manifest, dump)) {
            Ok(Some(backup)) => Described::Readable(backup),
            // Retention has deleted it since the listing.
            Ok(None) => Described::Absent,
            Err(error) => {
                let file = name.file(BackupFile::Manifest);
                tracing::warn!(file, %error, "a backup is unreadable or incomplete");
                Described::Unreadable
            }
        }
    }

    fn read_manifest(&self, name: BackupName, bytes: u64, dump_bytes: u64) -> io::Result<Backup> {
        if !(1..=MANIFEST_BYTES_MAX).contains(&bytes) {
            return Err(io::Error::other(format!("it has {bytes} bytes")));
        }
        let text = self.storage.read(name, BackupFile::Manifest, 0..bytes)?;
        let backup: Backup = serde_json::from_slice(&text)?;
        if backup.name != name || backup.bytes != dump_bytes {
            return Err(io::Error::other("its dump is missing, or does not match its manifest"));
        }
        Ok(backup)
    }
}

/// What the files of one name are.
pub(super) enum Described {
    /// They are no backup.
    Absent,
    Readable(Backup),
    Unreadable,
}

impl fmt::Debug for BackupTarget {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Target").field(&self.location).finish()
    }
}

/// A dump that is read one range at a time.
struct Download<'a> {
    storage: &'a dyn Storage,
    name: BackupName,
    /// The position after `buffer`.
    offset: u64,
    end: u64,
    buffer: Bytes,
}

impl BufRead for Download<'_> {
    fn fill_buf(&mut self) -> io::Result<&[u8]> {
        if self.buffer.is_empty() && self.offset < self.end {
            let end = self.end.min(self.offset + RANGE_BYTES);
            self.buffer = self.storage.read(self.name, BackupFile::Dump, self.offset..end)?;
            self.offset = end;
        }
        Ok(&self.buffer)
    }

    fn consume(&mut self, bytes: usize) {
        self.buffer.advance(bytes);
    }
}

impl Read for Download<'_> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        let count = self.fill_buf()?.read(into)?;
        self.consume(count);
        Ok(count)
    }
}
