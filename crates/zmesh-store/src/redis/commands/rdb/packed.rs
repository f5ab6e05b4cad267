//! Redis's compact sequences, each of which is one string of a payload. Their integers are decoded
//! to decimal text.
//!
//! ```text
//! intset     width u32 | count u32 | integers
//! listpack   bytes u32 | count u16 | each: encoding, data, size of both | 0xff
//! ziplist    bytes u32 | last offset u32 | count u16 | each: previous size, encoding, data | 0xff
//! ```
//!
//! Pure.

use bytes::{BufMut, Bytes};

use super::super::super::reply::{Answer, require};
use super::scalars::{BAD, RdbInput, decimal};

const END: u8 = 0xff;
/// The count of a sequence that may be longer.
const MANY: u16 = u16::MAX;

pub(super) fn intset(input: &mut RdbInput<'_>) -> Answer<Vec<Bytes>> {
    let mut set = input.nested()?;
    let width = u32::from_le_bytes(set.array()?);
    let count = u32::from_le_bytes(set.array()?);
    require(matches!(width, 2 | 4 | 8), BAD)?;
    let members = (0..count).map(|_| set.count_item(0).and_then(|()| set.decimal(width.into())));
    let members = members.collect::<Answer<_>>()?;
    require(set.is_empty(), BAD).map(|()| members)
}

pub(super) fn listpack(input: &mut RdbInput<'_>) -> Answer<Vec<Bytes>> {
    sequence(input, 4, |input, first| {
        let string = |input: &mut RdbInput<'_>, header: u64, length: u64| -> Answer<_> {
            Ok((input.take(length)?, header + length))
        };
        let (item, size) = match first {
            0..0x80 => (decimal(first.into()), 1),
            0x80..0xc0 => string(input, 1, (first & 0x3f).into())?,
            // The shifts extend the sign of 13 bits.
            0xc0..0xe0 => {
                (decimal((i16::from_be_bytes([first, input.byte()?]) << 3 >> 3).into()), 2)
            }
            0xe0..0xf0 => {
                let length = u16::from_be_bytes([first & 0x0f, input.byte()?]);
                string(input, 2, length.into())?
            }
            0xf0 => {
                let length = u32::from_le_bytes(input.array()?);
                string(input, 5, length.into())?
            }
            0xf1..=0xf4 => {
                let width = [2, 3, 4, 8][usize::from(first - 0xf1)];
                (input.decimal(width)?, 1 + width)
            }
            _ => return Err(BAD),
        };
        // Earlier releases of Redis begin a few sizes with a zero byte.
        let padding = u64::from(input.byte()? == 0);
        input.take(size_width(size) - 1 + padding).map(|_| item)
    })
}

pub(super) fn ziplist(input: &mut RdbInput<'_>) -> Answer<Vec<Bytes>> {
    sequence(input, 8, |input, previous_size| {
        input.take(if previous_size == 0xfe { 4 } else { 0 })?;
        let length = match input.byte()? {
            first @ 0..0x40 => first.into(),
            first @ 0x40..0x80 => u16::from_be_bytes([first & 0x3f, input.byte()?]).into(),
            0x80 => u32::from_be_bytes(input.array()?).into(),
            0xfe => return input.decimal(1),
            0xc0 => return input.decimal(2),
            0xf0 => return input.decimal(3),
            0xd0 => return input.decimal(4),
            0xe0 => return input.decimal(8),
            first @ 0xf1..=0xfd => return Ok(decimal((first - 0xf1).into())),
            _ => return Err(BAD),
        };
        input.take(length)
    })
}

/// Reads a sequence whose count follows `header` bytes. `item` is given an item's first byte.
fn sequence(
    input: &mut RdbInput<'_>,
    header: u64,
    item: fn(&mut RdbInput<'_>, u8) -> Answer<Bytes>,
) -> Answer<Vec<Bytes>> {
    let mut input = input.nested()?;
    let mut items = Vec::new();
    input.take(header)?;
    let count = u16::from_le_bytes(input.array()?);
    while let Some(first) = Some(input.byte()?).filter(|first| *first != END) {
        input.count_item(0)?;
        items.push(item(&mut input, first)?);
    }
    require(input.is_empty() && (count == MANY || items.len() == usize::from(count)), BAD)?;
    Ok(items)
}

/// The number of bytes, of 7 bits each, in which a listpack repeats the size of an item.
fn size_width(size: u64) -> u64 {
    u64::from(size.max(1).ilog2() / 7 + 1)
}

/// A listpack that is being written.
#[derive(Default)]
pub(super) struct Listpack {
    items: Vec<u8>,
    count: u16,
}

impl Listpack {
    pub(super) fn put_integer(&mut self, number: i64) {
        match u8::try_from(number) {
            Ok(small @ 0..0x80) => self.put(&[small], &[]),
            _ => self.put(&[0xf4], &number.to_le_bytes()),
        }
    }

    pub(super) fn put_string(&mut self, string: &[u8]) {
        let [a, b, c, d, ..] = (string.len() as u64).to_le_bytes();
        match string.len() {
            0..0x40 => self.put(&[0x80 | a], string),
            0x40..0x1000 => self.put(&[0xe0 | b, a], string),
            _ => self.put(&[0xf0, a, b, c, d], string),
        }
    }

    fn put(&mut self, encoding: &[u8], data: &[u8]) {
        self.items.extend_from_slice(encoding);
        self.items.extend_from_slice(data);
        let size = (encoding.len() + data.len()) as u64;
        // The size is read backwards, so the high bit means that more bytes precede.
        for (at, shift) in (0..size_width(size)).rev().enumerate() {
            self.items.put_uint(size >> (7 * shift) & 0x7f | u64::from(at > 0) << 7, 1);
        }
        self.count = self.count.saturating_add(1);
    }

    pub(super) fn finish(self) -> Vec<u8> {
        let bytes = (self.items.len() as u64 + 7).to_le_bytes();
        [&bytes[..4], &self.count.to_le_bytes(), &self.items, &[END]].concat()
    }
}
