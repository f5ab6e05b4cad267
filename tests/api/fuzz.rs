//! Runs every entry point of [`targets`] on the inputs in `fuzz/corpus` and on mutations of them,
//! each reproducible from its seed. `ZMESH_FUZZ_INPUTS` sets the mutations per target
//! [default: 100, or 2,000 in the full tier], and `ZMESH_FUZZ_SEED` the first seed [default: 0].
//!
//! The fuzzers in `fuzz/` are coverage-guided, with limits of 512 MiB and one second per input:
//! `cargo +nightly fuzz run TARGET -- -rss_limit_mb=512
//! -timeout=1`. Any toolchain can check that they compile: `cargo check` in `fuzz/`.

use std::fs;
use std::panic::catch_unwind;
use std::path::{Path, PathBuf};

use zmesh_testkit::fuzz as targets;
use zmesh_testkit::scale;

mod machines;
mod seeds;

/// Stack size of a fuzzing thread: small, so that unbounded recursion overflows it.
const STACK_BYTES: usize = if cfg!(debug_assertions) { 1 << 20 } else { 256 << 10 };
const INPUT_BYTES_MAX: usize = 4_096;

fn setting(name: &str, default: u64) -> u64 {
    std::env::var(name).map_or(default, |value| value.parse().unwrap())
}

fn corpus(target: &str) -> Vec<(PathBuf, Vec<u8>)> {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("fuzz/corpus").join(target);
    let files = fs::read_dir(&folder).unwrap_or_else(|error| panic!("{folder:?}: {error}"));
    let mut files: Vec<_> = files.map(|file| file.unwrap().path()).collect();
    files.sort();
    files.into_iter().map(|file| (file.clone(), fs::read(file).unwrap())).collect()
}

/// Returns a corpus input mutated in one to four places, or spliced with part of another.
fn mutated(rng: &mut fastrand::Rng, corpus: &[(PathBuf, Vec<u8>)]) -> Vec<u8> {
    let pick = |rng: &mut fastrand::Rng| corpus[rng.usize(..corpus.len())].1.clone();
    let mut input = pick(rng);
    for _ in 0..rng.usize(1..=4) {
        let at = rng.usize(..=input.len());
        match rng.u8(..8) {
            0 if at < input.len() => input[at] ^= 1 << rng.u8(..8),
            1 if at < input.len() => input[at] = *rng.choice(&[0, 1, 0x7f, 0x80, 0xff]).unwrap(),
            2 if at < input.len() => input[at] = rng.u8(..),
            3 => input.truncate(at),
            4 => input.insert(at, rng.u8(..)),
            5 if at < input.len() => drop(input.remove(at)),
            6 => {
                let other = pick(rng);
                let from = rng.usize(..=other.len());
                input.splice(at.., other[from..].iter().copied());
            }
            _ => {
                let end = (at + rng.usize(1..=8)).min(input.len());
                let number = *rng.choice(&[0, 1, 0xffff, 1 << 31, u64::MAX]).unwrap();
                input.splice(at..end, number.to_le_bytes());
            }
        }
    }
    input.truncate(INPUT_BYTES_MAX);
    input
}

fn survives(target: targets::Target, input: &[u8]) -> bool {
    catch_unwind(|| target(input)).is_ok()
}

fn run(name: &str, target: targets::Target) {
    let corpus = corpus(name);
    for (file, input) in &corpus {
        assert!(survives(target, input), "{name} fails with {}", file.display());
    }
    // Mutations add little to the random sequences of `machines`.
    if name == "sequence" {
        return;
    }
    let first = setting("ZMESH_FUZZ_SEED", 0);
    for seed in first..first + setting("ZMESH_FUZZ_INPUTS", scale(100, 2_000)) {
        let input = mutated(&mut fastrand::Rng::with_seed(seed), &corpus);
        assert!(survives(target, &input), "{name} fails with ZMESH_FUZZ_SEED={seed}: {input:02x?}");
    }
}

/// Runs a target on a thread with a small stack.
fn with_small_stack(name: &'static str) {
    let (_, target) = targets::TARGETS.iter().find(|(known, _)| *known == name).unwrap();
    let thread = std::thread::Builder::new().stack_size(STACK_BYTES);
    let outcome = thread.spawn(move || run(name, *target)).unwrap().join();
    assert!(outcome.is_ok(), "see above");
}

macro_rules! fuzz {
    ($($name:ident),+ $(,)?) => {
        $(#[test]
        fn $name() {
            with_small_stack(stringify!($name));
        })+

        /// Every entry point has a test, and every test has an entry point.
        #[test]
        fn every_target_is_tested() {
            let names: Vec<_> = targets::TARGETS.iter().map(|(name, _)| *name).collect();
            assert_eq!(names, [$(stringify!($name)),+]);
        }
    };
}

fuzz!(
    call, client, config, envelope, frames, http, json, metadata, model, nats, payload, redis,
    segment, sequence, snapshot, system, tcp, zeromq
);
