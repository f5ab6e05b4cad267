//! Shell: The two test tiers. This is here, and not in the testkit, so that unit tests can use it.
//!
//! `cargo test` is the quick tier. The full tier has more seeds and rounds, and includes the tests
//! marked `#[ignore = "full tier: ..."]`; `.ci/full tests` runs it.

/// Whether `ZMESH_FULL` selects the full tier.
pub fn is_full() -> bool {
    std::env::var_os("ZMESH_FULL").is_some_and(|value| !value.is_empty() && value != "0")
}

/// Returns `full` in the full tier (`ZMESH_FULL=1`), and `quick` otherwise.
pub fn scale<T>(quick: T, full: T) -> T {
    if is_full() { full } else { quick }
}
