//! Decides under which identity a message is checked, and checks the messages that this node sends.
//!
//! A linked node is the owner of its key, whatever name it uses. A forwarded message is from the
//! client that its name says, but only if the owner of the neighbour's key may speak for that name.
//!
//! Invariant: the cache is valid for one revision of the peer table, which also advances when the
//! policy or the allow-list changes.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::sync::Arc;

use zmesh_protocol::access::{Denied, Identity, Policy, Rights, Verb};

use super::loopback::LOOPBACK;
use super::{Core, Message, Output};
use crate::id::NodeId;
use crate::keys::{PublicKey, Role};
use crate::link::trust::Trust;
use crate::node::error::InvalidMessage;
use crate::node::permissions::cache::{Allowed, Slot};
use crate::node::permissions::{
    BEHALF_HEADER, Behalf, Origin, OwnRights, Sender, current, unknown,
};
use crate::protocol::headers::Headers;
use crate::time::Time;
use crate::transport::Route;

/// The cache is emptied at this size, because peers choose the names in it.
const CACHED_MAX: usize = 32_768;
/// A program that never yields must not fill the output queue with denials.
const OUTPUTS_FOR_DENIALS_MAX: usize = 4_096;

/// What the core knows about the rights of itself and of other nodes.
#[derive(Debug, Default)]
pub(super) struct Senders {
    own_key: Option<PublicKey>,
    own: OwnRights,
    /// The number of changes of the policy and the allow-list.
    epoch: u64,
    cache: RefCell<Cache>,
    allowed: Allowed<Recipient>,
}

/// A neighbour to which a message was allowed.
#[derive(Debug, Default)]
struct Recipient {
    /// The revision of the peer table at the check.
    revision: Option<u64>,
    name: String,
}

#[derive(Debug, Default)]
struct Cache {
    revision: u64,
    /// By link, and by the node that it forwards for.
    nodes: BTreeMap<(Route, Option<NodeId>), Cached>,
    len: usize,
}

#[derive(Debug)]
struct Cached {
    itself: Sender,
    /// By the value of [`BEHALF_HEADER`].
    on_behalf: BTreeMap<Box<str>, Sender>,
}

impl<T> Core<T> {
    /// Applies a new policy to all links. `own_key` is the key of this node.
    pub(crate) fn set_policy(
        &mut self,
        now: Time,
        policy: Arc<Policy>,
        own_key: Option<PublicKey>,
    ) {
        (self.policy, self.senders.own_key) = (policy, own_key);
        self.merge_allow_list(now);
    }

    /// Must be called after every change of the policy or the allow-list.
    pub(super) fn rights_changed(&mut self) {
        let own = self.senders.own_key.and_then(|key| self.owner(&key));
        let rights = own.map_or(Rights::UNRESTRICTED, |own| self.policy.rights(&own));
        self.senders.own = OwnRights { policy: Arc::clone(&self.policy), rights };
        self.senders.epoch += 1;
        self.peers.revise();
        self.outputs.push_back(Output::RightsChanged(Arc::clone(&self.policy)));
    }

    pub(crate) fn own_rights(&self) -> &OwnRights {
        &self.senders.own
    }

    // ---- incoming --------------------------------------------------------------------------

    /// The sender of a message that arrived on `route`, possibly forwarded for `remote`. Removes
    /// the reserved header.
    #[inline]
    pub(super) fn sender(
        &self,
        route: Route,
        remote: Option<&NodeId>,
        headers: &mut Headers,
    ) -> Sender {
        if headers.is_empty() {
            return self.cached(route, remote, None);
        }
        let behalf = headers.get(BEHALF_HEADER);
        let sender = self.cached(route, remote, behalf);
        if behalf.is_some() {
            *headers = headers.without(BEHALF_HEADER);
        }
        sender
    }

    /// Resolves a sender again, under the current policy and allow-list.
    pub(crate) fn resolve_sender(&self, sender: &Sender) -> Sender {
        let Some(Origin { route, remote, behalf, .. }) = sender.origin() else {
            return Sender::default();
        };
        let current = self.cached(*route, remote.as_ref(), behalf.as_ref().map(Behalf::as_str));
        // The name of a revoked key is no longer known, but its denials should have it.
        match current.origin().zip(sender.identity()) {
            Some((origin, former)) if current.role() == Role::Revoked && behalf.is_none() => {
                let revoked = Identity::new(former.name().clone(), Role::Revoked);
                Sender::new(origin.clone(), Some(revoked), &self.policy)
            }
            Some(_) | None => current,
        }
    }

    /// A reachable node as a sender, if the policy limits it.
    pub(crate) fn restricted(&self, node: &str) -> Option<Sender> {
        if !self.policy.is_enforced() {
            return None;
        }
        let (node, route, _) = self.peers.first_hop(node)?;
        let remote = self.peers.route(node.as_str()).is_none().then_some(node);
        Some(self.cached(route, remote, None)).filter(|it| !it.rights().is_unrestricted())
    }

    /// Whether this node may forward messages from or to `node`, which is behind `route`. The next
    /// node knows only that name, so a client must not get the rights of a name that it chose.
    pub(super) fn vouches_for(&self, route: Route, node: &NodeId) -> bool {
        if !self.policy.is_enforced() {
            return true;
        }
        let sender = self.cached(route, Some(node), None);
        sender.identity().is_none_or(|identity| identity.name() == node)
            || self.cached(route, None, None).rights().is_unrestricted()
    }

    #[inline]
    fn cached(&self, route: Route, remote: Option<&NodeId>, behalf: Option<&str>) -> Sender {
        if behalf.is_none() && self.is_unnamed(route) {
            Sender::default()
        } else {
            self.look_up(route, remote, behalf)
        }
    }

    #[inline]
    fn is_unnamed(&self, route: Route) -> bool {
        matches!(self.settings.trust, Trust::Open { .. }) || route == LOOPBACK
    }

    fn look_up(&self, route: Route, remote: Option<&NodeId>, behalf: Option<&str>) -> Sender {
        let cache = &mut *self.senders.cache.borrow_mut();
        if cache.revision != self.peers.revision() || cache.len >= CACHED_MAX {
            *cache = Cache { revision: self.peers.revision(), ..Cache::default() };
        }
        let mut resolve = |behalf| {
            cache.len += 1;
            let (remote, epoch) = (remote.cloned(), self.senders.epoch);
            let identity = self.identity_behind(route, remote.as_ref());
            Sender::new(Origin { route, remote, behalf, epoch }, identity, &self.policy)
        };
        let cached = cache.nodes.entry((route, remote.cloned()));
        let cached =
            cached.or_insert_with(|| Cached { itself: resolve(None), on_behalf: BTreeMap::new() });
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

    /// The identity of the neighbour on `route`, or of a node that it forwards for. `None` stands
    /// for a trusted node without a name.
    fn identity_behind(&self, route: Route, remote: Option<&NodeId>) -> Option<Identity> {
        if self.is_unnamed(route) {
            return None;
        }
        let owner = self.key(route).and_then(|key| self.owner(&key));
        let role = self.role(route);
        let linked = match owner {
            Some(owner) => Some(Identity::new(owner.name().clone(), owner.role().min(role))),
            None => (role != Role::Peer).then(|| unknown(role)),
        };
        let Some(remote) = remote else { return linked };
        let speaks_for = |linked: &Identity| match &self.settings.trust {
            _ if linked.role() == Role::Revoked => false,
            Trust::Listed(list) => list.speaks_for(linked.name(), remote),
            Trust::Open { .. } | Trust::Told => {
                let speakers = self.policy.definition().identities.get(linked.name());
                let mut names = speakers.into_iter().flat_map(|it| &it.speaks_for);
                linked.is_admin() || names.any(|names| names.matches(remote.as_str()))
            }
        };
        Some(match linked.filter(|linked| !speaks_for(linked)) {
            Some(linked) => Identity::new(linked.name().clone(), linked.role().min(Role::Client)),
            // Only other nodes have verified its key, so it is never more than a client.
            None => current(&Identity::new(remote.clone(), Role::Client), &self.policy),
        })
    }

    fn owner(&self, key: &PublicKey) -> Option<Identity> {
        let listed = match &self.settings.trust {
            Trust::Listed(list) => list.get(key).map(Identity::from),
            Trust::Open { .. } | Trust::Told => None,
        };
        listed.or_else(|| self.policy.identify_key(key))
    }

    // ---- outgoing --------------------------------------------------------------------------

    /// Checks that this node may send a request or tick, and that `to` may serve it. Returns the
    /// headers to send, if they are not those of the message.
    #[inline]
    pub(super) fn admit(
        &mut self,
        to: &str,
        message: Message<'_>,
    ) -> Result<Option<Headers>, InvalidMessage> {
        if self.policy.is_enforced()
            && let Some(subject) = message.application_subject()
        {
            self.check_rights(to, subject, message.behalf).map_err(|denied| self.deny(denied))?;
        }
        match message.behalf {
            Some(behalf) => Ok(Some(behalf.add_to(message.headers)?)),
            None => Ok(without_behalf(message.headers)),
        }
    }

    #[inline]
    fn check_rights(
        &mut self,
        to: &str,
        subject: &str,
        behalf: Option<&Behalf>,
    ) -> Result<(), Denied> {
        let (slot, revision) =
            (Slot::of(to.as_bytes(), subject.as_bytes()), Some(self.peers.revision()));
        let is_recipient = |it: &Recipient| it.revision == revision && it.name == to;
        if behalf.is_none() && self.senders.allowed.contains(slot, subject.as_bytes(), is_recipient)
        {
            return Ok(());
        }
        self.senders.own.of(behalf).check(Verb::Call, subject)?;
        self.restricted(to).map_or(Ok(()), |server| server.rights().check(Verb::Serve, subject))?;
        // The first hop to any other node can change within a revision.
        if behalf.is_none() && self.peers.route(to).is_some() {
            let recipient = self.senders.allowed.insert(slot, subject.as_bytes());
            recipient.revision = revision;
            to.clone_into(&mut recipient.name);
        }
        Ok(())
    }

    #[cold]
    fn deny(&mut self, denied: Denied) -> InvalidMessage {
        if self.outputs.len() < OUTPUTS_FOR_DENIALS_MAX {
            self.outputs.push_back(Output::Denied(denied.clone()));
        }
        InvalidMessage::Denied(denied)
    }
}

/// Returns `headers` without the reserved one, if an application has set it.
#[inline]
pub(super) fn without_behalf(headers: &Headers) -> Option<Headers> {
    let is_set = !headers.is_empty() && headers.get(BEHALF_HEADER).is_some();
    is_set.then(|| headers.without(BEHALF_HEADER))
}
