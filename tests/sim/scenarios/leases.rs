//! Reads that a leader answers alone: how long it may, and that nobody else leads meanwhile.

use super::*;

fn leased(voters: u64) -> (Cluster, u64) {
    let mut cluster = Cluster::new(voters, &Options { read_leases: true, ..Options::default() });
    cluster.pass(2 * SECOND);
    let leader = cluster.leader();
    cluster.propose(leader, "one", 1);
    cluster.read(leader, 2);
    cluster.talk();
    assert!(cluster.answer(leader, 2).unwrap().is_ok());
    (cluster, leader)
}

/// Reads once more, with nobody to ask; returns whether there was an answer at once.
fn reads_alone(cluster: &mut Cluster, leader: u64, ticket: u32) -> bool {
    cluster.read(leader, ticket);
    let now = cluster.now;
    cluster.at(leader).turn(now);
    cluster.answer(leader, ticket).is_some_and(|reply| reply.is_ok())
}

fn after(cluster: &mut Cluster, millis: u64) {
    cluster.now = cluster.now + Duration::from_millis(millis);
}

/// A quarter of the election timeout after a quorum was asked, it has to be asked again.
#[test]
fn leader_answers_alone_for_a_quarter_of_the_election_timeout() {
    let (mut cluster, leader) = leased(3);
    assert!(reads_alone(&mut cluster, leader, 3));
    assert!(cluster.at(leader).frames.is_empty(), "nobody had to be asked");
    after(&mut cluster, 40);
    assert!(reads_alone(&mut cluster, leader, 4));
    assert!(!cluster.at(leader).frames.is_empty(), "it is lengthened before it ends");
    after(&mut cluster, 34);
    assert!(reads_alone(&mut cluster, leader, 5));
    after(&mut cluster, 1);
    assert!(!reads_alone(&mut cluster, leader, 6), "answered after its time");
    cluster.talk();
    assert!(cluster.answer(leader, 6).unwrap().is_ok());
}

/// Without the option, every read asks a quorum.
#[test]
fn clocks_are_not_trusted_unless_it_is_asked_for() {
    let (mut cluster, leader) = Cluster::elected(3);
    cluster.read(leader, 1);
    cluster.talk();
    assert!(cluster.answer(leader, 1).unwrap().is_ok());
    assert!(!reads_alone(&mut cluster, leader, 2));
}

/// Its successor was told to take over, and waits for no promise.
#[test]
fn leader_that_hands_over_answers_no_more_alone() {
    let (mut cluster, leader) = leased(3);
    cluster.at(leader).core.transfer(leader % 3 + 1);
    assert!(!reads_alone(&mut cluster, leader, 3));
}

/// With other members there is another quorum, which may have promised nothing.
#[test]
fn change_of_members_ends_what_was_promised() {
    let (mut cluster, leader) = leased(3);
    let gone = leader % 3 + 1;
    cluster.at(leader).core.change_membership(&[Change::Remove(gone)]).unwrap();
    assert!(!reads_alone(&mut cluster, leader, 3), "while it is proposed");
    cluster.talk();
    assert!(cluster.answer(leader, 3).unwrap().is_ok());
}

/// Whoever starts may have promised something before: it helps nobody to the leadership until that
/// has run out, whatever it is asked.
#[test]
fn restarted_voters_keep_the_promise_of_their_former_selves() {
    let (mut cluster, leader) = leased(3);
    let (first, second) = (leader % 3 + 1, (leader + 1) % 3 + 1);
    let term = cluster.at(leader).core.status().term;
    cluster.cut_off = Some(leader);
    let now = cluster.now;
    for raft_id in [first, second] {
        let disk = cluster.at(raft_id).disk.clone();
        let shared = Arc::new(disk.clone());
        // With the old store goes the lock of its directory.
        let gone = std::mem::replace(
            cluster.at(raft_id),
            Cluster::new(1, &Options::default()).nodes.remove(0),
        );
        drop(gone);
        let store = Store::open(shared, Path::new("/data"), wal_options()).unwrap().unwrap();
        *cluster.at(raft_id) = open(store, disk, Options::default(), now);
    }
    let ask = |cluster: &mut Cluster, millis| {
        cluster.now = now + Duration::from_millis(millis);
        let mut vote = raft::prelude::Message::default();
        vote.set_msg_type(raft::prelude::MessageType::MsgRequestPreVote);
        (vote.from, vote.to, vote.term) = (first, second, term + 1);
        (vote.index, vote.log_term) = (1_000, term);
        let of_cluster = cluster.at(second).core.consensus().cluster();
        let envelope = consensus::wire::Envelope { cluster: of_cluster, from: first, to: second };
        let frame = consensus::wire::encode(envelope, &[vote]).remove(0);
        cluster.at(second).core.handle_frame(first, &frame).unwrap();
        let now = cluster.now;
        cluster.at(second).turn(now);
        !std::mem::take(&mut cluster.at(second).frames).is_empty()
    };
    assert!(!ask(&mut cluster, 0), "it had answered the leader just before");
    assert!(!ask(&mut cluster, 140));
    cluster.now = now + Duration::from_millis(151);
    let later = cluster.now;
    cluster.at(second).turn(later);
    assert!(ask(&mut cluster, 152), "it votes again");
}

/// The election timeout is being changed member by member: the leader still has a long one, and the others
/// vote for somebody else long before it would end. What they promise counts.
#[test]
fn lease_rests_on_what_the_others_promise() {
    let options = |election_timeout: Duration| {
        let consensus = consensus::Options {
            election_timeout_min: election_timeout,
            election_timeout_max: election_timeout * 2,
            ..consensus::Options::default()
        };
        Options { read_leases: true, consensus, ..Options::default() }
    };
    let mut cluster = Cluster::new(3, &options(Duration::from_millis(300)));
    cluster.nodes[0] = Cluster::new(3, &options(8 * SECOND)).nodes.remove(0);
    cluster.pass(2 * SECOND);
    let first = cluster.leader();
    cluster.at(first).core.transfer(1);
    cluster.pass(SECOND);
    assert_eq!(cluster.leader(), 1);
    cluster.read(1, 1);
    cluster.talk();
    assert!(reads_alone(&mut cluster, 1, 2));
    after(&mut cluster, 74);
    assert!(reads_alone(&mut cluster, 1, 3));
    after(&mut cluster, 1);
    assert!(!reads_alone(&mut cluster, 1, 4), "the others may have elected somebody");
}
