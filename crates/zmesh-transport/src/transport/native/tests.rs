//! What is particular to the native transport: libzmq as a peer, and hostile ones.

use std::future::poll_fn;
use std::io::Write;

use super::*;
use crate::id::Incarnation;
use crate::transport::libzmq::ZmqTransport;

/// What never takes so long unless it is broken.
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

/// The next event of the first; both are polled.
async fn next(of: &mut dyn Transport, other: &mut dyn Transport) -> Event {
    let event = poll_fn(|cx| match of.poll_event(cx) {
        Poll::Pending => {
            // What the other has to say is not asked for here, but it must get on.
            assert!(other.poll_event(cx).is_pending(), "an event of the other side");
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
    tokio::time::timeout(DEADLINE, done).await.expect("it happens");
}

type Make = fn(Options) -> Box<dyn Transport>;

/// Every kind of frame, both ways, then the listener goes.
async fn talk(listener: Make, dialer: Make) {
    let (mut listener, mut dialer) = (listener(Options::default()), dialer(Options::default()));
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
    let event = tokio::time::timeout(DEADLINE, event).await.expect("the loss shows");
    assert_eq!(event, Event::NotReady { link: LINK });
}

/// A name that begins with `@` means the same to both.
#[cfg(target_os = "linux")]
#[tokio::test]
async fn abstract_sockets_are_found_by_either() {
    for (number, (listener, dialer)) in
        [(native as Make, libzmq as Make), (libzmq, native)].iter().enumerate()
    {
        let address = format!("ipc://@zmesh-test-{}-{number}", std::process::id()).parse().unwrap();
        let (mut listener, mut dialer) = (listener(Options::default()), dialer(Options::default()));
        listener.bind(&address).unwrap();
        dialer.dial(LINK, &address, name()).unwrap();
        assert_eq!(next(&mut *dialer, &mut *listener).await, Event::Ready { link: LINK });
    }
}

#[tokio::test]
async fn libzmq_dials_native() {
    talk(native, libzmq).await;
}

#[tokio::test]
async fn native_dials_libzmq() {
    talk(libzmq, native).await;
}

/// Longer than libzmq waits for the answer to a ping, and than we do.
#[tokio::test]
async fn idle_connections_live() {
    for (listener, dialer) in [(native as Make, libzmq as Make), (libzmq, native)] {
        let (mut listener, mut dialer) = (listener(Options::default()), dialer(Options::default()));
        let address = listener.bind(&any_port()).unwrap();
        dialer.dial(LINK, &address, name()).unwrap();
        assert_eq!(next(&mut *dialer, &mut *listener).await, Event::Ready { link: LINK });
        let silence = next(&mut *dialer, &mut *listener);
        assert!(tokio::time::timeout(Duration::from_secs(5), silence).await.is_err());
    }
}

/// Strangers may come in thousands; a peer still gets in, and what is kept of them is bounded.
#[tokio::test]
async fn half_open_connections_are_bounded() {
    let mut listener = NativeTransport::new(Options::default());
    let Ok(Address::Tcp { port, .. }) = listener.bind(&any_port()) else { unreachable!() };
    let mut strangers = Vec::new();
    for number in 1..=HALF_OPEN_MAX as u64 + 50 {
        strangers.push(std::net::TcpStream::connect(("127.0.0.1", port)).unwrap());
        poll_until(&mut listener, |listener| listener.counters().accepted == number).await;
    }
    assert_eq!(listener.connections.len(), HALF_OPEN_MAX);
    assert_eq!(listener.counters().handshakes_failed, 50);
    let mut dialer = libzmq(Options::default());
    let address = Address::tcp("127.0.0.1", port);
    dialer.dial(LINK, &address, name()).unwrap();
    assert_eq!(next(&mut *dialer, &mut listener).await, Event::Ready { link: LINK });
}

/// Neither garbage nor one byte at a time keeps a place.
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

/// A person must learn that it is the transport that cannot.
#[tokio::test]
async fn inproc_is_refused_with_the_reason() {
    let mut transport = NativeTransport::new(Options::default());
    let address: Address = "inproc://name".parse().unwrap();
    let bind = transport.bind(&address).unwrap_err().to_string();
    let dial = transport.dial(LINK, &address, name()).unwrap_err().to_string();
    assert!(bind.contains(NO_INPROC) && dial.contains(NO_INPROC), "{bind}; {dial}");
}

/// A dialer that says this after its greeting, and then nothing.
fn falls_silent(to: &Address, last_words: &[u8]) -> std::net::TcpStream {
    let Address::Tcp { port, .. } = to else { unreachable!() };
    let mut hello = bytes::BytesMut::new();
    wire::Codec::new(Role::Dialer(name()), None, 100).put_hello(&mut hello).unwrap();
    let mut stream = std::net::TcpStream::connect(("127.0.0.1", *port)).unwrap();
    stream.write_all(&[&hello, last_words].concat()).unwrap();
    stream
}

/// A ping may say how soon its sender wants to be taken for dead.
#[tokio::test]
async fn peer_is_silent_for_as_long_as_it_said() {
    let mut listener = NativeTransport::new(Options::default());
    let address = listener.bind(&any_port()).unwrap();
    let begun = now();
    let _stream = falls_silent(&address, b"\x04\x07\x04PING\x00\x0a");
    let ended = poll_fn(|cx| {
        while listener.poll_event(cx).is_ready() {}
        let is_over = listener.counters.accepted == 1 && listener.connections.is_empty();
        if is_over { Poll::Ready(()) } else { Poll::Pending }
    });
    tokio::time::timeout(DEADLINE, ended).await.expect("it ends");
    let lasted = now().duration_since(begun);
    assert!((1..5).contains(&lasted.as_secs()), "{lasted:?}");
}

/// What is not answered is not repeated at every look.
#[tokio::test]
async fn silent_peers_get_few_pings() {
    let (ours, theirs) = tokio::net::UnixStream::pair().unwrap();
    let (start, options) = (now(), Options::default());
    let owner = Owner::Link(LINK);
    let role = Role::Dialer(name());
    let waker = Waker::noop().clone();
    let mut connection =
        Connection::new(Stream::Unix(ours), owner, role, None, &options, waker, start);
    connection.establish(start);
    for tick in 0..20 {
        connection.tick(start + TICK * tick).unwrap();
        connection.flush();
    }
    let mut written = [0; 4_096];
    theirs.readable().await.unwrap();
    let bytes = theirs.try_read(&mut written).unwrap();
    let pings = written[..bytes].windows(4).filter(|bytes| bytes == b"PING").count();
    assert!((1..=4).contains(&pings), "{pings} pings");
}

/// On a socket for both families all IPv4 addresses look alike to who counts only networks of IPv6.
#[tokio::test]
async fn ipv4_peers_of_a_wildcard_have_accounts_of_their_own() {
    for host in ["*", "::"] {
        let (acceptor, bound) = Acceptor::bind(&Address::tcp(host, 0)).unwrap();
        let Address::Tcp { port, .. } = bound else { unreachable!() };
        let _peer = std::net::TcpStream::connect(("127.0.0.1", port)).unwrap();
        let stream = poll_fn(|cx| acceptor.poll_accept(cx)).await.unwrap();
        assert_eq!(stream.ip(), Some([127, 0, 0, 1].into()), "{host}");
    }
}

/// A host that drops packets must not hide the next address of the name.
#[tokio::test]
async fn address_that_hangs_is_left_for_the_next() {
    let full = tokio::net::TcpSocket::new_v4().unwrap();
    full.bind(([127, 0, 0, 1], 0).into()).unwrap();
    let full = full.listen(0).unwrap();
    let hangs = full.local_addr().unwrap();
    // With nobody to accept, the system takes one or two and leaves the others waiting.
    let mut taken = Vec::new();
    let connect = || tokio::time::timeout(TICK, tokio::net::TcpStream::connect(hangs));
    while let Ok(stream) = connect().await {
        taken.push(stream);
    }
    let good = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mut places = [hangs, good.local_addr().unwrap(), hangs].into();
    let stream = Stream::connect_tcp(&mut places).await.unwrap();
    let Stream::Tcp(stream) = stream else { unreachable!() };
    assert_eq!(stream.peer_addr().unwrap(), good.local_addr().unwrap());
    assert_eq!(places, [hangs]);
}

/// Whoever waits for a large message can tell a slow line from a dead one.
#[tokio::test]
async fn part_of_a_message_is_reported() {
    let mut listener = NativeTransport::new(Options::default());
    let address = listener.bind(&any_port()).unwrap();
    let mut part = bytes::BytesMut::new();
    wire::put_message_head(1 << 20, &mut part);
    let _stream = falls_silent(&address, &[&part[..], &[7; 1_000]].concat());
    let reported = poll_fn(|cx| {
        assert!(listener.poll_event(cx).is_pending());
        listener.next_report().map_or(Poll::Pending, Poll::Ready)
    });
    let report = tokio::time::timeout(DEADLINE, reported).await.expect("a report");
    assert_eq!(report, Report::Arriving { route: Route::Downstream(name()) });
    // Nothing more has come since.
    let next = poll_fn(|cx| {
        assert!(listener.poll_event(cx).is_pending());
        listener.next_report().map_or(Poll::Pending, Poll::Ready)
    });
    assert!(tokio::time::timeout(3 * TICK, next).await.is_err());
}
