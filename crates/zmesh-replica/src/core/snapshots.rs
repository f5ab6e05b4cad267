//! Snapshot lifecycle: when snapshots are taken, how far the log is compacted, and how a received
//! snapshot is installed.
//!
//! Unless the disk is full, the log extends back to the second newest snapshot. A corrupt newest
//! snapshot then loses no data, and a slightly lagging follower receives entries instead of a
//! snapshot. The log also keeps the entries that the state machine refers to. See
//! [`retention`].
//!
//! Pure: the driver handles the files. It performs [`FileWork`] immediately and [`Job`]s at any
//! time. Invariant: the log drops only entries that are in a durable snapshot.

use std::collections::VecDeque;
use std::io::Read;
use std::time::Duration;

use retention::{Offered, Retention};

use super::Core;
use super::snapshot_transfer::{FileWork, PeerFrame, TransferEnd, Transfers};
use crate::consensus::membership::Bootstrap;
use crate::consensus::{Consensus, Log, Role, Snapshot};
use crate::disk::snapshot::{Job, JobDone, SnapshotError};
use crate::machine::StateMachine;
use crate::options::Options;
use crate::status::Snapshots as Status;
use crate::time::Time;
use crate::wal::{Entry, EntryKind, HardState, Point};

mod retention;

/// With less than this beyond the reserve, the largest command may be refused.
pub(super) const LOW_BYTES: u64 = crate::limit::VALUE_BYTES as u64 + (1 << 20);

/// The overhead of a log entry beyond its data, in bytes.
const ENTRY_BYTES: u64 = 40;
/// The delay before retrying a failed snapshot write.
const RETRY_DELAY: Duration = Duration::from_secs(5);
/// How long a leader is given to shrink the state after that.
const SHRINK_WAIT: Duration = Duration::from_millis(500);
/// A snapshot that did not fit is retried earlier if the state loses one of this many parts.
const RETRY_PARTS: u64 = 64;
/// The least time between two warnings that a snapshot cannot be received.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);
/// A transfer fails when the receiver has been silent for this many election timeouts.
const SILENT_TIMEOUTS: u32 = 5;
/// The log bytes that a second of slow commands counts for, since a restart repeats that work.
const WORK_BYTES_PER_SECOND: u128 = 16 << 20;
/// Space is freed from one snapshot to the next. So on a small disk, each covers at most one of
/// this many parts of the spare space, or the minimum.
const SPARE_PARTS: u64 = 64;
const INTERVAL_BYTES_MIN: u64 = 1 << 20;
/// While there is space, such an early snapshot must cover this many times its own size.
const EARLY_FACTOR: u64 = 8;
/// With little spare space, a snapshot is due once the state has lost one of this many parts.
const SHRUNK_PARTS: u64 = 8;

/// What the disk asks of the snapshots.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct DiskPressure {
    /// See [`Footprint::log_bytes`](crate::Footprint::log_bytes).
    pub(super) log_bytes: Option<u64>,
    /// The memory that the state takes.
    pub(super) state_bytes: u64,
    /// The space beyond the node's reserve, if it is known.
    pub(super) spare: Option<u64>,
    /// Whether a follower's disk is full. It may be unable to store the entries that shrink the
    /// state, and then needs their result as a snapshot.
    pub(super) is_follower_full: bool,
    /// The last index of a follower that only a later snapshot can free of dropped records.
    pub(super) stranded: Option<u64>,
}

impl DiskPressure {
    /// Whether some write may be refused for lack of space.
    fn is_urgent(&self) -> bool {
        self.spare.is_some_and(|spare| spare < LOW_BYTES) || self.is_follower_full
    }
}

/// What was applied since a snapshot.
#[derive(Clone, Copy, Debug, Default)]
struct ReplayCost {
    bytes: u64,
    /// What the commands have [reported](crate::Effects::count_work), and the time of the slow ones.
    work: u64,
    time: Duration,
    /// The memory that the state has gained. Small rows take more than their entries.
    growth: u64,
}

/// The core's snapshot state: retention, transfers and background jobs.
pub(super) struct SnapshotKeeper {
    transfers: Transfers,
    newest: Option<Snapshot>,
    retention: Retention,
    /// The state machine's low-water mark when it was last queried.
    low_water: Option<u64>,
    /// The snapshot that the consensus layer currently offers.
    offered: Option<Snapshot>,
    /// The snapshot that is being verified before it is offered.
    inspecting: Option<Point>,
    /// Whether the lack of a snapshot to offer has been logged.
    warned: bool,
    /// What was applied since the newest snapshot.
    replay: ReplayCost,
    /// The point of the snapshot being written, and the value of `replay` when it was taken.
    writing: Option<(Point, ReplayCost)>,
    /// The snapshot at a [barrier](StateMachine::last_barrier), until it is its turn to be written.
    at_barrier: Option<(Point, Job)>,
    /// Whether the last pruning had to spare an obsolete snapshot that was being sent.
    has_spared: bool,
    pressure: DiskPressure,
    /// The largest size of the state since the newest snapshot.
    state_peak: u64,
    jobs: VecDeque<Job>,
    busy: bool,
    /// Whether a snapshot is needed because there is none to offer, or the newest is damaged.
    wanted: bool,
    /// Whether the disk is too full for the log.
    log_is_full: bool,
    /// The size of the state, if the last snapshot failed for lack of space.
    refused: Option<u64>,
    not_before: Time,
    next_receive_warning: Time,
    taken: u64,
    installed: u64,
    failed: u64,
}

impl SnapshotKeeper {
    pub(super) fn new(
        consensus: &Consensus<impl Log>,
        options: &Options,
        newest: Option<Snapshot>,
        older: Vec<Point>,
    ) -> Self {
        let timeout = options.consensus.election_timeout_min.saturating_mul(SILENT_TIMEOUTS);
        let part_bytes = options.snapshot_part_bytes;
        Self {
            transfers: Transfers::new(
                consensus.cluster(),
                consensus.raft_id(),
                part_bytes,
                timeout,
            ),
            retention: Retention::new(older, newest.clone()),
            low_water: None,
            // The consensus layer initially offers the newest snapshot.
            offered: newest.clone(),
            inspecting: None,
            warned: false,
            state_peak: newest.as_ref().map_or(0, |newest| newest.bytes),
            newest,
            replay: ReplayCost::default(),
            writing: None,
            at_barrier: None,
            has_spared: false,
            pressure: DiskPressure::default(),
            jobs: VecDeque::new(),
            busy: false,
            wanted: false,
            log_is_full: false,
            refused: None,
            not_before: Time::ZERO,
            next_receive_warning: Time::ZERO,
            taken: 0,
            installed: 0,
            failed: 0,
        }
    }

    /// Requests a new snapshot as soon as possible.
    pub(super) fn want(&mut self) {
        self.wanted = true;
    }

    /// Sets whether the disk is too full for the log.
    pub(super) fn set_full(&mut self, is_full: bool) {
        self.log_is_full = is_full;
    }

    pub(super) fn push_job(&mut self, job: Job) {
        self.jobs.push_back(job);
    }

    pub(super) fn applied(&mut self, entry: &Entry, work: u64) {
        self.replay.work = self.replay.work.saturating_add(work);
        self.replay.bytes += entry.data.len() as u64 + ENTRY_BYTES;
    }

    /// Counts the time that a slow command took.
    pub(super) fn worked(&mut self, time: Duration) {
        self.replay.time += time;
    }

    pub(super) fn set_pressure(&mut self, pressure: DiskPressure) {
        let before = std::mem::replace(&mut self.pressure, pressure).state_bytes;
        // The first size is that of a loaded snapshot.
        if before > 0 {
            self.replay.growth = (self.replay.growth + pressure.state_bytes).saturating_sub(before);
        }
        self.state_peak = self.state_peak.max(pressure.state_bytes);
        if self.refused.is_some_and(|bytes| pressure.state_bytes < bytes - bytes / RETRY_PARTS) {
            self.not_before = Time::ZERO;
        }
    }

    /// The index of the snapshot that is being written.
    pub(super) fn in_progress(&self) -> Option<u64> {
        self.writing.map(|(point, _)| point.index)
    }

    pub(super) fn was_refused(&self) -> bool {
        self.refused.is_some()
    }

    /// Handles a frame of a snapshot transfer.
    pub(super) fn handle_frame(&mut self, frame: PeerFrame, now: Time) {
        let known = self.retention.file(frame.point);
        self.transfers.handle(frame, known, now);
    }

    pub(super) fn take_frames(&mut self) -> Vec<(u64, bytes::Bytes)> {
        self.transfers.take_frames()
    }

    pub(super) fn poll_timeout(&self) -> Option<Time> {
        self.transfers.poll_timeout()
    }

    pub(super) fn status(&self) -> Status {
        Status {
            index: self.newest.as_ref().map(|newest| newest.point.index),
            bytes: self.newest.as_ref().map_or(0, |newest| newest.bytes),
            kept: self.retention.points().count(),
            writing: self.writing.is_some(),
            taken: self.taken,
            installed: self.installed,
            failed: self.failed,
            sending: self.transfers.sending(),
            receiving: self.transfers.receiving(),
        }
    }

    /// Whether the last snapshot did not fit, and the next attempt is not due.
    pub(super) fn does_not_fit(&self, now: Time) -> bool {
        self.was_refused() && now < self.not_before
    }

    /// Whether that was so recently that the leader may not have dropped the history yet.
    pub(super) fn has_just_failed(&self, now: Time) -> bool {
        now + (RETRY_DELAY - SHRINK_WAIT) < self.not_before
    }

    pub(super) fn covers(&self, index: u64) -> bool {
        self.newest.as_ref().is_some_and(|newest| newest.point.index >= index)
    }

    /// Whether a snapshot is due at the applied index `applied`.
    fn is_due(&self, applied: u64, options: &Options) -> bool {
        let start = self.newest.as_ref().map_or(Bootstrap::INDEX, |newest| newest.point.index);
        let entries = applied - start;
        // On a full disk, a snapshot frees the space of the log. So does the one after a barrier.
        let is_needed = self.log_is_full
            || self.retention.barrier == Some(start)
            || self.pressure.stranded.is_some_and(|last| start <= last && last < applied);
        if self.wanted || (is_needed && entries > 0) {
            return true;
        }
        let slow = self.replay.time.as_millis() * WORK_BYTES_PER_SECOND / 1_000;
        let cost = self.replay.bytes.max(self.replay.work).max(slow.try_into().unwrap_or(u64::MAX));
        let over_threshold = entries >= options.snapshot_entries || cost >= options.snapshot_bytes;
        // Rewriting a large state after only a few entries would wear out the disk.
        let newest = self.newest.as_ref().map_or(0, |newest| newest.bytes);
        let early = match self.pressure {
            DiskPressure { spare: Some(0), .. } => newest,
            DiskPressure { spare: Some(spare), log_bytes: Some(_), .. } => {
                (spare / SPARE_PARTS).max(newest.saturating_mul(EARLY_FACTOR))
            }
            DiskPressure { .. } => u64::MAX,
        };
        // What was deleted stays on the disk, in the log or in the newest snapshot.
        let deleted = self.state_peak.saturating_sub(self.pressure.state_bytes);
        let has_shrunk = deleted >= (self.state_peak / SHRUNK_PARTS).max(INTERVAL_BYTES_MIN);
        let frees_space = self.replay.bytes >= early.max(INTERVAL_BYTES_MIN)
            || (has_shrunk && self.pressure.is_urgent());
        entries > 0 && ((over_threshold && cost >= newest) || frees_space)
    }

    /// Drops log entries and files that are no longer needed.
    ///
    /// A snapshot that is being written or received is always kept, because a background job may
    /// have given its file the final name without having reported that yet.
    fn prune(&mut self) {
        let mut keep: Vec<Point> = self.transfers.snapshots_in_use().collect();
        let oldest = keep.iter().map(|point| point.index).min().unwrap_or(u64::MAX);
        self.has_spared = false;
        if let Some(base) = self.retention.prune(self.low_water) {
            let index = base.index.min(oldest);
            self.has_spared = index < base.index;
            self.transfers.push_work(FileWork::Compact { index });
        }
        keep.extend(self.retention.points());
        keep.extend(self.writing.map(|(point, _)| point));
        keep.extend(self.transfers.incoming());
        self.transfers.push_work(FileWork::Prune { keep });
    }

    fn written(&mut self, result: Result<Snapshot, SnapshotError>, now: Time) {
        let Some((point, covered)) = self.writing.take() else { return };
        let snapshot = match result {
            Ok(snapshot) => snapshot,
            Err(error) => {
                tracing::warn!(%error, "no snapshot was written; the log keeps its entries");
                self.failed += 1;
                // On a full disk, pruning frees space by the next turn, so retry once immediately.
                let retry_now =
                    error.is_full() && self.refused.replace(self.pressure.state_bytes).is_none();
                self.not_before = if retry_now { now } else { now + RETRY_DELAY };
                return;
            }
        };
        self.taken += 1;
        self.refused = None;
        if self.newest.as_ref().is_none_or(|newest| newest.point.index <= point.index) {
            self.retention.put(snapshot.clone());
            self.newest = Some(snapshot);
            self.replay.bytes = self.replay.bytes.saturating_sub(covered.bytes);
            self.replay.work = self.replay.work.saturating_sub(covered.work);
            self.replay.time = self.replay.time.saturating_sub(covered.time);
            self.replay.growth = self.replay.growth.saturating_sub(covered.growth);
            self.wanted = false;
        }
        self.prune();
    }

    fn inspected(&mut self, point: Point, result: Result<Snapshot, SnapshotError>) {
        self.inspecting = None;
        match result {
            Ok(snapshot) => self.retention.found(snapshot),
            Err(error) => {
                tracing::warn!(%error, index = point.index, "a snapshot cannot be offered");
                if error.is_lasting() {
                    self.retention.lost(point);
                }
            }
        }
    }

    /// Handles a follower that needs a snapshot while the consensus layer has none to offer.
    fn find_snapshot_for_follower(&mut self) {
        match self.retention.offered(self.low_water) {
            // A snapshot has become available in the meantime.
            Offered::Verified(_) => {}
            Offered::Unverified(point) if self.inspecting.is_none() => {
                self.inspecting = Some(point);
                self.jobs.push_back(Job::Inspect { point });
            }
            Offered::Unverified(_) => {}
            Offered::Nothing if self.low_water.is_none() => self.wanted = true,
            Offered::Nothing => {
                if !std::mem::replace(&mut self.warned, true) {
                    tracing::warn!(
                        floor = self.low_water,
                        "a follower is blocked: no snapshot precedes the retained entries"
                    );
                }
            }
        }
    }

    /// Updates the state machine's low-water mark. Returns whether the snapshot to offer has
    /// changed.
    fn update_low_water_mark(&mut self, low_water: Option<u64>) -> bool {
        self.low_water = low_water;
        let is_low = self.pressure.is_urgent();
        self.retention.set_low_on_space(self.log_is_full || self.was_refused() || is_low);
        let is_released = self.has_spared && self.transfers.snapshots_in_use().next().is_none();
        if is_released || self.retention.needs_pruning(low_water) {
            self.prune();
        }
        let offered = match self.retention.offered(low_water) {
            Offered::Verified(snapshot) => Some(snapshot),
            Offered::Nothing | Offered::Unverified(_) => None,
        };
        if offered == self.offered.as_ref() {
            return false;
        }
        self.offered = offered.cloned();
        self.warned = false;
        true
    }
}

impl<M: StateMachine, T, L: Log> Core<M, T, L> {
    /// Takes the next snapshot file task, which must be performed immediately. Pass the result of a
    /// [read](FileWork::Read) to [`Self::part_read`], and the failure of a [write](FileWork::Write)
    /// to [`Self::receive_failed`].
    pub fn take_file_work(&mut self) -> Option<FileWork> {
        self.snapshots.transfers.take_work()
    }

    /// Takes the next background job, unless one is running. Pass its result to [`Self::job_done`].
    pub fn take_job(&mut self) -> Option<Job> {
        if self.snapshots.busy || self.damage.has_failed() {
            return None;
        }
        // A leader may apply entries that only its followers have persisted. A snapshot of that
        // state must wait until the local log has these entries too, so that there is no gap
        // between the log and the snapshot.
        let written = self.consensus.persisted_index();
        let may_begin =
            |job: &Job| !matches!(job, Job::Write { point, .. } if point.index > written);
        let at = self.snapshots.jobs.iter().position(may_begin)?;
        self.snapshots.busy = true;
        self.snapshots.jobs.remove(at)
    }

    /// Handles the result of the last job.
    pub fn job_done(&mut self, done: JobDone) {
        self.snapshots.busy = false;
        match done {
            JobDone::Checked { point, result } => {
                if let Err(error) = &result {
                    tracing::warn!(%error, index = point.index, "failed to verify a received snapshot");
                }
                let result = result.map_err(|error| error.is_damage());
                self.snapshots.transfers.checked(point, result, self.now);
            }
            JobDone::Inspected { point, result } => self.snapshots.inspected(point, result),
            JobDone::Summed { result } => self.summed(result),
            JobDone::Written { result } => self.snapshots.written(result, self.now),
        }
        self.update_offered_snapshot();
    }

    /// An upper bound on the size of the next snapshot.
    pub(crate) fn next_snapshot_bytes_max(&self) -> u64 {
        let SnapshotKeeper { newest, replay, low_water, pressure, .. } = &self.snapshots;
        let newest = newest.as_ref().map_or(0, |newest| newest.bytes);
        // If a state machine refers to the log, its snapshots contain little of the log's data.
        newest
            + if low_water.or(pressure.log_bytes).is_some() {
                newest
            } else {
                replay.bytes.max(replay.growth)
            }
    }

    /// Whether a stranded follower can be offered a snapshot once all records have been relocated.
    pub(super) fn awaits_relocation(&self) -> bool {
        let SnapshotKeeper { retention, pressure, low_water, .. } = &self.snapshots;
        let (Some(last), Some(low_water)) = (pressure.stranded, *low_water) else { return false };
        let first_useful = retention.points().map(|point| point.index).find(|index| *index > last);
        first_useful.is_some_and(|index| index >= low_water)
    }

    /// The most that must be relocated before the space of older records returns.
    pub(super) fn measure_relocation(&mut self) -> u64 {
        self.snapshots.retention.measure(|index| self.machine.log_bytes_since(index));
        self.snapshots.retention.relocation_bytes()
    }

    /// Updates the snapshot that the consensus layer offers.
    pub(super) fn update_offered_snapshot(&mut self) {
        self.snapshots.retention.barrier = self.machine.last_barrier();
        if self.snapshots.update_low_water_mark(self.machine.log_floor()) {
            self.consensus.set_snapshot(self.snapshots.offered.clone());
        }
    }

    /// Passes in a chunk that was read for `to`. `data` is `None` if it could not be read intact.
    pub fn part_read(&mut self, to: u64, point: Point, offset: u64, data: Option<bytes::Bytes>) {
        self.snapshots.transfers.part_read(to, point, offset, data);
    }

    /// Reports that the snapshot being received cannot be written.
    pub fn receive_failed(&mut self, error: &SnapshotError) {
        // The leader offers the snapshot again with each heartbeat.
        if self.snapshots.next_receive_warning <= self.now {
            self.snapshots.next_receive_warning = self.now + WARNING_INTERVAL;
            tracing::warn!(%error, "cannot receive a snapshot");
        }
        self.snapshots.transfers.abort(false);
    }

    /// The received snapshot that is ready to be [installed](Self::install). Returns `None` while
    /// any other work is in progress.
    pub fn installable(&self) -> Option<&Snapshot> {
        let idle = !self.damage.has_failed()
            && (!self.space.is_full() || self.space.takes_entries())
            && !self.has_more
            && self.persists.is_empty()
            && !self.applier.has_backlog()
            && self.consensus.is_settled();
        self.snapshots.transfers.ready().filter(|_| idle)
    }

    /// Installs the snapshot returned by [`Self::installable`], if it is still needed. `body` is
    /// the output of its [`Image`](crate::Image). `write` must durably reset the log to
    /// the snapshot's point and store the hard state.
    pub fn install(
        &mut self,
        body: &mut dyn Read,
        write: impl FnOnce(Point, HardState) -> Result<(), String>,
    ) {
        let Some(offer) = self.snapshots.transfers.take_ready() else { return };
        let point = offer.snapshot.point;
        let machine = &mut self.machine;
        let result = self.consensus.install(offer.clone(), |hard_state| {
            machine.restore(body).map_err(|error| error.to_string())?;
            write(point, hard_state)
        });
        match result {
            Err(reason) => return self.fail(reason),
            Ok(true) => self.installed(offer.snapshot.clone()),
            Ok(false) => self.snapshots.prune(),
        }
        let arrived = self.consensus.commit() >= point.index;
        self.snapshots.transfers.settled(&offer, arrived);
        self.observe();
        self.answer_reads();
        self.answer_pending();
    }

    fn installed(&mut self, snapshot: Snapshot) {
        let Point { index, term } = snapshot.point;
        tracing::info!(index, term, bytes = snapshot.bytes, "continuing from a snapshot");
        self.applier.skip_to(snapshot.point);
        self.snapshots.installed += 1;
        self.snapshots.at_barrier = None;
        self.snapshots.retention.begin_with(snapshot.clone());
        // The consensus layer offers the snapshot it has installed.
        self.snapshots.offered = Some(snapshot.clone());
        self.snapshots.newest = Some(snapshot);
        (self.snapshots.replay, self.snapshots.pressure.state_bytes) = Default::default();
        self.snapshots.low_water = self.machine.log_floor();
        self.snapshots.prune();
        self.update_offered_snapshot();
        self.give_up_proposals(index);
    }

    /// Advances the snapshot transfers, before the consensus outputs are drained.
    pub(super) fn advance_transfers(&mut self) {
        let transfers = &mut self.snapshots.transfers;
        for (to, snapshot) in self.consensus.take_offered() {
            transfers.offered(to, snapshot, self.now);
        }
        if self.consensus.role() != Role::Leader {
            transfers.follow();
        }
        if let Some(offer) = self.consensus.take_offer() {
            transfers.take_offer(offer, self.now);
        }
        transfers.turn(self.now);
        for (to, point, ended) in transfers.take_ended() {
            self.consensus.report_snapshot(to, ended == TransferEnd::Arrived);
            if ended == TransferEnd::Damaged {
                self.snapshots.retention.suspect(point);
                let newest = self.snapshots.newest.as_ref().map(|newest| newest.point);
                self.snapshots.wanted |= newest == Some(point);
            }
        }
        if let Some(snapshot) = self.snapshots.transfers.take_check() {
            self.snapshots.jobs.push_back(Job::Check { snapshot });
        }
    }

    /// Takes a snapshot if one is due. Must be called between two commands.
    pub(super) fn take_snapshot(&mut self) {
        self.update_offered_snapshot();
        if self.consensus.take_snapshot_wanted() {
            self.snapshots.find_snapshot_for_follower();
        }
        let waits = self.snapshots.writing.is_some() || self.now < self.snapshots.not_before;
        if waits {
            return;
        }
        let (point, job) = match self.snapshots.at_barrier.take() {
            Some(captured) => captured,
            None if self.snapshots.is_due(self.applier.index(), &self.options) => self.capture(),
            None => return,
        };
        self.snapshots.writing = Some((point, self.snapshots.replay));
        self.snapshots.state_peak = self.snapshots.pressure.state_bytes;
        self.snapshots.jobs.push_back(job);
    }

    /// The index of the last barrier among entries that are about to be written.
    pub(crate) fn barrier_among(&self, entries: &[Entry]) -> Option<u64> {
        let mut commands = entries.iter().filter(|entry| entry.kind == EntryKind::Normal);
        commands.rfind(|entry| self.machine.is_barrier(&entry.data)).map(|entry| entry.index)
    }

    /// Keeps the current state for the next snapshot. A later state would not precede the low-water mark.
    pub(super) fn capture_barrier(&mut self) {
        self.snapshots.at_barrier = Some(self.capture());
    }

    fn capture(&self) -> (Point, Job) {
        let point = self.applier.point();
        let membership = self.consensus.membership().clone();
        (point, Job::Write { point, membership, image: self.machine.snapshot() })
    }
}
