//! A mirror holds another cluster's records, preserving their offsets and gaps.

use super::*;
use crate::control::MARK;
use proptest::prelude::*;

fn batch(base: u64, timestamp: u64, values: &[&str]) -> Batch {
    let Append { count, records, .. } = append("m", timestamp, values);
    Batch { base, timestamp, count, records }
}

/// Creates an empty mirror topic.
fn mirror(world: &mut World) -> u64 {
    world.apply(&CreateTopic { topic: valid("m"), options: TopicOptions::default() });
    mark(world);
    world.view("m").id
}

fn mark(world: &mut World) {
    let topic = valid("m");
    let cursor = Bytes::from_static(MARK).try_into().unwrap();
    world.apply(&SetCursor { topic, cursor, expected: Expected::Any, offset: 0 });
}

fn copy(
    world: &mut World,
    id: u64,
    next: u64,
    batches: Vec<Batch>,
) -> Result<AppendedRange, Refusal> {
    let copy = CopyRecords { topic: valid("m"), id, next, batches };
    world.try_apply(&copy)
}

#[test]
fn mirror_accepts_only_copies_until_unmarked() {
    let mut world = World::new();
    let id = mirror(&mut world);
    let copied = copy(&mut world, id, 0, vec![batch(5, 70, &["a", "b"]), batch(9, 60, &["c"])]);
    assert_eq!(copied, Ok(AppendedRange { id, first: 0, next: 10 }));
    let view = world.view("m");
    assert_eq!(
        (view.first, view.next, view.timestamp),
        (5, 10, 70),
        "the mirror starts at the source's first offset"
    );

    let foreign = append("m", 1, &["x"]);
    assert_eq!(world.try_apply(&foreign), Err(Refusal::Mirror));
    for (id, next, refusal) in [
        (id, 9, Refusal::OffsetMismatch { current: 10 }),
        (id + 1, 10, Refusal::TopicRemade { was: id + 1, is: id }),
    ] {
        let refused = copy(&mut world, id, next, vec![batch(10, 1, &["x"])]);
        assert_eq!(refused, Err(refusal));
    }
    let older =
        CopyRecords { topic: valid("m"), id, next: 10, batches: vec![batch(10, 1, &["x"])] };
    let refused = world.try_apply_with(&older, &mut before(Feature::Mirrors));
    assert_eq!(refused, Err(Refusal::Invalid), "other members may not support it");

    let topic = valid("m");
    let cursor = Bytes::from_static(MARK).try_into().unwrap();
    world.apply(&ClearCursor { topic, cursor });
    let refused = copy(&mut world, id, 10, vec![batch(10, 1, &["x"])]);
    assert_eq!(refused, Err(Refusal::CursorMissing));
    assert!(world.try_apply(&foreign).is_ok());
    let found = records(&world.page("m", 5, 999, 99), 5);
    let expected = [(5, "a"), (6, "b"), (9, "c"), (10, "x")];
    assert_eq!(found, expected.map(|(offset, value)| (offset, name(value))));
    assert!(world.page("m", 5, 999, 99).gaps, "readers would treat the gap as corruption");
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(zmesh_base::tier::scale(32, 256)))]

    /// Every record is found at its offset, regardless of interleaved commands, restarts and log
    /// truncation.
    #[test]
    fn copied_records_keep_their_offsets(
        steps in prop::collection::vec((0..8_u8, 0..4_u64, 1..4_usize), 1..60),
    ) {
        let mut world = World::new();
        let id = mirror(&mut world);
        let mut next = 0;
        let mut model = Vec::new();
        let mut last = None;
        for (at, (kind, gap, count)) in steps.into_iter().enumerate() {
            let value = format!("v{at}");
            let values = vec![value.as_str(); count];
            match kind {
                0..=3 => {
                    let one = batch(next + gap, 7, &values);
                    let other = batch(one.end().unwrap() + gap, 9, &values[..1]);
                    for batch in [&one, &other] {
                        let offsets = batch.base..batch.end().unwrap();
                        model.extend(offsets.map(|offset| (offset, name(&value))));
                    }
                    let end = other.end().unwrap();
                    let batches = vec![one, other];
                    let copy = CopyRecords { topic: valid("m"), id, next, batches };
                    let answer = world.try_apply(&copy);
                    prop_assert_eq!(answer, Ok(AppendedRange { id, first: next, next: end }));
                    (next, last) = (end, Some(copy));
                }
                // After a lost response, the copy is resent as a duplicate or outside its session.
                4 => if let Some(copy) = &last {
                    let index = world.put(copy.request().unwrap());
                    world.machine.skip(index, &copy.request().unwrap());
                    world.apply_bytes(copy.request().unwrap(), &mut effects());
                },
                5 => {
                    world.try_apply(&append("m", 1, &values)).unwrap_err();
                    world.apply(&append("other", 1, &values));
                }
                6 => {
                    let image = image_bytes(world.machine.snapshot());
                    let mut restored = LogMachine::new();
                    restored.restore(&mut &image[..]).unwrap();
                    prop_assert_eq!(&restored, &world.machine);
                    world.machine = restored;
                }
                _ => {
                    if let Some(carry) = world.spare(0) {
                        world.apply(&carry);
                    }
                    world.compact();
                }
            }
        }
        for from in (0..next).step_by(3) {
            if from >= world.view("m").first {
                let expected: Vec<_> =
                    model.iter().filter(|(offset, _)| *offset >= from).cloned().collect();
                prop_assert_eq!(records(&world.page("m", from, 1 << 20, 9_999), from), expected);
            }
        }
    }
}
