//! Edits: transactions whose steps may also set expiry times and copy whole collections.
//!
//! A part identifies an element within its collection. From feature level 5 on, it may be
//! longer than a key.
//!
//! Pure.

use std::time::Duration;

use bytes::{BufMut, Bytes, BytesMut};

use super::attributes::is_internal;
use super::encodings::{CheckedOnRead, RowName};
use super::kind::Kind;
use super::{
    Condition, InvalidCommand, KEY_BYTES_MAX, KeyRange, OPERATIONS_MAX, Operation, Transaction,
    VALUE_BYTES_MAX, ValueWriter, check_key, check_value,
};
use crate::codec::{Encoding, Key, List, Optional, Reader, Value, Wire};

/// Maximum conditions and steps per edit: enough to give every operation of a transaction an
/// expiry, except for one.
pub const STEPS_MAX: usize = 2 * OPERATIONS_MAX - 1;

/// Maximum steps of a [`LargeEdit`], which bounds the time of its turn.
pub const LARGE_STEPS_MAX: usize = 1 << 15;

/// An edit without a second branch, which may have more steps. Their results are not returned.
#[derive(Clone, Debug, Default, Eq, PartialEq, Wire)]
#[wire(error = InvalidCommand, check = Self::check_limits)]
pub struct LargeEdit {
    #[wire(with = List<CheckedOnRead, u8>)]
    pub conditions: Vec<Condition>,
    #[wire(with = List<AnyStep, u16>)]
    pub steps: Vec<Step>,
}

/// A [`Transaction`] with more kinds of operations.
#[derive(Clone, Debug, Default, Eq, PartialEq, Wire)]
#[wire(error = InvalidCommand, check = Self::check_limits)]
pub struct KvEdit {
    #[wire(with = List<CheckedOnRead, u8>)]
    pub conditions: Vec<Condition>,
    #[wire(with = List<AnyStep, u8>)]
    pub then: Vec<Step>,
    #[wire(with = List<AnyStep, u8>)]
    pub otherwise: Vec<Step>,
}

/// One step of an [`KvEdit`]. All but `Operation` and `ClearAll` yield
/// [`Got`](super::StepResult::Got): `Expire` with the key's entry, without its value, and the
/// others with `None`.
#[derive(Clone, Debug, Eq, PartialEq, Wire)]
#[wire(error = InvalidCommand, unknown = InvalidCommand::Unknown, check = Self::check_limits)]
pub enum Step {
    #[wire(tag = 0)]
    Operation(Operation),
    /// Like [`Operation::ClearRange`], for any number of keys. It must be the only step.
    #[wire(tag = 12)]
    ClearAll {
        #[wire(with = CheckedOnRead)]
        range: KeyRange,
    },
    /// Changes the expiry of a key, if it exists.
    #[wire(tag = 7)]
    Expire {
        #[wire(with = Key)]
        key: Bytes,
        expiry: Expiry,
    },
    /// Adds elements to a collection that no reader sees yet. The client picks a random `id`. The
    /// collection is discarded 5 minutes after its last `Stage`.
    #[wire(tag = 8)]
    Stage {
        id: u64,
        is_first: bool,
        #[wire(with = List<(RowName, Value)>)]
        elements: Vec<(Bytes, Bytes)>,
    },
    /// Deletes a staged collection, if it exists.
    #[wire(tag = 9)]
    Discard { id: u64 },
    /// Replaces a key of any type with a staged collection, which has no expiry.
    #[wire(tag = 10)]
    Publish {
        #[wire(with = Key)]
        key: Bytes,
        shape: CollectionShape,
        id: u64,
    },
    /// Sets or removes elements of an existing collection, and then removes the ranges of parts in
    /// `trims`.
    #[wire(tag = 11)]
    Patch {
        #[wire(with = Key)]
        key: Bytes,
        shape: CollectionShape,
        #[wire(with = List<(RowName, Optional<Value>)>)]
        elements: Vec<Element>,
        #[wire(with = List<(RowName, RowName)>)]
        trims: Vec<(Bytes, Bytes)>,
    },
    /// Replaces a key with the copy of a string, which keeps its writer. It needs feature level 8.
    #[wire(tag = 32)]
    SetCopy {
        #[wire(with = Key)]
        key: Bytes,
        #[wire(with = Value)]
        value: Bytes,
        writer: ValueWriter,
    },
}

/// A part with its new value, or `None` to remove it.
pub type Element = (Bytes, Option<Bytes>);

/// When a key expires.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Expiry {
    Never,
    /// This long after the leader proposes the command, rounded up to milliseconds.
    After(Duration),
    /// At this time, in milliseconds since the Unix epoch. A past time deletes the key.
    At(u64),
}

/// What the header of a collection says about its elements.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Wire)]
pub struct CollectionShape {
    pub kind: Kind,
    pub length: u64,
    /// The number of the first element of a list.
    pub head: u64,
}

impl KvEdit {
    /// Converts the edit to a transaction, which needs no feature level, or returns it if it has
    /// other steps than operations.
    pub fn into_transaction(self) -> Result<Transaction, Self> {
        if !self.steps().all(|step| matches!(step, Step::Operation(_))) {
            return Err(self);
        }
        let operation = |step| if let Step::Operation(it) = step { Some(it) } else { None };
        let [then, otherwise] =
            [self.then, self.otherwise].map(|it| it.into_iter().filter_map(operation).collect());
        Ok(Transaction { conditions: self.conditions, then, otherwise })
    }

    /// The steps of both branches.
    pub fn steps(&self) -> impl Iterator<Item = &Step> {
        self.then.iter().chain(&self.otherwise)
    }

    /// Whether a condition or step names an [internal](is_internal) row.
    pub fn names_reserved_row(&self) -> bool {
        let keys = self.conditions.iter().map(Condition::key);
        keys.chain(self.steps().filter_map(Step::key)).any(|key| is_internal(key))
    }

    fn check_limits(&self) -> Result<(), InvalidCommand> {
        let is_exclusive = self.steps().any(|step| matches!(step, Step::ClearAll { .. }));
        let steps = self.steps().count();
        if self.conditions.len() + steps > STEPS_MAX || (is_exclusive && steps > 1) {
            return Err(InvalidCommand::TooMany);
        }
        if self.names_reserved_row() {
            return Err(InvalidCommand::Reserved);
        }
        self.conditions.iter().try_for_each(Condition::check)?;
        self.steps().try_for_each(Step::check)
    }
}

impl LargeEdit {
    fn check_limits(&self) -> Result<(), InvalidCommand> {
        // Neither a range nor a read may multiply the work.
        let is_write = |step: &Step| {
            !matches!(step, Step::ClearAll { .. } | Step::Operation(_))
                || matches!(
                    step,
                    Step::Operation(
                        Operation::Clear { wants_previous: false, .. }
                            | Operation::Set { wants_previous: false, .. }
                    )
                )
        };
        if self.conditions.len() > STEPS_MAX || self.steps.len() > LARGE_STEPS_MAX {
            return Err(InvalidCommand::TooMany);
        }
        let keys = self.conditions.iter().map(Condition::key);
        if keys.chain(self.steps.iter().filter_map(Step::key)).any(|key| is_internal(key)) {
            return Err(InvalidCommand::Reserved);
        }
        self.conditions.iter().try_for_each(Condition::check)?;
        let check =
            |step: &Step| if is_write(step) { step.check() } else { Err(InvalidCommand::Unknown) };
        self.steps.iter().try_for_each(check)
    }
}

impl From<LargeEdit> for KvEdit {
    fn from(LargeEdit { conditions, steps }: LargeEdit) -> Self {
        Self { conditions, then: steps, otherwise: Vec::new() }
    }
}

impl From<Transaction> for KvEdit {
    fn from(Transaction { conditions, then, otherwise }: Transaction) -> Self {
        let [then, otherwise] =
            [then, otherwise].map(|it| it.into_iter().map(Step::Operation).collect());
        Self { conditions, then, otherwise }
    }
}

impl Step {
    /// The key that the step names, if any.
    pub fn key(&self) -> Option<&Bytes> {
        match self {
            Self::Operation(
                Operation::Add { key, .. }
                | Operation::Clear { key, .. }
                | Operation::Get { key }
                | Operation::Set { key, .. },
            )
            | Self::Expire { key, .. }
            | Self::Patch { key, .. }
            | Self::Publish { key, .. }
            | Self::SetCopy { key, .. } => Some(key),
            Self::Operation(Operation::ClearRange { .. } | Operation::List { .. })
            | Self::ClearAll { .. }
            | Self::Discard { .. }
            | Self::Stage { .. } => None,
        }
    }

    /// Whether the step has a part that is longer than a key.
    pub fn has_long_part(&self) -> bool {
        let is_long = |part: &Bytes| part.len() > KEY_BYTES_MAX;
        if let Self::Stage { elements, .. } = self {
            elements.iter().any(|(part, _)| is_long(part))
        } else if let Self::Patch { elements, trims, .. } = self {
            elements.iter().any(|(part, _)| is_long(part))
                || trims.iter().any(|(start, end)| is_long(start) || is_long(end))
        } else {
            false
        }
    }

    fn check_limits(&self) -> Result<(), InvalidCommand> {
        self.key().map_or(Ok(()), check_key)?;
        match self {
            Self::Operation(operation) => operation.check(),
            Self::ClearAll { range } => range.check(),
            Self::Expire { expiry: Expiry::After(Duration::ZERO), .. } => Err(InvalidCommand::Ttl),
            Self::Expire { .. } | Self::Discard { .. } => Ok(()),
            Self::Stage { id: 0, .. } => Err(InvalidCommand::Unknown),
            Self::Stage { elements, .. } => {
                elements.iter().try_for_each(|(part, value)| check_element(part, Some(value)))
            }
            Self::Publish { shape, .. } => shape.check_limits(),
            Self::SetCopy { value, .. } => check_value(value),
            Self::Patch { shape, elements, trims, .. } => {
                elements.iter().try_for_each(|(part, it)| check_element(part, it.as_ref()))?;
                let mut bounds = trims.iter().flat_map(|(start, end)| [start, end]);
                bounds.try_for_each(|part| check_element(part, None))?;
                shape.check_limits()
            }
        }
    }
}

impl Expiry {
    /// A TTL in whole milliseconds, rounded up so that no key expires early.
    pub fn millis(ttl: Duration) -> u64 {
        u64::try_from(ttl.as_nanos().div_ceil(1_000_000)).unwrap_or(u64::MAX)
    }
}

impl Wire for Expiry {
    type Error = InvalidCommand;

    fn size(&self) -> usize {
        9
    }

    fn write(&self, out: &mut BytesMut) {
        let (number, millis) = match *self {
            Self::Never => (0, 0),
            Self::After(ttl) => (1, Self::millis(ttl)),
            Self::At(time) => (2, time),
        };
        out.put_u8(number);
        out.put_u64_le(millis);
    }

    fn read(input: &mut Bytes) -> Result<Self, InvalidCommand> {
        Ok(match (input.u8()?, input.u64()?) {
            (0, 0) => Self::Never,
            (1, millis) => Self::After(Duration::from_millis(millis)),
            (2, time) => Self::At(time),
            _ => return Err(InvalidCommand::Unknown),
        })
    }
}

impl CollectionShape {
    fn check_limits(self) -> Result<(), InvalidCommand> {
        let is_valid = self.kind != Kind::String && u32::try_from(self.length).is_ok();
        if is_valid { Ok(()) } else { Err(InvalidCommand::Unknown) }
    }
}

/// A step, or an operation under its own tag. The tag 0 of [`Step::Operation`] is never sent.
struct AnyStep;

impl Encoding<Step> for AnyStep {
    type Error = InvalidCommand;

    fn size(step: &Step) -> usize {
        if let Step::Operation(operation) = step { operation.size() } else { step.size() }
    }

    fn write(step: &Step, out: &mut BytesMut) {
        if let Step::Operation(operation) = step { operation.write(out) } else { step.write(out) }
    }

    fn read(input: &mut Bytes) -> Result<Step, InvalidCommand> {
        if let [0..7, ..] = input[..] {
            CheckedOnRead::read(input).map(Step::Operation)
        } else {
            Step::read(input)
        }
    }
}

fn check_element(part: &Bytes, value: Option<&Bytes>) -> Result<(), InvalidCommand> {
    if part.is_empty() || part.len() > KEY_BYTES_MAX + VALUE_BYTES_MAX {
        return Err(InvalidCommand::Key);
    }
    value.map_or(Ok(()), check_value)
}
