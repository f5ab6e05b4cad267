//! Relocation frees disk space without affecting readers.

use super::*;

const SLACK: u64 = 600 * 1024;

/// Appends `bytes` bytes to a topic with a small retention limit.
fn churn(world: &mut World, bytes: usize) {
    let options = TopicOptions { bytes: Some(10_000), ..TopicOptions::default() };
    world.apply(&CreateTopic { topic: valid("busy"), options });
    let value = "v".repeat(10_000);
    for _ in 0..bytes / value.len() {
        world.apply(&append("busy", 1, &[&value]));
    }
}

/// Runs relocation to completion, and returns the number of commands.
fn relocate_all(world: &mut World) -> usize {
    for times in 0..1_000 {
        let Some(carry) = world.spare(SLACK) else { return times };
        world.apply(&carry);
    }
    panic!("relocation does not terminate");
}

fn log_bytes(world: &World) -> u64 {
    world.log.entries.values().map(|command| command.len() as u64).sum()
}

/// An idle topic must not pin the disk space of records that other topics have dropped.
#[test]
fn idle_topics_do_not_pin_the_log() {
    let mut world = World::new();
    for number in 0..300 {
        let topic = format!("idle-{}", number % 100);
        world.apply(&append(&topic, number, &["kept", "as", "well"]));
    }
    churn(&mut world, 3_000_000);
    world.compact();
    assert!(log_bytes(&world) > 3_000_000, "the idle topics must pin the log");
    let before: Vec<_> = (0..100).map(|at| world.page(&format!("idle-{at}"), 0, 999, 99)).collect();
    world.log.reads.set(0);
    let times = relocate_all(&mut world);
    assert!(world.log.reads.get() <= (times + 1) * 70, "the replica blocks for too long");
    world.compact();
    assert!(log_bytes(&world) < 1_000_000, "{} bytes are retained", log_bytes(&world));
    let after: Vec<_> = (0..100).map(|at| world.page(&format!("idle-{at}"), 0, 999, 99)).collect();
    assert_eq!(after, before);
    assert_eq!(world.ask(&FindOffset { topic: valid("idle-7"), timestamp: 150 }), Ok(6));
    // Repeat, after appending to a relocated topic.
    world.apply(&append("idle-7", 999, &["new"]));
    churn(&mut world, 3_000_000);
    assert!(relocate_all(&mut world) > 0);
    world.compact();
    assert!(log_bytes(&world) < 1_000_000, "{} bytes are retained", log_bytes(&world));
    let found = records(&world.page("idle-7", 8, 999, 99), 8);
    assert_eq!(found, [(8, name("well")), (9, name("new"))]);
}

/// A large topic is relocated in log order over several commands, each with several points.
#[test]
fn large_topic_is_relocated_in_pieces() {
    let mut world = World::new();
    let value = "v".repeat(500);
    for _ in 0..2_000 {
        world.apply(&append("large", 1, &[&value]));
    }
    churn(&mut world, 4_000_000);
    let times = relocate_all(&mut world);
    assert!((2..20).contains(&times), "{times} times");
    world.compact();
    assert!(log_bytes(&world) < 3_200_000, "{} bytes are retained", log_bytes(&world));
    world.log.reads.set(0);
    let page = world.page("large", 1_000, 300_000, 9_999);
    assert!(records(&page, 1_000).len() > 500);
    assert!(world.log.reads.get() < 10, "{} reads", world.log.reads.get());
    let bytes = image_bytes(world.machine.snapshot());
    let mut restored = LogMachine::new();
    restored.restore(&mut &bytes[..]).unwrap();
    assert_eq!(restored, world.machine);
}

/// Nothing is rewritten while the log is only slightly larger than the retained data.
#[test]
fn log_with_little_garbage_is_not_rewritten() {
    let mut world = World::new();
    for _ in 0..100 {
        world.apply(&append("a", 1, &["x"]));
    }
    assert_eq!(world.spare(SLACK), None);
    world.apply(&TrimTopic { topic: valid("a"), before: 100 });
    assert_eq!(world.spare(0), None, "an empty topic pins nothing");
}

/// A client must not be able to alter appended records with a forged command.
#[test]
fn forged_records_are_skipped() {
    let mut world = World::new();
    world.apply(&append("a", 1, &["true"]));
    churn(&mut world, 1_000_000);
    let parts = world.spare(0).expect("something to relocate").parts;
    let at = parts.windows(4).position(|bytes| bytes == b"true").unwrap();
    let mut forged = parts.to_vec();
    forged[at..at + 4].copy_from_slice(b"fake");
    // Layout: batch base, timestamp, count and bytes, then the record's key bytes and value bytes.
    let mut redated = parts.to_vec();
    redated[at - 6 - 16] ^= 1;
    let floor = world.machine.log_floor();
    for forged in [&forged, &redated] {
        world.apply(&RelocateRecords { parts: forged.clone().into() });
        assert_eq!(world.machine.log_floor(), floor);
        assert_eq!(records(&world.page("a", 0, 99, 9), 0), [(0, name("true"))]);
    }
    // Readers skip the same parts that were skipped on apply.
    world.apply(&RelocateRecords { parts: [forged, redated, parts.to_vec()].concat().into() });
    assert!(world.machine.log_floor() > floor);
    let page = world.page("a", 0, 99, 9);
    assert_eq!(records(&page, 0), [(0, name("true"))]);
    assert_eq!(page.batches[0].timestamp, 1);
}
