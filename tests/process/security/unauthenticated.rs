//! What unauthenticated peers cost a node with keys: CPU, memory, and latency for legitimate peers.
//!
//! A node rate-limits failed attempts per address, so each attack uses a different source address
//! in 127.0.0.0/8, all of which is loopback.

use std::future::poll_fn;
use std::net::Ipv4Addr;
use std::time::Duration;

use tokio::io::AsyncWriteExt;
use tokio::net::{TcpSocket, TcpStream};
use tokio::time::Instant;
use zmesh::keys::KeyPair;
use zmesh::route::Filter;
use zmesh::transport::Transport;
use zmesh::{Address, Incarnation};
use zmesh_testkit::processes::{DEADLINE, Processes};
use zmesh_transport::transport::libzmq::check_descriptors;
use zmesh_transport::transport::native::NativeTransport;
use zmesh_transport::transport::{Event, LinkId, Options, RoutingId};

use super::{assert_can_write, latency, status_of};

/// Covers 300 half-open connections and allocator overhead; far below what attackers claim or send.
const GROWTH_BYTES_MAX: u64 = 64 << 20;

/// Connects from the `number`th loopback address.
async fn connect(number: u32, to: &Address) -> TcpStream {
    let Address::Tcp { host, port, .. } = to else { unreachable!() };
    let from = Ipv4Addr::from(u32::from(Ipv4Addr::new(127, 1, 0, 1)) + number);
    let socket = TcpSocket::new_v4().unwrap();
    socket.bind((from, 0).into()).unwrap();
    socket.connect((host.parse::<Ipv4Addr>().unwrap(), *port).into()).await.unwrap()
}

/// Sends as much as is accepted within a second; the node may disconnect at any byte.
async fn send_garbage(stream: &mut TcpStream, bytes: &[u8]) {
    drop(tokio::time::timeout(Duration::from_secs(1), stream.write_all(bytes)).await);
}

/// Returns a client's ZMTP 3.1 greeting for `mechanism`.
fn greeting(mechanism: &[u8]) -> Vec<u8> {
    let mut greeting = b"\xff\0\0\0\0\0\0\0\x01\x7f\x03\x01".to_vec();
    greeting.extend_from_slice(mechanism);
    greeting.resize(64, 0);
    greeting
}

/// Returns a READY command that would be valid without keys.
fn null_ready() -> Vec<u8> {
    let mut body = b"\x05READY\x0bSocket-Type\0\0\0\x06DEALER\x08Identity\0\0\0\x10".to_vec();
    body.extend_from_slice(&RoutingId::new(Incarnation(5), 5).0);
    let mut frame = vec![4, u8::try_from(body.len()).unwrap()];
    frame.extend_from_slice(&body);
    frame
}

/// Returns a ZMTP greeting followed by the header of a command that claims a gigabyte.
fn gigabyte() -> Vec<u8> {
    [greeting(b"CURVE"), b"\x06\0\0\0\0\x40\0\0\0".to_vec()].concat()
}

/// Returns inputs that are not a handshake, or not a valid one for a node with keys.
fn attacks() -> Vec<Vec<u8>> {
    let mut attacks: Vec<Vec<u8>> = vec![
        b"GET / HTTP/1.1\r\nHost: x\r\n\r\n".to_vec(),
        b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03".to_vec(),
        vec![0; 64 << 10],
        vec![0xff; 64 << 10],
        // ZMTP 1.0: a length, flags and a routing id, then a message.
        b"\x06\x00z1234\x06\x00hello".to_vec(),
        // ZMTP 2.0.
        b"\xff\0\0\0\0\0\0\0\x01\x7f\x01\x05\x00\x05z1234".to_vec(),
        greeting(b"NULL"),
        [greeting(b"NULL"), null_ready()].concat(),
        [greeting(b"PLAIN"), null_ready()].concat(),
        [greeting(b"EVIL"), null_ready()].concat(),
        [greeting(b"CURVE"), null_ready()].concat(),
        [greeting(b"CURVE"), b"\x04\xc8\x05HELLO".to_vec(), vec![7; 194]].concat(),
        // An endless multipart message.
        [greeting(b"CURVE"), b"\x01\x01a".repeat(100_000)].concat(),
    ];
    attacks.extend((0..200).map(|_| [gigabyte(), vec![0; 1 << 10]].concat()));
    let mut rng = fastrand::Rng::with_seed(1);
    let mut random = |bytes: usize| (0..bytes).map(|_| rng.u8(..)).collect::<Vec<u8>>();
    attacks.extend((0..1_000).map(|_| random(1 << 10)));
    attacks.extend((0..200).map(|_| [greeting(b"CURVE"), random(200)].concat()));
    attacks
}

/// Garbage sent to a listener with keys never reaches the node, memory stays bounded, and
/// legitimate peers are served.
#[tokio::test]
async fn garbage_before_the_handshake_is_harmless() {
    check_descriptors();
    let cluster = Processes::start_with_keys(1).await;
    let client = cluster.client("client", 0).await;
    let before = status_of(&client, "n1").await;
    let memory = resident(cluster.pid(0));
    let mut held = Vec::new();
    for (number, attack) in (0..).zip(&attacks()) {
        let mut stream = connect(number, cluster.address(0)).await;
        send_garbage(&mut stream, attack).await;
        held.push(stream);
    }
    assert!(!accepts_a_gigabyte(cluster.address(0)).await, "an oversized command was accepted");
    // Add many idle connections.
    for number in 0..300 {
        held.push(connect(number, cluster.address(0)).await);
    }
    assert_can_write(&client, "during").await;
    let after = status_of(&client, "n1").await;
    assert_eq!(after.drops.get("rejected.foreign_key"), None);
    assert_eq!(after.drops.get("dropped_malformed"), before.drops.get("dropped_malformed"));
    assert_eq!(after.peers.len(), before.peers.len());
    let growth = resident(cluster.pid(0)).saturating_sub(memory);
    assert!(growth < GROWTH_BYTES_MAX, "grew by {} MiB", growth >> 20);
    drop(held);
    let fresh = cluster.client("fresh", 0).await;
    fresh.wait_for_peers(&Filter::any(), 1, DEADLINE).await.unwrap();
    assert_can_write(&fresh, "after").await;
}

/// Whether an unauthenticated peer can send the whole gigabyte that it claims.
async fn accepts_a_gigabyte(address: &Address) -> bool {
    let mut stream = connect(9_999, address).await;
    let mut taken = stream.write_all(&gigabyte()).await;
    for _ in 0..1 << 10 {
        if taken.is_ok() {
            taken = stream.write_all(&vec![0; 1 << 20]).await;
        }
    }
    taken.is_ok()
}

/// Returns the resident memory of a process in bytes.
fn resident(pid: u32) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
    let line = status.lines().find(|line| line.starts_with("VmRSS:")).unwrap();
    let kib: u64 = line.split_whitespace().nth(1).unwrap().parse().unwrap();
    kib << 10
}

/// A few hundred attempts per second, of any kind, do not noticeably delay connected peers.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "full tier: compares latencies at full load"]
async fn garbage_before_the_handshake_does_not_delay_peers() {
    let cluster = Processes::start_with_keys(1).await;
    let client = cluster.client("client", 0).await;
    let load = || {
        let address = cluster.address(0).clone();
        async move {
            let attacks = attacks();
            let mut clock = tokio::time::interval(Duration::from_millis(4));
            for (number, attack) in (0..).zip(attacks.iter().cycle()) {
                clock.tick().await;
                send_garbage(&mut connect(number % 10_000, &address).await, attack).await;
            }
        }
    };
    latency::assert_within(2, (&client, "n1", "zmesh.echo"), load).await;
}

/// Guessing keys a hundred times per second gains nothing, and most attempts are rejected before
/// the CPU-intensive key operations.
#[tokio::test]
async fn few_unknown_keys_of_one_address_are_examined() {
    const ATTEMPTS: u32 = 500;
    const BURST_MAX: u64 = 40;
    const PER_SECOND_MAX: u64 = 20;
    let cluster = Processes::start_with_keys(1).await;
    let client = cluster.client("client", 0).await;
    let began = Instant::now();
    guess(cluster.address(0), ATTEMPTS).await;
    let failed = status_of(&client, "n1").await.drops["handshakes_failed"];
    let log = std::fs::read_to_string(cluster.log(0)).unwrap();
    let seconds = began.elapsed().as_secs() + 1;
    let counts = log.lines().filter_map(|line| line.rsplit_once(" refused="));
    let examined: u64 = counts.map(|(_, count)| count.parse::<u64>().unwrap()).sum();
    assert!(0 < examined && examined < failed, "{examined} of {failed}");
    assert!(examined <= BURST_MAX + PER_SECOND_MAX * seconds, "{examined} in {seconds} s");
    assert_can_write(&client, "after").await;
}

/// Time between two attempts.
const GUESS_INTERVAL: Duration = Duration::from_millis(10);

/// Tries an unknown key `attempts` times, each on a new connection.
async fn guess(address: &Address, attempts: u32) {
    /// Number of attempts in flight; each stays open for a fifth of a second.
    const CONCURRENT: u64 = 20;
    let pair = KeyPair::generate().unwrap();
    let mut transport = NativeTransport::new(Options::default()).with_keys(pair);
    let mut clock = tokio::time::interval(GUESS_INTERVAL);
    for attempt in 0..u64::from(attempts) {
        transport.hang_up(LinkId(attempt.wrapping_sub(CONCURRENT)));
        let name = RoutingId::new(Incarnation(7), attempt);
        transport.dial(LinkId(attempt), address, name).unwrap();
        loop {
            tokio::select! {
                _ = clock.tick() => break,
                event = poll_fn(|cx| transport.poll_event(cx)) => {
                    assert!(matches!(event, Event::Closed { .. }), "admitted: {event:?}");
                }
            }
        }
    }
}
