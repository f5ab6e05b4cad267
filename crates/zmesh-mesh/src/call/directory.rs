//! The calling side of a node: which servers each reachable node has, and which one gets a call.
//!
//! A node is asked for its servers when it becomes reachable, and sends changes from then on. A
//! node that fails to answer a call is a suspect: it is asked again, and chosen last until it
//! responds.
//!
//! Pure: time enters as `now`.
//!
//! Invariants: `index` has exactly the servers of all nodes. Whatever can change a rank clears
//! `ranked_for`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use smol_str::SmolStr;
use zmesh_base::limit::KNOWN_SERVERS;
use zmesh_base::{Incarnation, NodeId, SmallMap, Time};
use zmesh_protocol::access::Verb;
use zmesh_protocol::pattern::Pattern;

use super::watchers::Exchange;
use crate::call::served::{Entry, ServerUpdate};
use crate::interest::index::Index;
use crate::message::distance::{Distance, Reach};
use crate::message::peer_choice::sticky_weight;
use crate::rights::permissions::Principal;

/// How long calls without a server wait for the servers of a node that has become reachable.
const LIST_WAIT: Duration = Duration::from_secs(1);

/// The servers of all reachable nodes, including this one.
#[derive(Debug)]
pub(super) struct Directory {
    own: NodeId,
    /// Makes this node's order of equal servers differ from that of other nodes.
    seed: u64,
    nodes: BTreeMap<NodeId, KnownServers>,
    /// The nodes that the access policy limits.
    restricted: SmallMap<NodeId, Principal>,
    index: Index<(NodeId, u64)>,
    servers: usize,
    /// The number of choices so far.
    turns: u64,
    /// The servers for the last call, and its subject if they suit the next call of that too.
    candidates: Vec<Candidate>,
    ranked_for: Option<SmolStr>,
}

#[derive(Debug)]
struct KnownServers {
    reach: Reach,
    revision: u64,
    servers: BTreeMap<u64, KnownServer>,
    /// Until when calls wait for the node's first list.
    awaited: Option<Time>,
    is_suspect: bool,
    /// Whether the node has to be asked for its servers.
    is_stale: bool,
    asking: Exchange,
}

#[derive(Debug)]
struct KnownServer {
    entry: Entry,
    load: Arc<Load>,
    shuffle: u64,
}

/// How much a server is used. Each call in flight holds a reference.
#[derive(Debug, Default)]
struct Load {
    /// When the server was last chosen.
    turn: AtomicU64,
}

/// What a call is looking for.
#[derive(Clone, Copy, Debug)]
pub(super) struct Query<'a> {
    pub(super) subject: &'a str,
    pub(super) except: Option<&'a str>,
    pub(super) tried: &'a [Tried],
    /// Whether to leave out the fallbacks, and the servers that may only listen.
    pub(super) needs_handler: bool,
}

/// The server of one attempt, which counts as in flight until this is dropped.
#[derive(Debug)]
pub(super) struct Chosen {
    pub(super) node: NodeId,
    pub(super) incarnation: Incarnation,
    /// The id by which the server is addressed; `None` if the subject is enough.
    pub(super) offer: Option<u64>,
    pub(super) is_fallback: bool,
    pub(super) may_only_listen: bool,
    /// Whether its node may not serve the subject.
    pub(super) is_denied: bool,
    _load: Arc<Load>,
}

/// A server that a call has been sent to.
#[derive(Debug)]
pub(super) struct Tried {
    node: NodeId,
    offer: Option<u64>,
    /// Whether it still serves the subject, so that less specific servers must not get the call.
    is_busy: bool,
}

/// The priority of a server; the lowest is chosen. The fields are in order of importance.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
struct Rank {
    /// The node may not serve the subject. The attempt is not sent, and its error says why.
    is_denied: bool,
    is_fallback: bool,
    /// The number of more specific patterns that match.
    generality: usize,
    is_tried: bool,
    may_only_listen: bool,
    is_doubtful: bool,
    distance: Distance,
}

/// A server that may get a call.
#[derive(Debug)]
struct Candidate {
    rank: Rank,
    node: NodeId,
    incarnation: Incarnation,
    offer: Option<u64>,
    load: Arc<Load>,
    shuffle: u64,
}

impl Candidate {
    /// The lowest is chosen. Of equal ranks, that is the least loaded, and then the longest unused.
    fn order(&self) -> (Rank, usize, u64, u64) {
        let turn = self.load.turn.load(Ordering::Relaxed);
        (self.rank, Arc::strong_count(&self.load), turn, self.shuffle)
    }
}

/// Why an update was not applied.
#[derive(Clone, Copy, Debug, Eq, PartialEq, thiserror::Error)]
pub(super) enum Unapplied {
    #[error("the update is not based on the known revision")]
    Base,
    #[error("this incarnation is not reachable")]
    Origin,
    #[error("a node knows at most {KNOWN_SERVERS} servers")]
    TooMany,
}

impl Directory {
    pub(super) fn new(own: NodeId, seed: u64) -> Self {
        Self {
            own,
            seed,
            nodes: BTreeMap::new(),
            restricted: SmallMap::new(),
            index: Index::default(),
            servers: 0,
            turns: 0,
            candidates: Vec::new(),
            ranked_for: None,
        }
    }

    /// Sets the nodes that the access policy limits.
    pub(super) fn restrict(&mut self, restricted: SmallMap<NodeId, Principal>) {
        self.ranked_for = None;
        self.restricted = restricted;
    }

    /// Updates the set of reachable nodes, which includes this one.
    pub(super) fn reachable(&mut self, now: Time, all: &SmallMap<NodeId, Reach>) {
        self.ranked_for = None;
        let gone = self.nodes.iter().filter(|(node, known)| {
            all.get(*node).is_none_or(|reach| reach.incarnation != known.reach.incarnation)
        });
        for node in gone.map(|(node, _)| node.clone()).collect::<Vec<_>>() {
            self.clear(&node);
            self.nodes.remove(&node);
        }
        for (node, &reach) in all {
            let is_other = *node != self.own;
            let known = self.nodes.entry(node.clone()).or_insert_with(|| KnownServers {
                reach,
                revision: 0,
                servers: BTreeMap::new(),
                awaited: is_other.then(|| now + LIST_WAIT),
                is_suspect: false,
                is_stale: is_other,
                asking: Exchange::default(),
            });
            known.reach = reach;
        }
    }

    /// Handles a join of `node`, or of any node if `None`: it may have forgotten this one.
    pub(super) fn joined(&mut self, node: Option<&NodeId>) {
        for (name, known) in &mut self.nodes {
            if *name != self.own && node.is_none_or(|node| node == name) {
                known.is_stale = true;
                known.asking.retry_now();
            }
        }
    }

    /// Records that a node did not answer a call.
    pub(super) fn suspect(&mut self, node: &NodeId) {
        self.ranked_for = None;
        if let Some(known) = self.nodes.get_mut(node).filter(|_| *node != self.own) {
            known.is_suspect = true;
            known.is_stale = true;
        }
    }

    /// Returns the nodes to ask for their servers now, each with its incarnation and the known
    /// revision. The caller reports each response with [`answered`](Self::answered).
    pub(super) fn poll_asks(&mut self, now: Time) -> Vec<(NodeId, Incarnation, u64)> {
        let due = self.nodes.iter_mut().filter_map(|(node, known)| {
            (known.is_stale && known.asking.begin(now)).then(|| {
                known.is_stale = false;
                (node.clone(), known.reach.incarnation, known.revision)
            })
        });
        due.collect()
    }

    /// When [`poll_asks`](Self::poll_asks) is next due.
    pub(super) fn poll_timeout(&self) -> Option<Time> {
        self.nodes
            .values()
            .filter(|known| known.is_stale)
            .filter_map(|known| known.asking.due())
            .min()
    }

    /// Records whether asking a node has succeeded.
    pub(super) fn answered(&mut self, now: Time, node: &NodeId, of: Incarnation, is_ok: bool) {
        self.ranked_for = None;
        let known = self.nodes.get_mut(node).filter(|known| known.reach.incarnation == of);
        let Some(known) = known else { return };
        known.asking.end(now, is_ok);
        if is_ok {
            (known.awaited, known.is_suspect) = (None, false)
        } else {
            known.is_stale = true
        }
    }

    /// The revision of a node's servers that is known here.
    pub(super) fn revision(&self, node: &NodeId) -> u64 {
        self.nodes.get(node).map_or(0, |known| known.revision)
    }

    /// Applies a node's changes, unless they are already known.
    pub(super) fn apply(&mut self, node: &NodeId, update: ServerUpdate) -> Result<(), Unapplied> {
        self.ranked_for = None;
        let known = self.nodes.get(node).filter(|known| known.reach.incarnation == update.origin);
        let known = known.ok_or(Unapplied::Origin)?;
        if update.revision <= known.revision {
            return Ok(());
        }
        let removed = match update.base {
            0 => known.servers.len(),
            base if base == known.revision => 0,
            _ => return Err(Unapplied::Base),
        };
        // A node's own servers are limited by its registry.
        if self.servers - removed + update.added.len() > KNOWN_SERVERS && *node != self.own {
            return Err(Unapplied::TooMany);
        }
        if update.base == 0 {
            self.clear(node);
        }
        update.removed.into_iter().for_each(|id| self.remove(node, id));
        update.added.into_iter().for_each(|(id, entry)| self.insert(node, id, entry));
        if let Some(known) = self.nodes.get_mut(node) {
            known.revision = update.revision;
        }
        Ok(())
    }

    /// Until when the first list of some node is awaited.
    pub(super) fn awaits_until(&self, now: Time) -> Option<Time> {
        self.nodes.values().filter_map(|known| known.awaited).max().filter(|until| *until > now)
    }

    /// Whether some node is slow to answer the first request for its list.
    pub(super) fn is_incomplete(&self) -> bool {
        self.nodes
            .values()
            .any(|known| known.awaited.is_some() && known.asking.is_first_in_flight())
    }

    pub(super) fn is_served(&mut self, query: Query<'_>) -> bool {
        self.best(query).is_some_and(|best| !best.rank.is_denied)
    }

    /// Chooses the server for the next attempt of a call.
    #[inline(always)]
    pub(super) fn choose(&mut self, query: Query<'_>) -> Option<Chosen> {
        self.turns += 1;
        let turn = self.turns;
        let best = self.best(query).filter(|best| !best.rank.is_tried)?;
        best.load.turn.store(turn, Ordering::Relaxed);
        Some(Chosen {
            node: best.node.clone(),
            incarnation: best.incarnation,
            offer: best.offer,
            is_fallback: best.rank.is_fallback,
            may_only_listen: best.rank.may_only_listen,
            is_denied: best.rank.is_denied,
            _load: Arc::clone(&best.load),
        })
    }

    #[inline(always)]
    fn best(&mut self, query: Query<'_>) -> Option<&Candidate> {
        let is_plain = query.except.is_none() && query.tried.is_empty() && !query.needs_handler;
        if !is_plain || self.ranked_for.as_deref() != Some(query.subject) {
            self.rank_all(query);
            self.ranked_for = is_plain.then(|| query.subject.into());
        }
        self.candidates.iter().min_by(|one, other| one.order().cmp(&other.order()))
    }

    fn rank_all(&mut self, query: Query<'_>) {
        let mut candidates = std::mem::take(&mut self.candidates);
        candidates.clear();
        for (generality, keys) in self.index.by_pattern(query.subject).enumerate() {
            candidates.extend(keys.iter().filter_map(|key| self.rank(query, generality, key)));
        }
        self.candidates = candidates;
    }

    /// Ranks a server whose pattern matches; `None` if the call must not get there.
    #[inline]
    fn rank(&self, query: Query<'_>, generality: usize, key: &(NodeId, u64)) -> Option<Candidate> {
        let &(ref node, id) = key;
        let known = self.nodes.get(node)?;
        let KnownServer { entry, load, shuffle } = known.servers.get(&id)?;
        let offer = entry.is_addressed.then_some(id);
        let tried = query.tried.iter().find(|tried| tried.offer == offer && tried.node == *node);
        let is_excluded = !entry.terms.tag.is_empty() && query.except == Some(&*entry.terms.tag)
            || query.needs_handler && (entry.terms.is_fallback || entry.terms.may_only_listen);
        // A draining node still accepts its own calls, which its unfinished handlers may need.
        let has_withdrawn = known.reach.is_draining && *node != self.own;
        if is_excluded || has_withdrawn || tried.is_some_and(|tried| !tried.is_busy) {
            return None;
        }
        let restricted = self.restricted.get(node);
        let is_denied = restricted
            .is_some_and(|principal| !principal.rights().allows(Verb::Serve, query.subject));
        // The error of a server that was tried is the one to report.
        if is_denied && !query.tried.is_empty() {
            return None;
        }
        let rank = Rank {
            is_denied,
            is_fallback: entry.terms.is_fallback,
            generality,
            is_tried: tried.is_some(),
            may_only_listen: entry.terms.may_only_listen,
            is_doubtful: known.is_suspect || known.reach.is_draining,
            distance: known.reach.distance,
        };
        Some(Candidate {
            rank,
            node: node.clone(),
            incarnation: known.reach.incarnation,
            offer,
            load: Arc::clone(load),
            shuffle: *shuffle,
        })
    }

    fn insert(&mut self, node: &NodeId, id: u64, entry: Entry) {
        self.remove(node, id);
        let (Some(known), Ok(pattern)) = (self.nodes.get_mut(node), Pattern::new(&entry.pattern))
        else {
            return;
        };
        let shuffle = sticky_weight(&(self.seed ^ id).to_le_bytes(), node);
        known.servers.insert(id, KnownServer { entry, load: Arc::default(), shuffle });
        self.index.insert(pattern, (node.clone(), id));
        self.servers += 1;
    }

    fn remove(&mut self, node: &NodeId, id: u64) {
        if let Some(server) = self.nodes.get_mut(node).and_then(|known| known.servers.remove(&id)) {
            self.index.remove(&server.entry.pattern, &(node.clone(), id));
            self.servers -= 1;
        }
    }

    fn clear(&mut self, node: &NodeId) {
        let ids = self.nodes.get(node).into_iter().flat_map(|known| known.servers.keys());
        ids.copied().collect::<Vec<_>>().into_iter().for_each(|id| self.remove(node, id));
    }
}

impl Chosen {
    pub(super) fn tried(&self, is_busy: bool) -> Tried {
        Tried { node: self.node.clone(), offer: self.offer, is_busy }
    }
}

impl Tried {
    pub(super) fn is_same_server(&self, other: &Self) -> bool {
        self.offer == other.offer && self.node == other.node
    }
}
