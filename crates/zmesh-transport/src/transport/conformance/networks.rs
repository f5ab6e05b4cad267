//! Tests of real network conditions: names with several addresses, TCP proxies and foreign clients.

use std::io::Write;
use std::net::{Ipv4Addr, Ipv6Addr};

use tokio::io::{AsyncReadExt, AsyncWriteExt, copy_bidirectional};
use tokio::net::{TcpListener, TcpStream};

use super::*;

/// Longer than the handshake timeout plus the time to detect it.
const HANDSHAKE: Duration = Duration::from_secs(6);

fn port(address: &Address) -> u16 {
    let Address::Tcp { port, .. } = address else { unreachable!() };
    *port
}

/// `localhost` may resolve to `::1` first, where another server responds.
pub(super) async fn another_server_behind_a_name_does_not_hide_the_node(fixture: &impl Fixture) {
    let mut listener = fixture.transport(Options::default());
    let port = port(&listener.bind(&fixture.address()).unwrap());
    // Without IPv6, the name has only one address.
    if let Ok(web) = TcpListener::bind((Ipv6Addr::LOCALHOST, port)).await {
        tokio::spawn(async move {
            while let Ok((mut stream, _)) = web.accept().await {
                drop(stream.read(&mut [0; 64]).await);
                drop(stream.write_all(b"HTTP/1.1 400 Bad Request\r\n\r\n").await);
            }
        });
    }
    let mut dialer = fixture.transport(Options::default());
    dialer.dial(LINK, &Address::tcp("localhost", port), routing_id()).unwrap();
    assert_eq!(next(&mut dialer).await, Event::Ready { link: LINK });
}

/// A proxy accepts and closes connections until its backend is up.
pub(super) async fn dialer_waits_for_the_backend_of_a_proxy(fixture: &impl Fixture) {
    let mut listener = fixture.transport(Options::default());
    let port = port(&listener.bind(&fixture.address()).unwrap());
    let forwarder = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
    let address = Address::tcp("127.0.0.1", forwarder.local_addr().unwrap().port());
    tokio::spawn(async move {
        for closed in 0.. {
            let (mut stream, _) = forwarder.accept().await.unwrap();
            if closed >= 2 * HANDSHAKE_CLOSES_MAX {
                let mut behind = TcpStream::connect((Ipv4Addr::LOCALHOST, port)).await.unwrap();
                tokio::spawn(async move { copy_bidirectional(&mut stream, &mut behind).await });
            }
        }
    });
    let mut dialer = fixture.transport(Options::default());
    dialer.dial(LINK, &address, routing_id()).unwrap();
    assert_eq!(next(&mut dialer).await, Event::Ready { link: LINK });
}

/// A stopped process still accepts TCP connections, and may resume at any moment.
pub(super) async fn silent_server_is_not_a_protocol_mismatch(fixture: &impl Fixture) {
    let silent = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
    let address = Address::tcp("127.0.0.1", silent.local_addr().unwrap().port());
    let mut dialer = fixture.transport(Options::default());
    dialer.dial(LINK, &address, routing_id()).unwrap();
    let mut taken = Vec::new();
    while taken.len() <= HANDSHAKE_CLOSES_MAX as usize {
        tokio::select! {
            connection = silent.accept() => taken.push(connection.unwrap()),
            event = poll_fn(|cx| dialer.poll_event(cx)) => panic!("{event:?}"),
        }
    }
}

/// The handshake timeout applies even if an unauthenticated peer keeps sending bytes slowly.
pub(super) async fn handshakes_time_out(fixture: &impl Fixture) {
    let mut listener = fixture.transport(Options::default());
    let port = port(&listener.bind(&fixture.address()).unwrap());
    let mut slow_peer = std::net::TcpStream::connect((Ipv4Addr::LOCALHOST, port)).unwrap();
    let trickle = async {
        let greeting =
            [&[0xff, 0, 0, 0, 0, 0, 0, 0, 0, 0x7f, 3, 1][..], b"NULL", &[0; 48]].concat();
        for byte in greeting {
            let event = poll_fn(|cx| listener.poll_event(cx));
            assert!(tokio::time::timeout(Duration::from_millis(300), event).await.is_err());
            if listener.counters().handshakes_failed == 1 {
                return;
            }
            // This may fail once the listener has disconnected.
            drop(slow_peer.write_all(&[byte]));
        }
        panic!("the handshake did not time out");
    };
    tokio::time::timeout(HANDSHAKE, trickle).await.unwrap();
}

/// A libzmq client reconnects forever if it is only disconnected, without an ERROR command.
pub(super) async fn foreign_sockets_stop_reconnecting(fixture: &impl Fixture) {
    let mut listener = fixture.transport(Options::default());
    let address = listener.bind(&fixture.address()).unwrap();
    let context = ::zmq::Context::new();
    let foreign_sockets = [::zmq::REQ, ::zmq::SUB, ::zmq::DEALER].map(|kind| {
        let socket = context.socket(kind).unwrap();
        socket.set_linger(0).unwrap();
        socket.set_reconnect_ivl(10).unwrap();
        socket.connect(&address.to_string()).unwrap();
        socket
    });
    let event = poll_fn(|cx| listener.poll_event(cx));
    assert!(tokio::time::timeout(Duration::from_secs(1), event).await.is_err());
    let accepted = listener.counters().accepted;
    assert!((3..=6).contains(&accepted), "{accepted} connections of {}", foreign_sockets.len());
}
