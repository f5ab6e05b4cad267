//! A command concerns few of a topic's many consumer groups.

use super::*;

impl World {
    /// Adds consumer groups, each of which is named after its own subject.
    pub(super) fn add_crowd(&mut self) {
        (0..50).map(|at| format!("k.{at}")).for_each(|it| self.set_filter(&it, &[&it]));
    }

    fn set_filter(&mut self, group: &str, patterns: &[&str]) {
        let replaces = self.groups().describe(group).map(|it| Box::new(it.definition));
        let mut definition = Box::<GroupDefinition>::default();
        let start = GroupStart::End;
        definition.terms.filter = SubjectFilter::new(patterns);
        self.run(DefineGroup {
            topic: valid("t"),
            group: valid(group),
            start,
            definition,
            replaces,
        });
    }

    pub(super) fn groups(&self) -> &Groups {
        &self.machine.topics[&name("t")].groups
    }

    fn crowded() -> Self {
        let mut world = Self::indexed(&SubjectOptions::default());
        world.add_crowd();
        world
    }
}

#[test]
fn append_leaves_other_consumer_groups_unchanged_but_at_the_end() {
    let mut world = World::crowded();
    let before = world.groups().clone();
    world.offer(vec![plain("other".into(), 1)]);
    assert!(*world.groups() == before);
    let status = before.status("k.1", world.machine.topics[&name("t")].bounds()).unwrap();
    assert_eq!((status.floor, status.next, status.lag), (1, 1, 0));
}

#[test]
fn record_counts_once_and_its_removal_is_noticed_under_another_filter() {
    let mut world = World::crowded();
    world.set_filter("g", &["a.x", "a.*"]);
    world.offer(vec![plain("a.x".into(), 1)]);
    assert_eq!(world.run(limits::taking("g", 1)).unwrap().records[0].waiting, 0);
    world.set_filter("g", &["b"]);
    world.reopen();
    world.run(PurgeRecords { topic: valid("t"), filter: filter_of(0), range: PurgeRange::At(0) });
    assert_eq!(world.groups().describe("g").unwrap().unfinished, 0);
}

#[test]
fn long_poll_notices_a_consumer_group_that_is_ready_again() {
    let mut world = World::crowded();
    let mut known = 0;
    let poll = |known| ListReady { topic: valid("t"), known };
    let waits = |world: &World, known| world.machine.must_wait(&poll(known).request().unwrap());
    assert!(waits(&world, known));
    for exchanges in 0..2 {
        world.offer(vec![plain("k.7".into(), 1)]);
        assert!(!waits(&world, known));
        let ready = world.get(poll(known));
        assert_eq!(ready.groups, [(world.groups().id("k.7").unwrap(), exchanges)]);
        known = ready.version;
        assert!(waits(&world, known));
        assert_eq!(world.run(limits::taking("k.7", 9)).unwrap().exchanges, exchanges + 1);
    }
}
