//! What a target has stored: checkpoints, and copies of a cluster that consist of separate mirrors.

use serde_json::json;
use tokio::time::timeout;
use zmesh::ErrorCode;
use zmesh::log::Record;
use zmesh::mirror::{self, ClusterMirror, Mirror, MirrorError, What};
use zmesh::testing::TestCluster;
use zmesh_testkit::waiting::{DEADLINE, until};

use super::{append, wait_for_same_records};

/// Returns a source, and a target in which mirrors of all keys and of its topic have run.
async fn copied_in_parts() -> (TestCluster, TestCluster) {
    let start = async || TestCluster::builder(1).log_groups(1).start().await.unwrap();
    let (source, target) = tokio::join!(start(), start());
    source.kv().set("colour", "green").await.unwrap();
    let [orders, copy] = [&source, &target].map(|cluster| cluster.log().topic("orders"));
    append(&orders, 0..3).await;
    let running = [What::Keys(String::new()), What::Topic("orders".to_owned())].map(|what| {
        let mirror = Mirror::new(source.client(), target.client(), what);
        tokio::spawn(async move { mirror.run().await })
    });
    wait_for_same_records(&orders, &copy).await;
    until("the position of both mirrors", async || {
        let mirrors = zmesh_copies::mirror::status(target.client()).await.ok()?;
        let copied = mirrors.iter().filter(|status| status.position.is_some() && status.lag == 0);
        (copied.count() == 2).then_some(())
    })
    .await;
    for task in running {
        task.abort();
        task.await.unwrap_err();
    }
    (source, target)
}

#[tokio::test]
async fn undecodable_checkpoint_stops_its_mirror_and_stays() {
    let (source, target) = copied_in_parts().await;
    for (key, what) in [
        ("_mirror/topics/orders", What::Topic("orders".to_owned())),
        ("_mirror/keys/", What::Keys(String::new())),
    ] {
        let valid = target.kv().get(key).await.unwrap().unwrap().value;
        target.kv().set(key, "{").await.unwrap();
        let mirror = Mirror::new(source.client(), target.client(), what);
        let error = timeout(DEADLINE, mirror.run()).await.unwrap();
        let MirrorError::Kv(cause) = &error else { panic!("{error}") };
        assert!(cause.code() == ErrorCode::Corrupt && error.to_string().contains(key), "{error}");
        assert_eq!(target.kv().get(key).await.unwrap().unwrap().value, "{");
        target.kv().set(key, valid).await.unwrap();
    }
}

#[tokio::test]
async fn standby_adopts_a_copy_in_parts() {
    let (source, target) = copied_in_parts().await;
    target.kv().set("_mirror/cluster", "{}").await.unwrap();
    append(&source.log().topic("orders"), 3..5).await;
    source.kv().set("later", "yes").await.unwrap();
    let standby = ClusterMirror::new(source.client(), target.client());
    let copied = until("the later key", async || target.kv().get("later").await.ok()?);
    tokio::select! {
        error = standby.run() => panic!("{error}"),
        _ = copied => {}
    }
    assert!(mirror::promote_all(target.client()).await.unwrap().is_consistent());
    let appended = target.log().topic("orders").append(Record::new("own")).await.unwrap();
    assert_eq!(appended.first, 5);
}

#[tokio::test]
async fn promotion_of_a_copy_in_parts_reports_what_its_notes_omit() {
    let (_source, target) = copied_in_parts().await;
    let notes = json!({ "omitted": { "topic prices": "it was not copied yet" } });
    target.kv().set("_mirror/cluster", notes.to_string()).await.unwrap();
    let promotion = mirror::promote_all(target.client()).await.unwrap();
    assert_eq!(Vec::from_iter(promotion.omitted.keys()), ["topic prices"]);
    target.kv().set("colour", "red").await.unwrap();
    let appended = target.log().topic("orders").append(Record::new("own")).await.unwrap();
    assert_eq!(appended.first, 3);
}
