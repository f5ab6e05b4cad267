//! Real processes under load, and everything that can go wrong with processes, lines, disks and clocks.
//!
//! Each row does one kind of harm again and again, and then everything has to be served and every
//! promise to be kept, by the oracle that judges simulated worlds too.
//!
//! ```text
//! cargo test --test chaos                                                        two short scenarios
//! cargo test --test chaos -- --include-ignored                                   every scenario once or twice
//! ZMESH_CHAOS_ROUNDS=50 cargo test --release --test chaos -- --include-ignored   for longer
//! ```
//!
//! Histories of the registers are kept as JSON lines, see docs/internals/testing.md.
#![expect(clippy::unwrap_used, reason = "a test; the allowance does not reach functions beside it")]

mod load;
mod namespaces;
mod proxy;
mod scene;

mod disks;
mod lifecycle;
mod network;
mod restores;
mod soak;
