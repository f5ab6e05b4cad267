//! Tests of delivery order and loss reporting.

use super::*;
use crate::protocol::envelope::{Format, Subject};
use crate::protocol::headers::Headers;
use crate::publish::message::PatternId;

const FEED: PublisherFeed = PublisherFeed { publisher: Incarnation(7), id: 1 };

fn secs(seconds: u64) -> Time {
    Time::from_start(Duration::from_secs(seconds))
}

fn node(name: &str) -> NodeId {
    name.parse().unwrap()
}

fn message(subject: &str, number: u64) -> Message {
    Message {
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
fn send(inbox: &mut Inbox, now: u64, number: u64, dropped: u64) {
    let counts = SentCounts { sent: number, dropped };
    inbox.receive(secs(now), &node("p"), FEED, counts, message("a", number));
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

/// When a second connection between two nodes joins, messages on it overtake those on the first.
#[test]
fn overtaken_messages_are_put_in_order_and_not_repeated() {
    let mut inbox = inbox(OnSlow::DropOldest);
    for number in [2, 3, 1, 2, 1] {
        send(&mut inbox, 0, number, 0);
    }
    assert_eq!(drain(&mut inbox), "1 2 3");
    assert_eq!(inbox.poll_timeout(), None);
}

/// A message lost in transit is reported after a second, and never delivered after its successors.
#[test]
fn lost_messages_are_reported_at_their_position() {
    let mut inbox = inbox(OnSlow::DropOldest);
    send(&mut inbox, 0, 1, 0);
    send(&mut inbox, 0, 4, 0);
    assert_eq!(drain(&mut inbox), "1");
    assert_eq!(inbox.poll_timeout(), Some(secs(1)));
    inbox.handle_timeout(secs(1));
    assert_eq!(drain(&mut inbox), "-2 4");
    send(&mut inbox, 1, 2, 0);
    assert_eq!(drain(&mut inbox), "");
    assert_eq!(inbox.progress(FEED), Some(ReadProgress { id: 0, taken: 4, lost: 2 }));
}

/// Drops by the publisher need no timeout: it reports them with its next message or response.
#[test]
fn publisher_drops_are_reported_immediately() {
    let mut inbox = inbox(OnSlow::DropOldest);
    send(&mut inbox, 0, 1, 0);
    send(&mut inbox, 0, 2, 5);
    inbox.record_counts(secs(0), FEED, &node("p"), SentCounts { sent: 2, dropped: 9 });
    assert_eq!(drain(&mut inbox), "1 -5 2 -4");
    // New counts show one more drop and a message that never arrived. Both are reported after the
    // reorder timeout.
    inbox.record_counts(secs(0), FEED, &node("p"), SentCounts { sent: 3, dropped: 10 });
    assert_eq!(drain(&mut inbox), "");
    inbox.handle_timeout(secs(1));
    assert_eq!(drain(&mut inbox), "-2");
}

#[test]
fn possible_gap_keeps_its_position_and_survives_an_overflow() {
    let mut inbox = inbox(OnSlow::DropOldest);
    send(&mut inbox, 0, 1, 0);
    (0..2).for_each(|_| inbox.push_gap(&node("p")));
    send(&mut inbox, 0, 2, 0);
    assert_eq!(drain(&mut inbox), "1 -0 2");
    send(&mut inbox, 0, 3, 0);
    inbox.push_gap(&node("p"));
    (4..=6).for_each(|number| send(&mut inbox, 0, number, 0));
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
        (1..=5).for_each(|number| send(&mut inbox, 0, number, 0));
        assert_eq!(drain(&mut inbox), expected, "{on_slow:?}");
        assert_eq!(inbox.has_ended(), on_slow == OnSlow::Fail);
    }
}

/// Publishers are expected to wait for a blocking subscriber. Even a publisher that does not wait
/// cannot exhaust the subscriber's memory.
#[test]
fn subscriber_that_blocks_has_a_limit_too() {
    let mut inbox = inbox(OnSlow::Block(Duration::from_secs(1)));
    (1..=8).for_each(|number| send(&mut inbox, 0, number, 0));
    assert_eq!(drain(&mut inbox), "-2 3 4 5 6 7 8");
}

/// A subject's latest message takes the queue position of the message that it replaces, so that no
/// subject starves.
#[test]
fn latest_message_replaces_its_predecessor() {
    let mut inbox = inbox(OnSlow::KeepLatest);
    for (number, subject) in (1..).zip(["a", "b", "a", "a", "c"]) {
        let counts = SentCounts { sent: number, dropped: 0 };
        inbox.receive(secs(0), &node("p"), FEED, counts, message(subject, number));
    }
    let first = inbox.take().unwrap().unwrap();
    assert_eq!((first.subject(), &first.payload[..], first.replaced), ("a", &b"4"[..], 2));
    assert_eq!(inbox.progress(FEED), Some(ReadProgress { id: 0, taken: 3, lost: 2 }));
    // A fourth subject is one too many for the queue.
    for (number, subject) in [(6, "d"), (7, "b"), (8, "e")] {
        let counts = SentCounts { sent: number, dropped: 0 };
        inbox.receive(secs(0), &node("p"), FEED, counts, message(subject, number));
    }
    assert_eq!(drain(&mut inbox), "-2 5 6 8");
    assert!(inbox.latest.is_empty() && inbox.bytes == 0);
}

/// Bytes count as well, but a message that is larger than the whole queue still arrives.
#[test]
fn bytes_are_limited_and_one_message_always_fits() {
    let mut inbox = Inbox::new(OnSlow::DropOldest, 100, 2 * (MESSAGE_BYTES + 2));
    (1..=4).for_each(|number| send(&mut inbox, 0, number, 0));
    assert_eq!(drain(&mut inbox), "-2 3 4");
    let mut inbox = Inbox::new(OnSlow::DropOldest, 100, 1);
    send(&mut inbox, 0, 1, 0);
    assert_eq!(drain(&mut inbox), "1");
}

/// Memory is bounded however many of a publisher's messages are out of order.
#[test]
fn early_messages_have_a_limit() {
    let mut inbox = Inbox::new(OnSlow::DropOldest, 10_000, usize::MAX);
    (2..=EARLY_MAX as u64 + 1).for_each(|number| send(&mut inbox, 0, number, 0));
    assert_eq!(drain(&mut inbox), "");
    send(&mut inbox, 0, EARLY_MAX as u64 + 2, 0);
    assert!(drain(&mut inbox).starts_with("-1 2 3"));
}

proptest::proptest! {
    /// Under any reordering or loss, each message is delivered once and in order or reported as
    /// missing, and the progress for the publisher agrees.
    #[test]
    fn every_message_is_delivered_or_reported_lost(
        order in proptest::collection::vec((1_u64..40, 0_u64..3, proptest::bool::ANY), 0..120),
        policy in 0..3_usize,
    ) {
        let policies = [OnSlow::DropOldest, OnSlow::KeepLatest, OnSlow::Block(Duration::from_secs(1))];
        let mut inbox = Inbox::new(policies[policy], 4, usize::MAX);
        let mut now = 0;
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
        for (number, pause, reads) in order {
            now += pause;
            inbox.handle_timeout(secs(now));
            send(&mut inbox, now, number, 0);
            if reads {
                take(&mut inbox);
            }
        }
        inbox.record_counts(secs(now), FEED, &node("p"), SentCounts { sent: 40, dropped: 3 });
        inbox.handle_timeout(secs(now + 1));
        inbox.handle_timeout(secs(now + 2));
        take(&mut inbox);
        assert_eq!(seen + missing, 43);
        let progress = inbox.progress(FEED).unwrap();
        assert_eq!(progress.taken, 40);
        assert!(progress.lost + 3 >= missing);
    }
}
