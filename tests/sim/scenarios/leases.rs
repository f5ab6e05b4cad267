//! Tests of read leases: how long a leader may serve reads locally, and that no other replica leads
//! meanwhile.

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

/// Issues a read without delivering any frames, and returns whether it completed immediately.
fn reads_locally(cluster: &mut Cluster, leader: u64, ticket: u32) -> bool {
    cluster.read(leader, ticket);
    let now = cluster.now;
    cluster.at(leader).turn(now);
    cluster.answer(leader, ticket).is_some_and(|reply| reply.is_ok())
}

fn after(cluster: &mut Cluster, millis: u64) {
    cluster.now = cluster.now + Duration::from_millis(millis);
}

/// The lease expires a quarter of the election timeout after the quorum was contacted.
#[test]
fn leader_reads_locally_for_a_quarter_of_the_election_timeout() {
    let (mut cluster, leader) = leased(3);
    assert!(reads_locally(&mut cluster, leader, 3));
    assert!(cluster.at(leader).frames.is_empty(), "no quorum round was needed");
    after(&mut cluster, 40);
    assert!(reads_locally(&mut cluster, leader, 4));
    assert!(!cluster.at(leader).frames.is_empty(), "the lease is extended before it expires");
    after(&mut cluster, 34);
    assert!(reads_locally(&mut cluster, leader, 5));
    after(&mut cluster, 1);
    assert!(!reads_locally(&mut cluster, leader, 6), "served after the lease expired");
    cluster.talk();
    assert!(cluster.answer(leader, 6).unwrap().is_ok());
}

/// Without the option, every read is confirmed by a quorum.
#[test]
fn clocks_are_not_trusted_by_default() {
    let (mut cluster, leader) = Cluster::elected(3);
    cluster.read(leader, 1);
    cluster.talk();
    assert!(cluster.answer(leader, 1).unwrap().is_ok());
    assert!(!reads_locally(&mut cluster, leader, 2));
}

/// The transfer target starts its election without waiting for promises to expire.
#[test]
fn leadership_transfer_ends_the_lease() {
    let (mut cluster, leader) = leased(3);
    cluster.at(leader).core.transfer(leader % 3 + 1);
    assert!(!reads_locally(&mut cluster, leader, 3));
}

/// A new membership has different quorums, which may not have promised anything.
#[test]
fn membership_change_ends_the_lease() {
    let (mut cluster, leader) = leased(3);
    let gone = leader % 3 + 1;
    cluster.at(leader).core.change_membership(&[Change::Remove(gone)]).unwrap();
    assert!(!reads_locally(&mut cluster, leader, 3), "while it is proposed");
    cluster.talk();
    assert!(cluster.answer(leader, 3).unwrap().is_ok());
}

/// A restarted voter may have an outstanding promise, so it votes for no candidate until that has
/// expired.
#[test]
fn restarted_voters_keep_their_earlier_promises() {
    let (mut cluster, leader) = leased(3);
    let first = leader % 3 + 1;
    let second = (leader + 1) % 3 + 1;
    let term = cluster.at(leader).core.status().term;
    cluster.cut_off = Some(leader);
    let now = cluster.now;
    for raft_id in [first, second] {
        let disk = cluster.at(raft_id).disk.clone();
        let shared = Arc::new(disk.clone());
        // Dropping the old store releases the directory lock.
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
        vote.from = first;
        vote.to = second;
        vote.term = term + 1;
        vote.index = 1_000;
        vote.log_term = term;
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

/// The election timeout is being changed one member at a time. The leader still has a long one, and
/// the followers would vote for another candidate long before it expires, so the lease must follow
/// their promises.
#[test]
fn lease_is_bounded_by_the_followers_promises() {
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
    assert!(reads_locally(&mut cluster, 1, 2));
    after(&mut cluster, 74);
    assert!(reads_locally(&mut cluster, 1, 3));
    after(&mut cluster, 1);
    assert!(!reads_locally(&mut cluster, 1, 4), "the others may have elected a new leader");
}
