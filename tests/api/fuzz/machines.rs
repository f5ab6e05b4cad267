//! Runs random sequences of commands and queries on the store and on the log.
//!
//! `ZMESH_FUZZ_SEQUENCES` sets their number, and `ZMESH_FUZZ_SEED` the first seed.
//! `ZMESH_FUZZ_SECONDS` sets the CPU time of each test instead. A single sequence that fails is
//! shrunk and printed.

use std::collections::BTreeSet;
use std::ops::Range;
use std::panic::{AssertUnwindSafe, catch_unwind};

use rustix::time::{ClockId, clock_gettime};
use zmesh::kv::KvMachine;
use zmesh_log::LogMachine;
use zmesh_testkit::fuzz::{Fuzzed, STEP_BYTES, Twins};
use zmesh_testkit::scale;

use super::setting;

const STEPS: usize = 300;
/// A run goes on after a failure, so that a frequent one does not hide the others.
const FAILURES_MAX: usize = 50;

#[test]
fn random_sequences_keep_replicas_of_the_store_equal() {
    explore::<KvMachine>();
}

#[test]
fn random_sequences_keep_replicas_of_the_log_equal() {
    explore::<LogMachine>();
}

#[test]
fn every_row_of_the_store_succeeds() {
    reach::<KvMachine>(1..60);
}

#[test]
fn every_row_of_the_log_succeeds() {
    // Index pages need the large state of the seed 0.
    reach::<LogMachine>(0..60);
}

/// A member that rejects its own snapshot cannot restart.
#[test]
fn consumer_group_that_skips_a_huge_gap_is_restored() {
    let mut twins = Twins::<LogMachine>::default();
    twins.submit("#0 #13 len8('t') u64(0) #0 #0 times3(u64(0)) u32(100) #0 u128(0)");
    // Copies records to the offsets 0 and 2^64 - 9 of that mirror, and joins a consumer group.
    let copied = twins.submit(
        "#0 #12 len8('t') u64(2) u64(0) u64(0) u64(1) u32(1) len32(u16(0) len32('a'))
            u64(-9) u64(1) u32(1) len32(u16(0) len32('b'))",
    );
    assert!(copied.ends_with(&(u64::MAX - 7).to_le_bytes()), "{copied:?}");
    twins.submit("#0 #9 len8('t') #2 len8('g') len8('m')");
    let moves = ["#0 #9 len8('t') #21 len8('g') #1", "#0 #9 len8('t') #21 len8('g') #0"];
    for to_end_or_start in moves.repeat(2) {
        assert!(twins.submit(to_end_or_start).ends_with(&[8, 0]));
        twins.restore();
    }
}

#[test]
fn endless_overlap_of_a_rotation_survives_a_restore() {
    let mut twins = Twins::<KvMachine>::default();
    for amendment in [
        r#"#0 #28 '{"steps":[],"changes":[{"add_identity":["b",{"role":"client"}]},{"add_token":["b",' public ',{}]}]}'"#,
        r#"#0 #28 '{"steps":[{"retire":{"name":"b","overlap":18446744073709551615,"joins":false}}],"changes":[]}'"#,
        r#"#0 #28 '{"steps":[],"changes":[{"enforce":false}]}'"#,
    ] {
        let outcome = twins.submit(amendment);
        assert!(outcome[9..].starts_with(b"\x18{\"Ok\""), "{outcome:?}");
        twins.restore();
    }
}

/// These read a batch that was spooled in parts, list a deleted pack, and copy a dead letter under
/// another key. They do so only while the grammar stays the same.
#[test]
fn sequences_that_have_failed_pass() {
    for seed in [1_000_556, 1_004_312] {
        assert!(run::<KvMachine>(&input(seed)).is_ok(), "the seed {seed} fails");
    }
    assert!(run::<LogMachine>(&input(2_002_573)).is_ok());
}

fn input(seed: u64) -> Vec<u8> {
    let mut input = vec![0; STEPS * STEP_BYTES];
    fastrand::Rng::with_seed(seed).fill(&mut input);
    input[0] = seed.to_le_bytes()[0];
    input
}

/// Returns the rows that have succeeded, or the steps up to a panic.
fn run<M: Fuzzed>(input: &[u8]) -> Result<BTreeSet<&'static str>, Vec<String>> {
    let mut twins = Twins::<M>::default();
    let result = catch_unwind(AssertUnwindSafe(|| twins.run(input)));
    result.map(|()| twins.reached()).map_err(|_| twins.trace())
}

fn reach<M: Fuzzed>(seeds: Range<u64>) {
    let rows = M::tables().into_iter().flat_map(|(_, rows)| rows).map(|(row, _)| row);
    let mut missing: BTreeSet<_> = rows.collect();
    for seed in seeds {
        let reached = run::<M>(&input(seed)).unwrap_or_else(|_| panic!("the seed {seed} fails"));
        missing = &missing - &reached;
        if missing.is_empty() {
            return;
        }
    }
    panic!("these never succeed, so correct their rules in fuzz/grammar: {missing:?}");
}

fn explore<M: Fuzzed>() {
    let first = setting("ZMESH_FUZZ_SEED", 100);
    let seconds = setting("ZMESH_FUZZ_SECONDS", 0);
    let count = setting("ZMESH_FUZZ_SEQUENCES", scale(2, 500));
    let spent = || clock_gettime(ClockId::ThreadCPUTime).tv_sec.unsigned_abs();
    let end = spent() + seconds;
    let mut seed = first;
    let mut failed = Vec::new();
    while (seed < first + count || spent() < end) && failed.len() < FAILURES_MAX {
        if let Err(trace) = run::<M>(&input(seed)) {
            let shown = if count == 1 { shrink::<M>(input(seed)) } else { Vec::new() };
            eprintln!("{}\nseed {seed} fails at {:.200}", shown.join("\n"), trace.last().unwrap());
            failed.push(seed);
        }
        seed += 1;
    }
    eprintln!("ran the seeds {first}..{seed}, with {STEPS} steps each");
    assert!(failed.is_empty(), "repeat with ZMESH_FUZZ_SEQUENCES=1 ZMESH_FUZZ_SEED={failed:?}");
}

/// Leaves out the steps that a failure does not need, and returns the others.
fn shrink<M: Fuzzed>(mut input: Vec<u8>) -> Vec<String> {
    for bytes in [64, 32, 16, 8, 4, 2, 1, 1].map(|steps| steps * STEP_BYTES) {
        for at in (0..input.len()).step_by(bytes).rev() {
            let shorter = [&input[..at], input.get(at + bytes..).unwrap_or_default()].concat();
            if run::<M>(&shorter).is_err() {
                input = shorter;
            }
        }
    }
    run::<M>(&input).unwrap_err()
}
