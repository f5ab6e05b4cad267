//! Tests of nodes in virtual time: when peers join and leave, and what happens to their requests.

use std::collections::BTreeSet;
use std::time::Duration;

use proptest::prelude::*;
use zmesh_base::error::ErrorCode;
use zmesh_base::{Incarnation, NodeId, RequestId};
use zmesh_transport::keys::PublicKey;

use super::*;
use crate::error::{InvalidMessage, TickError};
use crate::event::Direction;
use crate::link::dialer::DialerEvent;
use crate::link::listener::ListenerEvent;
use crate::link::table::STRAY_SENDS_MAX;
use crate::message::Message;
use crate::message::peer_choice::{Choice, Filter};
use crate::wire::envelope::{Kind, Outgoing};
use crate::wire::handshake::{Handshake, RefuseReason};
use crate::wire::system::{Ping, System};

mod admission;
mod authorization;
mod forwarding;
mod growth;
mod handshake;
mod names;
mod requests;
mod tunnels;
mod violations;
mod world;

use world::{World, dial_only, message, name};

// ---- timelines ----------------------------------------------------------------------------------

/// The dialer's side of a lost connection: every layer reports immediately, from the bottom up.
#[test]
fn dialing_side_notices_a_lost_connection_immediately_and_bottom_up() {
    let mut world = World::pair();
    world.run_to(0.5);
    world.take_events(0);
    world.cut(0, 1);
    world.settle();
    assert_eq!(
        world.take_events(0),
        [
            "transport: not ready",
            "dialer: NotReady",
            "dialer: listener b left, connection_lost",
            "node: b left Upstream, connection_lost",
        ]
    );
    assert!(world.peers(0).is_empty());
    world.run_for(60.0);
    assert!(world.take_events(0).is_empty(), "it left once");
}

/// The listener is not notified of the loss. It checks at 2, 4, 6 and 8 s, and the dialer times out
/// after exactly 10 s of silence.
#[test]
fn dialed_side_checks_every_two_seconds_and_times_out_after_ten() {
    let mut world = World::pair();
    world.take_events(1);
    world.cut(0, 1);
    let wakes = world.run_to(9.999);
    let checks: Vec<u64> = wakes.iter().map(|at| at.since_start().as_secs()).collect();
    assert_eq!(checks, [0, 1, 2, 4, 6, 8], "0 and 1 are gossip, which has nothing to do");
    assert_eq!(world.peers(1), ["a"], "timed out early");
    assert!(world.take_events(1).is_empty());
    world.run_to(10.0);
    assert_eq!(
        world.take_events(1),
        ["listener: dialer a left, ghost", "node: a left Downstream, ghost"]
    );
    assert!(world.peers(1).is_empty());
    world.run_to(100.0);
    assert!(world.take_events(1).is_empty(), "timed out twice");
}

/// If the transport reports a disconnect, callers of a dead process need not wait for the timeout.
#[test]
fn request_to_a_dialer_fails_when_its_connection_ends() {
    let mut world = World::pair();
    world.request(1, 0, 60.0, 7).unwrap();
    world.settle();
    let Route::Downstream(peer) = world.route(1, 0) else { panic!("b was dialed") };
    world.cut(0, 1);
    world.run_for(1.0);
    assert!(world.nodes[1].resolved.is_empty(), "the disconnect is not reported yet");
    let now = world.now;
    world.nodes[1].core.handle_report(now, transport::Report::Disconnected { peer });
    world.settle();
    let lost = RequestError::PeerLost { peer: name(0) };
    assert!(matches!(&world.nodes[1].resolved[..], [(7, Err(error))] if *error == lost));
    assert!(world.peers(1).is_empty());
}

/// The lifecycle events of an upstream and a downstream peer occur in the documented order.
#[test]
fn lifecycles_are_those_of_the_guide() {
    let mut world = World::pair();
    let upstream = [
        "node: ready",
        "transport: ready",
        "dialer: Ready",
        "dialer: listener b joined",
        "node: b joined Upstream",
    ];
    assert_eq!(world.take_events(0), upstream);
    let downstream = [
        "transport: ready",
        "listener: Ready",
        "node: ready",
        "listener: dialer a joined",
        "node: a joined Downstream",
    ];
    assert_eq!(world.take_events(1), downstream);
    world.run_to(30.0);
    assert!(
        world.take_events(0).is_empty() && world.take_events(1).is_empty(),
        "pings keep the link up"
    );
    world.silence(0, 1);
    world.run_to(45.0);
    let timed_out = ["dialer: listener b left, ghost", "node: b left Upstream, ghost"];
    assert_eq!(
        world.take_events(0)[..2],
        timed_out,
        "silence has the same result without a broken connection"
    );
    let timed_out = ["listener: dialer a left, ghost", "node: a left Downstream, ghost"];
    assert_eq!(world.take_events(1), timed_out);
    world.heal(0, 1);
    world.run_to(60.0);
    assert_eq!(world.peers(0), ["b"], "the link recovers automatically");
}

/// A reconnect is a new handshake and a new join, and the listener sees the old one leave first.
#[test]
fn reconnect_joins_again() {
    let mut world = World::pair();
    world.cut(0, 1);
    world.run_to(1.0);
    world.take_events(0);
    world.take_events(1);
    world.heal(0, 1);
    world.settle();
    let joined = ["transport: ready", "dialer: Ready", "dialer: listener b joined"];
    assert_eq!(world.take_events(0)[..3], joined);
    let moved = [
        "listener: dialer a left, connection_lost",
        "node: a left Downstream, connection_lost",
        "listener: dialer a joined",
        "node: a joined Downstream",
    ];
    assert_eq!(world.take_events(1), moved);
}

/// An undeliverable message proves that the peer is gone, without waiting for the timeout.
#[test]
fn unreachable_route_leaves_at_the_first_message() {
    let mut world = World::pair();
    world.cut(0, 1);
    assert_eq!(world.peers(1), ["a"], "a listener is not notified");
    world.request(1, 0, 5.0, 1).expect("sent");
    world.request(1, 0, 5.0, 2).expect("sent");
    world.settle();
    assert!(world.peers(1).is_empty());
    let node = &world.nodes[1];
    let failed: Vec<_> = node.resolved.iter().map(|(ticket, _)| *ticket).collect();
    assert_eq!(failed, [1, 2]);
    assert_eq!(node.resolved[0].1.as_ref().unwrap_err().effect(), zmesh_base::Effect::None);
}

// ---- joins and leaves --------------------------------------------------------------------------

#[derive(Clone, Copy, Debug)]
enum Step {
    Connect(usize, usize),
    Cut(usize, usize),
    Disconnect(usize, usize),
    Heal(usize, usize),
    Kill(usize),
    Restart(usize),
    Silence(usize, usize),
    Wait(u16),
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let node = || 0..3_usize;
    let step = prop_oneof![
        2 => (node(), node()).prop_map(|(a, b)| Step::Connect(a, b)),
        3 => (node(), node()).prop_map(|(a, b)| Step::Cut(a, b)),
        1 => (node(), node()).prop_map(|(a, b)| Step::Disconnect(a, b)),
        3 => (node(), node()).prop_map(|(a, b)| Step::Heal(a, b)),
        1 => node().prop_map(Step::Kill),
        2 => node().prop_map(Step::Restart),
        2 => (node(), node()).prop_map(|(a, b)| Step::Silence(a, b)),
        4 => (0..15_000_u16).prop_map(Step::Wait),
    ];
    proptest::collection::vec(step, 0..40)
}

fn take(world: &mut World, step: Step) {
    match step {
        Step::Connect(a, b) if world.nodes[a].alive => world.connect(a, b),
        Step::Cut(a, b) => world.cut(a, b),
        Step::Disconnect(a, b) if world.nodes[a].alive => {
            let now = world.now;
            let address = world.nodes[b].address.clone();
            world.nodes[a].core.disconnect(now, &address);
        }
        Step::Heal(a, b) => world.heal(a, b),
        Step::Kill(node) => world.kill(node),
        Step::Restart(node) if !world.nodes[node].alive => world.restart(node, true),
        Step::Silence(a, b) => world.silence(a, b),
        Step::Wait(ms) => world.run_for(f64::from(ms) / 1_000.0),
        Step::Connect(..) | Step::Disconnect(..) | Step::Restart(_) => {}
    }
    world.settle();
}

/// Join and leave events must agree with routing.
fn check_joins(world: &World) {
    for sim in world.nodes.iter().filter(|sim| sim.alive) {
        let mut up = BTreeSet::new();
        for (at, event) in &sim.events {
            if let Event::PeerJoined { peer, direction } = event {
                let new = up.insert((peer.node.clone(), *direction == Direction::Upstream));
                assert!(new, "{at}: {} joined {direction:?} twice", peer.node);
            }
            if let Event::PeerLeft { peer, direction, .. } = event {
                let was = up.remove(&(peer.clone(), *direction == Direction::Upstream));
                assert!(was, "{at}: {peer} left {direction:?} without having joined");
            }
        }
        let joined: BTreeSet<NodeId> = up.into_iter().map(|(node, _)| node).collect();
        let routable: BTreeSet<NodeId> = sim.core.matching(&Filter::any()).into_iter().collect();
        assert_eq!(joined, routable, "routable is exactly what has joined and not left");
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: zmesh_base::tier::scale(12, 96), failure_persistence: None, ..ProptestConfig::default() })]

    /// The peer table stays authoritative under any connection or process failure: joins and leaves
    /// alternate for each peer and direction, and the full mesh recovers once the faults stop.
    #[test]
    fn joins_and_leaves_alternate_and_the_mesh_heals(steps in steps()) {
        let mut world = World::default();
        for _ in 0..3 {
            world.add(|settings| settings.gossip = true);
        }
        world.connect(1, 0);
        world.connect(2, 0);
        for step in steps {
            take(&mut world, step);
            check_joins(&world);
        }
        for node in 0..3 {
            take(&mut world, Step::Restart(node));
        }
        for (a, b) in [(0, 1), (0, 2), (1, 2)] {
            world.heal(a, b);
            // This also undoes any disconnect.
            world.connect(a, b);
            world.connect(b, a);
        }
        world.run_for(200.0);
        check_joins(&world);
        prop_assert_eq!(world.peers(0), ["b", "c"]);
        prop_assert_eq!(world.peers(1), ["a", "c"]);
        prop_assert_eq!(world.peers(2), ["a", "b"]);
    }
}

/// One address is enough: a knows b, b knows c, and soon all nodes are linked.
#[test]
fn chain_of_three_becomes_a_full_mesh() {
    let mut world = World::default();
    for _ in 0..3 {
        world.add(|settings| settings.gossip = true);
    }
    world.connect(0, 1);
    world.connect(1, 2);
    world.run_to(2.0);
    assert_eq!(world.peers(0), ["b", "c"]);
    assert_eq!(world.peers(2), ["a", "b"]);
    let views = world.nodes[0].core.peers().views(|_| 0);
    let both = [Direction::Upstream, Direction::Downstream];
    assert!(views.iter().all(|view| view.directions == both), "each dials each: {views:?}");
}

/// Without gossip the topology is exactly as configured: a dialed node does not dial back.
#[test]
fn node_without_gossip_dials_seeds_only() {
    let mut world = World::default();
    for _ in 0..3 {
        world.add(|_| {});
    }
    world.connect(0, 1);
    world.connect(1, 2);
    world.run_to(100.0);
    let directions = |world: &World, node: usize| -> Vec<_> {
        let views = world.nodes[node].core.peers().views(|_| 0);
        views.into_iter().map(|view| (view.node, view.directions)).collect()
    };
    let up = || vec![Direction::Upstream];
    let down = || vec![Direction::Downstream];
    assert_eq!(directions(&world, 0), [(name(1), up())]);
    assert_eq!(directions(&world, 1), [(name(0), down()), (name(2), up())]);
    assert_eq!(directions(&world, 2), [(name(1), down())]);
}

/// A peer with two links stays routable over the remaining one.
#[test]
fn peer_that_is_linked_both_ways_stays_routable_when_one_link_closes() {
    let mut world = World::default();
    world.add(|_| {});
    world.add(|_| {});
    world.connect(0, 1);
    world.connect(1, 0);
    world.settle();
    world.nodes[1].echo = true;
    world.take_events(0);
    let address = world.nodes[1].address.clone();
    world.nodes[0].core.disconnect(world.now, &address);
    world.settle();
    let left =
        ["transport: closed", "dialer: listener b left, stopped", "node: b left Upstream, stopped"];
    let mut take_events = world.take_events(0);
    take_events.sort_by_key(|line| left.iter().position(|l| l == line));
    assert_eq!(take_events, left);
    assert_eq!(world.peers(0), ["b"]);
    assert!(matches!(world.route(0, 1), Route::Downstream(_)));
    world.request(0, 1, 1.0, 7).expect("there is a link left");
    world.settle();
    assert!(matches!(world.nodes[0].resolved[..], [(7, Ok(_))]));
}

/// Setting the wall clock back by an hour must not delay failure detection.
#[test]
fn wall_clock_steps_change_nothing() {
    let times_out = |uses_wall_clock| {
        let mut world = World::default();
        world.uses_wall_clock = uses_wall_clock;
        world.wall_clock_step = Duration::from_secs(3_600);
        world.add(dial_only);
        world.add(|_| {});
        world.connect(0, 1);
        world.run_to(5.0);
        world.cut(0, 1);
        world.wall_clock_step = Duration::ZERO;
        world.run_for(20.0);
        world.take_events(1).iter().any(|line| line == "node: a left Downstream, ghost")
    };
    assert!(times_out(false));
    assert!(!times_out(true), "the test misses a node that uses the wall clock");
}

/// A node that is dialed at two of its addresses ends up with one link. The node stays routable
/// throughout, and the older link leaves before the newer one joins.
#[test]
fn second_address_of_a_peer_takes_over_the_link() {
    let mut world = World::pair();
    let other: Address = "tcp://b.test:7".parse().unwrap();
    world.take_events(0);
    let first = world.nodes[1].address.clone();
    world.nodes[0].core.connect(world.now, other.clone()).unwrap();
    world.nodes[1].address = other;
    world.settle();
    let take_events = world.take_events(0);
    let node: Vec<&String> = take_events.iter().filter(|line| line.starts_with("node")).collect();
    assert_eq!(node, ["node: b left Upstream, stopped", "node: b joined Upstream"]);
    assert_eq!(world.peers(0), ["b"]);
    world.nodes[1].echo = true;
    world.request(0, 1, 1.0, 1).expect("routable");
    world.run_for(60.0);
    assert!(matches!(world.nodes[0].resolved[..], [(1, Ok(_))]));
    assert!(world.take_events(0).is_empty(), "and it stays: {first} is not dialed again");
}

/// Repeated connects and disconnects must not leak state.
#[test]
fn closed_links_leave_no_state() {
    let mut world = World::pair();
    let address = world.nodes[1].address.clone();
    for _ in 0..10 {
        world.nodes[0].core.disconnect(world.now, &address);
        world.run_for(1.0);
        assert!(world.peers(0).is_empty() && world.peers(1).is_empty(), "the goodbye is received");
        assert_eq!(world.nodes[0].core.queues().count(), 0);
        assert_eq!(world.nodes[1].core.queues().count(), 0);
        world.connect(0, 1);
        world.settle();
        assert_eq!(world.peers(0), ["b"]);
    }
}

/// If the transport cannot open a link, such as for lack of file descriptors, the dial is retried.
#[test]
fn link_that_could_not_be_opened_is_dialed_again() {
    let mut world = World::default();
    world.add(dial_only);
    world.add(|_| {});
    world.connect(0, 1);
    let link = LinkId(1);
    let reason = "too many open files".to_owned();
    let now = world.now;
    world.nodes[0].core.handle_transport(now, transport::Event::Closed { link, reason });
    world.run_to(29.0);
    assert!(world.take_events(0).contains(&"error: REFUSED".to_owned()));
    world.run_to(31.0);
    assert_eq!(world.peers(0), ["b"]);
}

/// Labels reach both sides of a link, and later peers get them in the handshake.
#[test]
fn labels_reach_both_directions_and_later_joiners() {
    let mut world = World::default();
    for _ in 0..3 {
        world.add(|_| {});
    }
    world.connect(0, 1);
    world.settle();
    for (node, role) in [(0, "left"), (1, "right")] {
        let labels = Labels::from([("role".to_owned(), role.to_owned())]);
        world.nodes[node].core.set_labels(world.now, labels);
    }
    world.take_events(0);
    world.settle();
    world.connect(2, 1);
    world.settle();
    let joined_with = |world: &World, node: usize, role: &str| {
        world.nodes[node].core.matching(&Filter::label("role", role))
    };
    assert_eq!(joined_with(&world, 0, "right"), [name(1)]);
    assert_eq!(joined_with(&world, 1, "left"), [name(0)]);
    assert_eq!(joined_with(&world, 2, "right"), [name(1)]);
    assert!(world.take_events(0).iter().any(|line| line.starts_with("node: labels of b")));
}

/// All peers are notified of a stop immediately, and messages accepted before it still arrive.
#[test]
fn stop_sends_goodbye_to_all_peers_and_delivers_accepted_messages() {
    let mut world = World::default();
    for _ in 0..3 {
        world.add(|_| {});
    }
    world.connect(0, 1);
    world.connect(2, 0);
    world.settle();
    for node in 0..3 {
        world.take_events(node);
    }
    world.request(0, 1, 5.0, 1).expect("sent");
    world.request(0, 2, 5.0, 2).expect("sent");
    let now = world.now;
    world.nodes[0].core.tick(now, "b", message("last.words", b"")).expect("sent");
    world.nodes[0].core.stop(now);
    world.nodes[0].core.stop(now);
    world.settle();
    let stopped: Vec<_> =
        world.nodes[0].resolved.iter().map(|(t, r)| (*t, r.clone().err())).collect();
    assert_eq!(stopped, [(1, Some(RequestError::Stopped)), (2, Some(RequestError::Stopped))]);
    assert_eq!(world.nodes[1].deliveries.len(), 2, "the request and the tick");
    assert!(world.take_events(1).contains(&"node: a left Downstream, goodbye".to_owned()));
    assert!(world.take_events(2).contains(&"node: a left Upstream, goodbye".to_owned()));
    let take_events = world.take_events(0);
    let end = [
        "transport: closed",
        "listener: Closed { reason: \"the node is stopping\" }",
        "transport: closed",
        "node: stopped",
    ];
    assert!(take_events.ends_with(&end.map(str::to_owned)), "{take_events:?}");
    assert!(world.nodes[0].core.is_drained());
    world.cut(0, 1);
    world.cut(0, 2);
    world.settle();
    assert!(world.take_events(0).is_empty(), "a stopped node reports no events");
    assert_eq!(world.request(0, 1, 5.0, 3), Err(RequestError::Stopped));
}

/// There are more goodbyes than the queue for unjoined routes holds.
#[test]
fn stop_sends_goodbye_to_thousands() {
    let peers = STRAY_SENDS_MAX + 500;
    let mut world = World::default();
    world.add(|settings| settings.peers_max = peers);
    let now = world.now;
    let core = &mut world.nodes[0].core;
    for number in 0..peers {
        let incarnation = Incarnation(1_000 + number as u64);
        let id = format!("peer-{number}").parse().unwrap();
        let hello = System::Hello(Identity::new("test", id, incarnation).handshake());
        let route = Route::Downstream(RoutingId::new(incarnation, 1));
        let message = violations::system_frame(incarnation, &hello);
        core.handle_transport(now, transport::Event::Message { route, sender: None, message });
    }
    while core.poll_send(Time::ZERO).is_some() {}
    core.stop(now);
    let goodbyes = std::iter::from_fn(|| core.poll_send(Time::ZERO)).count();
    assert_eq!(goodbyes, peers);
}
