//! Types that know their encoding, and encodings that a field can choose.
//!
//! Pure.

use bytes::{Bytes, BytesMut};

use super::{Malformed, Reader};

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
