//! Authorization by key: which names peers may use, and what they may do.

use std::sync::Arc;

use zmesh_base::{NodeId, Time};
use zmesh_protocol::labels::Labels;
use zmesh_transport::keys::{AllowList, PublicKey, Role};
use zmesh_transport::transport::{LinkId, Route};

use crate::core::{Core, Output};
use crate::discovery;
use crate::link::dialer::{self, DialerEvent};
use crate::link::listener;
use crate::link::trust::Trust;
use crate::message::recipients::DRAINING_LABEL;
use crate::peers::{HUB_POLICY_LABEL, PUBLISH_LABEL, UPLINK_LABEL, VISITOR_LABEL};
use crate::wire::handshake::{Handshake, Refusal, RefuseReason};
use crate::wire::part::PARTS_LABEL;
use crate::wire::system::System;

/// A handshake under a name that the key may not use.
#[derive(Clone, Debug, thiserror::Error)]
#[error("key {key:?} may not be {node}")]
struct Misnamed {
    key: Option<PublicKey>,
    node: NodeId,
}

impl<T> Core<T> {
    /// Replaces the application's allow-list.
    pub(crate) fn allow(&mut self, now: Time, list: Arc<AllowList>) {
        if self.authority.list().is_some() {
            self.authority.set_own_list(list);
            self.merge_allow_list(now);
        }
    }

    /// Recomputes the effective allow-list after a change of one of its sources, and disconnects
    /// the joined peers that it refuses.
    pub(super) fn merge_allow_list(&mut self, now: Time) {
        if self.stopped {
            return;
        }
        let before = self.authority.merge();
        self.principals.refresh(&self.authority, &mut self.peers);
        self.outputs.push(Output::RightsChanged(Arc::clone(self.authority.policy())));
        if matches!(self.authority.trust(), Trust::Told) {
            self.disconnect_revoked(now);
        }
        let Some(before) = before else { return };
        self.outputs.push(Output::Allow(self.allow_list()));
        self.update_discovery(now);
        self.reroute_tunnels(now, None);
        for (route, node) in self.outdated(&before) {
            self.refuse(now, route, node, RefuseReason::Key, None);
        }
    }

    /// Records whether a member that this node has dialed has withdrawn its access. A refused
    /// connection proves nothing: a member that has restarted may not know a recent key yet.
    pub(crate) fn note_standing(&mut self, now: Time, link: LinkId, event: &DialerEvent) {
        let is_refused = matches!(event, DialerEvent::Refused { reason: RefuseReason::Key });
        let has_joined = matches!(event, DialerEvent::ServerJoined { .. });
        if (is_refused || has_joined) && self.role(Route::Upstream(link)) == Role::Peer {
            self.authority.is_refused = is_refused && !self.is_member();
            self.check_standing(now);
        }
    }

    /// Disconnects the clients of a node that the members have shut out, or admits them again.
    pub(crate) fn check_standing(&mut self, now: Time) {
        let is_shut_out = self.authority.is_refused
            && !self.peers.linked().any(|(node, ..)| self.has_peer_role(node));
        if std::mem::replace(&mut self.authority.is_shut_out, is_shut_out) != is_shut_out {
            self.merge_allow_list(now);
        }
    }

    /// Passes the current trust to discovery, which then dials whatever is allowed and unlinked.
    pub(super) fn update_discovery(&mut self, now: Time) {
        let trust = self.authority.dialing_trust();
        self.discovery.handle(now, discovery::Input::Trust(trust));
        self.drain_discovery(now);
    }

    /// Stops dialing the keys that the policy has revoked, although a seed may name them.
    fn disconnect_revoked(&mut self, now: Time) {
        let is_revoked = |key| self.authority.policy().definition().revoked_keys.contains(&key);
        let revoked =
            self.discovery.dialed().filter(|address| address.key().is_some_and(is_revoked));
        for address in Vec::from_iter(revoked.cloned()) {
            self.disconnect(now, &address);
        }
    }

    pub(crate) fn allow_list(&self) -> Arc<AllowList> {
        self.authority.list().cloned().unwrap_or_default()
    }

    /// Who owns which key.
    pub(crate) fn authority(&self) -> &super::authority::Authority {
        &self.authority
    }

    /// Joined peers that the current allow-list would refuse, or whose system labels it would drop.
    fn outdated(&self, before: &AllowList) -> Vec<(Route, NodeId)> {
        let dialed = self.dialers.iter().map(|(link, _)| Route::Upstream(link));
        let mut outdated = Vec::new();
        for route in self.authority.inbound_routes().chain(dialed) {
            let Some(node) = self.links.peer(route) else { continue };
            let key = self.key(route);
            let was_peer = key.is_some_and(|key| before.role(&key) == Role::Peer);
            let is_demoted = was_peer && self.authority.role_of(key.as_ref()) != Role::Peer;
            if is_demoted || !self.authority.may_be(key.as_ref(), node) {
                outdated.push((route, node.clone()));
            }
        }
        outdated
    }

    pub(crate) fn refuse(
        &mut self,
        now: Time,
        route: Route,
        node: NodeId,
        reason: RefuseReason,
        cause: Option<&Handshake>,
    ) {
        match route {
            Route::Downstream(route) => {
                self.listener.handle(now, listener::Input::Refused { route, node, reason });
                self.drain_listener(now, cause);
            }
            // Treat it as a refusal by the listener, so that the dialer backs off.
            Route::Upstream(link) => {
                let refusal = System::Refuse(Refusal { reason });
                self.dialer_input(now, link, dialer::Input::System(refusal));
            }
        }
    }

    /// The key of the peer on a route.
    pub(crate) fn key(&self, route: Route) -> Option<PublicKey> {
        match route {
            Route::Downstream(route) => self.authority.inbound_key(route),
            Route::Upstream(link) => self.dialers.address(link)?.key(),
        }
    }

    /// The role of the peer on a route.
    pub(crate) fn role(&self, route: Route) -> Role {
        match self.authority.trust() {
            Trust::Open { .. } => Role::Peer,
            Trust::Told => self.authority.role_of(self.key(route).as_ref()),
            // All members of a Raft group belong to one site.
            trust @ Trust::Listed(_) if self.is_outside(route) => {
                trust.role(self.key(route).as_ref()).min(Role::Client)
            }
            trust @ Trust::Listed(_) => trust.role(self.key(route).as_ref()),
        }
    }

    /// Whether the owner of a key may gossip addresses and set system labels.
    pub(crate) fn is_trusted(&self, key: Option<PublicKey>) -> bool {
        self.authority.is_open() || self.authority.role_of(key.as_ref()) == Role::Peer
    }

    /// Returns whether a key may use the name `node`, and logs it if not.
    pub(crate) fn check_key(
        &mut self,
        now: Time,
        route: Route,
        key: Option<PublicKey>,
        node: &NodeId,
    ) -> bool {
        if self.authority.is_open() || self.authority.may_be(key.as_ref(), node) {
            return true;
        }
        self.counters.reject("misnamed");
        self.drop_log.note(now, route, &Misnamed { key, node: node.clone() });
        false
    }

    /// Removes from a handshake what only a trusted key may announce.
    pub(crate) fn restrict(&self, route: Route, key: Option<PublicKey>, handshake: &mut Handshake) {
        if self.is_trusted(key) {
            return;
        }
        drop_system_labels(&mut handshake.labels);
        // An address is dialed and gossiped with the role of its key, so it must have the sender's.
        handshake.address = match route {
            Route::Downstream(_) => handshake.address.take().filter(|address| address.key() == key),
            Route::Upstream(_) => self.dialed_address(route),
        };
    }
}

/// System labels identify replicas and leaders, so only keys with the peer role may set them. Any
/// key may use the labels for pub/sub, draining, uplinks, visitors and messages in parts.
pub(crate) fn drop_system_labels(labels: &mut Labels) {
    let of_all = [DRAINING_LABEL, HUB_POLICY_LABEL, PARTS_LABEL, UPLINK_LABEL, VISITOR_LABEL];
    let is_for_all = |name: &str| name.starts_with(PUBLISH_LABEL) || of_all.contains(&name);
    labels.retain(|name, _| !name.starts_with('_') || is_for_all(name));
}
