//! The CPU time of three members with keys at a steady 1,000 SETs a second, and their latency.
//!
//! At moderate load every write pays for its own wake-ups and syncs, which the benchmarks at full
//! load do not show. With `--baseline`, a second cluster runs another binary, and the two take
//! turns. The results are medians over the rounds.
//!
//! ```text
//! cargo bench --bench steady
//! cargo bench --bench steady -- --baseline path/to/zmesh
//! ```

#![expect(clippy::print_stdout, reason = "a benchmark prints its results")]
#![expect(clippy::disallowed_methods, reason = "a benchmark reads the clock")]
#![expect(clippy::unwrap_used, reason = "a failing benchmark should panic")]

use std::path::PathBuf;
use std::time::{Duration, Instant};

use bytes::Bytes;
use tokio::runtime::Runtime;
use tokio::task::JoinSet;
use zmesh::kv::Kv;
use zmesh_testkit::bench;
use zmesh_testkit::bench::usage::Usage;
use zmesh_testkit::processes::{DEADLINE, Processes};

const INTERVAL: Duration = Duration::from_millis(1);
const KEYS: u64 = 10_000;
const VALUE: Bytes = Bytes::from_static(&[0xA5; 128]);

struct Cluster {
    members: Processes,
    kv: Kv,
}

/// The CPU time of all members per SET and the median latency, in microseconds.
type Sample = [f64; 2];

fn main() {
    let (rounds, writes) = if bench::is_test() { (1, 50) } else { (9, 1_000) };
    let baseline = bench::flag_value("--baseline").map(|it| std::fs::canonicalize(it).unwrap());
    let samples = Runtime::new().unwrap().block_on(async {
        let mut clusters = vec![Cluster::start(None).await];
        if baseline.is_some() {
            clusters.push(Cluster::start(baseline).await);
        }
        let mut samples = vec![Vec::new(); clusters.len()];
        for _ in 0..=rounds {
            for (cluster, samples) in clusters.iter().zip(&mut samples) {
                samples.push(cluster.measure(writes).await);
            }
        }
        samples
    });
    println!("one SET per {INTERVAL:?}; medians of {rounds} rounds of {writes}");
    println!("{:<12}{:>16}{:>10}", "", "CPU us per SET", "p50 us");
    for (name, samples) in ["this build", "baseline"].iter().zip(&samples) {
        print(name, samples);
    }
    if let [own, baseline] = &samples[..] {
        let ratio = |(own, other): (&Sample, &Sample)| [0, 1].map(|at| own[at] / other[at]);
        print("ratio", &Vec::from_iter(own.iter().zip(baseline).map(ratio)));
    }
}

/// Prints the medians. The first round is a warm-up.
fn print(name: &str, samples: &[Sample]) {
    let [cpu, p50] = [0, 1].map(|at| bench::median(samples[1..].iter().map(|it| it[at]).collect()));
    println!("{name:<12}{cpu:>16.2}{p50:>10.2}");
}

impl Cluster {
    async fn start(binary: Option<PathBuf>) -> Self {
        let mut members = Processes::describe(3, &[]);
        members.has_default_heartbeat = true;
        members.generate_keys();
        for number in 0..members.count() {
            members.set_build(number, binary.clone());
            members.spawn(number).await;
        }
        let node = members.client("client", 0).await;
        members.leader(&node, None).await;
        Self { kv: Kv::new(&node).with_timeout(DEADLINE), members }
    }

    /// Starts each write on schedule, whether or not the previous one has finished.
    async fn measure(&self, writes: u32) -> Sample {
        let before = self.cpu();
        let mut tasks = JoinSet::new();
        let mut interval = tokio::time::interval(INTERVAL);
        let mut rng = fastrand::Rng::new();
        for _ in 0..writes {
            interval.tick().await;
            let set = self.kv.set(format!("key-{:012}", rng.u64(0..KEYS)), VALUE);
            let began = Instant::now();
            tasks.spawn(async move {
                set.await.unwrap();
                began.elapsed().as_secs_f64() * 1e6
            });
        }
        let p50 = bench::median(tasks.join_all().await);
        [(self.cpu() - before).as_secs_f64() * 1e6 / f64::from(writes), p50]
    }

    fn cpu(&self) -> Duration {
        (0..self.members.count()).map(|it| Usage::of(self.members.pid(it)).unwrap().cpu).sum()
    }
}
