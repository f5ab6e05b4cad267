//! The commands that begin, steer and end a mirror.

use super::*;
use crate::consumers::{DeadLetter, GroupOptions, GroupStatus, Start};
use crate::consumers::{GroupCommand, GroupQuery, GroupResponse};
use crate::control::MirrorAction;
use crate::log::{Compaction, Expected};
use crate::position::GroupPosition;

impl World {
    /// Applies a command and checks that a snapshot has all
    /// of the state, from which the derived fields follow.
    fn checked(&mut self, command: Bytes) -> Answer {
        let answer = self.apply_bytes(command, &mut effects());
        let mut restored = LogMachine::new();
        restored.restore(&mut &image_bytes(self.machine.snapshot())[..]).unwrap();
        assert_eq!(restored, self.machine);
        answer
    }

    fn ordinary(&mut self, command: &Command) -> Answer {
        self.checked(command.encode().unwrap())
    }

    fn control(&mut self, action: MirrorAction) -> Answer {
        let id = self.machine.topic(b"m").map_or(0, |view| view.id);
        self.checked(MirrorControl { topic: name("m"), id, action }.encode())
    }

    fn begin(&mut self, aside: Option<&str>) -> Answer {
        self.control(MirrorAction::Begin {
            aside: aside.map(name),
            options: TopicOptions::default(),
        })
    }

    fn copy_in(&mut self, values: &[&str]) {
        let TopicView { id, next, .. } = self.view("m");
        let all = append("m", 1, values);
        let batch = Batch { base: next, timestamp: 1, count: all.count, records: all.records };
        self.checked(
            CopyRecords { topic: valid("m"), id, next, batches: vec![batch] }.request().unwrap(),
        );
    }

    fn all(&self, topic: &str) -> Vec<(u64, Bytes)> {
        let first = self.view(topic).first;
        records(&self.page(topic, first, 1 << 20, 9_999), first)
    }

    fn of_group(&mut self, command: &GroupCommand) -> Answer {
        self.ordinary(&Command::Group { topic: name("m"), command: command.encode() })
    }

    fn group_status(&self) -> Option<GroupStatus> {
        let topic = &self.machine.topics[&name("m")];
        let response =
            topic.groups.query(topic.bounds(), &GroupQuery::Status { group: "g".into() });
        if let GroupResponse::Status(status) = response { Some(*status) } else { None }
    }
}

fn numbered(records: &[(u64, &str)]) -> Vec<(u64, Bytes)> {
    records.iter().map(|(offset, value)| (*offset, name(value))).collect()
}

#[test]
fn topic_that_is_set_aside_stays_readable_and_comes_back() {
    let mut world = World::without_clock();
    for (topic, value) in [("m", "a"), ("other", "x"), ("m", "b")] {
        world.ordinary(&Command::Append(append(topic, 1, &[value])));
    }
    world.of_group(&GroupCommand::Join { group: "g".into(), name: "ada".into() });
    let id = world.view("m").id;
    assert_eq!(world.begin(None), Answer::Refused(Refusal::OffsetMismatch { current: 2 }));
    assert_eq!(world.begin(Some("other")), Answer::Refused(Refusal::TopicExists));

    world.begin(Some("old"));
    world.copy_in(&["new"]);
    world.ordinary(&Command::Append(append("old", 1, &["c"])));
    assert_eq!(world.all("old"), numbered(&[(0, "a"), (1, "b"), (2, "c")]));
    let timer = Command::decode(&world.machine.alarms()[0].command).unwrap();
    assert_eq!(timer.topic(), Some(&name("old")));

    world.control(MirrorAction::Restore { from: name("old"), aside: name("copy") });
    world.ordinary(&Command::Append(append("m", 1, &["d"])));
    assert!(world.view("m").id == id && world.group_status().is_some());
    for _ in 0..2 {
        assert_eq!(world.all("m"), numbered(&[(0, "a"), (1, "b"), (2, "c"), (3, "d")]));
        assert_eq!(world.all("copy"), numbered(&[(0, "new")]));
        world.spare(0).map(|carry| world.ordinary(&carry));
        world.compact();
    }
    assert_eq!(world.ordinary(&Command::Delete { topic: name("copy") }), Answer::Done);
}

#[test]
fn promoted_topic_continues_after_the_offsets_that_it_missed() {
    let mut world = World::without_clock();
    world.begin(None);
    world.copy_in(&["a", "b"]);
    assert_eq!(world.control(MirrorAction::Promote { next: 9 }), Answer::Offset(2));
    assert_eq!(world.view("m").next, 9);
    let waiting = Read { topic: name("m"), id: 0, from: 2, bytes_max: 9, records_max: 9 };
    assert!(world.machine.is_ahead(&waiting), "a tail would spin on empty pages");
    world.ordinary(&Command::Append(Append { expected: Some(9), ..append("m", 1, &["c"]) }));
    assert_eq!(world.all("m"), numbered(&[(0, "a"), (1, "b"), (9, "c")]));
    assert!(world.page("m", 2, 99, 1).gaps);
    assert_eq!(image_bytes(world.machine.snapshot())[0], 2, "nothing new is left to store");
    let again = world.control(MirrorAction::Promote { next: 99 });
    assert_eq!(again, Answer::Refused(Refusal::CursorMissing));
}

#[test]
fn mirror_follows_a_source_that_has_dropped_everything() {
    let mut world = World::new();
    world.begin(None);
    world.copy_in(&["a", "b"]);
    world.control(MirrorAction::Advance { first: 30, next: 30 });
    assert_eq!((world.view("m").first, world.view("m").next), (30, 30));
    world.copy_in(&["c"]);
    assert_eq!(world.all("m"), numbered(&[(30, "c")]));
}

#[test]
fn other_clients_cannot_take_records_from_a_mirror() {
    let mut world = World::new();
    world.of_group(&GroupCommand::Join { group: "g".into(), name: "early".into() });
    let options = TopicOptions { records: Some(10), ..TopicOptions::default() };
    world.control(MirrorAction::Begin { aside: None, options });
    assert_eq!(world.view("m").options, options, "the consumer did not choose the defaults");
    let configure = |options| Command::Configure { topic: name("m"), options };
    for command in [
        Command::Delete { topic: name("m") },
        Command::Trim { topic: name("m"), before: 1 },
        configure(TopicOptions { records: Some(9), ..options }),
        configure(TopicOptions { age: Some(Duration::from_secs(9)), ..options }),
        configure(TopicOptions { compaction: Some(Compaction::default()), ..options }),
    ] {
        assert_eq!(world.ordinary(&command), Answer::Refused(Refusal::Mirror), "{command:?}");
    }
    assert!(matches!(world.ordinary(&configure(TopicOptions::default())), Answer::Topic(_)));
    let control =
        MirrorControl { topic: name("m"), id: 2, action: MirrorAction::Promote { next: 1 } };
    let refused = world.apply_bytes(control.encode(), &mut before(Feature::MirrorPromotion));
    assert_eq!(refused, Answer::Refused(Refusal::Invalid), "other members may not support it");
}

#[test]
fn positions_follow_the_source_until_they_are_used_here() {
    let mut world = World::new();
    world.begin(None);
    world.copy_in(&["a", "b", "c"]);
    let cursors = |all: &[(&str, u64)], groups: &[&str]| MirrorAction::Cursors {
        cursors: all.iter().map(|(cursor, offset)| (name(cursor), *offset)).collect(),
        groups: groups.iter().map(|group| (*group).to_owned()).collect(),
    };
    let group = |floor| {
        let dead = [0, 7].map(|offset| DeadLetter { offset, tries: 5 }).into();
        MirrorAction::Group(GroupPosition {
            name: "g".into(),
            next: floor,
            dead,
            ..Default::default()
        })
    };
    let at = |world: &World, cursor| {
        world.machine.topics[&name("m")].cursors.get(&name(cursor)).copied()
    };
    let start = Start::End;
    let options = GroupOptions::default();
    world.of_group(&GroupCommand::Create { group: "g".into(), start, options });
    world.control(cursors(&[("near", 1), ("ahead", 8), ("gone", 2)], &["g"]));
    assert_eq!(world.control(group(8)), Answer::Offset(0));
    assert_eq!(world.group_status().map(|it| (it.floor, it.dead)), Some((3, 1)));

    let topic = name("m");
    let cursor = name("near");
    world.ordinary(&Command::SetCursor { topic, cursor, expected: Expected::Any, offset: 0 });
    assert_eq!(world.control(cursors(&[("near", 2), ("ahead", 8)], &[])), Answer::Offset(1));
    assert_eq!(["near", "ahead", "gone"].map(|it| at(&world, it)), [Some(0), Some(3), None]);
    assert_eq!(world.group_status(), None);

    world.control(group(1));
    world.of_group(&GroupCommand::Join { group: "g".into(), name: "local".into() });
    assert_eq!(world.control(group(2)), Answer::Offset(1));
    world.control(cursors(&[], &[]));
    assert_eq!(world.group_status().map(|it| it.floor), Some(1));
}
