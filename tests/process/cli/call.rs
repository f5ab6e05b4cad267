//! `zmesh call` against a service that it has to discover.

use zmesh::call::Sender;
use zmesh::route::Filter;
use zmesh::{HandlerError, Node, Peer};
use zmesh_testkit::waiting::DEADLINE;

use super::nodes::{Served, done};

async fn sum(_from: Peer, numbers: Vec<u64>) -> Result<u64, HandlerError> {
    Ok(numbers.iter().sum())
}

async fn count(_from: Peer, to: u32, replies: Sender<u32>) -> Result<(), HandlerError> {
    for number in 1..=to {
        replies.send(&number).await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn call_finds_its_server_through_another_node() {
    let served = Served::start(&[]);
    let socket = |name: &str| format!("ipc://{}", served.dir().join(name).display());
    let math = Node::builder("math").bind(socket("math")).connect(socket("socket"));
    let math = math.start().unwrap();
    math.serve("math.sum", sum).unwrap();
    math.serve_stream("math.count", count).unwrap();
    math.wait_for_peers(&Filter::any(), 1, DEADLINE).await.unwrap();

    assert_eq!(served.run(&["call", "math.sum", "[1, 2, 3]", "--idempotent"]), done("6\n"));
    assert_eq!(served.run(&["call", "math.sum", "[4, 5]", "--raw"]), done("9\n"));
    assert_eq!(served.run(&["call", "math.count", "3", "--stream"]), done("1\n2\n3\n"));
    let unserved = served.run(&["call", "math.root", "4"]);
    assert!(unserved.exit != 0 && unserved.stderr.contains("NO_HANDLER"), "{unserved:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn stream_comes_from_a_server_that_does_not_listen() {
    let served = Served::start(&[]);
    let socket = format!("ipc://{}", served.dir().join("socket").display());
    let math = Node::builder("math").connect(socket).start().unwrap();
    math.serve_stream("math.count", count).unwrap();
    math.wait_for_peers(&Filter::any(), 1, DEADLINE).await.unwrap();
    assert_eq!(served.run(&["call", "math.count", "3", "--stream"]), done("1\n2\n3\n"));
}
