//! `SCAN` cursors.

use std::collections::BTreeSet;

use super::timed::Timed;
use crate::redis::batch::Outcome;
use crate::replica::{NoAppliedLog, StateMachine};

/// Runs one step as a query, and returns the next cursor and the keys.
fn step(world: &Timed, cursor: u64) -> (u64, Vec<String>) {
    let batch = world.batch(&format!("scan {cursor} count 500")).encode();
    let reply = Outcome::decode(world.machine.query(&batch, &NoAppliedLog)).unwrap().replies;
    let lines = str::from_utf8(&reply[0]).unwrap().lines();
    let mut words = lines.filter(|line| !line.starts_with(['*', '$'])).map(str::to_owned);
    (words.next().unwrap().parse().unwrap(), words.collect())
}

/// There are more keys than one query indexes, so changes also meet an incomplete index.
#[test]
fn scan_returns_every_lasting_key_through_changes_and_restarts() {
    let mut world = Timed::new();
    let name = |number: usize| format!("a:long:prefix:{number}");
    let pairs: Vec<_> = (0..17_000).map(|number| name(number) + " v").collect();
    world.redis(&format!("mset {}; sadd set x; select 1; set other v", pairs.join(" ")));
    let mut cursor = 0;
    let mut seen = BTreeSet::new();
    for round in 0.. {
        let keys;
        (cursor, keys) = step(&world, cursor);
        assert!(keys.len() <= 510 && round < 100 && !keys.contains(&"other".to_owned()));
        seen.extend(keys);
        let gone = name(round);
        let retyped = name(100 + round);
        world.redis(&format!("del {gone} {retyped}; sadd {retyped} x; set new{round} v"));
        if round == 9 {
            world.restore();
        }
        if cursor == 0 {
            break;
        }
    }
    assert!((100..17_000).all(|number| seen.contains(&name(number))) && seen.contains("set"));
}

#[test]
fn scan_sees_the_earlier_writes_of_its_batch() {
    let mut world = Timed::new();
    world.redis("mset a 1 b 1 c 1");
    assert_eq!(world.redis("set d 1; del a; scan 1"), "+OK :1 *2 $1 0 *3 $1 b $1 c $1 d");
}

#[test]
fn index_is_freed_before_a_snapshot_is_read() {
    let mut world = Timed::new();
    world.redis("mset a 1 b 1; scan 1");
    let is_built = |world: &Timed| world.machine.index.scan_order.build(&world.machine.store, 0);
    assert!(is_built(&world));
    world.machine.restore(&mut std::io::empty()).unwrap_err();
    assert!(!is_built(&world));
}
