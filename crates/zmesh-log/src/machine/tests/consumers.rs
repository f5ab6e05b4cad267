//! Integration of consumer groups with the state machine. Their own logic is tested in
//! `log::consumers`.

use super::*;
use crate::codec::Malformed;
use crate::consumers::table::{
    CreateGroup, FetchRecords, HasRecords, JoinGroup, LeaveGroup, SettleRecords,
};
use crate::consumers::{
    Delivered, GroupOptions, Outcome, Refusal as GroupRefusal, Settlement, Verdict,
};
use crate::log::table::{ChangeGroups, QueryGroups};

fn group(topic: &str, command: &impl Row<Error = Malformed>) -> ChangeGroups {
    ChangeGroups { topic: valid(topic), command: command.request().unwrap() }
}

fn join(number: u64) -> JoinGroup {
    JoinGroup { group: format!("g{number}"), name: "worker".to_owned() }
}

/// Joins the consumer group `g1` of the topic `a`, and returns the consumer's id.
fn new_consumer(world: &mut World) -> u64 {
    let (member, _) = JoinGroup::response(&world.apply(&group("a", &join(1)))).unwrap();
    member
}

/// A consumer may join before the first record exists, wait for it, and receive it once.
#[test]
fn member_waits_for_records_and_gets_them() {
    let mut world = World::without_clock();
    let member = new_consumer(&mut world);
    let query = HasRecords { group: "g1".to_owned(), member }.request().unwrap();
    let ready = QueryGroups { topic: valid("a"), query }.request().unwrap();
    assert_eq!(world.machine.poll_query(&ready, &world.log), None);
    // A lagging replica has neither the topic nor the consumer.
    assert_eq!(LogMachine::new().poll_query(&ready, &world.log), None);
    world.apply(&append("a", 1, &["x", "y"]));
    assert!(world.machine.poll_query(&ready, &world.log).is_some());
    let fetch = FetchRecords { group: "g1".to_owned(), member, max: 9 };
    let mut effects = before(Feature::LogTime);
    let records =
        FetchRecords::response(&world.apply_with(&group("a", &fetch), &mut effects)).unwrap();
    assert_eq!(records.iter().map(|record| record.offset).collect::<Vec<_>>(), [0, 1]);
    let set = effects.take_alarms();
    assert!(!set.is_empty(), "no timer would detect a failed consumer");
    for (id, alarm) in set {
        assert!(world.machine.alarms().contains(&alarm.unwrap()), "{id} is not listed");
    }
}

#[test]
fn fetch_needs_memory_only_beside_unfinished_records() {
    let mut world = World::new();
    let member = new_consumer(&mut world);
    world.apply(&append("a", 1, &["x", "y"]));
    let fetch = group("a", &FetchRecords { group: "g1".to_owned(), member, max: 1 });
    for grows in [false, true, false] {
        assert_eq!(world.machine.growth(&fetch.request().unwrap()).is_some(), grows);
        world.apply(&fetch);
    }
}

/// Deleting a topic also cancels the timers of its consumer groups.
#[test]
fn deleting_a_topic_deletes_its_consumer_groups() {
    let mut world = World::without_clock();
    world.apply(&group("a", &join(1)));
    let alarms: Vec<u64> = world.machine.alarms().iter().map(|alarm| alarm.id).collect();
    assert!(!alarms.is_empty());
    let mut effects = before(Feature::LogTime);
    world.apply_with(&DeleteTopic { topic: valid("a") }, &mut effects);
    let mut cleared: Vec<u64> = effects.take_alarms().into_iter().map(|(id, _)| id).collect();
    cleared.sort_unstable();
    assert_eq!(cleared, alarms);
    assert_eq!((world.machine.alarms(), world.machine.consumer_groups), (vec![], 0));
}

/// A rejected command has no effect, so it must not create the topic.
#[test]
fn refused_group_creates_no_topic() {
    let mut world = World::new();
    let options = GroupOptions { tries_max: 0, ..GroupOptions::default() };
    let start = crate::consumers::Start::First;
    let create = CreateGroup { group: "g".to_owned(), start, options };
    let refused = group_response::<CreateGroup>(&world.apply(&group("a", &create)));
    assert_eq!(refused, Err(GroupRefusal::InvalidOptions));
    let leave = LeaveGroup { group: "g".to_owned(), member: 7 };
    assert_eq!(world.try_apply(&group("a", &leave)), Err(Refusal::TopicUnknown));
    assert!(world.machine.is_empty());
}

/// Consumer groups are restored from a snapshot and count against the limit.
#[test]
fn groups_survive_a_snapshot() {
    let mut world = World::new();
    world.apply(&append("a", 1, &["x"]));
    for number in 0..3 {
        world.apply(&group("a", &join(number)));
    }
    let bytes = image_bytes(world.machine.snapshot());
    let mut restored = LogMachine::new();
    restored.restore(&mut &bytes[..]).unwrap();
    assert_eq!(restored, world.machine);
    assert_eq!(restored.consumer_groups, 3);
    for cut in 0..bytes.len() {
        assert!(restored.restore(&mut &bytes[..cut]).is_err(), "cut at {cut}");
    }
}

/// One client must not exhaust the replicas' memory with consumer groups.
#[test]
fn groups_of_all_topics_together_are_limited() {
    let mut world = World::new();
    world.apply(&group("a", &join(1)));
    world.machine.consumer_groups = CONSUMER_GROUPS_MAX;
    let full = Err(Refusal::GroupsFull { limit: CONSUMER_GROUPS_MAX as u64 });
    assert_eq!(world.try_apply(&group("b", &join(1))), full);
    let again = JoinGroup::response(&world.apply(&group("a", &join(1))));
    assert!(again.is_some(), "an existing consumer group is exempt from the limit");
}

/// Appends a record and fetches it as a new consumer of a new consumer group.
fn fetch_one(world: &mut World) -> (u64, Delivered) {
    world.apply(&append("a", 1, &["x"]));
    let member = new_consumer(world);
    let fetch = FetchRecords { group: "g1".to_owned(), member, max: 1 };
    let records = FetchRecords::response(&world.apply(&group("a", &fetch))).unwrap();
    (member, records[0])
}

/// Delivery numbers restart in each consumer group. A consumer of a deleted one must not
/// acknowledge another consumer's delivery, or that record would never be processed.
#[test]
fn consumer_of_deleted_group_cannot_settle() {
    // At feature level 1, the stale acknowledgement is mistaken for one from the new consumer.
    for (level, outcome) in
        [(1, Outcome::Done), (2, Outcome::Stale), (FEATURE_LEVEL, Outcome::Stale)]
    {
        let mut world = World::new();
        let (member, delivered) = fetch_one(&mut world);
        world.apply(&DeleteTopic { topic: valid("a") });
        let (other, again) = fetch_one(&mut world);
        assert_eq!(again, delivered, "the delivery numbers must collide");
        let mut settle = |member| {
            let Delivered { offset, delivery, .. } = delivered;
            let deliveries = vec![Settlement { offset, delivery }];
            let group_name = "g1".to_owned();
            let verdict = Verdict::Ack;
            let settle = SettleRecords { group: group_name, member, verdict, deliveries };
            group_response::<SettleRecords>(
                &world.apply_with(&group("a", &settle), &mut Effects::at_level(level)),
            )
        };
        assert_eq!(settle(member), Ok(vec![outcome]), "at level {level}");
        if level > 1 {
            assert_eq!(settle(other), Ok(vec![Outcome::Done]));
        }
    }
}
