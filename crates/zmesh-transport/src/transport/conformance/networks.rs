//! Tests of what real networks do to a transport: names with several addresses, forwarders, strangers.

use std::io::Write;
use std::net::{Ipv4Addr, Ipv6Addr};

use tokio::io::{AsyncReadExt, AsyncWriteExt, copy_bidirectional};
use tokio::net::{TcpListener, TcpStream};

use super::*;

/// Longer than a handshake may take, with what it takes to notice.
const HANDSHAKE: Duration = Duration::from_secs(6);

fn port(address: &Address) -> u16 {
    let Address::Tcp { port, .. } = address else { unreachable!() };
    *port
}

/// `localhost` may stand for `::1` first, where something else answers.
pub(super) async fn another_server_behind_a_name_does_not_hide_the_node(world: &impl World) {
    let mut listener = world.transport(Options::default());
    let port = port(&listener.bind(&world.address()).unwrap());
    // Where there is no IPv6, the name has one address.
    if let Ok(web) = TcpListener::bind((Ipv6Addr::LOCALHOST, port)).await {
        tokio::spawn(async move {
            while let Ok((mut stream, _)) = web.accept().await {
                drop(stream.read(&mut [0; 64]).await);
                drop(stream.write_all(b"HTTP/1.1 400 Bad Request\r\n\r\n").await);
            }
        });
    }
    let mut dialer = world.transport(Options::default());
    dialer.dial(LINK, &Address::tcp("localhost", port), routing_id()).unwrap();
    assert_eq!(next(&mut dialer).await, Event::Ready { link: LINK });
}

/// A forwarder takes connections before the program behind it does, and closes them.
pub(super) async fn a_forwarder_is_waited_for(world: &impl World) {
    let mut listener = world.transport(Options::default());
    let port = port(&listener.bind(&world.address()).unwrap());
    let forwarder = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
    let address = Address::tcp("127.0.0.1", forwarder.local_addr().unwrap().port());
    tokio::spawn(async move {
        for closed in 0.. {
            let (mut stream, _) = forwarder.accept().await.unwrap();
            if closed >= 2 * TURNED_AWAY_MAX {
                let mut behind = TcpStream::connect((Ipv4Addr::LOCALHOST, port)).await.unwrap();
                tokio::spawn(async move { copy_bidirectional(&mut stream, &mut behind).await });
            }
        }
    });
    let mut dialer = world.transport(Options::default());
    dialer.dial(LINK, &address, routing_id()).unwrap();
    assert_eq!(next(&mut dialer).await, Event::Ready { link: LINK });
}

/// A process that is stopped takes connections, and may go on at any moment.
pub(super) async fn silence_is_no_other_protocol(world: &impl World) {
    let silent = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
    let address = Address::tcp("127.0.0.1", silent.local_addr().unwrap().port());
    let mut dialer = world.transport(Options::default());
    dialer.dial(LINK, &address, routing_id()).unwrap();
    let mut taken = Vec::new();
    while taken.len() <= TURNED_AWAY_MAX as usize {
        tokio::select! {
            connection = silent.accept() => taken.push(connection.unwrap()),
            event = poll_fn(|cx| dialer.poll_event(cx)) => panic!("{event:?}"),
        }
    }
}

/// Whatever trickles in, a stranger does not keep its place.
pub(super) async fn handshakes_have_a_limit(world: &impl World) {
    let mut listener = world.transport(Options::default());
    let port = port(&listener.bind(&world.address()).unwrap());
    let mut stranger = std::net::TcpStream::connect((Ipv4Addr::LOCALHOST, port)).unwrap();
    let trickle = async {
        let greeting =
            [&[0xff, 0, 0, 0, 0, 0, 0, 0, 0, 0x7f, 3, 1][..], b"NULL", &[0; 48]].concat();
        for byte in greeting {
            let event = poll_fn(|cx| listener.poll_event(cx));
            assert!(tokio::time::timeout(Duration::from_millis(300), event).await.is_err());
            if listener.counters().handshakes_failed == 1 {
                return;
            }
            // Once it is disconnected this may fail.
            drop(stranger.write_all(&[byte]));
        }
        panic!("it may take as long as it likes");
    };
    tokio::time::timeout(HANDSHAKE, trickle).await.unwrap();
}

/// A libzmq client comes back for ever after it was only hung up on.
pub(super) async fn foreign_sockets_stay_away(world: &impl World) {
    let mut listener = world.transport(Options::default());
    let address = listener.bind(&world.address()).unwrap();
    let context = ::zmq::Context::new();
    let strangers = [::zmq::REQ, ::zmq::SUB, ::zmq::DEALER].map(|kind| {
        let socket = context.socket(kind).unwrap();
        socket.set_linger(0).unwrap();
        socket.set_reconnect_ivl(10).unwrap();
        socket.connect(&address.to_string()).unwrap();
        socket
    });
    let event = poll_fn(|cx| listener.poll_event(cx));
    assert!(tokio::time::timeout(Duration::from_secs(1), event).await.is_err());
    let accepted = listener.counters().accepted;
    assert!((3..=6).contains(&accepted), "{accepted} connections of {}", strangers.len());
}
