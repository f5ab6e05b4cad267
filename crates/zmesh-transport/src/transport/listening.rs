//! Shell: Listening sockets of the operating system, for transports that own them and for those that only
//! check whether an address is free.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, ToSocketAddrs};

use super::address::is_ipv6;

/// How often another free port is tried, if somebody else has the first one for IPv4.
const PORTS_TRIED: usize = 8;

/// The socket address for a host that is bound, or why it cannot be bound.
pub(super) fn place(host: &str, port: u16) -> Result<SocketAddr, String> {
    let ip = |ip: IpAddr| Ok(SocketAddr::new(ip, port));
    match host {
        "localhost" => ip(Ipv4Addr::LOCALHOST.into()),
        // With IPv6 on, this takes IPv4 connections as well.
        "*" if TcpListener::bind((Ipv6Addr::UNSPECIFIED, 0)).is_ok() => {
            ip(Ipv6Addr::UNSPECIFIED.into())
        }
        "*" => ip(Ipv4Addr::UNSPECIFIED.into()),
        // The system knows the zones.
        host if is_ipv6(host) => {
            let places = (host, port).to_socket_addrs().map_err(|error| error.to_string());
            places?.next().ok_or_else(|| "no such address".to_owned())
        }
        host => match host.parse() {
            Ok(numeric) => ip(numeric),
            Err(_) => Err("only a numeric address, localhost or * can be bound".to_owned()),
        },
    }
}

/// Listens on a port of a host, or returns why that is not possible; also returns the real port.
///
/// `*` and `::` take both families. Where the system keeps these apart (`net.ipv6.bindv6only`), that
/// needs two sockets.
pub(super) fn tcp(host: &str, port: u16) -> Result<(Vec<TcpListener>, u16), String> {
    let place = place(host, port)?;
    let listen = || -> io::Result<_> {
        let first = TcpListener::bind(place)?;
        let port = first.local_addr()?.port();
        let mut listeners = vec![first];
        if place.ip() == Ipv6Addr::UNSPECIFIED && is_only_ipv6(&listeners[0])? {
            listeners.push(TcpListener::bind((Ipv4Addr::UNSPECIFIED, port))?);
        }
        Ok((listeners, port))
    };
    let tries = if port == 0 { PORTS_TRIED } else { 1 };
    let mut listened = listen();
    for _ in 1..tries {
        if !matches!(&listened, Err(error) if error.kind() == io::ErrorKind::AddrInUse) {
            break;
        }
        listened = listen();
    }
    listened.map_err(|error| error.to_string())
}

#[expect(deprecated, reason = "to set it is, since that comes too late; to ask is not")]
fn is_only_ipv6(listener: &TcpListener) -> io::Result<bool> {
    listener.only_v6()
}
