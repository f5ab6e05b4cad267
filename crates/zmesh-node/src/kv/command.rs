//! Commands, queries and responses of the key-value store, and their encoding.
//!
//! ```text
//! command   1 | key bytes u32 | key | value                          SET
//!           2 | key                                                  CLEAR
//!           3 | transaction                                          TRANSACTION
//!           4 | time to live in ms u64                               GRANT a lease
//!           5 | lease u64                                            KEEP a lease alive
//!           6 | lease u64                                            REVOKE a lease
//!           7 | lease u64 | kept u64                                 EXPIRE a lease
//!           8 | revision u64                                         COMPACT the history
//!           9 | bytes u64 | history changes u64 | history bytes u64  LIMITS
//! range     start | end, each with a length
//! ```
//!
//! Unless stated otherwise, a key is preceded by its length (2 bytes) and a value by its length (4
//! bytes). Transactions, queries, responses and the later [extensions](extension) have their own
//! files.
//!
//! Numbers are little endian. Pure; decoding never panics and copies nothing.

use std::time::Duration;

use bytes::{BufMut, Bytes, BytesMut};

mod attributes;
#[doc(hidden)]
pub mod ceiling;
#[doc(hidden)]
pub mod edit;
#[doc(hidden)]
pub mod entries;
mod entry;
#[doc(hidden)]
pub mod extension;
mod kind;
#[doc(hidden)]
pub mod outbox;
#[doc(hidden)]
pub mod policy;
mod query;
mod range;
mod response;
mod transaction;

pub use attributes::{
    Annotated, Annotation, Attributes, DATABASES, LogTime, RESERVED, is_internal,
};
pub use entry::{Entry, Event, Events, Page};
pub use extension::{Eviction, Usage};
pub use kind::Kind;
pub use query::{EventQuery, PAGE_BYTES_MAX, PAGE_LIMIT_MAX, Position, Query, Selection};
pub use range::KeyRange;
pub use response::{Failure, InvalidResponse, Lease, Response, Settled, State, StepResult, Unmet};
pub use transaction::{Comparison, Condition, Field, OPERATIONS_MAX, Operation, Transaction};

use crate::codec::{Malformed, Reader, Writer};

/// Maximum key size in bytes. A key must not be empty.
pub const KEY_BYTES_MAX: usize = 4 * 1024;
/// Maximum value size in bytes. A value may be empty.
pub const VALUE_BYTES_MAX: usize = 8 * 1024 * 1024;

const SET: u8 = 1;
const CLEAR: u8 = 2;
const TRANSACTION: u8 = 3;
const GRANT: u8 = 4;
const KEEP: u8 = 5;
const REVOKE: u8 = 6;
const EXPIRE: u8 = 7;
const COMPACT: u8 = 8;
const LIMITS: u8 = 9;

/// A command that modifies the store.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum Command {
    /// Deletes a key. Succeeds if it does not exist.
    Clear {
        /// The key.
        key: Bytes,
    },
    /// Discards the history before a revision, which becomes the oldest readable one.
    Compact {
        /// The revision, capped at the current one.
        revision: u64,
    },
    /// Expires a lease unless it was renewed since its timer started. The leader proposes this when
    /// the TTL elapses.
    Expire {
        /// The lease.
        lease: u64,
        /// The revision of the lease's last renewal at the time the timer started.
        kept: u64,
    },
    /// Grants a lease, whose id is the revision of this command.
    Grant {
        /// The time to live without renewal, in whole milliseconds.
        ttl: Duration,
    },
    /// Renews a lease, restarting its TTL.
    Keep {
        /// The lease.
        lease: u64,
    },
    /// Sets the store's size limits.
    Limits(Limits),
    /// Revokes a lease and deletes its attached keys.
    Revoke {
        /// The lease.
        lease: u64,
    },
    /// Creates or overwrites a key.
    Set {
        /// The key.
        key: Bytes,
        /// The new value.
        value: Bytes,
    },
    /// Applies several operations atomically, in one Raft log entry.
    Transaction(Transaction),
}

/// The store's size limits. They are part of the replicated state, and so identical on all
/// replicas.
///
/// Sizes count keys and values, plus 100 bytes per value. `zmesh serve` applies lower limits while
/// these do not fit into the memory of every member: see [`Usage::configured`].
#[derive(Clone, Copy, Debug, Eq, PartialEq, serde::Serialize)]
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
#[derive(Clone, Copy, Debug, Eq, PartialEq, thiserror::Error)]
#[non_exhaustive]
pub enum InvalidCommand {
    /// The key is empty or too long.
    #[error("a key must be 1 to {KEY_BYTES_MAX} bytes")]
    Key,
    /// The transaction has too many conditions and operations.
    #[error("a transaction is limited to {OPERATIONS_MAX} conditions and operations")]
    TooMany,
    /// The input is truncated or has trailing bytes.
    #[error("the command is truncated or has trailing bytes")]
    Truncated,
    /// The command number, or the value of one of its fields, is unknown.
    #[error("unknown command number")]
    Unknown,
    /// The value is too long.
    #[error("a value is limited to {VALUE_BYTES_MAX} bytes")]
    Value,
    /// The key starts with the bytes `\xffredis/`, which the store uses itself, and is not that of
    /// a numbered Redis database.
    #[error("keys that start with \\xffredis/ are reserved")]
    Reserved,
    /// The TTL is zero.
    #[error("a TTL must be greater than zero")]
    Ttl,
    /// The name of a topic or a feed is invalid.
    #[error("a name must be 1 to 255 ASCII letters, digits, dots, underscores or hyphens")]
    Name,
    /// A branch of the transaction has too many topics or deliveries.
    #[error("a transaction is limited to {max} topics and {max} deliveries", max = outbox::OUTPUTS_MAX)]
    Outputs,
}

impl From<Malformed> for InvalidCommand {
    fn from(_: Malformed) -> Self {
        Self::Truncated
    }
}

impl Command {
    /// Encodes the command for proposal.
    ///
    /// # Errors
    ///
    /// [`InvalidCommand`]: a key, a value or the number of operations exceeds its limits.
    pub fn encode(&self) -> Result<Bytes, InvalidCommand> {
        self.check()?;
        let mut out = BytesMut::new();
        match self {
            Self::Clear { key } => {
                out.put_u8(CLEAR);
                out.put_slice(key);
            }
            Self::Compact { revision } => {
                out.put_u8(COMPACT);
                out.put_u64_le(*revision);
            }
            Self::Expire { lease, kept } => {
                out.put_u8(EXPIRE);
                out.put_u64_le(*lease);
                out.put_u64_le(*kept);
            }
            Self::Grant { ttl } => {
                out.put_u8(GRANT);
                out.put_u64_le(u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX));
            }
            Self::Keep { lease } => {
                out.put_u8(KEEP);
                out.put_u64_le(*lease);
            }
            Self::Limits(limits) => {
                out.put_u8(LIMITS);
                limits.numbers().into_iter().for_each(|number| out.put_u64_le(number));
            }
            Self::Revoke { lease } => {
                out.put_u8(REVOKE);
                out.put_u64_le(*lease);
            }
            Self::Set { key, value } => {
                out.reserve(5 + key.len() + value.len());
                out.put_u8(SET);
                out.put_value(key);
                out.put_slice(value);
            }
            Self::Transaction(transaction) => {
                out.put_u8(TRANSACTION);
                transaction.write(&mut out);
            }
        }
        Ok(out.freeze())
    }

    /// Decodes a command. Keys and values are slices of `bytes`.
    ///
    /// # Errors
    ///
    /// [`InvalidCommand`]: the input is malformed or exceeds a limit.
    pub fn decode(bytes: &Bytes) -> Result<Self, InvalidCommand> {
        let mut input = bytes.clone();
        let command = match input.u8()? {
            CLEAR => return Self::checked(Self::Clear { key: input }),
            SET => {
                let key = input.value()?;
                return Self::checked(Self::Set { key, value: input });
            }
            COMPACT => Self::Compact { revision: input.u64()? },
            EXPIRE => Self::Expire { lease: input.u64()?, kept: input.u64()? },
            GRANT => Self::Grant { ttl: Duration::from_millis(input.u64()?) },
            KEEP => Self::Keep { lease: input.u64()? },
            LIMITS => Self::Limits(Limits::read(&mut input)?),
            REVOKE => Self::Revoke { lease: input.u64()? },
            TRANSACTION => Self::Transaction(Transaction::read(&mut input)?),
            _ => return Err(InvalidCommand::Unknown),
        };
        input.end()?;
        Ok(command)
    }

    fn checked(self) -> Result<Self, InvalidCommand> {
        self.check()?;
        Ok(self)
    }

    fn check(&self) -> Result<(), InvalidCommand> {
        match self {
            Self::Clear { key } => check_key(key),
            Self::Set { key, value } => {
                check_value(value)?;
                check_key(key)
            }
            Self::Transaction(transaction) => transaction.check(),
            Self::Compact { .. }
            | Self::Expire { .. }
            | Self::Grant { .. }
            | Self::Keep { .. }
            | Self::Limits(_)
            | Self::Revoke { .. } => Ok(()),
        }
    }
}

impl Limits {
    /// The limits in wire and snapshot order.
    #[doc(hidden)]
    pub fn numbers(&self) -> [u64; 3] {
        [self.bytes_max, self.history_changes_max, self.history_bytes_max]
    }

    fn read(input: &mut Bytes) -> Result<Self, Malformed> {
        Ok(Self {
            bytes_max: input.u64()?,
            history_changes_max: input.u64()?,
            history_bytes_max: input.u64()?,
        })
    }
}

fn check_key(key: &Bytes) -> Result<(), InvalidCommand> {
    if key.is_empty() || key.len() > KEY_BYTES_MAX { Err(InvalidCommand::Key) } else { Ok(()) }
}

fn check_value(value: &Bytes) -> Result<(), InvalidCommand> {
    if value.len() > VALUE_BYTES_MAX { Err(InvalidCommand::Value) } else { Ok(()) }
}

#[cfg(test)]
mod tests;
