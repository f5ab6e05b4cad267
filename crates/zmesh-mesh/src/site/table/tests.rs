//! Tests of sites that form a tree, partition and heal, and of the cost with a thousand nodes.

use super::*;

fn id(name: &str) -> NodeId {
    name.parse().unwrap()
}

/// Simulated sites with real tables, counting their messages. A node is named after its site and
/// its index.
struct World {
    nodes: BTreeMap<NodeId, Simulated>,
    pages: usize,
    bytes: usize,
}

struct Simulated {
    table: RouteTable,
    incarnation: Incarnation,
    linked: BTreeMap<NodeId, SiteSide>,
}

impl World {
    /// Creates `sites` fully linked sites of `nodes` nodes each.
    fn new(sites: usize, nodes: usize) -> Self {
        let name = |site: usize, node: usize| id(&format!("s{site}-{node}"));
        let mut world = Self { nodes: BTreeMap::new(), pages: 0, bytes: 0 };
        for site in 0..sites {
            for node in 0..nodes {
                let others = (0..nodes).filter(|other| *other != node);
                let linked = others.map(|other| (name(site, other), SiteSide::Inside)).collect();
                let incarnation = Incarnation((site * nodes + node + 1) as u64);
                let table = RouteTable::new(name(site, node));
                world.nodes.insert(name(site, node), Simulated { table, incarnation, linked });
            }
        }
        world
    }

    /// Adds or cuts an uplink between two sites.
    fn uplink(&mut self, from: &str, to: &str, is_up: bool) {
        for (one, other) in [(from, to), (to, from)] {
            let linked = &mut self.nodes.get_mut(&id(one)).unwrap().linked;
            if is_up {
                linked.insert(id(other), SiteSide::Outside);
            } else {
                linked.remove(&id(other));
            }
        }
    }

    /// Lets all nodes poll their neighbours until the tables converge. Returns the number of
    /// rounds.
    fn settle(&mut self) -> usize {
        let incarnations: BTreeMap<NodeId, Incarnation> =
            self.nodes.iter().map(|(name, node)| (name.clone(), node.incarnation)).collect();
        let labels: Arc<Labels> =
            Arc::new([("role".to_owned(), "worker".to_owned())].into_iter().collect());
        for node in self.nodes.values_mut() {
            let neighbour = |(name, side): (&NodeId, &SiteSide)| {
                let incarnation = incarnations[name];
                let side = *side;
                let labels = Arc::clone(&labels);
                (name.clone(), Neighbour { incarnation, side, labels })
            };
            node.table.linked(node.linked.iter().map(neighbour).collect());
        }
        for round in 1.. {
            assert!(round < 100, "the tables do not converge");
            let mut has_changes = false;
            let names: Vec<NodeId> = self.nodes.keys().cloned().collect();
            for requester in &names {
                for (responder, side) in self.nodes[requester].linked.clone() {
                    // A node that lost its last outside link must still be polled for the
                    // withdrawals.
                    let incarnation = self.nodes[&responder].incarnation;
                    let was_asked =
                        self.nodes[requester].table.seen(&responder, incarnation).unwrap().revision
                            > 0;
                    let leads = self.nodes[&responder].table.leads_outside();
                    if side == SiteSide::Outside || leads || was_asked {
                        has_changes |= self.ask(requester, &responder);
                    }
                }
            }
            if !has_changes {
                return round;
            }
        }
        unreachable!()
    }

    fn ask(&mut self, requester: &NodeId, responder: &NodeId) -> bool {
        let incarnation = self.nodes[responder].incarnation;
        let seen = self.nodes[requester].table.seen(responder, incarnation).unwrap();
        let page = self.nodes[responder].table.page(requester, seen).unwrap();
        if page.nodes.is_empty() && !(page.is_full && page.revision > 0) {
            return false;
        }
        self.pages += 1;
        self.bytes += page.encode().len();
        assert_eq!(
            self.nodes.get_mut(requester).unwrap().table.offered(
                responder,
                incarnation,
                seen,
                page
            ),
            0
        );
        true
    }

    /// The number of relays between two nodes; `None` if there is no route. Follows each relay's
    /// own table, so the tables must agree.
    fn hops(&self, from: &NodeId, to: &NodeId) -> Option<usize> {
        let mut at = from;
        for hops in 0..=usize::from(HOPS) {
            let route =
                self.nodes[at].table.nodes.get(to).and_then(|known| known.route.as_ref())?;
            assert!(
                self.nodes[at].linked.contains_key(&route.via),
                "{at} routes via an unlinked node"
            );
            if route.via == *to {
                return Some(hops);
            }
            at = &route.via;
        }
        panic!("a message from {from} to {to} is in a routing loop");
    }

    /// The longest route, if every node reaches every other.
    fn depth(&self) -> Option<usize> {
        let pairs = self.nodes.keys().flat_map(|a| self.nodes.keys().map(move |b| (a, b)));
        let apart = pairs.filter(|(a, b)| a != b);
        apart.map(|(a, b)| self.hops(a, b)).try_fold(0, |most, hops| Some(most.max(hops?)))
    }
}

#[test]
fn sites_reach_each_other_through_hubs_until_an_uplink_is_cut() {
    let mut world = World::new(3, 3);
    world.uplink("s1-0", "s0-0", true);
    world.uplink("s2-1", "s0-0", true);
    world.settle();
    assert_eq!(world.depth(), Some(3), "s1-2 > s1-0 > s0-0 > s2-1 > s2-0");
    let remote = world.nodes.get_mut(&id("s1-2")).unwrap().table.take_remote();
    assert_eq!(remote.len(), 8);
    let of_s2 = remote.iter().find(|(node, _)| *node == id("s2-0")).unwrap().1.as_ref().unwrap();
    assert_eq!((&of_s2.via, of_s2.hops), (&id("s1-0"), 3));
    assert_eq!(of_s2.labels["role"], "worker");

    world.uplink("s2-1", "s0-0", false);
    world.settle();
    assert_eq!(world.hops(&id("s1-2"), &id("s0-1")), Some(2));
    assert_eq!(world.hops(&id("s1-2"), &id("s2-0")), None);
    let remote = world.nodes.get_mut(&id("s1-2")).unwrap().table.take_remote();
    assert_eq!(remote, ["s2-0", "s2-1", "s2-2"].map(|node| (id(node), None)));
    // Another node of the site takes over.
    world.uplink("s2-0", "s0-2", true);
    world.settle();
    assert_eq!(world.depth(), Some(4));
}

/// If a node that asks to join is already reachable, the existing route is found by name and
/// reported.
#[test]
fn second_route_is_detected_and_reported() {
    let mut world = World::new(3, 2);
    world.uplink("s1-0", "s0-0", true);
    world.uplink("s2-0", "s1-1", true);
    world.settle();
    let requester = &world.nodes[&id("s0-0")];
    let hub = &world.nodes[&id("s2-0")];
    let route = hub.table.other_route(&id("s0-0"), requester.incarnation).unwrap();
    assert_eq!(route, ["s2-0", "s1-1", "s1-0", "s0-0"].map(id));
    assert_eq!(hub.table.other_route(&id("s0-0"), Incarnation(99)), None, "another process");
    assert!(!hub.table.has_other_route(&id("s1-1")));
}

#[test]
fn name_stays_with_the_process_that_has_it() {
    let mut world = World::new(3, 1);
    world.uplink("s1-0", "s0-0", true);
    world.settle();
    let offer = |incarnation| RouteOffer {
        incarnation: Incarnation(incarnation),
        path: Vec::new(),
        labels: Arc::default(),
    };
    let page = |revision, offer| RoutePage {
        is_full: revision == 1,
        revision,
        last: revision,
        nodes: vec![(id("twin"), offer)],
    };
    let hub = &mut world.nodes.get_mut(&id("s0-0")).unwrap().table;
    let neighbour =
        Neighbour { incarnation: Incarnation(3), side: SiteSide::Outside, labels: Arc::default() };
    let first = Neighbour { incarnation: Incarnation(2), ..neighbour.clone() };
    hub.linked([(id("s1-0"), first), (id("s2-0"), neighbour)].into_iter().collect());
    let nothing = Seen::default();
    hub.offered(&id("s2-0"), Incarnation(3), nothing, page(1, Some(offer(7))));
    let seen = hub.seen(&id("s1-0"), Incarnation(2)).unwrap();
    hub.offered(&id("s1-0"), Incarnation(2), seen, page(1, Some(offer(8))));
    let twins = hub.take_duplicates();
    assert_eq!(twins.len(), 1);
    assert_eq!(
        twins[0].routes,
        [["s2-0", "twin"].map(id).to_vec(), ["s1-0", "twin"].map(id).to_vec()]
    );
    let incarnation = |hub: &mut RouteTable| {
        let remote = hub.take_remote().into_iter().find(|(node, _)| *node == id("twin"));
        remote.and_then(|(_, remote)| remote).map(|remote| remote.incarnation)
    };
    assert_eq!(incarnation(hub), Some(Incarnation(7)));
    let seen = hub.seen(&id("s2-0"), Incarnation(3)).unwrap();
    hub.offered(&id("s2-0"), Incarnation(3), seen, page(2, None));
    assert_eq!(incarnation(hub), Some(Incarnation(8)));
}

/// Uplinks are added and cut at random, forming cycles too. Messages arrive exactly where a path
/// exists.
#[test]
fn routes_converge_for_any_tree_or_cycle() {
    for seed in 0..40 {
        let mut rng = fastrand::Rng::with_seed(seed);
        let sites = rng.usize(2..7);
        let nodes = rng.usize(1..4);
        let mut world = World::new(sites, nodes);
        let mut uplinks = BTreeSet::new();
        for _ in 0..12 {
            let mut end = || (rng.usize(..sites), rng.usize(..nodes));
            let a = end();
            let b = end();
            if a.0 == b.0 {
                continue;
            }
            let uplink = (a.min(b), a.max(b));
            let is_up = !uplinks.remove(&uplink);
            if is_up {
                uplinks.insert(uplink);
            }
            let name = |(site, node): (usize, usize)| format!("s{site}-{node}");
            world.uplink(&name(a), &name(b), is_up);
            world.settle();
            let mut group: Vec<usize> = (0..sites).collect();
            for _ in 0..sites {
                for ((a, _), (b, _)) in &uplinks {
                    let least = group[*a].min(group[*b]);
                    group[*a] = least;
                    group[*b] = least;
                }
            }
            for from in world.nodes.keys() {
                for to in world.nodes.keys().filter(|to| *to != from) {
                    let site = |node: &NodeId| {
                        let site = node.as_str()[1..].split('-').next().unwrap();
                        group[site.parse::<usize>().unwrap()]
                    };
                    let is_there = world.hops(from, to).is_some();
                    assert_eq!(is_there, site(from) == site(to), "seed {seed}: {from} to {to}");
                }
            }
        }
    }
}

/// A neighbour that missed more removals than are remembered gets a full list, in several pages.
#[test]
fn forgotten_changes_cause_a_new_list() {
    let mut hub = RouteTable::new(id("hub"));
    let mut site = RouteTable::new(id("a"));
    let neighbour = |incarnation| Neighbour {
        incarnation: Incarnation(incarnation),
        side: SiteSide::Outside,
        labels: Arc::default(),
    };
    let linked = |names: std::ops::Range<u64>| {
        let many = names.map(|n| (id(&format!("n{n}")), neighbour(n + 10)));
        many.chain([(id("a"), neighbour(1))]).collect::<SmallMap<_, _>>()
    };
    site.linked([(id("hub"), neighbour(2))].into_iter().collect());
    let mut catch_up = |hub: &RouteTable| {
        let mut pages = 0;
        loop {
            let seen = site.seen(&id("hub"), Incarnation(2)).unwrap();
            let page = hub.page(&id("a"), seen).unwrap();
            pages += 1;
            let is_last = page.revision == page.last;
            site.offered(&id("hub"), Incarnation(2), seen, page);
            if is_last {
                let known = site.nodes.values().filter(|known| known.route.is_some()).count();
                return (pages, known - 1);
            }
        }
    };
    hub.linked(linked(0..2_500));
    assert_eq!(catch_up(&hub), (3, 2_500));
    hub.linked(linked(2_400..4_000));
    assert!(hub.nodes.len() <= 1_601 + TOMBSTONES_MAX, "tombstones are bounded");
    assert_eq!(catch_up(&hub), (2, 1_600));
    hub.linked(linked(2_401..4_000));
    assert_eq!(catch_up(&hub), (1, 1_599), "only the difference");
}

/// Each node learns each name once, and a change costs the same in a mesh of any size. With
/// `--nocapture` it prints the table of docs/bench.
#[test]
#[ignore = "full tier: simulates 1,000 nodes"]
fn cost_grows_with_names_only() {
    println!("sites,nodes,depth,rounds,kib_per_node,join_kib_per_node");
    for (sites, nodes, is_chain) in [
        (2, 10, false),
        (5, 20, false),
        (10, 25, false),
        (20, 25, false),
        (20, 50, false),
        (7, 50, true),
    ] {
        let mut world = World::new(sites, nodes);
        for site in 1..sites {
            let hub = if is_chain { site - 1 } else { (site - 1) / 4 };
            world.uplink(&format!("s{site}-0"), &format!("s{hub}-0"), true);
        }
        let rounds = world.settle();
        let all = sites * nodes;
        let bytes = std::mem::take(&mut world.bytes);
        let sample: Vec<NodeId> = world.nodes.keys().step_by(all / 20 + 1).cloned().collect();
        let depth = sample.iter().flat_map(|a| sample.iter().map(move |b| (a, b)));
        let depth = depth.filter(|(a, b)| a != b).map(|(a, b)| world.hops(a, b).unwrap()).max();
        // A node of the last site restarts.
        let last = id(&format!("s{}-{}", sites - 1, nodes - 1));
        world.nodes.get_mut(&last).unwrap().incarnation = Incarnation(1 << 40);
        world.settle();
        let kib = |bytes: usize| bytes as f64 / 1024.0 / all as f64;
        let depth = depth.unwrap_or_default();
        println!("{sites},{all},{depth},{rounds},{:.1},{:.2}", kib(bytes), kib(world.bytes));
        assert!(rounds <= depth + 1, "{rounds} rounds over {depth} nodes");
        assert!(bytes / all <= 80 * all && world.bytes / all <= 120, "{all} nodes");
    }
}
