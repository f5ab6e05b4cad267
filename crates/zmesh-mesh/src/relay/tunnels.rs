//! Tunnels: links to nodes that are reached through relays.
//!
//! A tunnel has a [`Route`] and a send queue like any link, and carries the same frames. So
//! requests, ticks, deadlines and limits need no second implementation. Its two ends number and
//! acknowledge the frames, and a [relay](super::relaying) only passes packets on. When a relay
//! fails, the dialer chooses another path and both ends repeat what was lost.
//!
//! A node sends its requests and ticks in the tunnel that it has dialed, and replies in the tunnel
//! of the request. This file opens, moves and closes tunnels.

mod receiving;
mod sending;
mod table;
mod window;
pub(super) mod wire;

use bytes::Bytes;
use zmesh_base::{Incarnation, NodeId, Time};
use zmesh_protocol::access::Identity;
use zmesh_transport::transport::Route;

use self::table::{IDLE_CHECK_INTERVAL, TUNNEL_BIT, Tunnel, TunnelUpkeep, route_of};
pub(crate) use self::table::{Tunnels, tunnel_of};
use self::wire::{Endpoint, Packet, PacketKind, Path};
use crate::core::{Core, Output};
use crate::error::RequestError;
use crate::event::Direction;
use crate::wire::envelope::Envelope;
use crate::wire::frame::Envelopes;
use crate::wire::system::System;

/// What is known about the unacknowledged messages of a tunnel that ends.
enum TunnelEnd {
    /// They may have arrived.
    Lost,
    /// They have not.
    Closed,
    /// They may have arrived, and the unsent requests fail with this error.
    Refused(RequestError),
}

impl<T> Core<T> {
    /// Dials a tunnel to a remote node, unless it has one or no path supports it.
    pub(super) fn dial_tunnel(&mut self, now: Time, to: &str) {
        let Some((peer, _, incarnation)) = self.peers.first_hop(to) else { return };
        if self.tunnels.dialed.contains_key(to) {
            return;
        }
        let paths = self.paths_to(peer, incarnation);
        let peer = peer.clone();
        let Some(path) = paths.first().cloned() else { return };
        let ends = [self.new_endpoint(), Endpoint { incarnation, id: 0 }];
        let is_local = self.peers.relayed_identity(&peer).is_some();
        let owner = self.offered_owner(&peer);
        let tunnel =
            Tunnel { is_local, owner, paths, ..Tunnel::new(now, peer, ends, path.clone()) };
        let id = self.add_tunnel(now, tunnel);
        self.report_ticks(now, id);
        self.move_tunnel(now, id, path);
    }

    /// Sends the tick counts of the lost and suspended links to a tunnel's peer, which may never
    /// return. As on those links, a ping is that of the end that has dialed.
    fn report_ticks(&mut self, now: Time, id: u64) {
        let Tunnel { peer, other, .. } = &self.tunnels.all[&id];
        let peer = peer.clone();
        let incarnation = other.incarnation;
        for direction in [Direction::Upstream, Direction::Downstream] {
            let Some(ping) = self.links.tick_report(&peer, direction, incarnation) else {
                continue;
            };
            let report = match direction {
                Direction::Upstream => System::Ping(ping),
                Direction::Downstream => System::Pong(ping),
            };
            let (kind, payload) = report.encode();
            self.links.push_system(now, route_of(id), kind, &payload, &mut self.counters);
        }
    }

    /// Handles a message of the link protocol in a tunnel, where only such a report is valid.
    pub(crate) fn accept_tick_report(&mut self, tunnel: Route, envelope: &Envelope) {
        let (direction, report) = match System::decode(envelope.kind, &envelope.payload) {
            Ok(System::Ping(ping)) => (Direction::Downstream, ping),
            Ok(System::Pong(pong)) => (Direction::Upstream, pong),
            _ => return self.counters.reject("system_not_allowed"),
        };
        let Self { links, peers, counters, .. } = self;
        links.record_relayed_tick_report(tunnel, direction, report, peers, counters);
    }

    fn new_endpoint(&mut self) -> Endpoint {
        Endpoint { incarnation: self.settings.identity.incarnation, id: self.rng.u64(TUNNEL_BIT..) }
    }

    fn add_tunnel(&mut self, now: Time, tunnel: Tunnel) -> u64 {
        let id = tunnel.own.id;
        self.links.open_tunnel(
            route_of(id),
            tunnel.peer.clone(),
            tunnel.other.incarnation,
            &self.peers,
        );
        self.tunnels.insert(tunnel);
        self.tunnels.check_soon(now);
        id
    }

    /// The usable paths to one incarnation of a node, best first.
    fn paths_to(&self, peer: &NodeId, incarnation: Incarnation) -> Vec<Path> {
        let path = |relays: &[NodeId]| Path::new(&self.settings.identity.node, relays, peer);
        if self.peers.first_hop(peer.as_str()).is_none_or(|(.., current)| current != incarnation) {
            return Vec::new();
        }
        if self.peers.direct(peer.as_str()).is_some() {
            return vec![path(&[])];
        }
        let identity = self.peers.relayed_identity(peer);
        let is_usable = |relays: &&Vec<NodeId>| {
            self.peers.route(relays[0].as_str()).is_some()
                && self.trusts_relay(&relays[0], peer, identity)
        };
        self.peers.paths(peer).iter().filter(is_usable).map(|relays| path(relays)).collect()
    }

    /// The identity of the process that has this name now. That of a dialed node may not be known
    /// yet, but a member has vouched for its address.
    fn offered_owner(&self, peer: &NodeId) -> Option<NodeId> {
        let identity: Identity = match self.peers.direct(peer.as_str()) {
            Some((_, Route::Upstream(_))) => return None,
            Some((_, route)) => self.cached(route, None, None).identity()?.clone(),
            None => self.peers.relayed_identity(peer)?.parse().ok()?,
        };
        Some(identity.name().clone())
    }

    /// The link on which this node's packets start along a path.
    fn link_of(&self, path: &Path, is_dialed: bool) -> Option<Route> {
        let next = path.position(&self.settings.identity.node, !is_dialed)?.next?;
        let (_, link) = self.peers.route(next)?;
        Some(link)
    }

    /// Adapts the tunnels to a change of the links, the routes or the allow-list. `node` names the
    /// only node that has changed.
    pub(crate) fn reroute_tunnels(&mut self, now: Time, node: Option<&NodeId>) {
        let is_affected = |tunnel: &&Tunnel| node.is_none_or(|node| tunnel.peer == *node);
        let affected = self.tunnels.all.values().filter(is_affected).map(|tunnel| tunnel.own.id);
        for id in Vec::from_iter(affected) {
            self.reroute(now, id);
        }
    }

    fn reroute(&mut self, now: Time, id: u64) {
        let Some(tunnel) = self.tunnels.all.get(&id) else { return };
        let peer = &tunnel.peer;
        let incarnation = tunnel.other.incarnation;
        let paths = self.paths_to(peer, incarnation);
        let link = self.link_of(&tunnel.path, tunnel.is_dialed);
        let has_restarted =
            self.peers.first_hop(peer.as_str()).is_some_and(|(.., current)| current != incarnation);
        let has_new_owner = match (&tunnel.owner, self.offered_owner(peer)) {
            (Some(owner), Some(offered)) => *owner != offered,
            (None, _) | (_, None) => false,
        };
        // An open tunnel outlasts its paths, because another one may yet appear.
        let cannot_open = paths.is_empty() && !tunnel.is_open();
        // A tunnel that has moved to a direct link closes with that link.
        let is_cut = link.is_none() && tunnel.path.relays() == 0;
        if is_cut || tunnel.is_dialed && (has_restarted || has_new_owner || cannot_open) {
            return self.close_tunnel(now, id);
        }
        let Some(tunnel) = self.tunnels.all.get_mut(&id) else { return };
        let is_new = paths.first() != tunnel.paths.first();
        let is_relinked = std::mem::replace(&mut tunnel.link, link) != link;
        let moves = tunnel.is_dialed && (is_new || !paths.contains(&tunnel.path));
        let best = if moves { paths.first().cloned() } else { None };
        tunnel.is_detached |= link.is_none();
        // The time to find another route starts now, however long a relay has hung.
        if is_new && paths.is_empty() {
            tunnel.asked = None;
        }
        tunnel.paths = paths;
        match best {
            Some(path) => self.move_tunnel(now, id, path),
            // The answer shows whether the other end is gone, or only a relay.
            None if is_relinked || is_new && tunnel.paths.is_empty() => self.probe(now, id),
            None => {}
        }
    }

    /// Makes a dialed tunnel use another path.
    fn move_tunnel(&mut self, now: Time, id: u64, path: Path) {
        let link = self.link_of(&path, true);
        let is_direct = path.relays() == 0;
        let Some(tunnel) = self.tunnels.all.get_mut(&id) else { return };
        tunnel.path = path;
        tunnel.link = link;
        tunnel.epoch += 1;
        tunnel.asked = None;
        tunnel.is_detached = false;
        if is_direct {
            // Later messages take the link itself, and must not overtake these.
            tunnel.window.go_back();
            if let Some(link) = link {
                self.links.set_ordered(link);
            }
            self.flush_tunnel(now, id);
        }
        self.probe(now, id);
    }

    /// Probes the tunnels that wait, and closes those that are idle or lost.
    pub(crate) fn check_tunnels(&mut self, now: Time) {
        let is_due = self.tunnels.check_at.take_if(|due| *due <= now).is_some();
        if !is_due || self.tunnels.all.is_empty() {
            return;
        }
        self.tunnels.check_at = Some(now + IDLE_CHECK_INTERVAL);
        let awaited = self.requests.routes();
        for id in self.tunnels.ids() {
            let route = route_of(id);
            let is_busy = awaited.contains(&route)
                || self.links.has_queued(route)
                || self.tick_windows.is_waiting(route);
            match self.tunnels.all[&id].upkeep(now, is_busy, self.ghost_timeout()) {
                TunnelUpkeep::Nothing => {}
                TunnelUpkeep::Wait => self.tunnels.check_soon(now),
                TunnelUpkeep::Probe => self.probe(now, id),
                TunnelUpkeep::Close => self.close_tunnel(now, id),
            }
        }
    }

    /// Asks for the outstanding acknowledgements, because the node is about to stop.
    pub(crate) fn hurry_tunnels(&mut self, now: Time) {
        for id in self.tunnels.ids() {
            if self.is_unsettled(id)
                && let Some(tunnel) = self.tunnels.all.get_mut(&id)
            {
                tunnel.is_hurried = true;
                self.probe(now, id);
            }
        }
    }

    /// Whether a reachable node has yet to acknowledge a message.
    pub(crate) fn has_unsettled_tunnels(&self) -> bool {
        self.tunnels.all.keys().any(|id| self.is_unsettled(*id))
    }

    fn is_unsettled(&self, id: u64) -> bool {
        let tunnel = &self.tunnels.all[&id];
        !tunnel.paths.is_empty()
            && (!tunnel.window.is_empty() || self.links.has_queued(route_of(id)))
    }

    /// Sends what is left in all tunnels, and closes them. Nothing can be repeated afterwards, so
    /// the unacknowledged segments take a second path too.
    pub(crate) fn close_tunnels(&mut self, now: Time) {
        for id in self.tunnels.ids() {
            let tunnel = &self.tunnels.all[&id];
            let may_repeat = tunnel.is_open() && self.is_unsettled(id);
            let current = (tunnel.path.clone(), tunnel.link);
            // Only the dialer chooses paths.
            let second =
                if may_repeat && tunnel.is_dialed { self.second_path(tunnel) } else { None };
            for (path, link) in [current].into_iter().chain(second) {
                if may_repeat && let Some(tunnel) = self.tunnels.all.get_mut(&id) {
                    tunnel.path = path;
                    tunnel.link = link;
                    tunnel.window.go_back();
                }
                self.flush_tunnel(now, id);
                self.say_close(now, id);
            }
            let Some(tunnel) = self.tunnels.remove(id) else { continue };
            let is_unanswered =
                tunnel.is_hurried && tunnel.asked.is_some() || tunnel.link.is_none();
            if is_unanswered && !tunnel.window.is_empty() {
                let Tunnel { peer, window, .. } = tunnel;
                let segments = window.into_unacknowledged();
                let messages: usize = segments.iter().map(|segment| segment.messages).sum();
                self.counters.dropped_not_connected += messages as u64;
                tracing::warn!(%peer, "stopping without an acknowledgement: relayed messages may be lost");
            }
            self.links.close(route_of(id));
        }
    }

    /// The best path of a dialed tunnel that does not start on its current link.
    fn second_path(&self, tunnel: &Tunnel) -> Option<(Path, Option<Route>)> {
        for path in &tunnel.paths {
            let link = self.link_of(path, true);
            if link != tunnel.link {
                return Some((path.clone(), link));
            }
        }
        None
    }

    fn close_tunnel(&mut self, now: Time, id: u64) {
        self.say_close(now, id);
        self.end_tunnel(id, &TunnelEnd::Lost);
    }

    fn say_close(&mut self, now: Time, id: u64) {
        let Some(tunnel) = self.tunnels.all.get(&id) else { return };
        let packet = tunnel.packet(now, tunnel.window.progress(false), Bytes::new());
        self.send_packet(now, tunnel.link, Packet { kind: PacketKind::Close, ..packet });
    }

    /// Forgets a tunnel, fails its requests and counts its other messages.
    fn end_tunnel(&mut self, id: u64, ending: &TunnelEnd) {
        let Some(Tunnel { peer, window, .. }) = self.tunnels.remove(id) else { return };
        tracing::debug!(%peer, "tunnel closed");
        let mut unsent = Vec::new();
        let mut dropped = 0;
        for queued in self.links.close(route_of(id)) {
            if !queued.is_system() {
                dropped += queued.messages();
                unsent.extend(queued.requests());
            }
        }
        for segment in window.into_unacknowledged() {
            dropped += segment.messages;
            // Only a final acknowledgement proves that the requests in a segment have not arrived.
            if let TunnelEnd::Closed = ending {
                for envelope in Envelopes::new(segment.frame) {
                    unsent.extend(Envelope::request_ids(&envelope));
                }
            }
        }
        for request in unsent {
            let Some(request) = self.requests.cancel(request) else { continue };
            // The caller gets an error, so the request is not counted as dropped.
            dropped -= 1;
            let error = match ending {
                TunnelEnd::Refused(error) => error.clone(),
                TunnelEnd::Closed | TunnelEnd::Lost => {
                    RequestError::NotConnected { peer: request.peer }
                }
            };
            self.resolve(request.caller, Err(error));
        }
        self.counters.dropped_not_connected += dropped as u64;
        self.fail_requests(route_of(id), &peer);
        self.outputs.push(Output::RouteClosed);
    }
}
