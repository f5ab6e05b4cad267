//! Tests of protocol violations: messages before the handshake, under another name, or repeated.

use super::*;
use crate::wire::envelope::Envelope;

/// Builds a frame with an arbitrary sender, as a misbehaving peer would.
pub(super) fn frame(kind: Kind, change: impl FnOnce(&mut Outgoing<'_>)) -> Bytes {
    let mut outgoing = Outgoing {
        kind,
        format: Format::MessagePack,
        code: 0,
        sequence: 0,
        request: RequestId::NONE,
        from: Incarnation(666),
        to: Incarnation::UNKNOWN,
        time_left: None,
        sent_ms: 0,
        subject: "",
        payload: b"",
    };
    change(&mut outgoing);
    outgoing.encode()
}

pub(super) fn system_frame(from: Incarnation, message: &System) -> Bytes {
    let (kind, payload) = message.encode();
    frame(kind, |outgoing| {
        outgoing.from = from;
        outgoing.payload = payload.leak();
    })
}

pub(super) fn request_frame(
    from: Incarnation,
    to: Incarnation,
    sent_ms: u32,
    time_left: Option<Duration>,
) -> Bytes {
    frame(Kind::Request, |outgoing| {
        outgoing.from = from;
        outgoing.to = to;
        outgoing.sent_ms = sent_ms;
        outgoing.time_left = time_left;
        outgoing.request = RequestId(1);
        outgoing.subject = "math.sum";
    })
}

pub(super) fn decode(frame: &Bytes) -> Envelope {
    Envelope::decode(frame, &crate::wire::envelope::Limits::default()).expect("our own frame")
}

fn handshake(node: &str, incarnation: u64, cluster: &str) -> Handshake {
    Identity::new(cluster, node.parse().unwrap(), Incarnation(incarnation)).handshake()
}

/// Delivers one frame to a node and returns its responses.
fn answers(world: &mut World, node: usize, route: Route, frame: Bytes) -> Vec<Envelope> {
    let now = world.now;
    let core = &mut world.nodes[node].core;
    core.handle_transport(now, transport::Event::Message { route, sender: None, message: frame });
    let sent = std::iter::from_fn(|| core.poll_send(Time::ZERO));
    sent.map(|outbound| decode(&outbound.frame)).collect()
}

fn unjoined_route(number: u64) -> Route {
    Route::Downstream(RoutingId::new(Incarnation(666), number))
}

fn rejected(world: &World, node: usize, reason: &str) -> u64 {
    world.counters(node).rejected.get(reason).copied().unwrap_or(0)
}

/// Before the handshake, requests are refused and ticks dropped; both are counted.
#[test]
fn nothing_is_delivered_before_the_handshake() {
    let mut world = World::pair();
    let to = world.nodes[1].core.identity().incarnation;
    let request = request_frame(Incarnation(666), to, 0, None);
    let answers = answers(&mut world, 1, unjoined_route(1), request.clone());
    let kinds: Vec<(Kind, u16)> = answers.iter().map(|a| (a.kind, a.code)).collect();
    let refused = (Kind::Error, ErrorCode::ProtocolNotReady.number());
    assert_eq!(kinds, [refused, (Kind::HelloAgain, 0)]);
    let tick = frame(Kind::Tick, |outgoing| {
        outgoing.subject = "math.sum";
        outgoing.to = to;
    });
    world.inject(1, unjoined_route(1), tick);
    assert_eq!(rejected(&world, 1, "not_joined"), 2);
    // The same request on a joined route, but from another incarnation.
    let route = world.route(1, 0);
    world.inject(1, route, request);
    assert_eq!(rejected(&world, 1, "not_joined"), 3);
    assert!(world.nodes[1].deliveries.is_empty());
}

/// A request for an earlier incarnation of this node must not run in this one.
#[test]
fn request_for_another_incarnation_is_refused() {
    let mut world = World::pair();
    let from = world.nodes[0].core.identity().incarnation;
    let route = world.route(1, 0);
    world.inject(1, route, request_frame(from, Incarnation(12_345), 0, None));
    assert!(world.nodes[1].deliveries.is_empty());
    assert_eq!(rejected(&world, 1, "not_joined"), 1);
}

/// A repeated handshake is answered again and changes nothing. A conflicting handshake gets only a
/// refusal with the reason.
#[test]
fn conflicting_handshakes_are_refused() {
    let mut world = World::pair();
    let incarnation = |world: &World, node: usize| world.nodes[node].core.identity().incarnation.0;
    let a = incarnation(&world, 0);
    let b = incarnation(&world, 1);
    world.take_events(1);
    let again = System::Hello(handshake("a", a, "test"));
    let route = world.route(1, 0);
    world.inject(1, route, system_frame(Incarnation(a), &again));
    assert!(world.take_events(1).is_empty(), "nobody joined or left");
    for (hello, reason) in [
        (handshake("a", 666, "test"), RefuseReason::DuplicateId),
        (handshake("b", 666, "test"), RefuseReason::DuplicateId),
        (handshake("b", b, "test"), RefuseReason::Itself),
        (handshake("x", 666, "other"), RefuseReason::Cluster),
        (Handshake { version: 9, ..handshake("x", 666, "test") }, RefuseReason::Version),
    ] {
        let from = hello.incarnation;
        let hello = system_frame(from, &System::Hello(hello));
        let mut answers = answers(&mut world, 1, unjoined_route(2), hello);
        // The holder of the name is probed.
        answers.retain(|answer| answer.to != Incarnation(a));
        let [answer] = &answers[..] else { panic!("{answers:?}") };
        let System::Refuse(refusal) = System::decode(answer.kind, &answer.payload).unwrap() else {
            panic!("{answer:?}");
        };
        assert_eq!(refusal.reason, reason);
    }
    world.settle();
    assert_eq!(world.peers(1), ["a"], "the joined peer stays");
    // The envelope and its `Hello` disagree about the sender.
    let forged = system_frame(Incarnation(667), &System::Hello(handshake("x", 666, "test")));
    assert!(answers(&mut world, 1, unjoined_route(3), forged).is_empty());
    assert_eq!(rejected(&world, 1, "system_not_allowed"), 1);
}

/// A handshake under a new name on a joined route replaces the old peer, since a route belongs to
/// only one peer.
#[test]
fn one_route_is_one_peer() {
    let mut world = World::pair();
    world.nodes[0].paused = true;
    world.take_events(1);
    let route = world.route(1, 0);
    let hello = System::Hello(handshake("x", 666, "test"));
    world.inject(1, route, system_frame(Incarnation(666), &hello));
    let take_events = [
        "listener: dialer a left, superseded",
        "node: a left Downstream, superseded",
        "listener: dialer x joined",
        "node: x joined Downstream",
    ];
    assert_eq!(world.take_events(1), take_events);
    assert_eq!(world.peers(1), ["x"]);
}

/// An incarnation that was replaced must not take its name back from its successor.
#[test]
fn replaced_incarnation_is_refused() {
    let mut world = World::pair();
    let old = world.nodes[0].core.identity().incarnation.0;
    world.kill(0);
    world.run_to(4.0);
    world.nodes[0].alive = true;
    world.restart(0, false);
    world.connect(0, 1);
    world.run_for(3.0);
    assert_eq!(world.peers(1), ["a"]);
    let hello = System::Hello(handshake("a", old, "test"));
    let answers = answers(&mut world, 1, unjoined_route(4), system_frame(Incarnation(old), &hello));
    let refusal = System::decode(answers[0].kind, &answers[0].payload).unwrap();
    let System::Refuse(refusal) = refusal else { panic!("{refusal:?}") };
    assert_eq!(refusal.reason, RefuseReason::Stale);
}

/// Ping numbers are only echoed, so they need not be sequential.
#[test]
fn pings_may_jump() {
    let mut world = World::pair();
    let from = world.nodes[0].core.identity().incarnation;
    let route = world.route(1, 0);
    for number in [u64::MAX, 0, 7] {
        let ping = system_frame(from, &System::Ping(Ping { number, revision: 0, ticks: 0 }));
        let answers = answers(&mut world, 1, route, ping);
        let pong = System::decode(answers[0].kind, &answers[0].payload).unwrap();
        assert_eq!(pong, System::Pong(Ping { number, revision: 0, ticks: 0 }));
    }
    // A ping from another incarnation does not count as activity of the joined peer.
    let to = world.nodes[1].core.identity().incarnation;
    let other = Incarnation(77);
    let forged = system_frame(other, &System::Ping(Ping { number: 1, revision: 0, ticks: 0 }));
    world.run_to(5.0);
    world.silence(0, 1);
    for second in 6..=15 {
        world.run_to(f64::from(second));
        if world.peers(1).is_empty() {
            break;
        }
        world.inject(1, route, forged.clone());
        world.inject(1, route, request_frame(other, to, 0, None));
        world.inject(1, route, request_frame(from, other, 0, None));
    }
    assert!(
        world.peers(1).is_empty(),
        "the peer was kept alive by messages from or for another incarnation"
    );
}

/// Only the peer that got the request may reply, and only on the same route.
#[test]
fn replies_from_elsewhere_are_ignored() {
    let mut world = World::pair();
    world.add(dial_only);
    world.connect(2, 1);
    world.settle();
    // b sends a request to a; c, which has joined too, replies.
    let request = world.request(1, 0, 5.0, 1).expect("sent");
    world.settle();
    let incarnation = |world: &World, node: usize| world.nodes[node].core.identity().incarnation;
    let c = incarnation(&world, 2);
    let b = incarnation(&world, 1);
    let reply = |from| {
        frame(Kind::Reply, |outgoing| {
            outgoing.from = from;
            outgoing.to = b;
            outgoing.request = request;
        })
    };
    let route = world.route(1, 2);
    world.inject(1, route, reply(c));
    assert_eq!(world.counters(1).misrouted_replies, 1);
    // A sender that has not joined, and a joined one that claims another incarnation.
    world.inject(1, unjoined_route(1), reply(c));
    let route = world.route(1, 0);
    world.inject(1, route, reply(c));
    assert_eq!(rejected(&world, 1, "not_joined"), 2);
    assert!(world.nodes[1].resolved.is_empty(), "still waiting for a");
    world.inject(1, route, reply(incarnation(&world, 0)));
    assert_eq!(world.nodes[1].resolved.len(), 1);
    // Unknown ids, and the same reply again.
    let route = world.route(1, 0);
    world.inject(1, route, reply(incarnation(&world, 0)));
    assert_eq!(world.counters(1).late_replies, 1);
}

/// A joined peer that pings for ever and reads nothing costs a bounded amount of memory.
#[test]
fn answers_to_pings_have_a_limit() {
    let mut world = World::pair();
    let from = world.nodes[0].core.identity().incarnation;
    let route = world.route(1, 0);
    world.nodes[1].full = true;
    for number in 0..10_000 {
        let message = system_frame(from, &System::Ping(Ping { number, revision: 0, ticks: 0 }));
        let now = world.now;
        let event = transport::Event::Message { route, sender: None, message };
        world.nodes[1].core.handle_transport(now, event);
    }
    assert!(world.nodes[1].core.queues().peek(route).unwrap().queued() < 100);
    assert!(world.counters(1).dropped_full > 9_000);
}

/// Unjoined peers that never read cannot fill our memory with responses either.
#[test]
fn responses_to_unjoined_peers_have_a_limit() {
    let mut world = World::default();
    world.add(|_| {});
    let to = world.nodes[0].core.identity().incarnation;
    let now = world.now;
    for number in 0..10_000 {
        let message = request_frame(Incarnation(666), to, 0, None);
        let event =
            transport::Event::Message { route: unjoined_route(number), sender: None, message };
        world.nodes[0].core.handle_transport(now, event);
    }
    let core = &mut world.nodes[0].core;
    let answers = std::iter::from_fn(|| core.poll_send(Time::ZERO)).count();
    assert_eq!(answers, STRAY_SENDS_MAX);
    assert!(core.counters().dropped_full >= 10_000 - STRAY_SENDS_MAX as u64);
}
