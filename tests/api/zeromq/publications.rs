//! PUB, PUSH and SUB sockets.

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;
use zmesh::Node;
use zmesh::publish::OnSlow;
use zmesh_testkit::waiting::{DEADLINE, until};

use super::Port;

/// Waits until `node` publishes to exactly these patterns.
async fn until_subscribed(node: &Node, patterns: &[&str]) {
    until("the subscriptions are known", async || {
        let mut known: Vec<_> = node.subscribers().into_iter().map(|it| it.pattern).collect();
        known.sort();
        (known == patterns).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn sub_receives_each_subject_with_its_prefixes_once_and_in_order() {
    let port = Port::start();
    let other = port.neighbor().await;
    let subscriber = port.socket(zmq::SUB);
    for prefix in ["a.b", "a.b.c.", "z"] {
        subscriber.0.set_subscribe(prefix.as_bytes()).unwrap();
    }
    until_subscribed(&other.node, &[">", "a.>", "a.b.c.>"]).await;
    for (subject, copies) in [("a.b.c.d", 2), ("a.c", 0), ("a.bc", 1), ("y", 0), ("zz", 1)] {
        assert_eq!(other.node.publish(subject, &[1, 2]).await.unwrap(), copies, "{subject}");
    }
    assert_eq!([(); 3].map(|()| subscriber.receive()), ["a.b.c.d|[1,2]", "a.bc|[1,2]", "zz|[1,2]"]);
    subscriber.0.set_unsubscribe(b"a.b").unwrap();
    until_subscribed(&other.node, &[">", "a.b.c.>"]).await;
    other.node.publish_raw("a.b.c.d", "raw").await.unwrap();
    assert_eq!(subscriber.receive(), "a.b.c.d|raw");
    drop(subscriber);
    until_subscribed(&other.node, &[]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn pub_and_push_publish_and_outlive_an_invalid_message() {
    let port = Port::start();
    let mut messages = port.node.subscribe("a.*").echo().await.unwrap();
    for kind in [zmq::XPUB, zmq::PUSH] {
        let socket = port.socket(kind);
        if kind == zmq::XPUB {
            assert_eq!(socket.receive(), "\u{1}");
        }
        ["a.b|1", "not a subject|0", "a.c|2"].iter().for_each(|it| socket.send(it));
        for expected in [("a.b", 1), ("a.c", 2)] {
            let message = timeout(DEADLINE, messages.next()).await.unwrap().unwrap().unwrap();
            assert_eq!((message.subject(), message.decode::<u8>().unwrap()), expected);
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn publications_of_one_frame_or_many_arrive_as_they_were_sent() {
    let port = Port::start();
    let subscriber = port.socket_with(zmq::SUB, |it| it.set_subscribe(b"oslo 1"));
    subscriber.0.set_subscribe(b"rome").unwrap();
    until_subscribed(&port.node, &[">", ">"]).await;
    let publisher = port.socket(zmq::PUSH);
    ["oslo 2", "oslo 12 km/h", "rome|a||bc"].iter().for_each(|it| publisher.send(it));
    assert_eq!([(); 2].map(|()| subscriber.receive()), ["oslo 12 km/h", "rome|a||bc"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn slow_sub_loses_its_oldest_messages_and_each_is_counted() {
    let port = Port::with(Node::builder("port").memory_max(32 << 20));
    let subscriber =
        port.socket_with(zmq::SUB, |it| it.set_rcvhwm(1).and_then(|()| it.set_subscribe(b"a.")));
    until_subscribed(&port.node, &["a.>"]).await;
    let payload = bytes::Bytes::from(vec![b'x'; 50_000]);
    for number in 0..1_000 {
        port.node.publish_raw(&format!("a.{number}"), payload.clone()).await.unwrap();
    }
    let mut received = 1;
    while !subscriber.receive().starts_with("a.999|") {
        received += 1;
    }
    assert!(received < 1_000);
    assert_eq!(received + port.node.publications().missed, 1_000);
}

/// Its own pings wait behind its messages, so without pongs it would disconnect.
#[tokio::test(flavor = "multi_thread")]
async fn push_with_heartbeats_gets_pongs_while_a_subscriber_blocks_it() {
    let port = Port::start();
    let subscribe =
        port.node.subscribe("a").echo().queue(1, 1 << 20).on_slow(OnSlow::Block(DEADLINE));
    let mut messages = subscribe.await.unwrap();
    let mut push = TcpStream::connect(port.server.address()).await.unwrap();
    let greeting = b"\xff\0\0\0\0\0\0\0\0\x7f\x03\x01NULL";
    let ready = b"\x04\x1a\x05READY\x0bSocket-Type\0\0\0\x04PUSH";
    push.write_all(&[&greeting[..], &[0; 48], ready].concat()).await.unwrap();
    let mut head = [0; 66];
    push.read_exact(&mut head).await.unwrap();
    push.read_exact(&mut vec![0; head[65].into()]).await.unwrap();

    push.write_all(b"\x04\x08\x04PING\0\0c").await.unwrap();
    expect(&mut push, b"\x04\x06\x04PONGc").await;
    push.write_all(&b"\x01\x01a\x00\x011".repeat(100)).await.unwrap();
    expect(&mut push, &b"\x04\x05\x04PONG".repeat(2)).await;
    for _ in 0..100 {
        timeout(DEADLINE, messages.next()).await.unwrap().unwrap().unwrap();
    }
}

/// Connects without libzmq, as a socket of this type that speaks ZMTP 3.0.
async fn connect_as(port: &Port, kind: &[u8; 3]) -> TcpStream {
    let mut stream = TcpStream::connect(port.server.address()).await.unwrap();
    let greeting = b"\xff\0\0\0\0\0\0\0\0\x7f\x03\x00NULL";
    let ready = b"\x04\x19\x05READY\x0bSocket-Type\0\0\0\x03";
    stream.write_all(&[&greeting[..], &[0; 48], ready, kind].concat()).await.unwrap();
    let mut head = [0; 66];
    stream.read_exact(&mut head).await.unwrap();
    stream.read_exact(&mut vec![0; head[65].into()]).await.unwrap();
    stream
}

async fn expect(stream: &mut TcpStream, expected: &[u8]) {
    let mut received = vec![0; expected.len()];
    timeout(DEADLINE, stream.read_exact(&mut received)).await.unwrap().unwrap();
    assert_eq!(received, expected);
}

#[tokio::test(flavor = "multi_thread")]
async fn subscriptions_of_zmtp_3_0_are_messages_and_pings_are_answered() {
    let port = Port::start();
    let mut subscriber = connect_as(&port, b"SUB").await;
    subscriber.write_all(b"\x00\x03\x01a.\x04\x08\x04PING\0\0c").await.unwrap();
    expect(&mut subscriber, b"\x04\x06\x04PONGc").await;
    let mut publisher = connect_as(&port, b"PUB").await;
    expect(&mut publisher, b"\x00\x01\x01").await;
    publisher.write_all(b"\x01\x03a.b\x00\x011").await.unwrap();
    expect(&mut subscriber, b"\x01\x03a.b\x00\x011").await;
    subscriber.write_all(b"\x00\x03\x00a.").await.unwrap();
    until_subscribed(&port.node, &[]).await;
}
