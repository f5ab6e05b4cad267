//! Tests of which outputs wait for a replica's own disk.

use super::*;

fn single(raft_id: u64, members: Vec<Member>) -> Replica {
    let log = SharedLog::default();
    let setup = Setup {
        raft_id,
        incarnation: Incarnation(1),
        bootstrap: Bootstrap::new(members).unwrap(),
        hard_state: wal::HardState { term: 1, vote: 0, commit: 1 },
        snapshot: None,
        log: log.clone(),
        options: Options::default(),
        rng: fastrand::Rng::with_seed(raft_id),
        now: Time::ZERO,
    };
    let consensus = Consensus::new(setup).unwrap();
    let applied = Vec::new();
    let reads = Vec::new();
    let installed = Vec::new();
    Replica { consensus, log, applied, reads, installed }
}

/// Two followers' disks form a quorum without the leader's.
#[test]
fn leader_applies_quorum_committed_entries_before_its_own_write() {
    let mut group = Group::new(3, 3);
    let leader = group.elect();
    let consensus = &mut group.at(leader).consensus;
    let (index, term) = consensus.propose(vec![Bytes::from_static(b"x")]).unwrap();
    let persist = consensus.poll().unwrap().persist.expect("there is an entry to write");
    for (to, frame) in group.at(leader).consensus.take_frames() {
        let follower = group.at(to);
        follower.consensus.handle_frame(leader, &frame).unwrap();
        follower.drain();
        for (_, answer) in group.at(to).consensus.take_frames() {
            group.at(leader).consensus.handle_frame(to, &answer).unwrap();
        }
    }
    let consensus = &mut group.at(leader).consensus;
    let committed = consensus.poll().expect("a quorum has it").committed;
    assert_eq!(committed.last().map(|entry| (entry.index, entry.term)), Some((index, term)));
    assert_eq!(consensus.persisted_index(), index - 1);
    assert!(!consensus.has_persisted(index, term), "reported as persisted locally");
    consensus.applied(index);
    group.at(leader).write(&persist);
    assert!(group.at(leader).consensus.has_persisted(index, term));
}

/// When the quorum needs the leader, its copy counts only after it is written.
#[test]
fn leader_needed_for_quorum_waits_for_its_own_disk() {
    let mut group = Group::new(2, 2);
    let leader = group.elect();
    let consensus = &mut group.at(leader).consensus;
    let (index, _) = consensus.propose(vec![Bytes::from_static(b"x")]).unwrap();
    let persist = consensus.poll().unwrap().persist.unwrap();
    for (to, frame) in group.at(leader).consensus.take_frames() {
        let follower = group.at(to);
        follower.consensus.handle_frame(leader, &frame).unwrap();
        follower.drain();
        for (_, answer) in group.at(to).consensus.take_frames() {
            group.at(leader).consensus.handle_frame(to, &answer).unwrap();
        }
    }
    let consensus = &mut group.at(leader).consensus;
    assert!(consensus.poll().is_none_or(|output| output.committed.is_empty()), "one of two has it");
    group.at(leader).write(&persist);
    let committed = group.at(leader).consensus.poll().unwrap().committed;
    assert_eq!(committed.last().unwrap().index, index);
}

/// A single voter elects itself. If it lost that term in a crash, it could lead the same term again
/// with a different log.
#[test]
fn single_voter_announces_a_term_only_once_it_is_on_disk() {
    let mut voter = single(1, vec![member(1, true), member(2, false)]);
    let consensus = &mut voter.consensus;
    let persist = (1..100).find_map(|tick| {
        consensus.tick(Time::ZERO + Duration::from_millis(50) * tick);
        consensus.poll()?.persist
    });
    let persist = persist.expect("it elects itself");
    assert_eq!((consensus.role(), persist.hard_state.unwrap().term), (Role::Leader, 2));
    while consensus.poll().is_some() {}
    assert!(consensus.take_frames().is_empty(), "sent before the term was on disk");
    consensus.persisted(persist.number);
    while consensus.poll().is_some() {}
    assert!(!consensus.take_frames().is_empty(), "never sent");
}

/// Entries stuck behind a full disk must not block votes that other replicas need.
#[test]
fn vote_waits_for_term_and_vote_and_not_for_entries() {
    let mut group = Group::new(3, 3);
    let leader = group.elect();
    let voter = leader % 3 + 1;
    let candidate = (leader + 1) % 3 + 1;
    group.at(leader).consensus.propose(vec![Bytes::from_static(b"x")]).unwrap();
    group.at(leader).drain();
    for (to, frame) in group.at(leader).consensus.take_frames() {
        group.at(to).consensus.handle_frame(leader, &frame).unwrap();
    }
    group.at(candidate).drain();
    let stuck = group.at(voter).consensus.poll().unwrap().persist.unwrap();
    assert!(!stuck.entries.is_empty());

    let last = group.at(candidate).consensus.last_index();
    let term = group.at(candidate).consensus.term();
    let mut vote = Message::default();
    vote.set_msg_type(MessageType::MsgRequestVote);
    vote.context = Bytes::from_static(b"CampaignTransfer");
    vote.from = candidate;
    vote.to = voter;
    vote.term = term + 1;
    vote.index = last;
    vote.log_term = term;
    group.at(voter).step(vote).unwrap();
    let consensus = &mut group.at(voter).consensus;
    let persist = consensus.poll().unwrap().persist.expect("a vote is written");
    assert_eq!(persist.hard_state.unwrap().vote, candidate);
    assert!(consensus.take_frames().is_empty(), "a vote was sent before it was on disk");
    consensus.promised(persist.number);
    let receivers: Vec<u64> = consensus.take_frames().into_iter().map(|(to, _)| to).collect();
    assert_eq!(receivers, [candidate], "only the vote is sent, not the append response");
}

/// Merging queued writes gives the same result as applying them in order.
#[test]
fn queued_writes_are_merged() {
    let entry = |index, term| wal::Entry {
        term,
        index,
        kind: wal::EntryKind::Normal,
        data: Bytes::from_static(b"x"),
    };
    let hard_state = |term| Some(wal::HardState { term, vote: 0, commit: 1 });
    let mut first =
        Persist { number: 4, hard_state: hard_state(2), entries: vec![entry(5, 2), entry(6, 2)] };
    first.absorb(Persist { number: 5, hard_state: None, entries: vec![entry(7, 2)] });
    first.absorb(Persist { number: 6, hard_state: hard_state(3), entries: vec![entry(6, 3)] });
    let expected =
        Persist { number: 6, hard_state: hard_state(3), entries: vec![entry(5, 2), entry(6, 3)] };
    assert_eq!(first, expected);
}

#[test]
fn proposal_beyond_the_limit_is_accepted_only_while_nothing_is_uncommitted() {
    let mut group = Group::new(3, 3);
    let leader = group.elect();
    group.at(leader).consensus.propose_level(2).unwrap();
    group.pass(Duration::from_millis(200));
    let mebibytes = usize::try_from(Options::default().uncommitted_bytes_max >> 20).unwrap();
    let large = vec![Bytes::from(vec![0; 1 << 20]); mebibytes + 1];
    let consensus = &mut group.at(leader).consensus;
    consensus.propose(large.clone()).unwrap();
    assert_eq!(consensus.propose(large), Err(ProposeError::Full));
}
