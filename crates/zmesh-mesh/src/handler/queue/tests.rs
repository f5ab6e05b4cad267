//! Tests of queueing, overflow and fairness.

use super::*;

const LIMITS: QueueLimits = QueueLimits { messages_max: 2, bytes_max: 10, total_bytes_max: 12 };

fn queue(running_max: usize, keep: Keep) -> HandlerQueue<char> {
    HandlerQueue::new(Limits { running_max, messages_max: 2, bytes_max: 10, keep })
}

fn sender(name: &str) -> NodeId {
    name.parse().unwrap()
}

fn message(job: char, subject: &str, bytes: usize) -> QueuedMessage<char> {
    let subject = Subject::new(subject).unwrap();
    QueuedMessage { job, subject, bytes, since: Time::ZERO, is_flow_controlled: false }
}

fn push(queue: &HandlerQueue<char>, job: char, bytes: usize) -> Pushed<char> {
    queue.push(&sender("a"), message(job, "x", bytes))
}

#[test]
fn queue_has_limits_for_each_sender() {
    let queue = queue(1, Keep::Oldest);
    assert!(queue.enter() && !queue.enter());
    assert_eq!(push(&queue, 'a', 8), Pushed::Kept);
    assert_eq!(push(&queue, 'b', 3), Pushed::Dropped(vec!['b']), "over the byte limit");
    assert_eq!(push(&queue, 'b', 2), Pushed::Kept);
    assert_eq!(push(&queue, 'c', 0), Pushed::Dropped(vec!['c']), "over the message limit");
    assert_eq!(
        queue.push(&sender("b"), message('d', "x", 8)),
        Pushed::Kept,
        "limits are per sender"
    );
    let order: String = std::iter::from_fn(|| queue.pop()).collect();
    assert_eq!(order, "adb", "senders take turns");
    assert!(!queue.is_busy() && queue.enter(), "the slot is free");
}

/// Another thread may finish the last handler between `enter` and `push`.
#[test]
fn message_does_not_wait_in_a_queue_that_has_become_free() {
    let queue = queue(1, Keep::Oldest);
    assert!(queue.enter() && !queue.enter());
    assert_eq!(queue.pop(), None);
    assert_eq!(push(&queue, 'a', 1), Pushed::Entered('a'));
    assert_eq!(push(&queue, 'b', 1), Pushed::Kept, "the slot is taken");
    assert_eq!((queue.pop(), queue.pop()), (Some('b'), None));
}

#[test]
fn payloads_of_all_senders_share_a_total_limit() {
    let payloads = Payloads::new(LIMITS);
    let held = payloads.hold(10);
    assert!(payloads.has_capacity(2) && !payloads.has_capacity(3));
    drop(held);
    assert!(payloads.has_capacity(12));
}

/// `Keep::Newest` evicts as many older messages as needed, and drops a message that exceeds the
/// whole limit.
#[test]
fn newest_messages_evict_the_oldest() {
    let queue = queue(1, Keep::Newest);
    assert!(queue.enter());
    for job in ['a', 'b'] {
        assert_eq!(push(&queue, job, 5), Pushed::Kept);
    }
    assert_eq!(push(&queue, 'c', 1), Pushed::Dropped(vec!['a']));
    assert_eq!(push(&queue, 'd', 10), Pushed::Dropped(vec!['b', 'c']));
    assert_eq!(push(&queue, 'e', 11), Pushed::Dropped(vec!['d', 'e']));
    assert_eq!(push(&queue, 'f', 1), Pushed::Kept);
    assert_eq!((queue.pop(), queue.pop()), (Some('f'), None));
}

/// A subject keeps its position, with the latest value.
#[test]
fn latest_of_each_subject_stays() {
    let queue = queue(1, Keep::LatestOfSubject);
    assert!(queue.enter());
    let push = |job, subject| queue.push(&sender("a"), message(job, subject, 1));
    assert_eq!((push('a', "x"), push('b', "y")), (Pushed::Kept, Pushed::Kept));
    assert_eq!(push('c', "x"), Pushed::Replaced('a'));
    assert_eq!(push('d', "z"), Pushed::Dropped(vec!['d']), "a third subject");
    assert_eq!(queue.pop(), Some('c'));
    assert_eq!((push('e', "x"), push('f', "y")), (Pushed::Kept, Pushed::Replaced('b')));
    assert_eq!((queue.pop(), queue.pop(), queue.pop()), (Some('f'), Some('e'), None));
}

/// Flow-controlled messages are accepted beyond the normal limit.
#[test]
fn flow_controlled_messages_are_accepted_beyond_the_limit() {
    let queue = queue(1, Keep::Oldest);
    assert!(queue.enter());
    let paced = || QueuedMessage { is_flow_controlled: true, ..message('a', "x", 10) };
    for _ in 0..2 + EXTRA_MESSAGES {
        assert_eq!(queue.push(&sender("a"), paced()), Pushed::Kept);
    }
    assert_eq!(
        queue.push(&sender("a"), paced()),
        Pushed::Dropped(vec!['a']),
        "the extra capacity is bounded"
    );
}

/// A message that waits behind its own subject causes no warning.
#[test]
fn message_is_held_up_by_another_subject_for_a_second() {
    let queue = queue(1, Keep::Oldest);
    let job = Subject::new("job").unwrap();
    let health = Subject::new("health").unwrap();
    assert!(queue.enter());
    queue.continues(job.clone());
    assert_eq!(queue.push(&sender("a"), message('a', "job", 0)), Pushed::Kept);
    assert!(!queue.wants_watch(&job) && queue.wants_watch(&health) && !queue.wants_watch(&health));
    assert_eq!(queue.held_up(Time::ZERO + HELD_UP_MIN), None);
    assert_eq!(queue.push(&sender("a"), message('b', "health", 0)), Pushed::Kept);
    assert_eq!(queue.held_up(Time::ZERO + HELD_UP_MIN / 2), None);
    assert_eq!(queue.held_up(Time::ZERO + HELD_UP_MIN), Some((health, job)));
}
