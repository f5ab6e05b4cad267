//! Handles the packets that have reached their end of a tunnel.

use bytes::Bytes;
use zmesh_base::error::ErrorCode;
use zmesh_base::{NodeId, Time};
use zmesh_transport::transport::Route;

use super::TunnelEnd;
use super::table::{Tunnel, route_of};
use super::window::PacketArrival;
use super::wire::{Packet, PacketKind};
use crate::core::Core;
use crate::error::RequestError;
use crate::relay::refusal::refused_by;
use crate::rights::permissions::Principal;

impl<T> Core<T> {
    /// Handles a packet that the neighbour on `link` may pass on for the node `from`.
    pub(crate) fn packet_arrived(
        &mut self,
        now: Time,
        link: Route,
        from: &NodeId,
        sender: &Principal,
        packet: Packet,
    ) {
        let id = match self.find_tunnel(from, &packet) {
            Some(id) => id,
            None if packet.kind != PacketKind::Data => return,
            None if packet.to.id != 0 || packet.from.id == 0 || packet.is_to_dialer => {
                return self.bounce(now, link, &packet, PacketKind::Reset, "");
            }
            None if self.tunnels.accepted.len() >= self.settings.peers_max => {
                let text = "the node accepts no more peers";
                return self.bounce(now, link, &packet, PacketKind::Refused, text);
            }
            None => self.accept_tunnel(now, link, from, &packet),
        };
        match packet.kind {
            PacketKind::Close | PacketKind::Data if !self.identify(id, link, sender, &packet) => {
                self.bounce(now, link, &packet, PacketKind::Reset, "");
            }
            PacketKind::Close | PacketKind::Data => self.data_arrived(now, id, link, packet),
            PacketKind::Broken | PacketKind::Gone | PacketKind::Refused | PacketKind::Reset => {
                self.bounced(id, &packet);
            }
        }
    }

    fn find_tunnel(&self, from: &NodeId, packet: &Packet) -> Option<u64> {
        let id = match packet.to.id {
            0 => *self.tunnels.accepted.get(&(from.clone(), packet.from.id))?,
            id => id,
        };
        let tunnel = self.tunnels.all.get(&id)?;
        let is_its_end = tunnel.peer == *from
            && (tunnel.is_dialed, tunnel.is_local) == (packet.is_to_dialer, packet.is_local)
            && (tunnel.other == packet.from || !tunnel.is_open());
        is_its_end.then_some(id)
    }

    fn accept_tunnel(&mut self, now: Time, link: Route, from: &NodeId, packet: &Packet) -> u64 {
        let ends = [self.new_endpoint(), packet.from];
        let tunnel = Tunnel {
            is_local: packet.is_local,
            link: Some(link),
            paths: self.paths_to(from, packet.from.incarnation),
            ..Tunnel::new(now, from.clone(), ends, packet.path.detached())
        };
        self.add_tunnel(now, tunnel)
    }

    /// Records as whom a packet was sent. Returns false if the tunnel has another owner.
    fn identify(&mut self, id: u64, link: Route, sender: &Principal, packet: &Packet) -> bool {
        let Some(tunnel) = self.tunnels.all.get_mut(&id) else { return false };
        if tunnel.identities.as_ref() == sender.identities() {
            return true;
        }
        let is_dialed_directly = matches!(link, Route::Upstream(_)) && packet.path.relays() == 0;
        let owner = sender.identity();
        if let Some(owner) = owner.filter(|_| tunnel.is_local && !is_dialed_directly)
            && tunnel.owner.get_or_insert_with(|| owner.name().clone()) != owner.name()
        {
            return false;
        }
        tunnel.identities = sender.identities().cloned();
        self.principals.forget(route_of(id));
        true
    }

    fn data_arrived(&mut self, now: Time, id: u64, link: Route, mut packet: Packet) {
        self.follow_path(now, id, link, &packet);
        let share = self.tunnel_share();
        let route = route_of(id);
        let Some(tunnel) = self.tunnels.all.get_mut(&id) else { return };
        if packet.path == tunnel.path {
            tunnel.heard = now;
            tunnel.asked = None;
            tunnel.is_detached = false;
            tunnel.other.id = packet.from.id;
        } else if tunnel.is_open() {
            // It may have overtaken the segments, so it shows no gap.
            packet.progress.round = 0;
        } else {
            return;
        }
        if !tunnel.window.is_plausible(packet.progress) {
            self.counters.reject("not_forwarded");
            return self.close_tunnel(now, id);
        }
        if tunnel.window.acknowledge(packet.progress, share) {
            tunnel.moved = now;
        }
        if packet.kind == PacketKind::Close {
            return self.end_tunnel(id, &TunnelEnd::Closed);
        }
        let arrival = tunnel.window.arrive(packet.progress, !packet.data.is_empty());
        let is_behind = tunnel.window.is_behind();
        if packet.progress.asks || arrival == PacketArrival::Gap {
            let answer = tunnel.packet(now, tunnel.window.progress(false), Bytes::new());
            // The dialer tests a path by where the answer comes from.
            let (link, answer) = if packet.path == tunnel.path || tunnel.is_dialed {
                (tunnel.link, answer)
            } else {
                (Some(link), Packet { path: packet.path, ..answer })
            };
            self.send_signal(now, link, answer);
        }
        if is_behind {
            self.transmit(now, id, 0);
        }
        self.links.tunnel_heard(now, route, packet.sent_ms);
        if arrival == PacketArrival::Next {
            self.received(now, route, None, packet.data);
        }
    }

    /// The acceptor uses the dialer's latest path. A stalled dialer takes the first that answers.
    fn follow_path(&mut self, now: Time, id: u64, link: Route, packet: &Packet) {
        let Some(tunnel) = self.tunnels.all.get_mut(&id) else { return };
        let path = &packet.path;
        if !tunnel.is_dialed {
            if packet.epoch > tunnel.epoch {
                tunnel.path = path.detached();
                tunnel.epoch = packet.epoch;
                tunnel.link = Some(link);
            }
        } else if tunnel.is_stalled(now) && *path != tunnel.path && tunnel.paths.contains(path) {
            self.move_tunnel(now, id, path.detached());
        }
    }

    /// Handles the report that a packet has not reached the other end of its tunnel.
    fn bounced(&mut self, id: u64, packet: &Packet) {
        let Some(tunnel) = self.tunnels.all.get_mut(&id) else { return };
        // A relay's report concerns only its own path, whereas a reset comes from the other end.
        if packet.kind != PacketKind::Reset && packet.path != tunnel.path {
            return;
        }
        let refusal = |code| {
            let (peer, message) = refused_by(&tunnel.peer, &String::from_utf8_lossy(&packet.data));
            TunnelEnd::Refused(RequestError::Handler { peer, code, message })
        };
        let ending = match packet.kind {
            PacketKind::Refused => refusal(ErrorCode::Refused),
            PacketKind::Reset => TunnelEnd::Lost,
            _ if !tunnel.is_open() && tunnel.paths.len() <= 1 => refusal(ErrorCode::NodeNotFound),
            PacketKind::Gone if tunnel.paths.is_empty() && !tunnel.is_detached => TunnelEnd::Lost,
            PacketKind::Broken => {
                tunnel.is_detached = true;
                return;
            }
            PacketKind::Close | PacketKind::Data | PacketKind::Gone => return,
        };
        self.end_tunnel(id, &ending);
    }
}
