//! The client of the key-value store, with its commands from `zmesh-commands`.

pub(crate) mod client;
mod error;

pub use client::{
    Add, Backlog, Clear, ClearMany, Committed, CreateFeed, DeliveryTime, Fence, Get, GetMany,
    Guard, InvalidRevision, KeptLease, KeyRef, Kv, List, OutboxCommand, OutboxTxn, Pages,
    PendingRecord, Revision, SERVICE, Set, SetMany, Stale, StoreSnapshot, Txn, Watch, WatchFrom,
    Written,
};
pub use error::{Error, error_in};
pub use zmesh_commands::kv::*;

pub use super::paged::PagedList;
