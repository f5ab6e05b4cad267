//! Shared documents in virtual time: three members and four holders as they are, over a network that delays and
//! loses messages, while the host is killed again and again. In the end all hold the same document, with every
//! change that was acknowledged, once.
//!
//! ```text
//! cargo test --test sim document::                                        1 seed; 20 in the full tier
//! ZMESH_SEEDS=1000 cargo test --release --test sim document::             more of them
//! ZMESH_SEED=17 cargo test --test sim document::all_hold -- --nocapture   one of them, and what happened in it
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

/// Lives through one seed; returns what happened.
fn run(seed: u64, forgets_condition: bool) -> Result<Journal, String> {
    let journal = Journal::default();
    let lived = World::new(seed, journal.clone(), forgets_condition).live();
    if number("ZMESH_SEED").is_some() {
        eprintln!("{}", journal.text());
    }
    lived.map(|()| journal).map_err(|what| {
        format!("seed {seed}: {what}\nrepeat it: ZMESH_SEED={seed} cargo test --test sim document::all_hold")
    })
}

#[test]
fn all_hold_the_same_in_the_end() {
    let seeds = match number("ZMESH_SEED") {
        Some(seed) => seed..seed + 1,
        None => 0..number("ZMESH_SEEDS").unwrap_or_else(|| scale(1, SEEDS)),
    };
    let is_all = seeds.end - seeds.start >= SEEDS;
    let journals: Vec<_> = seeds.map(|seed| run(seed, false).unwrap()).collect();
    let (made, refused, unknown, deaths) = journals.iter().fold((0, 0, 0, 0), |sum, journal| {
        let (made, refused, unknown, deaths) = journal.counts();
        (sum.0 + made, sum.1 + refused, sum.2 + unknown, sum.3 + deaths)
    });
    println!(
        "{made} changes, {refused} refused, {unknown} of unknown outcome, {deaths} deaths of hosts"
    );
    // A world in which nothing happens proves nothing.
    assert!(!is_all || made > 1_000 && refused > 20 && unknown > 0 && deaths > 20);
}

/// A failure that cannot be repeated cannot be understood.
#[test]
#[ignore = "full tier: simulates three more clusters"]
fn same_seed_has_the_same_story() {
    let [one, same, other] = [3, 3, 4].map(|seed| run(seed, false).unwrap().text());
    assert_eq!(one, same);
    assert_ne!(one, other);
}

/// A client in another language that writes without looking whether somebody was faster.
#[test]
#[ignore = "full tier: searches up to ten seeds"]
fn forgotten_condition_is_noticed() {
    let caught = (0..10).find_map(|seed| run(seed, true).err());
    println!("{}", caught.expect("some seed notices that changes are lost"));
}
