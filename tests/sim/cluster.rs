//! Simulation of complete nodes in virtual time. The real mesh, consensus, disk format, store, log,
//! consumer groups and client library run on runtimes with paused clocks, over an in-memory network
//! and in-memory disks.
//!
//! A run is fully determined by its seed, down to the bytes sent.
//!
//! ```text
//! cargo test --test sim cluster::                                    2 seeds; 300 in the full tier
//! ZMESH_SEEDS=10000 cargo test --release --test sim cluster::seeds   more seeds
//! ZMESH_SEED=17 cargo test --test sim cluster::seeds                 one seed, with its trace
//! ZMESH_LOG=debug ZMESH_MESSAGES=1 ...                               with all logs and all messages
//! ```

mod bank;
mod clients;
mod clocks;
mod copies;
mod jobs;
mod nemesis;
mod pipelines;
mod queues;
mod rebuild;
mod redis;
mod seeds;
mod server;
mod site;
mod slow_disk;
mod standby;
mod wire;
mod world;

use std::process::Command;

use zmesh_testkit::plan::{Mutant, Plan};
use zmesh_testkit::scale;
use zmesh_testkit::trace::Trace;

use seeds::Simulation;
use world::{Report, World};

/// Seeds of the full tier.
const SEEDS: u64 = 300;

const SIMULATION: Simulation<Report> =
    Simulation { module: "cluster", run: |seed, trace| World::run(seed, |plan| plan, trace) };

fn run(seed: u64) -> Report {
    SIMULATION.attempt(seed).unwrap_or_else(|what| panic!("{what}"))
}

#[test]
fn seeds_satisfy_all_invariants() {
    let reports = SIMULATION.run_seeds(scale(1, SEEDS));
    if reports.len() as u64 >= SEEDS {
        println!("{}", assert_coverage(&reports));
    }
}

/// Sums the counters of all runs, and asserts that the runs exercised every feature.
fn assert_coverage(reports: &[Report]) -> String {
    let mut sums = Vec::new();
    let mut assert_frequent = |what, count: fn(&Report) -> u64| {
        let sum: u64 = reports.iter().map(count).sum();
        assert!(sum > reports.len() as u64, "{what}: {sum} in {} runs", reports.len());
        sums.push(format!("{sum} {what}"));
    };
    assert_frequent("faults", |it| it.faults);
    assert_frequent("starts", |it| it.starts);
    assert_frequent("terms", |it| it.terms);
    assert_frequent("answered operations", |it| it.counts.answered);
    assert_frequent("operations with an unknown outcome", |it| it.counts.unknown);
    assert_frequent("watch events", |it| it.counts.events);
    assert_frequent("records read", |it| it.counts.records);
    assert_frequent("consumer group deliveries", |it| it.counts.deliveries);
    assert_frequent("locks", |it| it.counts.locks);
    assert_frequent("multi-list transactions", |it| it.counts.transactions);
    assert_frequent("records of a recreated topic", |it| it.counts.found);
    assert!(reports.iter().any(|it| it.replaced > 0), "no member had to be replaced");
    assert!(reports.iter().any(|it| it.rebuilt > 0), "no cluster was rebuilt");
    sums.join(", ")
}

/// Seeds that once revealed a bug. Any code change alters the run of a seed, so the bugs also have
/// dedicated tests, listed in docs/internals/testing.md.
const REGRESSION_SEEDS: [(u64, &str); 8] = [
    (396, "a record was delivered after its acknowledgement timeout"),
    (1_050, "a lost label update was never detected"),
    (1_360, "a snapshot that failed to open was reported as corrupt"),
    (1_698, "overwritten entries were treated as committed"),
    (2_154, "a directory half created for another cluster was rejected permanently"),
    (4_614, "the first operation on a topic exceeded its timeout"),
    (5_166, "a replica that had lost acknowledged entries never caught up"),
    (7_263, "a rejoining replica lost its former identity"),
];

#[test]
#[ignore = "full tier: simulates eight clusters"]
fn regression_seeds_pass() {
    for (seed, what) in REGRESSION_SEEDS {
        println!("seed {seed}, where {what}: {:?}", run(seed));
    }
}

/// Determinism is what makes a failure reproducible.
#[test]
#[ignore = "full tier: simulates 24 clusters"]
fn same_seed_sends_the_same_bytes() {
    for seed in 0..10 {
        assert_eq!(run(seed), run(seed));
    }
    assert_ne!(run(3).sum, run(4).sum, "the checksum does not depend on the run");
    // A run must not depend on the process either, such as on its memory layout.
    let mut again = Command::new(std::env::current_exe().unwrap());
    again
        .args(["cluster::seeds_satisfy_all_invariants", "--exact", "--nocapture"])
        .env("ZMESH_SEED", "3");
    let printed = String::from_utf8(again.output().unwrap().stderr).unwrap();
    assert!(printed.contains(&format!("seed 3: {:?}", run(3))), "{printed}");
}

/// Mutation test: the simulation must detect every planted mistake.
#[test]
#[ignore = "full tier: searches up to 60 seeds for each mistake"]
fn planted_mistakes_are_caught() {
    for mutant in Mutant::ALL {
        let plant = |plan| Plan { mutant: Some(mutant), ..mutant.adjust_plan(plan) };
        let failure = |seed| World::run(seed, plant, Trace::default()).err();
        let caught = (0..60).find_map(|seed| Some((seed, failure(seed)?)));
        let (seed, failure) = caught.unwrap_or_else(|| panic!("{mutant:?} was not caught"));
        println!("{mutant:?} is caught by seed {seed}: {}", failure.lines().next().unwrap());
        // The same seed must pass without the mistake.
        World::run(seed, |plan| mutant.adjust_plan(plan), Trace::default()).unwrap();
    }
}
