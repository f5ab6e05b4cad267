//! An indexed topic at its limits, and where native clients meet it.

use super::*;
use crate::consumers::Start;
use crate::consumers::table::CreateWithPolicy;
use crate::log::subjects::filter::{any_overlap, overlap};
use crate::schedule::Due;
use crate::subjects::IndexPager;
use crate::wal::{Disk, MemoryDisk};

impl World {
    fn refusal(&mut self, row: &impl Row<Error = InvalidCommand>) -> Option<Refusal> {
        self.try_apply(row).err()
    }

    fn add_group(&mut self, group: &str, set: impl FnOnce(&mut GroupDefinition)) {
        let mut definition = Box::default();
        let start = GroupStart::Offset(0);
        set(&mut definition);
        let topic = valid("t");
        let group = valid(group);
        let verdict = self.run(DefineGroup { topic, group, start, definition, replaces: None });
        assert!(matches!(verdict, GroupVerdict::Defined(_)), "{verdict:?}");
    }

    fn redefine(&mut self, change: impl FnOnce(&mut SubjectOptions)) -> Option<Refusal> {
        let index = self.machine.topics[&name("t")].subjects.as_ref();
        let replaces = index.map(|it| Box::new(it.head.options.clone()));
        let topic = valid("t");
        let mut options = replaces.clone().unwrap_or_default();
        change(&mut options);
        self.refusal(&DefineSubjects {
            topic,
            first: 0,
            deadline: 0,
            options,
            replaces,
            adopts: None,
            is_restore: false,
        })
    }

    fn schedule_soon(&mut self, values: &[&str]) -> Option<Refusal> {
        self.pass(1);
        let Append { count, records, .. } = append("t", 0, values);
        let due = Due::After(1);
        self.refusal(&ScheduleRecords { topic: valid("t"), must_exist: false, due, count, records })
    }

    fn release_due(&mut self) {
        self.pass(10);
        let release = self.get(NextRelease { turn: 0 });
        self.apply_bytes(release, &mut effects());
    }

    fn offsets(&self) -> Vec<u64> {
        self.contents().iter().map(|it| it.0).collect()
    }
}

pub(super) fn taking(group: &str, records: u32) -> ExchangeRecords {
    let demand =
        Some(RecordDemand { records, bytes: u64::MAX, record_overhead: 0, takes_one: true });
    ExchangeRecords { topic: valid("t"), group: valid(group), id: 0, verdicts: vec![], demand }
}

fn native(records: &[(WithHeaders, AppendTerms)]) -> Append {
    Append::with_headers("t", 0, &Vec::from_iter(records.iter().map(|it| it.0.clone()))).unwrap()
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(zmesh_base::tier::scale(64, 1_024)))]

    #[test]
    fn native_append_is_stored_exactly_if_each_record_would_be(
        [bytes, records, subject_records] in prop::array::uniform3(prop::option::of(1..4_u64)),
        rejects in any::<(bool, bool)>(),
        batches in prop::collection::vec(prop::collection::vec((0..3_usize, 0..20_usize), 1..4), 1..9),
    ) {
        let mut options = SubjectOptions::default();
        (options.records, options.subject_records) = (records, subject_records);
        (options.rejects_when_full, options.rejects_when_subject_full) = rejects;
        options.bytes = bytes.map(|it| it * 30);
        let mut world = World::indexed(&options);
        let mut oracle = World::indexed(&options);
        for batch in batches {
            let batch = Vec::from_iter(batch.iter().map(|it| plain(SUBJECTS[it.0].into(), it.1)));
            let before = oracle.machine.clone();
            let outcomes = oracle.offer(batch.clone());
            let expected = match outcomes.iter().filter(|it| matches!(it, AppendOutcome::Stored(_))).count() {
                0 => Some(Refusal::TopicFull),
                stored => (stored < batch.len()).then_some(Refusal::NoRoomForAll),
            };
            if expected.is_some() {
                oracle.machine = before;
            }
            assert_eq!(world.refusal(&native(&batch)), expected);
            let present = oracle.get(ListPresent { topic: valid("t"), id: 0, from: 0 });
            assert_eq!(world.offsets(), Vec::from_iter(present.into_iter().flatten()));
        }
    }

    #[test]
    fn lists_overlap_exactly_if_a_pair_does(
        lists in prop::array::uniform2(prop::collection::vec(r"((a|ab|\*)\.){0,2}(a|ab|b|\*|>)", 0..4)),
    ) {
        let [some, others] = lists.map(|it| Vec::from_iter(it.into_iter().map(Bytes::from)));
        let expected = some.iter().any(|one| others.iter().any(|other| overlap(one, other)));
        assert_eq!(any_overlap(&some, &others), expected);
    }
}

#[test]
fn definition_adopts_all_early_records_or_none() {
    let mut world = World::new();
    let mut standby = World::new();
    let early = [plain("a".into(), 3), plain("b".into(), 5)];
    let id = world.run(native(&early[..1])).id;
    let stray = AppendEach { id: 0, terms: vec![], append: native(&early) };
    assert_eq!(world.refusal(&stray), Some(Refusal::NoSubjects));
    world.run(native(&early[1..]));
    standby.machine.stand_by();
    standby.follow(&world, &LogMachine::new());
    let cut = world.machine.clone();
    let before = world.contents();
    let define = |known: usize, limit| {
        let mut options = Box::<SubjectOptions>::default();
        options.records = Some(limit);
        options.retention = SubjectRetention::Interest;
        let records = early[..known].iter().map(|it| RecordOutline::new(it.0.clone(), 0).unwrap());
        let adopts = Some(TopicOutline { id, first: 0, records: records.collect() }.into());
        DefineSubjects {
            topic: valid("t"),
            first: 0,
            deadline: 0,
            options,
            replaces: None,
            adopts,
            is_restore: false,
        }
    };
    assert_eq!(world.refusal(&define(1, 9)), Some(Refusal::OffsetMismatch { current: 2 }));
    assert_eq!(world.refusal(&define(2, 1)), Some(Refusal::NoSubjects));
    let status = world.run(define(2, 9));
    assert_eq!((status.subjects, status.bytes, world.contents()), (2, 10, before));
    world.add_group("g", |_| ());
    world.offer(vec![plain("c".into(), 1)]);
    world.reopen();
    assert_eq!(
        (world.run(taking("g", 9)).unwrap().records.len(), world.offsets()),
        (3, vec![0, 1, 2])
    );
    standby.follow(&world, &cut);
    assert_eq!(standby.digests(), world.digests());
}

#[test]
fn empty_topic_in_use_gets_no_index_that_would_discard_its_work() {
    // Whether the options are refused with a consumer group, and with a scheduled record.
    let check = |change: fn(&mut SubjectOptions), expected: [bool; 2]| {
        let mut consumed = World::new();
        let mut scheduled = World::new();
        let group = "g".to_owned();
        let start = Start::First;
        let (options, policy) = Default::default();
        let command = CreateWithPolicy { group, start, options, policy }.request().unwrap();
        consumed.apply(&ChangeGroups { topic: valid("t"), command });
        assert_eq!(scheduled.schedule_soon(&["a", "b"]), None);
        let refusals = [consumed.redefine(change), scheduled.redefine(change)];
        assert_eq!(refusals, expected.map(|it| it.then_some(Refusal::NoSubjects)));
    };
    check(|_| (), [false; 2]);
    check(|it| it.retention = SubjectRetention::WorkQueue, [false; 2]);
    check(|it| (it.records, it.rejects_when_full) = (Some(1), true), [false; 2]);
    check(|it| (it.subject_records, it.rejects_when_subject_full) = (Some(1), true), [false; 2]);
    check(|it| it.retention = SubjectRetention::Interest, [false, true]);
    check(|it| (it.bytes, it.rejects_when_full) = (Some(1), true), [false, true]);
    check(|it| it.age = Some(Duration::from_secs(1)), [true; 2]);
    check(|it| it.bytes = Some(1), [true; 2]);
    check(|it| it.records = Some(1), [true; 2]);
    check(|it| it.subject_records = Some(1), [true; 2]);
    check(|it| it.is_sealed = true, [true; 2]);
}

#[test]
fn topic_has_more_than_1_024_watchers_and_captures() {
    let mut options = SubjectOptions::default();
    options.captures = (0..10_000).map(|at| name(&format!("s.{at}.>"))).collect();
    let mut world = World::indexed(&options);
    let patterns = (0..10_000).map(|at| name(&format!("s.x{at}.*"))).collect();
    assert!(!world.get(FindOverlap { topic: valid("u"), patterns }));
    let groups = Vec::from_iter((0..1_100).map(|at: u32| at.to_string()));
    for group in &groups {
        world.add_group(group, |it| it.terms.idle_timeout = Some(Duration::from_secs(5)));
    }
    world.offer(vec![plain("a".into(), 1)]);
    for group in &groups {
        world.pass(1);
        assert_eq!(world.run(taking(group, 9)).unwrap().records.len(), 1);
    }
    // This derives the timers anew, and compares them.
    world.reopen();
}

#[test]
fn memory_limits_the_pending_records_and_a_position_still_fits() {
    let mut world = World::indexed(&SubjectOptions::default());
    world.add_group("g", |it| it.options.pending_max = u32::MAX);
    let append = native(&vec![plain("a".into(), 0); 1_024]);
    let take = taking("g", 1_024);
    for round in 0..129 {
        world.run(append.clone());
        assert_eq!(world.machine.growth(&take.request().unwrap()).is_some(), round >= 64);
        assert_eq!(world.run(take.clone()).unwrap().records.len(), 1_024);
    }
    world.reopen();
    let position = world.machine.topics[&name("t")].groups.position_after("", 0).unwrap();
    assert_eq!((position.open.len(), position.next), (131_072, 131_072));
    world.run(PurgeRecords {
        topic: valid("t"),
        filter: filter_of(0),
        range: PurgeRange::At(50_000),
    });
    let present = world.get(ListPresent { topic: valid("t"), id: 0, from: 7 });
    assert_eq!(present, [7..50_000, 50_001..132_096]);
}

#[test]
fn rows_are_paged_out_by_appends_and_by_a_restore() {
    let disk = Arc::new(MemoryDisk::new());
    disk.create_dir("/log".as_ref()).unwrap();
    let pager = IndexPager::new(disk, "/log".into());
    let [mut paged, mut whole] = [(); 2].map(|()| World::indexed(&SubjectOptions::default()));
    paged.machine.pager = pager.clone();
    let records = Vec::from_iter((0..1_000).map(|at| plain(SUBJECTS[at % 5].into(), at % 200)));
    (0..30).for_each(|_| assert_eq!(paged.offer(records.clone()), whole.offer(records.clone())));
    let memory = |it: &World| it.machine.topics[&name("t")].subjects.as_ref().unwrap().memory();
    for _ in 0..2 {
        assert!(memory(&paged) * 3 < memory(&whole), "{} of {}", memory(&paged), memory(&whole));
        assert!(paged.contents() == whole.contents());
        let image = image_bytes(paged.machine.snapshot());
        paged.machine = LogMachine::with_pager(pager.clone());
        paged.machine.restore(&mut &image[..]).unwrap();
    }
}

#[test]
fn released_record_returns_although_it_needs_no_ack() {
    let mut world = World::indexed(&SubjectOptions::default());
    world.offer(vec![plain("a".into(), 1); 3]);
    world.add_group("g", |it| it.terms.acks = AckMode::None);
    world.run(taking("g", 2));
    world.run(ExchangeRecords { verdicts: vec![(1, OffsetVerdict::Release)], ..taking("g", 0) });
    world.reopen();
    let taken = world.run(taking("g", 9)).unwrap().records;
    assert_eq!(Vec::from_iter(taken.iter().map(|it| (it.offset, it.tries))), [(1, 1), (2, 1)]);
}

#[test]
fn cumulative_ack_spares_a_record_that_reached_nobody() {
    let release = (1, OffsetVerdict::Release);
    let ack = (2, OffsetVerdict::Ack);
    for verdicts in [[release, ack], [ack, release]] {
        let mut world = World::indexed(&SubjectOptions::default());
        world.offer(vec![plain("a".into(), 1); 3]);
        world.add_group("g", |it| it.terms.acks = AckMode::Cumulative);
        world.run(taking("g", 3));
        for verdict in verdicts {
            world.run(ExchangeRecords { verdicts: vec![verdict], ..taking("g", 0) });
            world.reopen();
        }
        let taken = world.run(taking("g", 9)).unwrap().records;
        assert_eq!(Vec::from_iter(taken.iter().map(|it| (it.offset, it.tries))), [(1, 1)]);
    }
}

#[test]
fn new_leader_extends_only_an_ack_timeout_that_is_about_to_end() {
    for (elected_after, left) in [(10_000, 20_000), (29_000, 2_000), (40_000, 2_000)] {
        let mut world = World::indexed(&SubjectOptions::default());
        world.offer(vec![plain("a".into(), 1)]);
        world.add_group("g", |it| it.terms.ack_timeouts = vec![Duration::from_secs(30)]);
        world.run(taking("g", 1));
        let time = world.machine.time.time + elected_after;
        world.machine.advance(Stamp { time, step: Some(0) }, &mut effects());
        assert_eq!(world.machine.next_timer(0), Some(time + left + 1));
    }
}

#[test]
fn due_record_is_dismissed_or_cancelled_by_one_append() {
    let mut world = World::indexed(&SubjectOptions::default());
    world.pass(10);
    let headers = Headers::from_pairs([(DUE_HEADER, "1")]).unwrap();
    let due =
        |key| (Record::with_key(key, "").with_headers(headers.clone()), AppendTerms::default());
    world.offer(vec![due("junk"), due("schedule")]);
    let mut records = vec![plain("a".into(), 0); 3];
    records[0].1.cause = Some(RecordCause::Unusable { offset: 0 });
    records[1].1.cancels = Some(name("junk"));
    records[2].1.cancels = Some(name("schedule"));
    let expected =
        [AppendOutcome::Needless, AppendOutcome::NotCancellable, AppendOutcome::Stored(2)];
    assert_eq!(world.offer(records), expected);
    assert_eq!(
        (world.get(GetDueWork { topic: valid("t") }).due, world.offsets()),
        (vec![], vec![0, 2])
    );
}

#[test]
fn purge_moves_the_ack_floor_of_the_groups_that_it_concerns() {
    let mut world = World::indexed(&SubjectOptions::default());
    world.offer(["a.x", "a.y", "c", "a.x"].map(|it| plain(it.into(), 1)).into());
    for (group, filter) in [("all", 0), ("narrow", 1), ("other", 3)] {
        world.add_group(group, |it| it.terms.filter = filter_of(filter));
    }
    world.run(taking("all", 1));
    for (filter, floors) in [(1, [2, 4, 0]), (0, [4; 3])] {
        let filter = filter_of(filter);
        let range = PurgeRange::Keep(0);
        world.run(PurgeRecords { topic: valid("t"), filter, range });
        let groups = world.machine.topics[&name("t")].groups.describe_from("");
        let found = Vec::from_iter(groups.map(|it| [it.finished_end, it.delivered_end]));
        assert_eq!(found, floors.map(|floor| [floor; 2]));
    }
}

#[test]
fn sealed_topic_refuses_scheduled_records() {
    let mut options = SubjectOptions::default();
    options.is_sealed = true;
    assert_eq!(World::indexed(&options).schedule_soon(&["a"]), Some(Refusal::Sealed));
}

#[test]
fn record_is_refused_exactly_if_it_alone_exceeds_the_bytes() {
    for (is_scheduled, rejects) in [(false, false), (false, true), (true, false), (true, true)] {
        let mut options = SubjectOptions::default();
        options.bytes = Some(200);
        options.record_overhead = 30;
        options.rejects_when_full = rejects;
        let mut world = World::indexed(&options);
        let mut write = |bytes: u64| {
            let value = "x".repeat(bytes.try_into().unwrap());
            if is_scheduled {
                world.schedule_soon(&[&value])
            } else {
                world.refusal(&append("t", 0, &[&value]))
            }
        };
        let Some(Refusal::TooLarge { limit }) = write(201) else { panic!("not refused") };
        assert_eq!([write(limit + 1), write(limit)], [Some(Refusal::TooLarge { limit }), None]);
        if is_scheduled {
            world.release_due();
        }
        assert_eq!(world.machine.subject_status(&name("t")).unwrap().bytes, 200);
    }
}

#[test]
fn scheduled_record_beyond_a_lowered_limit_displaces_nothing() {
    let mut world = World::indexed(&SubjectOptions::default());
    world.offer(vec![plain("a".into(), 1)]);
    assert_eq!(world.schedule_soon(&[&"x".repeat(101)]), None);
    assert_eq!(world.redefine(|it| it.bytes = Some(100)), None);
    world.release_due();
    assert_eq!(world.offsets(), [0]);
}

#[test]
fn subject_loses_its_excess_when_its_limit_starts_to_replace() {
    let mut options = SubjectOptions::default();
    options.subject_records = Some(1);
    options.rejects_when_subject_full = true;
    let mut world = World::indexed(&options);
    assert_eq!(world.schedule_soon(&["a", "b"]), None);
    world.release_due();
    assert_eq!(world.offsets(), [0, 1]);
    assert_eq!(world.redefine(|it| it.rejects_when_subject_full = false), None);
    assert_eq!(world.offsets(), [1]);
}

#[test]
fn stored_records_keep_their_subjects_and_sizes() {
    let mut world = World::indexed(&SubjectOptions::default());
    assert_eq!(
        world.redefine(|it| (it.default_subject, it.record_overhead) = (name("a"), 1)),
        None
    );
    world.run(append("t", 0, &["x"]));
    assert_eq!(world.redefine(|it| it.default_subject = name("b")), Some(Refusal::OptionInUse));
    assert_eq!(world.redefine(|it| it.record_overhead = 2), Some(Refusal::OptionInUse));
}

#[test]
fn scheduled_records_wait_until_their_bytes_fit() {
    let mut options = SubjectOptions::default();
    options.bytes = Some(1_000);
    options.rejects_when_full = true;
    options.record_overhead = 400;
    let mut world = World::indexed(&options);
    assert_eq!(world.schedule_soon(&["a", "b", "c"]), None);
    let query = NextRelease { turn: 0 }.request().unwrap();
    for expected in [[0, 1], [1, 2]] {
        world.release_due();
        assert_eq!((world.offsets(), world.machine.must_wait(&query)), (expected.into(), true));
        world.run(PurgeRecords {
            topic: valid("t"),
            filter: filter_of(0),
            range: PurgeRange::Keep(1),
        });
    }
}
