//! Concurrent operations of a client share requests, and each still behaves as if it had come alone.
#![cfg(feature = "testing")]

use std::collections::BTreeSet;

use futures_util::future::{join_all, try_join_all};
use zmesh::ErrorCode;
use zmesh::kv::{KeyRange, Kv, Written};
use zmesh::testing::{TestCluster, TestClusterBuilder};
use zmesh_testkit::waiting::{DEADLINE, until};

const COUNT: usize = 200;

/// Returns a client that has a session.
async fn start(builder: TestClusterBuilder) -> (TestCluster, Kv) {
    let cluster = builder.memory_disks().start().await.unwrap();
    let kv = cluster.kv().with_timeout(DEADLINE);
    for _ in 0..10 {
        kv.set("first", "").await.unwrap();
    }
    (cluster, kv)
}

fn key(number: usize) -> String {
    format!("k/{number:03}")
}

async fn set_all(kv: &Kv, bytes: impl Fn(usize) -> usize) -> Vec<Written> {
    let set = |it| kv.set(key(it), vec![0; bytes(it)]).with_previous().into_future();
    try_join_all((0..COUNT).map(set)).await.unwrap()
}

fn entries(written: &[Written]) -> usize {
    written.iter().map(|it| it.index).collect::<BTreeSet<_>>().len()
}

#[tokio::test]
async fn writes_share_entries_and_keep_their_own_revisions() {
    let (_cluster, kv) = start(TestCluster::builder(3)).await;
    let before = kv.state().await.unwrap().revision;
    let written = set_all(&kv, |it| it).await;
    assert!(entries(&written) < COUNT / 4, "{} entries", entries(&written));

    let mut expected: Vec<_> = (0..COUNT).map(|it| (written[it].revision, key(it))).collect();
    expected.sort();
    assert!(expected.is_sorted_by(|one, next| one.0 < next.0), "revisions are shared");
    let mut watch = kv.watch(KeyRange::prefix("k/")).after(before).await.unwrap();
    for (revision, key) in expected.iter().cloned() {
        let event = watch.next().await.unwrap();
        assert_eq!((event.revision, event.key), (revision, key.into()));
    }
    let middle = kv.list(KeyRange::prefix("k/")).at(expected[COUNT / 2].0).await.unwrap();
    assert_eq!(middle.entries.len(), COUNT / 2 + 1);

    // A watch that is waiting sees the next write, although the revisions have run ahead.
    let (event, next) = tokio::join!(watch.next(), kv.set(key(0), "").into_future());
    assert_eq!(event.unwrap().revision, next.unwrap().revision);
}

#[tokio::test]
async fn reads_share_requests_and_keep_their_own_results() {
    let (cluster, kv) = start(TestCluster::builder(1)).await;
    let written = set_all(&kv, |it| it).await;
    let sent = || cluster.client().status().counters.sent;
    let before = sent();
    let found = try_join_all((0..=COUNT).map(|it| kv.get(key(it)).into_future())).await.unwrap();
    assert!(sent() - before < COUNT as u64 / 4, "{} envelopes", sent() - before);
    let found = found.into_iter().map(|it| it.map(|it| (it.value.len(), it.revision)));
    assert!(found.eq(written.iter().map(|it| it.revision).enumerate().map(Some).chain([None])));

    let revisions = [written[0].revision, u64::MAX / 2].into_iter().cycle().take(COUNT);
    let found = join_all(revisions.map(|it| kv.get(key(0)).at(it).into_future())).await;
    assert!(found.chunks(2).all(|pair| matches!(pair, [Ok(Some(_)), Err(_)])), "{found:?}");
}

#[tokio::test]
async fn failed_condition_affects_only_its_own_write() {
    let (_cluster, kv) = start(TestCluster::builder(1)).await;
    let create = |it: usize| kv.set(key(it / 2), it.to_string()).if_absent().into_future();
    let results = join_all((0..COUNT).map(create)).await;
    for (number, pair) in results.chunks(2).enumerate() {
        let winner = pair.iter().position(Result::is_ok).unwrap();
        assert_eq!(pair[1 - winner].as_ref().unwrap_err().code(), ErrorCode::CasFailed);
        let stored = kv.get(key(number)).await.unwrap().unwrap().value;
        assert_eq!(stored, (2 * number + winner).to_string());
    }
}

#[tokio::test]
async fn large_values_among_small_ones_arrive_whole() {
    let (cluster, kv) = start(TestCluster::builder(1)).await;
    let bytes = |it: usize| [1, 2, 3_000, 4, 5, 6, 200_000][it % 7];
    set_all(&kv, bytes).await;
    // This client does not know yet that answers can be large.
    let reader = Kv::new(cluster.client()).with_timeout(DEADLINE);
    let found = try_join_all((0..COUNT).map(|it| reader.get(key(it)).into_future())).await.unwrap();
    assert!(found.iter().flatten().map(|it| it.value.len()).eq((0..COUNT).map(bytes)));

    let previous = set_all(&kv, |_| 0).await.into_iter().map(|it| it.previous.unwrap());
    let previous = previous.map(|it| (it.version, it.value.len()));
    assert!(previous.eq((0..COUNT).map(|it| (1, bytes(it)))));
}

#[tokio::test]
async fn increments_count_once_when_the_leader_dies() {
    let (mut cluster, kv) = start(TestCluster::builder(3)).await;
    let leader = cluster.leader().await.unwrap();
    let count = async || {
        let mut sums = Vec::new();
        for _ in 0..50 {
            sums.push(kv.add("sum", 1).await.unwrap());
        }
        sums
    };
    let kill = async {
        until("some increments", async || kv.add("sum", 0).await.ok().filter(|it| *it > 0)).await;
        cluster.kill(leader);
    };
    let (sums, ()) = tokio::join!(join_all((0..40).map(|_| count())), kill);
    let mut sums = sums.concat();
    sums.sort_unstable();
    assert!(sums.into_iter().eq(1..=2_000));
}
