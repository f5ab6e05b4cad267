//! Connects the dialers, the listener and discovery within a node: their outputs become messages,
//! entries of the peer table and events.
//!
//! Outputs do not repeat the feature bits or the address of the handshake that has caused them, so
//! that is passed along as their `cause`.

use zmesh_base::error::ErrorCode;
use zmesh_base::{NodeId, Time};
use zmesh_transport::transport::{Address, LinkId, Route, RoutingId};

use super::dialer::{self, Dialer, DialerEvent};
use super::identity::{LeaveReason, PeerInfo};
use super::listener::{self, ListenerEvent};
use super::table::{LeftPeer, direction};
use crate::core::{Core, Output};
use crate::discovery;
use crate::event::{Event, Source};
use crate::wire::handshake::{Handshake, RefuseReason};
use crate::wire::system::{KnownPeers, System};

impl<T> Core<T> {
    /// Reports an event to the subscribers, unless the node has stopped.
    pub(crate) fn event(&mut self, event: Event) {
        if !self.stopped {
            self.outputs.push(Output::Event(event));
        }
    }

    // ---- dialers ---------------------------------------------------------------------------

    fn dial(&mut self, now: Time, address: Address) {
        let dialer =
            Dialer::new(self.identity_for(&address), self.settings.heartbeat, self.rng.fork());
        let link = self.dialers.insert(address.clone(), dialer);
        let routing_id = RoutingId::new(self.settings.identity.incarnation, link.0);
        self.links.open(Route::Upstream(link));
        let is_uplink = self.leads_outside(link);
        self.outputs.push(Output::Dial { link, address, routing_id, is_uplink });
        self.drain_dialer(now, link, None);
    }

    /// Redials with a new routing id. A listener that has not noticed the end of the previous
    /// connection may accept a new connection with the same id and never read from it.
    fn redial(&mut self, now: Time, link: LinkId) {
        let Some(address) = self.dialers.address(link).cloned() else { return };
        self.close_link(link);
        self.forget_link(link);
        self.dial(now, address);
    }

    fn hang_up(&mut self, now: Time, address: &Address) {
        let found = self.dialers.iter().find(|(_, dialed)| *dialed == address);
        let Some((link, _)) = found else { return };
        self.dialer_input(now, link, dialer::Input::Stop);
        self.dialers.hang_up_soon(now, link);
        self.forget_link(link);
    }

    /// Closes a dialed link, and fails the requests that were still queued on it.
    pub(crate) fn close_link(&mut self, link: LinkId) {
        self.outputs.push(Output::HangUp(link));
        for queued in self.links.close(Route::Upstream(link)) {
            self.unsent(Route::Upstream(link), &queued);
        }
    }

    pub(crate) fn forget_link(&mut self, link: LinkId) {
        if let Some(address) = self.dialers.remove(link) {
            self.event(Event::TransportClosed(Source::Client(address)));
        }
    }

    pub(crate) fn transport_ready(&mut self, now: Time, link: LinkId) {
        let Some(address) = self.dialers.address(link).cloned() else { return };
        self.dialers.set_connected(link, true);
        self.event(Event::TransportReady(Source::Client(address)));
        self.dialer_input(now, link, dialer::Input::Ready);
    }

    pub(crate) fn transport_not_ready(&mut self, now: Time, link: LinkId) {
        let Some(address) = self.dialers.address(link).cloned() else { return };
        if self.dialers.set_connected(link, false) {
            self.event(Event::TransportNotReady(Source::Client(address)));
        }
        self.dialer_input(now, link, dialer::Input::NotReady);
        for queued in self.links.reset(Route::Upstream(link)) {
            self.unsent(Route::Upstream(link), &queued);
        }
    }

    pub(crate) fn transport_closed(&mut self, now: Time, link: LinkId, reason: String) {
        let Some(address) = self.dialers.address(link).cloned() else { return };
        let source = Source::Client(address.clone());
        let code = ErrorCode::Refused;
        self.event(Event::Error { source, code, message: reason.clone() });
        self.dialer_input(now, link, dialer::Input::Closed { reason });
        self.links.close(Route::Upstream(link));
        self.forget_link(link);
        self.discovery.handle(now, discovery::Input::GaveUp { address, reason: None });
        self.drain_discovery(now);
    }

    pub(crate) fn dialer_input(&mut self, now: Time, link: LinkId, input: dialer::Input) {
        self.dialers.handle(now, link, input);
        self.drain_dialer(now, link, None);
    }

    pub(crate) fn drain_dialer(&mut self, now: Time, link: LinkId, cause: Option<&Handshake>) {
        while let Some(output) = self.dialers.poll_output(link) {
            // Events are reported from the lowest layer up. The dialer emits its own event after a
            // join or leave, so handle that event first, before the node's.
            if matches!(output, dialer::Output::Joined(_) | dialer::Output::Left(_))
                && let Some(report) = self.dialers.poll_output(link)
            {
                self.dialer_output(now, link, report, cause);
            }
            self.dialer_output(now, link, output, cause);
        }
    }

    fn dialer_output(
        &mut self,
        now: Time,
        link: LinkId,
        output: dialer::Output,
        cause: Option<&Handshake>,
    ) {
        let route = Route::Upstream(link);
        match output {
            dialer::Output::Event(event) => {
                let Some(address) = self.dialers.address(link).cloned() else { return };
                let unanswered = event == DialerEvent::HandshakeTimeout;
                self.note_dialer(now, &address, &event);
                self.event(Event::Client { address, event: event.clone() });
                self.note_standing(now, link, &event);
                if unanswered {
                    self.redial(now, link);
                }
            }
            dialer::Output::GiveUp(reason) => self.give_up(now, link, reason),
            dialer::Output::Joined(info) => {
                let info = self.seen_by(link, info);
                self.joined(now, route, info, cause);
            }
            dialer::Output::Labels(peer) => {
                let peer = self.seen_by(link, peer);
                self.relabeled(now, peer);
            }
            dialer::Output::Left(reason) => self.left(now, route, reason),
            // Nodes of another site are not dialed: they are reached through the hub.
            dialer::Output::Peers(_) if self.leads_outside(link) => {}
            dialer::Output::Peers(known) => self.gossip_received(now, known),
            dialer::Output::Send(message) => self.send_system(now, route, &message),
        }
    }

    fn give_up(&mut self, now: Time, link: LinkId, reason: RefuseReason) {
        let Some(address) = self.dialers.address(link).cloned() else { return };
        self.event(Event::Error {
            source: Source::Client(address.clone()),
            code: ErrorCode::Refused,
            message: reason.to_string(),
        });
        self.outputs.push(Output::HangUp(link));
        self.links.close(Route::Upstream(link));
        self.forget_link(link);
        self.discovery.handle(now, discovery::Input::GaveUp { address, reason: Some(reason) });
        self.drain_discovery(now);
    }

    // ---- listener ----------------------------------------------------------------------------

    pub(crate) fn listener_input(&mut self, now: Time, input: listener::Input) {
        self.listener.handle(now, input);
        self.drain_listener(now, None);
    }

    pub(crate) fn drain_listener(&mut self, now: Time, cause: Option<&Handshake>) {
        while let Some(output) = self.listener.poll_output() {
            // As in `drain_dialer`, report the listener's own event before the node's.
            if matches!(output, listener::Output::Joined { .. } | listener::Output::Left { .. })
                && let Some(report) = self.listener.poll_output()
            {
                self.listener_output(now, report, cause);
            }
            self.listener_output(now, output, cause);
        }
    }

    fn listener_output(&mut self, now: Time, output: listener::Output, cause: Option<&Handshake>) {
        match output {
            listener::Output::Event(event) => {
                if let ListenerEvent::ClientRefused { node, reason } = &event {
                    let address = cause.and_then(|handshake| handshake.address.as_ref());
                    self.missing_links.refused(now, node, address, *reason);
                }
                self.event(Event::Server(event));
            }
            listener::Output::Joined { route, peer } => {
                self.joined(now, Route::Downstream(route), peer, cause);
            }
            listener::Output::Labels { peer, .. } => self.relabeled(now, peer),
            listener::Output::Left { route, reason, .. } => {
                self.left(now, Route::Downstream(route), reason);
            }
            listener::Output::Peers { known, .. } => self.gossip_received(now, known),
            listener::Output::Send { route, message } => {
                self.send_system(now, Route::Downstream(route), &message);
            }
        }
    }

    /// Handles an inbound route that has lost its connection: the peer that dialed us is gone, or
    /// about to reconnect. Outbound links report their own disconnects.
    pub(crate) fn unreachable(&mut self, now: Time, route: Route) {
        if let Route::Downstream(route) = route {
            self.listener_input(now, listener::Input::Unreachable { route });
        }
    }

    // ---- discovery -------------------------------------------------------------------------

    fn gossip_received(&mut self, now: Time, known: KnownPeers) {
        self.compare_names(now, &known);
        self.note_unreached(now, &known);
        self.discovery.handle(now, discovery::Input::Heard(known));
        self.drain_discovery(now);
    }

    pub(crate) fn drain_discovery(&mut self, now: Time) {
        while let Some(output) = self.discovery.poll_output() {
            self.discovery_output(now, output);
        }
    }

    fn discovery_output(&mut self, now: Time, output: discovery::Output) {
        match output {
            discovery::Output::Dial { address } => self.dial(now, address),
            discovery::Output::HangUp { address } => self.hang_up(now, &address),
            discovery::Output::Tell { known, part } => {
                let message = System::Peers(known);
                let routes = self.peers.routes().into_iter();
                let inside = routes.filter(|route| match route {
                    Route::Downstream(_) => true,
                    Route::Upstream(link) => !self.leads_outside(*link),
                });
                let mut recipients = Vec::from_iter(part.choose(inside));
                // A peer that understands digests asks for the list when it needs one.
                recipients.retain(|route| {
                    !self.links.peer(*route).is_some_and(|peer| self.gossip.is_partner(peer))
                });
                for route in recipients {
                    self.send_system(now, route, &message);
                }
            }
        }
    }

    // ---- the peer table --------------------------------------------------------------------

    fn joined(&mut self, now: Time, route: Route, info: PeerInfo, cause: Option<&Handshake>) {
        let features = cause.map_or(0, |handshake| handshake.features);
        let direction = direction(route);
        let dialed = self.dialed_address(route);
        self.discovery.handle(now, discovery::Input::Joined { dialed, peer: info.clone() });
        let mut unlinked = self.discovery.unlinked();
        unlinked.extend(self.name_conflicts.last_namesake().cloned());
        self.missing_links.linked(&info.node, self.dialed_address(route).as_ref(), &unlinked);
        let effects: Vec<_> = std::iter::from_fn(|| self.discovery.poll_output()).collect();
        // If we dialed the same node twice, the new link replaces the old one. Hang up first, so
        // that the old link leaves before the new one joins.
        let is_hang_up = |effect: &_| matches!(effect, discovery::Output::HangUp { .. });
        let (hang_ups, others): (Vec<_>, Vec<_>) = effects.into_iter().partition(is_hang_up);
        for effect in hang_ups {
            self.discovery_output(now, effect);
        }
        self.listener.began(&info.node, info.incarnation);
        self.links.join(route, info.clone(), features, &mut self.peers);
        debug_assert!(self.peers.route(info.node.as_str()).is_some(), "a joined peer is routable");
        self.isolation.joined(now);
        self.unreached.link_changed(now, &info.node);
        if features & crate::wire::handshake::DIGESTS_FEATURE != 0 && !self.is_outside(route) {
            self.partner_joined(now, route, &info.node);
        } else {
            self.gossip.left(&info.node);
        }
        tracing::info!(peer = %info.node, ?direction, "peer joined");
        self.event(Event::PeerJoined { peer: info, direction });
        for effect in others {
            self.discovery_output(now, effect);
        }
    }

    pub(crate) fn dialed_address(&self, route: Route) -> Option<Address> {
        match route {
            Route::Upstream(link) => self.dialers.address(link).cloned(),
            Route::Downstream(_) => None,
        }
    }

    fn relabeled(&mut self, now: Time, info: PeerInfo) {
        if self.peers.relabeled(&info) {
            let peer = info.node.clone();
            let labels = info.labels.clone();
            self.event(Event::PeerLabels { peer, labels });
        }
        self.discovery.handle(now, discovery::Input::Changed { peer: info });
        self.drain_discovery(now);
    }

    /// Handles the end of the last link or route to a node.
    pub(crate) fn lose(&mut self, node: &NodeId, was_silent: bool) {
        self.chooser.forget(node);
        if self.settings.listens {
            self.outputs.push(Output::Lost { node: node.clone(), was_silent });
        }
    }

    fn left(&mut self, now: Time, route: Route, reason: LeaveReason) {
        // The connections of a process that ends are closed immediately.
        let timeout = self.settings.heartbeat.ping_interval.saturating_mul(5) / 4;
        let was_silent = matches!(reason, LeaveReason::ConnectionLost | LeaveReason::Ghost)
            && self.queues().peek(route).is_some_and(|link| now > link.heard + timeout);
        let departure = self.links.leave(now, route, reason, &mut self.peers);
        let Some(LeftPeer { peer, incarnation, was_suspended, unsent }) = departure else { return };
        if let Route::Downstream(route) = route {
            self.authority.forget_key(route);
        }
        let direction = direction(route);
        tracing::info!(%peer, ?direction, %reason, "peer left");
        for queued in unsent {
            // A refusal or a goodbye must still reach the peer that has just been removed.
            if queued.is_system() {
                self.links.push_stray(route, queued, &mut self.counters);
            } else {
                self.unsent(route, &queued);
            }
        }
        self.fail_requests(route, &peer);
        self.cancel_forwarded_from(now, route);
        if was_suspended {
            self.outputs.push(Output::RouteClosed);
        } else {
            self.unrouted(now, route, &peer, incarnation, reason, was_silent);
        }
        if self.peers.route(peer.as_str()).is_none() {
            self.gossip.left(&peer);
            if reason != LeaveReason::Goodbye && !self.is_member() {
                self.gossip.repair_soon(now);
            }
        }
        let dialed = self.dialed_address(route);
        self.discovery.handle(now, discovery::Input::Left { dialed: dialed.clone(), node: peer });
        if let (Some(address), LeaveReason::Goodbye) = (dialed, reason) {
            self.discovery.said_goodbye(&address);
        }
        self.drain_discovery(now);
        self.check_standing(now);
    }
}
