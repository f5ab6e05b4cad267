//! Who owns a key, and with which role: the allow-list and the policy that are in effect, and the
//! keys with which peers have joined.
//!
//! A node without an allow-list trusts every address in gossip. Discoverable nodes are dialed like
//! peers but must not be trusted like them. So they travel in a second list, and such a node
//! remembers which keys came from that list.
//!
//! Pure. Invariant: only [`Authority::merge`] changes the effective allow-list.

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroU32;
use std::sync::Arc;

use zmesh_base::{NodeId, SmallMap, SmallSet, Time};
use zmesh_protocol::access::{Identity, Policy};
use zmesh_protocol::rate::Rate;
use zmesh_transport::internals::*;
use zmesh_transport::keys::{AllowList, Allowed, PublicKey, Role};
use zmesh_transport::transport::{Route, RoutingId};

use super::key_refusals::KeyRefusals;
use super::permissions::{current, unknown};
use crate::discovery::{Discovery, TARGETS_MAX};
use crate::link::trust::Trust;
use crate::wire::system::{self, KnownPeer, KnownPeers};

/// How many applications a member accepts per second with one token.
const APPLICATIONS_PER_SECOND: NonZeroU32 = NonZeroU32::new(20).expect("not zero");

/// The trust of a node, and the sources from which it is derived.
pub(crate) struct Authority {
    trust: Trust,
    policy: Arc<Policy>,
    /// The application's allow-list.
    own: Arc<AllowList>,
    /// The members that this node knows from its join token.
    introduced: AllowList,
    /// Whether this node listens as a service. Only the nodes that it dials are sure to reach it.
    pub(crate) is_hidden_service: bool,
    /// Whether a member has ended a link for this node's key since the last one joined.
    pub(crate) is_refused: bool,
    /// Whether no member accepts this node any more. It then misses all revocations, starting with
    /// its own, so the policy admits no client.
    pub(crate) is_shut_out: bool,
    pub(crate) refusals: KeyRefusals,
    /// Whether this node admits newcomers.
    accepts_applications: bool,
    /// Whether this node dials nothing, because its key would be refused.
    is_held: bool,
    /// By the key of a token on the allow-list.
    application_rates: SmallMap<PublicKey, Rate>,
    /// The authenticated keys of peers that dialed us, if the node has keys.
    inbound_keys: BTreeMap<RoutingId, PublicKey>,
    /// The discoverable nodes that a node without an allow-list has heard of.
    discoverable: SmallMap<PublicKey, NodeId>,
}

impl Authority {
    pub(crate) fn new(trust: Trust) -> Self {
        Self {
            own: list_of(&trust).cloned().unwrap_or_default(),
            trust,
            policy: Arc::default(),
            introduced: AllowList::default(),
            is_hidden_service: false,
            is_refused: false,
            is_shut_out: false,
            refusals: KeyRefusals::default(),
            accepts_applications: false,
            is_held: false,
            application_rates: SmallMap::new(),
            inbound_keys: BTreeMap::new(),
            discoverable: SmallMap::new(),
        }
    }

    // ---- the sources of the allow-list -----------------------------------------------------

    pub(crate) fn set_policy(&mut self, policy: Arc<Policy>) {
        self.policy = policy;
    }

    pub(crate) fn set_own_list(&mut self, list: Arc<AllowList>) {
        self.own = list;
    }

    pub(crate) fn introduce(&mut self, members: &AllowList) {
        self.introduced.imply_all(members);
    }

    /// A service with a token trusts the members alike, whether or not it listens.
    pub(crate) fn trusts_all_members(&self) -> bool {
        self.is_hidden_service && self.introduced.iter().next().is_some()
    }

    pub(crate) fn accept_applications(&mut self) {
        self.accepts_applications = true;
    }

    /// Recomputes the effective allow-list from its sources. Returns the previous list if it differs.
    pub(crate) fn merge(&mut self) -> Option<Arc<AllowList>> {
        let before = Arc::clone(self.list()?);
        let list = Arc::new(self.merged());
        self.application_rates.retain(|token, _| list.is_applicant(token));
        let has_changed = list != before;
        self.trust = Trust::Listed(list);
        has_changed.then_some(before)
    }

    /// Entries of the application's own list win, so that a file is the way in during an emergency.
    /// Keys that only an address or a token names lose to the policy.
    fn merged(&self) -> AllowList {
        let own = &*self.own;
        let policy = &*self.policy;
        let mut list = own.clone();
        list.imply_all(&self.introduced);
        let entry = |identity: Identity| Allowed {
            node: identity.name().clone(),
            role: identity.role(),
            until: None,
        };
        let is_admitted =
            |(_, identity): &(_, Identity)| !self.is_shut_out || identity.role() == Role::Peer;
        let keys = policy.keys().filter(is_admitted);
        for (key, identity) in keys.filter(|(key, _)| !own.is_explicit(key)) {
            list.insert(key, entry(identity));
            if policy.is_discoverable(&key) {
                list.make_discoverable(key);
            }
        }
        for (key, identity) in policy.guests().filter(is_admitted) {
            // A token gives no access to an identity that only this node's own list has.
            let is_local = |key: &PublicKey| policy.identify_key(key).is_none();
            if !own.iter().any(|(key, allowed)| allowed.node == *identity.name() && is_local(key)) {
                list.imply(key, entry(identity));
            }
        }
        for (speaker, names) in policy.speakers() {
            let allowed = list.allow_to_speak_for(speaker.clone(), names.as_str());
            debug_assert!(allowed.is_ok(), "the policy and the list have the same syntax");
        }
        if self.accepts_applications {
            for token in policy.join_tokens() {
                list.add_applicant(token.key);
            }
        }
        list
    }

    #[inline]
    pub(crate) fn trust(&self) -> &Trust {
        &self.trust
    }

    #[inline]
    pub(crate) fn policy(&self) -> &Arc<Policy> {
        &self.policy
    }

    /// The effective allow-list, if the node has one.
    #[inline]
    pub(crate) fn list(&self) -> Option<&Arc<AllowList>> {
        list_of(&self.trust)
    }

    /// The entries that override the policy.
    pub(crate) fn overrides(&self) -> AllowList {
        let mut list = AllowList::default();
        for (key, allowed) in self.own.iter().filter(|(key, _)| self.own.is_explicit(key)) {
            list.insert(*key, allowed.clone());
        }
        list
    }

    /// Whether the node has no keys, and accepts the name that a peer claims.
    #[inline]
    pub(crate) fn is_open(&self) -> bool {
        matches!(self.trust, Trust::Open { .. })
    }

    // ---- join tokens -----------------------------------------------------------------------

    pub(crate) fn hold_dialing(&mut self, is_held: bool) {
        self.is_held = is_held;
    }

    /// The trust by which discovery decides what to dial.
    pub(crate) fn dialing_trust(&self) -> Trust {
        if self.is_held { Trust::Listed(Arc::default()) } else { self.trust.clone() }
    }

    /// Counts an application against its token's rate limit; returns whether it is within the limit.
    pub(crate) fn take_application(&mut self, now: Time, token: PublicKey) -> bool {
        self.application_rates.entry(token).or_default().take(now, APPLICATIONS_PER_SECOND)
    }

    // ---- inbound links ---------------------------------------------------------------------

    pub(crate) fn remember_key(&mut self, route: RoutingId, key: PublicKey) {
        self.inbound_keys.insert(route, key);
    }

    pub(crate) fn forget_key(&mut self, route: RoutingId) {
        self.inbound_keys.remove(&route);
    }

    pub(crate) fn inbound_key(&self, route: RoutingId) -> Option<PublicKey> {
        self.inbound_keys.get(&route).copied()
    }

    /// The keys of the nodes that have dialed this one.
    pub(crate) fn inbound_keys(&self) -> BTreeSet<PublicKey> {
        self.inbound_keys.values().copied().collect()
    }

    /// The inbound routes whose key is known.
    pub(crate) fn inbound_routes(&self) -> impl Iterator<Item = Route> {
        self.inbound_keys.keys().map(|route| Route::Downstream(*route))
    }

    /// Whether a message from this key may arrive on this route.
    #[inline]
    pub(crate) fn may_arrive(&self, route: Route, key: Option<&PublicKey>) -> bool {
        let (Some(list), Route::Downstream(route)) = (self.list(), route) else { return true };
        // Dialers choose their own routing ids, so a key must not gain access by reusing another
        // key's routing id.
        key.is_some_and(|key| match self.inbound_keys.get(&route) {
            Some(joined) => joined == key,
            None => list.role(key) > Role::Revoked,
        })
    }

    // ---- names and roles -------------------------------------------------------------------

    /// The role of the owner of a key.
    pub(crate) fn role_of(&self, key: Option<&PublicKey>) -> Role {
        let is_discoverable = key.is_some_and(|key| self.discoverable.contains_key(key));
        if is_discoverable { Role::Client } else { self.trust.role(key) }
    }

    /// Whether the owner of `key` may use the name `node`.
    pub(crate) fn may_be(&self, key: Option<&PublicKey>, node: &NodeId) -> bool {
        let gossiped = key.and_then(|key| self.discoverable.get(key));
        gossiped.is_none_or(|name| name == node) && self.trust.may_be(key, node)
    }

    /// Whether an identity could connect with its role.
    pub(crate) fn accepts(&self, identity: &Identity) -> bool {
        let name = identity.name();
        let listed = self.own.iter();
        let listed =
            listed.filter(|(key, allowed)| allowed.node == *name && self.own.is_explicit(key));
        // As for a link, the application's own list overrides the policy.
        let granted = match listed.map(|(_, allowed)| allowed.role).max() {
            Some(role) => Some(role),
            None => self.policy.identity(name.as_str()).map(|stored| stored.role()),
        };
        let needed = identity.role().max(Role::Client);
        granted.is_some_and(|granted| granted >= needed)
    }

    pub(crate) fn owner(&self, key: &PublicKey) -> Option<Identity> {
        let listed = self.list().and_then(|list| list.get(key)).map(Identity::from);
        listed.or_else(|| self.policy.identify_key(key))
    }

    /// The identity of a neighbour with this key and role, or of a node that it forwards for.
    /// `None` stands for a trusted node without a name.
    pub(crate) fn identify(
        &self,
        key: Option<PublicKey>,
        role: Role,
        remote: Option<&NodeId>,
    ) -> Option<Identity> {
        let linked = match key.and_then(|key| self.owner(&key)) {
            Some(owner) => Some(Identity::new(owner.name().clone(), owner.role().min(role))),
            None => (role != Role::Peer).then(|| unknown(role)),
        };
        let Some(remote) = remote else { return linked };
        let speaks_for = |linked: &Identity| match self.list() {
            _ if linked.role() == Role::Revoked => false,
            Some(list) => list.speaks_for(linked.name(), remote),
            None => {
                let speakers = self.policy.definition().identities.get(linked.name());
                let mut names = speakers.into_iter().flat_map(|speaker| &speaker.speaks_for);
                linked.is_admin() || names.any(|names| names.matches(remote.as_str()))
            }
        };
        Some(match linked.filter(|linked| !speaks_for(linked)) {
            Some(linked) => Identity::new(linked.name().clone(), linked.role().min(Role::Client)),
            // Only other nodes have verified its key, so it is never more than a client.
            None => current(&Identity::new(remote.clone(), Role::Client), &self.policy),
        })
    }

    // ---- gossip ----------------------------------------------------------------------------

    /// Encodes gossip, with the nodes that are not peers in the second list.
    pub(crate) fn encode_gossip(&self, known: &KnownPeers, subscribers: &[NodeId]) -> Vec<u8> {
        let is_peer = |peer: &&KnownPeer| self.role_of(peer.address.key().as_ref()) == Role::Peer;
        let (peers, discoverable): (Vec<_>, Vec<_>) = known.peers.iter().partition(is_peer);
        if subscribers.is_empty() {
            system::encode_gossip(&peers, &discoverable)
        } else {
            system::encode_seed_gossip(&peers, &discoverable, subscribers)
        }
    }

    /// Appends the second list in `payload` to the gossip of a peer.
    pub(crate) fn add_discoverable(
        &mut self,
        known: &mut KnownPeers,
        payload: &[u8],
        discovery: &Discovery,
    ) {
        let nodes = system::discoverable(payload);
        if matches!(self.trust, Trust::Told) {
            if self.discoverable.len() > TARGETS_MAX {
                // A key that discovery has forgotten can only return with the second list.
                let keys: SmallSet<_> = discovery.keys().collect();
                self.discoverable.retain(|key, _| keys.contains(key));
            }
            for key in known.peers.iter().filter_map(|peer| peer.address.key()) {
                self.discoverable.remove(&key);
            }
            let keyed =
                nodes.iter().filter_map(|peer| Some((peer.address.key()?, peer.node.clone())));
            self.discoverable.extend(keyed);
        }
        known.peers.extend(nodes);
    }
}

#[inline]
fn list_of(trust: &Trust) -> Option<&Arc<AllowList>> {
    match trust {
        Trust::Listed(list) => Some(list),
        Trust::Open { .. } | Trust::Told => None,
    }
}
