//! Suspends a link that is [silent](super::silence) although its peer runs.
//!
//! The outage may last only seconds, and TCP then delivers everything. So the link is not closed.
//! It leaves the peer table, which sends new messages through a relay, but its requests keep
//! waiting for their replies. It returns to the table when a probe comes back, and otherwise ends
//! at the ghost timeout like any link.
//!
//! Pure: time enters as `now`.

use zmesh_base::{Incarnation, NodeId, Time};
use zmesh_transport::transport::Route;

use super::identity::{LeaveReason, PeerInfo};
use super::table::direction;
use crate::core::Core;
use crate::event::Event;

impl<T> Core<T> {
    /// Stops sending new messages on a link.
    pub(super) fn suspend(&mut self, now: Time, route: Route) {
        let Some(peer) = self.links.suspend(route) else { return };
        let incarnation = self.peers.left(&peer, route);
        self.unrouted(now, route, &peer, incarnation, LeaveReason::Ghost, true);
    }

    /// Uses a suspended link again, because it carries messages in both directions.
    pub(super) fn resume(&mut self, now: Time, route: Route) {
        let Some(info) = self.peer_on(route).filter(|_| self.links.is_suspended(route)) else {
            return;
        };
        // Another link may have taken its place.
        let direction = direction(route);
        let is_replaced = self.peers.link(&info.node, direction, info.incarnation).is_some()
            || !self.peers.others(&info.node, info.incarnation).is_empty();
        if is_replaced {
            return;
        }
        self.links.resume(route, info.clone(), &mut self.peers);
        self.unreached.link_changed(now, &info.node);
        self.reroute_tunnels(now, Some(&info.node));
        tracing::info!(peer = %info.node, ?direction, "a silent link works again");
        self.event(Event::PeerJoined { peer: info, direction });
    }

    /// Handles the removal of a link from the peer table.
    pub(super) fn unrouted(
        &mut self,
        now: Time,
        route: Route,
        peer: &NodeId,
        incarnation: Incarnation,
        reason: LeaveReason,
        was_silent: bool,
    ) {
        debug_assert!(!self.peers.links(peer).contains(&route), "a link that has left is no route");
        let direction = direction(route);
        self.reroute_tunnels(now, None);
        self.unreached.link_changed(now, peer);
        self.event(Event::PeerLeft { peer: peer.clone(), incarnation, direction, reason });
        if self.peers.route(peer.as_str()).is_some() {
            return;
        }
        if was_silent && !self.is_member() && self.peers.len() > 0 {
            self.unreached.went_silent(now, peer);
        }
        match self.peers.via(peer).cloned() {
            None => self.lose(peer, was_silent),
            Some(via) => {
                let labels = self.peers.labels(peer);
                self.event(Event::NodeReachable { node: peer.clone(), via, labels });
            }
        }
    }

    fn peer_on(&self, route: Route) -> Option<PeerInfo> {
        match route {
            Route::Downstream(id) => self.listener.peer_at(id).cloned(),
            Route::Upstream(link) => self.dialers.listener(link).cloned(),
        }
    }
}
