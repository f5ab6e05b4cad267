//! The latency of other writes while all keys of a large store expire at the same moment.

use std::time::{Duration, Instant};

use hdrhistogram::Histogram;
use tokio::task::JoinSet;
use zmesh::kv::{Error, Kv, Operation, Settled};
use zmesh_client::internals::*;
use zmesh_commands::kv::command::edit::{Expiry, Step};
use zmesh_testkit::processes::{DEADLINE, Processes};

use super::Scale;

/// Keys per transaction, and transactions in flight, when filling the store.
const FILL: u64 = 100;
const FILLERS: usize = 16;

pub(super) async fn run(scale: Scale) {
    let keys = scale.keys[1];
    println!("\n{keys} keys expire together; latency of other sets, before and meanwhile");
    println!(
        "{:<10}{:>14}{:>14}{:>8}{:>14}",
        "in flight", "p99 us before", "meanwhile", "ratio", "deleted in s"
    );
    for clients in [1, 64] {
        let cluster = Processes::start(3).await;
        let node = cluster.client("client", 0).await;
        let kv = Kv::new(&node).with_timeout(DEADLINE);
        let baseline = scale.period * u32::try_from(scale.rounds).unwrap();
        // A first fill shows how far ahead the common expiry must be.
        let took = fill(&kv, keys, Expiry::After(Duration::from_secs(3_600))).await;
        let left = took * 2 + baseline * 2;
        let now = kv.usage().await.unwrap().unix_ms().unwrap();
        let due = Instant::now() + left;
        fill(&kv, keys, Expiry::At(now + u64::try_from(left.as_millis()).unwrap())).await;
        tokio::time::sleep_until((due - baseline).into()).await;
        let before = p99(&kv, clients, tokio::time::sleep_until(due.into())).await;
        let deleted = async {
            while kv.rows().state().await.unwrap().keys > clients {
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        };
        let meanwhile = p99(&kv, clients, deleted).await;
        let ratio = meanwhile / before;
        let took = due.elapsed().as_secs_f64();
        println!("{clients:<10}{before:>14.0}{meanwhile:>14.0}{ratio:>8.2}{took:>14.1}");
    }
}

/// Writes the keys with an expiry, and returns how long that took.
async fn fill(kv: &Kv, keys: u64, expiry: Expiry) -> Duration {
    let began = Instant::now();
    let mut work = JoinSet::<Result<Settled, Error>>::new();
    for first in (0..keys / FILL).map(|batch| batch * FILL) {
        let txn = (first..first + FILL).fold(kv.txn(), |txn, number| {
            let key = format!("session:{:016x}", number.wrapping_mul(0x9E37_79B9_7F4A_7C15));
            txn.then(Operation::set(key.clone(), "value"))
                .then_step(Step::Expire { key: key.into(), expiry })
        });
        if work.len() == FILLERS {
            work.join_next().await.unwrap().unwrap().unwrap();
        }
        work.spawn(txn.into_future());
    }
    work.join_all().await.into_iter().for_each(|result| drop(result.unwrap()));
    began.elapsed()
}

/// The 99th percentile of a set's latency until `end`, in microseconds.
async fn p99(kv: &Kv, clients: u64, end: impl Future<Output = ()>) -> f64 {
    let (stop, stopped) = tokio::sync::watch::channel(false);
    let mut work = JoinSet::new();
    for client in 0..clients {
        let kv = kv.clone();
        let stopped = stopped.clone();
        work.spawn(async move {
            let mut latencies = Histogram::<u64>::new(3).unwrap();
            while !*stopped.borrow() {
                let began = Instant::now();
                kv.set(format!("other/{client}"), "value").await.unwrap();
                latencies.record(u64::try_from(began.elapsed().as_nanos()).unwrap()).unwrap();
            }
            latencies
        });
    }
    end.await;
    stop.send_replace(true);
    let all: Histogram<u64> = work.join_all().await.into_iter().sum();
    all.value_at_quantile(0.99) as f64 / 1e3
}
