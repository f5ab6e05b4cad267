//! Disks that are full or slow: who leads then, and what the others notice of it.

use super::*;
use crate::ErrorCode;

/// What a full disk did not take must not stand between a leader and its reads. Nobody else has room, so
/// the leadership stays where it is.
#[test]
fn full_disks_refuse_writes_and_go_on_reading() {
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
    cluster.propose(leader, "there is room again", 1_001);
    cluster.pass(SECOND);
    assert!(matches!(cluster.answer(leader, 1_001), Some(Ok(_))), "room was not found again");
}

/// Two of three have room: no write is refused for want of it.
#[test]
fn leader_with_a_full_disk_gives_way_to_who_has_room() {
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

/// With two full disks of three nobody can commit anything, whoever leads.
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

/// Writes one value every 50 ms, to who leads. Returns how many were answered at once, and how often the
/// leadership moved.
fn write_for(cluster: &mut Cluster, duration: Duration) -> (usize, usize, usize) {
    let end = cluster.now + duration;
    let (mut leader, mut ticket, mut at_once, mut moved) = (cluster.leader(), 0, 0, 0);
    while cluster.now < end {
        cluster.propose(leader, "value", ticket);
        cluster.talk();
        at_once += usize::from(matches!(cluster.answer(leader, ticket), Some(Ok(_))));
        ticket += 1;
        cluster.pass(Duration::from_millis(50));
        moved += usize::from(std::mem::replace(&mut leader, cluster.leader()) != leader);
    }
    (ticket as usize, at_once, moved)
}

/// No client waits for the slow disk: two others have what is committed, and soon one of them leads.
#[test]
fn leader_with_a_slow_disk_gives_way_and_nobody_waits_for_it() {
    let (mut cluster, slow) = Cluster::elected(3);
    cluster.at(slow).write_time = Duration::from_millis(100);
    let (writes, at_once, moved) = write_for(&mut cluster, 20 * SECOND);
    assert_eq!(moved, 1);
    assert_ne!(cluster.leader(), slow);
    assert!(at_once + 2 >= writes, "{at_once} of {writes} writes waited for nothing");
}

/// Whoever leads, two disks have to write: no other leader would be quicker.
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
