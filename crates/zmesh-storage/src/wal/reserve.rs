//! Shell: Keeps a node's reserve of disk space allocated, so that no other program can take it.
//!
//! The reserve is a file. To the replicas it is free space: a write that finds the disk full
//! shrinks the file and is repeated. The file grows back as soon as another is deleted, and whenever
//! the free space is measured. It has no content, so it is never synced, and it can be deleted at any time.
//!
//! For example, the file has 60 MiB when another program fills the disk. A write of 10 MiB for a
//! snapshot fails, shrinks the file to 50 MiB, and is repeated. Each further failure releases a
//! little more: 4 KiB, 8 KiB, and so on. Deleting the previous snapshot of 9 MiB grows the file to
//! about 59 MiB in the same call. The last MiB follows when the disk has free space again.
//!
//! ZFS does not preallocate, and zeros take no space where files are compressed. So only allocated
//! blocks count: the reserve is then filled with random bytes. It also holds what other files were
//! granted but have not written yet, and that part is subtracted from the free space.

use std::fmt;
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use parking_lot::Mutex;

use super::disk::{Disk, DiskFile, DiskLock, OpenMode};
use super::error::is_full;
use super::uptime::Uptime;

/// The name of the file in a WAL's directory.
pub(super) const FILE: &str = "reserve";
/// The unit in which writes take space from the reserve. Another program may get what they leave.
const BLOCK_BYTES: u64 = 4 << 10;
/// The free space that the file does not grow into, so that it does not take back what was released
/// before the write is repeated.
const SLACK_BYTES: u64 = 2 << 20;
/// The size of a write of random bytes.
const FILL_BYTES: usize = 64 << 10;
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
    /// Whether the file may have holes, because another process has left it.
    is_inherited: AtomicBool,
    /// The total size of the [`ReservingFile::unbacked`] ranges.
    unbacked_bytes: AtomicU64,
}

#[derive(Debug)]
struct ReservingFile {
    file: Box<dyn DiskFile>,
    reserve: Arc<ReserveFile>,
    /// The end of the file, as far as it was allocated without getting blocks, and is unwritten.
    unbacked: Mutex<Range<u64>>,
}

impl ReservingDisk {
    /// Keeps at least the `needed` bytes allocated in the directory of a WAL, once that exists.
    pub fn new(
        disk: Arc<dyn Disk>,
        dir: &Path,
        needed: impl Fn() -> u64 + Send + Sync + 'static,
    ) -> Self {
        let path = Mutex::new(dir.join(FILE));
        let needed = Box::new(needed);
        let is_inherited = AtomicBool::new(true);
        let unbacked_bytes = AtomicU64::new(0);
        Self(Arc::new(ReserveFile { disk, path, needed, is_inherited, unbacked_bytes }))
    }
}

impl ReserveFile {
    /// Runs an operation that needs up to `bytes` of space, taking that from the reserve if needed.
    fn spend<T>(&self, bytes: u64, operation: impl Fn() -> io::Result<T>) -> io::Result<T> {
        // The file system needs some space for itself, and another program may be faster.
        let mut released = bytes;
        let mut extra = BLOCK_BYTES;
        loop {
            match operation() {
                Err(error) if is_full(&error) && self.release(released).unwrap_or(false) => {
                    released = extra;
                    extra = extra.saturating_mul(2);
                }
                result => return result,
            }
        }
    }

    /// Returns whether there was anything to release.
    fn release(&self, bytes: u64) -> io::Result<bool> {
        let path = self.path.lock();
        let file = self.disk.open(&path, OpenMode::Existing)?;
        let length = file.len()?;
        let bytes = bytes.max(1).div_ceil(BLOCK_BYTES).saturating_mul(BLOCK_BYTES);
        file.set_len(length.saturating_sub(bytes))?;
        Ok(length > 0)
    }

    /// Deletes a file, and takes back all of its space. A new snapshot uses most of the reserve, and
    /// the old one must return it before another program fills the disk.
    fn remove(&self, removed: &Path) -> io::Result<()> {
        let path = self.path.lock().clone();
        let dir = path.parent().filter(|_| self.disk.open(&path, OpenMode::Existing).is_ok());
        let free_before = dir.and_then(|dir| self.disk.free_bytes(dir).ok().flatten());
        self.disk.remove(removed)?;
        if let Some(dir) = dir {
            // The next measurement reports a failure.
            drop(self.replenish(dir, free_before));
        }
        Ok(())
    }

    /// Resizes the file as far as the free space allows, or by what was freed since `free_before`.
    /// Returns the space that the replicas can use.
    fn replenish(&self, dir: &Path, free_before: Option<u64>) -> io::Result<Option<u64>> {
        let unbacked = self.unbacked_bytes.load(Ordering::Relaxed);
        let needed = (self.needed)().saturating_add(unbacked);
        let path = self.path.lock();
        let Some(free) = self.disk.free_bytes(dir)? else { return Ok(None) };
        let opened = self
            .disk
            .open(&path, OpenMode::Existing)
            .or_else(|_| self.disk.open(&path, OpenMode::CreateNew));
        let Ok(file) = opened else { return Ok(Some(free.saturating_sub(unbacked))) };
        let held = file.len()?.min(file.allocated_bytes()?);
        if self.is_inherited.swap(false, Ordering::Relaxed) && held < file.len()? {
            file.set_len(held)?;
        }
        let freed = free.saturating_sub(free_before.unwrap_or(free));
        // What a deletion has freed is taken back in full, regardless of the slack and the step.
        let growth = free.saturating_sub(SLACK_BYTES).min(GROWTH_BYTES_MAX).max(freed);
        let length = file.len()?;
        let wanted = needed.min(length + growth);
        // The file shrinks only from twice the need, so that it does not follow every fluctuation.
        let resized = if length / 2 > needed {
            file.set_len(needed)
        } else if length < wanted {
            occupy(&*file, length..wanted)
        } else {
            Ok(())
        };
        if let Err(error) = resized {
            tracing::debug!(file = %path.display(), %error, "cannot resize the reserve");
        }
        Ok(Some((free + held).saturating_sub(unbacked)))
    }
}

impl ReservingFile {
    fn change_unbacked(&self, change: impl FnOnce(Range<u64>) -> Range<u64>) {
        let size = |range: &Range<u64>| range.end.saturating_sub(range.start);
        let mut unbacked = self.unbacked.lock();
        let before = size(&unbacked);
        *unbacked = change(unbacked.clone());
        if size(&unbacked) != before {
            // Additions wrap around, so this can also subtract.
            let difference = size(&unbacked).wrapping_sub(before);
            let total = self.reserve.unbacked_bytes.fetch_add(difference, Ordering::Relaxed);
            debug_assert!(total >= before, "the total includes the range of every open file");
        }
    }
}

/// Extends a file by a range that takes space on any file system, or by as much of it as fits.
fn occupy(file: &dyn DiskFile, range: Range<u64>) -> io::Result<()> {
    let _ = file.allocate(range.end);
    let start = file.len()?.min(file.allocated_bytes()?).max(range.start);
    if start >= range.end {
        return Ok(());
    }
    file.set_len(start)?;
    let mut random = fastrand::Rng::with_seed(start);
    let mut chunk = vec![0; FILL_BYTES];
    for offset in (start..range.end).step_by(FILL_BYTES) {
        chunk.truncate(usize::try_from(range.end - offset).unwrap_or(usize::MAX));
        random.fill(&mut chunk);
        file.write_at(&chunk, offset)?;
    }
    Ok(())
}

impl Disk for ReservingDisk {
    fn create_dir(&self, dir: &Path) -> io::Result<()> {
        self.0.spend(0, || self.0.disk.create_dir(dir))
    }

    fn make_private(&self, dir: &Path) -> io::Result<()> {
        self.0.disk.make_private(dir)
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<PathBuf>> {
        self.0.disk.list(dir)
    }

    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Box<dyn DiskFile>> {
        let file = self.0.spend(0, || self.0.disk.open(path, mode))?;
        Ok(Box::new(ReservingFile {
            file,
            reserve: Arc::clone(&self.0),
            unbacked: Mutex::new(0..0),
        }))
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        self.0.remove(path)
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
        self.0.replenish(dir, None)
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
        self.reserve.spend(bytes.len() as u64, || self.file.write_at(bytes, offset))?;
        self.change_unbacked(|it| it.start.max(offset + bytes.len() as u64)..it.end);
        Ok(())
    }

    fn len(&self) -> io::Result<u64> {
        self.file.len()
    }

    fn set_len(&self, bytes: u64) -> io::Result<()> {
        self.file.set_len(bytes)?;
        self.change_unbacked(|it| it.start..it.end.min(bytes));
        Ok(())
    }

    fn allocate(&self, bytes: u64) -> io::Result<()> {
        self.reserve.spend(bytes, || self.file.allocate(bytes))?;
        let allocated = self.file.allocated_bytes()?;
        self.change_unbacked(|it| it.start.max(allocated)..it.end.max(bytes));
        Ok(())
    }

    fn allocated_bytes(&self) -> io::Result<u64> {
        self.file.allocated_bytes()
    }

    fn deallocate(&self, range: Range<u64>) {
        self.change_unbacked(|it| it.start..it.end.min(range.start));
        self.file.deallocate(range);
    }

    /// A failed sync is not repeated, because the bytes may have been discarded.
    fn sync_data(&self) -> io::Result<()> {
        self.file.sync_data()
    }
}

impl Drop for ReservingFile {
    fn drop(&mut self) {
        self.change_unbacked(|_| 0..0);
    }
}

impl fmt::Debug for ReserveFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ReserveFile").field("disk", &self.disk).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests;
