//! Commands that are restricted to one incarnation of a topic.

use super::*;
use crate::log::command::with_topic_id;

impl World {
    /// Applies a command for topic id `id` at feature level `level`.
    fn apply_for<R: LogRow>(
        &mut self,
        level: u32,
        id: u64,
        command: &R,
    ) -> Result<R::Response, Refusal> {
        let bytes = with_topic_id(command.request().unwrap(), id);
        response_to::<R>(&self.apply_bytes(bytes, &mut Effects::at_level(level))).unwrap()
    }
}

fn set_cursor(offset: u64) -> SetCursor {
    SetCursor { topic: valid("a"), cursor: valid("reader"), expected: Expected::Any, offset }
}

/// An offset in a deleted topic is meaningless in the recreated one.
#[test]
fn command_for_former_incarnation_has_no_effect() {
    let mut world = World::new();
    world.apply(&append("a", 1, &["x", "y"]));
    let was = world.view("a").id;
    assert_eq!(world.apply_for(FEATURE_LEVEL, was, &set_cursor(2)), Ok(()));
    world.apply(&DeleteTopic { topic: valid("a") });
    assert_eq!(world.apply_for(FEATURE_LEVEL, was, &set_cursor(2)), Err(Refusal::TopicUnknown));
    world.apply(&append("a", 1, &["new", "newer"]));
    let before = world.view("a");
    let is = before.id;
    let appended = Append { expected: Some(2), ..append("a", 1, &["z"]) };
    let trim = TrimTopic { topic: valid("a"), before: 2 };
    let remade = Refusal::TopicRemade { was, is };
    assert_eq!(world.apply_for(FEATURE_LEVEL, was, &set_cursor(2)), Err(remade));
    assert_eq!(world.apply_for(FEATURE_LEVEL, was, &appended), Err(remade));
    assert_eq!(world.apply_for(FEATURE_LEVEL, was, &trim), Err(remade));
    assert_eq!(world.view("a"), before);
    let clock = AdvanceAge { seen: 0, step: 1 };
    assert_eq!(world.apply_for(FEATURE_LEVEL, is, &clock), Err(Refusal::Invalid));
}

/// Members of the first release treat the command as malformed, and all members must agree.
#[test]
fn command_with_id_is_malformed_below_its_feature_level() {
    let mut world = World::new();
    world.apply(&append("a", 1, &["x"]));
    let id = world.view("a").id;
    assert_eq!(world.apply_for(1, id, &set_cursor(1)), Err(Refusal::Invalid));
    assert!(world.machine.topics[&name("a")].open.is_some());
    let appended = Append { expected: Some(1), ..append("a", 1, &["y"]) };
    assert_eq!(world.apply_for(1, id, &appended), Err(Refusal::Records));
    assert!(world.machine.topics[&name("a")].open.is_none(), "a point spans the rejected append");
    assert_eq!((world.view("a").next, world.view("a").cursors), (1, 0));
}

/// The log contains applied and rejected appends alike, and the id is not part of the records.
#[test]
fn appends_with_id_are_read_only_if_applied() {
    let mut world = World::new();
    let at =
        |expected, value: &str| Append { expected: Some(expected), ..append("a", 1, &[value]) };
    world.apply(&append("a", 1, &["0"]));
    let id = world.view("a").id;
    world.apply_for(1, id, &at(1, "too early")).unwrap_err();
    world.apply(&at(1, "1"));
    world.apply_for(FEATURE_LEVEL, id, &at(2, "2")).unwrap();
    world.apply_for(FEATURE_LEVEL, id + 1, &at(3, "of another")).unwrap_err();
    world.apply_for(FEATURE_LEVEL, id, &at(3, "3")).unwrap();
    let again = with_topic_id(at(3, "3").request().unwrap(), id);
    let index = world.put(again.clone());
    world.machine.skip(index, &again);
    world.apply_for(FEATURE_LEVEL, id, &at(4, "4")).unwrap();
    world.apply(&append("a", 1, &["5"]));
    let expected: Vec<_> = (0..6).map(|offset: u64| (offset, name(&offset.to_string()))).collect();
    assert_eq!(records(&world.page("a", 0, 9_999, 99), 0), expected);
    let carry = world.spare(0).expect("the log exceeds the retained data");
    world.apply(&carry);
    assert_eq!(records(&world.page("a", 0, 9_999, 99), 0), expected, "after relocation");
}
