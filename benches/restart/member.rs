//! The restart and catch-up of a cluster member.

use std::time::{Duration, Instant};

use bytes::Bytes;
use hdrhistogram::Histogram;
use zmesh::log::{Log, Record, Topic};
use zmesh::replica::Role;
use zmesh::{Node, NodeId};
use zmesh_node::status::{self, Status};
use zmesh_testkit::bench::usage::memory;
use zmesh_testkit::processes::{DEADLINE, Processes};

use super::MIB;

const VALUE: Bytes = Bytes::from_static(&[0xA5; 1_024]);
/// Records per batch.
const BATCH: u64 = 256;
/// How long baseline appends are measured, while no member is catching up.
const BASELINE_PERIOD: Duration = Duration::from_secs(3);
/// How long a catch-up may take before the benchmark fails.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(600);

pub(super) async fn run(sizes: &[u64]) {
    println!("\nmember restart by topic size; records of 1 KiB");
    println!(
        "{:>8} {:>10} {:>12} {:>10} {:>10} {:>14} {:>12} {:>12}",
        "MiB",
        "ready ms",
        "applied ms",
        "peak MiB",
        "MiB after",
        "catch up MiB/s",
        "p50 ratio",
        "p99 ratio"
    );
    for size in sizes {
        measure(*size).await;
    }
}

async fn measure(size: u64) {
    let mut cluster = Processes::describe(3, &["--log-groups", "1"]);
    cluster.generate_keys();
    for number in 0..cluster.count() {
        cluster.spawn(number).await;
    }
    let node = cluster.client("client", 0).await;
    let topic = Log::new(&node).with_timeout(DEADLINE).topic("topic");
    fill(&topic, size).await;
    let leader = leader(&cluster, &node).await;
    let other = (0..3).find(|number| *number != leader).unwrap();

    cluster.kill(other).await;
    let began = Instant::now();
    cluster.spawn(other).await;
    let ready = began.elapsed();
    caught_up(&cluster, &node, leader, other).await;
    let applied = began.elapsed();
    let process = cluster.pid(other);
    let peak = memory(process, "VmHWM").unwrap();
    let after = memory(process, "VmRSS").unwrap();

    let baseline = append(&topic, BASELINE_PERIOD, std::future::pending).await;
    cluster.kill(other).await;
    fill(&topic, size).await;
    let began = Instant::now();
    cluster.spawn(other).await;
    let while_lagging =
        append(&topic, CATCH_UP_TIMEOUT, || caught_up(&cluster, &node, leader, other)).await;
    assert!(began.elapsed() < CATCH_UP_TIMEOUT, "the member has not caught up");
    let speed = size as f64 / MIB as f64 / began.elapsed().as_secs_f64();
    let to_baseline = |quantile| {
        while_lagging.value_at_quantile(quantile) as f64
            / baseline.value_at_quantile(quantile) as f64
    };
    println!(
        "{:>8} {:>10.0} {:>12.0} {peak:>10.1} {after:>10.1} {speed:>14.0} {:>12.2} {:>12.2}",
        size / MIB,
        ready.as_secs_f64() * 1e3,
        applied.as_secs_f64() * 1e3,
        to_baseline(0.5),
        to_baseline(0.99),
    );
}

async fn fill(topic: &Topic, size: u64) {
    let batch = vec![Record::new(VALUE); usize::try_from(BATCH).unwrap()];
    for _ in 0..size.div_ceil(BATCH * VALUE.len() as u64) {
        topic.append_batch(batch.clone()).await.unwrap();
    }
}

/// Appends records sequentially until `ends` completes or `within` has elapsed.
async fn append<F: Future<Output = ()>>(
    topic: &Topic,
    within: Duration,
    ends: impl FnOnce() -> F,
) -> Histogram<u64> {
    let mut latencies = Histogram::<u64>::new(3).unwrap();
    let mut ends = std::pin::pin!(tokio::time::timeout(within, ends()));
    loop {
        let began = Instant::now();
        tokio::select! {
            appended = topic.append(Record::new(VALUE)) => drop(appended.unwrap()),
            _ = &mut ends => return latencies,
        }
        latencies.record(u64::try_from(began.elapsed().as_nanos()).unwrap()).unwrap();
    }
}

pub(super) async fn fetch_status(node: &Node, id: &str) -> Option<Status> {
    let id: NodeId = id.parse().unwrap();
    status::ask(node, &id, Duration::from_secs(1)).await.ok()
}

async fn leader(cluster: &Processes, node: &Node) -> usize {
    loop {
        for number in 0..cluster.count() {
            let status = fetch_status(node, cluster.id(number)).await.unwrap();
            if status.log[0].running().is_some_and(|running| running.role == Role::Leader) {
                return number;
            }
        }
    }
}

/// Waits until `other` has applied the leader's current commit index.
async fn caught_up(cluster: &Processes, node: &Node, leader: usize, other: usize) {
    let status = fetch_status(node, cluster.id(leader)).await.unwrap();
    let wanted = status.log[0].running().unwrap().commit;
    loop {
        let applied = fetch_status(node, cluster.id(other)).await.and_then(|status| {
            status.log.first().and_then(|log| log.running()).map(|running| running.applied)
        });
        if applied.is_some_and(|applied| applied >= wanted) {
            return;
        }
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
}
