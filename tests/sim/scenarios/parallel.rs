//! Tests of parallel reads: when a leader delegates the quorum check to the client.

use super::*;
use zmesh::replica::AckLevel;

/// Issues a parallel read, and returns the reply if it completes without a quorum round.
fn read_immediately(
    cluster: &mut Cluster,
    leader: u64,
    followers: &[u64],
    ticket: u32,
) -> Option<Reply> {
    let now = cluster.now;
    let query = GetValue { key: "key".into() }.request().unwrap();
    cluster.at(leader).core.read_in_parallel(followers, query, now + SECOND, ticket);
    cluster.at(leader).turn(now);
    cluster.answer(leader, ticket)
}

fn followers(leader: u64, voters: u64) -> Vec<u64> {
    (1..=voters).filter(|raft_id| *raft_id != leader).collect()
}

#[test]
fn majority_of_voters_is_left_to_the_client() {
    let (mut cluster, leader) = Cluster::elected(5);
    let others = followers(leader, 5);
    let applied = read_immediately(&mut cluster, leader, &others[..2], 1).unwrap().unwrap();
    let status = cluster.at(leader).core.status();
    assert_eq!((applied.level, applied.term), (AckLevel::Leader, status.term));
    assert!(cluster.at(leader).frames.is_empty(), "no quorum round was started");
    let one = others[0];
    for (ticket, named) in (2..).zip([&[][..], &[one], &[one, one], &[one, leader], &[one, 99]]) {
        assert_eq!(read_immediately(&mut cluster, leader, named, ticket), None, "{named:?}");
        cluster.talk();
        assert_eq!(cluster.answer(leader, ticket).unwrap().unwrap().level, AckLevel::Quorum);
    }
    assert!(read_immediately(&mut cluster, one, &others, 9).unwrap().is_err(), "it does not lead");
}

/// A new leader may not yet know which entries its predecessor committed.
#[test]
fn new_leader_answers_only_after_committing_in_its_term() {
    let (mut cluster, former) = Cluster::elected(3);
    let next = followers(former, 3)[0];
    cluster.at(former).core.transfer(next);
    // Deliver one hop at a time, so that it has won the election but has no acknowledgements yet.
    for _ in 0..10 {
        let now = cluster.now;
        cluster.nodes.iter_mut().for_each(|node| node.turn(now));
        if cluster.at(next).core.is_leader() {
            return assert_eq!(read_immediately(&mut cluster, next, &[former], 1), None);
        }
        for from in 1..=3 {
            for (to, frame) in std::mem::take(&mut cluster.at(from).frames) {
                cluster.at(to).core.handle_frame(from, &frame).unwrap();
            }
        }
    }
    panic!("the leadership has not moved");
}

/// This is the case that the client must detect.
#[test]
fn deposed_leader_answers_in_a_term_that_its_followers_have_left() {
    let (mut cluster, former) = Cluster::elected(3);
    cluster.down = vec![former];
    cluster.pass(2 * SECOND);
    let others = followers(former, 3);
    let old = read_immediately(&mut cluster, former, &others[..1], 1).unwrap().unwrap();
    assert!(others.iter().all(|other| cluster.at(*other).core.status().term > old.term));
}

#[test]
fn read_joins_the_round_of_others() {
    let (mut cluster, leader) = Cluster::elected(3);
    cluster.read(leader, 1);
    assert_eq!(read_immediately(&mut cluster, leader, &followers(leader, 3), 2), None);
    cluster.talk();
    assert_eq!(cluster.answer(leader, 2).unwrap().unwrap().level, AckLevel::Quorum);
}
