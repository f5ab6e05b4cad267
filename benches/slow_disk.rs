//! What one slow disk of three costs clients: SET while all disks are as they are, while a follower's
//! needs 50 ms more for each sync, and from the moment on when the leader's does.
//!
//! Three processes on one machine over loopback, one client process, one cluster for all three cases, which
//! take turns, so that a machine that gets slower gets slower for all. The disks are made slow by a library
//! between each process and the system. Printed are medians over the rounds, and how many times the usual
//! p99 each case has. Not measured: networks, several machines, disks that fail.
//!
//! `cargo bench --bench slow_disk`, with `-- --test` for a quick run.

#![expect(clippy::print_stdout, reason = "a benchmark prints its figures")]
#![expect(clippy::disallowed_methods, reason = "a benchmark reads the clock")]
#![expect(clippy::unwrap_used, reason = "a benchmark that fails shall end")]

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
/// What a slow disk takes for a sync, besides what it takes anyway.
const SYNC: Duration = Duration::from_millis(50);
const CLIENTS: [usize; 2] = [1, 64];
/// What p99 with a slow disk may be of the usual.
const TIMES_MAX: f64 = 1.5;

/// Whose disk is slow.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
enum Slow {
    Nobody,
    Follower,
    Leader,
}

fn main() {
    let is_test = bench::is_test();
    let (rounds, period) = match is_test {
        true => (1, Duration::from_millis(300)),
        false => (7, Duration::from_secs(2)),
    };
    let runtime = bench::runtime();
    let samples = runtime.block_on(measure(rounds, period));
    println!("SET with one slow disk of three; medians of {rounds} rounds of {period:?}");
    println!("{:<10}{:>8}{:>12}{:>12}{:>12}", "slow", "clients", "p50 us", "p99 us", "p99 times");
    for (&(clients, slow), sample) in &samples {
        let [p50, p99] = [0, 1].map(|at| median(sample, at));
        let times = p99 / median(&samples[&(clients, Slow::Nobody)], 1);
        let name = format!("{slow:?}").to_lowercase();
        println!("{name:<10}{clients:>8}{p50:>12.0}{p99:>12.0}{times:>12.2}");
    }
    println!("target: at most {TIMES_MAX} times the usual p99");
}

/// The median and the 99th percentile of each round, by number of clients and whose disk is slow.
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
            for slow in [Slow::Nobody, Slow::Follower, Slow::Leader] {
                let leader = cluster.leader(&node, None).await;
                let which = match slow {
                    Slow::Nobody => None,
                    Slow::Follower => Some((leader + 1) % MEMBERS),
                    Slow::Leader => Some(leader),
                };
                which.inspect(|which| shims[*which].slow_syncs(SYNC));
                samples.entry((clients, slow)).or_default().push(run(&kv, clients, period).await);
                which.inspect(|which| shims[*which].slow_syncs(Duration::ZERO));
                // Whoever was slow catches up.
                run(&kv, 1, period / 4).await;
            }
        }
    }
    samples
}

/// Lets `clients` write again and again, each one after its last.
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
