//! What flushes and swaps do to the keys of native clients.

use zmesh_base::feature::{Feature, LEVEL_MAX};

use super::Accepted;
use super::timed::{Timed, numbers};
use crate::kv::command::edit::Step;
use crate::kv::command::{InvalidCommand, Limits, Operation, Response, ValueWriter};
use crate::kv::table::{GetEntry, SetKey, SetLimits};
use crate::redis::batch::RedisBatch;

const EARLIER_LEVEL: u32 = Feature::SparingFlush.level() - 1;

fn set(world: &mut Timed, key: &'static str) {
    world.command(&SetKey { key: key.into(), value: "1".into() }).accepted().unwrap();
}

fn add(world: &mut Timed, key: &'static str) {
    world.edit([Step::Operation(Operation::Add { key: key.into(), delta: 1 })]).accepted().unwrap();
}

#[test]
fn flush_deletes_a_string_only_if_redis_clients_wrote_all_of_it() {
    for (flush, is_transaction) in [("flushdb", false), ("flushall", false), ("flushall", true)] {
        let mut world = Timed::new();
        for key in ["edited", "expiring", "moved", "replaced"] {
            set(&mut world, key);
        }
        add(&mut world, "counter");
        world.redis("set cache v; incr hits; hset hash f v; set added 1; set overwritten v");
        world.redis("incr edited; expire expiring 9; rename moved renamed; set replaced v");
        world.redis("copy counter copied; rename cache page");
        add(&mut world, "added");
        set(&mut world, "overwritten");
        world.restore();
        let watched = is_transaction.then(Vec::new);
        assert_eq!(
            world.outcome(&RedisBatch { watched, ..world.batch(flush) }).replies,
            ["+OK\r\n"]
        );
        let left = "added=2, counter=1, edited=2, expiring=1, overwritten=1, renamed=1";
        assert_eq!(world.list_at(0), left);
    }
}

#[test]
fn flush_of_more_keys_than_the_history_holds_spares_native_keys() {
    let mut world = Timed::new();
    world.command(&SetLimits { limits: Limits { history_changes_max: 10, ..Limits::default() } });
    set(&mut world, "4native");
    world.redis(&format!("mset {}; select 1; set k v", numbers(0..10_000)));
    assert_eq!(world.redis("flushall"), "+OK");
    assert_eq!(world.list_at(0), "4native=1");
}

#[test]
fn swap_leaves_native_keys_in_database_0_and_replaces_none() {
    let mut world = Timed::new();
    set(&mut world, "native");
    world.redis("set old v; select 1; set new v");
    assert_eq!(world.redis("swapdb 0 1; keys *"), "+OK *2 $6 native $3 new");
    world.redis("select 1; set native v");
    let before = world.list_at(0);
    assert!(world.redis("swapdb 1 0").starts_with("-ERR a key would replace"));
    assert_eq!(world.list_at(0), before);
}

#[test]
fn string_of_an_earlier_level_is_neither_deleted_nor_kept_on_a_guess() {
    let mut world = Timed { level: EARLIER_LEVEL, ..Timed::new() };
    set(&mut world, "older");
    world.redis("set cache v; hset hash f v");
    world.level = LEVEL_MAX;
    world.redis("set cache w; incr older");
    for command in ["flushdb", "flushall", "swapdb 0 1"] {
        assert!(world.redis(command).contains("flush-keeps-older-keys"), "{command}");
    }
    assert_eq!(world.redis("dbsize; select 1; flushdb"), ":3 +OK +OK");
    world.redis("_flush.keep yes");
    world.restore();
    assert_eq!(world.redis("flushall"), "+OK");
    assert_eq!(world.list_at(0), "older=2");
}

#[test]
fn readers_of_keys_and_of_rows_see_no_writer_in_a_version() {
    let mut world = Timed::new();
    set(&mut world, "k");
    world.redis("set k v");
    let query = GetEntry { key: "k".into(), revision: 0 };
    for response in [world.ask(&query).response, super::ask(&world.machine, &query)] {
        let Response::Entry { entry, .. } = response else { panic!("{response:?}") };
        assert_eq!(entry.version, 2);
    }
}

#[test]
fn copy_of_a_string_needs_the_feature_level() {
    let copy = Step::SetCopy { key: "k".into(), value: "v".into(), writer: ValueWriter::Redis };
    let mut world = Timed { level: EARLIER_LEVEL, ..Timed::new() };
    assert_eq!(world.edit([copy]), Response::Refused(InvalidCommand::Unknown));
}
