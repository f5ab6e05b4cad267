//! Simulation of shared documents in virtual time. Three real members and four clients run over a
//! network that delays and loses messages, while the host is killed repeatedly. At the end all
//! clients must have the same document, with every acknowledged change exactly once.
//!
//! ```text
//! cargo test --test sim document::                                          1 seed; 20 in the full tier
//! ZMESH_SEEDS=1000 cargo test --release --test sim document::               more seeds
//! ZMESH_SEED=17 cargo test --test sim document::all_copies -- --nocapture   one seed, with its trace
//! ```

use zmesh_testkit::scale;

mod editor;
mod foreign;
mod journal;
mod world;

use journal::Journal;
use world::World;

/// Seeds of the full tier.
const SEEDS: u64 = 20;

fn number(name: &str) -> Option<u64> {
    std::env::var(name).ok().map(|text| text.parse().expect("a number"))
}

/// Runs one seed and returns its journal.
fn run(seed: u64, forgets_condition: bool) -> Result<Journal, String> {
    let journal = Journal::default();
    let result = World::new(seed, journal.clone(), forgets_condition).run();
    if number("ZMESH_SEED").is_some() {
        eprintln!("{}", journal.text());
    }
    result.map(|()| journal).map_err(|what| {
        format!(
            "seed {seed}: {what}\nreproduce: ZMESH_SEED={seed} cargo test --test sim document::all"
        )
    })
}

#[test]
fn all_copies_converge() {
    let seeds = match number("ZMESH_SEED") {
        Some(seed) => seed..seed + 1,
        None => 0..number("ZMESH_SEEDS").unwrap_or_else(|| scale(1, SEEDS)),
    };
    let is_all = seeds.end - seeds.start >= SEEDS;
    let journals: Vec<_> = seeds.map(|seed| run(seed, false).unwrap()).collect();
    let (applied, refused, unknown, kills) = journals.iter().fold((0, 0, 0, 0), |sum, journal| {
        let (applied, refused, unknown, kills) = journal.counts();
        (sum.0 + applied, sum.1 + refused, sum.2 + unknown, sum.3 + kills)
    });
    println!("{applied} changes, {refused} refused, {unknown} unknown, {kills} hosts killed");
    // The runs must have exercised every case.
    assert!(!is_all || applied > 1_000 && refused > 20 && unknown > 0 && kills > 20);
}

/// Determinism is what makes a failure reproducible.
#[test]
#[ignore = "full tier: simulates three more clusters"]
fn same_seed_gives_the_same_journal() {
    let [one, same, other] = [3, 3, 4].map(|seed| run(seed, false).unwrap().text());
    assert_eq!(one, same);
    assert_ne!(one, other);
}

/// The mutant is a third-party client that writes without checking for concurrent changes.
#[test]
#[ignore = "full tier: searches up to ten seeds"]
fn missing_condition_is_detected() {
    let caught = (0..10).find_map(|seed| run(seed, true).err());
    println!("{}", caught.expect("some seed detects lost changes"));
}
