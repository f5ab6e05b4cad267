//! What differs from forwarding between sites if both ends only dial, and the relay is linked to both.
//!
//! Several processes may share an identity, under names of their own. So the relay does not vouch for
//! a name. It sends the message on behalf of the identity that it has verified, as a port does.

use std::time::Duration;

use super::Core;
use crate::id::NodeId;
use crate::node::event::unlinked::Unlinked;
use crate::node::peers::{Linked, RELAYED_LABEL, RELAYS_LABEL, follows_relays};
use crate::node::permissions::Behalf;
use crate::protocol::headers::Headers;
use crate::time::Time;
use crate::transport::Route;

/// How long after a join the node's messages wait for the first routes of a relay.
const ROUTES_WAIT: Duration = Duration::from_secs(1);

impl<T> Core<T> {
    /// Until when a node that only dials waits for the nodes that its seed lists, and for the routes
    /// of a linked relay.
    pub(crate) fn awaits_relay(&self, now: Time) -> Option<Time> {
        let identity = &self.settings.identity;
        let listing = self.isolation.listing_until(now).filter(|_| identity.address.is_none());
        let is_listing = || {
            self.isolation.awaits_list
                || self.discovery.has_unlinked_finds()
                || self.unlinked(now).iter().any(Unlinked::is_untried)
        };
        if listing.is_some() && is_listing() {
            return listing;
        }
        let until = self.isolation.last_joined() + ROUTES_WAIT;
        if identity.address.is_some() || self.peers.has_relayed_routes() || until <= now {
            return None;
        }
        let mut relays = self.peers.linked().filter_map(|(.., labels)| labels.get(RELAYS_LABEL));
        relays.any(|relayed| relayed != identity.node.as_str()).then_some(until)
    }

    /// Makes a client with a token use relays even if it listens.
    pub(crate) fn hide_service(&mut self) {
        self.authority.is_hidden_service = self.settings.identity.address.is_some();
    }

    pub(crate) fn is_hidden_service(&self) -> bool {
        self.authority.is_hidden_service
    }

    pub(crate) fn set_relayed_routes(&mut self, are_known: bool) {
        self.peers.set_relayed_routes(are_known);
    }

    /// The identity of a linked node as the value of a label, if it needs relays and follows them.
    pub(crate) fn follower_identity(&self, link: &Linked<'_>) -> Option<String> {
        let (_, route) = self.peers.route(link.node.as_str())?;
        let may_be_hidden = link.address.is_none() || link.labels.contains_key(RELAYED_LABEL);
        if !may_be_hidden || !follows_relays(link.labels) {
            return None;
        }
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
