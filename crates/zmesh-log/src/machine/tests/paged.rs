//! Paging bounds the index in memory, and is invisible to readers.

use super::compacted::{EAGER, all, cleaner, step};
use super::*;
use crate::index::points::PAGE_POINTS;
use crate::log::table::{MoveIndexPage, NextSweep};

/// The most points that a topic keeps in memory, besides the summaries of its pages.
const RESIDENT_MAX: usize = 3 * PAGE_POINTS;

fn due(world: &World) -> Vec<Bytes> {
    let answer = world.machine.query(&Bytes::from_static(paging::QUERY), &world.log);
    paging::commands(answer).collect()
}

fn apply(world: &mut World, command: Bytes) -> Result<(), Refusal> {
    response_to::<MoveIndexPage>(&world.apply_bytes(command, &mut effects())).unwrap()
}

/// Applies paging commands until none is due.
fn page_all(world: &mut World) {
    while let commands @ [_, ..] = &due(world)[..] {
        for command in commands {
            assert_eq!(apply(world, command.clone()), Ok(()));
        }
    }
}

/// Appends records to `t`, each with a point of its own, and its offset as its timestamp.
fn fill(world: &mut World, offsets: std::ops::Range<u64>) {
    for offset in offsets {
        let record = Record::with_key(format!("{:04}", offset % 1_700), format!("{offset:05}"));
        let command = append_records("t", offset, &[record]);
        world.apply(&command);
        world.repeat(&command);
    }
}

fn filled(options: TopicOptions, count: u64) -> World {
    let mut world = World::new();
    world.log.entries_per_read = 16;
    world.apply(&CreateTopic { topic: valid("t"), options });
    fill(&mut world, 0..count);
    world
}

fn assert_restores(world: &World) {
    let mut restored = LogMachine::new();
    restored.restore(&mut &image_bytes(world.machine.snapshot())[..]).unwrap();
    assert!(restored == world.machine);
}

fn resident(world: &World) -> usize {
    world.machine.topics[&name("t")].points.len()
}

#[test]
fn paged_topic_is_small_and_reads_as_before() {
    let mut world = filled(TopicOptions::default(), 4_000);
    let records = all(&world, "t", 9_000);
    let view = world.view("t");
    page_all(&mut world);
    world.compact();
    assert!(resident(&world) < RESIDENT_MAX, "{} points", resident(&world));
    assert_eq!((all(&world, "t", 9_000), world.view("t")), (records, view));
    for offset in (0..4_000).step_by(73).chain([511, 512, 513, 1_023, 1_024, 1_025]) {
        world.log.reads.set(0);
        assert_eq!(world.page("t", offset, 1, 1).batches[0].base, offset);
        let found = world.ask(&FindOffset { topic: valid("t"), timestamp: offset });
        assert_eq!(found, Ok(offset));
        assert!(world.log.reads.get() <= 6, "{} reads", world.log.reads.get());
    }
    assert_restores(&world);
}

#[test]
fn retention_is_as_precise_as_without_paging() {
    let options = TopicOptions { bytes: Some(40_000), ..TopicOptions::default() };
    let mut paged = filled(options, 0);
    let mut plain = filled(options, 0);
    // Sometimes retention reaches a page before it is paged in.
    for offsets in [0..2_500, 2_500..2_600, 2_600..4_300, 4_300..4_500, 4_500..5_300] {
        fill(&mut plain, offsets.clone());
        fill(&mut paged, offsets);
        assert!(paged.view("t").first <= plain.view("t").first);
        assert_restores(&paged);
        page_all(&mut paged);
        paged.compact();
        assert_eq!(paged.view("t"), plain.view("t"));
        assert!(resident(&paged) < resident(&plain));
    }
    for world in [&mut paged, &mut plain] {
        world.apply(&TrimTopic { topic: valid("t"), before: 4_400 });
    }
    assert_eq!(all(&paged, "t", 9_000), all(&plain, "t", 9_000));
    page_all(&mut paged);
    assert_eq!(paged.view("t"), plain.view("t"));
    assert_restores(&paged);
}

#[test]
fn paged_topic_is_relocated() {
    let mut world = filled(TopicOptions::default(), 3_000);
    let records = all(&world, "t", 9_000);
    let end = world.log.next;
    page_all(&mut world);
    let sweep = NextSweep { topic: valid("t"), id: world.view("t").id, until: u64::MAX };
    while world.machine.log_floor() < Some(end) {
        let parts = world.ask(&sweep).unwrap();
        assert!(!parts.is_empty());
        world.apply(&RelocateRecords { parts });
        page_all(&mut world);
        world.compact();
        assert!(resident(&world) < 2 * RESIDENT_MAX);
        assert_restores(&world);
    }
    assert_eq!(all(&world, "t", 9_000), records);
}

/// With a small key limit, rounds end within pages.
#[test]
fn paged_topic_is_compacted() {
    let mut world = filled(TopicOptions { compaction: Some(EAGER), ..Default::default() }, 3_000);
    page_all(&mut world);
    for _ in 0..20 {
        let Some(mut cleaner) = cleaner(&world, "", 700) else { break };
        while step(&mut world, &mut cleaner).unwrap() {
            page_all(&mut world);
        }
        world.compact();
        assert_restores(&world);
    }
    let offsets: Vec<u64> = all(&world, "t", 9_000).iter().map(|(offset, ..)| *offset).collect();
    // The last point is never compacted, so it has not superseded the record at 1,299.
    assert_eq!(offsets, Vec::from_iter(1_299..3_000));
}

/// A command may be repeated after a failover, or altered by a client.
#[test]
fn repeated_altered_and_early_commands_change_nothing() {
    let mut world = filled(TopicOptions::default(), 1_100);
    for before in [0, 500] {
        world.apply(&TrimTopic { topic: valid("t"), before });
        let command = due(&world).remove(0);
        let topics = world.machine.topics.clone();
        let early = world.apply_bytes(command.clone(), &mut super::before(Feature::IndexPaging));
        assert!(refusal_in(&early).is_some(), "{early:?}");
        for at in (0..60).chain([command.len() - 1]) {
            let mut altered = command.to_vec();
            altered[at] ^= 0x40;
            assert!(apply(&mut world, altered.into()).is_err(), "byte {at}");
            // Cut within the first point or the last: fewer whole points are a valid page.
            let cut = command.slice(..if at < 60 { at.min(50) } else { at });
            assert!(apply(&mut world, cut).is_err());
        }
        assert!(world.machine.topics == topics);
        assert_eq!(apply(&mut world, command.clone()), Ok(()));
        assert_eq!(apply(&mut world, command), Err(Refusal::Invalid));
    }
}

#[test]
fn damaged_page_fails_only_the_reads_that_need_it() {
    let mut world = filled(TopicOptions::default(), 1_100);
    let entry = world.log.next;
    page_all(&mut world);
    let mut damaged = world.log.entries[&entry].to_vec();
    damaged[100] ^= 1;
    world.log.entries.insert(entry, damaged.into());
    let read = Read { topic: name("t"), id: 0, from: 600, bytes_max: 1, records_max: 1 };
    assert_eq!(world.ask(&ReadRecords { read, headers: None }), Err(Refusal::Damaged));
    assert_eq!(world.page("t", 1_050, 1, 1).batches[0].base, 1_050);
}
