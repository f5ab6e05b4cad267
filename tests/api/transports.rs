//! Nodes on both transports, in all four combinations, using only the public API.

use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use zmesh::route::Filter;
use zmesh::transport::Kind;
use zmesh::transport::memory::Network;
use zmesh::{
    Address, Builder, Event, HandlerError, Heartbeat, LeaveReason, Node, Peer, RequestError,
};

/// Upper bound for any wait; reaching it indicates a bug.
const DEADLINE: Duration = Duration::from_secs(30);

const KINDS: [Kind; 2] = [Kind::Libzmq, Kind::Native];

fn describe(id: &str, kind: Kind) -> Builder {
    Node::builder(id).transport_kind(kind).gossip(false).request_timeout(DEADLINE)
}

async fn echo(_from: Peer, text: String) -> Result<String, HandlerError> {
    Ok(text)
}

/// A server, and a client that has dialed it.
async fn pair(server: Kind, client: Kind) -> (Node, Node) {
    let server = describe("server", server).bind("tcp://127.0.0.1:0").start().unwrap();
    server.on_request("echo", echo).unwrap();
    let client = describe("client", client).connect(server.address().unwrap()).start().unwrap();
    client.wait_for_peers(&Filter::any().up(), 1, DEADLINE).await.unwrap();
    (server, client)
}

/// Nodes interoperate regardless of their transports.
#[tokio::test]
async fn requests_are_answered_between_all_transports() {
    for server in KINDS {
        for client in KINDS {
            let (_server, client) = pair(server, client).await;
            for bytes in [0_usize, 64, 1_024, 100_000, 4 << 20] {
                let sent = "x".repeat(bytes);
                let reply: String = client.request("server", "echo", &sent).await.unwrap();
                assert!(reply == sent, "{bytes} bytes between {client:?}");
            }
        }
    }
}

/// No complete message arrives in either direction for a minute, yet neither end times out the
/// other.
#[tokio::test(start_paused = true)]
async fn large_messages_over_a_slow_link_count_as_activity() {
    let network = Network::new(1);
    let describe = |id: &str| {
        let transport = network.transport(zmesh_transport::transport::Options::default());
        Node::builder(id).transport(transport).request_timeout(DEADLINE * 10)
    };
    let server = describe("server").bind("tcp://127.0.0.1:0").start().unwrap();
    server.on_request("echo", echo).unwrap();
    let client = describe("client").connect(server.address().unwrap()).start().unwrap();
    client.wait_for_peers(&Filter::any().up(), 1, DEADLINE).await.unwrap();
    network.set_rate(100_000);
    let sent = "x".repeat(6_000_000);
    let begun = tokio::time::Instant::now();
    let reply: String = client.request("server", "echo", &sent).await.unwrap();
    assert!(reply == sent);
    assert!(begun.elapsed() >= Duration::from_secs(120), "{:?}", begun.elapsed());
}

/// Starts a proxy to `to` that forwards `bytes_per_second` in each direction.
async fn slow_proxy(to: &Address, bytes_per_second: u32) -> Address {
    let to = to.to_string().trim_start_matches("tcp://").to_owned();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = format!("tcp://{}", listener.local_addr().unwrap()).parse().unwrap();
    tokio::spawn(async move {
        while let Ok((client, _)) = listener.accept().await {
            let server = TcpStream::connect(&to).await.unwrap();
            let (client_in, client_out) = client.into_split();
            let (server_in, server_out) = server.into_split();
            tokio::spawn(trickle(client_in, server_out, bytes_per_second));
            tokio::spawn(trickle(server_in, client_out, bytes_per_second));
        }
    });
    address
}

async fn trickle(mut from: OwnedReadHalf, mut to: OwnedWriteHalf, bytes_per_second: u32) {
    let mut bytes = vec![0; 16 * 1024];
    while let Ok(read @ 1..) = from.read(&mut bytes).await {
        tokio::time::sleep(Duration::from_secs(read as u64) / bytes_per_second).await;
        if to.write_all(&bytes[..read]).await.is_err() {
            return;
        }
    }
}

/// libzmq delivers only complete messages, so nodes that use it request large ones in parts.
#[tokio::test]
async fn large_message_may_take_longer_than_the_ghost_timeout() {
    let ghost_timeout = Duration::from_secs(1);
    let ping_interval = ghost_timeout / 4;
    let heartbeat = Heartbeat { ping_interval, ghost_timeout, ..Heartbeat::default() };
    let pairs = KINDS.map(|server| KINDS.map(|client| (server, client))).concat();
    let pairs = pairs.into_iter().map(|(server, client)| async move {
        let server = describe("server", server).heartbeat(heartbeat).bind("tcp://127.0.0.1:0");
        let server = server.start().unwrap();
        server.serve("echo", echo).unwrap();
        let proxy = slow_proxy(server.address().unwrap(), 500_000).await;
        let client =
            describe("client", client).heartbeat(heartbeat).connect(proxy).start().unwrap();
        client.wait_for_peers(&Filter::any().up(), 1, DEADLINE).await.unwrap();
        let sent = "x".repeat(1_500_000);
        let begun = tokio::time::Instant::now();
        let reply: Result<String, RequestError> = client.request("server", "echo", &sent).await;
        assert!(reply.unwrap() == sent);
        assert!(begun.elapsed() > 4 * ghost_timeout, "{:?}", begun.elapsed());
    });
    let pairs: Vec<_> = pairs.map(tokio::spawn).collect();
    for pair in pairs {
        pair.await.unwrap();
    }
}

/// A peer that vanishes without a goodbye is detected by the closed connection, not by a timeout.
#[tokio::test]
async fn lost_server_is_detected_immediately() {
    for server in KINDS {
        for client in KINDS {
            let thread = tokio::runtime::Runtime::new().unwrap();
            let lost = thread.spawn(async move {
                let node = describe("server", server).bind("tcp://127.0.0.1:0").start().unwrap();
                (node.address().unwrap().clone(), node)
            });
            let (address, _node) = lost.await.unwrap();
            let client = describe("client", client).connect(address).start().unwrap();
            client.wait_for_peers(&Filter::any().up(), 1, DEADLINE).await.unwrap();
            let mut events = client.events();
            thread.shutdown_background();
            let left = tokio::time::timeout(Duration::from_secs(2), async {
                loop {
                    if let Ok(Some(Event::PeerLeft { reason, .. })) = events.next().await {
                        return reason;
                    }
                }
            });
            // Faster than any heartbeat could detect it.
            let reason = left.await.expect("the loss is detected immediately");
            assert_eq!(reason, LeaveReason::ConnectionLost);
        }
    }
}

/// Messages sent before a stop arrive, followed by the goodbye: a dropped transport must leave
/// nothing in its buffers.
#[tokio::test]
async fn messages_of_a_stopping_node_arrive_before_its_goodbye() {
    const TICKS: u64 = 1_000;
    for server in KINDS {
        for client in KINDS {
            let (server, client) = pair(server, client).await;
            let (sender, mut ticks) = tokio::sync::mpsc::unbounded_channel();
            let count = move |_from: Peer, number: u64| {
                // The receiver is dropped at the end of the test.
                let _ = sender.send(number);
                async {}
            };
            server.on_tick("count", count).unwrap();
            let mut events = server.events();
            (0..TICKS).for_each(|number| client.tick("server", "count", &number).unwrap());
            client.stop().await;
            let left = tokio::time::timeout(DEADLINE, async {
                loop {
                    if let Ok(Some(Event::PeerLeft { reason, .. })) = events.next().await {
                        return reason;
                    }
                }
            });
            assert_eq!(left.await.expect("the client leaves"), LeaveReason::Goodbye);
            let arrived: Vec<u64> = std::iter::from_fn(|| ticks.try_recv().ok()).collect();
            assert_eq!(arrived, Vec::from_iter(0..TICKS));
        }
    }
}
