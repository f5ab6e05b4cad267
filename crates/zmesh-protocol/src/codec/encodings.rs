//! The encodings of byte strings, lists and optional values, for `#[wire(with = ..)]`.
//!
//! Those with a parameter nest, as in `List<(Name, Plain)>`. Pure.

use std::marker::PhantomData;

use bytes::{Buf, BufMut, Bytes, BytesMut};

use super::{Encoding, Malformed, Plain, Reader};

/// Bytes or UTF-8 text after a length of one byte.
pub type Name = Prefixed<u8>;
/// Bytes or UTF-8 text after a length of two bytes.
pub type Key = Prefixed<u16>;
/// Bytes or UTF-8 text after a length of four bytes.
pub type Value = Prefixed<u32>;

/// Bytes or UTF-8 text after a length of type `L`.
#[derive(Debug)]
pub struct Prefixed<L>(PhantomData<L>);

/// Bytes or UTF-8 text up to the end of the message.
#[derive(Debug)]
pub struct Rest;

/// Items after a count of type `L`.
#[derive(Debug)]
pub struct List<E = Plain, L = u32>(PhantomData<(E, L)>);

/// Items up to the end of the message. An item must take at least one byte.
#[derive(Debug)]
pub struct Repeated<E = Plain>(PhantomData<E>);

/// 0 for `None`, or 1 and the value.
#[derive(Debug)]
pub struct Optional<E = Plain>(PhantomData<E>);

/// Like [`Optional`], but the default value follows a 0, and is ignored.
#[derive(Debug)]
pub struct Padded<E = Plain>(PhantomData<E>);

/// The value, whose default (0 or empty) stands for `None`.
#[derive(Debug)]
pub struct NonDefault<E = Plain>(PhantomData<E>);

/// The value, or the end of the message for `None`.
#[derive(Debug)]
pub struct Trailing<E = Plain>(PhantomData<E>);

/// The byte `TAG` and the value.
#[derive(Debug)]
pub struct Tagged<const TAG: u8, E = Plain>(PhantomData<E>);

/// The type of a length or a count.
pub trait Length: super::Wire<Error = Malformed> + TryFrom<usize> + Into<u64> {
    /// Appends a length, which its owner has checked to fit.
    #[inline]
    fn put(length: usize, out: &mut BytesMut) {
        Self::try_from(length).ok().expect("lengths are checked").write(out);
    }

    /// Reads a length.
    ///
    /// # Errors
    ///
    /// The input is truncated.
    #[inline]
    fn get(input: &mut Bytes) -> Result<usize, Malformed> {
        usize::try_from(Self::read(input)?.into()).map_err(|_| Malformed)
    }
}

impl Length for u8 {}
impl Length for u16 {}
impl Length for u32 {}

/// A byte string or a text.
pub trait Contents: AsRef<[u8]> + Sized {
    /// Converts the bytes that were read.
    ///
    /// # Errors
    ///
    /// A text is not UTF-8.
    fn of(bytes: Bytes) -> Result<Self, Malformed>;
}

impl Contents for Bytes {
    #[inline]
    fn of(bytes: Bytes) -> Result<Self, Malformed> {
        Ok(bytes)
    }
}

impl Contents for String {
    fn of(bytes: Bytes) -> Result<Self, Malformed> {
        str::from_utf8(&bytes).map(str::to_owned).map_err(|_| Malformed)
    }
}

impl<T: Contents, L: Length> Encoding<T> for Prefixed<L> {
    type Error = Malformed;

    #[inline]
    fn size(value: &T) -> usize {
        size_of::<L>() + value.as_ref().len()
    }

    #[inline]
    fn write(value: &T, out: &mut BytesMut) {
        L::put(value.as_ref().len(), out);
        out.extend_from_slice(value.as_ref());
    }

    #[inline]
    fn read(input: &mut Bytes) -> Result<T, Malformed> {
        let length = L::get(input)?;
        T::of(input.front(length)?)
    }
}

impl<T: Contents> Encoding<T> for Rest {
    type Error = Malformed;

    #[inline]
    fn size(value: &T) -> usize {
        value.as_ref().len()
    }

    #[inline]
    fn write(value: &T, out: &mut BytesMut) {
        out.extend_from_slice(value.as_ref());
    }

    #[inline]
    fn read(input: &mut Bytes) -> Result<T, Malformed> {
        T::of(std::mem::take(input))
    }
}

impl<T, E: Encoding<T>, L: Length> Encoding<Vec<T>> for List<E, L> {
    type Error = E::Error;

    fn size(items: &Vec<T>) -> usize {
        size_of::<L>() + Repeated::<E>::size(items)
    }

    fn write(items: &Vec<T>, out: &mut BytesMut) {
        L::put(items.len(), out);
        Repeated::<E>::write(items, out);
    }

    /// The count is untrusted, so it reserves memory for only a few items.
    fn read(input: &mut Bytes) -> Result<Vec<T>, E::Error> {
        let count = L::get(input)?;
        let mut items = Vec::with_capacity(count.min(input.len()).min(32));
        for _ in 0..count {
            items.push(E::read(input)?);
        }
        Ok(items)
    }
}

impl<T, E: Encoding<T>> Encoding<Vec<T>> for Repeated<E> {
    type Error = E::Error;

    fn size(items: &Vec<T>) -> usize {
        items.iter().map(E::size).sum()
    }

    fn write(items: &Vec<T>, out: &mut BytesMut) {
        items.iter().for_each(|item| E::write(item, out));
    }

    fn read(input: &mut Bytes) -> Result<Vec<T>, E::Error> {
        let mut items = Vec::new();
        while !input.is_empty() {
            items.push(E::read(input)?);
        }
        Ok(items)
    }
}

impl<T, E: Encoding<T>> Encoding<Option<T>> for Optional<E> {
    type Error = E::Error;

    fn size(value: &Option<T>) -> usize {
        1 + Trailing::<E>::size(value)
    }

    fn write(value: &Option<T>, out: &mut BytesMut) {
        out.put_u8(u8::from(value.is_some()));
        Trailing::<E>::write(value, out);
    }

    fn read(input: &mut Bytes) -> Result<Option<T>, E::Error> {
        input.flag()?.then(|| E::read(input)).transpose()
    }
}

impl<T: Default + PartialEq, E: Encoding<T>> Encoding<Option<T>> for Padded<E> {
    type Error = E::Error;

    fn size(value: &Option<T>) -> usize {
        1 + NonDefault::<E>::size(value)
    }

    fn write(value: &Option<T>, out: &mut BytesMut) {
        out.put_u8(u8::from(value.is_some()));
        NonDefault::<E>::write(value, out);
    }

    fn read(input: &mut Bytes) -> Result<Option<T>, E::Error> {
        Ok(input.flag()?.then_some(E::read(input)?))
    }
}

impl<T: Default + PartialEq, E: Encoding<T>> Encoding<Option<T>> for NonDefault<E> {
    type Error = E::Error;

    fn size(value: &Option<T>) -> usize {
        value.as_ref().map_or_else(|| E::size(&T::default()), E::size)
    }

    fn write(value: &Option<T>, out: &mut BytesMut) {
        match value {
            Some(value) => E::write(value, out),
            None => E::write(&T::default(), out),
        }
    }

    fn read(input: &mut Bytes) -> Result<Option<T>, E::Error> {
        Ok(Some(E::read(input)?).filter(|value| *value != T::default()))
    }
}

impl<T, E: Encoding<T>> Encoding<Option<T>> for Trailing<E> {
    type Error = E::Error;

    fn size(value: &Option<T>) -> usize {
        value.as_ref().map_or(0, E::size)
    }

    fn write(value: &Option<T>, out: &mut BytesMut) {
        if let Some(value) = value {
            E::write(value, out);
        }
    }

    fn read(input: &mut Bytes) -> Result<Option<T>, E::Error> {
        input.has_remaining().then(|| E::read(input)).transpose()
    }
}

impl<T, const TAG: u8, E: Encoding<T>> Encoding<T> for Tagged<TAG, E> {
    type Error = E::Error;

    fn size(value: &T) -> usize {
        1 + E::size(value)
    }

    fn write(value: &T, out: &mut BytesMut) {
        out.put_u8(TAG);
        E::write(value, out);
    }

    fn read(input: &mut Bytes) -> Result<T, E::Error> {
        if input.u8()? == TAG { E::read(input) } else { Err(Malformed.into()) }
    }
}

/// Two values, each with its encoding.
impl<T, U, E: Encoding<T>, F: Encoding<U>> Encoding<(T, U)> for (E, F)
where
    E::Error: From<F::Error>,
{
    type Error = E::Error;

    fn size(pair: &(T, U)) -> usize {
        E::size(&pair.0) + F::size(&pair.1)
    }

    fn write(pair: &(T, U), out: &mut BytesMut) {
        E::write(&pair.0, out);
        F::write(&pair.1, out);
    }

    fn read(input: &mut Bytes) -> Result<(T, U), E::Error> {
        Ok((E::read(input)?, F::read(input)?))
    }
}
