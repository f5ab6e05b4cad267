//! The I/O-free core of a replica: accepts proposals and reads, and produces their results.
//!
//! One turn consumes all pending inputs, proposes all commands in one message, and starts one read
//! round, in which a quorum confirms the leader for all waiting reads. It outputs the frames to
//! send, the writes to persist and the completed operations. The module [`turn`](crate::turn)
//! has the order in which a driver handles these.
//!
//! The core consists of parts, one per module. Each owns its state, which only its own module can
//! touch: the module also has the methods of [`Core`] that decide about that state. This file has
//! the order of a turn.
//!
//! Pure: time enters as `now`, effects leave through the `take` functions. Invariants: every
//! accepted ticket is answered exactly once; a quorum write succeeds only when its entry is
//! committed with the term in which it was proposed; a read is served from a state that contains
//! every write acknowledged before the read started.

use std::cell::Cell;
use std::collections::VecDeque;
use std::time::Duration;

use accounting::Accounting;
use acks::Acknowledgements;
use applying::Applier;
use bytes::Bytes;
use catch_up::CatchUpMeter;
use damage::KnownDamage;
use free_space::FreeSpace;
pub use leadership::LeaderCandidates;
use leadership::LeadershipTransfers;
use operation::Answers;
use proposals::Proposals;
use readiness::FollowerLag;
use reads::Reads;
use role::RoleChanges;
use snapshot_transfer::{FrameContent, PeerFrame};
use snapshots::SnapshotKeeper;
use stamping::Stamping;
use state_hashes::Marks;
use stopwatch::TurnStopwatch;
use timers::AlarmQueue;

use super::ack::Applied;
use super::applied_log::LogReader;
use super::disk::store::SharedLog;
use super::error::ReplicaError;
use super::machine::StateMachine;
use super::options::Options;
use super::status::{Status, Waiting};
use crate::consensus::membership::{Bootstrap, Change};
use crate::consensus::wire::Envelope;
use crate::consensus::{self, Consensus, Log, Persist, ProposeError, Refusal, Role, StartError};
use crate::hashes::StateHash;
use crate::id::NodeId;
use crate::setup::Setup;
use crate::time::{Time, earliest};
use crate::wal;

mod accounting;
mod acks;
mod applying;
mod catch_up;
mod clock;
mod damage;
mod free_space;
mod leadership;
mod levels;
mod members;
mod operation;
mod proposals;
mod readiness;
mod reads;
mod role;
pub(super) mod snapshot_transfer;
mod snapshots;
mod stamping;
mod state_hashes;
mod stopwatch;
mod timers;

pub(crate) use applying::SlowCommand;
pub use free_space::DiskShortage;
pub use members::MemberChange;
pub(crate) use reads::SlowReadDone;

/// Maximum number of commands or queries per prefetch, chosen so that their data fits in the CPU
/// cache.
const PREFETCHED_MAX: usize = 64;

/// The number of election timeouts for which a new leader assumes that followers are in sync: long
/// enough for them to respond, short enough that a dead one causes little delay.
const GRACE_ELECTIONS: u32 = 2;

/// A replica without disk, network or clock. `T` is the ticket by which the caller identifies an
/// operation.
pub struct Core<M, T, L: Log = SharedLog> {
    consensus: Consensus<L>,
    machine: M,
    options: Options,
    now: Time,
    /// Whether work is left for the next turn.
    has_more: bool,
    /// The writes that the driver has not taken yet.
    persists: VecDeque<Persist>,
    /// The slow command that the driver has not taken yet.
    slow_command: Option<SlowCommand<M>>,
    accounting: Accounting,
    acks: Acknowledgements<T>,
    answers: Answers<T>,
    applier: Applier,
    catch_up: CatchUpMeter,
    damage: KnownDamage,
    lag: FollowerLag,
    leadership: LeadershipTransfers<T>,
    marks: Marks,
    proposals: Proposals<T>,
    reads: Reads<T>,
    role: RoleChanges,
    snapshots: SnapshotKeeper,
    space: FreeSpace,
    stamping: Stamping,
    stopwatch: TurnStopwatch,
    timers: AlarmQueue,
}

/// A completed operation.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Done<T> {
    /// The caller's ticket for the operation.
    pub ticket: T,
    /// The outcome.
    pub result: Reply,
}

/// The outcome of an operation.
pub type Reply = Result<Applied, ReplicaError>;

/// The role, term or leader has changed.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Event {
    /// The role of this replica.
    pub role: Role,
    /// The current term.
    pub term: u64,
    /// The leader, if known.
    pub leader: Option<NodeId>,
}

impl<M: StateMachine, T, L: Log> Core<M, T, L> {
    /// Creates a core from the persisted state. Committed entries are applied during the first
    /// turns.
    ///
    /// # Errors
    ///
    /// [`StartError`]: the options or the persisted state are invalid.
    pub fn new(setup: Setup<M, L>) -> Result<Self, StartError> {
        let times = &setup.options.consensus;
        let grace = times.election_timeout_max.saturating_mul(GRACE_ELECTIONS);
        let pause_max = times.election_timeout_min / 2;
        let consensus = Consensus::new(consensus::Setup {
            raft_id: setup.raft_id,
            incarnation: setup.incarnation,
            bootstrap: setup.bootstrap,
            hard_state: setup.hard_state,
            snapshot: setup.snapshot.clone(),
            log: setup.log,
            options: setup.options.consensus.clone(),
            rng: setup.rng,
            now: setup.now,
        })?;
        let bootstrap = wal::Point { index: Bootstrap::INDEX, term: Bootstrap::TERM };
        let start = setup.snapshot.as_ref().map_or(bootstrap, |snapshot| snapshot.point);
        let Setup { machine, options, now, snapshot, older_snapshots, .. } = setup;
        let mut core = Self {
            has_more: false,
            persists: VecDeque::new(),
            slow_command: None,
            accounting: Accounting::default(),
            acks: Acknowledgements::new(options.in_sync_lag_max, grace, pause_max),
            answers: Answers::new(),
            applier: Applier::new(start),
            catch_up: CatchUpMeter::new(now, options.repair_interval),
            damage: KnownDamage::default(),
            lag: FollowerLag::default(),
            leadership: LeadershipTransfers::new(pause_max),
            marks: Marks::new(start.index, now + options.hash_interval),
            proposals: Proposals::new(),
            reads: Reads::new(start.index, now, grace),
            role: RoleChanges::new(consensus.term()),
            snapshots: SnapshotKeeper::new(&consensus, &options, snapshot, older_snapshots),
            space: FreeSpace::default(),
            stamping: Stamping::default(),
            stopwatch: TurnStopwatch::default(),
            timers: AlarmQueue::default(),
            consensus,
            machine,
            options,
            now,
        };
        core.update_offered_snapshot();
        Ok(core)
    }

    /// Handles a frame from the authenticated link of the replica `from`.
    ///
    /// # Errors
    ///
    /// [`Refusal`]: the frame was rejected and counted.
    pub fn handle_frame(&mut self, from: u64, frame: &Bytes) -> Result<(), Refusal> {
        if self.damage.has_failed() {
            return Ok(());
        }
        if !PeerFrame::is_one(frame) {
            let taken = self.consensus.handle_frame(from, frame);
            if let Err(forgotten @ Refusal::Forgotten { .. }) = &taken {
                // This replica was counted in quorums, so it must neither vote nor lag unnoticed.
                self.condemn(forgotten.to_string());
            }
            return taken;
        }
        let result = self.handle_own_frame(from, frame);
        if let Err(refusal) = &result {
            self.consensus.count(refusal);
        }
        result
    }

    /// Reports that messages to the replica `raft_id` were probably lost.
    pub fn unreachable(&mut self, raft_id: u64) {
        self.consensus.unreachable(raft_id);
    }

    /// See [`Consensus::admit`].
    pub fn admit(&mut self, raft_id: u64) {
        self.consensus.admit(raft_id);
    }

    /// Transfers leadership to a voter. See [`Consensus::transfer`].
    pub fn transfer(&mut self, raft_id: u64) {
        self.consensus.transfer(raft_id);
    }

    /// Proposes a membership change. It is complete once [`Self::status`] shows it.
    ///
    /// # Errors
    ///
    /// [`ProposeError`]: the change was not proposed.
    pub fn change_membership(&mut self, changes: &[Change]) -> Result<(), ProposeError> {
        // Raft treats an empty change as a request to exit a joint configuration. The consensus
        // layer does that automatically.
        if changes.is_empty() {
            return Ok(());
        }
        self.consensus.propose_changes(changes).map(|_| ())
    }

    /// Performs all work that is due given the inputs so far and the current time.
    pub fn turn(&mut self, now: Time) {
        if self.damage.has_failed() {
            return;
        }
        self.now = now;
        self.has_more = false;
        self.applier.begin_turn();
        self.reads.begin_turn();
        if self.consensus.tick(now) {
            // Responses to rounds started before a pause may be stale, so start a new round.
            self.reads.restart_rounds();
        }
        self.observe();
        self.observe_contact();
        self.observe_lag();
        self.answer_transfer_requests();
        self.propose_floor();
        self.run_clock();
        self.propose_due_timers();
        self.propose_mark();
        self.keep_account();
        self.transfer_if_unfit();
        self.propose_queued();
        self.advance_transfers();
        self.resume_queries();
        self.drain();
        self.follow_up();
        self.catch_up.observe(now, &self.consensus);
    }

    /// The time at which [`Self::turn`] must be called even without input.
    pub fn poll_timeout(&self) -> Option<Time> {
        if self.damage.has_failed() {
            return None;
        }
        if self.has_more {
            return Some(self.now);
        }
        let due = earliest(Some(self.consensus.poll_timeout()), self.answers.poll_timeout());
        let due = earliest(due, self.snapshots.poll_timeout());
        let due = earliest(due, self.mark_due());
        let due = earliest(due, self.clock_due());
        earliest(due, self.timers.poll_timeout())
    }

    /// Whether the last turn left work undone. The driver should yield and then run another turn.
    pub fn has_more(&self) -> bool {
        self.has_more
    }

    /// Reports that a write, and all earlier ones, are on disk.
    pub fn persisted(&mut self, number: u64) {
        if self.damage.has_failed() {
            return;
        }
        self.consensus.persisted(number);
        self.applier.persisted(number);
        self.drain();
        self.follow_up();
    }

    /// See [`Consensus::recall_promise`].
    pub fn recall_promise(&mut self, former: Option<Duration>) {
        self.consensus.recall_promise(former);
    }

    /// See [`Consensus::enable_thrifty`].
    pub fn enable_thrifty(&mut self) {
        self.consensus.enable_thrifty();
    }

    /// See [`Consensus::promised`].
    pub fn promised(&mut self, number: u64) {
        self.consensus.promised(number);
    }

    /// See [`Consensus::set_synced`]. The setting is reflected in the level of every response.
    pub fn set_synced(&mut self, synced: bool) {
        self.consensus.set_synced(synced);
    }

    /// Takes the next write to persist, in order. See [`Persist`].
    pub fn take_persist(&mut self) -> Option<Persist> {
        self.persists.pop_front()
    }

    /// Whether this replica is about to spend time writing or applying. Outgoing frames should be
    /// flushed first, because peers are waiting for them.
    pub fn is_busy(&self) -> bool {
        !self.persists.is_empty() || (self.applier.may_apply() && !self.is_leader())
    }

    /// Takes the frames to send, each with the Raft id of its recipient.
    pub fn take_frames(&mut self) -> Vec<(u64, Bytes)> {
        let mut sums = self.marks.take_frames();
        if self.damage.has_failed() {
            return sums;
        }
        let mut frames = self.consensus.take_frames();
        frames.append(&mut sums);
        frames.append(&mut self.stamping.take_frames());
        frames.append(&mut self.snapshots.take_frames());
        frames
    }

    /// Raft id of this replica.
    pub fn raft_id(&self) -> u64 {
        self.consensus.raft_id()
    }

    /// The highest index that has been applied.
    pub fn applied(&self) -> u64 {
        self.applier.index()
    }

    /// The commit index that is safe to persist. A leader may have committed entries that it holds
    /// only in memory, while its disk still has older entries at those indexes.
    pub fn durable_commit(&self) -> u64 {
        self.consensus.commit().min(self.consensus.persisted_index())
    }

    /// The state machine, as of the last applied entry.
    pub fn machine(&self) -> &M {
        &self.machine
    }

    /// Read-only access to the consensus layer.
    pub fn consensus(&self) -> &Consensus<L> {
        &self.consensus
    }

    /// The applied commands that are still in the log.
    pub fn past(&self) -> LogReader<'_, L> {
        LogReader {
            consensus: &self.consensus,
            applied: self.applier.index(),
            now: self.log_now(),
            depends_on_now: Cell::new(false),
            has_failed: Cell::new(false),
            failed_read: self.damage.failed_read(),
        }
    }

    /// The status of this replica.
    pub fn status(&self) -> Status {
        Status {
            raft_id: self.raft_id(),
            role: self.consensus.role(),
            term: self.consensus.term(),
            leader: self.leader(),
            first_index: self.consensus.first_index(),
            last_index: self.consensus.last_index(),
            commit: self.consensus.commit(),
            applied: self.applier.index(),
            members: self.consensus.membership().members().collect(),
            followers: self.consensus.followers(),
            repair: self.catch_up.status(),
            acks: self.acks_status(),
            snapshots: self.snapshots.status(),
            hashes: self.marks.status(),
            scrub: self.damage.scrub().clone(),
            waiting: Waiting {
                proposals: self.proposals.len(),
                bytes: self.proposals.bytes(),
                reads: self.reads.len(),
            },
            refusals: self.consensus.refusals(),
            has_room: !self.space.is_full() && !self.space.refuses_records(),
            failure: self.failure().map(str::to_owned),
        }
    }

    /// Passes a frame that is not one of the consensus layer to the part that it is for.
    fn handle_own_frame(&mut self, from: u64, frame: &Bytes) -> Result<(), Refusal> {
        let cluster = self.consensus.cluster();
        let to = self.raft_id();
        self.consensus.check_sender(from)?;
        let frame = PeerFrame::decode(frame, Envelope { cluster, from, to })?;
        if let FrameContent::Hash { hash, bytes, format } = frame.content {
            self.handle_peer_hash(from, StateHash { point: frame.point, hash, bytes }, format);
        } else if !self.handle_clock_frame(&frame) {
            self.snapshots.handle_frame(frame, self.now);
        }
        Ok(())
    }
}
