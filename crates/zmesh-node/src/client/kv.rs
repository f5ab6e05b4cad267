//! The commands and the client of the key-value store. Its state machine is in `zmesh-store`.

mod client;
pub mod command;
mod error;
pub mod table;

pub use client::{
    Add, Clear, ClearMany, Committed, CreateFeed, DeliveryTime, Fence, Get, GetMany, Guard,
    InvalidRevision, KeptLease, KeyRef, Kv, List, OutboxCommand, OutboxTxn, Pages, PendingRecord,
    Revision, SERVICE, Set, SetMany, Stale, StoreSnapshot, Txn, Watch, WatchFrom, Written,
};
pub use command::outbox::{Backlog, Feed};
pub use command::{
    Attributes, Command, Comparison, Condition, Entry, Event, EventQuery, Events, Eviction,
    Failure, Field, InvalidCommand, InvalidResponse, KEY_BYTES_MAX, KeyRange, Kind, Lease, Limits,
    OPERATIONS_MAX, Operation, PAGE_BYTES_MAX, PAGE_LIMIT_MAX, Page, Position, Query, Response,
    Selection, Settled, State, StepResult, Transaction, Unmet, Usage, VALUE_BYTES_MAX,
};
pub use error::Error;
