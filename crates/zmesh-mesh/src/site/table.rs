//! The inter-site routing table.
//!
//! Each neighbour may offer nodes that it can reach, with the path of relays to each. This table
//! stores all offers, chooses one route to each node, and computes what this node offers in turn:
//!
//! ```text
//! neighbours in this site ─────┐              ┌──> to other sites: all nodes
//!                              ├─> one route ─┤
//! neighbours in other sites ───┘   per node   └──> to this site: only remote nodes
//! ```
//!
//! Nodes of one site are usually linked to each other; [`offers`] has the exceptions. Every change
//! has a revision; a poll returns the changes since the revision that the requester saw last.
//!
//! A route through a draining node is chosen last, and does not keep another uplink from being made.
//!
//! An offer has the whole path, as in BGP, because a distance would not reveal a loop. For example,
//! the node `a` has three offers of `x`:
//!
//! ```text
//! neighbour  path    route
//! b          []      a b x      chosen, as the shortest
//! c          [e]     a c e x    chosen if `b` drains or withdraws its offer
//! d          [a, b]  a d a b x  ignored: it is the route of `a` itself
//! ```
//!
//! If `x` stops, `b` and `c` withdraw their offers. `a` then withdraws its own, instead of exchanging
//! ever longer routes with `d`.
//!
//! Pure.
//!
//! Invariant: no route passes through this node, or twice through another.

mod offers;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use zmesh_base::limit::{HOPS, NEIGHBOR_ROUTES};
use zmesh_base::{Incarnation, NodeId, SmallMap};
use zmesh_protocol::labels::Labels;

pub(super) use self::offers::is_hidden;
use self::offers::{TUNNELS_LABEL, needs};
use crate::message::peer_choice::sticky_weight;
use crate::message::recipients::DRAINING_LABEL;
use crate::peers::{IDENTITY_LABEL, Remote, UNLINKED_LABEL};

/// Maximum number of paths among which a tunnel chooses.
const PATHS_MAX: usize = 9;
/// Maximum number of tombstones of removed nodes. A requester that has not seen an evicted
/// tombstone gets a full list.
const TOMBSTONES_MAX: usize = 1_000;

/// Which site a neighbour belongs to.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum SiteSide {
    /// This node's site.
    Inside,
    /// Another site.
    Outside,
    /// No site: the neighbour is connected only briefly, or has no tunnels. It is not advertised.
    Visitor,
}

/// A linked node.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(crate) struct Neighbour {
    pub(crate) incarnation: Incarnation,
    pub(crate) side: SiteSide,
    pub(crate) labels: Arc<Labels>,
}

/// An advertised route to a node.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(crate) struct RouteOffer {
    pub(crate) incarnation: Incarnation,
    /// The relays between the advertiser and the node itself.
    pub(crate) path: Vec<NodeId>,
    pub(crate) labels: Arc<Labels>,
}

/// One response to a poll for this node's routes.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(crate) struct RoutePage {
    /// Whether this page starts a full list instead of a delta.
    pub(crate) is_full: bool,
    /// The last revision included in this page.
    pub(crate) revision: u64,
    /// The table's latest revision. If it is greater than `revision`, another page follows.
    pub(crate) last: u64,
    /// Nodes with their routes; `None` for a withdrawn route.
    pub(crate) nodes: Vec<(NodeId, Option<RouteOffer>)>,
}

/// A position in another node's sequence of changes.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub(crate) struct Seen {
    /// All changes up to this revision have been received.
    pub(crate) revision: u64,
    /// The table's latest revision when the last full list started.
    pub(crate) began: u64,
}

/// A name that two processes use.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(crate) struct Duplicate {
    pub(crate) node: NodeId,
    /// The route to each of the two processes, including the destination.
    pub(crate) routes: [Vec<NodeId>; 2],
}

/// The offers of all neighbours, and the chosen route to each node.
#[derive(Debug)]
pub(crate) struct RouteTable {
    own: NodeId,
    neighbours: SmallMap<NodeId, Offering>,
    /// The neighbours that have offered something; most never do.
    offering: BTreeSet<NodeId>,
    nodes: BTreeMap<NodeId, KnownRoutes>,
    /// The latest change of each node, by revision.
    changes: BTreeMap<u64, NodeId>,
    draining: BTreeSet<NodeId>,
    gone: usize,
    /// Changes up to this revision may have been dropped.
    forgotten: u64,
    revision: u64,
    /// Nodes whose route has changed since the last [`take_remote`](Self::take_remote).
    remote_changed: BTreeSet<NodeId>,
    duplicates: BTreeMap<NodeId, Duplicate>,
    new_duplicates: Vec<Duplicate>,
}

#[derive(Debug)]
struct Offering {
    neighbour: Neighbour,
    offers: BTreeMap<NodeId, RouteOffer>,
    /// Offers that have not been repeated since the current full list started.
    stale: BTreeSet<NodeId>,
    seen: Seen,
    /// The revision at which the neighbour began to need other routes.
    needs_since: u64,
}

#[derive(Debug)]
struct KnownRoutes {
    changed: u64,
    route: Option<SiteRoute>,
}

/// A route to a node.
#[derive(Clone, Debug, Eq, PartialEq)]
struct SiteRoute {
    via: NodeId,
    offer: RouteOffer,
}

impl RouteTable {
    pub(crate) fn new(own: NodeId) -> Self {
        Self {
            own,
            neighbours: SmallMap::new(),
            offering: BTreeSet::new(),
            nodes: BTreeMap::new(),
            changes: BTreeMap::new(),
            draining: BTreeSet::new(),
            gone: 0,
            forgotten: 0,
            revision: 0,
            remote_changed: BTreeSet::new(),
            duplicates: BTreeMap::new(),
            new_duplicates: Vec::new(),
        }
    }

    // ---- incoming offers -------------------------------------------------------------------

    /// Replaces the set of linked nodes.
    pub(crate) fn linked(&mut self, linked: SmallMap<NodeId, Neighbour>) {
        let is_same = |known: &Neighbour, new: &Neighbour| {
            known.incarnation == new.incarnation && known.side == new.side
        };
        let gone = self.neighbours.iter().filter(|(node, known)| {
            linked.get(*node).is_none_or(|new| !is_same(&known.neighbour, new))
        });
        let gone: Vec<NodeId> = gone.map(|(node, _)| node.clone()).collect();
        for node in gone {
            let Some(offering) = self.neighbours.remove(&node) else { continue };
            self.offering.remove(&node);
            self.choose(&node);
            offering.offers.keys().for_each(|offered| self.choose(offered));
        }
        for (node, neighbour) in linked {
            match self.neighbours.get_mut(&node) {
                Some(known) if known.neighbour == neighbour => continue,
                Some(known) => {
                    if needs(&known.neighbour.labels) != needs(&neighbour.labels) {
                        self.revision += 1;
                        known.needs_since = self.revision;
                        self.remote_changed.insert(node.clone());
                    }
                    known.neighbour = neighbour;
                }
                None => {
                    let offers = BTreeMap::new();
                    let stale = BTreeSet::new();
                    let offering = Offering {
                        neighbour,
                        offers,
                        stale,
                        seen: Seen::default(),
                        needs_since: 0,
                    };
                    self.neighbours.insert(node.clone(), offering);
                }
            }
            self.choose(&node);
        }
    }

    /// The position from which to poll a neighbour next; `None` if it is not linked.
    pub(crate) fn seen(&self, neighbour: &NodeId, incarnation: Incarnation) -> Option<Seen> {
        let offering = self.neighbours.get(neighbour)?;
        (offering.neighbour.incarnation == incarnation).then_some(offering.seen)
    }

    /// Applies a neighbour's response to a poll from `seen`. Returns how many nodes were dropped
    /// because it offers too many.
    pub(crate) fn offered(
        &mut self,
        neighbour: &NodeId,
        incarnation: Incarnation,
        seen: Seen,
        page: RoutePage,
    ) -> usize {
        let Some(offering) = self.neighbours.get_mut(neighbour) else { return 0 };
        // The neighbour may have reconnected since the poll was sent.
        if offering.neighbour.incarnation != incarnation || offering.seen != seen {
            return 0;
        }
        self.offering.insert(neighbour.clone());
        if page.is_full {
            offering.stale = offering.offers.keys().cloned().collect();
            offering.seen.began = page.last;
        }
        offering.seen.revision = page.revision;
        let mut changed = Vec::new();
        let mut left_out = 0;
        for (node, offer) in page.nodes {
            offering.stale.remove(&node);
            let is_new = !offering.offers.contains_key(&node);
            match offer {
                Some(_) if is_new && offering.offers.len() >= NEIGHBOR_ROUTES => left_out += 1,
                Some(offer) => drop(offering.offers.insert(node.clone(), offer)),
                None => drop(offering.offers.remove(&node)),
            }
            changed.push(node);
        }
        debug_assert!(offering.offers.len() <= NEIGHBOR_ROUTES, "a neighbour's offers are bounded");
        // The list is complete, so what it has not repeated is withdrawn.
        if page.revision >= page.last {
            for node in std::mem::take(&mut offering.stale) {
                offering.offers.remove(&node);
                changed.push(node);
            }
        }
        changed.iter().for_each(|node| self.choose(node));
        left_out
    }

    /// Drops the offers of a process that has stopped. Their withdrawals are on the way, and the
    /// process would seem reachable until they arrive.
    pub(crate) fn stopped(&mut self, node: &NodeId, incarnation: Incarnation) {
        for via in &self.offering {
            if let Some(Offering { offers, .. }) = self.neighbours.get_mut(via)
                && offers.get(node).is_some_and(|offer| offer.incarnation == incarnation)
            {
                offers.remove(node);
            }
        }
        self.choose(node);
    }

    // ---- routes ----------------------------------------------------------------------------

    /// All routes to a node: its direct link, and the neighbours that offer it.
    fn routes<'a>(&'a self, node: &'a NodeId) -> impl Iterator<Item = SiteRoute> + 'a {
        let linked = self.neighbours.get(node).map(|offering| &offering.neighbour);
        let linked = linked.filter(|neighbour| neighbour.side != SiteSide::Visitor);
        let linked = linked.map(|Neighbour { incarnation, labels, .. }| SiteRoute {
            via: node.clone(),
            offer: RouteOffer {
                incarnation: *incarnation,
                path: Vec::new(),
                labels: Arc::clone(labels),
            },
        });
        let offered = self.offering.iter().filter_map(move |via| {
            let offer = self
                .neighbours
                .get(via)?
                .offers
                .get(node)
                .filter(|offer| self.is_usable(via, offer))?;
            Some(SiteRoute { via: via.clone(), offer: offer.clone() })
        });
        linked.into_iter().chain(offered)
    }

    fn is_outside(&self, neighbour: &NodeId) -> bool {
        self.neighbours
            .get(neighbour)
            .is_some_and(|state| state.neighbour.side == SiteSide::Outside)
    }

    fn is_usable(&self, via: &NodeId, offer: &RouteOffer) -> bool {
        offer.path.len() < usize::from(HOPS)
            && !offer.path.contains(&self.own)
            && !offer.path.contains(via)
    }

    /// Whether a route ends soon, because one of its relays is draining.
    fn is_ending(&self, node: &NodeId, route: &SiteRoute) -> bool {
        let mut relays = std::iter::once(&route.via).chain(&route.offer.path);
        relays.any(|relay| relay != node && self.draining.contains(relay))
    }

    /// Records whether a node is draining, and moves the routes that pass through it.
    fn set_draining(&mut self, node: &NodeId, is_draining: bool) {
        if !is_draining {
            self.draining.remove(node);
        } else if self.draining.insert(node.clone()) {
            let remote = self.nodes.keys().filter(|node| !self.neighbours.contains_key(*node));
            for node in Vec::from_iter(remote.cloned()) {
                self.choose(&node);
            }
        }
    }

    /// Recomputes the route to a node. A direct link always wins. Otherwise the name stays with its
    /// current incarnation while that is reachable, and the shortest lasting route is chosen.
    fn choose(&mut self, node: &NodeId) {
        if *node == self.own {
            return;
        }
        let present = self.nodes.get(node).and_then(|known| known.route.as_ref());
        let rank = |route: &SiteRoute| {
            let is_linked = route.via == *node;
            let is_other =
                present.is_some_and(|present| present.offer.incarnation != route.offer.incarnation);
            let moves = present.is_some_and(|present| present.via != route.via);
            let is_ending = self.is_ending(node, route);
            // The lowest wins, and `false` is lower. `moves` keeps equal routes from flapping.
            (!is_linked, is_other, is_ending, route.offer.path.len(), moves, route.via.clone())
        };
        let best = self.routes(node).min_by_key(rank);
        debug_assert!(
            best.as_ref().is_none_or(|route| !route.offer.path.contains(&self.own)),
            "a route passes through this node"
        );
        let other = best.as_ref().and_then(|best| {
            self.routes(node).find(|route| route.offer.incarnation != best.offer.incarnation)
        });
        let is_same = present == best.as_ref();
        self.note_duplicate(node, best.as_ref(), other.as_ref());
        if is_same {
            // Its other paths may have changed.
            self.remote_changed
                .extend(best.filter(|route| route.via != *node).map(|_| node.clone()));
            return;
        }
        let is_draining =
            best.as_ref().is_some_and(|route| route.offer.labels.contains_key(DRAINING_LABEL));
        self.revision += 1;
        let former = self.nodes.get(node).map(|known| (known.changed, known.route.is_none()));
        if let Some((changed, was_gone)) = former {
            self.changes.remove(&changed);
            self.gone -= usize::from(was_gone);
        }
        self.gone += usize::from(best.is_none());
        self.changes.insert(self.revision, node.clone());
        self.nodes.insert(node.clone(), KnownRoutes { changed: self.revision, route: best });
        self.remote_changed.insert(node.clone());
        self.forget();
        debug_assert_eq!(self.changes.len(), self.nodes.len(), "each node has one latest change");
        debug_assert!(self.gone <= TOMBSTONES_MAX, "tombstones are bounded");
        self.set_draining(node, is_draining);
    }

    /// Drops the oldest tombstones if there are too many.
    fn forget(&mut self) {
        while self.gone > TOMBSTONES_MAX {
            let is_gone =
                |node: &NodeId| self.nodes.get(node).is_none_or(|entry| entry.route.is_none());
            let oldest = self.changes.iter().find(|(_, node)| is_gone(node));
            let Some((revision, node)) = oldest.map(|(at, node)| (*at, node.clone())) else {
                return;
            };
            self.changes.remove(&revision);
            self.nodes.remove(&node);
            self.gone -= 1;
            self.forgotten = revision;
        }
    }

    fn note_duplicate(
        &mut self,
        node: &NodeId,
        best: Option<&SiteRoute>,
        other: Option<&SiteRoute>,
    ) {
        let (Some(best), Some(other)) = (best, other) else {
            self.duplicates.remove(node);
            return;
        };
        let routes = [best, other].map(|route| whole_path(node, route));
        let duplicate = Duplicate { node: node.clone(), routes };
        if self.duplicates.insert(node.clone(), duplicate.clone()).is_none() {
            self.new_duplicates.push(duplicate);
        }
    }

    /// Returns the duplicate names detected since the last call.
    pub(crate) fn take_duplicates(&mut self) -> Vec<Duplicate> {
        std::mem::take(&mut self.new_duplicates)
    }

    /// Returns an existing indirect route to a node that asks to join, including both endpoints.
    pub(crate) fn other_route(
        &self,
        node: &NodeId,
        incarnation: Incarnation,
    ) -> Option<Vec<NodeId>> {
        let route = self.other_routes(node).find(|route| route.offer.incarnation == incarnation)?;
        Some(self.path_from_here(node, &route))
    }

    /// Like [`other_route`](Self::other_route), to any incarnation.
    pub(crate) fn any_other_route(&self, node: &NodeId) -> Option<Vec<NodeId>> {
        self.other_routes(node).next().map(|route| self.path_from_here(node, &route))
    }

    fn path_from_here(&self, node: &NodeId, route: &SiteRoute) -> Vec<NodeId> {
        std::iter::once(self.own.clone()).chain(whole_path(node, route)).collect()
    }

    /// The lasting routes to a node other than its direct link.
    fn other_routes<'a>(&'a self, node: &'a NodeId) -> impl Iterator<Item = SiteRoute> + 'a {
        self.routes(node).filter(move |route| route.via != *node && !self.is_ending(node, route))
    }

    /// Whether a node has announced that it is about to stop.
    pub(crate) fn is_draining(&self, node: &NodeId) -> bool {
        self.draining.contains(node)
    }

    /// Whether another site is reached only through this node.
    pub(crate) fn is_only_link(&self) -> bool {
        let mut outside =
            self.neighbours.iter().filter(|(_, state)| state.neighbour.side == SiteSide::Outside);
        outside.any(|(node, _)| !self.has_other_route(node))
    }

    /// Whether there is a lasting route to a node other than its direct link.
    fn has_other_route(&self, node: &NodeId) -> bool {
        self.other_routes(node).next().is_some()
    }

    /// Whether this node links its site to another.
    pub(crate) fn leads_outside(&self) -> bool {
        self.neighbours.values().any(|offering| offering.neighbour.side == SiteSide::Outside)
    }

    /// Returns the nodes whose route changed since the last call, with the route if it is indirect.
    pub(crate) fn take_remote(&mut self) -> Vec<(NodeId, Option<Remote>)> {
        let changed = std::mem::take(&mut self.remote_changed).into_iter();
        let remote = changed.map(|node| {
            let route = self.nodes.get(&node).and_then(|known| known.route.as_ref());
            let remote = route.filter(|route| route.via != node).map(|route| {
                let mut labels = Labels::clone(&route.offer.labels);
                labels.remove(TUNNELS_LABEL);
                Remote {
                    via: route.via.clone(),
                    incarnation: route.offer.incarnation,
                    hops: u8::try_from(route.offer.path.len() + 1).unwrap_or(u8::MAX),
                    paths: self.tunnel_paths(&node, &route.offer),
                    labels,
                }
            });
            (node, remote)
        });
        remote.collect()
    }

    /// The relays of the routes on which a tunnel reaches the same process as `chosen`. Each pair of
    /// nodes ranks equal routes differently, which spreads the traffic.
    fn tunnel_paths(&self, node: &NodeId, chosen: &RouteOffer) -> Vec<Vec<NodeId>> {
        let routes = self.routes(node).filter(|route| {
            route.offer.incarnation == chosen.incarnation
                && route.offer.labels.get(IDENTITY_LABEL) == chosen.labels.get(IDENTITY_LABEL)
        });
        let mut paths = BTreeSet::from_iter(routes.map(|route| route.relays(node)));
        // A relay offers only its best route, but a node that misses links names all its relays.
        let named = chosen
            .labels
            .get(UNLINKED_LABEL)
            .filter(|_| chosen.labels.contains_key(IDENTITY_LABEL));
        let named = named
            .iter()
            .flat_map(|names| names.split(' '))
            .filter_map(|name| self.nodes.get_key_value(name));
        for (last, _) in named.filter(|(_, known)| known.route.is_some()) {
            let pairs = paths.iter().filter(|path| path.len() == 2 && path[0] != *last);
            paths.extend(Vec::from_iter(pairs.map(|path| vec![path[0].clone(), last.clone()])));
        }
        let mut paths = Vec::from_iter(paths);
        let pair = format!("{} {node}", self.own);
        paths.sort_by_cached_key(|path| {
            let weights =
                Vec::from_iter(path.iter().map(|hop| sticky_weight(pair.as_bytes(), hop)));
            (path.iter().any(|relay| self.draining.contains(relay)), path.len(), weights)
        });
        paths.truncate(PATHS_MAX);
        paths
    }
}

impl SiteRoute {
    /// The nodes between this one and the destination.
    fn relays(&self, node: &NodeId) -> Vec<NodeId> {
        let first = Some(&self.via).filter(|via| *via != node);
        first.into_iter().chain(&self.offer.path).cloned().collect()
    }
}

/// The nodes on a route, including the destination.
fn whole_path(node: &NodeId, route: &SiteRoute) -> Vec<NodeId> {
    let mut path = route.relays(node);
    path.push(node.clone());
    path
}

#[cfg(test)]
mod tests;
