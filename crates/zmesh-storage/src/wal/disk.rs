//! Shell: The disk operations that the WAL needs, and their implementation on a real disk.
//!
//! The WAL uses only [`Disk`], never `std::fs`. A simulation can therefore crash, tear and fill a
//! [`MemoryDisk`](super::MemoryDisk) while running the production code.
//!
//! Shell: [`RealDisk`] is the only part of `wal` that makes system calls. Both implementations pass
//! one conformance suite (`tests/api/storage/conformance.rs`).

use std::fs::{self, File, TryLockError};
use std::io::{self, ErrorKind};
use std::ops::Range;
use std::path::{Path, PathBuf};

use zmesh_base::platform::{self, permissions};

use super::uptime::Uptime;

/// How a file is opened.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum OpenMode {
    /// The file must exist.
    Existing,
    /// The file is created, or emptied when it exists.
    CreateEmpty,
    /// The file must not exist.
    CreateNew,
    /// The file must exist and is opened read-only, so no write permission is needed.
    Reading,
}

/// A file system.
///
/// It guarantees only this: written bytes survive a crash once [`DiskFile::sync_data`] has
/// returned, and a created, removed or renamed directory entry survives once [`Disk::sync_dir`] has
/// returned for its directory. Until then each may survive entirely, partly or not at all.
pub trait Disk: Send + Sync + std::fmt::Debug {
    /// Durably creates a directory and its parents. Succeeds if the directory already exists.
    ///
    /// # Errors
    ///
    /// Any I/O error.
    fn create_dir(&self, dir: &Path) -> io::Result<()>;

    /// Withdraws the access of other users to a directory that this disk may not have created.
    ///
    /// # Errors
    ///
    /// Any I/O error.
    fn make_private(&self, _dir: &Path) -> io::Result<()> {
        Ok(())
    }

    /// Paths of the files in `dir`, sorted; directories are left out.
    ///
    /// # Errors
    ///
    /// Any I/O error; `NotFound` when there is no such directory.
    fn list(&self, dir: &Path) -> io::Result<Vec<PathBuf>>;

    /// Opens a file for reading and writing.
    ///
    /// # Errors
    ///
    /// Any I/O error; `NotFound` or `AlreadyExists` according to `mode`.
    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Box<dyn DiskFile>>;

    /// Removes a file.
    ///
    /// # Errors
    ///
    /// Any I/O error.
    fn remove(&self, path: &Path) -> io::Result<()>;

    /// Atomically renames a file within one directory, replacing `to`.
    ///
    /// # Errors
    ///
    /// Any I/O error.
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;

    /// Makes the directory entries of `dir` durable.
    ///
    /// # Errors
    ///
    /// Any I/O error. After an error it is unknown which directory entries are durable.
    fn sync_dir(&self, dir: &Path) -> io::Result<()>;

    /// Takes an exclusive lock on the file `path`, creating it if necessary, and on its directory,
    /// so that deleting the file does not release the lock. Returns `None` if another process holds
    /// either. Never blocks. Both are released when the guard is dropped or the process exits.
    ///
    /// # Errors
    ///
    /// Any I/O error.
    fn try_lock(&self, path: &Path) -> io::Result<Option<Box<dyn DiskLock>>>;

    /// The boot id of the system that holds this disk, or `None` if unknown. While the id is
    /// unchanged, every written byte is still present, synced or not.
    fn boot(&self) -> Option<String> {
        None
    }

    /// Identifies the period during which the OS has cached the writes to `dir`. Defaults to the
    /// [boot id](Self::boot).
    fn uptime(&self, _dir: &Path) -> Uptime {
        Uptime { boot: self.boot(), ..Uptime::default() }
    }

    /// Free bytes available to files in `dir`; `None` if unknown.
    ///
    /// # Errors
    ///
    /// Any I/O error.
    fn free_bytes(&self, _dir: &Path) -> io::Result<Option<u64>> {
        Ok(None)
    }

    /// Whether operations on this disk can block for so long that they should run separately from
    /// other work.
    fn blocks(&self) -> bool {
        true
    }

    /// Takes a shared lock on the file `path`, if it exists, and on its directory. Returns `None`
    /// if an exclusive lock is held. A disk without shared locks takes the exclusive lock instead.
    ///
    /// # Errors
    ///
    /// Any I/O error.
    fn try_lock_shared(&self, path: &Path) -> io::Result<Option<Box<dyn DiskLock>>> {
        self.try_lock(path)
    }
}

/// A held lock; dropping it releases it.
pub trait DiskLock: Send + Sync + std::fmt::Debug {}

/// An open file. All I/O is positional, so several readers can share one handle.
pub trait DiskFile: Send + Sync + std::fmt::Debug {
    /// Fills `buffer` from `offset`.
    ///
    /// # Errors
    ///
    /// `UnexpectedEof` if the file is too short, or any other I/O error.
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()>;

    /// Writes all of `bytes` at `offset`, growing the file when needed.
    ///
    /// # Errors
    ///
    /// Any I/O error. After an error any part of `bytes` may have been written.
    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()>;

    /// The file size in bytes.
    ///
    /// # Errors
    ///
    /// Any I/O error.
    fn len(&self) -> io::Result<u64>;

    /// Whether the file is empty.
    ///
    /// # Errors
    ///
    /// Any I/O error.
    fn is_empty(&self) -> io::Result<bool> {
        Ok(self.len()? == 0)
    }

    /// Truncates the file to `bytes`, or extends it with sparse zeros.
    ///
    /// # Errors
    ///
    /// Any I/O error.
    fn set_len(&self, bytes: u64) -> io::Result<()>;

    /// Extends the file to at least `bytes` and allocates disk space for it; new bytes are zero.
    /// Writes within an allocated file do not run out of space.
    ///
    /// # Errors
    ///
    /// `StorageFull` if the disk is full, or any other I/O error.
    fn allocate(&self, bytes: u64) -> io::Result<()>;

    /// The disk space that the file takes, in bytes. It is less than the length if the file is sparse
    /// or compressed, as it is even after [`allocate`](Self::allocate) on some file systems.
    ///
    /// # Errors
    ///
    /// Any I/O error.
    fn allocated_bytes(&self) -> io::Result<u64> {
        self.len()
    }

    /// Gives back the disk space of a range of zeros, if that is possible. The length stays.
    fn deallocate(&self, _range: Range<u64>) {}

    /// Makes written bytes and the length durable.
    ///
    /// # Errors
    ///
    /// Any I/O error. After an error, the state of all bytes written since the last successful sync
    /// is unknown. A retry proves nothing, because the OS may have discarded them.
    fn sync_data(&self) -> io::Result<()>;
}

/// The local file system. Only their owner can use the directories and files that it creates.
#[derive(Clone, Copy, Debug, Default)]
pub struct RealDisk;

impl Disk for RealDisk {
    fn create_dir(&self, dir: &Path) -> io::Result<()> {
        let missing: Vec<&Path> =
            dir.ancestors().take_while(|p| !p.as_os_str().is_empty() && !p.exists()).collect();
        retry_on_intr(|| permissions::create_private_dir(dir))?;
        // A directory is durable once its parent is synced. Sync from the outermost new one
        // inwards.
        for created in missing.iter().rev() {
            disable_cow(created);
            self.sync_dir(parent(created))?;
        }
        Ok(())
    }

    fn make_private(&self, dir: &Path) -> io::Result<()> {
        retry_on_intr(|| permissions::make_private(&File::open(dir)?))
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<PathBuf>> {
        retry_on_intr(|| {
            let mut paths = Vec::new();
            for entry in fs::read_dir(dir)? {
                let entry = entry?;
                if !entry.file_type()?.is_dir() {
                    paths.push(entry.path());
                }
            }
            paths.sort();
            Ok(paths)
        })
    }

    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Box<dyn DiskFile>> {
        let mut options = permissions::private_file();
        options.read(true).write(mode != OpenMode::Reading);
        match mode {
            OpenMode::Existing | OpenMode::Reading => {}
            OpenMode::CreateEmpty => {
                options.create(true).truncate(true);
            }
            OpenMode::CreateNew => {
                options.create_new(true);
            }
        }
        Ok(Box::new(RealFile(retry_on_intr(|| options.open(path))?)))
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        retry_on_intr(|| fs::remove_file(path))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        retry_on_intr(|| fs::rename(from, to))
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        let dir = retry_on_intr(|| File::open(dir))?;
        retry_on_intr(|| dir.sync_all())
    }

    /// Linux generates a new id at every boot. The id covers only local file systems: a file server
    /// may lose written bytes when the server itself crashes.
    fn boot(&self) -> Option<String> {
        platform::fs::boot_id()
    }

    fn uptime(&self, dir: &Path) -> Uptime {
        Uptime::of(dir, self.boot())
    }

    fn free_bytes(&self, dir: &Path) -> io::Result<Option<u64>> {
        platform::fs::free_bytes(dir).map(Some)
    }

    fn try_lock(&self, path: &Path) -> io::Result<Option<Box<dyn DiskLock>>> {
        let mut options = permissions::private_file();
        options.read(true).write(true).create(true).truncate(false);
        let file = retry_on_intr(|| options.open(path))?;
        lock(Some(file), parent(path), File::try_lock)
    }

    fn try_lock_shared(&self, path: &Path) -> io::Result<Option<Box<dyn DiskLock>>> {
        let file = match retry_on_intr(|| File::open(path)) {
            Ok(file) => Some(file),
            Err(error) if error.kind() == ErrorKind::NotFound => None,
            Err(error) => return Err(error),
        };
        lock(file, parent(path), File::try_lock_shared)
    }
}

/// Disables copy-on-write (btrfs) for the files of a new directory. Otherwise preallocation would
/// cover only the first write to each block, and an overwrite could run out of space. The files
/// lose the file system's checksums but keep the WAL's.
fn disable_cow(dir: &Path) {
    // Other file systems reject the flag or do not need it.
    if let Err(error) = retry_on_intr(|| platform::fs::disable_copy_on_write(dir)) {
        tracing::trace!(dir = %dir.display(), %error, "cannot disable copy-on-write");
    }
}

/// Retries `call` while it fails with `EINTR`. The standard library does this for most calls, but
/// not all.
fn retry_on_intr<T>(mut call: impl FnMut() -> io::Result<T>) -> io::Result<T> {
    loop {
        match call() {
            Err(error) if error.kind() == ErrorKind::Interrupted => {}
            result => return result,
        }
    }
}

/// Locks a file and its directory; returns `None` if either is already locked.
fn lock(
    file: Option<File>,
    dir: &Path,
    try_lock: impl Fn(&File) -> Result<(), TryLockError>,
) -> io::Result<Option<Box<dyn DiskLock>>> {
    let acquire = |file: &File| {
        retry_on_intr(|| match try_lock(file) {
            Ok(()) => Ok(true),
            Err(TryLockError::WouldBlock) => Ok(false),
            Err(TryLockError::Error(error)) => Err(error),
        })
    };
    if let Some(file) = &file
        && !acquire(file)?
    {
        return Ok(None);
    }
    let dir = retry_on_intr(|| File::open(dir))?;
    // Some file systems, such as NFS, lock files only.
    if !acquire(&dir).unwrap_or(true) {
        return Ok(None);
    }
    Ok(Some(Box::new(RealLock { _file: file, _dir: dir })))
}

/// The directory that contains `path`; the current directory for a bare file name.
pub(super) fn parent(path: &Path) -> &Path {
    match path.parent() {
        Some(parent) if !parent.as_os_str().is_empty() => parent,
        _ => Path::new("."),
    }
}

/// A locked file and directory. The OS releases the locks when the descriptors are closed.
#[derive(Debug)]
struct RealLock {
    _file: Option<File>,
    _dir: File,
}

impl DiskLock for RealLock {}

#[derive(Debug)]
struct RealFile(File);

impl RealFile {
    /// Allocates space by writing zeros, for file systems that cannot preallocate.
    fn fill(&self, bytes: u64) -> io::Result<()> {
        static CHUNK: [u8; 65_536] = [0; 65_536];
        let mut offset = self.len()?;
        while offset < bytes {
            let rest = usize::try_from(bytes - offset).unwrap_or(usize::MAX).min(CHUNK.len());
            self.write_at(&CHUNK[..rest], offset)?;
            offset += rest as u64;
        }
        Ok(())
    }
}

impl DiskFile for RealFile {
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        // `read_exact_at` and `write_all_at` already retry on `EINTR`.
        std::os::unix::fs::FileExt::read_exact_at(&self.0, buffer, offset)
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        std::os::unix::fs::FileExt::write_all_at(&self.0, bytes, offset)
    }

    fn len(&self) -> io::Result<u64> {
        retry_on_intr(|| Ok(self.0.metadata()?.len()))
    }

    fn set_len(&self, bytes: u64) -> io::Result<()> {
        retry_on_intr(|| self.0.set_len(bytes))
    }

    fn allocate(&self, bytes: u64) -> io::Result<()> {
        if platform::fs::allocate(&self.0, bytes)? { Ok(()) } else { self.fill(bytes) }
    }

    fn allocated_bytes(&self) -> io::Result<u64> {
        let blocks = std::os::unix::fs::MetadataExt::blocks(&retry_on_intr(|| self.0.metadata())?);
        Ok(blocks.saturating_mul(512))
    }

    fn deallocate(&self, range: Range<u64>) {
        platform::fs::punch_hole(&self.0, range);
    }

    fn sync_data(&self) -> io::Result<()> {
        retry_on_intr(|| self.0.sync_data())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `EINTR` is retried; every other error is returned.
    #[test]
    fn interrupted_calls_are_retried() {
        let mut answers = vec![Ok(7), Err(ErrorKind::Interrupted), Err(ErrorKind::Interrupted)];
        assert_eq!(retry_on_intr(|| Ok(answers.pop().unwrap()?)).unwrap(), 7);
        let mut answers = vec![Ok(7), Err(ErrorKind::StorageFull)];
        let result = retry_on_intr(|| Ok(answers.pop().unwrap()?));
        assert_eq!(result.unwrap_err().kind(), ErrorKind::StorageFull);
    }
}
