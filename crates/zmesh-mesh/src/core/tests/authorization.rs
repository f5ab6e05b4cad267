//! Tests of authorization by key.

use zmesh_transport::keys::{Allowed, KeyPair, Role};

use super::*;

pub(super) fn key(number: usize) -> PublicKey {
    KeyPair::from_secret(&[u8::try_from(number).unwrap() + 1; 32]).unwrap().public()
}

pub(super) fn list(entries: &[(usize, &str, Role)]) -> Arc<AllowList> {
    let mut list = AllowList::default();
    for (number, node, role) in entries {
        let node = node.parse().unwrap();
        list.insert(key(*number), Allowed { node, role: *role, until: None });
    }
    Arc::new(list)
}

const PEERS: [(usize, &str, Role); 3] =
    [(0, "a", Role::Peer), (1, "b", Role::Peer), (2, "c", Role::Peer)];

/// Creates a world of nodes with keys, which all share this allow-list.
pub(super) fn keyed(nodes: usize, entries: &[(usize, &str, Role)]) -> World {
    let mut world = World::default();
    for number in 0..nodes {
        world.add_trusting(Trust::Listed(list(entries)), |settings| {
            settings.gossip = true;
            let address = world::address(number).with_key(Some(key(number)));
            Arc::make_mut(&mut settings.identity).address = Some(address);
        });
        world.nodes[number].key = Some(key(number));
        world.nodes[number].allowed = list(entries);
    }
    world
}

fn allow(world: &mut World, node: usize, entries: &[(usize, &str, Role)]) {
    let now = world.now;
    world.nodes[node].core.allow(now, list(entries));
    world.settle();
}

#[test]
fn peers_on_the_list_join_and_find_each_other() {
    let mut world = keyed(3, &PEERS);
    world.connect(0, 1);
    world.connect(2, 1);
    world.run_for(5.0);
    assert_eq!(world.peers(0), ["b", "c"]);
    assert_eq!(world.peers(2), ["a", "b"]);
    world.request(0, 2, 1.0, 7).unwrap();
    world.settle();
    assert_eq!(world.nodes[2].deliveries[0].sender.role(), Role::Peer);
}

#[test]
fn a_name_of_another_key_is_refused_by_both_sides() {
    // In b's list, a's key belongs to x; a's list is correct.
    let mut world = keyed(2, &PEERS);
    allow(&mut world, 1, &[(0, "x", Role::Peer), (1, "b", Role::Peer)]);
    world.connect(0, 1);
    world.run_for(5.0);
    assert!(world.peers(0).is_empty() && world.peers(1).is_empty());
    let refused = "listener: refused a, the key is not allowed under this name".to_owned();
    assert!(world.take_events(1).contains(&refused));
    // The reverse case: the dialed node's name does not match its key.
    let mut world = keyed(2, &PEERS);
    allow(&mut world, 0, &[(1, "x", Role::Peer)]);
    world.connect(0, 1);
    world.run_for(5.0);
    assert!(world.peers(0).is_empty());
    let refused = "dialer: refused, the key is not allowed under this name".to_owned();
    assert!(world.take_events(0).contains(&refused));
}

#[test]
fn revoked_peers_leave_immediately_and_stay_out() {
    let mut world = keyed(2, &PEERS);
    world.connect(0, 1);
    world.settle();
    let up = world.route(0, 1);
    let down = world.inbound(1, 0);
    // The side that was dialed.
    allow(&mut world, 1, &[(1, "b", Role::Peer), (0, "a", Role::Revoked)]);
    assert!(world.peers(1).is_empty());
    let before = world.nodes[1].deliveries.len();
    let incarnations = [0, 1].map(|node: usize| world.nodes[node].core.identity().incarnation);
    let frame = violations::request_frame(incarnations[0], incarnations[1], 1, None);
    let now = world.now;
    for sender in [Some(key(0)), None] {
        let message = frame.clone();
        let event = transport::Event::Message { route: down, sender, message };
        world.nodes[1].core.handle_transport(now, event);
    }
    world.settle();
    assert_eq!(world.nodes[1].deliveries.len(), before);
    assert_eq!(world.counters(1).rejected.get("foreign_key"), Some(&2));
    world.run_for(60.0);
    assert!(world.peers(0).is_empty() && world.peers(1).is_empty());
    assert!(matches!(up, Route::Upstream(_)));
    // The side that dialed, which later allows the peer again.
    let mut world = keyed(2, &PEERS);
    world.connect(0, 1);
    world.settle();
    allow(&mut world, 0, &[(1, "b", Role::Revoked)]);
    world.run_for(60.0);
    assert!(world.peers(0).is_empty() && world.peers(1).is_empty());
    allow(&mut world, 0, &PEERS);
    world.run_for(1.0);
    assert_eq!((world.peers(0), world.peers(1)), (vec!["b".to_owned()], vec!["a".to_owned()]));
}

/// Dialers choose their routing ids: another key on a peer's route is not that peer.
#[test]
fn messages_of_another_key_on_a_peers_route_are_dropped() {
    let mut world = keyed(2, &PEERS);
    world.connect(0, 1);
    world.settle();
    let route = world.inbound(1, 0);
    let incarnations = [0, 1].map(|node: usize| world.nodes[node].core.identity().incarnation);
    let message = violations::request_frame(incarnations[0], incarnations[1], 1, None);
    let now = world.now;
    let event = |sender| transport::Event::Message { route, sender, message: message.clone() };
    world.nodes[1].core.handle_transport(now, event(Some(key(2))));
    world.settle();
    assert!(world.nodes[1].deliveries.is_empty());
    world.nodes[1].core.handle_transport(now, event(Some(key(0))));
    world.settle();
    assert_eq!(world.nodes[1].deliveries.len(), 1);
}

/// Keys are rotated one node at a time, so both keys are valid for a while.
#[test]
fn two_keys_of_one_node_are_both_valid() {
    let mut world = keyed(2, &PEERS);
    let both = [(0, "a", Role::Peer), (1, "b", Role::Peer), (5, "a", Role::Peer)];
    world.nodes[0].key = Some(key(5));
    allow(&mut world, 1, &both);
    world.connect(0, 1);
    world.settle();
    assert_eq!(world.peers(1), ["a"]);
    allow(&mut world, 1, &both[1..]);
    assert_eq!(world.peers(1), ["a"], "the new key survives removal of the old one");
    world.take_events(1);
    allow(&mut world, 1, &both[..2]);
    assert!(world.take_events(1).contains(&"node: a left Downstream, refused".to_owned()));
}

/// A client key may send requests under any unassigned name, and gets no peer privileges.
#[test]
fn clients_get_no_peer_privileges() {
    let entries = [(0, "app", Role::Client), (1, "b", Role::Peer), (2, "c", Role::Peer)];
    let mut world = keyed(3, &entries);
    let now = world.now;
    let labels = [("_kv.role", "leader"), ("zone", "x")];
    let labels = labels.map(|(name, value)| (name.to_owned(), value.to_owned())).into();
    world.nodes[0].core.set_labels(now, labels);
    world.nodes[0].core.authority = Authority::new(Trust::Told);
    world.connect(0, 1);
    world.run_for(5.0);
    // The client's name is "a", which is not on the list.
    assert_eq!(world.peers(1), ["a"]);
    let core = &world.nodes[1].core;
    let any = Filter::any();
    let known = core.peers().matching(&any).next().unwrap();
    assert_eq!(known.labels.keys().collect::<Vec<_>>(), ["zone"], "system labels are dropped");
    assert!(world.nodes[1].core.discovery.dialed().next().is_none(), "a client is never dialed");
    world.request(0, 1, 1.0, 1).unwrap();
    world.settle();
    assert_eq!(world.nodes[1].deliveries[0].sender.role(), Role::Client);
    // The client's gossip is ignored too: only the client knows c.
    let known = crate::wire::system::KnownPeers {
        peers: vec![crate::wire::system::KnownPeer {
            node: name(2),
            incarnation: world.nodes[2].core.identity().incarnation,
            address: world.nodes[2].address.clone(),
        }],
    };
    let route = world.route(0, 1);
    world.nodes[0].core.send_system(now, route, &System::Peers(known));
    world.run_for(5.0);
    assert_eq!(world.peers(1), ["a"]);
}

#[test]
fn addresses_are_dialed_only_with_the_right_kind_of_key() {
    let remote: Address = "tcp://10.9.8.7:1".parse().unwrap();
    let local: Address = "tcp://127.0.0.1:1".parse().unwrap();
    let open = |insecure| Trust::Open { insecure };
    let listed = || Trust::Listed(list(&[(0, "a", Role::Peer), (1, "app", Role::Client)]));
    for (trust, address, number, allowed) in [
        (open(false), &local, None, true),
        (open(false), &remote, None, false),
        (open(true), &remote, None, true),
        (open(true), &remote, Some(0), false),
        (Trust::Told, &remote, Some(7), true),
        (Trust::Told, &local, None, false),
        (listed(), &remote, Some(0), true),
        (listed(), &local, Some(0), true),
        (listed(), &remote, Some(1), false),
        (listed(), &remote, Some(7), false),
        (listed(), &local, None, false),
    ] {
        let address = address.clone().with_key(number.map(key));
        assert_eq!(trust.may_dial(&address).is_ok(), allowed, "{trust:?} {address}");
    }
}
