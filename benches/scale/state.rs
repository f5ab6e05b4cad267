//! A member's memory by number of keys, topics and scheduled records.

use std::time::{Duration, Instant};

use bytes::Bytes;
use tokio::task::JoinSet;
use zmesh::kv::{Kv, Limits};
use zmesh::log::{Log, Record};
use zmesh_testkit::bench::usage::memory;
use zmesh_testkit::processes::{DEADLINE, Processes};

use super::{Options, print};

/// Keys have 16 bytes. Values and records have 128.
const VALUE: Bytes = Bytes::from_static(&[0xA5; 128]);
/// The number of concurrent operations.
const CONCURRENCY: u64 = 256;

pub(crate) async fn run(options: &Options) {
    let counts: &[u64] =
        if options.test { &[300] } else { &[10_000, 100_000, 1_000_000, 10_000_000] };
    for count in counts {
        keys(options, *count).await;
    }
    let counts: &[u64] = if options.test { &[300] } else { &[1_000, 10_000, 99_999] };
    for count in counts {
        topics(options, *count).await;
    }
    scheduled(options, if options.test { 300 } else { 1_000_000 }).await;
}

/// Compares a member's memory after writing `count` keys with that after repeatedly writing one
/// key.
async fn keys(options: &Options, count: u64) {
    // With one key, memory stops growing once the history is full.
    let (one, _) = filled_keys(count.min(1_000_000), true).await;
    let (many, micros) = filled_keys(count, false).await;
    let figures = [
        ("resident_mib", many),
        ("one_key_mib", one),
        ("us_per_key", micros),
        ("bytes_per_key", (many - one) * 1_048_576.0 / count as f64),
    ];
    print(options, &format!("{count} keys"), &figures);
}

async fn filled_keys(count: u64, is_same: bool) -> (f64, f64) {
    let cluster = Processes::start(1).await;
    let node = cluster.client("client", 0).await;
    let kv = Kv::new(&node).with_timeout(DEADLINE);
    kv.limits(Limits { bytes_max: 8 << 30, ..Limits::default() }).await.unwrap();
    let set = |number: u64| {
        let kv = kv.clone();
        let number = if is_same { 0 } else { number };
        async move { drop(kv.set(format!("key-{number:012}"), VALUE).await.unwrap()) }
    };
    let micros = run_concurrently(count, set).await;
    (memory(cluster.pid(0), "VmRSS").unwrap(), micros)
}

async fn topics(options: &Options, count: u64) {
    let cluster = Processes::start(1).await;
    let node = cluster.client("client", 0).await;
    let log = Log::new(&node).with_timeout(DEADLINE);
    let append = |name: String| {
        let topic = log.topic(name);
        async move {
            topic.append(Record::new(VALUE)).await.unwrap();
        }
    };
    // The baseline has as many records in one topic, so that the difference is due to the topics.
    run_concurrently(count, |_| append("one".to_owned())).await;
    let one = memory(cluster.pid(0), "VmRSS").unwrap();
    let micros = run_concurrently(count, |number| append(format!("topic-{number}"))).await;
    let many = memory(cluster.pid(0), "VmRSS").unwrap();
    let figures = [
        ("resident_mib", many),
        ("one_topic_mib", one),
        ("us_per_topic", micros),
        ("bytes_per_topic", (many - one) * 1_048_576.0 / count as f64),
    ];
    print(options, &format!("{count} topics"), &figures);
}

/// Compares a member's memory after scheduling `count` records with that after appending them.
async fn scheduled(options: &Options, count: u64) {
    let cluster = Processes::start(1).await;
    let node = cluster.client("client", 0).await;
    let log = Log::new(&node).with_timeout(DEADLINE);
    let write = |number: u64, is_scheduled: bool| {
        let topic = log.topic("jobs");
        // Scattered due times are the worse case for the queue.
        let delay = Duration::from_millis(3_600_000 + number * 2_654_435_761 % 86_400_000);
        async move {
            let append = topic.append(Record::new(VALUE));
            if is_scheduled {
                _ = append.deliver_after(delay).await.unwrap()
            } else {
                _ = append.await.unwrap()
            }
        }
    };
    run_concurrently(count, |number| write(number, false)).await;
    let appended = memory(cluster.pid(0), "VmRSS").unwrap();
    let micros = run_concurrently(count, |number| write(number, true)).await;
    let pending = memory(cluster.pid(0), "VmRSS").unwrap();
    let figures = [
        ("resident_mib", pending),
        ("appended_mib", appended),
        ("us_per_record", micros),
        ("bytes_per_record", (pending - appended) * 1_048_576.0 / count as f64),
    ];
    print(options, &format!("{count} scheduled records"), &figures);
}

/// Runs `work` `count` times with bounded concurrency. Returns the microseconds per call.
async fn run_concurrently<F: Future<Output = ()> + Send + 'static>(
    count: u64,
    work: impl Fn(u64) -> F,
) -> f64 {
    let began = Instant::now();
    let mut running = JoinSet::new();
    for number in 0..count {
        if number >= CONCURRENCY {
            running.join_next().await.unwrap().unwrap();
        }
        running.spawn(work(number));
    }
    while let Some(done) = running.join_next().await {
        done.unwrap();
    }
    began.elapsed().as_secs_f64() * 1e6 / count as f64
}
