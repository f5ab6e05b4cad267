//! Whole nodes in virtual time: mesh, consensus, disk format, store, log, groups and client library
//! as they are, on runtimes whose clocks stand still until they are told to go, over a network and
//! disks in memory.
//!
//! Every run follows from its seed, to the last byte that is sent.
//!
//! ```text
//! cargo test --test sim cluster::                                    2 seeds; 300 in the full tier
//! ZMESH_SEEDS=10000 cargo test --release --test sim cluster::seeds   more of them
//! ZMESH_SEED=17 cargo test --test sim cluster::seeds                 one of them, and what happened in it
//! ZMESH_LOG=debug ZMESH_MESSAGES=1 ...                               with all logs and all messages
//! ```

mod clients;
mod copies;
mod nemesis;
mod rebuild;
mod server;
mod slow_disk;
mod wire;
mod world;

use std::path::PathBuf;
use std::process::Command;

use parking_lot::Mutex;
use zmesh_testkit::plan::{Mutant, Plan};
use zmesh_testkit::scale;
use zmesh_testkit::trace::Trace;

use world::{Report, World};

/// Seeds of the full tier.
const SEEDS: u64 = 300;
/// A long run goes on after a failure, but not for ever.
const FAILURES_MAX: usize = 10;

fn number(name: &str) -> Option<u64> {
    std::env::var(name).ok().map(|text| text.parse().expect("a number"))
}

/// Lives through one seed. What happened is kept where it can be read if it failed, or if it was the
/// only one that was asked for.
fn run(seed: u64) -> Report {
    attempt(seed).unwrap_or_else(|what| panic!("{what}"))
}

fn attempt(seed: u64) -> Result<Report, String> {
    let trace = Trace::default();
    let _logs = std::env::var("ZMESH_LOG").ok().map(|filter| {
        let writer = trace.clone();
        let logs = tracing_subscriber::fmt().without_time().with_ansi(false);
        let logs = logs.with_env_filter(filter).with_writer(move || writer.clone());
        tracing::subscriber::set_default(logs.finish())
    });
    let lived = World::run(seed, |plan| plan, trace.clone());
    let file = PathBuf::from(env!("CARGO_TARGET_TMPDIR")).join(format!("cluster-{seed}.txt"));
    if lived.is_err() || number("ZMESH_SEED").is_some() {
        std::fs::write(&file, trace.text()).unwrap();
        eprintln!("what happened: {}", file.display());
    }
    lived.map_err(|what| {
        format!(
            "seed {seed}: {what}\nrepeat it: ZMESH_SEED={seed} cargo test --test sim cluster::seeds"
        )
    })
}

#[test]
fn seeds_keep_every_promise() {
    let seeds = match number("ZMESH_SEED") {
        Some(seed) => seed..seed + 1,
        None => 0..number("ZMESH_SEEDS").unwrap_or_else(|| scale(2, SEEDS)),
    };
    let number = seeds.end - seeds.start;
    let (seeds, failures) = (Mutex::new(seeds), Mutex::new(Vec::new()));
    let reports = Mutex::new(Vec::new());
    let next = || seeds.lock().next().filter(|_| failures.lock().len() < FAILURES_MAX);
    let work = || {
        while let Some(seed) = next() {
            match attempt(seed) {
                Ok(report) => {
                    println!("seed {seed}: {report:?}");
                    reports.lock().push(report);
                }
                Err(what) => failures.lock().push(what),
            }
        }
    };
    // Each world has one thread.
    let threads = std::thread::available_parallelism().map_or(1, usize::from);
    std::thread::scope(|scope| {
        (0..threads).for_each(|_| drop(scope.spawn(work)));
    });
    let failures = failures.into_inner();
    assert!(failures.is_empty(), "{} seeds failed\n{}", failures.len(), failures.join("\n\n"));
    if number >= SEEDS {
        println!("{}", everything_happens(&reports.into_inner()));
    }
}

/// What happened in all worlds together. Worlds in which nothing happens prove nothing.
fn everything_happens(reports: &[Report]) -> String {
    let mut sums = Vec::new();
    let mut often = |what, count: fn(&Report) -> u64| {
        let sum: u64 = reports.iter().map(count).sum();
        assert!(sum > reports.len() as u64, "{what}: {sum} in {} worlds", reports.len());
        sums.push(format!("{sum} {what}"));
    };
    often("faults", |it| it.faults);
    often("starts", |it| it.starts);
    often("terms", |it| it.terms);
    often("operations that were answered", |it| it.counts.answered);
    often("operations of unknown outcome", |it| it.counts.unknown);
    often("changes that were watched", |it| it.counts.events);
    often("records that were read", |it| it.counts.records);
    often("records that groups were given", |it| it.counts.deliveries);
    often("locks", |it| it.counts.locks);
    often("transactions over several lists", |it| it.counts.transactions);
    often("records of a topic that is made again", |it| it.counts.found);
    assert!(reports.iter().any(|it| it.replaced > 0), "no member had to be replaced");
    assert!(reports.iter().any(|it| it.rebuilt > 0), "no cluster was begun anew");
    sums.join(", ")
}

/// Worlds in which something was wrong once. What it was has a test of its own, see docs/internals/testing.md:
/// a seed means another world whenever the code changes.
const FOUND: [(u64, &str); 8] = [
    (396, "a record was handed out whose time was up"),
    (1_050, "a lost update of labels was never missed"),
    (1_360, "a snapshot that could not be opened was called damaged"),
    (1_698, "entries were taken for committed that others had replaced"),
    (2_154, "a directory that was half created for another cluster was refused for good"),
    (4_614, "the first operation on a topic took longer than its client said"),
    (5_166, "a replica that had lost what it had confirmed stayed behind for ever"),
    (7_263, "a replica forgot on its way back who it had been"),
];

#[test]
#[ignore = "full tier: simulates eight clusters"]
fn worlds_in_which_something_was_wrong_once() {
    for (seed, what) in FOUND {
        println!("seed {seed}, where {what}: {:?}", run(seed));
    }
}

/// A failure that cannot be repeated cannot be understood.
#[test]
#[ignore = "full tier: simulates 24 clusters"]
fn same_seed_sends_the_same_bytes() {
    for seed in 0..10 {
        assert_eq!(run(seed), run(seed));
    }
    assert_ne!(run(3).sum, run(4).sum, "the sum does not see what happens");
    // Nor may anything depend on the process, such as where things lie in its memory.
    let mut again = Command::new(std::env::current_exe().unwrap());
    again
        .args(["cluster::seeds_keep_every_promise", "--exact", "--nocapture"])
        .env("ZMESH_SEED", "3");
    let printed = String::from_utf8(again.output().unwrap().stdout).unwrap();
    assert!(printed.contains(&format!("seed 3: {:?}", run(3))), "{printed}");
}

/// The simulation must see the mistakes it is there for.
#[test]
#[ignore = "full tier: searches up to 60 seeds for each mistake"]
fn planted_mistakes_are_caught() {
    for mutant in Mutant::ALL {
        let plant = |plan| Plan { mutant: Some(mutant), ..mutant.aim(plan) };
        let failure = |seed| World::run(seed, plant, Trace::default()).err();
        let caught = (0..60).find_map(|seed| Some((seed, failure(seed)?)));
        let (seed, failure) = caught.unwrap_or_else(|| panic!("{mutant:?} was not caught"));
        println!("{mutant:?} is caught by seed {seed}: {}", failure.lines().next().unwrap());
        // It has to be the mistake that was caught.
        World::run(seed, |plan| mutant.aim(plan), Trace::default()).unwrap();
    }
}

/// Here a topic is made again while a cursor is on its way to members of the first feature level.
#[test]
#[ignore = "full tier: simulates one more cluster"]
fn cursor_of_a_former_topic_is_undone() {
    run(5703);
}
