//! Transactions: conditions and two branches of operations, applied in one log entry.
//!
//! ```text
//! transaction  conditions u8 | condition... | then u8 | operation... | otherwise u8 | operation...
//! condition    1 | key                                       exists
//!              2 | key                                       absent
//!              3 | key | token u64                           held
//!              4 | key | field u8 | comparison u8 | u64      number
//!              5 | key | is equal u8 | value                 value
//! operation    1 | previous u8 | lease u64, 0 none | key | value     SET
//!              2 | previous u8 | key                                 CLEAR
//!              3 | range                                             CLEAR of a range
//!              4 | delta i64 | key                                   ADD
//!              5 | key                                               GET
//!              6 | selection                                         LIST
//! ```
//!
//! Pure. See the [parent module](super) for the encoding of lengths and numbers.

use bytes::{BufMut, Bytes, BytesMut};

use super::query::Selection;
use super::range::KeyRange;
use super::{InvalidCommand, check_key, check_value};
use crate::codec::{Reader, Writer};

/// Maximum conditions and operations per transaction, combined.
pub const OPERATIONS_MAX: usize = 128;

/// Operations that are applied atomically, in one log entry.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct Transaction {
    /// The conditions, which must all hold for `then` to be applied.
    pub conditions: Vec<Condition>,
    /// Applied if all conditions hold.
    pub then: Vec<Operation>,
    /// Applied if any condition fails.
    pub otherwise: Vec<Operation>,
}

/// A condition on a key.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum Condition {
    /// The key does not exist.
    Absent {
        /// The key.
        key: Bytes,
    },
    /// The key exists.
    Exists {
        /// The key.
        key: Bytes,
    },
    /// A lock is still held with this fencing token. If not, the whole transaction is rejected,
    /// including `otherwise`.
    Held {
        /// The key of the lock.
        key: Bytes,
        /// The fencing token.
        token: u64,
    },
    /// Compares a numeric metadata field of the key. All fields of a missing key are 0.
    Number {
        /// The key.
        key: Bytes,
        /// The field to compare.
        field: Field,
        /// How the field must compare to `number`.
        comparison: Comparison,
        /// The right-hand side of the comparison.
        number: u64,
    },
    /// Compares the key's value. A missing key is unequal to every value.
    Value {
        /// The key.
        key: Bytes,
        /// Whether the values must be equal, or must differ.
        is_equal: bool,
        /// The value to compare with.
        value: Bytes,
    },
}

/// A numeric metadata field of a key.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
#[repr(u8)]
pub enum Field {
    /// The revision at which the key was created.
    Created = 1,
    /// The attached lease, or 0 for none.
    Lease = 2,
    /// The revision of the last modification.
    Revision = 3,
    /// The number of writes since creation, starting at 1.
    Version = 4,
}

/// A numeric comparison operator.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
#[repr(u8)]
pub enum Comparison {
    /// The field equals the number.
    Equal = 1,
    /// The field is greater than the number.
    Greater = 2,
    /// The field is less than the number.
    Less = 3,
    /// The field differs from the number.
    NotEqual = 4,
}

/// One operation of a transaction. It sees the effects of earlier operations.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum Operation {
    /// Adds to a counter, stored as a decimal number from -2^63 to 2^63 - 1. A missing key counts
    /// as 0.
    Add {
        /// The key.
        key: Bytes,
        /// The amount to add.
        delta: i64,
    },
    /// Deletes a key.
    Clear {
        /// The key.
        key: Bytes,
        /// Whether to return the previous entry.
        wants_previous: bool,
    },
    /// Deletes the keys in a range, up to the first 4,096.
    /// [`Txn::then_clear_all`](crate::kv::Txn::then_clear_all) has no such limit.
    ClearRange {
        /// The keys to delete.
        range: KeyRange,
    },
    /// Reads a key.
    Get {
        /// The key.
        key: Bytes,
    },
    /// Reads a page of keys from the current state. The selection's revision must be 0.
    List {
        /// The page to read.
        selection: Selection,
    },
    /// Sets the value of a key.
    Set {
        /// The key.
        key: Bytes,
        /// The new value.
        value: Bytes,
        /// The lease to attach the key to. `None` detaches it from any previous lease.
        lease: Option<u64>,
        /// Whether to return the previous entry.
        wants_previous: bool,
    },
}

impl Comparison {
    const ALL: [Self; 4] = [Self::Equal, Self::Greater, Self::Less, Self::NotEqual];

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

impl Field {
    const ALL: [Self; 4] = [Self::Created, Self::Lease, Self::Revision, Self::Version];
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

    pub(super) fn check(&self) -> Result<(), InvalidCommand> {
        if let Self::Value { value, .. } = self {
            check_value(value)?;
        }
        check_key(self.key())
    }

    pub(super) fn write(&self, out: &mut BytesMut) {
        let number = match self {
            Self::Exists { .. } => 1,
            Self::Absent { .. } => 2,
            Self::Held { .. } => 3,
            Self::Number { .. } => 4,
            Self::Value { .. } => 5,
        };
        out.put_u8(number);
        out.put_key(self.key());
        match self {
            Self::Absent { .. } | Self::Exists { .. } => {}
            Self::Held { token, .. } => out.put_u64_le(*token),
            Self::Number { field, comparison, number, .. } => {
                out.put_u8(*field as u8);
                out.put_u8(*comparison as u8);
                out.put_u64_le(*number);
            }
            Self::Value { is_equal, value, .. } => {
                out.put_u8(u8::from(*is_equal));
                out.put_value(value);
            }
        }
    }

    pub(super) fn read(input: &mut Bytes) -> Result<Self, InvalidCommand> {
        let (number, key) = (input.u8()?, input.key()?);
        let condition = match number {
            1 => Self::Exists { key },
            2 => Self::Absent { key },
            3 => Self::Held { key, token: input.u64()? },
            4 => {
                let field = one_of(&Field::ALL, input.u8()?, |field| *field as u8)?;
                let comparison = one_of(&Comparison::ALL, input.u8()?, |it| *it as u8)?;
                Self::Number { key, field, comparison, number: input.u64()? }
            }
            5 => Self::Value { key, is_equal: flag(input)?, value: input.value()? },
            _ => return Err(InvalidCommand::Unknown),
        };
        condition.check()?;
        Ok(condition)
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

    pub(super) fn check(&self) -> Result<(), InvalidCommand> {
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

    pub(super) fn write(&self, out: &mut BytesMut) {
        match self {
            Self::Set { key, value, lease, wants_previous } => {
                out.put_u8(1);
                out.put_u8(u8::from(*wants_previous));
                out.put_u64_le(lease.unwrap_or(0));
                out.put_key(key);
                out.put_value(value);
            }
            Self::Clear { key, wants_previous } => {
                out.put_u8(2);
                out.put_u8(u8::from(*wants_previous));
                out.put_key(key);
            }
            Self::ClearRange { range } => {
                out.put_u8(3);
                range.write(out);
            }
            Self::Add { key, delta } => {
                out.put_u8(4);
                out.put_i64_le(*delta);
                out.put_key(key);
            }
            Self::Get { key } => {
                out.put_u8(5);
                out.put_key(key);
            }
            Self::List { selection } => {
                out.put_u8(6);
                selection.write(out);
            }
        }
    }

    pub(super) fn read(input: &mut Bytes) -> Result<Self, InvalidCommand> {
        let operation = match input.u8()? {
            1 => {
                let wants_previous = flag(input)?;
                let lease = Some(input.u64()?).filter(|lease| *lease != 0);
                Self::Set { key: input.key()?, value: input.value()?, lease, wants_previous }
            }
            2 => Self::Clear { wants_previous: flag(input)?, key: input.key()? },
            3 => Self::ClearRange { range: KeyRange::read(input)? },
            4 => Self::Add { delta: input.i64()?, key: input.key()? },
            5 => Self::Get { key: input.key()? },
            6 => Self::List { selection: Selection::read(input)? },
            _ => return Err(InvalidCommand::Unknown),
        };
        operation.check()?;
        Ok(operation)
    }
}

impl Transaction {
    pub(super) fn check(&self) -> Result<(), InvalidCommand> {
        if self.conditions.len() + self.then.len() + self.otherwise.len() > OPERATIONS_MAX {
            return Err(InvalidCommand::TooMany);
        }
        self.conditions.iter().try_for_each(Condition::check)?;
        self.then.iter().chain(&self.otherwise).try_for_each(Operation::check)
    }

    pub(super) fn write(&self, out: &mut BytesMut) {
        out.put_u8(count(self.conditions.len()));
        self.conditions.iter().for_each(|condition| condition.write(out));
        for operations in [&self.then, &self.otherwise] {
            out.put_u8(count(operations.len()));
            operations.iter().for_each(|operation| operation.write(out));
        }
    }

    pub(super) fn read(input: &mut Bytes) -> Result<Self, InvalidCommand> {
        let mut transaction = Self::default();
        for _ in 0..input.u8()? {
            transaction.conditions.push(Condition::read(input)?);
        }
        for _ in 0..input.u8()? {
            transaction.then.push(Operation::read(input)?);
        }
        for _ in 0..input.u8()? {
            transaction.otherwise.push(Operation::read(input)?);
        }
        transaction.check()?;
        Ok(transaction)
    }
}

fn count(number: usize) -> u8 {
    u8::try_from(number).expect("the number of operations is checked")
}

fn flag(input: &mut Bytes) -> Result<bool, InvalidCommand> {
    match input.u8()? {
        0 => Ok(false),
        1 => Ok(true),
        _ => Err(InvalidCommand::Unknown),
    }
}

fn one_of<T: Copy>(all: &[T], number: u8, of: fn(&T) -> u8) -> Result<T, InvalidCommand> {
    all.iter().copied().find(|it| of(it) == number).ok_or(InvalidCommand::Unknown)
}
