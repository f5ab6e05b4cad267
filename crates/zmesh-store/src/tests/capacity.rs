//! A full store: its reserve, its gauge and eviction.

use super::timed::{Timed, numbers};
use super::*;
use crate::kv::command::Eviction;
use crate::kv::command::ceiling::Ceiling;
use crate::kv::table::{PinState, SetCeiling, SetEviction};

/// A store of 200 kB with two queues, which a cache has filled.
fn full() -> Timed {
    let mut world = Timed::new();
    world.command(&SetLimits { limits: Limits { bytes_max: 200_000, ..Limits::default() } });
    world.redis("set plain v; rpush jobs a b; xadd x 1 f v; xgroup create x g 0");
    assert!(!world.usage().is_full);
    fill(&mut world, "ex 3600");
    world
}

/// Sets keys with these options until the store refuses.
fn fill(world: &mut Timed, options: &str) {
    let start = world.index;
    let set = |number| world.redis(&format!("set cache{number} v {options}"));
    assert!((start..start + 9_000).map(set).any(|reply| reply.starts_with("-OOM")));
}

#[test]
fn full_store_serves_locks_leases_deletes_and_consumers() {
    let mut world = full();
    assert!(world.usage().is_full);
    assert_eq!(world.redis("set lock token nx px 900; expire plain 9"), "+OK :1");
    // Each tier is used up in turn, and leaves the share of the next.
    fill(&mut world, "nx ex 3600");
    assert_eq!(world.redis("lmove jobs working left right; get plain"), "$1 a $1 v");
    assert!(world.redis("xreadgroup group g c streams x >; xack x g 1").ends_with("$1 v :1"));
    let lock = SetKey { key: "_lock/nightly/1".into(), value: vec![0; 9_000].into() };
    assert!(world.command(&lock).accepted().is_ok());
    let other = SetKey { key: "other".into(), value: "v".into() };
    assert_eq!(world.command(&other).accepted(), Err(Failure::Quota { bytes_max: 200_000 }));
    assert_eq!(world.redis("flushall"), "+OK");
    assert!(!world.usage().is_full);
}

#[test]
fn large_collection_can_be_deleted_from_a_store_beyond_its_limit() {
    let mut world = Timed::new();
    world.redis(&format!("rpush l {0}; rpush m {0}", numbers(0..5_000)));
    world.command(&SetLimits { limits: Limits { bytes_max: 1, ..Limits::default() } });
    assert_eq!(world.redis("ltrim l 2000 2999; del m; llen l"), "+OK :1 :1000");
    world.settle();
    assert_eq!(world.machine.len(), 1_001);
}

#[test]
fn space_of_a_deleted_collection_is_usable_immediately() {
    let mut world = Timed::new();
    world.redis(&format!("set cached v ex 9; rpush l {}", numbers(0..5_000)));
    let bytes_max = world.usage().state.bytes;
    world.command(&SetLimits { limits: Limits { bytes_max, ..Limits::default() } });
    world.apply(&SetEviction { eviction: Eviction::Expiring }.request().unwrap());
    let commands = format!("del l; set new {}; exists cached", "v".repeat(90_000));
    assert_eq!(world.redis(&commands), ":1 +OK :1");
}

#[test]
fn space_of_expired_keys_is_usable_before_their_ticks() {
    let mut world = full();
    world.pass(3_600_001);
    assert_eq!(world.redis(&format!("set new {}", "v".repeat(90_000))), "+OK");
}

#[test]
fn eviction_takes_the_oldest_keys_that_have_an_expiry() {
    let mut world = full();
    let oldest = world
        .list_at(0)
        .split(", ")
        .filter_map(|it| it.strip_prefix("cache")?.strip_suffix("=v")?.parse::<u64>().ok())
        .min();
    world.apply(&SetEviction { eviction: Eviction::Expiring }.request().unwrap());
    world.restore();
    assert_eq!(world.redis("set lock token nx px 900"), "+OK");
    assert_eq!(world.redis(&format!("rpush big {}", numbers(0..500))), ":500");
    let exists = format!("exists cache{}; exists plain jobs x lock", oldest.unwrap());
    assert_eq!(world.redis(&exists), ":0 :4");
    let usage = world.usage();
    assert!(usage.evicted > 100 && !usage.is_full && usage.state.bytes <= 200_000, "{usage:?}");
    // A write that cannot fit evicts nothing.
    assert!(world.redis(&format!("rpush huge {}", numbers(0..5_000))).starts_with("-OOM"));
    assert_eq!(world.usage().state.keys, usage.state.keys);
    world.restore();
}

fn set_ceiling(world: &mut Timed, bytes: Option<u64>) {
    let ceiling = bytes.map(|bytes| Ceiling { bytes, is_explicit: false });
    world.apply(&SetCeiling { ceiling }.request().unwrap());
}

#[test]
fn ceiling_limits_keys_and_history_until_it_is_lifted() {
    let mut world = Timed::new();
    set_ceiling(&mut world, Some(100_000));
    let value = "v".repeat(9_000);
    for _ in 0..30 {
        assert_eq!(world.redis(&format!("set k {value}")), "+OK");
    }
    world.restore();
    fill(&mut world, "");
    let usage = world.usage();
    assert!(usage.state.bytes + usage.state.history_bytes <= 100_000, "{usage:?}");
    assert_eq!((usage.state.limits.bytes_max, usage.configured()), (80_000, Limits::default()));
    set_ceiling(&mut world, None);
    assert_eq!(world.redis(&format!("set other {value}")), "+OK");
    assert_eq!(world.usage().state.limits, Limits::default());
}

#[test]
fn pins_together_hold_no_more_than_the_ceiling() {
    let mut world = Timed::new();
    set_ceiling(&mut world, Some(100_000));
    let pinned = [1, 2].map(|id| {
        world.redis("set k v");
        world.apply(&PinState { id }.request().unwrap());
        let revision = world.machine.revision();
        for _ in 0..30 {
            world.redis(&format!("set k {}", "v".repeat(9_000)));
            world.pass(1);
        }
        revision
    });
    let KvMachine { pins, store, .. } = &world.machine;
    assert_eq!(pinned.map(|it| pins.reader(store, it).readable(it).is_ok()), [false, true]);
}
