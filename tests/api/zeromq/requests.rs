//! REQ and DEALER sockets that call subjects, the store and the log.

use std::sync::Arc;

use tokio::sync::Semaphore;
use zmesh::testing::TestCluster;
use zmesh::{HandlerError, Node, Peer};
use zmesh_mesh::internals::*;
use zmesh_testkit::waiting::until;

use super::{Port, error};

async fn sum(_: Peer, numbers: Vec<u64>) -> Result<u64, HandlerError> {
    Ok(numbers.iter().sum())
}

/// Serves `math.sum`, and `gate`, which replies once it gets a permit. Each call of `gate` adds a
/// permit to the second result.
fn serve(node: &Node) -> [Arc<Semaphore>; 2] {
    node.on_request("math.sum", sum).unwrap();
    let semaphores = [(); 2].map(|()| Arc::new(Semaphore::new(0)));
    let shared = semaphores.clone();
    let wait = move |_: Peer, number: u64| {
        let [gate, arrived] = shared.clone();
        async move {
            arrived.add_permits(1);
            gate.acquire().await.unwrap().forget();
            Ok::<_, HandlerError>(number)
        }
    };
    node.on("gate").concurrent(8).request(wait).unwrap();
    semaphores
}

#[tokio::test(flavor = "multi_thread")]
async fn req_calls_a_typed_handler_on_another_node_with_json() {
    let port = Port::start();
    let other = port.neighbor().await;
    serve(&other.node);
    let client = port.socket(zmq::REQ);
    until("it is served", async || (client.ask("math.sum|[1,2,3]") == "OK|6").then_some(())).await;
    for (request, expected) in [
        ("math.sum|oops", "INVALID_PAYLOAD none"),
        ("math.product|[]", "NO_HANDLER none"),
        ("_kv.command|", "INVALID_SUBJECT none"),
        ("gate|1|50ms", "REQUEST_TIMEOUT unknown"),
    ] {
        assert_eq!(error(&client.ask(request)), expected, "{request}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn dealer_gets_replies_in_order_unless_routing_frames_identify_them() {
    let port = Port::start();
    let [gate, _] = serve(&port.node);
    let dealer = port.socket(zmq::DEALER);
    ["gate|1", "|math.sum|[2]", "a|b||math.sum|[3]"].iter().for_each(|it| dealer.send(it));
    assert_eq!(dealer.receive(), "a|b||OK|3");
    gate.add_permits(1);
    assert_eq!([dealer.receive(), dealer.receive()], ["OK|1", "|OK|2"]);
    (0..600).for_each(|number| dealer.send(&format!("math.sum|[{number}]")));
    (0..600).for_each(|number| assert_eq!(dealer.receive(), format!("OK|{number}")));
}

#[tokio::test(flavor = "multi_thread")]
async fn relaxed_req_is_not_held_up_by_the_request_that_it_abandoned() {
    let port = Port::start();
    serve(&port.node);
    let client = port.socket_with(zmq::REQ, |it| {
        it.set_req_relaxed(true).and_then(|()| it.set_req_correlate(true))
    });
    client.send("gate|1");
    assert_eq!(client.ask("math.sum|[2]"), "OK|2");
}

#[tokio::test(flavor = "multi_thread")]
async fn oversized_request_is_answered_before_the_disconnect() {
    let port = Port::start();
    serve(&port.node);
    let client = port.socket(zmq::REQ);
    let reply = client.ask(&format!("math.sum|{}", "x".repeat(17 << 20)));
    assert_eq!(error(&reply), "PAYLOAD_TOO_LARGE none");
    let is_closed = || port.server.traffic().connections() == 0;
    let is_free = || port.node.budget().usage(zmesh_base::memory::Priority::Request).used == 0;
    drop(client);
    until("the memory is released", async || (is_closed() && is_free()).then_some(())).await;
}

/// A REQ socket without a reply would wait forever.
#[tokio::test(flavor = "multi_thread")]
async fn stopping_port_answers_every_request_that_it_has_read() {
    let port = Port::start();
    let [_gate, arrived] = serve(&port.node);
    let dealer = port.socket(zmq::DEALER);
    ["gate|1", "math.sum|[]"].iter().for_each(|request| dealer.send(request));
    assert_eq!(dealer.ask("id||math.sum|[]"), "id||OK|0");
    drop(arrived.acquire().await);
    port.server.stop().await;
    let errors = [(); 2].map(|()| error(&dealer.receive()));
    assert_eq!(errors, ["SHUTTING_DOWN unknown", "SHUTTING_DOWN none"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn store_and_log_are_served_by_a_node_without_a_replica() {
    let cluster = TestCluster::builder(1).log_groups(1).start().await.unwrap();
    cluster.kv().state().await.unwrap();
    let port = Port::with(Node::builder("port").connect(cluster.node(0).address().unwrap()));
    let client = port.socket(zmq::REQ);
    let reader = port.socket(zmq::REQ);
    for write in ["set|a/1|", "create|a/2|x|1h", "swap|a/2|x|y", "set|b|z", "delete|b"] {
        let reply = client.ask(&format!("zmesh.kv.{write}"));
        assert!(reply.strip_prefix("OK|").is_some_and(|it| it.parse::<u64>().is_ok()), "{reply}");
    }
    reader.send("zmesh.log.read|orders|0|1m");
    for (request, reply) in [
        ("zmesh.kv.get|a/2", "OK|y"),
        ("zmesh.kv.add|0|-5", "OK|-5"),
        ("zmesh.kv.list|a/", "OK|a/1||a/2|y"),
        ("zmesh.kv.list|a/|", "OK|a/1||a/2|y"),
        ("zmesh.kv.list|a/|a/1", "OK|a/2|y"),
        ("zmesh.kv.list|a/|c", "OK"),
        ("zmesh.log.append|orders|x", "OK|0"),
        ("zmesh.log.append|orders|y|z", "OK|1"),
        ("zmesh.log.read|orders|first", "OK|0|x|1|y|2|z"),
        ("zmesh.log.read|orders|2", "OK|2|z"),
        ("zmesh.log.read|orders|end|10ms", "OK"),
    ] {
        assert_eq!(client.ask(request), reply, "{request}");
    }
    assert!(reader.receive().starts_with("OK|0|x"));
    for (request, expected) in [
        ("zmesh.kv.get|b", "NOT_FOUND none"),
        ("zmesh.kv.create|a/1|x", "CAS_FAILED none"),
        ("zmesh.kv.swap|a/2|x|z", "CAS_FAILED none"),
        ("zmesh.log.read|other|0", "TOPIC_UNKNOWN none"),
    ] {
        assert_eq!(error(&client.ask(request)), expected, "{request}");
    }
}
