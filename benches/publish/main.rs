//! Publish/subscribe compared with libzmq's PUB and SUB sockets and, if it is installed,
//! `nats-server`. The NATS clients also run against the NATS port of a node.
//!
//! One thread publishes 64-byte messages over loopback TCP, with one call per message. Each
//! subscriber has its own connection and receives every message into its own buffer, and all
//! subscribers share two threads. No message may be lost. The systems run in turn, and the result
//! is the median of the per-round ratios.
//!
//! `cargo bench --bench publish`, with `-- --test` for a quick run.

#![expect(clippy::print_stdout, reason = "a benchmark prints its results")]
#![expect(clippy::disallowed_methods, reason = "a benchmark reads the clock")]
#![expect(clippy::unwrap_used, reason = "a failing benchmark should panic")]

mod libzmq;
mod mesh;
mod nats;

use std::sync::mpsc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use zmesh_testkit::bench;

const SUBJECT: &str = "orders.new";
const PAYLOAD: &[u8] = &[0xA5; 64];
const THREADS: usize = 2;
/// A timeout that expires only if something is broken.
const DEADLINE: Duration = Duration::from_secs(60);

/// The parameters of one round.
#[derive(Clone, Copy, Debug)]
struct Work {
    subscribers: usize,
    messages: usize,
}

/// The threads of the subscribers.
struct Subscribers {
    threads: Vec<JoinHandle<Instant>>,
    ready: mpsc::Receiver<()>,
}

impl Subscribers {
    /// Runs `run` on each thread. It creates the given number of subscribers, signals readiness,
    /// and returns the time of the last message.
    fn start(
        work: Work,
        run: impl Fn(usize, mpsc::Sender<()>) -> Instant + Clone + Send + 'static,
    ) -> Self {
        let count = work.subscribers.min(THREADS);
        let (signal_ready, ready) = mpsc::channel();
        let threads = (0..count).map(|_| {
            let run = run.clone();
            let signal_ready = signal_ready.clone();
            std::thread::spawn(move || run(work.subscribers / count, signal_ready))
        });
        Self { threads: threads.collect(), ready }
    }

    fn ready(self) -> Self {
        self.threads.iter().for_each(|_| self.ready.recv_timeout(DEADLINE).unwrap());
        self
    }

    fn ended(self) -> Instant {
        self.threads.into_iter().map(|thread| thread.join().unwrap()).max().unwrap()
    }
}

fn block_on<T>(future: impl Future<Output = T>) -> T {
    let runtime = bench::runtime();
    runtime.block_on(async { tokio::time::timeout(DEADLINE, future).await.unwrap() })
}

/// The minimum, median and maximum.
fn spread(figures: impl Iterator<Item = f64>) -> [f64; 3] {
    let mut figures: Vec<f64> = figures.collect();
    figures.sort_by(f64::total_cmp);
    [0, figures.len() / 2, figures.len() - 1].map(|at| figures[at])
}

fn main() {
    let is_test = bench::is_test();
    let (rounds, part) = if is_test { (1, 100) } else { (7, 1) };
    let server = nats::Server::start();
    let nats = |work| server.as_ref().unwrap().run(work);
    let port = nats::Server::zmesh();
    let through_port = |work| port.run(work);
    let mut systems: Vec<(&str, &dyn Fn(Work) -> Duration)> =
        vec![("zmesh", &mesh::run), ("libzmq", &libzmq::run), (&port.version, &through_port)];
    match &server {
        Some(server) => systems.push((&server.version, &nats)),
        None => println!("nats-server is not installed; skipping it"),
    }
    println!("{:>11}  {:<22}{:>14}  zmesh ratio", "subscribers", "", "deliveries/s");
    for (subscribers, messages) in [(1, 500_000), (10, 200_000), (100, 30_000)] {
        let work = Work { subscribers, messages: messages / part };
        let mut rates = vec![Vec::new(); systems.len()];
        for round in 0..rounds {
            for at in (0..systems.len()).map(|at| (at + round) % systems.len()) {
                let took = systems[at].1(work).as_secs_f64();
                rates[at].push((subscribers * work.messages) as f64 / took);
            }
        }
        for ((name, _), theirs) in systems.iter().zip(&rates) {
            let [_, rate, _] = spread(theirs.iter().copied());
            let [least, ratio, most] = spread(rates[0].iter().zip(theirs).map(|(us, it)| us / it));
            println!(
                "{subscribers:>11}  {name:<22}{rate:>14.0}  {ratio:.2} ({least:.2} to {most:.2})"
            );
        }
        if let [.., ours, theirs] = &rates[2..] {
            let [least, ratio, most] = spread(ours.iter().zip(theirs).map(|(us, it)| us / it));
            let name = "port to nats-server";
            println!("{subscribers:>11}  {name:<36}  {ratio:.2} ({least:.2} to {most:.2})");
        }
    }
    println!("\n{:>14}{:>20}", "other patterns", "ns per message");
    for patterns in [0, 100, 1_000, 10_000, 100_000] {
        let took = block_on(mesh::match_cost(patterns / part, rounds));
        println!("{:>14}{took:>20.0}", patterns / part);
    }
}
