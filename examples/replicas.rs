//! An embedded store: three nodes replicate it on disk, and it survives the loss of the leader.
//!
//! The nodes share one process here; in production, each runs in a separate one.
//!
//! ```text
//! wrote colour=green with three replicas
//! the leader is gone
//! wrote colour=blue with the other two
//! ```

#![expect(clippy::print_stdout, reason = "an example shows its result")]

use std::error::Error;
use std::time::Duration;

use zmesh::host::Host;
use zmesh::kv::Kv;
use zmesh::replica::ReplicaSettings;
use zmesh::{Node, NodeId};

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn Error>> {
    let dir = tempfile::tempdir()?;
    let names = ["n1", "n2", "n3"];
    let members: Vec<NodeId> = names.iter().map(|name| name.parse()).collect::<Result<_, _>>()?;

    let mut replicas: Vec<(Node, Host)> = Vec::new();
    for name in names {
        let mut node = Node::builder(name).bind("tcp://127.0.0.1:0");
        for (other, _) in &replicas {
            node = node.connect(other.address().ok_or("not bound")?);
        }
        let node = node.start()?;
        // The store, plus one Raft group for the log.
        let settings = ReplicaSettings::new(dir.path().join(name), members.clone());
        let host = Host::start(&node, &settings, 1)?;
        replicas.push((node, host));
    }

    // Any node that is linked to them can use the store.
    let mut service = Node::builder("service");
    for (node, _) in &replicas {
        service = service.connect(node.address().ok_or("not bound")?);
    }
    let service = service.start()?;
    let kv = Kv::new(&service);
    let leader = replicas[0].1.store().ready(Duration::from_secs(20)).await?;
    kv.set("colour", "green").await?;
    println!("wrote colour=green with three replicas");

    replicas.retain(|(node, _)| *node.id() != leader);
    println!("the leader is gone");

    kv.set("colour", "blue").await?;
    println!("wrote colour=blue with the other two");
    Ok(())
}
