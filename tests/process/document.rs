//! Shared documents between real processes whose leader is killed.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use serde_json::json;
use zmesh::document::{Change, Changes, Document, Documents, Error};
use zmesh::{Effect, Node};
use zmesh_testkit::processes::{DEADLINE, Processes};
use zmesh_testkit::scale;

async fn next(changes: &mut Changes) -> Result<Change, Error> {
    tokio::time::timeout(DEADLINE, changes.next()).await.expect("a change in time")
}

/// Edits a document until stopped. Returns the acknowledged items and those with an unknown
/// outcome.
async fn edit(document: Document, who: &'static str, stop: Arc<AtomicBool>) -> [Vec<String>; 2] {
    let mut acknowledged = Vec::new();
    let mut unknown = Vec::new();
    for number in 0.. {
        if stop.load(Ordering::Relaxed) {
            break;
        }
        let item = format!("{who}-{number}");
        let append = json!([{ "op": "add", "path": "/items/-", "value": item }]);
        match document.patch(append).await {
            Ok(_) => acknowledged.push(item),
            Err(error) if error.effect() == Effect::Unknown => unknown.push(item),
            Err(error) => assert!(error.is_retryable(), "{error}"),
        }
    }
    [acknowledged, unknown]
}

async fn open(node: &Node) -> Document {
    Documents::new(node).with_timeout(DEADLINE).open("plan").await.unwrap()
}

/// The leader is killed while two clients edit. Both see every acknowledged change once, in the
/// same order.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leader_crash_loses_no_acknowledged_change() {
    // A long election timeout avoids spurious leader changes on a busy machine.
    let flags = ["--log-groups", "0", "--election-timeout", "1s"];
    let mut processes = Processes::start_with(3, &flags).await;
    let client = processes.client("editors", 0).await;
    let ada = open(&client).await;
    let bob = open(&client).await;
    ada.set(&json!({ "items": [] })).await.unwrap();
    bob.refresh().await.unwrap();
    let stop = Arc::<AtomicBool>::default();
    let editors = [(ada.clone(), "ada"), (bob.clone(), "bob")];
    let editors = editors.map(|(it, who)| tokio::spawn(edit(it, who, Arc::clone(&stop))));
    let kills = scale(1, 3);
    for _ in 0..kills {
        let leader = processes.leader(&client, None).await;
        let version = ada.view().unwrap().version;
        processes.kill(leader).await;
        let mut changes = ada.changes().with_own();
        while next(&mut changes).await.unwrap().version < version + 50 {}
        processes.spawn(leader).await;
    }
    stop.store(true, Ordering::Relaxed);
    let view = ada.refresh().await.unwrap();
    let items: Vec<String> = serde_json::from_value(view.value["items"].clone()).unwrap();
    let mut written = 0;
    for (editor, who) in editors.into_iter().zip(["ada", "bob"]) {
        let [acknowledged, unknown] =
            tokio::time::timeout(DEADLINE, editor).await.unwrap().unwrap();
        let own = ada.refresh().await.unwrap();
        let own: Vec<String> = serde_json::from_value(own.value["items"].clone()).unwrap();
        let own = own.into_iter().filter(|item| item.starts_with(who));
        let certain: Vec<_> = own.filter(|item| !unknown.contains(item)).collect();
        assert_eq!(certain, acknowledged);
        written += acknowledged.len();
    }
    assert!(written >= 50 * kills && !items.is_empty());
    assert_eq!(ada.refresh().await, bob.refresh().await);
    tokio::time::timeout(Duration::from_secs(5), client.stop()).await.unwrap();
}
