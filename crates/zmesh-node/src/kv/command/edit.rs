//! Edits: transactions whose steps may also set expiry times and copy whole collections.
//!
//! ```text
//! command   12 | conditions u8 | condition... | then u8 | step... | otherwise u8 | step...
//! step      operation
//!           7 | key | 0 never, 1 after, 2 at | milliseconds u64              EXPIRE
//!           8 | id u64 | is first u8 | count u32 | (part | value)...         STAGE
//!           9 | id u64                                                       DISCARD
//!          10 | key | shape | id u64                                         PUBLISH
//!          11 | key | shape | count u32 | (part | is set u8 | value if so)...
//!             | count u32 | (start part | end part)...                       PATCH
//!          12 | range                                                        CLEAR ALL
//! shape     kind u8 | length u64 | head u64
//! ```
//!
//! A part identifies an element within its collection, and is encoded like a key.
//!
//! Pure. See the [parent module](super) for the encoding of lengths and numbers.

use std::time::Duration;

use bytes::{BufMut, Bytes, BytesMut};

use super::attributes::is_internal;
use super::kind::Kind;
use super::{
    Condition, InvalidCommand, KEY_BYTES_MAX, KeyRange, OPERATIONS_MAX, Operation, Transaction,
    check_key, check_value,
};
use crate::codec::{Reader, Writer};

/// Maximum conditions and steps per edit: enough to give every operation of a transaction an
/// expiry, except for one.
pub const STEPS_MAX: usize = 2 * OPERATIONS_MAX - 1;

/// A [`Transaction`] with more kinds of operations.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct Edit {
    pub conditions: Vec<Condition>,
    pub then: Vec<Step>,
    pub otherwise: Vec<Step>,
}

/// One step of an [`Edit`]. All but `Operation` and `ClearAll` yield
/// [`Got`](super::StepResult::Got): `Expire` with the key's entry, without its value, and the
/// others with `None`.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum Step {
    Operation(Operation),
    /// Like [`Operation::ClearRange`], for any number of keys. It must be the only step.
    ClearAll {
        range: KeyRange,
    },
    /// Changes the expiry of a key, if it exists.
    Expire {
        key: Bytes,
        expiry: Expiry,
    },
    /// Adds elements to a collection that no reader sees yet. The client picks a random `id`. The
    /// collection is discarded 5 minutes after its last `Stage`.
    Stage {
        id: u64,
        is_first: bool,
        elements: Vec<(Bytes, Bytes)>,
    },
    /// Deletes a staged collection, if it exists.
    Discard {
        id: u64,
    },
    /// Replaces a key of any type with a staged collection, which has no expiry.
    Publish {
        key: Bytes,
        shape: Shape,
        id: u64,
    },
    /// Sets or removes elements of an existing collection, and then removes the ranges of parts in
    /// `trims`.
    Patch {
        key: Bytes,
        shape: Shape,
        elements: Vec<Element>,
        trims: Vec<(Bytes, Bytes)>,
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
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Shape {
    pub kind: Kind,
    pub length: u64,
    /// The number of the first element of a list.
    pub head: u64,
}

impl Edit {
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

    pub(super) fn check(&self) -> Result<(), InvalidCommand> {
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

    pub(super) fn write(&self, out: &mut BytesMut) {
        let count = |number| u8::try_from(number).expect("the number of steps is checked");
        out.put_u8(count(self.conditions.len()));
        self.conditions.iter().for_each(|condition| condition.write(out));
        for steps in [&self.then, &self.otherwise] {
            out.put_u8(count(steps.len()));
            steps.iter().for_each(|step| step.write(out));
        }
    }

    pub(super) fn read(input: &mut Bytes) -> Result<Self, InvalidCommand> {
        let conditions = (0..input.u8()?).map(|_| Condition::read(input));
        let conditions = conditions.collect::<Result<_, _>>()?;
        let mut steps = || (0..input.u8()?).map(|_| Step::read(input)).collect::<Result<_, _>>();
        let edit = Self { conditions, then: steps()?, otherwise: steps()? };
        edit.check().map(|()| edit)
    }
}

impl From<Transaction> for Edit {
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
            | Self::Publish { key, .. } => Some(key),
            Self::Operation(Operation::ClearRange { .. } | Operation::List { .. })
            | Self::ClearAll { .. }
            | Self::Discard { .. }
            | Self::Stage { .. } => None,
        }
    }

    fn check(&self) -> Result<(), InvalidCommand> {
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
            Self::Publish { shape, .. } => shape.check(),
            Self::Patch { shape, elements, trims, .. } => {
                elements.iter().try_for_each(|(part, it)| check_element(part, it.as_ref()))?;
                let mut bounds = trims.iter().flat_map(|(start, end)| [start, end]);
                bounds.try_for_each(|part| check_element(part, None))?;
                shape.check()
            }
        }
    }

    fn write(&self, out: &mut BytesMut) {
        match self {
            Self::Operation(operation) => operation.write(out),
            Self::ClearAll { range } => {
                out.put_u8(12);
                range.write(out);
            }
            Self::Expire { key, expiry } => {
                out.put_u8(7);
                out.put_key(key);
                expiry.write(out);
            }
            Self::Stage { id, is_first, elements } => {
                out.put_u8(8);
                out.put_u64_le(*id);
                out.put_u8(u8::from(*is_first));
                out.put_list(elements, |out, (part, value)| {
                    out.put_key(part);
                    out.put_value(value);
                });
            }
            Self::Discard { id } => {
                out.put_u8(9);
                out.put_u64_le(*id);
            }
            Self::Publish { key, shape, id } => {
                out.put_u8(10);
                out.put_key(key);
                shape.write(out);
                out.put_u64_le(*id);
            }
            Self::Patch { key, shape, elements, trims } => {
                out.put_u8(11);
                out.put_key(key);
                shape.write(out);
                out.put_list(elements, |out, (part, value)| {
                    out.put_key(part);
                    out.put_u8(u8::from(value.is_some()));
                    value.iter().for_each(|value| out.put_value(value));
                });
                out.put_list(trims, |out, (start, end)| {
                    out.put_key(start);
                    out.put_key(end);
                });
            }
        }
    }

    fn read(input: &mut Bytes) -> Result<Self, InvalidCommand> {
        if input.first().is_none_or(|number| *number < 7) {
            return Operation::read(input).map(Self::Operation);
        }
        Ok(match input.u8()? {
            7 => Self::Expire { key: input.key()?, expiry: Expiry::read(input)? },
            8 => Self::Stage {
                id: input.u64()?,
                is_first: input.flag()?,
                elements: input.list(|input| Ok((input.key()?, input.value()?)))?,
            },
            9 => Self::Discard { id: input.u64()? },
            10 => Self::Publish { key: input.key()?, shape: Shape::read(input)?, id: input.u64()? },
            11 => Self::Patch {
                key: input.key()?,
                shape: Shape::read(input)?,
                elements: input.list(|input| {
                    Ok((input.key()?, input.flag()?.then(|| input.value()).transpose()?))
                })?,
                trims: input.list(|input| Ok((input.key()?, input.key()?)))?,
            },
            12 => Self::ClearAll { range: KeyRange::read(input)? },
            _ => return Err(InvalidCommand::Unknown),
        })
    }
}

impl Expiry {
    /// A TTL in whole milliseconds, rounded up so that no key expires early.
    pub fn millis(ttl: Duration) -> u64 {
        u64::try_from(ttl.as_nanos().div_ceil(1_000_000)).unwrap_or(u64::MAX)
    }

    fn write(self, out: &mut BytesMut) {
        let (number, millis) = match self {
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

impl Shape {
    fn check(self) -> Result<(), InvalidCommand> {
        let is_valid = self.kind != Kind::String && u32::try_from(self.length).is_ok();
        if is_valid { Ok(()) } else { Err(InvalidCommand::Unknown) }
    }

    fn write(self, out: &mut BytesMut) {
        out.put_u8(self.kind as u8);
        out.put_u64_le(self.length);
        out.put_u64_le(self.head);
    }

    fn read(input: &mut Bytes) -> Result<Self, InvalidCommand> {
        let kind = Kind::from_number(input.u8()?)?;
        Ok(Self { kind, length: input.u64()?, head: input.u64()? })
    }
}

fn check_element(part: &Bytes, value: Option<&Bytes>) -> Result<(), InvalidCommand> {
    if part.is_empty() || part.len() > KEY_BYTES_MAX {
        return Err(InvalidCommand::Key);
    }
    value.map_or(Ok(()), check_value)
}
