//! Scalability: the traffic of a mesh by number of nodes, the memory of a node by number of peers,
//! and that of a member by number of keys and topics.
//!
//! `mesh`: all nodes in this process, on a simulated network and then with real sockets. It reports
//! the bytes of a join and of an idle node, and the time until the mesh is whole after half of the
//! nodes have restarted.
//!
//! `peers`: one node in a child process, and many peers in this process. Either the peers dial the
//! node or the node dials them, and the only traffic is pings. It reports memory and file
//! descriptors per peer, the CPU time of the idle node, and the round-trip time from one peer.
//!
//! `state`: the memory of a single member with many keys, with many topics of one record each, and
//! with many scheduled records. Snapshots and the WAL use the default settings.
//!
//! ```text
//! cargo bench --bench scale                                most of an hour
//! cargo bench --bench scale -- peers --transport libzmq    one part; over libzmq
//! cargo bench --bench scale -- --json                      one JSON object per line
//! cargo bench --bench scale -- peers --plot peers.svg      as a chart
//! cargo bench --bench scale -- --test                      small sizes, as a smoke test
//! ```

#![expect(clippy::print_stdout, reason = "a benchmark prints its results")]
#![expect(clippy::disallowed_methods, reason = "a benchmark reads the clock")]
#![expect(clippy::unwrap_used, reason = "a failing benchmark should panic")]

mod center;
mod mesh;
mod peers;
mod state;

use std::path::PathBuf;

use clap::Parser;
use zmesh::transport::Kind;
use zmesh_testkit::bench;

#[derive(Clone, Debug, Parser)]
struct Options {
    /// Run only this part.
    part: Option<Part>,
    #[arg(long)]
    json: bool,
    /// Write a chart of the `mesh` or `peers` results to this file.
    #[arg(long, value_name = "FILE")]
    plot: Option<PathBuf>,
    /// The transport of the nodes.
    #[arg(long, value_enum, default_value_t)]
    transport: Kind,
    /// Use small sizes, as a smoke test.
    #[arg(long)]
    test: bool,
    /// Run as the central node, which reads this many addresses from standard input and dials them.
    #[arg(long, hide = true)]
    center: Option<usize>,
    /// Passed by `cargo bench`.
    #[arg(long, hide = true)]
    bench: bool,
}

#[derive(Clone, Copy, Debug, Eq, PartialEq, clap::ValueEnum)]
enum Part {
    Mesh,
    Peers,
    State,
}

fn main() {
    let options = Options::parse();
    let runtime = bench::runtime();
    if let Some(dialed) = options.center {
        return runtime.block_on(center::run(options.transport, dialed));
    }
    let runs = |part| options.part.is_none_or(|only| only == part);
    if runs(Part::Mesh) {
        mesh::run(&options);
    }
    if runs(Part::Peers) {
        runtime.block_on(peers::run(&options));
    }
    if runs(Part::State) {
        runtime.block_on(state::run(&options));
    }
}

/// Prints one line of named results, as text or JSON.
fn print(options: &Options, scenario: &str, figures: &[(&str, f64)]) {
    if options.json {
        let mut object = serde_json::Map::new();
        object.insert("scenario".to_owned(), scenario.into());
        object.extend(figures.iter().map(|(name, figure)| ((*name).to_owned(), (*figure).into())));
        println!("{}", serde_json::Value::Object(object));
    } else {
        let figures = figures.iter().map(|(name, figure)| format!("{name} {figure:.1}"));
        println!("{scenario:<24} {}", figures.collect::<Vec<_>>().join("  "));
    }
}
