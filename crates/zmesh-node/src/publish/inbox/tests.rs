//! What a subscriber gets, and what it is told of the rest.

use super::*;
use crate::protocol::envelope::{Format, Subject};
use crate::protocol::headers::Headers;

const LIFE: Incarnation = Incarnation(7);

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
        subject: Subject::new(subject).unwrap(),
    }
}

/// Sends the message with this number, after so many that were dropped.
fn send(inbox: &mut Inbox, now: u64, number: u64, dropped: u64) {
    let counts = Counts { sent: number, dropped };
    inbox.receive(secs(now), &node("p"), LIFE, counts, message("a", number));
}

/// Everything that waits, in a few letters: the payload of a message, `-n` for n that are missing.
fn drain(inbox: &mut Inbox) -> String {
    let items = std::iter::from_fn(|| inbox.take()).map(|item| match item {
        Ok(message) => String::from_utf8(message.payload.to_vec()).unwrap(),
        Err(Loss::Missed { count, .. }) => format!("-{count}"),
        Err(Loss::TooSlow { waiting }) => format!("too slow with {waiting}"),
        Err(other) => panic!("nothing is kept here: {other}"),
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

/// What was lost on the way is given up after a second, and never delivered behind its successors.
#[test]
fn lost_messages_are_told_at_their_place() {
    let mut inbox = inbox(OnSlow::DropOldest);
    send(&mut inbox, 0, 1, 0);
    send(&mut inbox, 0, 4, 0);
    assert_eq!(drain(&mut inbox), "1");
    assert_eq!(inbox.poll_timeout(), Some(secs(1)));
    inbox.handle_timeout(secs(1));
    assert_eq!(drain(&mut inbox), "-2 4");
    send(&mut inbox, 1, 2, 0);
    assert_eq!(drain(&mut inbox), "");
    assert_eq!(inbox.progress(LIFE), Some(Progress { id: 0, taken: 4, lost: 2 }));
}

/// What the publisher dropped needs no waiting: it says so with the next message, or when it answers.
#[test]
fn messages_that_the_publisher_dropped_are_told_at_once() {
    let mut inbox = inbox(OnSlow::DropOldest);
    send(&mut inbox, 0, 1, 0);
    send(&mut inbox, 0, 2, 5);
    inbox.told(secs(0), LIFE, &node("p"), Counts { sent: 2, dropped: 9 });
    assert_eq!(drain(&mut inbox), "1 -5 2 -4");
    // The same counts again are no news, and the last message may have been lost with its connection.
    inbox.told(secs(0), LIFE, &node("p"), Counts { sent: 3, dropped: 10 });
    assert_eq!(drain(&mut inbox), "");
    inbox.handle_timeout(secs(1));
    assert_eq!(drain(&mut inbox), "-2");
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

/// Publishers wait for a subscriber that blocks. One that does not cannot fill its memory.
#[test]
fn subscriber_that_blocks_has_a_limit_too() {
    let mut inbox = inbox(OnSlow::Block(Duration::from_secs(1)));
    (1..=8).for_each(|number| send(&mut inbox, 0, number, 0));
    assert_eq!(drain(&mut inbox), "-2 3 4 5 6 7 8");
}

/// The latest of each subject, at the place of the first that waits, so that no subject waits for ever.
#[test]
fn latest_message_takes_the_place_of_the_one_before() {
    let mut inbox = inbox(OnSlow::KeepLatest);
    for (number, subject) in (1..).zip(["a", "b", "a", "a", "c"]) {
        let counts = Counts { sent: number, dropped: 0 };
        inbox.receive(secs(0), &node("p"), LIFE, counts, message(subject, number));
    }
    let first = inbox.take().unwrap().unwrap();
    assert_eq!((first.subject(), &first.payload[..], first.replaced), ("a", &b"4"[..], 2));
    assert_eq!(inbox.progress(LIFE), Some(Progress { id: 0, taken: 3, lost: 2 }));
    // A fourth subject is one too many for the queue.
    for (number, subject) in [(6, "d"), (7, "b"), (8, "e")] {
        let counts = Counts { sent: number, dropped: 0 };
        inbox.receive(secs(0), &node("p"), LIFE, counts, message(subject, number));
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

/// However much of one publisher is early, the memory has a limit.
#[test]
fn early_messages_have_a_limit() {
    let mut inbox = Inbox::new(OnSlow::DropOldest, 10_000, usize::MAX);
    (2..=EARLY_MAX as u64 + 1).for_each(|number| send(&mut inbox, 0, number, 0));
    assert_eq!(drain(&mut inbox), "");
    send(&mut inbox, 0, EARLY_MAX as u64 + 2, 0);
    assert!(drain(&mut inbox).starts_with("-1 2 3"));
}

proptest::proptest! {
    /// In whatever order messages come, or not at all: each is delivered once and in order, or told as
    /// missing, and the publisher is told the same.
    #[test]
    fn every_message_is_delivered_or_told(
        order in proptest::collection::vec((1_u64..40, 0_u64..3, proptest::bool::ANY), 0..120),
        policy in 0..3_usize,
    ) {
        let policies = [OnSlow::DropOldest, OnSlow::KeepLatest, OnSlow::Block(Duration::from_secs(1))];
        let mut inbox = Inbox::new(policies[policy], 4, usize::MAX);
        let (mut now, mut seen, mut missing, mut last) = (0, 0, 0, 0);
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
        inbox.told(secs(now), LIFE, &node("p"), Counts { sent: 40, dropped: 3 });
        inbox.handle_timeout(secs(now + 1));
        inbox.handle_timeout(secs(now + 2));
        take(&mut inbox);
        assert_eq!(seen + missing, 43);
        let progress = inbox.progress(LIFE).unwrap();
        assert_eq!(progress.taken, 40);
        assert!(progress.lost + 3 >= missing);
    }
}
