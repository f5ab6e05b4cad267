//! Shell: Writes a replica's WAL without blocking anything but that replica.
//!
//! Any disk may hang, for example when a backup freezes it. Writing on the replica's own thread
//! would then block every other task on that thread, such as the application's handlers, so writes
//! run on a separate thread. Waking a sleeping thread takes as long as a write on a fast disk.
//! While writes are back to back, the replica therefore busy-polls briefly for the result before it
//! sleeps, yielding to other tasks between polls.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use zmesh_base::polling::{Contention, Saturation};

use super::blocking_thread::{DiskThread, PendingCall};
use super::error::StoreError;
use super::snapshot::SnapshotFiles;
use crate::consensus::Persist;
use crate::consensus::membership::decode_level;
use crate::machine::FEATURE_LEVEL;
use crate::options::SyncMode;
use crate::time::histogram::Histogram;
use crate::time::{Clock, Time};
use crate::wal::{Entry, EntryKind, FORMAT_VERSION, HardState, Wal};

/// How long the replica busy-polls for the completion of a write before it sleeps.
const POLL_DURATION: Duration = Duration::from_micros(200);
/// The average write latency at or above which a disk counts as slow.
const SLOW_FROM: Duration = Duration::from_millis(5);

/// A directory's format version is its agreed feature level, so a build that does not support the
/// log's content rejects it with a clear error.
const _: () = assert!(FEATURE_LEVEL == FORMAT_VERSION);

/// The write handle to a replica's WAL.
#[derive(Clone, Debug)]
pub struct Writer {
    pub(crate) wal: Arc<Mutex<Wal>>,
    pub(crate) files: SnapshotFiles,
    pub(crate) mode: SyncMode,
    /// The sync latency histogram.
    pub(crate) syncs: Arc<Histogram>,
}

impl Writer {
    /// See [`Store::persist`](crate::Store::persist). `readable` is called once the
    /// entries are written and only the sync remains; the log can be read from then on.
    pub(crate) fn persist(
        &self,
        persist: &Persist,
        readable: impl FnOnce(),
    ) -> Result<(), StoreError> {
        let mut wal = self.wal.lock();
        if let Some(level) = persist.entries.iter().filter_map(agreed_in).max() {
            wal.require_format(level)?;
        }
        let Some(hard_state) = persist.hard_state else {
            wal.append(&persist.entries)?;
            if self.mode != SyncMode::Always {
                return Ok(());
            }
            let unsynced = wal.unsynced();
            drop(wal);
            readable();
            let synced = self.timed(|| unsynced.sync());
            return Ok(self.wal.lock().synced(&unsynced, synced)?);
        };
        let replaced = persist.entries.first().map_or(u64::MAX, |first| first.index);
        // Store the term and vote first, so that the log never has entries from a term that the
        // replica could lose. The entries overwritten below were never committed, so the stored
        // commit index must exclude them until they are gone.
        let commit = hard_state.commit.min(replaced - 1);
        wal.sync()?;
        wal.store_hard_state(HardState { commit, ..hard_state })?;
        // The previous attempt may have written the entries and then hit a full disk.
        if !persist.entries.is_empty() && !has(&wal, &persist.entries) {
            wal.append(&persist.entries)?;
            wal.sync()?;
        }
        // Store the commit index last if it covers new entries: a membership change that is about
        // to be applied must not be lost.
        if hard_state.commit >= replaced {
            wal.store_hard_state(hard_state)?;
        }
        Ok(())
    }

    /// See [`Store::find_room`](crate::Store::find_room).
    pub(crate) fn find_room(&self) -> Result<bool, StoreError> {
        Ok(self.wal.lock().find_room()?)
    }

    /// See [`Store::compact`](crate::Store::compact).
    pub(crate) fn compact(&self, index: u64) -> Result<(), StoreError> {
        let mut wal = self.wal.lock();
        // Only synced entries can be dropped.
        wal.sync()?;
        Ok(wal.compact(index)?)
    }

    /// Syncs everything that was written.
    ///
    /// # Errors
    ///
    /// [`StoreError`]: the sync failed, so the writes may be lost.
    pub fn sync(&self) -> Result<(), StoreError> {
        let mut wal = self.wal.lock();
        Ok(self.timed(|| wal.sync())?)
    }

    fn timed<T>(&self, sync: impl FnOnce() -> T) -> T {
        let clock = Clock::start();
        let synced = sync();
        self.syncs.record(clock.now().since_start());
        synced
    }
}

/// The new agreed feature level, if this entry sets one.
fn agreed_in(entry: &Entry) -> Option<u32> {
    if entry.kind == EntryKind::Membership { decode_level(&entry.data) } else { None }
}

/// A write and its result.
pub(crate) type FinishedWrite = (Persist, Result<(), StoreError>);

/// The state of a write when [`DiskWaiter::write`] returns.
#[derive(Debug)]
pub(crate) enum Begun {
    /// The write has finished.
    Done(FinishedWrite),
    /// Nothing else may be written until this write [finishes](DiskWaiter::finish).
    Syncing(Syncing),
}

/// A write that is being synced in another thread.
#[derive(Debug)]
pub(crate) struct Syncing {
    job: PendingCall<FinishedWrite>,
    began: Time,
    is_readable: tokio::sync::oneshot::Receiver<()>,
}

impl Syncing {
    pub(crate) const fn began(&self) -> Time {
        self.began
    }

    /// Waits until only the sync is left, and the log can be read.
    pub(crate) async fn readable(&mut self) {
        // A dropped sender means that the write has finished.
        drop((&mut self.is_readable).await);
    }
}

/// Whether the log ends with these entries, compared by index and term.
fn has(wal: &Wal, entries: &[Entry]) -> bool {
    entries.last().is_some_and(|last| last.index == wal.last_index())
        && entries.iter().all(|entry| wal.term(entry.index) == Some(entry.term))
}

/// Measures how long recent writes took, and decides how to wait for the next one.
#[derive(Debug)]
pub(crate) struct DiskWaiter {
    clock: Clock,
    worker: DiskThread,
    /// The average write latency at or above which the replica sleeps instead of polling.
    sleeps_from: Duration,
    average: Duration,
    contention: Contention,
    /// When the last disk task ended, and whether the tasks are back to back.
    ended: Time,
    saturation: Saturation,
}

impl DiskWaiter {
    pub(crate) fn new(clock: Clock, blocks: bool, sleeps_from: Duration) -> Self {
        let worker = DiskThread::new(blocks);
        let contention = Contention::default();
        let ended = clock.now();
        let saturation = Saturation::default();
        Self { clock, worker, sleeps_from, average: Duration::ZERO, contention, ended, saturation }
    }

    /// Whether recent writes took much longer than on a healthy disk.
    pub(crate) fn is_slow(&self) -> bool {
        self.average >= SLOW_FROM
    }

    /// Whether recent writes were so fast that a wake-up is a considerable part of one.
    pub(crate) fn is_fast(&self) -> bool {
        self.average < self.sleeps_from.min(SLOW_FROM)
    }

    /// How long the node may busy-poll during the next write; zero unless the disk is fast.
    pub(crate) fn worth_polling(&self) -> Duration {
        if self.is_fast() { self.sleeps_from.min(SLOW_FROM) } else { Duration::ZERO }
    }

    /// Starts a write. Unless polling sees its end, this returns before it finishes.
    pub(crate) async fn write(&mut self, writer: Writer, persist: Persist) -> Begun {
        let began = self.clock.now();
        let (readable, is_readable) = tokio::sync::oneshot::channel();
        let mut job = self.worker.run(move || {
            let readable = || {
                // The receiver is gone if the runtime is shutting down.
                let _ = readable.send(());
            };
            let result = writer.persist(&persist, readable);
            (persist, result)
        });
        self.look_for_end(&job, began).await;
        if job.is_finished() {
            let written = job.result().await;
            self.took(began);
            return Begun::Done(written);
        }
        Begun::Syncing(Syncing { job, began, is_readable })
    }

    /// Waits for a write to finish.
    ///
    /// # Cancel safety
    ///
    /// Cancel safe: it may be called again.
    pub(crate) async fn finish(&mut self, syncing: &mut Syncing) -> FinishedWrite {
        let written = syncing.job.result().await;
        self.took(syncing.began);
        written
    }

    /// Runs a disk task and waits for its result.
    pub(crate) async fn until_done<T: Send + 'static>(
        &mut self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> T {
        let began = self.clock.now();
        let mut task = self.worker.run(work);
        self.look_for_end(&task, began).await;
        let done = task.result().await;
        self.took(began);
        done
    }

    /// Briefly busy-polls for the completion of `task`, which started at `began`, yielding to other
    /// tasks in between. Returns immediately unless the disk is fast and hardly ever idle.
    async fn look_for_end<T>(&mut self, task: &PendingCall<T>, began: Time) {
        let clock = self.clock;
        let instant = |time| clock.instant(time).into_std();
        let idle = began.saturating_since(self.ended).saturating_sub(POLL_DURATION);
        self.saturation.idled(idle, instant(began));
        let polls = self.average < self.sleeps_from && self.saturation.is_saturated(instant(began));
        while polls && !task.is_finished() {
            let now = clock.now();
            if now - began >= POLL_DURATION || !self.contention.allows_polling(instant(now)) {
                return;
            }
            std::thread::yield_now();
            self.contention.yielded(instant(now), instant(clock.now()));
            if !task.is_finished() {
                tokio::task::yield_now().await;
            }
        }
    }

    /// Updates the moving average of the write latency, which smooths out a single slow write.
    fn took(&mut self, began: Time) {
        self.ended = self.clock.now();
        let took = self.ended.saturating_since(began);
        self.average = (self.average * 7 + took) / 8;
    }
}

/// Spawns work that must not block a turn, on another thread if the disk may block.
pub(crate) fn spawn_background<T: Send + 'static>(
    blocks: bool,
    work: impl FnOnce() -> T + Send + 'static,
) -> tokio::task::JoinHandle<T> {
    if blocks { tokio::task::spawn_blocking(work) } else { tokio::spawn(async { work() }) }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;

    /// The duration must be bounded: the node adds it to an instant, and busy-polls that long if
    /// the disk hangs.
    #[tokio::test]
    async fn polling_during_a_write_is_bounded_regardless_of_the_option() {
        assert_eq!(DiskWaiter::new(Clock::start(), true, Duration::MAX).worth_polling(), SLOW_FROM);
    }

    /// A hung disk does not block other tasks on the thread, however fast it was before.
    #[tokio::test]
    async fn hung_disk_does_not_block_the_thread() {
        let mut waiting = DiskWaiter::new(Clock::start(), true, Duration::from_secs(1));
        for _ in 0..20 {
            waiting.until_done(|| ()).await;
        }
        let (thaw, frozen) = mpsc::channel();
        let others = async {
            tokio::task::yield_now().await;
            thaw.send(7).unwrap();
        };
        let (done, ()) = tokio::join!(waiting.until_done(move || frozen.recv().unwrap()), others);
        assert_eq!(done, 7);
    }
}
