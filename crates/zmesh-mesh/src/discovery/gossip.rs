//! Compares the nodes that this node knows with those of its peers.
//!
//! A full list on every link would make a join cost the square of the mesh, or more. So a node sends
//! a [`GossipDigest`] to one peer, which answers with its list only if that differs. A new node thus gets
//! the list from its seed and dials everybody, and everybody checks once with it.
//!
//! [`Gossip`] schedules the comparisons, and the core exchanges the digests and lists. A program without
//! digests gets the lists of [discovery](crate::discovery) instead.
//!
//! Pure: time enters as `now`.

use std::time::Duration;

use zmesh_base::backoff::jitter;
use zmesh_base::{NodeId, SmallMap, Time, earliest};
use zmesh_transport::transport::Route;

use crate::core::Core;
use crate::peers::{SUBSCRIBES_LABEL, UPLINK_LABEL, VISITOR_LABEL, has_tunnels};
use crate::wire::envelope::Kind;
use crate::wire::system::{GossipDigest, KNOWN_PEERS_MAX, KnownPeer, KnownPeers, System};

impl<T> Core<T> {
    /// Handles the join of a peer that understands digests.
    pub(crate) fn partner_joined(&mut self, now: Time, route: Route, peer: &NodeId) {
        let is_trusted = self.is_trusted(self.key(route));
        let dialed = self.dialed_address(route);
        let is_seed = dialed.is_some_and(|address| self.discovery.is_seed(&address));
        let listens = is_seed || self.discovery.known(peer).is_some();
        self.gossip.joined(now, peer, is_trusted && listens);
        if is_seed {
            self.isolation.awaits_list |= is_trusted && self.settings.gossip;
            let digest = self.digest_for(peer);
            // A node that dials nobody else is always new to them.
            let count = if self.settings.gossip { digest.count } else { 0 };
            self.send_digest(now, route, GossipDigest { count, is_to_seed: true, ..digest });
            self.announce(now, peer, self.settings.identity.address.is_none());
        }
    }

    pub(crate) fn compare_lists(&mut self, now: Time) {
        while let Some(due) = self.gossip.poll(now, &mut self.rng) {
            let Some((_, route)) = self.peers.route(due.peer.as_str()) else { continue };
            let digest = self.digest_for(&due.peer);
            // A list is of no use to a node that would neither dial nor recognize any node in it.
            if self.settings.gossip || digest.count > 0 {
                let count = if due.is_repair { 0 } else { digest.count };
                self.send_digest(now, route, GossipDigest { count, ..digest });
            }
        }
    }

    /// Sends the list if it differs. A peer that knows more is asked for its own instead.
    pub(crate) fn digest_received(&mut self, now: Time, route: Route, theirs: GossipDigest) {
        let Some(peer) = self.links.peer(route).cloned() else { return };
        let ours = self.digest_for(&peer);
        let differs = ours.sum != theirs.sum;
        if differs && ours.count < theirs.count {
            self.gossip.compare_soon(now, &peer);
        }
        let is_wanted = differs && (ours.count >= theirs.count || theirs.is_to_seed);
        // A new node waits for the answer of its seed, even if that is empty.
        let is_answered = is_wanted || theirs.is_to_seed;
        if !is_answered || !self.gossip.grant_list(now, &peer) {
            return;
        }
        let mut peers = Vec::new();
        if is_wanted {
            peers.extend(self.known_except(&peer).cloned());
        }
        // If the list is too long for one message, each answer has another part of it.
        self.rng.shuffle(&mut peers);
        peers.truncate(KNOWN_PEERS_MAX);
        let is_dialed = theirs.is_to_seed && self.discovery.known(&peer).is_some();
        let subscribers = if is_dialed { self.dialing_subscribers() } else { Vec::new() };
        let payload = self.authority.encode_gossip(&KnownPeers { peers }, &subscribers);
        self.links.push_system(now, route, Kind::Peers, &payload, &mut self.counters);
        if theirs.is_to_seed {
            self.announce(now, &peer, theirs.count <= ours.count / 2);
        }
    }

    /// The linked nodes of this site that have subscriptions, and only dial.
    fn dialing_subscribers(&self) -> Vec<NodeId> {
        let subscribers = self.peers.linked().filter(|(node, _, labels)| {
            let is_inside =
                !labels.contains_key(UPLINK_LABEL) && !labels.contains_key(VISITOR_LABEL);
            labels.contains_key(SUBSCRIBES_LABEL)
                && is_inside
                && has_tunnels(labels)
                && self.peers.address(node).is_none()
        });
        subscribers.take(KNOWN_PEERS_MAX).map(|(node, ..)| node.clone()).collect()
    }

    /// Tells the peers that only dial about a node, which cannot dial them, or else all peers.
    fn announce(&mut self, now: Time, node: &NodeId, is_to_all: bool) {
        let Some(known) = self.discovery.known(node).cloned() else { return };
        let message = System::Peers(KnownPeers { peers: vec![known] });
        let mut routes = Vec::new();
        for peer in self.gossip.partners() {
            let is_told = peer != node && (is_to_all || self.peers.address(peer).is_none());
            if is_told && let Some((_, route)) = self.peers.route(peer.as_str()) {
                routes.push(route);
            }
        }
        for route in routes {
            self.send_system(now, route, &message);
        }
    }

    /// Neither end of a link lists itself, so both leave out the other.
    fn known_except<'a>(&'a self, peer: &'a NodeId) -> impl Iterator<Item = &'a KnownPeer> {
        let others = self.discovery.entries().filter(move |known| known.node != *peer);
        others.filter(|known| self.peers.route(known.node.as_str()).is_some())
    }

    fn digest_for(&self, peer: &NodeId) -> GossipDigest {
        let mut digest = GossipDigest::default();
        for known in self.known_except(peer) {
            // Incarnations are random, so their sum identifies the set, in any order.
            digest.sum = digest.sum.wrapping_add(known.incarnation.0);
            digest.count += 1;
        }
        digest
    }

    fn send_digest(&mut self, now: Time, route: Route, digest: GossipDigest) {
        let payload = digest.encode();
        self.links.push_system(now, route, Kind::Peers, &payload, &mut self.counters);
    }
}

/// How long a comparison waits for further joins, and the least time between two.
const DEBOUNCE: Duration = Duration::from_millis(100);
const GAP: Duration = Duration::from_millis(250);
/// The longest time between two comparisons, which repair whatever was missed.
const REPAIR_INTERVAL: Duration = Duration::from_secs(12);
/// The same for a node that dials only its seeds. Its list always differs from those of its peers,
/// which only show it whether two processes have one name.
const SEEDS_ONLY_INTERVAL: Duration = Duration::from_secs(60);
/// How long others may take to notice that a node is gone.
const LOSS_WAIT: Duration = Duration::from_millis(1_500);
/// The least time between two lists for one peer.
const LIST_GAP: Duration = Duration::from_millis(50);

/// The peers that understand digests, and the comparisons that are due.
#[derive(Debug, Default)]
pub(crate) struct Gossip {
    repair_interval: Duration,
    partners: SmallMap<NodeId, GossipPartner>,
    /// The peer to compare with next, and when.
    next: Option<(NodeId, Time)>,
    not_before: Time,
    repair_at: Option<Time>,
}

#[derive(Debug, Default)]
struct GossipPartner {
    /// Whether its list is worth asking for: it listens, and is trusted.
    is_source: bool,
    next_list: Time,
}

/// A comparison to start.
#[derive(Debug)]
struct DueComparison {
    peer: NodeId,
    /// Whether the peer's list is wanted even if it is shorter.
    is_repair: bool,
}

impl Gossip {
    pub(crate) fn new(dials_gossiped: bool) -> Self {
        let repair_interval = if dials_gossiped { REPAIR_INTERVAL } else { SEEDS_ONLY_INTERVAL };
        Self { repair_interval, ..Self::default() }
    }

    fn joined(&mut self, now: Time, peer: &NodeId, is_source: bool) {
        self.partners.entry(peer.clone()).or_default().is_source = is_source;
        if is_source {
            self.repair_at.get_or_insert(now + self.repair_interval / 2);
            self.compare_soon(now, peer);
        }
    }

    pub(crate) fn left(&mut self, peer: &NodeId) {
        self.partners.remove(peer);
    }

    pub(crate) fn is_partner(&self, peer: &NodeId) -> bool {
        self.partners.contains_key(peer)
    }

    fn partners(&self) -> impl Iterator<Item = &NodeId> {
        self.partners.keys()
    }

    /// Makes this peer the next to compare with, if it is a source.
    fn compare_soon(&mut self, now: Time, peer: &NodeId) {
        if !self.partners.get(peer).is_some_and(|partner| partner.is_source) {
            return;
        }
        // A planned comparison keeps its time, so that a series of joins cannot postpone it.
        let at = match &self.next {
            Some((_, planned)) => *planned,
            None => (now + DEBOUNCE).max(self.not_before),
        };
        self.next = Some((peer.clone(), at));
    }

    /// Compares soon after a lost link, to learn whether others still have one to that node.
    pub(crate) fn repair_soon(&mut self, now: Time) {
        self.repair_at = self.repair_at.map(|at| at.min(now + LOSS_WAIT));
    }

    /// Whether a peer may be sent the list now.
    fn grant_list(&mut self, now: Time, peer: &NodeId) -> bool {
        let Some(partner) = self.partners.get_mut(peer) else { return false };
        if now < partner.next_list {
            return false;
        }
        partner.next_list = now + LIST_GAP;
        true
    }

    fn poll(&mut self, now: Time, rng: &mut fastrand::Rng) -> Option<DueComparison> {
        if let Some((peer, _)) = self.next.take_if(|(_, at)| *at <= now) {
            self.not_before = now + GAP;
            return Some(DueComparison { peer, is_repair: false });
        }
        self.repair_at.take_if(|at| *at <= now)?;
        let sources = self.partners.iter().filter(|(_, partner)| partner.is_source);
        // Without a source, the repairs pause until one joins.
        let (peer, _) = rng.choice(Vec::from_iter(sources))?;
        let peer = peer.clone();
        self.repair_at = Some(now + jitter(self.repair_interval, rng.f64()));
        Some(DueComparison { peer, is_repair: true })
    }

    pub(crate) fn poll_timeout(&self) -> Option<Time> {
        earliest(self.next.as_ref().map(|(_, at)| *at), self.repair_at)
    }
}
