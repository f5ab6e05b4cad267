//! The overhead of replication: quorum SET and linearizable GET on three processes, compared with a
//! plain request and with the disk.
//!
//! One client process and three nodes run on one machine over loopback, with their WALs on one
//! disk. Keys have 16 bytes and values 128. Every SET is synced on a quorum before it is
//! acknowledged. Baselines and operations are interleaved in rounds, so that changes in machine
//! speed affect all equally, and the results are medians over the rounds. Not measured: networks,
//! several machines, a separate disk per node, large values.
//!
//! `cargo bench --bench replicated`, with `-- --test` for a quick run, or `-- --json` for one line
//! of JSON. `-- --sync` instead compares SET in the three sync modes, with one cluster per mode.

#![expect(clippy::print_stdout, reason = "a benchmark prints its results")]
#![expect(clippy::disallowed_methods, reason = "a benchmark reads the clock")]
#![expect(clippy::unwrap_used, reason = "a failing benchmark should panic")]

use std::collections::BTreeMap;
use std::fs::File;
use std::io::Write;
use std::time::{Duration, Instant};

use bytes::Bytes;
use hdrhistogram::Histogram;
use zmesh::Node;
use zmesh::kv::Kv;
use zmesh_testkit::bench::rounds::{Sample, medians};
use zmesh_testkit::bench::{self, rounds};
use zmesh_testkit::processes::{DEADLINE, Processes};

const KEYS: u64 = 10_000;
const VALUE: Bytes = Bytes::from_static(&[0xA5; 128]);
const DISK_BYTES: usize = 4_096;
/// The subject of every node's echo handler.
const ECHO: &str = "zmesh.echo";

/// The measured operation.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
enum Operation {
    Disk,
    Plain,
    Get,
    Set,
}

const MEASURED: [(Operation, usize); 9] = [
    (Operation::Disk, 1),
    (Operation::Plain, 1),
    (Operation::Get, 1),
    (Operation::Set, 1),
    (Operation::Plain, 64),
    (Operation::Get, 64),
    (Operation::Set, 64),
    (Operation::Get, 256),
    (Operation::Set, 256),
];

/// The client's handles.
struct Bench {
    kv: Kv,
    node: Node,
    leader: String,
    disk: File,
}

fn main() {
    let (rounds, period) = bench::rounds_and_period();
    let runtime = bench::runtime();
    if bench::has_flag("--sync") {
        return runtime.block_on(compare_modes(rounds, period));
    }
    let medians = medians(runtime.block_on(measure(rounds, period)));
    if bench::has_flag("--json") {
        print_json(&medians)
    } else {
        print_table(&medians, rounds, period)
    }
}

/// Runs every operation once in every round.
async fn measure(rounds: usize, period: Duration) -> BTreeMap<(Operation, usize), Vec<Sample>> {
    let cluster = Processes::start(3).await;
    let bench = Bench::new(&cluster).await;
    // Populates the keys that are read, and warms up the whole path.
    bench.run(Operation::Set, 256, period).await;
    let mut samples = BTreeMap::<_, Vec<Sample>>::new();
    for _ in 0..rounds {
        for (operation, clients) in MEASURED {
            let sample = bench.run(operation, clients, period).await;
            samples.entry((operation, clients)).or_default().push(sample);
        }
    }
    samples
}

/// Measures SET with 1 and 64 clients in each sync mode, in interleaved rounds. This shows what the
/// weaker modes save, not what they risk.
async fn compare_modes(rounds: usize, period: Duration) {
    const CLIENTS: [usize; 2] = [1, 64];
    let mut clusters = Vec::new();
    for mode in ["always", "interval", "never"] {
        let cluster = Processes::start_with(3, &["--sync", mode]).await;
        let bench = Bench::new(&cluster).await;
        bench.run(Operation::Set, 64, period).await;
        clusters.push((mode, cluster, bench));
    }
    let mut samples = BTreeMap::<_, Vec<Sample>>::new();
    for _ in 0..rounds {
        for clients in CLIENTS {
            for (mode, _, bench) in &clusters {
                let sample = bench.run(Operation::Set, clients, period).await;
                samples.entry((clients, *mode)).or_default().push(sample);
            }
        }
    }
    println!("SET by sync mode; medians of {rounds} rounds of {period:?}");
    println!(
        "{:<10}{:>8}{:>12}{:>12}{:>12}{:>10}",
        "", "clients", "p50 us", "p99 us", "per second", "p50 to"
    );
    println!("{:<10}{:>8}{:>12}{:>12}{:>12}{:>10}", "", "", "", "", "", "always");
    let medians = medians(samples);
    for ((clients, mode), sample) in &medians {
        let Sample { p50_us, p99_us, per_second } = sample;
        let ratio = p50_us / medians[&(*clients, "always")].p50_us;
        println!(
            "{mode:<10}{clients:>8}{p50_us:>12.0}{p99_us:>12.0}{per_second:>12.0}{ratio:>10.2}"
        );
    }
}

impl Bench {
    async fn new(cluster: &Processes) -> Self {
        let node = cluster.client("client", 0).await;
        let leader = cluster.leader(&node, None).await;
        let disk = File::create(cluster.data_dir(leader).with_extension("disk")).unwrap();
        let kv = Kv::new(&node).with_timeout(DEADLINE);
        Self { kv, node, leader: cluster.id(leader).to_owned(), disk }
    }

    /// Runs the operation in `clients` concurrent loops.
    async fn run(&self, operation: Operation, clients: usize, period: Duration) -> Sample {
        let began = Instant::now();
        let work = (0..clients).map(|client| self.client(operation, client, began + period));
        let work: Vec<_> = work.collect();
        let mut all = Histogram::<u64>::new(3).unwrap();
        for client in work {
            all.add(client.await.unwrap()).unwrap();
        }
        Sample::new(&all, all.len(), began)
    }

    fn client(
        &self,
        operation: Operation,
        client: usize,
        end: Instant,
    ) -> tokio::task::JoinHandle<Histogram<u64>> {
        let kv = self.kv.clone();
        let node = self.node.clone();
        let leader = self.leader.clone();
        let mut disk = self.disk.try_clone().unwrap();
        tokio::spawn(async move {
            let mut latencies = Histogram::<u64>::new(3).unwrap();
            let mut rng = fastrand::Rng::with_seed(client as u64);
            while Instant::now() < end {
                let key = format!("key-{:012}", rng.u64(0..KEYS));
                let began = Instant::now();
                match operation {
                    Operation::Disk => {
                        disk.write_all(&[0; DISK_BYTES]).unwrap();
                        disk.sync_data().unwrap();
                    }
                    Operation::Get => drop(kv.get(key).await.unwrap()),
                    Operation::Plain => {
                        let reply = node.request_raw(&leader, ECHO, VALUE).await.unwrap();
                        assert_eq!(reply.len(), VALUE.len());
                    }
                    Operation::Set => drop(kv.set(key, VALUE).await.unwrap()),
                }
                latencies.record(u64::try_from(began.elapsed().as_nanos()).unwrap()).unwrap();
            }
            latencies
        })
    }
}

/// A ratio of two results of this run, and its target.
struct Ratio {
    name: &'static str,
    value: f64,
    target: &'static str,
}

/// The targets are relative to etcd, but expressed relative to the disk, so that they can be
/// checked without etcd. Measured on the same disk, an etcd put took 7.8 times as long as a disk
/// append, and etcd completed 0.87 and 1.7 puts per disk append with 64 and 256 clients.
fn ratios(medians: &BTreeMap<(Operation, usize), Sample>) -> Vec<Ratio> {
    let of = |operation, clients| medians[&(operation, clients)];
    let disk = of(Operation::Disk, 1);
    let plain = of(Operation::Plain, 1);
    let latency = |operation: Operation, to: Sample| of(operation, 1).p50_us / to.p50_us;
    let in_disk_time =
        |operation: Operation, clients| of(operation, clients).per_second * disk.p50_us / 1e6;
    let to_plain =
        |operation: Operation| of(operation, 64).per_second / of(Operation::Plain, 64).per_second;
    vec![
        Ratio {
            name: "SET p50 / disk p50",
            value: latency(Operation::Set, disk),
            target: "<= 4.7 (0.6 x etcd)",
        },
        Ratio { name: "SET p50 / plain p50", value: latency(Operation::Set, plain), target: "-" },
        Ratio {
            name: "SET at 64, per disk append",
            value: in_disk_time(Operation::Set, 64),
            target: ">= 5.2 (6 x etcd)",
        },
        Ratio {
            name: "SET at 256, per disk append",
            value: in_disk_time(Operation::Set, 256),
            target: ">= 13.4 (8 x etcd)",
        },
        Ratio {
            name: "GET p50 / plain p50",
            value: latency(Operation::Get, plain),
            target: "<= 1.5",
        },
        Ratio { name: "GET at 64 / plain at 64", value: to_plain(Operation::Get), target: "-" },
        Ratio { name: "SET at 64 / plain at 64", value: to_plain(Operation::Set), target: "-" },
    ]
}

fn print_table(medians: &BTreeMap<(Operation, usize), Sample>, rounds: usize, period: Duration) {
    println!("three processes, one client process; medians of {rounds} rounds of {period:?}");
    rounds::print_table(medians);
    println!("\n{:<32}{:>8}  target", "ratio", "");
    for Ratio { name, value, target } in ratios(medians) {
        println!("{name:<32}{value:>8.2}  {target}");
    }
}

fn print_json(medians: &BTreeMap<(Operation, usize), Sample>) {
    let ratios = ratios(medians).into_iter().map(|Ratio { name, value, target }| {
        serde_json::json!({ "name": name, "value": value, "target": target })
    });
    let figures = rounds::to_json(medians);
    let ratios = ratios.collect::<Vec<_>>();
    println!("{}", serde_json::json!({ "figures": figures, "ratios": ratios }));
}
