//! The commands that begin, steer and end a mirror.

use super::*;
use crate::codec::Malformed;
use crate::consumers::table::{CreateGroup, JoinGroup};
use crate::consumers::{DeadLetter, GroupOptions, GroupStatus, Start};
use crate::control::MirrorAction;
use crate::log::command::answer::MirrorReply;
use crate::log::table::{ChangeGroups, ControlMirror};
use crate::log::{Compaction, Expected};
use crate::position::GroupPosition;

impl World {
    /// Applies a command and checks that a snapshot has all
    /// of the state, from which the derived fields follow.
    fn try_checked<R: LogRow>(&mut self, command: &R) -> Result<R::Response, Refusal> {
        let answer = self.try_apply(command);
        let mut restored = LogMachine::new();
        restored.restore(&mut &image_bytes(self.machine.snapshot())[..]).unwrap();
        assert_eq!(restored, self.machine);
        answer
    }

    #[track_caller]
    fn checked<R: LogRow>(&mut self, command: &R) -> R::Response {
        self.try_checked(command).unwrap()
    }

    fn control(&mut self, action: MirrorAction) -> Result<MirrorReply, Refusal> {
        let id = self.machine.topic(b"m").map_or(0, |view| view.id);
        let control = MirrorControl { topic: name("m"), id, action }.to_bytes();
        self.try_checked(&ControlMirror { control })
    }

    fn begin(&mut self, aside: Option<&str>) -> Result<MirrorReply, Refusal> {
        self.control(MirrorAction::Begin {
            aside: aside.map(name),
            options: TopicOptions::default(),
        })
    }

    fn copy_in(&mut self, values: &[&str]) {
        let TopicView { id, next, .. } = self.view("m");
        let all = append("m", 1, values);
        let batch = Batch { base: next, timestamp: 1, count: all.count, records: all.records };
        self.checked(&CopyRecords { topic: valid("m"), id, next, batches: vec![batch] });
    }

    fn all(&self, topic: &str) -> Vec<(u64, Bytes)> {
        let first = self.view(topic).first;
        records(&self.page(topic, first, 1 << 20, 9_999), first)
    }

    fn of_group(&mut self, command: &impl Row<Error = Malformed>) {
        self.checked(&ChangeGroups { topic: valid("m"), command: command.request().unwrap() });
    }

    fn group_status(&self) -> Option<GroupStatus> {
        let topic = &self.machine.topics[&name("m")];
        topic.groups.status("g", topic.bounds()).ok()
    }
}

fn numbered(records: &[(u64, &str)]) -> Vec<(u64, Bytes)> {
    records.iter().map(|(offset, value)| (*offset, name(value))).collect()
}

#[test]
fn topic_that_is_set_aside_stays_readable_and_comes_back() {
    let mut world = World::without_clock();
    for (topic, value) in [("m", "a"), ("other", "x"), ("m", "b")] {
        world.checked(&append(topic, 1, &[value]));
    }
    world.of_group(&JoinGroup { group: "g".into(), name: "ada".into() });
    let id = world.view("m").id;
    assert_eq!(world.begin(None), Err(Refusal::OffsetMismatch { current: 2 }));
    assert_eq!(world.begin(Some("other")), Err(Refusal::TopicExists));

    world.begin(Some("old")).unwrap();
    world.copy_in(&["new"]);
    world.checked(&append("old", 1, &["c"]));
    assert_eq!(world.all("old"), numbered(&[(0, "a"), (1, "b"), (2, "c")]));
    let timer = peek::<ChangeGroups>(&world.machine.alarms()[0].command).unwrap();
    assert_eq!(timer.topic, valid("old"));

    world.control(MirrorAction::Restore { from: name("old"), aside: name("copy") }).unwrap();
    world.checked(&append("m", 1, &["d"]));
    assert!(world.view("m").id == id && world.group_status().is_some());
    for _ in 0..2 {
        assert_eq!(world.all("m"), numbered(&[(0, "a"), (1, "b"), (2, "c"), (3, "d")]));
        assert_eq!(world.all("copy"), numbered(&[(0, "new")]));
        if let Some(carry) = world.spare(0) {
            world.checked(&carry);
        }
        world.compact();
    }
    world.checked(&DeleteTopic { topic: valid("copy") });
}

#[test]
fn promoted_topic_continues_after_the_offsets_that_it_missed() {
    let mut world = World::without_clock();
    world.begin(None).unwrap();
    world.copy_in(&["a", "b"]);
    assert_eq!(world.control(MirrorAction::Promote { next: 9 }), Ok(MirrorReply::Number(2)));
    assert_eq!(world.view("m").next, 9);
    let waiting = Read { topic: name("m"), id: 0, from: 2, bytes_max: 9, records_max: 9 };
    assert!(world.machine.is_ahead(&waiting), "a tail would spin on empty pages");
    world.checked(&Append { expected: Some(9), ..append("m", 1, &["c"]) });
    assert_eq!(world.all("m"), numbered(&[(0, "a"), (1, "b"), (9, "c")]));
    assert!(world.page("m", 2, 99, 1).gaps);
    assert_eq!(image_bytes(world.machine.snapshot())[0], 2, "nothing new is left to store");
    let again = world.control(MirrorAction::Promote { next: 99 });
    assert_eq!(again, Err(Refusal::CursorMissing));
}

#[test]
fn mirror_follows_a_source_that_has_dropped_everything() {
    let mut world = World::new();
    world.begin(None).unwrap();
    world.copy_in(&["a", "b"]);
    world.control(MirrorAction::Advance { first: 30, next: 30 }).unwrap();
    assert_eq!((world.view("m").first, world.view("m").next), (30, 30));
    world.copy_in(&["c"]);
    assert_eq!(world.all("m"), numbered(&[(30, "c")]));
}

#[test]
fn other_clients_cannot_take_records_from_a_mirror() {
    let mut world = World::new();
    world.of_group(&JoinGroup { group: "g".into(), name: "early".into() });
    let options = TopicOptions { records: Some(10), ..TopicOptions::default() };
    world.control(MirrorAction::Begin { aside: None, options }).unwrap();
    assert_eq!(world.view("m").options, options, "the consumer did not choose the defaults");
    let configure = |options| ConfigureTopic { topic: valid("m"), options };
    assert_eq!(world.try_checked(&DeleteTopic { topic: valid("m") }), Err(Refusal::Mirror));
    assert_eq!(
        world.try_checked(&TrimTopic { topic: valid("m"), before: 1 }),
        Err(Refusal::Mirror)
    );
    for command in [
        configure(TopicOptions { records: Some(9), ..options }),
        configure(TopicOptions { age: Some(Duration::from_secs(9)), ..options }),
        configure(TopicOptions { compaction: Some(Compaction::default()), ..options }),
    ] {
        assert_eq!(world.try_checked(&command), Err(Refusal::Mirror), "{command:?}");
    }
    world.checked(&configure(TopicOptions::default()));
    let control =
        MirrorControl { topic: name("m"), id: 2, action: MirrorAction::Promote { next: 1 } };
    let refused = world.apply_bytes(control.encode(), &mut before(Feature::MirrorPromotion));
    assert_eq!(refusal_in(&refused), Some(Refusal::Invalid), "other members may not support it");
}

#[test]
fn positions_follow_the_source_until_they_are_used_here() {
    let mut world = World::new();
    world.begin(None).unwrap();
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
    world.of_group(&CreateGroup { group: "g".into(), start, options });
    world.control(cursors(&[("near", 1), ("ahead", 8), ("gone", 2)], &["g"])).unwrap();
    assert_eq!(world.control(group(8)), Ok(MirrorReply::Number(0)));
    assert_eq!(world.group_status().map(|it| (it.floor, it.dead)), Some((3, 1)));

    let topic = valid("m");
    let cursor = valid("near");
    world.checked(&SetCursor { topic, cursor, expected: Expected::Any, offset: 0 });
    assert_eq!(
        world.control(cursors(&[("near", 2), ("ahead", 8)], &[])),
        Ok(MirrorReply::Number(1))
    );
    assert_eq!(["near", "ahead", "gone"].map(|it| at(&world, it)), [Some(0), Some(3), None]);
    assert_eq!(world.group_status(), None);

    world.control(group(1)).unwrap();
    world.of_group(&JoinGroup { group: "g".into(), name: "local".into() });
    assert_eq!(world.control(group(2)), Ok(MirrorReply::Number(1)));
    world.control(cursors(&[], &[])).unwrap();
    assert_eq!(world.group_status().map(|it| it.floor), Some(1));
}
