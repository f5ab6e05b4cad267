//! The commands, queries and responses of the key-value store.

pub mod command;
pub mod table;

pub use command::outbox::Feed;
pub use command::{
    Attributes, Comparison, Condition, Entry, Event, EventQuery, Events, Eviction, Failure, Field,
    InvalidCommand, InvalidResponse, KEY_BYTES_MAX, KeyRange, Kind, Lease, Limits, OPERATIONS_MAX,
    Operation, PAGE_BYTES_MAX, PAGE_LIMIT_MAX, Page, Position, Response, Selection, Settled, State,
    StepResult, Transaction, Unmet, Usage, VALUE_BYTES_MAX,
};
