//! Simulation of Redis commands with expiry, `DEL` and `WATCH`, under stalls and skewed clocks.
//!
//! The computers, network and disks are those of the cluster simulation. There are no sockets, so
//! connections call the Redis port's batch runner directly. The [`checker`] compares their
//! [`history`] with a [`model`] in which keys expire in simulated real time.
//!
//! ```text
//! cargo test --test sim cluster::redis::                     4 seeds; 1,000 in the full tier
//! ZMESH_SEEDS=10000 cargo test --profile optimized --test sim cluster::redis::seeds
//! ZMESH_SEED=17 cargo test --test sim cluster::redis::seeds  one seed, with its trace
//! ```

mod checker;
mod connection;
mod history;
mod lease;
mod model;
mod nemesis;
mod scenario;
mod world;

use zmesh_testkit::plan::ms;
use zmesh_testkit::scale;
use zmesh_testkit::trace::Trace;

use crate::cluster::seeds::Simulation;
use scenario::{Activity, Fault, Scenario};
use world::{Report, World};

/// Seeds of the full tier.
const SEEDS: u64 = 1_000;

const SIMULATION: Simulation<Report> = Simulation {
    module: "cluster::redis",
    run: |seed, trace| World::run(seed, |scenario| scenario, trace),
};

#[test]
fn seeds_are_linearizable() {
    let reports = SIMULATION.run_seeds(scale(4, SEEDS));
    if reports.len() >= 100 {
        println!("{}", assert_coverage(&reports));
    }
}

/// Sums the counters of all runs, and asserts that the runs exercised every feature.
fn assert_coverage(reports: &[Report]) -> String {
    let mut sums = Vec::new();
    let mut assert_frequent = |what, count: fn(&Report) -> usize| {
        let sum: usize = reports.iter().map(count).sum();
        assert!(sum > reports.len() / 10, "{what}: {sum} in {} runs", reports.len());
        sums.push(format!("{sum} {what}"));
    };
    assert_frequent("faults", |it| it.faults);
    assert_frequent("restarts", |it| it.restarts);
    assert_frequent("answered operations", |it| it.counts.answered);
    assert_frequent("operations with an unknown outcome", |it| it.counts.unknown);
    assert_frequent("committed transactions", |it| it.counts.committed);
    assert_frequent("aborted transactions", |it| it.counts.aborted);
    assert_frequent("expired keys", |it| it.expiries);
    assert_frequent("expired leases", |it| it.counts.leases);
    sums.join(", ")
}

/// Determinism is what makes a failure reproducible.
#[test]
#[ignore = "full tier: simulates 20 clusters"]
fn same_seed_sends_the_same_bytes() {
    for seed in 0..10 {
        assert_eq!(SIMULATION.attempt(seed), SIMULATION.attempt(seed));
    }
}

/// With this seed, a leader resumes with a wrong clock and transfers its leadership. It can propose
/// no tick meanwhile, and receives a read of a key that is due.
#[test]
fn read_during_a_leadership_transfer_sees_no_expired_key() {
    let faults = vec![Fault::MemberClock, Fault::MemberRestart, Fault::MemberFreeze];
    World::run(21, |drawn| Scenario { faults, ..drawn }, Trace::default()).unwrap();
}

/// With this seed, the leader is cut off from its followers after it has stamped a `SET` with a TTL,
/// and receives a read of that key before the write commits.
#[test]
fn read_does_not_overtake_a_stalled_write_whose_ttl_runs() {
    SIMULATION.attempt(2_131).unwrap();
}

/// Runs a few seeds with only these faults and activities.
fn assert_linearizable(faults: &[Fault], activities: &[Activity]) {
    for seed in 0..scale(2, 10) {
        let faults = faults.to_vec();
        let activities = activities.to_vec();
        let change = |drawn| Scenario { faults, activities, timeout: ms(2_000), ..drawn };
        World::run(seed, change, Trace::default()).unwrap();
    }
}

/// A port retries a command that has stalled. All clocks are correct.
#[test]
fn ttl_of_a_lock_does_not_start_before_a_stall() {
    assert_linearizable(&[Fault::PortCut], &[Activity::Lock, Activity::Delete]);
}

#[test]
fn idle_port_with_a_wrong_clock_expires_no_key() {
    assert_linearizable(&[Fault::IdlePortClock], &[Activity::Lock, Activity::Get]);
}

#[test]
fn transaction_aborts_after_a_watched_key_was_created_and_deleted() {
    assert_linearizable(&[], &[Activity::Transaction, Activity::CreateAndDelete]);
}
