//! What the commands, queries and responses of the key-value store consist of.
//!
//! The commands and queries themselves are the rows of the [table](super::table).
//!
//! Pure; decoding never panics and copies nothing.

use bytes::Bytes;

pub mod attributes;
pub mod ceiling;
#[allow(missing_docs, clippy::missing_errors_doc, reason = "not exported by `zmesh`")]
pub mod edit;
pub mod encodings;
mod entry;
pub(crate) mod kind;
#[allow(missing_docs, clippy::missing_errors_doc, reason = "not exported by `zmesh`")]
pub mod outbox;
#[allow(missing_docs, clippy::missing_errors_doc, reason = "not exported by `zmesh`")]
pub mod policy;
mod query;
pub(crate) mod range;
#[allow(missing_docs, reason = "not exported by `zmesh`")]
pub mod replies;
mod response;
#[allow(missing_docs, reason = "not exported by `zmesh`")]
pub mod schedules;
mod transaction;
pub(crate) mod usage;
mod writer;

pub use attributes::{
    Annotation, Annotations, Attributes, DATABASES, LogTime, RESERVED, is_internal,
};
pub use entry::{Entry, Event, Events, Page};
pub use kind::Kind;
pub use query::{EventQuery, PAGE_BYTES_MAX, PAGE_LIMIT_MAX, Position, Selection};
pub use range::KeyRange;
pub use response::{Failure, InvalidResponse, Lease, Response, Settled, State, StepResult, Unmet};
pub use transaction::{Comparison, Condition, Field, OPERATIONS_MAX, Operation, Transaction};
pub use usage::{Eviction, Usage};
pub use writer::ValueWriter;
use zmesh_base::internals;

use crate::codec::{Malformed, Wire};

/// Maximum key size in bytes. A key must not be empty.
pub const KEY_BYTES_MAX: usize = zmesh_base::limit::KEY_BYTES;
/// Maximum value size in bytes. A value may be empty.
pub const VALUE_BYTES_MAX: usize = zmesh_base::limit::VALUE_BYTES;

/// The store's size limits. They are part of the replicated state, and so identical on all
/// replicas.
///
/// Sizes count keys and values, plus 100 bytes per value. `zmesh serve` applies lower limits while
/// these do not fit into the memory of every member: see [`Usage::configured`].
#[derive(Clone, Copy, Debug, Eq, PartialEq, serde::Serialize, Wire)]
pub struct Limits {
    /// Maximum bytes of current keys and values [default: 2 GiB]. Writes that would exceed it are
    /// rejected; writes that free space always succeed.
    pub bytes_max: u64,
    /// Maximum changes in the history [default: 100,000]. The oldest are dropped first.
    pub history_changes_max: u64,
    /// Maximum bytes of history [default: 256 MiB]. The oldest changes are dropped first.
    pub history_bytes_max: u64,
}

impl Default for Limits {
    fn default() -> Self {
        const MIB: u64 = 1024 * 1024;
        Self { bytes_max: 2_048 * MIB, history_changes_max: 100_000, history_bytes_max: 256 * MIB }
    }
}

/// Why a command or query is invalid.
#[derive(Clone, Copy, Debug, Eq, PartialEq, thiserror::Error, Wire)]
#[non_exhaustive]
pub enum InvalidCommand {
    /// The key is empty or too long.
    #[error("a key must be 1 to {KEY_BYTES_MAX} bytes")]
    #[wire(tag = 1)]
    Key,
    /// The transaction has too many conditions and operations, or another operation beside
    /// `Txn::then_clear_all`.
    #[error(
        "a transaction is limited to {OPERATIONS_MAX} conditions and operations, and one that clears \
         a whole range can have no other operation"
    )]
    #[wire(tag = 5)]
    TooMany,
    /// The input is truncated or has trailing bytes.
    #[error("the command is truncated or has trailing bytes")]
    #[wire(tag = 2)]
    Truncated,
    /// The command number, or the value of one of its fields, is unknown.
    #[error("unknown command number")]
    #[wire(tag = 3)]
    Unknown,
    /// The value is too long.
    #[error("a value is limited to {VALUE_BYTES_MAX} bytes")]
    #[wire(tag = 4)]
    Value,
    /// The key starts with the bytes `\xffredis/`, which the store uses itself, and is not that of
    /// a numbered Redis database.
    #[error("keys that start with \\xffredis/ are reserved")]
    #[wire(tag = 6)]
    Reserved,
    /// The TTL is zero.
    #[error("a TTL must be greater than zero")]
    #[wire(tag = 7)]
    Ttl,
    /// The name of a topic or a feed is invalid.
    #[error("a name must be 1 to 255 ASCII letters, digits, dots, underscores or hyphens")]
    #[wire(tag = 8)]
    Name,
    /// A branch of the transaction has too many topics or deliveries.
    #[error("a transaction is limited to {max} topics and {max} deliveries", max = outbox::OUTPUTS_MAX)]
    #[wire(tag = 9)]
    Outputs,
}

impl From<Malformed> for InvalidCommand {
    fn from(_: Malformed) -> Self {
        Self::Truncated
    }
}

#[internals]
impl Limits {
    /// The limits in wire and snapshot order.
    #[internal]
    pub(crate) fn numbers(&self) -> [u64; 3] {
        [self.bytes_max, self.history_changes_max, self.history_bytes_max]
    }
}

pub(super) fn check_pair(key: &Bytes, value: &Bytes) -> Result<(), InvalidCommand> {
    check_value(value).and_then(|()| check_key(key))
}

pub(super) fn check_key(key: &Bytes) -> Result<(), InvalidCommand> {
    if key.is_empty() || key.len() > KEY_BYTES_MAX { Err(InvalidCommand::Key) } else { Ok(()) }
}

fn check_value(value: &Bytes) -> Result<(), InvalidCommand> {
    if value.len() > VALUE_BYTES_MAX { Err(InvalidCommand::Value) } else { Ok(()) }
}

#[cfg(test)]
mod tests;
