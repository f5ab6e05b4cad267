//! Who may connect: CURVE, the allow-list, and loopback.

use zmesh::keys::{AllowList, Allowed, KeyPair, Role};
use zmesh::{Node, NodeId};
use zmesh_ports::tcp::Server;
use zmesh_testkit::waiting::until;

use super::{Port, Socket};

fn pair(seed: u8) -> KeyPair {
    KeyPair::from_secret(&[seed; 32]).unwrap()
}

/// Starts a port with the key 1 that allows the key 2.
fn start() -> Port {
    let mut allowed = AllowList::default();
    let node = NodeId::new("client").unwrap();
    allowed.insert(pair(2).public(), Allowed { node, role: Role::Client, until: None });
    Port::with(Node::builder("port").keys(pair(1)).allow(allowed))
}

fn use_key(socket: &zmq::Socket, seed: u8) -> zmq::Result<()> {
    socket.set_curve_secretkey(&[seed; 32])?;
    socket.set_curve_publickey(pair(seed).public().as_bytes())?;
    socket.set_curve_serverkey(pair(1).public().as_bytes())
}

/// Connects a socket that publishes a message, and returns the result of its handshake.
fn handshake(port: &Port, key: Option<u8>) -> zmq::SocketEvent {
    use zmq::SocketEvent as Event;
    let results = [
        Event::HANDSHAKE_FAILED_AUTH,
        Event::HANDSHAKE_FAILED_NO_DETAIL,
        Event::HANDSHAKE_FAILED_PROTOCOL,
        Event::HANDSHAKE_SUCCEEDED,
    ];
    let address = format!("inproc://{key:?}");
    let monitor = port.context.socket(zmq::PAIR).unwrap();
    let socket = port.socket_with(zmq::PUSH, |socket| {
        socket.monitor(&address, results.iter().map(|it| i32::from(it.to_raw())).sum())?;
        monitor.connect(&address)?;
        key.map_or(Ok(()), |key| use_key(socket, key))
    });
    let _maybe_closed = socket.0.send("a", zmq::DONTWAIT);
    let event = monitor.recv_multipart(0).unwrap().remove(0);
    // Without a reader, another event would block libzmq.
    socket.0.monitor(&format!("{address}-none"), 0).unwrap();
    #[expect(clippy::host_endian_bytes, reason = "libzmq uses host byte order here")]
    Event::from_raw(u16::from_ne_bytes([event[0], event[1]]))
}

#[tokio::test(flavor = "multi_thread")]
async fn socket_without_an_allowed_key_is_refused() {
    let port = start();
    assert_eq!(handshake(&port, Some(3)), zmq::SocketEvent::HANDSHAKE_FAILED_AUTH);
    assert_ne!(handshake(&port, None), zmq::SocketEvent::HANDSHAKE_SUCCEEDED);
    assert_eq!(port.node.publications().published, 0);
    assert_eq!(handshake(&port, Some(2)), zmq::SocketEvent::HANDSHAKE_SUCCEEDED);
}

#[tokio::test(flavor = "multi_thread")]
async fn allowed_key_is_served_until_it_is_revoked() {
    let port = start();
    let [client, subscriber, publisher]: [Socket; 3] =
        [zmq::REQ, zmq::SUB, zmq::XPUB].map(|kind| port.socket_with(kind, |it| use_key(it, 2)));
    subscriber.0.set_subscribe(b"a").unwrap();
    until("it has subscribed", async || port.node.subscribers().pop()).await;
    let large = format!("a|{}", "x".repeat(100_000));
    assert_eq!(client.ask(&format!("zmesh.publish|{large}")), "OK|1");
    assert_eq!(publisher.receive(), "\u{1}");
    publisher.send("a|small");
    assert!(subscriber.receive() == large && subscriber.receive() == "a|small");
    port.node.allow(AllowList::default());
    let is_closed = || port.server.traffic().connections() == 0;
    until("the sockets are disconnected", async || is_closed().then_some(())).await;
}

#[tokio::test]
async fn node_without_keys_serves_only_loopback() {
    let node = Node::builder("port").insecure(true).start().unwrap();
    let error = Server::zeromq(&node, None, &"tcp://0.0.0.0:0".parse().unwrap()).unwrap_err();
    assert!(error.to_string().contains("requires a node with keys"), "{error}");
}
