//! Decides under which identity a message is checked, and checks the messages that this node sends.
//!
//! A linked node is the owner of its key, whatever name it uses. A forwarded message is from the
//! client that its name says, but only if the owner of the neighbour's key may speak for that name.

use std::sync::Arc;

use zmesh_base::{NodeId, Time};
use zmesh_protocol::access::{Denied, Identity, Policy, Verb};
use zmesh_protocol::headers::Headers;
use zmesh_transport::keys::{PublicKey, Role};
use zmesh_transport::transport::Route;

use super::permissions::{
    BEHALF_HEADER, Behalf, MessageOrigin, OwnRights, Principal, current, unknown,
};
use crate::core::Core;
use crate::error::InvalidMessage;
use crate::message::{LOOPBACK, Message, without_behalf};
use crate::relay::tunnels::tunnel_of;

impl<T> Core<T> {
    /// Applies a new policy to all links. `own_key` is the key of this node.
    pub(crate) fn set_policy(
        &mut self,
        now: Time,
        policy: Arc<Policy>,
        own_key: Option<PublicKey>,
    ) {
        self.authority.set_policy(policy);
        self.principals.set_own_key(own_key);
        self.merge_allow_list(now);
    }

    /// Records who a member takes this node for.
    pub(crate) fn set_seen_as(&mut self, now: Time, identity: Identity) {
        self.principals.seen_as = Some(identity);
        self.merge_allow_list(now);
    }

    pub(crate) fn own_rights(&self) -> &OwnRights {
        self.principals.own()
    }

    // ---- incoming --------------------------------------------------------------------------

    /// The sender of a message that arrived on `route`, possibly forwarded for `remote`. Removes
    /// the reserved header.
    #[inline]
    pub(crate) fn sender(
        &self,
        route: Route,
        remote: Option<&NodeId>,
        headers: &mut Headers,
    ) -> Principal {
        let Some(others) = without_behalf(headers) else { return self.cached(route, remote, None) };
        let sender = self.cached(route, remote, headers.get(BEHALF_HEADER));
        *headers = others;
        sender
    }

    /// Resolves a sender again, under the current policy and allow-list.
    pub(crate) fn resolve_sender(&self, sender: &Principal) -> Principal {
        let Some(MessageOrigin { route, remote, behalf, .. }) = sender.origin() else {
            return Principal::default();
        };
        let current = self.cached(*route, remote.as_ref(), behalf.as_ref().map(Behalf::as_str));
        // The name of a revoked key is no longer known, but its denials should have it.
        match current.origin().zip(sender.identity()) {
            Some((origin, former)) if current.role() == Role::Revoked && behalf.is_none() => {
                let revoked = Identity::new(former.name().clone(), Role::Revoked);
                Principal::new(origin.clone(), vec![revoked], self.authority.policy())
            }
            Some(_) | None => current,
        }
    }

    /// A reachable node as a sender, if the policy limits it.
    pub(crate) fn restricted(&self, node: &str) -> Option<Principal> {
        if !self.authority.policy().is_enforced() {
            return None;
        }
        let (node, route, _) = self.peers.first_hop(node)?;
        let sender = match self.peers.relayed_identity(node) {
            // The relay knows no identity for the node, which then has the relay's own rights.
            Some("") => self.cached(route, None, None),
            Some(identity) => self.cached(route, None, Some(identity)),
            None if self.peers.direct(node.as_str()).is_some() => self.cached(route, None, None),
            None => self.cached(route, Some(node), None),
        };
        if sender.rights().is_unrestricted() { None } else { Some(sender) }
    }

    /// Whether this node may forward messages from or to `node`, which is behind `route`. The next
    /// node knows only that name, so a client must not get the rights of a name that it chose.
    pub(crate) fn vouches_for(&self, route: Route, node: &NodeId) -> bool {
        if !self.authority.policy().is_enforced() {
            return true;
        }
        let sender = self.cached(route, Some(node), None);
        sender.identity().is_none_or(|identity| identity.name() == node)
            || self.cached(route, None, None).rights().is_unrestricted()
    }

    #[inline]
    pub(crate) fn cached(
        &self,
        route: Route,
        remote: Option<&NodeId>,
        behalf: Option<&str>,
    ) -> Principal {
        if behalf.is_none() && self.is_unnamed(route) {
            Principal::default()
        } else {
            self.look_up(route, remote, behalf)
        }
    }

    #[inline]
    fn is_unnamed(&self, route: Route) -> bool {
        self.authority.is_open() || route == LOOPBACK
    }

    fn look_up(&self, route: Route, remote: Option<&NodeId>, behalf: Option<&str>) -> Principal {
        let identify = || match tunnel_of(route).map(|id| self.tunnels.identities(id)) {
            _ if self.is_unnamed(route) => Vec::new(),
            Some(Some(vouched)) => {
                let vouched = vouched.iter().flat_map(Behalf::all);
                vouched.map(|identity| current(identity, self.authority.policy())).collect()
            }
            Some(None) => vec![unknown(Role::Revoked)],
            None => {
                Vec::from_iter(self.authority.identify(self.key(route), self.role(route), remote))
            }
        };
        self.principals.look_up(
            route,
            remote,
            behalf,
            &self.peers,
            self.authority.policy(),
            identify,
        )
    }

    // ---- outgoing --------------------------------------------------------------------------

    /// Checks that this node may send a request or tick, and that `to` may serve it. Returns the
    /// headers to send, if they are not those of the message.
    #[inline]
    pub(crate) fn admit(
        &mut self,
        to: &str,
        message: Message<'_>,
    ) -> Result<Option<Headers>, InvalidMessage> {
        if self.authority.policy().is_enforced()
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
        if behalf.is_none() && self.principals.is_allowed(to, subject, &self.peers) {
            return Ok(());
        }
        self.principals.own().of(behalf).check(Verb::Call, subject)?;
        if let Some(server) = self.restricted(to) {
            server.rights().check(Verb::Serve, subject)?;
        }
        // The first hop to any other node can change within a revision.
        if behalf.is_none() && self.peers.direct(to).is_some() {
            self.principals.remember_allowed(to, subject, &self.peers);
        }
        Ok(())
    }

    #[cold]
    fn deny(&mut self, denied: Denied) -> InvalidMessage {
        self.outputs.push_denial(&denied);
        InvalidMessage::Denied(denied)
    }
}
