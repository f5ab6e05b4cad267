//! Tests of the authentication and encryption contract, for every transport that supports keys.

use std::time::Instant;

use super::*;
use crate::keys::{Allowed, KeyPair, Role};

/// A deterministic key pair derived from `number`.
fn pair(number: u8) -> KeyPair {
    KeyPair::from_secret(&[number; 32]).unwrap()
}

/// An allow-list with the keys derived from `numbers`.
fn allowed(numbers: &[u8]) -> Arc<AllowList> {
    let mut list = AllowList::default();
    for number in numbers {
        let node = format!("n{number}").parse().unwrap();
        list.insert(pair(*number).public(), Allowed { node, role: Role::Peer, until: None });
    }
    Arc::new(list)
}

/// Creates transports with keys.
pub(super) trait Keyed {
    type Transport: Transport + 'static;
    const OFFERS_TLS: bool = false;
    const HAS_HEARTBEATS: bool = false;

    fn make(options: Options, keys: KeyPair) -> Self::Transport;

    /// A transport with the key pair of `number` that accepts the keys of `allows`.
    fn transport_with(options: Options, number: u8, allows: &[u8]) -> Driven<Self::Transport> {
        let mut transport = Driven::new(Self::make(options, pair(number)));
        transport.allow(allowed(allows));
        transport
    }

    fn transport(number: u8, allows: &[u8]) -> Driven<Self::Transport> {
        Self::transport_with(Options::default(), number, allows)
    }
}

pub(super) struct Zmq;

impl Keyed for Zmq {
    type Transport = ZmqTransport;

    fn make(options: Options, keys: KeyPair) -> ZmqTransport {
        ZmqTransport::new(options).with_keys(keys)
    }
}

pub(super) struct Native;

impl Keyed for Native {
    type Transport = NativeTransport;
    const OFFERS_TLS: bool = cfg!(feature = "tls");
    const HAS_HEARTBEATS: bool = true;

    fn make(options: Options, keys: KeyPair) -> NativeTransport {
        NativeTransport::new(options).with_keys(keys)
    }
}

/// The native transport of the light library and of the releases.
pub(super) struct WithoutTls;

impl Keyed for WithoutTls {
    type Transport = NativeTransport;

    fn make(options: Options, keys: KeyPair) -> NativeTransport {
        Native::make(options, keys).without_tls()
    }
}

fn listen(transport: &mut impl Transport) -> Address {
    transport.bind(&parse("tcp://127.0.0.1:0")).unwrap()
}

/// Expects [`LINK`] to be closed, and returns the reason.
async fn closed(dialer: &mut impl Transport) -> String {
    match next(dialer).await {
        Event::Closed { link: LINK, reason } => reason,
        event @ (Event::Closed { .. }
        | Event::Message { .. }
        | Event::NotReady { .. }
        | Event::Ready { .. }
        | Event::Writable { .. }) => panic!("{event:?}"),
    }
}

/// Asserts that the listener reports no event for a short time.
async fn assert_silent(listener: &mut impl Transport) {
    let event = poll_fn(|cx| listener.poll_event(cx));
    let event = tokio::time::timeout(Duration::from_millis(300), event).await;
    assert!(event.is_err(), "{event:?}");
}

async fn messages_carry_the_sender_key<L: Keyed, D: Keyed>() {
    let mut listener = L::transport(1, &[2, 3]);
    let address = listen(&mut listener);
    assert_eq!(address.key(), Some(pair(1).public()));
    for number in [2, 3] {
        let mut dialer = D::transport(number, &[]);
        dialer.dial(LINK, &address, routing_id()).unwrap();
        assert_eq!(next(&mut dialer).await, Event::Ready { link: LINK });
        for size in [0, 1, 200, 300, 70_000, 3_000_000] {
            let message = Bytes::from(vec![number; size]);
            dialer.send(UP, &message).unwrap();
            let event = next(&mut listener).await;
            let Event::Message { route, sender, message: received } = event else {
                panic!("{event:?}")
            };
            assert_eq!((sender, &received), (Some(pair(number).public()), &message));
            listener.send(route, &message).unwrap();
            let expected = Event::Message { route: UP, sender: None, message };
            assert_eq!(next(&mut dialer).await, expected);
        }
    }
}

async fn unlisted_keys_are_rejected<L: Keyed, D: Keyed>() {
    let mut listener = L::transport(1, &[2]);
    let address = listen(&mut listener);
    let mut dialer = D::transport(3, &[]);
    dialer.dial(LINK, &address, routing_id()).unwrap();
    assert_eq!(closed(&mut dialer).await, "the peer does not allow our key");
    assert_silent(&mut listener).await;
    let counters = listener.counters();
    assert_eq!((counters.received, counters.handshakes_failed), (0, 1), "{counters:?}");
}

async fn wrong_listeners_are_never_ready<L: Keyed, D: Keyed>() {
    let mut listener = L::transport(1, &[2]);
    let address = listen(&mut listener).with_key(Some(pair(4).public()));
    let mut dialer = D::transport(2, &[]);
    dialer.dial(LINK, &address, routing_id()).unwrap();
    assert_eq!(closed(&mut dialer).await, "the peer did not prove the key in the address");
    assert_silent(&mut listener).await;
}

/// Neither side falls back to clear text.
async fn keyless_dialers_and_listeners_are_rejected<L: Keyed, D: Keyed>() {
    let mut listener = L::transport(1, &[2]);
    let address = listen(&mut listener);
    let mut dialer = D::transport(2, &[]);
    dialer.dial(LINK, &address.with_key(None), routing_id()).unwrap();
    let reason = closed(&mut dialer).await;
    assert_eq!(reason, "the peer uses another protocol, or requires a key: HOST:PORT#KEY");
    assert_silent(&mut listener).await;

    let mut keyless = ZmqTransport::new(Options::default());
    let address = listen(&mut keyless).with_key(Some(pair(1).public()));
    let mut dialer = D::transport(2, &[]);
    dialer.dial(LINK, &address, routing_id()).unwrap();
    assert_eq!(closed(&mut dialer).await, "the peer did not prove the key in the address");
    assert_silent(&mut keyless).await;
}

/// Models a node that reloads its allow-list while running.
async fn lists_take_effect_for_the_next_connection<L: Keyed, D: Keyed>() {
    let mut listener = L::transport(1, &[]);
    let address = listen(&mut listener);
    for (allows, is_allowed) in [(&[2][..], true), (&[3], false), (&[3, 2], true)] {
        listener.allow(allowed(allows));
        let mut dialer = D::transport(2, &[]);
        dialer.dial(LINK, &address, routing_id()).unwrap();
        match next(&mut dialer).await {
            Event::Ready { .. } => assert!(is_allowed, "{allows:?}"),
            Event::Closed { .. } => assert!(!is_allowed, "{allows:?}"),
            event @ (Event::Message { .. } | Event::NotReady { .. } | Event::Writable { .. }) => {
                panic!("{event:?}")
            }
        }
    }
}

/// Traffic on the wire is unreadable, and tampered traffic is rejected.
async fn traffic_is_encrypted_and_tamper_proof<L: Keyed, D: Keyed>() {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    const SECRET: &[u8] = b"a marked value that nobody may see";
    let mut listener = L::transport(1, &[2]);
    let address = listen(&mut listener);
    let Address::Tcp { port, .. } = address else { unreachable!() };
    let wire = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let through = Address::tcp("127.0.0.1", wire.local_addr().unwrap().port());
    let mut dialer = D::transport(2, &[]);
    dialer.dial(LINK, &through.with_key(address.key()), routing_id()).unwrap();
    let (dialed, _) = wire.accept().await.unwrap();
    let listened = tokio::net::TcpStream::connect(("127.0.0.1", port)).await.unwrap();
    let (mut from_dialer, mut to_dialer) = dialed.into_split();
    let (mut from_listener, mut to_listener) = listened.into_split();
    let back = tokio::spawn(async move {
        drop(tokio::io::copy(&mut from_listener, &mut to_dialer).await);
    });
    let seen = Arc::new(parking_lot::Mutex::new((Vec::new(), false)));
    let recorder = Arc::clone(&seen);
    let forth = tokio::spawn(async move {
        let mut buffer = [0; 64 << 10];
        while let Ok(bytes @ 1..) = from_dialer.read(&mut buffer).await {
            {
                let (seen, tampers) = &mut *recorder.lock();
                seen.extend_from_slice(&buffer[..bytes]);
                if *tampers {
                    buffer[bytes - 1] ^= 1;
                }
            }
            if to_listener.write_all(&buffer[..bytes]).await.is_err() {
                break;
            }
        }
    });
    assert_eq!(next(&mut dialer).await, Event::Ready { link: LINK });
    dialer.send(UP, &Bytes::from_static(SECRET)).unwrap();
    assert_eq!(&next_message(&mut listener).await.1[..], SECRET);
    let found = |bytes: &[u8]| bytes.windows(16).any(|window| window == &SECRET[..16]);
    assert!(!found(&seen.lock().0), "plaintext on the wire");
    let has_box = seen.lock().0.windows(8).any(|window| window == b"\x07MESSAGE");
    assert_eq!(has_box, !(L::OFFERS_TLS && D::OFFERS_TLS), "CURVE unless both offer TLS");
    seen.lock().1 = true;
    dialer.send(UP, &Bytes::from_static(b"to be changed")).unwrap();
    assert_silent(&mut listener).await;
    // libzmq may stop reading without closing. Without heartbeats, only the mesh's pings notice that.
    if L::HAS_HEARTBEATS || D::HAS_HEARTBEATS {
        until(&mut dialer, Event::NotReady { link: LINK }).await;
    }
    back.abort();
    forth.abort();
}

/// Repeated unauthorized attempts are cheap and do not delay other dialers.
async fn refused_dialers_do_not_hold_up_the_others<L: Keyed, D: Keyed>() {
    let mut listener = L::transport(1, &[2]);
    let address = listen(&mut listener);
    let started = start();
    let mut unauthorized = Vec::new();
    for number in 0..50 {
        let mut dialer = D::transport(9, &[]);
        dialer.dial(LINK, &address, routing_id()).unwrap();
        unauthorized.push(dialer);
        if number % 10 == 0 {
            let mut dialer = D::transport(2, &[]);
            dialer.dial(LINK, &address, routing_id()).unwrap();
            assert_eq!(next(&mut dialer).await, Event::Ready { link: LINK });
            dialer.send(UP, &Bytes::from_static(b"hello")).unwrap();
            assert_eq!(&next_message(&mut listener).await.1[..], b"hello");
        }
    }
    for mut dialer in unauthorized {
        closed(&mut dialer).await;
    }
    assert!(started.elapsed() < DEADLINE);
    assert_eq!(listener.counters().received, 5);
}

#[expect(clippy::disallowed_methods, reason = "real sockets")]
fn start() -> Instant {
    Instant::now()
}

macro_rules! keyed {
    ($($fixture:ident: $listener:ty, $dialer:ty, $contract:tt;)+) => {
        $(keyed!(@ $fixture, $listener, $dialer, $contract);)+
    };
    (@ $fixture:ident, $listener:ty, $dialer:ty, [$($case:ident),* $(,)?]) => {
        mod $fixture {
            use super::*;
            $(
                #[tokio::test]
                async fn $case() {
                    super::$case::<$listener, $dialer>().await;
                }
            )*
        }
    };
}

macro_rules! all_pairs {
    ($($fixture:ident: $listener:ty, $dialer:ty;)+) => {
        keyed!($($fixture: $listener, $dialer, [
            keyless_dialers_and_listeners_are_rejected,
            unlisted_keys_are_rejected,
            lists_take_effect_for_the_next_connection,
            messages_carry_the_sender_key,
            refused_dialers_do_not_hold_up_the_others,
            traffic_is_encrypted_and_tamper_proof,
            wrong_listeners_are_never_ready,
        ];)+);
    };
}

all_pairs! {
    native_and_native: Native, Native;
    native_and_without_tls: Native, WithoutTls;
    without_tls_and_native: WithoutTls, Native;
    native_and_zmq: Native, Zmq;
    zmq_and_native: Zmq, Native;
    zmq_and_zmq: Zmq, Zmq;
}
