//! Shell: Keeps a node's reserve of disk space allocated, so that no other program can take it.
//!
//! The reserve is a file. To the replicas it is free space: a write that finds the disk full
//! shrinks the file and is repeated. The file grows back as soon as another is deleted, and whenever
//! the free space is measured. It has no content, so it is never synced, and it can be deleted at any time.

use std::fmt;
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;

use super::disk::{Disk, DiskFile, DiskLock, OpenMode};
use super::error::is_full;
use super::uptime::Uptime;

/// The name of the file in a WAL's directory.
pub(super) const FILE: &str = "reserve";
/// The least that a write takes from the reserve. Twice as much is left free when the file grows, so
/// that it does not take that space back before the write is repeated.
const RELEASE_BYTES: u64 = 1 << 20;
/// The most that the file grows by in one step, because some file systems write the zeros.
const GROWTH_BYTES_MAX: u64 = 64 << 20;

/// A disk whose reserve is allocated.
#[derive(Debug)]
pub struct ReservingDisk(Arc<ReserveFile>);

struct ReserveFile {
    disk: Arc<dyn Disk>,
    /// Locked while the file is resized.
    path: Mutex<PathBuf>,
    needed: Box<dyn Fn() -> u64 + Send + Sync>,
}

#[derive(Debug)]
struct ReservingFile {
    file: Box<dyn DiskFile>,
    reserve: Arc<ReserveFile>,
}

impl ReservingDisk {
    /// Keeps at least the `needed` bytes allocated in the directory of a WAL, once that exists.
    pub fn new(
        disk: Arc<dyn Disk>,
        dir: &Path,
        needed: impl Fn() -> u64 + Send + Sync + 'static,
    ) -> Self {
        let (path, needed) = (Mutex::new(dir.join(FILE)), Box::new(needed));
        Self(Arc::new(ReserveFile { disk, path, needed }))
    }
}

impl ReserveFile {
    /// Runs an operation that needs up to `bytes` of space, taking that from the reserve if needed.
    fn spend<T>(&self, bytes: u64, operation: impl Fn() -> io::Result<T>) -> io::Result<T> {
        loop {
            match operation() {
                Err(error) if is_full(&error) && self.release(bytes).unwrap_or(false) => {}
                result => return result,
            }
        }
    }

    /// Returns whether there was anything to release.
    fn release(&self, bytes: u64) -> io::Result<bool> {
        let path = self.path.lock();
        let file = self.disk.open(&path, OpenMode::Existing)?;
        let held = file.len()?;
        file.set_len(held.saturating_sub(bytes.saturating_add(RELEASE_BYTES)))?;
        Ok(held > 0)
    }

    /// Takes back the space of a deleted file. A new snapshot uses most of the reserve, and the old one
    /// must return it before another program fills the disk.
    fn reclaim(&self) {
        let path = self.path.lock().clone();
        if let Some(dir) =
            path.parent().filter(|_| self.disk.open(&path, OpenMode::Existing).is_ok())
        {
            // The next measurement reports a failure.
            drop(self.replenish(dir));
        }
    }

    /// Resizes the file as far as the free space allows. Returns the sum of both.
    fn replenish(&self, dir: &Path) -> io::Result<Option<u64>> {
        let (needed, path) = ((self.needed)(), self.path.lock());
        let Some(free) = self.disk.free_bytes(dir)? else { return Ok(None) };
        let opened = self
            .disk
            .open(&path, OpenMode::Existing)
            .or_else(|_| self.disk.open(&path, OpenMode::CreateNew));
        let Ok(file) = opened else { return Ok(Some(free)) };
        let held = file.len()?;
        let available = held + free.saturating_sub(2 * RELEASE_BYTES).min(GROWTH_BYTES_MAX);
        let resized = if held / 2 > needed {
            file.set_len(needed)
        } else if held < needed.min(available) {
            file.allocate(needed.min(available))
        } else {
            Ok(())
        };
        if let Err(error) = resized {
            tracing::debug!(file = %path.display(), %error, "cannot resize the reserve");
        }
        Ok(Some(free + held))
    }
}

impl Disk for ReservingDisk {
    fn create_dir(&self, dir: &Path) -> io::Result<()> {
        self.0.spend(0, || self.0.disk.create_dir(dir))
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<PathBuf>> {
        self.0.disk.list(dir)
    }

    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Box<dyn DiskFile>> {
        let file = self.0.spend(0, || self.0.disk.open(path, mode))?;
        Ok(Box::new(ReservingFile { file, reserve: Arc::clone(&self.0) }))
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        self.0.disk.remove(path).inspect(|()| self.0.reclaim())
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.0.spend(0, || self.0.disk.rename(from, to))
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        self.0.disk.sync_dir(dir)
    }

    fn try_lock(&self, path: &Path) -> io::Result<Option<Box<dyn DiskLock>>> {
        self.0.disk.try_lock(path)
    }

    fn boot(&self) -> Option<String> {
        self.0.disk.boot()
    }

    fn uptime(&self, dir: &Path) -> Uptime {
        self.0.disk.uptime(dir)
    }

    fn free_bytes(&self, dir: &Path) -> io::Result<Option<u64>> {
        self.0.replenish(dir)
    }

    fn blocks(&self) -> bool {
        self.0.disk.blocks()
    }

    fn try_lock_shared(&self, path: &Path) -> io::Result<Option<Box<dyn DiskLock>>> {
        self.0.disk.try_lock_shared(path)
    }
}

impl DiskFile for ReservingFile {
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        self.file.read_at(buffer, offset)
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.reserve.spend(bytes.len() as u64, || self.file.write_at(bytes, offset))
    }

    fn len(&self) -> io::Result<u64> {
        self.file.len()
    }

    fn set_len(&self, bytes: u64) -> io::Result<()> {
        self.file.set_len(bytes)
    }

    fn allocate(&self, bytes: u64) -> io::Result<()> {
        self.reserve.spend(bytes, || self.file.allocate(bytes))
    }

    fn deallocate(&self, range: Range<u64>) {
        self.file.deallocate(range);
    }

    /// A failed sync is not repeated, because the bytes may have been discarded.
    fn sync_data(&self) -> io::Result<()> {
        self.file.sync_data()
    }
}

impl fmt::Debug for ReserveFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ReserveFile").field("disk", &self.disk).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wal::MemoryDisk;

    const MIB: u64 = 1 << 20;

    #[test]
    fn reserve_is_withheld_from_other_programs_until_it_is_needed_and_then_grows_back() {
        let (plain, dir) = (MemoryDisk::new(), Path::new("/wal"));
        plain.set_capacity(Some(20 * MIB));
        plain.create_dir(dir).unwrap();
        let disk = ReservingDisk::new(Arc::new(plain.clone()), dir, || 8 * MIB);
        let allocate = |disk: &dyn Disk, name, bytes| {
            disk.open(&dir.join(name), OpenMode::CreateEmpty)?.allocate(bytes)
        };
        assert_eq!(disk.free_bytes(dir).unwrap(), Some(20 * MIB));
        allocate(&plain, "other", 12 * MIB).unwrap();
        assert!(is_full(&allocate(&plain, "more", 1).unwrap_err()));
        assert_eq!(disk.free_bytes(dir).unwrap(), Some(8 * MIB));

        allocate(&disk, "segment", 8 * MIB).unwrap();
        assert!(is_full(&allocate(&disk, "more", 1).unwrap_err()));
        disk.remove(&dir.join("segment")).unwrap();
        assert_eq!(plain.free_bytes(dir).unwrap(), Some(2 * RELEASE_BYTES));
        assert_eq!(disk.free_bytes(dir).unwrap(), Some(8 * MIB));
    }
}
