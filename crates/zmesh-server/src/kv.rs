//! The store under one name: its state machine from `zmesh-store`, its client from `zmesh-node`, and
//! what a member builds on that client.

pub(crate) mod history_cutter;
pub mod script;

pub use zmesh_client::kv::*;
pub use zmesh_store::redis::{self, messages};
pub use zmesh_store::rows::layout;
pub use zmesh_store::{
    KvMachine, LEASE_KEYS_MAX, LEASE_TTL_MAX, LEASE_TTL_MIN, LEASES_MAX, Rehearsal, due_times,
    notifications, rehearse,
};
