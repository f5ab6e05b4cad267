//! Name conflicts: decides which process owns a node name that two processes use.
//!
//! Both ends of a link run this check before they join, so that a node is linked to only one
//! process per name. The node keeps the process that it already knows, as long as that process is
//! active. A process that learns that one node has replaced it leaves all the others too, and can
//! rejoin once the name is free.
//!
//! Nodes that are linked to different processes all the same detect this by gossip, and the process
//! with the greater incarnation then owns the name everywhere. The rule is arbitrary, but each node
//! can apply it without coordination.

use std::time::Duration;

use zmesh_base::{Incarnation, NodeId, SmallMap, Time};
use zmesh_transport::transport::{Address, LinkId, Route};

use crate::core::Core;
use crate::wire::handshake::{Handshake, RefuseReason};
use crate::wire::system::{KnownPeer, KnownPeers, System};

/// For how many ping intervals a replaced process stays away after a refusal.
const YIELDED_PINGS: u32 = 3;

impl<T> Core<T> {
    /// Returns whether the sender of a handshake may have its name. If so, any other process with that
    /// name is evicted. If not, the sender is refused.
    pub(super) fn claim_name(&mut self, now: Time, route: Route, handshake: &Handshake) -> bool {
        let Handshake { node, incarnation, address, .. } = handshake;
        let cause = Some(handshake);
        // The dialer and the listener refuse such a handshake themselves, and it must evict nobody.
        if self.settings.identity.admits(handshake).is_err() {
            return true;
        }
        let is_inbound = |route: Route| matches!(route, Route::Downstream(_));
        if is_inbound(route) && self.name_conflicts.stays_away_from(now, address.as_ref()) {
            self.refuse(now, route, node.clone(), RefuseReason::DuplicateId, cause);
            return false;
        }
        let mut rivals = self.peers.others(node, *incarnation);
        let is_stale = !rivals.is_empty() && self.listener.has_replaced(node, *incarnation);
        // The listener resolves conflicts between two inbound links itself.
        rivals.retain(|rival| *rival != route && !(is_inbound(route) && is_inbound(*rival)));
        let is_held = rivals.iter().any(|rival| self.is_held(now, *rival, handshake));
        if is_stale || is_held {
            let reason = if is_stale { RefuseReason::Stale } else { RefuseReason::DuplicateId };
            let holder = self.discovery.known(node).cloned();
            self.evict(now, route, node, reason, holder, cause);
            if let Some(dialed) = self.dialed_address(route) {
                let why = format!(
                    "the process at this address uses the name {node}, which another process holds"
                );
                self.not_linked(now, &dialed, why, false);
            }
            return false;
        }
        let successor = address.clone().map(|address| KnownPeer {
            node: node.clone(),
            incarnation: *incarnation,
            address,
        });
        for rival in rivals {
            self.evict(now, rival, node, RefuseReason::Stale, successor.clone(), cause);
        }
        true
    }

    /// Leaves all peers, because the one on `link` has given this node's name to another process.
    /// Those that have not done so would keep this one, now that it is active again.
    ///
    /// Only that link repeats its handshake meanwhile. Each further refusal extends the absence.
    pub(super) fn yield_name(&mut self, now: Time, link: LinkId) {
        let ping_interval = self.settings.heartbeat.ping_interval;
        let wait = ping_interval.saturating_mul(YIELDED_PINGS);
        self.name_conflicts.yield_until(now + wait, self.dialed_address(Route::Upstream(link)));
        let peers = Vec::from_iter(self.peers.linked().map(|(node, ..)| node.clone()));
        if !peers.is_empty() {
            tracing::warn!("another process has taken the name of this node: leaving its peers");
        }
        for other in Vec::from_iter(self.dialers.iter().map(|(other, _)| other)) {
            let wait = if other == link { wait - ping_interval } else { wait };
            self.dialers.update(other, |dialer| dialer.step_aside(now, wait));
            self.drain_dialer(now, other, None);
        }
        for peer in peers {
            for route in self.peers.links(&peer) {
                self.refuse(now, route, peer.clone(), RefuseReason::DuplicateId, None);
            }
        }
    }

    /// Whether the process on `route` still holds the name that `handshake` claims. If the new
    /// process listens at the same address, the old process must be gone, and no longer holds the
    /// name.
    fn is_held(&self, now: Time, route: Route, handshake: &Handshake) -> bool {
        let address = self.peers.address(&handshake.node);
        if address.is_some() && address == handshake.address.as_ref() {
            return false;
        }
        match route {
            Route::Downstream(route) => !self.listener.is_silent(now, route),
            Route::Upstream(link) => self.dialers.is_active(now, link),
        }
    }

    /// Closes the link to a process whose name belongs to another process, the `holder`.
    fn evict(
        &mut self,
        now: Time,
        route: Route,
        node: &NodeId,
        reason: RefuseReason,
        holder: Option<KnownPeer>,
        cause: Option<&Handshake>,
    ) {
        if matches!(route, Route::Downstream(_)) {
            return self.refuse(now, route, node.clone(), reason, cause);
        }
        // We dialed this link, and the listener has accepted us. A dialer cannot refuse a
        // handshake, but it can report which process holds the name.
        if let Some(holder) = holder {
            self.send_system(now, route, &System::Peers(KnownPeers { peers: vec![holder] }));
        }
        self.send_system(now, route, &System::Goodbye);
        // Treat the eviction as a lasting refusal, so that the dialer backs off.
        self.refuse(now, route, node.clone(), RefuseReason::Stale, cause);
    }

    /// Checks gossip for names that other nodes associate with a different process than we do.
    pub(super) fn compare_names(&mut self, now: Time, known: &KnownPeers) {
        for peer in &known.peers {
            if peer.node == self.settings.identity.node {
                self.own_name(now, peer);
            } else if let Some(ours) = self.peers.reached(&peer.node)
                && ours < peer.incarnation
                && self.authority.trust().may_be(peer.address.key().as_ref(), &peer.node)
                && self.name_conflicts.mention(now, peer)
            {
                tracing::warn!(node = %peer.node, address = %peer.address, "two processes use this node name");
                self.listener.forgive(&peer.node, peer.incarnation);
                for route in self.peers.others(&peer.node, peer.incarnation) {
                    let reason = RefuseReason::Stale;
                    let holder = Some(peer.clone());
                    self.evict(now, route, &peer.node, reason, holder, None);
                }
            }
        }
    }

    /// Handles gossip about another process with our node id. Repeated reports mean a conflict, not
    /// our previous incarnation.
    fn own_name(&mut self, now: Time, peer: &KnownPeer) {
        let is_other = peer.incarnation != self.settings.identity.incarnation
            && !self.discovery.is_ours(&peer.address);
        if is_other && self.name_conflicts.mention_namesake(now, peer) {
            let node = &self.settings.identity.node;
            let cause = format!(
                "the process at this address has the name of this node, {node}, and other nodes are linked to it"
            );
            self.report_unlinked(now, &peer.address, cause, false);
        }
    }
}

/// How long a gossip mention of a conflicting process stays valid.
const MENTION_TTL: Duration = Duration::from_secs(90);

/// The processes that gossip has reported under a name that another process uses. The reporter is linked
/// to such a process, or has not yet noticed its exit, so only a lasting report is a conflict.
#[derive(Debug)]
pub(crate) struct NameConflicts {
    /// For how long a process must be mentioned.
    lasting: Duration,
    mentioned: SmallMap<NodeId, Mention>,
    /// When another process with our name was last gossiped, and its address.
    namesake: Option<(Time, Address)>,
    /// Until when this node leaves its name to a process that has replaced it.
    yields_until: Time,
    /// The address of the peer that said so.
    refuser: Option<Address>,
}

#[derive(Debug)]
struct Mention {
    incarnation: Incarnation,
    first: Time,
    last: Time,
}

impl NameConflicts {
    pub(crate) const fn new(lasting: Duration) -> Self {
        Self {
            lasting,
            mentioned: SmallMap::new(),
            namesake: None,
            yields_until: Time::ZERO,
            refuser: None,
        }
    }

    fn yield_until(&mut self, time: Time, refuser: Option<Address>) {
        self.yields_until = time;
        self.refuser = refuser;
    }

    /// Whether this node stays away from the peer at `address`. The refuser may link: it closes the
    /// link itself, and reports which process has the name.
    fn stays_away_from(&self, now: Time, address: Option<&Address>) -> bool {
        now < self.yields_until && (address.is_none() || address != self.refuser.as_ref())
    }

    /// Records a mention; returns whether it has lasted long enough to be a conflict.
    fn mention(&mut self, now: Time, peer: &KnownPeer) -> bool {
        self.mentioned.retain(|_, old| now.saturating_since(old.last) < MENTION_TTL);
        let new = || Mention { incarnation: peer.incarnation, first: now, last: now };
        let mention = self.mentioned.entry(peer.node.clone()).or_insert_with(new);
        if mention.incarnation != peer.incarnation {
            *mention = new();
        }
        mention.last = now;
        now.saturating_since(mention.first) >= self.lasting
    }

    /// Like [`mention`](Self::mention), for another process with our own name.
    fn mention_namesake(&mut self, now: Time, peer: &KnownPeer) -> bool {
        let is_conflict = self.mention(now, peer);
        if is_conflict {
            self.namesake = Some((now, peer.address.clone()));
        }
        is_conflict
    }

    /// The address of another process with our name, if one was gossiped recently.
    pub(super) fn namesake(&self, now: Time) -> Option<&Address> {
        let (at, address) = self.namesake.as_ref()?;
        (now.saturating_since(*at) < MENTION_TTL).then_some(address)
    }

    /// The address of the last process with our name, however long ago it was gossiped.
    pub(super) fn last_namesake(&self) -> Option<&Address> {
        self.namesake.as_ref().map(|(_, address)| address)
    }
}
