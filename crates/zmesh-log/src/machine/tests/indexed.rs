//! A topic with a subject index equals a plain list, through restarts, compaction and a standby.

mod crowd;
mod health;
mod limits;
mod watchers;

use std::collections::hash_map::RandomState;

use proptest::prelude::*;
use zmesh_replica::digest::PartDigests;

use super::*;
use crate::changes::{NamedChange, STAGED};
use crate::consumers::{GroupOptions, GroupPolicy, Groups};
use crate::log::groups::Backoff;
use crate::log::subjects::*;
use crate::log::table::*;
use crate::log::{InvalidCommand, WithHeaders};
use crate::upkeep::cleaner::{Cleaner, CleanerStep, RoundSurvivors};

const SUBJECTS: [&str; 5] = ["a.x", "a.y", "b.x", "b.y.z", "c"];
const FILTERS: [&[&str]; 5] = [&[], &["a.*"], &["*.x"], &["c"], &["b.>", "a.y"]];
const WINDOW_MS: u64 = 3_000;

impl World {
    fn indexed(options: &SubjectOptions) -> Self {
        let mut world = Self::new();
        let options = Box::new(options.clone());
        world.run(DefineSubjects {
            topic: valid("t"),
            first: 0,
            deadline: 0,
            options,
            replaces: None,
            adopts: None,
            is_restore: false,
        });
        world
    }

    fn run<R: Row<Error = InvalidCommand>>(&mut self, row: R) -> R::Response {
        let bytes = row.request().unwrap();
        let index = self.put(bytes.clone());
        let response = self.machine.apply(index, &bytes, &mut effects());
        R::response(&response).unwrap_or_else(|| panic!("{:?}", refusal_in(&response)))
    }

    fn get<R: Row<Error = InvalidCommand>>(&self, row: R) -> R::Response {
        R::response(&self.machine.query(&row.request().unwrap(), &self.log)).unwrap()
    }

    /// Returns the number of ticks.
    fn pass(&mut self, millis: u64) -> usize {
        let time = self.machine.time.time + millis;
        self.machine.advance(Stamp { time, step: None }, &mut effects());
        let is_idle = |_: &usize| {
            let is_idle = self.machine.next_timer(0).is_none_or(|due| due > time);
            self.machine.tick(0, &mut effects());
            is_idle
        };
        (0..1_000).find(is_idle).expect("ticks come to an end")
    }

    fn offer(&mut self, records: Vec<(WithHeaders, AppendTerms)>) -> Vec<AppendOutcome> {
        let (records, terms): (Vec<_>, _) = records.into_iter().unzip();
        let append = Append::with_headers("t", u64::MAX / 2, &records).unwrap();
        let command = AppendEach { id: 0, terms, append };
        let outcomes = self.run(command.clone());
        if records.len() == 2 {
            let index = self.put(command.request().unwrap());
            self.machine.skip(index, &command.request().unwrap());
        }
        outcomes
    }

    /// The offset and the value of each record.
    fn contents(&self) -> Vec<(u64, Bytes)> {
        let mut all = Vec::new();
        let mut from = self.view("t").first;
        while let page @ [.., (last, _)] = &records(&self.page("t", from, 9_000, 300), from)[..] {
            all.extend_from_slice(page);
            from = last + 1;
        }
        all
    }

    fn digests(&self) -> Vec<(String, u128)> {
        let mut digests = PartDigests::default();
        let topic = name("t");
        let mut records = self.machine.digest(&topic, &mut digests).unwrap();
        while let Some(read) = records.next_read() {
            let page = self.get(ReadRecords { read, headers: Some(()) });
            records.take(&page.batches, &mut digests).unwrap();
        }
        digests.take().collect()
    }

    fn follow(&mut self, source: &Self, cut: &LogMachine) {
        let mut staged = Vec::new();
        for mut plan in source.machine.plans_since(cut) {
            let mut changes = Vec::from_iter(plan.opening.take());
            while let Some(read) = plan.next_read() {
                let page = source.get(ReadRecords { read, headers: Some(()) });
                changes.push(plan.take_batches(page.batches).unwrap());
            }
            for change in changes.into_iter().chain(plan.closing) {
                let change = NamedChange { topic: name("t"), change }.to_bytes();
                let command = Bytes::from([&[STAGED], &change[..]].concat());
                let index = self.put(command.clone());
                staged.push((index, self.machine.stage_changes(index, &command, 0).unwrap()));
            }
        }
        assert!(self.machine.commit_changes(&mut staged.into_iter(), &mut effects()));
    }

    fn reopen(&mut self) {
        let image = image_bytes(self.machine.snapshot());
        let mut restored = LogMachine::new();
        restored.restore(&mut &image[..]).unwrap();
        assert!(restored == self.machine);
        self.machine = restored;
    }

    /// Runs the compaction rounds that are due. Without a barrier, that of an erasure stays due.
    fn thin(&mut self) {
        for (topic, (id, end)) in self.get(GetErasure {}).topics {
            let present = self.get(ListPresent { topic: valid("t"), id, from: 0 });
            self.run_round(Cleaner::of_whole_topic(topic, id, present, end));
            let offsets = Vec::from_iter(0..end);
            let (_, stored) =
                self.get(ReadOffsets { topic: valid("t"), id, bytes_max: u32::MAX, offsets });
            let rows = &self.machine.indexed(&name("t"), id).unwrap().1.rows;
            let mut stored = stored.iter().flat_map(|batch| batch.base..batch.end().unwrap());
            assert!(stored.all(|offset| rows.get(offset).is_some()));
        }
        let Some(due) = self.machine.topics[&name("t")].pinned(&name("t"), 0) else { return };
        let present = self.get(ListPresent { topic: valid("t"), id: 0, from: 0 });
        self.run_round(Cleaner::of_queue(due, RoundSurvivors::Present(present)));
    }

    fn run_round(&mut self, mut cleaner: Cleaner<RandomState>) {
        loop {
            let answer = match cleaner.step().unwrap() {
                CleanerStep::Over => return self.compact(),
                CleanerStep::Propose(command) => self.apply_bytes(command, &mut effects()),
                CleanerStep::Query(query) => self.machine.query(&query, &self.log),
            };
            cleaner.take(self.log.next - 1, &answer).unwrap();
        }
    }
}

#[derive(Clone, Debug)]
struct Offered {
    subject: usize,
    id: Option<u8>,
    ttl: Option<u64>,
    must_be_new: bool,
    is_rollup: bool,
    is_large: bool,
}

#[derive(Clone, Debug)]
enum IndexStep {
    Offer(Vec<Offered>),
    Fill(usize),
    Purge(usize, PurgeRange),
    Wait(u64),
    Define { filter: usize, is_ordered: bool, is_watcher: bool },
    Delete(usize),
    Exchange { filter: usize, acks: usize, records: u32 },
    Copy,
    Upkeep,
}

struct ListedRecord {
    subject: &'static str,
    value: Bytes,
    expiry: u64,
}

#[derive(Default)]
struct ListedGroup {
    is_ordered: bool,
    is_watcher: bool,
    delivered: BTreeSet<u64>,
    acked: BTreeSet<u64>,
}

/// The model. A consumer group is named after its filter.
#[derive(Default)]
struct RecordList {
    options: SubjectOptions,
    now: u64,
    next: u64,
    records: BTreeMap<u64, ListedRecord>,
    ids: BTreeMap<u8, (u64, u64)>,
    groups: BTreeMap<usize, ListedGroup>,
}

fn filter_of(number: usize) -> SubjectFilter {
    SubjectFilter::new(FILTERS[number])
}

impl RecordList {
    fn matching(&self, filter: &SubjectFilter) -> Vec<u64> {
        let found = self.records.iter().filter(|it| filter.matches(it.1.subject.as_bytes()));
        found.map(|it| *it.0).collect()
    }

    fn keep_newest(&mut self, filter: &SubjectFilter, kept: Option<u64>) {
        let Some(kept) = kept else { return };
        for offset in self.matching(filter).iter().rev().skip(kept.try_into().unwrap()) {
            self.records.remove(offset);
        }
    }

    fn is_needed(&self, offset: u64) -> bool {
        let subject = self.records[&offset].subject.as_bytes();
        self.groups
            .iter()
            .any(|(at, it)| filter_of(*at).matches(subject) && !it.acked.contains(&offset))
    }

    fn offer(&mut self, it: &Offered) -> ((WithHeaders, AppendTerms), AppendOutcome) {
        let subject = SUBJECTS[it.subject];
        let offset = self.next;
        let value = Bytes::from(offset.to_le_bytes().repeat(if it.is_large { 20_000 } else { 1 }));
        let headers = [(ID_HEADER, it.id.map(u64::from)), (TTL_HEADER, it.ttl)];
        let headers = headers.into_iter().filter_map(|(name, it)| Some((name, it?.to_string())));
        let record = Record::with_key(subject, value.clone())
            .with_headers(Headers::from_pairs(headers).unwrap());
        let mut terms = AppendTerms::default();
        let own = SubjectFilter::new([subject]);
        terms.subject_end = it.must_be_new.then_some(0);
        terms.rollup = it.is_rollup.then_some(Rollup::Subject);
        if let Some(seen) = it.id.and_then(|id| self.ids.get(&id)).filter(|it| it.1 > self.now) {
            return ((record, terms), AppendOutcome::Duplicate(seen.0));
        }
        if it.must_be_new
            && let Some(last) = self.matching(&own).last()
        {
            return ((record, terms), AppendOutcome::WrongSubjectEnd(last + 1));
        }
        let lifetime =
            it.ttl.into_iter().chain(self.options.age.map(crate::subjects::millis)).min();
        let expiry = lifetime.map_or(u64::MAX, |it| self.now + it);
        self.records.insert(offset, ListedRecord { subject, value, expiry });
        self.ids.extend(it.id.map(|id| (id, (offset, self.now + WINDOW_MS))));
        self.next += 1;
        if self.options.retention == SubjectRetention::Interest && !self.is_needed(offset) {
            self.records.remove(&offset);
        }
        self.keep_newest(&own, self.options.subject_records);
        self.keep_newest(&filter_of(0), self.options.records);
        self.keep_newest(&own, it.is_rollup.then_some(1));
        ((record, terms), AppendOutcome::Stored(offset))
    }

    fn exchange(&mut self, world: &mut World, filter: usize, acks: usize, records: u32) {
        let all = self.matching(&filter_of(filter));
        let Some(group) = self.groups.get_mut(&filter) else { return };
        let mut acked =
            Vec::from_iter(group.delivered.difference(&group.acked).step_by(acks).copied());
        group.acked.extend(&acked);
        let mut busy = BTreeSet::new();
        let open = all.into_iter().filter(|it| !group.acked.contains(it));
        let free = open.filter(|it| busy.insert(self.records[it].subject) || !group.is_ordered);
        let expected = free.filter(|it| !group.delivered.contains(it)).take(records as usize);
        let mut expected = Vec::from_iter(expected);
        let taken = world.run(ExchangeRecords {
            topic: valid("t"),
            group: valid(&filter.to_string()),
            id: 0,
            verdicts: acked.iter().map(|it| (*it, OffsetVerdict::Ack)).collect(),
            demand: Some(RecordDemand {
                records,
                bytes: u64::MAX,
                record_overhead: 0,
                takes_one: true,
            }),
        });
        let mut taken = Vec::from_iter(taken.unwrap().records.iter().map(|it| it.offset));
        if group.is_watcher {
            // Replaced records may come in between, but in order and only once.
            assert!(group.delivered.last().into_iter().chain(&taken).is_sorted_by(|a, b| a < b));
            let replaced =
                Vec::from_iter(taken.extract_if(.., |it| !self.records.contains_key(it)));
            expected.truncate(records as usize - replaced.len());
            group.acked.extend(replaced.iter().chain(&taken));
            group.delivered.extend(replaced);
            acked.extend(&taken);
        }
        assert_eq!(taken, expected);
        group.delivered.extend(taken);
        if self.options.retention == SubjectRetention::WorkQueue {
            self.records.retain(|offset, _| !acked.contains(offset));
        }
    }

    fn define(&mut self, world: &mut World, filter: usize, is_ordered: bool, is_watcher: bool) {
        let options =
            GroupOptions { ack_timeout: Duration::from_secs(3_600), ..GroupOptions::default() };
        let policy =
            GroupPolicy::default().backoff(Backoff::new(Duration::ZERO)).ordered_by_key(is_ordered);
        let mut terms = GroupTerms { filter: filter_of(filter), ..GroupTerms::default() };
        if is_watcher {
            terms.acks = AckMode::None;
            terms.pushes_to = name("inbox");
        }
        let definition = GroupDefinition { options, policy, terms }.into();
        let topic = valid("t");
        let group = valid(&filter.to_string());
        let start = GroupStart::Offset(0);
        let verdict = world.run(DefineGroup { topic, group, start, definition, replaces: None });
        if matches!(verdict, GroupVerdict::Defined(_)) {
            let group = self.groups.entry(filter).or_default();
            group.is_ordered = is_ordered;
            group.is_watcher = is_watcher;
        }
    }

    fn step(&mut self, world: &mut World, step: &IndexStep) {
        let topic = valid("t");
        match *step {
            IndexStep::Offer(ref all) => {
                let (records, expected): (_, Vec<_>) = all.iter().map(|it| self.offer(it)).unzip();
                assert_eq!(world.offer(records), expected);
            }
            IndexStep::Fill(subject) => {
                let plain = Offered {
                    subject,
                    id: None,
                    ttl: None,
                    must_be_new: false,
                    is_rollup: false,
                    is_large: false,
                };
                let records = Vec::from_iter((0..200).map(|_| self.offer(&plain).0.0));
                world.run(Append::with_headers("t", 0, &records).unwrap());
            }
            IndexStep::Purge(filter, range) => {
                let filter = filter_of(filter);
                let before = self.records.len();
                let found = self.matching(&filter);
                match range {
                    PurgeRange::At(at) | PurgeRange::Erase(at) => {
                        self.records.retain(|it, _| *it != at || !found.contains(it))
                    }
                    PurgeRange::Before(end) => {
                        self.records.retain(|it, _| *it >= end || !found.contains(it))
                    }
                    PurgeRange::Keep(kept) => self.keep_newest(&filter, Some(kept)),
                }
                let removed = (before - self.records.len()) as u64;
                assert_eq!(world.run(PurgeRecords { topic, filter, range }), (removed, false));
            }
            IndexStep::Wait(millis) => {
                world.pass(millis);
                self.now += millis;
                self.records.retain(|_, it| it.expiry > self.now);
            }
            IndexStep::Define { filter, is_ordered, is_watcher } => {
                self.define(world, filter, is_ordered && !is_watcher, is_watcher)
            }
            IndexStep::Delete(filter) => {
                let command =
                    RemoveGroup { topic, group: valid(&filter.to_string()), if_idles: false };
                assert_eq!(world.run(command), self.groups.remove(&filter).is_some());
            }
            IndexStep::Exchange { filter, acks, records } => {
                self.exchange(world, filter, acks, records)
            }
            IndexStep::Copy | IndexStep::Upkeep => {}
        }
        if self.options.retention == SubjectRetention::Interest {
            let gone =
                BTreeSet::from_iter(self.records.keys().copied().filter(|it| !self.is_needed(*it)));
            self.records.retain(|offset, _| !gone.contains(offset));
        }
    }

    fn check(&self, world: &World) {
        let expected = self.records.iter().map(|(offset, it)| (*offset, it.value.clone()));
        assert!(world.contents().into_iter().eq(expected));
        let status = world.get(GetSubjects { topic: valid("t") });
        let subjects = BTreeSet::from_iter(self.records.values().map(|it| it.subject)).len();
        let expected = (self.next, self.records.len() as u64, subjects as u64);
        assert_eq!((status.next, status.records, status.subjects), expected);
        assert!(Groups::decode(&world.groups().encode()).unwrap() == *world.groups());
        let ready =
            BTreeMap::from_iter(world.get(ListReady { topic: valid("t"), known: 0 }).groups);
        for number in 0..FILTERS.len() {
            let all = self.matching(&filter_of(number));
            let find = |search| {
                let topic = valid("t");
                let filter = filter_of(number);
                let page = world.get(FindRecords {
                    topic,
                    filter,
                    search,
                    records_max: 1,
                    bytes_max: 0,
                    counts: true,
                });
                (page.batches.first().map(|it| it.base), page.total)
            };
            assert_eq!(find(RecordSearch::Last).0, all.last().copied());
            let later = &all[all.partition_point(|it| *it < self.next / 2)..];
            assert_eq!(
                find(RecordSearch::From(self.next / 2)),
                (later.first().copied(), later.len() as u64)
            );
            let count =
                |set: &BTreeSet<u64>| all.iter().filter(|it| set.contains(it)).count() as u64;
            let expected = self.groups.get(&number).map(|it| {
                (all.len() as u64 - count(&it.delivered), count(&it.delivered) - count(&it.acked))
            });
            let group = world.groups().describe(&number.to_string());
            if let Some((it, listed)) = group.as_ref().zip(self.groups.get(&number)) {
                let is_blocked = listed.is_ordered && it.unfinished > 0;
                if ready.contains_key(&it.id) {
                    assert!(
                        it.waiting + it.unfinished > 0 || listed.is_ordered || listed.is_watcher
                    );
                } else {
                    assert!(it.waiting == 0 || is_blocked);
                }
            }
            assert_eq!(group.map(|it| (it.waiting, it.unfinished)), expected);
        }
    }
}

fn index_step() -> impl Strategy<Value = IndexStep> {
    let rare = || prop::bool::weighted(0.15);
    let any = || 0..5_usize;
    let offered = (
        any(),
        prop::option::of(0..9_u8),
        prop::option::weighted(0.2, 1..5_000_u64),
        [rare(), rare(), rare()],
    );
    let offered = offered.prop_map(|(subject, id, ttl, [must_be_new, is_rollup, is_large])| {
        Offered { subject, id, ttl, must_be_new, is_rollup, is_large }
    });
    let range = prop_oneof![
        (0..20_u64).prop_map(PurgeRange::At),
        (0..8_u64).prop_map(PurgeRange::Erase),
        (0..600_u64).prop_map(PurgeRange::Before),
        (0..4_u64).prop_map(PurgeRange::Keep),
    ];
    prop_oneof![
        8 => prop::collection::vec(offered, 1..6).prop_map(IndexStep::Offer),
        1 => any().prop_map(IndexStep::Fill),
        2 => (any(), range).prop_map(|(filter, range)| IndexStep::Purge(filter, range)),
        2 => (0..4_000_u64).prop_map(IndexStep::Wait),
        3 => (any(), rare(), prop::bool::weighted(0.3)).prop_map(|(filter, is_ordered, is_watcher)| IndexStep::Define { filter, is_ordered, is_watcher }),
        1 => any().prop_map(IndexStep::Delete),
        8 => (any(), 1..3_usize, 0..9_u32).prop_map(|(filter, acks, records)| IndexStep::Exchange { filter, acks, records }),
        2 => Just(IndexStep::Copy),
        2 => Just(IndexStep::Upkeep),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(zmesh_base::tier::scale(48, 1_024)))]

    #[test]
    fn indexed_topic_and_its_standby_equal_a_list(
        retention in 0..3_usize,
        is_crowded in any::<bool>(),
        [age, records, subject_records] in prop::array::uniform3(prop::option::weighted(0.3, 1..9_u64)),
        steps in prop::collection::vec(index_step(), 1..80),
    ) {
        use SubjectRetention::{Interest, Limits, WorkQueue};
        let mut model = RecordList::default();
        let options = &mut model.options;
        (options.retention, options.allows_rollups) = ([Limits, Interest, WorkQueue][retention], true);
        (options.age, options.id_window) = (age.map(Duration::from_secs), Duration::from_millis(WINDOW_MS));
        (options.records, options.subject_records) = (records, subject_records);
        let mut world = World::indexed(options);
        let mut standby = World::new();
        let mut cut = LogMachine::new();
        standby.machine.stand_by();
        if is_crowded {
            world.add_crowd();
        }
        for step in steps.iter().chain([&IndexStep::Copy]) {
            model.step(&mut world, step);
            if matches!(step, IndexStep::Copy) {
                standby.follow(&world, &std::mem::replace(&mut cut, world.machine.clone()));
                standby.thin();
                standby.reopen();
                assert_eq!(standby.digests(), world.digests());
            } else if matches!(step, IndexStep::Upkeep) {
                world.thin();
                if let Some(carry) = world.spare(0) {
                    world.apply(&carry);
                }
                world.compact();
                world.reopen();
            }
            model.check(&world);
        }
        standby.pass(model.now);
        standby.machine.promote(0, false, &mut effects());
        model.step(&mut standby, &IndexStep::Fill(0));
        model.check(&standby);
    }
}

fn plain(subject: String, bytes: usize) -> (WithHeaders, AppendTerms) {
    (Record::with_key(subject, vec![0; bytes]).into(), AppendTerms::default())
}

#[test]
fn rows_take_a_few_bytes_and_a_large_purge_several_ticks() {
    let mut world = World::indexed(&SubjectOptions::default());
    for _ in 0..30 {
        world.offer((0..1_000).map(|at| plain(format!("s.{}", at % 50), at % 100)).collect());
        world.pass(10);
    }
    let memory =
        |world: &World| world.machine.topics[&name("t")].subjects.as_ref().unwrap().memory();
    assert!(memory(&world) < 4 * 30_000, "{}", memory(&world));
    let purge =
        PurgeRecords { topic: valid("t"), filter: filter_of(0), range: PurgeRange::Keep(1) };
    assert_eq!(world.run(purge), (29_999, true));
    world.reopen();
    assert_eq!((world.pass(0), world.contents().len()), (3, 1));
    assert!(memory(&world) < 2_000, "{}", memory(&world));
}

#[test]
fn replaced_records_behind_an_old_one_leave_the_disk() {
    let mut options = SubjectOptions::default();
    options.subject_records = Some(1);
    let mut world = World::indexed(&options);
    world.offer(vec![plain("old".into(), 1)]);
    (0..100).for_each(|_| drop(world.offer(vec![plain("busy".into(), 10_000)])));
    world.thin();
    assert!(world.machine.retained_bytes() < 11_000);
    assert_eq!(Vec::from_iter(world.contents().iter().map(|it| it.0)), [0, 100]);
}

#[test]
fn claim_of_a_dead_caller_expires_after_its_deadline() {
    let mut world = World::new();
    let claim = |topic, pattern| ClaimSubjects {
        topic: valid(topic),
        token: 1,
        patterns: vec![name(pattern)],
    };
    let deadline = world.run(claim("t", "a.*")).unwrap();
    world.reopen();
    world.pass(deadline);
    assert_eq!(world.run(claim("u", "*.b")), None);
    let late = DefineSubjects {
        topic: valid("t"),
        first: 0,
        deadline,
        options: Box::default(),
        replaces: None,
        adopts: None,
        is_restore: false,
    };
    let refused = world.try_apply(&late);
    assert_eq!(refused, Err(Refusal::OptionsChanged));
    world.pass(2_000);
    assert!(world.run(claim("u", "*.b")).is_some());
}

#[test]
fn work_queue_strands_no_job_at_a_wider_filter_or_a_late_ack() {
    let mut options = SubjectOptions::default();
    options.retention = SubjectRetention::WorkQueue;
    let mut world = World::indexed(&options);
    let mut replaces = None;
    world.offer(vec![plain("a.x".into(), 1)]);
    for filter in [3, 0] {
        let mut definition = Box::<GroupDefinition>::default();
        definition.terms.filter = filter_of(filter);
        definition.terms.forgets_dead = true;
        definition.options.tries_max = 1;
        let start = GroupStart::Offset(0);
        let replaces = replaces.replace(definition.clone());
        world.run(DefineGroup {
            topic: valid("t"),
            group: valid("g"),
            start,
            definition,
            replaces,
        });
    }
    let demand = Some(RecordDemand { records: 1, bytes: 0, record_overhead: 0, takes_one: true });
    let exchange = |verdicts| ExchangeRecords {
        topic: valid("t"),
        group: valid("g"),
        id: 0,
        verdicts,
        demand,
    };
    assert_eq!(world.run(exchange(vec![])).unwrap().records.len(), 1);
    world.pass(60_000);
    assert_eq!(
        (world.run(exchange(vec![])).unwrap().exhausted.len(), world.contents().len()),
        (1, 1)
    );
    world.run(exchange(vec![(0, OffsetVerdict::Ack)]));
    assert_eq!(world.contents(), []);
}

#[test]
fn topic_that_was_moved_aside_overlaps_nothing() {
    let mut options = SubjectOptions::default();
    options.captures = vec![name("a.*")];
    let world = World::indexed(&options);
    let overlaps =
        |topic| world.get(FindOverlap { topic: valid(topic), patterns: vec![name("a.b")] });
    assert_eq!(["u", "t", "t.replaced-1"].map(overlaps), [true, false, false]);
}

#[test]
fn idle_timeout_waits_for_a_worker_and_for_a_silent_port() {
    for (pushes_to, seconds) in [("", 36), ("inbox", 65)] {
        let mut world = World::indexed(&SubjectOptions::default());
        world.offer(vec![plain("a".into(), 1)]);
        let mut definition = Box::<GroupDefinition>::default();
        definition.policy = definition.policy.backoff(Backoff::new(Duration::ZERO));
        definition.terms.pushes_to = name(pushes_to);
        definition.terms.idle_timeout = Some(Duration::from_secs(5));
        let start = GroupStart::Offset(0);
        world.run(DefineGroup {
            topic: valid("t"),
            group: valid("g"),
            start,
            definition,
            replaces: None,
        });
        let demand =
            Some(RecordDemand { records: 1, bytes: 0, record_overhead: 0, takes_one: true });
        world.run(ExchangeRecords {
            topic: valid("t"),
            group: valid("g"),
            id: 0,
            verdicts: vec![],
            demand,
        });
        let is_gone = |_: &u64| {
            world.pass(1_000);
            world.machine.consumer_groups == 0
        };
        assert_eq!((1..100).find(is_gone), Some(seconds));
    }
}
