//! A cluster is rebuilt from empty directories on the same nodes while clients keep running. Their
//! state from the old cluster is never mistaken for state of the new one.
//!
//! No test sleeps for a fixed time: each waits for a condition with a deadline.

use std::time::Duration;

use zmesh::kv::{Error, KeyRange, Kv, Revision};
use zmesh::replica::ClientError;
use zmesh::testing::TestCluster;
use zmesh::{Effect, ErrorCode};
use zmesh_testkit::waiting::{DEADLINE, status, until};

/// Long enough not to expire on a busy machine.
const TTL: Duration = Duration::from_secs(120);
/// A lease with this TTL is renewed every few seconds, which is when its holder detects the loss.
const SHORT: Duration = Duration::from_secs(15);

fn kv(cluster: &TestCluster) -> Kv {
    cluster.kv().with_timeout(DEADLINE)
}

/// Kills every node, deletes its data directory, and restarts it.
async fn rebuild(cluster: &mut TestCluster) {
    for number in 0..cluster.nodes() {
        cluster.kill(number);
        std::fs::remove_dir_all(cluster.data_dir(number)).unwrap();
    }
    for number in 0..cluster.nodes() {
        cluster.restart(number).await.unwrap();
    }
    cluster.wait_healthy(DEADLINE).await.unwrap();
}

fn code<T: std::fmt::Debug>(result: Result<T, Error>) -> ErrorCode {
    result.unwrap_err().code()
}

/// Session ids are small numbers that the new cluster reuses. With sequence numbers from the old
/// cluster, a write could get the cached response of another client's write.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_write_acknowledged_after_the_rebuild_is_applied_once() {
    let mut cluster = TestCluster::start(1).await.unwrap();
    let old = kv(&cluster);
    for _ in 0..50 {
        old.add("n", 1).await.unwrap();
    }
    rebuild(&mut cluster).await;
    let new = kv(&cluster);
    for done in 1..=20 {
        let writer = if done % 2 == 0 { &old } else { &new };
        assert_eq!(writer.add("n", 1).await, Ok(done));
    }
}

/// Revisions, lease ids and fencing tokens are reused too.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn state_of_the_old_cluster_is_refused_and_other_operations_continue() {
    let mut cluster = TestCluster::start(1).await.unwrap();
    let old = kv(&cluster);
    for _ in 0..50 {
        old.set("k", "before").await.unwrap();
    }
    let mut watch = old.watch(KeyRange::all()).await.unwrap();
    old.set("k", "last").await.unwrap();
    watch.next().await.unwrap();
    let stored = watch.revision().to_string();
    let lease = old.grant(TTL).await.unwrap();
    let guard = old.lock("l", SHORT).await.unwrap();
    rebuild(&mut cluster).await;

    // The new holder keeps the lock regardless of what the old holder does.
    let new = kv(&cluster);
    let present = new.lock("l", TTL).await.unwrap();
    assert_eq!(code(watch.next().await), ErrorCode::OtherCluster);
    let mut again = new.watch(KeyRange::all()).after(stored.parse::<Revision>().unwrap()).await;
    assert_eq!(code(again.as_mut().unwrap().next().await), ErrorCode::OtherCluster);
    assert_eq!(code(old.keep_alive(lease.id).await), ErrorCode::OtherCluster);
    assert_eq!(code(old.revoke(lease.id).await), ErrorCode::OtherCluster);
    let fenced = old.set("k", "late").fenced_by(guard.fence()).await;
    assert_eq!(code(fenced), ErrorCode::OtherCluster);
    assert_ne!(guard.fence(), present.fence());
    assert_eq!(code(new.set("k", "late").fenced_by(guard.fence()).await), ErrorCode::Fenced);
    tokio::time::timeout(DEADLINE, guard.lost()).await.unwrap();
    assert_eq!(code(guard.release().await), ErrorCode::LockLost);

    new.set("k", "after").fenced_by(present.fence()).await.unwrap();
    assert_eq!(old.get("k").await.unwrap().unwrap().value, "after");
    present.release().await.unwrap();
}

/// The old cluster may have applied the write, and can no longer be asked.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn in_flight_write_has_unknown_effect_and_is_not_applied_in_the_new_cluster() {
    let mut cluster = TestCluster::start(3).await.unwrap();
    let old = kv(&cluster);
    old.set("k", "before").await.unwrap();
    let leader = cluster.leader().await.unwrap();
    (0..3).filter(|number| *number != leader).for_each(|number| cluster.kill(number));
    let write = tokio::spawn(old.set("k", "late").into_future());
    let proposed = async || {
        let status = status(cluster.replica(leader)).await?;
        (status.last_index > status.commit).then_some(())
    };
    until("in the log of the leader", proposed).await;
    rebuild(&mut cluster).await;
    let error = write.await.unwrap().unwrap_err();
    assert_eq!((error.code(), error.effect()), (ErrorCode::OtherCluster, Effect::Unknown));
    assert_eq!(old.get("k").await, Ok(None));
}

/// The error of a pinned handle names both clusters and reports that nothing took effect.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn error_names_both_clusters() {
    let mut cluster = TestCluster::start(1).await.unwrap();
    let old = kv(&cluster).pinned().await.unwrap();
    let was = old.client().cluster().unwrap();
    assert_eq!(Some(was), cluster.replica(0).cluster());
    old.set("k", "before").await.unwrap();
    rebuild(&mut cluster).await;
    let is = cluster.replica(0).cluster().unwrap();
    let error = old.set("k", "late").await.unwrap_err();
    assert_eq!(error, Error::Client(ClientError::OtherCluster { was, is }));
    assert_eq!((error.effect(), error.is_retryable()), (Effect::None, false));
    assert_eq!(kv(&cluster).get("k").await, Ok(None));
}
