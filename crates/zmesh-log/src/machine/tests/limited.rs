//! The limits of a consumer group against a model, which knows every start and every job in flight.

use std::collections::BTreeSet;
use std::time::Duration;

use proptest::prelude::*;

use super::*;
use crate::codec::Malformed;
use crate::consumers::table::{
    CreateWithPolicy, FetchRecords, HasRecords, JoinGroup, ListDead, NextPosition, RequeueDead,
    SetJobPolicy, SettleRecords,
};
use crate::consumers::{
    Delivered, GroupOptions, GroupPolicy, JobPolicy, Outcome, Rate, Settlement, Start, TIMEOUT_MAX,
    Verdict,
};
use crate::control::{MirrorAction, MirrorControl};
use crate::log::table::{ChangeGroups, DefineSubjects, QueryGroups};
use crate::machine::key_scans::KeyScan;
use crate::position::AsPosition;

const SECOND: Duration = Duration::from_secs(1);

/// The topic `t` with the consumer group `g`, and the model.
struct Limited {
    world: World,
    member: u64,
    policy: JobPolicy,
    /// The key of each record; 0 stands for none.
    keys: Vec<u8>,
    open: BTreeSet<u64>,
    held: Vec<Delivered>,
    /// The time and the key of each start under the policy.
    starts: Vec<(u64, u8)>,
}

#[derive(Clone, Debug)]
enum Step {
    Append(Vec<u8>),
    Copy,
    Crash,
    Fetch(u32),
    Limit,
    Requeue,
    Scan,
    Settle(Verdict, usize),
    Trim(u64),
    Wait(u64),
}

fn g() -> String {
    "g".to_owned()
}

impl Limited {
    fn new() -> Self {
        let (member, policy, keys, open, held, starts) = Default::default();
        let mut limited = Self { world: World::new(), member, policy, keys, open, held, starts };
        limited.wait(1);
        let options = GroupOptions {
            ack_timeout: TIMEOUT_MAX,
            session_timeout: TIMEOUT_MAX,
            tries_max: 3,
            ..GroupOptions::default()
        };
        let policy = GroupPolicy::default();
        limited.send(&CreateWithPolicy { group: g(), start: Start::First, options, policy });
        limited.join();
        limited
    }

    fn send<R: Row<Error = Malformed>>(&mut self, command: &R) -> R::Response {
        let command = ChangeGroups { topic: valid("t"), command: command.request().unwrap() };
        group_response::<R>(&self.world.apply(&command)).unwrap()
    }

    fn query<R: Row<Error = Malformed>>(&self, query: &R) -> R::Response {
        let query = QueryGroups { topic: valid("t"), query: query.request().unwrap() };
        R::response(&self.world.ask(&query).unwrap()).unwrap()
    }

    fn join(&mut self) {
        self.member = self.send(&JoinGroup { group: g(), name: "w".to_owned() }).0;
        self.held.clear();
    }

    fn limit(&mut self, policy: JobPolicy) {
        self.policy = policy;
        self.send(&SetJobPolicy { group: g(), policy, deaths: Vec::new() });
    }

    fn append(&mut self, keys: &[u8]) {
        let record = |key: &u8| match key {
            0 => Record::new("v"),
            _ => Record::with_key(key.to_string(), "v"),
        };
        for keys in keys.chunks(500) {
            self.world.apply(&append_records("t", 5, &Vec::from_iter(keys.iter().map(record))));
        }
        self.open.extend((self.keys.len() as u64..).take(keys.len()));
        self.keys.extend(keys);
    }

    fn wait(&mut self, millis: u64) {
        let machine = &mut self.world.machine;
        let time = machine.time.time + millis;
        machine.advance(Stamp { time, step: None }, &mut effects());
        while machine.next_timer(0).is_some_and(|due| due <= time) {
            machine.tick(self.world.log.next, &mut effects());
        }
    }

    fn scan(&mut self) -> bool {
        let scan = self.world.machine.poll_query(&KeyScan::default().next_query(), &self.world.log);
        scan.map(|scan| self.world.apply_bytes(scan, &mut effects())).is_some()
    }

    fn key(&self, offset: u64) -> u8 {
        self.keys[usize::try_from(offset).unwrap()]
    }

    /// Fetches records, and returns their keys. Checks every limit, and that a waiting consumer is
    /// woken exactly if it would get something.
    fn fetch(&mut self, max: u32) -> Vec<u8> {
        let is_ready = self.query(&HasRecords { group: g(), member: self.member });
        let records = self.send(&FetchRecords { group: g(), member: self.member, max });
        assert_eq!(is_ready, !records.is_empty());
        let now = self.world.machine.time.time;
        for record in &records {
            assert!(self.open.contains(&record.offset), "{record:?} was done");
            let key = self.key(record.offset);
            self.held.push(*record);
            self.starts.extend((self.policy != JobPolicy::default()).then_some((now, key)));
            let running = self.held.iter().filter(|it| self.key(it.offset) == key).count();
            assert!(self.policy.key_concurrency.is_none_or(|most| running <= most as usize));
            for (rate, key) in [(self.policy.rate, None), (self.policy.key_rate, Some(key))] {
                let Some(rate) = rate else { continue };
                let recent = self.starts.iter().filter(|(time, _)| time + rate.period_ms() >= now);
                let recent = recent.filter(|it| key.is_none_or(|key| key == it.1)).count();
                assert!(recent <= rate.jobs() as usize, "{recent} starts of {key:?} by {now}");
            }
        }
        records.iter().map(|record| self.key(record.offset)).collect()
    }

    fn settle(&mut self, verdict: Verdict, count: usize) {
        let settled = Vec::from_iter(self.held.drain(..count.min(self.held.len())));
        let of = |it: &Delivered| Settlement { offset: it.offset, delivery: it.delivery };
        let deliveries = settled.iter().map(of).collect();
        let outcomes =
            self.send(&SettleRecords { group: g(), member: self.member, verdict, deliveries });
        assert!(outcomes.iter().all(|outcome| *outcome == Outcome::Done));
        if verdict == Verdict::Ack {
            settled.iter().for_each(|record| assert!(self.open.remove(&record.offset)));
        }
    }

    fn requeue(&mut self) {
        let dead = self.query(&ListDead { group: g(), from: 0, max: 1_024 });
        self.send(&RequeueDead { group: g(), offsets: dead.iter().map(|it| it.offset).collect() });
    }

    /// Replaces the consumer group by a copy, as a restore makes it.
    fn copy(&mut self) {
        let position = AsPosition::decode(self.query(&NextPosition { after: Bytes::new() }));
        let (_, position): (crate::log::relayed::Lineage, _) = position.unwrap().unwrap();
        let topic = Bytes::from("t");
        let id = self.world.machine.topics[&topic].id;
        let groups = &mut Arc::make_mut(self.world.machine.topics.get_mut(&topic).unwrap()).groups;
        groups.forget("g");
        self.world.machine.consumer_groups -= 1;
        let place = MirrorControl { topic, id, action: MirrorAction::Place(position) };
        self.world.apply_bytes(place.encode(), &mut effects());
        self.starts.clear();
        self.limit(self.policy);
        self.join();
    }

    fn take(&mut self, step: Step, policy: JobPolicy) {
        match step {
            Step::Append(keys) => self.append(&keys),
            Step::Copy => self.copy(),
            Step::Crash => self.join(),
            Step::Fetch(max) => drop(self.fetch(max)),
            Step::Limit => self.limit(policy),
            Step::Requeue => self.requeue(),
            Step::Scan => drop(self.scan()),
            Step::Settle(verdict, count) => self.settle(verdict, count),
            Step::Trim(records) => {
                let before = self.open.first().map_or(0, |first| first + records);
                let before = before.min(self.keys.len() as u64);
                self.world.apply(&TrimTopic { topic: valid("t"), before });
                self.open.retain(|offset| *offset >= before);
                self.held.retain(|record| record.offset >= before);
                self.settle(Verdict::Ack, 0);
            }
            Step::Wait(millis) => self.wait(millis),
        }
        let bytes = image_bytes(self.world.machine.snapshot());
        let mut restored = LogMachine::new();
        restored.restore(&mut &bytes[..]).unwrap();
        assert!(restored == self.world.machine, "the snapshot restores another state");
    }
}

fn step() -> impl Strategy<Value = Step> {
    let again = |millis| Verdict::Again { after: Duration::from_millis(millis) };
    let verdicts =
        [Verdict::Ack, Verdict::Ack, again(0), again(300), Verdict::Bury, Verdict::Release];
    prop_oneof![
        4 => prop::collection::vec(0..4_u8, 1..12).prop_map(Step::Append),
        1 => Just(Step::Copy),
        1 => Just(Step::Crash),
        8 => (1..6_u32).prop_map(Step::Fetch),
        2 => Just(Step::Limit),
        1 => Just(Step::Requeue),
        4 => Just(Step::Scan),
        6 => (prop::sample::select(verdicts.to_vec()), 1..4_usize)
            .prop_map(|(verdict, count)| Step::Settle(verdict, count)),
        1 => (0..3_u64).prop_map(Step::Trim),
        4 => (1..700_u64).prop_map(Step::Wait),
    ]
}

fn policy() -> impl Strategy<Value = JobPolicy> {
    let rate = || prop::option::of((1..6_u32).prop_map(|jobs| Rate::new(jobs, SECOND)));
    let all = (rate(), rate(), prop::option::of(1..4_u32), any::<bool>());
    all.prop_map(|(rate, key_rate, key_concurrency, announces_deaths)| JobPolicy {
        rate,
        key_rate,
        key_concurrency,
        announces_deaths,
    })
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(zmesh_base::tier::scale(96, 2_048)))]

    #[test]
    fn no_limit_is_exceeded_and_every_job_runs(
        policy in policy(),
        steps in prop::collection::vec(step(), 1..80),
    ) {
        let mut limited = Limited::new();
        steps.into_iter().for_each(|step| limited.take(step, policy));
        for _ in 0..limited.open.len() + 3 {
            limited.settle(Verdict::Ack, usize::MAX);
            limited.requeue();
            limited.wait(1_100);
            while limited.scan() {}
            limited.fetch(100);
        }
        prop_assert_eq!(limited.open, BTreeSet::new());
    }
}

#[test]
fn backlog_of_one_key_delays_no_other() {
    let mut limited = Limited::new();
    limited.limit(JobPolicy { key_concurrency: Some(100), ..JobPolicy::default() });
    limited.append(&[1; 30_000]);
    limited.append(&[0; 10_000]);
    limited.append(&[2, 2, 3]);
    while limited.scan() {}
    let mut keys = Vec::from_iter((0..7).flat_map(|_| limited.fetch(1)));
    keys.sort_unstable();
    assert_eq!(keys, [0, 0, 1, 1, 2, 2, 3]);
}

#[test]
fn rate_is_reached_and_waiting_needs_no_command() {
    let mut limited = Limited::new();
    limited.limit(JobPolicy { key_rate: Some(Rate::new(50, SECOND)), ..JobPolicy::default() });
    limited.append(&[1; 1_000]);
    let mut commands = 0;
    for _ in 0..1_000 {
        if limited.query(&HasRecords { group: g(), member: limited.member }) {
            limited.fetch(256);
            limited.settle(Verdict::Ack, usize::MAX);
            commands += 2;
        }
        limited.wait(10);
    }
    assert_eq!((limited.starts.len(), commands), (500, 20));
}

#[test]
fn earlier_starts_count_for_the_period_of_a_new_rate() {
    let policies: [fn(Option<Rate>) -> JobPolicy; 2] = [
        |rate| JobPolicy { rate, ..JobPolicy::default() },
        |key_rate| JobPolicy { key_rate, ..JobPolicy::default() },
    ];
    for policy in policies {
        let mut limited = Limited::new();
        limited.limit(policy(Some(Rate::new(3, TIMEOUT_MAX))));
        limited.append(&[1; 20]);
        while limited.scan() {}
        assert_eq!(limited.fetch(9).len(), 3);
        for (period, started) in [(SECOND, [0, 3]), (SECOND * 60, [0, 0])] {
            limited.limit(policy(Some(Rate::new(3, period))));
            let at_once = limited.fetch(9).len();
            limited.wait(1_100);
            assert_eq!([at_once, limited.fetch(9).len()], started);
        }
    }
}

/// The index would hand out records behind the turns of their keys, and so deliver them twice.
#[test]
fn topic_whose_keys_take_turns_gets_no_subject_index() {
    let define = DefineSubjects {
        topic: valid("t"),
        first: 0,
        deadline: 0,
        options: Box::default(),
        replaces: None,
        adopts: None,
        is_restore: false,
    };
    assert!(Limited::new().world.try_apply(&define).is_ok());
    let mut limited = Limited::new();
    for key_concurrency in [Some(1), None] {
        limited.limit(JobPolicy { key_concurrency, ..JobPolicy::default() });
        assert_eq!(limited.world.try_apply(&define), Err(Refusal::NoSubjects));
    }
}
