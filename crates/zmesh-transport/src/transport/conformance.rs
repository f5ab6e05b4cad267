//! Conformance tests for the [`Transport`](super::Transport) contract, which every implementation
//! must pass.

use std::future::poll_fn;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::Poll;
use std::time::Duration;

use bytes::Bytes;

use super::libzmq::ZmqTransport;
use super::memory::{MemoryTransport, Network};
use super::native::NativeTransport;
use super::*;
use crate::id::Incarnation;

mod contract;
mod driven;
mod keys;
mod networks;
mod stall;

use driven::Driven;

/// A timeout that only a broken transport reaches.
const DEADLINE: Duration = Duration::from_secs(20);

/// Creates transports that can reach each other, and addresses for them to bind.
trait Fixture {
    type Transport: Transport;

    fn transport(&self, options: Options) -> Self::Transport;

    /// An unused address to bind.
    fn address(&self) -> Address;
}

fn parse(address: &str) -> Address {
    address.parse().unwrap()
}

struct Memory(Network);

impl Fixture for Memory {
    type Transport = MemoryTransport;

    fn transport(&self, options: Options) -> MemoryTransport {
        self.0.transport(options)
    }

    fn address(&self) -> Address {
        parse("tcp://127.0.0.1:0")
    }
}

/// libzmq over TCP, bound to the given address.
struct Tcp(&'static str);

impl Fixture for Tcp {
    type Transport = ZmqTransport;

    fn transport(&self, options: Options) -> ZmqTransport {
        ZmqTransport::new(options)
    }

    fn address(&self) -> Address {
        parse(self.0)
    }
}

/// A unique abstract Unix socket address.
#[cfg(target_os = "linux")]
fn abstract_address() -> Address {
    parse(&format!("ipc://@zmesh-{}-{}", std::process::id(), unique()))
}

/// libzmq over abstract Unix sockets.
#[cfg(target_os = "linux")]
struct AbstractIpc;

#[cfg(target_os = "linux")]
impl Fixture for AbstractIpc {
    type Transport = ZmqTransport;

    fn transport(&self, options: Options) -> ZmqTransport {
        ZmqTransport::new(options)
    }

    fn address(&self) -> Address {
        abstract_address()
    }
}

/// The native transport over abstract Unix sockets.
#[cfg(target_os = "linux")]
struct NativeAbstractIpc;

#[cfg(target_os = "linux")]
impl Fixture for NativeAbstractIpc {
    type Transport = Driven<NativeTransport>;

    fn transport(&self, options: Options) -> Driven<NativeTransport> {
        Driven::new(NativeTransport::new(options))
    }

    fn address(&self) -> Address {
        abstract_address()
    }
}

struct Ipc(tempfile::TempDir);

impl Fixture for Ipc {
    type Transport = ZmqTransport;

    fn transport(&self, options: Options) -> ZmqTransport {
        ZmqTransport::new(options)
    }

    fn address(&self) -> Address {
        Address::Ipc { path: self.0.path().join(unique()).to_str().unwrap().to_owned() }
    }
}

struct Inproc;

impl Fixture for Inproc {
    type Transport = ZmqTransport;

    fn transport(&self, options: Options) -> ZmqTransport {
        ZmqTransport::new(options)
    }

    fn address(&self) -> Address {
        Address::Inproc { name: unique() }
    }
}

/// TCP with CURVE, where all nodes share one key pair.
struct Curve<K>(std::marker::PhantomData<K>);

impl<K: keys::Keyed> Fixture for Curve<K> {
    type Transport = Driven<K::Transport>;

    fn transport(&self, options: Options) -> Driven<K::Transport> {
        K::transport_with(options, 1, &[1])
    }

    fn address(&self) -> Address {
        parse("tcp://127.0.0.1:0")
    }
}

/// The native transport over TCP, bound to the given address.
struct NativeTcp(&'static str);

impl Fixture for NativeTcp {
    type Transport = Driven<NativeTransport>;

    fn transport(&self, options: Options) -> Driven<NativeTransport> {
        Driven::new(NativeTransport::new(options))
    }

    fn address(&self) -> Address {
        parse(self.0)
    }
}

struct NativeIpc(tempfile::TempDir);

impl Fixture for NativeIpc {
    type Transport = Driven<NativeTransport>;

    fn transport(&self, options: Options) -> Driven<NativeTransport> {
        Driven::new(NativeTransport::new(options))
    }

    fn address(&self) -> Address {
        Address::Ipc { path: self.0.path().join(unique()).to_str().unwrap().to_owned() }
    }
}

fn unique() -> String {
    static NEXT: AtomicU64 = AtomicU64::new(0);
    format!("name-{}", NEXT.fetch_add(1, Ordering::Relaxed))
}

/// A unique routing id.
fn routing_id() -> RoutingId {
    static NEXT: AtomicU64 = AtomicU64::new(1);
    RoutingId::new(Incarnation(7), NEXT.fetch_add(1, Ordering::Relaxed))
}

/// The next event; panics on timeout.
async fn next(transport: &mut impl Transport) -> Event {
    let event = poll_fn(|cx| transport.poll_event(cx));
    tokio::time::timeout(DEADLINE, event).await.expect("an event within the deadline")
}

/// The next event that is a message.
async fn next_message(transport: &mut impl Transport) -> (Route, Bytes) {
    loop {
        if let Event::Message { route, message, .. } = next(transport).await {
            return (route, message);
        }
    }
}

/// Waits for the event, skipping others.
async fn until(transport: &mut impl Transport, wanted: Event) {
    while next(transport).await != wanted {}
}

/// Retries binding until the address is free; returns whether it succeeded.
///
/// It may never succeed: the OS can assign the freed port to any socket, including the dialer's.
async fn bind_again(transport: &mut impl Transport, address: &Address) -> bool {
    let bound = async {
        while transport.bind(address).is_err() {
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(DEADLINE / 10, bound).await.is_ok()
}

/// Waits until the link is ready. Returns false if an unrelated listener took the address
/// meanwhile.
async fn is_ready_again(transport: &mut impl Transport) -> bool {
    loop {
        match next(transport).await {
            Event::Closed { .. } => return false,
            Event::Message { .. } | Event::NotReady { .. } | Event::Writable { .. } => {}
            Event::Ready { link } => return link == LINK,
        }
    }
}

/// Retries a test that depends on rebinding its address or on timing, until it returns true.
async fn retry_until_conclusive(mut case: impl AsyncFnMut() -> bool) {
    for _ in 0..10 {
        if case().await {
            return;
        }
    }
    panic!("every attempt failed: the address stayed in use, was unreachable, or timed out");
}

/// A listener and a dialer whose link 1 is ready, and the dialer's routing id.
async fn pair<W: Fixture>(
    fixture: &W,
    options: Options,
) -> (W::Transport, W::Transport, Address, RoutingId) {
    let mut listener = fixture.transport(options);
    let mut dialer = fixture.transport(options);
    let address = listener.bind(&fixture.address()).unwrap();
    let id = routing_id();
    dialer.dial(LINK, &address, id).unwrap();
    assert_eq!(next(&mut dialer).await, Event::Ready { link: LINK });
    (listener, dialer, address, id)
}

/// The link of [`pair`].
const LINK: LinkId = LinkId(1);
const UP: Route = Route::Upstream(LINK);

/// Sends messages from one transport to the other, respecting backpressure, and returns those
/// received.
async fn transfer(
    from: &mut impl Transport,
    route: Route,
    to: &mut impl Transport,
    messages: &[Bytes],
) -> Vec<Bytes> {
    let mut received = Vec::new();
    let mut sent = 0;
    let mut blocked = false;
    while received.len() < messages.len() {
        while !blocked && sent < messages.len() {
            match from.send(route, &messages[sent]) {
                Ok(()) => sent += 1,
                Err(SendError::Full) => blocked = true,
                Err(error) => panic!("message {sent}: {error}"),
            }
        }
        let event = poll_fn(|cx| {
            if let Poll::Ready(event) = to.poll_event(cx) {
                return Poll::Ready(event);
            }
            from.poll_event(cx)
        });
        match tokio::time::timeout(DEADLINE, event).await.expect("progress") {
            Event::Message { message, .. } => received.push(message),
            Event::Writable { route: writable } => {
                assert_eq!(writable, route);
                blocked = false;
            }
            event @ (Event::Closed { .. } | Event::NotReady { .. } | Event::Ready { .. }) => {
                panic!("{event:?}")
            }
        }
    }
    received
}

/// The minimum time for which an unpolled transport keeps its connections.
const UNPOLLED_TIMEOUT: Duration = Duration::from_secs(10);

/// Sends until the route stays full, and returns how many messages were accepted. The next one was
/// rejected, and no `Writable` event has followed yet.
///
/// The receiver is not polled meanwhile. On a busy machine that can last long enough to lose the
/// connection, in which case this returns `None`.
async fn fill(
    from: &mut impl Transport,
    route: Route,
    message: impl Fn(usize) -> Bytes,
) -> Option<usize> {
    let started = tokio::time::Instant::now();
    let mut taken = 0;
    let mut refused = 0;
    loop {
        match from.send(route, &message(taken)) {
            Ok(()) => (taken, refused) = (taken + 1, 0),
            Err(SendError::Full) => {
                // A downstream route is reported writable every millisecond, so it counts as full
                // after many failed retries. An upstream route counts as full after a period
                // without a report.
                refused += 1;
                let writable = until(from, Event::Writable { route });
                if refused == 100
                    || tokio::time::timeout(Duration::from_millis(300), writable).await.is_err()
                {
                    return Some(taken);
                }
            }
            Err(SendError::NotConnected) if started.elapsed() >= UNPOLLED_TIMEOUT => return None,
            Err(error) => panic!("message {taken}: {error}"),
        }
        assert!(taken < 100_000, "a receiver that does not read must fill the route");
    }
}

macro_rules! conformance {
    ($fixture:ident, $make:expr, $from:ident [$($(#[$attribute:meta])* $case:ident),* $(,)?]) => {
        mod $fixture {
            use super::*;
            $(
                #[tokio::test]
                $(#[$attribute])*
                async fn $case() {
                    $from::$case(&$make).await;
                }
            )*
        }
    };
}

macro_rules! all_fixtures {
    ($($case:ident),* $(,)?) => {
        conformance!(memory, Memory(Network::new(1)), contract [$($case),*]);
        conformance!(tcp, Tcp("tcp://127.0.0.1:0"), contract [$($case),*]);
        conformance!(tcp_ipv6, Tcp("tcp://[::1]:0"), contract [$(#[ignore = "needs IPv6"] $case),*]);
        conformance!(ipc, Ipc(tempfile::tempdir().unwrap()), contract [$($case),*]);
        conformance!(inproc, Inproc, contract [$($case),*]);
        conformance!(tcp_curve, Curve::<keys::Zmq>(Default::default()), contract [$($case),*]);
        conformance!(native_tcp, NativeTcp("tcp://127.0.0.1:0"), contract [$($case),*]);
        conformance!(native_tcp_ipv6, NativeTcp("tcp://[::1]:0"), contract [$(#[ignore = "needs IPv6"] $case),*]);
        conformance!(native_curve, Curve::<keys::WithoutTls>(Default::default()), contract [$($case),*]);
        conformance!(native_tls, Curve::<keys::Native>(Default::default()), contract [$($case),*]);
        conformance!(native_ipc, NativeIpc(tempfile::tempdir().unwrap()), contract [$($case),*]);
        #[cfg(target_os = "linux")]
        conformance!(abstract_ipc, AbstractIpc, contract [$($case),*]);
        #[cfg(target_os = "linux")]
        conformance!(native_abstract_ipc, NativeAbstractIpc, contract [$($case),*]);
    };
}

all_fixtures![
    busy_listener_does_not_starve_a_link,
    connections_of_a_link_have_different_routing_ids,
    dialing_before_binding_becomes_ready,
    drop_with_unsent_messages_returns_immediately,
    full_route_becomes_writable_and_loses_nothing,
    hang_up_silences_a_link,
    lost_listener_is_reported_and_reconnected,
    messages_are_whole_at_every_size,
    messages_stay_in_order,
    oversized_messages_never_arrive,
    ready_comes_before_the_first_message,
    second_bind_is_refused,
    taken_addresses_are_refused,
    two_dialers_are_kept_apart,
    unknown_routes_are_not_connected,
];

macro_rules! real_networks {
    ($($case:ident),* $(,)?) => {
        conformance!(network, Tcp("tcp://127.0.0.1:0"), networks [$($case),*]);
        conformance!(native_network, NativeTcp("tcp://127.0.0.1:0"), networks [$($case),*]);
    };
}

real_networks![
    dialer_waits_for_the_backend_of_a_proxy,
    another_server_behind_a_name_does_not_hide_the_node,
    foreign_sockets_stop_reconnecting,
    handshakes_time_out,
    silent_server_is_not_a_protocol_mismatch,
];

// On Linux, interface 1 is the loopback interface.
#[cfg(target_os = "linux")]
conformance!(
    zone,
    Tcp("tcp://[::1%1]:0"),
    contract[#[ignore = "needs IPv6"]
    ready_comes_before_the_first_message]
);
#[cfg(target_os = "linux")]
conformance!(
    native_zone,
    NativeTcp("tcp://[::1%1]:0"),
    contract[#[ignore = "needs IPv6"]
    ready_comes_before_the_first_message]
);
