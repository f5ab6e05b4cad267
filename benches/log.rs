//! Benchmarks of topics: sequential and concurrent appends, the latency from a writer to a tailing
//! reader, and reads of stored records. The baseline is an append directly to the disk.
//!
//! Three nodes run in this process, each on its own thread and with its WAL on the same disk. One
//! client connects over loopback, and records have 128 bytes. Every append is synced on a quorum
//! before it is acknowledged. Baselines and operations are interleaved in rounds, so that changes
//! in machine speed affect all equally, and the results are medians over the rounds. Not measured:
//! networks, several machines, a separate disk per node, large records. For many topics, only the
//! memory is measured.
//!
//! `cargo bench --bench log`, with `-- --test` for a quick run, or `-- --json` for one line of
//! JSON. `-- --compaction` instead measures compaction speed, and its effect on appends to another
//! topic in the same Raft group.

#![expect(clippy::print_stdout, reason = "a benchmark prints its results")]
#![expect(clippy::disallowed_methods, reason = "a benchmark reads the clock")]
#![expect(clippy::unwrap_used, reason = "a failing benchmark should panic")]

use std::collections::BTreeMap;
use std::fs::File;
use std::io::Write;
use std::time::{Duration, Instant};

use bytes::Bytes;
use hdrhistogram::Histogram;
use zmesh::__private::report::usage::resident;
use zmesh::log::{Compaction, ReadLimits, Record, Start, Topic, TopicOptions};
use zmesh::replica::Effects;
use zmesh::testing::TestCluster;
use zmesh_commands::log::Append;
use zmesh_log::LogMachine;
use zmesh_protocol::codec::Row;
use zmesh_replica::StateMachine;
use zmesh_server::log::{Upkeep, keep};
use zmesh_testkit::bench::rounds::{Sample, medians};
use zmesh_testkit::bench::{self, rounds};

const VALUE: Bytes = Bytes::from_static(&[0xA5; 128]);
const DISK_BYTES: usize = 4_096;
const DEADLINE: Duration = Duration::from_secs(60);

/// The measured operation.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
enum Operation {
    /// A plain file write and sync, without zmesh.
    Disk,
    Append,
    /// From the start of an append until a tailing reader receives the record.
    Tail,
    /// A read of one page of up to 1 MiB. Its throughput is in records.
    Read,
}

const MEASURED: [(Operation, usize); 6] = [
    (Operation::Disk, 1),
    (Operation::Append, 1),
    (Operation::Tail, 1),
    (Operation::Append, 64),
    (Operation::Append, 256),
    (Operation::Read, 1),
];

struct Bench {
    topic: Topic,
    followed: Topic,
    disk: File,
}

/// The number of distinct keys in the compacted topic.
const KEYS: u64 = 1_000;
/// The number of topics for the memory measurement.
const TOPICS: u64 = 100_000;

/// A replica's memory in bytes per topic with one record, including the index and allocator
/// overhead. `None` if the system does not report memory usage.
fn bytes_per_topic() -> Option<u64> {
    let before = resident(std::process::id())?;
    let mut machine = LogMachine::new();
    for number in 0..TOPICS {
        let append = Append::new(format!("topic-{number}"), 0, &[Record::new(VALUE)]).unwrap();
        let command = append.request().unwrap();
        machine.apply(number + 1, &command, &mut Effects::default());
    }
    let after = resident(std::process::id())?;
    assert_eq!(machine.len() as u64, TOPICS);
    Some(after.saturating_sub(before) / TOPICS)
}

fn main() {
    let (rounds, period) = bench::rounds_and_period();
    let runtime = bench::runtime();
    if bench::has_flag("--compaction") {
        return runtime
            .block_on(compaction(rounds, if bench::is_test() { 2_000 } else { 200_000 }));
    }
    let bytes_per_topic = bytes_per_topic();
    let medians = medians(runtime.block_on(measure(rounds, period)));
    if bench::has_flag("--json") {
        print_json(&medians, bytes_per_topic)
    } else {
        print_table(&medians, rounds, period);
        if let Some(bytes) = bytes_per_topic {
            println!("{:<36}{bytes:>8}", "bytes of memory per topic");
        }
    }
}

/// Measures appends of 64 clients to one topic, before and while another topic is compacted.
async fn compaction(rounds: usize, records: u64) {
    let cluster = TestCluster::builder(3).log_groups(1).start().await.unwrap();
    let log = cluster.log().with_timeout(DEADLINE);
    let disk = File::create(cluster.dir().join("disk")).unwrap();
    let bench = Bench { topic: log.topic("topic"), followed: log.topic("followed"), disk };
    let upkeep = Upkeep { every: Duration::from_millis(20), ..Upkeep::default() };
    (0..3).for_each(|node| keep(&cluster.log_replicas(node)[0], upkeep));
    println!(
        "{:<8}{:>14}{:>14}{:>14}{:>12}{:>12}",
        "round", "records", "per second", "bytes left", "p50 to", "p99 to"
    );
    println!("{:<8}{:>14}{:>14}{:>14}{:>12}{:>12}", "", "", "compacted", "", "before", "before");
    for round in 0..rounds {
        let topic = log.topic(format!("prices-{round}"));
        for begin in (0..records).step_by(100) {
            let keyed = |at| Record::with_key(format!("key-{:04}", at % KEYS), VALUE);
            topic.append_batch((begin..begin + 100).map(keyed).collect()).await.unwrap();
        }
        let before = bench.run(Operation::Append, 64, Duration::from_secs(1)).await;
        let options =
            TopicOptions { compaction: Some(Compaction::default()), ..Default::default() };
        topic.configure(options).await.unwrap();
        let began = Instant::now();
        let mut latencies = Vec::new();
        let left = loop {
            latencies.push(bench.run(Operation::Append, 64, Duration::from_millis(100)).await);
            let bytes = topic.view().await.unwrap().bytes;
            if bytes < 2 * KEYS * 150 + 100 * 150 {
                break bytes;
            }
        };
        let per_second = records as f64 / began.elapsed().as_secs_f64();
        let during = Sample::median(&latencies);
        println!(
            "{round:<8}{records:>14}{per_second:>14.0}{left:>14}{:>12.2}{:>12.2}",
            during.p50_us / before.p50_us,
            during.p99_us / before.p99_us
        );
    }
}

/// Runs every operation once in every round.
async fn measure(rounds: usize, period: Duration) -> BTreeMap<(Operation, usize), Vec<Sample>> {
    let cluster = TestCluster::builder(3).log_groups(1).start().await.unwrap();
    let log = cluster.log().with_timeout(DEADLINE);
    let disk = File::create(cluster.dir().join("disk")).unwrap();
    let bench = Bench { topic: log.topic("topic"), followed: log.topic("followed"), disk };
    // Gives readers something to read, and warms up the whole path.
    bench.run(Operation::Append, 256, period).await;
    let mut samples = BTreeMap::<_, Vec<Sample>>::new();
    for _ in 0..rounds {
        for (operation, clients) in MEASURED {
            let sample = bench.run(operation, clients, period).await;
            samples.entry((operation, clients)).or_default().push(sample);
        }
    }
    samples
}

impl Bench {
    async fn run(&self, operation: Operation, clients: usize, period: Duration) -> Sample {
        let began = Instant::now();
        let end = began + period;
        let (latencies, count) = match operation {
            Operation::Disk => self.write(end),
            Operation::Append => self.append(clients, end).await,
            Operation::Tail => self.follow(end).await,
            Operation::Read => self.read(end).await,
        };
        Sample::new(&latencies, count, began)
    }

    fn write(&self, end: Instant) -> (Histogram<u64>, u64) {
        let mut latencies = histogram();
        let mut disk = &self.disk;
        while Instant::now() < end {
            let began = Instant::now();
            disk.write_all(&[0; DISK_BYTES]).unwrap();
            disk.sync_data().unwrap();
            record_latency(&mut latencies, began);
        }
        let count = latencies.len();
        (latencies, count)
    }

    /// Runs `clients` concurrent append loops.
    async fn append(&self, clients: usize, end: Instant) -> (Histogram<u64>, u64) {
        let client = |topic: Topic| async move {
            let mut latencies = histogram();
            while Instant::now() < end {
                let began = Instant::now();
                topic.append(Record::new(VALUE)).await.unwrap();
                record_latency(&mut latencies, began);
            }
            latencies
        };
        let work: Vec<_> = (0..clients).map(|_| tokio::spawn(client(self.topic.clone()))).collect();
        let mut all = histogram();
        for client in work {
            all.add(client.await.unwrap()).unwrap();
        }
        let count = all.len();
        (all, count)
    }

    async fn follow(&self, end: Instant) -> (Histogram<u64>, u64) {
        let first = self.followed.append(Record::new(VALUE)).await.unwrap().first;
        let mut latencies = histogram();
        let mut tail = self.followed.tail(Start::Offset(first));
        tail.next().await.unwrap();
        while Instant::now() < end {
            let began = Instant::now();
            let append = tokio::spawn({
                let topic = self.followed.clone();
                async move { topic.append(Record::new(VALUE)).await.unwrap().first }
            });
            let found = tail.next().await.unwrap().offset;
            record_latency(&mut latencies, began);
            assert_eq!(append.await.unwrap(), found);
        }
        let count = latencies.len();
        (latencies, count)
    }

    async fn read(&self, end: Instant) -> (Histogram<u64>, u64) {
        let mut latencies = histogram();
        let mut count = 0;
        let mut from = 0;
        while Instant::now() < end {
            let began = Instant::now();
            let page = self.topic.read(from, ReadLimits::PAGE).await.unwrap();
            record_latency(&mut latencies, began);
            let records = page.records.len() as u64;
            count += records;
            from = if records == 0 { 0 } else { from + records };
        }
        (latencies, count)
    }
}

fn histogram() -> Histogram<u64> {
    Histogram::new(3).unwrap()
}

fn record_latency(latencies: &mut Histogram<u64>, began: Instant) {
    latencies.record(u64::try_from(began.elapsed().as_nanos()).unwrap()).unwrap();
}

/// Ratios within this run, which are more comparable across machines than absolute results.
fn ratios(medians: &BTreeMap<(Operation, usize), Sample>) -> Vec<(&'static str, f64)> {
    let of = |operation, clients| medians[&(operation, clients)];
    let disk = of(Operation::Disk, 1);
    let in_disk_time = |clients| of(Operation::Append, clients).per_second * disk.p50_us / 1e6;
    vec![
        ("append p50 / disk p50", of(Operation::Append, 1).p50_us / disk.p50_us),
        ("append to reader p50 / disk p50", of(Operation::Tail, 1).p50_us / disk.p50_us),
        (
            "append to reader p50 / append p50",
            of(Operation::Tail, 1).p50_us / of(Operation::Append, 1).p50_us,
        ),
        ("appends at 64, per disk append", in_disk_time(64)),
        ("appends at 256, per disk append", in_disk_time(256)),
    ]
}

fn print_table(medians: &BTreeMap<(Operation, usize), Sample>, rounds: usize, period: Duration) {
    println!("three nodes and a client in one process; medians of {rounds} rounds of {period:?}");
    rounds::print_table(medians);
    println!();
    for (name, value) in ratios(medians) {
        println!("{name:<36}{value:>8.2}");
    }
}

fn print_json(medians: &BTreeMap<(Operation, usize), Sample>, bytes_per_topic: Option<u64>) {
    let ratios = ratios(medians)
        .into_iter()
        .map(|(name, value)| serde_json::json!({ "name": name, "value": value }));
    let all = serde_json::json!({
        "figures": rounds::to_json(medians),
        "ratios": ratios.collect::<Vec<_>>(),
        "bytes_per_topic": bytes_per_topic,
    });
    println!("{all}");
}
