//! Tests of the checker. Each pairs a correct history with a doctored one.

use super::super::history::Command::{
    self, Del, Get, Incr, Keys, Lpop, Lrange, Persist, Pexpire, Pttl, Rename, Rpush, Set,
    SetKeepTtl, SetNx,
};
use super::super::history::Reply::{self, Nil, Number, Numbers};
use super::*;

const SLACK: u64 = 100;

fn operation(start: u64, end: u64, request: Request, replies: Vec<Reply>) -> Operation {
    let [start, end] = [start, end].map(|ms| Moment { order: ms, ms });
    Operation { request, outcome: Outcome::Answered(replies), start, end }
}

fn during(start: u64, end: u64, command: Command, reply: Reply) -> Operation {
    operation(start, end, Request::Command(command), vec![reply])
}

fn at(start: u64, command: Command, reply: Reply) -> Operation {
    during(start, start + 1, command, reply)
}

fn unanswered(start: u64, command: Command, outcome: Outcome) -> Operation {
    Operation { outcome, end: Moment::NEVER, ..at(start, command, Nil) }
}

fn watch(start: u64) -> Operation {
    operation(start, start + 1, Request::Watch(0), Vec::new())
}

/// A committed transaction that writes another key than the watched one.
fn exec(start: u64, watch: usize) -> Operation {
    operation(start, start + 1, Request::Exec { watch, commands: vec![Incr(1)] }, vec![Number(1)])
}

/// Sets key 0 to 7 at the time 0, for one second.
fn expiring() -> Operation {
    at(0, Set(0, 7, Some(1_000)), Reply::Ok)
}

fn anomaly(history: &[Operation]) -> Option<Anomaly> {
    check(history, SLACK).err().map(|violation| violation.anomaly)
}

#[test]
fn key_expires_within_the_slack() {
    let read = |time, reply| anomaly(&[expiring(), at(time, Get(0), reply)]);
    assert_eq!([read(899, Nil), read(1_101, Number(7))], [None, None]);
    assert_eq!([read(898, Nil), read(1_102, Number(7))], [Some(Anomaly::Expiry); 2]);
}

#[test]
fn expired_key_never_comes_back() {
    let history = |reply| [expiring(), at(950, Keys, Numbers(vec![])), at(960, Persist(0), reply)];
    assert_eq!(anomaly(&history(Number(0))), None);
    assert_eq!(anomaly(&history(Number(1))), Some(Anomaly::Order));
}

#[test]
fn ttl_of_a_stalled_lock_begins_after_the_previous_release() {
    let history = |reply| {
        [
            at(0, SetNx(0, 1, 9_000), Reply::Ok),
            during(10, 2_600, SetNx(0, 2, 2_500), Reply::Ok),
            at(2_000, Del(0), Number(1)),
            at(2_610, SetNx(0, 3, 2_500), reply),
        ]
    };
    assert_eq!(anomaly(&history(Nil)), None);
    assert_eq!(anomaly(&history(Reply::Ok)), Some(Anomaly::Expiry));
}

#[test]
fn remaining_ttl_must_match_the_expiry() {
    let read = |ttl| anomaly(&[expiring(), at(500, Pttl(0), Number(ttl))]);
    assert_eq!([read(400), read(600)], [None, None]);
    assert_eq!([read(200), read(800)], [Some(Anomaly::Expiry); 2]);
    assert_eq!(read(-1), Some(Anomaly::Order));
}

#[test]
fn only_some_writes_keep_the_expiry() {
    let is_kept = |command, reply, key| {
        let history = [expiring(), at(10, command, reply), at(2_000, Pttl(key), Number(-2))];
        anomaly(&history).is_none()
    };
    assert!(is_kept(Incr(0), Number(8), 0));
    assert!(is_kept(SetKeepTtl(0, 1), Reply::Ok, 0));
    assert!(is_kept(Rename(0, 1), Reply::Ok, 1));
    assert!(!is_kept(Set(0, 1, None), Reply::Ok, 0));
    assert!(!is_kept(Persist(0), Number(1), 0));
    assert!(!is_kept(Pexpire(0, 5_000), Number(1), 0));
}

#[test]
fn list_expires_with_all_its_elements() {
    let history = |elements| {
        [
            at(0, Rpush(0, 1), Number(1)),
            at(10, Rpush(0, 2), Number(2)),
            at(20, Pexpire(0, 500), Number(1)),
            at(30, Lpop(0), Number(1)),
            at(1_000, Rpush(0, 3), Number(1)),
            at(1_010, Lrange(0), Numbers(elements)),
        ]
    };
    assert_eq!(anomaly(&history(vec![3])), None);
    assert_eq!(anomaly(&history(vec![2, 3])), Some(Anomaly::Order));
}

#[test]
fn transaction_must_not_commit_after_create_and_delete() {
    let create = at(10, Set(0, 100, None), Reply::Ok);
    let delete = at(20, Del(0), Number(1));
    let history = |watch, exec| anomaly(&[watch, create.clone(), delete.clone(), exec]);
    assert_eq!(history(watch(25), exec(30, 0)), None);
    assert_eq!(history(watch(0), Operation { outcome: Outcome::Aborted, ..exec(30, 0) }), None);
    assert_eq!(history(watch(0), exec(30, 0)), Some(Anomaly::Watch));
}

#[test]
fn transaction_must_not_commit_after_an_expiry() {
    assert_eq!(anomaly(&[expiring(), watch(10), exec(500, 1)]), None);
    assert_eq!(anomaly(&[expiring(), watch(1_500), exec(2_000, 1)]), None);
    assert_eq!(anomaly(&[expiring(), watch(10), exec(2_000, 1)]), Some(Anomaly::Watch));
}

#[test]
fn unknown_write_takes_effect_at_most_once_and_refused_write_never() {
    let read = |outcome, last| {
        anomaly(&[unanswered(0, Incr(0), outcome), at(10, Get(0), Nil), at(20, Get(0), last)])
    };
    assert_eq!([read(Outcome::Unknown, Nil), read(Outcome::Unknown, Number(1))], [None, None]);
    assert_eq!(read(Outcome::Unknown, Number(2)), Some(Anomaly::Order));
    assert_eq!(read(Outcome::Refused, Number(1)), Some(Anomaly::Order));
}

#[test]
fn read_may_miss_only_a_concurrent_write() {
    let read = |time| anomaly(&[during(0, 50, Set(0, 1, None), Reply::Ok), at(time, Get(0), Nil)]);
    assert_eq!([read(40), read(60)], [None, Some(Anomaly::Order)]);
}
