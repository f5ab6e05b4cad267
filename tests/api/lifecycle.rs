//! The ends of things: of a drain, a node, a runtime and a program.

use std::future::IntoFuture;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{mpsc, oneshot};
use zmesh::kv::Kv;
use zmesh::log::{Log, Record, Start};
use zmesh::route::Filter;
use zmesh::testing::TestCluster;
use zmesh::{Builder, ErrorCode, HandlerError, Node, Peer};

mod blocking;
mod drain;
mod exit;
mod no_limit;
mod rolling;
mod stop;

/// Upper bound for any wait; reaching it indicates a bug.
const DEADLINE: Duration = Duration::from_secs(30);
/// A TTL that no test waits out.
const LONG: Duration = Duration::from_secs(600);

async fn bounded<F: IntoFuture>(future: F) -> F::Output {
    tokio::time::timeout(DEADLINE, future.into_future()).await.expect("timed out")
}

async fn cluster() -> TestCluster {
    TestCluster::builder(1).log_groups(1).start().await.unwrap()
}

/// Describes a node that dials `server`.
fn client_of(id: &str, server: &Node) -> Builder {
    Node::builder(id).connect(server.address().unwrap()).request_timeout(DEADLINE)
}

/// Starts a node and waits until it has a peer.
async fn joined(builder: Builder) -> Node {
    let node = builder.start().unwrap();
    node.wait_for_peers(&Filter::any(), 1, DEADLINE).await.unwrap();
    node
}

/// Returns a client and a server that are linked.
async fn pair() -> (Node, Node) {
    let server = Node::builder("server").bind("tcp://127.0.0.1:0").start().unwrap();
    (joined(client_of("client", &server)).await, server)
}

fn kv(node: &Node) -> Kv {
    Kv::new(node).with_timeout(DEADLINE)
}

fn log(node: &Node) -> Log {
    Log::new(node).with_timeout(DEADLINE)
}
