//! The pure part of a replica: takes proposals and reads, gives out answers.
//!
//! One turn takes all inputs that have arrived, proposes all commands in one message, starts one read round
//! for all reads, and gives out what to send, what to write and which operations are done. The order in which
//! a driver handles these is in the [module above](super).
//!
//! Pure: time enters as `now`, effects leave through the `take` functions. Invariants: every accepted ticket
//! is answered exactly once; a write that waits for a quorum succeeds only when its entry is committed with
//! the term under which it was proposed; a read is answered from a state that contains every write
//! acknowledged before the read began.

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
use crate::replica::setup::Setup;
use crate::replica::submission::CommandId;
use crate::time::Time;
use crate::wal;
use acks::Acknowledgements;
use alarms::Alarms;
use pace::Pace;
use snapshots::Snapshots;
use state_hashes::Marks;
use succession::Succession;
use transfer::Frame;

mod acks;
mod agreement;
mod alarms;
mod applying;
mod damage;
mod deadlines;
mod inquiry;
mod members;
mod pace;
mod proposals;
mod reads;
mod retention;
mod snapshots;
mod state_hashes;
mod succession;
pub(super) mod transfer;

pub use members::MemberChange;

/// The most entries that are applied in one turn before other work has its turn; a few more if they are
/// small.
const APPLIED_MAX: u64 = 16_384;

/// The commands or queries that a machine is told of in advance: what they need fits into the processor's cache.
const PREFETCHED_MAX: usize = 64;

/// For how many election timeouts a new leader assumes that the others are in sync: long enough for them to
/// answer, and short enough not to wait long for a dead one.
const GRACE_ELECTIONS: u32 = 2;

/// A replica without its disk, its network and its clock. `T` is the owner's ticket for an operation.
pub struct Core<M, T, L: Log = SharedLog> {
    consensus: Consensus<L>,
    machine: M,
    options: Options,
    now: Time,
    applied: u64,
    /// The applied index when the turn began.
    applied_before: u64,
    /// The term of that entry.
    applied_term: u64,
    snapshots: Snapshots,
    marks: Marks,
    scrub: Scrub,
    succession: Succession,
    pace: Pace,
    has_room: bool,
    /// Whether committed entries are left for the next turn.
    has_more: bool,
    /// Accepted for the next proposal.
    queued: Vec<Operation<T>>,
    /// Proposed, by index and term.
    proposed: BTreeMap<(u64, u64), Operation<T>>,
    acks: Acknowledgements<T>,
    /// Bytes of the commands in `queued` and `proposed`.
    command_bytes: usize,
    /// Accepted reads, for the next read round.
    reads: Vec<Operation<T>>,
    /// Waiting for a quorum, by read round.
    rounds: BTreeMap<u64, Vec<Operation<T>>>,
    /// Confirmed, waiting until this index is applied.
    confirmed: BTreeMap<u64, Vec<Operation<T>>>,
    /// Waiting for something to happen; any replica can answer them.
    pending: Vec<Operation<T>>,
    /// The applied index at which `pending` was last checked.
    pending_seen: u64,
    /// Transfers of the leadership under way, by raft id.
    handovers: Vec<(u64, Operation<T>)>,
    /// The number of reads in all four of these.
    read_count: usize,
    alarms: Alarms,
    effects: Effects,
    /// No accepted operation has an earlier deadline.
    expiry: Option<Time>,
    persists: VecDeque<Persist>,
    /// Committed entries; each batch with the write that has to be confirmed first, if any.
    to_apply: VecDeque<(Option<u64>, Vec<wal::Entry>)>,
    done: Vec<Done<T>>,
    events: Vec<Event>,
    seen: Event,
    repair: Repair,
    repair_due: Time,
    repair_matched: BTreeMap<u64, u64>,
    failure: Option<String>,
    /// Whether its state or its files are known to be wrong.
    condemned: bool,
}

/// A command or query, with its owner's ticket.
#[derive(Debug)]
struct Operation<T> {
    /// The id of the command, or for an inquiry, the id of the command that it asks about.
    id: Option<CommandId>,
    bytes: Bytes,
    size: usize,
    deadline: Time,
    acks: Acks,
    /// None if it was answered before it was decided.
    ticket: Option<T>,
}

impl<T> Operation<T> {
    /// One whose level is no question.
    fn new(bytes: Bytes, deadline: Time, ticket: T) -> Self {
        let size = bytes.len();
        let (id, acks, ticket) = (None, Acks::Quorum, Some(ticket));
        Self { id, bytes, size, deadline, acks, ticket }
    }
}

/// An answer to one operation.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Done<T> {
    /// The owner's ticket for the operation.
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
    /// The present term.
    pub term: u64,
    /// The node that leads, if known.
    pub leader: Option<NodeId>,
}

impl<M: Machine, T, L: Log> Core<M, T, L> {
    /// Starts from what the disk has. Committed entries are applied with the first turns.
    ///
    /// # Errors
    ///
    /// [`StartError`]: the options or the disk's content cannot be used.
    pub fn new(setup: Setup<M, L>) -> Result<Self, StartError> {
        let repair_due = setup.now + setup.options.repair_interval;
        let mark_due = setup.now + setup.options.hash_interval;
        let times = &setup.options.consensus;
        let grace = times.election_timeout_max * GRACE_ELECTIONS;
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
            succession: Succession::new(),
            pace: Pace::new(pause_max),
            has_room: true,
            has_more: false,
            queued: Vec::new(),
            proposed: BTreeMap::new(),
            acks,
            command_bytes: 0,
            reads: Vec::new(),
            rounds: BTreeMap::new(),
            confirmed: BTreeMap::new(),
            pending: Vec::new(),
            pending_seen: start.index,
            handovers: Vec::new(),
            read_count: 0,
            alarms: Alarms::default(),
            effects: Effects::default(),
            expiry: None,
            persists: VecDeque::new(),
            to_apply: VecDeque::new(),
            done: Vec::new(),
            events: Vec::new(),
            seen,
            repair: Repair::default(),
            repair_due,
            repair_matched: BTreeMap::new(),
            failure: None,
            condemned: false,
        };
        core.name_snapshot();
        Ok(core)
    }

    /// Takes a frame from the authenticated link of the replica `from`.
    ///
    /// # Errors
    ///
    /// [`Refusal`]: it was not acceptable; it was counted.
    pub fn handle_frame(&mut self, from: u64, frame: &Bytes) -> Result<(), Refusal> {
        if self.failure.is_some() {
            return Ok(());
        }
        if !Frame::is_one(frame) {
            let taken = self.consensus.handle_frame(from, frame);
            if let Err(forgotten @ Refusal::Forgotten { .. }) = &taken {
                // It was counted for quorums, so it must neither vote nor lag behind unnoticed.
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

    /// Says that messages to this replica were probably lost.
    pub fn unreachable(&mut self, raft_id: u64) {
        self.consensus.unreachable(raft_id);
    }

    /// See [`Consensus::admit`].
    pub fn admit(&mut self, raft_id: u64) {
        self.consensus.admit(raft_id);
    }

    /// Hands the leadership to a voter. See [`Consensus::transfer`].
    pub fn transfer(&mut self, raft_id: u64) {
        self.consensus.transfer(raft_id);
    }

    /// Proposes a change of the membership. It is done when [`Self::status`] shows it.
    ///
    /// # Errors
    ///
    /// [`ProposeError`]: it was not proposed.
    pub fn change_membership(&mut self, changes: &[Change]) -> Result<(), ProposeError> {
        // The empty change leaves a joint membership, which the consensus does by itself.
        if changes.is_empty() {
            return Ok(());
        }
        self.consensus.propose_changes(changes).map(|_| ())
    }

    /// Says whether the disk has room for more entries. Without room, entries from a leader are dropped, and
    /// proposals are refused unless the leadership goes to a member that has room. The little room that is
    /// left is for what was already in progress: a write for which there is no room would block every later
    /// vote.
    pub fn set_room(&mut self, has_room: bool) {
        if has_room != self.has_room {
            match has_room {
                true => tracing::info!("the disk has room again: writes are taken"),
                false => tracing::warn!("no space left for the log: nothing more is written"),
            }
        }
        let was_full = !std::mem::replace(&mut self.has_room, has_room);
        self.snapshots.set_full(!has_room);
        self.consensus.set_room(has_room);
        if !has_room && !was_full {
            self.look_for_room();
        }
    }

    /// Does everything that is due because of the inputs so far, and the time.
    pub fn turn(&mut self, now: Time) {
        if self.failure.is_some() {
            return;
        }
        self.now = now;
        (self.applied_before, self.has_more) = (self.applied, false);
        if self.consensus.tick(now) {
            // Answers to rounds from before a pause may be old, so the quorum is asked again.
            for (_, reads) in std::mem::take(&mut self.rounds) {
                self.reads.extend(reads);
            }
        }
        self.observe();
        self.answer_handovers();
        self.propose_alarms();
        self.propose_mark();
        self.shun_leadership();
        self.propose_queued();
        self.move_snapshots();
        self.drain();
        self.follow_up();
        self.observe_followers();
    }

    /// When [`Self::turn`] has something to do even without an input.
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
        crate::time::earliest(due, self.alarms.poll_timeout())
    }

    /// Whether the last turn has left work undone. The driver should let others run, and come back.
    pub fn has_more(&self) -> bool {
        self.has_more
    }

    /// Confirms a write, and all before it: they are on disk.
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

    /// See [`Consensus::be_thrifty`].
    pub(crate) fn be_thrifty(&mut self) {
        self.consensus.be_thrifty();
    }

    /// See [`Consensus::promised`].
    pub fn promised(&mut self, number: u64) {
        self.consensus.promised(number);
    }

    /// See [`Consensus::set_synced`]. The level of every answer reports it.
    pub fn set_synced(&mut self, synced: bool) {
        self.consensus.set_synced(synced);
    }

    /// Stops for good: a write or sync failed, so no waiting operation may be confirmed.
    pub fn fail(&mut self, reason: String) {
        if self.failure.is_some() {
            return;
        }
        self.failure = Some(reason.clone());
        self.persists.clear();
        self.has_more = false;
        let mut waiting = std::mem::take(&mut self.queued);
        waiting.extend(std::mem::take(&mut self.proposed).into_values());
        waiting.extend(self.take_unconfirmed_reads());
        waiting.extend(std::mem::take(&mut self.confirmed).into_values().flatten());
        waiting.append(&mut self.pending);
        waiting.extend(std::mem::take(&mut self.handovers).into_iter().map(|(_, it)| it));
        self.alarms.follow();
        self.fail_acks(&reason);
        (self.command_bytes, self.read_count, self.expiry) = (0, 0, None);
        for operation in waiting {
            self.answer(operation.ticket, Err(ReplicaError::Io { reason: reason.clone() }));
        }
    }

    /// The next write to do, in order. See [`Persist`].
    pub fn take_persist(&mut self) -> Option<Persist> {
        self.persists.pop_front()
    }

    /// Whether this replica will be busy for a while with writing or applying, although others wait for
    /// messages that it has ready: followers for entries, the leader for a confirmation.
    pub fn is_busy(&self) -> bool {
        !self.persists.is_empty() || (self.may_apply() && !self.is_leader())
    }

    /// Whether this replica leads.
    pub fn is_leader(&self) -> bool {
        self.consensus.role() == Role::Leader
    }

    /// Frames to send, each with the raft id of its receiver.
    pub fn take_frames(&mut self) -> Vec<(u64, Bytes)> {
        let mut sums = self.marks.take_frames();
        if self.failure.is_some() {
            return sums;
        }
        let mut frames = self.consensus.take_frames();
        frames.append(&mut sums);
        frames.append(&mut self.snapshots.transfers.take_frames());
        frames
    }

    /// Answers, in the order in which they were made.
    pub fn take_done(&mut self) -> Vec<Done<T>> {
        std::mem::take(&mut self.done)
    }

    /// Changes of role, term or leader, in order.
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

    /// The commit index that may be stored on this disk. A leader may have committed entries that are only in
    /// its memory, while the disk still has older entries in their place.
    pub fn durable_commit(&self) -> u64 {
        self.consensus.commit().min(self.consensus.persisted_index())
    }

    /// The machine, in the state after the last applied entry.
    pub fn machine(&self) -> &M {
        &self.machine
    }

    /// The consensus below, to look at.
    pub fn consensus(&self) -> &Consensus<L> {
        &self.consensus
    }

    /// The applied commands that the log still has.
    fn past(&self) -> LogReader<'_, L> {
        LogReader { consensus: &self.consensus, applied: self.applied }
    }

    /// Why the replica has stopped, if it has.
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
                proposals: self.queued.len() + self.proposed.len(),
                bytes: self.command_bytes,
                reads: self.read_count,
            },
            refusals: self.consensus.refusals(),
            has_room: self.has_room,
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
        if self.consensus.leader().is_none() {
            return ReplicaError::NoQuorum;
        }
        ReplicaError::NotLeader { leader: self.leader() }
    }

    fn leader(&self) -> Option<NodeId> {
        self.consensus.membership().node(self.consensus.leader()?).cloned()
    }

    /// Reports a change of role, term or leader. If the leadership is over, its reads fail. Its proposals
    /// keep waiting: the log will show whether they were committed.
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
            self.repair = Repair::default();
            self.repair_matched.clear();
        }
        if event.role != Role::Leader {
            self.alarms.follow();
        } else if !led || event.term != self.seen.term {
            // Committed entries that are not applied yet change its alarms when they are applied.
            self.alarms.lead(self.now, self.machine.alarms());
            if !self.has_room {
                self.look_for_room();
            }
        }
        self.seen = event.clone();
        self.events.push(event);
    }

    /// Answers, unless it was answered before.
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
