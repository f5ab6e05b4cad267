//! The effect of one slow disk out of three on SET latency. The cases are: no slow disk, 50 ms
//! extra per sync on a follower, and the same on the leader, measured from the start of the
//! slowdown.
//!
//! Three processes and one client process run on one machine over loopback. All cases use one
//! cluster and are interleaved, so that changes in machine speed affect all equally. A preloaded
//! library slows down the disks. The results are medians over the rounds, and the ratio of each
//! case's p99 to the baseline. Not measured: networks, several machines, failing disks.
//!
//! `cargo bench --bench slow_disk`, with `-- --test` for a quick run.

#![expect(clippy::print_stdout, reason = "a benchmark prints its results")]
#![expect(clippy::disallowed_methods, reason = "a benchmark reads the clock")]
#![expect(clippy::unwrap_used, reason = "a failing benchmark should panic")]

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use bytes::Bytes;
use hdrhistogram::Histogram;
use zmesh::kv::Kv;
use zmesh_testkit::bench;
use zmesh_testkit::processes::{DEADLINE, Processes};
use zmesh_testkit::shim::Shim;

const MEMBERS: usize = 3;
const KEYS: u64 = 10_000;
const VALUE: Bytes = Bytes::from_static(&[0xA5; 128]);
/// The extra latency per sync of a slow disk.
const SYNC: Duration = Duration::from_millis(50);
const CLIENTS: [usize; 2] = [1, 64];
/// The target for the ratio of p99 with a slow disk to the baseline.
const RATIO_MAX: f64 = 1.5;

/// The member whose disk is slow.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
enum Slow {
    None,
    Follower,
    Leader,
}

fn main() {
    let is_test = bench::is_test();
    let (rounds, period) =
        if is_test { (1, Duration::from_millis(300)) } else { (7, Duration::from_secs(2)) };
    let runtime = bench::runtime();
    let samples = runtime.block_on(measure(rounds, period));
    println!("SET with one slow disk of three; medians of {rounds} rounds of {period:?}");
    println!("{:<10}{:>8}{:>12}{:>12}{:>12}", "slow", "clients", "p50 us", "p99 us", "p99 ratio");
    for (&(clients, slow), sample) in &samples {
        let [p50, p99] = [0, 1].map(|at| median(sample, at));
        let times = p99 / median(&samples[&(clients, Slow::None)], 1);
        let name = format!("{slow:?}").to_lowercase();
        println!("{name:<10}{clients:>8}{p50:>12.0}{p99:>12.0}{times:>12.2}");
    }
    println!("target: at most {RATIO_MAX} times the baseline p99");
}

/// The median and 99th percentile of each round, by number of clients and slow member.
async fn measure(rounds: usize, period: Duration) -> BTreeMap<(usize, Slow), Vec<[f64; 2]>> {
    let mut cluster = Processes::describe(MEMBERS, &[]);
    let folder = tempfile::tempdir().unwrap();
    let shims: Vec<_> =
        (0..MEMBERS).map(|number| Shim::new(folder.path().join(number.to_string()))).collect();
    for (number, shim) in shims.iter().enumerate() {
        cluster.set_environment(number, shim.environment());
        cluster.spawn(number).await;
    }
    let node = cluster.client("client", 0).await;
    let kv = Kv::new(&node).with_timeout(DEADLINE);
    run(&kv, 64, period).await;
    let mut samples = BTreeMap::<_, Vec<_>>::new();
    for _ in 0..rounds {
        for clients in CLIENTS {
            for slow in [Slow::None, Slow::Follower, Slow::Leader] {
                let leader = cluster.leader(&node, None).await;
                let which = match slow {
                    Slow::None => None,
                    Slow::Follower => Some((leader + 1) % MEMBERS),
                    Slow::Leader => Some(leader),
                };
                which.inspect(|which| shims[*which].slow_syncs(SYNC));
                samples.entry((clients, slow)).or_default().push(run(&kv, clients, period).await);
                which.inspect(|which| shims[*which].slow_syncs(Duration::ZERO));
                // Let the slow member catch up.
                run(&kv, 1, period / 4).await;
            }
        }
    }
    samples
}

/// Runs `clients` concurrent write loops.
async fn run(kv: &Kv, clients: usize, period: Duration) -> [f64; 2] {
    let end = Instant::now() + period;
    let client = |client: usize| {
        let kv = kv.clone();
        tokio::spawn(async move {
            let mut latencies = Histogram::<u64>::new(3).unwrap();
            let mut rng = fastrand::Rng::with_seed(client as u64);
            while Instant::now() < end {
                let key = format!("key-{:012}", rng.u64(0..KEYS));
                let began = Instant::now();
                kv.set(key, VALUE).await.unwrap();
                latencies.record(u64::try_from(began.elapsed().as_nanos()).unwrap()).unwrap();
            }
            latencies
        })
    };
    let work: Vec<_> = (0..clients).map(client).collect();
    let mut all = Histogram::<u64>::new(3).unwrap();
    for client in work {
        all.add(client.await.unwrap()).unwrap();
    }
    [0.5, 0.99].map(|quantile| all.value_at_quantile(quantile) as f64 / 1e3)
}

fn median(samples: &[[f64; 2]], at: usize) -> f64 {
    bench::median(samples.iter().map(|sample| sample[at]).collect())
}
