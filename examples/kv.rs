//! Three replicas in one process: a quorum acknowledges a write, the leader fails, and the store
//! stays available without losing the write.
//!
//! ```text
//! formed: 3 members, one leader
//! colour is green
//! the leader is gone
//! colour is still green
//! colour is blue, at a later revision
//! ```

#![expect(clippy::print_stdout, reason = "an example shows its result")]

use std::time::Duration;

use zmesh::kv::{Kv, KvMachine, SERVICE};
use zmesh::replica::{Replica, ReplicaSettings};
use zmesh::route::Filter;
use zmesh::{Node, NodeId};

const TIMEOUT: Duration = Duration::from_secs(20);

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let dir = tempfile::tempdir()?;
    let members: Vec<NodeId> =
        ["a", "b", "c"].into_iter().map(str::parse).collect::<Result<_, _>>()?;

    // Gossip: each node is given one seed address and discovers the others.
    let first = Node::builder("a").bind("tcp://127.0.0.1:0").start()?;
    let seed = first.address().ok_or("not bound")?.clone();
    let mut nodes = vec![first];
    for id in ["b", "c"] {
        nodes.push(Node::builder(id).bind("tcp://127.0.0.1:0").connect(&seed).start()?);
    }
    let mut replicas = Vec::new();
    for node in nodes {
        let settings = ReplicaSettings::new(dir.path().join(node.id().as_str()), members.clone());
        let replica = Replica::start(&node, SERVICE, settings, KvMachine::new());
        replicas.push((node, replica));
    }
    let leader = replicas[0].1.ready(TIMEOUT).await?;
    println!("formed: {} members, one leader", members.len());

    // A client is an ordinary node; it does not need to bind an address.
    let client = Node::builder("client").connect(&seed).start()?;
    client.wait_for_peers(&Filter::any(), 3, TIMEOUT).await?;
    let kv = Kv::new(&client).with_timeout(TIMEOUT);
    kv.set("colour", "green").await?;
    let green = kv.get("colour").await?.ok_or("the key is missing")?;
    println!("colour is {}", String::from_utf8_lossy(&green.value));

    let at = replicas.iter().position(|(node, _)| *node.id() == leader).ok_or("no leader")?;
    let (node, replica) = replicas.remove(at);
    replica.stop();
    node.stop().await;
    println!("the leader is gone");

    let still = kv.get("colour").await?.ok_or("the write was lost")?;
    println!("colour is still {}", String::from_utf8_lossy(&still.value));
    kv.set("colour", "blue").await?;
    let blue = kv.get("colour").await?.ok_or("the key is missing")?;
    let later = if blue.revision > green.revision { "a later" } else { "the same" };
    println!("colour is {}, at {later} revision", String::from_utf8_lossy(&blue.value));
    Ok(())
}
