//! Tests of the policy's part in the allow-list: token keys, revocations and discoverable nodes.

use std::time::UNIX_EPOCH;

use zmesh_protocol::access::{Account, Change, Definition, JoinToken};
use zmesh_transport::internals::*;
use zmesh_transport::keys::Role;

use super::authorization::{key, keyed, list};
use super::violations::{frame, system_frame};
use super::*;

fn set_policy(world: &mut World, node: usize, changes: &[Change]) {
    let definition = Definition::default().changed(changes, UNIX_EPOCH).unwrap();
    let now = world.now;
    let policy = Arc::new(Policy::new(definition, UNIX_EPOCH));
    world.nodes[node].core.set_policy(now, policy, Some(key(node)));
    world.settle();
}

fn identity(name: &str, role: Role, number: usize, discoverable: bool) -> Change {
    let mut account = Account::new(role);
    account.keys = [key(number)].into();
    account.discoverable = discoverable;
    Change::AddIdentity(name.parse().unwrap(), account)
}

/// Sends a frame to node 0 from a connection with this key that has not joined.
fn present(world: &mut World, sender: usize, message: Bytes) {
    let now = world.now;
    let route = Route::Downstream(RoutingId::new(Incarnation(666), 1));
    let event = transport::Event::Message { route, sender: Some(key(sender)), message };
    world.nodes[0].core.handle_transport(now, event);
    world.settle();
}

fn request(subject: &'static str, bytes: usize) -> Bytes {
    frame(Kind::Request, |outgoing| {
        outgoing.request = RequestId(1);
        outgoing.subject = subject;
        outgoing.payload = vec![0; bytes].leak();
    })
}

#[test]
fn key_of_a_token_can_only_apply_and_only_at_a_limited_rate() {
    let mut world = keyed(1, &[]);
    let token = |number| Change::AddJoinToken(JoinToken::new(key(number), Role::Peer));
    set_policy(&mut world, 0, &[token(7), token(8)]);
    present(&mut world, 7, request("_join", 100));
    assert!(world.nodes[0].deliveries.is_empty(), "only members accept applications");

    let now = world.now;
    world.nodes[0].core.accept_applications(now);
    let hello = Identity::new("zmesh", name(1), Incarnation(666)).handshake();
    present(&mut world, 7, system_frame(Incarnation(666), &System::Hello(hello)));
    present(&mut world, 7, request("_kv.command", 100));
    present(&mut world, 7, request("_join", 2_000));
    present(&mut world, 9, request("_join", 100));
    assert!(world.nodes[0].deliveries.is_empty() && world.peers(0).is_empty());
    assert_eq!(world.counters(0).rejected.get("foreign_key"), Some(&5));

    (0..100).for_each(|_| present(&mut world, 7, request("_join", 100)));
    assert_eq!(world.nodes[0].deliveries.len(), 20);
    present(&mut world, 8, request("_join", 100));
    let of_other = &world.nodes[0].deliveries[20];
    assert!(of_other.payload.starts_with(key(8).as_bytes()), "each token has its own limit");
}

#[test]
fn file_overrides_the_policy_which_overrides_an_address() {
    let mut world = keyed(1, &[]);
    let mut own = AllowList::clone(&list(&[(1, "b", Role::Peer), (4, "e", Role::Revoked)]));
    own.imply_all(&list(&[(2, "c", Role::Peer), (3, "d", Role::Peer)]));
    let now = world.now;
    world.nodes[0].core.allow(now, Arc::new(own));
    let revoked = [1, 2].map(|number| Change::RevokeKey(key(number)));
    let added = [identity("e", Role::Peer, 4, false), identity("f", Role::Client, 5, false)];
    set_policy(&mut world, 0, &[revoked, added].concat());
    let roles = [1, 2, 3, 4, 5].map(|number| world.nodes[0].allowed.role(&key(number)));
    assert_eq!(roles, [Role::Peer, Role::Revoked, Role::Peer, Role::Revoked, Role::Client]);
}

/// The client `c` has no allow-list and no policy, and learns of `b` only by gossip.
#[test]
fn discoverable_node_is_dialed_but_never_trusted_as_a_peer() {
    let mut world = keyed(2, &[(0, "a", Role::Peer), (2, "c", Role::Client)]);
    world.add_trusting(Trust::Told, |settings| {
        dial_only(settings);
        settings.gossip = true;
    });
    world.nodes[2].key = Some(key(2));
    let now = world.now;
    let leader = [("_kv.role".to_owned(), "leader".to_owned())];
    world.nodes[1].core.set_labels(now, leader.into());
    set_policy(&mut world, 0, &[identity("b", Role::Client, 1, true)]);
    world.connect(1, 0);
    world.connect(2, 0);
    world.run_for(5.0);
    assert_eq!(world.peers(2), ["a", "b"]);
    for node in [0, 2] {
        let core = &world.nodes[node].core;
        assert!(!core.peers().has_label(&name(1), "_kv.role"), "at node {node}");
        assert_eq!(core.role(world.route(node, 1)), Role::Client, "at node {node}");
    }
    let entry = world.nodes[0].core.discovery.known(&name(1)).unwrap().clone();
    let known = crate::wire::system::KnownPeers { peers: vec![entry] };
    let released =
        System::decode(Kind::Peers, &world.nodes[0].core.authority.encode_gossip(&known, &[]));
    assert!(matches!(released, Ok(System::Peers(known)) if known.peers.is_empty()));
}
