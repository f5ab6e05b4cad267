//! Unit tests and reference-model tests of the log state machine.

use std::cell::Cell;
use std::time::Duration;

use zmesh_base::feature::Feature;
use zmesh_protocol::headers::Headers;

use super::*;
use crate::codec::{Encoding, Wire};
use crate::consumers::table::AsGroupRefusal;
use crate::control::{self, MirrorControl};
use crate::log::table::{
    AdvanceAge, AsRefusal, ClearCursor, ConfigureTopic, CopyRecords, CreateTopic, DeleteTopic,
    FindOffset, GetCursor, NextRelocation, RelocateRecords, SetCursor, TrimTopic, response_to,
};
use crate::log::{InvalidCommand, NamePrefix, Record, ValidName};
use crate::replica::{AppliedCommands, AppliedLogError, FEATURE_LEVEL, image_bytes};

/// The retained part of the Raft log.
#[derive(Default)]
struct Log {
    entries: BTreeMap<u64, Bytes>,
    first: u64,
    next: u64,
    /// Maximum entries per read.
    entries_per_read: usize,
    reads: Cell<usize>,
}

impl AppliedLog for Log {
    fn commands(&self, from: u64, bytes_max: u64) -> Result<AppliedCommands, AppliedLogError> {
        self.reads.set(self.reads.get() + 1);
        if from < self.first {
            return Err(AppliedLogError::Forgotten { first: self.first });
        }
        let mut past = AppliedCommands { commands: Vec::new(), next: from };
        let mut bytes = 0;
        for (index, command) in self.entries.range(from..) {
            bytes += command.len() as u64;
            let is_full = past.commands.len() >= self.entries_per_read || bytes > bytes_max;
            if is_full && !past.commands.is_empty() {
                return Ok(past);
            }
            past.commands.push((*index, command.clone()));
            past.next = index + 1;
        }
        past.next = self.next.max(from);
        Ok(past)
    }
}

/// A row of the log's tables.
trait LogRow: Row<Error = InvalidCommand> {}

impl<R: Row<Error = InvalidCommand>> LogRow for R {}

/// A state machine and its Raft log.
struct World {
    machine: LogMachine,
    log: Log,
}

impl World {
    fn new() -> Self {
        let mut world = Self::without_clock();
        world.machine.advance(Stamp { time: 1, step: None }, &mut effects());
        world
    }

    /// A log that has not applied a stamp, as at feature levels 1 to 3.
    fn without_clock() -> Self {
        let log = Log { next: 2, entries_per_read: usize::MAX, ..Log::default() };
        Self { machine: LogMachine::new(), log }
    }

    fn put(&mut self, command: Bytes) -> u64 {
        let index = self.log.next;
        self.log.entries.insert(index, command);
        self.log.next += 1;
        index
    }

    fn apply_bytes(&mut self, bytes: Bytes, effects: &mut Effects) -> Bytes {
        let index = self.put(bytes.clone());
        self.machine.apply(index, &bytes, effects)
    }

    fn try_apply_with<R: LogRow>(
        &mut self,
        command: &R,
        effects: &mut Effects,
    ) -> Result<R::Response, Refusal> {
        response_to::<R>(&self.apply_bytes(command.request().unwrap(), effects)).unwrap()
    }

    fn try_apply<R: LogRow>(&mut self, command: &R) -> Result<R::Response, Refusal> {
        self.try_apply_with(command, &mut effects())
    }

    /// Applies a command that must be accepted.
    #[track_caller]
    fn apply_with<R: LogRow>(&mut self, command: &R, effects: &mut Effects) -> R::Response {
        self.try_apply_with(command, effects).unwrap()
    }

    #[track_caller]
    fn apply<R: LogRow>(&mut self, command: &R) -> R::Response {
        self.apply_with(command, &mut effects())
    }

    /// Logs a command as a duplicate within its session, which is skipped.
    fn repeat(&mut self, command: &impl LogRow) {
        let bytes = command.request().unwrap();
        let index = self.put(bytes.clone());
        self.machine.skip(index, &bytes);
    }

    /// Truncates the entries that the state machine no longer needs.
    fn compact(&mut self) {
        self.log.first = self.machine.log_floor().unwrap_or(self.log.next);
        self.log.entries = self.log.entries.split_off(&self.log.first);
    }

    fn ask<R: LogRow>(&self, query: &R) -> Result<R::Response, Refusal> {
        response_to::<R>(&self.machine.query(&query.request().unwrap(), &self.log)).unwrap()
    }

    /// The relocation command that the state machine requests, if any.
    fn spare(&self, slack: u64) -> Option<RelocateRecords> {
        let parts = self.ask(&NextRelocation { slack }).unwrap();
        (!parts.is_empty()).then_some(RelocateRecords { parts })
    }

    fn page(&self, topic: &str, from: u64, bytes_max: u32, records_max: u32) -> Page {
        let read = Read { topic: name(topic), id: 0, from, bytes_max, records_max };
        self.ask(&ReadRecords { read, headers: None }).unwrap()
    }

    fn view(&self, topic: &str) -> TopicView {
        self.machine.topic(topic.as_bytes()).unwrap()
    }
}

fn effects() -> Effects {
    Effects::at_level(FEATURE_LEVEL)
}

/// Effects at the last level without a feature.
fn before(feature: Feature) -> Effects {
    Effects::at_level(feature.level() - 1)
}

fn append(topic: &str, timestamp: u64, values: &[&str]) -> Append {
    let records: Vec<_> = values.iter().map(|value| Record::new((*value).to_owned())).collect();
    append_records(topic, timestamp, &records)
}

fn append_records(topic: &str, timestamp: u64, records: &[Record]) -> Append {
    Append::new(topic.to_owned(), timestamp, records).unwrap()
}

fn name(topic: &str) -> Bytes {
    Bytes::from(topic.to_owned())
}

fn valid(topic: &str) -> ValidName {
    name(topic).try_into().unwrap()
}

fn name_prefix(prefix: &str) -> NamePrefix {
    name(prefix).try_into().unwrap()
}

/// The refusal that a response is, if any.
fn refusal_in(response: &Bytes) -> Option<Refusal> {
    AsRefusal::decode(response.clone()).ok()
}

/// The response of a consumer group to an `R`, which may be a refusal.
fn group_response<R: Row>(response: &Bytes) -> Result<R::Response, crate::consumers::Refusal> {
    R::response(response).ok_or_else(|| AsGroupRefusal::decode(response.clone()).unwrap())
}

/// The offsets and values of a page's records, starting at `from`.
fn records(page: &Page, from: u64) -> Vec<(u64, Bytes)> {
    let of = |batch: &Batch| {
        let records = batch.decode().unwrap().into_iter().map(|record| record.value);
        (batch.base..).zip(records).collect::<Vec<_>>()
    };
    page.batches.iter().flat_map(of).filter(|(offset, _)| *offset >= from).collect()
}

fn alarm(effects: &mut Effects) -> Option<Alarm> {
    effects.take_alarms().pop().and_then(|(_, alarm)| alarm)
}

/// Records are stored only in the Raft log and are returned unchanged.
#[test]
fn records_are_read_out_of_the_log_with_their_offsets() {
    let mut world = World::new();
    let first = world.try_apply(&append("a", 5, &["x", "y"]));
    assert_eq!(first, Ok(AppendedRange { id: 2, first: 0, next: 2 }));
    world.apply(&append("b", 6, &["other"]));
    world.apply(&append("a", 7, &["z"]));
    let page = world.page("a", 0, 1_000, 1_000);
    assert_eq!((page.id, page.first, page.next), (2, 0, 3));
    assert_eq!(page.batches[0].records, append("a", 0, &["x", "y"]).records, "re-encoded");
    assert_eq!(page.batches.iter().map(|batch| batch.timestamp).collect::<Vec<_>>(), [5, 7]);
    assert_eq!(records(&page, 1), [(1, name("y")), (2, name("z"))]);
    assert_eq!(world.page("a", 3, 1_000, 1_000).batches, [], "there is nothing yet");
}

/// A conditional append must fail if the topic changed after the producer read it.
#[test]
fn expected_offset_is_met_or_nothing_is_appended() {
    let mut world = World::new();
    let with = |expected| Append { expected: Some(expected), ..append("a", 1, &["x"]) };
    let mismatch = |current| Err(Refusal::OffsetMismatch { current });
    assert_eq!(world.try_apply(&with(1)), mismatch(0));
    assert!(world.machine.is_empty(), "a refused append has created a topic");
    assert_eq!(world.try_apply(&with(0)), Ok(AppendedRange { id: 3, first: 0, next: 1 }));
    assert_eq!(world.try_apply(&with(0)), mismatch(1));
    assert_eq!(world.try_apply(&with(1)), Ok(AppendedRange { id: 3, first: 1, next: 2 }));
    assert_eq!(records(&world.page("a", 0, 99, 99), 0), [(0, name("x")), (1, name("x"))]);
}

/// The first append creates the topic unless `must_exist` is set.
#[test]
fn append_creates_its_topic_unless_it_must_exist() {
    let mut world = World::new();
    let strict = Append { must_exist: true, ..append("a", 1, &["x"]) };
    assert_eq!(world.try_apply(&strict), Err(Refusal::TopicUnknown));
    world.apply(&append("a", 1, &["x"]));
    assert_eq!(world.view("a").options, TopicOptions::default());
    assert!(matches!(world.try_apply(&strict), Ok(AppendedRange { first: 1, .. })));
    let options = TopicOptions { record_bytes_max: 3, ..TopicOptions::default() };
    let create = |options| CreateTopic { topic: valid("a"), options };
    assert_eq!(world.try_apply(&create(options)), Err(Refusal::TopicExists));
    let same = world.try_apply(&create(TopicOptions::default()));
    assert_eq!(same, Ok(world.view("a")), "a retry must not fail");
    world.apply(&ConfigureTopic { topic: valid("a"), options });
    let large = world.try_apply(&append("a", 1, &["four"]));
    assert_eq!(large, Err(Refusal::TooLarge { limit: 3 }));
}

/// Offsets restart in a recreated topic, so readers of the old one must not continue in it.
#[test]
fn recreated_topic_has_a_new_id() {
    let mut world = World::new();
    world.apply(&append("a", 1, &["x", "y"]));
    let old = world.view("a").id;
    world.apply(&DeleteTopic { topic: valid("a") });
    assert_eq!(world.machine.log_floor(), None);
    world.apply(&append("a", 1, &["z"]));
    let read = |id| Read { topic: name("a"), id, from: 0, bytes_max: 99, records_max: 99 };
    assert_eq!(
        world.ask(&ReadRecords { read: read(old), headers: None }),
        Err(Refusal::TopicUnknown)
    );
    let page = world.ask(&ReadRecords { read: read(world.view("a").id), headers: None }).unwrap();
    assert_eq!(records(&page, 0), [(0, name("z"))]);
    // A lagging replica waits for the requested incarnation. A replica that already has a later
    // incarnation reports the requested one as deleted.
    let poll = |id| {
        world.machine.poll_query(
            &ReadRecords { read: read(id), headers: None }.request().unwrap(),
            &world.log,
        )
    };
    assert!(poll(world.view("a").id + 1).is_none());
    assert!(poll(old).is_some());
}

/// Older releases reject records with headers, so all members must reject them while a voter runs
/// an older release. Readers on older releases receive the records without headers.
#[test]
fn headers_require_support_from_all_members() {
    let headers = Headers::from_pairs([("tenant", "a")]).unwrap();
    let plain = Record::with_key("k", "v");
    let records = [plain.clone().into(), plain.clone().with_headers(headers)];
    let append = Append::with_headers("a", 1, &records).unwrap();
    let mut world = World::new();
    for level in 1..Feature::RecordHeaders.level() {
        let refused = world.try_apply_with(&append, &mut Effects::at_level(level));
        assert_eq!(refused, Err(Refusal::Records), "level {level}");
        assert!(world.machine.is_empty());
    }
    assert!(world.try_apply(&append).is_ok());
    let read = Read { topic: name("a"), id: 0, from: 0, bytes_max: 999, records_max: 99 };
    for (headers, expected) in [(Some(()), records.to_vec()), (None, vec![plain.into(); 2])] {
        let page = world.ask(&ReadRecords { read: read.clone(), headers }).unwrap();
        assert_eq!(page.batches[0].decode_with_headers(), Ok(expected));
    }
}

/// Rejected and duplicate appends remain in the log and must not be read as records.
#[test]
fn rejected_and_duplicate_appends_are_skipped() {
    let mut world = World::new();
    let first = append("a", 1, &["x"]);
    world.apply(&first);
    world.repeat(&first);
    let damaged = Append { records: Bytes::from_static(b"\x01"), ..append("a", 1, &["x"]) };
    let refused = world.try_apply(&damaged);
    assert_eq!(refused, Err(Refusal::Records));
    world.apply(&append("a", 1, &["y"]));
    world.repeat(&first);
    assert_eq!(records(&world.page("a", 0, 999, 99), 0), [(0, name("x")), (1, name("y"))]);
    let index = world.put(Bytes::from_static(b"\x01\x01"));
    let entry = world.log.entries[&index].clone();
    let answer = world.machine.apply(index, &entry, &mut effects());
    assert_eq!(refusal_in(&answer), Some(Refusal::Name));
}

/// A page respects the reader's limits, except that an oversized batch is returned on its own.
#[test]
fn page_has_at_least_one_batch_and_respects_limits() {
    let mut world = World::new();
    for value in ["aaaa", "bbbb", "cccc"] {
        world.apply(&append("a", 1, &[value]));
    }
    let found =
        |bytes_max, records_max| records(&world.page("a", 0, bytes_max, records_max), 0).len();
    assert_eq!(found(0, 0), 1);
    assert_eq!(found(2 * 34, 9), 2);
    assert_eq!(found(2 * 34 - 1, 9), 1);
    assert_eq!(found(1_000, 2), 2);
    assert_eq!(found(u32::MAX, u32::MAX), 3);
}

/// Retention by count keeps exactly the configured number of newest records.
#[test]
fn retention_by_count_is_exact_and_by_bytes_keeps_enough() {
    let mut world = World::new();
    let options = TopicOptions { records: Some(3), ..TopicOptions::default() };
    world.apply(&CreateTopic { topic: valid("a"), options });
    let options = TopicOptions { bytes: Some(10_000), ..TopicOptions::default() };
    world.apply(&CreateTopic { topic: valid("b"), options });
    let value = "v".repeat(100);
    for _ in 0..500 {
        world.apply(&append("a", 1, &["x"]));
        world.apply(&append("b", 1, &[&value]));
    }
    world.compact();
    let view = world.view("a");
    assert_eq!((view.first, view.next), (497, 500));
    let read = |from| ReadRecords {
        read: Read { topic: name("a"), id: 0, from, bytes_max: 9, records_max: 9 },
        headers: None,
    };
    let old = world.ask(&read(496));
    assert_eq!(old, Err(Refusal::OffsetTooOld { first: 497 }));
    assert_eq!(records(&world.page("a", 497, 999, 9), 497).len(), 3);
    let view = world.view("b");
    assert!((10_000..10_000 + 5_000).contains(&view.bytes), "{view:?}");
    assert!(world.log.entries.len() < 300, "the log retains unneeded entries");
    assert!(!records(&world.page("b", view.first, 9_999, 999), view.first).is_empty());
}

/// A record is retained for its full age regardless of clock step alignment, and removed soon
/// after. A duplicate clock command has no effect.
#[test]
fn record_expires_soon_after_its_age() {
    for age in [1_u64, 5, 80, 1_000] {
        let mut world = World::without_clock();
        let mut effects = before(Feature::LogTime);
        let age = Duration::from_secs(age);
        let options = TopicOptions { age: Some(age), ..TopicOptions::default() };
        world.apply_with(&CreateTopic { topic: valid("a"), options }, &mut effects);
        let mut next = alarm(&mut effects).unwrap();
        assert_eq!(world.machine.alarms(), [next.clone()]);
        world.apply(&append("a", 1, &["x"]));
        // The timer was set before the append, so assume the worst case: it fires right after the
        // append.
        let mut passed = Duration::ZERO;
        let mut is_first = true;
        while world.view("a").first == 0 {
            passed += if is_first { Duration::ZERO } else { next.after };
            is_first = false;
            assert!(passed < age * 2 + Duration::from_secs(3), "never expired");
            let command = peek::<AdvanceAge>(&next.command).unwrap();
            let before = world.machine.clock;
            world.apply_with(&command, &mut effects);
            next = alarm(&mut effects).unwrap();
            let after = world.machine.clock;
            assert!(after > before);
            world.apply(&command);
            assert_eq!(world.machine.clock, after, "two leaders have counted the same time");
        }
        assert!(passed >= age, "gone after {passed:?} of {age:?}");
        assert_eq!(world.machine.log_floor(), None);
        world.apply_with(&DeleteTopic { topic: valid("a") }, &mut effects);
        assert_eq!(alarm(&mut effects), None, "no topic needs the clock");
        assert_eq!(world.machine.alarms(), []);
    }
}

/// The search must not assume that producer clocks are monotonic.
#[test]
fn offset_by_time_finds_first_record_at_or_after_it() {
    let mut world = World::new();
    for (timestamp, value) in [(10, "a"), (30, "b"), (20, "c"), (40, "d")] {
        world.apply(&append("a", timestamp, &[value]));
        // Starts a new point, so that some timestamps fall between points.
        world.repeat(&append("a", timestamp, &[value]));
    }
    let find = |timestamp| world.ask(&FindOffset { topic: valid("a"), timestamp });
    for (timestamp, offset) in
        [(0, 0), (10, 0), (11, 1), (20, 1), (30, 1), (31, 3), (40, 3), (41, 4)]
    {
        assert_eq!(find(timestamp), Ok(offset), "{timestamp}");
    }
    world.apply(&TrimTopic { topic: valid("a"), before: 2 });
    let find = |timestamp| world.ask(&FindOffset { topic: valid("a"), timestamp });
    assert_eq!(find(0), Ok(2));
}

/// Cursors keep their stored values, even when the records are trimmed.
#[test]
fn cursors_are_set_compared_listed_and_cleared() {
    let mut world = World::new();
    let set = |cursor: &str, expected, offset| SetCursor {
        topic: valid("a"),
        cursor: valid(cursor),
        expected,
        offset,
    };
    assert_eq!(world.try_apply(&set("c", Expected::Any, 1)), Err(Refusal::TopicUnknown));
    world.apply(&append("a", 1, &["x"]));
    let missing = world.try_apply(&set("c", Expected::Offset(0), 1));
    assert_eq!(missing, Err(Refusal::CursorMissing));
    assert_eq!(world.try_apply(&set("c", Expected::Absent, 1)), Ok(()));
    let current = Err(Refusal::CursorMismatch { current: 1 });
    assert_eq!(world.try_apply(&set("c", Expected::Absent, 2)), current);
    assert_eq!(world.try_apply(&set("c", Expected::Offset(0), 2)), current);
    assert_eq!(world.try_apply(&set("c", Expected::Offset(1), 2)), Ok(()));
    assert_eq!(world.try_apply(&set("b", Expected::Any, 9)), Ok(()));
    let list = |after: &str, limit| {
        world.ask(&ListCursors { topic: valid("a"), after: name_prefix(after), limit })
    };
    let b = (name("b"), 9);
    let c = (name("c"), 2);
    assert_eq!(list("", 9), Ok(NamedPage { rows: vec![b.clone(), c.clone()], more: false }));
    assert_eq!(list("", 1), Ok(NamedPage { rows: vec![b], more: true }));
    assert_eq!(list("b", 1), Ok(NamedPage { rows: vec![c], more: false }));
    let get = |world: &World| world.ask(&GetCursor { topic: valid("a"), cursor: valid("c") });
    world.apply(&TrimTopic { topic: valid("a"), before: 1 });
    assert_eq!(get(&world), Ok(Some(2)));
    world.apply(&ClearCursor { topic: valid("a"), cursor: valid("c") });
    assert_eq!(get(&world), Ok(None));
    assert_eq!(world.machine.cursors, 1);
    world.apply(&DeleteTopic { topic: valid("a") });
    assert_eq!(world.machine.cursors, 0);
}

/// A client that creates many cursors must not exhaust the replicas' memory.
#[test]
fn cursors_are_limited() {
    let mut world = World::new();
    world.apply(&append("a", 1, &["x"]));
    let set = |number: usize| SetCursor {
        topic: valid("a"),
        cursor: valid(&number.to_string()),
        expected: Expected::Any,
        offset: 0,
    };
    for number in 0..TOPIC_CURSORS_MAX {
        assert_eq!(world.try_apply(&set(number)), Ok(()));
    }
    let limit = TOPIC_CURSORS_MAX as u64;
    let full = Err(Refusal::CursorsFull { limit });
    assert_eq!(world.try_apply(&set(TOPIC_CURSORS_MAX)), full);
    assert_eq!(
        world.try_apply(&set(0)),
        Ok(()),
        "an existing cursor does not count against the limit"
    );
}

/// Topics are listed in pages and filtered by prefix.
#[test]
fn topics_are_listed_in_pages() {
    let mut world = World::new();
    for topic in ["a", "b.1", "b.2", "b.3", "c"] {
        world.apply(&append(topic, 1, &["x"]));
    }
    let list = |prefix: &str, after: &str, limit| {
        let query = ListTopics { prefix: name_prefix(prefix), after: name_prefix(after), limit };
        let NamedPage { rows: topics, more } = world.ask(&query).unwrap();
        let names = topics.into_iter().map(|(topic, _)| String::from_utf8(topic.to_vec()).unwrap());
        (names.collect::<Vec<_>>(), more)
    };
    assert_eq!(list("", "", 9).0.len(), 5);
    assert_eq!(list("b", "", 2), (vec!["b.1".to_owned(), "b.2".to_owned()], true));
    assert_eq!(list("b", "b.2", 2), (vec!["b.3".to_owned()], false));
    assert_eq!(list("b", "c", 2), (vec![], false));
    assert_eq!(list("", "b.3", 0), (vec!["c".to_owned()], false), "a page is never empty");
}

/// A replica restored from a snapshot may lack records, and must report that.
#[test]
fn replica_without_the_entries_reports_behind() {
    let mut world = World::new();
    world.apply(&append("a", 1, &["x"]));
    world.log.entries = BTreeMap::new();
    world.log.first = 7;
    let read = Read { topic: name("a"), id: 0, from: 0, bytes_max: 9, records_max: 9 };
    let behind = Err(Refusal::Behind { first: 7 });
    assert_eq!(world.ask(&ReadRecords { read: read.clone(), headers: None }), behind);
    // A log that differs from what was applied must not yield wrong offsets.
    world.log.first = 0;
    assert_eq!(world.ask(&ReadRecords { read, headers: None }), Err(Refusal::Damaged));
}

/// Reading one topic among many interleaved ones takes a bounded number of log reads.
#[test]
fn reads_of_one_topic_among_many_stay_short() {
    let mut world = World::new();
    world.log.entries_per_read = 4_096;
    let value = "v".repeat(120);
    for _ in 0..20 {
        for topic in 0..500 {
            world.apply(&append(&format!("t{topic}"), 1, &[&value]));
        }
    }
    world.log.reads.set(0);
    assert_eq!(records(&world.page("t7", 0, 1_000_000, 1_000), 0).len(), 20);
    assert!(world.log.reads.get() <= 20, "{} reads", world.log.reads.get());
}

/// A truncated or modified snapshot must not be misread.
#[test]
fn damaged_snapshot_is_refused_and_the_state_stays() {
    let mut world = World::new();
    world.apply(&append("a", 1, &["x"]));
    world.apply(&SetCursor {
        topic: valid("a"),
        cursor: valid("c"),
        expected: Expected::Any,
        offset: 3,
    });
    world.repeat(&append("a", 1, &["x"]));
    world.apply(&append("a", 1, &["x", "y"]));
    let snapshot = image_bytes(world.machine.snapshot());
    let before = world.machine.clone();
    for cut in 0..snapshot.len() {
        assert!(world.machine.restore(&mut &snapshot[..cut]).is_err(), "cut at {cut}");
    }
    let mut long = snapshot.clone();
    long.push(0);
    assert!(world.machine.restore(&mut &long[..]).is_err());
    assert_eq!(world.machine, before);
    for at in 0..snapshot.len() {
        let mut changed = snapshot.clone();
        changed[at] ^= 0x81;
        // The snapshot is either rejected or re-encodes to the same bytes. It never panics.
        let mut machine = LogMachine::new();
        if machine.restore(&mut &changed[..]).is_ok() {
            assert_eq!(image_bytes(machine.snapshot()), changed, "changed at {at}");
        }
    }
}

mod compacted;
mod consumers;
mod controlled;
mod copied;
mod indexed;
mod limited;
mod model;
mod ordered;
mod paged;
mod recreated;
mod relocated;
mod scheduled;

/// Each change of the shortest age limit changes the step in which age is counted.
#[test]
fn records_expire_on_time_while_topics_with_a_shorter_age_come_and_go() {
    let mut world = World::new();
    let aged =
        |seconds| TopicOptions { age: Some(Duration::from_secs(seconds)), ..Default::default() };
    world.apply(&CreateTopic { topic: valid("keep"), options: aged(80) });
    world.apply(&append("keep", 1, &["x"]));
    let start = world.machine.time.time;
    for turn in 1..=240 {
        world.machine.advance(Stamp { time: start + turn * 400, step: None }, &mut effects());
        if turn % 2 == 0 {
            world.apply(&DeleteTopic { topic: valid("brief") });
        } else {
            world.apply(&CreateTopic { topic: valid("brief"), options: aged(8) });
        }
        assert!(turn >= 200 || world.view("keep").first == 0, "expired after {turn} turns");
    }
    assert_eq!(world.view("keep").first, 1);
}
