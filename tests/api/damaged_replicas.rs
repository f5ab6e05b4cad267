//! Corrupt replicas on real nodes, sockets and disks: they detect and report the corruption, and it
//! does not spread.
//!
//! No test sleeps for a fixed time: each waits for a condition with a deadline.

use std::io::Read;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use zmesh::log::Record;
use zmesh::replica::{
    AppliedLog, Client, Effects, Image, InvalidSnapshot, Machine, Options, StopCause,
};
use zmesh::testing::TestCluster;
use zmesh_member::internals::*;
use zmesh_replica::Progress;
use zmesh_server::internals::*;
use zmesh_storage::wal;
use zmesh_testkit::waiting::{DEADLINE, status, until};

/// Counts commands. A faulty counter miscounts after ten of them.
#[derive(Default)]
struct Counter {
    count: u64,
    is_faulty: bool,
}

impl Machine for Counter {
    fn apply(&mut self, _index: u64, _command: &Bytes, _effects: &mut Effects) -> Bytes {
        self.count += if self.is_faulty && self.count == 10 { 2 } else { 1 };
        Bytes::copy_from_slice(&self.count.to_le_bytes())
    }

    fn query(&self, _query: &Bytes, _past: &dyn AppliedLog) -> Bytes {
        Bytes::copy_from_slice(&self.count.to_le_bytes())
    }

    fn snapshot(&self) -> Image {
        let count = self.count;
        Box::new(move |out| out.write_all(&count.to_le_bytes()))
    }

    fn restore(&mut self, snapshot: &mut dyn Read) -> Result<(), InvalidSnapshot> {
        let mut count = [0; 8];
        snapshot.read_exact(&mut count)?;
        self.count = u64::from_le_bytes(count);
        Ok(())
    }
}

/// A replica whose state diverges from the majority cannot trust its own responses. It stops and
/// refuses to restart on the same files, while the others continue.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn diverged_replica_stops_permanently() {
    let created = AtomicUsize::new(0);
    let machine =
        move || Counter { is_faulty: created.fetch_add(1, Ordering::Relaxed) == 0, count: 0 };
    let options = Options { hash_interval: Duration::from_millis(100), ..Options::default() };
    let builder = TestCluster::builder(3).options(options).service("count", machine);
    let mut cluster = builder.start().await.unwrap();
    let client = Client::new(cluster.client(), "count").with_timeout(DEADLINE);
    for _ in 0..20 {
        client.command(Bytes::from_static(b"+")).await.unwrap();
    }
    let stopped = tokio::time::timeout(DEADLINE, cluster.service(0, "count").stopped());
    let stopped = stopped.await.expect("the divergence is detected");
    assert_eq!(stopped.cause, StopCause::Corrupt);
    assert!(stopped.reason.contains("differs from that of the majority"), "{}", stopped.reason);

    let (_, applied) = client.command(Bytes::from_static(b"+")).await.unwrap();
    assert_eq!(applied.response.as_ref(), 21_u64.to_le_bytes(), "the majority has the right count");
    for number in [1, 2] {
        // The replica sent its diverging hash before it stopped.
        until("the others report the divergence", async || {
            status(cluster.service(number, "count")).await?.hashes.divergence
        })
        .await;
        // The KV store on the same node was also compared, and matches.
        let kv = status(cluster.replica(number)).await.unwrap().hashes;
        assert_eq!(kv.divergence, None);
    }

    cluster.restart(0).await.unwrap();
    let again = tokio::time::timeout(DEADLINE, cluster.service(0, "count").stopped());
    let again = again.await.expect("the restart is refused");
    assert_eq!(again.cause, StopCause::Corrupt);
    assert!(again.reason.contains("must no longer be used"), "{}", again.reason);
}

/// A WAL segment that is not being read is corrupted on the leader's disk. The leader's scrub finds
/// it. The leader transfers leadership but keeps voting, so a quorum remains when another member
/// fails.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leader_that_finds_corruption_transfers_leadership_and_keeps_voting() {
    let options = Options {
        scrub_interval: Duration::from_millis(50),
        scrub_bytes_per_second: 100 << 20,
        ..Options::default()
    };
    let wal = wal::Options { segment_bytes: 16 << 10, reserve_bytes: 0, ..Default::default() };
    let builder = TestCluster::builder(3).options(options).wal(wal);
    let mut cluster = builder.start().await.unwrap();
    let kv = cluster.kv().with_timeout(DEADLINE);
    for number in 0..200 {
        kv.set(format!("key-{number}"), vec![7; 200]).await.unwrap();
    }
    let leader = cluster.leader().await.unwrap();
    until("a full scrub pass", async || {
        let scrub = status(cluster.replica(leader)).await?.scrub;
        (scrub.passes > 0 && scrub.bytes > 16_000).then_some(())
    })
    .await;
    assert_eq!(status(cluster.replica(leader)).await.unwrap().scrub.damage, None);

    let files = std::fs::read_dir(cluster.data_dir(leader)).unwrap();
    let mut files: Vec<_> = files.map(|entry| entry.unwrap().path()).collect();
    files.retain(|file| file.extension().is_some_and(|ending| ending == "wal"));
    files.sort();
    let mut bytes = std::fs::read(&files[0]).unwrap();
    bytes[5_000] ^= 1;
    std::fs::write(&files[0], &bytes).unwrap();

    let damage =
        until("corruption found", async || status(cluster.replica(leader)).await?.scrub.damage)
            .await;
    assert!(damage.contains(files[0].file_name().unwrap().to_str().unwrap()), "{damage}");
    let next = until("leadership transferred", async || {
        let next = cluster.leader().await.ok()?;
        (next != leader).then_some(next)
    })
    .await;
    let other = (0..3).find(|number| ![leader, next].contains(number)).unwrap();
    cluster.kill(other);
    kv.set("after", "it").await.unwrap();
    assert_eq!(kv.get("key-7").await.unwrap().unwrap().value, vec![7; 200]);
}

/// A false positive would stop a healthy replica. The state hashes of the store and the log are
/// compared continuously during writes, snapshot creation and installation, and member restarts.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn state_hashes_match_across_writes_snapshots_and_restarts() {
    let options = Options {
        hash_interval: Duration::from_millis(20),
        snapshot_entries: 40,
        snapshot_part_bytes: 4_096,
        repair_interval: Duration::from_millis(100),
        ..Options::default()
    };
    let builder = TestCluster::builder(3).options(options).log_groups(1);
    let mut cluster = builder.start().await.unwrap();
    for round in 0..3 {
        let kv = cluster.kv().with_timeout(DEADLINE);
        let log = cluster.log().with_timeout(DEADLINE);
        let topic = log.topic("orders");
        cluster.kill(round);
        for number in 0..80 {
            kv.set(format!("key-{}", number % 7), format!("{round}-{number}")).await.unwrap();
            topic.append(Record { key: None, value: vec![7; 300].into() }).await.unwrap();
        }
        cluster.restart(round).await.unwrap();
        cluster.wait_healthy(DEADLINE).await.unwrap();
    }
    let kv = cluster.kv().with_timeout(DEADLINE);
    for number in 0..3 {
        for replica in [cluster.replica(number), &cluster.log_replicas(number)[0]] {
            let hashes = until("compared", async || {
                // Hashes are only compared after new entries have been applied.
                kv.set("more", "of it").await.ok()?;
                let topic = cluster.log().with_timeout(DEADLINE).topic("orders");
                topic.append(Record { key: None, value: "x".into() }).await.ok()?;
                let Progress::Running(status) = replica.status().await else {
                    panic!("node {number} has stopped: {:?}", replica.status().await);
                };
                (status.hashes.equal > 3).then_some(status.hashes)
            })
            .await;
            assert_eq!(hashes.divergence, None, "node {number}: {hashes:?}");
        }
    }
}
