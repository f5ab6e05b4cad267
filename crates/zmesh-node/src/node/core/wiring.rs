//! Connects the dialers, the listener and discovery within a node: their outputs become messages,
//! entries of the peer table and events.

use std::collections::VecDeque;

use super::{Core, Dialed, Output};
use crate::error::ErrorCode;
use crate::id::NodeId;
use crate::link::dialer::{self, Dialer, DialerEvent};
use crate::link::discovery;
use crate::link::greeting::{LeaveReason, PeerInfo};
use crate::link::listener::{self, ListenerEvent};
use crate::node::error::RequestError;
use crate::node::event::{Direction, Event, Source};
use crate::protocol::part::PARTS_LABEL;
use crate::protocol::system::{HEADERS_FEATURE, KnownPeers, RefuseReason, System};
use crate::time::Time;
use crate::transport::{Address, LinkId, Route, RoutingId};

impl<T> Core<T> {
    /// Reports an event to the subscribers, unless the node has stopped.
    pub(super) fn event(&mut self, event: Event) {
        if !self.stopped {
            self.outputs.push_back(Output::Event(event));
        }
    }

    // ---- dialers ---------------------------------------------------------------------------

    fn dial(&mut self, now: Time, address: Address) {
        let link = LinkId(self.next_link);
        self.next_link += 1;
        let routing_id = RoutingId::new(self.settings.identity.incarnation, link.0);
        let rng = self.rng.fork();
        let identity = self.identity_for(&address);
        let dialer = Dialer::new(identity, self.settings.heartbeat, rng);
        let entry = Dialed { dialer, address: address.clone(), timeout: None, connected: false };
        self.dialers.insert(link, entry);
        self.queues.open(Route::Upstream(link));
        let is_uplink = self.leads_outside(link);
        self.outputs.push_back(Output::Dial { link, address, routing_id, is_uplink });
        self.drain_client(now, link);
    }

    /// Redials with a new routing id. A listener that has not noticed the end of the previous
    /// connection may accept a new connection with the same id and never read from it.
    fn redial(&mut self, now: Time, link: LinkId) {
        let Some(entry) = self.dialers.get(&link) else { return };
        let address = entry.address.clone();
        self.outputs.push_back(Output::HangUp(link));
        for queued in self.queues.close(Route::Upstream(link)) {
            self.unsent(&queued);
        }
        self.forget_link(link);
        self.dial(now, address);
    }

    fn hang_up(&mut self, now: Time, address: &Address) {
        let found = self.dialers.iter().find(|(_, entry)| entry.address == *address);
        let Some(link) = found.map(|(link, _)| *link) else { return };
        self.dialer_input(now, link, dialer::Input::Stop);
        self.hang_ups.push_back((now + super::GOODBYE_GRACE, link));
        self.forget_link(link);
    }

    pub(super) fn forget_link(&mut self, link: LinkId) {
        if let Some(entry) = self.dialers.remove(&link) {
            if let Some(timeout) = entry.timeout {
                self.dialer_timeouts.remove(&(timeout, link));
            }
            self.event(Event::TransportClosed(Source::Client(entry.address)));
        }
    }

    pub(super) fn transport_ready(&mut self, now: Time, link: LinkId) {
        let Some(entry) = self.dialers.get_mut(&link) else { return };
        entry.connected = true;
        let source = Source::Client(entry.address.clone());
        self.event(Event::TransportReady(source));
        self.dialer_input(now, link, dialer::Input::Ready);
    }

    pub(super) fn transport_not_ready(&mut self, now: Time, link: LinkId) {
        let Some(entry) = self.dialers.get_mut(&link) else { return };
        if std::mem::take(&mut entry.connected) {
            let source = Source::Client(entry.address.clone());
            self.event(Event::TransportNotReady(source));
        }
        self.dialer_input(now, link, dialer::Input::NotReady);
        for queued in self.queues.reset(Route::Upstream(link)) {
            self.unsent(&queued);
        }
    }

    pub(super) fn transport_closed(&mut self, now: Time, link: LinkId, reason: String) {
        let Some(entry) = self.dialers.get(&link) else { return };
        let address = entry.address.clone();
        let source = Source::Client(address.clone());
        let code = ErrorCode::Refused;
        self.event(Event::Error { source, code, message: reason.clone() });
        self.dialer_input(now, link, dialer::Input::Closed { reason });
        self.queues.close(Route::Upstream(link));
        self.forget_link(link);
        self.discovery.handle(now, discovery::Input::GaveUp { address, reason: None });
        self.drain_discovery(now);
    }

    pub(super) fn dialer_input(&mut self, now: Time, link: LinkId, input: dialer::Input) {
        let Some(entry) = self.dialers.get_mut(&link) else { return };
        entry.dialer.handle(now, input);
        self.drain_client(now, link);
    }

    fn drain_client(&mut self, now: Time, link: LinkId) {
        while let Some(output) = self.poll_dialer(link) {
            // Events are reported from the lowest layer up. The dialer emits its own event after a
            // join or leave, so handle that event first, before the node's.
            if matches!(output, dialer::Output::Joined(_) | dialer::Output::Left(_))
                && let Some(report) = self.poll_dialer(link)
            {
                self.dialer_output(now, link, report);
            }
            self.dialer_output(now, link, output);
        }
        let Some(entry) = self.dialers.get_mut(&link) else { return };
        let timeout = entry.dialer.poll_timeout();
        if timeout != entry.timeout {
            let old = std::mem::replace(&mut entry.timeout, timeout);
            if let Some(old) = old {
                self.dialer_timeouts.remove(&(old, link));
            }
            if let Some(new) = timeout {
                self.dialer_timeouts.insert((new, link));
            }
        }
    }

    fn poll_dialer(&mut self, link: LinkId) -> Option<dialer::Output> {
        self.dialers.get_mut(&link)?.dialer.poll_output()
    }

    fn dialer_output(&mut self, now: Time, link: LinkId, output: dialer::Output) {
        let route = Route::Upstream(link);
        match output {
            dialer::Output::Event(event) => {
                let Some(entry) = self.dialers.get(&link) else { return };
                let address = entry.address.clone();
                let unanswered = event == DialerEvent::HandshakeTimeout;
                self.note_dialer(now, &address, &event);
                self.event(Event::Client { address, event });
                if unanswered {
                    self.redial(now, link);
                }
            }
            dialer::Output::GiveUp(reason) => self.give_up(now, link, reason),
            dialer::Output::Joined(info) => {
                let info = self.seen_by(link, info);
                self.joined(now, route, info);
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
        let Some(entry) = self.dialers.get(&link) else { return };
        let address = entry.address.clone();
        self.event(Event::Error {
            source: Source::Client(address.clone()),
            code: ErrorCode::Refused,
            message: reason.to_string(),
        });
        self.outputs.push_back(Output::HangUp(link));
        self.queues.close(Route::Upstream(link));
        self.forget_link(link);
        self.discovery.handle(now, discovery::Input::GaveUp { address, reason: Some(reason) });
        self.drain_discovery(now);
    }

    // ---- listener ----------------------------------------------------------------------------

    pub(super) fn drain_server(&mut self, now: Time) {
        while let Some(output) = self.listener.poll_output() {
            // As in `drain_client`, report the listener's own event before the node's.
            if matches!(output, listener::Output::Joined { .. } | listener::Output::Left { .. })
                && let Some(report) = self.listener.poll_output()
            {
                self.listener_output(now, report);
            }
            self.listener_output(now, output);
        }
    }

    fn listener_output(&mut self, now: Time, output: listener::Output) {
        match output {
            listener::Output::Event(event) => {
                if let ListenerEvent::ClientRefused { node, reason } = &event {
                    self.refused_handshake(now, node, *reason);
                }
                self.event(Event::Server(event));
            }
            listener::Output::Joined { route, peer } => {
                self.joined(now, Route::Downstream(route), peer);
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
    pub(super) fn unreachable(&mut self, now: Time, route: Route) {
        if let Route::Downstream(route) = route {
            self.listener.handle(now, listener::Input::Unreachable { route });
            self.drain_server(now);
        }
    }

    // ---- discovery -------------------------------------------------------------------------

    fn gossip_received(&mut self, now: Time, known: KnownPeers) {
        self.compare_names(now, &known);
        self.discovery.handle(now, discovery::Input::Heard(known));
        self.drain_discovery(now);
    }

    pub(super) fn drain_discovery(&mut self, now: Time) {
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
                let recipients: Vec<Route> = part.choose(inside).collect();
                for route in recipients {
                    self.send_system(now, route, &message);
                }
            }
        }
    }

    // ---- the peer table --------------------------------------------------------------------

    fn joined(&mut self, now: Time, route: Route, info: PeerInfo) {
        let direction = direction(route);
        let dialed = self.dialed_address(route);
        self.discovery.handle(now, discovery::Input::Joined { dialed, peer: info.clone() });
        self.linked(self.dialed_address(route).as_ref(), &info.node);
        let effects: Vec<_> = std::iter::from_fn(|| self.discovery.poll_output()).collect();
        // If we dialed the same node twice, the new link replaces the old one. Hang up first, so
        // that the old link leaves before the new one joins.
        let is_hang_up = |effect: &_| matches!(effect, discovery::Output::HangUp { .. });
        let (hang_ups, others): (Vec<_>, Vec<_>) = effects.into_iter().partition(is_hang_up);
        hang_ups.into_iter().for_each(|effect| self.discovery_output(now, effect));
        let (node, incarnation) = (info.node.clone(), info.incarnation);
        self.listener.began(&node, incarnation);
        let tick_count = self.tick_counts.take(&(node.clone(), direction), incarnation);
        let link = self.queues.open(route);
        (link.peer, link.tick_count) = (Some(node), tick_count);
        link.supports_parts = info.labels.contains_key(PARTS_LABEL);
        link.supports_headers = self.handshake_features & HEADERS_FEATURE != 0;
        self.peers.joined(route, info.clone());
        self.isolation.joined(now);
        tracing::info!(peer = %info.node, ?direction, "peer joined");
        self.event(Event::PeerJoined { peer: info, direction });
        others.into_iter().for_each(|effect| self.discovery_output(now, effect));
    }

    pub(super) fn dialed_address(&self, route: Route) -> Option<Address> {
        match route {
            Route::Upstream(link) => self.dialers.get(&link).map(|entry| entry.address.clone()),
            Route::Downstream(_) => None,
        }
    }

    fn relabeled(&mut self, now: Time, info: PeerInfo) {
        if self.peers.relabeled(&info) {
            let (peer, labels) = (info.node.clone(), info.labels.clone());
            self.event(Event::PeerLabels { peer, labels });
        }
        self.discovery.handle(now, discovery::Input::Changed { peer: info });
        self.drain_discovery(now);
    }

    fn left(&mut self, now: Time, route: Route, reason: LeaveReason) {
        let Some(link) = self.queues.link(route) else { return };
        let Some(peer) = link.peer.take() else { return };
        let (direction, tick_count) = (direction(route), link.end_tick_count());
        if let Route::Downstream(route) = route {
            self.keys.remove(&route);
        }
        let incarnation = self.peers.left(&peer, route);
        self.tick_counts.keep((peer.clone(), direction), incarnation, tick_count);
        tracing::info!(%peer, ?direction, %reason, "peer left");
        let waiting = match (reason, route) {
            // On a local stop, keep the queue: messages that were already accepted are still sent,
            // followed by the goodbye.
            (LeaveReason::Stopped, _) => VecDeque::new(),
            (_, Route::Downstream(_)) => self.queues.close(route),
            (_, Route::Upstream(_)) => self.queues.reset(route),
        };
        for queued in waiting {
            if queued.is_system() { self.send_stray(route, queued) } else { self.unsent(&queued) }
        }
        // Requests that were still queued have failed above without effect. The rest were sent, so
        // their effect is unknown.
        self.lose_requests(route, &peer);
        self.cancel_forwarded_from(now, route);
        self.event(Event::PeerLeft { peer: peer.clone(), incarnation, direction, reason });
        match (self.peers.route(peer.as_str()), self.peers.via(&peer).cloned()) {
            (Some(_), _) => {}
            (None, None) => self.chooser.forget(&peer),
            (None, Some(via)) => {
                let labels = self.peers.labels(&peer);
                self.event(Event::NodeReachable { node: peer.clone(), via, labels });
            }
        }
        let dialed = self.dialed_address(route);
        self.discovery.handle(now, discovery::Input::Left { dialed, node: peer });
        self.drain_discovery(now);
    }

    /// The number of application messages that the transport has not accepted yet.
    pub(crate) fn unsent_messages(&self) -> usize {
        self.queues.application_messages()
    }

    /// Takes all queued frames as if the transport had accepted them.
    pub(crate) fn take_unsent(&mut self, now: Time) -> Vec<(Route, bytes::Bytes)> {
        self.queues.all_writable();
        let mut frames = Vec::new();
        while let Some(outbound) = self.poll_send() {
            frames.push((outbound.route, outbound.frame.clone()));
            self.sent(now, outbound, Ok(()));
        }
        frames
    }

    /// Fails the requests in flight on a lost link immediately, since no reply can arrive.
    fn lose_requests(&mut self, route: Route, peer: &NodeId) {
        for (_, waiting) in self.requests.fail_route(route) {
            self.counters.requests_lost += 1;
            self.resolve(waiting, Err(RequestError::PeerLost { peer: peer.clone() }));
        }
    }
}

fn direction(route: Route) -> Direction {
    match route {
        Route::Downstream(_) => Direction::Downstream,
        Route::Upstream(_) => Direction::Upstream,
    }
}
