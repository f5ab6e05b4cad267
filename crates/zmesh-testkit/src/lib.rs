//! Code shared by the tests, benches and fuzzers of zmesh. This crate is not published.
//!
//! - Running tests: [`scale`], [`claim_core`], [`waiting`], and the [`transport`] of their nodes.
//! - Isolation: [`command`], [`PrivateNetwork`], [`rerun_in_own_process`].
//! - Real processes: [`processes`], and [`shim`] for disk and clock faults.
//! - The workload of simulations and chaos tests: [`workload`], checked by [`oracle`]. Both use
//!   the names of [`schema`].
//! - History checkers: [`checker`] for single keys, [`lists`] for transactions, [`publications`] for
//!   subscriptions.

#![expect(clippy::unwrap_used, reason = "a panic fails the calling test")]
#![expect(clippy::missing_panics_doc, reason = "a panic fails the calling test")]
#![expect(clippy::missing_errors_doc, reason = "errors only describe why a test failed")]

pub mod appender;
pub mod bench;
pub mod checker;
mod cores;
pub mod files;
pub mod final_state;
pub mod fresh;
pub mod fuzz;
pub mod generated;
mod isolation;
pub mod journal;
pub mod lists;
pub mod oracle;
pub mod plan;
mod preload;
mod private_network;
pub mod processes;
pub mod publications;
pub mod raw;
pub mod schema;
pub mod shim;
pub mod small_disk;
mod target;
pub mod trace;
mod transports;
pub mod waiting;
pub mod workload;

pub use cores::claim_core;
pub use isolation::{async_command, command, rerun_in_own_process};
pub use private_network::PrivateNetwork;
pub use target::binary;
pub use transports::{node, transport};
pub use zmesh_base::tier::{is_full, scale};
