//! Checks the packets of [tunnels](super::tunnels), and passes those of other nodes on.
//!
//! A packet names its whole path, so a relay keeps nothing, not even a route. It drops what does not
//! fit into a queue, and the ends repeat that.
//!
//! Between sites, a relay vouches for the sender's name. Within a site, several processes may share
//! an identity under names of their own. There it vouches for the identity instead, as a port does.

use std::time::Duration;

use bytes::Bytes;
use zmesh_base::{NodeId, Time};
use zmesh_protocol::access::Identity;
use zmesh_protocol::headers::Headers;
use zmesh_transport::keys::Role;
use zmesh_transport::transport::Route;

use super::refusal::refusal;
use super::tunnels::wire::{Packet, PacketKind};
use crate::core::Core;
use crate::link::table::millis;
use crate::message::{Message, TUNNEL_SUBJECT};
use crate::rights::permissions::{BEHALF_HEADER, Behalf, Principal};

/// Where a packet goes from this node.
enum NextStep {
    Deliver(NodeId, Principal),
    /// On this link, and on behalf of these identities.
    Forward(Route, Option<Behalf>),
}

/// Why it goes nowhere.
type Bounce = (PacketKind, String);

impl<T> Core<T> {
    /// Handles a tick with packets from the neighbour on `link`.
    pub(crate) fn accept_packets(
        &mut self,
        now: Time,
        link: Route,
        payload: &Bytes,
        headers: &Headers,
        lateness: Duration,
    ) {
        let Ok((packets, tail)) = Packet::decode(payload.clone()) else {
            return self.counters.reject("not_forwarded");
        };
        let is_single = packets.len() == 1;
        let mut onward: Vec<(_, Vec<Packet>)> = Vec::new();
        for mut packet in packets {
            match self.next_step(link, &packet, headers) {
                Ok(NextStep::Deliver(from, sender)) => {
                    if !tail.is_empty() {
                        packet.data = [&packet.data[..], &tail].concat().into();
                    }
                    // A tunnel that its dialer never saw open may have had no timely packet, so only
                    // the link knows how long its requests have waited.
                    if packet.to.id == 0 && !packet.data.is_empty() {
                        packet.sent_ms = packet.sent_ms.wrapping_add(millis(Time::ZERO + lateness));
                    }
                    self.packet_arrived(now, link, &from, &sender, packet);
                }
                Ok(NextStep::Forward(next, behalf)) if is_single => {
                    self.forward(now, next, behalf.as_ref(), payload);
                }
                Ok(NextStep::Forward(next, behalf)) => {
                    let to = (next, behalf);
                    match onward.iter_mut().find(|(onward_to, _)| *onward_to == to) {
                        Some((_, packets)) => packets.push(packet),
                        None => onward.push((to, vec![packet])),
                    }
                }
                Err((kind, text)) => {
                    if kind == PacketKind::Refused {
                        self.counters.reject("not_forwarded");
                    }
                    self.bounce(now, link, &packet, kind, &text);
                }
            }
        }
        for ((next, behalf), packets) in onward {
            self.forward(now, next, behalf.as_ref(), &Packet::encode(&packets, &tail).into());
        }
    }

    fn forward(&mut self, now: Time, link: Route, behalf: Option<&Behalf>, payload: &Bytes) {
        let headers = match behalf {
            Some(behalf) => behalf.add_to(&Headers::new()),
            None => Ok(Headers::new()),
        };
        let Ok(headers) = &headers else { return self.counters.reject("not_forwarded") };
        let tick = Message { headers, ..Message::of_system_tail(TUNNEL_SUBJECT, payload) };
        if self.links.has_capacity(link, tick) {
            self.links.push_packets(now, link, tick);
        } else {
            self.counters.reject("relay_full");
        }
    }

    /// Reports to the sender of a packet why it ends here. Nobody reports on a report.
    pub(super) fn bounce(
        &mut self,
        now: Time,
        link: Route,
        packet: &Packet,
        kind: PacketKind,
        text: &str,
    ) {
        if packet.kind == PacketKind::Data {
            let text = refusal(&self.settings.identity.node, text);
            self.send_signal(now, Some(link), packet.returned(kind, text.into()));
        }
    }

    fn next_step(
        &self,
        link: Route,
        packet: &Packet,
        headers: &Headers,
    ) -> Result<NextStep, Bounce> {
        let own = &self.settings.identity;
        let position =
            packet.path.position(&own.node, packet.is_to_dialer).ok_or_else(malformed)?;
        let neighbour = self.links.peer(link).ok_or_else(malformed)?;
        let follows_path = position.previous == Some(neighbour.as_str());
        if !follows_path || packet.is_local && self.is_outside(link) {
            return Err(malformed());
        }
        let is_first = position.from == neighbour.as_str();
        let from = if is_first { neighbour.clone() } else { self.node_id(position.from)? };
        // The first sender is known by its key. After that, a relay vouches for its identity or its name.
        let (named, behalf) = match (is_first, packet.is_local) {
            (true, _) => (None, None),
            (false, true) => (None, headers.get(BEHALF_HEADER)),
            (false, false) => (Some(&from), None),
        };
        // A report is from a relay, and carries no message.
        let is_report = !matches!(packet.kind, PacketKind::Close | PacketKind::Data);
        if !(self.trusts_relay(neighbour, &from, behalf)
            || is_report && self.role(link) == Role::Peer)
        {
            return Err((PacketKind::Refused, format!("{neighbour} may not speak for {from}")));
        }
        let sender = self.cached(link, named, behalf);
        match position.next {
            None if packet.to.incarnation == own.incarnation => Ok(NextStep::Deliver(from, sender)),
            None => Err((PacketKind::Gone, format!("{} has restarted", own.node))),
            Some(next) => {
                let next = self.next_link(link, &from, next, position.to, packet)?;
                let vouched = if packet.is_local { sender.identities().cloned() } else { None };
                Ok(NextStep::Forward(next, vouched))
            }
        }
    }

    /// The link to `next`, if a packet may go there from this link and node.
    fn next_link(
        &self,
        inbound: Route,
        from: &NodeId,
        next: &str,
        to: &str,
        packet: &Packet,
    ) -> Result<Route, Bounce> {
        let is_last = next == to;
        let is_meant = |link| !is_last || self.joined_as(link) == Some(packet.to.incarnation);
        let Some((next, link)) = self.peers.route(next).filter(|(_, link)| is_meant(*link)) else {
            // A suspended link may soon work again.
            let is_gone = is_last && !self.links.suspended().any(is_meant);
            let kind = if is_gone { PacketKind::Gone } else { PacketKind::Broken };
            return Err((kind, format!("{to} is not reachable from here")));
        };
        let may_speak = if packet.is_local {
            !self.is_outside(link) && (is_last || self.role(link) == Role::Peer)
        } else {
            let to = self.node_id(to)?;
            let mut ends = [(inbound, from), (link, &to)].into_iter();
            if let Some((_, node)) = ends.find(|(link, node)| !self.vouches_for(*link, node)) {
                let text = format!("{node} must use the name of its identity to reach other sites");
                return Err((PacketKind::Refused, text));
            }
            self.may_speak_for(next, &to)
        };
        if !may_speak {
            return Err((PacketKind::Refused, format!("{next} may not speak for {to}")));
        }
        Ok(link)
    }

    /// Allocates only for a name that this node does not know.
    fn node_id(&self, name: &str) -> Result<NodeId, Bounce> {
        match self.peers.id(name) {
            Some(known) => Ok(known.clone()),
            None => NodeId::new(name).map_err(|_| malformed()),
        }
    }

    /// Whether a linked node may relay messages from and to a name.
    pub(super) fn may_speak_for(&self, neighbour: &NodeId, from: &NodeId) -> bool {
        neighbour == from
            || self.authority.trust().may_speak_for(neighbour, from)
            || self.authority.trusts_all_members() && self.has_peer_role(neighbour)
    }

    /// Like [`may_speak_for`](Self::may_speak_for), but a node with the peer role may also vouch for
    /// an `identity` that this node would accept on a link.
    pub(crate) fn trusts_relay(
        &self,
        neighbour: &NodeId,
        node: &NodeId,
        identity: Option<&str>,
    ) -> bool {
        if self.may_speak_for(neighbour, node) {
            return true;
        }
        if !self.has_peer_role(neighbour) {
            return false;
        }
        let Some(Ok(identity)) = identity.map(str::parse::<Identity>) else { return false };
        // No member can pose as another in Raft.
        let may_use_name =
            identity.role() != Role::Peer || identity.name() == node && !self.is_member();
        may_use_name && self.authority.accepts(&identity)
    }

    pub(crate) fn has_peer_role(&self, neighbour: &NodeId) -> bool {
        self.peers.route(neighbour.as_str()).is_some_and(|(_, link)| self.role(link) == Role::Peer)
    }
}

fn malformed() -> Bounce {
    (PacketKind::Refused, "malformed, see docs/internals/routes.md".to_owned())
}
