//! Snapshots of this replica: when they are taken, what the log may drop, how one is installed.
//!
//! Unless the disk is full, the log reaches back to the snapshot before the newest: a damaged newest one
//! loses nothing, and a follower that lags a little is sent entries and no snapshot. The log also keeps what
//! the machine refers to. See [retention](super::retention).
//!
//! Pure: the owner handles the files. It does [`FileWork`] at once and [`Job`]s whenever it likes. Invariant:
//! the log drops no entry that is not in a durable snapshot.

use std::collections::VecDeque;
use std::io::Read;
use std::time::Duration;

use super::Core;
use super::retention::{Offered, Retention};
use super::transfer::{Content, Ended, FileWork, Frame, Transfers};
use crate::consensus::membership::Bootstrap;
use crate::consensus::wire::Envelope;
use crate::consensus::{Log, Refusal, Role, Snapshot};
use crate::replica::disk::snapshot::{Job, JobDone, SnapshotError};
use crate::replica::error::ReplicaError;
use crate::replica::hashes::StateHash;
use crate::replica::machine::Machine;
use crate::replica::options::Options;
use crate::replica::status::Snapshots as Status;
use crate::time::Time;
use crate::wal::{Entry, HardState, Point};

/// Bytes of an entry in the log besides its data.
const ENTRY_BYTES: u64 = 40;
/// Wait before the next attempt after a snapshot could not be written.
const TRY_AGAIN: Duration = Duration::from_secs(5);
/// A transfer has failed when the receiver was silent for this many election timeouts.
const SILENT_TIMEOUTS: u32 = 5;

/// See the module.
pub(super) struct Snapshots {
    pub(super) transfers: Transfers,
    newest: Option<Snapshot>,
    retention: Retention,
    /// The lowest index that the machine refers to, when it was last asked.
    floor: Option<u64>,
    /// The snapshot that the consensus was told to offer.
    named: Option<Snapshot>,
    /// The snapshot that is being checked before it is offered.
    inspecting: Option<Point>,
    /// Whether it was logged that there is no snapshot to offer.
    warned: bool,
    /// Bytes of the entries that were applied after the newest.
    bytes: u64,
    /// The point of the one that is being written, and `bytes` at that point.
    writing: Option<(Point, u64)>,
    jobs: VecDeque<Job>,
    busy: bool,
    /// Whether a snapshot is needed because there is none to offer, or the newest is damaged.
    wanted: bool,
    /// Whether the log has no room, or the last snapshot had none.
    log_is_full: bool,
    was_refused: bool,
    not_before: Time,
    taken: u64,
    installed: u64,
    failed: u64,
}

impl Snapshots {
    pub(super) fn new(transfers: Transfers, newest: Option<Snapshot>, older: Vec<Point>) -> Self {
        Self {
            transfers,
            retention: Retention::new(older, newest.clone()),
            floor: None,
            // The consensus starts with the newest one.
            named: newest.clone(),
            inspecting: None,
            warned: false,
            newest,
            bytes: 0,
            writing: None,
            jobs: VecDeque::new(),
            busy: false,
            wanted: false,
            log_is_full: false,
            was_refused: false,
            not_before: Time::ZERO,
            taken: 0,
            installed: 0,
            failed: 0,
        }
    }

    /// Requests a new snapshot as soon as possible.
    pub(super) fn want(&mut self) {
        self.wanted = true;
    }

    /// Says whether the log has no room left.
    pub(super) fn set_full(&mut self, is_full: bool) {
        self.log_is_full = is_full;
    }

    pub(super) fn push_job(&mut self, job: Job) {
        self.jobs.push_back(job);
    }

    pub(super) fn applied(&mut self, entry: &Entry) {
        self.bytes += entry.data.len() as u64 + ENTRY_BYTES;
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

    /// Whether it is time for a snapshot, `applied` being the last index.
    fn is_due(&self, applied: u64, options: &Options) -> bool {
        let start = self.newest.as_ref().map_or(Bootstrap::INDEX, |newest| newest.point.index);
        let entries = applied - start;
        // On a full disk, a snapshot frees the space of the log.
        if self.wanted || (self.log_is_full && entries > 0) {
            return true;
        }
        let much = entries >= options.snapshot_entries || self.bytes >= options.snapshot_bytes;
        // Writing a large state again and again after a few entries would wear out the disk.
        let worth = self.bytes >= self.newest.as_ref().map_or(0, |newest| newest.bytes);
        entries > 0 && much && worth
    }

    /// Drops log entries and files that are no longer needed.
    ///
    /// A background job may already have renamed a file without having reported it. So a snapshot that is
    /// being written or was received is kept, whether its file is there or not.
    fn tidy(&mut self) {
        let mut keep: Vec<Point> = self.transfers.pinned().collect();
        let oldest = keep.iter().map(|point| point.index).min().unwrap_or(u64::MAX);
        if let Some(base) = self.retention.tidy(self.floor) {
            let index = base.index.min(oldest);
            self.transfers.push_work(FileWork::Compact { index });
        }
        keep.extend(self.retention.points());
        keep.extend(self.writing.map(|(point, _)| point));
        keep.extend(self.transfers.incoming());
        self.transfers.push_work(FileWork::Prune { keep });
    }

    fn written(&mut self, result: Result<Snapshot, SnapshotError>, now: Time) {
        let Some((point, bytes)) = self.writing.take() else { return };
        let snapshot = match result {
            Ok(snapshot) => snapshot,
            Err(error) => {
                tracing::warn!(%error, "no snapshot was written; the log keeps its entries");
                self.failed += 1;
                // If anything can make room, it will be gone by the next turn.
                let makes_room = error.is_full() && !std::mem::replace(&mut self.was_refused, true);
                self.not_before = if makes_room { now } else { now + TRY_AGAIN };
                return;
            }
        };
        self.taken += 1;
        self.was_refused = false;
        if self.newest.as_ref().is_none_or(|newest| newest.point.index <= point.index) {
            self.retention.put(snapshot.clone());
            self.newest = Some(snapshot);
            self.bytes = self.bytes.saturating_sub(bytes);
            self.wanted = false;
        }
        self.tidy();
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

    /// A follower needs a snapshot, and the consensus has none to offer.
    fn follower_waits(&mut self) {
        match self.retention.offered(self.floor) {
            // One was found meanwhile.
            Offered::Whole(_) => {}
            Offered::Unseen(point) if self.inspecting.is_none() => {
                self.inspecting = Some(point);
                self.jobs.push_back(Job::Inspect { point });
            }
            Offered::Unseen(_) => {}
            Offered::Nothing if self.floor.is_none() => self.wanted = true,
            Offered::Nothing => {
                if !std::mem::replace(&mut self.warned, true) {
                    tracing::warn!(
                        floor = self.floor,
                        "a follower waits: no snapshot is left from before what is retained"
                    );
                }
            }
        }
    }

    /// Takes the floor of the machine. Returns whether the consensus has to be told about another snapshot
    /// for followers.
    fn settle(&mut self, floor: Option<u64>) -> bool {
        self.floor = floor;
        self.retention.set_short(self.log_is_full || self.was_refused);
        if self.retention.is_untidy(floor) {
            self.tidy();
        }
        let offered = match self.retention.offered(floor) {
            Offered::Whole(snapshot) => Some(snapshot),
            Offered::Nothing | Offered::Unseen(_) => None,
        };
        if offered == self.named.as_ref() {
            return false;
        }
        self.named = offered.cloned();
        self.warned = false;
        true
    }
}

impl<M: Machine, T, L: Log> Core<M, T, L> {
    /// The next task for the snapshot files, to be done at once. The result of a [read](FileWork::Read) is
    /// passed to [`Self::part_read`], the failure of a [write](FileWork::Write) to [`Self::receive_failed`].
    pub fn take_file_work(&mut self) -> Option<FileWork> {
        self.snapshots.transfers.take_work()
    }

    /// The next task for the background, unless one is running. Its result is passed to [`Self::job_done`].
    pub fn take_job(&mut self) -> Option<Job> {
        if self.snapshots.busy || self.failure.is_some() {
            return None;
        }
        // A leader may apply entries that only the others have on disk. A snapshot of that state has to wait
        // until this log has them too, since the log must continue from there.
        let written = self.consensus.persisted_index();
        let may_begin =
            |job: &Job| !matches!(job, Job::Write { point, .. } if point.index > written);
        let at = self.snapshots.jobs.iter().position(may_begin)?;
        self.snapshots.busy = true;
        self.snapshots.jobs.remove(at)
    }

    /// Takes the result of the last job.
    pub fn job_done(&mut self, done: JobDone) {
        self.snapshots.busy = false;
        match done {
            JobDone::Checked { point, result } => {
                if let Err(error) = &result {
                    tracing::warn!(%error, index = point.index, "a received snapshot is of no use");
                }
                let result = result.map_err(|error| error.is_damage());
                self.snapshots.transfers.checked(point, result, self.now);
            }
            JobDone::Inspected { point, result } => self.snapshots.inspected(point, result),
            JobDone::Summed { result } => self.summed(result),
            JobDone::Written { result } => self.snapshots.written(result, self.now),
        }
        self.name_snapshot();
    }

    /// The largest size that the next snapshot can have.
    pub(in crate::replica) fn next_snapshot_bytes_max(&self) -> u64 {
        let Snapshots { newest, bytes, floor, .. } = &self.snapshots;
        let newest = newest.as_ref().map_or(0, |newest| newest.bytes);
        // If a machine refers to the log, its snapshots contain little of it.
        newest + if floor.is_some() { newest } else { *bytes }
    }

    /// Tells the consensus which snapshot to offer.
    pub(super) fn name_snapshot(&mut self) {
        if self.snapshots.settle(self.machine.log_floor()) {
            self.consensus.set_snapshot(self.snapshots.named.clone());
        }
    }

    /// Takes a part that was read for `to`; none if the file does not have it as it was.
    pub fn part_read(&mut self, to: u64, point: Point, offset: u64, data: Option<bytes::Bytes>) {
        self.snapshots.transfers.part_read(to, point, offset, data);
    }

    /// Says that the snapshot that is being received cannot be written.
    pub fn receive_failed(&mut self, error: &SnapshotError) {
        tracing::warn!(%error, "cannot receive a snapshot");
        self.snapshots.transfers.give_up(false);
    }

    /// The received snapshot that is ready to be [installed](Self::install), if that is possible now: nothing
    /// else may be in progress.
    pub fn installable(&self) -> Option<&Snapshot> {
        let idle = self.failure.is_none()
            && self.has_room
            && !self.has_more
            && self.persists.is_empty()
            && self.to_apply.is_empty()
            && self.consensus.is_settled();
        self.snapshots.transfers.ready().filter(|_| idle)
    }

    /// Continues from the snapshot that [`Self::installable`] returned, if that is still needed. `body` is
    /// what its [`Image`](crate::replica::Image) wrote; `write` durably makes the log begin after its point,
    /// and stores the hard state.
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
            Ok(false) => self.snapshots.tidy(),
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
        (self.applied, self.applied_term) = (index, term);
        self.snapshots.installed += 1;
        self.snapshots.retention.begin_with(snapshot.clone());
        // The consensus offers what it has installed.
        self.snapshots.named = Some(snapshot.clone());
        self.snapshots.newest = Some(snapshot);
        self.snapshots.bytes = 0;
        self.snapshots.floor = self.machine.log_floor();
        self.snapshots.tidy();
        self.name_snapshot();
        // It can no longer be found out whether these were committed.
        let later = self.proposed.split_off(&(index + 1, 0));
        for operation in std::mem::replace(&mut self.proposed, later).into_values() {
            self.command_bytes -= operation.size;
            self.answer(operation.ticket, Err(ReplicaError::QuorumFailed));
        }
    }

    pub(super) fn handle_transfer(
        &mut self,
        from: u64,
        frame: &bytes::Bytes,
    ) -> Result<(), Refusal> {
        let (cluster, to) = (self.consensus.cluster(), self.raft_id());
        self.consensus.check_sender(from)?;
        let frame = Frame::decode(frame, Envelope { cluster, from, to })?;
        if let Content::Hash { hash, bytes, format } = frame.content {
            self.told(from, StateHash { point: frame.point, hash, bytes }, format);
            return Ok(());
        }
        let Snapshots { transfers, retention, .. } = &mut self.snapshots;
        let known = retention.file(frame.point);
        transfers.handle(frame, known, self.now);
        Ok(())
    }

    /// Does the due work on transfers, before the consensus continues.
    pub(super) fn move_snapshots(&mut self) {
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
            self.consensus.report_snapshot(to, ended == Ended::Arrived);
            if ended == Ended::Damaged {
                self.snapshots.retention.suspect(point);
                let newest = self.snapshots.newest.as_ref().map(|newest| newest.point);
                self.snapshots.wanted |= newest == Some(point);
            }
        }
        if let Some(snapshot) = self.snapshots.transfers.take_check() {
            self.snapshots.jobs.push_back(Job::Check { snapshot });
        }
    }

    /// Takes a snapshot if one is due. The machine is between two commands here.
    pub(super) fn take_snapshot(&mut self) {
        self.name_snapshot();
        if self.consensus.take_snapshot_wanted() {
            self.snapshots.follower_waits();
        }
        let waits = self.snapshots.writing.is_some() || self.now < self.snapshots.not_before;
        if waits || !self.snapshots.is_due(self.applied, &self.options) {
            return;
        }
        let point = Point { index: self.applied, term: self.applied_term };
        let membership = self.consensus.membership().clone();
        let image = self.machine.snapshot();
        self.snapshots.writing = Some((point, self.snapshots.bytes));
        self.snapshots.jobs.push_back(Job::Write { point, membership, image });
    }

    pub(super) fn new_transfers(
        consensus: &crate::consensus::Consensus<L>,
        options: &Options,
    ) -> Transfers {
        let patience = options.consensus.election_timeout_min * SILENT_TIMEOUTS;
        let part_bytes = options.snapshot_part_bytes;
        Transfers::new(consensus.cluster(), consensus.raft_id(), part_bytes, patience)
    }
}
