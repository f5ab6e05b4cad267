//! SET while a snapshot is being written.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use hdrhistogram::Histogram;
use zmesh::kv::{Kv, Operation};
use zmesh_node::status;
use zmesh_testkit::processes::{DEADLINE, Processes};

const VALUE: Bytes = Bytes::from_static(&[0xA5; 128]);
/// Operations per transaction when filling the store.
const FILL: u64 = 100;
/// The number of snapshots to observe.
const SNAPSHOTS: u64 = 5;
/// The numbers of concurrent writers.
const CLIENTS: [usize; 2] = [64, 256];

pub(super) async fn run(keys: u64) {
    println!(
        "\nSET while the leader writes a snapshot of {keys} keys, relative to SET without one"
    );
    println!(
        "{:>8} {:>10} {:>10} {:>10} {:>10} {:>10}",
        "clients", "snapshots", "p50 us", "p50 ratio", "p99 us", "p99 ratio"
    );
    // With these limits, a snapshot starts as soon as the log has grown by the size of the last
    // one.
    let flags = ["--snapshot-entries", "1000", "--snapshot-bytes", "1MiB", "--log-groups", "0"];
    let cluster = Processes::start_with(3, &flags).await;
    let node = cluster.client("client", 0).await;
    let kv = Kv::new(&node).with_timeout(DEADLINE);
    fill(&kv, keys).await;
    // The snapshots of a small store can complete between two polls.
    let within = Duration::from_secs(if keys > 10_000 { 120 } else { 2 });
    let leader = cluster.leader(&node, None).await;
    let leader = cluster.id(leader).parse().unwrap();
    for clients in CLIENTS {
        let is_writing = Arc::new(AtomicBool::new(false));
        let ends = Arc::new(AtomicBool::new(false));
        let work = |client: usize| {
            let kv = kv.clone();
            let is_writing = is_writing.clone();
            let ends = ends.clone();
            tokio::spawn(set(kv, keys, client, is_writing, ends))
        };
        let work: Vec<_> = (0..clients).map(work).collect();
        let mut seen = 0;
        let mut wrote = false;
        let began = Instant::now();
        while seen < SNAPSHOTS && began.elapsed() < within {
            let status = status::ask(&node, &leader, DEADLINE).await.unwrap();
            let writes = status.replica.unwrap().running().unwrap().snapshot_writing;
            is_writing.store(writes, Ordering::Relaxed);
            seen += u64::from(wrote && !writes);
            wrote = writes;
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
        ends.store(true, Ordering::Relaxed);
        let [mut baseline, mut busy] = [(); 2].map(|()| Histogram::<u64>::new(3).unwrap());
        for client in work {
            let (client_baseline, client_busy) = client.await.unwrap();
            baseline.add(client_baseline).unwrap();
            busy.add(client_busy).unwrap();
        }
        let us = |all: &Histogram<u64>, quantile| all.value_at_quantile(quantile) as f64 / 1e3;
        let [p50, p99] = [0.5, 0.99].map(|at| (us(&busy, at), us(&busy, at) / us(&baseline, at)));
        println!(
            "{clients:>8} {seen:>10} {:>10.0} {:>10.2} {:>10.0} {:>10.2}",
            p50.0, p50.1, p99.0, p99.1
        );
    }
}

async fn fill(kv: &Kv, keys: u64) {
    for first in (0..keys).step_by(usize::try_from(FILL).unwrap()) {
        let set = |number| Operation::set(key(number), VALUE);
        let txn =
            (first..(first + FILL).min(keys)).fold(kv.txn(), |txn, number| txn.then(set(number)));
        txn.await.unwrap();
    }
}

fn key(number: u64) -> String {
    format!("key-{number:012}")
}

/// Returns the SET latencies without and with a snapshot in progress.
async fn set(
    kv: Kv,
    keys: u64,
    client: usize,
    is_writing: Arc<AtomicBool>,
    ends: Arc<AtomicBool>,
) -> (Histogram<u64>, Histogram<u64>) {
    let [mut baseline, mut busy] = [(); 2].map(|()| Histogram::<u64>::new(3).unwrap());
    let mut rng = fastrand::Rng::with_seed(client as u64);
    while !ends.load(Ordering::Relaxed) {
        let began = Instant::now();
        let before = is_writing.load(Ordering::Relaxed);
        kv.set(key(rng.u64(0..keys)), VALUE).await.unwrap();
        let elapsed = u64::try_from(began.elapsed().as_nanos()).unwrap();
        match (before, is_writing.load(Ordering::Relaxed)) {
            (false, false) => baseline.record(elapsed).unwrap(),
            (true, true) => busy.record(elapsed).unwrap(),
            // A snapshot started or ended during the operation.
            (true, false) | (false, true) => {}
        }
    }
    (baseline, busy)
}
