//! The write-ahead log (WAL): a replica's durable Raft state.
//!
//! A directory holds a two-slot metadata file (term, vote, commit, identity), segments of records,
//! an index file for each sealed segment, a lock file and a reserve of disk space. [`Wal`] appends
//! entries, syncs them, reads them back and drops them after a snapshot. It never repairs data that
//! may have been acknowledged. It truncates only a torn tail: an incomplete last write that was
//! never synced, and so never acknowledged. With any other damage, the WAL does not open. Opening
//! skips the records of indexed segments, so damage there is found by a read, a [`SegmentScrub`] or
//! [`verify()`].
//!
//! All disk access goes through [`Disk`], so simulations run the production code.
//!
//! Invariants:
//!
//! - The records of a segment are written once, sequentially. An entry replaces the entries at its
//!   index and above by being written after them. Zeros are written only over zeros.
//! - Everything before the tail position in the metadata is synced.
//! - After a failed write or sync nothing more is written, unless the cause was a full disk or
//!   the file holds only derived data.

mod checkpoint;
mod chunks;
mod disk;
mod entry_table;
mod error;
mod index;
mod lock;
mod memory_disk;
mod metadata;
mod outline;
mod read;
mod read_only;
mod record;
mod recovery;
mod replay;
mod rescan;
pub(crate) mod reserve;
mod rotation;
mod scrub;
mod sealed;
pub(crate) mod segment;
mod space;
mod sync;
mod tail_cache;
mod uptime;
mod verify;
mod zeros;

use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
pub use disk::{Disk, DiskFile, DiskLock, OpenMode, RealDisk};
pub use error::{WalError, is_full};
pub use index::is_index;
pub use memory_disk::{Fault, Keep, MemoryDisk, Operation};
pub use read_only::ReadOnlyDisk;
pub use scrub::SegmentScrub;
pub use space::WalSpace;
pub use sync::Unsynced;
pub use uptime::Uptime;
use uuid::Uuid;
pub use verify::{FileKind, FileReport, LogReport, Verdict, verify};

use self::entry_table::EntryTable;
use self::lock::DirectoryLock;
pub use self::metadata::FORMAT_VERSION;
use self::metadata::{BLOB_BYTES_MAX, MetadataFile, SlotContents, WalTail};
use self::outline::Outline;
use self::record::{PAYLOAD_BYTES_MAX, WalRecord, encoded_bytes};
use self::sealed::Sealed;
use self::segment::{START, Segment, to_u32};
use self::space::SpaceGauge;
use self::tail_cache::TailCache;
use crate::id::NodeId;

/// Maximum size of one batch. The segment that holds it must stay below 4 GiB.
const BATCH_BYTES_MAX: u64 = 2 << 30;

/// One entry of the replicated log.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Entry {
    /// The term of the leader that created the entry.
    pub term: u64,
    /// The position in the log; contiguous, starting at 1.
    pub index: u64,
    /// The type of `data`.
    pub kind: EntryKind,
    /// The payload, which is opaque to the WAL.
    pub data: Bytes,
}

/// The type of an entry's data.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
#[repr(u8)]
pub enum EntryKind {
    /// A submission for the state machine; empty for a new leader's first entry.
    Normal = 0,
    /// A membership change.
    Membership = 1,
}

/// Raft's hard state: what a replica must persist in addition to its entries.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct HardState {
    /// The highest term the replica has seen.
    pub term: u64,
    /// The raft id it voted for in that term; 0 for none.
    pub vote: u64,
    /// The highest index known to be committed. Only a hint: it may lag.
    pub commit: u64,
}

/// Size limits of the WAL on disk and in memory.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Options {
    /// Size of a new segment, which is preallocated. Default 64 MiB; as little as an eighth of this
    /// when the disk is nearly full. Larger segments mean fewer files, but space is freed later.
    /// Smaller ones mean more rotations, each costing four syncs. A batch that exceeds this size
    /// gets a segment sized to fit it.
    pub segment_bytes: u64,
    /// Size of the file `reserve`, which can be deleted to free space when the disk is full. A
    /// `Host` enlarges it with its data, and uses it as needed. Default 16 MiB; zero disables it.
    pub reserve_bytes: u64,
    /// Bytes of recent entries cached in memory, so that up-to-date followers cause no disk reads.
    /// Default 4 MiB, or about twice that including the overhead of small entries. A larger cache
    /// also serves slightly lagging followers from memory.
    pub window_bytes_max: usize,
}

impl Default for Options {
    fn default() -> Self {
        Self { segment_bytes: 64 << 20, reserve_bytes: 16 << 20, window_bytes_max: 4 << 20 }
    }
}

/// The owner of a directory. It is written into every file; files with another owner are rejected.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Identity {
    /// The cluster id.
    pub cluster: Uuid,
    /// The node name.
    pub node: NodeId,
    /// Raft's node id. It identifies the data directory: chosen at random at creation and never
    /// reused.
    pub raft_id: u64,
}

impl fmt::Display for Identity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "replica {:x} ({}) of cluster {}", self.raft_id, self.node, self.cluster)
    }
}

/// The index and term of an entry.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct Point {
    /// The index.
    pub index: u64,
    /// The term of the entry at that index.
    pub term: u64,
}

/// The state found when the WAL was opened.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Recovered {
    /// First index that [`Wal::entries`] can read; `last_index + 1` if there are no entries.
    pub first_index: u64,
    /// The last index, or the index of the last compacted entry if there are no entries.
    pub last_index: u64,
    /// The term at `last_index`; 0 for an empty new log.
    pub last_term: u64,
    /// The stored hard state; its commit is at most `last_index`.
    pub hard_state: HardState,
    /// Whether the directory was new.
    pub created: bool,
    /// Size of the torn tail that was truncated. No entry in it was ever synced.
    pub torn_bytes: u64,
}

/// The WAL of one replica. Dropping it unlocks the directory without syncing.
///
/// # Examples
///
/// ```
/// use std::{path::Path, sync::Arc};
/// # use zmesh_storage as zmesh;
/// use zmesh_storage::wal::{Entry, EntryKind, Identity, MemoryDisk, Options, Wal};
///
/// let identity = Identity { cluster: uuid::Uuid::nil(), node: "alpha".parse()?, raft_id: 1 };
/// let options = Options { segment_bytes: 4_096, reserve_bytes: 0, ..Options::default() };
/// let disk = Arc::new(MemoryDisk::new());
/// let (mut wal, found) = Wal::open(disk, Path::new("data"), options, identity)?;
/// assert_eq!(found.last_index, 0);
///
/// let data = bytes::Bytes::from_static(b"set a 1");
/// wal.append(&[Entry { term: 1, index: 1, kind: EntryKind::Normal, data }])?;
/// wal.sync()?;
/// assert_eq!(wal.entries(1, 2, 1_024)?[0].data, "set a 1");
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Debug)]
pub struct Wal {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    options: Options,
    metadata: MetadataFile,
    sealed: Sealed,
    /// The segment that is written, and the index of its records.
    active: Segment,
    outline: Outline,
    table: EntryTable,
    window: TailCache,
    /// The write offset and the synced offset in the active segment.
    offset: u32,
    synced_offset: u32,
    /// The last index that is synced and has not been replaced since.
    synced_index: u64,
    /// Encode buffer for one append, reused to avoid allocation.
    buffer: Vec<u8>,
    /// End of the partial data that a write to a full disk may have left after the last record.
    unfinished: u32,
    /// The segment preallocated for an upcoming [reset](Self::reset_to).
    prepared: Option<Segment>,
    /// See [`Self::start_segment_at`].
    segment_start: Option<u64>,
    has_space: bool,
    /// Disk space that allocating a new segment must leave free.
    free_bytes_min: u64,
    gauge: SpaceGauge,
    poison: Option<String>,
    _lock: DirectoryLock,
}

impl Wal {
    /// Opens the WAL in `dir`, creating both if they do not exist.
    ///
    /// A torn tail is truncated: records above the stored commit index that a crash left incomplete
    /// and that no sync covered. The remainder is synced before this returns. A sealed segment is
    /// read only if it has no valid index file, which is then written.
    ///
    /// # Errors
    ///
    /// - [`WalError::Locked`]: the WAL is already open elsewhere.
    /// - [`WalError::Corrupt`], [`WalError::Foreign`], [`WalError::NewerFormat`],
    ///   [`WalError::MissingSegment`], [`WalError::MisnamedSegment`],
    ///   [`WalError::DuplicateSegment`]: the directory is not in the expected state; the WAL was
    ///   not modified.
    /// - [`WalError::NoSpace`]: there is no space for the first segment.
    /// - [`WalError::Io`]: a system call failed; retrying is safe.
    pub fn open(
        disk: Arc<dyn Disk>,
        dir: &Path,
        options: Options,
        identity: Identity,
    ) -> Result<(Self, Recovered), WalError> {
        recovery::open(disk, dir, options, identity)
    }

    /// Opens the WAL in `dir` without changing any file; `None` if there is none. Every write fails.
    ///
    /// # Errors
    ///
    /// As for [`Self::open`].
    pub fn open_read_only(disk: Arc<dyn Disk>, dir: &Path) -> Result<Option<Self>, WalError> {
        recovery::open_read_only(disk, dir)
    }

    /// Reads the identity of the owner of `dir`; `None` if it has no WAL yet. Takes no lock.
    ///
    /// # Errors
    ///
    /// The errors of [`Self::open`] that can be detected from the metadata.
    pub fn identity(disk: &dyn Disk, dir: &Path) -> Result<Option<Identity>, WalError> {
        let metadata = MetadataFile::load(disk, dir)?;
        let contents =
            metadata.as_ref().map(MetadataFile::contents).filter(|contents| contents.is_finished());
        Ok(contents.map(|contents| contents.identity.clone()))
    }

    /// Reads the blob that [`Self::store_bootstrap`] stored in `dir`; empty if there is none. Takes
    /// no lock.
    ///
    /// # Errors
    ///
    /// As for [`Self::identity`].
    pub fn bootstrap_in(disk: &dyn Disk, dir: &Path) -> Result<Bytes, WalError> {
        let metadata = MetadataFile::load(disk, dir)?;
        Ok(metadata.map(|metadata| metadata.contents().bootstrap.clone()).unwrap_or_default())
    }

    /// Writes entries, replacing any existing entries from the first one's index onwards. They are
    /// readable immediately, and durable after [`Self::sync`]. A batch is split between segments
    /// only [on request](Self::start_segment_at).
    ///
    /// # Errors
    ///
    /// - [`WalError::BelowCommit`], [`WalError::Gap`], [`WalError::TooLarge`]: the batch was
    ///   rejected and the WAL is unchanged.
    /// - [`WalError::NoSpace`]: the batch was rejected and may be retried once space is available.
    ///   If the WAL is reopened before then, it may contain a prefix of the batch.
    /// - [`WalError::Poisoned`]: a write or sync failed; the WAL accepts no more writes.
    pub fn append(&mut self, entries: &[Entry]) -> Result<(), WalError> {
        self.check_not_poisoned()?;
        let Some(first) = entries.first() else {
            return Ok(());
        };
        let bytes = self.check_batch(first, entries)?;
        if let Some(start) = self.segment_start.take().filter(|_| self.has_space) {
            let (before, rest) = entries.split_at(entries.partition_point(|it| it.index < start));
            self.append(before)?;
            self.try_rotate(bytes, self.smallest_segment())?;
            return self.append(rest);
        }
        self.rotate_if_full(bytes)?;
        self.finish_segment()?;
        let seed = self.active.seed;
        self.buffer.clear();
        for entry in entries {
            WalRecord::entry(entry, self.synced_offset).encode(seed, &mut self.buffer);
        }
        self.write_buffer()?;
        self.synced_index = self.synced_index.min(first.index - 1);
        entries.iter().for_each(|entry| self.index_entry(entry));
        Ok(())
    }

    /// The term of the entry at `index`, which may be the compaction point (0 before the first
    /// entry); `None` if out of range.
    pub fn term(&self, index: u64) -> Option<u64> {
        self.table.term(index)
    }

    /// First index that can be read; one more than the last if there are no entries.
    pub const fn first_index(&self) -> u64 {
        self.table.base().index + 1
    }

    /// The last index, synced or not. If there are no entries, the index of the last compacted
    /// entry.
    pub fn last_index(&self) -> u64 {
        self.table.last().index
    }

    /// The last index that is synced and has not been replaced since.
    pub const fn synced_index(&self) -> u64 {
        self.synced_index
    }

    /// Whether entries were appended since the last sync.
    pub const fn has_unsynced(&self) -> bool {
        self.offset > self.synced_offset
    }

    /// The stored hard state.
    pub const fn hard_state(&self) -> HardState {
        self.metadata.contents().hard_state
    }

    /// Stores term, vote and commit index durably; does nothing if they are unchanged.
    ///
    /// The commit index is capped at [`Self::synced_index`], because a log that ends before its
    /// commit index is treated as corrupt. It never drops below the stored commit index.
    ///
    /// # Errors
    ///
    /// After an error it is unknown whether the old or the new hard state is on disk.
    ///
    /// - [`WalError::NoSpace`]: the same call may be retried once space is available.
    /// - [`WalError::Poisoned`]: a write or sync failed.
    pub fn store_hard_state(&mut self, hard_state: HardState) -> Result<(), WalError> {
        self.check_not_poisoned()?;
        let stored = self.hard_state();
        // A write that failed on a full disk may have left part of its batch behind. After a
        // reopen, that part would replace existing entries. So do not advance the commit index
        // until it is erased.
        self.finish_segment().or_else(|_| self.check_not_poisoned())?;
        let known = if self.is_finished() { hard_state.commit.min(self.synced_index) } else { 0 };
        let commit = known.max(stored.commit);
        let hard_state = HardState { commit, ..hard_state };
        if hard_state == stored {
            return Ok(());
        }
        self.store(|contents| contents.hard_state = hard_state)
    }

    /// The bootstrap blob; empty until one is stored.
    pub const fn bootstrap(&self) -> &Bytes {
        &self.metadata.contents().bootstrap
    }

    /// Durably stores a blob of up to 64 KiB with the directory, such as its initial configuration.
    ///
    /// # Errors
    ///
    /// - [`WalError::TooLarge`]: nothing was written.
    /// - [`WalError::NoSpace`]: the same call may be retried once space is available.
    /// - [`WalError::Poisoned`]: a write or sync failed.
    pub fn store_bootstrap(&mut self, blob: Bytes) -> Result<(), WalError> {
        self.check_not_poisoned()?;
        if blob.len() > BLOB_BYTES_MAX {
            let bytes = blob.len() as u64;
            return Err(WalError::TooLarge { bytes, bytes_max: BLOB_BYTES_MAX as u64 });
        }
        self.store(|contents| contents.bootstrap = blob)
    }

    /// Durably discards a WAL that was never appended to. [`Self::open`] then creates a new one in
    /// its place, with any identity.
    ///
    /// # Errors
    ///
    /// [`WalError`]: its files could not be removed.
    pub fn discard(mut self) -> Result<(), WalError> {
        self.check_not_poisoned()?;
        self.store(|contents| *contents = SlotContents::new(contents.identity.clone()))
    }

    /// Durably raises the format version, so that builds that do not support it reject the
    /// directory. Call this before writing anything those builds would misinterpret.
    ///
    /// # Errors
    ///
    /// As for [`Self::store_hard_state`].
    pub fn require_format(&mut self, version: u32) -> Result<(), WalError> {
        debug_assert!(version <= FORMAT_VERSION, "this build does not support that format");
        self.check_not_poisoned()?;
        if version <= self.metadata.contents().version {
            return Ok(());
        }
        self.store(|contents| contents.version = version)
    }

    /// The last compacted entry; zeros if nothing was compacted.
    pub const fn compaction(&self) -> Point {
        self.table.base()
    }

    /// Drops entries up to and including `index`, which a snapshot covers, and deletes the segments
    /// that held only those. Does nothing if they are already compacted.
    ///
    /// `index` must be committed; the stored commit index is raised to it.
    ///
    /// # Errors
    ///
    /// - [`WalError::OutOfRange`]: the entry is not synced; nothing was done.
    /// - [`WalError::NoSpace`]: nothing was compacted; the call may be retried.
    /// - [`WalError::Io`]: a segment could not be deleted; the next open deletes it.
    /// - [`WalError::Poisoned`]: a write or sync failed.
    pub fn compact(&mut self, index: u64) -> Result<(), WalError> {
        self.check_not_poisoned()?;
        if index < self.first_index() {
            return Ok(());
        }
        let point = match self.table.term(index) {
            Some(term) if index <= self.synced_index => Point { index, term },
            _ => return Err(WalError::OutOfRange { high: index, last: self.synced_index }),
        };
        self.finish_segment()?;
        let first_sequence = match self.table.segment(index + 1) {
            Some((sequence, _)) => sequence,
            None => self.active.name.sequence,
        };
        self.store(|contents| {
            contents.compaction = point;
            contents.first_sequence = first_sequence;
            contents.hard_state.commit = contents.hard_state.commit.max(index);
        })?;
        self.table.compact(point);
        self.window.compact(index);
        self.delete_segments_before(first_sequence)
    }

    /// Drops all entries; the log continues after `point`, the last entry of a snapshot. The stored
    /// commit index is raised to `point`.
    ///
    /// # Errors
    ///
    /// - [`WalError::BelowCommit`]: the snapshot is older than the local commit index.
    /// - [`WalError::NoSpace`]: the disk is full; the only operation allowed next is the same
    ///   reset.
    /// - [`WalError::Io`]: a segment could not be deleted; the next open deletes it.
    /// - [`WalError::Poisoned`]: a write or sync failed.
    pub fn reset_to(&mut self, point: Point) -> Result<(), WalError> {
        self.check_not_poisoned()?;
        let commit = self.hard_state().commit.max(self.compaction().index);
        if point.index < commit {
            return Err(WalError::BelowCommit { index: point.index, commit });
        }
        let segment = self.segment_after(point)?;
        let sequence = segment.name.sequence;
        let stored = self.store(|contents| {
            contents.tail = WalTail { sequence, offset: START };
            contents.compaction = point;
            contents.first_sequence = sequence;
            contents.hard_state.commit = contents.hard_state.commit.max(point.index);
        });
        if let Err(error) = stored {
            self.prepared = Some(segment);
            return Err(error);
        }
        self.activate(segment);
        self.table = EntryTable::new(point);
        self.window = TailCache::new(self.options.window_bytes_max);
        self.synced_index = point.index;
        self.delete_segments_before(sequence)
    }
}

/// Private helpers.
impl Wal {
    fn write_buffer(&mut self) -> Result<(), WalError> {
        if let Err(error) = self.active.write(&self.buffer, self.offset) {
            let error = self.failed(error);
            let bytes = u32::try_from(self.buffer.len()).expect("`check_batch` bounds the sizes");
            self.unfinished = self.offset + bytes;
            self.check_not_poisoned()?;
            // If this also fails for lack of space, it is retried before the next write.
            self.finish_segment().or_else(|_| self.check_not_poisoned())?;
            return Err(error);
        }
        Ok(())
    }

    fn free_bytes(&self) -> u64 {
        u64::from(self.active.allocated - self.offset)
    }

    fn check_not_poisoned(&self) -> Result<(), WalError> {
        match &self.poison {
            Some(reason) => Err(WalError::Poisoned { reason: reason.clone() }),
            None => Ok(()),
        }
    }

    /// Validates a batch against the log and returns its encoded size.
    fn check_batch(&self, first: &Entry, entries: &[Entry]) -> Result<u64, WalError> {
        let commit = self.hard_state().commit.max(self.compaction().index);
        if first.index <= commit {
            return Err(WalError::BelowCommit { index: first.index, commit });
        }
        let before = first.index - 1;
        let mut last = match self.table.term(before) {
            Some(term) => Point { index: before, term },
            None => self.table.last(),
        };
        let mut bytes = 0;
        for entry in entries {
            if entry.index != last.index + 1 || entry.term < last.term {
                let index = entry.index;
                let term = entry.term;
                let Point { index: after, term: after_term } = last;
                return Err(WalError::Gap { index, term, after, after_term });
            }
            if entry.data.len() > PAYLOAD_BYTES_MAX {
                let bytes = entry.data.len() as u64;
                let bytes_max = PAYLOAD_BYTES_MAX as u64;
                return Err(WalError::TooLarge { bytes, bytes_max });
            }
            last = Point { index: entry.index, term: entry.term };
            bytes += encoded_bytes(entry.data.len()) as u64;
        }
        if bytes > BATCH_BYTES_MAX {
            return Err(WalError::TooLarge { bytes, bytes_max: BATCH_BYTES_MAX });
        }
        Ok(bytes)
    }

    /// Indexes and caches an entry that was written at the current offset.
    fn index_entry(&mut self, entry: &Entry) {
        let at = Point { index: entry.index, term: entry.term };
        let bytes = to_u32(encoded_bytes(entry.data.len()));
        self.table.put(at, self.active.name.sequence);
        self.outline.put(at, bytes);
        self.window.push(entry.clone());
        self.offset += bytes;
    }

    /// Durably updates the metadata, including the synced tail position.
    fn store(&mut self, change: impl FnOnce(&mut SlotContents)) -> Result<(), WalError> {
        let mut contents = self.metadata.contents().clone();
        contents.tail = WalTail { sequence: self.active.name.sequence, offset: self.synced_offset };
        change(&mut contents);
        self.metadata.store(contents).map_err(|error| self.failed(error))
    }

    /// Deletes the segments that the metadata no longer references, oldest first.
    fn delete_segments_before(&mut self, sequence: u32) -> Result<(), WalError> {
        let mut result = Ok(());
        let mut deleted = false;
        while let Some(old) = self.sealed.pop_before(sequence) {
            deleted = true;
            self.expire_free_space();
            index::remove(&*self.disk, &index::path_of(&old));
            if let Err(error) = self.disk.remove(&old) {
                result = Err(WalError::io("delete", &old)(error));
            }
        }
        if deleted && let Err(error) = self.disk.sync_dir(&self.dir) {
            let error = WalError::io("sync", &self.dir)(error);
            return Err(self.failed(error));
        }
        result
    }
}
