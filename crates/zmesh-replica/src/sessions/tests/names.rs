//! Tests of named commands: deduplication without a session, and rejection after eviction.

use super::*;
use crate::submission::IdempotencyKey;

/// The number of names cached with the test limits.
const KEPT: u64 = 5;

impl World {
    fn of_level(level: u32) -> Self {
        Self { level, ..Self::new(small()) }
    }

    /// Submits a named command from a client with the start index `began`.
    fn add_named(&mut self, name: u128, began: u64, amount: u8) -> Outcome {
        let CommandId { session, serial } = submission::named_id(name);
        self.add(session, serial, began, amount)
    }

    fn inquire(&self, name: u128, began: u64, is_in_flight: bool) -> Inquiry {
        let id = submission::named_id(name);
        submission::decode_inquiry_about(id, &self.sessions.inquire(id, is_in_flight), began)
            .unwrap()
    }

    /// The same state, restored from a snapshot.
    fn restored(&self) -> Sessions<Counter> {
        let image = image_bytes(self.sessions.snapshot());
        let mut restored = Sessions::with_limits(Counter::default(), small());
        restored.restore(&mut &image[..]).unwrap();
        restored
    }
}

/// A write that is safe to retry needs only one log entry.
#[test]
fn named_command_is_applied_once_without_a_session() {
    let mut world = World::new(small());
    assert_eq!(world.add_named(7, 0, 5), done(2, "5"));
    assert_eq!(world.add_named(8, 0, 1), done(3, "6"));
    assert_eq!(world.add_named(7, 0, 5), done(2, "5"), "the retry got a new response");
    assert_eq!((world.sessions.inner().total, world.sessions.inner().skipped), (6, 1));
    assert!(world.sessions.is_empty() && world.alarms.is_empty());
}

/// Builds without named commands reject them as an unknown session, and all members must behave
/// alike.
#[test]
fn name_is_an_unknown_session_below_its_feature_level() {
    for level in 1..Feature::NamedCommands.level() {
        let mut world = World::of_level(level);
        assert_eq!(world.add_named(7, 0, 5), Outcome::Refused(SessionError::Expired));
        let mut expected = World::of_level(level);
        expected.add(999, 1, 1, 5);
        assert_eq!(world.sessions, expected.sessions);
    }
}

/// A command that may have been applied and evicted is rejected; one that definitely was not
/// applied is accepted.
#[test]
fn command_is_refused_only_if_it_may_have_been_forgotten() {
    let mut world = World::new(small());
    for name in 1..=u128::from(KEPT) {
        world.add_named(name, 0, 1);
    }
    let late = world.index;
    assert_eq!(world.add_named(100, 0, 1), done(late + 1, "6"), "nothing is forgotten yet");
    assert_eq!(world.add_named(1, 0, 1), Outcome::Refused(SessionError::Expired));
    assert_eq!(world.add_named(101, 1, 1), Outcome::Refused(SessionError::Expired), "it may be 1");
    assert_eq!(world.add_named(101, 2, 1), done(world.index, "7"), "it began after 1 was done");
    assert_eq!(world.add_named(100, 0, 1), done(late + 1, "6"), "a name that is kept is known");
    assert_eq!(world.sessions.inner().total, 7);
}

/// An idempotency key has no start index: it is valid for any client while it is cached.
#[test]
fn key_is_shared_by_all_clients_and_bound_to_one_command() {
    let mut world = World::new(small());
    let add = |world: &mut World, key: IdempotencyKey, amount| {
        world.add(
            submission::id_of_key(key).session,
            submission::id_of_key(key).serial,
            submission::began_of_key(key),
            amount,
        )
    };
    let key = IdempotencyKey::new(7, 1);
    assert_eq!(add(&mut world, key, 5), done(2, "5"));
    // The command bytes may differ, for example by a timestamp.
    assert_eq!(add(&mut world, key, 6), done(2, "5"));
    let other = add(&mut world, IdempotencyKey::new(7, 2), 5);
    assert_eq!(other, Outcome::Refused(SessionError::Mismatch));
    for name in 10..10 + u128::from(KEPT) {
        world.add_named(name, 0, 1);
    }
    assert_eq!(add(&mut world, key, 5), done(world.index, "15"), "it was forgotten");
}

/// Clients receive a newer index before their new commands would be rejected.
#[test]
fn index_is_stale_before_later_names_are_evicted() {
    let mut world = World::new(small());
    let mut heard = 0;
    for name in 1..50 {
        if world.sessions.is_long_ago(heard) {
            heard = world.index;
        }
        assert!(matches!(world.add_named(name, heard, 0), Outcome::Done { .. }), "{name}");
        assert!(!world.sessions.is_long_ago(world.index));
    }
    assert!(heard > 40, "{heard}");
}

#[test]
fn inquiry_reports_the_outcome_of_a_named_command() {
    let mut world = World::new(small());
    assert_eq!(world.inquire(1, 0, false), Inquiry::NotSeen);
    assert_eq!(world.inquire(1, 0, true), Inquiry::InProgress);
    world.add_named(1, 0, 5);
    let found = Inquiry::Done { index: 2, response: Bytes::from_static(b"5") };
    assert_eq!(world.inquire(1, 0, true), found);
    for name in 2..=u128::from(KEPT) + 1 {
        world.add_named(name, 0, 1);
    }
    assert_eq!(world.inquire(1, 0, false), Inquiry::Forgotten);
    assert_eq!(world.inquire(100, 2, false), Inquiry::NotSeen);
}

/// A replica restored from a snapshot must reject and evict exactly as the others do.
#[test]
fn names_survive_snapshots() {
    let mut world = World::new(small());
    let old = image_bytes(world.sessions.snapshot());
    assert_eq!(old[0], 1, "older builds can read a state without names");
    for name in 1..20 {
        world.add_named(name, 100, 1);
        assert_eq!(world.restored(), world.sessions, "after {name}");
    }
    let bytes = image_bytes(world.sessions.snapshot());
    for at in 0..bytes.len() - 16 {
        let mut damaged = bytes.clone();
        damaged[at] ^= 0x10;
        assert!(world.sessions.restore(&mut &damaged[..]).is_err(), "damaged at {at}");
        assert!(world.sessions.restore(&mut &bytes[..at]).is_err(), "cut at {at}");
    }
}

#[test]
fn alias_is_malformed_below_its_feature_level_and_if_it_is_the_name() {
    let began = submission::began_of_key(IdempotencyKey::new(1, 0));
    let level = Feature::KeyAliases.level();
    for (level, names) in [(level - 1, [1, 2]), (level, [1, 1])] {
        let mut world = World::of_level(level);
        let submission = submission::encode_aliased(names.map(submission::named_id), began, &[5]);
        assert_eq!(world.apply(&submission), Outcome::Refused(SessionError::Malformed));
        assert_eq!(world.sessions, World::of_level(level).sessions);
    }
}
