//! The rights of this node, and cached results of checks on other nodes.
//!
//! Pure. Invariant: a cached result is valid for one revision of the peer table, which also
//! advances when the policy or the allow-list changes.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::sync::Arc;

use zmesh_base::NodeId;
use zmesh_protocol::access::{Identity, Policy, Rights};
use zmesh_transport::keys::PublicKey;
use zmesh_transport::transport::Route;

use super::authority::Authority;
use super::permissions::cache::{CacheSlot, CheckCache};
use super::permissions::{Behalf, MessageOrigin, OwnRights, Principal};
use crate::peers::Peers;

/// The cache is emptied at this size, because peers choose the names in it.
const CACHED_MAX: usize = 32_768;

/// What the core knows about the rights of itself and of other nodes.
#[derive(Debug, Default)]
pub(crate) struct Principals {
    own_key: Option<PublicKey>,
    /// Who a member takes this node for. It counts unless the node knows the owner of its key.
    pub(crate) seen_as: Option<Identity>,
    own: OwnRights,
    /// The number of changes of the policy and the allow-list.
    epoch: u64,
    cache: RefCell<PrincipalCache>,
    allowed: CheckCache<AllowedRecipient>,
}

/// A neighbour to which a message was allowed.
#[derive(Debug, Default)]
struct AllowedRecipient {
    /// The revision of the peer table at the check.
    revision: Option<u64>,
    name: String,
}

#[derive(Debug, Default)]
struct PrincipalCache {
    revision: u64,
    /// By link, and by the node that it forwards for.
    nodes: BTreeMap<(Route, Option<NodeId>), CachedNode>,
    len: usize,
}

#[derive(Debug)]
struct CachedNode {
    itself: Principal,
    /// By the value of the header that names on whose behalf a message is sent.
    on_behalf: BTreeMap<Box<str>, Principal>,
}

impl Principals {
    /// Sets this node's key, which takes effect with the next [`refresh`](Self::refresh).
    pub(crate) fn set_own_key(&mut self, key: Option<PublicKey>) {
        self.own_key = key;
    }

    /// Applies a change of the policy or the allow-list, which outdates all cached results.
    pub(crate) fn refresh(&mut self, authority: &Authority, peers: &mut Peers) {
        let policy = Arc::clone(authority.policy());
        let own =
            self.own_key.and_then(|key| authority.owner(&key)).or_else(|| self.seen_as.clone());
        let rights = own.map_or(Rights::UNRESTRICTED, |own| policy.rights(&own));
        self.own = OwnRights { policy, rights };
        self.epoch += 1;
        peers.revise();
    }

    /// Remembers that this node may send `subject` to the neighbour `to`.
    pub(crate) fn remember_allowed(&mut self, to: &str, subject: &str, peers: &Peers) {
        let slot = CacheSlot::of(to.as_bytes(), subject.as_bytes());
        let recipient = self.allowed.insert(slot, subject.as_bytes());
        recipient.revision = Some(peers.revision());
        to.clone_into(&mut recipient.name);
    }

    /// Whether such a message is [remembered](Self::remember_allowed) as allowed.
    #[inline]
    pub(crate) fn is_allowed(&self, to: &str, subject: &str, peers: &Peers) -> bool {
        let slot = CacheSlot::of(to.as_bytes(), subject.as_bytes());
        let revision = peers.revision();
        let is_recipient =
            |cached: &AllowedRecipient| cached.revision == Some(revision) && cached.name == to;
        self.allowed.contains(slot, subject.as_bytes(), is_recipient)
    }

    /// Outdates what is cached about the sender on a route.
    pub(crate) fn forget(&mut self, route: Route) {
        self.cache.get_mut().nodes.remove(&(route, None));
    }

    pub(crate) fn own(&self) -> &OwnRights {
        &self.own
    }

    /// The sender of a message that arrived on `route`, possibly forwarded for `remote`. `identify`
    /// is called only if the result is not cached.
    pub(crate) fn look_up(
        &self,
        route: Route,
        remote: Option<&NodeId>,
        behalf: Option<&str>,
        peers: &Peers,
        policy: &Policy,
        identify: impl Fn() -> Vec<Identity>,
    ) -> Principal {
        let cache = &mut *self.cache.borrow_mut();
        if cache.revision != peers.revision() || cache.len >= CACHED_MAX {
            *cache = PrincipalCache { revision: peers.revision(), ..PrincipalCache::default() };
        }
        let mut resolve = |behalf| {
            cache.len += 1;
            let origin =
                MessageOrigin { route, remote: remote.cloned(), behalf, epoch: self.epoch };
            Principal::new(origin, identify(), policy)
        };
        let cached = cache.nodes.entry((route, remote.cloned()));
        let cached = cached
            .or_insert_with(|| CachedNode { itself: resolve(None), on_behalf: BTreeMap::new() });
        let Some(behalf) = behalf else { return cached.itself.clone() };
        if let Some(sender) = cached.on_behalf.get(behalf) {
            return sender.clone();
        }
        let sender = resolve(Some(Behalf::parse(behalf)));
        // Only the canonical spelling is kept, which bounds the size of an entry.
        let canonical = sender.origin().and_then(|origin| origin.behalf.as_ref());
        if canonical.is_some_and(|canonical| canonical.as_str() == behalf) {
            cached.on_behalf.insert(behalf.into(), sender.clone());
        }
        sender
    }
}
