//! Shell: Chooses the address of a service that listens without being given one.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, ToSocketAddrs, UdpSocket};

use zmesh_transport::transport::Address;

use super::Options;
use zmesh_protocol::internals::*;

impl Options {
    /// Sets the address to bind, if the node has to choose it.
    pub fn choose_address(&mut self) {
        if !self.listens || self.bind.is_some() {
            return;
        }
        let members =
            self.token.iter().flat_map(|token| token.members()).map(|member| &member.address);
        let seeds = Vec::from_iter(self.seeds.iter().flatten().chain(members));
        let remote = seeds.iter().filter(|seed| !seed.is_local()).find_map(|seed| source_ip(seed));
        let is_local = seeds.is_empty() || seeds.iter().any(|seed| seed.is_local());
        match remote.or_else(|| is_local.then_some(Ipv4Addr::LOCALHOST.into())) {
            Some(ip) => self.bind = Some(Ok(Address::tcp(ip.to_string(), 0))),
            None => tracing::warn!(
                "found no interface that leads to the mesh: this node does not listen, and its \
                 messages are relayed; restart it, or give it an address to bind"
            ),
        }
    }
}

/// The local address of a connection to `seed`. Connecting a UDP socket sends nothing.
fn source_ip(seed: &Address) -> Option<IpAddr> {
    let Address::Tcp { host, port, .. } = seed else { return None };
    (&**host, *port).to_socket_addrs().ok()?.find_map(|target| {
        let any = if target.is_ipv4() {
            IpAddr::V4(Ipv4Addr::UNSPECIFIED)
        } else {
            Ipv6Addr::UNSPECIFIED.into()
        };
        let socket = UdpSocket::bind((any, 0)).ok()?;
        socket.connect(target).ok()?;
        // Others could not dial a link-local address without its zone.
        let is_link_local =
            |ip: &IpAddr| matches!(ip, IpAddr::V6(ip) if ip.is_unicast_link_local());
        Some(socket.local_addr().ok()?.ip()).filter(|ip| !is_link_local(ip))
    })
}
