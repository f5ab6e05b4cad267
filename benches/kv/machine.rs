//! The store's state machine in isolation.

use std::io::Write;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use bytes::Bytes;
use hdrhistogram::Histogram;
use zmesh::kv::{
    Condition, InvalidCommand, KeyRange, KvMachine, Operation, Selection, Transaction,
};
use zmesh::replica::{AppliedLog, Effects};
use zmesh_commands::kv::table::{GetEntry, ListKeys, SetKey, StoreCommand, StoreQuery, Transact};
use zmesh_protocol::codec::Row;
use zmesh_replica::{AppliedCommands, AppliedLogError, StateMachine};
use zmesh_testkit::bench::median;

use super::Scale;

const VALUE: Bytes = Bytes::from_static(&[0xA5; 128]);
/// Operations of each kind per round.
const OPERATIONS: u64 = 20_000;
/// Keys per page.
const PAGE: u32 = 100;

/// An empty applied log, which the store never reads.
struct NoAppliedLog;

impl AppliedLog for NoAppliedLog {
    fn commands(&self, _: u64, _: u64) -> Result<AppliedCommands, AppliedLogError> {
        Err(AppliedLogError::Forgotten { first: 0 })
    }
}

/// A state machine and the index of its next command.
struct Bench {
    machine: KvMachine,
    index: u64,
    keys: u64,
    rng: fastrand::Rng,
}

/// The name of an operation, and the function that runs it.
type Kind = (&'static str, fn(&mut Bench));

const KINDS: [Kind; 5] = [
    ("set", Bench::set),
    ("set if revision", Bench::set_if),
    ("add", Bench::add),
    ("get", Bench::get),
    ("list 100 keys", Bench::list),
];

pub(super) fn run(scale: Scale) {
    println!("state machine, one thread; ns per operation, medians of {} rounds", scale.rounds);
    println!("{:<20}{:>12}{:>12}{:>8}", "", scale.keys[0], scale.keys[1], "ratio");
    let before = resident();
    let mut benches = scale.keys.map(Bench::filled);
    let memory = resident().saturating_sub(before);
    for (name, run) in KINDS {
        let [small, large] = measure(&mut benches, scale.rounds, run);
        println!("{name:<20}{small:>12.0}{large:>12.0}{:>8.2}", large / small);
    }
    let [_, large] = &mut benches;
    println!("memory per key, with value and history: {} bytes", memory / large.keys);
    snapshot(large);
}

/// Measures both stores in alternating rounds.
fn measure(benches: &mut [Bench; 2], rounds: usize, run: fn(&mut Bench)) -> [f64; 2] {
    let mut figures = [Vec::new(), Vec::new()];
    for _ in 0..rounds {
        for (bench, figures) in benches.iter_mut().zip(&mut figures) {
            let began = Instant::now();
            for _ in 0..OPERATIONS {
                run(bench);
            }
            figures.push(began.elapsed().as_nanos() as f64 / OPERATIONS as f64);
        }
    }
    figures.map(median)
}

/// Measures write latency while a snapshot is taken and written.
fn snapshot(bench: &mut Bench) {
    let baseline = latencies(bench, || false);
    let began = Instant::now();
    let image = bench.machine.snapshot();
    let taken = began.elapsed();
    let done = Arc::new(AtomicBool::new(false));
    let writing = std::thread::spawn({
        let done = Arc::clone(&done);
        move || {
            let began = Instant::now();
            let mut bytes = Vec::new();
            image(&mut bytes).unwrap();
            bytes.flush().unwrap();
            done.store(true, Ordering::SeqCst);
            (began.elapsed(), bytes)
        }
    });
    let during = latencies(bench, || !done.load(Ordering::SeqCst));
    let (written, bytes) = writing.join().unwrap();
    println!("snapshot of {} keys: taken in {taken:?}, written in {written:?}", bench.keys);
    let us =
        |histogram: &Histogram<u64>, quantile| histogram.value_at_quantile(quantile) as f64 / 1e3;
    for quantile in [0.5, 0.99, 0.999] {
        let baseline = us(&baseline, quantile);
        let during = us(&during, quantile);
        println!(
            "  set p{:<5} {baseline:.1} us before, {during:.1} us during it",
            quantile * 100.0
        );
    }
    let began = Instant::now();
    let mut restored = KvMachine::new();
    restored.restore(&mut &bytes[..]).unwrap();
    println!("  {} MiB, read in {:?}", bytes.len() >> 20, began.elapsed());
}

/// Measures single writes: at least `OPERATIONS`, and more while `keep_going` returns true.
fn latencies(bench: &mut Bench, keep_going: impl Fn() -> bool) -> Histogram<u64> {
    let mut histogram = Histogram::new(3).unwrap();
    for number in 0.. {
        if number >= OPERATIONS && !keep_going() {
            break;
        }
        let began = Instant::now();
        bench.set();
        histogram.record(u64::try_from(began.elapsed().as_nanos()).unwrap()).unwrap();
    }
    histogram
}

impl Bench {
    fn filled(keys: u64) -> Self {
        let rng = fastrand::Rng::with_seed(7);
        let mut bench = Self { machine: KvMachine::new(), index: 2, keys, rng };
        for number in 0..keys {
            bench.apply(&SetKey { key: key(number), value: VALUE });
        }
        bench
    }

    fn apply(&mut self, command: &impl Row<Table = StoreCommand, Error = InvalidCommand>) {
        let bytes = command.request().unwrap();
        std::hint::black_box(self.machine.apply(self.index, &bytes, &mut Effects::default()));
        self.index += 1;
    }

    fn query(&self, query: &impl Row<Table = StoreQuery, Error = InvalidCommand>) {
        std::hint::black_box(self.machine.query(&query.request().unwrap(), &NoAppliedLog));
    }

    fn key(&mut self) -> Bytes {
        key(self.rng.u64(0..self.keys))
    }

    fn set(&mut self) {
        let key = self.key();
        self.apply(&SetKey { key, value: VALUE });
    }

    fn set_if(&mut self) {
        let key = self.key();
        let revision = self.machine.value(&key).map_or(0, |(revision, _)| revision);
        self.apply(&Transact {
            transaction: Transaction {
                conditions: vec![Condition::revision(key.clone(), revision)],
                then: vec![Operation::set(key, VALUE)],
                otherwise: Vec::new(),
            },
        });
    }

    fn add(&mut self) {
        let then = vec![Operation::add("counter", 1)];
        self.apply(&Transact { transaction: Transaction { then, ..Transaction::default() } });
    }

    fn get(&mut self) {
        let key = self.key();
        self.query(&GetEntry { key, revision: 0 });
    }

    fn list(&mut self) {
        let range = KeyRange::between(self.key(), "");
        self.query(&ListKeys { selection: Selection { limit: PAGE, ..Selection::of(range) } });
    }
}

/// A 16-byte key, spread uniformly over the key space.
fn key(number: u64) -> Bytes {
    format!("{:016x}", number.wrapping_mul(0x9E37_79B9_7F4A_7C15)).into()
}

/// The resident memory of this process in bytes.
fn resident() -> u64 {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let line = status.lines().find(|line| line.starts_with("VmRSS:"));
    let kib = line.and_then(|line| line.split_whitespace().nth(1)?.parse::<u64>().ok());
    kib.unwrap_or(0) * 1024
}
