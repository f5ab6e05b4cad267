//! Unauthenticated and malicious peers against a running node. Whatever they send, the node serves
//! its peers, runs no handler that it should not, counts what it drops, and uses bounded memory.
//!
//! The attackers use libzmq directly, or raw TCP. They encode envelopes with this crate and then
//! corrupt them. Each test ends with a valid message, so that a node that drops everything fails
//! too.
//!
//! Each test has its own process, because it measures resident memory.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::io::{Read, Write};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use zmesh::call::Format;
use zmesh::route::Filter;
use zmesh::{Address, Builder, ErrorCode, HandlerError, Incarnation, Labels, Node, NodeId, Peer};
use zmesh_base::RequestId;
use zmesh_mesh::link::identity::Identity;
use zmesh_mesh::wire::envelope::{Envelope, Kind, Limits, Outgoing, SHARED_BYTES_MAX};
use zmesh_mesh::wire::frame::Envelopes;
use zmesh_mesh::wire::handshake::{Handshake, RefuseReason};
use zmesh_mesh::wire::system::{KnownPeer, KnownPeers, LabelsUpdate, Ping, System};
use zmesh_testkit::rerun_in_own_process;
use zmesh_transport::transport::RoutingId;

/// Upper bound for any wait; reaching it indicates a bug.
const DEADLINE: Duration = Duration::from_secs(30);
/// Allowed memory growth during one test, even with concurrent tests: far below the sizes that
/// attackers claim or send.
const GROWTH_BYTES_MAX: u64 = 192 * 1024 * 1024;

/// The payload that the typed handler expects.
#[derive(Debug, Deserialize, Serialize)]
struct Order {
    customer: NodeId,
    text: String,
    count: u32,
    tree: Tree,
}

#[derive(Debug, Deserialize, Serialize)]
enum Tree {
    Leaf,
    Branch(Box<Self>),
}

fn order() -> Order {
    let tree = Tree::Branch(Box::new(Tree::Leaf));
    Order { customer: "ada".parse().unwrap(), text: "tea".to_owned(), count: 3, tree }
}

fn packed<T: Serialize>(value: &T) -> Vec<u8> {
    rmp_serde::to_vec(value).unwrap()
}

/// A node under attack and its legitimate peer.
struct Target {
    node: Node,
    peer: Node,
    /// Orders that reached the handler.
    orders: Arc<AtomicU64>,
    bytes_before: u64,
}

impl Target {
    async fn start() -> Self {
        Self::describe(|builder| builder).await
    }

    async fn describe(change: impl FnOnce(Builder) -> Builder) -> Self {
        let builder = Node::builder("target").bind("tcp://127.0.0.1:0").gossip(false);
        let node = change(builder).start().unwrap();
        let orders = Arc::new(AtomicU64::new(0));
        let counter = Arc::clone(&orders);
        let take = move |_: Peer, _: Order| {
            counter.fetch_add(1, Ordering::SeqCst);
            async { Ok::<_, HandlerError>(()) }
        };
        node.on_request("order", take).unwrap();
        let counter = Arc::clone(&orders);
        node.on_tick("order", move |_: Peer, _: Order| {
            counter.fetch_add(1, Ordering::SeqCst);
            async {}
        })
        .unwrap();
        node.on_request("echo", |_: Peer, n: u64| async move { Ok::<_, HandlerError>(n) }).unwrap();
        node.on("large").request_raw(|_| async { Ok(vec![0; 16 * 1024].into()) }).unwrap();
        let peer = Node::builder("peer").connect(node.address().unwrap()).start().unwrap();
        peer.wait_for_peers(&Filter::any(), 1, DEADLINE).await.unwrap();
        Self { node, peer, orders, bytes_before: resident_bytes() }
    }

    fn orders(&self) -> u64 {
        self.orders.load(Ordering::SeqCst)
    }

    fn rejected(&self, reason: &str) -> u64 {
        self.node.status().counters.rejected.get(reason).copied().unwrap_or(0)
    }

    fn all_rejected(&self) -> u64 {
        self.node.status().counters.rejected.values().sum()
    }

    /// Asserts that the legitimate peer is served and that memory has not grown.
    async fn assert_healthy(&self, after: &str) {
        let reply = self.peer.request::<_, u64>("target", "echo", &7_u64).timeout(DEADLINE).await;
        assert_eq!(reply, Ok(7), "after {after}");
        let grown = resident_bytes().saturating_sub(self.bytes_before);
        assert!(grown < GROWTH_BYTES_MAX, "grown by {grown} bytes after {after}");
        assert_eq!(self.node.status().counters.handler_panics, 0, "after {after}");
    }

    fn tcp(&self) -> std::net::TcpStream {
        let Some(Address::Tcp { host, port, .. }) = self.node.address() else { unreachable!() };
        std::net::TcpStream::connect((host.as_str(), *port)).unwrap()
    }
}

fn resident_bytes() -> u64 {
    let status = std::fs::read_to_string("/proc/self/status").unwrap();
    let line = status.lines().find(|line| line.starts_with("VmRSS:")).unwrap();
    line.split_whitespace().nth(1).unwrap().parse::<u64>().unwrap() * 1024
}

/// A DEALER socket controlled by an attacker.
struct Attacker {
    socket: zmq::Socket,
    incarnation: Incarnation,
    target: Incarnation,
    /// Remaining envelopes of the last received frame.
    received: RefCell<VecDeque<Bytes>>,
    _context: zmq::Context,
}

impl Attacker {
    fn connect(target: &Target, incarnation: u64) -> Self {
        let incarnation = Incarnation(incarnation);
        Self::named(target, &RoutingId::new(incarnation, 1).0, incarnation)
    }

    fn named(target: &Target, routing_id: &[u8], incarnation: Incarnation) -> Self {
        let context = zmq::Context::new();
        let socket = context.socket(zmq::DEALER).unwrap();
        socket.set_linger(0).unwrap();
        socket.set_identity(routing_id).unwrap();
        let deadline = i32::try_from(DEADLINE.as_millis()).unwrap();
        socket.set_rcvtimeo(deadline).unwrap();
        socket.set_sndtimeo(deadline).unwrap();
        socket.set_sndhwm(100_000).unwrap();
        socket.connect(&target.node.address().unwrap().to_string()).unwrap();
        let target = target.node.incarnation();
        Self { socket, incarnation, target, received: RefCell::default(), _context: context }
    }

    /// Connects and completes the handshake under the name `id`.
    fn join(target: &Target, id: &str, incarnation: u64) -> Self {
        let attacker = Self::connect(target, incarnation);
        attacker.send_system(&System::Hello(handshake(id, incarnation)));
        assert!(matches!(attacker.receive_system(), System::Welcome(_)));
        attacker
    }

    fn send(&self, frame: &[u8]) {
        self.socket.send(frame, 0).unwrap();
    }

    fn receive(&self) -> Envelope {
        let mut received = self.received.borrow_mut();
        if received.is_empty() {
            let frame = Bytes::from(self.socket.recv_bytes(0).expect("an answer in time"));
            received.extend(Envelopes::new(frame));
        }
        let envelope = received.pop_front().expect("a frame has at least one envelope");
        Envelope::decode(&envelope, &Limits::default()).unwrap()
    }

    fn frame(&self, kind: Kind, payload: &[u8], change: impl FnOnce(&mut Outgoing<'_>)) -> Bytes {
        let mut outgoing = Outgoing {
            kind,
            format: Format::MessagePack,
            code: 0,
            sequence: 0,
            request: RequestId::NONE,
            from: self.incarnation,
            to: self.target,
            time_left: None,
            sent_ms: 0,
            subject: "",
            payload,
        };
        change(&mut outgoing);
        outgoing.encode()
    }

    fn request(&self, subject: &'static str, payload: &[u8]) -> Bytes {
        self.frame(Kind::Request, payload, |outgoing| {
            outgoing.subject = subject;
            outgoing.request = RequestId(7);
        })
    }

    fn send_system(&self, message: &System) {
        let (kind, payload) = message.encode();
        self.send(&self.frame(kind, &payload, |_| {}));
    }

    fn receive_system(&self) -> System {
        let envelope = self.receive();
        System::decode(envelope.kind, &envelope.payload).unwrap()
    }

    /// Returns when the target has handled everything that was sent before.
    fn synchronize(&self) {
        self.send_system(&System::Ping(Ping { number: u64::MAX, revision: 0, ticks: 0 }));
        loop {
            let envelope = self.receive();
            if envelope.kind == Kind::Pong {
                let pong = System::decode(envelope.kind, &envelope.payload).unwrap();
                return assert!(matches!(
                    pong,
                    System::Pong(Ping { number: u64::MAX, ticks: 0, .. })
                ));
            }
        }
    }
}

fn handshake(id: &str, incarnation: u64) -> Handshake {
    Identity::new("zmesh", id.parse().unwrap(), Incarnation(incarnation)).handshake()
}

/// Inputs 15 and 16: a valid request with any header byte flipped, truncated at every length, or
/// with trailing bytes.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn damaged_envelopes_are_dropped_and_counted() {
    if rerun_in_own_process() {
        return;
    }
    let target = Target::start().await;
    let attacker = Attacker::join(&target, "attacker", 666);
    let valid = attacker.request("order", &packed(&order()));
    let mut sent = 0;
    for position in 0..valid.len() {
        let mut damaged = valid.to_vec();
        damaged[position] ^= 0x5a;
        attacker.send(&damaged);
        attacker.send(&valid[..position]);
        sent += 2;
    }
    for kind in [0, 10, 15, 20, 255] {
        // An unknown kind with a valid checksum.
        let mut unknown = valid.to_vec();
        unknown[3] = kind;
        unknown[8..12].fill(0);
        let checksum = crc32c::crc32c(&unknown).to_le_bytes();
        unknown[8..12].copy_from_slice(&checksum);
        attacker.send(&unknown);
        sent += 1;
    }
    // Trailing bytes are only allowed in a small frame, where they count as further envelopes.
    let longer = [&attacker.request("order", &vec![0; SHARED_BYTES_MAX])[..], b"x"].concat();
    attacker.send(&longer);
    sent += 1;
    attacker.synchronize();
    assert_eq!(target.orders(), 0);
    assert_eq!(target.all_rejected(), sent);
    for reason in ["not_an_envelope", "version", "checksum", "length", "truncated"] {
        assert!(target.rejected(reason) > 0, "{reason}");
    }
    assert_eq!(target.rejected("kind"), 5);
    target.assert_healthy("damaged envelopes").await;
    attacker.send(&[&valid[..], b"x"].concat());
    assert_eq!(attacker.receive().kind, Kind::Reply);
    attacker.synchronize();
    assert_eq!((target.orders(), target.all_rejected()), (1, sent + 1), "the rest is dropped");
}

/// Input 10: another node's routing id. A second connection with that id is ignored, and the first
/// one keeps working.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn routing_id_of_a_peer_cannot_be_hijacked() {
    if rerun_in_own_process() {
        return;
    }
    let target = Target::start().await;
    let victim = Attacker::join(&target, "victim", 666);
    let thief = Attacker::named(&target, &RoutingId::new(Incarnation(666), 1).0, Incarnation(667));
    thief.send_system(&System::Hello(handshake("thief", 667)));
    thief.send_system(&System::Goodbye);
    thief.send(&thief.request("order", &packed(&order())));
    victim.synchronize();
    target.assert_healthy("a routing id was taken").await;
    let names: Vec<_> = target.node.peers().iter().map(|peer| peer.node.to_string()).collect();
    assert!(names.contains(&"victim".to_owned()) && !names.contains(&"thief".to_owned()));
    assert_eq!(target.orders(), 0);
    victim.send(&victim.request("order", &packed(&order())));
    assert_eq!(victim.receive().kind, Kind::Reply, "the reply reaches the requester");
    assert_eq!(target.orders(), 1);
}

/// Inputs 17 to 23: payloads that would exhaust the stack or memory of a naive decoder, or that do
/// not match the handler's type. Each is refused with an error code.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bad_payloads_are_refused_before_the_handler() {
    if rerun_in_own_process() {
        return;
    }
    let target = Target::start().await;
    let attacker = Attacker::join(&target, "attacker", 666);
    let deep = |head: &[u8], times: usize| [head.repeat(times), vec![0xc0]].concat();
    // {"Branch": {"Branch": ...
    let branch = [&[0x81, 0xa6][..], b"Branch"].concat();
    let recursive = [packed(&("ada", "tea", 3))[1..].to_vec(), deep(&branch, 20_000)].concat();
    let claims = |marker: u8| vec![marker, 0xff, 0xff, 0xff, 0xff, 0];
    let nils = [&[0xdd][..], &(7_u32 << 20).to_be_bytes(), &vec![0xc0; 7 << 20]].concat();
    let mut not_utf8 = packed(&order());
    let text = not_utf8.windows(3).position(|bytes| bytes == b"tea").unwrap();
    not_utf8[text] = 0xff;
    let leaf = "Leaf";
    let inputs = [
        ("17 nested arrays", deep(&[0x91], 100_000)),
        ("18 nested enums", [vec![0x94], recursive].concat()),
        ("19 bytes of 4 GiB", claims(0xc6)),
        ("19 text of 4 GiB", claims(0xdb)),
        ("19 array of 4 G", claims(0xdd)),
        ("19 map of 4 G", claims(0xdf)),
        ("20 millions of nil", nils),
        ("21 trailing bytes", [packed(&order()), vec![0]].concat()),
        ("22 text that is not UTF-8", not_utf8),
        ("22 name with NUL", packed(&("a\0b", "tea", 3, leaf))),
        ("22 name with path traversal", packed(&("../../etc", "tea", 3, leaf))),
        ("23 NaN", packed(&("ada", "tea", f64::NAN, leaf))),
        ("23 smallest integer", packed(&("ada", "tea", i64::MIN, leaf))),
        ("23 largest integer", packed(&("ada", "tea", u64::MAX, leaf))),
        ("nothing at all", Vec::new()),
        ("unused marker", vec![0xc1]),
    ];
    for (what, payload) in inputs {
        attacker.send(&attacker.request("order", &payload));
        let answer = attacker.receive();
        let code = ErrorCode::from_number(answer.code);
        assert_eq!((answer.kind, code), (Kind::Error, ErrorCode::InvalidPayload), "{what}");
        target.assert_healthy(what).await;
    }
    let raw = attacker.frame(Kind::Request, b"raw", |outgoing| {
        outgoing.subject = "order";
        outgoing.request = RequestId(8);
        outgoing.format = Format::Raw;
    });
    attacker.send(&raw);
    assert_eq!(ErrorCode::from_number(attacker.receive().code), ErrorCode::InvalidPayload);
    assert_eq!(target.orders(), 0);
    attacker.send(&attacker.request("order", &packed(&order())));
    assert_eq!(attacker.receive().kind, Kind::Reply);
    assert_eq!(target.orders(), 1);
    // An oversized message closes the connection and affects no other peer.
    attacker.send(&attacker.request("order", &vec![0xc0; 16 << 20]));
    target.assert_healthy("a message over the limit").await;
    assert_eq!(target.orders(), 1);
}

/// Input 24: unsolicited, duplicate and late replies.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unsolicited_duplicate_and_late_replies_are_ignored() {
    if rerun_in_own_process() {
        return;
    }
    let target = Target::start().await;
    let attacker = Attacker::join(&target, "attacker", 666);
    let reply = |request: RequestId, payload: &[u8]| {
        attacker.send(&attacker.frame(Kind::Reply, payload, |outgoing| outgoing.request = request));
    };
    for unknown in [1, 2, u64::MAX] {
        reply(RequestId(unknown), b"\x07");
    }
    attacker.synchronize();
    assert_eq!(target.node.status().counters.late_replies, 3);
    let node = target.node.clone();
    let asked = tokio::spawn(async move {
        node.request::<_, u64>("attacker", "x", &()).timeout(DEADLINE).await
    });
    let request = attacker.receive();
    assert_eq!((request.kind, request.from), (Kind::Request, attacker.target));
    reply(request.request, b"\x07");
    reply(request.request, b"\x08");
    assert_eq!(asked.await.unwrap(), Ok(7), "the first reply wins");
    attacker.synchronize();
    assert_eq!(target.node.status().counters.late_replies, 4);
    let short = Duration::from_millis(10);
    let late = target.node.request::<_, u64>("attacker", "x", &()).timeout(short).await;
    assert_eq!(late.unwrap_err().code(), ErrorCode::RequestTimeout);
    reply(attacker.receive().request, b"\x09");
    attacker.synchronize();
    assert_eq!(target.node.status().counters.late_replies, 5);
    target.assert_healthy("replies").await;
}

/// Inputs 25 to 27 and 31: a peer has no identity before the handshake, and names are unique.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_joined_peers_are_served() {
    if rerun_in_own_process() {
        return;
    }
    let target = Target::start().await;
    let unjoined = Attacker::connect(&target, 667);
    unjoined.send(&unjoined.request("order", &packed(&order())));
    let answer = unjoined.receive();
    let code = ErrorCode::from_number(answer.code);
    assert_eq!((answer.kind, code), (Kind::Error, ErrorCode::ProtocolNotReady));
    assert_eq!(unjoined.receive_system(), System::HelloAgain);
    let tick = unjoined.frame(Kind::Tick, &packed(&order()), |out| out.subject = "order");
    unjoined.send(&tick);
    // Another peer's name, the target's name, a wrong cluster, a wrong version.
    let own = target.node.incarnation().0;
    for (hello, reason) in [
        (handshake("peer", 667), RefuseReason::DuplicateId),
        (handshake("target", 667), RefuseReason::DuplicateId),
        (Handshake { cluster: "other".into(), ..handshake("x", 667) }, RefuseReason::Cluster),
        (Handshake { version: 255, ..handshake("x", 667) }, RefuseReason::Version),
    ] {
        unjoined.send_system(&System::Hello(hello));
        let System::Refuse(refusal) = unjoined.receive_system() else { panic!("{reason:?}") };
        assert_eq!(refusal.reason, reason);
    }
    let itself = Attacker::connect(&target, own);
    itself.send_system(&System::Hello(handshake("target", own)));
    let System::Refuse(refusal) = itself.receive_system() else { panic!("its own incarnation") };
    assert_eq!(refusal.reason, RefuseReason::Itself);
    assert_eq!(target.rejected("not_joined"), 2);
    assert_eq!(target.orders(), 0);

    // A repeated handshake does not add a second peer.
    let member = Attacker::join(&target, "member", 668);
    member.send_system(&System::Hello(handshake("member", 668)));
    assert!(matches!(member.receive_system(), System::Welcome(_)));
    assert_eq!(target.node.peers().len(), 2);
    let captured = member.request("order", &packed(&order()));
    member.send(&captured);
    assert_eq!(member.receive().kind, Kind::Reply);
    assert_eq!(target.orders(), 1);
    // A captured request cannot be replayed on another connection, joined or not.
    unjoined.send(&captured);
    assert_eq!(unjoined.receive().kind, Kind::Error);
    let other = Attacker::join(&target, "other", 669);
    other.send(&captured);
    let answer = other.receive();
    let code = ErrorCode::from_number(answer.code);
    assert_eq!((answer.kind, code), (Kind::Error, ErrorCode::ProtocolNotReady));
    assert_eq!(target.orders(), 1);
    // On the same connection a replay is a new request: the mesh guarantees at-most-once delivery
    // per send, and leaves deduplication to callers that number their requests, as `replica` does.
    member.send(&captured);
    assert_eq!(member.receive().kind, Kind::Reply);
    assert_eq!(target.orders(), 2);
    target.assert_healthy("handshakes").await;
}

/// System messages over their limits, or from the wrong side, change nothing.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn system_messages_beyond_their_limits_are_dropped() {
    if rerun_in_own_process() {
        return;
    }
    let target = Target::start().await;
    let attacker = Attacker::join(&target, "attacker", 666);
    let known = KnownPeer {
        node: "ghost".parse().unwrap(),
        incarnation: Incarnation(1),
        address: "tcp://127.0.0.1:9".parse().unwrap(),
    };
    attacker.send_system(&System::Peers(KnownPeers { peers: vec![known.clone(); 20_000] }));
    let labels = |count: usize, bytes: usize| -> Labels {
        (0..count).map(|number| (number.to_string(), "x".repeat(bytes))).collect()
    };
    for (revision, labels) in [(1, labels(65, 1)), (2, labels(1, 257)), (3, labels(60_000, 1))] {
        attacker.send_system(&System::Labels(LabelsUpdate { revision, labels }));
    }
    attacker.synchronize();
    assert_eq!(target.rejected("system_payload"), 4);
    // Messages that only a listener may send.
    attacker.send_system(&System::Welcome(handshake("x", 666)));
    attacker.send_system(&System::HelloAgain);
    attacker.send_system(&System::Pong(Ping { number: 1, revision: 0, ticks: 0 }));
    // A goodbye on behalf of another peer.
    let goodbye = attacker.frame(Kind::Goodbye, b"", |out| out.from = target.peer.incarnation());
    attacker.send(&goodbye);
    attacker.synchronize();
    assert_eq!(target.node.peers().len(), 2, "no peer joined or left");
    let labels = Labels::from([("color".to_owned(), "red".to_owned())]);
    attacker.send_system(&System::Labels(LabelsUpdate { revision: 1, labels }));
    attacker.synchronize();
    let red = Filter::label("color", "red");
    target.node.wait_for_peers(&red, 1, DEADLINE).await.unwrap();
    target.assert_healthy("system messages").await;
}

/// Input 32: ten thousand requests for large replies, none of which is read.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn requester_that_does_not_read_holds_back_only_its_own_requests() {
    if rerun_in_own_process() {
        return;
    }
    let target = Target::describe(|builder| builder.queue(100, 1024 * 1024)).await;
    let attacker = Attacker::join(&target, "attacker", 666);
    let request = attacker.frame(Kind::Request, b"", |outgoing| {
        outgoing.subject = "large";
        outgoing.request = RequestId(7);
        outgoing.format = Format::Raw;
    });
    for number in 0..10_000 {
        attacker.send(&request);
        if number % 1_000 == 0 {
            target.assert_healthy("a thousand unread replies").await;
        }
    }
    let received = || target.node.status().counters.received;
    tokio::time::timeout(DEADLINE, async {
        while received() < 10_000 {
            tokio::task::yield_now().await;
        }
    })
    .await
    .expect("all requests are received");
    target.assert_healthy("ten thousand unread replies").await;
    // A few thousand replies fit into the socket buffers; the other handlers do not start.
    assert!(target.node.status().counters.handlers_busy > 1_000);
    let waiting = target.node.peers().iter().map(|peer| peer.queued).max();
    // Heartbeats have 64 places of their own. One is sent while received data awaits processing.
    assert!(waiting <= Some(100 + 64), "{waiting:?}");
}

/// A subset of the garbage from the transport's test: the node on top is unaffected too.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn non_protocol_traffic_reaches_no_handler() {
    if rerun_in_own_process() {
        return;
    }
    let target = Target::start().await;
    let mut rng = fastrand::Rng::with_seed(7);
    let random = std::iter::repeat_with(|| rng.u8(..)).take(64 * 1024).collect::<Vec<u8>>();
    let greeting = [&[0xff, 0, 0, 0, 0, 0, 0, 0, 0, 0x7f, 3, 0][..], b"EVIL", &[0; 48]].concat();
    let huge = [&greeting[..], &[0x02, 0, 0, 0, 0, 0x40, 0, 0, 0, 0]].concat();
    let inputs: [(&str, &[u8]); 7] = [
        ("HTTP", b"GET / HTTP/1.1\r\nHost: target\r\n\r\n"),
        ("TLS", &[0x16, 3, 1, 2, 0, 1, 0, 1, 0xfc, 3, 3]),
        ("noise", &random),
        ("zeros", &[0; 64 * 1024]),
        ("ones", &[0xff; 64 * 1024]),
        ("unknown mechanism", &greeting),
        ("frame of a gigabyte", &huge),
    ];
    let mut silent = Vec::new();
    for (what, bytes) in inputs {
        for _ in 0..10 {
            let mut stream = target.tcp();
            stream.set_read_timeout(Some(Duration::from_millis(5))).unwrap();
            // The node may close the connection at any byte.
            let _ = stream.write_all(bytes);
            let _ = stream.read(&mut [0; 64]);
            silent.push(stream);
        }
        target.assert_healthy(what).await;
    }
    // Through libzmq: a malformed routing id, and wrong frame counts.
    let failed = target.node.status().transport.handshakes_failed;
    let foreign = Attacker::named(&target, b"somebody", Incarnation(666));
    foreign.send_system(&System::Hello(handshake("x", 666)));
    let attacker = Attacker::join(&target, "attacker", 667);
    let valid = attacker.request("order", &packed(&order()));
    for frames in [2, 3, 50] {
        attacker.socket.send_multipart(vec![&valid[..]; frames], 0).unwrap();
    }
    attacker.send(b"");
    attacker.synchronize();
    // A transport that sees routing ids during the handshake fails it; others drop the messages.
    let dropped = || {
        let transport = target.node.status().transport;
        transport.dropped_malformed + (transport.handshakes_failed - failed).min(1)
    };
    tokio::time::timeout(DEADLINE, async {
        while dropped() < 4 {
            tokio::task::yield_now().await;
        }
    })
    .await
    .expect("three multipart messages and a malformed routing id are counted");
    assert_eq!(target.rejected("not_an_envelope"), 1, "the empty frame");
    assert_eq!(target.orders(), 0);
    assert_eq!(target.node.peers().len(), 2);
    attacker.send(&valid);
    assert_eq!(attacker.receive().kind, Kind::Reply);
    assert_eq!(target.orders(), 1);
    target.assert_healthy("garbage").await;
}
