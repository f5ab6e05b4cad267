//! Tests of the consumer group guarantees, one per test.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use super::group::GroupState;
use super::*;
use crate::codec::{Malformed, Row};
use crate::consumers::table::{
    ConsumerCommand, CreateGroup, DeleteGroup, DropDead, FetchRecords, JoinGroup, KeepMember,
    LeaveGroup, PostponeRecords, RequeueDead, SettleRecords, SkipRecords,
};

mod codec;
mod model;

/// A topic with one consumer group named `g`.
struct Topic {
    groups: Groups,
    bounds: Bounds,
    index: u64,
    /// Log time, once there is a clock.
    now: Option<u64>,
    changes: Vec<AlarmChange>,
    /// Whether the cluster has feature level 7.
    has_queues: bool,
}

impl Topic {
    fn new(records: u64, options: GroupOptions) -> Self {
        Self { now: Some(1), has_queues: true, ..Self::without_clock(records, options) }
    }

    /// A topic at feature levels 1 to 3.
    fn without_clock(records: u64, options: GroupOptions) -> Self {
        let bounds = Bounds { first: 0, next: records };
        let (groups, changes) = Default::default();
        let mut topic = Self { groups, bounds, index: 0, now: None, changes, has_queues: false };
        let create = CreateGroup { group: g(), start: Start::First, options };
        topic.apply(create);
        topic
    }

    fn try_apply<R: Row<Error = Malformed>>(&mut self, command: R) -> Result<R::Response, Refusal> {
        let command = ConsumerCommand::parse(&command.request().unwrap(), |_| true).unwrap();
        self.apply_row(&command).map(|response| R::response(&response).unwrap())
    }

    /// Applies a command that must be accepted.
    #[track_caller]
    fn apply<R: Row<Error = Malformed>>(&mut self, command: R) -> R::Response {
        self.try_apply(command).unwrap()
    }

    fn apply_row(&mut self, command: &ConsumerCommand) -> Result<bytes::Bytes, Refusal> {
        self.index += 1;
        let Self { index, bounds, now, .. } = *self;
        let context = GroupContext {
            index,
            bounds,
            now,
            counts_revocations: true,
            counts_gaps: true,
            has_queues: self.has_queues,
            rows: None,
        };
        if self.has_queues {
            self.groups.take_notes(&g(), 0, true);
        }
        self.groups.apply_in(context, command, &mut self.changes)
    }

    fn join(&mut self, name: &str) -> u64 {
        let (member, _) = self.apply(JoinGroup { group: g(), name: name.to_owned() });
        member
    }

    fn fetch(&mut self, member: u64, max: u32) -> Vec<Delivered> {
        self.apply(FetchRecords { group: g(), member, max })
    }

    fn settle(&mut self, member: u64, verdict: Verdict, record: Delivered) -> Outcome {
        let Delivered { offset, delivery, .. } = record;
        let deliveries = vec![Settlement { offset, delivery }];
        self.apply(SettleRecords { group: g(), member, verdict, deliveries })[0]
    }

    fn status(&self) -> GroupStatus {
        self.groups.status("g", self.bounds).unwrap()
    }

    fn dead(&self) -> Vec<DeadLetter> {
        self.groups.dead_letters("g", self.bounds.first, u32::MAX).unwrap()
    }

    fn is_ready(&self, member: u64) -> bool {
        self.groups.is_ready("g", member, self.bounds).unwrap()
    }

    /// Fires every active timer once.
    fn tick(&mut self) {
        for alarm in self.groups.alarms().collect::<Vec<_>>() {
            self.apply(alarm.command);
        }
    }
}

fn g() -> String {
    "g".to_owned()
}

fn options() -> GroupOptions {
    GroupOptions { tries_max: 2, ..GroupOptions::default() }
}

fn tries(records: &[Delivered]) -> Vec<(u64, u32)> {
    records.iter().map(|record| (record.offset, record.tries)).collect()
}

/// The core guarantee: two consumers never hold the same record.
#[test]
fn each_record_is_assigned_to_one_consumer() {
    let mut topic = Topic::new(5, options());
    let a = topic.join("a");
    let b = topic.join("b");
    let first = topic.fetch(a, 3);
    assert_eq!(tries(&first), [(0, 1), (1, 1), (2, 1)]);
    assert_eq!(tries(&topic.fetch(b, 9)), [(3, 1), (4, 1)]);
    assert!(topic.fetch(a, 9).is_empty(), "delivered twice");
    assert_eq!(topic.settle(a, Verdict::Ack, first[0]), Outcome::Done);
    assert_eq!(topic.settle(a, Verdict::Ack, first[0]), Outcome::Stale, "acknowledged twice");
    let status = topic.status();
    assert_eq!((status.floor, status.next, status.lag, status.in_flight), (1, 5, 4, 4));
}

/// A departed consumer's records are redelivered before new records.
#[test]
fn departed_consumers_records_are_redelivered_first_and_in_order() {
    // A last attempt would be delivered on its own.
    let mut topic = Topic::new(6, GroupOptions { tries_max: 3, ..options() });
    let a = topic.join("a");
    let b = topic.join("b");
    let held = topic.fetch(a, 3);
    topic.settle(a, Verdict::Ack, held[1]);
    topic.apply(LeaveGroup { group: g(), member: a });
    assert_eq!(tries(&topic.fetch(b, 3)), [(0, 2), (2, 2), (3, 1)]);
    let fetch = FetchRecords { group: g(), member: a, max: 1 };
    assert_eq!(topic.try_apply(fetch), Err(Refusal::NotMember));
}

/// Retries that are due sooner than they can be processed must starve neither new records nor each other.
#[test]
fn retries_take_turns_with_new_records() {
    for after in [Duration::ZERO, Duration::from_secs(1)] {
        let mut topic = Topic::new(30, options());
        let member = topic.join("a");
        // Each job takes 100 ms, and the first 30 are always postponed.
        let work = |topic: &mut Topic, jobs: usize| {
            let mut offsets = Vec::new();
            for _ in 0..jobs {
                let record = topic.fetch(member, 1)[0];
                let Delivered { offset, delivery, .. } = record;
                offsets.push(offset);
                topic.now = topic.now.map(|now| now + 100);
                topic.groups.run_timers(topic.now.unwrap(), 0);
                if offset < 30 {
                    let deliveries = vec![Settlement { offset, delivery }];
                    let postpone = PostponeRecords { group: g(), member, after, deliveries };
                    topic.apply(postpone);
                } else {
                    topic.settle(member, Verdict::Ack, record);
                }
                assert_eq!(Groups::decode(&topic.groups.encode()).unwrap(), topic.groups);
            }
            offsets
        };
        work(&mut topic, 60);
        let mut round = work(&mut topic, 30);
        round.sort_unstable();
        assert_eq!(round, Vec::from_iter(0..30));

        topic.bounds.next += 1_000;
        // The rest of the current round.
        work(&mut topic, 32);
        let (retried, new): (Vec<_>, Vec<_>) =
            work(&mut topic, 160).iter().partition(|it| **it < 30);
        assert_eq!((new.len(), BTreeSet::<u64>::from_iter(retried).len()), (150, 10));
    }
}

#[test]
fn new_records_do_not_wait_for_the_retries_of_later_attempts() {
    let mut topic = Topic::new(40, GroupOptions { tries_max: 9, ..options() });
    let member = topic.join("a");
    // Each of these 40 hangs for 10 s. Twenty healthy ones are appended when half have started.
    for attempt in 0..80 {
        let record = topic.fetch(member, 1)[0];
        topic.bounds.next += if attempt == 20 { 20 } else { 0 };
        if record.offset >= 40 {
            topic.settle(member, Verdict::Ack, record);
            continue;
        }
        topic.now = topic.now.map(|now| now + 10_000);
        topic.groups.run_timers(topic.now.unwrap(), 0);
        topic.settle(member, Verdict::Again { after: Duration::from_secs(1) }, record);
    }
    assert_eq!(topic.status().counts.acked, 20, "40 first attempts and 20 retries precede them");
}

/// A queue that is never empty must not leave its retries behind.
#[test]
fn retries_keep_up_with_a_steady_backlog() {
    for (failing, failures) in [(4, 1), (1, 3)] {
        let mut topic = Topic::new(10, GroupOptions { tries_max: 9, ..options() });
        let member = topic.join("a");
        for _ in 0..2_000 {
            let record = topic.fetch(member, 1)[0];
            topic.bounds.next += u64::from(record.tries == 1);
            topic.now = topic.now.map(|now| now + 100);
            topic.groups.run_timers(topic.now.unwrap(), 0);
            let fails = record.offset.is_multiple_of(failing) && record.tries <= failures;
            let again = Verdict::Again { after: Duration::from_secs(1) };
            topic.settle(member, if fails { again } else { Verdict::Ack }, record);
            assert!(topic.status().available < 50, "one in {failing} fails {failures} times");
        }
    }
}

/// A worker that restarts quickly must not count as two consumers.
#[test]
fn rejoin_replaces_previous_incarnation() {
    // On the replicated clock too, its records wait for no backoff.
    for now in [None, Some(1)] {
        let mut topic = Topic::new(2, options());
        topic.now = now;
        let old = topic.join("a");
        topic.fetch(old, 1);
        let new = topic.join("a");
        assert_eq!(topic.status().members, 1);
        assert_eq!(tries(&topic.fetch(new, 2)), [(0, 2), (1, 1)]);
        let alive = KeepMember { group: g(), member: old };
        assert_eq!(topic.try_apply(alive), Err(Refusal::NotMember));
    }
}

/// A late acknowledgement counts while the record has not been reassigned. A superseded delivery
/// never does.
#[test]
fn late_acknowledgement_counts_until_redelivery() {
    let mut topic = Topic::new(2, options());
    let a = topic.join("a");
    let b = topic.join("b");
    let held = topic.fetch(a, 2);
    topic.apply(LeaveGroup { group: g(), member: a });
    assert_eq!(topic.settle(a, Verdict::Ack, held[0]), Outcome::Done);
    let again = topic.fetch(b, 2);
    assert_eq!(tries(&again), [(1, 2)]);
    assert_eq!(topic.settle(a, Verdict::Ack, held[1]), Outcome::Stale);
    assert_eq!(topic.settle(b, Verdict::Ack, again[0]), Outcome::Done);
    assert_eq!(topic.status().floor, 2);
}

/// A record gets exactly `tries_max` attempts. Releasing it is not an attempt.
#[test]
fn record_that_fails_too_often_becomes_a_dead_letter() {
    let mut topic = Topic::new(2, options());
    let a = topic.join("a");
    let now = Verdict::Again { after: Duration::ZERO };
    for (verdict, expected) in [(Verdict::Release, 1), (now, 1), (now, 2)] {
        let record = topic.fetch(a, 1)[0];
        assert_eq!((record.offset, record.tries), (0, expected));
        assert_eq!(topic.settle(a, verdict, record), Outcome::Done);
    }
    assert_eq!(topic.dead(), [DeadLetter { offset: 0, tries: 2 }]);
    let hopeless = topic.fetch(a, 1)[0];
    topic.settle(a, Verdict::Bury, hopeless);
    assert_eq!(topic.dead().len(), 2);

    let requeue = RequeueDead { group: g(), offsets: vec![0, 7] };
    let outcomes = Ok(vec![Outcome::Done, Outcome::Stale]);
    assert_eq!(topic.try_apply(requeue), outcomes);
    let drop = DropDead { group: g(), offsets: vec![1, 0] };
    assert_eq!(topic.try_apply(drop), outcomes);
    assert_eq!(tries(&topic.fetch(a, 1)), [(0, 1)], "requeueing resets the attempts");
}

/// The first record crashes every consumer that gets it, before the others have run.
#[test]
fn poison_record_takes_no_prefetched_record_with_it() {
    // A crash is noticed by the session timeout, or by an ack timeout that is shorter.
    for ack_timeout in [1, 30].map(Duration::from_secs) {
        let mut topic = Topic::new(12, GroupOptions { tries_max: 3, ack_timeout, ..options() });
        for expected in [12, 12, 1] {
            let member = topic.join("a");
            let held = topic.fetch(member, 99);
            assert_eq!((held[0].offset, held.len()), (0, expected));
            assert!(!topic.is_ready(member));
            assert_eq!(Groups::decode(&topic.groups.encode()).unwrap(), topic.groups);
            while let Some(due) = topic.groups.next_timer() {
                topic.now = Some(due);
                topic.groups.run_timers(due, 0);
            }
        }
        assert_eq!(topic.dead(), [DeadLetter { offset: 0, tries: 3 }]);
        let a = topic.join("a");
        let b = topic.join("b");
        topic.bounds.next += 2;
        let held = topic.fetch(a, 99);
        assert_eq!(tries(&held), [(1, 3), (12, 1), (13, 1)], "other records flow as usual");
        assert_eq!(tries(&topic.fetch(b, 99)), [(2, 3)]);
        topic.settle(a, Verdict::Ack, held[0]);
        assert_eq!(tries(&topic.fetch(a, 99)), [(3, 3)]);
    }
}

/// Another consumer may have read its record before compaction removed it.
#[test]
fn gap_is_skipped_in_one_step_and_spares_other_deliveries() {
    let mut topic = Topic::new(1_000, options());
    let a = topic.join("a");
    let b = topic.join("b");
    let Delivered { offset, delivery, .. } = topic.fetch(a, 1)[0];
    let other = topic.fetch(b, 1)[0];
    let deliveries = vec![Settlement { offset, delivery }];
    let skip = SkipRecords { group: g(), member: a, deliveries, gap: 0..999 };
    let command = ConsumerCommand::parse(&skip.request().unwrap(), |_| true).unwrap();
    let context = GroupContext {
        index: 9,
        bounds: topic.bounds,
        now: Some(1),
        counts_revocations: true,
        counts_gaps: true,
        has_queues: true,
        rows: None,
    };
    topic.groups.apply_in(context, &command, &mut topic.changes).unwrap();
    assert_eq!(topic.settle(b, Verdict::Ack, other), Outcome::Done);
    let GroupStatus { lag, counts, .. } = topic.status();
    assert_eq!((lag, counts.acked, counts.skipped), (1, 1, 998));
    assert_eq!(tries(&topic.fetch(a, 9)), [(999, 1)]);
}

#[test]
fn dead_letters_and_retries_leave_the_window_to_other_records() {
    let mut topic = Topic::new(10, GroupOptions { pending_max: 2, dead_max: 1, ..options() });
    let a = topic.join("a");
    let later = Verdict::Again { after: Duration::from_secs(60) };
    for verdict in [Verdict::Bury, later].repeat(3) {
        let record = topic.fetch(a, 1)[0];
        topic.settle(a, verdict, record);
    }
    assert_eq!(tries(&topic.fetch(a, 9)), [(6, 1), (7, 1)]);
}

/// Below feature level 7, the consumer group stalls rather than discard a dead letter.
#[test]
fn excess_dead_letters_stall_delivery_and_are_kept() {
    let tight = GroupOptions { pending_max: 2, dead_max: 1, ..options() };
    let mut topic = Topic { has_queues: false, ..Topic::new(10, tight) };
    let a = topic.join("a");
    for _ in 0..3 {
        let record = topic.fetch(a, 1)[0];
        topic.settle(a, Verdict::Bury, record);
    }
    assert!(topic.fetch(a, 1).is_empty(), "dead letters are unbounded");
    assert_eq!(topic.dead().len(), 3);
    assert!(!topic.is_ready(a));
    topic.apply(DropDead { group: g(), offsets: vec![0] });
    assert!(topic.is_ready(a));
    assert_eq!(tries(&topic.fetch(a, 9)), [(3, 1)]);
    let requeue = RequeueDead { group: g(), offsets: vec![1, 2] };
    let outcomes = Ok(vec![Outcome::Done, Outcome::Full]);
    assert_eq!(topic.try_apply(requeue), outcomes, "pending limit exceeded");
}

/// Covers both the per-consumer and the overall limit.
#[test]
fn pending_limits_are_enforced() {
    let tight = GroupOptions { pending_max: 3, member_pending_max: 2, ..options() };
    let mut topic = Topic::new(10, tight);
    let a = topic.join("a");
    let b = topic.join("b");
    let held = topic.fetch(a, 9);
    assert_eq!(held.len(), 2);
    assert_eq!(topic.fetch(b, 9).len(), 1);
    topic.settle(a, Verdict::Ack, held[0]);
    assert_eq!(tries(&topic.fetch(b, 9)), [(3, 1)]);
}

/// A hung worker loses its records; one that extends the timeout keeps them.
#[test]
fn deliveries_expire_unless_extended() {
    let mut topic =
        Topic::without_clock(2, GroupOptions { session_timeout: TIMEOUT_MAX, ..options() });
    let a = topic.join("a");
    let held = topic.fetch(a, 2);
    for _ in 0..5 {
        assert_eq!(topic.status().in_flight, 2, "expired early");
        topic.tick();
        topic.settle(a, Verdict::Extend, held[0]);
        topic.apply(KeepMember { group: g(), member: a });
    }
    let status = topic.status();
    assert_eq!((status.in_flight, status.available, status.counts.expired), (1, 1, 1));
    assert_eq!(topic.settle(a, Verdict::Extend, held[1]), Outcome::Stale);
}

/// Inactive consumers are removed. Any command counts as a heartbeat.
#[test]
fn inactive_consumer_is_removed_and_its_records_redelivered() {
    let mut topic = Topic::without_clock(2, options());
    let a = topic.join("a");
    let b = topic.join("b");
    topic.fetch(a, 1);
    for _ in 0..3 {
        topic.tick();
        topic.fetch(b, 0);
    }
    let status = topic.status();
    assert_eq!((status.members, status.counts.lost), (1, 1));
    assert_eq!(tries(&topic.fetch(b, 1)), [(0, 2)]);
}

/// Every timer that fires costs a log entry.
#[test]
fn idle_group_has_no_timer() {
    let mut topic = Topic::without_clock(1, options());
    assert_eq!(topic.groups.alarms().count(), 0);
    let a = topic.join("a");
    let record = topic.fetch(a, 1)[0];
    assert_eq!(topic.groups.alarms().count(), 2);
    topic.changes.clear();
    topic.apply(KeepMember { group: g(), member: a });
    assert_eq!(topic.changes, [], "a timer restarted by every command never fires");
    topic.settle(a, Verdict::Ack, record);
    topic.apply(LeaveGroup { group: g(), member: a });
    assert_eq!(topic.groups.alarms().count(), 0);
    assert_eq!(topic.changes, [AlarmChange::Clear(2), AlarmChange::Clear(3)]);
}

/// A consumer group recreated under the same name is distinct from the old one.
#[test]
fn timer_of_deleted_group_is_ignored() {
    let mut topic = Topic::without_clock(1, options());
    let a = topic.join("a");
    topic.fetch(a, 1);
    let alarms: Vec<_> = topic.groups.alarms().collect();
    topic.changes.clear();
    topic.apply(DeleteGroup { group: g() });
    assert_eq!(topic.changes, [AlarmChange::Clear(2), AlarmChange::Clear(3)]);
    let a = topic.join("a");
    topic.fetch(a, 1);
    let before = topic.groups.clone();
    for alarm in alarms {
        assert_eq!(topic.try_apply(alarm.command), Ok(()));
    }
    assert_eq!(topic.groups, before);
}

/// Records removed by retention cannot be processed, and are counted as skipped.
#[test]
fn trimmed_records_are_skipped_and_counted() {
    let mut topic = Topic::new(10, options());
    let a = topic.join("a");
    let held = topic.fetch(a, 3);
    topic.settle(a, Verdict::Ack, held[0]);
    topic.settle(a, Verdict::Bury, held[1]);
    topic.bounds.first = 5;
    topic.groups.trim(5, &mut topic.changes);
    assert_eq!(topic.settle(a, Verdict::Ack, held[2]), Outcome::Stale);
    let status = topic.status();
    assert_eq!((status.counts.skipped, status.in_flight, status.dead), (4, 0, 0));
    assert_eq!(tries(&topic.fetch(a, 1)), [(5, 1)]);
}

/// Checks both sides of each count limit.
#[test]
fn groups_and_members_are_bounded() {
    let mut topic = Topic::new(0, options());
    for number in 1..GROUPS_MAX {
        let group = format!("g{number}");
        let start = Start::End;
        let create = CreateGroup { group, start, options: options() };
        assert_eq!(topic.try_apply(create.clone()), Ok(()));
        assert_eq!(topic.try_apply(create), Ok(()), "create is idempotent");
    }
    let join = JoinGroup { group: "more".to_owned(), name: "a".to_owned() };
    assert_eq!(topic.try_apply(join), Err(Refusal::TooManyGroups));
    let create = |options| CreateGroup { group: g(), start: Start::End, options };
    let other = create(GroupOptions::default());
    assert_eq!(topic.try_apply(other), Err(Refusal::Differs));
    for number in 0..MEMBERS_MAX {
        topic.join(&format!("m{number}"));
    }
    topic.join("m0");
    let join = JoinGroup { group: g(), name: "more".to_owned() };
    assert_eq!(topic.try_apply(join), Err(Refusal::TooManyMembers));

    let page = topic.groups.statuses("g1", 2, topic.bounds);
    assert_eq!(page.iter().map(|group| &group.name[..]).collect::<Vec<_>>(), ["g10", "g11"]);
}
