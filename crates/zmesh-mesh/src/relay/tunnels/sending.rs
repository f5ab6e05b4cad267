//! Turns the frames of a tunnel into packets on its first link.

use std::collections::BTreeMap;

use bytes::Bytes;
use zmesh_base::{NodeId, Time};
use zmesh_transport::transport::{Route, SendError};

use super::table::{route_of, tunnel_of};
use super::window::SentSegment;
use super::wire::Packet;
use crate::core::{Core, SYSTEM_BYTES_EXTRA, SYSTEM_BYTES_MIN};
use crate::error::TickError;
use crate::link::send_queue::Outbound;
use crate::message::{Message, TUNNEL_SUBJECT};
use crate::relay::remote_nodes::SpreadHead;

impl<T> Core<T> {
    /// Acts as the transport for a frame from the send queue of a tunnel.
    pub(crate) fn carry(&mut self, now: Time, id: u64, outbound: Outbound) {
        if self.tunnels.all.get(&id).is_some_and(|tunnel| tunnel.takes_segment(0)) {
            self.take_frame(now, id, outbound);
            self.transmit(now, id, 0);
        } else {
            self.tunnels.check_soon(now);
            self.links.sent(outbound, &Err(SendError::Full), &mut self.counters);
        }
    }

    /// Sends everything that a tunnel holds, regardless of its window.
    pub(super) fn flush_tunnel(&mut self, now: Time, id: u64) {
        self.links.release_all(now, route_of(id));
        while let Some(outbound) = self.links.frame_of(route_of(id)) {
            self.take_frame(now, id, outbound);
        }
        self.transmit(now, id, usize::MAX);
    }

    fn take_frame(&mut self, now: Time, id: u64, outbound: Outbound) {
        let segment = SentSegment { frame: outbound.whole(), messages: outbound.messages() };
        self.add_segment(now, id, segment);
        self.links.sent(outbound, &Ok(()), &mut self.counters);
    }

    fn add_segment(&mut self, now: Time, id: u64, segment: SentSegment) {
        let Some(tunnel) = self.tunnels.all.get_mut(&id) else { return };
        if tunnel.window.is_empty() {
            tunnel.moved = now;
        }
        tunnel.window.push(segment);
        self.tunnels.check_soon(now);
    }

    /// Sends the segments that fit into the window and `extra` further bytes.
    pub(super) fn transmit(&mut self, now: Time, id: u64, extra: usize) {
        while let Some((link, packet)) = self.next_packet(now, id, extra) {
            self.send_packet(now, Some(link), packet);
        }
    }

    fn next_packet(&mut self, now: Time, id: u64, extra: usize) -> Option<(Route, Packet)> {
        let tunnel = self.tunnels.all.get_mut(&id)?;
        if !tunnel.window.has_space(extra) {
            return None;
        }
        let link = tunnel.link?;
        let (mut progress, frame) = tunnel.window.next()?;
        progress.asks |= tunnel.is_hurried;
        Some((link, tunnel.packet(now, progress, frame)))
    }

    /// Asks the other end for an answer. A dialer whose path is stalled asks on all paths.
    pub(super) fn probe(&mut self, now: Time, id: u64) {
        self.tunnels.check_soon(now);
        let Some(tunnel) = self.tunnels.all.get_mut(&id) else { return };
        let tries_all = tunnel.is_dialed && tunnel.is_stalled(now);
        let others = tunnel.paths.iter().filter(|path| tries_all && **path != tunnel.path);
        let others = Vec::from_iter(others.cloned());
        let link = tunnel.link;
        tunnel.asked = tunnel.asked.or(Some(now));
        tunnel.moved = now;
        let probe = tunnel.packet(now, tunnel.window.progress(true), Bytes::new());
        for path in others {
            let link = self.link_of(&path, true);
            self.send_signal(now, link, Packet { path, epoch: 0, ..probe.clone() });
        }
        self.send_signal(now, link, probe);
    }

    /// Sends a packet that no window bounds, unless the neighbour does not read.
    pub(crate) fn send_signal(&mut self, now: Time, link: Option<Route>, packet: Packet) {
        self.send_packet(now, link.filter(|link| self.links.takes_signal(*link)), packet);
    }

    pub(super) fn send_packet(&mut self, now: Time, link: Option<Route>, packet: Packet) {
        if let Some(link) = link {
            let payload = Packet::encode(&[packet], &[]);
            self.links.push_packets(now, link, Message::of_system(TUNNEL_SUBJECT, &payload));
        }
    }

    /// Sends a system tick to several nodes, and returns the result for each. Its payload is a head
    /// for the node, followed by the tail of `tick`, which crosses each link between sites once.
    pub(crate) fn spread(
        &mut self,
        now: Time,
        tick: Message<'_>,
        heads: &[SpreadHead<'_>],
    ) -> Vec<Result<(), TickError>> {
        let tail = tick.tail;
        // Every relay accepts this size, whatever its payload limit.
        let may_share = heads.len() > 1 && tail.len() <= SYSTEM_BYTES_MIN && !self.stopped;
        let mut results = Vec::with_capacity(heads.len());
        let mut shared: BTreeMap<Route, Vec<Packet>> = BTreeMap::new();
        for SpreadHead { node, announced, head } in heads {
            let tick = Message { head, ..tick };
            if self.peers.announces(node.as_str(), announced) != Some(true) {
                results.push(Err(TickError::NoPeer { peer: node.to_string() }));
            } else if may_share && let Some((link, mut packet)) = self.skip_queue(now, node, tick) {
                packet.data.truncate(packet.data.len() - tail.len());
                shared.entry(link).or_default().push(packet);
                results.push(Ok(()));
            } else {
                results.push(self.tick(now, node.as_str(), tick));
            }
        }
        for (link, packets) in shared {
            // The packets of a tick must fit into what a system payload may have beyond the tail.
            let largest = packets.iter().map(Packet::bytes).fold(1, usize::max);
            let per_tick = (SYSTEM_BYTES_EXTRA / 2 / largest).max(1);
            for packets in packets.chunks(per_tick) {
                let payload = Packet::encode(packets, tail);
                self.links.push_packets(now, link, Message::of_system(TUNNEL_SUBJECT, &payload));
            }
        }
        results
    }

    /// Makes a tick the next segment of a tunnel to another site. If it waited for the window, it
    /// would cross the uplink alone, so it takes the memory of the empty send queue instead.
    fn skip_queue(&mut self, now: Time, to: &NodeId, tick: Message<'_>) -> Option<(Route, Packet)> {
        let (_, route) = self.link_or_tunnel(now, to.as_str())?;
        let id = tunnel_of(route)?;
        let extra = self.tunnel_share();
        let tunnel = self.tunnels.all.get(&id)?;
        let has_capacity = tunnel.takes_segment(extra) && self.links.has_capacity(route, tick);
        if tunnel.is_local || !has_capacity || self.links.has_queued(route) {
            return None;
        }
        let frame = self.links.encode_tick(now, route, tick)?;
        self.add_segment(now, id, SentSegment { frame, messages: 1 });
        self.next_packet(now, id, extra)
    }

    /// The bytes that one tunnel may keep, so that all together stay within the limit of the queues.
    pub(super) fn tunnel_share(&self) -> usize {
        let limits = self.settings.queue;
        limits.bytes_max.min(limits.total_bytes_max / self.tunnels.all.len().max(1))
    }
}
