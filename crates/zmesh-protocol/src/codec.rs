//! Reads and writes the fields of commands, responses and snapshots.
//!
//! A message derives [`Wire`], and a state machine lists its commands in a [`table!`](crate::table).
//!
//! Numbers are little endian. Byte strings have a length prefix: one byte for names, two for keys,
//! four for values. Pure; reading never panics, never copies out of [`Bytes`], and never allocates
//! based on a declared length that exceeds the input.

mod encodings;
mod primitives;
mod table;
mod wire;

use bytes::{Buf, BufMut, Bytes, BytesMut, TryGetError};

pub use encodings::{
    Contents, Key, Length, List, Name, NonDefault, Optional, Padded, Prefixed, Repeated, Rest,
    Tagged, Trailing, Value,
};
pub use table::Row;
pub use wire::{Encoding, Plain, Wire};
pub use zmesh_base::feature::Feature;
pub use zmesh_derive::Wire;

/// The input is truncated, has trailing bytes, or is otherwise invalid.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Malformed;

impl From<TryGetError> for Malformed {
    fn from(_: TryGetError) -> Self {
        Self
    }
}

/// Reads fields from the front of a buffer.
pub trait Reader: Buf + Sized {
    fn u8(&mut self) -> Result<u8, Malformed> {
        Ok(self.try_get_u8()?)
    }

    fn u32(&mut self) -> Result<u32, Malformed> {
        Ok(self.try_get_u32_le()?)
    }

    fn u64(&mut self) -> Result<u64, Malformed> {
        Ok(self.try_get_u64_le()?)
    }

    fn i64(&mut self) -> Result<i64, Malformed> {
        Ok(self.try_get_i64_le()?)
    }

    fn flag(&mut self) -> Result<bool, Malformed> {
        match self.u8()? {
            0 => Ok(false),
            1 => Ok(true),
            _ => Err(Malformed),
        }
    }

    fn name(&mut self) -> Result<Bytes, Malformed> {
        let bytes = self.u8()?;
        self.front(usize::from(bytes))
    }

    fn text(&mut self) -> Result<String, Malformed> {
        String::from_utf8(self.name()?.into()).map_err(|_| Malformed)
    }

    fn key(&mut self) -> Result<Bytes, Malformed> {
        let bytes = self.try_get_u16_le()?;
        self.front(usize::from(bytes))
    }

    fn value(&mut self) -> Result<Bytes, Malformed> {
        let bytes = self.u32()?;
        self.front(usize::try_from(bytes).map_err(|_| Malformed)?)
    }

    /// Reads the next `bytes` bytes.
    fn front(&mut self, bytes: usize) -> Result<Bytes, Malformed> {
        if bytes > self.remaining() { Err(Malformed) } else { Ok(self.copy_to_bytes(bytes)) }
    }

    /// Reads a count and that many items. The untrusted count is not used to reserve memory.
    fn list<T>(
        &mut self,
        mut item: impl FnMut(&mut Self) -> Result<T, Malformed>,
    ) -> Result<Vec<T>, Malformed> {
        let count = self.u32()?;
        let mut items = Vec::new();
        for _ in 0..count {
            items.push(item(self)?);
        }
        Ok(items)
    }

    /// Checks that no input remains.
    fn end(&self) -> Result<(), Malformed> {
        if self.has_remaining() { Err(Malformed) } else { Ok(()) }
    }
}

impl<B: Buf> Reader for B {}

/// Receives an encoded message piece by piece, so that large values need not be copied.
pub trait Sink {
    /// Appends a copy of `bytes`.
    fn copy(&mut self, bytes: &[u8]);

    /// Appends `bytes`, which the sink may keep instead of copying.
    fn share(&mut self, bytes: &Bytes);
}

impl Sink for BytesMut {
    #[inline]
    fn copy(&mut self, bytes: &[u8]) {
        self.extend_from_slice(bytes);
    }

    #[inline]
    fn share(&mut self, bytes: &Bytes) {
        // Leave space for a terminator, which would otherwise double the buffer.
        self.reserve(bytes.len() + 16);
        self.extend_from_slice(bytes);
    }
}

/// Appends fields to a buffer.
pub trait Writer {
    /// Appends a name of at most 255 bytes.
    fn put_name(&mut self, name: &[u8]);
    /// Appends a key of at most 65,535 bytes.
    fn put_key(&mut self, key: &[u8]);
    /// Appends a value of less than 4 GiB.
    fn put_value(&mut self, value: &[u8]);
    /// Appends a list of fewer than 2^32 items.
    fn put_list<T>(&mut self, items: &[T], item: impl Fn(&mut Self, &T));
}

impl Writer for BytesMut {
    fn put_name(&mut self, name: &[u8]) {
        self.put_u8(u8::try_from(name.len()).expect("names are checked"));
        self.put_slice(name);
    }

    fn put_key(&mut self, key: &[u8]) {
        self.put_u16_le(u16::try_from(key.len()).expect("keys and bounds are checked"));
        self.put_slice(key);
    }

    fn put_value(&mut self, value: &[u8]) {
        self.put_u32_le(u32::try_from(value.len()).expect("values are checked"));
        self.put_slice(value);
    }

    fn put_list<T>(&mut self, items: &[T], item: impl Fn(&mut Self, &T)) {
        self.put_u32_le(u32::try_from(items.len()).expect("lists are limited"));
        items.iter().for_each(|each| item(self, each));
    }
}

#[cfg(test)]
mod tests;
