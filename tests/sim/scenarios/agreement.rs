//! Mixed-version clusters: which feature level is agreed, when, and what applies until then.

use zmesh_base::feature::LEVEL_FLOOR;
use zmesh_commands::kv::table::PinState;
use zmesh_protocol::codec::Row;
use zmesh_protocol::replica::submission::{Outcome, Submission};
use zmesh_replica::{FEATURE_LEVEL, MemberChange, Sessions};

use super::changes::done;
use super::*;

type Counted = ClusterOf<Sessions<KvMachine>>;

const STEP: Duration = Duration::from_millis(50);

fn elected(voters: u64) -> (Counted, u64) {
    let mut cluster = Counted::of(|| Sessions::new(KvMachine::new()), voters, &changes::options());
    cluster.announces_level = false;
    cluster.pass(2 * SECOND);
    let leader = cluster.leader();
    (cluster, leader)
}

/// Three members whose logs end with these entries, which none of them knows to be committed.
fn stopped_at_level_1(stored: &[Submission]) -> Counted {
    let machine = || Sessions::new(KvMachine::new());
    let mut cluster = Counted::of(machine, 3, &Options::default());
    cluster.announces_level = false;
    let entry = |(index, submission): (u64, &Submission)| wal::Entry {
        term: Bootstrap::TERM,
        index,
        kind: wal::EntryKind::Normal,
        data: submission.encode(),
    };
    for NodeOf { core, mut store, disk, .. } in std::mem::take(&mut cluster.nodes) {
        drop(core);
        let entries = (Bootstrap::INDEX + 1..).zip(stored).map(entry).collect();
        store.persist(&Persist { number: 0, hard_state: None, entries }).unwrap();
        cluster.nodes.push(open_with(machine(), store, disk, Options::default(), Time::ZERO));
    }
    cluster
}

impl Counted {
    fn levels(&self) -> Vec<u32> {
        self.nodes.iter().map(|node| node.core.level()).collect()
    }

    /// Passes the announced levels to the leader, and returns each member's resulting agreed level.
    fn announce(&mut self, leader: u64, levels: &[(u64, u32)]) -> Vec<u32> {
        self.at(leader).core.announced(&levels.iter().copied().collect());
        self.pass(SECOND);
        self.levels()
    }

    fn submit(&mut self, raft_id: u64, submission: &Submission, ticket: u32) -> Outcome {
        let deadline = self.now + 5 * SECOND;
        self.at(raft_id).core.propose(submission.encode(), deadline, ticket);
        self.pass(SECOND);
        self.outcome(raft_id, ticket)
    }

    fn outcome(&mut self, raft_id: u64, ticket: u32) -> Outcome {
        Outcome::decode(&self.answer(raft_id, ticket).unwrap().unwrap().response).unwrap()
    }
}

/// A single member that runs the last release, or is disconnected, holds the level at the floor.
#[test]
fn level_rises_above_the_floor_only_when_every_member_announces_it() {
    let (mut cluster, leader) = elected(3);
    let one = leader % 3 + 1;
    let other = (leader + 1) % 3 + 1;
    let floor = [LEVEL_FLOOR; 3];
    assert_eq!(cluster.announce(leader, &[(one, FEATURE_LEVEL)]), floor, "one is disconnected");
    assert_eq!(cluster.announce(leader, &[(one, FEATURE_LEVEL), (other, LEVEL_FLOOR)]), floor);
    let to_follower = [(leader, FEATURE_LEVEL), (other, FEATURE_LEVEL)];
    assert_eq!(cluster.announce(one, &to_follower), floor, "it does not lead");

    let newest = [FEATURE_LEVEL; 3];
    let newer = FEATURE_LEVEL + 1;
    assert_eq!(cluster.announce(leader, &[(one, FEATURE_LEVEL), (other, newer)]), newest);
    assert_eq!(cluster.announce(leader, &[(one, 1), (other, 1)]), newest, "it never falls");
}

/// A learner applies all entries too, and receives the level with its snapshot.
#[test]
fn learners_count_and_get_the_level_from_snapshots() {
    let (mut cluster, leader) = elected(3);
    let new = cluster.join(3);
    let add = MemberChange::AddLearner { node: name(new), raft_id: new };
    assert!(done(cluster.change(leader, add, 1)));
    let all = [1, 2, 3, new].map(|raft_id| (raft_id, FEATURE_LEVEL));
    assert_eq!(cluster.announce(leader, &all[..3]), [LEVEL_FLOOR; 4]);
    assert_eq!(cluster.announce(leader, &all), [FEATURE_LEVEL; 4]);
    for ticket in 10..40 {
        cluster.submit(leader, &Submission::Mark, ticket);
    }
    let late = cluster.join(3);
    let add = MemberChange::AddLearner { node: name(late), raft_id: late };
    assert!(done(cluster.change(leader, add, 2)));
    cluster.pass(SECOND);
    assert_eq!(cluster.at(late).core.status().snapshots.installed, 1);
    assert_eq!(cluster.at(late).core.level(), FEATURE_LEVEL);
}

/// The membership must not change between checking the members' levels and raising the level.
#[test]
fn level_and_members_do_not_change_concurrently() {
    let (mut cluster, leader) = elected(3);
    let new = cluster.join(3);
    cluster.at(leader).core.announced(&[1, 2, 3].map(|raft_id| (raft_id, FEATURE_LEVEL)).into());
    let add = MemberChange::AddLearner { node: name(new), raft_id: new };
    let refused = cluster.change(leader, add.clone(), 1);
    assert_eq!(refused, Some(Err(ReplicaError::ChangePending)));
    assert_eq!(cluster.at(leader).core.level(), FEATURE_LEVEL);
    assert!(done(cluster.change(leader, add, 2)));
}

/// The lost members may have assigned further sessions, revisions and fencing tokens that clients
/// still hold. The recovered cluster must not reuse those numbers.
#[test]
fn recovered_cluster_skips_numbers_and_records_its_predecessors() {
    let (mut cluster, leader) = elected(1);
    cluster.submit(leader, &Submission::Once { command: set("old") }, 1);
    let NodeOf { core, store, disk, .. } = cluster.nodes.remove(0);
    let revision = core.machine().inner().revision();
    let mut former = Vec::new();
    drop((core, store));
    let shared: Arc<dyn wal::Disk> = Arc::new(disk.clone());
    let mut from = "/data".to_owned();
    let mut numbers = vec![revision];
    for to in ["/second", "/third"] {
        let machine = || Sessions::new(KvMachine::new());
        let open = |dir: &str| Store::open(Arc::clone(&shared), Path::new(dir), wal_options());
        former.insert(0, open(&from).unwrap().unwrap().identity().cluster);
        let source = Path::new(&from);
        zmesh_replica::recover(&shared, source, Path::new(to), wal_options(), 77, machine())
            .unwrap();
        let store = open(to).unwrap().unwrap();
        assert_eq!(store.bootstrap().former(), former);
        let mut node = open_with(machine(), store, disk.clone(), changes::options(), cluster.now);
        assert_eq!(node.core.level(), FEATURE_LEVEL);
        assert_eq!(node.core.machine().inner().value(b"key"), Some((revision, &b"old"[..])));
        for _ in 0..40 {
            cluster.now = cluster.now + Duration::from_millis(50);
            node.turn(cluster.now);
        }
        let open = Submission::Open { idle: SECOND }.encode();
        node.core.propose(open, cluster.now + SECOND, 1);
        node.turn(cluster.now);
        let opened = node.done[&1].as_ref().unwrap();
        let Some(Outcome::Done { index: session, .. }) = Outcome::decode(&opened.response) else {
            panic!("no session")
        };
        assert!(session > numbers[numbers.len() - 1] + (1 << 40), "{session} after {numbers:?}");
        numbers.push(session);
        from = to.to_owned();
    }
}

/// Level 1 refuses the submission `Above`. If a replica applied the stored one by later rules, the
/// key would get a revision above 1,000.
#[test]
fn majority_applies_stored_entries_by_their_old_rules_and_then_reaches_the_floor() {
    let stored = [Submission::Above { number: 1_000 }, Submission::Once { command: set("old") }];
    let mut cluster = stopped_at_level_1(&stored);
    cluster.down.push(3);
    cluster.pass(2 * SECOND);
    let leader = cluster.leader();
    assert_eq!(cluster.levels(), [LEVEL_FLOOR, LEVEL_FLOOR, 1]);
    let above = cluster.submit(leader, &stored[0], 1);
    assert!(matches!(above, Outcome::Done { .. }), "{above:?}");

    cluster.down.clear();
    let new = cluster.join(3);
    let add = MemberChange::AddLearner { node: name(new), raft_id: new };
    assert!(done(cluster.change(leader, add, 2)));
    cluster.pass(SECOND);
    assert_eq!(cluster.levels(), [LEVEL_FLOOR; 4]);
    let state = cluster.at(leader).core.machine().clone();
    assert_eq!(state.inner().value(b"key"), Some((Bootstrap::INDEX + 2, &b"old"[..])));
    for node in &cluster.nodes {
        assert_eq!(node.core.machine(), &state);
    }
}

/// Below the floor, the first command would be refused as unknown, and so would the second without
/// its stamp.
#[test]
fn leader_holds_commands_and_reads_until_it_has_applied_the_floor() {
    let mut cluster = stopped_at_level_1(&[Submission::Once { command: set("old") }]);
    for node in &mut cluster.nodes {
        node.core.set_wall(Time::ZERO, 1_800_000_000_000);
        node.write_time = STEP;
    }
    while !cluster.nodes.iter().any(|node| node.core.is_leader()) {
        cluster.pass(STEP);
    }
    let leader = cluster.leader();
    assert_eq!(cluster.at(leader).core.level(), 1);

    let deadline = cluster.now + 5 * SECOND;
    let above = Submission::Above { number: 1_000 };
    let pin = Submission::Once { command: PinState { id: 1 }.request().unwrap() };
    cluster.at(leader).core.propose(above.encode(), deadline, 1);
    cluster.at(leader).core.propose(pin.encode(), deadline, 2);
    cluster.read(leader, 3);
    while cluster.at(leader).core.level() < LEVEL_FLOOR {
        assert!(cluster.at(leader).done.is_empty(), "{:?}", cluster.at(leader).done);
        cluster.pass(STEP);
    }

    cluster.pass(SECOND);
    assert!(matches!(cluster.outcome(leader, 1), Outcome::Done { .. }));
    let Outcome::Done { response, .. } = cluster.outcome(leader, 2) else { panic!("refused") };
    assert!(PinState::response(&response).is_some(), "{response:?}");
    assert!(cluster.answer(leader, 3).unwrap().is_ok());
}

/// Otherwise such a cluster could neither be read nor be given the commands that free space.
#[test]
fn floor_is_reached_on_full_disks() {
    let large = Submission::Once { command: set(&"x".repeat(16 << 10)) };
    let mut cluster = stopped_at_level_1(&vec![large; 58]);
    cluster.nodes.iter().for_each(|node| node.disk.set_capacity(Some(0)));
    cluster.pass(STEP);
    assert!(cluster.nodes.iter().all(|node| !node.core.status().has_room));

    cluster.pass(2 * SECOND);
    assert_eq!(cluster.levels(), [LEVEL_FLOOR; 3]);
    let leader = cluster.leader();
    cluster.read(leader, 1);
    cluster.pass(SECOND);
    assert!(cluster.answer(leader, 1).unwrap().is_ok());
}
