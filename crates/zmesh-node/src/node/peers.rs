//! The peer table: who has joined, over which links, and with which labels; and who is reached through whom.
//!
//! Routing relies on this table alone: a node is routable exactly while it is in here. Pure.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::event::Direction;
use super::route::{Candidate, Filter};
use crate::id::{Incarnation, NodeId};
use crate::link::greeting::PeerInfo;
use crate::protocol::system::Labels;
use crate::transport::{Address, LinkId, Route, RoutingId};

/// The label by which a node says that it understands messages of the module `publish`. Its value is the
/// incarnation, so that they reach no other one. Every key may announce it.
pub(crate) const PUBLISH_LABEL: &str = "_publish";
/// The label by which a node that dials another site says so. Every key may announce it.
pub(crate) const UPLINK_LABEL: &str = "_site.uplink";
/// The label of a node that comes for a moment to ask something, such as a command. Other sites do not hear of it.
/// Every key may announce it.
pub(crate) const VISITOR_LABEL: &str = "_site.visitor";
/// The label by which a node says that it has subscriptions, and will tell publishers which.
pub(crate) const SUBSCRIBES_LABEL: &str = "_publish.subscribes";

#[derive(Debug)]
struct Peer {
    upstream: Option<(LinkId, Incarnation)>,
    downstream: Option<(RoutingId, Incarnation)>,
    address: Option<Address>,
    labels: Labels,
    /// The life that announced the labels.
    labels_of: Incarnation,
    in_flight: usize,
    far: Option<Far>,
}

/// A node that has no link to this one, and is reached through another.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(crate) struct Far {
    /// The linked node that leads there.
    pub(crate) via: NodeId,
    pub(crate) incarnation: Incarnation,
    /// How many nodes pass a message on, `via` included.
    pub(crate) hops: u8,
    pub(crate) labels: Labels,
}

/// A linked node as the module `site` sees it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Linked<'a> {
    pub(crate) node: &'a NodeId,
    pub(crate) life: Incarnation,
    pub(crate) labels: &'a Labels,
    /// The address of another site that was dialed, if that is what the link is for.
    pub(crate) uplink: Option<&'a Address>,
    /// Where it can be dialed.
    pub(crate) address: Option<&'a Address>,
}

/// What [`Peers::set_far`] has changed for those who look for nodes.
#[derive(Debug, Eq, PartialEq)]
pub(crate) enum FarChange {
    None,
    Appeared { labels: Labels },
    Relabeled { labels: Labels },
    Vanished,
}

/// A node that is reached through another one. See [`Node::reachable`](super::Node::reachable).
#[derive(Clone, Debug, Eq, PartialEq, serde::Serialize)]
#[non_exhaustive]
pub struct FarView {
    /// Its name.
    pub node: NodeId,
    /// Its incarnation.
    pub incarnation: Incarnation,
    /// The linked node that leads there.
    pub via: NodeId,
    /// How many nodes pass a message on, `via` included.
    pub hops: u8,
    /// Its labels.
    pub labels: Labels,
    /// Our requests that it has not answered.
    pub in_flight: usize,
}

/// See the [module](self).
#[derive(Debug, Default)]
pub(crate) struct Peers {
    peers: BTreeMap<NodeId, Peer>,
    /// How many of them are reached through others, or would be without their links.
    far: usize,
    revision: u64,
}

/// A label and its value: what a peer has to announce to be sent a message.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(crate) struct Announced {
    pub(crate) label: Arc<str>,
    pub(crate) value: Arc<str>,
}

/// One peer as it is shown to people and programs.
#[derive(Clone, Debug, Eq, PartialEq, serde::Serialize)]
pub struct PeerView {
    /// Its name.
    pub node: NodeId,
    /// Its incarnation.
    pub incarnation: Incarnation,
    /// Where it can be dialed, if it listens.
    pub address: Option<Address>,
    /// By which kinds of link it has joined.
    pub directions: Vec<Direction>,
    /// Its labels.
    pub labels: Labels,
    /// Our requests that it has not answered.
    pub in_flight: usize,
    /// Messages that wait in our queue to it.
    pub queued: usize,
}

impl Peers {
    pub(crate) fn joined(&mut self, route: Route, info: PeerInfo) {
        let peer = self.peers.entry(info.node).or_insert_with(|| Peer::new(info.incarnation));
        self.revision += 1;
        match route {
            Route::Downstream(routing_id) => {
                peer.downstream = Some((routing_id, info.incarnation));
            }
            Route::Upstream(link) => peer.upstream = Some((link, info.incarnation)),
        }
        peer.address = info.address.or_else(|| peer.address.take());
        (peer.labels, peer.labels_of) = (info.labels, info.incarnation);
    }

    /// A link has left; returns the incarnation of the peer that it belonged to.
    pub(crate) fn left(&mut self, node: &NodeId, route: Route) -> Incarnation {
        let Some(peer) = self.peers.get_mut(node) else { return Incarnation::UNKNOWN };
        self.revision += 1;
        let incarnation = match route {
            Route::Downstream(id) => {
                peer.downstream.take_if(|(known, _)| *known == id).map(|l| l.1)
            }
            Route::Upstream(link) => {
                peer.upstream.take_if(|(known, _)| *known == link).map(|l| l.1)
            }
        };
        match (peer.is_linked(), &peer.far) {
            (true, _) => {}
            (false, None) => drop(self.peers.remove(node)),
            (false, Some(far)) => {
                (peer.labels, peer.labels_of) = (far.labels.clone(), far.incarnation);
                peer.address = None;
            }
        }
        incarnation.unwrap_or(Incarnation::UNKNOWN)
    }

    /// Stores changed labels; returns whether they differ from the known ones.
    pub(crate) fn relabeled(&mut self, info: &PeerInfo) -> bool {
        let Some(peer) = self.peers.get_mut(&info.node) else { return false };
        // A former life may have had something to say, which arrives after the next one has joined.
        let changed = peer.labels_of == info.incarnation && peer.labels != info.labels;
        if changed {
            peer.labels.clone_from(&info.labels);
            self.revision += 1;
        }
        changed
    }

    /// Takes through whom a node is reached that has no link; none if through nobody. What a linked node announces
    /// by itself counts more.
    pub(crate) fn set_far(&mut self, node: &NodeId, far: Option<Far>) -> FarChange {
        let Some(far) = far else {
            let Some(peer) = self.peers.get_mut(node) else { return FarChange::None };
            if peer.far.take().is_none() {
                return FarChange::None;
            }
            self.far -= 1;
            if peer.is_linked() {
                return FarChange::None;
            }
            self.peers.remove(node);
            self.revision += 1;
            return FarChange::Vanished;
        };
        let is_known = self.peers.contains_key(node);
        let peer = self.peers.entry(node.clone()).or_insert_with(|| Peer::new(far.incarnation));
        let labels = far.labels.clone();
        let incarnation = far.incarnation;
        self.far += usize::from(peer.far.replace(far).is_none());
        if peer.is_linked() {
            return FarChange::None;
        }
        let is_same = peer.labels == labels;
        let is_new = !is_known || peer.labels_of != incarnation;
        if is_new || !is_same {
            self.revision += 1;
        }
        (peer.labels, peer.labels_of) = (labels.clone(), incarnation);
        match (is_new, is_same) {
            (true, _) => FarChange::Appeared { labels },
            (false, false) => FarChange::Relabeled { labels },
            (false, true) => FarChange::None,
        }
    }

    /// Where a message to this node goes first, and the incarnation that it is for.
    pub(crate) fn way(&self, node: &str) -> Option<(&NodeId, Route, Incarnation)> {
        let (node, peer) = self.peers.get_key_value(node)?;
        if let (Some(route), Some(life)) = (peer.route(), peer.linked_life()) {
            return Some((node, route, life));
        }
        let far = peer.far.as_ref()?;
        Some((node, self.peers.get(&far.via)?.route()?, far.incarnation))
    }

    /// Whether a node announces a label.
    pub(crate) fn has_label(&self, node: &NodeId, name: &str) -> bool {
        self.peers.get(node).is_some_and(|peer| peer.labels.contains_key(name))
    }

    /// What a node announces.
    pub(crate) fn labels(&self, node: &NodeId) -> Labels {
        self.peers.get(node).map(|peer| peer.labels.clone()).unwrap_or_default()
    }

    /// The linked node that leads to one without a link.
    pub(crate) fn via(&self, node: &NodeId) -> Option<&NodeId> {
        Some(&self.peers.get(node)?.far.as_ref()?.via)
    }

    /// Whether some nodes are further away than others.
    pub(crate) fn has_far(&self) -> bool {
        self.far > 0
    }

    /// Nodes that are reached through others.
    pub(crate) fn far(&self) -> impl Iterator<Item = FarView> {
        let far = self.peers.iter().filter(|(_, peer)| !peer.is_linked());
        far.filter_map(|(node, peer)| {
            let far = peer.far.as_ref()?;
            Some(FarView {
                node: node.clone(),
                incarnation: far.incarnation,
                via: far.via.clone(),
                hops: far.hops,
                labels: far.labels.clone(),
                in_flight: peer.in_flight,
            })
        })
    }

    /// Linked nodes, with their incarnations and labels.
    pub(crate) fn linked(&self) -> impl Iterator<Item = (&NodeId, Incarnation, &Labels)> {
        self.peers.iter().filter_map(|(node, peer)| Some((node, peer.linked_life()?, &peer.labels)))
    }

    /// Changes whenever a peer joins, leaves or announces something else.
    pub(crate) fn revision(&self) -> u64 {
        self.revision
    }

    /// Joined peers with their labels, sorted by id. A peer that is linked with two incarnations is left out
    /// while a message would reach another one than that of the labels.
    pub(crate) fn announcing(&self) -> impl Iterator<Item = (&NodeId, &Labels)> {
        let known = self.peers.iter().filter(|(_, peer)| peer.reached() == Some(peer.labels_of));
        known.map(|(node, peer)| (node, &peer.labels))
    }

    /// Whether the very life of a peer that a message would reach announces this; none if there is no
    /// such peer.
    pub(crate) fn announces(&self, node: &str, announced: &Announced) -> Option<bool> {
        let peer = self.peers.get(node)?;
        let value = peer.labels.get(&*announced.label);
        let is_same = value.is_some_and(|value| **value == *announced.value);
        Some(is_same && peer.reached() == Some(peer.labels_of))
    }

    /// The peer with this id and the route to it. A link that we dialed is preferred, since it has its own
    /// queue in the transport.
    pub(crate) fn route(&self, node: &str) -> Option<(&NodeId, Route)> {
        let (node, peer) = self.peers.get_key_value(node)?;
        Some((node, peer.route()?))
    }

    /// The incarnation that has joined by this very route.
    pub(crate) fn incarnation(&self, node: &NodeId, route: Route) -> Option<Incarnation> {
        let peer = self.peers.get(node)?;
        match route {
            Route::Downstream(id) => {
                peer.downstream.filter(|(known, _)| *known == id).map(|(_, inc)| inc)
            }
            Route::Upstream(link) => {
                peer.upstream.filter(|(known, _)| *known == link).map(|(_, inc)| inc)
            }
        }
    }

    /// Nodes that match, linked or not, in the order of their ids.
    pub(crate) fn matching<'a>(
        &'a self,
        filter: &'a Filter,
    ) -> impl Iterator<Item = Candidate<'a>> {
        let candidates = self.peers.iter().map(|(node, peer)| Candidate {
            node,
            labels: &peer.labels,
            up: peer.upstream.is_some(),
            down: peer.downstream.is_some(),
            in_flight: peer.in_flight,
        });
        candidates.filter(|candidate| filter.accepts(candidate))
    }

    /// One route to every joined peer.
    pub(crate) fn routes(&self) -> Vec<Route> {
        self.peers.keys().filter_map(|node| Some(self.route(node.as_str())?.1)).collect()
    }

    pub(crate) fn request_started(&mut self, node: &NodeId) {
        if let Some(peer) = self.peers.get_mut(node) {
            peer.in_flight += 1;
        }
    }

    pub(crate) fn request_ended(&mut self, node: &NodeId) {
        if let Some(peer) = self.peers.get_mut(node) {
            peer.in_flight = peer.in_flight.saturating_sub(1);
        }
    }

    /// The links of a node to other incarnations than this one.
    pub(crate) fn others(&self, node: &NodeId, incarnation: Incarnation) -> Vec<Route> {
        let Some(peer) = self.peers.get(node) else { return Vec::new() };
        let upstream = peer.upstream.map(|(link, of)| (Route::Upstream(link), of));
        let downstream = peer.downstream.map(|(id, of)| (Route::Downstream(id), of));
        let links = upstream.into_iter().chain(downstream);
        links.filter(|(_, of)| *of != incarnation).map(|(route, _)| route).collect()
    }

    /// The linked incarnation of this node.
    pub(crate) fn reached(&self, node: &NodeId) -> Option<Incarnation> {
        self.peers.get(node).and_then(Peer::linked_life)
    }

    /// Where a node can be dialed, if it has joined and listens.
    pub(crate) fn address(&self, node: &NodeId) -> Option<&Address> {
        self.peers.get(node)?.address.as_ref()
    }

    /// How many peers have joined.
    pub(crate) fn len(&self) -> usize {
        self.peers.values().filter(|peer| peer.is_linked()).count()
    }

    /// One of the [`views`](Self::views).
    pub(crate) fn view(&self, node: &str, queued: impl Fn(Route) -> usize) -> Option<PeerView> {
        let (node, peer) = self.peers.get_key_value(node)?;
        peer.is_linked().then(|| peer.view(node, &queued))
    }

    /// Every joined peer; `queued` returns how many messages wait on a route.
    pub(crate) fn views(&self, queued: impl Fn(Route) -> usize) -> Vec<PeerView> {
        let linked = self.peers.iter().filter(|(_, peer)| peer.is_linked());
        linked.map(|(node, peer)| peer.view(node, &queued)).collect()
    }
}

impl Peer {
    fn new(labels_of: Incarnation) -> Self {
        Self {
            upstream: None,
            downstream: None,
            address: None,
            labels: Labels::new(),
            labels_of,
            in_flight: 0,
            far: None,
        }
    }

    fn is_linked(&self) -> bool {
        self.upstream.is_some() || self.downstream.is_some()
    }

    fn route(&self) -> Option<Route> {
        let upstream = self.upstream.map(|(link, _)| Route::Upstream(link));
        upstream.or_else(|| self.downstream.map(|(id, _)| Route::Downstream(id)))
    }

    /// The life at the other end of [`route`](Self::route).
    fn linked_life(&self) -> Option<Incarnation> {
        let upstream = self.upstream.map(|(_, incarnation)| incarnation);
        upstream.or_else(|| self.downstream.map(|(_, incarnation)| incarnation))
    }

    /// The life that a message reaches.
    fn reached(&self) -> Option<Incarnation> {
        self.linked_life().or_else(|| self.far.as_ref().map(|far| far.incarnation))
    }

    fn view(&self, node: &NodeId, queued: &impl Fn(Route) -> usize) -> PeerView {
        let upstream =
            self.upstream.map(|(link, inc)| (Direction::Upstream, Route::Upstream(link), inc));
        let downstream =
            self.downstream.map(|(id, inc)| (Direction::Downstream, Route::Downstream(id), inc));
        let links: Vec<_> = upstream.into_iter().chain(downstream).collect();
        PeerView {
            node: node.clone(),
            incarnation: links.first().map_or(Incarnation::UNKNOWN, |link| link.2),
            address: self.address.clone(),
            directions: links.iter().map(|link| link.0).collect(),
            labels: self.labels.clone(),
            in_flight: self.in_flight,
            queued: links.iter().map(|link| queued(link.1)).sum(),
        }
    }
}
