//! Hubs that answer, refuse and die.

use super::*;

/// What a node sees in a test.
#[derive(Default)]
struct World {
    linked: Option<(Address, NodeId)>,
    has_other_way: bool,
}

impl View for World {
    fn linked(&self, address: &Address) -> Option<NodeId> {
        self.linked.as_ref().filter(|(at, _)| at == address).map(|(_, node)| node.clone())
    }

    fn has_other_way(&self, _node: &NodeId) -> bool {
        self.has_other_way
    }
}

fn hub(name: &str) -> (Address, NodeId) {
    (format!("tcp://{name}:7700").parse().unwrap(), name.parse().unwrap())
}

fn uplinks(hubs: &[&str], own: Option<&str>) -> Uplinks {
    let given = hubs.iter().map(|name| hub(name).0).collect();
    Uplinks::new(given, own.map(|name| hub(name).0), fastrand::Rng::with_seed(1))
}

fn yes(hubs: &[&str]) -> Option<Joined> {
    Some(Joined { refusal: None, hubs: hubs.iter().map(|name| hub(name).0).collect() })
}

fn no(reason: Reason, hubs: &[&str]) -> Option<Joined> {
    let refusal = Some((reason, "no".to_owned()));
    Some(Joined { refusal, hubs: hubs.iter().map(|name| hub(name).0).collect() })
}

fn secs(seconds: u64) -> Time {
    Time::ZERO + Duration::from_secs(seconds)
}

/// Links the hub that is dialed, and lets it answer.
fn join(uplinks: &mut Uplinks, now: Time, name: &str, answer: Option<Joined>) -> Vec<Action> {
    let world = World { linked: Some(hub(name)), ..World::default() };
    assert_eq!(uplinks.step(now, &world), [Action::Join(hub(name).1)], "{name}");
    uplinks.answered(now, &hub(name).1, answer)
}

#[test]
fn next_hub_is_tried_when_one_is_lost_or_silent() {
    let mut uplinks = uplinks(&["a", "b"], None);
    let nobody = World::default();
    assert_eq!(uplinks.step(secs(0), &nobody), [Action::Dial(hub("a").0)]);
    assert_eq!(uplinks.step(secs(2), &nobody), []);
    let to_b = [Action::HangUp(hub("a").0), Action::Dial(hub("b").0)];
    assert_eq!(uplinks.step(secs(3), &nobody), to_b, "a is silent");
    assert_eq!(join(&mut uplinks, secs(3), "b", yes(&["c"])), []);
    assert_eq!(uplinks.hub(), Some(&hub("b").1));
    // The hub that the lost one has named comes after those that were given, and then the first again.
    let to_c = [Action::HangUp(hub("b").0), Action::Dial(hub("c").0)];
    assert_eq!(uplinks.step(secs(9), &nobody), to_c);
    let to_a = [Action::HangUp(hub("c").0), Action::Dial(hub("a").0)];
    assert_eq!(uplinks.step(secs(12), &nobody), to_a);
}

/// A hub that is full sends the node to others, and is left alone when all of them are full.
#[test]
fn refused_node_goes_where_it_was_sent_and_rests_when_nobody_takes_it() {
    let mut uplinks = uplinks(&["a"], None);
    uplinks.step(secs(0), &World::default());
    let actions = join(&mut uplinks, secs(0), "a", no(Reason::Full, &["b"]));
    assert_eq!(actions[..2], [Action::HangUp(hub("a").0), Action::Dial(hub("b").0)]);
    let actions = join(&mut uplinks, secs(0), "b", no(Reason::Full, &[]));
    assert_eq!(actions[0], Action::HangUp(hub("b").0));
    assert_eq!(uplinks.status(), Uplink::Resting);
    assert_eq!(uplinks.step(secs(4), &World::default()), []);
    assert_eq!(uplinks.step(secs(10), &World::default()), [Action::Dial(hub("a").0)]);
}

/// Of several nodes of a site with the same uplink, one is connected, and another one when it is gone.
#[test]
fn uplink_stands_by_while_there_is_another_way() {
    let mut uplinks = uplinks(&["a"], None);
    uplinks.step(secs(0), &World::default());
    let actions = join(&mut uplinks, secs(0), "a", no(Reason::Loop, &[]));
    assert_eq!(actions[0], Action::HangUp(hub("a").0));
    assert_eq!(uplinks.status(), Uplink::StandingBy { hub: hub("a").1 });
    let led = World { has_other_way: true, ..World::default() };
    assert_eq!(uplinks.step(secs(2), &led), []);
    assert_eq!(uplinks.poll_timeout(), None, "nothing is asked again and again");
    assert_eq!(uplinks.step(secs(3), &World::default()), [Action::Dial(hub("a").0)]);
}

/// Two uplinks that were made at the same moment close a circle that no hub could see.
#[test]
fn second_way_to_the_hub_is_given_up_unless_it_disappears() {
    let mut uplinks = uplinks(&["a"], None);
    uplinks.step(secs(0), &World::default());
    join(&mut uplinks, secs(0), "a", yes(&[]));
    let doubled = World { linked: Some(hub("a")), has_other_way: true };
    let alone = World { linked: Some(hub("a")), has_other_way: false };
    assert_eq!(uplinks.step(secs(1), &doubled), []);
    assert_eq!(uplinks.step(secs(3), &alone), []);
    assert_eq!(uplinks.step(secs(5), &doubled), [], "the time begins anew");
    assert_eq!(uplinks.step(secs(12), &doubled), [Action::HangUp(hub("a").0)]);
}

/// When the only hub dies, those behind it meet at the first of them.
#[test]
fn node_that_comes_to_itself_stays_where_others_find_it() {
    let (mut first, mut second) = (uplinks(&["a"], Some("x")), uplinks(&["a"], Some("y")));
    for uplinks in [&mut first, &mut second] {
        uplinks.step(secs(0), &World::default());
        join(uplinks, secs(0), "a", yes(&["x", "y"]));
    }
    assert_eq!(first.step(secs(1), &World::default()), [], "it goes on dialing a");
    let to_x = [Action::HangUp(hub("a").0), Action::Dial(hub("x").0)];
    assert_eq!(second.step(secs(1), &World::default()), to_x);
}

#[test]
fn hub_that_forgets_a_node_is_reminded_and_a_slow_answer_costs_nothing() {
    let mut uplinks = uplinks(&["a"], None);
    uplinks.step(secs(0), &World::default());
    join(&mut uplinks, secs(0), "a", yes(&[]));
    let linked = World { linked: Some(hub("a")), ..World::default() };
    assert_eq!(uplinks.step(secs(29), &linked), []);
    assert_eq!(uplinks.step(secs(30), &linked), [Action::Join(hub("a").1)]);
    assert_eq!(uplinks.answered(secs(35), &hub("a").1, None), []);
    assert_eq!(uplinks.hub(), Some(&hub("a").1));
}
