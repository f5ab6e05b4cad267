//! Tests of which commands count as slow, and which free space.

use zmesh_base::limit::SLOW_ROWS;

use super::timed::Timed;
use super::*;
use crate::redis::batch::RedisBatch;

#[test]
fn only_commands_that_visit_many_rows_are_slow() {
    let mut world = Timed::new();
    let members = String::from_iter((0..=2 * SLOW_ROWS).map(|number| format!(" {number}")));
    world.redis(&format!("SADD a{members}; SADD b{members}; SADD small 1"));
    world.redis(&format!("RPUSH list{members}"));
    world.redis(&format!(
        "ZADD z{}",
        String::from_iter((0..18_000).map(|it| format!(" {it} {it}")))
    ));
    world.redis(&format!("MSET{}", String::from_iter((0..18_000).map(|it| format!(" s{it} 1")))));
    let restore = format!("RESTORE k 0 {}", "x".repeat(SLOW_ROWS + 1));
    let watched = world.outcome(&world.batch("_watch k")).numbered;
    let is_slow = |text| {
        let batch = RedisBatch { watched: Some(watched.clone()), ..world.batch(text) }.encode();
        assert_eq!(world.machine.is_slow(&batch), world.machine.is_slow_query(&batch), "{text}");
        world.machine.is_slow(&batch)
    };
    for text in ["SINTERCARD 2 a b", "GET k; SunionStore c a", "SORT_RO a", "FLUSHALL", "KEYS *"] {
        assert!(is_slow(text), "{text}");
    }
    assert!(is_slow("; KEYS *") && is_slow("_record x; KEYS *"), "hidden by an invalid command");
    assert!(is_slow("LRANGE list 0 -1") && !is_slow("LRANGE list 0 9"));
    for text in [&restore, "LRANGE list 0 18000", "ZRANGEBYSCORE z -inf 17000", "LPOP list 18000"] {
        assert!(is_slow(text), "{text}");
    }
    for (near, far) in [("LREM list 1 5", "LREM list -1 5"), ("LPOS list 5", "LPOS list none")] {
        assert!(!is_slow(near) && is_slow(far), "{far}");
    }
    assert!(is_slow("MEMORY USAGE z") && !is_slow("MEMORY USAGE small"));
    for text in ["ZRANGE z (5 90 BYSCORE", "ZRANGEBYSCORE z 0 +inf LIMIT 0 9", "SPOP small 9000"] {
        assert!(!is_slow(text), "{text}");
    }
    for text in ["SET k v", "SINTER a small", "SUNIONSTORE a small", "SISMEMBER a 1", "SUNION"] {
        assert!(!is_slow(text), "{text}");
    }
}

#[test]
fn only_deletes_may_use_the_last_of_the_disk() {
    let world = Timed::new();
    let frees = |command: Bytes| world.machine.disk_use(&command) == DiskUse::Frees;
    assert!(frees(world.batch("DEL a; LTRIM b 0 1").encode()));
    assert!(frees(ClearKey { key: "a".into() }.request().unwrap()));
    assert!(!frees(world.batch("DEL a; SET a 1").encode()));
    assert!(!frees(SetKey { key: "a".into(), value: "1".into() }.request().unwrap()));
}
