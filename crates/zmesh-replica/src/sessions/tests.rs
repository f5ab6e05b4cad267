//! Session tests with a counter: deduplication, rejection, expiry and snapshots.

use std::io::Read;

use proptest::prelude::*;

use super::{InnerLog, *};
use crate::applied_log::{AppliedCommands, AppliedLog, AppliedLogError};
use crate::machine::{FEATURE_LEVEL, Image, InvalidSnapshot, image_bytes};
use crate::submission::NUMBER_MAX;

mod merging;
mod names;
mod retention;

/// A state machine that sums bytes, which reveals a command that is applied twice.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
struct Counter {
    total: u64,
    /// The number of skipped commands.
    skipped: u64,
}

impl StateMachine for Counter {
    fn apply(&mut self, index: u64, command: &Bytes, effects: &mut Effects) -> Bytes {
        self.total += command.iter().map(|byte| u64::from(*byte)).sum::<u64>();
        if command[..] == b"alarm"[..] {
            effects.set_alarm(self.alarms().remove(0));
        }
        match &command[..] {
            b"number" => Bytes::from(effects.number(index).to_string()),
            b"padded" => Bytes::from(format!("{:100}", self.total)),
            b"large" => Bytes::from(vec![b'x'; 2_000]),
            b"huge" => Bytes::from(vec![b'x'; crate::merged::BYTES_MAX]),
            _ => Bytes::from(self.total.to_string()),
        }
    }

    fn is_mergeable(&self, command: &[u8]) -> bool {
        command != b"alone"
    }

    fn skip(&mut self, _: u64, _: &Bytes) {
        self.skipped += 1;
    }

    /// Responds with the commands in its applied log, and the next index.
    fn query(&self, _: &Bytes, past: &dyn AppliedLog) -> Bytes {
        Bytes::from(format!("{:?}", past.commands(1, 1_000)))
    }

    fn log_floor(&self) -> Option<u64> {
        Some(self.total)
    }

    fn alarms(&self) -> Vec<Alarm> {
        vec![Alarm { id: 3, after: IDLE_MIN, command: Bytes::from_static(b"ring") }]
    }

    fn snapshot(&self) -> Image {
        let numbers = [self.total, self.skipped];
        Box::new(move |out| numbers.iter().try_for_each(|it| out.write_all(&it.to_le_bytes())))
    }

    fn restore(&mut self, snapshot: &mut dyn Read) -> Result<(), InvalidSnapshot> {
        let mut numbers = [[0; 8]; 2];
        for number in &mut numbers {
            snapshot.read_exact(number)?;
        }
        [self.total, self.skipped] = numbers.map(u64::from_le_bytes);
        Ok(())
    }
}

/// The sessions, the last index and the active timers.
struct World {
    sessions: Sessions<Counter>,
    index: u64,
    alarms: BTreeMap<u64, Alarm>,
    level: u32,
}

impl World {
    fn new(limits: SessionLimits) -> Self {
        let sessions = Sessions::with_limits(Counter::default(), limits);
        Self { sessions, index: 1, alarms: BTreeMap::new(), level: FEATURE_LEVEL }
    }

    fn apply(&mut self, bytes: &Bytes) -> Outcome {
        self.index += 1;
        let mut effects = Effects::at_level(self.level);
        let response = self.sessions.apply(self.index, bytes, &mut effects);
        for (id, alarm) in effects.alarms {
            self.alarms.remove(&id);
            self.alarms.extend(alarm.map(|alarm| (id, alarm)));
        }
        Outcome::decode(&response).unwrap()
    }

    fn open(&mut self) -> u64 {
        match self.apply(&Submission::Open { idle: IDLE_MIN }.encode()) {
            Outcome::Done { index, .. } => index,
            Outcome::Refused(error) => panic!("{error}"),
        }
    }

    fn add(&mut self, session: u64, serial: u64, lowest: u64, amount: u8) -> Outcome {
        self.apply(&numbered(session, serial, lowest, &[amount]))
    }
}

fn numbered(session: u64, serial: u64, lowest: u64, command: &[u8]) -> Bytes {
    let id = CommandId { session, serial };
    Submission::Numbered { id, lowest, command: Bytes::copy_from_slice(command) }.encode()
}

fn done(index: u64, response: &str) -> Outcome {
    Outcome::Done { index, response: Bytes::from(response.to_owned()) }
}

fn small() -> SessionLimits {
    SessionLimits { sessions: 3, results: 4, result_bytes: 8 }
}

/// The core guarantee: a retry returns the original response and index, and changes nothing.
#[test]
fn retry_gets_the_first_result_and_is_not_applied() {
    let mut world = World::new(SessionLimits::default());
    let session = world.open();
    assert_eq!(world.add(session, 1, 1, 5), done(3, "5"));
    assert_eq!(world.add(session, 2, 1, 1), done(4, "6"));
    assert_eq!(world.add(session, 1, 1, 5), done(3, "5"), "the retry got a new response");
    assert_eq!(world.sessions.inner().total, 6);
    let once = Submission::Once { command: Bytes::from_static(&[1]) }.encode();
    world.apply(&once);
    world.apply(&once);
    assert_eq!(world.sessions.inner().total, 8, "without a session each submission is applied");
}

/// A state machine that rereads the log also finds the commands that its sessions filtered out.
#[test]
fn machine_is_notified_of_every_skipped_command() {
    let mut world = World::new(small());
    let session = world.open();
    let skipped = |world: &World| world.sessions.inner().skipped;
    world.add(session, 1, 1, 5);
    assert_eq!(skipped(&world), 0);
    world.add(session, 1, 1, 5);
    assert_eq!(skipped(&world), 1, "a retry");
    world.add(session, 1, 1, 6);
    assert_eq!(skipped(&world), 2, "a reused sequence number");
    world.add(session + 1, 1, 1, 5);
    assert_eq!(skipped(&world), 3, "no such session");
    world.add(session, 4, 4, 5);
    world.add(session, 3, 1, 5);
    assert_eq!(skipped(&world), 4, "acknowledged");
    for serial in 5..=7 {
        world.add(session, serial, 4, 0);
    }
    assert!(matches!(world.add(session, 8, 4, 0), Outcome::Refused(SessionError::Full)));
    assert_eq!(skipped(&world), 5, "the session is full");
    world.apply(&Submission::End { session }.encode());
    world.apply(&Bytes::from_static(b"\x09"));
    assert_eq!(skipped(&world), 5, "not commands of the inner state machine");
    world.sessions.skip(9, &numbered(session, 1, 1, b"a"));
    world.sessions.skip(9, &Submission::End { session }.encode());
    assert_eq!(skipped(&world), 6, "nested sessions");
}

/// Session envelopes are hidden from the inner state machine, including in the applied log.
#[test]
fn machine_sees_unwrapped_commands_in_the_applied_log() {
    /// Submissions by index.
    struct Submissions(Vec<(u64, Bytes)>);

    impl AppliedLog for Submissions {
        fn commands(&self, from: u64, bytes_max: u64) -> Result<AppliedCommands, AppliedLogError> {
            match from {
                0 => Err(AppliedLogError::Forgotten { first: bytes_max }),
                _ => Ok(AppliedCommands { commands: self.0.clone(), next: 7 }),
            }
        }
    }

    let once = Submission::Once { command: Bytes::from_static(b"a") }.encode();
    let open = Submission::Open { idle: IDLE_MIN }.encode();
    let junk = Bytes::from_static(b"\x09");
    let past = vec![(2, once), (3, open), (4, numbered(3, 1, 1, b"b")), (5, junk)];
    let sessions = Sessions::new(Counter { total: 5, skipped: 0 });
    let seen = sessions.query(&Bytes::new(), &Submissions(past));
    let commands = vec![(2, Bytes::from_static(b"a")), (4, Bytes::from_static(b"b"))];
    let expected = format!("{:?}", Ok::<_, AppliedLogError>(AppliedCommands { commands, next: 7 }));
    assert_eq!(seen, expected);
    let forgotten = InnerLog(&Submissions(Vec::new())).commands(0, 9);
    assert_eq!(forgotten, Err(AppliedLogError::Forgotten { first: 9 }));
    assert_eq!(sessions.log_floor(), Some(5));
}

/// Reusing a sequence number is a client bug that must not appear to succeed.
#[test]
fn same_serial_with_another_body_is_an_error() {
    let mut world = World::new(SessionLimits::default());
    let session = world.open();
    world.add(session, 1, 1, 5);
    assert_eq!(world.add(session, 1, 1, 6), Outcome::Refused(SessionError::Mismatch));
    let longer = world.apply(&numbered(session, 1, 1, &[5, 0]));
    assert_eq!(longer, Outcome::Refused(SessionError::Mismatch));
    assert_eq!(world.sessions.inner().total, 5);
}

/// An acknowledged result is dropped, and a late duplicate of its command is not applied.
#[test]
fn acknowledged_serial_is_forgotten_and_never_applied_again() {
    let mut world = World::new(SessionLimits::default());
    let session = world.open();
    world.add(session, 1, 1, 5);
    world.add(session, 3, 3, 1);
    for late in [1, 2] {
        assert_eq!(world.add(session, late, 1, 5), Outcome::Refused(SessionError::Stale));
        let id = CommandId { session, serial: late };
        assert_eq!(world.sessions.inquire_into(id), Inquiry::Forgotten);
    }
    assert_eq!(world.sessions.inner().total, 6);
    assert_eq!(world.sessions.sessions[&session].kept.len(), 1);
}

/// An ended session must reject commands, or a retry could be applied twice.
#[test]
fn ended_session_refuses_and_its_id_is_not_used_again() {
    let mut world = World::new(SessionLimits::default());
    let first = world.open();
    world.add(first, 1, 1, 5);
    world.apply(&Submission::End { session: first }.encode());
    assert_eq!(world.add(first, 1, 1, 5), Outcome::Refused(SessionError::Expired));
    let id = CommandId { session: first, serial: 1 };
    assert_eq!(world.sessions.inquire_into(id), Inquiry::Expired);
    assert_ne!(world.open(), first);
    assert_eq!(world.alarms.len(), 1, "an ended session left a timer");
}

/// A timer may fire late, twice, or after the session was used. The session ends only if the timer
/// refers to its latest command.
#[test]
fn session_expires_only_if_idle_since_the_timer_was_set() {
    let mut world = World::new(SessionLimits::default());
    let session = world.open();
    let early = world.alarms[&session_timer_id(session)].clone();
    assert_eq!(early.after, IDLE_MIN);
    world.add(session, 1, 1, 5);
    world.apply(&early.command);
    world.apply(&early.command);
    assert_eq!(world.add(session, 1, 1, 5), done(3, "5"), "it was in use");
    // The second timer refers to the command before this last one.
    let second = world.alarms[&session_timer_id(session)].clone();
    world.apply(&second.command);
    assert_eq!(world.sessions.len(), 1);
    let third = world.alarms[&session_timer_id(session)].clone();
    world.apply(&third.command);
    assert!(world.sessions.is_empty() && world.alarms.is_empty());
    world.apply(&third.command);
    assert_eq!(world.add(session, 1, 1, 5), Outcome::Refused(SessionError::Expired));
}

/// Clients that never close their sessions must not lock out new clients.
#[test]
fn longest_idle_session_is_evicted() {
    let mut world = World::new(small());
    let sessions = [world.open(), world.open(), world.open()];
    world.add(sessions[0], 1, 1, 1);
    let fourth = world.open();
    assert_eq!(world.add(sessions[1], 1, 1, 1), Outcome::Refused(SessionError::Expired));
    for open in [sessions[0], sessions[2], fourth] {
        assert!(matches!(world.add(open, 2, 1, 1), Outcome::Done { .. }), "{open}");
    }
    assert_eq!(world.alarms.len(), 3);
}

/// A client that acknowledges nothing is blocked by the count and byte limits until it does.
#[test]
fn kept_results_are_limited_until_they_are_acknowledged() {
    let mut world = World::new(small());
    let session = world.open();
    for serial in 1..=4 {
        assert!(matches!(world.add(session, serial, 1, 1), Outcome::Done { .. }));
    }
    assert_eq!(world.add(session, 5, 1, 1), Outcome::Refused(SessionError::Full));
    assert!(
        matches!(world.add(session, 1, 1, 1), Outcome::Done { .. }),
        "a retry needs no capacity"
    );
    assert!(matches!(world.add(session, 5, 2, 1), Outcome::Done { .. }));

    let session = world.open();
    world.add(session, 1, 1, 255);
    for serial in 2..=3 {
        assert!(matches!(world.add(session, serial, 1, 0), Outcome::Done { .. }));
    }
    let bytes = world.sessions.sessions[&session].kept_bytes;
    assert_eq!((bytes, small().result_bytes), (9, 8));
    assert_eq!(world.add(session, 4, 1, 1), Outcome::Refused(SessionError::Full));
    assert!(matches!(world.add(session, 4, 4, 1), Outcome::Done { .. }));
    assert_eq!(world.sessions.sessions[&session].kept_bytes, 3);
}

/// The responses of later commands cannot be acknowledged before the oldest command completes.
#[test]
fn oldest_command_is_admitted_to_a_full_session_from_level_4() {
    for (level, is_admitted) in [(3, false), (4, true), (FEATURE_LEVEL, true)] {
        let mut world = World { level, ..World::new(small()) };
        let session = world.open();
        for serial in 3..=6 {
            assert!(matches!(world.add(session, serial, 1, 1), Outcome::Done { .. }));
        }
        assert_eq!(world.add(session, 2, 1, 1), Outcome::Refused(SessionError::Full));
        for serial in 1..=2 {
            let outcome = world.add(session, serial, serial, 1);
            assert_eq!(matches!(outcome, Outcome::Done { .. }), is_admitted, "level {level}");
            assert!(world.sessions.sessions[&session].kept.len() <= small().results + 1);
        }
    }
}

#[test]
fn refusal_predicts_whether_a_session_is_full() {
    for (serial, lowest) in [(2, 1), (2, 2), (7, 1), (7, 3), (7, 4), (7, 7)] {
        let mut world = World::new(small());
        let session = world.open();
        (3..=6).for_each(|serial| drop(world.add(session, serial, 1, 1)));
        let refusal = world.sessions.refusal(&numbered(session, serial, lowest, &[1]));
        let outcome = world.add(session, serial, lowest, 1);
        let expected = matches!(outcome, Outcome::Refused(_)).then(|| outcome.encode());
        assert_eq!(refusal, expected, "{serial} after {lowest}");
        assert_eq!(refusal.is_some(), lowest < serial && lowest < 4);
    }
}

/// The inner state machine's timer ids must not collide with those of sessions, and its timer
/// commands must reach it.
#[test]
fn timers_of_the_inner_machine_pass_through() {
    let mut world = World::new(SessionLimits::default());
    let session = world.open();
    world.apply(&Submission::Once { command: Bytes::from_static(b"alarm") }.encode());
    let set: Vec<_> = world.alarms.values().cloned().collect();
    let mut all = world.sessions.alarms();
    all.sort_by_key(|alarm| alarm.id);
    assert_eq!(set, all, "a new leader starts with the same timers");
    assert!(world.alarms.contains_key(&session_timer_id(session)));
    let before = world.sessions.inner().total;
    let ring = world.alarms[&inner_timer_id(3)].command.clone();
    world.apply(&ring);
    let rung = b"ring".iter().map(|byte| u64::from(*byte)).sum::<u64>();
    assert_eq!(world.sessions.inner().total, before + rung);
}

/// An inquiry has five possible results.
#[test]
fn inquiry_reports_the_outcome_of_a_command() {
    let mut world = World::new(SessionLimits::default());
    let session = world.open();
    let inquire = |world: &World, serial, is_in_flight| {
        let answer = world.sessions.inquire(CommandId { session, serial }, is_in_flight);
        Inquiry::decode(&answer).unwrap()
    };
    assert_eq!(inquire(&world, 1, false), Inquiry::NotSeen);
    assert_eq!(inquire(&world, 1, true), Inquiry::InProgress);
    world.add(session, 1, 1, 5);
    let done = Inquiry::Done { index: 3, response: Bytes::from_static(b"5") };
    assert_eq!(inquire(&world, 1, true), done, "what is done is not in progress");
    world.add(session, 2, 2, 1);
    assert_eq!(inquire(&world, 1, true), Inquiry::Forgotten);
    world.apply(&Submission::End { session }.encode());
    assert_eq!(inquire(&world, 2, true), Inquiry::Expired);
}

/// A truncated or corrupt snapshot must not lose the record of applied commands.
#[test]
fn damaged_snapshot_is_refused_and_the_state_stays() {
    let mut world = World::new(SessionLimits::default());
    for _ in 0..2 {
        let session = world.open();
        world.add(session, 1, 1, 5);
        world.add(session, 2, 1, 6);
    }
    let bytes = image_bytes(world.sessions.snapshot());
    let before = world.sessions.clone();
    for cut in 0..bytes.len() {
        assert!(world.sessions.restore(&mut &bytes[..cut]).is_err(), "cut at {cut}");
    }
    // The last sixteen bytes belong to the counter, which does not validate them.
    for at in 0..bytes.len() - 16 {
        let mut damaged = bytes.clone();
        damaged[at] ^= 0x10;
        assert!(world.sessions.restore(&mut &damaged[..]).is_err(), "damaged at {at}");
    }
    assert_eq!(world.sessions, before);
}

/// Numbers that clients hold from another cluster must not be reassigned, and the offset must
/// survive a snapshot.
#[test]
fn numbers_exceed_the_requested_minimum_and_never_decrease() {
    raise_numbers_at(2);
    raise_numbers_at(FEATURE_LEVEL);
}

fn raise_numbers_at(level: u32) {
    let mut world = World { level: 1, ..World::new(SessionLimits::default()) };
    let early = world.open();
    let above = |number| Submission::Above { number }.encode();
    let plain = image_bytes(world.sessions.snapshot());
    assert_eq!(world.apply(&above(1_000)), Outcome::Refused(SessionError::Malformed), "level 1");
    assert_eq!(image_bytes(world.sessions.snapshot()), plain);

    world.level = level;
    for (number, least) in [(1_000, 1_001), (500, 1_002), (2_000, 2_001), (NUMBER_MAX, NUMBER_MAX)]
    {
        assert!(matches!(world.apply(&above(number)), Outcome::Done { .. }));
        let bytes = image_bytes(world.sessions.snapshot());
        world.sessions.restore(&mut &bytes[..]).unwrap();
        let session = world.open();
        assert!((least..=least + 10).contains(&session), "{session} after {number}");
        assert_eq!(world.add(session, 1, 1, 0), done(world.index, "0"), "indexes stay");
    }
    assert_eq!(world.add(early, 1, 1, 0), done(world.index, "0"), "earlier sessions remain valid");
    let expire = world.alarms[&session_timer_id(early)].command.clone();
    world.apply(&expire);
    assert!(world.alarms.contains_key(&session_timer_id(early)), "it was not idle");
}

/// An image captures the state when it was taken, regardless of commands applied before it is
/// written.
#[test]
fn image_is_not_changed_by_later_commands() {
    let mut world = World::new(SessionLimits::default());
    let session = world.open();
    world.add(session, 1, 1, 5);
    let now = world.sessions.snapshot();
    let later = world.sessions.snapshot();
    let before = image_bytes(now);
    world.add(session, 2, 2, 5);
    assert_eq!(image_bytes(later), before);
}

/// One step of a client of a random session.
#[derive(Clone, Debug)]
enum Step {
    Add { session: usize, serial: u64, lowest: u64, amount: u8 },
    End { session: usize },
    Expire { session: usize, back: u64 },
    Garbage(Vec<u8>),
    Open,
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        8 => (0..4_usize, 1..12_u64, 0..4_u64, 0..3_u8).prop_map(|(session, serial, below, amount)| {
            Step::Add { session, serial, lowest: serial.saturating_sub(below), amount }
        }),
        1 => (0..4_usize).prop_map(|session| Step::End { session }),
        2 => (0..4_usize, 0..4_u64).prop_map(|(session, back)| Step::Expire { session, back }),
        1 => prop::collection::vec(any::<u8>(), 0..8).prop_map(Step::Garbage),
        2 => Just(Step::Open),
    ]
}

proptest! {
    /// Checks against a model with unbounded history: each sequence number is applied at most once,
    /// a retry gets the original response, limits hold, and a replica restored from a snapshot at
    /// any point reaches the same state with the same responses.
    #[test]
    fn each_serial_is_applied_once_on_every_replica(
        steps in prop::collection::vec(step(), 1..80), cut in 0..80_usize, level in 1..=FEATURE_LEVEL,
    ) {
        let [mut world, mut replica] = [level; 2].map(|level| World { level, ..World::new(small()) });
        let oldest = usize::from(Feature::OldestCommandAdmission.is_enabled_at(level));
        let mut opened = Vec::new();
        let mut applied = BTreeMap::<(u64, u64), (u8, Outcome)>::new();
        for (number, step) in steps.into_iter().enumerate() {
            let pick = |at: usize| opened.get(opened.len().wrapping_sub(1 + at)).copied();
            let id = |at| pick(at).unwrap_or(999);
            let bytes = match &step {
                Step::Add { session, serial, lowest, amount } => {
                    numbered(id(*session), *serial, *lowest, &[*amount])
                }
                Step::End { session } => Submission::End { session: id(*session) }.encode(),
                Step::Expire { session, back } => {
                    let seen = world.index.saturating_sub(*back);
                    Submission::Expire { session: id(*session), seen }.encode()
                }
                Step::Garbage(bytes) => Bytes::from([&[9], &bytes[..]].concat()),
                Step::Open => Submission::Open { idle: Duration::ZERO }.encode(),
            };
            let before = world.sessions.inner().total;
            let outcome = world.apply(&bytes);
            if let Step::Add { session, serial, amount, .. } = step {
                let key = (id(session), serial);
                let added = world.sessions.inner().total - before;
                match (&outcome, applied.get(&key)) {
                    (Outcome::Done { index, .. }, Some((body, first))) => {
                        prop_assert_eq!((body, first), (&amount, &outcome));
                        prop_assert!(*index < world.index);
                        prop_assert_eq!(added, 0, "applied twice");
                    }
                    (Outcome::Done { .. }, None) => {
                        prop_assert_eq!(added, u64::from(amount));
                        applied.insert(key, (amount, outcome.clone()));
                    }
                    (Outcome::Refused(_), _) => prop_assert_eq!(added, 0),
                }
            } else {
                prop_assert_eq!(world.sessions.inner().total, before);
            }
            if matches!(step, Step::Open) {
                opened.push(world.index);
            }
            prop_assert!(world.sessions.len() <= small().sessions);
            prop_assert_eq!(world.alarms.len(), world.sessions.len());
            for session in world.sessions.sessions.values() {
                let bytes: usize = session.kept.values().map(|kept| kept.response.size()).sum();
                prop_assert_eq!(session.kept_bytes, bytes);
                prop_assert!(session.kept.len() <= small().results + oldest);
            }
            prop_assert_eq!(replica.apply(&bytes), outcome);
            if number == cut {
                let image = image_bytes(replica.sessions.snapshot());
                let inner = Counter { total: 77, skipped: 7 };
                replica.sessions = Sessions::with_limits(inner, small());
                replica.sessions.restore(&mut &image[..]).unwrap();
            }
            prop_assert_eq!(&replica.sessions, &world.sessions);
            let images = [&replica, &world].map(|world| image_bytes(world.sessions.snapshot()));
            prop_assert_eq!(&images[0], &images[1]);
        }
    }
}

/// A program may use a hash as the id of an alarm, or its highest bit as a flag.
#[test]
fn every_alarm_id_has_a_timer_of_its_own() {
    let inner = (0..100).flat_map(|id| [id, id | 1 << 63, u64::MAX - id]).map(inner_timer_id);
    let all = std::collections::BTreeSet::from_iter(inner.chain((0..100).map(session_timer_id)));
    assert_eq!(all.len(), 400);
}
