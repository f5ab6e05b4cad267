//! Transactions: conditions and two branches of operations, applied in one log entry.
//!
//! Pure.

use bytes::Bytes;

use super::encodings::{CheckedOnRead, Flag};
use super::query::Selection;
use super::range::KeyRange;
use super::{InvalidCommand, check_key, check_value};
use crate::codec::{Key, List, NonDefault, Reader, Value, Wire};

/// Maximum conditions and operations per transaction, combined.
pub const OPERATIONS_MAX: usize = zmesh_base::limit::OPERATIONS;

/// Operations that are applied atomically, in one log entry.
#[derive(Clone, Debug, Default, Eq, PartialEq, Wire)]
#[wire(error = InvalidCommand, check = Self::check_limits)]
pub struct Transaction {
    /// The conditions, which must all hold for `then` to be applied.
    #[wire(with = List<CheckedOnRead, u8>)]
    pub conditions: Vec<Condition>,
    /// Applied if all conditions hold.
    #[wire(with = List<CheckedOnRead, u8>)]
    pub then: Vec<Operation>,
    /// Applied if any condition fails.
    #[wire(with = List<CheckedOnRead, u8>)]
    pub otherwise: Vec<Operation>,
}

/// A condition on a key.
#[derive(Clone, Debug, Eq, PartialEq, Wire)]
#[wire(error = InvalidCommand, unknown = unknown_condition(input), check = Self::check_limits)]
pub enum Condition {
    /// The key does not exist.
    #[wire(tag = 2)]
    Absent {
        /// The key.
        #[wire(with = Key)]
        key: Bytes,
    },
    /// The key exists.
    #[wire(tag = 1)]
    Exists {
        /// The key.
        #[wire(with = Key)]
        key: Bytes,
    },
    /// A lock is still held with this fencing token. If not, the whole transaction is rejected,
    /// including `otherwise`.
    #[wire(tag = 3)]
    Held {
        /// The key of the lock.
        #[wire(with = Key)]
        key: Bytes,
        /// The fencing token.
        token: u64,
    },
    /// Compares a numeric metadata field of the key. All fields of a missing key are 0.
    #[wire(tag = 4)]
    Number {
        /// The key.
        #[wire(with = Key)]
        key: Bytes,
        /// The field to compare.
        field: Field,
        /// How the field must compare to `number`.
        comparison: Comparison,
        /// The right-hand side of the comparison.
        number: u64,
    },
    /// Compares the key's value. A missing key is unequal to every value.
    #[wire(tag = 5)]
    Value {
        /// The key.
        #[wire(with = Key)]
        key: Bytes,
        /// Whether the values must be equal, or must differ.
        #[wire(with = Flag)]
        is_equal: bool,
        /// The value to compare with.
        #[wire(with = Value)]
        value: Bytes,
    },
}

/// A numeric metadata field of a key.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Wire)]
#[repr(u8)]
#[wire(error = InvalidCommand, unknown = InvalidCommand::Unknown)]
pub enum Field {
    /// The revision at which the key was created.
    #[wire(tag = 1)]
    Created = 1,
    /// The attached lease, or 0 for none.
    #[wire(tag = 2)]
    Lease = 2,
    /// The revision of the last modification.
    #[wire(tag = 3)]
    Revision = 3,
    /// The number of writes since creation, starting at 1.
    #[wire(tag = 4)]
    Version = 4,
}

/// A numeric comparison operator.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Wire)]
#[repr(u8)]
#[wire(error = InvalidCommand, unknown = InvalidCommand::Unknown)]
pub enum Comparison {
    /// The field equals the number.
    #[wire(tag = 1)]
    Equal = 1,
    /// The field is greater than the number.
    #[wire(tag = 2)]
    Greater = 2,
    /// The field is less than the number.
    #[wire(tag = 3)]
    Less = 3,
    /// The field differs from the number.
    #[wire(tag = 4)]
    NotEqual = 4,
}

/// One operation of a transaction. It sees the effects of earlier operations.
#[derive(Clone, Debug, Eq, PartialEq, Wire)]
#[wire(error = InvalidCommand, unknown = InvalidCommand::Unknown, check = Self::check_limits)]
pub enum Operation {
    /// Adds to a counter, stored as a decimal number from -2^63 to 2^63 - 1. A missing key counts
    /// as 0.
    #[wire(tag = 4, order(delta, key))]
    Add {
        /// The key.
        #[wire(with = Key)]
        key: Bytes,
        /// The amount to add.
        delta: i64,
    },
    /// Deletes a key.
    #[wire(tag = 2, order(wants_previous, key))]
    Clear {
        /// The key.
        #[wire(with = Key)]
        key: Bytes,
        /// Whether to return the previous entry.
        #[wire(with = Flag)]
        wants_previous: bool,
    },
    /// Deletes all keys in a range. Beside other operations, more keys than the history holds fail
    /// with [`RangeTooLarge`](super::Failure::RangeTooLarge).
    #[wire(tag = 3)]
    ClearRange {
        /// The keys to delete.
        range: KeyRange,
    },
    /// Reads a key.
    #[wire(tag = 5)]
    Get {
        /// The key.
        #[wire(with = Key)]
        key: Bytes,
    },
    /// Reads keys from the current state. The selection's revision must be 0. Unless it asks for a
    /// page, keys that exceed one fail with [`ResultsTooLarge`](super::Failure::ResultsTooLarge).
    #[wire(tag = 6)]
    List {
        /// The keys to read.
        selection: Selection,
    },
    /// Sets the value of a key.
    #[wire(tag = 1, order(wants_previous, lease, key, value))]
    Set {
        /// The key.
        #[wire(with = Key)]
        key: Bytes,
        /// The new value.
        #[wire(with = Value)]
        value: Bytes,
        /// The lease to attach the key to. `None` detaches it from any previous lease.
        #[wire(with = NonDefault)]
        lease: Option<u64>,
        /// Whether to return the previous entry.
        #[wire(with = Flag)]
        wants_previous: bool,
    },
}

impl Comparison {
    /// Evaluates the comparison for `left` and `right`.
    pub fn holds(self, left: u64, right: u64) -> bool {
        match self {
            Self::Equal => left == right,
            Self::Greater => left > right,
            Self::Less => left < right,
            Self::NotEqual => left != right,
        }
    }
}

impl Condition {
    /// The key does not exist.
    pub fn absent(key: impl Into<Bytes>) -> Self {
        Self::Absent { key: key.into() }
    }

    /// The key exists.
    pub fn exists(key: impl Into<Bytes>) -> Self {
        Self::Exists { key: key.into() }
    }

    /// The key was last modified at this revision, where 0 means that it does not exist.
    pub fn revision(key: impl Into<Bytes>, revision: u64) -> Self {
        Self::Number {
            key: key.into(),
            field: Field::Revision,
            comparison: Comparison::Equal,
            number: revision,
        }
    }

    /// The key has this value.
    pub fn value(key: impl Into<Bytes>, value: impl Into<Bytes>) -> Self {
        Self::Value { key: key.into(), is_equal: true, value: value.into() }
    }

    /// The key that the condition tests.
    pub fn key(&self) -> &Bytes {
        match self {
            Self::Absent { key }
            | Self::Exists { key }
            | Self::Held { key, .. }
            | Self::Number { key, .. }
            | Self::Value { key, .. } => key,
        }
    }

    fn check_limits(&self) -> Result<(), InvalidCommand> {
        if let Self::Value { value, .. } = self {
            check_value(value)?;
        }
        check_key(self.key())
    }
}

impl Operation {
    /// Adds to a counter.
    pub fn add(key: impl Into<Bytes>, delta: i64) -> Self {
        Self::Add { key: key.into(), delta }
    }

    /// Deletes a key.
    pub fn clear(key: impl Into<Bytes>) -> Self {
        Self::Clear { key: key.into(), wants_previous: false }
    }

    /// Reads a key.
    pub fn get(key: impl Into<Bytes>) -> Self {
        Self::Get { key: key.into() }
    }

    /// Sets the value of a key, without a lease.
    pub fn set(key: impl Into<Bytes>, value: impl Into<Bytes>) -> Self {
        Self::Set { key: key.into(), value: value.into(), lease: None, wants_previous: false }
    }

    fn check_limits(&self) -> Result<(), InvalidCommand> {
        match self {
            Self::Add { key, .. } | Self::Clear { key, .. } | Self::Get { key } => check_key(key),
            Self::ClearRange { range } => range.check(),
            Self::List { selection } if selection.revision != 0 => Err(InvalidCommand::Unknown),
            Self::List { selection } => selection.range.check(),
            Self::Set { key, value, lease, .. } => {
                check_value(value)?;
                if *lease == Some(0) { Err(InvalidCommand::Unknown) } else { check_key(key) }
            }
        }
    }
}

impl Transaction {
    fn check_limits(&self) -> Result<(), InvalidCommand> {
        if self.conditions.len() + self.then.len() + self.otherwise.len() > OPERATIONS_MAX {
            return Err(InvalidCommand::TooMany);
        }
        self.conditions.iter().try_for_each(Condition::check)?;
        self.then.iter().chain(&self.otherwise).try_for_each(Operation::check)
    }
}

/// The reason for refusing a condition with an unknown tag. A truncated key takes precedence.
fn unknown_condition(input: &Bytes) -> InvalidCommand {
    input.slice(1..).key().map_or(InvalidCommand::Truncated, |_| InvalidCommand::Unknown)
}
