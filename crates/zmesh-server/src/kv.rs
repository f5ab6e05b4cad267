//! The state machine of the key-value store. Commands and client are re-exported from `zmesh-node`.

#[doc(hidden)]
pub mod layout;
mod machine;
#[doc(hidden)]
pub mod mirror;
pub(crate) mod outbox;
pub mod script;
pub(crate) mod whole;

pub use machine::{KvMachine, LEASE_KEYS_MAX, LEASE_TTL_MAX, LEASE_TTL_MIN, LEASES_MAX, redis};
#[doc(hidden)]
pub use machine::{Rehearsal, notifications, rehearse};
pub use zmesh_node::kv::*;
