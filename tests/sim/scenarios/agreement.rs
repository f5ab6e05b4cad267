//! Mixed-version clusters: which feature level is agreed, when, and what applies until then.

use super::changes::done;
use super::*;
use zmesh::replica::Sessions;
use zmesh::replica::session::{Outcome, SessionError, Submission};
use zmesh::replica::{FEATURE_LEVEL, MemberChange};
use zmesh_node::kv::table::PinState;
use zmesh_protocol::codec::Row;

type Counted = ClusterOf<Sessions<KvMachine>>;

fn elected(voters: u64) -> (Counted, u64) {
    let mut cluster = Counted::of(|| Sessions::new(KvMachine::new()), voters, &changes::options());
    cluster.announces_level = false;
    cluster.pass(2 * SECOND);
    let leader = cluster.leader();
    (cluster, leader)
}

impl Counted {
    /// Passes the announced levels to the leader, and returns each member's resulting agreed level.
    fn announce(&mut self, leader: u64, levels: &[(u64, u32)]) -> Vec<u32> {
        self.at(leader).core.announced(&levels.iter().copied().collect());
        self.pass(SECOND);
        self.nodes.iter().map(|node| node.core.level()).collect()
    }

    fn submit(&mut self, raft_id: u64, submission: &Submission, ticket: u32) -> Outcome {
        let deadline = self.now + 5 * SECOND;
        self.at(raft_id).core.propose(submission.encode(), deadline, ticket);
        self.pass(SECOND);
        Outcome::decode(&self.answer(raft_id, ticket).unwrap().unwrap().response).unwrap()
    }
}

/// A single member that runs the first release, or is disconnected, holds the level back.
#[test]
fn level_rises_only_when_every_member_announces_it() {
    let (mut cluster, leader) = elected(3);
    let one = leader % 3 + 1;
    let other = (leader + 1) % 3 + 1;
    assert_eq!(cluster.announce(leader, &[(one, 2)]), [1, 1, 1], "one member is disconnected");
    assert_eq!(cluster.announce(leader, &[(one, 2), (other, 1)]), [1, 1, 1]);
    assert_eq!(cluster.announce(one, &[(leader, 2), (other, 2)]), [1, 1, 1], "it does not lead");
    let newer = FEATURE_LEVEL + 1;
    assert_eq!(cluster.announce(leader, &[(one, 2), (other, newer)]), [2, 2, 2]);
    assert_eq!(cluster.announce(leader, &[(one, 1), (other, 1)]), [2, 2, 2], "it never falls");
}

/// A learner applies all entries too, and receives the level with its snapshot.
#[test]
fn learners_count_and_get_the_level_from_snapshots() {
    let (mut cluster, leader) = elected(1);
    let new = cluster.join(1);
    let add = MemberChange::AddLearner { node: name(new), raft_id: new };
    assert!(done(cluster.change(leader, add, 1)));
    assert_eq!(cluster.announce(leader, &[]), [1, 1]);
    assert_eq!(cluster.announce(leader, &[(new, 2)]), [2, 2]);
    for ticket in 10..40 {
        cluster.submit(leader, &Submission::Mark, ticket);
    }
    let late = cluster.join(1);
    let add = MemberChange::AddLearner { node: name(late), raft_id: late };
    assert!(done(cluster.change(leader, add, 2)));
    cluster.pass(SECOND);
    assert_eq!(cluster.at(late).core.status().snapshots.installed, 1);
    assert_eq!(cluster.at(late).core.level(), 2);
}

/// The membership must not change between checking the members' levels and raising the level.
#[test]
fn level_and_members_do_not_change_concurrently() {
    let (mut cluster, leader) = elected(1);
    let new = cluster.join(1);
    cluster.at(leader).core.announced(&BTreeMap::new());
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
        let dirs = (Path::new(&from), Path::new(to));
        zmesh::replica::recover(&shared, dirs, wal_options(), 77, machine()).unwrap();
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

/// Older members reject a newer submission without effect, so all members do until the level is
/// raised.
#[test]
fn newer_submission_is_unknown_until_the_level_has_risen() {
    let (mut cluster, leader) = elected(1);
    let above = Submission::Above { number: 1_000 };
    let before = cluster.at(leader).core.machine().clone();
    let refused = cluster.submit(leader, &above, 1);
    assert_eq!(refused, Outcome::Refused(SessionError::Malformed));
    assert_eq!(cluster.at(leader).core.machine(), &before);
    cluster.announce(leader, &[]);
    assert!(matches!(cluster.submit(leader, &above, 2), Outcome::Done { .. }));
    let opened = cluster.submit(leader, &Submission::Open { idle: SECOND }, 3);
    assert!(matches!(opened, Outcome::Done { index: 1_001.., .. }), "{opened:?}");
}

/// Clients learn the level from any member, and a follower may apply it before a leader whose disk
/// is slow. What they send then follows the level in the log, and so needs a stamp.
#[test]
fn command_that_overtakes_the_level_is_stamped() {
    let (mut cluster, leader) = elected(3);
    let now = cluster.now;
    let followers = [leader % 3 + 1, (leader + 1) % 3 + 1];
    cluster.nodes.iter_mut().for_each(|node| node.core.set_wall(now, 1_800_000_000_000));
    cluster.at(leader).write_time = Duration::from_millis(100);
    cluster.at(leader).core.announced(&followers.map(|it| (it, FEATURE_LEVEL)).into());
    cluster.pass(Duration::from_millis(100));
    let levels = [leader, followers[0]].map(|it| cluster.at(it).core.level());
    assert_eq!(levels, [1, FEATURE_LEVEL]);

    cluster.at(leader).write_time = Duration::ZERO;
    let command = PinState { id: 1 }.request().unwrap();
    let outcome = cluster.submit(leader, &Submission::Once { command }, 1);
    let Outcome::Done { response, .. } = outcome else { panic!("{outcome:?}") };
    assert!(PinState::response(&response).is_some(), "{:?}", Response::decode(&response));
}
