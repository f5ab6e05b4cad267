//! The encodings that only fields of the store have.
//!
//! Pure.

use std::marker::PhantomData;

use bytes::{BufMut, Bytes, BytesMut};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::InvalidCommand;
use super::ceiling::Ceiling;
use crate::codec::{Encoding, Key, Length, List, Malformed, Reader, Value, Wire};

/// The name of a row, or a part of one. It is encoded like a key, except that the highest length
/// announces a value instead.
#[derive(Debug)]
pub struct RowName;

impl Encoding<Bytes> for RowName {
    type Error = Malformed;

    fn size(name: &Bytes) -> usize {
        if name.len() < usize::from(u16::MAX) { Key::size(name) } else { 2 + Value::size(name) }
    }

    fn write(name: &Bytes, out: &mut BytesMut) {
        if name.len() < usize::from(u16::MAX) {
            return Key::write(name, out);
        }
        u16::MAX.write(out);
        Value::write(name, out);
    }

    fn read(input: &mut Bytes) -> Result<Bytes, Malformed> {
        match u16::read(input)? {
            u16::MAX => Value::read(input),
            length => input.front(length.into()),
        }
    }
}

/// A value that is checked as soon as it is read, so that its fault is reported before later ones.
pub(crate) struct CheckedOnRead;

/// A boolean whose other values are unknown, instead of malformed.
pub(crate) struct Flag;

/// A list whose count is checked first, because an item may take many times its size on the wire.
pub(crate) struct AtMost<const MAX: usize, E>(PhantomData<E>);

/// The [numbers](Ceiling::numbers) of a ceiling.
pub(crate) struct OptionalCeiling;

/// JSON up to the end of the message.
#[derive(Debug)]
pub struct Json;

impl<T: Wire> Encoding<T> for CheckedOnRead {
    type Error = T::Error;

    fn size(value: &T) -> usize {
        value.size()
    }

    fn write(value: &T, out: &mut BytesMut) {
        value.write(out);
    }

    fn read(input: &mut Bytes) -> Result<T, T::Error> {
        let value = T::read(input)?;
        value.check().map(|()| value)
    }
}

impl Encoding<bool> for Flag {
    type Error = InvalidCommand;

    fn size(_: &bool) -> usize {
        1
    }

    fn write(value: &bool, out: &mut BytesMut) {
        value.write(out);
    }

    fn read(input: &mut Bytes) -> Result<bool, InvalidCommand> {
        let number = input.u8()?;
        if number > 1 { Err(InvalidCommand::Unknown) } else { Ok(number == 1) }
    }
}

impl<T, const MAX: usize, E: Encoding<T>> Encoding<Vec<T>> for AtMost<MAX, E> {
    type Error = E::Error;

    fn size(items: &Vec<T>) -> usize {
        List::<E>::size(items)
    }

    fn write(items: &Vec<T>, out: &mut BytesMut) {
        List::<E>::write(items, out);
    }

    fn read(input: &mut Bytes) -> Result<Vec<T>, E::Error> {
        let count = Some(u32::get(input)?).filter(|count| *count <= MAX).ok_or(Malformed)?;
        (0..count).map(|_| E::read(input)).collect()
    }
}

impl Encoding<Option<Ceiling>> for OptionalCeiling {
    type Error = Malformed;

    fn size(_: &Option<Ceiling>) -> usize {
        size_of::<[u64; 2]>()
    }

    fn write(ceiling: &Option<Ceiling>, out: &mut BytesMut) {
        Ceiling::numbers(*ceiling).write(out);
    }

    fn read(input: &mut Bytes) -> Result<Option<Ceiling>, Malformed> {
        Ceiling::from_numbers(Wire::read(input)?)
    }
}

impl<T: DeserializeOwned + Serialize> Encoding<T> for Json {
    type Error = InvalidCommand;

    fn size(_: &T) -> usize {
        0
    }

    fn write(value: &T, out: &mut BytesMut) {
        serde_json::to_writer(out.writer(), value).expect("every map has text keys");
    }

    fn read(input: &mut Bytes) -> Result<T, InvalidCommand> {
        serde_json::from_slice(&std::mem::take(input)).map_err(|_| InvalidCommand::Unknown)
    }
}
