//! The handshake, with which a peer joins: the dialer sends `Hello`, and the listener answers with
//! `Welcome` or `Refuse`.
//!
//! Both messages carry a [`Handshake`], and both ends check it alike. The checks that need the whole
//! node are here. The [dialer](super::dialer) and the [listener](super::listener) then check
//! the mesh name and the version, and decide when the link is up.

use zmesh_base::Time;
use zmesh_transport::keys::{PublicKey, Role};
use zmesh_transport::transport::Route;

use crate::core::{Core, Output};
use crate::peers::is_outdated;
use crate::wire::handshake::{Handshake, Refusal, RefuseReason};
use crate::wire::system::System;

impl<T> Core<T> {
    /// Handles the `Hello` of a dialer or the `Welcome` of a listener, which has proved its `key`.
    pub(crate) fn accept_handshake(
        &mut self,
        now: Time,
        route: Route,
        key: Option<PublicKey>,
        mut handshake: Handshake,
    ) {
        let node = handshake.node.clone();
        if !self.check_key(now, route, key, &node) {
            return self.refuse(now, route, node, RefuseReason::Key, Some(&handshake));
        }
        if is_outdated(&handshake.labels) {
            // A listener has accepted this node already, and need not wait for the ghost timeout.
            if let Route::Upstream(_) = route {
                self.send_system(now, route, &System::Goodbye);
            }
            return self.refuse(now, route, node, RefuseReason::Outdated, Some(&handshake));
        }
        self.restrict(route, key, &mut handshake);
        if !self.claim_name(now, route, &handshake) {
            return;
        }
        self.note_repeated_handshake(route);
        let message = match route {
            Route::Downstream(id) => {
                if let Some(key) = key.filter(|_| !self.authority.is_open()) {
                    self.authority.remember_key(id, key);
                }
                System::Hello(handshake.clone())
            }
            Route::Upstream(_) => System::Welcome(handshake.clone()),
        };
        self.pass_to_link(now, route, message, Some(&handshake));
        // Only now is the `Welcome` queued, which must precede any packet on the new link.
        self.reroute_tunnels(now, None);
    }

    /// Handles a listener's refusal of this node.
    pub(crate) fn accept_refusal(&mut self, now: Time, route: Route, refusal: Refusal) {
        let is_replaced = refusal.reason == RefuseReason::Stale;
        self.pass_to_link(now, route, System::Refuse(refusal), None);
        // Only a trusted node of this site can make this one give up its name.
        if let Route::Upstream(link) = route
            && is_replaced
            && self.role(route) == Role::Peer
            && !self.is_outside(route)
        {
            self.yield_name(now, link);
        }
    }

    /// A peer that repeats its handshake may have given this node up, with all that it had queued
    /// for it, also as a relay. After a pause of this node, nothing else shows that.
    fn note_repeated_handshake(&mut self, route: Route) {
        let Some(peer) = self.links.peer(route) else { return };
        let mut interrupted = Vec::new();
        for remote in self.peers.remote() {
            if self.peers.paths(&remote.node).iter().any(|relays| relays.contains(peer)) {
                interrupted.push(remote.node);
            }
        }
        interrupted.push(peer.clone());
        self.outputs.push(Output::Interrupted(interrupted));
    }
}
