//! Keyspace notifications.

use std::time::Duration;

use super::timed::{Timed, numbers};
use crate::codec::Row;
use crate::kv::command::edit::Step;
use crate::kv::command::{Eviction, KeyRange, Limits, Operation};
use crate::kv::table::{GrantLease, SetEviction, SetKey, SetLimits};
use crate::notifications::messages;
use crate::rows::layout::NOTIFICATIONS;

fn notifying() -> Timed {
    let mut world = Timed::new();
    world.redis("_notify.set EA");
    world.restore();
    world
}

/// The notifications of the last revision, each as `database:event key`.
fn events(world: &Timed) -> String {
    let rows = world.machine.store.range(&KeyRange::prefix(NOTIFICATIONS));
    let rows = rows.filter(|row| row.revision == world.machine.revision());
    let all = rows.flat_map(|row| messages(row.value().to_vec().into()).unwrap());
    let all =
        all.map(|(channel, key)| format!("{} {}", channel.escape_ascii(), key.escape_ascii()));
    all.collect::<Vec<_>>().join(", ").replace("__keyevent@", "").replace("__", "")
}

#[test]
fn commands_have_the_events_of_redis() {
    let mut world = notifying();
    for (commands, expected) in [
        ("setex s 9 1; decr s; persist s", "0:set s, 0:expire s, 0:incrby s, 0:persist s"),
        ("rename s t; move t 3", "0:rename_from s, 0:rename_to t, 0:move_from t, 3:move_to t"),
        ("select 3; get t; setnx t 1; lpush t x; pexpire t -1", "3:del t"),
        ("rpush a 1; lmove a b left right", "0:rpush a, 0:rpush b, 0:lpop a, 0:del a"),
        ("lmpop 1 b left count 5", "0:lpop b, 0:del b"),
        ("zadd z incr 1 m; bzpopmax z 0", "0:zincr z, 0:zpopmax z, 0:del z"),
        ("sadd p 1; sinterstore p none", "0:sadd p, 0:del p"),
        ("xadd x maxlen 0 * f v; xgroup create x g 0", "0:xadd x, 0:xtrim x, 0:xgroup-create x"),
        ("flushall", ""),
    ] {
        world.redis(commands);
        assert_eq!(events(&world), expected, "{commands}");
    }
    world.redis(&format!("mset {}", numbers(0..8_000)));
    assert_eq!(events(&world).split(", ").count(), 4_000);
}

#[test]
fn native_writes_and_expiry_have_events() {
    let mut world = notifying();
    world.command(&SetKey { key: "k".into(), value: "v".into() });
    assert_eq!(events(&world), "0:set k");
    world.command(&GrantLease { ttl: Duration::from_secs(5) });
    let key = "leased".into();
    let value = "v".into();
    let lease = Some(world.index);
    let set = Operation::Set { key, value, lease, wants_previous: false };
    world.edit([set, Operation::clear("k")].map(Step::Operation));
    assert_eq!(events(&world), "0:set leased, 0:del k");
    world.redis("select 2; set a 1 px 5; set b 1 px 5");
    world.pass(5_001);
    world.redis("select 2; incr a");
    assert_eq!(events(&world), "2:expired a, 2:incrby a");
    world.tick();
    assert_eq!(events(&world), "0:expired leased, 2:expired b");
    assert_eq!(world.usage().expired, 2);
}

#[test]
fn eviction_has_an_event() {
    let mut world = notifying();
    world.apply(&SetEviction { eviction: Eviction::Expiring }.request().unwrap());
    world.redis("set old 1 ex 9");
    let bytes_max = world.usage().state.bytes;
    world.command(&SetLimits { limits: Limits { bytes_max, ..Limits::default() } });
    world.redis("select 1; set new 1");
    assert_eq!(events(&world), "1:set new, 0:evicted old");
}

#[test]
fn nothing_is_stored_while_notifications_are_off() {
    let mut world = notifying();
    world.redis("set k v");
    world.redis("_notify.set A");
    world.redis("del k");
    assert_eq!((world.machine.len(), events(&world)), (1, String::new()));
}
