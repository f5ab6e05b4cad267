//! Shared documents between real nodes.

use serde_json::{Value, json};
use zmesh::Effect;
use zmesh::document::{Change, Changes, Documents, Error};
use zmesh::testing::TestCluster;
use zmesh_client::document::{CHANGES_KEPT, DOCUMENTS_MAX};
use zmesh_testkit::processes::DEADLINE;

async fn next(changes: &mut Changes) -> Result<Change, Error> {
    tokio::time::timeout(DEADLINE, changes.next()).await.expect("a change in time")
}

/// Uses two handles on two threads, and a third that is opened later.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn handles_see_each_others_changes_but_not_their_own() {
    let cluster = TestCluster::start(1).await.unwrap();
    let documents = Documents::new(cluster.client());
    let ada = documents.open("plan").await.unwrap();
    let bob = documents.open("plan").await.unwrap();
    let mut to_ada = ada.changes();
    let mut to_bob = bob.changes();
    ada.set(&json!({ "list": [] })).await.unwrap();
    for number in 0..100 {
        let append = |list: &mut Value| list["list"].as_array_mut().unwrap().push(json!(number));
        let document = if number % 2 == 0 { &ada } else { &bob };
        document.refresh().await.unwrap();
        document.change(append).await.unwrap();
    }
    assert_eq!(next(&mut to_bob).await.unwrap().patch[0]["path"], "");
    for number in 0..100 {
        let reader = if number % 2 == 0 { &mut to_bob } else { &mut to_ada };
        let patch = json!([{ "op": "add", "path": "/list/-", "value": number }]);
        assert_eq!(next(reader).await.unwrap().patch, patch);
    }
    let all: Vec<u32> = (0..100).collect();
    let late = documents.open("plan").await.unwrap();
    assert_eq!(*late.view().unwrap().value, json!({ "list": all }));
    assert_eq!(ada.refresh().await, bob.refresh().await);
}

/// Invalid input returns an error to the caller and affects no other client.
#[tokio::test]
async fn bad_input_is_refused_and_changes_nothing() {
    let cluster = TestCluster::start(1).await.unwrap();
    let documents = Documents::new(cluster.client());
    let plan = documents.open("plan").await.unwrap();
    assert_eq!(plan.read::<Option<u32>>().unwrap(), None);
    plan.set(&json!({ "a": 1 })).await.unwrap();
    let before = plan.view().unwrap();
    let deep = || (0..10_000).fold(json!(1), |inner, _| Value::Array(vec![inner]));
    let large = "x".repeat(2 << 20);
    let value = |value: Value| {
        let mut patch = json!([{ "op": "add", "path": "/a" }]);
        patch[0]["value"] = value;
        patch
    };
    for refused in [
        plan.set(&deep()).await,
        plan.set(&large).await,
        plan.patch(value(deep())).await,
        plan.patch(value(json!(large))).await,
        plan.patch(json!({ "a": 1 })).await,
        plan.patch(json!([{ "op": "remove", "path": "/b" }])).await,
        plan.change(|it: &mut Value| *it = deep()).await,
        plan.change(|_: &mut Vec<u32>| {}).await,
    ] {
        let error = refused.unwrap_err();
        assert_eq!(error.effect(), Effect::None, "{error}");
        assert!(error.to_string().len() < 200, "{error}");
    }
    assert_eq!(plan.refresh().await.unwrap(), before);
    for name in ["", "a/b", "ä", &"x".repeat(256)] {
        assert!(matches!(documents.open(name).await, Err(Error::Invalid { .. })), "{name}");
    }
}

/// Both the memory used by a stalled reader and the number of open documents are bounded.
#[tokio::test]
async fn buffered_changes_and_open_documents_are_bounded() {
    let cluster = TestCluster::start(1).await.unwrap();
    let documents = Documents::new(cluster.client());
    let writer = documents.open("n").await.unwrap();
    let reader = documents.open("n").await.unwrap();
    let mut slow = reader.changes();
    for number in 0..=CHANGES_KEPT {
        writer.set(&number).await.unwrap();
    }
    assert_eq!(reader.refresh().await.unwrap(), writer.view().unwrap());
    let whole = next(&mut slow).await.unwrap();
    assert_eq!(whole.patch[0]["value"], CHANGES_KEPT);
    let mut open = vec![writer, reader];
    while open.len() < DOCUMENTS_MAX {
        open.push(documents.open("other").await.unwrap());
    }
    assert!(matches!(documents.open("n").await, Err(Error::TooMany { .. })));
    drop(slow);
    open.pop();
    documents.open("n").await.unwrap();
    cluster.client().stop().await;
    let mut end = open[0].changes();
    assert_eq!(next(&mut end).await, Err(Error::Stopped));
}
