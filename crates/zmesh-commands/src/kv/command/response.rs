//! The responses about keys and leases, and the failures of all commands and queries.
//!
//! Pure.

use std::time::Duration;

use bytes::{BufMut, Bytes, BytesMut};

use super::entry::{Entry, Events, Page};
use super::{InvalidCommand, Kind, Limits};
use crate::codec::{List, Malformed, Plain, Reader, Rest, Wire};
use crate::error::ErrorCode;

/// Marks a failure as `Mirrored` rather than `Fenced`, with which it shares a failure number. It is
/// sent as the operation index, which never gets this high in a real transaction. Clients that
/// predate mirrors decode the failure as `Fenced`.
const MIRRORED: u8 = u8::MAX;

/// A response from the store.
#[derive(Clone, Debug, Eq, PartialEq, Wire)]
pub enum Response {
    /// The key does not exist, which is distinct from having an empty value.
    #[wire(tag = 2)]
    Absent {
        /// The store's latest revision.
        revision: u64,
    },
    /// The command was applied. This includes deleting a key that did not exist.
    #[wire(tag = 0)]
    Done {
        /// The store's latest revision. If the command changed anything, this is the revision of
        /// the command.
        revision: u64,
    },
    /// A key with its metadata.
    #[wire(tag = 4)]
    Entry {
        /// The store's latest revision.
        revision: u64,
        /// The key with its value and metadata.
        entry: Entry,
    },
    /// A page of changes.
    #[wire(tag = 6)]
    Events(Events),
    /// The operation failed, and nothing was changed.
    #[wire(tag = 10)]
    Failed {
        /// The zero-based index of the failed operation in a transaction. For [`Failure::Fenced`],
        /// it is the index of the failed condition.
        operation: u8,
        /// The reason.
        failure: Failure,
    },
    /// The lease that was granted or renewed, or the leases that were listed.
    #[wire(tag = 8)]
    Leases {
        /// The store's latest revision.
        revision: u64,
        /// Sorted by id.
        leases: Vec<Lease>,
    },
    /// A page of keys.
    #[wire(tag = 5)]
    Page(Page),
    /// The command or query was invalid, and nothing was changed.
    #[wire(tag = 3)]
    Refused(InvalidCommand),
    /// The size of the store.
    #[wire(tag = 9)]
    State(State),
    /// The result of a transaction.
    #[wire(tag = 7)]
    Transaction(Settled),
    /// The value of the key.
    #[wire(tag = 1)]
    Value {
        /// The revision of the key's last modification.
        revision: u64,
        /// The value.
        #[wire(with = Rest)]
        value: Bytes,
    },
}

/// The result of a transaction.
#[derive(Clone, Debug, Eq, PartialEq, Wire)]
pub struct Settled {
    /// The store's latest revision. If the transaction changed anything, this is the revision of
    /// the transaction.
    pub revision: u64,
    /// The first condition that failed, if any. In that case the `otherwise` operations were
    /// applied.
    pub unmet: Option<Unmet>,
    /// The result of each operation, in order.
    #[wire(with = List<Plain, u8>)]
    pub results: Vec<StepResult>,
}

/// A failed condition.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Wire)]
pub struct Unmet {
    /// The zero-based index of the condition.
    pub condition: u8,
    /// The current revision of the condition's key, or 0 if the key does not exist.
    pub current: u64,
}

/// The result of one operation of a transaction.
#[derive(Clone, Debug, Eq, PartialEq, Wire)]
pub enum StepResult {
    /// The new value of the counter.
    #[wire(tag = 1)]
    Added(i64),
    /// The key was deleted.
    #[wire(tag = 2)]
    Cleared {
        /// Whether the key existed.
        was_there: bool,
        /// The previous entry, if requested.
        previous: Option<Entry>,
    },
    /// The keys in a range were deleted.
    #[wire(tag = 3)]
    ClearedRange {
        /// The number of keys deleted.
        cleared: u32,
        /// Whether undeleted keys remain in the range, which happens only below feature level 8.
        has_more: bool,
    },
    /// The entry, or `None` if the key does not exist.
    #[wire(tag = 4)]
    Got(Option<Entry>),
    /// A page of keys.
    #[wire(tag = 5)]
    Listed(Page),
    /// The key was set.
    #[wire(tag = 6)]
    Set {
        /// The previous entry, if requested.
        previous: Option<Entry>,
    },
}

/// A lease.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Wire)]
pub struct Lease {
    /// The lease id, which is the revision of the command that granted it.
    pub id: u64,
    /// The time to live without renewal.
    pub ttl: Duration,
    /// The number of attached keys.
    pub keys: u64,
}

/// The size of the store.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq, serde::Serialize, Wire)]
pub struct State {
    /// The latest revision.
    pub revision: u64,
    /// The oldest revision that can be read or watched from.
    pub first: u64,
    /// The number of keys.
    pub keys: u64,
    /// The size of the current keys and values, as counted against the limits.
    pub bytes: u64,
    /// The number of changes in the history.
    pub history_changes: u64,
    /// The size of the history, as counted against the limits.
    pub history_bytes: u64,
    /// The configured limits.
    pub limits: Limits,
}

/// Why the store could not perform an operation.
#[derive(Clone, Copy, Debug, Eq, PartialEq, thiserror::Error)]
#[non_exhaustive]
pub enum Failure {
    /// The store or replica has not reached the requested revision.
    #[error("the store is at revision {revision}, behind the requested revision")]
    Behind {
        /// The revision reached so far.
        revision: u64,
    },
    /// The requested revision has been compacted.
    #[error("compacted: the oldest available revision is {first}")]
    Compacted {
        /// The oldest revision that can be read or watched from.
        first: u64,
    },
    /// The lock is no longer held with this fencing token.
    #[error("the lock is not held with this token")]
    Fenced,
    /// The store has reached its limit of leases, or the lease its limit of attached keys.
    #[error("there are too many leases, or too many keys are attached to the lease")]
    LeaseFull,
    /// The lease does not exist: it has expired or was revoked.
    #[error("there is no lease {lease}")]
    LeaseUnknown {
        /// The lease id.
        lease: u64,
    },
    /// The key is mirrored from another cluster and can only be changed in that cluster.
    #[error("the key is a mirror of a key in another cluster, and only `zmesh mirror` changes it")]
    Mirrored,
    /// The value is not an integer, or the sum overflows 64 bits.
    #[error("the value is not a counter, or the sum would overflow")]
    NotNumber,
    /// The store would exceed its size limit. Deleting keys still works.
    #[error("the store is limited to {bytes_max} bytes: clear keys, or raise the limit")]
    Quota {
        /// The limit.
        bytes_max: u64,
    },
    /// The transaction's results are too large for one response.
    #[error("the results of the transaction are too large")]
    ResultsTooLarge,
    /// The collection that a step of a restore or mirror continues has expired or was deleted.
    #[error("step {step} refers to a collection that does not exist")]
    NoCollection {
        /// The zero-based index of the step.
        step: u64,
    },
    /// The operation needs a feature level that the members have not agreed on.
    #[error("a member runs an earlier release or has never started: upgrade or start it")]
    Outdated,
    /// The key holds a collection, which has no single value.
    #[error("the key holds a {kind}: read it through the Redis port")]
    WrongType {
        /// The type of the key.
        kind: Kind,
    },
    /// A feed with this name exists, and has another prefix or topic.
    #[error("a feed with this name has another prefix or topic: delete it first")]
    FeedExists,
    /// The store has reached its limit of feeds.
    #[error("a store is limited to {} feeds", super::outbox::FEEDS_MAX)]
    FeedsFull,
    /// A transaction deletes a large range, and has other operations.
    #[error(
        "a transaction with several operations deletes at most {keys_max} keys by range: delete \
         the range in a transaction of its own"
    )]
    RangeTooLarge {
        /// The limit, which is the number of changes that the history holds.
        keys_max: u64,
    },
}

/// The bytes are not a valid response.
#[derive(Clone, Copy, Debug, Eq, PartialEq, thiserror::Error)]
#[error("malformed key-value store response")]
pub struct InvalidResponse;

impl From<Malformed> for InvalidResponse {
    fn from(_: Malformed) -> Self {
        Self
    }
}

impl Response {
    /// Encodes the response.
    pub fn encode(&self) -> Bytes {
        if let Self::Failed { failure: Failure::Mirrored, .. } = self {
            return Self::Failed { operation: MIRRORED, failure: Failure::Fenced }.to_bytes();
        }
        self.to_bytes()
    }

    /// Decodes a response. Keys and values are slices of `bytes`.
    ///
    /// # Errors
    ///
    /// [`InvalidResponse`]: the input is malformed.
    pub fn decode(bytes: &Bytes) -> Result<Self, InvalidResponse> {
        let response = Self::from_bytes(bytes.clone())?;
        if let Self::Failed { operation: MIRRORED, failure: Failure::Fenced } = response {
            return Ok(Self::Failed { operation: 0, failure: Failure::Mirrored });
        }
        Ok(response)
    }
}

impl Failure {
    /// The stable code of this failure.
    pub const fn code(&self) -> ErrorCode {
        match self {
            Self::Behind { .. } => ErrorCode::Behind,
            Self::Compacted { .. } => ErrorCode::Compacted,
            Self::Fenced => ErrorCode::Fenced,
            Self::FeedsFull | Self::LeaseFull | Self::Quota { .. } => ErrorCode::QuotaExceeded,
            Self::LeaseUnknown { .. } => ErrorCode::LeaseNotFound,
            Self::FeedExists | Self::Mirrored => ErrorCode::Refused,
            Self::NoCollection { .. } => ErrorCode::NotFound,
            Self::NotNumber => ErrorCode::NotANumber,
            Self::Outdated => ErrorCode::Outdated,
            Self::RangeTooLarge { .. } | Self::ResultsTooLarge => ErrorCode::PayloadTooLarge,
            Self::WrongType { .. } => ErrorCode::WrongType,
        }
    }
}

impl Wire for Failure {
    type Error = Malformed;

    fn size(&self) -> usize {
        9
    }

    fn write(&self, out: &mut BytesMut) {
        let (number, detail) = match *self {
            Self::Behind { revision } => (1, revision),
            Self::Compacted { first } => (2, first),
            Self::Fenced | Self::Mirrored => (3, 0),
            Self::LeaseFull => (4, 0),
            Self::LeaseUnknown { lease } => (5, lease),
            Self::NotNumber => (6, 0),
            Self::Quota { bytes_max } => (7, bytes_max),
            Self::ResultsTooLarge => (8, 0),
            Self::NoCollection { step } => (9, step),
            Self::Outdated => (10, 0),
            Self::WrongType { kind } => (11, kind as u64),
            Self::FeedExists => (12, 0),
            Self::FeedsFull => (13, 0),
            Self::RangeTooLarge { keys_max } => (14, keys_max),
        };
        out.put_u8(number);
        out.put_u64_le(detail);
    }

    fn read(input: &mut Bytes) -> Result<Self, Malformed> {
        Ok(match (input.u8()?, input.u64()?) {
            (1, revision) => Self::Behind { revision },
            (2, first) => Self::Compacted { first },
            (3, 0) => Self::Fenced,
            (4, 0) => Self::LeaseFull,
            (5, lease) => Self::LeaseUnknown { lease },
            (6, 0) => Self::NotNumber,
            (7, bytes_max) => Self::Quota { bytes_max },
            (8, 0) => Self::ResultsTooLarge,
            (9, step) => Self::NoCollection { step },
            (10, 0) => Self::Outdated,
            (12, 0) => Self::FeedExists,
            (13, 0) => Self::FeedsFull,
            (14, keys_max) => Self::RangeTooLarge { keys_max },
            (11, kind) => {
                Self::WrongType { kind: Kind::from_number(kind.try_into().unwrap_or(u8::MAX))? }
            }
            _ => return Err(Malformed),
        })
    }
}
