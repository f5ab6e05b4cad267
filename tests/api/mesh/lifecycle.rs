//! Nodes that join, leave, crash, stall and reuse each other's names.

use tokio::runtime::Runtime;
use zmesh::Address;
use zmesh::link::dialer::DialerEvent;

use super::*;

/// What happens within this time was not caused by a heartbeat, which takes ten seconds.
const BEFORE_HEARTBEAT: Duration = Duration::from_secs(8);

/// Heartbeat settings that are fast enough for a test but tolerate a busy machine.
fn quick() -> Heartbeat {
    Heartbeat {
        ping_interval: Duration::from_millis(250),
        health_check_interval: Duration::from_millis(250),
        ghost_timeout: Duration::from_millis(1_500),
        handshake_timeout: Duration::from_secs(2),
    }
}

/// A node on a dedicated runtime, so that it can be killed without sending a goodbye.
pub(super) struct Process {
    runtime: Runtime,
    pub(super) node: Node,
}

impl Process {
    pub(super) fn start(description: Builder) -> Self {
        let runtime =
            tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build();
        let runtime = runtime.unwrap();
        let guard = runtime.enter();
        let node = description.start().unwrap();
        drop(guard);
        Self { runtime, node }
    }

    /// Closes the node's sockets without a goodbye. Returns the handle, which outlives the node.
    pub(super) fn kill(self) -> Node {
        self.runtime.shutdown_background();
        self.node
    }
}

/// A node that joins a peer and then hangs with its sockets open. Dropping it stops the node.
struct Stalled {
    address: Address,
    joined: oneshot::Receiver<()>,
    _release: std::sync::mpsc::Sender<()>,
}

impl Stalled {
    /// Starts a node that dials `server` and then hangs.
    async fn join(id: &'static str, server: &Node) -> Self {
        let mut stalled = Self::start(describe(id).connect(server.address().unwrap())).await;
        bounded(&mut stalled.joined).await.unwrap();
        stalled
    }

    /// Starts a node that hangs as soon as it has a peer.
    async fn start(description: Builder) -> Self {
        let (release, released) = std::sync::mpsc::channel::<()>();
        let (listen, listening) = oneshot::channel();
        let (join, joined) = oneshot::channel();
        std::thread::spawn(move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
            runtime.unwrap().block_on(async {
                let node = description.start().unwrap();
                listen.send(node.address().unwrap().clone()).unwrap();
                node.wait_for_peers(&Filter::any(), 1, DEADLINE).await.unwrap();
                join.send(()).unwrap();
                // Blocks the only thread that the node runs on.
                let _ = released.recv();
            });
        });
        Self { address: bounded(listening).await.unwrap(), joined, _release: release }
    }
}

async fn left(events: &mut Events) -> (String, Direction, LeaveReason) {
    let event = next(events, |event| matches!(event, Event::PeerLeft { .. })).await;
    let Event::PeerLeft { peer, direction, reason, .. } = event else { unreachable!() };
    (peer.to_string(), direction, reason)
}

/// The dialer detects a crash immediately from the closed connection, and pending requests fail.
#[tokio::test]
async fn dead_server_is_detected_immediately() {
    let server = Process::start(describe("server"));
    let arrived = Arc::new(Notify::new());
    let arrives = Arc::clone(&arrived);
    let never = move |_: Peer, (): ()| {
        arrives.notify_one();
        std::future::pending::<Result<(), HandlerError>>()
    };
    server.node.on_request("never", never).unwrap();
    let client = dial("client", &server.node).await;
    let mut events = client.events();
    let asked = tokio::spawn(client.request::<_, ()>("server", "never", &()).into_future());
    bounded(arrived.notified()).await;
    let killed = Instant::now();
    let crashed = server.kill();
    let gone = ("server".to_owned(), Direction::Upstream, LeaveReason::ConnectionLost);
    assert_eq!(left(&mut events).await, gone);
    // Faster than the transport's heartbeat could detect it.
    assert!(killed.elapsed() < BEFORE_HEARTBEAT, "{:?}", killed.elapsed());
    let lost = RequestError::PeerLost { peer: crashed.id().clone() };
    assert_eq!(bounded(asked).await.unwrap(), Err(lost));
    let error = bounded(crashed.request::<_, ()>("client", "x", &())).await.unwrap_err();
    assert_eq!(error, RequestError::Stopped, "a dead node's handle reports that it stopped");
    bounded(crashed.stop()).await;
}

/// The listener sends nothing while it waits for a reply, but still detects the crash, with or
/// without queued messages for the dead peer. Other peers are unaffected.
#[tokio::test]
async fn dead_client_is_detected_immediately() {
    for waiting in [0, 2_000] {
        let server = start("server");
        let silent = |id: &str| Node::builder(id).connect(server.address().unwrap());
        let dead = Process::start(silent("dead"));
        let (arrive, arrived) = oneshot::channel();
        let arrive = Arc::new(std::sync::Mutex::new(Some(arrive)));
        let never = move |_: Peer, (): ()| {
            if let Some(arrive) = arrive.lock().unwrap().take() {
                arrive.send(()).unwrap();
            }
            std::future::pending::<Result<(), HandlerError>>()
        };
        dead.node.on_request("never", never).unwrap();
        server.wait_for_peers(&Filter::any(), 1, DEADLINE).await.unwrap();
        let _alive = join(silent("alive"), &server).await;
        let asked = tokio::spawn(server.request::<_, ()>("dead", "never", &()).into_future());
        bounded(arrived).await.unwrap();
        for _ in 0..waiting {
            server.tick_raw("dead", "load", vec![0; 4_096]).unwrap();
        }
        let mut events = server.events();
        let killed = Instant::now();
        // Keep the handle: dropping it would send a goodbye if the runtime were still running.
        let crashed = dead.kill();
        let gone = ("dead".to_owned(), Direction::Downstream, LeaveReason::ConnectionLost);
        assert_eq!(left(&mut events).await, gone);
        let lost = RequestError::PeerLost { peer: crashed.id().clone() };
        assert_eq!(bounded(asked).await.unwrap(), Err(lost));
        assert!(killed.elapsed() < BEFORE_HEARTBEAT, "{:?}", killed.elapsed());
        assert_eq!(server.peers().len(), 1);
    }
}

/// The cause is available both on request and as an event, and is cleared once the link is up.
#[tokio::test]
async fn unlinked_addresses_are_reported_with_a_cause() {
    let (client, server) = pair().await;
    let unknown = "tcp://nobody.invalid:1";
    let own = client.address().unwrap().to_string();
    let spellings = [own.replace("127.0.0.1", "LocalHost"), own.replace("127.0.0.1", "localhost")];
    let listens = describe("node").connect(unknown).connect(server.address().unwrap());
    let node = listens.insecure(true).start().unwrap();
    let mut events = node.events();
    let unlinked = next(&mut events, |event| matches!(event, Event::Unlinked(_))).await;
    let Event::Unlinked(unlinked) = unlinked else { unreachable!() };
    assert_eq!(node.unlinked(), std::slice::from_ref(&unlinked), "the other address is linked");
    assert_eq!(unlinked.address.to_string(), unknown);
    assert!(unlinked.cause.starts_with("unknown host nobody.invalid"), "{}", unlinked.cause);

    // The node's own address is never reported as unlinked, however it is spelled.
    for spelling in spellings.iter().chain([&own]) {
        client.connect(spelling.parse().unwrap()).unwrap();
    }
    bounded(async {
        while !client.unlinked().is_empty() {
            tokio::task::yield_now().await;
        }
    })
    .await;
    let duplicate = describe("client").connect(server.address().unwrap()).start().unwrap();
    let mut events = duplicate.events();
    let unlinked = next(&mut events, |event| matches!(event, Event::Unlinked(_))).await;
    let Event::Unlinked(unlinked) = unlinked else { unreachable!() };
    assert_eq!(unlinked.cause, "refused: another node with this id has joined");
}

/// A restarted process has a new incarnation and the same name.
#[tokio::test]
async fn restarted_client_takes_its_name_back() {
    let server = describe("server").heartbeat(quick()).start().unwrap();
    let client = || describe("client").heartbeat(quick()).connect(server.address().unwrap());
    let first = Process::start(client());
    server.wait_for_peers(&Filter::any(), 1, DEADLINE).await.unwrap();
    let mut events = server.events();
    let _first = first.kill();
    let second = client().start().unwrap();
    bounded(async {
        while let Ok(Some(peer)) = events.next_joined().await {
            if peer.incarnation == second.incarnation() {
                break;
            }
        }
    })
    .await;
    server.on_request("echo", echo).unwrap();
    second.wait_for_peers(&Filter::any(), 1, DEADLINE).await.unwrap();
    assert_eq!(bounded(second.request("server", "echo", &1_u64)).await, Ok(1_u64));
}

async fn refusal(node: &Node) -> RefuseReason {
    let mut events = node.events();
    let refused =
        |event: &Event| matches!(event, Event::Client { event: DialerEvent::Refused { .. }, .. });
    let event = next(&mut events, refused).await;
    let Event::Client { event: DialerEvent::Refused { reason }, .. } = event else {
        panic!("{event:?}");
    };
    reason
}

#[tokio::test]
async fn duplicate_names_and_other_clusters_are_refused() {
    let (client, server) = pair().await;
    let address = server.address().unwrap();
    let duplicate = describe("client").connect(address).start().unwrap();
    assert_eq!(refusal(&duplicate).await, RefuseReason::DuplicateId);
    let foreign = describe("foreign").cluster("other").connect(address).start().unwrap();
    assert_eq!(refusal(&foreign).await, RefuseReason::Cluster);
    let itself = describe("server").connect(address).start().unwrap();
    assert_eq!(refusal(&itself).await, RefuseReason::DuplicateId);
    server.on_request("echo", echo).unwrap();
    assert_eq!(bounded(client.request("server", "echo", &1_u64)).await, Ok(1_u64), "still works");
    assert_eq!(server.peers().len(), 1);
    assert_eq!(server.peers()[0].incarnation, client.incarnation());
}

/// The link is restored automatically, and the new server is a new incarnation of the same peer.
#[tokio::test]
async fn client_reconnects_when_its_server_restarts() {
    let first = Process::start(describe("server"));
    let address = first.node.address().unwrap().clone();
    let client = dial("client", &first.node).await;
    let mut events = client.events();
    let _first = first.kill();
    left(&mut events).await;
    let second = bounded(async {
        loop {
            // The OS may take a moment to release the address.
            match Node::builder("server").bind(&address).start() {
                Ok(node) => return node,
                Err(StartError::Bind(_)) => tokio::task::yield_now().await,
                Err(other) => panic!("{other}"),
            }
        }
    })
    .await;
    second.on_request("echo", echo).unwrap();
    let joined = bounded(events.next_joined()).await.unwrap().unwrap();
    assert_eq!(joined.incarnation, second.incarnation());
    assert_eq!(bounded(client.request("server", "echo", &1_u64)).await, Ok(1_u64));
}

/// Only node handles keep the node alive; requests and event streams do not.
#[tokio::test]
async fn dropping_the_last_handle_stops_the_node() {
    let (client, server) = pair().await;
    let mut events = server.events();
    let mut own = client.events();
    drop(client.clone());
    server.on_request("echo", echo).unwrap();
    assert_eq!(bounded(client.request("server", "echo", &1_u64)).await, Ok(1_u64), "still alive");
    drop(client);
    let gone = ("client".to_owned(), Direction::Downstream, LeaveReason::Goodbye);
    assert_eq!(left(&mut events).await, gone);
    next(&mut own, |event| *event == Event::Stopped).await;
    assert_eq!(bounded(own.next()).await, Ok(None));
}

/// Handlers often hold a handle to their node. Stopping the node must break that reference cycle.
#[tokio::test]
async fn stopped_node_drops_its_handlers() {
    let node = start("node");
    let held = Arc::new(());
    let inner = node.clone();
    let weak = Arc::downgrade(&held);
    node.on_tick("x", move |_: Peer, (): ()| {
        let _uses = (&inner, &held);
        async {}
    })
    .unwrap();
    bounded(node.stop()).await;
    assert!(weak.upgrade().is_none());
    // Shutting down the runtime right after startup causes neither a hang nor a panic.
    let description = describe("short").connect("tcp://127.0.0.1:9");
    let short = Process::start(description).kill();
    bounded(short.stop()).await;
}

/// A goodbye cannot be delivered to a peer that does not read.
#[tokio::test]
async fn stop_does_not_wait_for_a_stalled_peer() {
    let server = start("server");
    let _stalled = Stalled::join("stalled", &server).await;
    bounded(server.wait_for_peers(&Filter::any(), 1, DEADLINE)).await.unwrap();
    let load = vec![0; 16 * 1024];
    bounded(async {
        while server.tick_raw("stalled", "load", load.clone()).is_ok() {
            tokio::task::yield_now().await;
        }
    })
    .await;
    let began = Instant::now();
    bounded(server.stop()).await;
    assert!(began.elapsed() < BEFORE_HEARTBEAT, "{:?}", began.elapsed());
}

/// Nothing else wakes the node: its next ping is ten seconds away.
#[tokio::test]
async fn request_on_a_full_link_times_out_on_time() {
    let stalled = Stalled::start(describe("stalled")).await;
    let client = describe("client").heartbeat(Heartbeat::efficient()).connect(&stalled.address);
    let client = client.start().unwrap();
    client.wait_for_peers(&Filter::any(), 1, DEADLINE).await.unwrap();
    bounded(stalled.joined).await.unwrap();
    let load = vec![0; 16 * 1024];
    let waiting = || client.peers().first().map_or(0, |peer| peer.queued);
    bounded(async {
        let mut seen = 0;
        // Growth over many driver turns shows that the transport accepts no more.
        while seen < 20 {
            client.tick_raw("stalled", "load", load.clone()).ok();
            tokio::task::yield_now().await;
            seen = if waiting() > 4 { seen + 1 } else { 0 };
        }
    })
    .await;
    let after = Duration::from_millis(100);
    let began = Instant::now();
    let late = bounded(client.request_raw("stalled", "x", "").timeout(after)).await.unwrap_err();
    assert_eq!(code(&late), ErrorCode::RequestTimeout, "{late:?}");
    assert!(began.elapsed() < BEFORE_HEARTBEAT, "{:?}", began.elapsed());
}

/// More than a hundred clients of one node, one of which stalls after the handshake.
#[tokio::test]
async fn hundred_clients_are_served_while_one_stalls() {
    const CLIENTS: usize = 105;
    zmesh_transport::transport::libzmq::check_descriptors();
    // All nodes share one thread, so on a busy machine each waits many seconds for its turn.
    let patient = Heartbeat { ghost_timeout: DEADLINE * 4, ..Heartbeat::default() };
    let server = describe("server").heartbeat(patient).start().unwrap();
    server.on_request("echo", echo).unwrap();
    let _stalled = Stalled::join("stalled", &server).await;
    let start_one = |number: usize| {
        let builder = Node::builder(format!("client-{number}")).heartbeat(patient);
        builder.gossip(false).request_timeout(DEADLINE).connect(server.address().unwrap())
    };
    let clients: Vec<Node> =
        (0..CLIENTS).map(|number| start_one(number).start().unwrap()).collect();
    bounded(server.wait_for_peers(&Filter::any(), CLIENTS + 1, DEADLINE)).await.unwrap();
    // Fill the stalled peer's queue, which must not affect the others.
    while server.tick_raw("stalled", "load", vec![0; 16 * 1024]).is_ok() {}
    let (done, mut finished) = mpsc::unbounded_channel();
    for (number, client) in (0_u64..).zip(clients) {
        let done = done.clone();
        tokio::spawn(async move {
            client.wait_for_peers(&Filter::any(), 1, DEADLINE).await.unwrap();
            for round in 0..10 {
                let sent = 100 * number + round;
                assert_eq!(client.request("server", "echo", &sent).await, Ok(sent));
            }
            done.send(client).unwrap();
        });
    }
    drop(done);
    let mut served = Vec::new();
    while let Some(client) = bounded(finished.recv()).await {
        served.push(client);
    }
    assert_eq!(served.len(), CLIENTS, "a client failed");
}
