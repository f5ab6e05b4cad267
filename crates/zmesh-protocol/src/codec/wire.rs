//! Types that know their encoding, and encodings that a field can choose.
//!
//! Pure.

use std::ops::Range;
use std::time::Duration;

use bytes::{BufMut, Bytes, BytesMut};

use super::{List, Malformed, Optional, Reader};

/// A type with a binary encoding.
///
/// `#[derive(Wire)]` encodes the tag and then the fields, in their declared order. These options go
/// into `#[wire(..)]`:
///
/// | on | option | meaning |
/// |---|---|---|
/// | type | `error = Type` | The error, which converts from [`Malformed`] and from the errors of the fields. |
/// | type | `unknown = error` | The error for an unknown tag. |
/// | type | `ensure = predicate` | A value for which it is false is malformed, wherever it is read. |
/// | type | `check = function` | Implements [`check`](Self::check). |
/// | struct, variant | `tag = 3`, `tag = [18, 0]` | The leading bytes. Every variant needs one. |
/// | struct, variant | `order(b, a)` | The order of the fields, if it is not the declared one. |
/// | field | `with = Name` | The [`Encoding`], if it is not [`Plain`]. |
/// | field | `invalid = error` | Replaces any error from this field. |
/// | field | `skip` | Not encoded, and read as the default. |
pub trait Wire: Sized {
    /// Why bytes or a value are invalid.
    type Error: From<Malformed>;

    /// The encoded length, so that one allocation suffices. An estimate is harmless.
    fn size(&self) -> usize;

    /// Appends the value, which must pass [`check`](Self::check).
    fn write(&self, out: &mut BytesMut);

    /// Reads a value from the front of `input`.
    ///
    /// # Errors
    ///
    /// The input is truncated or invalid.
    fn read(input: &mut Bytes) -> Result<Self, Self::Error>;

    /// Checks the limits of a whole message. It is not called for fields.
    ///
    /// # Errors
    ///
    /// The limit that is exceeded.
    fn check(&self) -> Result<(), Self::Error> {
        Ok(())
    }

    /// Encodes the value, which must pass [`check`](Self::check).
    fn to_bytes(&self) -> Bytes {
        Plain::encode(self)
    }

    /// Decodes a whole message.
    ///
    /// # Errors
    ///
    /// The first of: an invalid field, trailing bytes, and the error of [`check`](Self::check).
    #[inline]
    fn from_bytes(bytes: Bytes) -> Result<Self, Self::Error> {
        let value = <Plain as Encoding<Self>>::decode(bytes)?;
        value.check()?;
        Ok(value)
    }
}

/// One of several ways to encode a `T`.
pub trait Encoding<T> {
    /// Why bytes are invalid.
    type Error: From<Malformed>;

    /// See [`Wire::size`].
    fn size(value: &T) -> usize;

    /// See [`Wire::write`].
    fn write(value: &T, out: &mut BytesMut);

    /// See [`Wire::read`].
    ///
    /// # Errors
    ///
    /// The input is truncated or invalid.
    fn read(input: &mut Bytes) -> Result<T, Self::Error>;

    /// Encodes a value on its own.
    fn encode(value: &T) -> Bytes {
        let mut out = BytesMut::with_capacity(Self::size(value));
        Self::write(value, &mut out);
        out.freeze()
    }

    /// Decodes a value that takes all of `bytes`.
    ///
    /// # Errors
    ///
    /// The input is truncated, is invalid, or has trailing bytes.
    #[inline]
    fn decode(mut bytes: Bytes) -> Result<T, Self::Error> {
        let value = Self::read(&mut bytes)?;
        bytes.end()?;
        Ok(value)
    }
}

/// A type's own encoding.
#[derive(Debug)]
pub struct Plain;

impl<T: Wire> Encoding<T> for Plain {
    type Error = T::Error;

    #[inline]
    fn size(value: &T) -> usize {
        value.size()
    }

    #[inline]
    fn write(value: &T, out: &mut BytesMut) {
        value.write(out);
    }

    #[inline]
    fn read(input: &mut Bytes) -> Result<T, T::Error> {
        T::read(input)
    }
}

/// Implements [`Wire`] from its three expressions.
macro_rules! wire {
    ($([$($generic:ident)?] $type:ty: $error:ty {
        |$value:ident, $out:ident, $input:ident| $size:expr, $write:expr, $read:expr $(,)?
    })*) => {$(
        impl<$($generic: Wire)?> Wire for $type {
            type Error = $error;

            #[inline]
            #[allow(unused_variables, reason = "some sizes are constant")]
            fn size(&self) -> usize {
                let $value = self;
                $size
            }

            #[inline]
            fn write(&self, $out: &mut BytesMut) {
                let $value = self;
                $write;
            }

            #[inline]
            fn read($input: &mut Bytes) -> Result<Self, Self::Error> {
                $read
            }
        }
    )*};
}

macro_rules! numbers {
    ($($type:ty: $put:ident $get:ident),*) => {
        wire! {$([] $type: Malformed {
            |it, out, input| size_of_val(it), out.$put(*it), Ok(bytes::Buf::$get(input)?)
        })*}
    };
}

numbers! {
    u8: put_u8 try_get_u8, u16: put_u16_le try_get_u16_le, u32: put_u32_le try_get_u32_le,
    u64: put_u64_le try_get_u64_le, u128: put_u128_le try_get_u128_le, i64: put_i64_le try_get_i64_le
}

wire! {
    [] (): Malformed { |_it, _out, _input| 0, {}, Ok(()) }
    [] bool: Malformed { |it, out, input| 1, out.put_u8(u8::from(*it)), input.flag() }
    // Milliseconds, rounded down.
    [] Duration: Malformed {
        |it, out, input| 8,
        out.put_u64_le(u64::try_from(it.as_millis()).unwrap_or(u64::MAX)),
        input.u64().map(Self::from_millis),
    }
    [T] Box<T>: T::Error {
        |it, out, input| T::size(it), T::write(it, out), T::read(input).map(Self::new)
    }
    [T] Option<T>: T::Error {
        |it, out, input| <Optional>::size(it), <Optional>::write(it, out), <Optional>::read(input)
    }
    [T] Vec<T>: T::Error {
        |it, out, input| <List>::size(it), <List>::write(it, out), <List>::read(input)
    }
    [T] Range<T>: T::Error {
        |it, out, input| it.start.size() + it.end.size(),
        { it.start.write(out); it.end.write(out) },
        Ok(T::read(input)?..T::read(input)?),
    }
    [T] [T; 2]: T::Error {
        |it, out, input| it[0].size() + it[1].size(),
        { it[0].write(out); it[1].write(out) },
        Ok([T::read(input)?, T::read(input)?]),
    }
}
