//! Tests of requests and ticks: delivered once, answered once, or failed immediately.

use zmesh_protocol::headers::Headers;

use super::violations::frame;
use super::*;
use crate::message::incoming::reply_of_any_incarnation::breaks;
use crate::wire::envelope::{Envelope, Limits};

/// The errors of resolved requests, by ticket.
fn errors(world: &World, node: usize) -> Vec<(u32, Option<RequestError>)> {
    let resolved = &world.nodes[node].resolved;
    resolved.iter().map(|(ticket, result)| (*ticket, result.clone().err())).collect()
}

fn tick(world: &mut World, from: usize, to: usize) -> Result<(), TickError> {
    let now = world.now;
    world.nodes[from].core.tick(now, name(to).as_str(), message("metrics.cpu", b"1"))
}

#[test]
fn reply_resolves_its_request_once() {
    let mut world = World::pair();
    world.nodes[1].echo = true;
    world.request(0, 1, 5.0, 1).expect("sent");
    world.settle();
    let (ticket, reply) = world.nodes[0].resolved.pop().unwrap();
    assert_eq!((ticket, reply.unwrap().payload), (1, Bytes::from_static(b"12")));
    let delivery = &world.nodes[1].deliveries[0];
    assert_eq!((delivery.peer.clone(), delivery.subject.as_str()), (name(0), "math.sum"));
    assert_eq!(delivery.deadline, Some(world.now + Duration::from_secs(5)));
    world.run_for(30.0);
    assert!(world.nodes[0].resolved.is_empty(), "resolved twice");
    assert_eq!(world.nodes[0].core.in_flight(), 0);
}

/// The wire protocol makes headers optional, and a program without them would drop the envelope.
#[test]
fn headers_are_sent_only_to_peers_that_understand_them() {
    let headers = Headers::from_pairs([("tenant", "a")]).unwrap();
    let tick = Message { headers: &headers, ..message("a.b", b"1") };
    let mut world = World::pair();
    let now = world.now;
    let core = &mut world.nodes[1].core;
    for (node, is_minimal) in [("x", true), ("y", false)] {
        let handshake = Identity::new("test", node.parse().unwrap(), Incarnation(666)).handshake();
        let (_, mut payload) = System::Hello(handshake).encode();
        if is_minimal {
            // The handshake's first byte holds the number of elements, and its last element holds
            // the sender's features.
            payload.pop();
            payload[0] -= 1;
        }
        let hello = frame(Kind::Hello, |outgoing| outgoing.payload = payload.leak());
        let route = Route::Downstream(RoutingId::new(Incarnation(666), u64::from(is_minimal)));
        let message = transport::Event::Message { route, sender: None, message: hello };
        core.handle_transport(now, message);
        while core.poll_send(Time::ZERO).is_some() {}
        core.tick(now, node, tick).unwrap();
        let sent = core.poll_send(Time::ZERO).unwrap().frame;
        let limits = Limits::default();
        let (envelope, sent) = Envelope::decode_with_headers(sent, &limits).unwrap();
        assert_eq!((envelope.subject.as_str(), sent == headers), ("a.b", !is_minimal));
    }
}

/// Requests must fail when the peer leaves, not at their timeout.
#[test]
fn requests_in_flight_fail_immediately_and_once_when_the_peer_leaves() {
    let mut world = World::pair();
    for ticket in 1..=3 {
        world.request(0, 1, 60.0, ticket).expect("sent");
    }
    world.settle();
    assert_eq!(world.nodes[1].deliveries.len(), 3);
    world.cut(0, 1);
    world.settle();
    let lost = || Some(RequestError::PeerLost { peer: name(1) });
    assert_eq!(errors(&world, 0), [(1, lost()), (2, lost()), (3, lost())]);
    world.heal(0, 1);
    world.run_for(120.0);
    assert_eq!(world.nodes[0].resolved.len(), 3, "and never again");
    assert_eq!(world.counters(0).requests_lost, 3);
    assert_eq!(world.nodes[1].deliveries.len(), 3, "and nothing was sent again");
}

#[test]
fn request_to_unknown_peer_fails_immediately_and_sends_nothing() {
    let mut world = World::pair();
    let before = world.counters(0).sent;
    let no_peer = RequestError::NoPeer { peer: "c".to_owned() };
    assert_eq!(world.request(0, 2, 5.0, 1), Err(no_peer));
    assert_eq!(tick(&mut world, 0, 2), Err(TickError::NoPeer { peer: "c".to_owned() }));
    world.settle();
    assert_eq!(world.counters(0).sent, before);
    world.take_events(0);
    let now = world.now;
    let none = Filter::label("role", "none");
    let chosen = world.nodes[0].core.choose(now, &none, "a", &Choice::Random, &[], false);
    assert_eq!(chosen, None);
    world.settle();
    assert_eq!(world.take_events(0), ["error: NO_NODES_MATCH_FILTER"]);
    assert!(world.nodes[0].core.choose_all(now, &none, "a", false).is_empty());
    world.settle();
    assert_eq!(world.take_events(0), ["error: NO_NODES_MATCH_FILTER"]);
}

#[test]
fn request_times_out_at_its_deadline() {
    let mut world = World::pair();
    world.request(0, 1, 1.5, 1).expect("sent");
    world.run_to(1.499);
    assert!(world.nodes[0].resolved.is_empty());
    world.run_to(1.5);
    let after = Duration::from_secs_f64(1.5);
    assert_eq!(errors(&world, 0), [(1, Some(RequestError::Timeout { peer: name(1), after }))]);
    assert_eq!(world.counters(0).requests_timed_out, 1);
    let delivery = world.nodes[1].deliveries[0].clone();
    let now = world.now;
    for _ in 0..2 {
        let core = &mut world.nodes[1].core;
        core.reply(now, delivery.reply_to(), Format::Raw, &"late".into());
    }
    world.settle();
    assert_eq!(world.counters(0).late_replies, 2, "late, and late again");
    assert_eq!(world.nodes[0].resolved.len(), 1);
}

/// The receiver is paused for longer than the caller waits. Running the handler then would do
/// unwanted work, possibly for the second time.
#[test]
fn requests_that_arrive_too_late_are_not_executed() {
    let mut world = World::pair();
    // Lateness is measured against the quickest delivery that was seen.
    world.request(0, 1, 1.0, 1).expect("sent");
    world.settle();
    assert_eq!(world.nodes[1].deliveries.len(), 1);
    world.nodes[1].paused = true;
    world.request(0, 1, 1.0, 2).expect("sent");
    world.request(0, 1, 5.0, 3).expect("sent");
    tick(&mut world, 0, 1).expect("sent");
    world.run_for(3.0);
    world.nodes[1].paused = false;
    world.settle();
    let node = &world.nodes[1];
    assert_eq!(
        node.deliveries.len(),
        3,
        "the first request, the one with the long timeout and the tick"
    );
    assert_eq!(node.core.counters().expired, 1);
    let left = node.deliveries[1].deadline.unwrap() - world.now;
    assert_eq!(left, Duration::from_secs(2), "the time in transit is deducted");
}

/// If a request arrives too late, the refusal still reaches a caller that is waiting, for example
/// because its clock runs slower.
#[test]
fn expired_request_is_refused_as_such() {
    let mut world = World::pair();
    world.nodes[0].paused = true;
    world.nodes[1].paused = true;
    let now = world.now;
    let route = world.route(1, 0);
    let from = world.nodes[0].core.identity().incarnation;
    let to = world.nodes[1].core.identity().incarnation;
    let frame =
        |sent_ms| violations::request_frame(from, to, sent_ms, Some(Duration::from_millis(10)));
    let core = &mut world.nodes[1].core;
    core.handle_transport(
        now,
        transport::Event::Message { route, sender: None, message: frame(5_000) },
    );
    core.handle_transport(
        now,
        transport::Event::Message { route, sender: None, message: frame(4_000) },
    );
    let delivered = std::iter::from_fn(|| core.poll_output());
    assert_eq!(delivered.filter(|o| matches!(o, Output::Deliver(_))).count(), 1);
    let answer = violations::decode(&core.poll_send(Time::ZERO).expect("an answer").frame);
    assert_eq!((answer.kind, answer.code), (Kind::Error, ErrorCode::Expired.number()));
}

/// A full queue is reported to the caller: nothing is dropped silently, and nothing is queued
/// without a limit.
#[test]
fn full_queue_refuses_requests_and_ticks() {
    let mut world = World::pair();
    world.nodes[0].full = true;
    for number in 0..100 {
        match number % 2 {
            0 => drop(world.request(0, 1, 5.0, number).expect("capacity for 100")),
            _ => tick(&mut world, 0, 1).expect("capacity for 100"),
        }
        world.settle();
    }
    assert_eq!(world.request(0, 1, 5.0, 100), Err(RequestError::Full { peer: name(1) }));
    assert_eq!(tick(&mut world, 0, 1), Err(TickError::Full { peer: name(1) }));
    assert_eq!(world.counters(0).ticks_refused_full, 1);
    assert_eq!(world.nodes[0].core.in_flight(), 50);
    world.unblock(0);
    let order: Vec<bool> =
        world.nodes[1].deliveries.iter().map(|d| d.request != RequestId::NONE).collect();
    assert_eq!(order, [true, false].repeat(50), "all of them, in their order");
    assert_eq!(world.counters(1).lost_on_links, 0);
}

/// No more than `in_flight_max` requests may be in flight.
#[test]
fn table_of_requests_in_flight_has_a_limit() {
    let mut world = World::default();
    world.add(|settings| settings.in_flight_max = 2);
    world.add(|_| {});
    world.connect(0, 1);
    world.settle();
    let first = world.request(0, 1, 5.0, 1).expect("within the limit");
    world.request(0, 1, 5.0, 2).expect("within the limit");
    assert_eq!(world.request(0, 1, 5.0, 3), Err(RequestError::Full { peer: name(1) }));
    world.nodes[0].core.cancel(world.now, first);
    world.request(0, 1, 5.0, 4).expect("a slot was freed");
    let views = world.nodes[0].core.peers().views(|_| 0);
    assert_eq!(views[0].in_flight, 2);
}

/// Over the rate limit, requests are refused and ticks are dropped and counted. Other peers are
/// served, and so is the limited peer a second later.
#[test]
fn peer_over_the_rate_limit_is_refused_and_others_are_served() {
    let mut world = World::default();
    world.add(dial_only);
    world.add(|settings| settings.peer_rate = NonZeroU32::new(10));
    world.add(dial_only);
    world.connect(0, 1);
    world.connect(2, 1);
    world.settle();
    world.nodes[1].echo = true;
    for number in 0..15 {
        world.request(0, 1, 5.0, number).expect("sent");
    }
    tick(&mut world, 0, 1).expect("sent");
    world.settle();
    let refused = |world: &World| {
        let busy = |(_, result): &&(u32, Result<Reply, RequestError>)| {
            matches!(result, Err(RequestError::Handler { code: ErrorCode::Busy, .. }))
        };
        world.nodes[0].resolved.iter().filter(busy).count()
    };
    assert_eq!((refused(&world), world.counters(1).over_rate), (5, 6));
    assert_eq!(world.nodes[1].deliveries.len(), 10);
    // A flow-controlled tick counts like any other; messages between members do not.
    for subject in ["_tick.metrics.cpu", "_kv.raft"] {
        let now = world.now;
        let message = Message { system: true, ..message(subject, b"1") };
        world.nodes[0].core.tick(now, name(1).as_str(), message).expect("sent");
        world.settle();
        assert_eq!(world.counters(1).over_rate, 7, "{subject}");
    }
    world.request(2, 1, 5.0, 1).expect("sent");
    world.settle();
    assert!(matches!(world.nodes[2].resolved[..], [(1, Ok(_))]), "another peer is served");
    world.run_for(1.0);
    world.request(0, 1, 5.0, 15).expect("sent");
    world.settle();
    assert_eq!(refused(&world), 5, "the peer is served a second later");
}

/// A peer sends ten thousand requests and reads no reply: the replies are held, its
/// queue stays within the limit, and other peers are served.
#[test]
fn replies_to_a_requester_that_does_not_read_are_held() {
    let mut world = World::pair();
    world.add(dial_only);
    world.connect(2, 1);
    world.settle();
    world.nodes[1].echo = true;
    world.nodes[1].full = true;
    for number in 0..10_000 {
        world.request(0, 1, 5.0, number).ok();
        world.settle();
        if number % 50 == 49 {
            world.run_for(0.001);
        }
    }
    let asked = world.nodes[1].deliveries.len() as u64;
    let waiting = world.nodes[1].core.queues().peek(world.route(1, 0)).unwrap().queued() as u64;
    assert_eq!(waiting, 100, "the limit");
    assert_eq!(world.nodes[1].core.unsent_messages() as u64, asked);
    world.nodes[1].full = false;
    world.request(2, 1, 5.0, 1).expect("sent");
    world.settle();
    assert!(matches!(world.nodes[2].resolved[..], [(1, Ok(_))]), "another peer is served");
    world.unblock(1);
    world.settle();
    assert_eq!(
        world.nodes[0].resolved.iter().filter(|(_, result)| result.is_ok()).count() as u64,
        asked
    );
}

#[test]
fn invalid_messages_are_refused_before_anything_happens() {
    let mut world = World::pair();
    let now = world.now;
    let large = vec![0; 64 * 1024 + 1];
    let core = &mut world.nodes[0].core;
    let mut tick = |subject, payload| core.tick(now, "b", message(subject, payload)).unwrap_err();
    let invalid = TickError::Invalid;
    let system = InvalidMessage::SystemSubject("_raft.vote".to_owned());
    assert_eq!(tick("_raft.vote", b""), invalid(system));
    assert_eq!(tick("a..b", b""), invalid(InvalidMessage::Subject("a..b".to_owned())));
    assert_eq!(tick("", b""), invalid(InvalidMessage::Subject(String::new())));
    let too_large = InvalidMessage::TooLarge { bytes: large.len(), max: 64 * 1024 };
    assert_eq!(tick("a", &large), invalid(too_large));
    assert!(tick("a", &large).to_string().contains("65536"), "the error names the limit");
}

/// A reply over the limit becomes an error that names the limit, instead of a reply that the
/// requester's side would have to drop.
#[test]
fn reply_over_the_limit_becomes_an_error_that_names_it() {
    let mut world = World::pair();
    world.request(0, 1, 5.0, 1).expect("sent");
    world.settle();
    let delivery = world.nodes[1].deliveries[0].clone();
    let now = world.now;
    let large = vec![0; 64 * 1024 + 1].into();
    world.nodes[1].core.reply(now, delivery.reply_to(), Format::Raw, &large);
    world.settle();
    let Some((1, Some(RequestError::Handler { code, message, .. }))) = errors(&world, 0).pop()
    else {
        panic!("{:?}", errors(&world, 0));
    };
    assert_eq!(code, ErrorCode::HandlerError, "the handler has run");
    assert!(message.contains("65536"), "{message}");
}

/// One side's sent count equals the other side's received count, and every request has one outcome.
#[test]
fn counters_add_up() {
    let mut world = World::pair();
    world.nodes[1].echo = true;
    for number in 0..200 {
        world.request(0, 1, 2.0, number).expect("sent");
        tick(&mut world, 0, 1).expect("sent");
        if number % 3 == 0 {
            world.run_for(0.1);
        }
        if number % 50 == 49 {
            // Nothing is in transit when the connection breaks, so nothing is lost uncounted.
            world.settle();
            world.cut(0, 1);
            world.settle();
            world.heal(0, 1);
            world.settle();
        }
    }
    world.run_for(10.0);
    let dialer = world.counters(0);
    let listener = world.counters(1);
    assert_eq!(dialer.sent, listener.received);
    assert_eq!(listener.sent, dialer.received);
    assert_eq!(world.nodes[0].resolved.len(), 200);
    assert_eq!(world.nodes[1].deliveries.len(), 400);
    for counters in [dialer, listener] {
        assert_eq!((counters.lost_on_links, counters.late_replies, counters.expired), (0, 0, 0));
        assert!(counters.rejected.is_empty(), "{:?}", counters.rejected);
    }
}

/// Ticks in transit on a broken connection never arrive; the next ping reveals the loss.
#[test]
fn ticks_that_are_lost_with_a_connection_are_counted() {
    let mut world = World::pair();
    let mut sent = [0; 2];
    let mut in_transit = [0; 2];
    for round in 1..=5 {
        for (from, to) in [(0, 1), (1, 0)] {
            (0..10).for_each(|_| tick(&mut world, from, to).expect("sent"));
            world.settle();
            // These are sent but never delivered.
            world.silence(0, 1);
            (0..round + from).for_each(|_| tick(&mut world, from, to).expect("sent"));
            world.settle();
            sent[from] += 10 + round + from;
            in_transit[to] += round + from;
            world.cut(0, 1);
            // Let the nodes detect the lost connection.
            world.settle();
            world.heal(0, 1);
            world.settle();
        }
        world.run_for(5.0);
        for node in 0..2 {
            let counters = world.counters(node);
            assert_eq!(counters.ticks_lost, in_transit[node] as u64, "{node} in round {round}");
            let arrived = world.nodes[node].deliveries.len();
            assert_eq!(arrived + in_transit[node], sent[1 - node]);
        }
    }
}

/// An earlier incarnation of the same peer may use the same id for a different request.
#[test]
fn replies_from_another_incarnation_are_ignored() {
    let promise = || {
        let mut world = World::pair();
        let request = world.request(0, 1, 5.0, 1).expect("sent");
        let to = world.nodes[0].core.identity().incarnation;
        let reply = frame(Kind::Reply, |outgoing| {
            outgoing.from = Incarnation(12_345);
            outgoing.to = to;
            outgoing.request = request;
        });
        let route = world.route(0, 1);
        world.inject(0, route, reply);
        assert!(world.nodes[0].resolved.is_empty());
    };
    assert!(breaks(promise));
}
