//! The peer table: joined peers with their links and labels, and routes to remote nodes.
//!
//! Routing relies only on this table: a node is routable exactly while it is in the table. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use zmesh_base::{Incarnation, NodeId};
use zmesh_protocol::labels::{LABELS_MAX, Labels};
use zmesh_transport::transport::{Address, LinkId, Route, RoutingId};

use crate::event::Direction;
use crate::link::identity::PeerInfo;
use crate::message::peer_choice::{Candidate, Filter};

/// The label of a node that supports pub/sub. Its value starts with the node's incarnation, so that
/// pub/sub messages cannot reach another incarnation. Keys of any role may announce it.
pub const PUBLISH_LABEL: &str = "_publish";
/// The word in the value of [`PUBLISH_LABEL`] that says that the node supports calls.
const CALLS_WORD: &str = "calls";
/// The word that says that the node follows the access policy.
const POLICY_WORD: &str = "policy";
/// The word that says that the node follows relays if it only dials.
const RELAYS_WORD: &str = "relays";
/// The word that says that the node supports tunnels.
const TUNNELS_WORD: &str = "tunnels";
/// The word that says that the node acknowledges publications.
const ACKS_WORD: &str = "acks";
/// The word that says that the node reads batches.
const BATCHES_WORD: &str = "batches";
/// The word that says that the node sets [`PUBLISHES_LABEL`] before it publishes.
const ANNOUNCES_WORD: &str = "announces";
/// The label of a node that misses links in its site. It names the neighbours that should relay.
pub(crate) const UNLINKED_LABEL: &str = "_publish.unlinked";
/// The label that a relay adds to the route to a node that listens: `1` if its address is gossiped.
pub(crate) const LISTENS_LABEL: &str = "_site.listens";
/// The label of a node that offers routes between those that only dial.
pub(crate) const RELAYS_LABEL: &str = "_site.relays";
/// The label of a node whose routes all its neighbours follow: it links its site to others, or relays
/// for a node that misses links.
pub(crate) const LEADS_LABEL: &str = "_site.leads";
/// The label of a relay with a subscriber to which it can offer no route.
pub const UNROUTED_LABEL: &str = "_site.legacy";
/// The label of a node whose allow-list has refused a route within its site.
pub const REFUSES_LABEL: &str = "_publish.refuses";
/// The label of a node that follows relays although it listens. Keys of any role may announce it.
pub(crate) const RELAYED_LABEL: &str = "_publish.relayed";
/// The label that a relay adds to such a route: the identity that it has verified, if any.
pub const IDENTITY_LABEL: &str = "_site.identity";
/// The label that a node announces when it dials another site. Keys of any role may announce it.
pub const UPLINK_LABEL: &str = "_site.uplink";
/// The label in which members and gateways announce their access policy. Only a peer's key may set it.
pub const POLICY_LABEL: &str = "_policy";
/// The label in which a hub announces its access policy. Only nodes that have dialed it read it.
pub const HUB_POLICY_LABEL: &str = "_policy.hub";
/// The label of a short-lived node, such as a CLI command. Such a node is not advertised to other
/// sites. Keys of any role may announce the label.
pub(crate) const VISITOR_LABEL: &str = "_site.visitor";
/// The label of a node that has subscriptions. Publishers briefly wait for its list of
/// subscriptions when it joins.
pub const SUBSCRIBES_LABEL: &str = "_publish.subscribes";
/// The label of a node that publishes. Subscribers open tunnels only to such nodes.
pub const PUBLISHES_LABEL: &str = "_publish.publishes";

/// The value of [`PUBLISH_LABEL`].
pub(crate) fn publish_label(incarnation: Incarnation) -> String {
    let words = [
        CALLS_WORD,
        POLICY_WORD,
        RELAYS_WORD,
        TUNNELS_WORD,
        ACKS_WORD,
        BATCHES_WORD,
        ANNOUNCES_WORD,
    ];
    format!("{incarnation} {}", words.join(" "))
}

/// Whether the node with these labels reads batches. Other programs that speak the wire protocol
/// need not.
pub fn has_batches(labels: &Labels) -> bool {
    has_word(labels, BATCHES_WORD)
}

/// Whether these labels show that their node has never published. One without space for a further
/// label cannot say so.
pub fn has_never_published(labels: &Labels) -> bool {
    !labels.contains_key(PUBLISHES_LABEL)
        && labels.len() < LABELS_MAX
        && has_word(labels, ANNOUNCES_WORD)
}

/// Whether the node with these labels takes part in routing: it has tunnels, follows relays and
/// answers the checks of silent links. Other programs that speak the wire protocol need not.
pub fn has_tunnels(labels: &Labels) -> bool {
    has_word(labels, TUNNELS_WORD)
}

/// Whether these are the labels of a release before 0.4.0. Other programs may leave out any word, or
/// the whole label, so a missing word alone proves nothing. Nor can 0.1.0, which announces no words,
/// be told from them.
pub(crate) fn is_outdated(labels: &Labels) -> bool {
    has_word(labels, CALLS_WORD) && has_word(labels, POLICY_WORD) && !has_word(labels, ACKS_WORD)
}

fn has_word(labels: &Labels, wanted: &str) -> bool {
    labels.get(PUBLISH_LABEL).is_some_and(|value| value.split(' ').any(|word| word == wanted))
}

#[derive(Debug)]
struct PeerEntry {
    upstream: Option<(LinkId, Incarnation)>,
    downstream: Option<(RoutingId, Incarnation)>,
    /// Whether messages stay on the downstream link, although there is an upstream one.
    keeps_downstream: bool,
    address: Option<Address>,
    labels: Labels,
    /// The incarnation that announced the labels.
    labels_of: Incarnation,
    load: PeerLoad,
    remote: Option<Remote>,
}

/// Counts the requests in flight to a node. Each holds a clone.
#[derive(Clone, Debug, Default)]
pub(crate) struct PeerLoad(Arc<()>);

impl PeerLoad {
    pub(crate) fn requests(&self) -> usize {
        Arc::strong_count(&self.0) - 1
    }
}

/// A remote node: it has no link to this node, and is reached through another.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(crate) struct Remote {
    /// The linked node through which it is reached.
    pub(crate) via: NodeId,
    pub(crate) incarnation: Incarnation,
    /// The number of relays, including `via`.
    pub(crate) hops: u8,
    /// The relays of each route, best first.
    pub(crate) paths: Vec<Vec<NodeId>>,
    pub(crate) labels: Labels,
}

/// A linked node as the module `site` sees it.
#[derive(Clone, Copy, Debug)]
pub struct Linked<'a> {
    /// The peer's id.
    pub node: &'a NodeId,
    pub(crate) incarnation: Incarnation,
    /// The labels that the peer announces.
    pub labels: &'a Labels,
    /// The dialed address, if the link is an uplink to another site.
    pub uplink: Option<&'a Address>,
    /// The node's listen address.
    pub(crate) address: Option<&'a Address>,
}

/// The visible effect of [`Peers::set_remote`].
#[derive(Debug, Eq, PartialEq)]
pub(crate) enum RemoteChange {
    None,
    Appeared { labels: Labels },
    Relabeled { labels: Labels },
    Vanished,
}

/// A remote node, which is reached through another node. See
/// [`Mesh::reachable`](crate::mesh::Mesh::reachable).
#[derive(Clone, Debug, Eq, PartialEq, serde::Serialize)]
#[non_exhaustive]
pub struct FarView {
    /// The node's name.
    pub node: NodeId,
    /// The node's incarnation.
    pub incarnation: Incarnation,
    /// The linked node through which it is reached.
    pub via: NodeId,
    /// The number of relays, including `via`.
    pub hops: u8,
    /// The node's labels.
    pub labels: Labels,
    /// The number of our requests in flight to the node.
    pub in_flight: usize,
    /// Why there is no direct link.
    pub reason: RelayReason,
}

/// Why messages to a node are relayed.
#[derive(Clone, Copy, Debug, Eq, PartialEq, serde::Deserialize, serde::Serialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum RelayReason {
    /// The node is in another site.
    OtherSite,
    /// The node does not listen, and has not dialed this one.
    NotListening,
    /// The node listens, but its identity is not discoverable, so nobody learns its address.
    NotDiscoverable,
    /// The node listens, but no connection to its address has come up.
    #[serde(other)]
    NotConnected,
}

impl RelayReason {
    fn of(labels: &Labels) -> Self {
        match labels.get(LISTENS_LABEL).map(String::as_str) {
            _ if !labels.contains_key(IDENTITY_LABEL) => Self::OtherSite,
            None => Self::NotListening,
            Some("0") => Self::NotDiscoverable,
            Some(_) => Self::NotConnected,
        }
    }
}

impl std::fmt::Display for RelayReason {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::OtherSite => "it is in another site",
            Self::NotListening => "it does not listen",
            Self::NotDiscoverable => "its identity is not discoverable",
            Self::NotConnected => "its address cannot be dialed",
        })
    }
}

/// All routable nodes, linked or remote.
#[derive(Debug, Default)]
pub(crate) struct Peers {
    peers: BTreeMap<NodeId, PeerEntry>,
    /// The number of nodes with an indirect route, including those that also have a link.
    remote: usize,
    /// The neighbours that have sent their routes.
    routes_from: BTreeSet<NodeId>,
    revision: u64,
}

/// A label and value that a peer must announce in order to be sent a message.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct RequiredLabel {
    /// The name of the label.
    pub label: Arc<str>,
    /// The value that the label must have.
    pub value: Arc<str>,
}

/// A point-in-time view of one peer.
#[derive(Clone, Debug, Eq, PartialEq, serde::Serialize)]
pub struct PeerView {
    /// The peer's name.
    pub node: NodeId,
    /// The peer's incarnation.
    pub incarnation: Incarnation,
    /// The peer's address, if it listens.
    pub address: Option<Address>,
    /// The directions of its joined links.
    pub directions: Vec<Direction>,
    /// The peer's labels.
    pub labels: Labels,
    /// The number of our requests in flight to the peer.
    pub in_flight: usize,
    /// The number of messages in our send queue to the peer.
    pub queued: usize,
}

impl Peers {
    /// Adds a link. If the node's first link `is_in_use`, messages stay on that. Otherwise they
    /// could overtake those in flight.
    pub(crate) fn joined(&mut self, route: Route, info: PeerInfo, is_in_use: bool) {
        let peer = self.peers.entry(info.node).or_insert_with(|| PeerEntry::new(info.incarnation));
        self.revision += 1;
        peer.keeps_downstream = is_in_use && matches!(peer.route(), Some(Route::Downstream(_)));
        match route {
            Route::Downstream(routing_id) => {
                peer.downstream = Some((routing_id, info.incarnation));
            }
            Route::Upstream(link) => peer.upstream = Some((link, info.incarnation)),
        }
        peer.address = info.address.or_else(|| peer.address.take());
        peer.labels = info.labels;
        peer.labels_of = info.incarnation;
    }

    /// Removes a link that has left, and returns the peer's incarnation on that link.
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
        peer.keeps_downstream &= peer.downstream.is_some();
        match (peer.is_linked(), &peer.remote) {
            (true, _) => {}
            (false, None) => drop(self.peers.remove(node)),
            (false, Some(remote)) => {
                peer.labels = remote.labels.clone();
                peer.labels_of = remote.incarnation;
                peer.address = None;
            }
        }
        incarnation.unwrap_or(Incarnation::UNKNOWN)
    }

    /// Stores changed labels; returns whether they differ from the known ones.
    pub(crate) fn relabeled(&mut self, info: &PeerInfo) -> bool {
        let Some(peer) = self.peers.get_mut(&info.node) else { return false };
        // An update from a previous incarnation may arrive after the next one has joined.
        let changed = peer.labels_of == info.incarnation && peer.labels != info.labels;
        if changed {
            peer.labels.clone_from(&info.labels);
            self.revision += 1;
        }
        changed
    }

    /// Sets or removes the indirect route to a node. If the node is also linked, the labels and
    /// incarnation from the link take precedence.
    pub(crate) fn set_remote(&mut self, node: &NodeId, remote: Option<Remote>) -> RemoteChange {
        let Some(remote) = remote else {
            let Some(peer) = self.peers.get_mut(node) else { return RemoteChange::None };
            if peer.remote.take().is_none() {
                return RemoteChange::None;
            }
            self.remote -= 1;
            if peer.is_linked() {
                return RemoteChange::None;
            }
            self.peers.remove(node);
            self.revision += 1;
            return RemoteChange::Vanished;
        };
        let is_known = self.peers.contains_key(node);
        let peer =
            self.peers.entry(node.clone()).or_insert_with(|| PeerEntry::new(remote.incarnation));
        let labels = remote.labels.clone();
        let incarnation = remote.incarnation;
        self.remote += usize::from(peer.remote.replace(remote).is_none());
        if peer.is_linked() {
            return RemoteChange::None;
        }
        let is_same = peer.labels == labels;
        let is_new = !is_known || peer.labels_of != incarnation;
        if is_new || !is_same {
            self.revision += 1;
        }
        peer.labels = labels.clone();
        peer.labels_of = incarnation;
        match (is_new, is_same) {
            (true, _) => RemoteChange::Appeared { labels },
            (false, false) => RemoteChange::Relabeled { labels },
            (false, true) => RemoteChange::None,
        }
    }

    /// The first hop of a message to this node, and the destination's incarnation.
    pub(crate) fn first_hop(&self, node: &str) -> Option<(&NodeId, Route, Incarnation)> {
        let (node, peer) = self.peers.get_key_value(node)?;
        if let (Some(route), Some(incarnation)) = (self.used_link(peer), peer.linked_incarnation())
        {
            return Some((node, route, incarnation));
        }
        let remote = peer.remote.as_ref()?;
        let mut relays = [&remote.via].into_iter().chain(remote.paths.iter().map(|path| &path[0]));
        Some((node, relays.find_map(|via| self.peers.get(via)?.route())?, remote.incarnation))
    }

    /// See [`Remote::paths`].
    pub(crate) fn paths(&self, node: &NodeId) -> &[Vec<NodeId>] {
        self.peers
            .get(node)
            .and_then(|peer| peer.remote.as_ref())
            .map_or(&[], |remote| &remote.paths)
    }

    /// The id of a routable node.
    pub(crate) fn id(&self, node: &str) -> Option<&NodeId> {
        Some(self.peers.get_key_value(node)?.0)
    }

    /// Like [`route`](Self::route), unless new messages avoid the link.
    #[inline(always)]
    pub(crate) fn direct(&self, node: &str) -> Option<(&NodeId, Route)> {
        let (node, peer) = self.peers.get_key_value(node)?;
        Some((node, self.used_link(peer)?))
    }

    /// Like [`direct`](Self::direct), and with the same lookup the load that a request adds to.
    #[inline(always)]
    pub(crate) fn for_request(&self, node: &str) -> (Option<(NodeId, Route)>, PeerLoad) {
        let Some((node, peer)) = self.peers.get_key_value(node) else { return Default::default() };
        (self.used_link(peer).map(|route| (node.clone(), route)), peer.load.clone())
    }

    /// A link to another site that has not replaced the route there is surplus, and will be closed.
    #[inline]
    fn used_link(&self, peer: &PeerEntry) -> Option<Route> {
        let route = peer.route()?;
        let is_surplus = peer.remote.as_ref().is_some_and(|remote| {
            peer.linked_incarnation() == Some(remote.incarnation)
                && !remote.labels.contains_key(IDENTITY_LABEL)
                && self.peers.get(&remote.via).is_some_and(PeerEntry::is_linked)
        });
        (!is_surplus).then_some(route)
    }

    /// Whether a node announces a label.
    pub(crate) fn has_label(&self, node: &NodeId, name: &str) -> bool {
        self.peers.get(node).is_some_and(|peer| peer.labels.contains_key(name))
    }

    /// The labels of a node.
    pub(crate) fn labels(&self, node: &NodeId) -> Labels {
        self.labels_ref(node).cloned().unwrap_or_default()
    }

    pub(crate) fn labels_ref(&self, node: &NodeId) -> Option<&Labels> {
        self.peers.get(node).map(|peer| &peer.labels)
    }

    /// The incarnation that announced a node's labels.
    pub(crate) fn labels_of(&self, node: &NodeId) -> Option<Incarnation> {
        self.peers.get(node).map(|peer| peer.labels_of)
    }

    /// The linked node through which a remote node is reached.
    pub(crate) fn via(&self, node: &NodeId) -> Option<&NodeId> {
        Some(&self.peers.get(node)?.remote.as_ref()?.via)
    }

    /// The identity of a node of this site that is reached through a relay, as its label has it.
    pub(crate) fn relayed_identity(&self, node: &NodeId) -> Option<&str> {
        let peer = self.peers.get(node).filter(|peer| !peer.is_linked())?;
        peer.remote.as_ref()?.labels.get(IDENTITY_LABEL).map(String::as_str)
    }

    pub(crate) fn has_routes_from(&self, neighbour: &NodeId) -> bool {
        self.routes_from.contains(neighbour)
    }

    pub(crate) fn set_routes_from(&mut self, neighbours: BTreeSet<NodeId>) {
        self.revision += u64::from(self.routes_from != neighbours);
        self.routes_from = neighbours;
    }

    /// Whether any node has an indirect route.
    pub(crate) fn has_remote(&self) -> bool {
        self.remote > 0
    }

    /// Nodes that are reached through others.
    pub(crate) fn remote(&self) -> impl Iterator<Item = FarView> {
        let remote = self.peers.iter().filter(|(_, peer)| !peer.is_linked());
        remote.filter_map(|(node, peer)| {
            let remote = peer.remote.as_ref()?;
            Some(FarView {
                node: node.clone(),
                incarnation: remote.incarnation,
                via: remote.via.clone(),
                hops: remote.hops,
                labels: remote.labels.clone(),
                reason: RelayReason::of(&remote.labels),
                in_flight: peer.load.requests(),
            })
        })
    }

    /// Linked nodes, with their incarnations and labels.
    pub(crate) fn linked(&self) -> impl Iterator<Item = (&NodeId, Incarnation, &Labels)> {
        self.peers
            .iter()
            .filter_map(|(node, peer)| Some((node, peer.linked_incarnation()?, &peer.labels)))
    }

    /// Advances the [revision](Self::revision), because this node has changed its own labels.
    pub(crate) fn revise(&mut self) {
        self.revision += 1;
    }

    /// A counter that changes whenever a peer joins or leaves, or any node changes its labels.
    pub(crate) fn revision(&self) -> u64 {
        self.revision
    }

    /// Joined peers with their labels, sorted by id. Omits a peer whose labels came from a
    /// different incarnation than the one that messages would reach, which can happen while two
    /// incarnations are linked.
    pub(crate) fn announcing(&self) -> impl Iterator<Item = (&NodeId, &Labels)> {
        let known = self.peers.iter().filter(|(_, peer)| peer.reached() == Some(peer.labels_of));
        known.map(|(node, peer)| (node, &peer.labels))
    }

    /// Whether the incarnation that a message would reach announces this label; `None` if there is
    /// no such peer.
    pub(crate) fn announces(&self, node: &str, announced: &RequiredLabel) -> Option<bool> {
        let peer = self.peers.get(node)?;
        let value = peer.labels.get(&*announced.label);
        let is_same = value.is_some_and(|value| **value == *announced.value);
        Some(is_same && peer.reached() == Some(peer.labels_of))
    }

    /// The peer with this id and the route to it. A link that we dialed is preferred, since it has
    /// its own queue in the transport.
    pub(crate) fn route(&self, node: &str) -> Option<(&NodeId, Route)> {
        let (node, peer) = self.peers.get_key_value(node)?;
        Some((node, peer.route()?))
    }

    /// The link in one direction on which this incarnation of a node has joined.
    pub(crate) fn link(
        &self,
        node: &NodeId,
        direction: Direction,
        incarnation: Incarnation,
    ) -> Option<Route> {
        let mut links = self.peers.get(node)?.links();
        let link = links.find(|&(side, _, of)| side == direction && of == incarnation);
        link.map(|(_, route, _)| route)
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
            in_flight: peer.load.requests(),
        });
        candidates.filter(|candidate| filter.accepts(candidate))
    }

    /// One route to every joined peer.
    pub(crate) fn routes(&self) -> Vec<Route> {
        self.peers.keys().filter_map(|node| Some(self.route(node.as_str())?.1)).collect()
    }

    /// The routes on which `node` has joined.
    pub(crate) fn links(&self, node: &NodeId) -> Vec<Route> {
        self.peers
            .get(node)
            .into_iter()
            .flat_map(PeerEntry::links)
            .map(|(_, route, _)| route)
            .collect()
    }

    /// The routes on which `node` has joined with an incarnation other than `incarnation`.
    pub(crate) fn others(&self, node: &NodeId, incarnation: Incarnation) -> Vec<Route> {
        let links = self.peers.get(node).into_iter().flat_map(PeerEntry::links);
        links.filter(|&(.., of)| of != incarnation).map(|(_, route, _)| route).collect()
    }

    /// The incarnation of `node` at the other end of its direct link.
    pub(crate) fn reached(&self, node: &NodeId) -> Option<Incarnation> {
        self.peers.get(node).and_then(PeerEntry::linked_incarnation)
    }

    /// Where a node can be dialed, if it has joined and listens.
    pub(crate) fn address(&self, node: &NodeId) -> Option<&Address> {
        self.peers.get(node)?.address.as_ref()
    }

    /// How many peers have joined.
    pub(crate) fn len(&self) -> usize {
        self.peers.values().filter(|peer| peer.is_linked()).count()
    }

    /// Returns the entry of [`views`](Self::views) for one node.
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

impl PeerEntry {
    fn new(labels_of: Incarnation) -> Self {
        Self {
            upstream: None,
            downstream: None,
            keeps_downstream: false,
            address: None,
            labels: Labels::new(),
            labels_of,
            load: PeerLoad::default(),
            remote: None,
        }
    }

    fn is_linked(&self) -> bool {
        self.upstream.is_some() || self.downstream.is_some()
    }

    fn route(&self) -> Option<Route> {
        let upstream =
            self.upstream.filter(|_| !self.keeps_downstream).map(|(link, _)| Route::Upstream(link));
        upstream.or_else(|| self.downstream.map(|(id, _)| Route::Downstream(id)))
    }

    /// The incarnation at the other end of [`route`](Self::route).
    fn linked_incarnation(&self) -> Option<Incarnation> {
        let upstream = self.upstream.map(|(_, incarnation)| incarnation);
        upstream.or_else(|| self.downstream.map(|(_, incarnation)| incarnation))
    }

    /// The incarnation that a message would reach.
    fn reached(&self) -> Option<Incarnation> {
        self.linked_incarnation().or_else(|| self.remote.as_ref().map(|remote| remote.incarnation))
    }

    fn links(&self) -> impl Iterator<Item = (Direction, Route, Incarnation)> {
        let upstream =
            self.upstream.map(|(link, inc)| (Direction::Upstream, Route::Upstream(link), inc));
        let downstream =
            self.downstream.map(|(id, inc)| (Direction::Downstream, Route::Downstream(id), inc));
        upstream.into_iter().chain(downstream)
    }

    fn view(&self, node: &NodeId, queued: &impl Fn(Route) -> usize) -> PeerView {
        let links = Vec::from_iter(self.links());
        PeerView {
            node: node.clone(),
            incarnation: links.first().map_or(Incarnation::UNKNOWN, |link| link.2),
            address: self.address.clone(),
            directions: links.iter().map(|link| link.0).collect(),
            labels: self.labels.clone(),
            in_flight: self.load.requests(),
            queued: links.iter().map(|link| queued(link.1)).sum(),
        }
    }
}
