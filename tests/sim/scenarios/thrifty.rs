//! Tests of thrifty replication, in which a busy leader sends immediately to only a quorum: what it
//! saves, and what it may delay.

use super::*;

const DELAY_MAX: Duration = Duration::from_millis(2);

/// Returns a cluster that has just written and read, its leader, the followers in the quorum, and
/// the other followers.
fn busy(voters: u64) -> (Cluster, u64, Vec<u64>, Vec<u64>) {
    let (mut cluster, leader) = Cluster::elected(voters);
    cluster.nodes.iter_mut().for_each(|node| node.core.enable_thrifty());
    for ticket in 100..110 {
        cluster.propose(leader, "busy", ticket);
        cluster.talk();
        cluster.read(leader, ticket + 100);
        cluster.talk();
        assert!(
            is_done(&mut cluster, leader, ticket) && is_done(&mut cluster, leader, ticket + 100)
        );
    }
    let last = cluster.at(leader).core.status().last_index;
    let followers = (1..=voters).filter(|raft_id| *raft_id != leader);
    let (quorum, others) =
        followers.partition(|it| cluster.at(*it).core.status().last_index == last);
    (cluster, leader, quorum, others)
}

fn is_done(cluster: &mut Cluster, leader: u64, ticket: u32) -> bool {
    matches!(cluster.answer(leader, ticket), Some(Ok(_)))
}

/// Advances time by the maximum delay, running a turn only when the leader's timeout is due.
fn wait(cluster: &mut Cluster, leader: u64) {
    let end = cluster.now + DELAY_MAX;
    while let Some(due) = cluster.at(leader).core.poll_timeout().filter(|due| *due <= end) {
        cluster.now = due;
        cluster.talk();
    }
}

#[test]
fn followers_outside_the_quorum_have_applied_everything_a_moment_later() {
    for voters in [3, 5, 7] {
        let (mut cluster, leader, quorum, others) = busy(voters);
        assert_eq!(quorum.len(), others.len());
        wait(&mut cluster, leader);
        let last = cluster.at(leader).core.status().last_index;
        assert!(cluster.nodes.iter().all(|node| node.core.status().last_index == last));
        // Like any follower, they learn of the last commit a millisecond after receiving its entry.
        cluster.now = cluster.now + Duration::from_millis(1);
        cluster.talk();
        assert!(cluster.nodes.iter().all(|node| node.core.applied() == last));
    }
}

#[test]
fn followers_that_die_delay_one_write_or_read() {
    let write = |cluster: &mut Cluster, leader, ticket| cluster.propose(leader, "next", ticket);
    for (voters, ask) in
        [3, 5].into_iter().flat_map(|voters| [write, Cluster::read].map(|ask| (voters, ask)))
    {
        let (mut cluster, leader, quorum, _) = busy(voters);
        cluster.down = quorum;
        ask(&mut cluster, leader, 1);
        cluster.talk();
        assert_eq!(cluster.answer(leader, 1), None, "no quorum was asked");
        wait(&mut cluster, leader);
        assert!(is_done(&mut cluster, leader, 1));
        ask(&mut cluster, leader, 2);
        cluster.talk();
        assert!(is_done(&mut cluster, leader, 2), "the others are the quorum now");
    }
}

#[test]
fn leader_with_a_slow_disk_sends_to_both_followers_immediately() {
    let (mut cluster, leader, ..) = busy(3);
    cluster.at(leader).write_time = SECOND;
    cluster.propose(leader, "first", 1);
    cluster.talk();
    wait(&mut cluster, leader);
    cluster.propose(leader, "second", 2);
    cluster.talk();
    assert!(is_done(&mut cluster, leader, 1) && is_done(&mut cluster, leader, 2));
}

#[test]
fn writes_for_all_large_writes_and_transfers_do_not_wait() {
    let (mut cluster, leader, ..) = busy(3);
    let all = Acks::All { min_insync: 3 };
    let deadline = cluster.now + SECOND;
    cluster.at(leader).core.propose_with(set("all"), all, deadline, 1);
    cluster.talk();
    assert!(is_done(&mut cluster, leader, 1));

    cluster.propose(leader, &"x".repeat(200_000), 2);
    cluster.talk();
    assert!(cluster.at(leader).core.status().followers.iter().all(|it| it.lag == 0));

    let (mut cluster, leader, _, others) = busy(3);
    cluster.at(leader).core.transfer(others[0]);
    cluster.talk();
    assert_eq!(cluster.leader(), others[0]);
}
