//! The state machine of the key-value store. Commands and client are re-exported from `zmesh-node`.

pub(crate) mod due_times;
pub(crate) mod history_cutter;
#[allow(missing_docs, clippy::missing_errors_doc, clippy::missing_panics_doc, reason = "no API")]
pub mod layout;
mod machine;
pub mod mirror;
pub(crate) mod outbox;
pub mod script;
pub(crate) mod whole;

pub use machine::{KvMachine, LEASE_KEYS_MAX, LEASE_TTL_MAX, LEASE_TTL_MIN, LEASES_MAX, redis};
pub use machine::{Rehearsal, messages, notifications, rehearse};
pub(crate) use machine::{StoreBase, restore_allowance};
pub use zmesh_node::kv::*;
