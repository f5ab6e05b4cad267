//! libzmq-specific tests; the contract itself is tested in `transport::conformance`.

use std::future::poll_fn;
use std::net::TcpListener;

use super::*;
use crate::id::Incarnation;

/// A timeout that only a broken transport reaches.
const DEADLINE: Duration = Duration::from_secs(20);

fn routing_id(number: u64) -> RoutingId {
    RoutingId::new(Incarnation(3), number)
}

fn bound(address: &str) -> (ZmqTransport, Address) {
    let mut listener = ZmqTransport::new(Options::default());
    let address = listener.bind(&address.parse().unwrap()).unwrap();
    (listener, address)
}

async fn next(transport: &mut ZmqTransport) -> Event {
    let event = poll_fn(|cx| transport.poll_event(cx));
    tokio::time::timeout(DEADLINE, event).await.expect("an event within the deadline")
}

/// The transport resolves names itself; `localhost` may resolve to `::1` first, where nothing is
/// listening.
#[tokio::test]
async fn host_names_are_resolved_and_every_address_is_tried() {
    let (_listener, address) = bound("tcp://127.0.0.1:0");
    let Address::Tcp { port, .. } = address else { unreachable!() };
    let mut dialer = ZmqTransport::new(Options::default());
    let address = Address::tcp("localhost", port);
    dialer.dial(LinkId(1), &address, routing_id(1)).unwrap();
    assert_eq!(next(&mut dialer).await, Event::Ready { link: LinkId(1) });
}

/// A name server outage is retried and is not an error.
#[tokio::test]
async fn unresolvable_names_are_retried() {
    let mut dialer = ZmqTransport::new(Options::default());
    let address: Address = "tcp://name.invalid:1".parse().unwrap();
    dialer.dial(LinkId(1), &address, routing_id(1)).unwrap();
    let event = poll_fn(|cx| dialer.poll_event(cx));
    assert!(tokio::time::timeout(Duration::from_millis(400), event).await.is_err());
    assert_eq!(
        dialer.send(Route::Upstream(LinkId(1)), &Bytes::new()),
        Err(SendError::NotConnected)
    );
}

/// The bound address is advertised to peers, and operators compare it with their configuration.
#[tokio::test]
async fn bound_address_is_the_requested_one() {
    let (_listener, address) = bound("tcp://127.0.0.1:0");
    let Address::Tcp { host, .. } = address else { unreachable!() };
    assert_eq!(host, "127.0.0.1", "must not be IPv4-mapped");
}

/// A wildcard accepts both address families, and the bound address has the actual port.
#[tokio::test]
async fn wildcard_listens_on_ipv4_and_ipv6() {
    let (_listener, address) = bound("tcp://*:0");
    let Address::Tcp { port, .. } = address else { unreachable!() };
    assert_ne!(port, 0);
    let mut hosts = vec!["127.0.0.1"];
    if TcpListener::bind("[::1]:0").is_ok() {
        hosts.push("::1");
    }
    for host in hosts {
        let mut dialer = ZmqTransport::new(Options::default());
        let address = Address::tcp(host, port);
        dialer.dial(LinkId(1), &address, routing_id(u64::from(port))).unwrap();
        assert_eq!(next(&mut dialer).await, Event::Ready { link: LinkId(1) });
    }
}

/// The `zmq` crate panics on unknown error numbers, such as "not a directory".
#[tokio::test]
async fn unusable_addresses_are_refused_with_a_reason() {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("file");
    std::fs::write(&file, "precious").unwrap();
    let ipc = |path: &std::path::Path| format!("ipc://{}", path.display());
    let mut listener = ZmqTransport::new(Options::default());
    for (address, reason) in [
        (ipc(&file), "not a socket"),
        (ipc(&file.join("below")), "directory"),
        (ipc(&directory.path().join("missing/socket")), "No such file"),
        ("tcp://192.0.2.1:0".into(), "assign"),
        ("tcp://example.org:0".into(), "numeric"),
    ] {
        let error = listener.bind(&address.parse().unwrap()).unwrap_err().to_string();
        assert!(error.contains(reason), "{address}: {error}");
    }
    assert_eq!(std::fs::read_to_string(&file).unwrap(), "precious");
    listener.bind(&ipc(&directory.path().join("socket")).parse().unwrap()).unwrap();
}

/// A socket file left behind by a killed process does not prevent binding.
#[tokio::test]
async fn stale_ipc_sockets_are_replaced() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("socket");
    drop(std::os::unix::net::UnixListener::bind(&path).unwrap());
    assert!(path.exists());
    bound(&format!("ipc://{}", path.display()));
}

/// Opens more links than fit into one context.
#[tokio::test]
async fn links_spread_over_contexts() {
    let links = 300;
    // Three sockets and a connection per link, whose other end is in this process as well.
    if check_descriptors() < 2_048 {
        return;
    }
    let (mut listener, address) = bound("tcp://127.0.0.1:0");
    let mut dialer = ZmqTransport::new(Options::default());
    for link in 0..links {
        dialer.dial(LinkId(link), &address, routing_id(link)).unwrap();
    }
    assert_eq!(dialer.contexts.slots(), 2);
    for _ in 0..links {
        let Event::Ready { link } = next(&mut dialer).await else { panic!("not ready") };
        dialer.send(Route::Upstream(link), &Bytes::new()).unwrap();
    }
    let mut routes = std::collections::HashSet::new();
    for _ in 0..links {
        let Event::Message { route, .. } = next(&mut listener).await else { panic!("no message") };
        assert!(routes.insert(route));
    }
    for link in 0..links {
        dialer.hang_up(LinkId(link));
    }
    dialer.dial(LinkId(1_000), &address, routing_id(1_000)).unwrap();
    assert_eq!(dialer.contexts.slots(), 2, "closed links free capacity");
}

/// A node that is blocked on a full route must sleep instead of polling its sockets.
#[tokio::test]
async fn full_routes_do_not_spin() {
    let options = Options { queue_messages_max: 4, ..Options::default() };
    let mut listener = ZmqTransport::new(options);
    let address = listener.bind(&"tcp://127.0.0.1:0".parse().unwrap()).unwrap();
    let mut dialer = ZmqTransport::new(options);
    dialer.dial(LinkId(1), &address, routing_id(1)).unwrap();
    assert_eq!(next(&mut dialer).await, Event::Ready { link: LinkId(1) });
    let route = Route::Upstream(LinkId(1));
    let message = Bytes::from(vec![0; 64 * 1024]);
    // Send until the route stays full.
    loop {
        while dialer.send(route, &message).is_ok() {}
        let writable = poll_fn(|cx| dialer.poll_event(cx));
        if tokio::time::timeout(Duration::from_millis(300), writable).await.is_err() {
            break;
        }
    }
    let mut polls = 0;
    let event = poll_fn(|cx| {
        polls += 1;
        dialer.poll_event(cx)
    });
    assert!(tokio::time::timeout(Duration::from_millis(300), event).await.is_err());
    // Allow the first poll, plus a few for heartbeats that libzmq's I/O thread may signal.
    assert!(polls < 20, "{polls} polls in 300 ms");
}

/// Blocks the runtime, so that messages arrive while it cannot poll descriptors.
fn block_the_runtime() {
    let start = now();
    while now().duration_since(start) < Duration::from_millis(5) {
        std::hint::spin_loop();
    }
}

/// A send processes the notifications from libzmq's I/O thread, which consumes the only signal that
/// a message has arrived: the descriptor does not fire again.
#[tokio::test]
async fn sending_does_not_lose_the_wake_up_of_an_arrived_message() {
    let (mut listener, address) = bound("tcp://127.0.0.1:0");
    let mut dialer = ZmqTransport::new(Options::default());
    dialer.dial(LinkId(1), &address, routing_id(1)).unwrap();
    assert_eq!(next(&mut dialer).await, Event::Ready { link: LinkId(1) });
    let up = Route::Upstream(LinkId(1));
    let down = Route::Downstream(routing_id(1));
    let message = Bytes::from_static(b"a");
    dialer.send(up, &message).unwrap();
    next(&mut listener).await;
    let mut ends = [(dialer, up), (listener, down)];
    for _ in 0..40 {
        ends.reverse();
        let [(one, route), (other, back)] = &mut ends;
        // Both sleep; one sends; the other sends before it polls.
        for transport in [&mut *one, &mut *other] {
            let event = poll_fn(|cx| Poll::Ready(transport.poll_event(cx))).await;
            assert_eq!(event, Poll::Pending);
        }
        one.send(*route, &message).unwrap();
        block_the_runtime();
        other.send(*back, &message).unwrap();
        assert!(matches!(next(other).await, Event::Message { .. }));
        assert!(matches!(next(one).await, Event::Message { .. }));
    }
}

/// libzmq's I/O thread sends connection events to the monitor, and blocks forever if the monitor is
/// closed. That would stall all of the node's links and its listener.
#[tokio::test]
async fn closing_a_link_while_its_connection_breaks_leaves_the_others_alive() {
    // With little free CPU, the I/O thread is more often preempted while sending an event.
    let ended = Arc::new(std::sync::atomic::AtomicBool::new(false));
    let burners: Vec<_> = (0..4).map(|_| burn(Arc::clone(&ended))).collect();
    let mut dialer = ZmqTransport::new(Options::default());
    for round in 1..=ROUNDS {
        let (mut listener, address) = bound("tcp://127.0.0.1:0");
        dialer.dial(LinkId(round), &address, routing_id(round)).unwrap();
        assert_eq!(next(&mut dialer).await, Event::Ready { link: LinkId(round) });
        dialer.send(Route::Upstream(LinkId(round)), &Bytes::new()).unwrap();
        next(&mut listener).await;
        drop(listener);
        assert_eq!(next(&mut dialer).await, Event::NotReady { link: LinkId(round) });
        dialer.hang_up(LinkId(round));
    }
    ended.store(true, std::sync::atomic::Ordering::Relaxed);
    burners.into_iter().for_each(|burner| burner.join().unwrap());
}

/// Enough lost connections that some are closed in the middle of a monitor event.
const ROUNDS: u64 = 300;

fn burn(ended: Arc<std::sync::atomic::AtomicBool>) -> std::thread::JoinHandle<()> {
    std::thread::spawn(move || {
        while !ended.load(std::sync::atomic::Ordering::Relaxed) {
            std::hint::spin_loop();
        }
    })
}

/// A failed second bind does not release the first listener's name.
#[tokio::test]
async fn refused_inproc_name_stays_with_its_owner() {
    let (_owner, address) = bound("inproc://owned");
    ZmqTransport::new(Options::default()).bind(&address).unwrap_err();
    let mut dialer = ZmqTransport::new(Options::default());
    dialer.dial(LinkId(1), &address, routing_id(1)).unwrap();
    assert_eq!(next(&mut dialer).await, Event::Ready { link: LinkId(1) });
}

/// libzmq stops reading while its queue is full, and forgets the socket if that fails meanwhile. It
/// must not answer a ping that it finds in its buffer afterwards.
#[tokio::test]
async fn ping_behind_a_full_queue_of_a_broken_connection_does_not_abort() {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    let mut listener = ZmqTransport::new(Options { queue_messages_max: 4, ..Options::default() });
    let address = listener.bind(&"tcp://127.0.0.1:0".parse().unwrap()).unwrap();
    let Address::Tcp { port, .. } = address else { unreachable!() };
    let mut peer = tokio::net::TcpStream::connect(("127.0.0.1", port)).await.unwrap();
    let greeting = [&b"\xff\0\0\0\0\0\0\0\0\x7f\x03\x01NULL"[..], &[0; 48]].concat();
    let ready = b"\x04\x39\x05READY\x0bSocket-Type\0\0\0\x06DEALER\x08Identity\0\0\0\x10";
    peer.write_all(&[&greeting, &ready[..], &routing_id(1).0].concat()).await.unwrap();
    // The rest of the handshake stays unread, so closing the socket resets the connection.
    peer.read_exact(&mut [0; 65]).await.unwrap();
    let messages = b"\0\x01m".repeat(50);
    peer.write_all(&[&messages[..], b"\x04\x07\x04PING\0\0"].concat()).await.unwrap();
    tokio::time::sleep(Duration::from_millis(100)).await;
    drop(peer);
    tokio::time::sleep(Duration::from_millis(100)).await;
    for _ in 0..50 {
        assert!(matches!(next(&mut listener).await, Event::Message { .. }));
    }
}

/// The caller would ignore the messages of a peer that it knows to be gone.
#[tokio::test]
async fn closed_route_counts_as_full_until_its_messages_are_read() {
    let (mut listener, address) = bound("tcp://127.0.0.1:0");
    let mut dialer = ZmqTransport::new(Options::default());
    dialer.dial(LinkId(1), &address, routing_id(1)).unwrap();
    assert_eq!(next(&mut dialer).await, Event::Ready { link: LinkId(1) });
    let message = Bytes::from_static(b"a");
    (0..3).for_each(|_| dialer.send(Route::Upstream(LinkId(1)), &message).unwrap());
    let Event::Message { route, .. } = next(&mut listener).await else { panic!("no message") };
    while !dialer.close(DEADLINE) {
        tokio::time::sleep(RETRY).await;
    }

    let refused = loop {
        match listener.send(route, &message) {
            Ok(()) => tokio::time::sleep(RETRY).await,
            Err(error) => break error,
        }
    };
    assert_eq!(refused, SendError::Full);
    for _ in 0..2 {
        while !matches!(next(&mut listener).await, Event::Message { .. }) {}
    }
    assert_eq!(listener.send(route, &message), Err(SendError::NotConnected));
}
