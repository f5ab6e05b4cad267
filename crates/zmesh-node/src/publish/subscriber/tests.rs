//! Tests of the updates that are sent to publishers.

use zmesh_base::SmallMap;
use zmesh_mesh::interest::journal::REMOVED_KEPT;
use zmesh_mesh::message::distance::Distance;
use zmesh_protocol::headers::Headers;
use zmesh_protocol::payload::Format;
use zmesh_protocol::subject::Subject;

use super::publishers::RETRY_DELAY;
use super::*;
use crate::publish::publisher::LinkedNode;
use crate::publish::wire::{Answer, ReadProgress, TickPosition};

fn secs(seconds: u64) -> Time {
    Time::from_start(Duration::from_secs(seconds))
}

fn node(name: &str) -> NodeId {
    name.parse().unwrap()
}

fn options(pattern: &str) -> Options {
    Options {
        prefix: Box::default(),
        pattern: pattern.into(),
        group: "".into(),
        echo: false,
        on_slow: OnSlow::Block(Duration::from_secs(1)),
        messages_max: 4,
        bytes_max: 1 << 20,
    }
}

fn linked(name: &str, incarnation: u64) -> SmallMap<NodeId, LinkedNode> {
    let incarnation = Incarnation(incarnation);
    let distance = Distance::default();
    [(
        node(name),
        LinkedNode { incarnation, subscribes: 0, distance, takes_batches: true, is_idle: false },
    )]
    .into()
}

/// A subscriber that is linked to the publisher `p`.
fn subscriber() -> Subscriber {
    let mut subscriber = Subscriber::default();
    subscriber.linked(secs(0), &linked("p", 1));
    subscriber
}

/// Takes the next update and confirms it.
fn confirm_next(subscriber: &mut Subscriber, now: Time) -> Option<Interest> {
    let update = subscriber.poll_update(now)?;
    subscriber.answered(now, &node("me"), &update, Ok(Answer::Known(Vec::new(), None)));
    Some(update.interest)
}

/// The message with the number `sent` for a subscription, as a minimal client sends it.
fn message(id: u64, subject: &str, sent: u64) -> PublishEnvelope {
    PublishEnvelope {
        origin: Incarnation(1),
        position: None,
        targets: vec![(id, SentCounts { sent, dropped: 0 })],
        selections: Vec::new(),
        from: None,
        contents: vec![Publication {
            format: Format::Raw,
            subject: Subject::new(subject).unwrap(),
            payload: bytes::Bytes::new(),
            headers: Headers::new(),
        }],
    }
}

fn ids(interest: &Interest) -> (u64, Vec<u64>, Vec<u64>) {
    let added = interest.added.iter().map(|wanted| wanted.id).collect();
    (interest.base, added, interest.removed.clone())
}

fn unaware(subscriber: &Subscriber, id: u64) -> Vec<String> {
    subscriber.unaware(id).map(|(node, _)| node.to_string()).collect()
}

#[test]
fn publishers_get_the_full_list_and_then_deltas() {
    let mut subscriber = subscriber();
    assert!(confirm_next(&mut subscriber, secs(0)).is_none(), "no update is due");
    let first = subscriber.subscribe(options("a")).unwrap();
    assert_eq!(unaware(&subscriber, first), ["p"]);
    assert_eq!(ids(&confirm_next(&mut subscriber, secs(0)).unwrap()), (0, vec![1], vec![]));
    assert_eq!(unaware(&subscriber, first), [""; 0]);
    subscriber.subscribe(options("b")).unwrap();
    subscriber.unsubscribe(first);
    assert_eq!(ids(&confirm_next(&mut subscriber, secs(0)).unwrap()), (1, vec![2], vec![1]));
    assert!(confirm_next(&mut subscriber, secs(0)).is_none());

    // The full list is resent after a reconnect, and to a new incarnation.
    for incarnation in [1, 2] {
        subscriber.linked(secs(1), &SmallMap::new());
        subscriber.linked(secs(1), &linked("p", incarnation));
        assert_eq!(ids(&confirm_next(&mut subscriber, secs(1)).unwrap()), (0, vec![2], vec![]));
    }
}

/// One update is in flight at a time, so none is reordered; after a failure the full list is
/// resent.
#[test]
fn unresponsive_publisher_is_retried_later() {
    let mut subscriber = subscriber();
    let id = subscriber.subscribe(options("a")).unwrap();
    let update = subscriber.poll_update(secs(0)).unwrap();
    subscriber.subscribe(options("b")).unwrap();
    assert!(subscriber.poll_update(secs(0)).is_none());
    subscriber.answered(secs(0), &node("me"), &update, Err("full".to_owned()));
    assert_eq!(subscriber.unaware(id).next(), Some((&node("p"), Some("full"))));
    assert!(subscriber.poll_update(secs(0)).is_none());
    assert_eq!(subscriber.poll_timeout(), Some(secs(0) + RETRY_DELAY));
    assert_eq!(ids(&confirm_next(&mut subscriber, secs(1)).unwrap()), (0, vec![1, 2], vec![]));

    // A response from another incarnation does not affect the current one.
    let update = InterestUpdate { incarnation: Incarnation(9), ..update };
    subscriber.answered(secs(1), &node("me"), &update, Err("gone".to_owned()));
    assert!(subscriber.unaware(id).next().is_none());
}

/// Each repeat is queued behind the earlier copies, so on a slow path a fixed timeout is never met.
#[test]
fn unanswered_update_gets_more_time_when_it_is_repeated() {
    let mut subscriber = subscriber();
    subscriber.subscribe(options("a")).unwrap();
    let mut now = secs(0);
    let mut timeouts = Vec::new();
    for _ in 0..4 {
        let update = subscriber.poll_update(now).unwrap();
        timeouts.push(update.timeout.as_secs());
        subscriber.answered(now + update.timeout, &node("me"), &update, Err("late".to_owned()));
        now = subscriber.poll_timeout().unwrap();
    }
    assert_eq!(timeouts, [2, 8, 30, 30]);

    confirm_next(&mut subscriber, now).unwrap();
    subscriber.subscribe(options("b")).unwrap();
    assert_eq!(subscriber.poll_update(now).unwrap().timeout.as_secs(), 2);
}

/// Progress is reported immediately when half of a blocking queue is free again, and otherwise
/// after a delay.
#[test]
fn progress_is_reported_when_a_publisher_may_be_waiting() {
    let mut subscriber = subscriber();
    let id = subscriber.subscribe(options("a")).unwrap();
    confirm_next(&mut subscriber, secs(0)).unwrap();
    for sent in 1..=4 {
        let envelope = message(id, "a", sent);
        assert_eq!(subscriber.receive(secs(0), &node("p"), envelope, &Screening::default()), [id]);
    }
    assert!(confirm_next(&mut subscriber, secs(0)).is_none());
    subscriber.take(|| secs(0), id).unwrap().unwrap();
    assert!(confirm_next(&mut subscriber, secs(0)).is_none());
    assert!(subscriber.is_due_before(None));
    assert_eq!(subscriber.poll_timeout(), Some(secs(0) + REPORT_DELAY));
    subscriber.take(|| secs(0), id).unwrap().unwrap();
    let progress = confirm_next(&mut subscriber, secs(0)).unwrap().progress;
    assert_eq!(progress, [ReadProgress { id, taken: 2, lost: 0 }]);
    assert!(confirm_next(&mut subscriber, secs(9)).is_none());
}

#[test]
fn a_million_subscriptions_are_refused_quickly() {
    let mut subscriber = subscriber();
    let taken = (0..1_000_000).filter_map(|_| subscriber.subscribe(options("a"))).count();
    assert_eq!(taken, SUBSCRIPTIONS_MAX);
    subscriber.unsubscribe(1);
    assert!(subscriber.subscribe(options("a")).is_some(), "unsubscribing frees a slot");
}

/// A publisher that missed too many removals gets the full list.
#[test]
fn forgotten_removals_cause_a_full_list() {
    let mut subscriber = subscriber();
    subscriber.subscribe(options("a")).unwrap();
    confirm_next(&mut subscriber, secs(0)).unwrap();
    for _ in 0..=REMOVED_KEPT {
        let id = subscriber.subscribe(options("b")).unwrap();
        subscriber.unsubscribe(id);
    }
    assert_eq!(ids(&confirm_next(&mut subscriber, secs(0)).unwrap()), (0, vec![1], vec![]));
}

/// Takes all items: `m` for a message, and `-N` for a loss.
fn drain(subscriber: &mut Subscriber, id: u64) -> String {
    let items = std::iter::from_fn(|| subscriber.take(|| secs(0), id)).map(|item| match item {
        Err(Loss::Missed { count, .. }) => format!("-{count}"),
        item => item.map(|_| "m".to_owned()).unwrap(),
    });
    Vec::from_iter(items).join(" ")
}

#[test]
fn only_the_floor_of_a_stream_declares_a_tick_lost() {
    let mut subscriber = subscriber();
    let id = subscriber.subscribe(options("a")).unwrap();
    for (number, floor, expected) in
        [(1, 0, "m"), (3, 0, ""), (1, 0, ""), (2, 0, "m"), (5, 4, "-2 m")]
    {
        let position = Some(TickPosition { number, floor });
        let tick = PublishEnvelope { position, ..message(id, "a", number) };
        subscriber.receive(secs(0), &node("p"), tick, &Screening::default());
        subscriber.report_vanished(secs(1_000));
        assert_eq!(drain(&mut subscriber, id), expected, "{number}");
    }
}

/// A minimal client repeats nothing, so there is nothing to wait for.
#[test]
fn gap_between_ticks_without_positions_is_a_loss_immediately() {
    let mut subscriber = subscriber();
    let id = subscriber.subscribe(options("a")).unwrap();
    for sent in [1, 4, 2] {
        subscriber.receive(secs(0), &node("p"), message(id, "a", sent), &Screening::default());
    }
    assert_eq!(drain(&mut subscriber, id), "m -2 m");
}
