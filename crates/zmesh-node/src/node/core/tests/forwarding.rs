//! Messages that go through another node: `b` has dialed `a` and `c`, which are not linked.

use super::*;
use crate::error::{Effect, ErrorCode};
use crate::node::forward::{FORWARD_SUBJECT, HOPS_MAX, Header};
use crate::node::peers::Far;

fn chain() -> World {
    let mut world = World::default();
    for _ in 0..3 {
        world.add(|_| {});
    }
    world.connect(1, 0);
    world.connect(1, 2);
    world.settle();
    for (node, far) in [(0, 2), (2, 0)] {
        let incarnation = world.nodes[far].core.identity().incarnation;
        let way = Far { via: name(1), incarnation, hops: 1, labels: Labels::new() };
        world.nodes[node].core.set_far(vec![(name(far), Some(way))]);
    }
    world
}

/// The error of a request, its code, and whether it may have had an effect.
fn error(world: &mut World) -> (ErrorCode, Effect) {
    let (_, result) = world.nodes[0].resolved.pop().expect("resolved");
    let error = result.expect_err("an error");
    (error.code(), error.effect())
}

#[test]
fn request_goes_through_and_its_time_runs_on_the_way() {
    let mut world = chain();
    world.nodes[2].echo = true;
    world.nodes[1].paused = true;
    world.request(0, 2, 5.0, 1).expect("sent");
    world.settle();
    world.run_for(2.0);
    world.nodes[1].paused = false;
    world.settle();
    let (_, reply) = world.nodes[0].resolved.pop().unwrap();
    let reply = reply.unwrap();
    assert_eq!((reply.peer, reply.payload), (name(2), Bytes::from_static(b"12")));
    let delivery = &world.nodes[2].deliveries[0];
    assert_eq!((delivery.peer.clone(), delivery.subject.as_str()), (name(0), "math.sum"));
    assert!(delivery.deadline.unwrap() <= world.now + Duration::from_secs(5));
    assert_eq!(world.nodes[1].core.forwarded(), 0, "nothing is kept");
}

/// What was not passed on had no effect; of what was, nobody knows.
#[test]
fn lost_link_on_the_way_says_whether_the_handler_may_have_run() {
    let mut world = chain();
    world.request(0, 2, 60.0, 1).expect("sent");
    world.settle();
    assert_eq!(world.nodes[2].deliveries.len(), 1);
    world.cut(1, 2);
    world.settle();
    assert_eq!(error(&mut world), (ErrorCode::PeerLost, Effect::Unknown));
    world.request(0, 2, 60.0, 2).expect("sent");
    world.settle();
    assert_eq!(error(&mut world), (ErrorCode::NodeNotFound, Effect::None));
    world.heal(1, 2);
    world.run_for(40.0);
    world.nodes[1].full = true;
    world.request(0, 2, 60.0, 3).expect("sent");
    world.settle();
    world.cut(1, 2);
    world.nodes[1].full = false;
    world.unblock(1);
    world.settle();
    assert_eq!(error(&mut world), (ErrorCode::ProtocolNotReady, Effect::None));
    assert_eq!(world.nodes[2].deliveries.len(), 1);
}

#[test]
fn caller_that_gives_up_or_is_lost_is_noticed_at_the_end() {
    let mut world = chain();
    let request = world.request(0, 2, 60.0, 1).expect("sent");
    world.request(0, 2, 60.0, 2).expect("sent");
    world.settle();
    assert_eq!(world.nodes[1].core.forwarded(), 2);
    let now = world.now;
    world.nodes[0].core.cancel(now, request);
    world.settle();
    assert_eq!(world.nodes[1].core.forwarded(), 1);
    world.cut(0, 1);
    world.settle();
    assert_eq!(world.nodes[1].core.forwarded(), 0);
    let taken_back = world.nodes[2].deliveries.iter().filter(|it| it.subject.as_str() == "_cancel");
    assert_eq!(taken_back.count(), 2);
}

/// Nothing that a neighbour sends in the name of others makes a node panic or send it round in a circle.
#[test]
fn forwarded_nonsense_is_refused() {
    let mut world = chain();
    let life = world.nodes[2].core.identity().incarnation;
    let (a, c, ghost): (_, _, NodeId) = (name(0), name(2), "ghost".parse().unwrap());
    let header = |hops, life, to| Header { hops, life, from: &a, to, subject: "x" }.encode(b"1");
    let messages = [
        (Bytes::new(), ErrorCode::InvalidPayload),
        (header(0, life, &c), ErrorCode::NodeNotFound),
        (header(HOPS_MAX, Incarnation(99), &c), ErrorCode::NodeNotFound),
        (header(HOPS_MAX, life, &ghost), ErrorCode::NodeNotFound),
        (header(HOPS_MAX, life, &a), ErrorCode::NodeNotFound),
        (header(HOPS_MAX, life, &name(1)), ErrorCode::ProtocolNotReady),
    ];
    for (payload, code) in messages {
        let message = Message::of_system(FORWARD_SUBJECT, &payload);
        let (now, timeout) = (world.now, Duration::from_secs(5));
        world.nodes[0].core.request(now, "b", message, timeout, 1).unwrap();
        world.settle();
        assert_eq!(error(&mut world), (code, Effect::None));
    }
    assert!(world.nodes[2].deliveries.is_empty());
}
