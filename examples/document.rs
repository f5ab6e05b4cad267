//! Two editors share a document, and each is notified of the other's changes. A conflicting edit
//! fails with an error that names the earlier change. No change is lost when the leader fails.
//!
//! ```text
//! ada wrote version 1
//! bob sees ada's version 1: [{"op":"add","path":"","value":{"tasks":[],"title":"Plan A"}}]
//! ada sees bob's version 2: [{"op":"add","path":"/tasks/-","value":"buy tea"}]
//! both change the title of version 2
//! bob wrote version 3
//! ada gets a conflict: bob has changed /title first, in version 3
//! the leader is gone
//! ada wrote version 4
//! a late joiner has {"tasks":["buy tea","boil water"],"title":"Plan B"}
//! ```

#![expect(clippy::print_stdout, reason = "an example shows its result")]

use std::time::Duration;

use serde_json::json;
use zmesh::Node;
use zmesh::document::{Changes, Documents, Error};
use zmesh::testing::TestCluster;

async fn print_next(who: &str, changes: &mut Changes) -> Result<(), Error> {
    let change = changes.next().await?;
    println!("{who} sees {}'s version {}: {}", change.from, change.version, change.patch);
    Ok(())
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let mut cluster = TestCluster::start(3).await?;
    let open = async |name: &str| {
        let node = (0..3).fold(Node::builder(name), |node, member| {
            node.connect(cluster.node(member).address().expect("members are bound").clone())
        });
        let documents = Documents::new(&node.start()?).with_timeout(Duration::from_secs(30));
        Ok::<_, Box<dyn std::error::Error>>(documents.open("plan").await?)
    };
    let ada = open("ada").await?;
    let bob = open("bob").await?;
    let mut seen_by_ada = ada.changes();
    let mut seen_by_bob = bob.changes();

    let version = ada.set(&json!({ "title": "Plan A", "tasks": [] })).await?;
    println!("ada wrote version {version}");
    print_next("bob", &mut seen_by_bob).await?;
    bob.patch(json!([{ "op": "add", "path": "/tasks/-", "value": "buy tea" }])).await?;
    print_next("ada", &mut seen_by_ada).await?;

    let on = ada.view()?.version;
    println!("both change the title of version {on}");
    let title = |title: &str| json!([{ "op": "replace", "path": "/title", "value": title }]);
    println!("bob wrote version {}", bob.patch(title("Plan B")).on(on).await?);
    if let Err(Error::Conflict(conflict)) = ada.patch(title("Plan C")).on(on).await {
        println!("ada gets a conflict: {conflict}");
    }

    let leader = cluster.leader().await?;
    cluster.kill(leader);
    println!("the leader is gone");
    let version = ada
        .change(|plan: &mut serde_json::Value| {
            if let Some(tasks) = plan["tasks"].as_array_mut() {
                tasks.push(json!("boil water"));
            }
        })
        .await?;
    println!("ada wrote version {version}");
    let late = Documents::new(cluster.client()).open("plan").await?;
    println!("a late joiner has {}", late.view()?.value);
    Ok(())
}
