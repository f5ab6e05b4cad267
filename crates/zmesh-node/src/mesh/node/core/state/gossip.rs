//! When a node compares the nodes that it knows with those of a peer.
//!
//! A full list on every link would make a join cost the square of the mesh, or more. So a node sends
//! a [`GossipDigest`] to one peer, which answers with its list only if that differs. A new node thus gets
//! the list from its seed and dials everybody, and everybody checks once with it.
//!
//! Pure: time enters as `now`.

use std::time::Duration;

use zmesh_base::SmallMap;
use zmesh_base::backoff::jitter;

use crate::id::NodeId;
#[cfg(doc)]
use crate::protocol::system::GossipDigest;
use crate::time::{Time, earliest};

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
pub(crate) struct DueComparison {
    pub(crate) peer: NodeId,
    /// Whether the peer's list is wanted even if it is shorter.
    pub(crate) is_repair: bool,
}

impl Gossip {
    pub(crate) fn new(dials_gossiped: bool) -> Self {
        let repair_interval = if dials_gossiped { REPAIR_INTERVAL } else { SEEDS_ONLY_INTERVAL };
        Self { repair_interval, ..Self::default() }
    }

    pub(crate) fn joined(&mut self, now: Time, peer: &NodeId, is_source: bool) {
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

    pub(crate) fn partners(&self) -> impl Iterator<Item = &NodeId> {
        self.partners.keys()
    }

    /// Makes this peer the next to compare with, if it is a source.
    pub(crate) fn compare_soon(&mut self, now: Time, peer: &NodeId) {
        if self.partners.get(peer).is_some_and(|it| it.is_source) {
            let at =
                self.next.as_ref().map_or_else(|| (now + DEBOUNCE).max(self.not_before), |it| it.1);
            self.next = Some((peer.clone(), at));
        }
    }

    /// Compares soon after a lost link, to learn whether others still have one to that node.
    pub(crate) fn repair_soon(&mut self, now: Time) {
        self.repair_at = self.repair_at.map(|at| at.min(now + LOSS_WAIT));
    }

    /// Whether a peer may be sent the list now.
    pub(crate) fn grant_list(&mut self, now: Time, peer: &NodeId) -> bool {
        let partner = self.partners.get_mut(peer).filter(|it| it.next_list <= now);
        partner.map(|it| it.next_list = now + LIST_GAP).is_some()
    }

    pub(crate) fn poll(&mut self, now: Time, rng: &mut fastrand::Rng) -> Option<DueComparison> {
        if let Some((peer, _)) = self.next.take_if(|(_, at)| *at <= now) {
            self.not_before = now + GAP;
            return Some(DueComparison { peer, is_repair: false });
        }
        self.repair_at.take_if(|at| *at <= now)?;
        let sources = self.partners.iter().filter(|(_, it)| it.is_source);
        let peer = rng.choice(Vec::from_iter(sources))?.0.clone();
        self.repair_at = Some(now + jitter(self.repair_interval, rng.f64()));
        Some(DueComparison { peer, is_repair: true })
    }

    pub(crate) fn poll_timeout(&self) -> Option<Time> {
        earliest(self.next.as_ref().map(|(_, at)| *at), self.repair_at)
    }
}
