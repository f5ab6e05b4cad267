//! Independent operations of one client that travel in one request, and their answers.
//!
//! ```text
//! merged   31 | (length u32 | part)*          of feature level 5
//! ```
//!
//! A part is a numbered [submission](super::submission) or a query, or the answer to the one in the
//! same place. An answer that is empty or missing means that the operation had no effect, and must be
//! sent alone. So whatever is unusual about an operation, such as a denial, needs no form here.
//!
//! Pure. Numbers are little endian.

use bytes::{BufMut, Bytes};

use super::stamp::Stamp;

/// The first byte. No submission and no other query of the store starts with it.
pub const TAG: u8 = 31;
/// The number of parts that are read. They are run without a break, so this bounds a turn.
pub const PARTS_MAX: usize = 256;
/// The size up to which a request is filled. Answers end when they reach it.
pub const BYTES_MAX: usize = zmesh_base::memory::SMALL_BYTES_MAX;
/// The size of a part without its content.
pub const PART_BYTES: usize = size_of::<u32>();

/// The answer to a command that was applied, in place of a response that does not fit. Submitting
/// the command again returns that.
pub const WITHHELD: &[u8] = &[2];

/// A list of parts that is being written.
#[derive(Debug)]
pub struct MergedWriter(Vec<u8>);

impl MergedWriter {
    /// Starts a list that is expected to have about this many bytes.
    pub fn with_capacity(bytes: usize) -> Self {
        let mut out = Vec::with_capacity(bytes);
        out.push(TAG);
        Self(out)
    }

    /// Adds a part.
    #[inline]
    pub fn push(&mut self, part: &[u8]) {
        self.push_pieces([part]);
    }

    /// Adds the part that consists of these pieces.
    #[inline]
    pub fn push_pieces<const COUNT: usize>(&mut self, pieces: [&[u8]; COUNT]) {
        let bytes: usize = pieces.iter().map(|piece| piece.len()).sum();
        self.0.put_u32_le(u32::try_from(bytes).unwrap_or(u32::MAX));
        pieces.into_iter().for_each(|piece| self.0.extend_from_slice(piece));
    }

    /// Whether a part of this size keeps the list within [`BYTES_MAX`].
    #[inline]
    pub fn fits(&self, bytes: usize) -> bool {
        self.0.len() + PART_BYTES + bytes <= BYTES_MAX
    }

    /// Returns the encoded list.
    pub fn finish(self) -> Bytes {
        self.0.into()
    }
}

/// The parts of a list, up to the first that is cut short, or `None` if the bytes are no list.
#[inline]
pub fn parts(bytes: &[u8]) -> Option<impl Iterator<Item = &[u8]> + Clone> {
    let mut rest = bytes.strip_prefix(&[TAG])?;
    let next = move || {
        let (length, after) = rest.split_first_chunk()?;
        let (part, after) = after.split_at_checked(u32::from_le_bytes(*length) as usize)?;
        rest = after;
        Some(part)
    };
    Some(std::iter::from_fn(next).take(PARTS_MAX))
}

/// Like [`parts`], for a log entry, which may have a stamp.
#[inline]
pub fn submissions(entry: &[u8]) -> Option<impl Iterator<Item = &[u8]> + Clone> {
    parts(Stamp::split(entry).map_or(entry, |(_, rest)| rest))
}

/// Replaces each part of a list, or returns `None` if the bytes are no list.
pub fn map(bytes: &Bytes, mut replace: impl FnMut(Bytes) -> Bytes) -> Option<Bytes> {
    let parts = parts(bytes)?;
    let mut out = MergedWriter::with_capacity(bytes.len());
    parts.for_each(|part| out.push(&replace(bytes.slice_ref(part))));
    Some(out.finish())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn list_ends_at_a_cut_part_or_at_its_limit() {
        let mut out = MergedWriter::with_capacity(0);
        out.push(b"a");
        out.push(b"");
        out.push_pieces([b"b", b"c"]);
        let bytes = out.finish();
        assert_eq!(bytes, b"\x1f\x01\0\0\0a\0\0\0\0\x02\0\0\0bc"[..]);
        assert!(parts(&bytes).unwrap().eq([&b"a"[..], b"", b"bc"]));
        assert!(parts(&bytes[..bytes.len() - 1]).unwrap().eq([&b"a"[..], b""]));
        assert!(parts(&bytes[1..]).is_none());
        let long = [&[TAG][..], &[0; 2 * PART_BYTES * PARTS_MAX]].concat();
        assert_eq!(parts(&long).unwrap().count(), PARTS_MAX);
    }
}
