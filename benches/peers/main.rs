//! Compares zmesh with three-process clusters of etcd, NATS, and Valkey or Redis, if they are in
//! the `PATH`. docs/bench explains how to install them, and what each system guarantees.
//!
//! Every case runs in two setups. *Deployed*: zmesh has keys, the other systems use TLS for clients
//! and between servers, and the client runs on tokio's multi-thread runtime. *Loopback* is the best
//! case: nothing is encrypted, and the client runs on a current-thread runtime. In both,
//! operations run in spawned tasks, as in a server's handlers.
//!
//! For each case and setup, new clusters start, and then take turns in rounds, in rotating order.
//! Only ratios within a round are used, and the result is the median over the rounds.
//!
//! ```text
//! cargo bench --bench peers                       about five minutes, a table
//! cargo bench --bench peers -- zadd "64 kB"       only cases whose name contains one of these
//! cargo bench --bench peers -- --only deployed    one setup
//! cargo bench --bench peers -- --transport libzmq zmesh over libzmq
//! cargo bench --bench peers -- --json             one JSON object per line
//! cargo bench --bench peers -- --markdown         a Markdown table
//! cargo bench --bench peers -- --plot out.svg     a chart of the ratios
//! ZMESH=path/to/zmesh cargo bench --bench peers   another binary for the members
//! ```

#![expect(clippy::print_stdout, reason = "a benchmark prints its results")]
#![expect(clippy::print_stderr, reason = "reports systems that are not installed")]
#![expect(clippy::disallowed_methods, reason = "a benchmark reads the clock")]
#![expect(clippy::unwrap_used, reason = "a failing benchmark should panic")]

mod cases;
mod chart;
mod connection;
mod etcd;
mod floor;
mod jobs;
mod nats;
mod pipe;
mod redis;
mod report;
mod servers;
mod system;
mod zmesh_peer;

use std::path::PathBuf;
use std::time::{Duration, Instant};

use clap::Parser;
use hdrhistogram::Histogram;
use tokio::runtime::Runtime;
use tokio::task::JoinSet;
use zmesh::transport::Kind;
use zmesh_testkit::bench;
use zmesh_testkit::bench::rounds::Sample;
use zmesh_testkit::processes::DEADLINE;

use cases::{CASES, Case, Peer, Setup};
use report::{Format, Report, Row};
use system::{Environment, Slot, System};

#[derive(Clone, Debug, Parser)]
struct Options {
    /// Run only the cases whose name contains one of these.
    filters: Vec<String>,
    /// Run only this setup.
    #[arg(long, value_enum)]
    only: Option<Setup>,
    /// Print one JSON object per row.
    #[arg(long, conflicts_with = "markdown")]
    json: bool,
    /// Print a Markdown table.
    #[arg(long)]
    markdown: bool,
    /// Write a chart of the throughput ratios to this file.
    #[arg(long)]
    plot: Option<PathBuf>,
    /// The number of rounds, after one that warms up.
    #[arg(long, default_value_t = 7, value_parser = clap::value_parser!(u16).range(1..=1_000))]
    rounds: u16,
    /// How long each system runs per round.
    #[arg(long, value_parser = humantime::parse_duration, default_value = "200ms")]
    round: Duration,
    /// The number of distinct keys, fields and members, like `-r` of valkey-benchmark.
    #[arg(long, default_value_t = 10_000, value_parser = clap::value_parser!(u32).range(100..))]
    keys: u32,
    /// The number of connections that concurrent operations share, instead of the case's own.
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

impl Options {
    fn cases(&self) -> Vec<Case> {
        for filter in &self.filters {
            let names = CASES.map(|case| case.name);
            let is_known = names.iter().any(|name| name.contains(filter));
            assert!(is_known, "no case matches {filter:?}: {names:?}");
        }
        let is_wanted = |case: &Case| {
            self.filters.is_empty() || self.filters.iter().any(|it| case.name.contains(it))
        };
        let adjust = |case: Case| Case {
            in_flight: if self.test { case.in_flight.min(4) } else { case.in_flight },
            connections: self.connections.map_or(case.connections, usize::from),
            ..case
        };
        CASES.into_iter().filter(is_wanted).map(adjust).collect()
    }

    fn format(&self) -> Format {
        match (self.json, self.markdown) {
            (true, _) => Format::Json,
            (_, true) => Format::Markdown,
            _ => Format::Text,
        }
    }
}

fn main() {
    let mut options = Options::parse();
    if let Some(leads) = options.floor_leads {
        return floor::serve(leads);
    }
    if options.test {
        options.rounds = 1;
        options.round = Duration::from_millis(50);
        options.keys = 100;
    }
    let cases = options.cases();
    let setups = options.only.map_or_else(|| vec![Setup::Deployed, Setup::Loopback], |it| vec![it]);
    let peers = cases.iter().flat_map(|case| case.peers).copied();
    let environment = Environment::find(peers, options.transport);
    let report = Report { format: options.format(), setups: &setups, transport: options.transport };
    report.print_header(&describe(&options, &environment));
    let mut rows = Vec::new();
    for case in &cases {
        let run = |setup: &Setup| {
            let runtime = match setup {
                Setup::Deployed => Runtime::new().unwrap(),
                Setup::Loopback => bench::runtime(),
            };
            runtime.block_on(compare(case, *setup, &options, &environment))
        };
        for row in Row::of(case, &setups.iter().map(run).collect::<Vec<_>>()) {
            report.print(&row);
            rows.push(row);
        }
    }
    if let Some(file) = &options.plot {
        std::fs::write(file, chart::svg(&rows, &setups)).unwrap();
    }
}

/// What is compared, and how.
fn describe(options: &Options, environment: &Environment) -> String {
    let zmesh = servers::version(&zmesh_peer::binary().to_string_lossy()).unwrap();
    let others = environment.versions.values().map(|version| format!(", {version}"));
    let Options { keys, round, rounds, transport, .. } = options;
    let others: String = others.collect();
    format!(
        "{zmesh} over {transport}{others}; {keys} keys; medians of {rounds} rounds of {round:?}"
    )
}

/// Runs a case on new clusters of its systems. Returns the samples of each, in order of rounds.
async fn compare(
    case: &Case,
    setup: Setup,
    options: &Options,
    environment: &Environment,
) -> Vec<(Peer, Vec<Sample>)> {
    let mut systems = Vec::new();
    for peer in case.peers.iter().filter(|peer| peer.belongs_to(setup)) {
        systems.extend(System::start(*peer, setup, environment).await);
    }
    let mut slots = Vec::new();
    let mut samples = Vec::new();
    for system in &systems {
        let mut prepared = system.prepare(case, options.keys.into()).await;
        let _warm_up = measure(&mut prepared, case, options).await;
        slots.push(prepared);
        samples.push((system.peer, Vec::new()));
    }
    for round in 0..usize::from(options.rounds) {
        for turn in 0..systems.len() {
            let at = (round + turn) % systems.len();
            samples[at].1.push(measure(&mut slots[at], case, options).await);
        }
    }
    drop(slots);
    for system in systems {
        system.stop().await;
    }
    samples
}

/// Runs the operation for one round, in a loop on every slot, each in a task of its own.
async fn measure(slots: &mut Vec<Slot>, case: &Case, options: &Options) -> Sample {
    let operation = case.operation;
    let keys = u64::from(options.keys);
    let began = Instant::now();
    let end = began + options.round;
    let work = |mut slot: Slot| async move {
        // A histogram per slot would cost more than the operations of a short round.
        let mut latencies = Vec::new();
        let mut rng = fastrand::Rng::new();
        let mut last = Instant::now();
        while latencies.is_empty() || last < end {
            slot.run(operation, || rng.u64(0..keys)).await;
            let before = std::mem::replace(&mut last, Instant::now());
            latencies.push(u64::try_from((last - before).as_nanos()).unwrap());
        }
        (slot, latencies)
    };
    let tasks: JoinSet<_> = slots.drain(..).map(work).collect();
    let done = tokio::time::timeout(options.round + DEADLINE, tasks.join_all()).await;
    let done = done.unwrap_or_else(|_| panic!("{}: no reply within {DEADLINE:?}", case.name));
    let seconds = began.elapsed().as_secs_f64();
    let mut all = Histogram::<u64>::new(3).unwrap();
    for (slot, latencies) in done {
        slots.push(slot);
        latencies.into_iter().for_each(|nanos| all.record(nanos).unwrap());
    }
    let us = |quantile| all.value_at_quantile(quantile) as f64 / 1e3;
    let per_second = all.len() as f64 * operation.count() as f64 / seconds;
    Sample { p50_us: us(0.5), p99_us: us(0.99), per_second }
}
