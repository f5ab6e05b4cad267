//! NATS requests that reach handlers, and calls that reach NATS clients.

use std::time::Duration;

use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};
use zmesh::call::Sender;
use zmesh::{ErrorCode, HandlerError, Node, Peer};
use zmesh_testkit::waiting::DEADLINE;

use super::Port;

async fn sum(_: Peer, numbers: Vec<u64>) -> Result<u64, HandlerError> {
    match numbers[..] {
        [] => Err(HandlerError::new(ErrorCode::Other(0x8000 + 409), "no numbers")),
        _ => Ok(numbers.iter().sum()),
    }
}

async fn count(_: Peer, to: u32, replies: Sender<u32>) -> Result<(), HandlerError> {
    for number in 1..=to {
        replies.send(&number).await?;
    }
    Ok(())
}

#[tokio::test]
async fn a_request_calls_a_handler_of_another_node() {
    let port = Port::start();
    let other = port.neighbor("other").await;
    other.node.serve("math.sum", sum).unwrap();
    other.node.serve_stream("math.count", count).unwrap();
    other.node.announced().await;
    let mut monitor = other.client("SUB math.sum 1|").await;
    let mut client = port.client("SUB _INBOX.a 1|").await;
    client.send("PUB math.sum _INBOX.a 5|[1,2]|").await;
    assert_eq!(client.receive().await, "MSG _INBOX.a 1 1|3");
    assert_eq!(monitor.receive().await, "MSG math.sum 1 _INBOX.a 5|[1,2]");
    assert_eq!(monitor.run("").await, [""; 0], "it is reached once");

    client.send("PUB math.count _INBOX.a 1|2|").await;
    let refusal = client.receive().await;
    assert!(refusal.contains("Zmesh-Error: REFUSED"), "{refusal}");
    client.send("HPUB math.count _INBOX.a 32 33|NATS/1.0|Zmesh-Stream: true||2|").await;
    assert_eq!(client.receive().await, "MSG _INBOX.a 1 1|1");
    assert_eq!(client.receive().await, "MSG _INBOX.a 1 1|2");
    for (payload, error) in
        [("2|[]", "no numbers|Nats-Service-Error-Code: 409"), ("1|x", "Code: 400")]
    {
        client.send(&format!("PUB math.sum _INBOX.a {payload}|")).await;
        let reply = client.receive().await;
        assert!(reply.contains("|Nats-Service-Error: ") && reply.contains(error), "{reply}");
    }
}

/// Sends a call immediately.
fn call(node: &Node, subject: &str) -> tokio::task::JoinHandle<Result<u64, zmesh::RequestError>> {
    tokio::spawn(node.call(subject, &[1, 2]).into_future())
}

#[tokio::test]
async fn a_call_reaches_a_member_of_a_queue_group_and_gets_its_errors() {
    let port = Port::start();
    let other = port.neighbor("other").await;
    let mut worker = port.client("SUB math.* g 1|").await;
    let reply = call(&other.node, "math.sum");
    assert_eq!(worker.answer("3").await, "math.sum");
    assert_eq!(reply.await.unwrap().unwrap(), 3);

    let reply = call(&other.node, "math.sum");
    let request = worker.receive().await;
    assert!(request.ends_with(" 5|[1,2]"), "{request}");
    let block = "NATS/1.0|Nats-Service-Error: no|Nats-Service-Error-Code: 404||";
    worker.send(&format!("HPUB {} 66 66|{block}|", request.split(' ').nth(3).unwrap())).await;
    assert_eq!(reply.await.unwrap().unwrap_err().code(), ErrorCode::Other(0x8000 + 404));

    let reply = call(&other.node, "math.sum");
    worker.receive().await;
    drop(worker);
    assert_eq!(reply.await.unwrap().unwrap_err().code(), ErrorCode::PeerLost);
}

#[tokio::test]
async fn a_monitor_swallows_no_call() {
    let port = Port::start();
    let other = port.neighbor("other").await;
    let _monitor = port.client("SUB math.a 1|").await;
    let mut plain = other.client("SUB > 1|").await;
    let reply = call(&port.node, "math.a");
    plain.answer("7").await;
    assert_eq!(reply.await.unwrap().unwrap(), 7);
    other.node.serve("math.*", sum).unwrap();
    other.node.announced().await;
    assert_eq!(call(&port.node, "math.a").await.unwrap().unwrap(), 3);
}

#[tokio::test]
async fn a_call_that_is_forwarded_to_nobody_fails() {
    let port = Port::start();
    let mut worker = port.client("SUB front g 1|").await;
    let reply =
        tokio::spawn(port.node.call_raw("front", zmesh::call::Format::Raw, "").into_future());
    let request = worker.receive().await;
    worker.send(&format!("PUB back {} 0||", request.split(' ').nth(3).unwrap())).await;
    let error = reply.await.unwrap().map(drop).unwrap_err();
    assert!(
        error.code() == ErrorCode::HandlerError && error.to_string().contains("503"),
        "{error}"
    );
}

/// Serves `hang`, which reports its number when it starts, and the negative when it is cancelled.
fn serve_hang(node: &Node) -> mpsc::UnboundedReceiver<i32> {
    let (report, reports) = mpsc::unbounded_channel();
    let hang = move |peer: Peer, number: i32| {
        let report = report.clone();
        async move {
            let _test_ended = report.send(number);
            peer.cancelled().await;
            let _test_ended = report.send(-number);
            Ok::<_, HandlerError>(())
        }
    };
    node.on("hang").concurrent(8).request(hang).unwrap();
    reports
}

#[tokio::test]
async fn a_request_is_delivered_and_then_cancelled_if_its_client_leaves_and_nobody_waits() {
    let port = Port::start();
    let mut reports = serve_hang(&port.node);
    let _others = port.client("SUB _INBOX.other 1|SUB _INBOX.> 2|").await;
    port.client("PUB hang _INBOX.other 1|1|").await;
    assert_eq!(reports.recv().await, Some(1));
    port.client("SUB _INBOX.a 1|PUB hang _INBOX.a 1|2|").await;
    for expected in [2, -2] {
        assert_eq!(timeout(DEADLINE, reports.recv()).await.unwrap(), Some(expected));
    }
}

#[tokio::test]
async fn a_stopping_port_waits_for_requests_in_flight_and_then_reports_their_effect() {
    let port = Port::start();
    let mut reports = serve_hang(&port.node);
    let mut idle = port.client("").await;
    let mut worker = port.client("SUB job g 1|").await;
    let mut served = port.client("SUB _INBOX.a 1|PUB job _INBOX.a 0||").await;
    let mut cut_off = port.client("SUB _INBOX.b 1|PUB hang _INBOX.b 1|1|").await;
    worker.receive().await;
    reports.recv().await;

    drop(port.server);
    assert_eq!(idle.try_receive().await, None);
    sleep(Duration::from_millis(200)).await;
    worker.send("PUB _INBOX.a 4|done|").await;
    assert_eq!(served.receive().await, "MSG _INBOX.a 1 4|done");
    let reply = cut_off.receive().await;
    assert!(reply.contains("Zmesh-Error: SHUTTING_DOWN|Zmesh-Effect: unknown"), "{reply}");
}

#[tokio::test]
async fn a_more_specific_group_that_only_listens_leaves_a_call_to_the_handler() {
    let port = Port::start();
    let other = port.neighbor("other").await;
    let mut listener = port.client("SUB math.a audit 1|SUB count.a audit 2|").await;
    other.node.serve("math.*", sum).unwrap();
    other.node.serve_stream("count.*", count).unwrap();
    other.node.announced().await;
    assert_eq!(call(&port.node, "math.a").await.unwrap().unwrap(), 3);
    assert!(listener.receive().await.starts_with("MSG math.a 1 "));
    let mut replies = port.node.call::<_, u32>("count.a", &2).stream().await.unwrap();
    for expected in [Some(1), Some(2), None] {
        assert_eq!(replies.next().await.unwrap(), expected);
    }
    assert!(listener.receive().await.starts_with("MSG count.a 2 "));
}

#[tokio::test]
async fn a_queue_group_that_only_listens_swallows_no_call() {
    let port = Port::start();
    let other = port.neighbor("other").await;
    let mut listener = port.client("SUB math.a audit 1|SUB math.b audit 2|").await;
    let mut worker = other.client("SUB math.a workers 1|").await;
    other.node.serve("math.b", sum).unwrap();
    other.node.announced().await;
    for _ in 0..4 {
        let reply = call(&port.node, "math.a");
        worker.answer("7").await;
        assert_eq!(reply.await.unwrap().unwrap(), 7);
        assert!(listener.receive().await.starts_with("MSG math.a 1 "));
        assert_eq!(call(&port.node, "math.b").await.unwrap().unwrap(), 3);
    }
}
