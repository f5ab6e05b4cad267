//! Authorization by key: which names peers may use, and what they may do.

use std::sync::Arc;

use zmesh_protocol::access::{Identity, Policy};

use super::admission::Admission;
use super::{Core, DRAINING_LABEL, Output};
use crate::id::NodeId;
use crate::keys::{AllowList, Allowed, PublicKey, Role};
use crate::link::dialer;
use crate::link::discovery;
use crate::link::listener;
use crate::link::trust::Trust;
use crate::node::peers::{HUB_POLICY_LABEL, PUBLISH_LABEL, UPLINK_LABEL, VISITOR_LABEL};
use crate::protocol::part::PARTS_LABEL;
use crate::protocol::system::{Labels, Refusal, RefuseReason, System};
use crate::time::Time;
use crate::transport::{Route, RoutingId};

/// A handshake under a name that the key may not use.
#[derive(Clone, Debug, thiserror::Error)]
#[error("key {key:?} may not be {node}")]
struct Misnamed {
    key: Option<PublicKey>,
    node: NodeId,
}

/// A message from a key that is not, or no longer, allowed on its route.
#[derive(Clone, Copy, Debug, thiserror::Error)]
#[error("the sender's key is not allowed on this route")]
pub(super) struct ForeignKey;

impl<T> Core<T> {
    /// Replaces the application's allow-list.
    pub(crate) fn allow(&mut self, now: Time, list: Arc<AllowList>) {
        if matches!(self.settings.trust, Trust::Listed(_)) {
            self.admission.own = list;
            self.merge_allow_list(now);
        }
    }

    /// Recomputes the effective allow-list after a change of one of its sources, and disconnects
    /// the joined peers that it refuses.
    pub(super) fn merge_allow_list(&mut self, now: Time) {
        if self.stopped {
            return;
        }
        let before = match &self.settings.trust {
            Trust::Listed(before) => Arc::clone(before),
            Trust::Open { .. } => return self.rights_changed(),
            Trust::Told => {
                self.rights_changed();
                return self.disconnect_revoked(now);
            }
        };
        let list = Arc::new(merged(&self.admission, &self.policy));
        self.settings.trust = Trust::Listed(Arc::clone(&list));
        self.rights_changed();
        if list == before {
            return;
        }
        self.admission.rates.retain(|token, _| list.is_applicant(token));
        self.outputs.push_back(Output::Allow(list));
        self.update_discovery(now);
        for (route, node) in self.outdated(&before) {
            self.refuse(now, route, node, RefuseReason::Key);
        }
    }

    /// Passes the current trust to discovery, which then dials whatever is allowed and unlinked.
    pub(super) fn update_discovery(&mut self, now: Time) {
        let trust = if self.admission.is_held {
            Trust::Listed(Arc::default())
        } else {
            self.settings.trust.clone()
        };
        self.discovery.handle(now, discovery::Input::Trust(trust));
        self.drain_discovery(now);
    }

    /// Stops dialing the keys that the policy has revoked, although a seed may name them.
    fn disconnect_revoked(&mut self, now: Time) {
        let is_revoked = |key| self.policy.definition().revoked_keys.contains(&key);
        let revoked = self.discovery.dialed().filter(|it| it.key().is_some_and(is_revoked));
        let revoked: Vec<_> = revoked.cloned().collect();
        revoked.iter().for_each(|address| self.disconnect(now, address));
    }

    pub(crate) fn allow_list(&self) -> Arc<AllowList> {
        match &self.settings.trust {
            Trust::Listed(list) => Arc::clone(list),
            Trust::Open { .. } | Trust::Told => Arc::default(),
        }
    }

    /// Joined peers that the current allow-list would refuse, or whose system labels it would drop.
    fn outdated(&self, before: &AllowList) -> Vec<(Route, NodeId)> {
        let down = self.keys.keys().map(|route| Route::Downstream(*route));
        let routes = down.chain(self.dialers.keys().map(|link| Route::Upstream(*link)));
        let named =
            routes.filter_map(|route| Some((route, self.queues.peek(route)?.peer.clone()?)));
        let is_outdated = |(route, node): &(Route, NodeId)| {
            let key = self.key(*route);
            let was_peer = key.is_some_and(|key| before.role(&key) == Role::Peer);
            !self.may_be(key.as_ref(), node) || was_peer && self.role_of(key.as_ref()) != Role::Peer
        };
        named.filter(is_outdated).collect()
    }

    pub(super) fn refuse(&mut self, now: Time, route: Route, node: NodeId, reason: RefuseReason) {
        match route {
            Route::Downstream(route) => {
                self.listener.handle(now, listener::Input::Refused { route, node, reason });
                self.drain_server(now);
            }
            // Treat it as a refusal by the listener, so that the dialer backs off.
            Route::Upstream(link) => {
                let refusal = System::Refuse(Refusal { reason });
                self.dialer_input(now, link, dialer::Input::System(refusal));
            }
        }
    }

    /// The key of the peer on a route.
    pub(super) fn key(&self, route: Route) -> Option<PublicKey> {
        match route {
            Route::Downstream(route) => self.keys.get(&route).copied(),
            Route::Upstream(link) => self.dialers.get(&link)?.address.key(),
        }
    }

    /// The role of the peer on a route.
    pub(super) fn role(&self, route: Route) -> Role {
        match &self.settings.trust {
            Trust::Open { .. } => Role::Peer,
            Trust::Told => self.role_of(self.key(route).as_ref()),
            // All members of a Raft group belong to one site.
            trust @ Trust::Listed(_) if self.is_outside(route) => {
                trust.role(self.key(route).as_ref()).min(Role::Client)
            }
            trust @ Trust::Listed(_) => trust.role(self.key(route).as_ref()),
        }
    }

    /// The role of the owner of a key.
    pub(super) fn role_of(&self, key: Option<&PublicKey>) -> Role {
        if key.is_some_and(|key| self.discoverable.contains_key(key)) {
            Role::Client
        } else {
            self.settings.trust.role(key)
        }
    }

    /// Whether the owner of `key` may use the name `node`.
    fn may_be(&self, key: Option<&PublicKey>, node: &NodeId) -> bool {
        let gossiped = key.and_then(|key| self.discoverable.get(key));
        gossiped.is_none_or(|name| name == node) && self.settings.trust.may_be(key, node)
    }

    /// Checks whether a message from this key may arrive on this route.
    pub(super) fn check_sender(
        &self,
        route: Route,
        sender: Option<PublicKey>,
    ) -> Result<(), ForeignKey> {
        let (Trust::Listed(list), Route::Downstream(route)) = (&self.settings.trust, route) else {
            return Ok(());
        };
        let key = sender.ok_or(ForeignKey)?;
        // Dialers choose their own routing ids, so a key must not gain access by reusing another
        // key's routing id.
        let joined = self.keys.get(&route);
        let known = joined.is_some_and(|joined| *joined == key);
        if known || joined.is_none() && list.role(&key) > Role::Revoked {
            Ok(())
        } else {
            Err(ForeignKey)
        }
    }

    /// Filters a system message by its sender's permissions; `None` if it is dropped.
    pub(super) fn authorized(
        &mut self,
        now: Time,
        route: Route,
        sender: Option<PublicKey>,
        message: System,
    ) -> Option<System> {
        if matches!(self.settings.trust, Trust::Open { .. }) {
            return Some(message);
        }
        let key = sender.or_else(|| self.key(route));
        let is_peer = self.role_of(key.as_ref()) == Role::Peer;
        match message {
            System::Hello(greeting) | System::Welcome(greeting)
                if !self.may_be(key.as_ref(), &greeting.node) =>
            {
                self.counters.reject("misnamed");
                let node = greeting.node.clone();
                self.refuse_log.note(now, route, &Misnamed { key, node });
                self.refuse(now, route, greeting.node, RefuseReason::Key);
                None
            }
            System::Hello(mut greeting) => {
                if let (Route::Downstream(route), Some(key)) = (route, key) {
                    self.keys.insert(route, key);
                }
                drop_system_labels(is_peer, &mut greeting.labels);
                // An address is dialed and gossiped with the role of its key.
                greeting.address.take_if(|address| !is_peer && address.key() != key);
                Some(System::Hello(greeting))
            }
            System::Welcome(mut greeting) if !is_peer => {
                drop_system_labels(is_peer, &mut greeting.labels);
                greeting.address = self.dialed_address(route);
                Some(System::Welcome(greeting))
            }
            System::Labels(mut update) => {
                drop_system_labels(is_peer, &mut update.labels);
                Some(System::Labels(update))
            }
            // Only keys with the peer role may gossip addresses.
            System::Peers(_) if !is_peer => None,
            System::Goodbye
            | System::HelloAgain
            | System::Peers(_)
            | System::Ping(_)
            | System::Pong(_)
            | System::Refuse(_)
            | System::Welcome(_) => Some(message),
        }
    }

    /// Drops the key of a route unless a peer has joined on it.
    pub(super) fn forget_unjoined_key(&mut self, route: RoutingId) {
        if self.joined_as(Route::Downstream(route)).is_none() {
            self.keys.remove(&route);
        }
    }
}

/// The effective allow-list. Entries of the application's own list win, so that a file is the way
/// in during an emergency. Keys that only an address or a token names lose to the policy.
fn merged(admission: &Admission, policy: &Policy) -> AllowList {
    let own = &*admission.own;
    let mut list = own.clone();
    list.imply_all(&admission.introduced);
    let entry = |it: Identity| Allowed { node: it.name().clone(), role: it.role(), until: None };
    for (key, identity) in policy.keys().filter(|(key, _)| !own.is_explicit(key)) {
        list.insert(key, entry(identity));
        if policy.is_discoverable(&key) {
            list.make_discoverable(key);
        }
    }
    for (key, identity) in policy.guests() {
        if !own.iter().any(|(_, allowed)| allowed.node == *identity.name()) {
            list.imply(key, entry(identity));
        }
    }
    for (speaker, names) in policy.speakers() {
        let allowed = list.allow_to_speak_for(speaker.clone(), names.as_str());
        debug_assert!(allowed.is_ok(), "the policy and the list have the same syntax");
    }
    if admission.is_open {
        policy.join_tokens().for_each(|token| list.add_applicant(token.key));
    }
    list
}

/// System labels identify replicas and leaders, so only keys with the peer role may set them. Any
/// key may use the labels for pub/sub, draining, uplinks, visitors and messages in parts.
fn drop_system_labels(is_peer: bool, labels: &mut Labels) {
    let of_all = [DRAINING_LABEL, HUB_POLICY_LABEL, PARTS_LABEL, UPLINK_LABEL, VISITOR_LABEL];
    let is_for_all = |name: &str| name.starts_with(PUBLISH_LABEL) || of_all.contains(&name);
    if !is_peer {
        labels.retain(|name, _| !name.starts_with('_') || is_for_all(name));
    }
}
