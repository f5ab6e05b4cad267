//! Compares zmesh with other systems on the same workloads: raw libzmq, raw TCP, and three-process
//! clusters of etcd, NATS, and Valkey or Redis, if they are in the `PATH`. docs/bench explains how
//! to install them.
//!
//! Each round runs a case on every system in turn, in rotating order. Only ratios within a round
//! are used, and the result is the median over the rounds. The other clusters stay up meanwhile,
//! idle except for heartbeats. There is one client process, in which zmesh uses a single node for
//! all operations. The other systems use one connection per concurrent operation, or pipeline their
//! requests over `--connections` shared ones. Which is faster depends on the system. A Redis `WAIT`
//! blocks its connection, so SETs never share one.
//!
//! ```text
//! cargo bench --bench peers                       a few minutes, a table
//! cargo bench --bench peers -- set --rounds 3     only cases whose name contains that
//! cargo bench --bench peers -- --transport libzmq zmesh over libzmq
//! cargo bench --bench peers -- --connections 1    the other systems share one connection
//! cargo bench --bench peers -- --json             one JSON object per line
//! cargo bench --bench peers -- --markdown         a Markdown table
//! cargo bench --bench peers -- --plot out.svg     a chart of the ratios
//! ```
//!
//! The guarantees differ. Redis with `appendfsync always` and `WAIT 1` has a write on the primary's
//! disk and in one replica's memory. JetStream acknowledges once a quorum has written to its files,
//! and syncs every two minutes, or every write in the rows marked `synced`. zmesh, like etcd, syncs
//! on a quorum, except in the cases marked `not synced`, where zmesh and Redis sync once per
//! second. A GET in JetStream or Redis queries only one process.

#![expect(clippy::print_stdout, reason = "a benchmark prints its results")]
#![expect(clippy::print_stderr, reason = "reports systems that are not installed")]
#![expect(clippy::disallowed_methods, reason = "a benchmark reads the clock")]
#![expect(clippy::unwrap_used, reason = "a failing benchmark should panic")]

mod etcd;
mod floor;
mod jobs;
mod libzmq;
mod nats;
mod pipe;
mod redis;
mod report;
mod servers;
mod tcp;
mod zmesh_peer;

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use clap::Parser;
use hdrhistogram::Histogram;
use zmesh::transport::Kind;
use zmesh_testkit::bench;

use report::Row;
use servers::Servers;

/// Keys have 16 bytes. Values and records have 128.
const VALUE: [u8; 128] = [0xA5; 128];
const KEYS: u64 = 10_000;
/// Commands per pipeline.
const PIPELINE: u64 = 64;
/// A timeout that expires only if something is broken.
const OPERATION_MAX: Duration = Duration::from_secs(30);

#[derive(Clone, Debug, Parser)]
struct Options {
    /// Run only the cases whose name contains this.
    filter: Option<String>,
    #[arg(long)]
    json: bool,
    #[arg(long)]
    markdown: bool,
    /// Write a chart of the throughput ratios to this file.
    #[arg(long)]
    plot: Option<std::path::PathBuf>,
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u16).range(1..=1_000))]
    rounds: u16,
    /// How long each system runs per round.
    #[arg(long, value_parser = humantime::parse_duration, default_value = "500ms")]
    round: Duration,
    /// The number of connections that another system's operations share. By default each has its
    /// own.
    #[arg(long, value_parser = clap::value_parser!(u16).range(1..=1_024))]
    connections: Option<u16>,
    /// The transport of zmesh.
    #[arg(long, value_enum, default_value_t)]
    transport: Kind,
    /// Run everything briefly, as a smoke test.
    #[arg(long)]
    test: bool,
    /// Passed by `cargo bench`.
    #[arg(long, hide = true)]
    bench: bool,
    /// Run as a process of the lower-bound baseline.
    #[arg(long, hide = true)]
    floor_leads: Option<bool>,
}

/// The measured operation.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum Operation {
    Request,
    Set,
    Get,
    Append,
    /// An append, its delivery to a worker, and its acknowledgement.
    Job,
    /// A pipeline of SETs and GETs. `sets` is the percentage of SETs.
    Pipeline {
        sets: u64,
    },
}

/// The system under test.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
enum Peer {
    Zmesh,
    ZmeshUnsynced,
    ZmeshRedis,
    ZmeshNats,
    ZmeshManyKeys,
    ZmeshFewKeys,
    ZmeshOrdered,
    Floor,
    FloorUnsynced,
    Libzmq,
    Tcp,
    Etcd,
    Nats,
    Jetstream,
    JetstreamSynced,
    JetstreamKv,
    Redis,
    RedisEverysec,
}

impl Peer {
    fn name(self) -> &'static str {
        match self {
            Self::Zmesh | Self::ZmeshUnsynced => "zmesh",
            Self::ZmeshRedis => "zmesh --redis",
            Self::ZmeshNats => "zmesh --nats",
            Self::ZmeshManyKeys => "zmesh",
            Self::ZmeshFewKeys => "zmesh, 1,000 keys",
            Self::ZmeshOrdered => "zmesh, ordered",
            Self::JetstreamSynced => "jetstream synced",
            Self::Floor | Self::FloorUnsynced => "floor",
            Self::Libzmq => "libzmq",
            Self::Tcp => "tcp",
            Self::Etcd => "etcd",
            Self::Nats => "nats",
            Self::Jetstream => "jetstream",
            Self::JetstreamKv => "jetstream kv",
            Self::Redis => "redis",
            Self::RedisEverysec => "redis everysec",
        }
    }
}

/// The name, operation, concurrency and systems of a case. The first system is zmesh.
type Case = (&'static str, Operation, usize, &'static [Peer]);

const REQUEST: [Peer; 5] = [Peer::Zmesh, Peer::Floor, Peer::Libzmq, Peer::Tcp, Peer::Nats];
const SET: [Peer; 5] = [Peer::Zmesh, Peer::Floor, Peer::Etcd, Peer::Redis, Peer::JetstreamKv];
const GET: [Peer; 5] = SET;
const APPEND: [Peer; 3] = [Peer::Zmesh, Peer::JetstreamSynced, Peer::Jetstream];
const JOBS: [Peer; 3] = [Peer::Zmesh, Peer::ZmeshOrdered, Peer::JetstreamSynced];
const RESP: [Peer; 2] = [Peer::ZmeshRedis, Peer::Redis];
const NATS: [Peer; 2] = [Peer::ZmeshNats, Peer::Nats];
const SIZES: [Peer; 2] = [Peer::ZmeshManyKeys, Peer::ZmeshFewKeys];
const UNSYNCED: [Peer; 4] =
    [Peer::ZmeshUnsynced, Peer::FloorUnsynced, Peer::Jetstream, Peer::RedisEverysec];

const CASES: [Case; 24] = [
    ("request", Operation::Request, 1, &REQUEST),
    ("request, 128 in flight", Operation::Request, 128, &[Peer::Zmesh, Peer::Nats]),
    ("nats request", Operation::Request, 1, &NATS),
    ("nats request, 128 in flight", Operation::Request, 128, &NATS),
    ("set", Operation::Set, 1, &SET),
    ("set, 64 in flight", Operation::Set, 64, &SET),
    ("set, 256 in flight", Operation::Set, 256, &SET),
    ("get", Operation::Get, 1, &GET),
    ("get, 64 in flight", Operation::Get, 64, &GET),
    ("get, 64 in flight, million keys", Operation::Get, 64, &SIZES),
    ("set, 64 in flight, million keys", Operation::Set, 64, &SIZES),
    ("append", Operation::Append, 1, &APPEND),
    ("append, 256 in flight", Operation::Append, 256, &APPEND),
    ("set not synced", Operation::Set, 1, &UNSYNCED),
    ("set not synced, 64 in flight", Operation::Set, 64, &UNSYNCED),
    ("set not synced, 256 in flight", Operation::Set, 256, &UNSYNCED),
    ("resp set", Operation::Set, 1, &RESP),
    ("resp set, 64 in flight", Operation::Set, 64, &RESP),
    ("resp get, 64 in flight", Operation::Get, 64, &RESP),
    ("resp set, 1 pipeline", Operation::Pipeline { sets: 100 }, 1, &RESP),
    ("resp set, 8 pipelines", Operation::Pipeline { sets: 100 }, 8, &RESP),
    ("resp mixed, 8 pipelines", Operation::Pipeline { sets: 50 }, 8, &RESP),
    ("jobs, 256 in flight", Operation::Job, 256, &JOBS),
    ("jobs, 2048 in flight", Operation::Job, 2_048, &JOBS),
];

/// One logical client, which runs operations sequentially.
#[expect(clippy::large_enum_variant, reason = "systems are only a few hundred values")]
enum Slot {
    Etcd(etcd::Slot),
    Floor(floor::Slot),
    Jobs(jobs::Slot),
    Libzmq(libzmq::Slot),
    Nats(nats::Slot),
    NatsKeys(nats::Slot),
    Redis(redis::Slot),
    Tcp(tcp::Slot),
    Zmesh(zmesh_peer::Slot),
}

/// The result of one case on one system in one round.
#[derive(Clone, Copy, Debug)]
struct Sample {
    p50_us: f64,
    p99_us: f64,
    p999_us: f64,
    per_second: f64,
}

fn main() {
    let mut options = Options::parse();
    if let Some(leads) = options.floor_leads {
        return floor::serve(leads);
    }
    if options.test {
        (options.rounds, options.round) = (1, Duration::from_millis(50));
    }
    let runtime = bench::runtime();
    runtime.block_on(run(&options));
}

async fn run(options: &Options) {
    let is_wanted =
        |name: &str| options.filter.as_ref().is_none_or(|filter| name.contains(filter.as_str()));
    let names = CASES.map(|(name, ..)| name);
    assert!(names.into_iter().any(is_wanted), "no case matches the filter: {names:?}");
    let is_needed = |peer: Peer| {
        CASES.iter().any(|(name, _, _, peers)| is_wanted(name) && peers.contains(&peer))
    };
    let servers = Servers::start(options, is_needed).await;
    let (mut rows, mut queues) = (Vec::new(), BTreeMap::new());
    for (name, operation, concurrency, peers) in CASES {
        if !is_wanted(name) {
            continue;
        }
        let mut systems = Vec::new();
        let is_supported =
            |peer: Peer| concurrency == 1 || !matches!(peer, Peer::Floor | Peer::FloorUnsynced);
        for peer in peers.iter().filter(|peer| servers.has(**peer) && is_supported(**peer)) {
            let needs_own_connection = operation != Operation::Get
                && matches!(peer, Peer::ZmeshRedis | Peer::Redis | Peer::RedisEverysec);
            let connections = options
                .connections
                .filter(|_| !needs_own_connection)
                .map_or(concurrency, usize::from);
            // The cases share a queue, because its workers keep running.
            if operation == Operation::Job && !queues.contains_key(peer) {
                queues.insert(*peer, servers.queue(*peer).await);
            }
            let slots = match operation == Operation::Job {
                true => (0..concurrency).map(|_| Slot::Jobs(queues[peer].clone())).collect(),
                false => servers.slots(*peer, concurrency, connections).await,
            };
            systems.push((*peer, slots));
        }
        // Populates the keys that are read, and warms up.
        for (_, slots) in &mut systems {
            measure(
                slots,
                if operation == Operation::Get { Operation::Set } else { operation },
                options.round,
            )
            .await;
        }
        let mut samples: Vec<Vec<Sample>> = vec![Vec::new(); systems.len()];
        for round in 0..options.rounds {
            for turn in 0..systems.len() {
                let peer = (usize::from(round) + turn) % systems.len();
                samples[peer].push(measure(&mut systems[peer].1, operation, options.round).await);
            }
        }
        for (at, (peer, _)) in systems.iter().enumerate() {
            rows.push(Row::new(name, *peer, &samples[0], &samples[at]));
        }
    }
    report::print(options, &rows, &servers.versions());
}

/// Runs the operation in a loop on every slot.
async fn measure(slots: &mut Vec<Slot>, operation: Operation, period: Duration) -> Sample {
    let began = Instant::now();
    let end = began + period;
    let work = std::mem::take(slots).into_iter().map(|mut slot| {
        tokio::spawn(async move {
            // A histogram per slot would cost more than the operations of a short round.
            let mut latencies = Vec::new();
            let mut rng = fastrand::Rng::new();
            while Instant::now() < end {
                let began = Instant::now();
                let done = slot.run(operation, rng.u64(0..slot.keys()));
                let done = tokio::time::timeout(OPERATION_MAX, done).await;
                done.unwrap_or_else(|_| panic!("{operation:?} took more than {OPERATION_MAX:?}"));
                latencies.push(u64::try_from(began.elapsed().as_nanos()).unwrap());
            }
            (slot, latencies)
        })
    });
    let work: Vec<_> = work.collect();
    let mut all = Histogram::<u64>::new(3).unwrap();
    for slot in work {
        let (slot, latencies) = slot.await.unwrap();
        slots.push(slot);
        latencies.into_iter().for_each(|nanos| all.record(nanos).unwrap());
    }
    let us = |quantile| all.value_at_quantile(quantile) as f64 / 1e3;
    let each = if let Operation::Pipeline { .. } = operation { PIPELINE } else { 1 };
    let per_second = (all.len() * each) as f64 / began.elapsed().as_secs_f64();
    Sample { p50_us: us(0.5), p99_us: us(0.99), p999_us: us(0.999), per_second }
}

impl Slot {
    /// The number of keys that this slot uses.
    fn keys(&self) -> u64 {
        if let Self::Zmesh(slot) = self { slot.keys } else { KEYS }
    }

    async fn run(&mut self, operation: Operation, key: u64) {
        match self {
            Self::Etcd(slot) => slot.run(operation, key).await,
            Self::Floor(slot) => slot.run(operation).await,
            Self::Jobs(slot) => slot.run(key).await,
            Self::Libzmq(slot) => slot.round_trip(),
            Self::Nats(slot) => slot.run(operation, key).await,
            Self::NatsKeys(slot) => slot.run_keys(operation, key).await,
            Self::Redis(slot) => slot.run(operation, key).await,
            Self::Tcp(slot) => slot.round_trip().await,
            Self::Zmesh(slot) => slot.run(operation, key).await,
        }
    }

    /// Creates another slot on the same connection.
    fn share(&self) -> Self {
        match self {
            Self::Etcd(slot) => Self::Etcd(slot.clone()),
            Self::Jobs(slot) => Self::Jobs(slot.clone()),
            Self::Nats(slot) => Self::Nats(slot.clone()),
            Self::NatsKeys(slot) => Self::NatsKeys(slot.clone()),
            Self::Redis(slot) => Self::Redis(slot.clone()),
            Self::Zmesh(slot) => Self::Zmesh(slot.clone()),
            Self::Floor(_) | Self::Libzmq(_) | Self::Tcp(_) => {
                panic!("this system has no concurrent case")
            }
        }
    }
}
