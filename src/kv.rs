//! The key-value store: a replicated map with history, conditions, watches, leases and locks.
//!
//! Keys and values are bytes. Every answer carries a revision, a number that rises with every change: the log
//! index of the change, or more in a store that continues another one. [`Kv`] is the handle; everything else
//! is what it takes and returns, or the replicated machine.
//!
//! What each operation promises, when it returns, and where the idea comes from:
//!
//! - [`Kv::set`], [`Kv::clear`]: applied once, however often it was submitted. Returns when it is on the
//!   disks of a quorum and applied, or as [`Kv::acks`] says. Raft's sessions.
//! - [`Set::if_revision`] and the other conditions: checked and applied in one step; returns as above.
//!   Compare and swap.
//! - [`Kv::txn`]: all or nothing and in one revision, or the other branch; returns as above. etcd.
//! - [`Kv::add`]: exact with any number of concurrent clients; returns as above. Redis.
//! - [`Kv::get`], [`Kv::list`], [`Kv::count`]: see every write that was acknowledged before. Return when a
//!   quorum has confirmed the leader. ReadIndex.
//! - [`Get::at_least`]: sees every write up to a revision. Returns when one replica has applied it. Session
//!   guarantees.
//! - [`Kv::get_stale`]: a state that may be old, with its revision. Returns at once.
//! - [`Get::at`], [`Kv::history`]: earlier states, or an error once the history has dropped them. Return as
//!   `get`. Multi-version concurrency control.
//! - [`Kv::watch`]: every change after a revision, in order and once, or [`Failure::Compacted`]. Returns when
//!   there is one. etcd.
//! - [`Kv::grant`]: attached keys are cleared together, never early by the leader's clock, late if the leader
//!   changes. Returns as `set`. Leases of Gray and Cheriton.
//! - [`Kv::lock`], [`Kv::elect`]: the store knows one holder at a time, and [`Set::fenced_by`] refuses writes
//!   of earlier ones. Returns when the lock is held. etcd's recipe, with the sequencers of Chubby.
//!
//! Durations are rounded down to milliseconds where they are replicated. Sizes are in bytes. Dropping a
//! future never cancels a write; dropping that of a lock gives up the place in its queue.

pub use zmesh_node::kv::Error;
pub use zmesh_node::kv::{
    Add, Clear, Fence, Get, Guard, InvalidRevision, Kv, List, Pages, Revision, SERVICE, Set, Stale,
    Txn, Watch, WatchFrom, Written,
};
pub use zmesh_node::kv::{
    Command, Comparison, Condition, Entry, Event, EventQuery, Events, Failure, Field,
    InvalidCommand, InvalidResponse, KEY_BYTES_MAX, KeyRange, Lease, Limits, OPERATIONS_MAX,
    Operation, PAGE_BYTES_MAX, PAGE_LIMIT_MAX, Page, Position, Query, Response, Selection, Settled,
    State, StepResult, Transaction, Unmet, VALUE_BYTES_MAX,
};
#[cfg(feature = "replica")]
pub use zmesh_server::kv::{
    KvMachine, LEASE_KEYS_MAX, LEASE_TTL_MAX, LEASE_TTL_MIN, LEASES_MAX, script,
};
