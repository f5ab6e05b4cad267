//! Messaging between two processes over loopback TCP, compared with raw libzmq of the same build.
//!
//! This process is the client of two echo servers, which are child processes of this binary: a raw
//! ROUTER and a node. Each round runs a case against both, in alternating order. Only the ratio
//! within a round is used, because absolute results mostly reflect the machine and its load. The
//! result is the median over the rounds.
//!
//! ```text
//! cargo bench --bench messaging                    about a minute, a table
//! cargo bench --bench messaging -- --json          one JSON object per line
//! cargo bench --bench messaging -- --multi-thread  nodes on multi-thread runtimes
//! cargo bench --bench messaging -- --soak          millions of messages, looking for stalls
//! cargo bench --bench messaging -- --test          a brief run of everything, as a smoke test
//! ```
//!
//! The last cases compare nodes with and without an access policy in the same way.
//!
//! Both sides send opaque bytes. The node uses its public API and an async handler.

#![expect(clippy::print_stdout, reason = "a benchmark prints its results")]
#![expect(clippy::disallowed_methods, reason = "measures real time")]

mod mesh;
mod policy;
mod process;
mod raw;
mod report;
mod rules;
mod serve;
mod soak;
mod subjects;

use std::error::Error;
use std::time::Duration;

use clap::Parser;
use zmesh::Node;
use zmesh::keys::PublicKey;
use zmesh::transport::Kind;
use zmesh_testkit::bench::usage::Usage;

use process::Server;

type Outcome<T> = Result<T, Box<dyn Error + Send + Sync>>;

/// Messaging benchmarks.
#[derive(Clone, Debug, Parser)]
struct Options {
    /// Run only the cases whose name contains this.
    filter: Option<String>,
    /// Print one JSON object per line instead of a table.
    #[arg(long)]
    json: bool,
    /// The number of measured rounds, after one warm-up round.
    #[arg(long, default_value_t = 7)]
    rounds: usize,
    /// How long one side of one round runs.
    #[arg(long, value_parser = humantime::parse_duration, default_value = "350ms")]
    round: Duration,
    /// Run nodes on multi-thread runtimes with this many workers.
    #[arg(long, value_name = "WORKERS", num_args = 0..=1, default_missing_value = "2")]
    multi_thread: Option<usize>,
    /// Where the client's code runs. It matters only on a multi-thread runtime.
    #[arg(long, value_enum, default_value = "task")]
    caller: Caller,
    /// The transport of the nodes.
    #[arg(long, value_enum, default_value_t)]
    transport: Kind,
    /// Look for stalls instead of measuring.
    #[arg(long)]
    soak: bool,
    /// The number of messages in each part of the soak test.
    #[arg(long, default_value_t = 5_000_000)]
    soak_messages: u64,
    /// Run everything briefly, as a smoke test.
    #[arg(long)]
    test: bool,
    /// Passed by `cargo bench`.
    #[arg(long, hide = true)]
    bench: bool,
    /// Run as an echo server.
    #[arg(long, hide = true)]
    serve: Option<Side>,
    /// The only key that the echo server accepts.
    #[arg(long, hide = true)]
    client_key: Option<PublicKey>,
    /// The number of rules in the policy of an echo server with keys.
    #[arg(long, hide = true, default_value_t = 0)]
    rules: usize,
}

impl Options {
    fn wants(&self, case: &str) -> bool {
        self.filter.as_ref().is_none_or(|part| case.contains(part))
    }
}

/// Where the client's code runs.
#[derive(Clone, Copy, Debug, clap::ValueEnum)]
enum Caller {
    /// In a spawned task.
    Task,
    /// On the main thread, like the body of `#[tokio::main]`.
    Main,
    /// In `spawn_blocking`, like synchronous code that calls `Handle::block_on`.
    Blocking,
}

/// The system under test.
#[derive(Clone, Copy, Debug, Eq, PartialEq, clap::ValueEnum)]
enum Side {
    /// libzmq, called directly.
    Raw,
    /// Two nodes.
    Mesh,
}

impl Side {
    const fn name(self) -> &'static str {
        match self {
            Self::Raw => "raw",
            Self::Mesh => "mesh",
        }
    }
}

/// What a case sends.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum Load {
    /// Sequential requests.
    RoundTrips,
    /// This many concurrent requests.
    Window(usize),
    /// One-way messages, until the receiver has counted them all.
    Ticks,
}

/// One line of the table.
#[derive(Clone, Copy, Debug)]
struct Case {
    name: &'static str,
    load: Load,
    bytes: usize,
    /// For round trips, the maximum ratio to raw's latency. Otherwise, the minimum ratio to raw's
    /// throughput.
    target: f64,
}

const CASES: &[Case] = &[
    Case { name: "request 64 B, 1 at a time", load: Load::RoundTrips, bytes: 64, target: 1.15 },
    Case {
        name: "request 1 KiB, 1 at a time",
        load: Load::RoundTrips,
        bytes: 1 << 10,
        target: 1.15,
    },
    Case {
        name: "request 64 KiB, 1 at a time",
        load: Load::RoundTrips,
        bytes: 1 << 16,
        target: 1.15,
    },
    Case { name: "request 64 B, 128 at a time", load: Load::Window(128), bytes: 64, target: 0.65 },
    Case {
        name: "request 1 KiB, 128 at a time",
        load: Load::Window(128),
        bytes: 1 << 10,
        target: 0.7,
    },
    Case { name: "tick 64 B", load: Load::Ticks, bytes: 64, target: 0.5 },
    Case { name: "tick 1 KiB", load: Load::Ticks, bytes: 1 << 10, target: 0.8 },
];

/// The result of one run of a case.
#[derive(Clone, Debug, Default)]
struct Sample {
    messages: u64,
    elapsed: Duration,
    /// The sorted latencies. Only round trips have them.
    latencies: Vec<Duration>,
    client: Usage,
    server: Usage,
}

fn main() -> Outcome<()> {
    let mut options = Options::parse();
    if let Some(side) = options.serve {
        return serve::serve(side, &options);
    }
    // `cargo test --benches` does not pass `--bench`.
    options.test |= !options.bench;
    if options.test {
        options.rounds = 1;
        options.round = Duration::from_millis(50);
        options.soak_messages = 20_000;
    }
    let runtime = runtime(&options)?;
    match options.caller {
        Caller::Task => runtime.block_on(runtime.spawn(run(options)))?,
        Caller::Main => runtime.block_on(run(options)),
        Caller::Blocking => {
            let handle = runtime.handle().clone();
            runtime.block_on(runtime.spawn_blocking(move || handle.block_on(run(options))))?
        }
    }
}

async fn run(options: Options) -> Outcome<()> {
    if options.soak {
        return soak::run(&options).await;
    }
    let mut raw = raw::Client::new(Server::start(Side::Raw, &options)?)?;
    let server = Server::start(Side::Mesh, &options)?;
    let mesh = mesh::Client::new(server, Node::builder("client"), options.transport).await?;
    let mut report = report::Report::new(options.json);
    for case in CASES.iter().filter(|case| options.wants(case.name)) {
        let mut rounds = Vec::new();
        for round in 0..=options.rounds {
            let mut samples = [Sample::default(), Sample::default()];
            let order =
                if round % 2 == 0 { [Side::Raw, Side::Mesh] } else { [Side::Mesh, Side::Raw] };
            for side in order {
                samples[side as usize] = match side {
                    // On a separate thread, so that the node keeps answering pings.
                    Side::Raw => {
                        let case = *case;
                        let time = options.round;
                        let measure = move || raw.measure(case, time).map(|sample| (raw, sample));
                        let (back, sample) = tokio::task::spawn_blocking(measure).await??;
                        raw = back;
                        sample
                    }
                    Side::Mesh => mesh.measure(*case, options.round).await?,
                };
            }
            // The first round is a warm-up.
            if round > 0 {
                rounds.push(samples);
            }
        }
        report.case(case, &rounds);
    }
    if options.wants(mesh::ABSENT) {
        report.absent(&mesh.measure_absent().await?);
    }
    mesh.stop().await;
    policy::run(&options, &mut report).await?;
    if options.test {
        soak::run(&options).await?;
    }
    Ok(())
}

fn runtime(options: &Options) -> std::io::Result<tokio::runtime::Runtime> {
    let mut builder = match options.multi_thread {
        Some(workers) => {
            let mut builder = tokio::runtime::Builder::new_multi_thread();
            builder.worker_threads(workers);
            builder
        }
        None => tokio::runtime::Builder::new_current_thread(),
    };
    builder.enable_all().build()
}
