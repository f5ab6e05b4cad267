//! Large strings that are edited in place, such as bitmaps.
//!
//! The value of such a string is in element rows of a fixed size, so an edit rewrites only those
//! that it changes. The string's own row stays, with an empty value: it has the revision and the
//! lease, and is rewritten by every edit. Readers outside the state machine get it with the whole
//! value.
//!
//! Pure.

use std::ops::Range;

use bytes::Bytes;

use super::{Header, element_row_of};
use crate::kv::command::VALUE_BYTES_MAX;

pub(crate) const CHUNK_BYTES: usize = 2 << 10;
/// The size from which an edit divides a string. A HyperLogLog is smaller.
pub(crate) const CHUNKED_BYTES_MIN: usize = 32 << 10;

pub(crate) fn chunk_row(id: u64, number: usize) -> Bytes {
    element_row_of(id, &[b"b", &(number as u64).to_be_bytes()])
}

/// The bytes that a string has in a range, given a function that reads a row.
pub(crate) fn read_chunks<'a>(
    header: &Header,
    range: Range<usize>,
    read: impl Fn(&[u8]) -> Option<&'a [u8]>,
) -> Vec<u8> {
    let end = range.end.min(header.length).min(VALUE_BYTES_MAX);
    let start = range.start.min(end);
    let mut value = Vec::with_capacity(end.saturating_sub(range.start));
    while start + value.len() < end {
        let at = start + value.len();
        let skipped = at % CHUNK_BYTES;
        let chunk = read(&chunk_row(header.id, at / CHUNK_BYTES));
        let length = value.len() + (CHUNK_BYTES - skipped).min(end - at);
        value.extend_from_slice(chunk.and_then(|it| it.get(skipped..)).unwrap_or_default());
        value.resize(length, 0);
    }
    value
}
