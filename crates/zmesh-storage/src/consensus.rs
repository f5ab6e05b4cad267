//! Raft consensus: commits entries, elects leaders and confirms reads.
//!
//! This wraps the `raft` crate, which implements the algorithm. Inputs are time, messages,
//! proposals, read rounds and write confirmations. Outputs are ordered: [`Consensus::poll`] returns
//! entries to persist and committed entries, and [`Consensus::take_frames`] returns frames to send.
//! A message that depends on a write, such as a vote, is sent only after [`Consensus::persisted`]
//! has confirmed that write.
//!
//! This module adds what the crate leaves to its users: a codec ([`wire`]), validation that rejects
//! messages on which the crate would panic (`validate`), seeded election timeouts, and the extra
//! rules for membership changes (see `apply_membership` and `leave_joint`).
//!
//! Pure: time and randomness are passed in; the only I/O is reading the [`Log`].

mod catch_up;
mod commit_broadcast;
mod install;
mod lease;
pub mod membership;
mod options;
mod outbox;
mod output;
mod progress;
mod report;
mod setup;
mod snapshot;
mod storage;
mod validate;
mod view;
pub mod wire;
mod writing;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;
use catch_up::CatchUp;
use commit_broadcast::CommitBroadcast;
use lease::{LeaseEpoch, Promise, ReadLease};
use membership::{Change, Membership};
pub use options::{InvalidOptions, Options};
use outbox::RaftOutbox;
pub use output::{Output, Persist, ProposeError};
pub use progress::Follower;
use raft::prelude::{ConfChangeV2, Entry, Message, MessageType};
use raft::{RawNode, StateRole};
use report::Report;
pub use setup::{Setup, StartError};
pub use snapshot::{Offer, Snapshot};
pub use storage::{Log, LogError};
use storage::{RaftWindow, entry_to_log, membership_entry};
use uuid::Uuid;
pub use validate::{Refusal, Refusals};
use wire::Envelope;
use zmesh_base::SmallMap;

use crate::id::Incarnation;
pub use crate::member::{FollowerState, Role};
use crate::time::Time;
use crate::wal;

/// The most committed entries that a candidate may have left to apply. Before an election, the
/// `raft` crate reads all of them into memory at once.
const CAMPAIGN_UNAPPLIED_MAX: u64 = 8;

/// The Raft state machine of one replica. The [module documentation](self) describes how to drive
/// it.
pub struct Consensus<L: Log> {
    node: RawNode<RaftWindow<L>>,
    cluster: Uuid,
    raft_id: u64,
    incarnation: Incarnation,
    options: Options,
    rng: fastrand::Rng,
    membership: Membership,
    membership_changes: u64,
    /// Raft ids of replicas that are not members yet, but may send messages.
    admitted: BTreeSet<u64>,
    /// Raft ids of members whose removal was applied since startup.
    removed: BTreeSet<u64>,
    ticked: Time,
    /// The time passed to the last `tick`.
    now: Time,
    commit_broadcast: CommitBroadcast,
    catch_up: CatchUp,
    /// Ticks since startup.
    ticks: usize,
    /// The tick at which each replica last sent a message, by raft id.
    last_heard: BTreeMap<u64, usize>,
    /// The commit index in a leader's last entries, which this replica may lack.
    announced_commit: u64,
    /// The term, role and leader at the time the current election timeout was chosen.
    timeout_key: (u64, StateRole, u64),
    election_ticks: usize,
    /// The leader that last asked this replica to take over, until that is taken.
    predecessor: Option<u64>,
    read_rounds: u64,
    lease: ReadLease,
    promise: Promise,
    /// The number of the latest `Ready` from the `raft` crate.
    newest: u64,
    /// The term and vote last submitted for writing, and the number of that write.
    durable: (u64, u64),
    durable_with: u64,
    /// Unconfirmed writes, each with the index and term of its last entry.
    writing: VecDeque<(u64, Option<(u64, u64)>)>,
    /// Messages waiting for the write with the given number, in order.
    held: VecDeque<(u64, Vec<Message>)>,
    outbox: RaftOutbox,
    /// The latest snapshot that a leader offered to this replica.
    offer: Option<Offer>,
    /// Followers that were offered a snapshot.
    offered: Vec<(u64, Snapshot)>,
    refusals: Refusals,
    room: report::DiskRoom,
    /// The last status report from each other member, by raft id.
    reports: SmallMap<u64, Report>,
    /// Whether this replica syncs writes before confirming them, and the raft ids of replicas that
    /// announced they do not.
    synced: bool,
    unsynced: BTreeSet<u64>,
}

impl<L: Log> Consensus<L> {
    /// Starts from the state on disk. [`Self::poll`] returns the committed entries after the
    /// snapshot again, so that they can be reapplied.
    ///
    /// # Errors
    ///
    /// [`StartError`]: the options or the stored state are invalid.
    pub fn new(setup: Setup<L>) -> Result<Self, StartError> {
        let start = setup.checked_start()?;
        let membership = match &setup.snapshot {
            Some(snapshot) => snapshot.membership.clone(),
            None => Membership::new(&setup.bootstrap),
        };
        let commit = setup.hard_state.commit.max(start.index);
        let hard_state = wal::HardState { commit, ..setup.hard_state };
        let mut window = RaftWindow::new(setup.log, hard_state, membership.conf_state().clone());
        window.set_snapshot(setup.snapshot);
        let config = setup::raft_config(setup.raft_id, start.index, &setup.options);
        let lease = ReadLease::new(&setup.options);
        let promise = Promise::new(&setup.options);
        let logger = slog::Logger::root(slog::Discard, slog::o!());
        let node = RawNode::new(&config, window, &logger)
            .map_err(|error| StartError::Raft { reason: error.to_string() })?;
        let mut consensus = Self {
            node,
            cluster: setup.bootstrap.cluster_id(),
            raft_id: setup.raft_id,
            incarnation: setup.incarnation,
            election_ticks: setup.options.election_ticks_min(),
            options: setup.options,
            rng: setup.rng,
            membership,
            membership_changes: 0,
            admitted: BTreeSet::new(),
            removed: BTreeSet::new(),
            ticked: setup.now,
            now: setup.now,
            commit_broadcast: CommitBroadcast::default(),
            catch_up: CatchUp::default(),
            ticks: 0,
            predecessor: None,
            last_heard: BTreeMap::new(),
            announced_commit: 0,
            timeout_key: (0, StateRole::Follower, 0),
            read_rounds: 0,
            lease,
            promise,
            newest: 0,
            durable: (setup.hard_state.term, setup.hard_state.vote),
            durable_with: 0,
            writing: VecDeque::new(),
            held: VecDeque::new(),
            outbox: RaftOutbox::default(),
            offer: None,
            offered: Vec::new(),
            refusals: Refusals::default(),
            room: report::DiskRoom::default(),
            reports: SmallMap::new(),
            synced: true,
            unsynced: BTreeSet::new(),
        };
        consensus.after_call();
        Ok(consensus)
    }

    /// Advances the clock. Returns whether this replica was paused for more than half an election
    /// timeout, in which case its view of the other replicas may be stale.
    ///
    /// One call advances Raft by at most half an election timeout, so that a local pause is not
    /// mistaken for silence from the other replicas.
    ///
    /// Ticks occur at multiples of the tick interval after this replica's creation time, and a
    /// leader sends heartbeats at multiples of the heartbeat interval on the clock. So replicas in
    /// one process send their heartbeats simultaneously if they share a clock and were created on
    /// an interval boundary.
    pub fn tick(&mut self, now: Time) -> bool {
        let interval = self.options.tick_interval;
        let elapsed = now.saturating_since(self.ticked);
        let due = u32::try_from(elapsed.as_nanos() / interval.as_nanos()).unwrap_or(u32::MAX);
        let limit = u32::try_from(self.options.election_ticks_min() / 2).unwrap_or(u32::MAX).max(1);
        self.ticked = self.ticked + interval * due;
        self.now = now;
        self.promise.tick(now);
        let last = self.ticked.since_start().as_nanos() / interval.as_nanos();
        for left in (0..due.min(limit)).rev() {
            self.tick_once(last - u128::from(left));
        }
        self.resume_catch_up();
        self.broadcast_commit(now);
        elapsed > self.options.election_timeout_min / 2
    }

    /// When [`Self::tick`] must next be called.
    pub fn poll_timeout(&self) -> Time {
        let tick = self.ticked + self.options.tick_interval;
        self.commit_broadcast
            .due
            .into_iter()
            .chain(self.outbox.poll_timeout())
            .fold(tick, Time::min)
    }

    /// Handles a frame received on the authenticated link of replica `from`.
    ///
    /// # Errors
    ///
    /// [`Refusal`]: the frame or one of its messages was rejected and counted. Earlier messages in the frame were handled; the rest are treated as lost.
    pub fn handle_frame(&mut self, from: u64, frame: &Bytes) -> Result<(), Refusal> {
        let result = self.step_frame(from, frame);
        if let Err(refusal) = &result {
            self.refusals.count(refusal);
        }
        result
    }

    /// Checks that a replica is a member or has been admitted.
    ///
    /// # Errors
    ///
    /// [`Refusal`]: it is neither.
    pub fn check_sender(&self, from: u64) -> Result<(), Refusal> {
        if self.membership.contains(from) || self.admitted.contains(&from) {
            return Ok(());
        }
        Err(Refusal::NotMember { from })
    }

    /// Counts a rejected replica frame that is not a Raft frame.
    pub fn count(&mut self, refusal: &Refusal) {
        self.refusals.count(refusal);
    }

    /// Proposes entries as one batch. Returns the index of the first entry and the term of the
    /// batch.
    ///
    /// # Errors
    ///
    /// [`ProposeError`]: none of them was proposed.
    pub fn propose(&mut self, commands: Vec<Bytes>) -> Result<(u64, u64), ProposeError> {
        let entry = |data| Entry { data, ..Entry::default() };
        self.propose_entries(commands.into_iter().map(entry).collect())
    }

    /// Proposes a membership change. An empty change leaves joint consensus.
    ///
    /// # Errors
    ///
    /// [`ProposeError`]: it was not proposed.
    pub fn propose_changes(&mut self, changes: &[Change]) -> Result<(u64, u64), ProposeError> {
        // The `raft` crate would silently replace such a proposal with an empty entry.
        let pending = self.node.raft.has_pending_conf();
        if pending || self.membership.is_joint() != changes.is_empty() {
            return Err(ProposeError::ChangePending);
        }
        let data = membership::encode_conf_change(changes);
        let context = membership::encode_changes(changes);
        self.propose_entries(vec![membership_entry(data, context)])
    }

    /// Proposes a feature level, which every member must support. The entry counts as a membership
    /// change, so no other change can be in progress. This guarantees that the members are the same
    /// when the entry is proposed and when it is applied. The entry is not a command, so only a
    /// leader can propose it.
    ///
    /// # Errors
    ///
    /// [`ProposeError`]: it was not proposed.
    pub fn propose_level(&mut self, level: u32) -> Result<(u64, u64), ProposeError> {
        let me = self.membership.members().find(|member| member.raft_id == self.raft_id);
        let Some(me) = me.filter(|_| !self.membership.is_joint()) else {
            return Err(ProposeError::ChangePending);
        };
        if self.node.raft.has_pending_conf() {
            return Err(ProposeError::ChangePending);
        }
        // The `raft` crate requires a membership change, so pass it a no-op.
        let data = membership::encode_conf_change(&[Change::Add(me)]);
        self.propose_entries(vec![membership_entry(data, membership::encode_level(level))])
    }

    /// Starts a read round, which asks a quorum to confirm that this replica is still the leader.
    /// Once confirmed, the round's number is returned in [`Output::reads`]. Returns `None` if this
    /// replica is not the leader, has not yet committed an entry in its term, or has too many
    /// rounds in flight.
    ///
    /// A round's context is never reused, even after a restart, so a response to an old round
    /// cannot confirm a new one.
    pub fn begin_read(&mut self) -> Option<u64> {
        let raft = &self.node.raft;
        let has_capacity = raft.pending_read_count() < self.options.read_rounds_max;
        if self.role() != Role::Leader || !has_capacity || !raft.commit_to_current_term() {
            return None;
        }
        self.read_rounds += 1;
        let mut context = self.incarnation.0.to_le_bytes().to_vec();
        context.extend_from_slice(&self.read_rounds.to_le_bytes());
        self.lease.start_round(self.read_rounds, self.epoch(), self.now);
        self.node.read_index(context);
        self.after_call();
        Some(self.read_rounds)
    }

    /// Whether this replica holds the read lease as of the last [`tick`](Self::tick). If so, and
    /// provided that no clock runs twice as fast as another, no other replica can be leader and
    /// every acknowledged write is committed here.
    pub fn holds_lease(&self) -> bool {
        let steady = !self.membership.is_joint() && !self.node.raft.has_pending_conf();
        self.role() == Role::Leader && steady && self.lease.holds(self.epoch(), self.now)
    }

    /// Whether the lease expires soon and no read round in flight would extend it.
    pub fn is_lease_due(&self) -> bool {
        self.lease.is_due(self.now)
    }

    fn epoch(&self) -> LeaseEpoch {
        LeaseEpoch { term: self.term(), membership_changes: self.membership_changes }
    }

    /// Transfers leadership to a voter, if this replica is the leader. The transfer may fail
    /// silently: this replica then remains leader and accepts proposals again after an election
    /// timeout.
    pub fn transfer(&mut self, to: u64) {
        if self.role() == Role::Leader {
            self.lease.record_transfer(self.term());
            self.node.transfer_leader(to);
            self.after_call();
        }
    }

    /// The leader that has asked this replica to take over since the last call, if any.
    pub fn take_predecessor(&mut self) -> Option<u64> {
        self.predecessor.take()
    }

    /// Whether a leadership transfer is in progress. Proposals are rejected meanwhile.
    pub fn is_transferring(&self) -> bool {
        self.transferee().is_some()
    }

    /// The target of the leadership transfer in progress.
    pub fn transferee(&self) -> Option<u64> {
        self.node.raft.lead_transferee
    }

    /// Sets whether the disk has space for more entries. While it is full, entries from a leader
    /// are dropped and the leader resends them.
    pub fn set_room(&mut self, has_room: bool) {
        self.room.is_full = !has_room;
    }

    /// Sets whether this replica syncs writes before confirming them [default: true]. Every frame
    /// announces the setting to the other replicas.
    pub fn set_synced(&mut self, synced: bool) {
        self.synced = synced;
    }

    /// Whether this replica syncs writes before confirming them.
    pub fn is_synced(&self) -> bool {
        self.synced
    }

    /// Whether every replica that may count towards a quorum syncs its writes. That means this
    /// replica and every voter it has heard from; a voter that never sent a message has
    /// acknowledged nothing.
    pub fn is_durable(&self) -> bool {
        self.synced && !self.unsynced.iter().any(|raft_id| self.membership.is_voter(*raft_id))
    }

    /// Reports that messages to the given replica were probably lost.
    pub fn unreachable(&mut self, raft_id: u64) {
        self.node.report_unreachable(raft_id);
        self.after_call();
    }

    /// Accepts messages from a replica that is not yet a member according to the applied log. A
    /// lagging replica needs this to accept a leader that joined later. The caller must have
    /// verified that replica's handshake.
    pub fn admit(&mut self, raft_id: u64) {
        self.admitted.insert(raft_id);
    }

    /// Whether the member with this raft id was removed since startup. It can never rejoin.
    pub fn was_removed(&self, raft_id: u64) -> bool {
        self.removed.contains(&raft_id)
    }

    /// Whether a replica was [admitted](Self::admit), and not removed since.
    pub fn is_admitted(&self, raft_id: u64) -> bool {
        self.admitted.contains(&raft_id)
    }

    /// Returns the next output, if any. After every input, call this until it returns `None`.
    pub fn poll(&mut self) -> Option<Output> {
        self.expose_committed();
        if self.failure().is_some() || !self.node.has_ready() {
            return None;
        }
        let mut ready = self.node.ready();
        let number = ready.number();
        let entries = ready.take_entries();
        let committed: Vec<_> = ready.take_committed_entries().iter().map(entry_to_log).collect();
        let reads = ready.take_read_states();
        let now = ready.take_messages();
        let later = ready.take_persisted_messages();
        self.node.mut_store().append(&entries);
        self.node.advance_append_async(ready);
        self.newest = number;
        let changes = committed.iter().any(|entry| entry.kind == wal::EntryKind::Membership);
        let persist = self.write(number, &entries, changes);
        // A leader may send before its own write completes, but only once its term is durable.
        if self.is_term_durable() {
            self.post(now);
        } else {
            self.held.push_back((number, now));
        }
        self.held.push_back((number, later));
        if self.writing.is_empty() {
            self.release();
        }
        let reads = reads
            .iter()
            .filter_map(|state| Some((self.round_of(&state.request_ctx)?, state.index)));
        let reads: Vec<_> = reads.collect();
        reads.iter().for_each(|(round, _)| self.lease.answered(*round));
        Some(Output { persist, committed, apply_after_persist: changes, reads })
    }

    /// Reports that all entries up to and including `index` have been applied.
    pub fn applied(&mut self, index: u64) {
        self.node.advance_apply_to(index);
        self.after_call();
    }

    /// Applies an entry of kind [`Membership`](wal::EntryKind::Membership). Call it in log order.
    ///
    /// An invalid entry is a no-op on every replica.
    pub fn apply_membership(&mut self, entry: &wal::Entry) {
        if let Some(level) = membership::decode_level(&entry.data) {
            return self.membership.agree(level);
        }
        let Some(changes) = membership::decode_changes(&entry.data) else { return };
        let conf_change: ConfChangeV2 = membership::conf_change(&changes);
        let Ok(conf) = self.node.apply_conf_change(&conf_change) else { return };
        self.membership.apply(&changes, conf);
        self.membership_changes += 1;
        self.admitted.retain(|raft_id| !changes.contains(&Change::Remove(*raft_id)));
        self.removed.extend(changes.iter().filter_map(|change| match change {
            Change::Add(_) => None,
            Change::Remove(raft_id) => Some(*raft_id),
        }));
        // A re-added node counts as inactive, regardless of what its old raft id sent.
        self.last_heard.retain(|raft_id, _| !self.removed.contains(raft_id));
        // Step down explicitly. The `raft` crate would keep a removed leader in office, where it
        // would panic on its missing progress entry or prevent an election.
        if !self.membership.is_voter(self.raft_id) && self.role() != Role::Follower {
            let term = self.node.raft.term;
            self.node.raft.become_follower(term, raft::INVALID_ID);
        }
        self.after_call();
    }

    /// Performs one Raft tick. `number` counts ticks since the clock's origin.
    fn tick_once(&mut self, number: u128) {
        self.ticks += 1;
        let would_campaign = self.node.raft.election_elapsed + 1 >= self.election_ticks;
        let log = &self.node.raft.raft_log;
        let is_replaying = log.committed.saturating_sub(log.applied) > CAMPAIGN_UNAPPLIED_MAX;
        let must_wait = would_campaign && (self.promise.holds(self.now) || is_replaying);
        if self.role() != Role::Leader && (self.is_behind() || must_wait) {
            // Skip the tick so that no election starts. The `raft` crate assumes that a replica
            // with unpersisted entries cannot win an election, and a replica that has promised a
            // leader not to vote must not start one.
            return;
        }
        // The `raft` crate times heartbeats from the election. Run extra ticks to align them with
        // the clock's heartbeat intervals. Doing this in one step makes only the first heartbeat
        // early.
        let heartbeat_ticks = self.options.heartbeat_ticks();
        let beat = (number - 1) % heartbeat_ticks.max(1) as u128;
        while self.role() == Role::Leader && (self.node.raft.heartbeat_elapsed() as u128) < beat {
            self.node.tick();
            self.after_call();
        }
        self.node.tick();
        self.after_call();
        self.resend_commit();
        self.resend_transfer();
        self.leave_joint();
    }

    /// Resends `MsgTimeoutNow`, which the `raft` crate sends only once. The message may be lost,
    /// and the transferee ignores it until all membership and feature level changes are applied
    /// there.
    fn resend_transfer(&mut self) {
        let Some(to) = self.transferee() else { return };
        let matched = self.node.raft.prs().get(to).map(|progress| progress.matched);
        if matched == Some(self.last_index()) {
            self.node.raft.send_timeout_now(to);
        }
    }

    /// Proposes leaving joint consensus. The `raft` crate does this automatically, but may lose
    /// that entry when the leader changes.
    fn leave_joint(&mut self) {
        let pending = self.node.raft.has_pending_conf();
        if self.role() == Role::Leader && self.membership.is_joint() && !pending {
            // A rejected proposal is retried on the next tick.
            let _ = self.propose_changes(&[]);
        }
    }

    fn step_frame(&mut self, from: u64, frame: &Bytes) -> Result<(), Refusal> {
        self.check_sender(from)?;
        let expected = Envelope { cluster: self.cluster, from, to: self.raft_id };
        let messages = wire::decode(frame, expected)?;
        if wire::is_unsynced(frame) {
            self.unsynced.insert(from);
        } else {
            self.unsynced.remove(&from);
        }
        for mut message in messages {
            self.last_heard.insert(from, self.ticks);
            validate::check(&self.node.raft, &message)?;
            if message.get_msg_type() == MessageType::MsgTimeoutNow {
                // A replica campaigns only when its log is on disk. The leader resends the request.
                if self.is_behind() {
                    continue;
                }
                self.predecessor = Some(from);
            }
            if message.get_msg_type() == MessageType::MsgHeartbeat && message.term >= self.term() {
                self.promise.make();
            }
            if message.get_msg_type() == MessageType::MsgHeartbeatResponse {
                self.record_report(from, &message);
            }
            if self.promise.holds(self.now) && wire::is_ordinary_vote(&message) {
                continue;
            }
            self.note_leader_commit(&message);
            if !message.get_entries().is_empty() && !self.admit_entries(message.get_entries()) {
                continue;
            }
            if message.get_msg_type() == MessageType::MsgSnapshot {
                self.add_self_as_learner(&mut message);
                if self.keep_offer(&message) {
                    continue;
                }
            }
            // Ignore the error: the `raft` crate rejects only messages from replicas whose progress
            // it does not track.
            let _ = self.node.step(message);
            self.note_quorum();
            self.after_call();
        }
        Ok(())
    }

    fn note_leader_commit(&mut self, message: &Message) {
        if message.term < self.term() {
            return;
        }
        if message.get_msg_type() == MessageType::MsgAppend {
            self.announced_commit = message.commit;
        } else if message.get_msg_type() == MessageType::MsgHeartbeat {
            self.announced_commit = self.announced_commit.max(message.index);
        } else if message.get_msg_type() == MessageType::MsgSnapshot {
            let index = message.get_snapshot().get_metadata().index;
            self.announced_commit = self.announced_commit.max(index);
        }
    }

    fn propose_entries(&mut self, entries: Vec<Entry>) -> Result<(u64, u64), ProposeError> {
        if self.role() != Role::Leader {
            return Err(ProposeError::NotLeader);
        }
        if entries.is_empty() {
            return Ok((self.last_index() + 1, self.term()));
        }
        let first = self.last_index() + 1;
        self.correct_uncommitted_size();
        let mut message = Message::default();
        message.set_msg_type(MessageType::MsgPropose);
        message.from = self.raft_id;
        message.set_entries(entries.into());
        let result = self.node.raft.step(message);
        self.after_call();
        result.map(|()| (first, self.term())).map_err(|_| ProposeError::Full)
    }

    /// The `raft` crate accepts a proposal of any size if its count of uncommitted bytes is 0. But it
    /// never subtracts the protobuf form of a membership entry, because the log does not store that.
    fn correct_uncommitted_size(&mut self) {
        let raft = &mut self.node.raft;
        if raft.uncommitted_size() > 0 && raft.raft_log.applied == raft.raft_log.last_index() {
            let data = vec![0; raft.uncommitted_size()].into();
            raft.reduce_uncommitted_size(&[Entry { index: u64::MAX, data, ..Entry::default() }]);
        }
    }

    fn post(&mut self, messages: Vec<Message>) {
        let has_room = !self.room.is_full;
        let is_low = self.room.is_low;
        let committed = self.commit();
        let report = Report {
            promise: self.promise.advertised(),
            has_room,
            is_low,
            held_mib: self.room.held_mib,
        };
        for mut message in messages {
            if message.get_msg_type() == MessageType::MsgHeartbeatResponse {
                report.put(&mut message);
            }
            // The commit index of a heartbeat stops at the follower's log, which hides its lag.
            if message.get_msg_type() == MessageType::MsgHeartbeat && message.commit < committed {
                message.index = committed;
            }
            if message.get_msg_type() == MessageType::MsgSnapshot {
                let snapshot = Snapshot::from_raft(message.get_snapshot());
                self.offered.extend(snapshot.map(|snapshot| (message.to, snapshot)));
            }
            self.outbox.push(message);
        }
    }

    fn round_of(&self, context: &[u8]) -> Option<u64> {
        let (incarnation, round) = context.split_first_chunk::<8>()?;
        let round = u64::from_le_bytes(round.try_into().ok()?);
        (u64::from_le_bytes(*incarnation) == self.incarnation.0).then_some(round)
    }

    /// Restores the seeded election timeout after every call into the `raft` crate, whose own
    /// generator cannot be seeded. A new timeout is chosen whenever the term, role or leader
    /// changes.
    fn after_call(&mut self) {
        let key = (self.node.raft.term, self.node.raft.state, self.node.raft.leader_id);
        if key != self.timeout_key {
            self.timeout_key = key;
            let min = self.options.election_ticks_min();
            let max = self.options.election_ticks_max();
            self.election_ticks = self.rng.usize(min..max);
        }
        self.node.raft.set_randomized_election_timeout(self.election_ticks);
    }
}

#[cfg(test)]
mod tests;
