//! Checks random operation sequences against a per-record reference model.

use std::collections::BTreeMap;

use proptest::prelude::*;

use super::*;
use crate::consumers::table::TurnWheel;

#[derive(Clone, Debug)]
enum Step {
    Append(u64),
    /// Uses few names, so that consumers rejoin.
    Join(u8),
    Leave(usize),
    Fetch(usize, u32),
    /// Settles any past delivery, so most are stale.
    Settle(usize, Verdict),
    Requeue(u64),
    Drop(u64),
    Trim(u64),
    /// Waits this many milliseconds. The bit mask selects the consumers that send a heartbeat.
    Wait(u64, u8),
    NewLeader,
    /// Starts the replicated clock, as feature level 4 does. A second upgrade is to level 7.
    Upgrade,
}

/// The state of a record in the model.
#[derive(Clone, Copy, Debug, PartialEq)]
enum GroupState {
    Fresh,
    With { member: u64, delivery: u64, tries: u32, since: u64 },
    Waiting { tries: u32, delivery: u64, not_before: u64 },
    Dead { delivery: u64 },
    Done,
    Skipped,
}

struct World {
    topic: Topic,
    now: u64,
    /// Delays that end after this time were started on the clock, or carried over to it with an
    /// error that has passed.
    exact_from: u64,
    alarms: BTreeMap<u64, (u64, TurnWheel)>,
    records: Vec<GroupState>,
    /// The time of last activity, by consumer id.
    members: BTreeMap<u64, u64>,
    delivered: Vec<(u64, Delivered)>,
}

const ACK_MS: u64 = 4_000;
const SESSION_MS: u64 = 3_000;

fn tight() -> GroupOptions {
    GroupOptions {
        ack_timeout: Duration::from_millis(ACK_MS),
        session_timeout: Duration::from_millis(SESSION_MS),
        tries_max: 3,
        pending_max: 6,
        member_pending_max: 4,
        dead_max: 2,
    }
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let verdict = prop_oneof![
        4 => Just(Verdict::Ack),
        2 => (0_u64..6_000).prop_map(|ms| Verdict::Again { after: Duration::from_millis(ms) }),
        1 => Just(Verdict::Again { after: Duration::ZERO }),
        1 => Just(Verdict::Bury),
        1 => Just(Verdict::Extend),
        1 => Just(Verdict::Release),
    ];
    let step = prop_oneof![
        3 => (1_u64..4).prop_map(Step::Append),
        3 => (0_u8..4).prop_map(Step::Join),
        1 => any::<usize>().prop_map(Step::Leave),
        8 => (any::<usize>(), 0_u32..6).prop_map(|(member, max)| Step::Fetch(member, max)),
        8 => (any::<usize>(), verdict).prop_map(|(which, verdict)| Step::Settle(which, verdict)),
        1 => (0_u64..40).prop_map(Step::Requeue),
        1 => (0_u64..40).prop_map(Step::Drop),
        1 => (0_u64..3).prop_map(Step::Trim),
        5 => (1_u64..3_000, any::<u8>()).prop_map(|(ms, alive)| Step::Wait(ms, alive)),
        1 => Just(Step::NewLeader),
        1 => Just(Step::Upgrade),
    ];
    prop::collection::vec(step, 1..120)
}

impl World {
    fn new() -> Self {
        let topic = Topic::without_clock(0, tight());
        let alarms = BTreeMap::new();
        let members = BTreeMap::new();
        Self {
            topic,
            now: 1,
            exact_from: u64::MAX,
            alarms,
            records: Vec::new(),
            members,
            delivered: Vec::new(),
        }
    }

    fn apply<R: Row<Error = Malformed>>(&mut self, command: R) -> R::Response {
        let response = self.topic.apply(command);
        for change in std::mem::take(&mut self.topic.changes) {
            match change {
                AlarmChange::Clear(id) => drop(self.alarms.remove(&id)),
                AlarmChange::Set(alarm) => self.set(alarm),
            }
        }
        response
    }

    fn set(&mut self, alarm: GroupAlarm) {
        let after = u64::try_from(alarm.after.as_millis()).unwrap();
        self.alarms.insert(alarm.id, (self.now + after, alarm.command));
    }

    fn group(&self) -> &group::GroupState {
        &self.topic.groups.groups["g"]
    }

    fn member(&self, which: usize) -> Option<u64> {
        let count = self.members.len();
        (count > 0).then(|| *self.members.keys().nth(which % count).unwrap())
    }

    fn step(&mut self, step: Step) {
        match step {
            Step::Append(count) => {
                self.topic.bounds.next += count;
                self.records
                    .resize(usize::try_from(self.topic.bounds.next).unwrap(), GroupState::Fresh);
            }
            Step::Join(name) => self.join(name),
            Step::Leave(which) => {
                let Some(member) = self.member(which) else { return };
                self.apply(LeaveGroup { group: g(), member });
                let now = self.now;
                self.gone(member, |_, _| now);
            }
            Step::Fetch(which, max) => self.fetch(which, max),
            Step::Settle(which, verdict) => self.settle(which, verdict),
            Step::Requeue(offset) => self.dead_letter(offset, true),
            Step::Drop(offset) => self.dead_letter(offset, false),
            Step::Trim(count) => self.trim(count),
            Step::Wait(ms, alive) => self.wait(ms, alive),
            Step::NewLeader if self.topic.now.is_none() => {
                self.alarms.clear();
                let alarms: Vec<_> = self.topic.groups.alarms().collect();
                alarms.into_iter().for_each(|alarm| self.set(alarm));
            }
            Step::NewLeader => self.step_clock(),
            Step::Upgrade => {
                self.topic.has_queues = self.topic.now.is_some();
                // As at the next renewal of a consumer, before which a query sees the old level.
                self.topic.groups.take_notes(&g(), 0, self.topic.has_queues);
                self.step_clock();
            }
        }
    }

    fn step_clock(&mut self) {
        self.exact_from = self.exact_from.min(self.now + 6_000 + ACK_MS);
        self.topic.now = Some(self.now);
        self.topic.groups.restart_timeouts(self.now);
        self.alarms.clear();
        self.members.values_mut().for_each(|heard| *heard = self.now);
        for state in &mut self.records {
            if let GroupState::With { since, .. } = state {
                *since = self.now;
            }
        }
    }

    fn set_time(&mut self, now: u64) {
        self.now = now;
        self.topic.now = self.topic.now.map(|_| now);
    }

    /// When a delivery that fails now, without a requested delay, may be retried.
    fn after_backoff(&self) -> impl Fn(u32, u64) -> u64 + use<> {
        let now = self.now;
        let has_clock = self.topic.now.is_some();
        move |tries, delivery| {
            let delay = u64::try_from(Backoff::default().delay(tries, delivery).as_millis());
            if has_clock { now + delay.unwrap() } else { now }
        }
    }

    fn join(&mut self, name: u8) {
        let name = format!("m{name}");
        let earlier = self.group().members.iter().find(|(_, member)| member.name == name);
        let earlier = earlier.map(|(id, _)| *id);
        let (member, _) = self.apply(JoinGroup { group: g(), name });
        let now = self.now;
        let backs_off = self.topic.has_queues;
        let after_backoff = self.after_backoff();
        let not_before = |tries, delivery| {
            if backs_off && tries > 1 { after_backoff(tries, delivery) } else { now }
        };
        earlier.into_iter().for_each(|earlier| self.gone(earlier, not_before));
        self.members.insert(member, self.now);
    }

    fn fetch(&mut self, which: usize, max: u32) {
        let Some(member) = self.member(which) else { return };
        let is_ready = self.topic.is_ready(member);
        let takes_turns = self.group().notes.as_ref().is_some_and(|it| it.round.is_some());
        let records = self.apply(FetchRecords { group: g(), member, max });
        assert_eq!(is_ready && max > 0, !records.is_empty(), "of {max}: {records:?}");
        assert!(records.len() <= max as usize);
        self.members.insert(member, self.now);
        let state = |record: &Delivered| self.records[usize::try_from(record.offset).unwrap()];
        let is_new = |record: &Delivered| state(record) == GroupState::Fresh;
        assert!(takes_turns || records.is_sorted_by_key(|record| (is_new(record), record.offset)));
        for record in records {
            let state = &mut self.records[usize::try_from(record.offset).unwrap()];
            let tries = match *state {
                GroupState::Fresh => 0,
                GroupState::Waiting { tries, not_before, .. } => {
                    assert!(not_before <= self.now, "{record:?} was delivered too early");
                    tries
                }
                GroupState::With { .. }
                | GroupState::Dead { .. }
                | GroupState::Done
                | GroupState::Skipped => {
                    panic!("{record:?} was delivered, but is {state:?}")
                }
            };
            assert_eq!(record.tries, tries + 1);
            assert!(record.tries <= tight().tries_max, "tried too often");
            let Delivered { delivery, tries, .. } = record;
            assert!(self.delivered.last().is_none_or(|(_, last)| last.delivery < delivery));
            *state = GroupState::With { member, delivery, tries, since: self.now };
            self.delivered.push((member, record));
        }
    }

    fn settle(&mut self, which: usize, verdict: Verdict) {
        if self.delivered.is_empty() {
            return;
        }
        // Pick a recent delivery, because most older ones are stale.
        let back = which % self.delivered.len().min(12);
        let (member, record) = self.delivered[self.delivered.len() - 1 - back];
        let Delivered { offset, delivery, .. } = record;
        let deliveries = vec![Settlement { offset, delivery }];
        let command = SettleRecords { group: g(), member, verdict, deliveries };
        let response = self.apply(command);
        if let Some(heard) = self.members.get_mut(&member) {
            *heard = self.now;
        }
        let now = self.now;
        let state = &mut self.records[usize::try_from(offset).unwrap()];
        let next = match (*state, verdict) {
            (GroupState::With { delivery: its, member, tries, .. }, _) if its == delivery => {
                Some(match verdict {
                    Verdict::Ack => GroupState::Done,
                    Verdict::Bury => GroupState::Dead { delivery },
                    Verdict::Extend => GroupState::With { member, delivery, tries, since: now },
                    Verdict::Release => {
                        GroupState::Waiting { tries: tries - 1, delivery, not_before: now }
                    }
                    Verdict::Again { after } => {
                        let after = u64::try_from(after.as_millis()).unwrap();
                        failed(tries, delivery, now + after)
                    }
                })
            }
            (
                GroupState::Waiting { delivery: its, .. } | GroupState::Dead { delivery: its },
                Verdict::Ack,
            ) if its == delivery => Some(GroupState::Done),
            _ => None,
        };
        let outcome = if next.is_some() { Outcome::Done } else { Outcome::Stale };
        assert_eq!(response, [outcome], "{record:?} {state:?}");
        *state = next.unwrap_or(*state);
    }

    fn dead_letter(&mut self, offset: u64, requeue: bool) {
        let offsets = vec![offset];
        let response = if requeue {
            self.apply(RequeueDead { group: g(), offsets })
        } else {
            self.apply(DropDead { group: g(), offsets })
        };
        let now = self.now;
        let mut nothing = GroupState::Done;
        let state = usize::try_from(offset).unwrap();
        let state = self.records.get_mut(state).unwrap_or(&mut nothing);
        let GroupState::Dead { delivery } = *state else {
            assert_eq!(response, [Outcome::Stale]);
            return;
        };
        if response == [Outcome::Full] {
            assert!(requeue && self.group().pending() == 6);
            return;
        }
        assert_eq!(response, [Outcome::Done]);
        *state = if requeue {
            GroupState::Waiting { tries: 0, delivery, not_before: now }
        } else {
            GroupState::Done
        };
    }

    fn trim(&mut self, count: u64) {
        let bounds = &mut self.topic.bounds;
        bounds.first = (bounds.first + count).min(bounds.next);
        let first = bounds.first;
        let mut groups = std::mem::take(&mut self.topic.groups);
        groups.trim(first, &mut self.topic.changes);
        self.topic.groups = groups;
        // A no-op command, to process the timer changes.
        self.apply(LeaveGroup { group: g(), member: 0 });
        for state in &mut self.records[..usize::try_from(first).unwrap()] {
            if *state != GroupState::Done {
                *state = GroupState::Skipped;
            }
        }
    }

    /// Advances time and fires the timers that become due.
    fn wait(&mut self, ms: u64, alive: u8) {
        let until = self.now + ms;
        while let Some((&id, &(due, _))) = self.alarms.iter().min_by_key(|(_, (due, _))| *due) {
            if due > until {
                break;
            }
            self.now = due;
            let (_, command) = self.alarms.remove(&id).unwrap();
            self.apply(command.clone());
            self.expire();
            let before = self.topic.groups.clone();
            self.apply(command);
            assert_eq!(self.topic.groups, before, "a tick was applied twice");
        }
        while let Some(due) = self.topic.groups.next_timer().filter(|due| *due <= until) {
            self.set_time(due);
            self.topic.groups.run_timers(due, self.topic.bounds.first);
            self.expire();
        }
        self.set_time(until);
        for (number, member) in self.members.keys().copied().collect::<Vec<_>>().iter().enumerate()
        {
            if alive & (1 << (number % 8)) != 0 {
                let alive = KeepMember { group: g(), member: *member };
                self.apply(alive);
                self.members.insert(*member, self.now);
            }
        }
    }

    /// Checks, after a timer fires, that nothing expired early.
    fn expire(&mut self) {
        let lost = |id: &u64| !self.group().members.contains_key(id);
        let lost: Vec<_> = self.members.keys().copied().filter(lost).collect();
        for member in lost {
            let silent = self.now - self.members[&member];
            assert!(silent >= SESSION_MS, "lost after {silent} ms");
            self.gone(member, self.after_backoff());
        }
        let group = Arc::clone(&self.topic.groups.groups["g"]);
        let after_backoff = self.after_backoff();
        for (offset, state) in self.records.iter_mut().enumerate() {
            let GroupState::With { delivery, tries, since, .. } = *state else { continue };
            if !group.in_flight.contains_key(&(offset as u64)) {
                assert!(self.now - since >= ACK_MS, "expired after {} ms", self.now - since);
                *state = failed(tries, delivery, after_backoff(tries, delivery));
            }
        }
    }

    fn gone(&mut self, member: u64, not_before: impl Fn(u32, u64) -> u64) {
        self.members.remove(&member);
        for state in &mut self.records {
            if let GroupState::With { member: its, delivery, tries, .. } = *state
                && its == member
            {
                *state = failed(tries, delivery, not_before(tries, delivery));
            }
        }
    }

    /// Checks that the consumer group and the model agree on every record.
    fn check(&self) {
        let group = self.group();
        let heard: Vec<_> = self.members.keys().collect();
        assert_eq!(group.members.keys().collect::<Vec<_>>(), heard);
        for (offset, state) in (0_u64..).zip(&self.records) {
            let with = group.in_flight.get(&offset).map(|record| record.member);
            let waits = group.available.contains_key(&offset);
            let waits = waits || group.delayed.contains_key(&offset);
            let found = (with, waits, group.dead.contains_key(&offset), offset >= group.next);
            let expected = match *state {
                GroupState::Fresh => (None, false, false, true),
                GroupState::With { member, .. } => (Some(member), false, false, false),
                GroupState::Waiting { .. } => (None, true, false, false),
                GroupState::Dead { .. } => (None, false, true, false),
                GroupState::Done | GroupState::Skipped => (None, false, false, false),
            };
            assert_eq!(found, expected, "record {offset} is {state:?}");
            let is_late = match *state {
                GroupState::With { since, .. } => {
                    group.clock.is_some() && self.now > since + ACK_MS
                }
                GroupState::Waiting { not_before, .. } => {
                    self.now > not_before.max(self.exact_from)
                        && group.delayed.contains_key(&offset)
                }
                GroupState::Fresh
                | GroupState::Dead { .. }
                | GroupState::Done
                | GroupState::Skipped => false,
            };
            assert!(!is_late, "record {offset} is still {state:?} at {}", self.now);
        }
        let window =
            if group.parks_records() { group.in_flight.len() as u64 } else { group.pending() };
        assert!(window <= 6, "pending limit exceeded");
        let done = self.records.iter().filter(|state| **state == GroupState::Done).count() as u64;
        assert_eq!(group.counts.acked + group.counts.dropped, done);
        let alarms: Vec<_> = self.topic.groups.alarms().map(|alarm| alarm.id).collect();
        assert_eq!(self.alarms.keys().copied().collect::<Vec<_>>(), alarms);
        let bytes = self.topic.groups.encode();
        let read = Groups::decode(&bytes).unwrap();
        assert_eq!((&read, read.encode()), (&self.topic.groups, bytes));
    }
}

fn failed(tries: u32, delivery: u64, not_before: u64) -> GroupState {
    if tries >= tight().tries_max {
        GroupState::Dead { delivery }
    } else {
        GroupState::Waiting { tries, delivery, not_before }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(zmesh_base::tier::scale(32, 256)))]

    /// Every record is new, assigned to exactly one consumer, waiting, dead or done. None is lost
    /// or assigned twice, and no timer fires early or, on the clock, late.
    #[test]
    fn no_record_is_lost_or_assigned_twice(steps in steps()) {
        let mut world = World::new();
        for step in steps {
            world.step(step);
            world.check();
        }
        // With one working consumer and no further faults, the consumer group drains.
        world.wait(20_000, 0);
        world.topic.apply(JoinGroup { group: g(), name: "last".to_owned() });
        let member = world.topic.index;
        for _ in 0..400 {
            for record in world.topic.fetch(member, 4) {
                world.topic.settle(member, Verdict::Ack, record);
            }
            let offsets = world.topic.dead().iter().map(|letter| letter.offset).collect();
            world.topic.apply(RequeueDead { group: g(), offsets });
            world.topic.tick();
        }
        prop_assert_eq!(world.topic.status().lag, 0);
        prop_assert_eq!(world.topic.status().dead, 0);
    }
}
