//! The owner that a leader attaches to the submissions of a caller whose rights are restricted.
//!
//! ```text
//! owned     9 | owner u64 | submission                    of feature level 4; it follows the stamp
//! inquiry   session u64 | serial u64 | owner u64
//! ```
//!
//! An owner is a hash of the caller's name. Without one, the owner is 0.
//!
//! Pure. Numbers are little endian.

use bytes::Bytes;

use super::stamp::Stamp;

/// The size of an owner before a submission.
pub const PREFIX_BYTES: usize = 9;

const OWNED: u8 = 9;
const ID_BYTES: usize = 16;

/// The bytes that precede a submission of `owner`.
#[inline]
pub fn prefix(owner: u64) -> [u8; PREFIX_BYTES] {
    let mut prefix = [OWNED; PREFIX_BYTES];
    prefix[1..].copy_from_slice(&owner.to_le_bytes());
    prefix
}

/// Separates the owner, if there is one, from a log entry. The submission has no stamp.
#[inline]
pub fn detach(entry: &Bytes) -> (Option<u64>, Bytes) {
    let (owner, rest) = split(entry);
    (owner, entry.slice(entry.len() - rest.len()..))
}

/// Like [`detach`], without sharing the entry.
#[inline]
pub fn split(entry: &[u8]) -> (Option<u64>, &[u8]) {
    let entry = Stamp::split(entry).map_or(entry, |(_, rest)| rest);
    match entry.split_first_chunk::<PREFIX_BYTES>() {
        Some((&[OWNED, ref owner @ ..], rest)) => (Some(u64::from_le_bytes(*owner)), rest),
        Some(_) | None => (None, entry),
    }
}

/// Adds an owner to the id of a command. The result is empty, and so malformed, if the id is.
pub fn attach_to_inquiry(owner: u64, id: &[u8]) -> Bytes {
    if id.len() == ID_BYTES { [id, &owner.to_le_bytes()].concat().into() } else { Bytes::new() }
}

/// The owner in what follows the id of an inquiry.
#[inline]
pub fn of_inquiry(rest: &[u8]) -> u64 {
    rest.try_into().map_or(0, u64::from_le_bytes)
}
