//! Key compaction on real nodes: the disk space of superseded records is reclaimed, and readers
//! miss no other record, even if nodes are killed.

use std::collections::BTreeMap;
use std::time::Duration;

use zmesh::log::groups::GroupOptions;
use zmesh::log::{Compaction, ReadLimits, Record, Refusal, Start, Stored, Topic, TopicOptions};
use zmesh::replica;
use zmesh::testing::TestCluster;
use zmesh_server::log::Upkeep;
use zmesh_testkit::files::bytes_of;
use zmesh_testkit::waiting::{DEADLINE, until};

const MIB: u64 = 1 << 20;
const KEYS: u64 = 100;
const VALUE_BYTES: usize = 400;

/// Starts three members that compact and snapshot as early as possible.
async fn cluster() -> TestCluster {
    let options = replica::Options { snapshot_bytes: 2 << 20, ..Default::default() };
    let cluster = TestCluster::builder(3).options(options).log_groups(1).start().await.unwrap();
    (0..3).for_each(|node| keep(&cluster, node));
    cluster
}

fn keep(cluster: &TestCluster, node: usize) {
    let upkeep = Upkeep { every: Duration::from_millis(20), slack_bytes: 1 << 20 };
    zmesh_server::log::keep(&cluster.log_replicas(node)[0], upkeep);
}

async fn topic(cluster: &TestCluster) -> Topic {
    let topic = cluster.log().with_timeout(DEADLINE).topic("prices");
    let compaction = Some(Compaction::default());
    topic.create(TopicOptions { compaction, ..Default::default() }).await.unwrap();
    topic
}

fn record(number: u64) -> Record {
    let value = format!("{number:0width$}", width = VALUE_BYTES);
    Record::with_key(format!("key-{}", number % KEYS), value)
}

fn number(stored: &Stored) -> u64 {
    std::str::from_utf8(stored.value()).unwrap().parse().unwrap()
}

async fn write(topic: &Topic, numbers: std::ops::Range<u64>) {
    for begin in numbers.clone().step_by(50) {
        let records = (begin..numbers.end.min(begin + 50)).map(record).collect();
        topic.append_batch(records).await.unwrap();
    }
}

/// Awaits `what`, failing the test on timeout.
async fn within_deadline<T>(what: impl Future<Output = T>) -> T {
    tokio::time::timeout(DEADLINE, what).await.expect("timed out")
}

async fn read_all(topic: &Topic) -> Vec<Stored> {
    let mut all = Vec::<Stored>::new();
    let mut from = 0;
    loop {
        let page =
            topic.read(from, ReadLimits { records: 500, ..Default::default() }).await.unwrap();
        let Some(last) = page.records.last() else {
            assert_eq!(page.end, from, "empty page before the end of the topic");
            return all;
        };
        from = last.offset + 1;
        all.extend(page.records);
    }
}

/// Checks that a full read has the last value of every key, and only records that were written.
fn check(found: &[Stored], written: u64) {
    assert!(found.windows(2).all(|pair| pair[0].offset < pair[1].offset));
    assert!(found.iter().all(|stored| stored.offset == number(stored)));
    let last: BTreeMap<_, _> =
        found.iter().map(|stored| (stored.key().unwrap(), number(stored))).collect();
    let mut last: Vec<_> = last.into_values().collect();
    last.sort_unstable();
    assert_eq!(last, (written - KEYS..written).collect::<Vec<_>>());
}

/// A topic with a hundred keys that are rewritten repeatedly does not fill the disk. Both a tailing
/// reader and later readers on any replica see the last value of every key, even though leaders are
/// killed.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "full tier: replicates 80,000 records"]
async fn last_record_of_each_key_survives_leader_crashes() {
    const ROUNDS: u64 = 4;
    const WRITTEN: u64 = 20_000;
    let mut cluster = cluster().await;
    let topic = topic(&cluster).await;
    let mut tail = topic.tail(Start::First);
    let reader = tokio::spawn(async move {
        let mut seen = Vec::new();
        while seen.last().is_none_or(|last: &Stored| last.offset + 1 < ROUNDS * WRITTEN) {
            seen.push(within_deadline(tail.next()).await.unwrap());
        }
        seen
    });
    for round in 0..ROUNDS {
        let from = round * WRITTEN;
        write(&topic, from..from + WRITTEN / 2).await;
        let leader = cluster.log_leader(0).await.unwrap();
        cluster.kill(leader);
        write(&topic, from + WRITTEN / 2..from + WRITTEN).await;
        cluster.restart(leader).await.unwrap();
        keep(&cluster, leader);
    }
    check(&reader.await.unwrap(), ROUNDS * WRITTEN);
    let written = ROUNDS * WRITTEN * VALUE_BYTES as u64;
    assert!(written > 30 * MIB);
    let dirs: Vec<_> = (0..3).map(|node| cluster.data_dir(node).with_file_name("log0")).collect();
    let view = until("compacted", async || {
        let view = topic.view().await.unwrap();
        // Roughly the live keys, the newest few KiB, and the records since the last compaction.
        (view.bytes < 4 * KEYS * VALUE_BYTES as u64).then_some(view)
    })
    .await;
    assert_eq!((view.first, view.next), (0, ROUNDS * WRITTEN));
    let mut more = ROUNDS * WRITTEN;
    until("disk usage is low", async || {
        // Only writes trigger snapshots.
        write(&topic, more..more + 1_000).await;
        more += 1_000;
        dirs.iter().all(|dir| bytes_of(dir) < 14 * MIB).then_some(())
    })
    .await;
    check(&read_all(&topic).await, more);
    // Check each replica locally, including data that it received in a snapshot.
    for node in 0..3 {
        let local = cluster.log_replicas(node).to_vec();
        let log = zmesh::log::Log::local(cluster.node(node), local).with_timeout(DEADLINE);
        let mut tail = log.topic("prices").tail(Start::First);
        let mut seen = Vec::new();
        while seen.last().is_none_or(|last: &Stored| last.offset + 1 < more) {
            seen.push(within_deadline(tail.next()).await.unwrap());
        }
        check(&seen, more);
    }
}

/// A consumer group reaches the end of a topic that is compacted while it is being consumed.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "full tier: slow"]
async fn consumer_group_skips_compacted_records() {
    let cluster = cluster().await;
    let topic = topic(&cluster).await;
    let group = topic.group("workers");
    group.create(Start::First, GroupOptions::default()).await.unwrap();
    write(&topic, 0..5_000).await;
    until("compacted", async || {
        let view = topic.view().await.unwrap();
        (view.bytes < 4 * KEYS * VALUE_BYTES as u64).then_some(())
    })
    .await;
    let left = read_all(&topic).await;
    assert!(left.len() < 1_000, "{} are left", left.len());
    let mut member = group.consumer("one").join().await.unwrap();
    let mut seen = Vec::new();
    while seen.last() != Some(&4_999) {
        let delivery = within_deadline(member.next()).await.unwrap();
        seen.push(delivery.offset);
        delivery.ack().await.unwrap();
    }
    // Compaction may have continued in the meantime.
    let left = read_all(&topic).await;
    assert!(left.iter().all(|stored| seen.contains(&stored.offset)), "{seen:?}");
    let status = until("all records are acknowledged", async || {
        let status = group.status().await.unwrap();
        (status.lag == 0 && status.in_flight == 0).then_some(status)
    })
    .await;
    assert_eq!((status.next, status.dead), (5_000, 0));
}

/// A record without a key could never be superseded, so it is refused with a helpful message.
#[tokio::test]
async fn record_without_a_key_is_refused() {
    let cluster = cluster().await;
    let topic = topic(&cluster).await;
    let error = topic.append(Record::new("x")).await.unwrap_err();
    assert_eq!(error, Refusal::KeyMissing.into());
    assert!(error.to_string().contains("must have a key"), "{error}");
    assert_eq!(topic.append(record(0)).await.unwrap().first, 0);
}

/// Appends through one handle are batched. A refused record must not fail the rest of its batch.
#[tokio::test]
async fn record_without_a_key_does_not_fail_other_appends() {
    let cluster = cluster().await;
    let topic = topic(&cluster).await;
    let append = |number: u64| {
        let topic = topic.clone();
        let is_good = number % 3 != 1;
        let with_key = if is_good { record(number) } else { Record::new("x") };
        tokio::spawn(async move { (is_good, topic.append(with_key).await) })
    };
    // The first append is sent unbatched, and the rest queue up behind it.
    let all: Vec<_> = (0..60).map(append).collect();
    for appended in all {
        match appended.await.unwrap() {
            (true, result) => drop(result.unwrap()),
            (false, result) => assert_eq!(result.unwrap_err(), Refusal::KeyMissing.into()),
        }
    }
    assert_eq!(topic.view().await.unwrap().next, 40);
}
