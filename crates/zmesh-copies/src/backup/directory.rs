//! Shell: Keeps backups in a directory.
//!
//! A file is written as a draft, synced and renamed. Only the owner may read it, because a dump has
//! every secret that the store has. `object_store` is not used here: it hides its drafts from
//! listings, so those of a killed process could not be deleted.

use std::fs::{self, DirBuilder, File};
use std::io::{self, Write};
use std::ops::Range;
use std::os::unix::fs::{DirBuilderExt, FileExt, OpenOptionsExt};
use std::path::PathBuf;

use bytes::Bytes;

use super::name::{BackupFile, BackupName, PREFIX};
use super::storage::{DraftUpload, Storage, if_found};

/// A directory with backups.
pub(super) struct BackupDirectory(pub(super) PathBuf);

/// An open draft, and the file that it becomes when it is finished.
struct DraftFile<'a> {
    directory: &'a BackupDirectory,
    file: File,
    name: BackupName,
    kind: BackupFile,
}

impl BackupDirectory {
    fn path(&self, name: BackupName, kind: BackupFile) -> PathBuf {
        self.0.join(name.file(kind))
    }

    fn draft(&self, name: BackupName, kind: BackupFile) -> io::Result<Box<dyn DraftUpload + '_>> {
        let path = self.path(name, BackupFile::Draft);
        let file = File::options().write(true).create_new(true).mode(0o600).open(path)?;
        Ok(Box::new(DraftFile { directory: self, file, name, kind }))
    }
}

impl Storage for BackupDirectory {
    fn prepare(&self) -> io::Result<()> {
        match DirBuilder::new().recursive(true).mode(0o700).create(&self.0) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
                Err(io::ErrorKind::NotADirectory.into())
            }
            created => created,
        }
    }

    fn list(&self) -> io::Result<Vec<(String, u64)>> {
        let mut files = Vec::new();
        for entry in fs::read_dir(&self.0)? {
            let entry = entry?;
            let name = entry.file_name().into_string().ok().filter(|it| it.starts_with(PREFIX));
            let Some(name) = name else { continue };
            match fs::metadata(entry.path()) {
                Ok(found) => files.extend(found.is_file().then_some((name, found.len()))),
                // Another member has just deleted it.
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                // As an empty file, it makes only its own backup unreadable.
                Err(_) => files.push((name, 0)),
            }
        }
        Ok(files)
    }

    fn read(&self, name: BackupName, kind: BackupFile, range: Range<u64>) -> io::Result<Bytes> {
        let length = usize::try_from(range.end - range.start).map_err(io::Error::other)?;
        let mut bytes = vec![0; length];
        File::open(self.path(name, kind))?.read_exact_at(&mut bytes, range.start)?;
        Ok(bytes.into())
    }

    fn upload(&self, name: BackupName) -> io::Result<Box<dyn DraftUpload + '_>> {
        self.draft(name, BackupFile::Dump)
    }

    fn write_manifest(&self, name: BackupName, manifest: Bytes) -> io::Result<()> {
        let mut draft = self.draft(name, BackupFile::Manifest)?;
        draft.append(manifest)?;
        draft.finish()
    }

    fn delete(&self, name: BackupName, kind: BackupFile) -> io::Result<()> {
        if_found(fs::remove_file(self.path(name, kind))).map(drop)
    }
}

impl DraftUpload for DraftFile<'_> {
    /// Syncs each part, because one large sync at the end would stall a WAL on the same disk.
    fn append(&mut self, part: Bytes) -> io::Result<()> {
        self.file.write_all(&part)?;
        self.file.sync_data()
    }

    fn finish(self: Box<Self>) -> io::Result<()> {
        let Self { directory, name, kind, .. } = *self;
        fs::rename(directory.path(name, BackupFile::Draft), directory.path(name, kind))?;
        File::open(&directory.0)?.sync_all()
    }
}
