//! Authorization by key: which names peers may use, and what they may do.

use std::sync::Arc;

use super::{Core, Output};
use crate::id::NodeId;
use crate::keys::{AllowList, PublicKey, Role};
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
    /// Replaces the allow-list and disconnects joined peers that are not on it.
    pub(crate) fn allow(&mut self, now: Time, list: Arc<AllowList>) {
        if self.stopped || !matches!(self.settings.trust, Trust::Listed(_)) {
            return;
        }
        self.settings.trust = Trust::Listed(Arc::clone(&list));
        self.outputs.push_back(Output::Allow(list));
        self.rights_changed();
        self.discovery.handle(now, discovery::Input::Trust(self.settings.trust.clone()));
        self.drain_discovery(now);
        for (route, node) in self.misnamed() {
            self.refuse(now, route, node, RefuseReason::Key);
        }
    }

    pub(crate) fn allow_list(&self) -> Arc<AllowList> {
        match &self.settings.trust {
            Trust::Listed(list) => Arc::clone(list),
            Trust::Open { .. } | Trust::Told => Arc::default(),
        }
    }

    /// Joined peers that the current allow-list would refuse.
    fn misnamed(&self) -> Vec<(Route, NodeId)> {
        let down = self.keys.keys().map(|route| Route::Downstream(*route));
        let routes = down.chain(self.dialers.keys().map(|link| Route::Upstream(*link)));
        let named =
            routes.filter_map(|route| Some((route, self.queues.peek(route)?.peer.clone()?)));
        let trust = &self.settings.trust;
        named.filter(|(route, node)| !trust.may_be(self.key(*route).as_ref(), node)).collect()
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
            Trust::Open { .. } | Trust::Told => Role::Peer,
            // All members of a Raft group belong to one site.
            trust @ Trust::Listed(_) if self.is_outside(route) => {
                trust.role(self.key(route).as_ref()).min(Role::Client)
            }
            trust @ Trust::Listed(_) => trust.role(self.key(route).as_ref()),
        }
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
        match known || joined.is_none() && list.role(&key) > Role::Revoked {
            true => Ok(()),
            false => Err(ForeignKey),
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
        if !matches!(self.settings.trust, Trust::Listed(_)) {
            return Some(message);
        }
        let key = sender.or_else(|| self.key(route));
        let is_peer = self.settings.trust.role(key.as_ref()) == Role::Peer;
        match message {
            System::Hello(greeting) | System::Welcome(greeting)
                if !self.settings.trust.may_be(key.as_ref(), &greeting.node) =>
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
                Some(System::Hello(greeting))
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

/// System labels identify replicas and leaders, so only keys with the peer role may set them. Any
/// key may use the labels for pub/sub, uplinks, visitors and large messages in parts.
fn drop_system_labels(is_peer: bool, labels: &mut Labels) {
    let of_all = [HUB_POLICY_LABEL, PARTS_LABEL, UPLINK_LABEL, VISITOR_LABEL];
    let is_for_all = |name: &str| name.starts_with(PUBLISH_LABEL) || of_all.contains(&name);
    if !is_peer {
        labels.retain(|name, _| !name.starts_with('_') || is_for_all(name));
    }
}
