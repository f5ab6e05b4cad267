//! The store as copies use it: its client, the rows of its state machine, and whole keys.

pub(crate) mod whole;

pub(crate) use zmesh_client::kv::*;
pub(crate) use zmesh_store::rows::{layout, outbox};
pub(crate) use zmesh_store::{KvMachine, LEASE_TTL_MIN, StoreBase, restore_allowance};

use crate::codec::Wire as _;

/// Decodes a row of the outbox.
pub(crate) fn lane_entry(row: &Entry) -> Result<command::outbox::LaneEntry, Error> {
    command::outbox::LaneEntry::from_bytes(row.value.clone())
        .map_err(|_| crate::undecodable(&row.key))
}
