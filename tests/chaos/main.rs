//! Chaos tests: real processes under load, with process, network, disk and clock faults.
//!
//! Each scenario injects one kind of fault repeatedly. Afterwards all services must recover, and
//! the history must pass the oracle that also checks the cluster simulation.
//!
//! ```text
//! cargo test --test chaos                                                        two short scenarios
//! cargo test --test chaos -- --include-ignored                                   every scenario once or twice
//! ZMESH_CHAOS_ROUNDS=50 cargo test --release --test chaos -- --include-ignored   for longer
//! ```
//!
//! Register histories are saved as JSON lines, see docs/internals/testing.md.
#![expect(clippy::unwrap_used, reason = "`allow-unwrap-in-tests` does not cover helper functions")]

mod load;
mod namespaces;
mod proxy;
mod scenario;

mod disks;
mod lifecycle;
mod network;
mod restores;
mod soak;
