//! The verdicts on unattended jobs and lost records.

use super::*;

impl World {
    fn with_group(options: &SubjectOptions, change: impl FnOnce(&mut GroupTerms)) -> Self {
        let mut world = Self::indexed(options);
        let mut definition = Box::<GroupDefinition>::default();
        change(&mut definition.terms);
        let start = GroupStart::End;
        world.run(DefineGroup {
            topic: valid("t"),
            group: valid("g"),
            start,
            definition,
            replaces: None,
        });
        world
    }

    /// The unattended and the lost records of each consumer group, this many milliseconds from now.
    fn verdicts(&self, later: u64) -> Vec<(u64, Option<u64>)> {
        let health = self.get(GetHealth { topic: valid("t"), now: self.machine.wall() + later });
        health.groups.iter().map(|it| (it.unattended, it.lost)).collect()
    }
}

#[test]
fn client_that_asks_for_records_attends_them_for_a_minute() {
    let mut world = World::with_group(&SubjectOptions::default(), |_| {});
    const MINUTE_MS: u64 = 60_000;
    // A consumer group that was never asked counts as asked at time 0, which must be long ago.
    world.pass(2 * MINUTE_MS);
    world.update("abc");
    let unattended = |world: &World, later| world.verdicts(later)[0].0;
    assert_eq!(world.verdicts(0), [(3, Some(0))], "three records wait, and none is lost");
    // The client asks, but takes no record.
    world.watch(Some(0));
    assert_eq!(unattended(&world, MINUTE_MS - 1), 0);
    assert_eq!(unattended(&world, MINUTE_MS), 3);
    world.watch(Some(1));
    assert_eq!(unattended(&world, MINUTE_MS), 0, "a job is in flight");
}

#[test]
fn record_is_lost_once_unless_its_topic_replaces_records() {
    let mut options = SubjectOptions::default();
    options.records = Some(2);
    let mut world = World::with_group(&options, |_| {});
    world.update("aaaaa");
    assert_eq!(world.verdicts(0)[0].1, Some(3));
    options.subject_records = Some(1);
    let mut bucket = World::with_group(&options, |_| {});
    bucket.update("aaaaa");
    assert_eq!(bucket.verdicts(0)[0].1, None);
}

#[test]
fn temporary_reader_gets_no_verdict() {
    let mut world = World::with_group(&SubjectOptions::default(), |terms| {
        terms.acks = AckMode::None;
        terms.idle_timeout = Some(Duration::from_secs(300));
    });
    world.update("a");
    assert_eq!(world.verdicts(0), []);
}
