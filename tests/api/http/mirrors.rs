//! Mirrors over HTTP.

use zmesh::mirror::ClusterMirror;
use zmesh::testing::TestCluster;
use zmesh_testkit::waiting::until;

use super::{get, request, serve};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn standby_is_listed_and_promoted() {
    let served = serve(None).await;
    let source = TestCluster::builder(1).start().await.unwrap();
    let promote = async || request(&served, "POST", "/v1/mirrors/promotion", &[], b"").await;
    assert_eq!(promote().await.status, 404);
    source.kv().set("price", "7").await.unwrap();
    let mirror = ClusterMirror::new(source.client(), &served.nodes[0]);
    let running = tokio::spawn(async move { mirror.run().await });
    let state = async || get(&served, "/v1/mirrors").await.json()["mirrors"][0]["state"].clone();
    until("the copy", async || (state().await == "following").then_some(())).await;
    let write = async || request(&served, "PUT", "/v1/keys/price", &[], b"8").await.status;
    assert!(write().await >= 400);

    let promotion = promote().await;
    assert_eq!((promotion.status, promotion.json()["consistent"].as_bool()), (200, Some(true)));
    running.await.unwrap();
    assert_eq!(state().await, "promoted");
    let raw = [("Accept", "application/octet-stream")];
    assert_eq!(request(&served, "GET", "/v1/keys/price", &raw, b"").await.body, b"7");
    assert_eq!(write().await, 200);
}
