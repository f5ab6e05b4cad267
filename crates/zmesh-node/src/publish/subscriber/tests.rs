//! What publishers are told, and when.

use super::*;
use crate::protocol::envelope::{Format, Subject};
use crate::protocol::headers::Headers;
use crate::publish::wire::{Content, Counts};

fn secs(seconds: u64) -> Time {
    Time::from_start(Duration::from_secs(seconds))
}

fn node(name: &str) -> NodeId {
    name.parse().unwrap()
}

fn options(pattern: &str) -> Options {
    Options {
        pattern: pattern.into(),
        group: "".into(),
        echo: false,
        on_slow: OnSlow::Block(Duration::from_secs(1)),
        messages_max: 4,
        bytes_max: 1 << 20,
    }
}

fn linked(name: &str, life: u64) -> BTreeMap<NodeId, Link> {
    [(node(name), Link { life: Incarnation(life), subscribes: false })].into()
}

/// A subscriber that is linked to the publisher `p`.
fn subscriber() -> Subscriber {
    let mut subscriber = Subscriber::default();
    subscriber.linked(secs(0), &linked("p", 1));
    subscriber
}

/// The next question, answered.
fn ask(subscriber: &mut Subscriber, now: Time) -> Option<Interest> {
    let question = subscriber.poll_question(now)?;
    subscriber.answered(now, &question, Ok(Answer::Known(Vec::new())));
    Some(question.interest)
}

fn ids(interest: &Interest) -> (u64, Vec<u64>, Vec<u64>) {
    let added = interest.added.iter().map(|wanted| wanted.id).collect();
    (interest.base, added, interest.removed.clone())
}

fn unaware(subscriber: &Subscriber, id: u64) -> Vec<String> {
    subscriber.unaware(id).map(|(node, _)| node.to_string()).collect()
}

#[test]
fn publishers_are_told_everything_and_then_the_differences() {
    let mut subscriber = subscriber();
    assert!(ask(&mut subscriber, secs(0)).is_none(), "there is nothing to say");
    let first = subscriber.subscribe(options("a")).unwrap();
    assert_eq!(unaware(&subscriber, first), ["p"]);
    assert_eq!(ids(&ask(&mut subscriber, secs(0)).unwrap()), (0, vec![1], vec![]));
    assert_eq!(unaware(&subscriber, first), [""; 0]);
    subscriber.subscribe(options("b")).unwrap();
    subscriber.unsubscribe(first);
    assert_eq!(ids(&ask(&mut subscriber, secs(0)).unwrap()), (1, vec![2], vec![1]));
    assert!(ask(&mut subscriber, secs(0)).is_none());

    // A reconnect forgets nothing, and neither does another process of the same name.
    for life in [1, 2] {
        subscriber.linked(secs(1), &BTreeMap::new());
        subscriber.linked(secs(1), &linked("p", life));
        assert_eq!(ids(&ask(&mut subscriber, secs(1)).unwrap()), (0, vec![2], vec![]));
    }
}

/// One question at a time, so that none overtakes another; after a failure everything is told again.
#[test]
fn publisher_that_does_not_answer_is_asked_again_later() {
    let mut subscriber = subscriber();
    let id = subscriber.subscribe(options("a")).unwrap();
    let question = subscriber.poll_question(secs(0)).unwrap();
    subscriber.subscribe(options("b")).unwrap();
    assert!(subscriber.poll_question(secs(0)).is_none());
    subscriber.answered(secs(0), &question, Err("full".to_owned()));
    assert_eq!(subscriber.unaware(id).next(), Some((&node("p"), Some("full"))));
    assert!(subscriber.poll_question(secs(0)).is_none());
    assert_eq!(subscriber.poll_timeout(), Some(secs(0) + REST));
    assert_eq!(ids(&ask(&mut subscriber, secs(1)).unwrap()), (0, vec![1, 2], vec![]));

    // An answer to a former life says nothing about the present one.
    let question = Question { life: Incarnation(9), ..question };
    subscriber.answered(secs(1), &question, Err("gone".to_owned()));
    assert!(subscriber.unaware(id).next().is_none());
}

/// A waiting publisher hears at once when half of the room is free again, others a little later.
#[test]
fn progress_is_reported_when_somebody_may_wait_for_it() {
    let mut subscriber = subscriber();
    let id = subscriber.subscribe(options("a")).unwrap();
    ask(&mut subscriber, secs(0)).unwrap();
    for sent in 1..=4 {
        let envelope = Envelope {
            origin: Incarnation(1),
            targets: vec![(id, Counts { sent, dropped: 0 })],
            from: None,
            contents: vec![Content {
                format: Format::Raw,
                subject: Subject::new("a").unwrap(),
                payload: bytes::Bytes::new(),
                headers: Headers::new(),
            }],
        };
        assert_eq!(subscriber.receive(secs(0), &node("p"), envelope), [id]);
    }
    assert!(ask(&mut subscriber, secs(0)).is_none());
    subscriber.take(|| secs(0), id).unwrap().unwrap();
    assert!(ask(&mut subscriber, secs(0)).is_none());
    assert!(subscriber.is_due_before(None));
    assert_eq!(subscriber.poll_timeout(), Some(secs(0) + REPORT_DELAY));
    subscriber.take(|| secs(0), id).unwrap().unwrap();
    let progress = ask(&mut subscriber, secs(0)).unwrap().progress;
    assert_eq!(progress, [Progress { id, taken: 2, lost: 0 }]);
    assert!(ask(&mut subscriber, secs(9)).is_none());
}

#[test]
fn a_million_subscriptions_are_refused_quickly() {
    let mut subscriber = subscriber();
    let taken = (0..1_000_000).filter_map(|_| subscriber.subscribe(options("a"))).count();
    assert_eq!(taken, SUBSCRIPTIONS_MAX);
    subscriber.unsubscribe(1);
    assert!(subscriber.subscribe(options("a")).is_some(), "one that ends makes room");
}

/// Who has missed too many ends of subscriptions is told everything.
#[test]
fn forgotten_removals_lead_to_everything() {
    let mut subscriber = subscriber();
    subscriber.subscribe(options("a")).unwrap();
    ask(&mut subscriber, secs(0)).unwrap();
    for _ in 0..=REMOVED_MAX {
        let id = subscriber.subscribe(options("b")).unwrap();
        subscriber.unsubscribe(id);
    }
    assert_eq!(ids(&ask(&mut subscriber, secs(0)).unwrap()), (0, vec![1], vec![]));
}
