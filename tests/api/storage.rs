//! The WAL on a real disk and on an in-memory one: corruption, I/O faults and crashes.
//!
//! - `conformance`: both disks behave as the WAL requires, and the WAL behaves the same on both.
//! - `damage`: files that were corrupted or modified externally.
//! - `faults`: every system call fails once, at every point.
//! - `indexes`: the index files of sealed segments.
//! - `crashes`: random histories checked against a model.

#![expect(clippy::wildcard_enum_match_arm, reason = "every other outcome is a failed test")]

mod conformance;
mod crashes;
mod damage;
mod faults;
mod indexes;

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use uuid::Uuid;
use zmesh_storage::wal::{
    Disk, Entry, EntryKind, Identity, MemoryDisk, Options, RealDisk, Recovered, Wal, WalError,
};

/// Offset of the first record in a segment, and the size of a record created by `entry`.
const START: usize = 80;
const RECORD: usize = 72;

/// Returns an entry with 37 non-zero data bytes, so that a missing byte is always detectable.
fn entry(index: u64, term: u64) -> Entry {
    let byte = u8::try_from(index % 200).unwrap() + 1;
    Entry { term, index, kind: EntryKind::Normal, data: Bytes::from(vec![byte; 37]) }
}

fn entries(indexes: std::ops::RangeInclusive<u64>, term: u64) -> Vec<Entry> {
    indexes.map(|index| entry(index, term)).collect()
}

fn identity() -> Identity {
    Identity { cluster: Uuid::from_u128(1), node: "alpha".parse().unwrap(), raft_id: 11 }
}

/// Segments of 20 records, and a window of one, so that reads touch the disk.
fn options() -> Options {
    Options { segment_bytes: (START + 20 * RECORD) as u64, reserve_bytes: 0, window_bytes_max: 1 }
}

/// A WAL directory on either disk, with direct access to its files.
struct WalDir {
    disk: Arc<dyn Disk>,
    memory: Option<MemoryDisk>,
    dir: PathBuf,
    _temporary: Option<tempfile::TempDir>,
}

impl WalDir {
    fn memory() -> Self {
        let memory = MemoryDisk::new();
        let disk = Arc::new(memory.clone());
        Self { disk, memory: Some(memory), dir: PathBuf::from("/data"), _temporary: None }
    }

    fn real() -> Self {
        let temporary = tempfile::tempdir().unwrap();
        let dir = temporary.path().join("data");
        Self { disk: Arc::new(RealDisk), memory: None, dir, _temporary: Some(temporary) }
    }

    fn both() -> [Self; 2] {
        [Self::memory(), Self::real()]
    }

    fn open(&self) -> Result<(Wal, Recovered), WalError> {
        Wal::open(Arc::clone(&self.disk), &self.dir, options(), identity())
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.join(name)
    }

    /// The segment files, in order.
    fn segments(&self) -> Vec<PathBuf> {
        let mut files = self.disk.list(&self.dir).unwrap();
        files.retain(|path| path.extension().is_some_and(|extension| extension == "wal"));
        files
    }

    /// The index files, in order.
    fn indexes(&self) -> Vec<PathBuf> {
        let mut files = self.disk.list(&self.dir).unwrap();
        files.retain(|path| path.extension().is_some_and(|extension| extension == "idx"));
        files
    }

    fn read(&self, path: &Path) -> Vec<u8> {
        match &self.memory {
            Some(memory) => memory.contents(path).unwrap(),
            None => fs::read(path).unwrap(),
        }
    }

    fn write(&self, path: &Path, bytes: &[u8]) {
        match &self.memory {
            Some(memory) => memory.overwrite(path, bytes.to_vec()),
            None => fs::write(path, bytes).unwrap(),
        }
    }

    /// Modifies a file, bypassing the WAL.
    fn damage(&self, path: &Path, change: impl FnOnce(&mut Vec<u8>)) {
        let mut bytes = self.read(path);
        change(&mut bytes);
        self.write(path, &bytes);
    }

    /// Returns the contents of all files.
    fn image(&self) -> BTreeMap<PathBuf, Vec<u8>> {
        let files = self.disk.list(&self.dir).unwrap();
        files.into_iter().map(|path| (path.clone(), self.read(&path))).collect()
    }

    /// Restores all files from `image`.
    fn restore(&self, image: &BTreeMap<PathBuf, Vec<u8>>) {
        for path in self.disk.list(&self.dir).unwrap() {
            if !image.contains_key(&path) {
                self.disk.remove(&path).unwrap();
            }
        }
        for (path, bytes) in image {
            if !self.disk.list(&self.dir).unwrap().contains(path) || self.read(path) != *bytes {
                self.write(path, bytes);
            }
        }
    }

    /// Writes a WAL of `count` entries, with one batch and one sync each.
    fn filled(&self, count: u64) -> Vec<Entry> {
        let (mut wal, _) = self.open().unwrap();
        let all = entries(1..=count, 1);
        for entry in &all {
            wal.append(std::slice::from_ref(entry)).unwrap();
            wal.sync().unwrap();
        }
        all
    }
}

/// Returns all entries of the WAL. A read opens segments, so it is repeated after injected faults.
fn contents(wal: &Wal) -> Vec<Entry> {
    let mut reads = (0..10).map(|_| wal.entries(wal.first_index(), wal.last_index() + 1, u64::MAX));
    reads.find(|read| !matches!(read, Err(WalError::Io { .. }))).unwrap().unwrap()
}
