//! Exchanges digests and lists of the known nodes, as [`Gossip`](super::state::gossip::Gossip)
//! schedules them. A program without digests gets the lists of [discovery](crate::link::discovery).

use super::Core;
use crate::id::NodeId;
use crate::node::peers::{SUBSCRIBES_LABEL, UPLINK_LABEL, VISITOR_LABEL, has_tunnels};
use crate::protocol::envelope::Kind;
use crate::protocol::system::{GossipDigest, KNOWN_PEERS_MAX, KnownPeer, KnownPeers, System};
use crate::time::Time;
use crate::transport::Route;

impl<T> Core<T> {
    /// Handles the join of a peer that understands digests.
    pub(super) fn partner_joined(&mut self, now: Time, route: Route, peer: &NodeId) {
        let is_trusted = self.is_trusted(self.key(route));
        let is_seed = self.dialed_address(route).is_some_and(|it| self.discovery.is_seed(&it));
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

    pub(super) fn compare_lists(&mut self, now: Time) {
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
    pub(super) fn digest_received(&mut self, now: Time, route: Route, theirs: GossipDigest) {
        let Some(peer) = self.links.peer(route).cloned() else { return };
        let ours = self.digest_for(&peer);
        let differs = ours.sum != theirs.sum;
        if differs && ours.count < theirs.count {
            self.gossip.compare_soon(now, &peer);
        }
        let is_wanted = differs && (ours.count >= theirs.count || theirs.is_to_seed);
        if !((is_wanted || theirs.is_to_seed) && self.gossip.grant_list(now, &peer)) {
            return;
        }
        // A new node waits for the answer of its seed, even if that is empty.
        let mut peers = Vec::from_iter(self.known_except(&peer).filter(|_| is_wanted).cloned());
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
                [UPLINK_LABEL, VISITOR_LABEL].iter().all(|it| !labels.contains_key(*it));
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
        let others = self.gossip.partners().filter(|peer| *peer != node);
        let others = others.filter(|peer| is_to_all || self.peers.address(peer).is_none());
        let routes = others.filter_map(|peer| Some(self.peers.route(peer.as_str())?.1));
        for route in Vec::from_iter(routes) {
            self.send_system(now, route, &message);
        }
    }

    /// Neither end of a link lists itself, so both leave out the other.
    fn known_except<'a>(&'a self, peer: &'a NodeId) -> impl Iterator<Item = &'a KnownPeer> {
        let others = self.discovery.entries().filter(move |known| known.node != *peer);
        others.filter(|known| self.peers.route(known.node.as_str()).is_some())
    }

    fn digest_for(&self, peer: &NodeId) -> GossipDigest {
        self.known_except(peer).fold(GossipDigest::default(), |digest, known| GossipDigest {
            sum: digest.sum.wrapping_add(known.incarnation.0),
            count: digest.count + 1,
            ..digest
        })
    }

    fn send_digest(&mut self, now: Time, route: Route, digest: GossipDigest) {
        let payload = digest.encode();
        self.links.push_system(now, route, Kind::Peers, &payload, &mut self.counters);
    }
}
