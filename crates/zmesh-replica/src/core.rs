//! The I/O-free core of a replica: accepts proposals and reads, and produces their results.
//!
//! One turn consumes all pending inputs, proposes all commands in one message, and starts one read
//! round, in which a quorum confirms the leader for all waiting reads. It outputs the frames to
//! send, the writes to persist and the completed operations. The module [`turn`](crate::turn)
//! has the order in which a driver handles these.
//!
//! Pure: time enters as `now`, effects leave through the `take` functions. Invariants: every
//! accepted ticket is answered exactly once; a quorum write succeeds only when its entry is
//! committed with the term in which it was proposed; a read is served from a state that contains
//! every write acknowledged before the read started.

use std::cell::Cell;
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use bytes::Bytes;

use super::ack::{Acks, Applied};
use super::applied_log::LogReader;
use super::disk::store::SharedLog;
use super::error::ReplicaError;
use super::machine::{Effects, Machine};
use super::options::Options;
use super::status::{Repair, Scrub, Status, Waiting};
use crate::consensus::membership::{Bootstrap, Change};
use crate::consensus::{self, Consensus, Log, Persist, ProposeError, Refusal, Role, StartError};
use crate::id::NodeId;
use crate::setup::Setup;
use crate::submission::CommandId;
use crate::time::Time;
use crate::wal;
use acks::Acknowledgements;
use contact::Contact;
use leadership::LeadershipTransfer;
use preparing::Preparing;
use responses::Responses;
use slow_disk::SlowDiskDetector;
use snapshots::Snapshots;
use stamping::Stamping;
use state_hashes::Marks;
use timers::Timers;
use transfer::Frame;

mod acks;
mod agreement;
mod applying;
mod clock;
mod contact;
mod damage;
mod deadlines;
mod inquiry;
mod leadership;
mod members;
mod preparing;
mod proposals;
mod reads;
mod responses;
mod retention;
mod slow_disk;
mod snapshots;
mod stamping;
mod state_hashes;
mod timers;
pub(super) mod transfer;

pub use members::MemberChange;

/// Maximum number of entries applied in one turn before yielding to other work. Small entries may
/// exceed it slightly.
const APPLIED_MAX: u64 = 16_384;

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
    applied: u64,
    /// The applied index at the start of the turn.
    applied_before: u64,
    /// The term of the last applied entry.
    applied_term: u64,
    snapshots: Snapshots,
    marks: Marks,
    scrub: Scrub,
    leadership_transfer: LeadershipTransfer,
    slow_disk: SlowDiskDetector,
    has_space: bool,
    /// Whether committed entries are left for the next turn.
    has_more: bool,
    /// Commands accepted for the next proposal.
    queued: Vec<Operation<T>>,
    preparing: Preparing<T>,
    /// Proposed commands, by index and term.
    proposed: BTreeMap<(u64, u64), Operation<T>>,
    acks: Acknowledgements<T>,
    /// Bytes of the commands in `preparing`, `queued` and `proposed`.
    command_bytes: usize,
    /// Reads accepted for the next read round.
    reads: Vec<Operation<T>>,
    /// Reads waiting for a quorum, by read round.
    rounds: BTreeMap<u64, Vec<Operation<T>>>,
    /// Confirmed reads, by the index that must be applied first.
    confirmed: BTreeMap<u64, Vec<Operation<T>>>,
    /// Blocking queries waiting for their condition. Any replica can serve them.
    pending: Vec<Operation<T>>,
    /// The applied index at which `pending` was last checked.
    pending_seen: u64,
    contact: Contact,
    /// Leadership transfers in progress, with the Raft id of the target.
    transfer_requests: Vec<(u64, Operation<T>)>,
    /// The total number of reads in `reads`, `rounds`, `confirmed` and `pending`.
    read_count: usize,
    responses: Responses,
    timers: Timers,
    stamping: Stamping,
    effects: Effects,
    /// A lower bound on the deadlines of all accepted operations.
    expiry: Option<Time>,
    persists: VecDeque<Persist>,
    /// Batches of committed entries, each with the write that must be persisted first, if any.
    to_apply: VecDeque<(Option<u64>, Vec<wal::Entry>)>,
    /// The size of the commands in `to_apply`.
    unapplied_bytes: usize,
    done: Vec<Done<T>>,
    events: Vec<Event>,
    seen: Event,
    repair: Repair,
    repair_due: Time,
    repair_matched: BTreeMap<u64, u64>,
    failure: Option<String>,
    /// Whether the state or the files are known to be corrupt.
    condemned: bool,
}

/// A command or query, with the caller's ticket.
#[derive(Debug)]
struct Operation<T> {
    /// The id of the command or, for an inquiry, of the command being looked up.
    id: Option<CommandId>,
    bytes: Bytes,
    size: usize,
    deadline: Time,
    acks: Acks,
    /// What this read has waited for, beyond its read round.
    waited: Waited,
    /// `None` if the caller was answered before the operation was decided.
    ticket: Option<T>,
}

impl<T> Operation<T> {
    /// Creates an operation with the default acknowledgement level.
    fn new(bytes: Bytes, deadline: Time, ticket: T) -> Self {
        let size = bytes.len();
        let (id, acks, ticket) = (None, Acks::Quorum, Some(ticket));
        Self { id, bytes, size, deadline, acks, waited: Waited::No, ticket }
    }
}

/// An entry of this leader for which a read waits. It waits at most once for each, in this order.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum Waited {
    No,
    StalledTtl,
    Tick,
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

impl<M: Machine, T, L: Log> Core<M, T, L> {
    /// Creates a core from the persisted state. Committed entries are applied during the first
    /// turns.
    ///
    /// # Errors
    ///
    /// [`StartError`]: the options or the persisted state are invalid.
    pub fn new(setup: Setup<M, L>) -> Result<Self, StartError> {
        let repair_due = setup.now + setup.options.repair_interval;
        let mark_due = setup.now + setup.options.hash_interval;
        let times = &setup.options.consensus;
        let grace = times.election_timeout_max.saturating_mul(GRACE_ELECTIONS);
        let pause_max = times.election_timeout_min / 2;
        let acks = Acknowledgements::new(setup.options.in_sync_lag_max, grace, pause_max);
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
        let transfers = Self::new_transfers(&consensus, &setup.options);
        let seen = Event { role: Role::Follower, term: consensus.term(), leader: None };
        let mut core = Self {
            consensus,
            machine: setup.machine,
            options: setup.options,
            now: setup.now,
            applied: start.index,
            applied_before: start.index,
            applied_term: start.term,
            snapshots: Snapshots::new(transfers, setup.snapshot, setup.older_snapshots),
            marks: Marks::new(start.index, mark_due),
            scrub: Scrub::default(),
            leadership_transfer: LeadershipTransfer::new(),
            slow_disk: SlowDiskDetector::new(pause_max),
            has_space: true,
            has_more: false,
            queued: Vec::new(),
            preparing: Preparing::default(),
            proposed: BTreeMap::new(),
            acks,
            command_bytes: 0,
            reads: Vec::new(),
            rounds: BTreeMap::new(),
            confirmed: BTreeMap::new(),
            pending: Vec::new(),
            pending_seen: start.index,
            contact: Contact::new(setup.now, grace),
            transfer_requests: Vec::new(),
            read_count: 0,
            responses: Responses::default(),
            timers: Timers::default(),
            stamping: Stamping::default(),
            effects: Effects::default(),
            expiry: None,
            persists: VecDeque::new(),
            to_apply: VecDeque::new(),
            unapplied_bytes: 0,
            done: Vec::new(),
            events: Vec::new(),
            seen,
            repair: Repair::default(),
            repair_due,
            repair_matched: BTreeMap::new(),
            failure: None,
            condemned: false,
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
        if self.failure.is_some() {
            return Ok(());
        }
        if !Frame::is_one(frame) {
            let taken = self.consensus.handle_frame(from, frame);
            if let Err(forgotten @ Refusal::Forgotten { .. }) = &taken {
                // This replica was counted in quorums, so it must neither vote nor lag unnoticed.
                self.condemn(forgotten.to_string());
            }
            return taken;
        }
        let result = self.handle_transfer(from, frame);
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

    /// Sets whether the disk has free space for more entries. While it has none, entries from a
    /// leader are dropped, and proposals are rejected unless leadership moves to a member with free
    /// space. The remaining space is reserved for writes already in progress, because a write that
    /// does not fit would block every later vote.
    pub fn set_room(&mut self, has_space: bool) {
        if has_space != self.has_space {
            if has_space {
                tracing::info!("disk space is available again: accepting writes")
            } else {
                tracing::warn!("no space left for the log: rejecting writes")
            }
        }
        let was_full = !std::mem::replace(&mut self.has_space, has_space);
        self.snapshots.set_full(!has_space);
        self.consensus.set_room(has_space);
        if !has_space && !was_full {
            self.request_space_reports();
        }
    }

    /// Performs all work that is due given the inputs so far and the current time.
    pub fn turn(&mut self, now: Time) {
        if self.failure.is_some() {
            return;
        }
        self.now = now;
        (self.applied_before, self.has_more) = (self.applied, false);
        self.responses.begin_turn();
        if self.consensus.tick(now) {
            // Responses to rounds started before a pause may be stale, so start a new round.
            for (_, reads) in std::mem::take(&mut self.rounds) {
                self.reads.extend(reads);
            }
        }
        self.observe();
        self.observe_contact();
        self.answer_transfer_requests();
        self.run_clock();
        self.propose_due_timers();
        self.propose_mark();
        self.transfer_if_unfit();
        self.propose_queued();
        self.advance_transfers();
        self.drain();
        self.follow_up();
        self.observe_followers();
    }

    /// The time at which [`Self::turn`] must be called even without input.
    pub fn poll_timeout(&self) -> Option<Time> {
        if self.failure.is_some() {
            return None;
        }
        if self.has_more {
            return Some(self.now);
        }
        let due = crate::time::earliest(Some(self.consensus.poll_timeout()), self.expiry);
        let due = crate::time::earliest(due, self.snapshots.transfers.poll_timeout());
        let due = crate::time::earliest(due, self.mark_due());
        let due = crate::time::earliest(due, self.clock_due());
        crate::time::earliest(due, self.timers.poll_timeout())
    }

    /// Whether the last turn left work undone. The driver should yield and then run another turn.
    pub fn has_more(&self) -> bool {
        self.has_more
    }

    /// Reports that a write, and all earlier ones, are on disk.
    pub fn persisted(&mut self, number: u64) {
        if self.failure.is_some() {
            return;
        }
        self.consensus.persisted(number);
        for (barrier, _) in &mut self.to_apply {
            *barrier = barrier.filter(|barrier| *barrier > number);
        }
        self.drain();
        self.follow_up();
    }

    /// See [`Consensus::recall_promise`].
    pub fn recall_promise(&mut self, former: Option<Duration>) {
        self.consensus.recall_promise(former);
    }

    /// See [`Consensus::enable_thrifty`].
    #[doc(hidden)]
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

    /// Stops the core permanently after a failed write or sync. No pending operation may be
    /// acknowledged.
    pub fn fail(&mut self, reason: String) {
        if self.failure.is_some() {
            return;
        }
        self.failure = Some(reason.clone());
        self.persists.clear();
        self.has_more = false;
        let mut waiting = std::mem::take(&mut self.queued);
        waiting.extend(std::mem::take(&mut self.proposed).into_values());
        waiting.append(&mut self.preparing.take_all());
        waiting.extend(self.take_unconfirmed_reads());
        waiting.extend(std::mem::take(&mut self.confirmed).into_values().flatten());
        waiting.append(&mut self.pending);
        waiting.extend(std::mem::take(&mut self.transfer_requests).into_iter().map(|(_, it)| it));
        self.timers.follow();
        self.fail_acks(&reason);
        (self.command_bytes, self.read_count, self.expiry) = (0, 0, None);
        for operation in waiting {
            self.answer(operation.ticket, Err(ReplicaError::Io { reason: reason.clone() }));
        }
    }

    /// Takes the next write to persist, in order. See [`Persist`].
    pub fn take_persist(&mut self) -> Option<Persist> {
        self.persists.pop_front()
    }

    /// Whether this replica is about to spend time writing or applying. Outgoing frames should be
    /// flushed first, because peers are waiting for them.
    pub fn is_busy(&self) -> bool {
        !self.persists.is_empty() || (self.may_apply() && !self.is_leader())
    }

    /// Whether this replica is the leader.
    pub fn is_leader(&self) -> bool {
        self.consensus.role() == Role::Leader
    }

    /// Takes the frames to send, each with the Raft id of its recipient.
    pub fn take_frames(&mut self) -> Vec<(u64, Bytes)> {
        let mut sums = self.marks.take_frames();
        if self.failure.is_some() {
            return sums;
        }
        let mut frames = self.consensus.take_frames();
        frames.append(&mut sums);
        frames.append(&mut self.stamping.take_frames());
        frames.append(&mut self.snapshots.transfers.take_frames());
        frames
    }

    /// Takes the completed operations, in order of completion.
    pub fn take_done(&mut self) -> Vec<Done<T>> {
        std::mem::take(&mut self.done)
    }

    /// Takes the changes of role, term or leader, in order.
    pub fn take_events(&mut self) -> Vec<Event> {
        std::mem::take(&mut self.events)
    }

    /// Raft id of this replica.
    pub fn raft_id(&self) -> u64 {
        self.consensus.raft_id()
    }

    /// The highest index that has been applied.
    pub fn applied(&self) -> u64 {
        self.applied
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
    #[doc(hidden)]
    pub fn past(&self) -> LogReader<'_, L> {
        let (now, depends_on_now) = (self.log_now(), Cell::new(false));
        LogReader { consensus: &self.consensus, applied: self.applied, now, depends_on_now }
    }

    /// The reason the replica stopped, if it has.
    pub fn failure(&self) -> Option<&str> {
        self.failure.as_deref()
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
            applied: self.applied,
            members: self.consensus.membership().members().collect(),
            followers: self.consensus.followers(),
            repair: self.repair,
            acks: self.acks_status(),
            snapshots: self.snapshots.status(),
            hashes: self.marks.status(),
            scrub: self.scrub.clone(),
            waiting: Waiting {
                proposals: self.undecided(),
                bytes: self.command_bytes,
                reads: self.read_count,
            },
            refusals: self.consensus.refusals(),
            has_room: self.has_space,
            failure: self.failure.clone(),
        }
    }

    fn leads(&self) -> Result<(), ReplicaError> {
        if let Some(reason) = &self.failure {
            return Err(ReplicaError::Io { reason: reason.clone() });
        }
        if self.consensus.role() == Role::Leader { Ok(()) } else { Err(self.not_leader()) }
    }

    fn not_leader(&self) -> ReplicaError {
        if self.consensus.live_leader().is_none() {
            return ReplicaError::NoQuorum;
        }
        ReplicaError::NotLeader { leader: self.leader() }
    }

    fn leader(&self) -> Option<NodeId> {
        self.consensus.membership().node(self.consensus.live_leader()?).cloned()
    }

    /// Reports a change of role, term or leader. When leadership is lost, unconfirmed reads fail.
    /// Proposals keep waiting, because the log will show whether they were committed.
    fn observe(&mut self) {
        let (role, term) = (self.consensus.role(), self.consensus.term());
        let event = Event { role, term, leader: self.leader() };
        if event == self.seen {
            return;
        }
        let led = self.seen.role == Role::Leader;
        if led && (event.role, event.term) != (Role::Leader, self.seen.term) {
            for operation in self.take_unconfirmed_reads() {
                self.read_count -= 1;
                self.answer(operation.ticket, Err(self.not_leader()));
            }
            self.stamping.end_term();
            self.repair = Repair::default();
            self.repair_matched.clear();
        }
        if event.role != Role::Leader {
            self.timers.follow();
        } else if !led || event.term != self.seen.term {
            // Committed but unapplied entries update the timers when they are applied.
            self.timers.lead(self.now, self.machine.alarms());
            if !self.has_space {
                self.request_space_reports();
            }
        }
        self.seen = event.clone();
        self.events.push(event);
    }

    /// Completes an operation, unless it was already answered.
    fn answer(&mut self, ticket: impl Into<Option<T>>, result: Reply) {
        self.done.extend(ticket.into().map(|ticket| Done { ticket, result }));
    }

    /// Measures, at every repair interval, how far lagging followers have caught up.
    fn observe_followers(&mut self) {
        if self.now < self.repair_due {
            return;
        }
        self.repair_due = self.now + self.options.repair_interval;
        let followers = self.consensus.followers();
        if followers.is_empty() {
            return;
        }
        self.repair.rounds += 1;
        for follower in &followers {
            if let Some(before) = self.repair_matched.remove(&follower.raft_id) {
                self.repair.entries += follower.matched.saturating_sub(before);
            }
            if follower.lag > 0 {
                self.repair_matched.insert(follower.raft_id, follower.matched);
            }
        }
        self.repair.behind = self.repair_matched.len();
    }
}
