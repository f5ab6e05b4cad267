//! What differs from forwarding between sites if both ends only dial, and the relay is linked to both.
//!
//! Several processes may share an identity, under names of their own. So the relay does not vouch for
//! a name. It sends the message on behalf of the identity that it has verified, as a port does.

use std::time::Duration;

use super::Core;
use crate::id::NodeId;
use crate::node::peers::{Linked, RELAYS_LABEL, follows_relays};
use crate::node::permissions::Behalf;
use crate::protocol::headers::Headers;
use crate::time::Time;
use crate::transport::Route;

/// How long after a join the node's messages wait for the first routes of a relay.
const ROUTES_WAIT: Duration = Duration::from_secs(1);

impl<T> Core<T> {
    /// Until when to wait for the routes of a linked relay.
    pub(crate) fn awaits_relay(&self, now: Time) -> Option<Time> {
        let identity = &self.settings.identity;
        let until = self.isolation.last_joined() + ROUTES_WAIT;
        if identity.address.is_some() || self.peers.has_relayed_routes() || until <= now {
            return None;
        }
        let mut relays = self.peers.linked().filter_map(|(.., labels)| labels.get(RELAYS_LABEL));
        relays.any(|relayed| relayed != identity.node.as_str()).then_some(until)
    }

    pub(crate) fn set_relayed_routes(&mut self, are_known: bool) {
        self.peers.set_relayed_routes(are_known);
    }

    /// The identity of a linked node as the value of a label, if it only dials and follows relays.
    pub(crate) fn follower_identity(&self, link: &Linked<'_>) -> Option<String> {
        let is_follower = link.address.is_none() && follows_relays(link.labels);
        let (_, route) = self.peers.route(link.node.as_str()).filter(|_| is_follower)?;
        let sender = self.sender(route, None, &mut Headers::new());
        (!self.is_outside(route)).then(|| sender.identities().map_or("", Behalf::as_str).to_owned())
    }

    /// The headers with which a message from `inbound` is relayed on behalf of its sender. `None`
    /// if it is forwarded under its sender's name.
    pub(super) fn relayed_headers(
        &self,
        inbound: Route,
        from: &NodeId,
        to: &NodeId,
        headers: &Headers,
    ) -> Option<Headers> {
        if self.authority.is_open() {
            return None;
        }
        let (_, outbound) = self.peers.route(to.as_str())?;
        let is_near = self.links.peer(inbound) == Some(from)
            && !self.is_outside(inbound)
            && !self.is_outside(outbound)
            && self.peers.labels_ref(to).is_some_and(follows_relays);
        let mut headers = is_near.then(|| headers.clone())?;
        let sender = self.sender(inbound, None, &mut headers);
        match sender.identities() {
            Some(behalf) => behalf.add_to(&headers).ok(),
            None => Some(headers),
        }
    }
}
