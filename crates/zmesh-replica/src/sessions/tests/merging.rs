//! Commands that share an entry.

use super::super::retention::Retain;
use super::*;
use crate::merged::{self, MergedWriter};

fn entry(parts: &[Bytes]) -> Bytes {
    let mut entry = MergedWriter::with_capacity(0);
    parts.iter().for_each(|part| entry.push(part));
    entry.finish()
}

impl World {
    fn merge(&mut self, parts: &[Bytes]) -> Vec<Bytes> {
        self.index += 1;
        let effects = &mut Effects::at_level(self.level);
        let answers = self.sessions.apply(self.index, &entry(parts), effects);
        merged::parts(&answers).unwrap().map(|part| answers.slice_ref(part)).collect()
    }
}

#[test]
fn each_command_is_applied_once_however_it_is_retried() {
    let mut world = World::new(SessionLimits::default());
    let session = world.open();
    let add = |serial, amount| numbered(session, serial, 1, &[amount]);
    let first = [done(3, "5").encode(), done(3, "6").encode()];
    assert_eq!(world.merge(&[add(1, 5), add(2, 1)]), first);
    assert_eq!(world.add(session, 2, 1, 1), done(3, "6"));
    let mismatch = Outcome::Refused(SessionError::Mismatch).encode();
    let again = world.merge(&[add(3, 2), add(1, 5), add(2, 9), add(3, 2)]);
    assert_eq!(again, [done(5, "8").encode(), first[0].clone(), mismatch, done(5, "8").encode()]);
    assert_eq!(world.sessions.inner().total, 8);
}

#[test]
fn each_command_has_its_own_number_also_after_a_snapshot() {
    let mut world = World::new(SessionLimits::default());
    let session = world.open();
    let number = |serial| numbered(session, serial, 1, b"number");
    let numbers = world.merge(&[number(1), number(2), number(3)]);
    assert_eq!(numbers, ["3", "4", "5"].map(|it| done(3, it).encode()));
    let image = image_bytes(world.sessions.snapshot());
    world.sessions = Sessions::new(Counter::default());
    world.sessions.restore(&mut &image[..]).unwrap();
    assert_eq!(world.apply(&number(4)), done(4, "6"));
    assert_eq!(world.apply(&number(2)), done(3, "4"));
}

#[test]
fn each_command_keeps_its_response_through_the_first_decision_on_retention() {
    let mut world = World::new(SessionLimits::default());
    let session = world.open();
    let commands = [1, 2].map(|serial| numbered(session, serial, 1, b"padded"));
    let responses = world.merge(&commands);
    world.apply(&Retain { bytes: 4 << 20, settled: 0, expired: 0 }.encode());
    assert_eq!(world.merge(&commands), responses);
}

#[test]
fn what_must_come_alone_is_not_applied() {
    let mut world = World::new(SessionLimits::default());
    let session = world.open();
    let add = numbered(session, 1, 1, &[1]);
    let parts = [
        numbered(session, 2, 1, b"alone"),
        Submission::Once { command: Bytes::from_static(&[1]) }.encode(),
        Submission::End { session }.encode(),
        entry(std::slice::from_ref(&add)),
        Bytes::new(),
    ];
    assert_eq!(world.merge(&parts), [""; 5]);
    world.level = 4;
    assert_eq!(world.apply(&entry(&[add])), Outcome::Refused(SessionError::Malformed));
    assert_eq!((world.sessions.inner().total, world.sessions.len()), (0, 1));
}

#[test]
fn large_response_ends_its_entry_and_is_kept_for_a_retry() {
    let mut world = World::new(SessionLimits::default());
    let session = world.open();
    let command = |serial, command: &[u8]| numbered(session, serial, 1, command);
    let large = done(3, &"x".repeat(2_000));
    assert_eq!(world.merge(&[command(1, b"large"), command(2, b"huge")]), [large.encode()]);
    assert_eq!(world.merge(&[command(2, b"huge"), command(3, b"a")]), [merged::WITHHELD]);
    assert_eq!(world.apply(&command(1, b"large")), large);
    assert_eq!(world.apply(&command(2, b"huge")), done(4, &"x".repeat(merged::BYTES_MAX)));
    assert_eq!(world.sessions.inquire_into(CommandId { session, serial: 3 }), Inquiry::NotSeen);
}
