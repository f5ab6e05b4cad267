//! A replica's storage: the WAL, the metadata and the snapshots in one directory.
//!
//! Only [`Store::persist`] writes entries, term and vote, and the guarantees of the core depend
//! on its write order. The log is shared with the core, which reads old entries from it.
//!
//! Touches the disk only through [`wal::Disk`], so simulations run the same code.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};

use super::condemned;
use super::error::StoreError;
use super::scrub::{self, ScrubStep, Scrubber};
use super::snapshot::{LoadedSnapshots, SnapshotFiles};
use super::unsynced_mark::{self, Confidence};
use super::writer::Writer;
use crate::applied_log::FailedRead;
use crate::consensus::membership::Bootstrap;
use crate::consensus::{Log, LogError, Persist, Snapshot};
use crate::id::NodeId;
use crate::machine::StateMachine;
use crate::options::SyncMode;
use crate::time::Time;
use crate::time::histogram::Histogram;
use crate::wal::{self, Disk, Entry, HardState, Identity, Point, Wal, WalError};

/// How often a store on a full disk retries setting its sync mode.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// The persistent storage of one replica.
#[derive(Debug)]
pub struct Store {
    wal: Arc<Mutex<Wal>>,
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    confidence: Confidence,
    mode: SyncMode,
    /// The requested sync mode and the time of the next retry, if the disk was too full for the
    /// unsynced-writes marker.
    wanted: Option<(SyncMode, Time)>,
    /// When [`Self::sync_due`] first found unsynced writes.
    unsynced_since: Option<Time>,
    identity: Identity,
    bootstrap: Bootstrap,
    files: SnapshotFiles,
    loaded: LoadedSnapshots,
    syncs: Arc<Histogram>,
}

/// The log of a [`Store`], for reading.
#[derive(Clone, Debug)]
pub struct SharedLog(Arc<Mutex<Wal>>);

impl Store {
    /// Creates the directory of a new replica, or completes one whose creation was interrupted.
    ///
    /// # Errors
    ///
    /// [`StoreError`]: the directory is not usable. It is safe to call this again.
    pub fn create(
        disk: Arc<dyn Disk>,
        dir: &Path,
        options: wal::Options,
        node: NodeId,
        raft_id: u64,
        bootstrap: &Bootstrap,
    ) -> Result<Self, StoreError> {
        // An interrupted attempt may have used another cluster id. That id depends on the Raft ids
        // of all initial members, and one of them may have lost its directory since.
        if let Some(existing) = Wal::identity(disk.as_ref(), dir)?
            && (&existing.node, existing.raft_id) == (&node, raft_id)
            && existing.cluster != bootstrap.cluster_id()
            && Wal::bootstrap_in(disk.as_ref(), dir)?.is_empty()
        {
            let (wal, _) = Wal::open(Arc::clone(&disk), dir, options, existing)?;
            wal.discard()?;
        }
        // The log starts after the bootstrap entry, as if that had been installed from a snapshot.
        let point = Point { index: Bootstrap::INDEX, term: Bootstrap::TERM };
        let nothing = |_: &mut Wal| Ok(point);
        let identity = Identity { cluster: bootstrap.cluster_id(), node, raft_id };
        Self::create_with(disk, dir, options, identity, bootstrap, point, nothing)
    }

    /// Like [`Self::create`], but the log starts after `base` and is populated by `fill`, which
    /// returns the last entry. All entries count as committed.
    pub(crate) fn create_with(
        disk: Arc<dyn Disk>,
        dir: &Path,
        options: wal::Options,
        identity: Identity,
        bootstrap: &Bootstrap,
        base: Point,
        fill: impl FnOnce(&mut Wal) -> Result<Point, StoreError>,
    ) -> Result<Self, StoreError> {
        let (mut wal, _) = Wal::open(Arc::clone(&disk), dir, options, identity.clone())?;
        if wal.bootstrap().is_empty() {
            wal.reset_to(base)?;
            let Point { index: commit, term } = fill(&mut wal)?;
            wal.sync()?;
            wal.store_hard_state(HardState { term, vote: 0, commit })?;
            // Store the members last: their presence marks the directory as complete.
            wal.store_bootstrap(bootstrap.encode())?;
        }
        Self::with(disk, dir, wal, identity)
    }

    /// Opens a replica's directory. Returns `None` if it has not been created yet.
    ///
    /// # Errors
    ///
    /// [`StoreError`]: the directory is in use, damaged or incomplete.
    pub fn open(
        disk: Arc<dyn Disk>,
        dir: &Path,
        options: wal::Options,
    ) -> Result<Option<Self>, StoreError> {
        let Some(identity) = Wal::identity(disk.as_ref(), dir)? else { return Ok(None) };
        let condemned = condemned::read(disk.as_ref(), dir);
        let io = |source| WalError::Io { operation: "read", file: dir.to_path_buf(), source };
        if let Some(reason) = condemned.map_err(io)? {
            return Err(StoreError::Condemned { dir: dir.to_path_buf(), reason });
        }
        let (wal, _) = Wal::open(Arc::clone(&disk), dir, options, identity.clone())?;
        Self::with(disk, dir, wal, identity).map(Some)
    }

    /// Whether all writes from before the directory was opened are still present.
    pub fn confidence(&self) -> Confidence {
        self.confidence
    }

    /// Sets when writes are synced [default: [`SyncMode::Always`]]. All earlier writes are already
    /// synced, since opening a WAL syncs it. Check [`Self::confidence`] first, because this call
    /// overwrites the unsynced-writes marker, the only record that writes may have been lost.
    ///
    /// # Errors
    ///
    /// [`StoreError`]: the directory must not be written without syncing. A full disk is not an error: every write is synced until there is space for the marker.
    pub fn begin(&mut self, mode: SyncMode) -> Result<(), StoreError> {
        let disk = self.disk.as_ref();
        let dir = self.dir.as_path();
        // No write may be left unsynced before the marker exists.
        self.mode = SyncMode::Always;
        self.wanted = None;
        let marked = match mode {
            SyncMode::Always => unsynced_mark::unmark(disk, dir),
            SyncMode::Interval(_) | SyncMode::Never => match unsynced_mark::mark(disk, dir) {
                Ok(()) => {
                    self.mode = mode;
                    Ok(())
                }
                Err(error) if wal::is_full(&error) => {
                    self.wanted = Some((mode, Time::ZERO));
                    unsynced_mark::unmark(disk, dir)
                }
                failed => failed,
            },
        };
        marked.map_err(|source| StoreError::Mark { file: unsynced_mark::file(dir), source })
    }

    /// Retries setting the requested sync mode once per second, if the disk was full. Returns
    /// whether [`Self::mode`] has changed.
    pub(crate) fn retry_sync_mode(&mut self, now: Time) -> bool {
        let Some((mode, _)) = self.wanted.filter(|(_, due)| *due <= now) else { return false };
        if let Err(error) = self.begin(mode) {
            tracing::warn!(%error, "failed to set the sync mode; syncing every write");
        }
        self.wanted = self.wanted.map(|(mode, _)| (mode, now + RETRY_INTERVAL));
        self.mode != SyncMode::Always
    }

    /// Records after a disk failure that acknowledged writes may be lost. Does nothing if every
    /// write was synced.
    ///
    /// # Errors
    ///
    /// [`StoreError`]: the failed disk may reject this write too.
    pub(crate) fn doubt(&self) -> Result<(), StoreError> {
        if self.mode == SyncMode::Always {
            return Ok(());
        }
        let dir = self.dir.as_path();
        let doubted = unsynced_mark::doubt(self.disk.as_ref(), dir);
        doubted.map_err(|source| StoreError::Mark { file: unsynced_mark::file(dir), source })
    }

    /// When unsynced writes have to be synced, if there are any.
    pub fn poll_timeout(&self) -> Option<Time> {
        match self.mode {
            SyncMode::Interval(interval) => self.unsynced_since.map(|since| since + interval),
            SyncMode::Always | SyncMode::Never => None,
        }
    }

    /// Whether the sync interval has elapsed since this method first saw unsynced writes. A driver
    /// calls this in every turn.
    pub fn sync_due(&mut self, now: Time) -> bool {
        if !self.wal.lock().has_unsynced() {
            self.unsynced_since = None;
            return false;
        }
        let since = *self.unsynced_since.get_or_insert(now);
        let due = matches!(self.mode, SyncMode::Interval(interval) if now >= since + interval);
        if due {
            self.unsynced_since = None;
        }
        due
    }

    /// Syncs everything and records a clean shutdown in the directory. Also stores the commit
    /// index, so that the next start can apply up to it immediately.
    ///
    /// # Errors
    ///
    /// [`StoreError`]: the next start may not recognize this as a clean shutdown.
    pub fn close(&mut self, commit: u64) -> Result<(), StoreError> {
        self.wal.lock().sync()?;
        match self.store_commit(commit) {
            // The disk is full. The commit index is optional: after a restart, the leader supplies
            // it.
            Err(error) if error.is_retryable() => {}
            stored => stored?,
        }
        self.begin(SyncMode::Always)
    }

    /// When writes are synced.
    pub fn mode(&self) -> SyncMode {
        self.mode
    }

    /// Writes everything in `persist`, and syncs it unless [`Self::begin`] set another mode.
    /// Afterwards, [`Core::persisted`](crate::Core::persisted) may be called.
    ///
    /// # Errors
    ///
    /// [`StoreError`]: if it [is retryable](StoreError::is_retryable), the disk is full, and the same write
    /// may be repeated; otherwise [`Core::fail`](crate::Core::fail) has to be called.
    pub fn persist(&mut self, persist: &Persist) -> Result<(), StoreError> {
        self.writer().persist(persist, || {})
    }

    /// Whether the term and vote in `persist` are on disk, even if its entries are not.
    pub(crate) fn has_promised(&self, persist: &Persist) -> bool {
        let stored = self.hard_state();
        persist.hard_state.is_none_or(|it| (it.term, it.vote) == (stored.term, stored.vote))
    }

    /// Creates a writer for use on another thread.
    pub fn writer(&self) -> Writer {
        let wal = Arc::clone(&self.wal);
        let syncs = Arc::clone(&self.syncs);
        Writer { wal, files: self.files.clone(), mode: self.mode, syncs }
    }

    /// The sync latency histogram.
    pub(crate) fn syncs(&self) -> Arc<Histogram> {
        Arc::clone(&self.syncs)
    }

    /// Stores a commit index, at most
    /// [`Core::durable_commit`](crate::Core::durable_commit), so that the next start can
    /// apply up to it immediately. A driver calls this at shutdown; it is not needed for safety.
    ///
    /// # Errors
    ///
    /// [`StoreError`]: it was not stored.
    pub fn store_commit(&mut self, commit: u64) -> Result<(), StoreError> {
        let mut wal = self.wal.lock();
        let hard_state = wal.hard_state();
        if commit > hard_state.commit {
            wal.store_hard_state(HardState { commit, ..hard_state })?;
        }
        Ok(())
    }

    /// Marks the directory so that no replica can start on it again.
    ///
    /// # Errors
    ///
    /// Any disk error; the next start may then succeed.
    pub fn condemn(&self, reason: &str) -> io::Result<()> {
        condemned::write(self.disk.as_ref(), &self.dir, reason)
    }

    /// Starts a scrub pass over all files that are no longer written.
    pub(crate) fn scrubber(&self) -> Scrubber {
        let disk = Arc::clone(&self.disk);
        let identity = self.identity.clone();
        let wal = self.wal.lock();
        let mut segments = wal.sealed();
        segments.push(wal.active_path().to_path_buf());
        drop(wal);
        Scrubber::new(disk, identity, self.files.clone(), segments)
    }

    /// Makes the WAL leave this many bytes of disk space free when it grows.
    pub fn leave_free(&mut self, bytes: u64) {
        self.wal.lock().leave_free(bytes);
    }

    /// Locks the WAL.
    pub(crate) fn wal(&self) -> MutexGuard<'_, Wal> {
        self.wal.lock()
    }

    /// Whether [`Self::find_room`] has work to do.
    pub(crate) fn needs_space(&self) -> bool {
        self.wal.lock().needs_space()
    }

    /// Reserves disk space so that [`Self::begin_after`] cannot fail on a full disk.
    pub(crate) fn prepare_to_begin_after(&mut self, point: Point) -> Result<(), StoreError> {
        Ok(self.wal.lock().prepare_reset(point)?)
    }

    /// Whether there is space for more entries. If the disk was full, this tries to allocate space
    /// again.
    ///
    /// # Errors
    ///
    /// [`StoreError`]: the disk failed permanently.
    pub fn find_room(&mut self) -> Result<bool, StoreError> {
        Ok(self.wal.lock().find_room()?)
    }

    /// Whether the last attempt to allocate disk space succeeded.
    pub fn has_room(&self) -> bool {
        self.wal.lock().has_room()
    }

    /// The log, for [`Setup::log`](crate::Setup::log).
    pub fn log(&self) -> SharedLog {
        SharedLog(Arc::clone(&self.wal))
    }

    /// Repeats a read that has failed, and reports a further failure as scrubbing does.
    pub(crate) fn reread(&self, read: FailedRead) -> Option<ScrubStep> {
        self.wal.lock().entries(read.from, read.end, read.bytes_max).err().map(scrub::of_log)
    }

    /// The stored hard state.
    pub fn hard_state(&self) -> HardState {
        self.wal.lock().hard_state()
    }

    /// The identity of the directory.
    pub fn identity(&self) -> &Identity {
        &self.identity
    }

    /// The cluster's initial members.
    pub fn bootstrap(&self) -> &Bootstrap {
        &self.bootstrap
    }

    /// The snapshot files, for [`Job`](crate::Job)s.
    pub fn files(&self) -> &SnapshotFiles {
        &self.files
    }

    /// The newest snapshot when the directory was opened.
    pub fn snapshot(&self) -> Option<&Snapshot> {
        self.loaded.newest.as_ref()
    }

    /// The older snapshots on disk, in ascending order. The log has all entries after each of them.
    pub fn older_snapshots(&self) -> &[Point] {
        &self.loaded.older
    }

    /// Restores a machine from [`Self::snapshot`]; does nothing if there is none.
    ///
    /// # Errors
    ///
    /// [`StoreError`]: the machine is unchanged.
    pub fn restore(&self, machine: &mut impl StateMachine) -> Result<(), StoreError> {
        if let Some(snapshot) = self.snapshot() {
            machine.restore(&mut self.files.open(snapshot.point)?)?;
        }
        Ok(())
    }

    /// Records the agreed feature level, so that builds that do not support it refuse to open the
    /// directory.
    pub(crate) fn agree(&self, level: u32) -> Result<(), StoreError> {
        Ok(self.wal.lock().require_format(level)?)
    }

    /// Resets the log to start after a snapshot that is on disk.
    ///
    /// # Errors
    ///
    /// [`StoreError`]: the replica must stop.
    pub fn begin_after(&mut self, point: Point, hard_state: HardState) -> Result<(), StoreError> {
        begin_after(&mut self.wal.lock(), point, hard_state)
    }

    /// Drops entries up to and including `index`, which a durable snapshot contains.
    ///
    /// # Errors
    ///
    /// [`StoreError`]: the entries may or may not have been dropped.
    pub fn compact(&mut self, index: u64) -> Result<(), StoreError> {
        self.writer().compact(index)
    }

    /// The disk and the path of the directory.
    pub(crate) fn place(&self) -> (&dyn Disk, &Path) {
        (self.disk.as_ref(), &self.dir)
    }

    fn with(
        disk: Arc<dyn Disk>,
        dir: &Path,
        mut wal: Wal,
        identity: Identity,
    ) -> Result<Self, StoreError> {
        if wal.bootstrap().is_empty() {
            return Err(StoreError::Incomplete { identity });
        }
        let confidence = unsynced_mark::confidence(disk.as_ref(), dir);
        let confidence = confidence
            .map_err(|source| StoreError::Mark { file: unsynced_mark::file(dir), source })?;
        let bootstrap = Bootstrap::decode(wal.bootstrap())?;
        let files = SnapshotFiles::new(Arc::clone(&disk), dir, identity.cluster);
        files.sweep()?;
        let mut loaded = files.load(wal.compaction().index)?;
        // The feature level may have been raised by a snapshot rather than by a log entry.
        if let Some(newest) = &loaded.newest {
            wal.require_format(newest.membership.level())?;
        }
        if let Some(Snapshot { point, .. }) = loaded.newest
            && wal.term(point.index) != Some(point.term)
        {
            // The snapshot was received, and the power failed before the log was updated. The
            // entries in the log are older, or were never committed.
            let hard_state = wal.hard_state();
            begin_after(&mut wal, point, hard_state)?;
        }
        // The replica applies these entries, and may have to send them to be elected.
        wal.check_after(loaded.newest.as_ref().map_or(0, |newest| newest.point.index))?;
        let reached = wal.compaction().index;
        loaded.older.retain(|older| older.index >= reached);
        let dir = dir.to_path_buf();
        let mode = SyncMode::Always;
        let wal = Arc::new(Mutex::new(wal));
        let unsynced_since = None;
        let wanted = None;
        Ok(Self {
            wal,
            disk,
            dir,
            confidence,
            mode,
            wanted,
            unsynced_since,
            identity,
            bootstrap,
            files,
            loaded,
            syncs: Arc::default(),
        })
    }
}

impl SharedLog {
    pub(super) fn new(wal: Wal) -> Self {
        Self(Arc::new(Mutex::new(wal)))
    }
}

impl Log for SharedLog {
    fn entries(&self, low: u64, high: u64, bytes_max: u64) -> Result<Vec<Entry>, LogError> {
        let entries = self.0.lock().entries(low, high, bytes_max);
        entries.map_err(|error| LogError { reason: error.to_string() })
    }

    fn term(&self, index: u64) -> Option<u64> {
        self.0.lock().term(index)
    }

    fn first_index(&self) -> u64 {
        self.0.lock().first_index()
    }

    fn last_index(&self) -> u64 {
        self.0.lock().last_index()
    }
}

/// Stores the term first, so that the log never starts at a term that the replica has not stored.
fn begin_after(wal: &mut Wal, point: Point, hard_state: HardState) -> Result<(), StoreError> {
    let vote = if hard_state.term >= point.term { hard_state.vote } else { 0 };
    let term = hard_state.term.max(point.term);
    let commit = wal.hard_state().commit;
    wal.store_hard_state(HardState { term, vote, commit })?;
    wal.reset_to(point)?;
    Ok(())
}

#[cfg(test)]
mod tests;
