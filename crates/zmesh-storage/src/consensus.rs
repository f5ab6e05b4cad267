//! Consensus: which entries are committed, who leads, and when a read may be answered.
//!
//! Wraps the `raft` crate, which decides. Inputs are time, messages, proposals, read rounds and confirmed
//! writes. Outputs come in order: [`Consensus::poll`] returns entries to persist and entries that are
//! committed, [`Consensus::take_frames`] what to send. A message that promises something leaves only after
//! [`Consensus::persisted`] has confirmed the write that it depends on.
//!
//! This module adds what the crate leaves to its users: our own codec ([`wire`]), a check that refuses
//! messages on which it would panic (`validate`), seeded election timeouts, and the rules that its membership
//! changes need (see `apply_membership` and `leave_joint`).
//!
//! Pure: time and randomness come from outside; the only I/O is reading the [`Log`].

mod commit;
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
use raft::prelude::{ConfChangeV2, Entry, Message, MessageType};
use raft::{RawNode, StateRole};
use uuid::Uuid;

pub use options::{InvalidOptions, Options};
pub use output::{Output, Persist, ProposeError};
pub use progress::Follower;
pub use setup::{Setup, StartError};
pub use snapshot::{Offer, Snapshot};
pub use storage::{Log, LogError};
pub use validate::{Refusal, Refusals};

use crate::id::Incarnation;
pub use crate::member::{FollowerState, Role};
use crate::time::Time;
use crate::wal;
use commit::Telling;
use lease::{Lease, Promise, Reign};
use membership::{Bootstrap, Change, Membership};
use outbox::Outbox;
use report::Report;
use storage::{Window, entry_to_log, membership_entry};
use wire::Envelope;

/// One replica's part in the consensus. See the [module](self).
pub struct Consensus<L: Log> {
    node: RawNode<Window<L>>,
    cluster: Uuid,
    raft_id: u64,
    incarnation: Incarnation,
    options: Options,
    rng: fastrand::Rng,
    membership: Membership,
    membership_changes: u64,
    /// Raft ids of replicas that are not members yet, but may send messages.
    admitted: BTreeSet<u64>,
    /// Raft ids of members that were removed since the start, as far as was applied.
    removed: BTreeSet<u64>,
    ticked: Time,
    /// The time of the last turn.
    now: Time,
    telling: Telling,
    /// Ticks since the start.
    ticks: usize,
    /// The tick in which each replica was last heard, by raft id.
    heard: BTreeMap<u64, usize>,
    /// Term, role and leader for which the present election timeout was drawn.
    drawn_for: (u64, StateRole, u64),
    election_ticks: usize,
    read_rounds: u64,
    lease: Lease,
    promise: Promise,
    /// The newest number that the crate assigned.
    newest: u64,
    /// Term and vote as last handed out for writing, and the number of that write.
    durable: (u64, u64),
    durable_with: u64,
    /// Writes handed out and not confirmed, with index and term of the last entry of each.
    writing: VecDeque<(u64, Option<(u64, u64)>)>,
    /// Messages that wait for the write with this number, in order.
    held: VecDeque<(u64, Vec<Message>)>,
    outbox: Outbox,
    /// The newest snapshot from which a leader told this replica to continue.
    offer: Option<Offer>,
    /// Followers that were offered a snapshot.
    offered: Vec<(u64, Snapshot)>,
    refusals: Refusals,
    has_room: bool,
    /// The last report of each other member, by raft id.
    reports: BTreeMap<u64, Report>,
    /// Whether this replica syncs what it confirms, and which others announced that they do not, by raft id.
    synced: bool,
    unsynced: BTreeSet<u64>,
}

impl<L: Log> Consensus<L> {
    /// Starts from what is on disk; [`Self::poll`] returns the committed entries again.
    ///
    /// # Errors
    ///
    /// [`StartError`]: the options or the disk's content cannot be used.
    pub fn new(setup: Setup<L>) -> Result<Self, StartError> {
        setup.options.check()?;
        if setup.raft_id == 0 {
            return Err(StartError::Inconsistent { what: "raft id 0" });
        }
        let bootstrap = wal::Point { index: Bootstrap::INDEX, term: Bootstrap::TERM };
        let start = setup.snapshot.as_ref().map_or(bootstrap, |snapshot| snapshot.point);
        let (first, last) = (setup.log.first_index(), setup.log.last_index());
        if first > start.index + 1 || setup.log.term(start.index) != Some(start.term) {
            return Err(StartError::Inconsistent {
                what: "log does not reach back to the snapshot or the bootstrap",
            });
        }
        if setup.hard_state.term < start.term || setup.hard_state.commit > last {
            return Err(StartError::Inconsistent { what: "hard state does not fit the log" });
        }
        let membership = match &setup.snapshot {
            Some(snapshot) => snapshot.membership.clone(),
            None => Membership::new(&setup.bootstrap),
        };
        let commit = setup.hard_state.commit.max(start.index);
        let hard_state = wal::HardState { commit, ..setup.hard_state };
        let mut window = Window::new(setup.log, hard_state, membership.conf_state().clone());
        window.set_snapshot(setup.snapshot);
        let config = setup::raft_config(setup.raft_id, start.index, &setup.options);
        let (lease, promise) = (Lease::new(&setup.options), Promise::new(&setup.options));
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
            telling: Telling::default(),
            ticks: 0,
            heard: BTreeMap::new(),
            drawn_for: (0, StateRole::Follower, 0),
            read_rounds: 0,
            lease,
            promise,
            newest: 0,
            durable: (setup.hard_state.term, setup.hard_state.vote),
            durable_with: 0,
            writing: VecDeque::new(),
            held: VecDeque::new(),
            outbox: Outbox::default(),
            offer: None,
            offered: Vec::new(),
            refusals: Refusals::default(),
            has_room: true,
            reports: BTreeMap::new(),
            synced: true,
            unsynced: BTreeSet::new(),
        };
        consensus.after_call();
        Ok(consensus)
    }

    /// Lets time pass. Returns whether this replica was paused for longer than half an election timeout, so
    /// that what it knows of the others may be old.
    ///
    /// A pause of this replica must not count as silence of the others: at most half an election timeout
    /// passes at once.
    ///
    /// The clock steps at whole intervals after the time at which this replica was created, and a leader
    /// sends heartbeats at whole heartbeat intervals. So replicas of one process that share a clock, and were
    /// created at a whole interval, send them at the same moments.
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
        self.go_on_sending();
        self.tell_commit(now);
        elapsed > self.options.election_timeout_min / 2
    }

    /// When [`Self::tick`] has something to do next.
    pub fn poll_timeout(&self) -> Time {
        let tick = self.ticked + self.options.tick_interval;
        self.telling.due.into_iter().chain(self.outbox.poll_timeout()).fold(tick, Time::min)
    }

    /// Takes a frame that arrived on the authenticated link of the replica `from`.
    ///
    /// # Errors
    ///
    /// [`Refusal`]: the frame or a message in it is not acceptable, and was counted. Messages before it were
    /// handled; the rest counts as lost.
    pub fn handle_frame(&mut self, from: u64, frame: &Bytes) -> Result<(), Refusal> {
        let result = self.step_frame(from, frame);
        if let Err(refusal) = &result {
            self.refusals.count(refusal);
        }
        result
    }

    /// Whether a replica may send anything here.
    #[doc(hidden)]
    pub fn check_sender(&self, from: u64) -> Result<(), Refusal> {
        if self.membership.contains(from) || self.admitted.contains(&from) {
            return Ok(());
        }
        Err(Refusal::NotMember { from })
    }

    /// Counts a refused frame that belongs to the replicas but not to the consensus.
    #[doc(hidden)]
    pub fn count(&mut self, refusal: &Refusal) {
        self.refusals.count(refusal);
    }

    /// Proposes entries, all in one message; returns the index of the first and their term.
    ///
    /// # Errors
    ///
    /// [`ProposeError`]: none of them was proposed.
    pub fn propose(&mut self, commands: Vec<Bytes>) -> Result<(u64, u64), ProposeError> {
        let entry = |data| Entry { data, ..Entry::default() };
        self.propose_entries(commands.into_iter().map(entry).collect())
    }

    /// Proposes a change of the membership; an empty one ends a joint membership.
    ///
    /// # Errors
    ///
    /// [`ProposeError`]: it was not proposed.
    pub fn propose_changes(&mut self, changes: &[Change]) -> Result<(u64, u64), ProposeError> {
        // The crate would silently replace such a proposal by an empty entry.
        let pending = self.node.raft.has_pending_conf();
        if pending || self.membership.is_joint() != changes.is_empty() {
            return Err(ProposeError::ChangePending);
        }
        let data = membership::encode_conf_change(changes);
        let context = membership::encode_changes(changes);
        self.propose_entries(vec![membership_entry(data, context)])
    }

    /// Proposes that the members agree on a feature level, which each of them must support. It takes the
    /// place of a change of members in the log, so no such change is in progress at the same time: the
    /// members are the same when it is proposed and when it is applied. And since it is not a command, only a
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
        // The crate only accepts a change of members, so it is shown one that changes nothing.
        let data = membership::encode_conf_change(&[Change::Add(me)]);
        self.propose_entries(vec![membership_entry(data, membership::encode_level(level))])
    }

    /// Begins a read round, which asks a quorum whether this replica still leads. Its number is returned in
    /// [`Output::reads`] once that is confirmed. `None` if no round can begin: this replica does not lead,
    /// has not yet committed an entry of its term, or has too many rounds in progress.
    ///
    /// The mark of a round is never reused, not even after a restart: an answer to an old round must not
    /// confirm a new one.
    pub fn begin_read(&mut self) -> Option<u64> {
        let raft = &self.node.raft;
        let room = raft.pending_read_count() < self.options.read_rounds_max;
        if self.role() != Role::Leader || !room || !raft.commit_to_current_term() {
            return None;
        }
        self.read_rounds += 1;
        let mut mark = self.incarnation.0.to_le_bytes().to_vec();
        mark.extend_from_slice(&self.read_rounds.to_le_bytes());
        self.lease.asked(self.read_rounds, self.reign(), self.now);
        self.node.read_index(mark);
        self.after_call();
        Some(self.read_rounds)
    }

    /// Whether no other replica can lead as of the last [`tick`](Self::tick), provided that no clock runs
    /// twice as fast as another: everything that was ever acknowledged is committed here.
    pub fn holds_lease(&self) -> bool {
        let steady = !self.membership.is_joint() && !self.node.raft.has_pending_conf();
        self.role() == Role::Leader && steady && self.lease.holds(self.reign(), self.now)
    }

    /// Whether the lease ends soon, and no read round is in progress that would extend it.
    pub fn is_lease_due(&self) -> bool {
        self.lease.is_due(self.now)
    }

    fn reign(&self) -> Reign {
        Reign { term: self.term(), membership_changes: self.membership_changes }
    }

    /// Hands the leadership to a voter, if this replica leads. It may fail silently: the leadership
    /// then stays, and proposals are accepted again after an election timeout.
    pub fn transfer(&mut self, to: u64) {
        if self.role() == Role::Leader {
            self.lease.hand_over(self.term());
            self.node.transfer_leader(to);
            self.after_call();
        }
    }

    /// Whether this replica is handing the leadership over, and takes no proposals meanwhile.
    pub fn is_transferring(&self) -> bool {
        self.transferee().is_some()
    }

    /// To whom this replica is handing the leadership over.
    pub fn transferee(&self) -> Option<u64> {
        self.node.raft.lead_transferee
    }

    /// Says whether the disk has room for more entries. Without room, entries from a leader are treated as
    /// lost, and the leader repeats them.
    pub fn set_room(&mut self, has_room: bool) {
        self.has_room = has_room;
    }

    /// Sets whether this replica syncs what it confirms as persisted [default: true]; every frame tells the
    /// others.
    pub fn set_synced(&mut self, synced: bool) {
        self.synced = synced;
    }

    /// Whether this replica syncs what it confirms as persisted.
    pub fn is_synced(&self) -> bool {
        self.synced
    }

    /// Whether every copy that may count for a quorum is synced: this replica's, and those of all voters that
    /// were heard. A voter that was never heard has confirmed nothing.
    pub fn is_durable(&self) -> bool {
        self.synced && !self.unsynced.iter().any(|raft_id| self.membership.is_voter(*raft_id))
    }

    /// Says that messages to this replica were probably lost.
    pub fn unreachable(&mut self, raft_id: u64) {
        self.node.report_unreachable(raft_id);
        self.after_call();
    }

    /// Accepts a replica that is not a member yet, as far as was applied here. A replica that lags must be
    /// able to hear leaders that joined later; its owner has checked their handshake.
    pub fn admit(&mut self, raft_id: u64) {
        self.admitted.insert(raft_id);
    }

    /// Whether a member with this raft id was removed since this replica has started. It never comes back.
    pub fn was_removed(&self, raft_id: u64) -> bool {
        self.removed.contains(&raft_id)
    }

    /// Whether a replica was [admitted](Self::admit), and not removed since.
    pub fn is_admitted(&self, raft_id: u64) -> bool {
        self.admitted.contains(&raft_id)
    }

    /// The next output, until there is none. Call it after every input.
    pub fn poll(&mut self) -> Option<Output> {
        self.rely_on_others();
        if self.failure().is_some() || !self.node.has_ready() {
            return None;
        }
        let mut ready = self.node.ready();
        let number = ready.number();
        let entries = ready.take_entries();
        let committed: Vec<_> = ready.take_committed_entries().iter().map(entry_to_log).collect();
        let reads = ready.take_read_states();
        let (now, later) = (ready.take_messages(), ready.take_persisted_messages());
        self.node.mut_store().append(&entries);
        self.node.advance_append_async(ready);
        self.newest = number;
        let changes = committed.iter().any(|entry| entry.kind == wal::EntryKind::Membership);
        let persist = self.write(number, &entries, changes);
        // A leader may send before its own write, but not in a term that it could forget.
        match self.is_term_durable() {
            true => self.post(now),
            false => self.held.push_back((number, now)),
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

    /// Says that everything up to and including `index` has been applied.
    pub fn applied(&mut self, index: u64) {
        self.node.advance_apply_to(index);
        self.after_call();
    }

    /// Applies an entry of the kind [`Membership`](wal::EntryKind::Membership), in its turn.
    ///
    /// An invalid entry changes nothing, on all replicas alike.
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
        // A new member has not been heard yet, whatever its old raft id has sent.
        self.heard.retain(|raft_id, _| !self.removed.contains(raft_id));
        // The crate lets a removed leader lead on, where it would panic on its own progress or prevent an
        // election.
        if !self.membership.is_voter(self.raft_id) && self.role() != Role::Follower {
            let term = self.node.raft.term;
            self.node.raft.become_follower(term, raft::INVALID_ID);
        }
        self.after_call();
    }

    /// One step of the clock; `number` counts the steps since the start of the clock.
    fn tick_once(&mut self, number: u128) {
        self.ticks += 1;
        let would_campaign = self.node.raft.election_elapsed + 1 >= self.election_ticks;
        let is_bound = would_campaign && self.promise.holds(self.now);
        if self.role() != Role::Leader && (self.is_behind() || is_bound) {
            // If its own disk is behind it must not win, which the crate relies on; and if it has promised a
            // leader its time, it must not call an election.
            return;
        }
        // The crate counts from the election. The steps that are missing to the common rhythm are made at
        // once, so that the first heartbeat is early and no later one is.
        let heartbeat_ticks = self.options.heartbeat_ticks();
        let beat = (number - 1) % heartbeat_ticks.max(1) as u128;
        while self.role() == Role::Leader && (self.node.raft.heartbeat_elapsed() as u128) < beat {
            self.node.tick();
            self.after_call();
        }
        self.node.tick();
        self.after_call();
        self.repeat_commit();
        self.repeat_transfer();
        self.leave_joint();
    }

    /// The crate tells a successor once to take over. That may be lost, and a successor ignores it until it
    /// has applied all changes of members and of the feature level.
    fn repeat_transfer(&mut self) {
        let Some(to) = self.transferee() else { return };
        let matched = self.node.raft.prs().get(to).map(|progress| progress.matched);
        if matched == Some(self.last_index()) {
            self.node.raft.send_timeout_now(to);
        }
    }

    /// Sends followers the next portion of the entries that they lack. Their answers request the rest of it.
    fn go_on_sending(&mut self) {
        if !self.node.store().next_portion() || self.role() != Role::Leader {
            return;
        }
        let last = self.last_index();
        let (raft_id, progress) = (self.raft_id, self.node.raft.prs().iter());
        let behind = progress.filter(|(id, of)| **id != raft_id && of.next_idx <= last);
        for follower in behind.map(|(id, _)| *id).collect::<Vec<_>>() {
            self.node.raft.send_append(follower);
        }
        self.after_call();
    }

    /// If the leader changes, Raft may lose the entry that ends a joint membership.
    fn leave_joint(&mut self) {
        let pending = self.node.raft.has_pending_conf();
        if self.role() == Role::Leader && self.membership.is_joint() && !pending {
            // A refused proposal is repeated with the next tick.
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
            self.heard.insert(from, self.ticks);
            validate::check(&self.node.raft, &message)?;
            if self.is_behind() && message.get_msg_type() == MessageType::MsgTimeoutNow {
                // A replica only campaigns when its log is on disk. The leader repeats the request.
                continue;
            }
            if message.get_msg_type() == MessageType::MsgHeartbeat && message.term >= self.term() {
                self.promise.make();
            }
            if message.get_msg_type() == MessageType::MsgHeartbeatResponse {
                self.heed(from, &message);
            }
            if self.promise.holds(self.now) && wire::is_ordinary_vote(&message) {
                continue;
            }
            // An entry without content, such as a new leader's first, takes next to nothing.
            let content =
                |entry: &Entry| !entry.get_data().is_empty() || !entry.get_context().is_empty();
            let takes_none = !self.has_room || self.is_disk_behind();
            if takes_none && message.get_entries().iter().any(content) {
                continue;
            }
            if message.get_msg_type() == MessageType::MsgSnapshot {
                self.attend(&mut message);
                if self.keep_offer(&message) {
                    continue;
                }
            }
            // The crate only refuses messages of replicas whose progress it does not track.
            let _ = self.node.step(message);
            self.note_quorum();
            self.after_call();
        }
        Ok(())
    }

    fn propose_entries(&mut self, entries: Vec<Entry>) -> Result<(u64, u64), ProposeError> {
        if self.role() != Role::Leader {
            return Err(ProposeError::NotLeader);
        }
        if entries.is_empty() {
            return Ok((self.last_index() + 1, self.term()));
        }
        let first = self.last_index() + 1;
        let mut message = Message::default();
        message.set_msg_type(MessageType::MsgPropose);
        message.from = self.raft_id;
        message.set_entries(entries.into());
        let result = self.node.raft.step(message);
        self.after_call();
        result.map(|()| (first, self.term())).map_err(|_| ProposeError::Full)
    }

    fn post(&mut self, messages: Vec<Message>) {
        let report = Report { promise: self.promise.told(), has_room: self.has_room };
        for mut message in messages {
            if message.get_msg_type() == MessageType::MsgHeartbeatResponse {
                report.put(&mut message);
            }
            if message.get_msg_type() == MessageType::MsgSnapshot {
                let snapshot = Snapshot::from_raft(message.get_snapshot());
                self.offered.extend(snapshot.map(|snapshot| (message.to, snapshot)));
            }
            self.outbox.push(message);
        }
    }

    fn round_of(&self, mark: &[u8]) -> Option<u64> {
        let (incarnation, round) = mark.split_first_chunk::<8>()?;
        let round = u64::from_le_bytes(round.try_into().ok()?);
        (u64::from_le_bytes(*incarnation) == self.incarnation.0).then_some(round)
    }

    /// The crate draws election timeouts from a generator that cannot be seeded. So after every call the
    /// timeout is set back to ours, which is drawn again whenever the term, the role or the leader has
    /// changed.
    fn after_call(&mut self) {
        let key = (self.node.raft.term, self.node.raft.state, self.node.raft.leader_id);
        if key != self.drawn_for {
            self.drawn_for = key;
            let (min, max) = (self.options.election_ticks_min(), self.options.election_ticks_max());
            self.election_ticks = self.rng.usize(min..max);
        }
        self.node.raft.set_randomized_election_timeout(self.election_ticks);
    }
}

#[cfg(test)]
mod tests;
