//! Shell: The disk operations that the log needs, and the real disk.
//!
//! The log never uses `std::fs`, only [`Disk`]. So a simulation can crash, tear and fill
//! [`MemoryDisk`](super::MemoryDisk) while it runs the very code that runs in production.
//!
//! Shell: [`RealDisk`] is the only part of `wal` that makes system calls. Both implementations pass
//! one conformance suite (`tests/storage.rs`).

use std::fs::{self, File, OpenOptions, TryLockError};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use zmesh_base::platform;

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
    /// The file must exist, and is only read: no right to write is needed.
    Reading,
}

/// A place for files.
///
/// What is promised, and no more: written bytes survive a crash once [`DiskFile::sync_data`]
/// returned; a created, removed or renamed name survives once [`Disk::sync_dir`] of its directory
/// returned. Until then each may survive wholly, partly or not at all.
pub trait Disk: Send + Sync + std::fmt::Debug {
    /// Creates a directory and its parents; it is no error that it exists. The names are durable
    /// when this returns.
    ///
    /// # Errors
    ///
    /// What the system says.
    fn create_dir(&self, dir: &Path) -> io::Result<()>;

    /// Paths of the files in `dir`, sorted; directories are left out.
    ///
    /// # Errors
    ///
    /// What the system says; `NotFound` when there is no such directory.
    fn list(&self, dir: &Path) -> io::Result<Vec<PathBuf>>;

    /// Opens a file for reading and writing.
    ///
    /// # Errors
    ///
    /// What the system says; `NotFound` or `AlreadyExists` according to `mode`.
    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Box<dyn DiskFile>>;

    /// Removes a file.
    ///
    /// # Errors
    ///
    /// What the system says.
    fn remove(&self, path: &Path) -> io::Result<()>;

    /// Renames a file within one directory, replacing `to`, at once for every observer.
    ///
    /// # Errors
    ///
    /// What the system says.
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;

    /// Makes the names in `dir` durable.
    ///
    /// # Errors
    ///
    /// What the system says. After an error it is unknown which names are durable.
    fn sync_dir(&self, dir: &Path) -> io::Result<()>;

    /// Takes an exclusive lock on the file `path`, which is created if necessary, and on its directory, so
    /// that deleting the file releases nothing; `None` if another process holds either. Never waits. Dropping
    /// the guard releases both, and so does the end of the process.
    ///
    /// # Errors
    ///
    /// The error of the system.
    fn try_lock(&self, path: &Path) -> io::Result<Option<Box<dyn DiskLock>>>;

    /// Identifies the time since this disk's system was started: as long as it is the same, every written
    /// byte is there, synced or not. None if that is not known.
    fn boot(&self) -> Option<String> {
        None
    }

    /// Names the time for which the system has had in its memory what was written in `dir`; that of
    /// the [boot](Self::boot) unless the disk knows better.
    fn uptime(&self, _dir: &Path) -> Uptime {
        Uptime { boot: self.boot(), ..Uptime::default() }
    }

    /// Bytes that can still be written into files of `dir`; `None` if the disk cannot tell.
    ///
    /// # Errors
    ///
    /// The error of the system.
    fn free_bytes(&self, _dir: &Path) -> io::Result<Option<u64>> {
        Ok(None)
    }

    /// Whether an operation may take long enough that others should not wait for it meanwhile.
    fn blocks(&self) -> bool {
        true
    }

    /// Takes a shared lock on the file `path`, if it exists, and on its directory: there may be several, but
    /// no exclusive one at the same time. None if there is an exclusive one. A disk without shared locks
    /// takes the exclusive one.
    ///
    /// # Errors
    ///
    /// The error of the system.
    fn try_lock_shared(&self, path: &Path) -> io::Result<Option<Box<dyn DiskLock>>> {
        self.try_lock(path)
    }
}

/// A held lock; dropping it releases it.
pub trait DiskLock: Send + Sync + std::fmt::Debug {}

/// An open file. Every method takes its position, so one handle may serve several readers.
pub trait DiskFile: Send + Sync + std::fmt::Debug {
    /// Fills `buffer` from `offset`.
    ///
    /// # Errors
    ///
    /// `UnexpectedEof` when the file ends first, else what the system says.
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()>;

    /// Writes all of `bytes` at `offset`, growing the file when needed.
    ///
    /// # Errors
    ///
    /// What the system says. After an error any part of `bytes` may have been written.
    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()>;

    /// Bytes in the file.
    ///
    /// # Errors
    ///
    /// What the system says.
    fn len(&self) -> io::Result<u64>;

    /// Whether the file has no bytes.
    ///
    /// # Errors
    ///
    /// What the system says.
    fn is_empty(&self) -> io::Result<bool> {
        Ok(self.len()? == 0)
    }

    /// Cuts the file to `bytes`, or grows it with zeros that take no space.
    ///
    /// # Errors
    ///
    /// What the system says.
    fn set_len(&self, bytes: u64) -> io::Result<()>;

    /// Makes the file at least `bytes` long and takes the space for it; new bytes are zero.
    /// Writing inside an allocated file does not run out of space.
    ///
    /// # Errors
    ///
    /// `StorageFull` when there is no room, else what the system says.
    fn allocate(&self, bytes: u64) -> io::Result<()>;

    /// Makes written bytes and the length durable.
    ///
    /// # Errors
    ///
    /// What the system says. After an error nothing is known about any byte written since the last
    /// success, and calling it again would prove nothing: the system may have forgotten them.
    fn sync_data(&self) -> io::Result<()>;
}

/// The file system of this machine.
#[derive(Clone, Copy, Debug, Default)]
pub struct RealDisk;

impl Disk for RealDisk {
    fn create_dir(&self, dir: &Path) -> io::Result<()> {
        let missing: Vec<&Path> =
            dir.ancestors().take_while(|p| !p.as_os_str().is_empty() && !p.exists()).collect();
        repeated(|| fs::create_dir_all(dir))?;
        // A directory is durable when its parent is synced, from the outermost new one inwards.
        for created in missing.iter().rev() {
            write_in_place(created);
            self.sync_dir(parent(created))?;
        }
        Ok(())
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<PathBuf>> {
        repeated(|| {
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
        let mut options = OpenOptions::new();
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
        Ok(Box::new(RealFile(repeated(|| options.open(path))?)))
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        repeated(|| fs::remove_file(path))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        repeated(|| fs::rename(from, to))
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        let dir = repeated(|| File::open(dir))?;
        repeated(|| dir.sync_all())
    }

    /// Linux draws an id at every boot. It is valid for file systems of this machine; a file server may lose
    /// written bytes when it goes down itself.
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
        let mut options = OpenOptions::new();
        options.read(true).write(true).create(true).truncate(false);
        let file = repeated(|| options.open(path))?;
        lock(Some(file), parent(path), File::try_lock)
    }

    fn try_lock_shared(&self, path: &Path) -> io::Result<Option<Box<dyn DiskLock>>> {
        let file = match repeated(|| File::open(path)) {
            Ok(file) => Some(file),
            Err(error) if error.kind() == ErrorKind::NotFound => None,
            Err(error) => return Err(error),
        };
        lock(file, parent(path), File::try_lock_shared)
    }
}

/// Makes a file system that writes every change to a new place (btrfs) write the files of a new directory in
/// place; otherwise allocated space would only serve for the first write. These files have no checksums of
/// the file system then, but still ours.
fn write_in_place(dir: &Path) {
    // Others refuse the flag, or need none.
    if let Err(error) = repeated(|| platform::fs::disable_copy_on_write(dir)) {
        tracing::trace!(dir = %dir.display(), %error, "files are written as the system does it");
    }
}

/// Calls again as long as a signal interrupts the call. Most of the standard library does so, but not
/// everywhere.
fn repeated<T>(mut call: impl FnMut() -> io::Result<T>) -> io::Result<T> {
    loop {
        match call() {
            Err(error) if error.kind() == ErrorKind::Interrupted => {}
            result => return result,
        }
    }
}

/// Locks a file and its directory, unless either is locked.
fn lock(
    file: Option<File>,
    dir: &Path,
    try_lock: impl Fn(&File) -> Result<(), TryLockError>,
) -> io::Result<Option<Box<dyn DiskLock>>> {
    let is_taken = |file: &File| {
        repeated(|| match try_lock(file) {
            Ok(()) => Ok(true),
            Err(TryLockError::WouldBlock) => Ok(false),
            Err(TryLockError::Error(error)) => Err(error),
        })
    };
    if let Some(file) = &file
        && !is_taken(file)?
    {
        return Ok(None);
    }
    let dir = repeated(|| File::open(dir))?;
    // Some file systems, such as NFS, lock files only.
    if !is_taken(&dir).unwrap_or(true) {
        return Ok(None);
    }
    Ok(Some(Box::new(RealLock { _file: file, _dir: dir })))
}

/// The directory that holds `path`; the current one for a bare name.
pub(super) fn parent(path: &Path) -> &Path {
    match path.parent() {
        Some(parent) if !parent.as_os_str().is_empty() => parent,
        _ => Path::new("."),
    }
}

/// The system releases the locks with the descriptors.
#[derive(Debug)]
struct RealLock {
    _file: Option<File>,
    _dir: File,
}

impl DiskLock for RealLock {}

#[derive(Debug)]
struct RealFile(File);

impl RealFile {
    /// Takes space by writing zeros, for file systems that cannot preallocate.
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
        // These two go on by themselves when they are interrupted.
        std::os::unix::fs::FileExt::read_exact_at(&self.0, buffer, offset)
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        std::os::unix::fs::FileExt::write_all_at(&self.0, bytes, offset)
    }

    fn len(&self) -> io::Result<u64> {
        repeated(|| Ok(self.0.metadata()?.len()))
    }

    fn set_len(&self, bytes: u64) -> io::Result<()> {
        repeated(|| self.0.set_len(bytes))
    }

    fn allocate(&self, bytes: u64) -> io::Result<()> {
        if platform::fs::allocate(&self.0, bytes)? { Ok(()) } else { self.fill(bytes) }
    }

    fn sync_data(&self) -> io::Result<()> {
        repeated(|| self.0.sync_data())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A signal at the wrong moment is no failure of the disk; everything else is.
    #[test]
    fn interrupted_calls_are_repeated() {
        let mut answers = vec![Ok(7), Err(ErrorKind::Interrupted), Err(ErrorKind::Interrupted)];
        assert_eq!(repeated(|| Ok(answers.pop().unwrap()?)).unwrap(), 7);
        let mut answers = vec![Ok(7), Err(ErrorKind::StorageFull)];
        let result = repeated(|| Ok(answers.pop().unwrap()?));
        assert_eq!(result.unwrap_err().kind(), ErrorKind::StorageFull);
    }
}
