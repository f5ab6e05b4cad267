//! Tests that Redis traffic does not use up the history of other keys.

use super::timed::{Timed, numbers};
use super::*;
use crate::kv::command::edit;
use crate::kv::table::GetHistory;
use crate::rows::layout::{header_rows, string_rows};

const KEYS: [&str; 4] = ["config/a", "config/b", "config/c", "dump"];

fn with_history(changes: u64) -> Timed {
    let mut world = Timed::new();
    world.command(&SetLimits {
        limits: Limits { history_changes_max: changes, ..Limits::default() },
    });
    world
}

fn put(world: &mut Timed, key: &'static str, value: &'static str) -> u64 {
    world.command(&SetKey { key: key.into(), value: value.into() });
    world.index
}

fn flood(world: &mut Timed, commands: usize) {
    for number in 0..commands {
        world.redis(&format!("set cache:{number} v; hset counters f{} {number}", number % 300));
    }
}

fn value_at(world: &Timed, key: &'static str, revision: u64) -> Result<Vec<Bytes>, Failure> {
    let selection = Selection { revision, ..Selection::of(KeyRange::key(key)) };
    Ok(list(&world.machine, &selection)?.into_iter().map(|entry| entry.value).collect())
}

#[test]
fn redis_traffic_leaves_the_history_of_other_keys() {
    let mut world = with_history(100);
    let [old, _] = ["old", "new"].map(|value| put(&mut world, "config/a", value));
    flood(&mut world, 3_000);
    world.restore();
    assert!(world.machine.store.first > old && state(&world.machine).history_changes <= 100);
    assert_eq!(value_at(&world, "config/a", old).unwrap(), ["old"]);
    assert_eq!(events(&world.machine, old, &KeyRange::prefix("config/"), 9).unwrap().len(), 1);

    let compacted = Err(Failure::Compacted { first: world.machine.store.first });
    assert_eq!(value_at(&world, "cache:7", old), compacted);
    world.redis("set config/a mine");
    flood(&mut world, 100);
    assert!(value_at(&world, "config/a", old).is_err(), "a change of the key is gone");
}

#[test]
fn flush_of_another_database_leaves_it_too() {
    let mut world = with_history(100);
    let [old, _] = ["old", "new"].map(|value| put(&mut world, "config/a", value));
    world.redis(&format!("select 1; mset {}", numbers(0..10_000)));
    world.redis("select 1; flushdb");
    assert_eq!(world.redis("select 1; dbsize"), "+OK :0");
    world.restore();
    assert_eq!(value_at(&world, "config/a", old).unwrap(), ["old"]);
}

#[test]
fn key_that_a_redis_client_has_deleted_keeps_its_history() {
    let mut world = with_history(100);
    let old = put(&mut world, "config/a", "old");
    world.redis("del config/a");
    let flushed = world.index;
    put(&mut world, "config/a", "new");
    flood(&mut world, 100);
    assert_eq!(value_at(&world, "config/a", old).unwrap(), ["old"]);
    assert_eq!(value_at(&world, "config/a", flushed), Ok(Vec::new()));
}

#[test]
fn archive_stays_within_the_limits_and_is_compacted() {
    let mut world = with_history(100);
    flood(&mut world, 1);
    let revisions = Vec::from_iter((0..500).map(|_| put(&mut world, "config/a", "v")));
    flood(&mut world, 200);
    assert!(state(&world.machine).history_changes <= 100);
    let readable = |world: &Timed| {
        revisions.iter().filter(|it| value_at(world, "config/a", **it).is_ok()).count()
    };
    assert_eq!(readable(&world), 51);
    world.command(&CompactHistory { revision: revisions[490] });
    assert_eq!(readable(&world), 10);
}

/// Everything that readers of keys and of rows can learn about a range from a revision on.
fn observe(world: &Timed, range: &KeyRange, revision: u64) -> Vec<Result<String, Failure>> {
    let at = |range: &KeyRange| Selection { revision, limit: 2, ..Selection::of(range.clone()) };
    let [strings, _] = string_rows(range);
    let rows = [strings, header_rows(range)].map(|it| list(&world.machine, &at(&it)));
    let mut seen = Vec::from_iter(rows.map(|rows| Ok(format!("{:?}", rows?))));
    seen.push(
        world
            .ask(&ListKeys { selection: at(range) })
            .response
            .accepted()
            .map(|it| format!("{it:?}")),
    );
    seen.push(events(&world.machine, revision, range, 1).map(|it| format!("{it:?}")));
    let mut from = Position::after(revision);
    let mut changes = Ok(String::new());
    while let Ok(text) = &mut changes
        && from < Position::after(world.machine.revision())
    {
        let query =
            EventQuery { range: range.clone(), from, limit: 1, bytes_max: 1, wants_previous: true };
        match world.ask(&GetEvents { query }).response.accepted() {
            Ok(Response::Events(found)) => {
                found.events.iter().for_each(|event| *text += &format!("{event:?}"));
                from = found.next;
            }
            other => changes = other.map(|_| String::new()),
        }
    }
    seen.push(changes);
    seen
}

fn run(world: &mut Timed, action: u8, key: usize) {
    let other = KEYS[(key + 1) % KEYS.len()];
    let key = KEYS[key];
    let step = |operation| edit::Step::Operation(operation);
    match action {
        0..6 => drop(put(world, key, "v")),
        6..9 => drop(world.command(&ClearKey { key: key.into() })),
        9..12 => drop(world.edit([Operation::set(key, "w"), Operation::clear(other)].map(step))),
        12..15 => drop(world.edit([edit::Step::Expire {
            key: key.into(),
            expiry: edit::Expiry::After(Duration::from_secs(1)),
        }])),
        15..17 => world.pass(600),
        17..19 => drop(world.settle()),
        19 => world.restore(),
        20 => drop(world.redis("del dump; rpush dump x")),
        21 => drop(world.redis(&format!("del {key} {other}"))),
        _ => flood(world, 6),
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(32))]

    /// Whatever is still readable must be what a store with the whole history answers.
    #[test]
    fn archive_answers_as_the_whole_history_does(
        actions in proptest::collection::vec((0..26_u8, 0..KEYS.len()), 1..40),
    ) {
        let mut worlds = [with_history(200), with_history(u64::MAX)];
        for world in &mut worlds {
            put(world, KEYS[0], "first");
            actions.iter().for_each(|(action, key)| run(world, *action, *key));
            flood(world, 70);
        }
        let [short, whole] = &worlds;
        for revision in (2..short.machine.store.first.min(60)).step_by(3) {
            for prefix in ["config/", "dump", "c"] {
                let range = KeyRange::prefix(prefix);
                let all = observe(short, &range, revision);
                for (seen, expected) in all.into_iter().zip(observe(whole, &range, revision)) {
                    prop_assert!(seen == expected || (seen.is_err() && prefix != "config/"));
                }
            }
        }
        for key in &KEYS[..3] {
            let query = GetHistory { key: (*key).into(), after: 0, limit: 100 };
            prop_assert_eq!(short.ask(&query).response, whole.ask(&query).response);
        }
    }
}
