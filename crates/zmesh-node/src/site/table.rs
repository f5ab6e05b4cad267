//! Who is reached through whom.
//!
//! Each neighbour may offer nodes that it leads to, with the names of those who pass a message on. This table keeps
//! what all of them offer, chooses one way to each node, and says what this node offers in turn:
//!
//! ```text
//! neighbours of the own site ──┐            ┌──> to other sites: everybody
//!                              ├─> one way ─┤
//! neighbours of other sites ───┘   to each  └──> to the own site: only nodes of others
//! ```
//!
//! Nodes of one site are all linked to each other, so they need nobody to tell them of each other. Every change has
//! a number; whoever asks is told what has changed since he asked last.
//!
//! Pure.
//!
//! Invariant: no way leads through this node, or twice through another.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::id::{Incarnation, NodeId};
use crate::node::{Far, HOPS_MAX};
use crate::protocol::system::Labels;

/// The most nodes that one neighbour may offer.
pub(crate) const OFFERS_MAX: usize = 10_000;
/// Nodes that are gone and remembered, so that others can be told. Whoever knows less is told everything.
const GONE_MAX: usize = 1_000;
/// The most nodes in one answer, and about the most bytes.
const PAGE_NODES_MAX: usize = 1_000;
const PAGE_BYTES_MAX: usize = 256 * 1024;

/// Where a neighbour belongs.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Side {
    /// To the site of this node.
    Inside,
    /// To another one.
    Outside,
    /// To none: it is there for a moment, and nobody else hears of it.
    Visitor,
}

/// A linked node.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(crate) struct Neighbour {
    pub(crate) life: Incarnation,
    pub(crate) side: Side,
    pub(crate) labels: Arc<Labels>,
}

/// A node that somebody leads to.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(crate) struct Offer {
    pub(crate) life: Incarnation,
    /// Who passes messages on between the one who offers it and the node itself.
    pub(crate) path: Vec<NodeId>,
    pub(crate) labels: Arc<Labels>,
}

/// What somebody is told who asks which nodes this one leads to.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(crate) struct Page {
    /// Whether it begins a list of everything, instead of what has changed.
    pub(crate) anew: bool,
    /// The last change that is in it.
    pub(crate) revision: u64,
    /// The last change that there is. If it is later, another page follows.
    pub(crate) last: u64,
    /// Nodes with the way to them; none for those to which there is none any more.
    pub(crate) nodes: Vec<(NodeId, Option<Offer>)>,
}

/// How much of another node's changes is known.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub(crate) struct Seen {
    /// All changes up to this one are.
    pub(crate) revision: u64,
    /// The last change that there was when the last list of everything began.
    pub(crate) began: u64,
}

/// A name that two processes have.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(crate) struct Duplicate {
    pub(crate) node: NodeId,
    /// The ways to both, with their ends.
    pub(crate) ways: [Vec<NodeId>; 2],
}

/// See the [module](self).
#[derive(Debug)]
pub(crate) struct Table {
    own: NodeId,
    neighbours: BTreeMap<NodeId, Offering>,
    /// The neighbours that have offered something; most never do.
    offering: BTreeSet<NodeId>,
    nodes: BTreeMap<NodeId, Known>,
    /// The last change of each node.
    changes: BTreeMap<u64, NodeId>,
    gone: usize,
    /// Changes up to this one may be forgotten.
    forgotten: u64,
    revision: u64,
    /// Nodes whose way has changed since the last [`take_far`](Self::take_far).
    far_changed: BTreeSet<NodeId>,
    duplicates: BTreeMap<NodeId, Duplicate>,
    new_duplicates: Vec<Duplicate>,
}

#[derive(Debug)]
struct Offering {
    neighbour: Neighbour,
    offers: BTreeMap<NodeId, Offer>,
    /// Those that were not named again since a list of everything began.
    stale: BTreeSet<NodeId>,
    seen: Seen,
}

#[derive(Debug)]
struct Known {
    changed: u64,
    way: Option<Way>,
}

/// The way that was chosen.
#[derive(Clone, Debug, Eq, PartialEq)]
struct Way {
    via: NodeId,
    offer: Offer,
}

impl Table {
    pub(crate) fn new(own: NodeId) -> Self {
        Self {
            own,
            neighbours: BTreeMap::new(),
            offering: BTreeSet::new(),
            nodes: BTreeMap::new(),
            changes: BTreeMap::new(),
            gone: 0,
            forgotten: 0,
            revision: 0,
            far_changed: BTreeSet::new(),
            duplicates: BTreeMap::new(),
            new_duplicates: Vec::new(),
        }
    }

    // ---- what others say -------------------------------------------------------------------

    /// Takes the nodes that are linked.
    pub(crate) fn linked(&mut self, linked: BTreeMap<NodeId, Neighbour>) {
        let is_same =
            |known: &Neighbour, new: &Neighbour| known.life == new.life && known.side == new.side;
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
                Some(known) => known.neighbour = neighbour,
                None => {
                    let (offers, stale) = (BTreeMap::new(), BTreeSet::new());
                    let offering = Offering { neighbour, offers, stale, seen: Seen::default() };
                    self.neighbours.insert(node.clone(), offering);
                }
            }
            self.choose(&node);
        }
    }

    /// How much a neighbour has told, to ask it for what follows; none if it is not linked.
    pub(crate) fn seen(&self, neighbour: &NodeId, life: Incarnation) -> Option<Seen> {
        let offering = self.neighbours.get(neighbour)?;
        (offering.neighbour.life == life).then_some(offering.seen)
    }

    /// Takes what a neighbour offers that was asked for what follows `seen`. Returns how many nodes were left out
    /// because it offers too many.
    pub(crate) fn offered(
        &mut self,
        neighbour: &NodeId,
        life: Incarnation,
        seen: Seen,
        page: Page,
    ) -> usize {
        let Some(offering) = self.neighbours.get_mut(neighbour) else { return 0 };
        // It may have been lost and linked again since it was asked.
        if offering.neighbour.life != life || offering.seen != seen {
            return 0;
        }
        self.offering.insert(neighbour.clone());
        if page.anew {
            offering.stale = offering.offers.keys().cloned().collect();
            offering.seen.began = page.last;
        }
        offering.seen.revision = page.revision;
        let (mut changed, mut left_out) = (Vec::new(), 0);
        for (node, offer) in page.nodes {
            offering.stale.remove(&node);
            let is_new = !offering.offers.contains_key(&node);
            match offer {
                Some(_) if is_new && offering.offers.len() >= OFFERS_MAX => left_out += 1,
                Some(offer) => drop(offering.offers.insert(node.clone(), offer)),
                None => drop(offering.offers.remove(&node)),
            }
            changed.push(node);
        }
        if page.revision >= page.last {
            for node in std::mem::take(&mut offering.stale) {
                offering.offers.remove(&node);
                changed.push(node);
            }
        }
        changed.iter().for_each(|node| self.choose(node));
        left_out
    }

    // ---- ways ------------------------------------------------------------------------------

    /// All ways to a node: by its own link, and through those who offer it.
    fn ways<'a>(&'a self, node: &'a NodeId) -> impl Iterator<Item = Way> + 'a {
        let linked = self.neighbours.get(node).map(|offering| &offering.neighbour);
        let linked = linked.filter(|neighbour| neighbour.side != Side::Visitor);
        let linked = linked.map(|Neighbour { life, labels, .. }| Way {
            via: node.clone(),
            offer: Offer { life: *life, path: Vec::new(), labels: Arc::clone(labels) },
        });
        let offered = self.offering.iter().filter_map(move |via| {
            let offer = self
                .neighbours
                .get(via)?
                .offers
                .get(node)
                .filter(|offer| self.is_usable(via, offer))?;
            Some(Way { via: via.clone(), offer: offer.clone() })
        });
        linked.into_iter().chain(offered)
    }

    fn is_usable(&self, via: &NodeId, offer: &Offer) -> bool {
        offer.path.len() < usize::from(HOPS_MAX)
            && !offer.path.contains(&self.own)
            && !offer.path.contains(via)
    }

    /// Chooses the way to a node anew. A name stays with the process that has it, as long as there is a way to it;
    /// of its ways the shortest is taken.
    fn choose(&mut self, node: &NodeId) {
        if *node == self.own {
            return;
        }
        let present = self.nodes.get(node).and_then(|known| known.way.as_ref());
        let rank = |way: &Way| {
            let is_linked = way.via == *node;
            let is_other = present.is_some_and(|present| present.offer.life != way.offer.life);
            let moves = present.is_some_and(|present| present.via != way.via);
            (!is_linked, is_other, way.offer.path.len(), moves, way.via.clone())
        };
        let best = self.ways(node).min_by_key(rank);
        let other = best
            .as_ref()
            .and_then(|best| self.ways(node).find(|way| way.offer.life != best.offer.life));
        let is_same = present == best.as_ref();
        self.note_duplicate(node, best.as_ref(), other.as_ref());
        if is_same {
            return;
        }
        self.revision += 1;
        let former = self.nodes.get(node).map(|known| (known.changed, known.way.is_none()));
        if let Some((changed, was_gone)) = former {
            self.changes.remove(&changed);
            self.gone -= usize::from(was_gone);
        }
        self.gone += usize::from(best.is_none());
        self.changes.insert(self.revision, node.clone());
        self.nodes.insert(node.clone(), Known { changed: self.revision, way: best });
        self.far_changed.insert(node.clone());
        self.forget();
    }

    /// Forgets the nodes that have been gone for longest, if there are too many.
    fn forget(&mut self) {
        while self.gone > GONE_MAX {
            let is_gone = |node: &NodeId| self.nodes.get(node).is_none_or(|it| it.way.is_none());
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

    fn note_duplicate(&mut self, node: &NodeId, best: Option<&Way>, other: Option<&Way>) {
        let (Some(best), Some(other)) = (best, other) else {
            self.duplicates.remove(node);
            return;
        };
        let ways = [best, other].map(|way| whole_path(node, way));
        let duplicate = Duplicate { node: node.clone(), ways };
        if self.duplicates.insert(node.clone(), duplicate.clone()).is_none() {
            self.new_duplicates.push(duplicate);
        }
    }

    /// Names that two processes have, as far as they were not returned before.
    pub(crate) fn take_duplicates(&mut self) -> Vec<Duplicate> {
        std::mem::take(&mut self.new_duplicates)
    }

    /// The way to a node that does not use its own link, with both ends; for the one who asks to be linked.
    pub(crate) fn other_way(&self, node: &NodeId, life: Incarnation) -> Option<Vec<NodeId>> {
        let mut ways = self.ways(node).filter(|way| way.via != *node && way.offer.life == life);
        let way = ways.next()?;
        let mut path = vec![self.own.clone()];
        path.extend(whole_path(node, &way));
        Some(path)
    }

    /// Whether there is a way to a node that does not use its own link.
    pub(crate) fn has_other_way(&self, node: &NodeId) -> bool {
        self.ways(node).any(|way| way.via != *node)
    }

    /// Whether this node leads from its site to another.
    pub(crate) fn leads_outside(&self) -> bool {
        self.neighbours.values().any(|offering| offering.neighbour.side == Side::Outside)
    }

    /// The nodes without a link whose way has changed since the last call.
    pub(crate) fn take_far(&mut self) -> Vec<(NodeId, Option<Far>)> {
        let changed = std::mem::take(&mut self.far_changed).into_iter();
        let far = changed.map(|node| {
            let way = self.nodes.get(&node).and_then(|known| known.way.as_ref());
            let far = way.filter(|way| way.via != node).map(|way| Far {
                via: way.via.clone(),
                incarnation: way.offer.life,
                hops: u8::try_from(way.offer.path.len() + 1).unwrap_or(u8::MAX),
                labels: Labels::clone(&way.offer.labels),
            });
            (node, far)
        });
        far.collect()
    }

    // ---- what this node says ---------------------------------------------------------------

    /// What a neighbour is told that has seen so much; none if it is not linked.
    pub(crate) fn page(&self, asks: &NodeId, seen: Seen) -> Option<Page> {
        let side = self.neighbours.get(asks)?.neighbour.side;
        // A list of everything has nobody in it who was gone when it began.
        let has_missed = seen.revision.max(seen.began) < self.forgotten;
        let anew = seen.revision == 0 || seen.revision > self.revision || has_missed;
        let since = if anew { 0 } else { seen.revision };
        let last = self.revision;
        let mut page = Page { anew, revision: last, last, nodes: Vec::new() };
        let mut bytes = 0;
        for (revision, node) in self.changes.range(since + 1..) {
            if page.nodes.len() >= PAGE_NODES_MAX || bytes > PAGE_BYTES_MAX {
                page.revision = revision - 1;
                break;
            }
            if node == asks {
                continue;
            }
            let way = self.nodes.get(node).and_then(|known| known.way.as_ref());
            let offer = way.and_then(|way| self.offer(asks, side, node, way));
            if anew && offer.is_none() {
                continue;
            }
            bytes += NODE_BYTES + offer.as_ref().map_or(0, Offer::bytes);
            page.nodes.push((node.clone(), offer));
        }
        Some(page)
    }

    /// What this node offers to one who asks, if it is of use there.
    fn offer(&self, asks: &NodeId, side: Side, node: &NodeId, way: &Way) -> Option<Offer> {
        let via = self.neighbours.get(&way.via)?;
        let is_news = side == Side::Outside || via.neighbour.side == Side::Outside;
        if way.via == *asks || !is_news || way.offer.path.contains(asks) {
            return None;
        }
        let passes_on = (way.via != *node).then(|| way.via.clone());
        let path: Vec<NodeId> =
            passes_on.into_iter().chain(way.offer.path.iter().cloned()).collect();
        let Offer { life, labels, .. } = &way.offer;
        let is_near = path.len() < usize::from(HOPS_MAX);
        is_near.then(|| Offer { life: *life, path, labels: Arc::clone(labels) })
    }
}

impl Offer {
    fn bytes(&self) -> usize {
        let labels = self.labels.iter().map(|(name, value)| name.len() + value.len() + 4);
        self.path.len() * NODE_BYTES + labels.sum::<usize>()
    }
}

/// About what a name costs on the wire.
const NODE_BYTES: usize = 24;

/// Who is on a way, the node at its end included.
fn whole_path(node: &NodeId, way: &Way) -> Vec<NodeId> {
    let mut path = Vec::new();
    if way.via != *node {
        path.push(way.via.clone());
        path.extend(way.offer.path.iter().cloned());
    }
    path.push(node.clone());
    path
}

#[cfg(test)]
mod tests;
