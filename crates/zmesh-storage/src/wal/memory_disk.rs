//! An in-memory disk that can crash, tear writes, fill up and fail like a real one.
//!
//! It tracks synced and unsynced data separately. After a crash, an unsynced write may survive
//! entirely, partly or not at all, and the creation, removal or renaming of a file may be undone
//! unless its directory was synced.
//!
//! Pure and deterministic: randomness is passed to [`MemoryDisk::crash`].
//! Invariant: synced data changes only if a test corrupts it explicitly.

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;
use zmesh_base::{SmallMap, SmallSet};

use super::disk::{Disk, DiskFile, DiskLock, OpenMode, parent};
use super::zeros;

/// Sector size in bytes. Writes tear at sector boundaries.
const SECTOR: usize = 512;

/// How much unsynced state survives a crash.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Keep {
    /// Everything unsynced is lost.
    Nothing,
    /// Everything reached the disk in time.
    All,
    /// Each unsynced write or directory change may survive or be lost. A write may also survive
    /// partly: as a prefix, or as any subset of its sectors.
    Torn,
}

/// An operation into which a fault can be injected.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub enum Operation {
    /// [`DiskFile::read_at`].
    Read,
    /// [`DiskFile::write_at`]; half of the bytes are written nevertheless.
    Write,
    /// [`DiskFile::sync_data`]; the writes that it covered will not survive a crash, even if a
    /// later sync succeeds.
    Sync,
    /// [`DiskFile::allocate`].
    Allocate,
    /// [`Disk::open`].
    Open,
    /// [`Disk::remove`].
    Remove,
    /// [`Disk::rename`].
    Rename,
    /// [`Disk::sync_dir`]; the directory changes that it covered will not survive a crash.
    SyncDir,
}

/// How an operation fails.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Fault {
    /// An input/output error (EIO).
    Broken,
    /// No space left (ENOSPC).
    Full,
}

impl Fault {
    fn error(self) -> io::Error {
        match self {
            Self::Broken => io::Error::other("injected input/output error"),
            Self::Full => io::Error::new(ErrorKind::StorageFull, "injected: no space left"),
        }
    }
}

/// An in-memory disk. Clones share the same state.
#[derive(Clone, Debug, Default)]
pub struct MemoryDisk {
    state: Arc<Mutex<State>>,
}

#[derive(Debug, Default)]
struct State {
    /// Incremented by each crash, which invalidates all earlier handles.
    incarnation: u64,
    directories: SmallSet<PathBuf>,
    files: SmallMap<u64, FileState>,
    next_file: u64,
    /// The directory entries as programs see them. `durable_names` has them as they are on disk.
    names: SmallMap<PathBuf, u64>,
    durable_names: SmallMap<PathBuf, u64>,
    /// The unsynced changes from `durable_names` to `names`.
    pending_names: Vec<NameChange>,
    locks: SmallSet<PathBuf>,
    capacity: Option<u64>,
    faults: SmallMap<Operation, (u64, Fault)>,
    /// Operations that fail on every attempt.
    persistent_faults: SmallMap<Operation, Fault>,
    counts: SmallMap<Operation, u64>,
}

#[derive(Clone, Debug)]
enum NameChange {
    Create(PathBuf, u64),
    Remove(PathBuf),
    Rename(PathBuf, PathBuf),
}

impl NameChange {
    fn dir(&self) -> &Path {
        match self {
            Self::Create(path, _) | Self::Remove(path) | Self::Rename(path, _) => parent(path),
        }
    }

    fn apply(&self, names: &mut SmallMap<PathBuf, u64>) {
        match self {
            Self::Create(path, id) => {
                names.insert(path.clone(), *id);
            }
            Self::Remove(path) => {
                names.remove(path);
            }
            Self::Rename(from, to) => {
                if let Some(id) = names.remove(from) {
                    names.insert(to.clone(), id);
                }
            }
        }
    }
}

#[derive(Debug, Default)]
struct FileState {
    current: Vec<u8>,
    durable: Vec<u8>,
    /// The unsynced changes from `durable` to `current`.
    pending: Vec<DiskChange>,
}

#[derive(Debug)]
enum DiskChange {
    Write { offset: usize, bytes: Vec<u8> },
    SetLen(usize),
}

impl DiskChange {
    fn apply(&self, contents: &mut Vec<u8>) {
        match self {
            Self::Write { offset, bytes } => write(contents, *offset, bytes),
            Self::SetLen(len) => zeros::resize(contents, *len),
        }
    }

    /// Applies a random prefix of a write. A length change is atomic.
    fn apply_prefix(&self, contents: &mut Vec<u8>, rng: &mut fastrand::Rng) {
        match self {
            Self::Write { offset, bytes } => {
                write(contents, *offset, &bytes[..rng.usize(..=bytes.len())]);
            }
            Self::SetLen(_) => {
                if rng.bool() {
                    self.apply(contents);
                }
            }
        }
    }

    /// Applies a random subset of the sectors of a write.
    fn apply_sectors(&self, contents: &mut Vec<u8>, rng: &mut fastrand::Rng) {
        let Self::Write { offset, bytes } = self else {
            return self.apply(contents);
        };
        let mut start = 0;
        while start < bytes.len() {
            let end = bytes.len().min(start + SECTOR - (offset + start) % SECTOR);
            if rng.bool() {
                write(contents, offset + start, &bytes[start..end]);
            }
            start = end;
        }
    }
}

/// Writes `bytes` at `offset`, extending `contents` with zeros if needed.
fn write(contents: &mut Vec<u8>, offset: usize, bytes: &[u8]) {
    let end = offset + bytes.len();
    if contents.len() < end {
        zeros::resize(contents, end);
    }
    contents[offset..end].copy_from_slice(bytes);
}

impl FileState {
    fn change(&mut self, change: DiskChange) {
        change.apply(&mut self.current);
        self.pending.push(change);
    }

    fn sync(&mut self) {
        for change in self.pending.drain(..) {
            change.apply(&mut self.durable);
        }
    }

    fn crash(&mut self, rng: &mut fastrand::Rng, keep: Keep) {
        let pending = std::mem::take(&mut self.pending);
        match keep {
            Keep::Nothing => {}
            Keep::All => pending.iter().for_each(|change| change.apply(&mut self.durable)),
            Keep::Torn if rng.bool() => {
                let whole = rng.usize(..=pending.len());
                pending[..whole].iter().for_each(|change| change.apply(&mut self.durable));
                if let Some(torn) = pending.get(whole) {
                    torn.apply_prefix(&mut self.durable, rng);
                }
            }
            Keep::Torn => {
                for change in &pending {
                    match rng.u8(..3) {
                        0 => {}
                        1 => change.apply(&mut self.durable),
                        _ => change.apply_sectors(&mut self.durable, rng),
                    }
                }
            }
        }
        self.current.clone_from(&self.durable);
    }
}

impl State {
    /// Counts the operation, and fails it if a fault is due.
    fn attempt(&mut self, operation: Operation) -> io::Result<()> {
        *self.counts.entry(operation).or_default() += 1;
        if let Some(fault) = self.persistent_faults.get(&operation) {
            return Err(fault.error());
        }
        match self.faults.get_mut(&operation) {
            Some((0, fault)) => {
                let error = fault.error();
                self.faults.remove(&operation);
                Err(error)
            }
            Some((before, _)) => {
                *before -= 1;
                Ok(())
            }
            None => Ok(()),
        }
    }

    fn id(&self, path: &Path) -> io::Result<u64> {
        self.names.get(path).copied().ok_or_else(|| not_found(path))
    }

    fn rename_or_remove(&mut self, change: NameChange) {
        change.apply(&mut self.names);
        self.pending_names.push(change);
    }

    /// Rejects growth beyond the capacity.
    fn grow(&self, id: u64, len: usize) -> io::Result<()> {
        let Some(capacity) = self.capacity else {
            return Ok(());
        };
        let others: usize = self
            .names
            .values()
            .filter(|other| **other != id)
            .map(|other| self.files[other].current.len())
            .sum();
        let own = self.files[&id].current.len();
        if len > own && (others + len) as u64 > capacity {
            return Err(Fault::Full.error());
        }
        Ok(())
    }
}

fn not_found(path: &Path) -> io::Error {
    io::Error::new(ErrorKind::NotFound, format!("{} does not exist", path.display()))
}

impl MemoryDisk {
    /// An empty disk without limits.
    pub fn new() -> Self {
        Self::default()
    }

    /// Simulates a power failure: locks are released, open handles become invalid, and `keep`
    /// decides which unsynced data survives. Clones of this disk see the surviving state.
    pub fn crash(&self, rng: &mut fastrand::Rng, keep: Keep) {
        let mut state = self.state.lock();
        state.incarnation += 1;
        state.locks.clear();
        let pending = std::mem::take(&mut state.pending_names);
        let ordered = rng.bool().then(|| rng.usize(..=pending.len()));
        for (position, change) in pending.iter().enumerate() {
            let survives = match keep {
                Keep::Nothing => false,
                Keep::All => true,
                Keep::Torn => ordered.map_or_else(|| rng.bool(), |whole| position < whole),
            };
            if survives {
                change.apply(&mut state.durable_names);
            }
        }
        state.names = state.durable_names.clone();
        let live: SmallSet<u64> = state.names.values().copied().collect();
        state.files.retain(|id, _| live.contains(id));
        for file in state.files.values_mut() {
            file.crash(rng, keep);
        }
    }

    /// Lets `before` more operations of this kind succeed, then fails the next one.
    pub fn fail(&self, operation: Operation, before: u64, fault: Fault) {
        self.state.lock().faults.insert(operation, (before, fault));
    }

    /// Makes every operation of this kind fail until the disk is [healed](Self::heal).
    pub fn fail_all(&self, operation: Operation, fault: Fault) {
        self.state.lock().persistent_faults.insert(operation, fault);
    }

    /// Clears all pending and persistent faults.
    pub fn heal(&self) {
        let mut state = self.state.lock();
        state.faults.clear();
        state.persistent_faults.clear();
    }

    /// How often the operation was attempted so far.
    pub fn count(&self, operation: Operation) -> u64 {
        self.state.lock().counts.get(&operation).copied().unwrap_or(0)
    }

    /// Limits the total size of all files, in bytes; `None` for no limit.
    pub fn set_capacity(&self, bytes: Option<u64>) {
        self.state.lock().capacity = bytes;
    }

    /// The bytes of a file as programs see them; `None` when there is no such file.
    pub fn contents(&self, path: &Path) -> Option<Vec<u8>> {
        let state = self.state.lock();
        state.names.get(path).map(|id| state.files[id].current.clone())
    }

    /// Atomically and durably replaces a file's contents, to simulate corruption or an operator's
    /// edit.
    pub fn overwrite(&self, path: &Path, bytes: Vec<u8>) {
        let mut state = self.state.lock();
        let id = state.names.get(path).copied().unwrap_or(state.next_file);
        state.next_file = state.next_file.max(id + 1);
        state.names.insert(path.to_path_buf(), id);
        state.durable_names.insert(path.to_path_buf(), id);
        let file = FileState { durable: bytes.clone(), current: bytes, pending: Vec::new() };
        state.files.insert(id, file);
    }

    /// Durably flips one bit of a file.
    ///
    /// # Panics
    ///
    /// If the file does not exist or `bit` is out of range.
    pub fn flip_bit(&self, path: &Path, bit: usize) {
        let mut bytes = self.contents(path).expect("the test names a file that exists");
        bytes[bit / 8] ^= 1 << (bit % 8);
        self.overwrite(path, bytes);
    }
}

impl Disk for MemoryDisk {
    fn create_dir(&self, dir: &Path) -> io::Result<()> {
        let mut state = self.state.lock();
        state.directories.extend(dir.ancestors().map(Path::to_path_buf));
        Ok(())
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<PathBuf>> {
        let state = self.state.lock();
        if !state.directories.contains(dir) {
            return Err(not_found(dir));
        }
        Ok(state.names.keys().filter(|path| parent(path) == dir).cloned().collect())
    }

    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Box<dyn DiskFile>> {
        let mut state = self.state.lock();
        state.attempt(Operation::Open)?;
        if !state.directories.contains(parent(path)) {
            return Err(not_found(path));
        }
        let id = match (state.names.get(path).copied(), mode) {
            (None, OpenMode::Existing | OpenMode::Reading) => return Err(not_found(path)),
            (Some(_), OpenMode::CreateNew) => return Err(ErrorKind::AlreadyExists.into()),
            (Some(id), OpenMode::Existing | OpenMode::Reading) => id,
            (Some(id), OpenMode::CreateEmpty) => {
                let file = state.files.get_mut(&id).expect("every name has its file");
                file.change(DiskChange::SetLen(0));
                id
            }
            (None, OpenMode::CreateEmpty | OpenMode::CreateNew) => {
                let id = state.next_file;
                state.next_file += 1;
                state.files.insert(id, FileState::default());
                state.rename_or_remove(NameChange::Create(path.to_path_buf(), id));
                id
            }
        };
        Ok(Box::new(MemoryFile { disk: self.clone(), id, incarnation: state.incarnation }))
    }

    fn free_bytes(&self, _dir: &Path) -> io::Result<Option<u64>> {
        let state = self.state.lock();
        let used: usize = state.names.values().map(|id| state.files[id].current.len()).sum();
        Ok(state.capacity.map(|capacity| capacity.saturating_sub(used as u64)))
    }

    fn boot(&self) -> Option<String> {
        Some(format!("life-{}", self.state.lock().incarnation))
    }

    fn blocks(&self) -> bool {
        false
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        let mut state = self.state.lock();
        state.attempt(Operation::Remove)?;
        state.id(path)?;
        state.rename_or_remove(NameChange::Remove(path.to_path_buf()));
        Ok(())
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        let mut state = self.state.lock();
        state.attempt(Operation::Rename)?;
        state.id(from)?;
        state.rename_or_remove(NameChange::Rename(from.to_path_buf(), to.to_path_buf()));
        Ok(())
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        let mut state = self.state.lock();
        if !state.directories.contains(dir) {
            return Err(not_found(dir));
        }
        let result = state.attempt(Operation::SyncDir);
        let pending = std::mem::take(&mut state.pending_names);
        let (covered, rest) = pending.into_iter().partition(|change| change.dir() == dir);
        state.pending_names = rest;
        let covered: Vec<NameChange> = covered;
        if result.is_ok() {
            covered.iter().for_each(|change| change.apply(&mut state.durable_names));
        }
        result
    }

    fn try_lock(&self, path: &Path) -> io::Result<Option<Box<dyn DiskLock>>> {
        drop(match self.open(path, OpenMode::Existing) {
            Err(error) if error.kind() == ErrorKind::NotFound => {
                self.open(path, OpenMode::CreateNew)?
            }
            other => other?,
        });
        let mut state = self.state.lock();
        if !state.locks.insert(path.to_path_buf()) {
            return Ok(None);
        }
        let lock = MemoryLock {
            disk: self.clone(),
            path: path.to_path_buf(),
            incarnation: state.incarnation,
        };
        Ok(Some(Box::new(lock)))
    }
}

#[derive(Debug)]
struct MemoryLock {
    disk: MemoryDisk,
    path: PathBuf,
    incarnation: u64,
}

impl DiskLock for MemoryLock {}

impl Drop for MemoryLock {
    fn drop(&mut self) {
        let mut state = self.disk.state.lock();
        if state.incarnation == self.incarnation {
            state.locks.remove(&self.path);
        }
    }
}

#[derive(Debug)]
struct MemoryFile {
    disk: MemoryDisk,
    id: u64,
    incarnation: u64,
}

impl MemoryFile {
    /// Runs `f` on the file, unless the handle is from before a crash.
    fn with<R>(&self, f: impl FnOnce(&mut State, u64) -> io::Result<R>) -> io::Result<R> {
        let mut state = self.disk.state.lock();
        if state.incarnation != self.incarnation || !state.files.contains_key(&self.id) {
            return Err(io::Error::other("the handle is from before a crash"));
        }
        f(&mut state, self.id)
    }

    fn change(state: &mut State, id: u64, change: DiskChange) {
        state.files.get_mut(&id).expect("`with` found the file").change(change);
    }
}

/// Converts an offset or length to `usize`.
fn position(bytes: u64) -> io::Result<usize> {
    usize::try_from(bytes).map_err(io::Error::other)
}

impl DiskFile for MemoryFile {
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        let offset = position(offset)?;
        self.with(|state, id| {
            state.attempt(Operation::Read)?;
            if buffer.is_empty() {
                return Ok(());
            }
            let end = offset.checked_add(buffer.len());
            let bytes = end.and_then(|end| state.files[&id].current.get(offset..end));
            buffer.copy_from_slice(bytes.ok_or(ErrorKind::UnexpectedEof)?);
            Ok(())
        })
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        let offset = position(offset)?;
        self.with(|state, id| {
            state.grow(id, offset + bytes.len())?;
            let result = state.attempt(Operation::Write);
            let written = if result.is_ok() { bytes } else { &bytes[..bytes.len() / 2] };
            Self::change(state, id, DiskChange::Write { offset, bytes: written.to_vec() });
            result
        })
    }

    fn len(&self) -> io::Result<u64> {
        self.with(|state, id| Ok(state.files[&id].current.len() as u64))
    }

    fn set_len(&self, bytes: u64) -> io::Result<()> {
        let len = position(bytes)?;
        self.with(|state, id| {
            Self::change(state, id, DiskChange::SetLen(len));
            Ok(())
        })
    }

    fn allocate(&self, bytes: u64) -> io::Result<()> {
        let len = position(bytes)?;
        self.with(|state, id| {
            state.attempt(Operation::Allocate)?;
            state.grow(id, len)?;
            if state.files[&id].current.len() < len {
                Self::change(state, id, DiskChange::SetLen(len));
            }
            Ok(())
        })
    }

    fn sync_data(&self) -> io::Result<()> {
        self.with(|state, id| {
            let result = state.attempt(Operation::Sync);
            let file = state.files.get_mut(&id).expect("`with` found the file");
            if result.is_ok() {
                file.sync();
            } else {
                file.pending.clear();
            }
            result
        })
    }
}
