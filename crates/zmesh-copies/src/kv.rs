//! The store as copies use it: its client, the rows of its state machine, and whole keys.

pub(crate) mod whole;

pub(crate) use zmesh_node::kv::*;
pub(crate) use zmesh_store::rows::{layout, mirror, outbox};
pub(crate) use zmesh_store::{KvMachine, LEASE_TTL_MIN, StoreBase, restore_allowance};
