//! The encodings of numbers, and of the standard library's types.
//!
//! Pure.

use std::ops::Range;
use std::time::Duration;

use bytes::{BufMut, Bytes, BytesMut};

use super::{Encoding, List, Malformed, Optional, Reader, Wire};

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
