//! Numbered Redis databases.

use super::timed::{Timed, numbers};
use crate::kv::command::Limits;
use crate::kv::table::SetLimits;
use crate::redis::batch::{BatchEnd, Outcome, RedisBatch};
use crate::replica::{NoAppliedLog, StateMachine};

#[test]
fn databases_share_no_key() {
    let mut world = Timed::new();
    world.redis("set k 0; rpush l 0; select 1; set k 1 px 500; incr n; select 12; sadd l x");
    world.restore();
    assert_eq!(world.redis("dbsize; keys *; get k; ttl k"), ":2 *2 $1 k $1 l $1 0 :-1");
    assert_eq!(world.redis("select 1; dbsize; scan 0; get k"), "+OK :2 *2 $1 0 *2 $1 k $1 n $1 1");
    assert_eq!(world.redis("select 12; randomkey; type l; get k"), "+OK $1 l +set $-1");
    assert!(world.redis("_keyspace").ends_with(
        "db0:keys=2,expires=0,avg_ttl=0\ndb1:keys=2,expires=1,avg_ttl=500\n\
         db12:keys=1,expires=0,avg_ttl=0"
    ));
    assert!(world.list_at(0).contains(r"\xffredis/~db1/k=1"));
    world.pass(501);
    assert_eq!(world.redis("select 1; dbsize; select 0; dbsize"), "+OK :1 +OK :2");
    assert_eq!(world.redis("flushdb; dbsize; select 12; dbsize"), "+OK :0 +OK :1");
    world.redis("flushall");
    world.settle();
    assert!(world.machine.is_empty());
}

#[test]
fn keys_move_between_databases_with_their_expiry() {
    let mut world = Timed::new();
    world.redis("set s 0 px 70; rpush l a b; pexpire l 90; select 1; set s 1");
    assert_eq!(world.redis("move s 1; move l 1; copy s t db 1; exists l"), ":0 :1 :1 :0");
    assert_eq!(world.redis("swapdb 0 1; get s; pttl t; pttl l; llen l"), "+OK $1 1 :70 :90 :2");
    assert_eq!(world.redis("select 1; dbsize; get s; pttl s"), "+OK :1 $1 0 :70");
    world.restore();
}

#[test]
fn flush_of_more_keys_than_the_history_holds_spares_the_other_databases() {
    let mut world = Timed::new();
    world.command(&SetLimits { limits: Limits { history_changes_max: 10, ..Limits::default() } });
    for (flushed, other) in [(0, 1), (1, 0)] {
        world.redis(&format!("flushall; select {other}; set k v"));
        world.redis(&format!("select {flushed}; mset {}", numbers(0..8_400)));
        let flush = RedisBatch { database: Some(flushed), ..world.batch("flushdb") };
        assert_eq!(world.outcome(&flush).replies, ["+OK\r\n"]);
        let sizes = world.redis(&format!("select {flushed}; dbsize; select {other}; dbsize"));
        assert_eq!(sizes, "+OK :0 +OK :1");
    }
}

#[test]
fn watch_sees_only_its_own_database() {
    for (change, end) in
        [("set k v", BatchEnd::Done), ("select 1; set k v; del k", BatchEnd::Conflict)]
    {
        let mut world = Timed::new();
        let watch = world.machine.query(&world.batch("select 1; _watch k").encode(), &NoAppliedLog);
        let watched = Some(Outcome::decode(watch).unwrap().numbered);
        world.redis(change);
        assert_eq!(world.outcome(&RedisBatch { watched, ..world.batch("set done 1") }).end, end);
    }
}

#[test]
fn databases_are_refused_below_feature_level_4() {
    let mut world = Timed::without_clock();
    let batch = RedisBatch { database: Some(1), ..world.batch("set k v") };
    assert!(Outcome::decode(world.apply(&batch.encode())).is_err() && world.machine.is_empty());
    assert!(world.redis("select 1").starts_with("-ERR unknown command"));
}
