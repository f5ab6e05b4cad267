//! Tests of how long, and in how much memory, the replicas keep what retries need.

use super::super::retention::Retain;
use super::*;
use crate::account::{Horizon, StatePart};
use crate::limit::IDEMPOTENCY_KEYS_KEPT;
use crate::submission::IdempotencyKey;

const MIB: usize = 1 << 20;

/// Responds with as many KiB as the command's first byte says, and counts the commands.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
struct Padder(u8);

impl StateMachine for Padder {
    fn apply(&mut self, _: u64, command: &Bytes, _: &mut Effects) -> Bytes {
        self.0 = self.0.wrapping_add(1);
        vec![self.0; 1 + usize::from(command[0]) * 1_024].into()
    }

    fn query(&self, _: &Bytes, _: &dyn AppliedLog) -> Bytes {
        Bytes::new()
    }

    fn snapshot(&self) -> Image {
        let count = self.0;
        Box::new(move |out| out.write_all(&[count]))
    }

    fn restore(&mut self, snapshot: &mut dyn Read) -> Result<(), InvalidSnapshot> {
        Ok(snapshot.read_exact(std::slice::from_mut(&mut self.0))?)
    }
}

struct Replicated {
    sessions: Sessions<Padder>,
    index: u64,
}

impl Replicated {
    fn new() -> Self {
        Self { sessions: Sessions::new(Padder::default()), index: 1 }
    }

    fn apply(&mut self, bytes: &Bytes) -> Outcome {
        self.index += 1;
        let effects = &mut Effects::at_level(FEATURE_LEVEL);
        Outcome::decode(&self.sessions.apply(self.index, bytes, effects)).unwrap()
    }

    fn open(&mut self) -> u64 {
        self.apply(&Submission::Open { idle: IDLE_MIN }.encode());
        self.index
    }

    /// Applies what a leader would propose once the commands up to an index are too old for a retry.
    fn settle(&mut self, settled: u64) {
        let mut horizon = Horizon::default();
        horizon.level = FEATURE_LEVEL;
        horizon.settled = settled;
        self.apply(&self.sessions.expire(&horizon).unwrap());
        assert_eq!(self.sessions.expire(&horizon), None);
    }

    fn keyed(&mut self, name: u128, kib: u8) -> Outcome {
        let key = IdempotencyKey::new(name, 0);
        let CommandId { session, serial } = submission::id_of_key(key);
        self.apply(&numbered(session, serial, submission::began_of_key(key), &[kib]))
    }

    fn aliased(&mut self, name: u128, alias: u128, kib: u8) -> Outcome {
        let began = submission::began_of_key(IdempotencyKey::new(name, 0));
        self.apply(&submission::encode_aliased(
            [name, alias].map(submission::named_id),
            began,
            &[kib],
        ))
    }

    /// Applies what a leader with little memory would propose.
    fn expire(&mut self, expired: u64, is_memory_short: bool) {
        let mut horizon = Horizon::default();
        horizon.level = FEATURE_LEVEL;
        horizon.expired = expired;
        horizon.is_memory_short = is_memory_short;
        while let Some(command) = self.sessions.expire(&horizon) {
            self.apply(&command);
        }
    }

    #[track_caller]
    fn assert_survives_a_snapshot(&self) {
        let mut restored = Sessions::new(Padder::default());
        restored.restore(&mut &image_bytes(self.sessions.snapshot())[..]).unwrap();
        assert!(restored == self.sessions);
    }
}

#[test]
fn large_responses_are_evicted_before_small_ones_and_no_key_with_them() {
    let mut world = Replicated::new();
    let small = world.keyed(1, 2);
    world.expire(0, false);
    for name in 2..200 {
        world.keyed(name, 250);
    }
    assert!(world.sessions.footprint().get(StatePart::Sessions) <= 4 * MIB as u64);
    let applied = world.sessions.inner().clone();
    assert_eq!(world.keyed(1, 2), small, "a key from before the upgrade counts too");
    assert_eq!(world.keyed(2, 250), Outcome::Refused(SessionError::AlreadyApplied));
    assert!(matches!(world.keyed(199, 250), Outcome::Done { .. }));
    assert_eq!(*world.sessions.inner(), applied);
    world.assert_survives_a_snapshot();
}

#[test]
fn idle_sessions_share_one_limit_and_free_it_when_they_end() {
    let mut world = Replicated::new();
    world.expire(0, false);
    let mut ids = Vec::new();
    for _ in 0..100 {
        ids.push(world.open());
        world.apply(&numbered(world.index, 1, 1, &[250]));
    }
    assert!(world.sessions.footprint().get(StatePart::Sessions) < 5 * MIB as u64);
    let retry = world.apply(&numbered(ids[0], 1, 1, &[250]));
    assert_eq!(retry, Outcome::Refused(SessionError::AlreadyApplied));
    world.assert_survives_a_snapshot();
    for session in ids {
        world.apply(&Submission::End { session }.encode());
    }
    assert_eq!(world.sessions.footprint().get(StatePart::Sessions), 0);
}

#[test]
fn pinned_response_outlasts_all_others_until_it_has_settled() {
    let mut world = Replicated::new();
    world.expire(0, false);
    let first = numbered(world.open(), 1, 1, &[60]);
    let response = world.apply(&first);
    for name in 0..200 {
        let session = world.open();
        world.apply(&numbered(session, 1, 1, &[30]));
        world.keyed(name, 30);
    }
    assert!(world.sessions.footprint().get(StatePart::Sessions) < 5 * MIB as u64);
    assert!(world.apply(&first) == response);
    world.assert_survives_a_snapshot();
    world.settle(world.index);
    assert_eq!(world.apply(&first), Outcome::Refused(SessionError::AlreadyApplied));
    assert!(world.sessions.footprint().get(StatePart::Sessions) < MIB as u64);
}

#[test]
fn bursts_of_many_clients_are_slowed_and_end_no_session_before_it_has_settled() {
    let mut world = Replicated::new();
    world.expire(0, false);
    let first = numbered(world.open(), 1, 1, &[0]);
    let response = world.apply(&first);
    let burst = |world: &mut Replicated| {
        let session = world.open();
        let outcomes = (1..=1_000).map(|serial| world.apply(&numbered(session, serial, 1, &[0])));
        outcomes.take_while(|it| *it != Outcome::Refused(SessionError::Full)).count()
    };
    let admitted = Vec::from_iter((0..200).map(|_| burst(&mut world)));
    assert_eq!(world.apply(&first), response);
    assert_eq!((admitted[40], admitted[199]), (1_000, 16));
    assert!(world.sessions.footprint().get(StatePart::Sessions) < 9 * MIB as u64);

    let settled = world.index;
    burst(&mut world);
    world.settle(settled);
    assert_eq!((world.sessions.len(), burst(&mut world)), (1, 1_000));
}

#[test]
fn key_is_dropped_only_after_its_time_and_when_its_memory_is_needed() {
    let mut world = Replicated::new();
    world.expire(0, false);
    let count = IDEMPOTENCY_KEYS_KEPT + 2_000;
    let first = world.keyed(0, 0);
    (1..count).for_each(|name| drop(world.keyed(name as u128, 0)));
    world.expire(0, true);
    assert_eq!(world.keyed(0, 0), first);
    world.expire(world.index, false);
    assert_eq!(world.sessions.keys.len(), IDEMPOTENCY_KEYS_KEPT);
    world.expire(world.index, true);
    assert_eq!(world.sessions.footprint().get(StatePart::IdempotencyKeys), 0);
    world.assert_survives_a_snapshot();
}

#[test]
fn earlier_levels_refuse_the_decision_like_earlier_releases() {
    let mut world = World::new(small());
    world.level = Feature::RetryRetention.level() - 1;
    let refusal = world.apply(&Retain { bytes: 1, settled: 0, expired: 0 }.encode());
    assert_eq!(refusal, Outcome::Refused(SessionError::Malformed));
}

/// The name is that of a token, which is all that a released gateway sends. The alias is the identity's.
#[test]
fn key_with_an_alias_repeats_a_command_that_had_either_name() {
    for is_retained_first in [true, false] {
        let mut replica = Replicated::new();
        if is_retained_first {
            replica.expire(0, false);
        }
        let released = replica.keyed(1, 1);
        let current = replica.aliased(2, 20, 1);
        replica.expire(0, false);
        let image = image_bytes(replica.sessions.snapshot());
        let mut restored = Replicated::new();
        restored.sessions.restore(&mut &image[..]).unwrap();
        assert_eq!(restored.sessions, replica.sessions);
        assert_eq!(restored.sessions.responses.bytes(), replica.sessions.responses.bytes());

        assert_eq!(replica.aliased(1, 10, 1), released);
        assert_eq!([replica.keyed(2, 1), replica.aliased(3, 20, 1)], [current.clone(), current]);
        assert_eq!(replica.sessions.inner().0, 2);
        replica.expire(replica.index, true);
        assert_eq!((replica.sessions.keys.len(), replica.sessions.responses.bytes()), (0, 0));
    }
}
