//! The key-value store: a replicated map with history, conditions, watches, leases and locks.
//!
//! Keys and values are byte strings. Every response includes a revision, which increases with every
//! change. The revision is normally the Raft log index of the change; it is higher in a store that
//! continues the history of another store. [`Kv`] is the client handle. The other items are its
//! argument and result types, and the replicated state machine.
//!
//! Each item below gives an operation's guarantees, when it returns, and its prior art:
//!
//! - [`Kv::set`], [`Kv::clear`]: applied exactly once, regardless of retries. Returns once durable
//!   on a quorum and applied, or at the level set with [`Kv::with_acks`]. Based on Raft client
//!   sessions.
//! - [`Set::if_revision`] and the other conditions: checked and applied atomically
//!   (compare-and-swap). Returns like `set`.
//! - [`Kv::txn`]: applies one of two branches atomically, in one revision. Returns like `set`.
//!   Based on etcd.
//! - [`Txn::then_append`], [`Txn::then_ack`]: the transaction also appends records and acknowledges
//!   deliveries, exactly once. Returns like `set`; the records follow a moment later. Based on the
//!   transactional outbox pattern.
//! - [`Kv::create_feed`]: appends every change of a key prefix to a topic, in order and exactly
//!   once. Based on change data capture.
//! - [`Kv::add`]: exact with any number of concurrent clients. Returns like `set`. Based on Redis.
//! - [`Kv::get`], [`Kv::list`], [`Kv::count`]: see every previously acknowledged write. Return once
//!   a quorum has confirmed the leader (ReadIndex).
//! - [`Kv::get_many`], [`Kv::set_many`], [`Kv::clear_many`]: read or write several keys at one
//!   revision. Return like `get` and `set`. Based on Redis's `MGET`, `MSET` and `DEL`.
//! - [`Get::at_least`]: sees every write up to a revision (a session guarantee). Returns once one
//!   replica has applied it.
//! - [`Kv::get_stale`]: reads a possibly stale state, with its revision. Returns immediately.
//! - [`Get::at`], [`Kv::history`]: read earlier states (multi-version concurrency control), or fail
//!   once those are compacted. Return like `get`.
//! - [`Kv::watch`]: yields every change after a revision, in order and exactly once, or fails with
//!   [`Failure::Compacted`]. Returns when a change is available. Based on etcd.
//! - [`Set::ttl`], [`Kv::expire`]: the key is absent for every reader once its TTL has elapsed on the
//!   cluster's replicated clock. Returns like `set`. Based on Redis.
//! - [`Kv::grant`]: the keys attached to a lease expire together. They never expire early,
//!   but may expire late after a leader change. Returns like `set`. Based on the
//!   leases of Gray and Cheriton.
//! - [`Kv::lock`], [`Kv::elect`]: the store recognizes one holder at a time, and [`Set::fenced_by`]
//!   rejects writes from earlier holders. Returns once the lock is held. Based on etcd's recipe,
//!   with Chubby's sequencers.
//!
//! Replicated durations are rounded down to milliseconds. Sizes are in bytes. Dropping a future
//! never cancels a write. Dropping a lock future removes the caller from the lock's wait queue.

pub use zmesh_client::kv::{
    Add, Attributes, Backlog, Clear, ClearMany, Committed, Comparison, Condition, CreateFeed,
    DeliveryTime, Entry, Error, Event, Events, Eviction, Failure, Feed, Fence, Field, Get, GetMany,
    Guard, InvalidCommand, InvalidRevision, KeyRange, KeyRef, Kind, Kv, Lease, Limits, List,
    Operation, OutboxTxn, Page, PagedList, Pages, PendingRecord, Position, Revision, SERVICE,
    Selection, Set, SetMany, Settled, Stale, State, StepResult, Transaction, Txn, Unmet, Usage,
    Watch, WatchFrom, Written,
};
pub use zmesh_commands::kv::command::attributes::LogTime;
pub use zmesh_commands::kv::command::ceiling::Ceiling;
#[cfg(feature = "replica")]
pub use zmesh_server::kv::KvMachine;
