//! Shell: What the [service](super::service) knows of a node's links, and what follows from it: the
//! site of each neighbour, the labels to announce, and the neighbours to poll.

use std::collections::BTreeSet;
use std::sync::Arc;

use zmesh_base::{Incarnation, NodeId, SmallMap};
use zmesh_protocol::labels::{LABELS_MAX, Labels};
use zmesh_protocol::replica::labels::MEMBERS_LABEL;
use zmesh_transport::transport::Address;

use super::outside::for_other_sites;
use super::relays::{self, RelayCandidate};
use super::scope::is_shared;
use super::table::{Neighbour, RouteTable, SiteSide, is_hidden};
use super::uplink::{UplinkView, Uplinks};
use super::wire::HUBS_MAX;
use crate::mesh::Mesh;
use crate::peers::{
    LEADS_LABEL, LISTENS_LABEL, REFUSES_LABEL, RELAYED_LABEL, RELAYS_LABEL, SUBSCRIBES_LABEL,
    UNLINKED_LABEL, UNROUTED_LABEL, UPLINK_LABEL, VISITOR_LABEL, has_tunnels,
};

/// The label of a node that does not act as a hub.
pub(super) const NO_HUB_LABEL: &str = "_site.no-hub";

/// The links of a node, and the state machines that follow them.
pub(super) struct State {
    pub(super) table: RouteTable,
    pub(super) uplinks: Option<Uplinks>,
    /// The nodes that use this node as their hub.
    pub(super) joined: SmallMap<NodeId, Behind>,
    /// Neighbours that are being polled.
    pub(super) polled: BTreeSet<(NodeId, Incarnation)>,
    /// The relays that this node follows, if it only dials.
    pub(super) relays: BTreeSet<NodeId>,
    pub(super) linked: Vec<SiteLink>,
    /// The revision of the node's peer table from which `linked` was read.
    pub(super) seen: Option<u64>,
}

/// A node that uses this one as its hub.
pub(super) struct Behind {
    pub(super) incarnation: Incarnation,
    pub(super) address: Option<Address>,
}

/// A linked node.
pub(super) struct SiteLink {
    pub(super) node: NodeId,
    pub(super) incarnation: Incarnation,
    pub(super) labels: Arc<Labels>,
    pub(super) address: Option<Address>,
    /// The address at which this node dialed the peer as a hub, if it did.
    uplink: Option<Address>,
    /// Whether the peer dialed this node to use it as a hub.
    pub(super) wants_hub: bool,
    /// Whether the peer links this site to other sites.
    leads: bool,
    /// Whether the peer relays for another node than this one.
    relays_others: bool,
    may_relay: bool,
    is_member: bool,
    /// Whether no route to the peer is offered: it is short-lived, or no tunnel can end there.
    is_visitor: bool,
    /// Whether the peer declines to act as a hub.
    is_no_hub: bool,
}

impl SiteLink {
    /// Whether the peer is offered to the others that only dial.
    fn is_relayed(&self) -> bool {
        !self.is_visitor && is_hidden(&self.labels)
    }

    /// Whether the peer subscribes, but publishers that only dial have neither a link nor a route.
    fn is_unrouted_subscriber(&self) -> bool {
        let is_dialed = self.labels.get(LISTENS_LABEL).is_some_and(|value| value == "1");
        let is_reached =
            (is_dialed || is_hidden(&self.labels)) && !self.labels.contains_key(REFUSES_LABEL);
        self.labels.contains_key(SUBSCRIBES_LABEL) && !is_reached
    }
}

impl State {
    /// Reads the current links from the node.
    pub(super) fn read_links(&mut self, node: &Mesh) {
        let mut linked = Vec::new();
        let seen = node.for_each_linked(|link, added| {
            let mut labels = for_other_sites(link.labels);
            if labels.len() + added.len() <= LABELS_MAX {
                labels.extend(added);
            }
            linked.push(SiteLink {
                relays_others: link
                    .labels
                    .get(RELAYS_LABEL)
                    .is_some_and(|name| name != node.id().as_str()),
                node: link.node.clone(),
                incarnation: link.incarnation,
                labels: Arc::new(labels),
                address: link.address.cloned(),
                uplink: link.uplink.cloned(),
                wants_hub: link.labels.contains_key(UPLINK_LABEL),
                may_relay: link.address.is_some() && has_tunnels(link.labels),
                is_member: link.labels.contains_key(MEMBERS_LABEL),
                leads: link.labels.contains_key(LEADS_LABEL),
                is_visitor: link.labels.contains_key(VISITOR_LABEL)
                    || !accepts_tunnels(link.labels),
                is_no_hub: link.labels.contains_key(NO_HUB_LABEL),
            });
        });
        self.seen = Some(seen);
        let is_linked = |node: &NodeId, incarnation| {
            linked.iter().any(|link| link.node == *node && link.incarnation == incarnation)
        };
        self.joined.retain(|node, behind| is_linked(node, behind.incarnation));
        self.linked = linked;
    }

    /// Sets the labels that say which routes this node offers and needs.
    pub(super) fn announce(&self, node: &Mesh) {
        let labels = node.labels();
        let set = |name, value: Option<String>| {
            let fits = || labels.contains_key(name) || node.labels().len() < LABELS_MAX;
            if labels.get(name) != value.as_ref() && fits() {
                node.set_system_label(name, value);
            }
        };
        let flag = |is_set: bool| is_set.then(|| "1".to_owned());
        let inside = || self.linked.iter().filter(|link| link.uplink.is_none() && !link.wants_hub);
        let mut asked = inside().filter_map(|link| link.labels.get(UNLINKED_LABEL));
        let is_asked = asked.any(|names| names.split(' ').any(|name| name == node.id().as_str()));
        set(LEADS_LABEL, flag(is_asked || self.table.leads_outside()));
        let is_service = node.is_hidden_service();
        set(RELAYED_LABEL, flag(is_service));
        let is_member = labels.contains_key(MEMBERS_LABEL);
        let others = inside().filter(|link| link.may_relay).map(|link| RelayCandidate {
            node: &link.node,
            is_member: link.is_member,
            is_service: link.labels.contains_key(RELAYED_LABEL),
        });
        let own = RelayCandidate { node: node.id(), is_member, is_service };
        let is_relay = node.address().is_some() && relays::is_relay(own, others);
        let relayed = inside().filter(|link| link.is_relayed()).map(|link| &link.node);
        set(RELAYS_LABEL, relays::label(relayed).filter(|_| is_relay));
        set(UNROUTED_LABEL, flag(is_relay && inside().any(SiteLink::is_unrouted_subscriber)));
    }

    /// Which site a linked node belongs to. `None` while one of the two nodes has dialed the other
    /// as a hub but has not been admitted yet.
    fn side(&self, link: &SiteLink) -> Option<SiteSide> {
        let is_joined = self
            .joined
            .get(&link.node)
            .is_some_and(|joined| joined.incarnation == link.incarnation);
        if is_joined || self.uplinks.as_ref().is_some_and(|uplinks| uplinks.is_hub(&link.node)) {
            return Some(SiteSide::Outside);
        }
        match link {
            SiteLink { is_visitor: true, .. } => Some(SiteSide::Visitor),
            SiteLink { uplink: None, wants_hub: false, .. } => Some(SiteSide::Inside),
            _ => None,
        }
    }

    /// Whether the site depends on this node to reach another, and has a node that could take over.
    pub(super) fn awaits_successor(&self) -> bool {
        let may_succeed = |link: &SiteLink| {
            self.side(link) == Some(SiteSide::Inside)
                && link.address.is_some()
                && !self.table.is_draining(&link.node)
        };
        self.table.is_only_link() && self.linked.iter().any(may_succeed)
    }

    pub(super) fn take_neighbours(&mut self) {
        let neighbours = self.linked.iter().filter_map(|link| {
            let side = self.side(link)?;
            let labels = Arc::clone(&link.labels);
            Some((link.node.clone(), Neighbour { incarnation: link.incarnation, side, labels }))
        });
        let neighbours = neighbours.collect();
        self.table.linked(neighbours);
    }

    pub(super) fn choose_relays(&mut self, node: &Mesh) {
        let Self { relays, linked, .. } = self;
        relays.retain(|relay| linked.iter().any(|link| link.node == *relay));
        let offering = linked.iter().filter(|link| link.relays_others).map(|link| &link.node);
        relays::top_up(relays, node.id(), node.labels().contains_key(VISITOR_LABEL), offering);
    }

    /// Tells the node which neighbours have sent their routes.
    pub(super) fn note_routes(&self, node: &Mesh) {
        let has_sent = |link: &&SiteLink| {
            let seen = self.table.seen(&link.node, link.incarnation);
            seen.is_some_and(|seen| seen.revision >= seen.began.max(1))
        };
        node.set_routes_from(
            self.linked.iter().filter(has_sent).map(|link| link.node.clone()).collect(),
        );
    }

    /// Returns the neighbours with routes for this node that are not polled yet, and marks them
    /// polled.
    pub(super) fn take_unpolled(&mut self) -> Vec<(NodeId, Incarnation)> {
        let to_poll = self.linked.iter().filter(|link| match self.side(link) {
            Some(SiteSide::Outside) => true,
            Some(SiteSide::Inside) => link.leads || self.relays.contains(&link.node),
            Some(SiteSide::Visitor) | None => false,
        });
        let to_poll: Vec<_> = to_poll.map(|link| (link.node.clone(), link.incarnation)).collect();
        to_poll.into_iter().filter(|one| self.polled.insert(one.clone())).collect()
    }

    /// The polled neighbours of this site.
    pub(super) fn followed(&self) -> Vec<(NodeId, Incarnation)> {
        let inside = self.linked.iter().filter(|link| self.side(link) == Some(SiteSide::Inside));
        let inside = inside.map(|link| (link.node.clone(), link.incarnation));
        inside.filter(|link| self.polled.contains(link)).collect()
    }

    /// Hubs that could replace this node: first the other nodes of its site, then the nodes that
    /// use it as their hub, unless their address is private to their site.
    pub(super) fn other_hubs(&self, own: Option<&Address>) -> Vec<Address> {
        let is_hub =
            |link: &&SiteLink| !link.is_no_hub && self.side(link) == Some(SiteSide::Inside);
        let of_site = self.linked.iter().filter(is_hub);
        let of_site = of_site.filter_map(|link| link.address.clone());
        let behind = self.joined.values().filter_map(|behind| behind.address.clone());
        let behind = behind.filter(|address| own.is_some_and(|own| is_shared(address, own)));
        of_site.chain(behind).take(HUBS_MAX).collect()
    }
}

/// Whether a tunnel can end at a node. A program that only speaks the wire protocol does not announce
/// tunnels. Neither does a node whose own labels have displaced the optional ones, although it has them.
fn accepts_tunnels(labels: &Labels) -> bool {
    let may_have_dropped_labels = labels.len() > LABELS_MAX / 2;
    has_tunnels(labels) || may_have_dropped_labels
}

/// The [`UplinkView`] of the node that is passed to [`Uplinks`].
pub(super) struct NodeView<'a> {
    pub(super) table: &'a RouteTable,
    pub(super) linked: &'a [SiteLink],
}

impl UplinkView for NodeView<'_> {
    fn linked(&self, address: &Address) -> Option<NodeId> {
        let at = self.linked.iter().find(|link| link.uplink.as_ref() == Some(address));
        at.map(|link| link.node.clone())
    }

    fn other_route(&self, node: &NodeId) -> Option<Vec<NodeId>> {
        self.table.any_other_route(node)
    }

    fn is_draining(&self, node: &NodeId) -> bool {
        self.table.is_draining(node)
    }

    fn is_of_site(&self, address: &Address) -> bool {
        // Links to other sites have no address.
        self.linked.iter().any(|link| link.address.as_ref() == Some(address))
    }
}
