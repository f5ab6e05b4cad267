//! A read-only wrapper around a disk.
//!
//! It guarantees that verifying a directory does not modify it.
//!
//! Pure: it forwards reads to another disk.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::disk::{Disk, DiskFile, DiskLock, OpenMode};
use super::uptime::Uptime;

/// A disk that rejects every modification.
#[derive(Clone, Debug)]
pub struct ReadOnlyDisk(pub Arc<dyn Disk>);

/// The error for every attempt to write.
fn read_only() -> io::Error {
    io::Error::new(io::ErrorKind::ReadOnlyFilesystem, "opened for reading only")
}

impl Disk for ReadOnlyDisk {
    fn create_dir(&self, _dir: &Path) -> io::Result<()> {
        Err(read_only())
    }

    fn uptime(&self, dir: &Path) -> Uptime {
        self.0.uptime(dir)
    }

    fn boot(&self) -> Option<String> {
        self.0.boot()
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<PathBuf>> {
        self.0.list(dir)
    }

    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Box<dyn DiskFile>> {
        match mode {
            OpenMode::Existing | OpenMode::Reading => {
                Ok(Box::new(ReadOnlyFile(self.0.open(path, OpenMode::Reading)?)))
            }
            OpenMode::CreateEmpty | OpenMode::CreateNew => Err(read_only()),
        }
    }

    fn remove(&self, _path: &Path) -> io::Result<()> {
        Err(read_only())
    }

    fn rename(&self, _from: &Path, _to: &Path) -> io::Result<()> {
        Err(read_only())
    }

    fn sync_dir(&self, _dir: &Path) -> io::Result<()> {
        Err(read_only())
    }

    /// Takes a shared lock instead of an exclusive one, so that several readers can run
    /// concurrently.
    fn try_lock(&self, path: &Path) -> io::Result<Option<Box<dyn DiskLock>>> {
        self.0.try_lock_shared(path)
    }
}

#[derive(Debug)]
struct ReadOnlyFile(Box<dyn DiskFile>);

impl DiskFile for ReadOnlyFile {
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        self.0.read_at(buffer, offset)
    }

    fn write_at(&self, _bytes: &[u8], _offset: u64) -> io::Result<()> {
        Err(read_only())
    }

    fn len(&self) -> io::Result<u64> {
        self.0.len()
    }

    fn set_len(&self, _bytes: u64) -> io::Result<()> {
        Err(read_only())
    }

    fn allocate(&self, _bytes: u64) -> io::Result<()> {
        Err(read_only())
    }

    fn sync_data(&self) -> io::Result<()> {
        Err(read_only())
    }
}
