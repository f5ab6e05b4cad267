//! Tests of delivery order and loss reporting.

use zmesh_protocol::headers::Headers;
use zmesh_protocol::payload::Format;
use zmesh_protocol::subject::Subject;

use super::*;
use crate::publish::message::PatternId;

const FEED: PublisherFeed = PublisherFeed { publisher: Incarnation(7), id: 1 };

fn node(name: &str) -> NodeId {
    name.parse().unwrap()
}

fn message(subject: &str, number: u64) -> Message {
    Message {
        sender: zmesh_mesh::rights::permissions::Principal::default(),
        from: node("p"),
        format: Format::Raw,
        payload: number.to_string().into(),
        headers: Headers::new(),
        replaced: 0,
        offset: None,
        pattern: PatternId::FIRST,
        subject: Subject::new(subject).unwrap(),
    }
}

/// Sends the message with this number, after `dropped` dropped messages.
fn send(inbox: &mut Inbox, number: u64, dropped: u64) {
    let counts = SentCounts { sent: number, dropped };
    inbox.receive(&node("p"), FEED, counts, Ok(message("a", number)));
}

/// Drains the inbox as text: the payload of each message, and `-n` for n missing messages.
fn drain(inbox: &mut Inbox) -> String {
    let items = std::iter::from_fn(|| inbox.take()).map(|item| match item {
        Ok(message) => String::from_utf8(message.payload.to_vec()).unwrap(),
        Err(Loss::Missed { count, .. }) => format!("-{count}"),
        Err(Loss::TooSlow { waiting }) => format!("too slow with {waiting}"),
        Err(other) => panic!("unexpected loss without a topic: {other}"),
    });
    items.collect::<Vec<_>>().join(" ")
}

fn inbox(on_slow: OnSlow) -> Inbox {
    Inbox::new(on_slow, 3, usize::MAX)
}

#[test]
fn lost_messages_are_reported_at_their_position_and_never_delivered_later() {
    let mut inbox = inbox(OnSlow::DropOldest);
    [1, 4, 2, 4].into_iter().for_each(|number| send(&mut inbox, number, 0));
    assert_eq!(drain(&mut inbox), "1 -2 4");
    assert_eq!(inbox.progress(FEED), Some(ReadProgress { id: 0, taken: 4, lost: 2 }));
}

/// An announcement may overtake the messages that it counts, whereas a notice follows them.
#[test]
fn drops_are_reported_once_the_messages_before_them_are_accounted_for() {
    let mut inbox = inbox(OnSlow::DropOldest);
    send(&mut inbox, 1, 5);
    inbox.announce(&node("p"), FEED, SentCounts { sent: 1, dropped: 9 });
    assert_eq!(drain(&mut inbox), "-5 1 -4");
    inbox.announce(&node("p"), FEED, SentCounts { sent: 2, dropped: 10 });
    assert_eq!(drain(&mut inbox), "");
    send(&mut inbox, 2, 9);
    inbox.settle(&node("p"), FEED, SentCounts { sent: 4, dropped: 11 });
    assert_eq!(drain(&mut inbox), "2 -4");
}

#[test]
fn possible_gap_keeps_its_position_and_survives_an_overflow() {
    let mut inbox = inbox(OnSlow::DropOldest);
    send(&mut inbox, 1, 0);
    (0..2).for_each(|_| inbox.push_gap(&node("p")));
    send(&mut inbox, 2, 0);
    assert_eq!(drain(&mut inbox), "1 -0 2");
    send(&mut inbox, 3, 0);
    inbox.push_gap(&node("p"));
    (4..=6).for_each(|number| send(&mut inbox, number, 0));
    assert_eq!(drain(&mut inbox), "-1 -0 4 5 6");
    assert_eq!(inbox.received, ReceivedTotals { messages: 6, missed: 1, gaps: 2 });
}

#[test]
fn slow_subscriber_gets_what_it_has_chosen() {
    for (on_slow, expected) in [
        (OnSlow::DropOldest, "-2 3 4 5"),
        (OnSlow::KeepLatest, "5"),
        (OnSlow::Fail, "too slow with 4"),
        (OnSlow::Block(Duration::from_secs(1)), "1 2 3 4 5"),
    ] {
        let mut inbox = inbox(on_slow);
        (1..=5).for_each(|number| send(&mut inbox, number, 0));
        assert_eq!(drain(&mut inbox), expected, "{on_slow:?}");
        assert_eq!(inbox.has_ended(), on_slow == OnSlow::Fail);
    }
}

/// Publishers are expected to wait for a blocking subscriber. Even a publisher that does not wait
/// cannot exhaust the subscriber's memory.
#[test]
fn subscriber_that_blocks_has_a_limit_too() {
    let mut inbox = inbox(OnSlow::Block(Duration::from_secs(1)));
    (1..=8).for_each(|number| send(&mut inbox, number, 0));
    assert_eq!(drain(&mut inbox), "-2 3 4 5 6 7 8");
}

/// A subject's latest message takes the queue position of the message that it replaces, so that no
/// subject starves.
#[test]
fn latest_message_replaces_its_predecessor() {
    let mut inbox = inbox(OnSlow::KeepLatest);
    for (number, subject) in (1..).zip(["a", "b", "a", "a", "c"]) {
        let counts = SentCounts { sent: number, dropped: 0 };
        inbox.receive(&node("p"), FEED, counts, Ok(message(subject, number)));
    }
    let first = inbox.take().unwrap().unwrap();
    assert_eq!((first.subject(), &first.payload[..], first.replaced), ("a", &b"4"[..], 2));
    assert_eq!(inbox.progress(FEED), Some(ReadProgress { id: 0, taken: 3, lost: 2 }));
    // A fourth subject is one too many for the queue.
    for (number, subject) in [(6, "d"), (7, "b"), (8, "e")] {
        let counts = SentCounts { sent: number, dropped: 0 };
        inbox.receive(&node("p"), FEED, counts, Ok(message(subject, number)));
    }
    assert_eq!(drain(&mut inbox), "-2 5 6 8");
    assert!(inbox.latest.is_empty() && inbox.bytes == 0);
}

/// Bytes count as well, but a message that is larger than the whole queue still arrives.
#[test]
fn bytes_are_limited_and_one_message_always_fits() {
    let mut inbox = Inbox::new(OnSlow::DropOldest, 100, 2 * (MESSAGE_BYTES + 2));
    (1..=4).for_each(|number| send(&mut inbox, number, 0));
    assert_eq!(drain(&mut inbox), "-2 3 4");
    let mut inbox = Inbox::new(OnSlow::DropOldest, 100, 1);
    send(&mut inbox, 1, 0);
    assert_eq!(drain(&mut inbox), "1");
}

proptest::proptest! {
    /// Under any reordering or loss, each message is delivered once and in order or reported as
    /// missing, and the progress for the publisher agrees.
    #[test]
    fn every_message_is_delivered_or_reported_lost(
        order in proptest::collection::vec((1_u64..40, proptest::bool::ANY), 0..120),
        policy in 0..3_usize,
    ) {
        let policies = [OnSlow::DropOldest, OnSlow::KeepLatest, OnSlow::Block(Duration::from_secs(1))];
        let mut inbox = Inbox::new(policies[policy], 4, usize::MAX);
        let mut seen = 0;
        let mut missing = 0;
        let mut last = 0;
        let mut take = |inbox: &mut Inbox| {
            while let Some(item) = inbox.take() {
                match item {
                    Ok(message) => {
                        let number: u64 = std::str::from_utf8(&message.payload).unwrap().parse().unwrap();
                        assert!(number > last, "{number} after {last}");
                        last = number;
                        seen += 1 + message.replaced;
                    }
                    Err(Loss::Missed { count, .. }) => missing += count,
                    Err(loss) => panic!("{loss}"),
                }
            }
        };
        for (number, reads) in order {
            send(&mut inbox, number, 0);
            if reads {
                take(&mut inbox);
            }
        }
        inbox.settle(&node("p"), FEED, SentCounts { sent: 40, dropped: 3 });
        take(&mut inbox);
        assert_eq!(seen + missing, 43);
        let progress = inbox.progress(FEED).unwrap();
        assert_eq!(progress.taken, 40);
        assert!(progress.lost + 3 >= missing);
    }
}
