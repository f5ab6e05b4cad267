//! Tests of discovery in virtual time: a ten-node mesh, and each rule separately.

use std::collections::BTreeSet;

use zmesh_base::Incarnation;
use zmesh_protocol::labels::Labels;

use super::*;

fn secs(seconds: f64) -> Time {
    Time::from_start(Duration::from_secs_f64(seconds))
}

fn address(name: &str) -> Address {
    format!("inproc://{name}").parse().unwrap()
}

/// A peer whose address is named after the node.
fn peer(node: &str) -> PeerInfo {
    PeerInfo {
        node: node.parse().unwrap(),
        incarnation: Incarnation(1),
        address: Some(address(node)),
        labels: Labels::new(),
    }
}

fn known(peers: &[(&str, &str)]) -> Input {
    let peer = |(node, at): &(&str, &str)| KnownPeer {
        node: node.parse().unwrap(),
        incarnation: Incarnation(1),
        address: address(at),
    };
    Input::Heard(KnownPeers { peers: peers.iter().map(peer).collect() })
}

fn discovery() -> Discovery {
    let rng = fastrand::Rng::with_seed(5);
    Discovery::new("me".parse().unwrap(), Some(address("me")), rng)
}

fn drain(discovery: &mut Discovery) -> Vec<String> {
    let outputs = std::iter::from_fn(|| discovery.poll_output());
    let text = |output| match output {
        Output::Dial { address } => format!("dial {address}"),
        Output::HangUp { address } => format!("hang up {address}"),
        Output::Tell { known, .. } => {
            let names: Vec<_> = known.peers.iter().map(|peer| peer.node.as_str()).collect();
            format!("tell {}", names.join(" "))
        }
    };
    outputs.map(text).collect()
}

fn feed(discovery: &mut Discovery, now: f64, input: Input) -> Vec<String> {
    discovery.handle(secs(now), input);
    drain(discovery)
}

/// Runs the timer until `end`.
fn run(discovery: &mut Discovery, end: f64) -> Vec<(Time, String)> {
    let mut log = Vec::new();
    while let Some(at) = discovery.poll_timeout().filter(|at| *at <= secs(end)) {
        discovery.handle(at, Input::Timeout);
        log.extend(drain(discovery).into_iter().map(|output| (at, output)));
        assert!(
            discovery.poll_timeout().is_none_or(|next| next > at),
            "the timer does not advance"
        );
    }
    log
}

fn join_up(discovery: &mut Discovery, now: f64, dialed: &str, node: &str) -> Vec<String> {
    let dialed = Some(address(dialed));
    feed(discovery, now, Input::Joined { dialed, peer: peer(node) })
}

fn leave_up(discovery: &mut Discovery, now: f64, dialed: &str, node: &str) -> Vec<String> {
    let node = node.parse().unwrap();
    feed(discovery, now, Input::Left { dialed: Some(address(dialed)), node })
}

/// A mesh with zero latency: a dial joins both sides, and gossip is delivered, immediately.
struct Mesh {
    nodes: Vec<Discovery>,
    /// The (dialer, listener) pairs; `dials` counts every dial.
    links: BTreeSet<(usize, usize)>,
    dials: usize,
}

impl Mesh {
    fn name(index: usize) -> String {
        format!("n{index}")
    }

    fn chain(count: usize, seed: u64) -> Self {
        let node = |index: usize| {
            let rng = fastrand::Rng::with_seed(seed * 100 + u64::try_from(index).unwrap());
            let name = Self::name(index);
            let mut node = Discovery::new(name.parse().unwrap(), Some(address(&name)), rng);
            if index > 0 {
                let address = address(&Self::name(index - 1));
                node.handle(Time::ZERO, Input::AddSeed { address });
            }
            node
        };
        Self { nodes: (0..count).map(node).collect(), links: BTreeSet::new(), dials: 0 }
    }

    fn deliver(&mut self, now: Time) {
        let mut busy = true;
        while std::mem::take(&mut busy) {
            for from in 0..self.nodes.len() {
                while let Some(output) = self.nodes[from].poll_output() {
                    busy = true;
                    self.apply(now, from, output);
                }
            }
        }
    }

    fn apply(&mut self, now: Time, from: usize, output: Output) {
        match output {
            Output::Dial { address: dialed } => {
                let is_there = |to: &usize| address(&Self::name(*to)) == dialed;
                let to = (0..self.nodes.len()).find(is_there).unwrap();
                assert_ne!(from, to, "a node dialed itself");
                assert!(self.links.insert((from, to)), "{from} dialed {to} twice");
                self.dials += 1;
                let up = peer(&Self::name(to));
                let down = peer(&Self::name(from));
                self.nodes[to].handle(now, Input::Joined { dialed: None, peer: down });
                let dialed = Some(dialed);
                self.nodes[from].handle(now, Input::Joined { dialed, peer: up });
            }
            Output::HangUp { address } => panic!("{from} hung up {address}"),
            Output::Tell { known, .. } => {
                let linked = |to: &usize| {
                    self.links.contains(&(from, *to)) || self.links.contains(&(*to, from))
                };
                let others: Vec<_> = (0..self.nodes.len()).filter(linked).collect();
                for to in others {
                    self.nodes[to].handle(now, Input::Heard(known.clone()));
                }
            }
        }
    }
}

/// One address each is enough: ten nodes in a chain are a full mesh within two seconds, each pair
/// linked both ways by exactly one dial.
#[test]
fn chain_of_ten_becomes_a_full_mesh() {
    for seed in 0..20 {
        let mut mesh = Mesh::chain(10, seed);
        let mut now = Time::ZERO;
        mesh.deliver(now);
        assert!(mesh.links.len() < 90, "the initial chain is not a full mesh");
        while mesh.links.len() < 90 {
            now = mesh.nodes.iter().filter_map(Discovery::poll_timeout).min().unwrap();
            assert!(now < secs(2.0), "seed {seed}: {} links after 2 s", mesh.links.len());
            for node in &mut mesh.nodes {
                if node.poll_timeout().is_some_and(|at| at <= now) {
                    node.handle(now, Input::Timeout);
                }
            }
            mesh.deliver(now);
        }
        assert_eq!(mesh.dials, 90);
    }
}

/// A seed is dialed immediately and forever. A gossiped address is dialed after a delay, and
/// dropped once it has not been mentioned for a minute.
#[test]
fn gossiped_addresses_expire_and_seeds_do_not() {
    let mut node = discovery();
    let seed = address("seed");
    assert_eq!(feed(&mut node, 0.0, Input::AddSeed { address: seed }), ["dial inproc://seed"]);
    assert_eq!(feed(&mut node, 1.0, known(&[("a", "a")])), ["dial inproc://a"]);
    feed(&mut node, 30.0, known(&[("a", "a")]));
    assert_eq!(run(&mut node, 1_000.0), [(secs(90.0), "hang up inproc://a".to_owned())]);
    assert_eq!(node.dialed().collect::<Vec<_>>(), [&address("seed")]);
}

/// A link that is up is kept even if its node is never mentioned. Its address is kept for a minute
/// after its node has said goodbye, while others dial this node.
#[test]
fn gossiped_address_is_kept_for_a_minute_after_its_link_ends() {
    let mut node = discovery();
    feed(&mut node, 0.0, known(&[("a", "a")]));
    run(&mut node, 0.2);
    join_up(&mut node, 1.0, "a", "a");
    let gossip = run(&mut node, 500.0);
    assert!(gossip.iter().all(|(_, output)| output == "tell a"), "{gossip:?}");
    let peer = PeerInfo {
        node: "client".parse().unwrap(),
        incarnation: Incarnation(1),
        address: None,
        labels: Labels::new(),
    };
    feed(&mut node, 500.0, Input::Joined { dialed: None, peer });
    leave_up(&mut node, 500.0, "a", "a");
    node.said_goodbye(&"inproc://a".parse().unwrap());
    let hung_up: Vec<_> =
        run(&mut node, 1_000.0).into_iter().filter(|(_, o)| o.starts_with("hang")).collect();
    assert_eq!(hung_up, [(secs(560.0), "hang up inproc://a".to_owned())]);
}

/// Our own id, our own address and detected aliases of it are not dialed.
#[test]
fn node_does_not_dial_itself() {
    let mut node = discovery();
    feed(&mut node, 0.0, known(&[("me", "elsewhere"), ("other", "me")]));
    assert_eq!(run(&mut node, 100.0), []);
    let own = address("me");
    let alias = address("alias");
    assert_eq!(feed(&mut node, 100.0, Input::AddSeed { address: own }), [""; 0]);
    let outputs = feed(&mut node, 100.0, Input::AddSeed { address: alias.clone() });
    assert_eq!(outputs, ["dial inproc://alias"]);
    let gave_up = Input::GaveUp { address: alias, reason: Some(RefuseReason::Itself) };
    assert_eq!(feed(&mut node, 100.1, gave_up), ["hang up inproc://alias"]);
    assert_eq!(run(&mut node, 10_000.0), []);
}

/// Two addresses of one node result in one link, the newest, without flapping.
#[test]
fn second_address_of_a_linked_node_is_hung_up_or_not_dialed() {
    let mut node = discovery();
    feed(&mut node, 0.0, Input::AddSeed { address: address("one") });
    feed(&mut node, 0.0, Input::AddSeed { address: address("two") });
    join_up(&mut node, 0.1, "one", "a");
    assert_eq!(join_up(&mut node, 0.15, "two", "a"), ["hang up inproc://one"]);
    leave_up(&mut node, 0.15, "one", "a");
    feed(&mut node, 1.0, known(&[("a", "three")]));
    let log = run(&mut node, 300.0);
    assert!(log.iter().all(|(_, output)| output == "tell a"), "{log:?}");
    // The node is gone: its other addresses are tried once it has had time to return.
    leave_up(&mut node, 300.0, "two", "a");
    let log = run(&mut node, 305.0);
    assert_eq!(log, [(secs(305.0), "dial inproc://one".to_owned())]);
}

/// A refused seed is retried, whereas a refused gossiped address expires.
#[test]
fn refused_seed_is_dialed_again_later() {
    let mut node = discovery();
    feed(&mut node, 0.0, Input::AddSeed { address: address("a") });
    let gave_up = Input::GaveUp { address: address("a"), reason: Some(RefuseReason::Cluster) };
    assert_eq!(feed(&mut node, 1.0, gave_up), ["hang up inproc://a"]);
    assert_eq!(run(&mut node, 100.0), [(secs(31.0), "dial inproc://a".to_owned())]);
}

/// An address removed by the user is not relearned from gossip until the user adds it again.
#[test]
fn removed_address_stays_removed() {
    let mut node = discovery();
    feed(&mut node, 0.0, Input::AddSeed { address: address("a") });
    join_up(&mut node, 0.1, "a", "a");
    run(&mut node, 0.9);
    let remove = Input::RemoveSeed { address: address("a") };
    assert_eq!(feed(&mut node, 1.0, remove), ["hang up inproc://a"]);
    leave_up(&mut node, 1.0, "a", "a");
    feed(&mut node, 2.0, known(&[("a", "a")]));
    assert_eq!(run(&mut node, 100.0), []);
    let add = Input::AddSeed { address: address("a") };
    assert_eq!(feed(&mut node, 100.0, add), ["dial inproc://a"]);
}

/// Many joins share one gossip message. An undialable peer receives it but is not listed in it.
#[test]
fn joins_are_batched_and_undialable_peers_are_not_gossiped() {
    let mut node = discovery();
    for name in ["b", "a"] {
        feed(&mut node, 0.0, Input::Joined { dialed: None, peer: peer(name) });
    }
    let mut mute = peer("mute");
    mute.address = None;
    feed(&mut node, 0.05, Input::Joined { dialed: None, peer: mute.clone() });
    let gossip = |log: Vec<(Time, String)>| -> Vec<_> {
        log.into_iter().filter(|(_, output)| output.starts_with("tell")).collect()
    };
    assert_eq!(gossip(run(&mut node, 5.0)), [(secs(0.1), "tell a b".to_owned())]);
    mute.address = Some(address("mute"));
    feed(&mut node, 5.0, Input::Changed { peer: mute });
    assert_eq!(gossip(run(&mut node, 5.1)), [(secs(5.1), "tell a b mute".to_owned())]);
    let again = gossip(run(&mut node, 18.0));
    assert_eq!(again.len(), 1, "and again after about ten seconds: {again:?}");
}

/// Gossip about any number of nodes fills only a bounded table, and seeds can always be added.
#[test]
fn gossiped_addresses_are_bounded() {
    let mut node = discovery();
    for batch in 0..4 {
        let names: Vec<_> = (0..1_000).map(|i| format!("n{batch}-{i}")).collect();
        let peers: Vec<_> = names.iter().map(|name| (name.as_str(), name.as_str())).collect();
        feed(&mut node, 0.0, known(&peers));
    }
    assert_eq!(node.targets.len(), TARGETS_MAX);
    let add = Input::AddSeed { address: address("seed") };
    assert_eq!(feed(&mut node, 0.0, add), ["dial inproc://seed"]);
}

/// With many peers, changes go to all of them and unchanged gossip to one part at a time. Each part
/// gets it before its entries would expire.
#[test]
fn unchanged_gossip_is_sent_in_parts() {
    let mut node = discovery();
    let join = |node: &mut Discovery, now, number: usize| {
        let peer = peer(&format!("p{number}"));
        node.handle(now, Input::Joined { dialed: None, peer });
    };
    (0..64).for_each(|number| join(&mut node, Time::ZERO, number));
    let mut rounds = Vec::new();
    for newcomer in 64..66 {
        let enough = rounds.len() + 9;
        while rounds.len() < enough {
            let at = node.poll_timeout().unwrap();
            node.handle(at, Input::Timeout);
            let outputs = std::iter::from_fn(|| node.poll_output());
            rounds.extend(outputs.filter_map(part_of).map(|part| (at, part)));
        }
        join(&mut node, rounds.last().unwrap().0, newcomer);
    }
    for old in rounds.chunks(9) {
        assert_eq!(old[0].1, Part { number: 0, of: 1 }, "changes go to all peers");
        let first = old[0].0;
        let rest = &old[1..];
        for number in 0..PARTS_MAX {
            let gossip = rest.iter().filter(|(_, part)| *part == Part { number, of: PARTS_MAX });
            let times: Vec<Time> =
                std::iter::once(first).chain(gossip.map(|(at, _)| *at)).collect();
            assert_eq!(times.len(), 3, "part {number} gets two of eight rounds");
            assert!(times.windows(2).all(|pair| pair[1] - pair[0] < FORGET_AFTER), "{times:?}");
        }
    }
}

fn part_of(output: Output) -> Option<Part> {
    match output {
        Output::Tell { part, .. } => Some(part),
        Output::Dial { .. } | Output::HangUp { .. } => None,
    }
}

/// All nodes get the same address list, so each finds its own address in it, possibly as an alias.
#[test]
fn own_address_is_neither_dialed_nor_reported_unlinked() {
    let own: Address = "tcp://Host-1:7".parse().unwrap();
    let rng = fastrand::Rng::with_seed(5);
    let mut discovery = Discovery::new("me".parse().unwrap(), Some(own.clone()), rng);
    let seed = |address: &str| Input::AddSeed { address: address.parse().unwrap() };
    assert_eq!(feed(&mut discovery, 0.0, seed("tcp://HOST-1:7")), [""; 0]);
    assert_eq!(feed(&mut discovery, 0.0, seed("tcp://10.0.0.1:7")), ["dial tcp://10.0.0.1:7"]);
    let other = "tcp://host-1:8".parse().unwrap();
    assert_eq!(feed(&mut discovery, 0.0, seed("tcp://host-1:8")), ["dial tcp://host-1:8"]);
    let address = "tcp://10.0.0.1:7".parse().unwrap();
    feed(&mut discovery, 1.0, Input::GaveUp { address, reason: Some(RefuseReason::Itself) });
    assert_eq!(discovery.unlinked(), [other]);
    assert_eq!(run(&mut discovery, 3_600.0), []);
}

/// The peer has not been welcomed yet, and would wait for the next round, ten seconds later.
#[test]
fn gossip_that_is_due_when_a_peer_joins_follows_the_join() {
    let mut node = discovery();
    feed(&mut node, 0.0, Input::Joined { dialed: None, peer: peer("a") });
    let joined = feed(&mut node, 0.15, Input::Joined { dialed: None, peer: peer("b") });
    assert!(!joined.iter().any(|output| output.starts_with("tell")), "{joined:?}");
    assert!(run(&mut node, 0.25).iter().any(|(_, output)| output == "tell a b"));
}

#[test]
fn gossiped_addresses_are_dialed_as_handshakes_complete_and_dead_ones_do_not_block() {
    let mut node = discovery();
    let names = Vec::from_iter((0..100).map(|number| format!("n{number}")));
    let gossip = known(&Vec::from_iter(names.iter().map(|name| (&**name, &**name))));
    let first = feed(&mut node, 0.0, gossip);
    assert_eq!(first.len(), HANDSHAKES_MAX);
    let name = first[0].strip_prefix("dial inproc://").unwrap();
    assert_eq!(join_up(&mut node, 0.3, name, name).len(), 1);
    run(&mut node, 2.0);
    assert_eq!(node.dialed().count(), names.len());
}

/// Each join computes a digest of the entries, so they must not grow with the clients.
#[test]
fn only_linked_nodes_that_listen_have_entries() {
    let mut discovery = discovery();
    let names = |discovery: &Discovery| {
        Vec::from_iter(discovery.entries().map(|known| known.node.to_string()))
    };
    join_up(&mut discovery, 0.0, "a", "a");
    let peer = PeerInfo { address: None, ..peer("client") };
    feed(&mut discovery, 0.0, Input::Joined { dialed: None, peer });
    assert_eq!(names(&discovery), ["a"]);
    leave_up(&mut discovery, 1.0, "a", "a");
    assert_eq!(names(&discovery), [""; 0]);
}
