//! REP and DEALER sockets that serve subjects.

use std::collections::BTreeSet;

use zmesh_mesh::internals::*;
use zmesh_testkit::waiting::until;

use super::{Port, Socket, error};

/// A worker. Its test receives the calls, and replies.
struct Worker {
    socket: Socket,
    subjects: String,
}

/// The envelope of a call, which is empty on a REP socket.
type Envelope = Vec<Vec<u8>>;

impl Worker {
    async fn join(port: &Port, kind: zmq::SocketType, subjects: &str) -> Self {
        Self::join_via(port, port, kind, subjects).await
    }

    /// Connects a worker to `port`, and waits until a client of `caller` reaches it.
    async fn join_via(port: &Port, caller: &Port, kind: zmq::SocketType, subjects: &str) -> Self {
        let socket = port.socket_with(kind, |socket| socket.set_identity(b"zmesh.worker-1"));
        let own = format!("worker.{}", port.node.unique_id());
        let worker = Self { socket, subjects: format!("{subjects} {own}") };
        let client = caller.socket(zmq::REQ);
        client.send(&own);
        until("the worker has joined", async || {
            if let Some((envelope, _)) = worker.poll() {
                worker.reply(envelope, "joined");
            }
            let reply = (client.0.poll(zmq::POLLIN, 0).unwrap() > 0).then(|| client.receive())?;
            (reply == "OK|joined").then_some(()).or_else(|| {
                client.send(&own);
                None
            })
        })
        .await;
        worker
    }

    /// Returns a call, if one has arrived, and answers the question for its subjects.
    fn poll(&self) -> Option<(Envelope, String)> {
        let mut envelope = self.socket.0.recv_multipart(zmq::DONTWAIT).ok()?;
        let call = String::from_utf8(envelope.split_off(envelope.len() - 2).join(&b'|')).unwrap();
        if call != "zmesh.subjects|" {
            return Some((envelope, call));
        }
        self.reply(envelope, &self.subjects);
        None
    }

    async fn next(&self) -> (Envelope, String) {
        until("a call arrives", async || self.poll()).await
    }

    fn reply(&self, mut envelope: Envelope, reply: &str) {
        envelope.extend(reply.split('|').map(Vec::from));
        self.socket.0.send_multipart(envelope, 0).unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn worker_that_is_busy_elsewhere_leaves_calls_to_a_free_one() {
    let port = Port::start();
    // It does not read its socket, as during a call from another node.
    let _busy = Worker::join(&port, zmq::REP, "a").await;
    let free = Worker::join(&port, zmq::REP, "a").await;
    let client = port.socket(zmq::REQ);
    tokio::time::sleep(std::time::Duration::from_millis(100)).await;
    for _ in 0..4 {
        client.send("a|1");
        free.reply(free.next().await.0, "2");
        assert_eq!(client.receive(), "OK|2");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn rust_calls_a_rep_worker_with_values() {
    let port = Port::start();
    let worker = Worker::join(&port, zmq::REP, "math.*").await;
    let node = port.node.clone();
    let call = tokio::spawn(async move { node.call::<_, u64>("math.sum", &[1, 2]).await });
    let (envelope, request) = worker.next().await;
    assert_eq!(request, "math.sum|[1,2]");
    worker.reply(envelope, "3");
    assert_eq!(call.await.unwrap().unwrap(), 3);
}

#[tokio::test(flavor = "multi_thread")]
async fn replies_and_errors_of_a_worker_reach_the_caller() {
    let port = Port::start();
    let worker = Worker::join(&port, zmq::REP, "a").await;
    let client = port.socket(zmq::REQ);
    let answered_with = async |reply: &str| {
        client.send("a|1");
        worker.reply(worker.next().await.0, reply);
        client.receive()
    };
    for reply in ["2", "OK|2", "a|2"] {
        assert_eq!(answered_with(reply).await, "OK|2");
    }
    for (reply, expected) in [
        ("ERROR|no stock", "HANDLER_ERROR unknown"),
        ("INVALID_PAYLOAD|no stock", "INVALID_PAYLOAD none"),
        ("sorry|no stock", "HANDLER_ERROR unknown"),
    ] {
        let reply = answered_with(reply).await;
        assert!(error(&reply) == expected && reply.contains("no stock"), "{reply}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn dealer_worker_answers_concurrent_calls_in_any_order() {
    let port = Port::start();
    let worker = Worker::join(&port, zmq::DEALER, "a concurrency=2").await;
    let client = port.socket(zmq::DEALER);
    ["1||a|1", "2||a|2"].iter().for_each(|request| client.send(request));
    let calls = [worker.next().await, worker.next().await];
    for (envelope, call) in calls.into_iter().rev() {
        worker.reply(envelope, &call);
        assert_eq!(client.receive(), format!("{0}||OK|{0}", &call[2..]));
    }
}

/// The second worker is on the same node, and then on another.
#[tokio::test(flavor = "multi_thread")]
async fn worker_that_hangs_and_dies_costs_only_the_call_that_it_received() {
    for is_remote in [false, true] {
        let port = Port::start();
        let other = port.neighbor().await;
        let first = Worker::join(&port, zmq::REP, "a first").await;
        let client = port.socket(zmq::DEALER);
        let second = if is_remote { &other } else { &port };
        let second = Worker::join_via(second, &port, zmq::REP, "a").await;
        client.send("0||first|0");
        first.next().await;
        (1..10).for_each(|number| client.send(&format!("{number}||a|{number}")));
        let (envelope, call) = second.next().await;
        drop(first);
        second.reply(envelope, &call);
        for _ in 0..8 {
            let (envelope, call) = second.next().await;
            second.reply(envelope, &call);
        }
        let replies: BTreeSet<_> = (0..10).map(|_| client.receive()).collect();
        for (number, reply) in replies.iter().enumerate() {
            if number == 0 {
                assert_eq!(error(&reply[3..]), "PEER_LOST unknown")
            } else {
                assert_eq!(*reply, format!("{number}||OK|{number}"))
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn call_that_no_worker_takes_fails_without_effect_and_is_never_sent() {
    let port = Port::start();
    let worker = Worker::join(&port, zmq::REP, "a").await;
    let other = Worker::join(&port, zmq::REP, "a b").await;
    let [first, second] = [zmq::DEALER, zmq::REQ].map(|kind| port.socket(kind));
    first.send("1||b|1");
    other.next().await;
    first.send("2||a|1");
    let (envelope, _) = worker.next().await;
    assert_eq!(error(&second.ask("a|2|2s")), "BUSY none");
    worker.reply(envelope, "done");
    second.send("a|3");
    assert_eq!(worker.next().await.1, "a|3");
}

#[tokio::test(flavor = "multi_thread")]
async fn worker_can_leave_under_steady_traffic() {
    let port = Port::start();
    let mut worker = Worker::join(&port, zmq::REP, "a").await;
    let client = port.socket(zmq::REQ);
    worker.subjects.clear();
    client.send("a|1");
    let refusal = until("the worker has left", async || {
        if let Some((envelope, _)) = worker.poll() {
            worker.reply(envelope, "2");
        }
        let reply = (client.0.poll(zmq::POLLIN, 0).unwrap() > 0).then(|| client.receive())?;
        if reply == "OK|2" {
            client.send("a|1");
            return None;
        }
        Some(error(&reply))
    });
    assert!(refusal.await.ends_with(" none"));
}

#[tokio::test(flavor = "multi_thread")]
async fn stopping_port_waits_for_the_reply_of_a_worker() {
    let port = Port::start();
    let worker = Worker::join(&port, zmq::REP, "a").await;
    let node = port.node.clone();
    let call = tokio::spawn(async move { node.call::<_, u64>("a", &1).await });
    let (envelope, _) = worker.next().await;
    let address = port.server.address();
    let stopped = tokio::spawn(port.server.stop());
    until("the port stops", async || tokio::net::TcpStream::connect(address).await.err()).await;
    worker.reply(envelope, "2");
    assert_eq!(call.await.unwrap().unwrap(), 2);
    stopped.await.unwrap();
}
