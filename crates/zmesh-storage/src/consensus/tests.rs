//! The rules that the `raft` crate leaves to its users, one test each.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use raft::Storage as _;

use super::membership::Bootstrap;
use super::membership::Member;
use super::snapshot::Snapshot;
use super::storage::tests::VecLog;
use super::*;

mod catch_up;
mod snapshots;
mod validate;
mod writing;

/// A log that the test harness writes and the Raft layer reads.
#[derive(Clone, Default)]
struct SharedLog(Rc<RefCell<VecLog>>);

impl Log for SharedLog {
    fn entries(&self, low: u64, high: u64, bytes: u64) -> Result<Vec<wal::Entry>, LogError> {
        self.0.borrow().entries(low, high, bytes)
    }

    fn term(&self, index: u64) -> Option<u64> {
        self.0.borrow().term(index)
    }

    fn first_index(&self) -> u64 {
        self.0.borrow().first_index()
    }

    fn last_index(&self) -> u64 {
        self.0.borrow().last_index()
    }
}

struct Replica {
    consensus: Consensus<SharedLog>,
    log: SharedLog,
    applied: Vec<wal::Entry>,
    reads: Vec<(u64, u64)>,
    installed: Vec<wal::Point>,
}

/// Replicas 1 to n on a lossless network, from which one replica can be isolated.
struct Group {
    replicas: Vec<Replica>,
    now: Time,
    isolated: Option<u64>,
    /// Whether snapshot offers are dropped.
    lose_offers: bool,
}

fn member(raft_id: u64, voter: bool) -> Member {
    Member { raft_id, node: format!("node-{raft_id}").parse().unwrap(), voter }
}

fn replica(raft_id: u64, voters: u64, seed: u64) -> Replica {
    let log = SharedLog::default();
    let setup = Setup {
        raft_id,
        incarnation: Incarnation(1),
        bootstrap: Bootstrap::new((1..=voters).map(|id| member(id, true)).collect()).unwrap(),
        hard_state: wal::HardState { term: 1, vote: 0, commit: 1 },
        snapshot: None,
        log: log.clone(),
        options: Options::default(),
        rng: fastrand::Rng::with_seed(seed),
        now: Time::ZERO,
    };
    let consensus = Consensus::new(setup).unwrap();
    let applied = Vec::new();
    let reads = Vec::new();
    let installed = Vec::new();
    Replica { consensus, log, applied, reads, installed }
}

impl Replica {
    /// Processes all outputs, like a driver with a zero-latency disk.
    fn drain(&mut self) {
        while let Some(output) = self.consensus.poll() {
            if let Some(persist) = output.persist {
                self.write(&persist);
            }
            for entry in output.committed {
                if entry.kind == wal::EntryKind::Membership {
                    self.consensus.apply_membership(&entry);
                }
                self.consensus.applied(entry.index);
                self.applied.push(entry);
            }
            self.reads.extend(output.reads);
        }
        if let Some(offer) = self.consensus.take_offer() {
            self.install(offer);
            self.drain();
        }
    }

    fn write(&mut self, persist: &Persist) {
        if let Some(first) = persist.entries.first() {
            let entries = &mut self.log.0.borrow_mut().entries;
            entries.retain(|entry| entry.index < first.index);
            entries.extend(persist.entries.iter().cloned());
        }
        self.consensus.persisted(persist.number);
    }

    /// Installs a snapshot as if its body had arrived with the offer.
    fn install(&mut self, offer: Offer) {
        let point = offer.snapshot.point;
        let log = self.log.clone();
        let installed = self.consensus.install(offer, |_| {
            let mut log = log.0.borrow_mut();
            log.base = Some(point);
            log.entries = Vec::new();
            Ok::<(), ()>(())
        });
        if installed.unwrap() {
            self.installed.push(point);
        }
    }

    /// Compacts all applied entries, as if a snapshot with this membership were on disk.
    fn compact(&mut self, membership: Membership) {
        let last = self.applied.last().unwrap();
        let point = wal::Point { index: last.index, term: last.term };
        let mut log = self.log.0.borrow_mut();
        log.entries.retain(|entry| entry.index > point.index);
        log.base = Some(point);
        let snapshot = Snapshot { point, membership, bytes: 100, checksum: 7 };
        self.consensus.set_snapshot(Some(snapshot));
    }

    fn step(&mut self, message: Message) -> Result<(), Refusal> {
        let to = self.consensus.raft_id();
        let envelope = Envelope { cluster: self.consensus.cluster(), from: message.from, to };
        let frames = wire::encode(envelope, &[message]);
        self.consensus.handle_frame(envelope.from, &frames[0])
    }
}

impl Group {
    fn new(replicas: u64, voters: u64) -> Self {
        let replicas = (1..=replicas).map(|id| replica(id, voters, id)).collect();
        Self { replicas, now: Time::ZERO, isolated: None, lose_offers: false }
    }

    fn at(&mut self, raft_id: u64) -> &mut Replica {
        &mut self.replicas[usize::try_from(raft_id).unwrap() - 1]
    }

    /// Delivers messages until none are left.
    fn deliver_all(&mut self) {
        while self.exchange() {}
    }

    /// Delivers all pending messages once; returns whether there were any.
    fn exchange(&mut self) -> bool {
        let mut frames = Vec::new();
        for replica in &mut self.replicas {
            replica.drain();
            let from = replica.consensus.raft_id();
            frames.extend(replica.consensus.take_frames().into_iter().map(|f| (from, f)));
        }
        frames.retain(|(from, (to, _))| ![Some(*from), Some(*to)].contains(&self.isolated));
        for (from, (receiver, frame)) in &frames {
            let to = self.at(*receiver);
            (1..=5).for_each(|raft_id| to.consensus.admit(raft_id));
            to.consensus.handle_frame(*from, frame).unwrap();
            if self.lose_offers {
                self.at(*receiver).consensus.take_offer();
            }
        }
        !frames.is_empty()
    }

    fn active(&mut self, leader: u64) -> Vec<u64> {
        let followers = self.at(leader).consensus.followers();
        followers.iter().filter(|it| it.active).map(|it| it.raft_id).collect()
    }

    fn pass(&mut self, duration: Duration) {
        let end = self.now + duration;
        while self.now < end {
            self.now = self.now + Duration::from_millis(50);
            for replica in &mut self.replicas {
                replica.consensus.tick(self.now);
            }
            self.deliver_all();
        }
    }

    fn leader(&self) -> u64 {
        let leads = |replica: &&Replica| replica.consensus.role() == Role::Leader;
        let leaders: Vec<_> = self.replicas.iter().filter(leads).collect();
        let newest = leaders.iter().max_by_key(|replica| replica.consensus.term());
        newest.expect("a leader was elected").consensus.raft_id()
    }

    fn elect(&mut self) -> u64 {
        self.pass(Duration::from_secs(2));
        self.leader()
    }
}

/// Raft groups whose leaders were elected at different times send heartbeats simultaneously, even
/// after a pause, so that their messages to another node can be batched.
#[test]
fn heartbeats_of_all_raft_groups_are_aligned() {
    let interval = Options::default().heartbeat_interval;
    for delay in 0..4 {
        let mut group = Group::new(3, 3);
        let ms = Duration::from_millis;
        // Vary the start time so that the election falls on an odd or an even tick.
        for _ in 0..delay {
            group.now = group.now + ms(50);
            for replica in &mut group.replicas {
                replica.consensus.tick(group.now);
            }
        }
        let leader = group.elect();
        group.pass(interval);
        let beats = |group: &mut Group| {
            let mut beats = Vec::new();
            for _ in 0..20 {
                group.now = group.now + ms(10);
                let now = group.now;
                let beating = group.at(leader);
                beating.consensus.tick(now);
                beating.drain();
                if !beating.consensus.take_frames().is_empty() {
                    beats.push(now.since_start().as_millis() % interval.as_millis());
                }
            }
            beats
        };
        assert_eq!(beats(&mut group), [0, 0], "after {delay} steps");
        group.now = group.now + ms(330);
        group.pass(ms(200));
        assert_eq!(group.leader(), leader);
        assert_eq!(beats(&mut group), [0, 0], "after a pause");
    }
}

/// The `raft` crate would keep a removed leader in office, where it drops proposals and panics when
/// it looks up its own progress.
#[test]
fn removed_leader_steps_down_immediately() {
    let mut group = Group::new(3, 3);
    let leader = group.elect();
    group.at(leader).consensus.propose_changes(&[Change::Remove(leader)]).unwrap();
    group.deliver_all();
    assert_eq!(group.at(leader).consensus.role(), Role::Follower);
    assert!(!group.at(leader).consensus.membership().contains(leader));
    group.pass(Duration::from_secs(2));
    let next = group.leader();
    assert_ne!(next, leader);
    group.at(next).consensus.propose(vec![Bytes::from_static(b"x")]).unwrap();
    group.deliver_all();
    assert_eq!(group.at(next).applied.last().unwrap().data.as_ref(), b"x");
}

/// Elects a leader and returns it with another, up-to-date voter.
fn leader_and_successor(group: &mut Group) -> (u64, u64) {
    let leader = group.elect();
    (leader, (1..=3).find(|raft_id| *raft_id != leader).unwrap())
}

#[test]
fn transfer_survives_a_lost_timeout_now() {
    let mut group = Group::new(3, 3);
    let (leader, successor) = leader_and_successor(&mut group);
    group.isolated = Some(successor);
    group.at(leader).consensus.transfer(successor);
    group.deliver_all();
    assert_eq!(group.leader(), leader);
    group.isolated = None;
    group.pass(Options::default().tick_interval);
    assert_eq!(group.leader(), successor);
}

/// The `raft` crate ignores `MsgTimeoutNow` while a membership change is waiting to be applied.
#[test]
fn transfer_waits_for_transferee_to_apply_membership_change() {
    let mut group = Group::new(4, 3);
    let (leader, successor) = leader_and_successor(&mut group);
    group.at(leader).consensus.propose_changes(&[Change::Add(member(4, false))]).unwrap();
    while group.at(leader).consensus.commit() < group.at(leader).consensus.last_index() {
        assert!(group.exchange());
    }
    // One frame carries both the commit of the change and `MsgTimeoutNow`.
    group.at(leader).consensus.transfer(successor);
    group.deliver_all();
    assert_eq!(group.leader(), leader);
    group.pass(Options::default().tick_interval);
    assert_eq!(group.leader(), successor);
}

/// The `raft` crate clears its activity flags at every quorum check. A status query at that moment
/// must not report all followers as inactive.
#[test]
fn follower_is_active_until_silent_for_an_election_timeout() {
    let mut group = Group::new(3, 3);
    let leader = group.elect();
    let others: Vec<_> = (1..=3).filter(|raft_id| *raft_id != leader).collect();
    for _ in 0..100 {
        // Check between the tick and the responses to its heartbeats.
        let soon = group.now + Options::default().tick_interval;
        group.at(leader).consensus.tick(soon);
        assert_eq!(group.active(leader), others);
        group.pass(Duration::from_millis(50));
        assert_eq!(group.active(leader), others);
    }
    group.isolated = Some(others[0]);
    group.pass(Duration::from_secs(1));
    assert_eq!(group.active(leader), others[1..]);
    group.isolated = None;
    group.pass(Duration::from_secs(1));
    assert_eq!(group.active(leader), others);
}

/// A change of several members enters joint consensus and leaves it automatically.
#[test]
fn joint_membership_is_entered_and_left() {
    let mut group = Group::new(5, 3);
    let leader = group.elect();
    let gone = (1..=3).find(|raft_id| *raft_id != leader).unwrap();
    let changes =
        [Change::Add(member(4, true)), Change::Add(member(5, false)), Change::Remove(gone)];
    group.at(leader).consensus.propose_changes(&changes).unwrap();
    group.pass(Duration::from_secs(1));
    for raft_id in [leader, 4, 5] {
        let membership = group.at(raft_id).consensus.membership().clone();
        assert!(!membership.is_joint());
        assert!(membership.is_voter(4) && !membership.is_voter(5));
        assert!(membership.contains(5) && !membership.contains(gone));
        assert_eq!(membership.node(4).unwrap().as_str(), "node-4");
    }
}

/// The `raft` crate loses the entry that leaves joint consensus if the leader changes in between.
#[test]
fn new_leader_leaves_inherited_joint_membership() {
    let mut group = Group::new(4, 3);
    let leader = group.elect();
    let changes = [Change::Add(member(4, true)), Change::Add(member(leader, false))];
    group.at(leader).consensus.propose_changes(&changes).unwrap();
    group.at(leader).drain();
    for (to, frame) in group.at(leader).consensus.take_frames() {
        let follower = group.at(to);
        follower.consensus.handle_frame(leader, &frame).unwrap();
        follower.drain();
        for (_, answer) in follower.consensus.take_frames() {
            group.at(leader).consensus.handle_frame(to, &answer).unwrap();
        }
    }
    // The leader enters joint consensus and is isolated before it replicates the next step.
    group.at(leader).drain();
    assert!(group.at(leader).consensus.membership().is_joint());
    group.isolated = Some(leader);
    group.pass(Duration::from_secs(3));
    let next = group.leader();
    assert_ne!(next, leader);
    let membership = group.at(next).consensus.membership().clone();
    assert!(!membership.is_joint(), "{membership:?}");
}

/// If an applied membership change were lost in a crash, the old quorum could elect a leader.
#[test]
fn change_is_committed_durably_before_it_is_applied() {
    let mut single = replica(1, 1, 1);
    single.consensus.tick(Time::ZERO + Duration::from_millis(150));
    for step in 1..20 {
        single.consensus.tick(Time::ZERO + Duration::from_millis(150 + 50 * step));
        single.drain();
    }
    assert_eq!(single.consensus.role(), Role::Leader);
    let (index, _) = single.consensus.propose_changes(&[Change::Add(member(2, false))]).unwrap();
    let written = single.consensus.poll().unwrap().persist.unwrap();
    single.log.0.borrow_mut().entries.extend(written.entries);
    single.consensus.persisted(written.number);
    let output = single.consensus.poll().unwrap();
    assert_eq!(output.committed.last().unwrap().index, index);
    assert!(output.apply_after_persist);
    assert_eq!(output.persist.unwrap().hard_state.unwrap().commit, index);
}

/// A batch of proposals is one append, and their indexes are known before they are committed.
#[test]
fn proposals_are_committed_in_order_with_one_append() {
    let mut group = Group::new(3, 3);
    let leader = group.elect();
    let commands: Vec<_> = (0u8..5).map(|byte| Bytes::from(vec![byte])).collect();
    let (first, term) = group.at(leader).consensus.propose(commands.clone()).unwrap();
    group.at(leader).drain();
    let frames = group.at(leader).consensus.take_frames();
    assert_eq!(frames.len(), 2, "one frame for each follower");
    for (to, frame) in frames {
        group.at(to).consensus.handle_frame(leader, &frame).unwrap();
    }
    group.pass(Duration::from_millis(100));
    for replica in &group.replicas {
        let tail = &replica.applied[replica.applied.len() - 5..];
        assert_eq!(tail[0].index, first);
        assert!(tail.iter().all(|entry| entry.term == term));
        let data: Vec<_> = tail.iter().map(|entry| entry.data.clone()).collect();
        assert_eq!(data, commands);
    }
}

/// Idle followers learn of a commit without waiting for the next tick. The commit index is
/// broadcast only once; if that message is lost, the next tick resends it.
#[test]
fn commit_is_broadcast_to_idle_followers_once_and_promptly() {
    let mut group = Group::new(3, 3);
    let leader = group.elect();
    let (index, _) = group.at(leader).consensus.propose(vec![Bytes::from_static(b"x")]).unwrap();
    group.deliver_all();
    let began = group.now;
    group.at(leader).consensus.tick(began);
    let commits =
        |group: &Group| group.replicas.iter().filter(|it| it.consensus.commit() == index).count();
    assert_eq!(commits(&group), 1, "only the leader knows the commit");
    let due = group.at(leader).consensus.poll_timeout();
    assert_eq!(due, began + Duration::from_millis(1));
    group.at(leader).consensus.tick(due);
    group.at(leader).drain();
    assert_eq!(group.at(leader).consensus.take_frames().len(), 2, "frames that the test drops");
    group.at(leader).consensus.tick(due + Duration::from_millis(1));
    group.deliver_all();
    assert_eq!(commits(&group), 1, "broadcast twice");
    group.pass(Duration::from_millis(50));
    assert_eq!(commits(&group), 3, "not resent on the next tick");
}

/// If a follower forwarded a proposal, the proposal could be applied twice or lost silently.
#[test]
fn only_the_leader_proposes_and_reads() {
    let mut group = Group::new(3, 3);
    let leader = group.elect();
    let follower = (1..=3).find(|raft_id| *raft_id != leader).unwrap();
    let consensus = &mut group.at(follower).consensus;
    assert_eq!(consensus.propose(vec![Bytes::from_static(b"x")]), Err(ProposeError::NotLeader));
    assert_eq!(consensus.begin_read(), None);
    assert_eq!(consensus.leader(), Some(leader));
}

/// A read needs a quorum at the time of the read, so an isolated leader does not confirm it.
#[test]
fn read_round_is_confirmed_by_a_quorum_only() {
    let mut group = Group::new(3, 3);
    let leader = group.elect();
    let round = group.at(leader).consensus.begin_read().unwrap();
    group.deliver_all();
    let commit = group.at(leader).consensus.commit();
    assert_eq!(group.at(leader).reads, [(round, commit)]);

    group.isolated = Some(leader);
    let second = group.at(leader).consensus.begin_read().unwrap();
    assert_ne!(second, round, "a round number was reused");
    group.pass(Duration::from_secs(2));
    assert_eq!(group.at(leader).reads.len(), 1, "answered without a quorum");
    assert_ne!(group.at(leader).consensus.role(), Role::Leader, "check-quorum deposes it");
}

/// A voter that has run long enough for any promise of a previous incarnation to have expired.
fn free_voter() -> Replica {
    let mut voter = replica(1, 3, 1);
    voter.consensus.tick(Time::ZERO);
    voter.consensus.tick(Time::from_start(Duration::from_millis(200)));
    voter
}

/// A vote must be on disk before it is sent to the candidate.
#[test]
fn vote_is_sent_only_after_it_is_persisted() {
    let mut voter = free_voter();
    let mut message = Message::default();
    message.set_msg_type(MessageType::MsgRequestVote);
    message.from = 2;
    message.to = 1;
    message.term = 2;
    message.index = 1;
    message.log_term = 1;
    voter.step(message).unwrap();
    let persist = voter.consensus.poll().unwrap().persist.unwrap();
    assert_eq!(persist.hard_state.unwrap().vote, 2);
    assert!(voter.consensus.take_frames().is_empty(), "sent before it was persisted");
    voter.consensus.persisted(persist.number);
    assert_eq!(voter.consensus.take_frames().len(), 1);
}

/// A voter may learn of a term without voting in it. If it votes later in that term, the vote must
/// still be persisted.
#[test]
fn vote_in_a_known_term_is_persisted_too() {
    let mut voter = free_voter();
    let request = |from, log_term| {
        let mut message = Message::default();
        message.set_msg_type(MessageType::MsgRequestVote);
        message.from = from;
        message.to = 1;
        message.term = 3;
        message.index = 3;
        message.log_term = log_term;
        message
    };
    let mut response = request(3, 1);
    response.set_msg_type(MessageType::MsgRequestPreVoteResponse);
    response.reject = true;
    voter.step(response).unwrap();
    let persist = voter.consensus.poll().unwrap().persist.unwrap();
    assert_eq!(persist.hard_state.map(|state| (state.term, state.vote)), Some((3, 0)));
    voter.consensus.persisted(persist.number);
    voter.drain();
    voter.consensus.take_frames();

    voter.step(request(2, 2)).unwrap();
    let persist = voter.consensus.poll().unwrap().persist.expect("a vote is written");
    assert_eq!(persist.hard_state.map(|state| (state.term, state.vote)), Some((3, 2)));
    assert!(voter.consensus.take_frames().is_empty(), "sent before it was persisted");
    voter.consensus.persisted(persist.number);
    assert_eq!(voter.consensus.take_frames().len(), 1);
}

/// The `raft` crate's own random generator must not affect election timing.
#[test]
fn election_timeouts_follow_from_the_seed() {
    let timeline = |seed| {
        let mut single = replica(1, 3, seed);
        let mut changes = Vec::new();
        for step in 1..400 {
            single.consensus.tick(Time::ZERO + Duration::from_millis(50 * step));
            single.drain();
            let frames = single.consensus.take_frames();
            changes.push((single.consensus.role(), frames.len()));
        }
        changes
    };
    assert_eq!(timeline(3), timeline(3));
    assert!((4..9).any(|seed| timeline(seed) != timeline(3)), "the seed has no effect");
}

/// A pause of the local process is no evidence that the leader has failed.
#[test]
fn local_pause_does_not_start_an_election() {
    let mut replica = replica(1, 3, 1);
    assert!(!replica.consensus.tick(Time::ZERO + Duration::from_millis(100)));
    assert!(replica.consensus.tick(Time::ZERO + Duration::from_secs(60)), "the pause is reported");
    assert_eq!(replica.consensus.role(), Role::Follower);
}

/// An unreadable disk stops the replica without crashing the process.
#[test]
fn unreadable_log_stops_all_output() {
    let mut group = Group::new(3, 3);
    let leader = group.elect();
    group.isolated = Some(if leader == 1 { 2 } else { 1 });
    let behind = group.isolated.unwrap();
    for _ in 0..3 {
        group.at(leader).consensus.propose(vec![Bytes::from_static(b"x")]).unwrap();
        group.deliver_all();
    }
    group.at(leader).log.0.borrow_mut().broken = true;
    group.isolated = None;
    group.at(leader).consensus.unreachable(behind);
    group.pass(Duration::from_millis(400));
    let consensus = &mut group.at(leader).consensus;
    assert_eq!(consensus.failure().unwrap().reason, "broken");
    assert!(consensus.take_frames().is_empty());
    assert!(consensus.poll().is_none());
}

/// Nothing has been compacted, so a replica that joins late replays the log from the start.
#[test]
fn late_member_catches_up_from_the_log_without_a_snapshot() {
    let mut group = Group::new(4, 3);
    let leader = group.elect();
    for _ in 0..50 {
        group.at(leader).consensus.propose(vec![Bytes::from_static(b"x")]).unwrap();
        group.deliver_all();
    }
    group.at(leader).consensus.propose_changes(&[Change::Add(member(4, false))]).unwrap();
    group.pass(Duration::from_secs(1));
    let applied = group.at(leader).applied.clone();
    assert_eq!(group.at(4).applied, applied);
    let followers = group.at(leader).consensus.followers();
    let late = followers.iter().find(|follower| follower.raft_id == 4).unwrap();
    assert_eq!((late.lag, late.state), (0, FollowerState::Replicating));
    assert!(group.at(leader).consensus.node.store().snapshot(0, 4).is_err());
}
