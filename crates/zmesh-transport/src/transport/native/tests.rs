//! Tests specific to the native transport: interoperability with libzmq, and hostile peers.

use std::future::poll_fn;
use std::io::Write;

use super::*;
use crate::id::Incarnation;
use crate::transport::libzmq::ZmqTransport;

/// A timeout that only a broken transport reaches.
const DEADLINE: Duration = Duration::from_secs(20);
const LINK: LinkId = LinkId(1);
const UP: Route = Route::Upstream(LINK);

fn native(options: Options) -> Box<dyn Transport> {
    Box::new(NativeTransport::new(options))
}

fn libzmq(options: Options) -> Box<dyn Transport> {
    Box::new(ZmqTransport::new(options))
}

fn name() -> RoutingId {
    RoutingId::new(Incarnation(4), 1)
}

fn any_port() -> Address {
    "tcp://127.0.0.1:0".parse().unwrap()
}

/// Polls both transports and returns the next event of the first.
async fn next(of: &mut dyn Transport, other: &mut dyn Transport) -> Event {
    let event = poll_fn(|cx| match of.poll_event(cx) {
        Poll::Pending => {
            // The other transport should have no events, but must be polled to make progress.
            assert!(other.poll_event(cx).is_pending(), "unexpected event on the other side");
            Poll::Pending
        }
        ready => ready,
    });
    tokio::time::timeout(DEADLINE, event).await.expect("an event")
}

/// Polls until `is_done`, dropping events.
async fn poll_until(
    transport: &mut dyn Transport,
    mut is_done: impl FnMut(&dyn Transport) -> bool,
) {
    let done = poll_fn(|cx| {
        while transport.poll_event(cx).is_ready() {}
        if is_done(transport) { Poll::Ready(()) } else { Poll::Pending }
    });
    tokio::time::timeout(DEADLINE, done).await.expect("the condition is met");
}

type Make = fn(Options) -> Box<dyn Transport>;

/// Sends every kind of frame in both directions, then drops the listener.
async fn exchange(listener: Make, dialer: Make) {
    let mut listener = listener(Options::default());
    let mut dialer = dialer(Options::default());
    let address = listener.bind(&any_port()).unwrap();
    dialer.dial(LINK, &address, name()).unwrap();
    assert_eq!(next(&mut *dialer, &mut *listener).await, Event::Ready { link: LINK });
    for bytes in [0, 1, 255, 256, 4_096, 70_000, 8 << 20] {
        let message = Bytes::from(vec![7; bytes]);
        dialer.send(UP, &message).unwrap();
        let route = Route::Downstream(name());
        let expected = Event::Message { route, sender: None, message: message.clone() };
        assert!(next(&mut *listener, &mut *dialer).await == expected, "{bytes} bytes up");
        listener.send(route, &message).unwrap();
        let expected = Event::Message { route: UP, sender: None, message };
        assert!(next(&mut *dialer, &mut *listener).await == expected, "{bytes} bytes down");
    }
    drop(listener);
    let event = poll_fn(|cx| dialer.poll_event(cx));
    let event = tokio::time::timeout(DEADLINE, event).await.expect("the loss is detected");
    assert_eq!(event, Event::NotReady { link: LINK });
}

/// Both transports interpret a name that starts with `@` the same way.
#[cfg(target_os = "linux")]
#[tokio::test]
async fn abstract_sockets_are_found_by_either() {
    for (number, (listener, dialer)) in
        [(native as Make, libzmq as Make), (libzmq, native)].iter().enumerate()
    {
        let address = format!("ipc://@zmesh-test-{}-{number}", std::process::id()).parse().unwrap();
        let mut listener = listener(Options::default());
        let mut dialer = dialer(Options::default());
        listener.bind(&address).unwrap();
        dialer.dial(LINK, &address, name()).unwrap();
        assert_eq!(next(&mut *dialer, &mut *listener).await, Event::Ready { link: LINK });
    }
}

#[tokio::test]
async fn libzmq_dials_native() {
    exchange(native, libzmq).await;
}

#[tokio::test]
async fn native_dials_libzmq() {
    exchange(libzmq, native).await;
}

/// Stays idle for longer than either implementation waits for a pong.
#[tokio::test]
async fn idle_connections_stay_open() {
    for (listener, dialer) in [(native as Make, libzmq as Make), (libzmq, native)] {
        let mut listener = listener(Options::default());
        let mut dialer = dialer(Options::default());
        let address = listener.bind(&any_port()).unwrap();
        dialer.dial(LINK, &address, name()).unwrap();
        assert_eq!(next(&mut *dialer, &mut *listener).await, Event::Ready { link: LINK });
        let silence = next(&mut *dialer, &mut *listener);
        assert!(tokio::time::timeout(Duration::from_secs(5), silence).await.is_err());
    }
}

/// Unauthenticated connections use bounded state, and do not lock out a real peer.
#[tokio::test]
async fn half_open_connections_are_bounded() {
    let mut listener = NativeTransport::new(Options::default());
    let Ok(Address::Tcp { port, .. }) = listener.bind(&any_port()) else { unreachable!() };
    let mut half_open = Vec::new();
    for number in 1..=INBOUND_HANDSHAKES as u64 + 50 {
        half_open.push(std::net::TcpStream::connect(("127.0.0.1", port)).unwrap());
        poll_until(&mut listener, |listener| listener.counters().accepted == number).await;
    }
    assert_eq!(listener.connections.len(), INBOUND_HANDSHAKES);
    assert_eq!(listener.counters().handshakes_failed, 50);
    let mut dialer = libzmq(Options::default());
    let address = Address::tcp("127.0.0.1", port);
    dialer.dial(LINK, &address, name()).unwrap();
    assert_eq!(next(&mut *dialer, &mut listener).await, Event::Ready { link: LINK });
}

/// Neither garbage nor a stalled handshake keeps a connection slot.
#[tokio::test]
async fn garbage_and_silence_end_a_connection() {
    let mut listener = NativeTransport::new(Options::default());
    let Ok(Address::Tcp { port, .. }) = listener.bind(&any_port()) else { unreachable!() };
    let connect = || std::net::TcpStream::connect(("127.0.0.1", port)).unwrap();
    let mut garbage = connect();
    garbage.write_all(b"GET / HTTP/1.1\r\n\r\n").unwrap();
    poll_until(&mut listener, |listener| listener.counters().handshakes_failed == 1).await;
    let mut slow = connect();
    slow.write_all(&[0xff]).unwrap();
    poll_until(&mut listener, |listener| listener.counters().handshakes_failed == 2).await;
    assert!(listener.connections.is_empty());
}

/// The error must explain that the limitation is this transport's.
#[tokio::test]
async fn inproc_is_refused_with_the_reason() {
    let mut transport = NativeTransport::new(Options::default());
    let address: Address = "inproc://name".parse().unwrap();
    let bind = transport.bind(&address).unwrap_err().to_string();
    let dial = transport.dial(LINK, &address, name()).unwrap_err().to_string();
    assert!(bind.contains(NO_INPROC) && dial.contains(NO_INPROC), "{bind}; {dial}");
}

/// A dialer that sends its handshake and `last_bytes`, and then nothing.
fn falls_silent(to: &Address, last_bytes: &[u8]) -> std::net::TcpStream {
    let Address::Tcp { port, .. } = to else { unreachable!() };
    let mut hello = bytes::BytesMut::new();
    wire::PeerCodec::new(LocalEnd::Dialer(name()), None, 100).zmtp.put_hello(&mut hello).unwrap();
    let mut stream = std::net::TcpStream::connect(("127.0.0.1", *port)).unwrap();
    stream.write_all(&[&hello, last_bytes].concat()).unwrap();
    stream
}

/// A ping's TTL sets the idle timeout for its sender.
#[tokio::test]
async fn ping_ttl_sets_the_idle_timeout() {
    let mut listener = NativeTransport::new(Options::default());
    let address = listener.bind(&any_port()).unwrap();
    let started = now();
    let _stream = falls_silent(&address, b"\x04\x07\x04PING\x00\x0a");
    let ended = poll_fn(|cx| {
        while listener.poll_event(cx).is_ready() {}
        let is_over = listener.counters.accepted == 1 && listener.connections.is_empty();
        if is_over { Poll::Ready(()) } else { Poll::Pending }
    });
    tokio::time::timeout(DEADLINE, ended).await.expect("the connection times out");
    let lasted = now().duration_since(started);
    assert!((1..5).contains(&lasted.as_secs()), "{lasted:?}");
}

/// The peer's pings have the default TTL, which must not shorten the timeout.
#[tokio::test]
async fn silence_is_tolerated_as_configured() {
    for (configured, expected) in [(3, 10), (240, 240)] {
        let mut listener = NativeTransport::new(Options::default());
        listener.tolerate_silence(Duration::from_secs(configured));
        let address = listener.bind(&any_port()).unwrap();
        let _stream = falls_silent(&address, b"\x04\x07\x04PING\x00\x64\x00\x01a");
        poll_until(&mut listener, |listener| listener.counters().received == 1).await;
        let start = now();
        let idle = listener.idle_timeout;
        let connection = listener.connections.values_mut().next().unwrap();
        connection.establish(start);
        let closed =
            (0..300).find(|at| connection.tick(start + Duration::from_secs(*at), idle).is_err());
        assert_eq!(closed, Some(expected + 1));
    }
}

/// A process that resumes after a pause writes before its runtime has polled the sockets.
#[cfg(target_os = "linux")]
#[tokio::test]
async fn input_is_delivered_before_a_failed_write_is_reported() {
    let mut listener = NativeTransport::new(Options::default());
    let address = listener.bind(&any_port()).unwrap();
    let mut stream = falls_silent(&address, b"\x00\x01a");
    poll_until(&mut listener, |listener| listener.counters().received == 1).await;
    stream.set_nodelay(true).unwrap();
    stream.write_all(&b"\x00\x01b".repeat(5)).unwrap();
    drop(stream);
    let route = Route::Downstream(name());
    let started = now();
    while listener.send(route, &Bytes::new()) != Err(SendError::NotConnected) {
        assert!(now().duration_since(started) < DEADLINE, "the loss is not reported");
        drop(listener.poll_event(&mut Context::from_waker(Waker::noop())));
    }
    assert_eq!(listener.counters().received, 6);
    assert_eq!(listener.next_report(), Some(Report::Disconnected { peer: name() }));
}

/// An unanswered ping is not repeated on every tick.
#[tokio::test]
async fn silent_peers_get_few_pings() {
    let (ours, theirs) = tokio::net::UnixStream::pair().unwrap();
    let start = now();
    let options = Options::default();
    let owner = ConnectionOwner::Link(LINK);
    let role = LocalEnd::Dialer(name());
    let waker = Waker::noop().clone();
    let mut connection =
        Connection::new(PeerStream::Unix(ours), owner, role, None, &options, waker, start);
    connection.establish(start);
    for tick in 0..20 {
        connection.tick(start + TICK * tick, IdleTimeout::MIN).unwrap();
        connection.flush();
    }
    let mut written = [0; 4_096];
    theirs.readable().await.unwrap();
    let bytes = theirs.try_read(&mut written).unwrap();
    let pings = written[..bytes].windows(4).filter(|bytes| bytes == b"PING").count();
    assert!((1..=4).contains(&pings), "{pings} pings");
}

/// IPv4-mapped addresses share one /64, so they must be unmapped before rate limiting.
#[tokio::test]
async fn ipv4_peers_of_a_wildcard_are_rate_limited_separately() {
    for host in ["*", "::"] {
        let (acceptor, bound) = Acceptor::bind(&Address::tcp(host, 0)).unwrap();
        let Address::Tcp { port, .. } = bound else { unreachable!() };
        let _peer = std::net::TcpStream::connect(("127.0.0.1", port)).unwrap();
        let stream = poll_fn(|cx| acceptor.poll_accept(cx)).await.unwrap();
        assert_eq!(stream.ip(), Some([127, 0, 0, 1].into()), "{host}");
    }
}

/// A host that drops packets must not block the next address of the name.
#[tokio::test]
async fn unresponsive_address_is_skipped() {
    let full = tokio::net::TcpSocket::new_v4().unwrap();
    full.bind(([127, 0, 0, 1], 0).into()).unwrap();
    let full = full.listen(0).unwrap();
    let hangs = full.local_addr().unwrap();
    // Without `accept`, the OS completes one or two connections and leaves the rest pending.
    let mut taken = Vec::new();
    let connect = || tokio::time::timeout(TICK, tokio::net::TcpStream::connect(hangs));
    while let Ok(stream) = connect().await {
        taken.push(stream);
    }
    let good = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mut candidates = [hangs, good.local_addr().unwrap(), hangs].into();
    let stream = PeerStream::connect_tcp(&mut candidates).await.unwrap();
    let PeerStream::Tcp(stream) = stream else { unreachable!() };
    assert_eq!(stream.peer_addr().unwrap(), good.local_addr().unwrap());
    assert_eq!(candidates, [hangs]);
}

/// A receiver waiting for a large message can distinguish a slow connection from a dead one.
#[tokio::test]
async fn part_of_a_message_is_reported() {
    let mut listener = NativeTransport::new(Options::default());
    let address = listener.bind(&any_port()).unwrap();
    let mut part = bytes::BytesMut::new();
    crate::transport::zmtp::put_frame_head(1 << 20, false, &mut part);
    let _stream = falls_silent(&address, &[&part[..], &[7; 1_000]].concat());
    let reported = poll_fn(|cx| {
        assert!(listener.poll_event(cx).is_pending());
        listener.next_report().map_or(Poll::Pending, Poll::Ready)
    });
    let report = tokio::time::timeout(DEADLINE, reported).await.expect("a report");
    assert_eq!(report, Report::Arriving { route: Route::Downstream(name()) });
    // No more data has arrived since.
    let next = poll_fn(|cx| {
        assert!(listener.poll_event(cx).is_pending());
        listener.next_report().map_or(Poll::Pending, Poll::Ready)
    });
    assert!(tokio::time::timeout(3 * TICK, next).await.is_err());
}
