//! Tests of forwarding without tunnels: `b` has dialed `a` and `c`, which are not linked to each other.

use zmesh_base::Effect;
use zmesh_base::error::ErrorCode;
use zmesh_base::limit::HOPS;
use zmesh_protocol::subject::Subject;

use super::*;
use crate::relay::without_tunnel::wire::{
    FORWARD_SUBJECT, Header, SPREAD_SUBJECT, Spread, SpreadTarget,
};

fn chain() -> World {
    let mut world = World::default();
    for _ in 0..3 {
        world.add(|_| {});
    }
    world.connect(1, 0);
    world.connect(1, 2);
    world.settle();
    world
}

/// Sends a request from `a` to `c` as a node without tunnels does.
fn forward(world: &mut World, seconds: u64, ticket: u32) -> RequestId {
    let incarnation = world.nodes[2].core.identity().incarnation;
    let header =
        Header { hops: HOPS, incarnation, from: &name(0), to: &name(2), subject: "math.sum" };
    let payload = header.encode(b"12");
    let message = Message::of_system(FORWARD_SUBJECT, &payload);
    let timeout = Duration::from_secs(seconds);
    world.nodes[0].core.request(world.now, "b", message, timeout, ticket).expect("sent")
}

/// The error of a request, its code, and whether it may have had an effect.
fn error(world: &mut World) -> (ErrorCode, Effect) {
    let (_, result) = world.nodes[0].resolved.pop().expect("resolved");
    let error = result.expect_err("an error");
    (error.code(), error.effect())
}

#[test]
fn request_is_forwarded_and_its_deadline_runs_in_transit() {
    let mut world = chain();
    world.nodes[2].echo = true;
    world.nodes[1].paused = true;
    forward(&mut world, 5, 1);
    world.settle();
    world.run_for(2.0);
    world.nodes[1].paused = false;
    world.settle();
    let (_, reply) = world.nodes[0].resolved.pop().unwrap();
    assert_eq!(reply.unwrap().payload, Bytes::from_static(b"12"));
    let delivery = &world.nodes[2].deliveries[0];
    assert_eq!((delivery.peer.clone(), delivery.subject.as_str()), (name(0), "math.sum"));
    assert!(delivery.deadline.unwrap() <= world.now + Duration::from_secs(5));
    assert_eq!(world.nodes[1].core.forwarded(), 0, "nothing is kept");
}

/// A request that was not forwarded had no effect; the effect of a forwarded one is unknown.
#[test]
fn lost_relay_link_reports_whether_the_handler_may_have_run() {
    let mut world = chain();
    forward(&mut world, 60, 1);
    world.settle();
    assert_eq!(world.nodes[2].deliveries.len(), 1);
    world.cut(1, 2);
    world.settle();
    assert_eq!(error(&mut world), (ErrorCode::PeerLost, Effect::Unknown));
    forward(&mut world, 60, 2);
    world.settle();
    assert_eq!(error(&mut world), (ErrorCode::NodeNotFound, Effect::None));
    world.heal(1, 2);
    world.run_for(40.0);
    world.nodes[1].full = true;
    forward(&mut world, 60, 3);
    world.settle();
    world.cut(1, 2);
    world.nodes[1].full = false;
    world.unblock(1);
    world.settle();
    assert_eq!(error(&mut world), (ErrorCode::ProtocolNotReady, Effect::None));
    assert_eq!(world.nodes[2].deliveries.len(), 1);
}

#[test]
fn cancellation_and_caller_loss_reach_the_destination() {
    let mut world = chain();
    let request = forward(&mut world, 60, 1);
    forward(&mut world, 60, 2);
    world.settle();
    assert_eq!(world.nodes[1].core.forwarded(), 2);
    let now = world.now;
    world.nodes[0].core.cancel(now, request);
    world.settle();
    assert_eq!(world.nodes[1].core.forwarded(), 1);
    world.cut(0, 1);
    world.settle();
    assert_eq!(world.nodes[1].core.forwarded(), 0);
    let deliveries = world.nodes[2].deliveries.iter();
    let cancels = deliveries.filter(|delivery| delivery.subject.as_str() == "_cancel");
    assert_eq!(cancels.count(), 2);
}

#[test]
fn tick_for_several_nodes_reaches_each_with_its_own_head() {
    let mut world = chain();
    let receiver = |node: usize| SpreadTarget {
        node: name(node),
        incarnation: world.nodes[node].core.identity().incarnation,
        head: node.to_string().into(),
    };
    let spread = Spread {
        hops: HOPS,
        from: name(0),
        subject: Subject::new("a.b").unwrap(),
        to: vec![receiver(1), receiver(2)],
        tail: Bytes::from_static(b"x"),
    };
    let payload = spread.encode();
    world.nodes[0].core.tick(world.now, "b", Message::of_system(SPREAD_SUBJECT, &payload)).unwrap();
    world.settle();
    for (node, expected) in [(1, b"1x"), (2, b"2x")] {
        let [delivery] = &world.nodes[node].deliveries[..] else { panic!("one tick") };
        assert_eq!((&delivery.peer, &delivery.payload[..]), (&name(0), &expected[..]));
    }
}

/// No forwarded message from a neighbour causes a panic or a routing loop.
#[test]
fn invalid_forwarded_messages_are_refused() {
    let mut world = chain();
    let incarnation = world.nodes[2].core.identity().incarnation;
    let a = name(0);
    let c = name(2);
    let ghost: NodeId = "ghost".parse().unwrap();
    let header = |hops, incarnation, to| {
        Header { hops, incarnation, from: &a, to, subject: "x" }.encode(b"1")
    };
    let messages = [
        (Bytes::new(), ErrorCode::InvalidPayload),
        (header(0, incarnation, &c), ErrorCode::NodeNotFound),
        (header(HOPS, Incarnation(99), &c), ErrorCode::NodeNotFound),
        (header(HOPS, incarnation, &ghost), ErrorCode::NodeNotFound),
        (header(HOPS, incarnation, &a), ErrorCode::NodeNotFound),
        (header(HOPS, incarnation, &name(1)), ErrorCode::ProtocolNotReady),
    ];
    for (payload, code) in messages {
        let message = Message::of_system(FORWARD_SUBJECT, &payload);
        let now = world.now;
        let timeout = Duration::from_secs(5);
        world.nodes[0].core.request(now, "b", message, timeout, 1).unwrap();
        world.settle();
        assert_eq!(error(&mut world), (code, Effect::None));
    }
    assert!(world.nodes[2].deliveries.is_empty());
}
