//! Tests of full and slow disks: which replica leads, and how clients are affected.

use super::*;
use zmesh::ErrorCode;

/// Writes that a full disk rejected must not block reads. No other replica has free space, so the
/// leader stays.
#[test]
fn full_disks_reject_writes_and_keep_serving_reads() {
    let (mut cluster, leader) = Cluster::elected(3);
    cluster.nodes.iter().for_each(|node| node.disk.set_capacity(Some(0)));
    let (refused, error) = write_until_refused(&mut cluster, leader);
    assert_eq!(error, ReplicaError::NoSpace);
    for ticket in 0..refused {
        assert!(matches!(cluster.answer(leader, ticket), Some(Ok(_))), "ticket {ticket}");
    }
    cluster.read(leader, 1_000);
    cluster.pass(20 * SECOND);
    assert!(matches!(cluster.answer(leader, 1_000), Some(Ok(_))), "no read on a full disk");
    assert_eq!(cluster.leader(), leader);

    cluster.nodes.iter().for_each(|node| node.disk.set_capacity(None));
    cluster.pass(SECOND);
    cluster.propose(leader, "after space is freed", 1_001);
    cluster.pass(SECOND);
    assert!(
        matches!(cluster.answer(leader, 1_001), Some(Ok(_))),
        "the freed space was not detected"
    );
}

/// Two of three replicas have free space, so no write is rejected for lack of it.
#[test]
fn leader_with_a_full_disk_transfers_to_a_voter_with_space() {
    let (mut cluster, full) = Cluster::elected(3);
    cluster.at(full).disk.set_capacity(Some(0));
    for ticket in 0..150 {
        let leader = cluster.leader();
        cluster.propose(leader, &"x".repeat(16 * 1024), ticket);
        cluster.pass(Duration::from_millis(100));
        let answer = cluster.answer(leader, ticket).expect("it is answered");
        let elsewhere = [ErrorCode::NotLeader, ErrorCode::NoQuorum];
        let taken =
            answer.as_ref().map_or_else(|error| elsewhere.contains(&error.code()), |_| true);
        assert!(taken, "write {ticket}: {answer:?}");
    }
    assert!(!cluster.at(full).store.has_room(), "the disk is not full");
    assert_ne!(cluster.leader(), full);
}

/// With two of three disks full, no leader could commit anything.
#[test]
fn leadership_stays_when_a_majority_is_full() {
    let (mut cluster, leader) = Cluster::elected(3);
    let other = leader % 3 + 1;
    cluster.at(leader).disk.set_capacity(Some(0));
    cluster.at(other).disk.set_capacity(Some(0));
    let (_, error) = write_until_refused(&mut cluster, leader);
    assert_eq!(error, ReplicaError::NoSpace);
    cluster.pass(20 * SECOND);
    assert_eq!(cluster.leader(), leader);
}

/// Writes one value to the leader every 50 ms. Returns the number of writes, how many completed
/// immediately, and how often the leader changed.
fn write_for(cluster: &mut Cluster, duration: Duration) -> (usize, usize, usize) {
    let end = cluster.now + duration;
    let mut leader = cluster.leader();
    let mut ticket = 0;
    let mut immediate = 0;
    let mut moved = 0;
    while cluster.now < end {
        cluster.propose(leader, "value", ticket);
        cluster.talk();
        immediate += usize::from(matches!(cluster.answer(leader, ticket), Some(Ok(_))));
        ticket += 1;
        cluster.pass(Duration::from_millis(50));
        moved += usize::from(std::mem::replace(&mut leader, cluster.leader()) != leader);
    }
    (ticket as usize, immediate, moved)
}

/// No client waits for the slow disk: the two followers form a quorum, and one of them soon takes
/// over.
#[test]
fn leader_with_a_slow_disk_transfers_without_delaying_writes() {
    let (mut cluster, slow) = Cluster::elected(3);
    cluster.at(slow).write_time = Duration::from_millis(100);
    let (writes, immediate, moved) = write_for(&mut cluster, 20 * SECOND);
    assert_eq!(moved, 1);
    assert_ne!(cluster.leader(), slow);
    assert!(immediate + 2 >= writes, "{immediate} of {writes} writes completed immediately");
}

/// Every commit needs two disks, so no other leader would be faster.
#[test]
fn leadership_stays_when_the_others_are_as_slow() {
    for slow in [2, 3] {
        let (mut cluster, leader) = Cluster::elected(3);
        for at in 0..slow {
            cluster.at((leader - 1 + at) % 3 + 1).write_time = Duration::from_millis(100);
        }
        let (_, _, moved) = write_for(&mut cluster, 20 * SECOND);
        assert_eq!((moved, cluster.leader()), (0, leader), "with {slow} slow disks");
    }
}
