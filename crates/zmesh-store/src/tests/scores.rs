//! The score index without versions, beside a store of feature level 4 that has it in rows.

use std::collections::BTreeMap;

use bytes::Bytes;
use fastrand::Rng;
use zmesh_base::feature::{Feature, LEVEL_MAX};

use super::timed::Timed;
use super::{events, list};
use crate::kv::command::{KeyRange, Selection};
use crate::rows::layout::{ELEMENTS, is_score_row};

fn at_level(level: u32) -> Timed {
    Timed { level, ..Timed::new() }
}

fn released() -> Timed {
    at_level(Feature::LargeRedis.level() - 1)
}

fn add(key: &str, members: impl Iterator<Item = usize>, factor: usize) -> String {
    let pairs = members.map(|member| format!("{} member:{member}", member * factor % 1_000));
    format!("zadd {key} {}", Vec::from_iter(pairs).join(" "))
}

/// A command on a set that stays too large for a pack.
fn any_command(rng: &mut Rng) -> String {
    let score = rng.usize(..1_000);
    let member = rng.usize(..700);
    match rng.u8(..12) {
        0 => add("z", (0..700).step_by(rng.usize(1..3)), rng.usize(1..9)),
        1 => format!("zremrangebyrank z {} {}", member / 7, member),
        2 => format!("del z; {}", add("z", 0..500, 3)),
        3..7 => format!("zadd z {score} member:{member}"),
        7 => format!("zrem z member:{member}"),
        8 => "zpopmin z 3".to_owned(),
        9 => format!("zrank z member:{member}"),
        _ => format!("zrangebyscore z {score} +inf withscores limit 1 3"),
    }
}

/// The rows of all elements, as a dump or a mirror of a release reads them.
fn rows(world: &Timed, revision: u64, is_reverse: bool) -> Vec<(Bytes, Bytes)> {
    let all = Selection::of(KeyRange::prefix(ELEMENTS));
    let found = list(&world.machine, &Selection { revision, is_reverse, limit: 300, ..all });
    found.unwrap().into_iter().map(|row| (row.key, row.value)).collect()
}

#[test]
fn readers_of_rows_see_the_same_before_and_after_an_upgrade() {
    for seed in zmesh_base::tier::scale(1..2, 0..30) {
        let mut rng = Rng::with_seed(seed);
        let mut old = released();
        let mut new = released();
        let mut past = Vec::new();
        let mut followed = BTreeMap::new();
        for round in 0..14 {
            new.level = if round < seed % 2 * 4 { old.level } else { LEVEL_MAX };
            let first = if round == 0 { add("z", 0..700, 1) } else { any_command(&mut rng) };
            let rest = Vec::from_iter((0..5).map(|_| any_command(&mut rng))).join(";");
            let text = format!("{first}; {rest}");
            let after = new.machine.revision();
            assert_eq!(new.redis(&text), old.redis(&text), "seed {seed}: {text}");
            if rng.bool() {
                assert_eq!(new.settle(), old.settle());
            }
            new.restore();
            let expected = rows(&old, 0, false);
            assert!(rows(&new, 0, false) == expected, "seed {seed}, round {round}");
            for event in events(&new.machine, after, &KeyRange::prefix(ELEMENTS), 200).unwrap() {
                match event.entry {
                    Some(row) => followed.insert(event.key, row.value),
                    None => followed.remove(&event.key),
                };
            }
            assert!(followed.clone().into_iter().eq(expected.clone()), "seed {seed}, {round}");
            past.push((new.machine.revision(), expected));
        }
        assert!(new.machine.store.unversioned().next().is_some());
        for (revision, expected) in past.into_iter().step_by(3) {
            let backwards = rows(&new, revision, true).into_iter().rev();
            assert!(backwards.eq(expected), "seed {seed}, revision {revision}");
        }
        new.redis("del z");
        new.settle();
        assert_eq!((new.usage().state.bytes, new.machine.store.scores.entries.len()), (0, 0));
    }
}

#[test]
fn member_of_a_sorted_set_takes_one_row() {
    let mut old = released();
    let mut new = at_level(LEVEL_MAX);
    let [before, after] = [&mut old, &mut new].map(|world| {
        world.redis(&add("z", 1_000_000..1_001_000, 1));
        world.usage().state.bytes / 1_000
    });
    assert_eq!((before, after), (282, 206));
    assert!(!new.machine.store.range(&KeyRange::all()).any(|row| is_score_row(row.key())));
}
