//! Deterministic simulation of replicas: real cores and stores on in-memory disks, a network that
//! delays, drops, duplicates and partitions, nodes that crash and pause, and clients that read and
//! write.
//!
//! A run is fully determined by its seed. During the fault phase only safety is checked. Then all
//! faults are healed, and a write must reach every member within a bounded time.
//!
//! - `ZMESH_SEED=n cargo test --test sim replicas::` runs one seed of every plan.
//! - `ZMESH_SEEDS=n cargo test --test sim replicas::` runs n seeds instead of the default number.

use zmesh_testkit::{is_full, scale};

mod figure_eight;
mod history;
mod ledger;
mod lying_disk;
mod world;

use world::{Mutant, Plan, World};

/// The number of seeds of each plan.
fn seeds() -> u64 {
    scale(4, 80)
}

/// Runs `plan` with the seeds that the environment selects. Panics with the command that reproduces
/// the first failure.
fn run(test: &str, plan: Plan, seeds: u64) {
    let number =
        |name| std::env::var(name).ok().map(|n: String| n.parse::<u64>().expect("a number"));
    let range = match number("ZMESH_SEED") {
        Some(seed) => seed..seed + 1,
        None => 0..number("ZMESH_SEEDS").unwrap_or(seeds),
    };
    for seed in range {
        if let Err(failure) = World::run(seed, plan) {
            panic!(
                "{failure}\nreproduce: ZMESH_SEED={seed} cargo test --test sim replicas::{test}"
            );
        }
    }
}

/// The first seed that violates an invariant. A WAL that refuses to open after a disk fault is
/// behaving correctly, so that counts only if the driver itself discarded the entries.
fn first_failure(plan: Plan, seeds: u64) -> Option<(u64, String)> {
    let failure = |seed| World::run(seed, plan).err().map(|failure| (seed, failure));
    let refused = plan.mutant != Some(Mutant::CompactTooMuch);
    let mut failures = (0..seeds).filter_map(failure);
    failures.find(|(_, failure)| !refused || !failure.contains("cannot start"))
}

/// The typical cluster size, with all faults enabled.
#[test]
fn three_replicas_satisfy_all_invariants() {
    run("three_replicas_satisfy_all_invariants", Plan::voters(3), seeds());
}

/// Five replicas allow quorum combinations that three do not.
#[test]
fn five_replicas_satisfy_all_invariants() {
    run("five_replicas_satisfy_all_invariants", Plan::voters(5), seeds());
}

/// Members are added, removed, promoted and demoted while all other faults occur.
#[test]
fn membership_changes_satisfy_all_invariants() {
    run("membership_changes_satisfy_all_invariants", Plan::changing(), seeds() / 2);
}

/// Without a sync before each response, committed entries survive successive power failures,
/// because each affected replica rejoins under a new Raft id. Every such replica must rejoin.
#[test]
fn unsynced_replicas_satisfy_all_invariants() {
    run("unsynced_replicas_satisfy_all_invariants", Plan::unsynced(3), seeds());
    run("unsynced_replicas_satisfy_all_invariants", Plan::unsynced(5), seeds() / 4);
}

/// A retried command is applied once, and every retry gets the first response.
#[test]
fn retries_through_sessions_are_applied_once() {
    run("retries_through_sessions_are_applied_once", Plan::sessions(), seeds());
    // The totals below need many seeds.
    if !is_full() {
        return;
    }
    // Sum over several runs, since one run may have few events of some kind.
    let mut done = 0;
    let mut retries = 0;
    let mut expired = 0;
    let mut named = 0;
    let mut forgotten = 0;
    for seed in 0..20 {
        let report = World::run(seed, Plan::sessions()).unwrap();
        done += report.done;
        retries += report.retries;
        expired += report.expired;
        named += report.named;
        forgotten += report.forgotten;
    }
    assert!(done > 50 && retries > 20 && expired > 0, "{done}, {retries}, {expired}");
    assert!(named > 50 && forgotten > 0, "{named}, {forgotten}");
}

/// Every leader, and eventually every member, can read the entries that the state machine refers
/// to. That includes members that were down, started late, or joined after the oldest entry was
/// written.
#[test]
fn log_keeps_what_the_machine_refers_to() {
    let test = "log_keeps_what_the_machine_refers_to";
    run(test, Plan::journal(Plan::voters(3)), seeds() / 2);
    run(test, Plan::journal(Plan::changing()), seeds() / 2);
    // The totals below need many seeds.
    if !is_full() {
        return;
    }
    let report = |seed| World::run(seed, Plan::journal(Plan::changing())).unwrap();
    let (installs, reads) = (0..30).map(report).fold((0, 0), |(installs, reads), report| {
        (installs + report.installs, reads + report.journals)
    });
    assert!(installs > 5 && reads > 500, "{installs}, {reads}");
}

/// Determinism is what makes a failure reproducible.
#[test]
fn same_seed_gives_the_same_trace() {
    let plans = [Plan::voters(3), Plan::changing(), Plan::sessions()];
    for plan in plans.into_iter().take(scale(1, usize::MAX)) {
        let trace = |seed| World::run(seed, plan).unwrap();
        assert_eq!(trace(7), trace(7));
        assert_ne!(trace(7).trace, trace(8).trace, "the trace hash does not depend on the run");
    }
}

/// A run must exercise every feature, or passing means nothing.
#[test]
fn runs_commit_read_crash_and_elect() {
    let report = World::run(2, Plan::voters(3)).unwrap();
    assert!(report.commits > 50, "{report:?}");
    assert!(report.reads > 20, "{report:?}");
    assert!(report.accepted > 5, "{report:?}");
    assert!(report.crashes > 1, "{report:?}");
    assert!(report.terms > 1, "{report:?}");
    assert!(report.snapshots > 3, "{report:?}");
    assert!(report.compared > 10, "{report:?}");
}

/// In most runs, a lagging or new replica must catch up from a snapshot.
#[test]
#[ignore = "full tier: counts over 60 runs"]
fn most_runs_install_snapshots() {
    for plan in [Plan::voters(3), Plan::voters(5), Plan::changing()] {
        let report = |seed| World::run(seed, plan).unwrap_or_else(|failure| panic!("{failure}"));
        let with = (0..20).filter(|seed| report(*seed).installs > 0).count();
        assert!(with > 10, "{plan:?}: {with} of 20");
    }
}

/// A replica whose state diverges detects this and stops, and no other replica does.
#[test]
#[ignore = "full tier: counts over 12 runs"]
fn diverged_replica_stops_itself() {
    // A snapshot could copy the diverged state to another replica, which would make it the
    // majority.
    let plan = Plan { snapshot_entries: u64::MAX, ..Plan::voters(3) };
    let plan = Plan { mutant: Some(Mutant::Diverge), ..plan };
    let failures = (0..12).filter_map(|seed| World::run(seed, plan).err());
    let failures: Vec<String> = failures.collect();
    let of = |text: &str| failures.iter().filter(|failure| failure.contains(text)).count();
    let found = of("node 0 is condemned: the state after");
    let condemned = of("is condemned");
    assert!(found > 5, "{found} of 12: {failures:#?}");
    assert_eq!(condemned, found, "a correct replica was condemned: {failures:#?}");
}

/// Mutation test: the simulation must detect every planted mistake.
#[test]
fn planted_mistakes_are_caught() {
    let all = [
        (Mutant::AcknowledgeBeforeSync, 300),
        (Mutant::OmitStartIndex, 300),
        (Mutant::ForgetVote, 300),
        (Mutant::RenumberRetries, 300),
        (Mutant::ReadWithoutQuorum, 300),
        (Mutant::SlowClocks, 2_000),
        (Mutant::TrustUnsyncedLog, 300),
        (Mutant::CompactTooMuch, 20),
        (Mutant::ForgetLowWaterMark, 20),
        (Mutant::ForgetMembership, 100),
        (Mutant::ForgetSessions, 100),
        (Mutant::CommitWithoutQuorum, 300),
    ];
    // The quick tier plants only the mistakes that few seeds reveal.
    let seeds_max = scale(20, u64::MAX);
    for (mutant, seeds) in all.into_iter().filter(|(_, seeds)| *seeds <= seeds_max) {
        let with_retries =
            [Mutant::OmitStartIndex, Mutant::ForgetSessions, Mutant::RenumberRetries];
        let sessions = with_retries.contains(&mutant);
        let plan = match mutant {
            Mutant::CompactTooMuch => Plan::voters(3),
            Mutant::ForgetLowWaterMark => Plan::journal(Plan::voters(3)),
            Mutant::ForgetMembership => Plan::changing(),
            Mutant::ForgetSessions => Plan::voters(3),
            Mutant::TrustUnsyncedLog => Plan { snapshot_entries: u64::MAX, ..Plan::unsynced(3) },
            // A snapshot would mask these mistakes.
            Mutant::AcknowledgeBeforeSync
            | Mutant::OmitStartIndex
            | Mutant::CommitWithoutQuorum
            | Mutant::Diverge
            | Mutant::ForgetVote
            | Mutant::RenumberRetries
            | Mutant::ReadWithoutQuorum
            | Mutant::SlowClocks => Plan { snapshot_entries: u64::MAX, ..Plan::voters(3) },
        };
        let plan = Plan { mutant: Some(mutant), sessions, ..plan };
        let caught = first_failure(plan, seeds);
        let (seed, failure) = caught.unwrap_or_else(|| panic!("{mutant:?} was not caught"));
        println!("{mutant:?} caught by seed {seed}: {failure}");
    }
}
