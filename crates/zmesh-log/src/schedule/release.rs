//! The commands in which the leader repeats scheduled records: to append or to relocate them.
//!
//! ```text
//! part      topic | id u64 | 0 u64 | bytes u32 | item...
//! ```
//!
//! A part is that of a relocation, with the index 0, which no index point has. In a relocation, such
//! a part moves pending records. In a release, it appends them to the topic, all or none.
//!
//! Pure; decoding never panics and copies nothing.

use bytes::{BufMut, Bytes, BytesMut};

use crate::log::batch::Batch;
use crate::log::name::put_name;

/// The index that marks a part with scheduled records.
pub(crate) const SCHEDULED: u64 = 0;

/// Encodes a part with these items, if there are any.
pub(crate) fn put_part(out: &mut BytesMut, topic: &[u8], id: u64, items: &[Batch]) {
    let bytes: usize = items.iter().map(Batch::encoded_bytes).sum();
    if bytes > 0 {
        put_name(out, topic);
        out.put_u64_le(id);
        out.put_u64_le(SCHEDULED);
        out.put_u32_le(u32::try_from(bytes).expect("a part is bounded"));
        items.iter().for_each(|item| item.put(out));
    }
}

/// Decodes the items of a part up to the first invalid one, each with the bytes that follow it.
pub(crate) fn items(mut input: Bytes) -> impl Iterator<Item = (Batch, usize)> {
    std::iter::from_fn(move || {
        let (item, rest) = Batch::peek(&input).filter(|(item, _)| item.count == 1)?;
        input = rest;
        Some((item, input.len()))
    })
}

/// The batches that the items of a part become when they are appended at the offset `first`.
pub(crate) fn batches(part: Bytes, first: u64) -> Vec<Batch> {
    items(part).zip(first..u64::MAX).map(|((item, _), base)| Batch { base, ..item }).collect()
}
