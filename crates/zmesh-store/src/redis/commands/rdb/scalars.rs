//! The numbers, strings and lists of an RDB payload.
//!
//! ```text
//! number   00nnnnnn | 01nnnnnn nnnnnnnn | 0x80 u32 | 0x81 u64, all big-endian
//! string   number, bytes | 0xc0 i8 | 0xc1 i16 | 0xc2 i32 | 0xc3 number, number, LZF data
//! ```
//!
//! Pure.

use bytes::{BufMut, Bytes};

use super::super::super::reply::{Answer, Error, require};
use crate::draft::STEP;

pub(super) const BAD: Error = Error::new("ERR Bad data format");
/// The work of decoding an item. It exceeds the memory that the item occupies.
const ITEM: usize = 2 * STEP;

/// Counts work, and returns whether decoding may continue.
pub(in super::super) type Spend<'a> = &'a dyn Fn(usize) -> bool;

/// The bytes that remain to be decoded.
pub(super) struct RdbInput<'a> {
    rest: Bytes,
    spend: Spend<'a>,
}

impl<'a> RdbInput<'a> {
    pub(super) fn new(rest: Bytes, spend: Spend<'a>) -> Self {
        Self { rest, spend }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.rest.is_empty()
    }

    /// Counts an item that allocates this many bytes.
    pub(super) fn count_item(&self, bytes: usize) -> Answer<()> {
        require((self.spend)(ITEM.saturating_add(bytes)), BAD)
    }

    pub(super) fn take(&mut self, count: u64) -> Answer<Bytes> {
        let count = usize::try_from(count).ok().filter(|count| *count <= self.rest.len());
        Ok(self.rest.split_to(count.ok_or(BAD)?))
    }

    pub(super) fn array<const COUNT: usize>(&mut self) -> Answer<[u8; COUNT]> {
        self.take(COUNT as u64)?.first_chunk().copied().ok_or(BAD)
    }

    pub(super) fn byte(&mut self) -> Answer<u8> {
        self.array().map(|[byte]| byte)
    }

    /// Reads a little-endian signed integer of 1 to 8 bytes, as decimal text.
    pub(super) fn decimal(&mut self, width: u64) -> Answer<Bytes> {
        let bytes = self.take(width)?;
        let sign = if bytes.last().is_some_and(|high| *high >= 0x80) { -1 } else { 0 };
        Ok(decimal(bytes.iter().rfold(sign, |number, byte| number << 8 | i64::from(*byte))))
    }

    pub(super) fn number(&mut self) -> Answer<u64> {
        self.byte().and_then(|first| self.number_after(first))
    }

    fn number_after(&mut self, first: u8) -> Answer<u64> {
        Ok(match first {
            0..0x40 => first.into(),
            0x40..0x80 => u16::from_be_bytes([first & 0x3f, self.byte()?]).into(),
            0x80 => u32::from_be_bytes(self.array()?).into(),
            0x81 => u64::from_be_bytes(self.array()?),
            _ => return Err(BAD),
        })
    }

    pub(super) fn string(&mut self) -> Answer<Bytes> {
        match self.byte()? {
            first @ 0xc0..=0xc2 => self.decimal(1 << (first & 3)),
            0xc3 => {
                let stored = self.number()?;
                let length = self.number()?;
                let length = usize::try_from(length).unwrap_or(usize::MAX);
                self.count_item(length)?;
                decompressed(&self.take(stored)?, length).ok_or(BAD)
            }
            first => self.number_after(first).and_then(|length| self.take(length)),
        }
    }

    /// Reads a string that has a structure of its own.
    pub(super) fn nested(&mut self) -> Answer<Self> {
        Ok(Self { rest: self.string()?, spend: self.spend })
    }

    /// Reads a count followed by that many items.
    pub(super) fn list<T>(
        &mut self,
        mut item: impl FnMut(&mut Self) -> Answer<T>,
    ) -> Answer<Vec<T>> {
        (0..self.number()?).map(|_| self.count_item(0).and_then(|()| item(self))).collect()
    }
}

pub(super) fn decimal(number: i64) -> Bytes {
    number.to_string().into()
}

/// Expands LZF data, which must yield exactly `length` bytes.
fn decompressed(mut data: &[u8], length: usize) -> Option<Bytes> {
    let mut out = Vec::with_capacity(length);
    while let Some(control) = data.split_off_first().map(|byte| usize::from(*byte)) {
        if control < 32 {
            out.extend_from_slice(data.split_off(..=control)?);
        } else {
            let more = if control >> 5 == 7 { *data.split_off_first()? } else { 0 };
            let distance = ((control & 31) << 8 | usize::from(*data.split_off_first()?)) + 1;
            // The source may overlap the bytes that are being written.
            for at in
                (out.len().checked_sub(distance)?..).take((control >> 5) + usize::from(more) + 2)
            {
                out.push(out[at]);
            }
        }
        if out.len() > length {
            return None;
        }
    }
    (out.len() == length).then(|| out.into())
}

/// Writes what [`RdbInput`] reads, without compression.
pub(super) trait Output: BufMut + Sized {
    fn put_number(&mut self, number: u64) {
        let (mark, width) = match number {
            0..0x40 => (None, 1),
            0x40..0x4000 => return self.put_uint(0x4000 | number, 2),
            0x4000..=0xffff_ffff => (Some(0x80), 4),
            _ => (Some(0x81), 8),
        };
        self.put_slice(mark.as_slice());
        self.put_uint(number, width);
    }

    fn put_string(&mut self, string: &[u8]) {
        self.put_number(string.len() as u64);
        self.put_slice(string);
    }

    fn put_counted<T>(&mut self, items: &[T], mut put: impl FnMut(&mut Self, &T)) {
        self.put_number(items.len() as u64);
        items.iter().for_each(|item| put(self, item));
    }
}

impl Output for Vec<u8> {}
