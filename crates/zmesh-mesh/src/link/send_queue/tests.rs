//! Tests of the send queues.

use zmesh_protocol::payload::Format;
use zmesh_transport::transport::LinkId;

use super::*;
use crate::wire::envelope::SHARED_BYTES_MAX;

const LIMITS: QueueLimits = QueueLimits { messages_max: 2, bytes_max: 10, total_bytes_max: 12 };

fn queued(bytes: usize) -> Queued {
    Queued::new(Bytes::from(vec![0; bytes]), Kind::Ping)
}

fn request(id: u64, payload: &[u8]) -> Outgoing<'_> {
    Outgoing {
        kind: Kind::Request,
        format: Format::Raw,
        code: 0,
        sequence: 0,
        request: RequestId(id),
        from: Incarnation(1),
        to: Incarnation(2),
        time_left: None,
        sent_ms: 0,
        subject: "a",
        payload,
    }
}

fn route(number: u64) -> Route {
    Route::Upstream(LinkId(number))
}

fn at(ms: u64) -> Time {
    Time::from_start(Duration::from_millis(ms))
}

/// Both limits hold, and a single message over the byte limit can still be sent.
#[test]
fn queue_is_limited_in_messages_and_bytes() {
    let mut queues = SendQueues::default();
    assert!(queues.open(route(1)).has_capacity(11, LIMITS), "a first message always fits");
    queues.push(route(1), queued(4));
    assert!(queues.open(route(1)).has_capacity(6, LIMITS));
    assert!(!queues.open(route(1)).has_capacity(7, LIMITS), "over the byte limit");
    queues.push(route(1), queued(1));
    assert!(!queues.open(route(1)).has_capacity(1, LIMITS), "over the message limit");
}

/// Slow peers together stay within the total limit, whether their messages are sent or lost.
#[test]
fn all_queues_together_have_a_limit() {
    let mut queues = SendQueues::default();
    (1..=3).for_each(|number| drop(queues.open(route(number)).peer.take()));
    queues.push(route(1), queued(9));
    assert!(queues.has_capacity(route(2), 3, LIMITS));
    assert!(!queues.has_capacity(route(2), 4, LIMITS));
    // Sent, blocked and lost frames are all accounted for correctly.
    let outbound = queues.next_frame().unwrap();
    assert!(queues.has_capacity(route(2), 100, LIMITS), "all queues are empty");
    queues.blocked(outbound);
    assert!(!queues.has_capacity(route(2), 4, LIMITS));
    queues.push(route(2), queued(1));
    queues.push(route(2), queued(1));
    let outbound = queues.next_frame().unwrap();
    assert_eq!(outbound.messages(), 2);
    queues.sent(&outbound);
    assert_eq!(queues.queued_bytes, 9);
    queues.writable(route(1));
    let outbound = queues.next_frame().unwrap();
    assert_eq!(queues.unsent(outbound).len(), 1);
    assert_eq!(queues.queued_bytes, 0);
    queues.push(route(3), queued(7));
    assert_eq!(queues.close(route(3)).len(), 1);
    assert_eq!(queues.queued_bytes, 0);
}

/// A peer that pings and never reads must not fill our memory with pongs. Other queued messages
/// do not count against this limit.
#[test]
fn system_messages_have_a_separate_limit() {
    let mut queues = SendQueues::default();
    queues.open(route(1));
    queues.push(route(1), Queued::new(Bytes::new(), Kind::Tick));
    for waiting in 0..SYSTEM_MESSAGES_MAX {
        assert!(queues.open(route(1)).has_system_capacity(), "refused after {waiting}");
        queues.push(route(1), queued(1));
    }
    assert!(!queues.open(route(1)).has_system_capacity());
    let application = queues.next_frame().unwrap();
    assert_eq!(application.messages(), 1 + SYSTEM_MESSAGES_MAX, "all fit into one frame");
    queues.blocked(application.clone());
    assert!(!queues.open(route(1)).has_system_capacity(), "nothing was sent");
    queues.writable(route(1));
    let again = queues.next_frame().unwrap();
    queues.sent(&again);
    assert!(queues.open(route(1)).has_system_capacity());
}

/// One peer's thousand messages must not delay another peer's one.
#[test]
fn routes_take_turns() {
    let mut queues = SendQueues::default();
    for number in [1, 1, 1, 2] {
        queues.open(route(number));
        queues.push(route(number), queued(SHARED_BYTES_MAX));
    }
    let order: Vec<Route> = std::iter::from_fn(|| {
        let next = queues.next_frame()?;
        queues.sent(&next);
        Some(next.route)
    })
    .collect();
    assert_eq!(order, [route(1), route(2), route(1), route(1)]);
}

/// A blocked route keeps its order and is skipped until it is writable.
#[test]
fn blocked_route_waits_and_keeps_its_order() {
    for large in [0, SHARED_BYTES_MAX] {
        let mut queues = SendQueues::default();
        queues.open(route(1));
        queues.push(route(1), queued(1 + large));
        queues.push(route(1), queued(2 + large));
        let first = queues.next_frame().unwrap();
        queues.blocked(first);
        assert!(queues.next_frame().is_none(), "a blocked route was served");
        queues.writable(route(1));
        let sizes: Vec<usize> = std::iter::from_fn(|| {
            let next = queues.next_frame()?;
            queues.sent(&next);
            Some(next.frame.len())
        })
        .collect();
        match large {
            0 => assert_eq!(sizes, [3], "small ones share a frame"),
            _ => assert_eq!(sizes, [1 + large, 2 + large]),
        }
        assert!(queues.is_drained());
    }
}

/// The messages of a lost frame are returned individually, since each has its own caller.
#[test]
fn messages_of_a_lost_frame_are_returned_individually() {
    for supports_batches in [false, true] {
        let mut queues = SendQueues::default();
        queues.open(route(1)).supports_batches = supports_batches;
        for id in 1..=3 {
            queues.push_message(route(1), request(id, b"x"), Message::of_system("a", b"x"), false);
        }
        let outbound = queues.next_frame().unwrap();
        queues.push(route(1), queued(1));
        let lost = queues.unsent(outbound);
        assert_eq!(lost.len(), if supports_batches { 1 } else { 3 });
        assert!(lost.iter().flat_map(Queued::requests).eq([1, 2, 3].map(RequestId)));
        assert_eq!(
            queues.next_frame().unwrap().frame.len(),
            1,
            "the later message is still queued"
        );
    }
}

/// A peer that opts in gets a large message in parts, in order, even after backpressure. A
/// partially sent message counts as unsent.
#[test]
fn large_message_is_sent_in_parts() {
    let mut queues = SendQueues::default();
    queues.open(route(1)).supports_parts = true;
    let large = Draft::new(&request(1, &vec![7; 2 * PART_BYTES_MAX]), &Headers::new(), &[]);
    let large = large.finish(&[]);
    let message = || Queued::new(large.clone(), Kind::Request);
    for next in [queued(1), message(), queued(2)] {
        queues.push(route(1), next);
    }
    let mut frames = Vec::new();
    for turn in 0.. {
        let Some(next) = queues.next_frame() else { break };
        if turn % 2 == 0 {
            queues.blocked(next);
            queues.writable(route(1));
            continue;
        }
        frames.push((next.frame.clone(), next.messages()));
        queues.sent(&next);
    }
    let parts = [0, 1, 2].map(|number| Part::of(&large, number * PART_BYTES_MAX).encode());
    let [first, second, third] = parts;
    let one = |bytes: usize| (queued(bytes).message, 1);
    assert!(frames == [one(1), (first.clone(), 0), (second, 0), (third, 1), one(2)]);
    assert!(queues.is_drained());
    assert_eq!(queues.queued_bytes, 0);

    queues.push(route(1), message());
    let begun = queues.next_frame().unwrap();
    queues.sent(&begun);
    let next = queues.next_frame().unwrap();
    let lost: Vec<RequestId> = queues.unsent(next).iter().flat_map(Queued::requests).collect();
    assert_eq!(lost, [RequestId(1)]);
    queues.push(route(1), message());
    assert!(queues.next_frame().unwrap().frame == first, "the next message starts at offset 0");
}

/// Partial messages have a total limit too, and an abandoned one releases its budget.
#[test]
fn partial_messages_have_a_total_limit() {
    let mut queues = SendQueues::default();
    (1..=2).for_each(|number| drop(queues.open(route(number)).peer.take()));
    let envelope = Bytes::from(vec![7; 2 * PART_BYTES_MAX]);
    let part = Part::of(&envelope, 0);
    let limits = QueueLimits { total_bytes_max: 2 * PART_BYTES_MAX - 1, ..LIMITS };
    let add = |queues: &mut SendQueues, number, bytes_max| {
        queues.add_part(at(0), route(number), &part, bytes_max, limits)
    };
    let refused = Added::Refused(part.bytes.clone());
    assert!(add(&mut queues, 1, envelope.len() - 1) == refused, "too large");
    assert_eq!(add(&mut queues, 1, envelope.len()), Added::More);
    assert!(add(&mut queues, 2, envelope.len()) == refused, "over the total limit");
    assert_eq!(
        add(&mut queues, 1, envelope.len()),
        Added::More,
        "replaces the link's partial message"
    );
    assert_eq!(queues.arriving_bytes, PART_BYTES_MAX);
    queues.close(route(1));
    assert_eq!(queues.arriving_bytes, 0);
    assert_eq!(add(&mut queues, 2, envelope.len()), Added::More);
}

#[test]
fn new_partial_message_does_not_displace_one_that_is_nearly_complete() {
    let mut queues = SendQueues::default();
    (1..=2).for_each(|number| drop(queues.open(route(number)).peer.take()));
    let envelope = Bytes::from(vec![7; 3 * PART_BYTES_MAX]);
    let limits = QueueLimits { total_bytes_max: envelope.len(), ..LIMITS };
    let mut add = |number, index: usize| {
        let part = Part::of(&envelope, index * PART_BYTES_MAX);
        queues.add_part(at(0), route(number), &part, envelope.len(), limits)
    };
    assert!(add(1, 0) == Added::More && add(1, 1) == Added::More);
    assert!(matches!(add(2, 0), Added::Refused(_)));
    assert!(matches!(add(1, 2), Added::Whole(_)));
}

/// A gap is counted once, and a wraparound is not a gap.
#[test]
fn sequence_gaps_are_counted() {
    let mut link = SendQueue::new();
    assert_eq!(link.note_sequence(u32::MAX - 1), 0, "nothing to compare the first with");
    assert_eq!(link.note_sequence(u32::MAX), 0);
    assert_eq!(link.note_sequence(0), 0);
    assert_eq!(link.note_sequence(4), 3);
}

/// The clocks differ by an hour; only the delay beyond the minimum counts.
#[test]
fn lateness_is_what_exceeds_the_quickest_delivery() {
    let mut link = SendQueue::new();
    assert_eq!(link.lateness(at(3_600_010), 0), Duration::ZERO);
    assert_eq!(link.lateness(at(3_600_510), 500), Duration::ZERO);
    assert_eq!(link.lateness(at(3_606_010), 1_000), Duration::from_secs(5));
}

/// The sender's milliseconds wrap after 49 days.
#[test]
fn lateness_survives_the_wrap_of_the_clock() {
    let mut link = SendQueue::new();
    let start = 7_000;
    assert_eq!(link.lateness(at(start), u32::MAX), Duration::ZERO);
    assert_eq!(link.lateness(at(start + 1), 0), Duration::ZERO);
    assert_eq!(link.lateness(at(start + 103), 2), Duration::from_millis(100));
}
