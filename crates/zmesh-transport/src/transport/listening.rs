//! Shell: Creates OS listening sockets. The native transport listens on them; the libzmq transport
//! uses them only to check that an address is free.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, ToSocketAddrs};

use super::address::is_ipv6;

/// Connections that may wait to be accepted. With the usual 128, nodes that start together would
/// repeat their SYN for seconds.
pub(super) const BACKLOG: i32 = 4_096;
/// How many ephemeral ports to try, in case the chosen one is already in use for IPv4.
const PORTS_TRIED: usize = 8;

/// The socket address to bind for `host`, or why it cannot be bound.
pub(super) fn socket_addr(host: &str, port: u16) -> Result<SocketAddr, String> {
    let ip = |ip: IpAddr| Ok(SocketAddr::new(ip, port));
    match host {
        "localhost" => ip(Ipv4Addr::LOCALHOST.into()),
        // With IPv6 enabled, this accepts IPv4 connections as well.
        "*" if TcpListener::bind((Ipv6Addr::UNSPECIFIED, 0)).is_ok() => {
            ip(Ipv6Addr::UNSPECIFIED.into())
        }
        "*" => ip(Ipv4Addr::UNSPECIFIED.into()),
        // Let the OS resolve the zone.
        host if is_ipv6(host) => {
            let candidates = (host, port).to_socket_addrs().map_err(|error| error.to_string());
            candidates?.next().ok_or_else(|| "no such address".to_owned())
        }
        host => match host.parse() {
            Ok(numeric) => ip(numeric),
            Err(_) => Err("only a numeric address, localhost or * can be bound".to_owned()),
        },
    }
}

/// Listens on `host` and `port`. Returns the sockets and the actual port.
///
/// `*` and `::` accept both address families. That needs two sockets if the OS separates them
/// (`net.ipv6.bindv6only`).
pub(super) fn tcp(host: &str, port: u16) -> io::Result<(Vec<TcpListener>, u16)> {
    // The interface that an IPv6 address names may come later, whereas a host name is never valid.
    let kind = if is_ipv6(host) { io::ErrorKind::Other } else { io::ErrorKind::InvalidInput };
    let socket_addr = socket_addr(host, port).map_err(|reason| io::Error::new(kind, reason))?;
    let listen = || -> io::Result<_> {
        let first = TcpListener::bind(socket_addr)?;
        let port = first.local_addr()?.port();
        let mut listeners = vec![first];
        if socket_addr.ip() == Ipv6Addr::UNSPECIFIED && is_only_ipv6(&listeners[0])? {
            listeners.push(TcpListener::bind((Ipv4Addr::UNSPECIFIED, port))?);
        }
        for listener in &listeners {
            socket2::SockRef::from(listener).listen(BACKLOG)?;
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
    listened
}

#[expect(deprecated, reason = "only setting it after binding is a problem")]
fn is_only_ipv6(listener: &TcpListener) -> io::Result<bool> {
    listener.only_v6()
}
