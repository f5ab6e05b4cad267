//! Compares requests and publications between two processes with zenoh, gRPC and plain ZeroMQ.
//!
//! This process is the client of all systems, which take turns for short rounds. Each has a
//! responder process, which echoes requests and counts publications. No publication may be dropped.

#![expect(clippy::disallowed_methods, reason = "a benchmark reads the clock")]

mod grpc;
mod measure;
mod mesh;
mod responder;
mod sockets;
mod zenoh_peer;

use std::time::Duration;

use measure::{Sample, System};

const PAYLOAD: &[u8] = &[b'x'; 128];

/// Starts the responder of a system, and connects to it.
type Connect = fn(&str) -> Box<dyn System>;
/// Listens on an address for ever.
type Respond = fn(&str, &str);

/// The first is the reference.
const SYSTEMS: [(&str, Connect, Respond); 6] = [
    ("zmesh", mesh::connect, mesh::respond),
    (mesh::SLEEPING, mesh::connect, mesh::respond),
    (mesh::LIBZMQ, mesh::connect, mesh::respond),
    ("zenoh", zenoh_peer::connect, zenoh_peer::respond),
    ("gRPC", grpc::connect, grpc::respond),
    ("ZeroMQ sockets", sockets::connect, sockets::respond),
];

fn main() {
    let args = Vec::from_iter(std::env::args().skip(1));
    let (rounds, length) = match args.as_slice() {
        [] => (7, Duration::from_millis(500)),
        [flag] if flag == "--test" => (1, Duration::from_millis(50)),
        [name, address] => {
            let (_, _, respond) = SYSTEMS.iter().find(|it| it.0 == name).expect("a known system");
            return respond(name, address);
        }
        _ => return eprintln!("usage: zmesh-rivals [--test]"),
    };
    let mut systems = SYSTEMS.map(|(name, connect, _)| connect(name));
    println!("| case | system | a second | median, µs | 99 %, µs | zmesh's rate to it |");
    println!("|---|---|--:|--:|--:|--:|");
    let mut compare = |case: &str, run: &dyn Fn(&mut dyn System) -> Option<Sample>| {
        let mut round = || systems.each_mut().map(|system| run(system.as_mut()));
        let _warm_up = round();
        let rounds = Vec::from_iter((0..rounds).map(|_| round()));
        for (at, (name, ..)) in SYSTEMS.iter().enumerate() {
            let pairs = rounds.iter().filter_map(|round| round[0].as_ref().zip(round[at].as_ref()));
            if let Some(figures) = measure::figures(&Vec::from_iter(pairs)) {
                println!("| {} | {name} | {figures} |", if at == 0 { case } else { "" });
            }
        }
    };
    compare("request", &|system| Some(system.request(1, length)));
    compare("request, 64 in flight", &|system| Some(system.request(64, length)));
    compare("publication", &|system| system.publish(length));
}
