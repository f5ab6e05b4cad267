//! Which routes a node offers to a neighbour.
//!
//! A mesh in which all links come up should pay nothing for routes. So a route within a site is
//! offered only where a link may be missing: if both ends are [hidden](is_hidden), or one of them
//! has announced that it misses links. Such a route has the [`IDENTITY_LABEL`].
//!
//! Pure.

use std::sync::Arc;

use zmesh_base::NodeId;
use zmesh_base::limit::HOPS;
use zmesh_protocol::labels::{LABELS_MAX, Labels};

use super::{Neighbour, Offering, RouteOffer, RoutePage, RouteTable, Seen, SiteRoute, SiteSide};
use crate::peers::{IDENTITY_LABEL, LISTENS_LABEL, RELAYED_LABEL, UNLINKED_LABEL};

/// The label that holds the length of a route's path. Nodes of 0.4.0 dial no tunnel without it.
pub(super) const TUNNELS_LABEL: &str = "_site.tunnels";
/// Maximum number of nodes in one response, and its approximate maximum size.
const PAGE_NODES_MAX: usize = 1_000;
const PAGE_BYTES_MAX: usize = 256 * 1024;

/// Whether a node of this site follows relays from its start, because it may have no dialable address.
pub(crate) fn is_hidden(labels: &Labels) -> bool {
    let is_unlisted = labels.get(LISTENS_LABEL).is_none_or(|is_gossiped| is_gossiped == "0");
    labels.contains_key(IDENTITY_LABEL) && (is_unlisted || labels.contains_key(RELAYED_LABEL))
}

fn misses_links(labels: &Labels) -> bool {
    labels.contains_key(UNLINKED_LABEL)
}

/// What the offers to a neighbour depend on.
pub(super) fn needs(labels: &Labels) -> [bool; 2] {
    [is_hidden(labels), misses_links(labels)]
}

impl RouteTable {
    /// The response to a neighbour's poll from `seen`; `None` if it is not linked.
    pub(crate) fn page(&self, requester: &NodeId, seen: Seen) -> Option<RoutePage> {
        let Offering { neighbour: asking, needs_since, .. } = self.neighbours.get(requester)?;
        // Tombstones from before the current full list started are not needed, because that list
        // already omits their nodes.
        let has_missed = seen.revision.max(seen.began) < self.forgotten.max(*needs_since);
        let is_full = seen.revision == 0 || seen.revision > self.revision || has_missed;
        let since = if is_full { 0 } else { seen.revision };
        let last = self.revision;
        let mut page = RoutePage { is_full, revision: last, last, nodes: Vec::new() };
        let mut bytes = 0;
        for (revision, node) in self.changes.range(since + 1..) {
            if page.nodes.len() >= PAGE_NODES_MAX || bytes > PAGE_BYTES_MAX {
                page.revision = revision - 1;
                break;
            }
            if node == requester {
                continue;
            }
            let route = self.nodes.get(node).and_then(|known| known.route.as_ref());
            let offer = route.and_then(|route| self.offer(requester, asking, node, route));
            if is_full && offer.is_none() {
                continue;
            }
            bytes += NODE_BYTES + offer.as_ref().map_or(0, RouteOffer::bytes);
            page.nodes.push((node.clone(), offer));
        }
        Some(page)
    }

    /// The offer of `node` to `requester`, if the requester can use it.
    fn offer(
        &self,
        requester: &NodeId,
        asking: &Neighbour,
        node: &NodeId,
        route: &SiteRoute,
    ) -> Option<RouteOffer> {
        let path = route.relays(node);
        let is_usable = !path.contains(requester) && path.len() < usize::from(HOPS);
        if !is_usable || !self.is_needed(asking, node, route) {
            return None;
        }
        let mut labels = Labels::clone(&route.offer.labels);
        labels.remove(TUNNELS_LABEL);
        if asking.side == SiteSide::Outside {
            labels.retain(|name, _| name != IDENTITY_LABEL && name != LISTENS_LABEL);
        }
        if labels.len() < LABELS_MAX {
            labels.insert(TUNNELS_LABEL.to_owned(), path.len().to_string());
        }
        Some(RouteOffer { incarnation: route.offer.incarnation, path, labels: Arc::new(labels) })
    }

    fn is_needed(&self, asking: &Neighbour, node: &NodeId, route: &SiteRoute) -> bool {
        let labels = &route.offer.labels;
        let is_linked = route.via == *node;
        let is_local = labels.contains_key(IDENTITY_LABEL);
        if asking.side == SiteSide::Outside {
            return is_linked || !is_local || misses_links(labels);
        }
        if !is_local {
            return self.is_outside(&route.via) || !is_linked && misses_links(&asking.labels);
        }
        let are_both_hidden = is_linked && is_hidden(labels) && is_hidden(&asking.labels);
        are_both_hidden || misses_links(labels) || misses_links(&asking.labels)
    }
}

impl RouteOffer {
    fn bytes(&self) -> usize {
        let labels = self.labels.iter().map(|(name, value)| name.len() + value.len() + 4);
        self.path.len() * NODE_BYTES + labels.sum::<usize>()
    }
}

/// The approximate encoded size of a node name.
const NODE_BYTES: usize = 24;
