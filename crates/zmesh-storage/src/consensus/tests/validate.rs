//! Messages from faulty or malicious members have no effect.

use proptest::prelude::*;

use super::*;

/// Covers every message that the `raft` crate would panic on, or that only a faulty member sends.
#[test]
fn impossible_messages_are_refused_and_counted() {
    let mut replica = replica(1, 3, 1);
    let message = |kind, term| {
        let mut message = Message::default();
        message.set_msg_type(kind);
        message.from = 2;
        message.to = 1;
        message.term = term;
        message
    };
    let mut beyond = message(MessageType::MsgHeartbeat, 1);
    beyond.commit = 2;
    let term_jump = message(MessageType::MsgHeartbeat, u64::MAX);
    let local = message(MessageType::MsgHeartbeat, 0);
    let mut gap = message(MessageType::MsgAppend, 1);
    gap.index = 1_000_000;
    let mut falling = message(MessageType::MsgAppend, 2);
    falling.index = 1;
    falling.log_term = 1;
    let entry = Entry { index: 2, term: 3, ..Entry::default() };
    falling.set_entries(vec![entry].into());
    let mut end = message(MessageType::MsgAppend, 1);
    end.index = u64::MAX;
    end.log_term = 1;
    let refused = [beyond, term_jump, local, gap, falling, end];
    let count = refused.len() as u64;
    for message in refused {
        let description = format!("{message:?}");
        assert!(replica.step(message).is_err(), "{description}");
    }
    assert_eq!(replica.consensus.refusals().impossible, count);
    replica.drain();
    assert_eq!(replica.consensus.term(), 1, "a refused message had an effect");
}

/// A leader must not accept acknowledgements of entries it never sent.
#[test]
fn leader_rejects_acknowledgements_beyond_its_log() {
    let mut group = Group::new(3, 3);
    while group.elect() != 1 {
        group.at(1).consensus.admit(1);
        let leader = group.leader();
        group.at(leader).consensus.transfer(1);
        group.deliver_all();
    }
    let term = group.at(1).consensus.term();
    let last = group.at(1).consensus.last_index();
    let mut message = Message::default();
    message.set_msg_type(MessageType::MsgAppendResponse);
    message.from = 2;
    message.to = 1;
    message.term = term;
    message.index = last + 1;
    assert!(group.at(1).step(message.clone()).is_err());
    message.index = last;
    message.reject = true;
    message.reject_hint = last + 1;
    assert!(group.at(1).step(message).is_err());
    let mut usurper = Message::default();
    usurper.set_msg_type(MessageType::MsgHeartbeat);
    usurper.from = 2;
    usurper.to = 1;
    usurper.term = term;
    assert!(group.at(1).step(usurper).is_err());
    assert_eq!(group.at(1).consensus.role(), Role::Leader);
}

/// Frames are rejected unless the sender is a member or has been admitted.
#[test]
fn frame_from_a_non_member_is_rejected() {
    let mut replica = replica(1, 3, 1);
    let mut message = Message::default();
    message.set_msg_type(MessageType::MsgHeartbeat);
    message.from = 9;
    message.to = 1;
    message.term = 1;
    assert_eq!(replica.step(message.clone()), Err(Refusal::NotMember { from: 9 }));
    assert_eq!(replica.consensus.refusals().not_member, 1);
    replica.consensus.admit(9);
    assert_eq!(replica.step(message), Ok(()));
}

/// One input from a malicious member, the clock or a client.
#[derive(Clone, Debug)]
enum Hostile {
    Message(Message),
    Propose,
    Read,
    Tick,
}

fn number() -> impl Strategy<Value = u64> {
    prop_oneof![12 => 0u64..7, 1 => Just(u64::MAX), 1 => Just(u64::MAX / 2), 1 => any::<u64>()]
}

fn hostile() -> impl Strategy<Value = Hostile> {
    let numbers = [(); 6].map(|()| number());
    let entries = prop::collection::vec((number(), any::<bool>()), 0..3);
    let parts = (1u8..11, 2u64..4, any::<bool>(), numbers, entries, any::<bool>());
    let message = parts.prop_map(|(kind, from, reject, numbers, entries, transfer)| {
        let mut message = Message::default();
        message.set_msg_type(wire::kind_from_number(kind).unwrap());
        let [term, log_term, index, commit, commit_term, hint] = numbers;
        message.from = from;
        message.to = 1;
        message.term = term;
        message.reject = reject;
        message.log_term = log_term;
        message.index = index;
        message.commit = commit;
        message.commit_term = commit_term;
        message.reject_hint = hint;
        if transfer {
            message.context = Bytes::from_static(b"CampaignTransfer");
        }
        let entry = |(term, change)| {
            let kind = if change { wal::EntryKind::Membership } else { wal::EntryKind::Normal };
            let data = Bytes::from_static(&[1, 0, 3, 0, 0, 0, 0, 0, 0, 0, 0]);
            storage::entry_from_log(wal::Entry { term, index: 0, kind, data })
        };
        message.set_entries(entries.into_iter().map(entry).collect::<Vec<_>>().into());
        if message.get_msg_type() == MessageType::MsgSnapshot {
            message.set_entries(vec![].into());
            let voters = (1..=3).filter(|id| (numbers[3] >> id) & 1 == 0);
            let voters = voters.map(|id| member(id, (numbers[4] >> id) & 1 == 0)).collect();
            let Ok(bootstrap) = Bootstrap::new(voters) else { return Hostile::Tick };
            let membership = Membership::new(&bootstrap);
            let point = wal::Point { index, term: log_term };
            let snapshot = Snapshot { point, membership, bytes: 1, checksum: 1 };
            message.set_snapshot(snapshot.to_raft());
        }
        Hostile::Message(message)
    });
    prop_oneof![
        8 => message,
        3 => Just(Hostile::Tick),
        1 => Just(Hostile::Propose),
        1 => Just(Hostile::Read),
    ]
}

proptest! {
    /// A faulty or malicious member can depose a replica, waste its time and inflate its term, but
    /// cannot crash it.
    #[test]
    fn hostile_member_cannot_crash_a_replica(inputs in prop::collection::vec(hostile(), 1..80)) {
        let mut replica = replica(1, 3, 1);
        let mut now = Time::ZERO;
        for input in inputs {
            match input {
                Hostile::Message(message) => {
                    let _ = replica.step(message);
                }
                Hostile::Propose => {
                    let _ = replica.consensus.propose(vec![Bytes::from_static(b"x")]);
                }
                Hostile::Read => {
                    let _ = replica.consensus.begin_read();
                }
                Hostile::Tick => {
                    now = now + Duration::from_millis(150);
                    replica.consensus.tick(now);
                }
            }
            replica.drain();
            replica.consensus.take_frames();
        }
    }
}
