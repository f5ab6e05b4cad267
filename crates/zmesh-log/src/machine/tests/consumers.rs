//! Integration of consumer groups with the state machine. Their own logic is tested in
//! `log::consumers`.

use super::*;
use crate::consumers::{
    Delivered, GroupOptions, Outcome, Refusal as GroupRefusal, Settlement, Verdict,
};
use crate::consumers::{GroupCommand, GroupQuery, GroupResponse};

fn group(topic: &str, command: &GroupCommand) -> Command {
    Command::Group { topic: name(topic), command: command.encode() }
}

fn join(number: u64) -> GroupCommand {
    GroupCommand::Join { group: format!("g{number}"), name: "worker".to_owned() }
}

fn response(answer: &Answer) -> GroupResponse {
    let Answer::Group(bytes) = answer else { panic!("{answer:?}") };
    GroupResponse::decode(bytes).unwrap()
}

/// A consumer may join before the first record exists, wait for it, and receive it once.
#[test]
fn member_waits_for_records_and_gets_them() {
    let mut world = World::without_clock();
    let GroupResponse::Joined { member, .. } = response(&world.apply(&group("a", &join(1)))) else {
        panic!("not joined")
    };
    let query = GroupQuery::Ready { group: "g1".to_owned(), member }.encode();
    let ready = Query::Group { topic: name("a"), query }.encode().unwrap();
    assert_eq!(world.machine.poll_query(&ready, &world.log), None);
    // A lagging replica has neither the topic nor the consumer.
    assert_eq!(LogMachine::new().poll_query(&ready, &world.log), None);
    world.apply(&Command::Append(append("a", 1, &["x", "y"])));
    assert!(world.machine.poll_query(&ready, &world.log).is_some());
    let fetch = GroupCommand::Fetch { group: "g1".to_owned(), member, max: 9 };
    let mut effects = before(Feature::LogTime);
    let fetched = world.apply_with(&group("a", &fetch), &mut effects);
    let GroupResponse::Fetched(records) = response(&fetched) else { panic!("{fetched:?}") };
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
    let GroupResponse::Joined { member, .. } = response(&world.apply(&group("a", &join(1)))) else {
        panic!("not joined")
    };
    world.apply(&Command::Append(append("a", 1, &["x", "y"])));
    let fetch = group("a", &GroupCommand::Fetch { group: "g1".to_owned(), member, max: 1 });
    for grows in [false, true, false] {
        assert_eq!(world.machine.growth(&fetch.encode().unwrap()).is_some(), grows);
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
    world.apply_with(&Command::Delete { topic: name("a") }, &mut effects);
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
    let create = GroupCommand::Create { group: "g".to_owned(), start, options };
    let refused = response(&world.apply(&group("a", &create)));
    assert_eq!(refused, GroupResponse::Refused(GroupRefusal::InvalidOptions));
    let leave = GroupCommand::Leave { group: "g".to_owned(), member: 7 };
    assert_eq!(world.apply(&group("a", &leave)), Answer::Refused(Refusal::TopicUnknown));
    assert!(world.machine.is_empty());
}

/// Consumer groups are restored from a snapshot and count against the limit.
#[test]
fn groups_survive_a_snapshot() {
    let mut world = World::new();
    world.apply(&Command::Append(append("a", 1, &["x"])));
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
    let full = Answer::Refused(Refusal::GroupsFull { limit: CONSUMER_GROUPS_MAX as u64 });
    assert_eq!(world.apply(&group("b", &join(1))), full);
    let again = response(&world.apply(&group("a", &join(1))));
    assert!(
        matches!(again, GroupResponse::Joined { .. }),
        "an existing consumer group is exempt from the limit"
    );
}

/// Appends a record and fetches it as a new consumer of a new consumer group.
fn fetch_one(world: &mut World) -> (u64, Delivered) {
    world.apply(&Command::Append(append("a", 1, &["x"])));
    let joined = response(&world.apply(&group("a", &join(1))));
    let GroupResponse::Joined { member, .. } = joined else { panic!("{joined:?}") };
    let fetch = GroupCommand::Fetch { group: "g1".to_owned(), member, max: 1 };
    let fetched = response(&world.apply(&group("a", &fetch)));
    let GroupResponse::Fetched(records) = fetched else { panic!("{fetched:?}") };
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
        world.apply(&Command::Delete { topic: name("a") });
        let (other, again) = fetch_one(&mut world);
        assert_eq!(again, delivered, "the delivery numbers must collide");
        let mut settle = |member| {
            let Delivered { offset, delivery, .. } = delivered;
            let deliveries = vec![Settlement { offset, delivery }];
            let group_name = "g1".to_owned();
            let verdict = Verdict::Ack;
            let settle = GroupCommand::Settle { group: group_name, member, verdict, deliveries };
            response(&world.apply_with(&group("a", &settle), &mut Effects::at_level(level)))
        };
        assert_eq!(settle(member), GroupResponse::Settled(vec![outcome]), "at level {level}");
        if level > 1 {
            assert_eq!(settle(other), GroupResponse::Settled(vec![Outcome::Done]));
        }
    }
}
