//! Measures calls, ticks and publications between processes, in every shape that users send.
//!
//! For each [shape](shape), the systems that have it take turns for short rounds. No message may be
//! dropped. With `--instructions`, zmesh's instructions are counted instead. With `--features`, it
//! runs the [Rust rows](features) of the table of all features.

#![expect(clippy::disallowed_methods, reason = "a benchmark reads the clock")]

mod child;
mod features;
#[cfg(feature = "grpc")]
mod grpc;
mod instructions;
mod mesh;
mod nats;
mod omq;
mod processes;
mod shape;
mod sockets;
mod timing;
#[cfg(feature = "zenoh")]
mod zenoh_peer;

use std::path::Path;
use std::time::Duration;

use shape::Shape;

const USAGE: &str = "usage: zmesh-rivals [--test | --instructions DIRECTORY] [SHAPE...]";

/// A way to connect two programs.
pub(crate) struct System {
    name: &'static str,
    /// By how much zmesh aims to be faster.
    goal: f64,
    /// The shape that it is compared in; `None` if it has no such thing.
    counterpart: fn(&Shape) -> Option<Shape>,
    needs_middle: fn(&Shape) -> bool,
    /// Runs as `sender`, `receiver` or `middle`, with an address for each receiver.
    run: fn(&str, &Shape, &[&str]),
}

const RIVALS: &[System] = &[
    omq::SYSTEM,
    nats::SYSTEM,
    sockets::SYSTEM,
    mesh::PLAINTEXT,
    #[cfg(feature = "zenoh")]
    zenoh_peer::SYSTEM,
    #[cfg(feature = "grpc")]
    grpc::SYSTEM,
];

fn main() {
    let args = Vec::from_iter(std::env::args().skip(1));
    match Vec::from_iter(args.iter().map(String::as_str)).as_slice() {
        ["--child", role, name, shape, addresses] => {
            let mut systems = RIVALS.iter().chain([&mesh::SYSTEM, &mesh::SLEEPING]);
            let system = systems.find(|system| system.name == *name).expect("a known system");
            let addresses = Vec::from_iter(addresses.split(','));
            (system.run)(role, &Shape::new((*shape).to_owned()), &addresses);
        }
        ["--features", address] => {
            features::library::run(address).expect("every operation succeeds");
        }
        ["--features", nats, valkey] => {
            features::peers::run(nats, valkey).expect("every operation succeeds");
        }
        ["--instructions", directory, names @ ..] => {
            instructions::count(&shapes(names, instructions::is_counted), Path::new(directory));
        }
        ["--test", names @ ..] => timing::compare(&shapes(names, |_| true), 1, Duration::ZERO),
        [first, ..] if first.starts_with('-') => eprintln!("{USAGE}"),
        names => timing::compare(&shapes(names, |_| true), 5, Duration::from_millis(250)),
    }
}

/// The shapes with these names, or else those of the matrix that are `wanted`.
fn shapes(names: &[&str], wanted: fn(&Shape) -> bool) -> Vec<Shape> {
    if names.is_empty() {
        Shape::all().filter(wanted).collect()
    } else {
        names.iter().map(|name| Shape::new((*name).to_owned())).collect()
    }
}
