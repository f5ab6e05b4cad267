//! Lists from which `LREM` removes elements without renumbering the others.

use fastrand::Rng;

use super::timed::Timed;
use crate::kv::command::edit::Step;
use crate::kv::command::{KeyRange, Kind};
use crate::rows::layout::{Header, PART_START, element_row, header_row};

fn push(command: &str, values: impl Iterator<Item = usize>) -> String {
    format!("{command} l{}", String::from_iter(values.map(|value| format!(" {value}"))))
}

fn header(world: &Timed, key: &str) -> Header {
    let row = world.machine.store.get(&header_row(key.as_bytes()));
    row.map(|row| Header::decode(row.value()).unwrap()).unwrap_or_default()
}

fn any_command(rng: &mut Rng) -> String {
    let value = rng.usize(..1_000);
    let index = rng.i32(-1_500..1_500);
    let count = rng.usize(..400);
    let side = ["l", "r"][rng.usize(..2)];
    let other = ["left", "right"][rng.usize(..2)];
    match rng.u8(..20) {
        0..7 => format!("lrem l {} {value}", rng.i32(-2..3)),
        7 => push(&format!("{side}push"), (0..count).map(|it| it + value)),
        8 => format!("{side}pop l {count}"),
        9 => format!("{side}pop l"),
        10 => format!("ltrim l {count} -{}", rng.usize(1..400)),
        11 => format!("lindex l {index}"),
        12 => format!("lset l {index} {value}"),
        13 => format!("lrange l {index} {}", index + 5),
        14 => format!("linsert l {} {value} new", ["before", "after"][rng.usize(..2)]),
        15 => format!("lmove l l {other} {}", ["left", "right"][rng.usize(..2)]),
        16 => format!("lpos l {value} rank -1 count 0"),
        17 => "copy l copy replace; rename copy l".to_owned(),
        _ => "llen l".to_owned(),
    }
}

/// Feature level 5 closes every gap.
#[test]
fn list_with_gaps_answers_like_one_without() {
    let mut gaps = 0;
    for seed in 0..zmesh_base::tier::scale(3, 60) {
        let mut rng = Rng::with_seed(seed);
        let mut gapped = Timed::new();
        let mut dense = Timed { level: 5, ..Timed::new() };
        for round in 0..18 {
            let mut commands = Vec::from_iter((0..10).map(|_| any_command(&mut rng)));
            commands.extend((round % 6 == 0).then(|| push("rpush", (0..1_000).chain(0..500))));
            let text = commands.join(";") + "; lrange l 0 -1";
            assert!(gapped.redis(&text) == dense.redis(&text), "seed {seed}, round {round}");
            gaps += header(&gapped, "l").gaps;
            assert_eq!(header(&dense, "l").gaps, 0);
            if rng.bool() {
                gapped.tick();
            }
        }
    }
    assert!(gaps > 0);
}

#[test]
fn removal_from_the_middle_changes_two_rows() {
    let mut world = Timed::new();
    world.redis(&push("rpush", 0..2_000));
    let before = world.machine.store.events.len();
    assert_eq!(world.redis("lrem l 1 1000"), ":1");
    assert_eq!(world.machine.store.events.len() - before, 2);
}

/// A mirror sends the rows and the shape, which has no field for the gaps.
#[test]
fn copy_of_the_rows_counts_its_gaps() {
    let mut world = Timed::new();
    world.redis(&format!("{}; lrem l 1 500; lrem l 1 501", push("rpush", 0..1_000)));
    let source = header(&world, "l");
    assert_eq!((source.kind, source.length, source.gaps), (Kind::List, 998, 2));
    let rows = world.machine.store.range(&KeyRange::prefix(element_row(source.id, &[])));
    let element =
        |row: &[u8], value: &[u8]| (row[PART_START..].to_vec().into(), value.to_vec().into());
    let elements = rows.map(|row| element(row.key(), row.value())).collect();
    let publish = Step::Publish { key: "copy".into(), shape: source.shape(), id: 7 };
    world.edit([Step::Stage { id: 7, is_first: true, elements }, publish]);
    assert_eq!(header(&world, "copy"), Header { id: 7, ..source });
    assert_eq!(world.redis("lrange copy 498 501"), world.redis("lrange l 498 501"));
}
