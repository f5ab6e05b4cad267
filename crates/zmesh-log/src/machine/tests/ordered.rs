//! Consumer groups on the replicated clock, and ordering by key against a reference model.

use std::collections::{BTreeSet, VecDeque};

use proptest::prelude::*;

use super::*;
use crate::codec::Malformed;
use crate::consumers::Refusal as GroupRefusal;
use crate::consumers::table::{
    CreateWithPolicy, DropDead, FetchRecords, GetGroup, JoinGroup, LeaveGroup, ListDead,
    ListPolicies, RequeueDead, SettleRecords,
};
use crate::consumers::{DeadLetter, Delivered, GroupOptions, GroupPolicy};
use crate::consumers::{GroupStatus, Settlement, Start, Verdict};
use crate::control::MirrorAction;
use crate::log::table::{ChangeGroups, QueryGroups};
use crate::machine::key_scans::KeyScan;
use crate::position::GroupPosition;

/// The topic `t` with the ordered consumer group `g`.
struct Queue {
    world: World,
    member: u64,
    /// The key of each record; 0 stands for none.
    keys: Vec<u16>,
    /// The offsets that are not done, by key.
    open: BTreeMap<u16, VecDeque<u64>>,
    held: Vec<Delivered>,
}

fn ordered() -> GroupPolicy {
    GroupPolicy::default().ordered_by_key(true)
}

fn g() -> String {
    "g".to_owned()
}

impl Queue {
    /// Creates the consumer group on a backlog.
    fn new(backlog: &[u16]) -> Self {
        let mut queue = Self::without_group();
        queue.append(backlog);
        let options = GroupOptions { tries_max: 3, ..GroupOptions::default() };
        let group = g();
        let start = Start::First;
        let policy = ordered();
        queue.send(&CreateWithPolicy { group, start, options, policy }).unwrap();
        queue.join();
        queue
    }

    fn without_group() -> Self {
        let keys = Vec::new();
        let open = BTreeMap::new();
        let held = Vec::new();
        let mut queue = Self { world: World::new(), member: 0, keys, open, held };
        queue.wait(1);
        queue
    }

    fn send<R: Row<Error = Malformed>>(
        &mut self,
        command: &R,
    ) -> Result<R::Response, GroupRefusal> {
        let command = ChangeGroups { topic: valid("t"), command: command.request().unwrap() };
        group_response::<R>(&self.world.apply(&command))
    }

    fn query<R: Row<Error = Malformed>>(&self, query: &R) -> R::Response {
        let query = QueryGroups { topic: valid("t"), query: query.request().unwrap() };
        R::response(&self.world.ask(&query).unwrap()).unwrap()
    }

    fn status(&self) -> GroupStatus {
        self.query(&GetGroup { group: g() })
    }

    /// Replaces the consumer, as after a crash.
    fn join(&mut self) {
        self.member = self.world.log.next;
        self.send(&JoinGroup { group: g(), name: "w".to_owned() }).unwrap();
        self.held.clear();
    }

    fn append(&mut self, keys: &[u16]) {
        let record = |key: &u16| match key {
            0 => Record::new("v"),
            _ => Record::with_key(key.to_string(), "v"),
        };
        for keys in keys.chunks(500) {
            let append = append_records("t", 5, &Vec::from_iter(keys.iter().map(record)));
            self.world.apply(&append);
        }
        for key in keys {
            self.open.entry(*key).or_default().push_back(self.keys.len() as u64);
            self.keys.push(*key);
        }
    }

    fn wait(&mut self, millis: u64) {
        let machine = &mut self.world.machine;
        let index = self.world.log.next;
        let time = machine.time.time + millis;
        machine.advance(Stamp { time, step: None }, &mut effects());
        while machine.next_timer(0).is_some_and(|due| due <= time) {
            machine.tick(index, &mut effects());
        }
    }

    /// The scan that the leader would propose now.
    fn next_scan(&self) -> Option<Bytes> {
        self.world.machine.poll_query(&KeyScan::default().next_query(), &self.world.log)
    }

    fn scan_all(&mut self) {
        while let Some(scan) = self.next_scan() {
            assert!(!KeyScan::peek(&scan).unwrap().is_empty());
            self.world.apply_bytes(scan, &mut effects());
        }
    }

    /// Fetches records, and checks that each is the oldest unfinished one of its key.
    fn fetch(&mut self, max: u32) -> Vec<u64> {
        let fetch = FetchRecords { group: g(), member: self.member, max };
        let Ok(records) = self.send(&fetch) else {
            self.join();
            return Vec::new();
        };
        for Delivered { offset, .. } in &records {
            let key = self.key(*offset);
            assert!(key == 0 || self.open[&key].front() == Some(offset), "{offset} overtook");
            assert!(self.open[&key].contains(offset), "{offset} was done");
        }
        self.held.extend(&records);
        records.iter().map(|record| record.offset).collect()
    }

    fn settle(&mut self, verdict: Verdict) {
        let held = std::mem::take(&mut self.held);
        let of = |it: &Delivered| Settlement { offset: it.offset, delivery: it.delivery };
        let member = self.member;
        let deliveries = held.iter().map(of).collect();
        let settle = SettleRecords { group: g(), member, verdict, deliveries };
        let outcomes = self.send(&settle).unwrap();
        for (record, outcome) in held.iter().zip(outcomes) {
            if verdict == Verdict::Ack && outcome == crate::consumers::Outcome::Done {
                self.finish(record.offset);
            }
        }
    }

    fn clear_dead(&mut self, requeue: bool) {
        let dead = self.query(&ListDead { group: g(), from: 0, max: 1_024 });
        let offsets = Vec::from_iter(dead.iter().map(|letter| letter.offset));
        if requeue {
            self.send(&RequeueDead { group: g(), offsets }).unwrap();
        } else {
            offsets.iter().for_each(|offset| self.finish(*offset));
            self.send(&DropDead { group: g(), offsets }).unwrap();
        }
    }

    fn trim(&mut self, before: u64) {
        self.world.apply(&TrimTopic { topic: valid("t"), before });
        self.open.values_mut().for_each(|open| open.retain(|offset| *offset >= before));
    }

    fn key(&self, offset: u64) -> u16 {
        self.keys[usize::try_from(offset).unwrap()]
    }

    fn finish(&mut self, offset: u64) {
        let open = self.open.get_mut(&self.key(offset)).unwrap();
        open.remove(open.binary_search(&offset).unwrap());
    }

    /// Processes every record that becomes available without time passing.
    fn drain(&mut self) {
        loop {
            self.scan_all();
            if self.fetch(256).is_empty() {
                return;
            }
            self.settle(Verdict::Ack);
        }
    }

    /// Checks that a snapshot restores the same state, and returns its size.
    fn check_snapshot(&self) -> usize {
        let bytes = image_bytes(self.world.machine.snapshot());
        let mut restored = LogMachine::new();
        restored.restore(&mut &bytes[..]).unwrap();
        assert!(restored == self.world.machine, "the snapshot restores another state");
        bytes.len()
    }
}

#[test]
fn appended_records_need_no_scan_and_an_idle_queue_needs_no_tick() {
    let mut queue = Queue::new(&[]);
    queue.append(&[1, 1, 2, 0, 0]);
    assert_eq!(queue.next_scan(), None);
    assert_eq!(queue.fetch(9), [0, 2, 3, 4]);
    queue.settle(Verdict::Ack);
    assert_eq!(queue.fetch(9), [1]);
    queue.settle(Verdict::Ack);
    queue.send(&LeaveGroup { group: g(), member: queue.member }).unwrap();
    assert_eq!(queue.world.machine.next_timer(0), None);
}

#[test]
fn blocked_key_with_a_long_backlog_stalls_no_other_and_takes_little_memory() {
    let records = zmesh_base::tier::scale(20_000, 1_000_000);
    let mut queue = Queue::new(&Vec::from_iter((0..records).map(|_| 1).chain([2, 0])));
    queue.scan_all();
    let end = queue.keys.len() as u64;
    assert_eq!(queue.fetch(9), [0, end - 2, end - 1]);
    let bytes = queue.world.machine.topics[&name("t")].groups.encode().len();
    assert!(bytes < 10_000, "{bytes} bytes");
    assert_eq!((queue.status().lag, queue.status().floor), (end, 0));
}

#[test]
fn dead_letter_blocks_its_key_until_it_is_requeued_or_dropped() {
    let mut queue = Queue::new(&[1, 1, 1]);
    queue.scan_all();
    queue.fetch(9);
    for (requeue, next) in [(true, 0), (false, 1)] {
        queue.settle(Verdict::Bury);
        assert!(queue.fetch(9).is_empty());
        let status = queue.query(&ListPolicies {})[0].1;
        assert_eq!((status.policy, status.blocked_keys, status.blocked_records), (ordered(), 1, 2));
        queue.clear_dead(requeue);
        assert_eq!(queue.fetch(9), [next]);
    }
}

/// The outbox forgets that a record was processed once it lies in a settled range.
#[test]
fn records_that_wait_behind_their_key_are_not_settled() {
    let mut queue = Queue::new(&[]);
    // The backlog of key 2 exceeds its queue.
    queue.append(&[[1, 2, 3].as_slice(), &[2; 1_100], &[4]].concat());
    let all = Vec::from_iter(0..queue.keys.len() as u64);
    let settled = |queue: &Queue| {
        let ranges =
            queue.world.machine.topics[&name("t")].groups.settled_around("g", &all, true, true);
        Vec::from_iter(ranges.into_iter().flatten())
    };
    assert!(settled(&queue).is_empty(), "ready, but never delivered");
    assert_eq!(queue.fetch(9), [0, 1, 2, 1_103]);
    let blocker = queue.held.remove(1);
    queue.settle(Verdict::Ack);
    assert_eq!(settled(&queue), [0, 2, 1_103]);
    queue.held.push(blocker);
    queue.settle(Verdict::Bury);
    assert_eq!(settled(&queue), [0, 2, 1_103]);
    queue.clear_dead(false);
    // Without a scan, the key runs out of queued records and has no head.
    while !queue.fetch(9).is_empty() {
        queue.settle(Verdict::Ack);
    }
    assert_eq!(settled(&queue), Vec::from_iter((0..queue.open[&2][0]).chain([1_103])));
    queue.drain();
    assert_eq!(settled(&queue), all);
}

/// A mirror copies the offsets of dead letters, but not their keys.
#[test]
fn mirrored_dead_letter_still_blocks_its_key() {
    let mut queue = Queue::without_group();
    let control = |queue: &mut Queue, id, action| {
        let command = MirrorControl { topic: name("t"), id, action }.encode();
        queue.world.apply_bytes(command, &mut effects())
    };
    queue.append(&[1, 2, 1, 2]);
    let topic = valid("t");
    let cursor = Bytes::from_static(control::MARK).try_into().unwrap();
    queue.world.apply(&SetCursor { topic, cursor, expected: Expected::Any, offset: 1 });
    let id = queue.world.view("t").id;
    let dead = vec![DeadLetter { offset: 0, tries: 1 }];
    let options = GroupOptions::default();
    let policy = ordered();
    let position =
        GroupPosition { name: g(), options, policy, next: 2, dead, ..Default::default() };
    control(&mut queue, id, MirrorAction::Group(position));
    queue.finish(1);
    assert_eq!(queue.next_scan(), None);
    queue.check_snapshot();

    control(&mut queue, id, MirrorAction::Promote { next: 4 });
    queue.check_snapshot();
    queue.join();
    queue.drain();
    assert_eq!(queue.open[&1], [0, 2]);
    queue.clear_dead(true);
    queue.drain();
    assert_eq!(queue.status().lag, 0);
}

/// No timestamp takes part, so a producer's clock cannot make a new record look processed.
#[test]
fn offset_that_a_recovery_reuses_is_another_job() {
    let mut queue = Queue::without_group();
    queue.append(&[1, 2]);
    queue.join();
    let epochs = |queue: &Queue| {
        let lineage = queue.world.machine.lineage(&name("t"), "g").unwrap();
        [1, 2, 3].map(|offset| lineage.epoch(offset))
    };
    assert_eq!(epochs(&queue), [0, 0, 0]);
    for (index, expected) in [(100, [0, 1, 1]), (101, [0, 1, 2])] {
        let command = queue.world.machine.recovered().unwrap();
        queue.world.machine.apply(index, &command, &mut effects());
        assert_eq!(epochs(&queue), expected);
        let topic = queue.world.machine.topics.get_mut(&name("t")).unwrap();
        Arc::make_mut(topic).skip_to(3);
    }
}

#[test]
fn log_without_a_clock_refuses_a_policy_like_an_earlier_release() {
    let mut world = World::without_clock();
    let start = Start::First;
    let options = GroupOptions::default();
    let command = CreateWithPolicy { group: g(), start, options, policy: ordered() };
    let command = ChangeGroups { topic: valid("t"), command: command.request().unwrap() };
    assert_eq!(
        group_response::<CreateWithPolicy>(&world.apply(&command)),
        Err(GroupRefusal::Malformed)
    );
    assert!(world.machine.is_empty());
}

#[derive(Clone, Debug)]
enum Step {
    /// Appends this many records, with keys below the second number.
    Append(u16, u16),
    /// Applies the scan that was read at the last such step, and reads the next.
    Scan,
    Fetch(u32),
    Settle(Verdict),
    /// Acknowledges this many fetches.
    Work(u8),
    Crash,
    ClearDead(bool),
    Trim(u64),
    Wait(u64),
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let again = Verdict::Again { after: Duration::from_secs(1) };
    let verdict = prop::sample::select(vec![Verdict::Ack, Verdict::Bury, Verdict::Release, again]);
    let keys = prop::sample::select(vec![2_u16, 3, 150, 60_000]);
    let step = prop_oneof![
        2 => (1_u16..3_000, keys).prop_map(|(count, keys)| Step::Append(count, keys)),
        3 => Just(Step::Scan),
        3 => (1_u32..300).prop_map(Step::Fetch),
        2 => verdict.prop_map(Step::Settle),
        2 => any::<u8>().prop_map(Step::Work),
        1 => Just(Step::Crash),
        1 => any::<bool>().prop_map(Step::ClearDead),
        1 => (0_u64..1_500).prop_map(Step::Trim),
        1 => (1_u64..20_000).prop_map(Step::Wait),
    ];
    prop::collection::vec(step, 1..40)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(zmesh_base::tier::scale(8, 128)))]

    /// No record overtakes an earlier one of its key, and none is lost, whenever scans arrive.
    #[test]
    fn records_of_a_key_are_delivered_in_order(steps in steps(), seed in any::<u64>()) {
        let mut random = fastrand::Rng::with_seed(seed);
        let mut queue = Queue::new(&[1; 1_100]);
        let mut scan = None;
        for step in steps {
            match step {
                Step::Append(count, keys) => {
                    queue.append(&Vec::from_iter((0..count).map(|_| random.u16(..keys))));
                }
                Step::Scan => {
                    let late = std::mem::replace(&mut scan, queue.next_scan());
                    late.map(|late| queue.world.apply_bytes(late, &mut effects()));
                }
                Step::Fetch(max) if queue.held.len() < 256 => drop(queue.fetch(max)),
                Step::Fetch(_) => {}
                Step::Settle(verdict) => queue.settle(verdict),
                Step::Work(times) => (0..times).for_each(|_| {
                    queue.fetch(16);
                    queue.settle(Verdict::Ack);
                }),
                Step::Crash => queue.join(),
                Step::ClearDead(requeue) => queue.clear_dead(requeue),
                Step::Trim(count) => {
                    let view = queue.world.view("t");
                    queue.trim((view.first + count).min(view.next));
                }
                Step::Wait(millis) => queue.wait(millis),
            }
            queue.check_snapshot();
        }
        for _ in 0..3 {
            queue.join();
            queue.wait(10_000);
            queue.clear_dead(true);
            queue.drain();
        }
        prop_assert_eq!(BTreeSet::from_iter(queue.open.values().flatten()), BTreeSet::new());
        let GroupStatus { lag, floor, counts, .. } = queue.status();
        let end = queue.keys.len() as u64;
        prop_assert_eq!((lag, floor, counts.acked + counts.dropped + counts.skipped), (0, end, end));
    }
}
