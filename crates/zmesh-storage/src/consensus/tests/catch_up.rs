//! What a lagging follower is sent, with and without concurrent writes.

use super::*;

const ENTRY: Bytes = Bytes::from_static(&[7; 16 * 1024]);
const BACKLOG: usize = 256;

/// A Raft group, its leader, and a follower that has just returned and lacks 4 MiB of old entries.
fn lagging() -> (Group, u64, u64) {
    let mut group = Group::new(3, 3);
    let leader = group.elect();
    let behind = if leader == 1 { 2 } else { 1 };
    group.isolated = Some(behind);
    group.at(leader).consensus.unreachable(behind);
    for _ in 0..BACKLOG {
        group.at(leader).consensus.propose(vec![ENTRY]).unwrap();
        group.deliver_all();
    }
    group.pass(Duration::from_secs(1));
    write(&mut group, leader, Bytes::from_static(b"x"));
    group.isolated = None;
    (group, leader, behind)
}

/// Proposes a command, and lets a millisecond pass.
fn write(group: &mut Group, leader: u64, command: Bytes) {
    group.at(leader).consensus.propose(vec![command]).unwrap();
    group.deliver_all();
    group.now = group.now + Duration::from_millis(1);
    let now = group.now;
    group.at(leader).consensus.tick(now);
}

/// Writes until the follower has the backlog. Returns the most bytes that it got during one write.
fn catch_up(group: &mut Group, (leader, behind): (u64, u64), command: &Bytes) -> usize {
    let wanted = group.at(leader).consensus.commit();
    let mut most = 0;
    for _ in 0..400 {
        if group.at(behind).consensus.last_index() >= wanted {
            return most;
        }
        let before = group.at(behind).log.0.borrow().entries.len();
        write(group, leader, command.clone());
        let log = group.at(behind).log.0.borrow();
        most = most.max(log.entries[before..].iter().map(|entry| entry.data.len()).sum());
    }
    panic!("the follower has not caught up");
}

/// All rounds take equally long here, so they grow; but only step by step.
#[test]
fn backlog_is_sent_in_small_rounds_between_writes() {
    let (mut group, leader, behind) = lagging();
    let most = catch_up(&mut group, (leader, behind), &Bytes::from_static(b"x"));
    assert!(most < BACKLOG * ENTRY.len() / 2, "{most} bytes during one write");
}

#[test]
fn follower_reaches_the_end_of_the_log_under_sustained_writes() {
    let (mut group, leader, behind) = lagging();
    catch_up(&mut group, (leader, behind), &ENTRY);
    (0..20).for_each(|_| write(&mut group, leader, ENTRY));
    assert_eq!(group.at(behind).consensus.last_index(), group.at(leader).consensus.last_index());
}

#[test]
fn catch_up_resumes_after_a_lost_round() {
    let (mut group, leader, behind) = lagging();
    while group.at(behind).consensus.last_index() < 10 {
        write(&mut group, leader, Bytes::from_static(b"x"));
    }
    group.isolated = Some(behind);
    (0..3).for_each(|_| write(&mut group, leader, Bytes::from_static(b"x")));
    group.isolated = None;
    catch_up(&mut group, (leader, behind), &Bytes::from_static(b"x"));
}

/// With one round per tick, the backlog would take longer than this.
#[test]
fn follower_that_the_quorum_needs_is_not_limited() {
    let (mut group, leader, behind) = lagging();
    group.isolated = Some(behind);
    group.pass(Options::default().election_timeout_min * 2);
    group.isolated = Some(6 - leader - behind);
    let (index, _) = group.at(leader).consensus.propose(vec![ENTRY]).unwrap();
    group.pass(Options::default().heartbeat_interval * 2);
    assert_eq!(group.at(leader).consensus.commit(), index);
}
