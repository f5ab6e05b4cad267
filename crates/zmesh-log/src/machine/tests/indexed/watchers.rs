//! A watcher gets the records that were replaced just before its exchange.

use super::*;

impl World {
    /// A topic with one record per subject, and a bound consumer group.
    fn watched(acks: AckMode, pushes_to: &str) -> Self {
        let mut options = SubjectOptions::default();
        options.subject_records = Some(1);
        options.allows_rollups = true;
        let mut world = Self::indexed(&options);
        let mut definition = Box::<GroupDefinition>::default();
        definition.terms.acks = acks;
        definition.terms.pushes_to = name(pushes_to);
        let topic = valid("t");
        let group = valid("g");
        world.run(DefineGroup { topic, group, start: GroupStart::End, definition, replaces: None });
        world.watch(Some(0));
        world
    }

    /// Appends a record for each letter.
    pub(super) fn update(&mut self, subjects: &str) {
        for subject in subjects.chars() {
            self.offer(vec![plain(subject.into(), 10_000)]);
        }
    }

    /// Returns the offsets that an exchange takes, all of which must be readable.
    pub(super) fn watch(&mut self, records: Option<u32>) -> Vec<u64> {
        let demand = records.map(|records| RecordDemand {
            records,
            bytes: u64::MAX,
            record_overhead: 0,
            takes_one: true,
        });
        let topic = valid("t");
        let group = valid("g");
        let taken = self.run(ExchangeRecords { topic, group, id: 0, verdicts: vec![], demand });
        let offsets = Vec::from_iter(taken.unwrap().records.iter().map(|it| it.offset));
        for offset in &offsets {
            let read =
                ReadOffsets { topic: valid("t"), id: 0, bytes_max: 1, offsets: vec![*offset] };
            assert_eq!(self.get(read).1.len(), 1, "{offset}");
        }
        offsets
    }
}

#[test]
fn watcher_gets_replaced_records_in_order_after_a_restart() {
    let mut world = World::watched(AckMode::None, "inbox");
    world.update("abcca");
    world.reopen();
    assert_eq!(world.watch(Some(3)), [0, 1, 2]);
    let mut rollup = plain("d".into(), 1);
    rollup.1.rollup = Some(Rollup::Topic);
    world.offer(vec![rollup]);
    assert_eq!((world.watch(Some(9)), world.contents().len()), (vec![3, 4, 5], 1));
    assert!(world.watch(Some(9)).is_empty());
}

/// Clients list a bucket by taking as many records as were waiting for their new watcher.
#[test]
fn watcher_first_gets_all_records_that_existed_at_its_creation() {
    let mut options = SubjectOptions::default();
    options.subject_records = Some(1);
    let mut world = World::indexed(&options);
    world.update("abc");
    world.pass(60_000);
    world.update("a");
    let mut definition = Box::<GroupDefinition>::default();
    definition.terms.acks = AckMode::None;
    definition.terms.pushes_to = name("inbox");
    definition.terms.idle_timeout = Some(Duration::from_secs(60));
    let start = GroupStart::LastOfEach;
    world.run(DefineGroup {
        topic: valid("t"),
        group: valid("g"),
        start,
        definition,
        replaces: None,
    });
    world.update("ab");
    world.reopen();
    assert_eq!(world.watch(Some(9)), [1, 2, 3, 4, 5]);
}

#[test]
fn other_consumer_groups_get_no_replaced_record() {
    for (acks, pushes_to, demand) in [
        (AckMode::Each, "inbox", Some(0)),
        (AckMode::None, "", Some(0)),
        (AckMode::None, "inbox", None),
    ] {
        let mut world = World::watched(acks, pushes_to);
        world.update("aa");
        world.watch(demand);
        world.update("a");
        assert_eq!(world.watch(Some(9)), [2]);
    }
}

#[test]
fn replaced_records_outlast_a_round_but_are_bounded_in_number_and_age() {
    let mut world = World::watched(AckMode::None, "inbox");
    world.update("a");
    world.update(&"b".repeat(300));
    world.thin();
    assert_eq!(world.watch(Some(999)), Vec::from_iter((0..=256).chain([300])));
    world.update("bb");
    world.pass(3_000);
    assert_eq!(world.watch(Some(9)), [302]);
}

#[test]
fn watcher_gets_nothing_that_a_purge_covers() {
    for (range, left) in [(PurgeRange::At(2), vec![0, 1]), (PurgeRange::Keep(0), vec![0])] {
        let mut world = World::watched(AckMode::None, "inbox");
        world.update("abb");
        world.run(PurgeRecords { topic: valid("t"), filter: SubjectFilter::new(["b"]), range });
        assert_eq!(world.watch(Some(9)), left);
    }
}

#[test]
fn promoted_standby_delivers_no_replaced_record() {
    let mut world = World::watched(AckMode::None, "inbox");
    let mut standby = World::new();
    world.update("abb");
    standby.machine.stand_by();
    standby.follow(&world, &LogMachine::new());
    assert_eq!(standby.digests(), world.digests());
    standby.machine.promote(0, false, &mut effects());
    assert_eq!(standby.watch(Some(9)), [0, 2]);
}
