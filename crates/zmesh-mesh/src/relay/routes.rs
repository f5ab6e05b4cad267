//! How a message reaches its node: on a link, or in a tunnel.
//!
//! The `site` module learns the routes from relays and hubs, and sets them with
//! [`Core::set_remote`]. This file also decides when a node needs them.

use std::collections::BTreeSet;
use std::time::Duration;

use zmesh_base::{NodeId, Time};
use zmesh_protocol::labels::{LABELS_MAX, Labels};
use zmesh_protocol::replica::labels::MEMBERS_LABEL;
use zmesh_transport::transport::Route;

use crate::core::Core;
use crate::event::Event;
use crate::event::unlinked::Unlinked;
use crate::message::peer_choice::sticky_weight;
use crate::peers::{
    FarView, IDENTITY_LABEL, LEADS_LABEL, LISTENS_LABEL, Linked, RELAYED_LABEL, RELAYS_LABEL,
    Remote, RemoteChange, UNLINKED_LABEL, has_tunnels,
};
use crate::rights::permissions::Behalf;
use crate::wire::system::KnownPeers;

/// How long after a join the node's messages wait for the first routes of a relay.
const ROUTES_WAIT: Duration = Duration::from_secs(1);
/// How many neighbours a node with missing links asks to relay.
const RELAYS_ASKED: usize = 3;
/// What the subjects of the site protocol start with.
pub(crate) const SITE_PREFIX: &str = "_site.";

impl<T> Core<T> {
    /// Updates the routes to remote nodes; `None` removes a route.
    pub(crate) fn set_remote(&mut self, now: Time, changes: Vec<(NodeId, Option<Remote>)>) {
        if self.authority.policy().is_enforced() {
            // The identity of a remote node depends on the neighbour that speaks for it.
            self.peers.revise();
        }
        for (node, remote) in changes {
            if self.is_itself(node.as_str()) {
                continue;
            }
            let via = remote.as_ref().map(|remote| remote.via.clone());
            let change = self.peers.set_remote(&node, remote);
            self.reroute_tunnels(now, Some(&node));
            let event = match change {
                RemoteChange::None => continue,
                RemoteChange::Appeared { labels } => {
                    let Some(via) = via else { continue };
                    Event::NodeReachable { node, via, labels }
                }
                RemoteChange::Relabeled { labels } => Event::PeerLabels { peer: node, labels },
                RemoteChange::Vanished => {
                    self.lose(&node, false);
                    Event::NodeUnreachable { node }
                }
            };
            self.event(event);
        }
    }

    /// The remote nodes, each with the path that its messages take now.
    pub(crate) fn reachable(&self) -> Vec<FarView> {
        let current = |mut view: FarView| {
            if let Some((link, relays)) = self.tunnels.current_path(&view.node)
                && let Some(via) = self.links.peer(link)
            {
                view.via = via.clone();
                view.hops = u8::try_from(relays).unwrap_or(u8::MAX);
            }
            view
        };
        self.peers.remote().map(current).collect()
    }

    /// The node with this name, and the link or tunnel for a message with this subject.
    #[inline(always)]
    pub(crate) fn route_to(
        &mut self,
        now: Time,
        to: &str,
        subject: &str,
    ) -> Option<(NodeId, Route)> {
        if let Some((peer, route)) = self.peers.direct(to) {
            return Some((peer.clone(), route));
        }
        self.indirect_route_to(now, to, subject)
    }

    /// Like [`route_to`](Self::route_to), for a node without a direct link that is in use.
    #[inline]
    pub(crate) fn indirect_route_to(
        &mut self,
        now: Time,
        to: &str,
        subject: &str,
    ) -> Option<(NodeId, Route)> {
        // The site protocol concerns the link itself, even if that is surplus.
        let is_for_link = subject.starts_with(SITE_PREFIX);
        let found = if is_for_link { self.peers.route(to) } else { self.tunnels.route(to) };
        let (peer, route) = match found {
            Some(found) => found,
            None if is_for_link => return None,
            None => self.link_or_tunnel(now, to)?,
        };
        Some((peer.clone(), route))
    }

    /// Like [`queue_to`](Self::queue_to), but dials a tunnel if there is none.
    pub(super) fn link_or_tunnel(&mut self, now: Time, to: &str) -> Option<(&NodeId, Route)> {
        if self.queue_to(to).is_none() {
            self.dial_tunnel(now, to);
        }
        self.queue_to(to)
    }

    /// The link or the tunnel that takes the messages to a node.
    pub(crate) fn queue_to(&self, to: &str) -> Option<(&NodeId, Route)> {
        self.peers.direct(to).or_else(|| self.tunnels.route(to))
    }

    // ---- the need for relays ---------------------------------------------------------------

    /// Whether this node has replicas. Members need links to each other, and other nodes ask for
    /// their own routes, so a member never does.
    pub(crate) fn is_member(&self) -> bool {
        self.settings.identity.labels.contains_key(MEMBERS_LABEL)
    }

    /// Records the nodes in gossip that this one may dial, and has no link to.
    pub(crate) fn note_unreached(&mut self, now: Time, known: &KnownPeers) {
        for peer in &known.peers {
            let is_reached = self.is_itself(peer.node.as_str())
                || self.peers.route(peer.node.as_str()).is_some();
            let may_dial = || {
                self.authority.is_open() || self.authority.trust().may_dial(&peer.address).is_ok()
            };
            if !is_reached
                && !self.is_member()
                && may_dial()
                && !self.discovery.is_avoided(&peer.address)
            {
                self.unreached.listed(now, &peer.node);
            }
        }
    }

    /// Records the subscribers that a seed has named. They cannot be dialed, so the first messages of
    /// a node that follows no relay wait until they have dialed it.
    pub(crate) fn expect_dialers(&mut self, now: Time, subscribers: &[NodeId]) {
        for node in subscribers {
            if !self.is_member()
                && !self.is_hidden_service()
                && self.peers.id(node.as_str()).is_none()
            {
                self.unreached.listed(now, node);
            }
        }
    }

    /// Whether this node follows relays from its start. With keys, it cannot tell whether others
    /// gossip its address.
    pub(crate) fn follows_relays(&self) -> bool {
        self.settings.identity.address.is_none()
            || self.is_hidden_service()
            || !self.authority.is_open() && !self.is_member()
    }

    /// The neighbours to ask, of those that are `able`. All nodes rank them alike, so that few relay.
    pub(crate) fn best_relays(&self, able: impl Fn(&NodeId, &Labels) -> bool) -> Vec<NodeId> {
        let able = self.peers.linked().filter(|(node, _, labels)| {
            able(node, labels) && self.peers.address(node).is_some() && self.has_peer_role(node)
        });
        let mut able = Vec::from_iter(able);
        able.sort_by_key(|(node, _, labels)| {
            let is_service = labels.contains_key(RELAYED_LABEL);
            (!labels.contains_key(MEMBERS_LABEL), is_service, sticky_weight(&[], node))
        });
        able.into_iter().take(RELAYS_ASKED).map(|(node, ..)| node.clone()).collect()
    }

    /// Announces which neighbours should relay for this node, while it misses links.
    pub(crate) fn check_unreached(&mut self, now: Time) {
        let is_routed = |node: &NodeId| self.peers.via(node).is_some();
        let last_joined = self.isolation.last_joined();
        let Some(misses_links) = self.unreached.poll(now, last_joined, is_routed) else { return };
        let needs_relays = misses_links && !self.is_member();
        let relays = self.best_relays(|_, labels| has_tunnels(labels));
        let names = Vec::from_iter(relays.iter().map(NodeId::as_str));
        let mut labels = self.settings.identity.labels.clone();
        labels.remove(UNLINKED_LABEL);
        if needs_relays && labels.len() < LABELS_MAX {
            labels.insert(UNLINKED_LABEL.to_owned(), names.join(" "));
        }
        if labels != self.settings.identity.labels {
            self.set_labels(now, labels);
        }
    }

    /// Until when a node that has just started waits for a link or a route to those that its seed lists.
    pub(crate) fn awaits_unreached(&self, now: Time) -> Option<Time> {
        let until = self.isolation.starting_until(now)?;
        let is_any_missing = self.unreached.nodes().any(|node| self.peers.via(node).is_none());
        is_any_missing.then_some(until)
    }

    /// Until when a node waits for the nodes that its seed lists, and for the routes of a linked relay.
    /// Neither a member nor the first node of a mesh joins through a seed.
    pub(crate) fn awaits_relay(&self, now: Time) -> Option<Time> {
        let identity = &self.settings.identity;
        let is_hidden = identity.address.is_none() || self.is_hidden_service();
        if !is_hidden && (self.is_member() || !self.discovery.has_seeds()) {
            return None;
        }
        let starting = self.isolation.starting_until(now);
        if self.is_listing(now) || self.awaits_unreached(now).is_some() {
            return starting;
        }
        let has_sent_routes = |(node, _): (&NodeId, &str)| self.peers.has_routes_from(node);
        // A neighbour that leads to other sites has routes for every node, whether hidden or not.
        if starting.is_some() && !self.linked_with(LEADS_LABEL).all(has_sent_routes) {
            return starting;
        }
        // A hidden node depends on routes, so it also waits after each later join.
        let after_join = is_hidden.then(|| self.isolation.last_joined() + ROUTES_WAIT);
        let until = starting.max(after_join)?;
        if until <= now || self.linked_with(RELAYS_LABEL).any(has_sent_routes) {
            return None;
        }
        // A relay whose label names only this node has no routes to offer.
        let is_offered =
            self.linked_with(RELAYS_LABEL).any(|(_, relayed)| relayed != identity.node.as_str());
        (is_offered && self.follows_relays()).then_some(until)
    }

    /// Whether a new node still waits for the list of its seed, or has yet to dial the nodes on it.
    fn is_listing(&self, now: Time) -> bool {
        if self.isolation.listing_until(now).is_none() {
            return false;
        }
        self.isolation.awaits_list
            || self.discovery.has_unlinked_finds()
            || self.unlinked(now).iter().any(Unlinked::is_untried)
    }

    /// The linked nodes that have a label, each with its value.
    fn linked_with(&self, label: &'static str) -> impl Iterator<Item = (&NodeId, &str)> {
        let linked = self.peers.linked();
        linked.filter_map(move |(node, _, labels)| Some((node, labels.get(label)?.as_str())))
    }

    /// Makes a service use relays even if it listens.
    pub(crate) fn hide_service(&mut self) {
        self.authority.is_hidden_service = self.settings.identity.address.is_some();
    }

    pub(crate) fn is_hidden_service(&self) -> bool {
        self.authority.is_hidden_service
    }

    pub(crate) fn set_routes_from(&mut self, neighbours: BTreeSet<NodeId>) {
        self.peers.set_routes_from(neighbours);
    }

    /// The labels that a relay adds to the route to a linked node of its site.
    pub(crate) fn relay_labels(&self, link: &Linked<'_>) -> Labels {
        let mut labels = Labels::new();
        let Some((_, route)) = self.peers.route(link.node.as_str()) else { return labels };
        if self.is_outside(route) {
            return labels;
        }
        if link.address.is_some() {
            let is_gossiped = self.discovery.known(link.node).is_some();
            labels.insert(LISTENS_LABEL.to_owned(), u8::from(is_gossiped).to_string());
        }
        if has_tunnels(link.labels) {
            let sender = self.cached(route, None, None);
            let identity = sender.identities().map_or("", Behalf::as_str);
            labels.insert(IDENTITY_LABEL.to_owned(), identity.to_owned());
        }
        labels
    }
}
