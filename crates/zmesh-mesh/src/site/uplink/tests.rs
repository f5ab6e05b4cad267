//! Tests with hubs that accept, refuse and fail.

use super::*;

/// A fake [`UplinkView`].
#[derive(Default)]
struct World {
    linked: Option<(Address, NodeId)>,
    has_other_route: bool,
}

impl UplinkView for World {
    fn linked(&self, address: &Address) -> Option<NodeId> {
        self.linked.as_ref().filter(|(at, _)| at == address).map(|(_, node)| node.clone())
    }

    fn other_route(&self, node: &NodeId) -> Option<Vec<NodeId>> {
        self.has_other_route.then(|| vec![hub("own").1, hub("till").1, node.clone()])
    }

    fn is_draining(&self, _node: &NodeId) -> bool {
        false
    }

    fn is_of_site(&self, address: &Address) -> bool {
        *address == hub("till").0
    }
}

fn hub(name: &str) -> (Address, NodeId) {
    (format!("tcp://{name}:7700").parse().unwrap(), name.parse().unwrap())
}

fn uplinks(hubs: &[&str], own: Option<&str>) -> Uplinks {
    let given = hubs.iter().map(|name| hub(name).0).collect();
    Uplinks::new(given, own.map(|name| hub(name).0), fastrand::Rng::with_seed(1))
}

fn yes(hubs: &[&str]) -> Option<JoinReply> {
    Some(JoinReply { refusal: None, hubs: hubs.iter().map(|name| hub(name).0).collect() })
}

fn no(reason: Reason, hubs: &[&str]) -> Option<JoinReply> {
    let refusal = Some((reason, "no".to_owned()));
    Some(JoinReply { refusal, hubs: hubs.iter().map(|name| hub(name).0).collect() })
}

fn lost(name: &str) -> [UplinkAction; 3] {
    [
        UplinkAction::Lost(hub(name).1),
        UplinkAction::HangUp(hub(name).0),
        UplinkAction::Dial(hub(name).0),
    ]
}

fn secs(seconds: u64) -> Time {
    Time::ZERO + Duration::from_secs(seconds)
}

/// Links the dialed hub and delivers its response.
fn join(
    uplinks: &mut Uplinks,
    now: Time,
    name: &str,
    answer: Option<JoinReply>,
) -> Vec<UplinkAction> {
    let world = World { linked: Some(hub(name)), ..World::default() };
    assert_eq!(uplinks.step(now, &world), [UplinkAction::Join(hub(name).1)], "{name}");
    uplinks.answered(now, &hub(name).1, answer, &world)
}

#[test]
fn next_hub_is_tried_when_one_is_lost_or_silent() {
    let mut uplinks = uplinks(&["a", "b"], None);
    let unlinked = World::default();
    assert_eq!(uplinks.step(secs(0), &unlinked), [UplinkAction::Dial(hub("a").0)]);
    assert_eq!(uplinks.step(secs(2), &unlinked), []);
    assert_eq!(uplinks.step(secs(3), &unlinked), [UplinkAction::Dial(hub("b").0)], "a is silent");
    let linked = World { linked: Some(hub("b")), ..World::default() };
    let to_b = [UplinkAction::HangUp(hub("a").0), UplinkAction::Join(hub("b").1)];
    assert_eq!(uplinks.step(secs(3), &linked), to_b);
    assert_eq!(uplinks.answered(secs(3), &hub("b").1, yes(&["c"]), &linked), []);
    assert!(uplinks.is_hub(&hub("b").1));
    // Failover order: the lost hub, the advertised hub, then the first again.
    assert_eq!(uplinks.step(secs(9), &unlinked), lost("b"));
    assert_eq!(uplinks.step(secs(10), &unlinked), [UplinkAction::Dial(hub("c").0)]);
    let to_a = [UplinkAction::HangUp(hub("c").0), UplinkAction::Dial(hub("a").0)];
    assert_eq!(uplinks.step(secs(13), &unlinked), to_a);
    assert_eq!(uplinks.step(secs(16), &unlinked), [], "b is still dialed");
}

#[test]
fn lost_hub_is_joined_whenever_it_returns() {
    for outage in 1..30 {
        let mut uplinks = uplinks(&["a"], None);
        uplinks.step(secs(0), &World::default());
        join(&mut uplinks, secs(0), "a", yes(&["x", "y", "z"]));
        assert_eq!(uplinks.step(secs(0), &World::default()), lost("a"));
        for second in 1..outage {
            let actions = uplinks.step(secs(second), &World::default());
            assert!(!actions.contains(&UplinkAction::HangUp(hub("a").0)));
        }
        let now = secs(outage);
        let back = World { linked: Some(hub("a")), ..World::default() };
        assert_eq!(uplinks.step(now, &back).pop(), Some(UplinkAction::Join(hub("a").1)));
        let restored = UplinkAction::Restored(hub("a").1, Duration::from_secs(outage));
        assert_eq!(uplinks.answered(now, &hub("a").1, yes(&[]), &back), [restored]);
    }
}

/// A gateway does not rely on its hub to leave such addresses out.
#[test]
fn private_addresses_of_other_sites_and_nodes_of_this_site_are_never_dialed() {
    let mut uplinks = uplinks(&["a"], None);
    uplinks.step(secs(0), &World::default());
    join(&mut uplinks, secs(0), "a", yes(&["192.168.1.10", "127.0.0.1", "till"]));
    let actions = (1..60).flat_map(|second| uplinks.step(secs(second), &World::default()));
    assert_eq!(actions.collect::<Vec<_>>(), lost("a"));
}

/// A full hub refers the node to others. The node backs off when all of them are full.
#[test]
fn refused_node_follows_referrals_and_backs_off_when_all_refuse() {
    let mut uplinks = uplinks(&["a"], None);
    uplinks.step(secs(0), &World::default());
    let actions = join(&mut uplinks, secs(0), "a", no(Reason::Full, &["b"]));
    assert_eq!(actions[..2], [UplinkAction::HangUp(hub("a").0), UplinkAction::Dial(hub("b").0)]);
    let actions = join(&mut uplinks, secs(0), "b", no(Reason::Full, &[]));
    assert_eq!(actions[0], UplinkAction::HangUp(hub("b").0));
    assert_eq!(uplinks.status(), Uplink::Resting);
    assert_eq!(uplinks.step(secs(4), &World::default()), []);
    assert_eq!(uplinks.step(secs(10), &World::default()), [UplinkAction::Dial(hub("a").0)]);
}

/// Of several nodes of a site with the same uplink, one connects, and another takes over when it
/// fails.
#[test]
fn uplink_stands_by_while_another_route_exists() {
    let mut uplinks = uplinks(&["a"], None);
    uplinks.step(secs(0), &World::default());
    join(&mut uplinks, secs(0), "a", no(Reason::Loop, &[]));
    assert_eq!(uplinks.status(), Uplink::StandingBy { hub: hub("a").1 });
    let routed = World { linked: Some(hub("a")), has_other_route: true };
    assert_eq!(uplinks.step(secs(2), &routed), []);
    assert_eq!(uplinks.poll_timeout(), Some(secs(60)));
    assert_eq!(uplinks.step(secs(60), &routed), [UplinkAction::HangUp(hub("a").0)]);
    assert_eq!(uplinks.poll_timeout(), None, "a standby does not poll");
    assert_eq!(uplinks.step(secs(61), &World::default()), [UplinkAction::Dial(hub("a").0)]);
}

/// Two concurrent uplinks create a cycle that neither hub could detect.
#[test]
fn uplink_is_dropped_if_a_second_route_persists() {
    let mut uplinks = uplinks(&["a"], None);
    uplinks.step(secs(0), &World::default());
    join(&mut uplinks, secs(0), "a", yes(&[]));
    let doubled = World { linked: Some(hub("a")), has_other_route: true };
    let single = World { linked: Some(hub("a")), has_other_route: false };
    assert_eq!(uplinks.step(secs(1), &doubled), []);
    assert_eq!(uplinks.step(secs(3), &single), []);
    assert_eq!(uplinks.step(secs(5), &doubled), [], "the grace period restarts");
    assert_eq!(uplinks.step(secs(12), &doubled), [UplinkAction::Leave(hub("a").1, hub("a").0)]);
    assert_eq!(uplinks.step(secs(20), &single), [UplinkAction::Join(hub("a").1)], "still linked");
    assert_eq!(uplinks.step(secs(100), &single), []);
}

/// When the only hub fails, the nodes behind it use the first of them as their hub.
#[test]
fn node_that_reaches_itself_in_the_list_becomes_the_hub() {
    let mut first = uplinks(&["a"], Some("x"));
    let mut second = uplinks(&["a"], Some("y"));
    for uplinks in [&mut first, &mut second] {
        uplinks.step(secs(0), &World::default());
        join(uplinks, secs(0), "a", yes(&["x", "y"]));
    }
    for uplinks in [&mut first, &mut second] {
        assert_eq!(uplinks.step(secs(1), &World::default()), lost("a"));
    }
    assert_eq!(first.step(secs(2), &World::default()), [], "it keeps dialing a");
    assert_eq!(second.step(secs(2), &World::default()), [UplinkAction::Dial(hub("x").0)]);
}

#[test]
fn join_is_renewed_and_a_slow_response_is_tolerated() {
    let mut uplinks = uplinks(&["a"], None);
    uplinks.step(secs(0), &World::default());
    join(&mut uplinks, secs(0), "a", yes(&[]));
    let linked = World { linked: Some(hub("a")), ..World::default() };
    assert_eq!(uplinks.step(secs(29), &linked), []);
    assert_eq!(uplinks.step(secs(30), &linked), [UplinkAction::Join(hub("a").1)]);
    assert_eq!(uplinks.answered(secs(35), &hub("a").1, None, &linked), []);
    assert!(uplinks.is_hub(&hub("a").1));
}
