//! Snapshot transfer tests: in order, with loss, duplication and interruption, and from two
//! leaders.

use super::window::PARTS_ASKED_MAX;
use super::*;
use crate::consensus::membership::{Bootstrap, Member, Membership};

const TIMEOUT: Duration = Duration::from_millis(1_500);
const PART: usize = 100;

fn at(ms: u64) -> Time {
    Time::from_start(Duration::from_secs(10) + Duration::from_millis(ms))
}

fn snapshot(bytes: u64) -> Snapshot {
    let member = Member { raft_id: 1, node: "a".parse().unwrap(), voter: true };
    let membership = Membership::new(&Bootstrap::new(vec![member]).unwrap());
    Snapshot { point: Point { index: 40, term: 3 }, membership, bytes, checksum: 7 }
}

fn side(raft_id: u64) -> Transfers {
    Transfers::new(Uuid::from_u128(7), raft_id, PART, TIMEOUT)
}

fn offer(from: u64, bytes: u64) -> Offer {
    Offer::new(from, snapshot(bytes))
}

/// Delivers all frames from one side to the other, except those at the positions in `lost`.
fn deliver(from: &mut Transfers, to: &mut Transfers, now: Time, lost: &[usize]) -> usize {
    let frames = from.take_frames();
    for (number, (_, bytes)) in frames.iter().enumerate() {
        let envelope = crate::consensus::wire::Envelope {
            cluster: from.cluster,
            from: from.raft_id,
            to: to.raft_id,
        };
        if !lost.contains(&number) {
            to.handle(PeerFrame::decode(bytes, envelope).unwrap(), None, now);
        }
    }
    frames.len()
}

/// Performs the sender's reads, and returns the number of chunks read.
fn serve(sender: &mut Transfers) -> usize {
    let mut parts = 0;
    while let Some(work) = sender.take_work() {
        let FileWork::Read { to, snapshot, offset, bytes } = work else { panic!("{work:?}") };
        parts += 1;
        sender.part_read(to, snapshot.point, offset, Some(vec![0xA5; bytes].into()));
    }
    parts
}

/// Offsets that the receiver has written.
fn written(receiver: &mut Transfers) -> Vec<u64> {
    let mut offsets = Vec::new();
    while let Some(work) = receiver.take_work() {
        if let FileWork::Write { offset, .. } = work {
            offsets.push(offset);
        }
    }
    offsets
}

/// Only a few chunks are in flight at a time, each is written once, and the sender is notified at
/// the end.
#[test]
fn body_arrives_in_chunks_with_few_in_flight() {
    let mut sender = side(1);
    let mut receiver = side(2);
    sender.offered(2, snapshot(1_050), at(0));
    receiver.take_offer(offer(1, 1_050), at(0));
    let mut offsets = Vec::new();
    while receiver.take_check().is_none() {
        assert!(deliver(&mut receiver, &mut sender, at(1), &[]) <= PARTS_ASKED_MAX);
        serve(&mut sender);
        deliver(&mut sender, &mut receiver, at(2), &[]);
        offsets.extend(written(&mut receiver));
    }
    assert_eq!(offsets, (0..=1_000).step_by(100).collect::<Vec<_>>());
    assert_eq!(receiver.ready(), None, "not before it is checked");
    receiver.checked(snapshot(1_050).point, Ok(()), at(3));
    let ready = receiver.take_ready().unwrap();
    receiver.settled(&ready, true);
    deliver(&mut receiver, &mut sender, at(4), &[]);
    assert_eq!(sender.take_ended(), [(2, snapshot(1_050).point, TransferEnd::Arrived)]);
    assert_eq!(sender.snapshots_in_use().count(), 0);
}

/// Only the lost chunk is requested again.
#[test]
fn lost_chunk_is_requested_again() {
    let mut sender = side(1);
    let mut receiver = side(2);
    sender.offered(2, snapshot(300), at(0));
    receiver.take_offer(offer(1, 300), at(0));
    deliver(&mut receiver, &mut sender, at(0), &[]);
    assert_eq!(serve(&mut sender), 3);
    deliver(&mut sender, &mut receiver, at(1), &[1]);
    assert_eq!(written(&mut receiver), [0, 200]);
    receiver.turn(at(200));
    assert!(receiver.take_frames().is_empty(), "too early");
    let due = receiver.poll_timeout().unwrap();
    receiver.turn(due);
    for request in ["the probe", "the chunk"] {
        deliver(&mut receiver, &mut sender, due, &[]);
        assert_eq!(serve(&mut sender), 1, "{request}");
        deliver(&mut sender, &mut receiver, due, &[]);
    }
    assert_eq!(written(&mut receiver), [100]);
    assert!(receiver.take_check().is_some());
}

/// The same file from a new leader resumes the transfer; a different file restarts it.
#[test]
fn same_file_from_a_new_leader_resumes_and_another_file_restarts() {
    let mut old = side(1);
    let mut new = side(3);
    let mut receiver = side(2);
    old.offered(2, snapshot(600), at(0));
    receiver.take_offer(offer(1, 600), at(0));
    deliver(&mut receiver, &mut old, at(0), &[]);
    serve(&mut old);
    deliver(&mut old, &mut receiver, at(1), &[2, 3]);
    assert_eq!(written(&mut receiver), [0, 100]);

    new.offered(2, snapshot(600), at(2));
    receiver.take_frames();
    receiver.take_offer(offer(3, 600), at(2));
    deliver(&mut receiver, &mut new, at(2), &[]);
    assert_eq!(serve(&mut new), 4, "the in-flight chunks and the remaining ones");
    deliver(&mut old, &mut receiver, at(3), &[]);
    deliver(&mut new, &mut receiver, at(3), &[]);
    assert_eq!(written(&mut receiver), [200, 300, 400, 500]);

    receiver.take_check().unwrap();
    receiver.checked(snapshot(600).point, Ok(()), at(4));
    receiver.take_offer(offer(3, 700), at(5));
    assert_eq!(receiver.ready(), None);
    assert_eq!(receiver.take_work(), Some(FileWork::Begin));
}

/// The leader must learn that a transfer ended, whatever happens to the receiver, or it would never
/// send again.
#[test]
fn sender_times_out_a_silent_receiver_but_not_a_verifying_one() {
    let mut sender = side(1);
    let mut receiver = side(2);
    sender.offered(2, snapshot(100), at(0));
    receiver.take_offer(offer(1, 100), at(0));
    deliver(&mut receiver, &mut sender, at(0), &[]);
    serve(&mut sender);
    deliver(&mut sender, &mut receiver, at(0), &[]);
    assert!(receiver.take_check().is_some());
    for ms in (0..6_000).step_by(100) {
        receiver.turn(at(ms));
        deliver(&mut receiver, &mut sender, at(ms), &[]);
        sender.turn(at(ms));
        assert!(sender.take_ended().is_empty(), "aborted after {ms} ms");
    }
    sender.turn(at(5_900) + TIMEOUT);
    assert_eq!(sender.take_ended(), [(2, snapshot(100).point, TransferEnd::Failed)]);
}

/// Corruption at either end is reported, so that a new snapshot is taken.
#[test]
fn corruption_is_reported_to_both_sides() {
    let mut sender = side(1);
    let mut receiver = side(2);
    for at_sender in [true, false] {
        sender.offered(2, snapshot(100), at(0));
        receiver.take_offer(offer(1, 100), at(0));
        deliver(&mut receiver, &mut sender, at(0), &[]);
        if at_sender {
            let Some(FileWork::Read { to, snapshot, offset, .. }) = sender.take_work() else {
                panic!("nothing was requested")
            };
            sender.part_read(to, snapshot.point, offset, None);
            deliver(&mut sender, &mut receiver, at(0), &[]);
        } else {
            serve(&mut sender);
            deliver(&mut sender, &mut receiver, at(0), &[]);
            receiver.take_check().unwrap();
            receiver.checked(snapshot(100).point, Err(true), at(0));
            deliver(&mut receiver, &mut sender, at(0), &[]);
        }
        assert_eq!(sender.take_ended(), [(2, snapshot(100).point, TransferEnd::Damaged)]);
        assert_eq!(receiver.receiving(), None);
        written(&mut receiver);
    }
}

/// A receiver must not keep requesting a snapshot that no longer exists.
#[test]
fn missing_snapshot_ends_the_transfer() {
    let mut sender = side(1);
    let mut receiver = side(2);
    receiver.take_offer(offer(1, 100), at(0));
    deliver(&mut receiver, &mut sender, at(0), &[]);
    deliver(&mut sender, &mut receiver, at(0), &[]);
    assert_eq!(receiver.receiving(), None);
}

/// An out-of-range request does not mark the file as corrupt: nothing is read, rewritten or
/// reported to the leader.
#[test]
fn out_of_range_request_is_answered_without_reporting_corruption() {
    let mut sender = side(1);
    let mut receiver = side(2);
    sender.offered(2, snapshot(1_050), at(0));
    for (offset, bytes) in [(1_050, 100), (u64::MAX, 100), (0, 0)] {
        receiver.send(1, snapshot(1_050).point, FrameContent::Ask { offset, bytes });
        deliver(&mut receiver, &mut sender, at(1), &[]);
        assert_eq!(sender.take_work(), None, "{offset}");
        assert_eq!(sender.take_ended(), [], "{offset}");
        let answers = sender.take_frames();
        assert_eq!(answers.len(), 1, "{offset}");
    }
    assert_eq!(sender.snapshots_in_use().count(), 1, "the receiver may still request other chunks");
}
