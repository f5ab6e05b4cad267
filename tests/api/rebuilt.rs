//! A cluster is begun anew, empty and on the same nodes, while programs go on: what they remember of
//! the former one is never taken for something of the present one.
//!
//! Nothing sleeps for a fixed time: every test waits for what it wants to see, with a deadline.

use std::time::Duration;

use zmesh::kv::{Error, KeyRange, Kv, Revision};
use zmesh::replica::ClientError;
use zmesh::testing::TestCluster;
use zmesh::{Effect, ErrorCode};
use zmesh_testkit::waiting::{DEADLINE, status, until};

/// Long enough that no busy machine loses it by itself.
const TTL: Duration = Duration::from_secs(120);
/// Kept alive every few seconds, which is when its holder hears that it is lost.
const SHORT: Duration = Duration::from_secs(15);

fn kv(cluster: &TestCluster) -> Kv {
    cluster.kv().with_timeout(DEADLINE)
}

/// Stops every node, takes its disk away, and starts it again.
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

/// Sessions have small numbers, which the new cluster gives out again: with the former one's serials a
/// write would be answered with the result of somebody else's.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_write_acknowledged_after_the_rebuild_is_done_once() {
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

/// Revisions, leases and tokens are numbers as well.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_belongs_to_the_former_cluster_is_refused_and_the_rest_goes_on() {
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

    // Whoever has the lock now keeps it, whatever the former holder does.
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

/// The former cluster may have done it, and there is nobody left to ask.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn write_that_was_under_way_is_unknown_and_not_done_in_the_new_cluster() {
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

/// A handle that stays with a cluster says which of the two it is, and that nothing was done.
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
