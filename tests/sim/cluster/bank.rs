//! Simulation of a bank, which checks that an outbox transaction happens once, whole and in order.
//!
//! Tellers append transfers to a topic, some of them scheduled. Workers consume them ordered by
//! account, and each commits the balances, a receipt and the acknowledgement in one transaction. A
//! feed copies the balances to a third topic. Besides all faults of the cluster simulation, workers
//! crash, stall beyond the ack timeout and produce dead letters. At the end, the [`audit`] replays
//! the receipts.
//!
//! ```text
//! cargo test --test sim cluster::bank::                     2 seeds; 100 in the full tier
//! ZMESH_SEEDS=10000 cargo test --profile optimized --test sim cluster::bank::seeds
//! ZMESH_SEED=17 cargo test --test sim cluster::bank::seeds  one seed, with its trace
//! ```

mod audit;
mod books;
mod failover;
mod staff;

use zmesh_testkit::plan::Plan;
use zmesh_testkit::scale;
use zmesh_testkit::trace::Trace;

use crate::cluster::seeds::Simulation;
use crate::cluster::world::World;
use books::{Counts, Mistake};

pub(super) use books::Bank;

/// Seeds of the full tier.
const SEEDS: u64 = 100;

const SIMULATION: Simulation<(u64, Counts)> =
    Simulation { module: "cluster::bank", run: |seed, trace| run(seed, None, trace) };

/// Returns the checksum of the trace, and what the bank did.
fn run(seed: u64, mistake: Option<Mistake>, trace: Trace) -> Result<(u64, Counts), String> {
    let bank = Bank::new(mistake, trace.clone());
    // A cluster that is lost takes committed transfers with it.
    let never_lost = |plan| Plan { rebuild: None, ..plan };
    let report = World::run_with(seed, never_lost, trace, Some(bank.clone()));
    report.map(|report| (report.sum, bank.counts()))
}

#[test]
fn seeds_process_every_transfer_once_and_in_order() {
    let reports = SIMULATION.run_seeds(scale(2, SEEDS));
    if reports.len() as u64 >= SEEDS {
        let assert_frequent = |what, count: fn(&Counts) -> usize| {
            let sum: usize = reports.iter().map(|(_, counts)| count(counts)).sum();
            assert!(sum > reports.len() / 10, "{what}: {sum} in {} runs", reports.len());
            println!("{sum} {what}");
        };
        assert_frequent("transfers", |it| it.transfers);
        assert_frequent("scheduled transfers", |it| it.scheduled);
        assert_frequent("cancelled transfers", |it| it.cancelled);
        assert_frequent("dead letters", |it| it.dead_letters);
        assert_frequent("transactions with an unknown outcome", |it| it.unknown);
        assert_frequent("transactions for a processed transfer", |it| it.repeated);
    }
}

/// Determinism is what makes a failure reproducible.
#[test]
#[ignore = "full tier: simulates ten clusters"]
fn same_seed_sends_the_same_bytes() {
    for seed in 0..5 {
        assert_eq!(SIMULATION.attempt(seed), SIMULATION.attempt(seed));
    }
}

#[cfg(feature = "__mutants")]
#[test]
#[ignore = "full tier: searches up to 60 seeds for each mistake"]
fn planted_mistakes_are_caught() {
    for mistake in Mistake::ALL {
        let failure = |seed| run(seed, Some(mistake), Trace::default()).err();
        Mistake::plant_in_members(Some(mistake));
        let caught = (0..60).find_map(|seed| Some((seed, failure(seed)?)));
        Mistake::plant_in_members(None);
        let (seed, failure) = caught.unwrap_or_else(|| panic!("{mistake:?} was not caught"));
        println!("{mistake:?} is caught by seed {seed}: {failure}");
        // The same seed must pass without the mistake.
        SIMULATION.attempt(seed).unwrap();
    }
}
