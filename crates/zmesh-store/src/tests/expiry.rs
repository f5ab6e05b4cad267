//! Keys and leases on the replicated clock.

use std::cell::Cell;

use super::timed::{NOON, Timed};
use super::*;
use crate::kv::command::edit::{self, Expiry};
use crate::redis::batch::{BatchEnd, Outcome};

const HOUR: u64 = 3_600_000;

fn set_for(key: &'static str, millis: u64) -> [edit::Step; 2] {
    let expiry = Expiry::After(Duration::from_millis(millis));
    [
        edit::Step::Operation(Operation::set(key, "v")),
        edit::Step::Expire { key: key.into(), expiry },
    ]
}

#[test]
fn clock_of_a_port_decides_nothing() {
    let mut world = Timed::new();
    world.port_time = NOON - HOUR;
    assert_eq!(world.redis("set lock a nx px 2500; pttl lock"), "+OK :2500");
    world.port_time = NOON + HOUR;
    assert_eq!(world.redis("_sweep; set lock b nx px 2500; get lock"), ":0 $-1 $1 a");
}

#[test]
fn expired_key_is_absent_before_the_tick_and_has_one_event() {
    let mut world = Timed::new();
    world.edit(set_for("native", 100));
    world.redis("set string v px 100; hset hash f v; pexpire hash 100; set other v");
    assert_eq!(world.redis("pttl native"), ":100");
    let before = world.machine.revision();
    world.pass(100);
    assert_eq!((world.settle(), world.usage().state.keys), (0, 4), "early");
    world.pass(1);
    let usage = world.usage();
    assert_eq!((world.list_at(0).as_str(), usage.state.keys, usage.expiring), ("other=v", 1, 0));
    assert_eq!(world.redis("dbsize; keys *"), ":1 *1 $5 other");
    let absent = Response::Absent { revision: before };
    assert_eq!(ask(&world.machine, &GetValue { key: "native".into() }), absent, "for old clients");
    world.settle();
    let mut deleted: Vec<_> =
        world.events(before).into_iter().map(|it| (it.key, it.entry)).collect();
    deleted.sort_by(|one, other| one.0.cmp(&other.0));
    assert_eq!(deleted, ["hash", "native", "string"].map(|key| (Bytes::from(key), None)));
    assert_eq!(world.machine.len(), 1);
}

/// A log whose leader's clock reads `now`.
struct Ahead {
    now: u64,
    is_needed: Cell<bool>,
}

impl AppliedLog for Ahead {
    fn commands(&self, from: u64, bytes_max: u64) -> Result<AppliedCommands, AppliedLogError> {
        NoAppliedLog.commands(from, bytes_max)
    }

    fn now(&self) -> Option<u64> {
        Some(self.now)
    }

    fn depends_on_now(&self) {
        self.is_needed.set(true);
    }
}

#[test]
fn read_needs_a_tick_only_for_a_key_that_the_log_does_not_show_expired() {
    let mut world = Timed::new();
    world.redis("set short v px 100; set long v px 900");
    let read = |world: &Timed, text| {
        let past = Ahead { now: NOON + 500, is_needed: Cell::new(false) };
        let outcome =
            Outcome::decode(world.machine.query(&world.batch(text).encode(), &past)).unwrap();
        assert_eq!(outcome.end, BatchEnd::Done);
        (outcome.replies[0].clone(), past.is_needed.get())
    };
    assert_eq!(read(&world, "pttl long"), (":400\r\n".into(), false));
    assert_eq!(read(&world, "exists short"), (":0\r\n".into(), true));
    world.pass(101);
    assert_eq!(read(&world, "exists short"), (":0\r\n".into(), false));
}

#[test]
fn write_to_an_expired_key_starts_a_new_one() {
    let mut world = Timed::new();
    world.redis("set n 41 px 5");
    world.pass(6);
    let add = Transact {
        transaction: Transaction {
            conditions: vec![Condition::absent("n")],
            then: vec![Operation::add("n", 1), Operation::get("n")],
            otherwise: Vec::new(),
        },
    };
    let results = settled(world.command(&add)).unwrap().results;
    let StepResult::Got(Some(entry)) = &results[1] else { panic!("{results:?}") };
    assert_eq!((&entry.value[..], entry.created, entry.version), (&b"1"[..], world.index, 1));
    let exists = Vec::from_iter(world.events(0).iter().map(|event| event.entry.is_some()));
    assert_eq!(exists, [true, false, true], "watchers see the expiry");
    assert_eq!(world.redis("ttl n"), ":-1");
    world.restore();
}

#[test]
fn changed_or_renamed_key_keeps_its_expiry_and_its_lease() {
    let mut world = Timed::new();
    world.command(&GrantLease { ttl: Duration::from_secs(1) });
    let key = "leased".into();
    let value = "1".into();
    let lease = Some(world.index);
    world.edit([edit::Step::Operation(Operation::Set {
        key,
        value,
        lease,
        wants_previous: false,
    })]);
    assert_eq!(world.redis("incr leased; rename leased moved; set timed 1 px 900"), ":2 +OK +OK");
    world.edit([edit::Step::Operation(Operation::add("timed", 1))]);
    world.pass(1_001);
    world.settle();
    assert_eq!(world.list_at(0), "");
}

#[test]
fn step_of_the_clock_restarts_leases() {
    let mut world = Timed::without_clock();
    world.command(&GrantLease { ttl: Duration::from_secs(10) });
    assert_eq!(world.machine.alarms().len(), 1);
    world.stamp(NOON, Some(0));
    assert!(world.machine.alarms().is_empty());
    world.stamp(NOON + HOUR, Some(0));
    world.restore();
    world.pass(10_000);
    assert_eq!((world.settle(), world.usage().leases), (0, 1), "early");
    world.pass(1);
    assert_eq!((world.settle(), world.usage().leases), (1, 0));
}

#[test]
fn absolute_times_follow_wall_clocks_that_were_set_back() {
    let mut world = Timed::new();
    world.stamp(NOON, Some(HOUR));
    let at = NOON - HOUR + 60_000;
    assert_eq!(
        world.redis(&format!("set k v pxat {at}; pttl k; pexpiretime k")),
        format!("+OK :60000 :{at}")
    );
    world.stamp(NOON - HOUR, None);
    assert_eq!(world.redis("pttl k"), ":60000", "log time went back");
}

#[test]
fn lease_does_not_wait_for_keys_that_expire_together() {
    let mut world = Timed::new();
    let sets: Vec<_> = (0..2_000).map(|number| format!("set {number} v px 50")).collect();
    world.redis(&sets.join(";"));
    world.command(&GrantLease { ttl: Duration::from_millis(100) });
    world.pass(101);
    world.tick();
    assert!(world.usage().leases == 0 && world.machine.len() > 3_000, "a tick is not bounded");
    world.settle();
    assert!(world.machine.is_empty());
}

#[test]
fn keys_of_feature_level_3_expire_on_the_clock() {
    let mut world = Timed::without_clock();
    world.redis("set short v px 100; set long v px 900; rpush list a; pexpire list 100");
    world.restore();
    world.stamp(NOON + 500, Some(0));
    world.settle();
    assert_eq!((world.redis("pttl long; dbsize").as_str(), world.machine.len()), (":400 :1", 2));
}

#[test]
fn longest_key_can_expire() {
    let mut world = Timed::new();
    let key = Bytes::from(vec![b'k'; kv::KEY_BYTES_MAX]);
    let expire = edit::Step::Expire { key: key.clone(), expiry: Expiry::At(NOON + 5) };
    world.edit([edit::Step::Operation(Operation::set(key, "v")), expire]);
    world.restore();
    assert_eq!(world.usage().expiring, 1);
}

#[test]
fn watch_notices_every_change_and_nothing_else() {
    let commits = |before: &str, between: &str| {
        let mut world = Timed::new();
        world.redis(before);
        world.commits(|world| between.split('|').for_each(|text| drop(world.redis(text))))
    };
    for between in ["set k 1|del k", "set k 1; del k", "rpush k a|lpop k", "sadd k a; srem k a"] {
        assert!(!commits("set other 1", between), "{between}");
    }
    for between in ["set k 1", "del k|set k 1 px 900", "persist k", "pexpire k 800"] {
        assert!(!commits("set k 1 px 900", between), "{between}");
    }
    assert!(!commits("set k 1", "pexpire k 900|persist k"));
    assert!(commits("set k 1", "set other 1|get k|del other") && commits("set a 1", "del k|del a"));
    let mut world = Timed::new();
    world.redis("set k 1 px 5");
    assert!(!world.commits(|world| world.pass(6)), "the key has expired");
    world.redis("set k 1 px 5");
    world.pass(6);
    assert!(world.commits(|world| assert_eq!(world.settle(), 1)), "it had expired before");
}

#[test]
fn watch_notices_a_change_that_the_history_has_dropped() {
    assert!(!Timed::new().commits(|world| {
        world.redis("set k 1");
        world.redis("del k");
        world.command(&CompactHistory { revision: u64::MAX });
    }));
}
