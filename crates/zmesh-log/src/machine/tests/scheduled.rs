//! Tests of scheduled records.

use super::*;
use crate::log::table::{
    CancelScheduled, CopyScheduled, ListScheduled, NextRelease, ScheduleRecords,
};
use crate::log::{Compaction, SCHEDULED_HEADER, record};
use crate::schedule::Due;

const START: u64 = 1_800_000_000_000;

impl World {
    fn with_clock() -> Self {
        let mut world = Self::new();
        world.pass_to(START);
        world
    }

    /// Advances the clock, and runs the ticks that the leader would propose.
    fn pass_to(&mut self, time: u64) {
        let effects = &mut effects();
        self.machine.advance(Stamp { time, step: None }, effects);
        while self.machine.next_timer(0).is_some_and(|due| due <= time) {
            self.machine.tick(self.log.next, effects);
        }
    }

    fn submit_bytes(&mut self, command: &Bytes) -> Bytes {
        let index = self.put(command.clone());
        self.machine.apply(index, command, &mut effects())
    }

    fn try_schedule(&mut self, topic: &str, due: Due, values: &[&str]) -> Result<u64, Refusal> {
        let Append { count, records, .. } = append(topic, 0, values);
        let add = ScheduleRecords { topic: valid(topic), must_exist: false, due, count, records };
        self.try_apply(&add).map(|first| first.id)
    }

    fn schedule(&mut self, topic: &str, delay: u64, values: &[&str]) -> u64 {
        self.try_schedule(topic, Due::After(delay), values).unwrap()
    }

    fn cancel(&mut self, topic: &str, id: u64) -> bool {
        let cancel = CancelScheduled { topic: valid(topic), mirror: 0, ids: vec![id] };
        self.try_apply(&cancel) == Ok(1)
    }

    fn next_release(&self) -> Option<Bytes> {
        let query = NextRelease { turn: 0 }.request().unwrap();
        let response = self.machine.poll_query(&query, &self.log)?;
        Some(NextRelease::response(&response).unwrap())
    }

    fn release_all(&mut self) {
        while let Some(command) = self.next_release() {
            self.submit_bytes(&command);
        }
    }

    fn values(&self, topic: &str) -> Vec<Bytes> {
        let page = self.page(topic, self.view(topic).first, u32::MAX, u32::MAX);
        records(&page, 0).into_iter().map(|(_, value)| value).collect()
    }

    /// Reads a topic with its headers.
    fn batches(&self, topic: &str) -> Vec<Batch> {
        let read = Read { topic: name(topic), id: 0, from: 0, bytes_max: 9_999, records_max: 99 };
        self.ask(&ReadRecords { read, headers: Some(()) }).unwrap().batches
    }

    /// Replaces the state with its snapshot, which must be equal.
    fn restart(&mut self) {
        let mut restored = LogMachine::new();
        restored.restore(&mut &image_bytes(self.machine.snapshot())[..]).unwrap();
        assert_eq!(restored, self.machine);
        self.machine = restored;
    }
}

#[test]
fn records_are_appended_once_in_due_order_and_never_early() {
    let mut world = World::with_clock();
    world.schedule("t", 200, &["late"]);
    let id = world.schedule("t", 100, &["a", "b"]);
    world.apply(&append("t", 1, &["now"]));
    world.pass_to(START + 100);
    assert_eq!(world.next_release(), None, "the stamp may have been rounded down");
    world.pass_to(START + 101);
    world.restart();
    let release = world.next_release().unwrap();
    world.submit_bytes(&release);
    world.submit_bytes(&release);
    world.apply(&append("t", 1, &["next"]));
    world.pass_to(START + 201);
    world.release_all();
    assert_eq!(world.values("t"), ["now", "a", "b", "next", "late"]);
    let batch = world.batches("t").remove(2);
    let headers = batch.decode_with_headers().unwrap().remove(0).headers;
    assert_eq!(headers.get(SCHEDULED_HEADER), Some(&*(id + 1).to_string()));
    assert_eq!((batch.timestamp, world.machine.next_timer(0)), (START + 100, None));
}

/// A cancellation may be applied between the leader's read and its release.
#[test]
fn cancelled_record_is_never_appended() {
    let mut world = World::with_clock();
    let id = world.schedule("t", 0, &["a", "b"]);
    world.pass_to(START + 1);
    let stale = world.next_release().unwrap();
    assert!(world.cancel("t", id) && !world.cancel("t", id));
    world.submit_bytes(&stale);
    world.release_all();
    assert_eq!(world.values("t"), ["b"]);
    assert!(!world.cancel("t", id + 1));
}

#[test]
fn backlog_is_released_in_bounded_steps_beside_other_topics() {
    let mut world = World::with_clock();
    world.schedule("backlog", 0, &["x"; 5_000]);
    world.schedule("other", 5, &["y"]);
    world.pass_to(START + 6);
    world.submit_bytes(&world.next_release().unwrap());
    assert_eq!((world.view("backlog").next, world.values("other")), (512, vec![name("y")]));
    world.release_all();
    assert_eq!(world.values("backlog").len(), 5_000);
}

#[test]
fn distant_records_do_not_pin_the_log() {
    let mut world = World::with_clock();
    let filler = "x".repeat(100_000);
    let values: Vec<String> = (0..300).map(|number| format!("{number:01000}")).collect();
    let values: Vec<&str> = values.iter().map(String::as_str).collect();
    for batch in values.chunks(100) {
        world.schedule("t", 1_000, batch);
        for _ in 0..30 {
            world.apply(&append("busy", 1, &[&filler]));
        }
        world.apply(&TrimTopic { topic: valid("busy"), before: u64::MAX });
        let end = world.log.next;
        while let Some(carry) = world.spare(1 << 20) {
            world.apply(&carry);
            world.compact();
            world.restart();
        }
        assert!(world.log.first >= end);
    }
    world.pass_to(START + 1_001);
    world.release_all();
    assert_eq!(world.values("t"), values);
}

/// A sweep that waited for the newest record would never return to the oldest.
#[test]
fn relocation_ends_while_records_keep_arriving() {
    let mut world = World::with_clock();
    let filler = "x".repeat(1_000_000);
    for _ in 0..3 {
        world.schedule("t", 1_000, &["old"]);
        for _ in 0..3 {
            world.apply(&append("busy", 1, &[&filler]));
        }
        world.apply(&TrimTopic { topic: valid("busy"), before: u64::MAX });
        let end = world.log.next;
        for _ in 0..4 {
            let Some(carry) = world.spare(1 << 20) else { break };
            world.schedule("t", 1_000, &["new"]);
            world.apply(&carry);
            world.restart();
        }
        assert!(world.machine.log_floor() >= Some(end));
    }
}

#[test]
fn accepted_records_survive_trim_and_new_options_but_not_deletion() {
    let mut world = World::with_clock();
    world.schedule("t", 1, &["no key"]);
    let old = world.schedule("gone", 1, &["x"]);
    world.apply(&TrimTopic { topic: valid("t"), before: u64::MAX });
    let compaction = Some(Compaction::default());
    let options = TopicOptions { compaction, record_bytes_max: 1, ..TopicOptions::default() };
    world.apply(&ConfigureTopic { topic: valid("t"), options });

    assert_eq!(world.try_schedule("t", Due::After(1), &["x"]), Err(Refusal::KeyMissing));
    world.apply(&DeleteTopic { topic: valid("gone") });
    world.schedule("gone", 1, &["new"]);
    assert!(!world.cancel("gone", old), "an id was used again");
    world.pass_to(START + 2);
    world.release_all();
    assert_eq!([world.values("t"), world.values("gone")], [["no key"], ["new"]]);
    world.restart();
}

#[test]
fn past_time_means_now_and_an_absurd_one_changes_nothing() {
    let mut world = World::with_clock();
    for due in [Due::At(START * 1_000), Due::At(u64::MAX), Due::After(u64::MAX)] {
        let refused = world.try_schedule("t", due, &["x"]);
        assert_eq!(refused, Err(Refusal::ScheduleTooFar));
    }
    assert!(world.machine.is_empty());
    world.try_schedule("t", Due::At(1), &["x"]).unwrap();
    assert_eq!(world.machine.next_timer(0), Some(START + 1));
}

#[test]
fn commands_are_unknown_without_the_clock() {
    let refused = World::without_clock().try_schedule("t", Due::After(1), &["x"]);
    assert_eq!(refused, Err(Refusal::Invalid));
}

/// The source has appended one of two overdue records when the mirror is promoted.
#[test]
fn promoted_mirror_appends_exactly_what_its_source_has_not() {
    let mut source = World::with_clock();
    let mut target = World::with_clock();
    source.schedule("t", 1, &["a"]);
    source.schedule("t", 5, &["b"]);
    let list = ListScheduled { topic: valid("t"), after: 0, limit: 9, with_records: true };
    let listing = source.machine.query(&list.request().unwrap(), &source.log);
    let items = ListScheduled::response(&listing).unwrap().items;
    assert_eq!(record::first(&items[1].records).unwrap().record.value, "b");
    let control = |id, action| MirrorControl { topic: name("t"), id, action }.encode();
    let options = TopicOptions::default();
    target.submit_bytes(&control(0, control::MirrorAction::Begin { aside: None, options }));
    let id = target.view("t").id;
    let copy = CopyScheduled { topic: valid("t"), id, mirror_end: Some(0), items };
    target.submit_bytes(&copy.request().unwrap());
    source.pass_to(START + 2);
    source.release_all();
    target.pass_to(START + 9);
    assert_eq!(target.next_release(), None, "a mirror appends nothing of its own");
    let batches = source.batches("t");
    target
        .submit_bytes(&CopyRecords { topic: valid("t"), id, next: 0, batches }.request().unwrap());
    target.submit_bytes(&control(id, control::MirrorAction::Promote { next: 1 }));
    target.release_all();
    assert_eq!(target.values("t"), ["a", "b"]);
}
