//! Store responses and their encoding.
//!
//! ```text
//! response   0 | revision u64                                              done
//!            1 | revision u64 | value                                      value
//!            2 | revision u64                                              absent
//!            3 | reason u8                                                 refused
//!            4 | store revision u64 | entry                                entry
//!            5 | page                                                      page
//!            6 | next position | store revision u64 | count u32 | event... events
//!            7 | revision u64 | unmet | count u8 | result...               transaction
//!            8 | revision u64 | count u32 | lease...                       leases
//!            9 | number u64, nine times                                    state
//!           10 | operation u8 | failure u8 | number u64                    failed
//! entry      key | revision u64 | created u64 | version u64 | lease u64, 0 none | value
//! optional   0, or 1 | entry
//! page       revision u64 | matched u64 | next key, empty none | count u32 | entry...
//! event      revision u64 | key | optional (none: cleared) | optional (previous entry)
//! unmet      0, or 1 | condition u8 | revision of its key u64
//! result     1 | number i64                                                ADD
//!            2 | was there u8 | optional                                   CLEAR
//!            3 | cleared u32 | there is more u8                            CLEAR of a range
//!            4 | optional                                                  GET
//!            5 | page                                                      LIST
//!            6 | optional                                                  SET
//! lease      id u64 | time to live in ms u64 | keys u64
//! ```
//!
//! Pure. See the [parent module](super) for the encoding of lengths and numbers.

use std::time::Duration;

use bytes::{BufMut, Bytes, BytesMut};

use super::entry::{Entry, Events, Page, read_optional, write_optional};
use super::{InvalidCommand, Kind, Limits};
use crate::codec::{Malformed, Reader, Writer};

const DONE: u8 = 0;
const VALUE: u8 = 1;
const ABSENT: u8 = 2;
const REFUSED: u8 = 3;
const ENTRY: u8 = 4;
const PAGE: u8 = 5;
const EVENTS: u8 = 6;
const TRANSACTION: u8 = 7;
const LEASES: u8 = 8;
const STATE: u8 = 9;
const FAILED: u8 = 10;

/// Marks a failure as `Mirrored` rather than `Fenced`, with which it shares a failure number. It is
/// sent as the operation index, which never gets this high in a real transaction. Clients that
/// predate mirrors decode the failure as `Fenced`.
const MIRRORED: u8 = u8::MAX;

/// A response from the store.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum Response {
    /// The key does not exist, which is distinct from having an empty value.
    Absent {
        /// The store's latest revision.
        revision: u64,
    },
    /// The command was applied. This includes deleting a key that did not exist.
    Done {
        /// The store's latest revision. If the command changed anything, this is the revision of
        /// the command.
        revision: u64,
    },
    /// A key with its metadata.
    Entry {
        /// The store's latest revision.
        revision: u64,
        /// The key with its value and metadata.
        entry: Entry,
    },
    /// A page of changes.
    Events(Events),
    /// The operation failed, and nothing was changed.
    Failed {
        /// The zero-based index of the failed operation in a transaction. For [`Failure::Fenced`],
        /// it is the index of the failed condition.
        operation: u8,
        /// The reason.
        failure: Failure,
    },
    /// The lease that was granted or renewed, or the leases that were listed.
    Leases {
        /// The store's latest revision.
        revision: u64,
        /// Sorted by id.
        leases: Vec<Lease>,
    },
    /// A page of keys.
    Page(Page),
    /// The command or query was invalid, and nothing was changed.
    Refused(InvalidCommand),
    /// The size of the store.
    State(State),
    /// The result of a transaction.
    Transaction(Settled),
    /// The value of the key.
    Value {
        /// The revision of the key's last modification.
        revision: u64,
        /// The value.
        value: Bytes,
    },
}

/// The result of a transaction.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Settled {
    /// The store's latest revision. If the transaction changed anything, this is the revision of
    /// the transaction.
    pub revision: u64,
    /// The first condition that failed, if any. In that case the `otherwise` operations were
    /// applied.
    pub unmet: Option<Unmet>,
    /// The result of each operation, in order.
    pub results: Vec<StepResult>,
}

/// A failed condition.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Unmet {
    /// The zero-based index of the condition.
    pub condition: u8,
    /// The current revision of the condition's key, or 0 if the key does not exist.
    pub current: u64,
}

/// The result of one operation of a transaction.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum StepResult {
    /// The new value of the counter.
    Added(i64),
    /// The key was deleted.
    Cleared {
        /// Whether the key existed.
        was_there: bool,
        /// The previous entry, if requested.
        previous: Option<Entry>,
    },
    /// The keys in a range were deleted.
    ClearedRange {
        /// The number of keys deleted.
        cleared: u32,
        /// Whether undeleted keys remain in the range.
        has_more: bool,
    },
    /// The entry, or `None` if the key does not exist.
    Got(Option<Entry>),
    /// A page of keys.
    Listed(Page),
    /// The key was set.
    Set {
        /// The previous entry, if requested.
        previous: Option<Entry>,
    },
}

/// A lease.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Lease {
    /// The lease id, which is the revision of the command that granted it.
    pub id: u64,
    /// The time to live without renewal.
    pub ttl: Duration,
    /// The number of attached keys.
    pub keys: u64,
}

/// The size of the store.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq, serde::Serialize)]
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
    #[doc(hidden)]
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
        let mut out = BytesMut::new();
        self.write(&mut out);
        out.freeze()
    }

    pub(super) fn write(&self, out: &mut BytesMut) {
        match self {
            Self::Absent { revision } => numbers(out, ABSENT, [*revision]),
            Self::Done { revision } => numbers(out, DONE, [*revision]),
            Self::Entry { revision, entry } => {
                out.reserve(9 + entry.encoded_len());
                numbers(out, ENTRY, [*revision]);
                entry.write(out);
            }
            Self::Events(events) => {
                out.put_u8(EVENTS);
                events.write(out);
            }
            Self::Failed { operation, failure } => {
                out.put_u8(FAILED);
                out.put_u8(if *failure == Failure::Mirrored { MIRRORED } else { *operation });
                let (kind, number) = failure.numbers();
                numbers(out, kind, [number]);
            }
            Self::Leases { revision, leases } => {
                numbers(out, LEASES, [*revision]);
                out.put_list(leases, |out, lease| lease.write(out));
            }
            Self::Page(page) => {
                out.put_u8(PAGE);
                page.write(out);
            }
            Self::Refused(reason) => {
                out.put_u8(REFUSED);
                out.put_u8(reason_number(*reason));
            }
            Self::State(state) => numbers(out, STATE, state.numbers()),
            Self::Transaction(settled) => {
                out.put_u8(TRANSACTION);
                settled.write(out);
            }
            Self::Value { revision, value } => {
                out.reserve(9 + value.len());
                numbers(out, VALUE, [*revision]);
                out.put_slice(value);
            }
        }
    }

    /// Decodes a response. Keys and values are slices of `bytes`.
    ///
    /// # Errors
    ///
    /// [`InvalidResponse`]: the input is malformed.
    pub fn decode(bytes: &Bytes) -> Result<Self, InvalidResponse> {
        let mut input = bytes.clone();
        let response = match input.u8()? {
            ABSENT => Self::Absent { revision: input.u64()? },
            DONE => Self::Done { revision: input.u64()? },
            ENTRY => Self::Entry { revision: input.u64()?, entry: Entry::read(&mut input)? },
            EVENTS => Self::Events(Events::read(&mut input)?),
            FAILED => {
                let operation = input.u8()?;
                let failure = Failure::read(&mut input)?;
                if (operation, failure) == (MIRRORED, Failure::Fenced) {
                    Self::Failed { operation: 0, failure: Failure::Mirrored }
                } else {
                    Self::Failed { operation, failure }
                }
            }
            LEASES => {
                let revision = input.u64()?;
                Self::Leases { revision, leases: input.list(Lease::read)? }
            }
            PAGE => Self::Page(Page::read(&mut input)?),
            REFUSED => {
                let number = input.u8()?;
                let reason = REASONS.iter().find(|known| reason_number(**known) == number);
                Self::Refused(*reason.ok_or(InvalidResponse)?)
            }
            STATE => Self::State(State::read(&mut input)?),
            TRANSACTION => Self::Transaction(Settled::read(&mut input)?),
            VALUE => {
                let revision = input.u64()?;
                return Ok(Self::Value { revision, value: input });
            }
            _ => return Err(InvalidResponse),
        };
        input.end()?;
        Ok(response)
    }
}

impl Settled {
    fn write(&self, out: &mut BytesMut) {
        out.put_u64_le(self.revision);
        match self.unmet {
            None => out.put_u8(0),
            Some(unmet) => {
                out.put_u8(1);
                out.put_u8(unmet.condition);
                out.put_u64_le(unmet.current);
            }
        }
        out.put_u8(u8::try_from(self.results.len()).expect("transaction size is bounded"));
        self.results.iter().for_each(|result| result.write(out));
    }

    fn read(input: &mut Bytes) -> Result<Self, Malformed> {
        let revision = input.u64()?;
        let unmet = if input.flag()? {
            Some(Unmet { condition: input.u8()?, current: input.u64()? })
        } else {
            None
        };
        let mut results = Vec::new();
        for _ in 0..input.u8()? {
            results.push(StepResult::read(input)?);
        }
        Ok(Self { revision, unmet, results })
    }
}

impl StepResult {
    fn write(&self, out: &mut BytesMut) {
        match self {
            Self::Added(number) => {
                out.put_u8(1);
                out.put_i64_le(*number);
            }
            Self::Cleared { was_there, previous } => {
                out.put_u8(2);
                out.put_u8(u8::from(*was_there));
                write_optional(out, previous.as_ref());
            }
            Self::ClearedRange { cleared, has_more } => {
                out.put_u8(3);
                out.put_u32_le(*cleared);
                out.put_u8(u8::from(*has_more));
            }
            Self::Got(entry) => {
                out.put_u8(4);
                write_optional(out, entry.as_ref());
            }
            Self::Listed(page) => {
                out.put_u8(5);
                page.write(out);
            }
            Self::Set { previous } => {
                out.put_u8(6);
                write_optional(out, previous.as_ref());
            }
        }
    }

    fn read(input: &mut Bytes) -> Result<Self, Malformed> {
        Ok(match input.u8()? {
            1 => Self::Added(input.i64()?),
            2 => Self::Cleared { was_there: input.flag()?, previous: read_optional(input)? },
            3 => Self::ClearedRange { cleared: input.u32()?, has_more: input.flag()? },
            4 => Self::Got(read_optional(input)?),
            5 => Self::Listed(Page::read(input)?),
            6 => Self::Set { previous: read_optional(input)? },
            _ => return Err(Malformed),
        })
    }
}

impl Lease {
    fn write(&self, out: &mut BytesMut) {
        out.put_u64_le(self.id);
        out.put_u64_le(u64::try_from(self.ttl.as_millis()).unwrap_or(u64::MAX));
        out.put_u64_le(self.keys);
    }

    fn read(input: &mut Bytes) -> Result<Self, Malformed> {
        let (id, ttl) = (input.u64()?, Duration::from_millis(input.u64()?));
        Ok(Self { id, ttl, keys: input.u64()? })
    }
}

impl State {
    fn numbers(&self) -> [u64; 9] {
        [
            self.revision,
            self.first,
            self.keys,
            self.bytes,
            self.history_changes,
            self.history_bytes,
            self.limits.bytes_max,
            self.limits.history_changes_max,
            self.limits.history_bytes_max,
        ]
    }

    fn read(input: &mut Bytes) -> Result<Self, Malformed> {
        Ok(Self {
            revision: input.u64()?,
            first: input.u64()?,
            keys: input.u64()?,
            bytes: input.u64()?,
            history_changes: input.u64()?,
            history_bytes: input.u64()?,
            limits: Limits {
                bytes_max: input.u64()?,
                history_changes_max: input.u64()?,
                history_bytes_max: input.u64()?,
            },
        })
    }
}

impl Failure {
    /// The failure number and detail value on the wire.
    const fn numbers(self) -> (u8, u64) {
        match self {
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
        }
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
            (11, kind) => {
                Self::WrongType { kind: Kind::from_number(kind.try_into().unwrap_or(u8::MAX))? }
            }
            _ => return Err(Malformed),
        })
    }
}

pub(super) const REASONS: [InvalidCommand; 9] = [
    InvalidCommand::Key,
    InvalidCommand::Name,
    InvalidCommand::Outputs,
    InvalidCommand::Reserved,
    InvalidCommand::Ttl,
    InvalidCommand::TooMany,
    InvalidCommand::Truncated,
    InvalidCommand::Unknown,
    InvalidCommand::Value,
];

const fn reason_number(reason: InvalidCommand) -> u8 {
    match reason {
        InvalidCommand::Key => 1,
        InvalidCommand::Truncated => 2,
        InvalidCommand::Unknown => 3,
        InvalidCommand::Value => 4,
        InvalidCommand::TooMany => 5,
        InvalidCommand::Reserved => 6,
        InvalidCommand::Ttl => 7,
        InvalidCommand::Name => 8,
        InvalidCommand::Outputs => 9,
    }
}

fn numbers<const COUNT: usize>(out: &mut BytesMut, kind: u8, numbers: [u64; COUNT]) {
    out.reserve(1 + 8 * COUNT);
    out.put_u8(kind);
    for number in numbers {
        out.put_u64_le(number);
    }
}
