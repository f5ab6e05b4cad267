//! The rows in which keys are stored. The state machine, dumps and mirrors share this layout.
//!
//! The store is a sorted, versioned map of rows. A string is the row with its own name. Everything
//! else is under the reserved prefix `\xffredis/`:
//!
//! ```text
//! e | id              the elements of a small collection, see `layout/pack.rs`
//! e | id | part       an element of a collection, or a chunk of a large string
//! g | id              garbage: a deleted collection whose elements are still to be reclaimed
//! h | key             the header of a collection, or of a string that expires or has chunks:
//!                     kind u8 | expiry u64, 0 none | id u64 | length u64 | head u64
//!                     and for a list with gaps: | gaps u64, which its stored length includes
//! o | ...             the outbox and feeds, see `rows/outbox.rs`
//! r | id | part       a trim: the elements from this part up to the part in the value, exclusive,
//!                     are deleted and still to be reclaimed
//! s | name            a cached script: loaded u8 | source
//! t | expiry | key    an index of expiry times, which feature level 3 maintains
//! u                   the messages of the last script or transaction, see `redis/messages.rs`
//! v | number u32      a part of the keyspace notifications of the last revision that had any
//! w                   the setting `notify-keyspace-events`
//! x                   the setting `work-limit`
//! y                   present while the setting `flush-keeps-older-keys` is on
//! ```
//!
//! The key `k` of the Redis database 1 is the key `\xffredis/~db1/k`, and so on. Those of database 0
//! have no prefix.
//!
//! Numbers in row names are big endian, so that they sort numerically. The Redis commands of each
//! type define its parts. Clients of earlier releases can write these rows, so they may be corrupt.
//! That may cause wrong replies, but never a panic.
//!
//! Pure. Invariants: a collection's header takes precedence over a string row of the same name.
//! Every change to a collection rewrites its header, except for changes to the consumer groups of a
//! stream. Trims are disjoint, and no element is written inside one.

mod chunks;
mod pack;

use bytes::{BufMut, Bytes};
pub(crate) use chunks::{CHUNK_BYTES, CHUNKED_BYTES_MIN, chunk_row, read_chunks};
pub use pack::Pack;
use zmesh_commands::internals::*;

use crate::codec::{Malformed, Reader};
use crate::kv::command::edit::CollectionShape;
use crate::kv::command::{
    DATABASES, KEY_BYTES_MAX, KeyRange, Kind, RESERVED, VALUE_BYTES_MAX, is_internal,
};

pub const ELEMENTS: &[u8] = b"\xffredis/e";
pub const GARBAGE: &[u8] = b"\xffredis/g";
pub const HEADERS: &[u8] = b"\xffredis/h";
pub const TRIMS: &[u8] = b"\xffredis/r";
pub const SCRIPTS: &[u8] = b"\xffredis/s";
pub const EXPIRIES: &[u8] = b"\xffredis/t";
pub const MESSAGES: &[u8] = b"\xffredis/u";
pub const NOTIFICATIONS: &[u8] = b"\xffredis/v";
pub const NOTIFIED: &[u8] = b"\xffredis/w";
pub(crate) const WORK_LIMIT: &[u8] = b"\xffredis/x";
pub(crate) const KEEPS_OLDER_KEYS: &[u8] = b"\xffredis/y";

/// The size of a header's value.
pub const HEADER_BYTES: usize = 1 + 4 * size_of::<u64>();
/// Where the part starts in the row of an element.
pub const PART_START: usize = ELEMENTS.len() + size_of::<u64>();
/// What an entry of a sorted set's score index counts against the store's limit besides its name, from
/// feature level 5 on.
pub const SCORE_OVERHEAD: usize = 24;

/// The longest row name: the longest key or part, behind a prefix and an id.
pub const ROW_BYTES_MAX: usize = ELEMENTS.len() + size_of::<u64>() + KEY_BYTES_MAX;
/// From feature level 5 on, the name of an element or a trim may use what its value leaves of this.
pub(crate) const LONG_ROW_BYTES_MAX: usize = ROW_BYTES_MAX + VALUE_BYTES_MAX;
/// The head of a new list, from which it can grow in both directions.
pub const LIST_HEAD: u64 = 1 << 63;

/// The number of Redis databases, as in Redis.
pub const DATABASE_COUNT: u8 = 16;

/// What a row stores, by its name.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Row<'a> {
    String {
        key: &'a [u8],
    },
    Header {
        key: &'a [u8],
    },
    Element {
        id: u64,
        part: &'a [u8],
    },
    Trim {
        id: u64,
        start: &'a [u8],
    },
    /// Bookkeeping that belongs to no key, including the header of a staged collection.
    Other,
}

/// The type, expiry and size of a key.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct Header {
    pub kind: Kind,
    /// In log time.
    pub expiry: Option<u64>,
    /// Identifies the elements. It is 0 for a string without chunks.
    pub id: u64,
    /// The number of elements, or the bytes of a string with chunks.
    pub length: usize,
    /// The number of the first element of a list.
    pub head: u64,
    /// The unused numbers between the first and the last element of a list.
    pub gaps: usize,
}

impl<'a> Row<'a> {
    pub fn of(name: &'a [u8]) -> Self {
        if !is_internal(name) {
            return Self::String { key: name };
        }
        let Some((tag, rest)) = name[RESERVED.len()..].split_first() else { return Self::Other };
        match (tag, rest.split_first_chunk().map(|(id, part)| (u64::from_be_bytes(*id), part))) {
            (b'h', _) if !is_internal(rest) => Self::Header { key: rest },
            (b'e', Some((id, part))) => Self::Element { id, part },
            (b'r', Some((id, start))) => Self::Trim { id, start },
            _ => Self::Other,
        }
    }

    /// The key whose value or header this is.
    pub fn key(self) -> Option<&'a [u8]> {
        match self {
            Self::String { key } | Self::Header { key } => Some(key),
            Self::Element { .. } | Self::Trim { .. } | Self::Other => None,
        }
    }
}

impl Header {
    pub fn decode(mut value: &[u8]) -> Result<Self, Malformed> {
        let kind = Kind::from_number(value.u8()?)?;
        let expiry = Some(value.u64()?).filter(|it| *it > 0);
        let id = value.u64()?;
        let span = u32::try_from(value.u64()?).map_err(|_| Malformed)? as usize;
        let head = value.u64()?;
        let gaps = value.first_chunk().filter(|_| kind == Kind::List).copied();
        let gaps = gaps.and_then(|it| usize::try_from(u64::from_le_bytes(it)).ok());
        let gaps = gaps.filter(|gaps| *gaps < span).unwrap_or(0);
        Ok(Self { kind, expiry, id, length: span - gaps, head, gaps })
    }

    pub fn encode(&self) -> Bytes {
        self.with_encoding(Bytes::copy_from_slice)
    }

    /// Passes on the encoding, which is on the stack.
    #[inline]
    pub(crate) fn with_encoding<T>(&self, take: impl FnOnce(&[u8]) -> T) -> T {
        let mut array = [0; HEADER_BYTES + size_of::<u64>()];
        let mut out = &mut array[..];
        let span = self.span() as u64;
        let gaps = self.gaps as u64;
        out.put_u8(self.kind as u8);
        for number in [self.expiry.unwrap_or(0), self.id, span, self.head, gaps] {
            out.put_u64_le(number);
        }
        take(if self.gaps == 0 { &array[..HEADER_BYTES] } else { &array })
    }

    /// The length with the gaps. It is stored as the length, so that the dumps of releases that know
    /// no gaps still have every element.
    pub const fn span(&self) -> usize {
        self.length + self.gaps
    }

    pub fn is_collection(&self) -> bool {
        self.kind != Kind::String
    }

    /// Whether the value of the string is in chunks, provided that its own row is empty.
    pub(crate) fn has_chunks(&self) -> bool {
        self.kind == Kind::String && self.length > 0
    }

    /// What a copy needs besides the elements. Its store counts the gaps.
    pub fn shape(&self) -> CollectionShape {
        CollectionShape { kind: self.kind, length: self.span() as u64, head: self.head }
    }
}

/// The store's name for a key of a Redis database.
pub fn stored_key(database: u8, key: &[u8]) -> Bytes {
    match database {
        0 => Bytes::copy_from_slice(key),
        _ => [DATABASES, database.to_string().as_bytes(), b"/", key].concat().into(),
    }
}

/// Reverses [`stored_key`], or returns `None` if the name belongs to no database.
pub fn split_key(name: &[u8]) -> Option<(u8, &[u8])> {
    if !name.starts_with(RESERVED) {
        return Some((0, name));
    }
    let (database, key) = match name.strip_prefix(DATABASES)? {
        [digit @ b'1'..=b'9', b'/', key @ ..] => (digit - b'0', key),
        [b'1', digit @ b'0'..=b'9', b'/', key @ ..] => (10 + (digit - b'0'), key),
        _ => return None,
    };
    (database < DATABASE_COUNT).then_some((database, key))
}

/// Passes on the name that consists of these pieces. One of a usual length is joined on the stack.
#[inline]
pub(crate) fn with_name<T, const COUNT: usize>(
    pieces: [&[u8]; COUNT],
    take: impl FnOnce(&[u8]) -> T,
) -> T {
    let mut short = [0; 96];
    let long = &mut Vec::new();
    let bytes = pieces.iter().map(|piece| piece.len()).sum();
    let name = if let Some(name) = short.get_mut(..bytes) {
        pieces.into_iter().fold(0, |at, piece| {
            name[at..at + piece.len()].copy_from_slice(piece);
            at + piece.len()
        });
        name
    } else {
        *long = pieces.concat();
        long
    };
    take(name)
}

pub fn header_row(key: &[u8]) -> Bytes {
    [HEADERS, key].concat().into()
}

/// The name of an element's row or, with a partial `part`, the prefix of several.
pub fn element_row(id: u64, part: &[u8]) -> Bytes {
    element_row_of(id, &[part])
}

/// Like [`element_row`], for a part in several pieces.
pub(crate) fn element_row_of(id: u64, pieces: &[&[u8]]) -> Bytes {
    let bytes: usize = pieces.iter().map(|piece| piece.len()).sum();
    let mut row = Vec::with_capacity(ELEMENTS.len() + size_of::<u64>() + bytes);
    row.extend_from_slice(ELEMENTS);
    row.extend_from_slice(&id.to_be_bytes());
    pieces.iter().for_each(|piece| row.extend_from_slice(piece));
    row.into()
}

/// The name of a trim's row or, with an empty `start`, the prefix of a collection's trims.
pub fn trim_row(id: u64, start: &[u8]) -> Bytes {
    [TRIMS, &id.to_be_bytes(), start].concat().into()
}

/// The rows that hold the headers of the keys in a range.
pub fn header_rows(keys: &KeyRange) -> KeyRange {
    let end =
        if keys.end.is_empty() { KeyRange::prefix(HEADERS).end } else { header_row(&keys.end) };
    KeyRange::between(header_row(&keys.start), end)
}

/// The rows that hold the strings in a range: those before and those after the internal rows.
pub fn string_rows(keys: &KeyRange) -> [KeyRange; 2] {
    around(keys, KeyRange::between(RESERVED, DATABASES))
}

/// The parts of a range before and after `reserved`. Either may be empty.
pub(crate) fn around(keys: &KeyRange, reserved: KeyRange) -> [KeyRange; 2] {
    let end = if keys.end.is_empty() { &reserved.start } else { (&keys.end).min(&reserved.start) };
    let before = KeyRange::between(keys.start.clone(), end.clone());
    [before, KeyRange::between(reserved.end.max(keys.start.clone()), keys.end.clone())]
}

/// For a member of a sorted set, the part of its entry in the score index. A trim covers only that
/// entry, and deletes the member with it.
pub fn score_part(part: &[u8], value: &[u8]) -> Option<Vec<u8>> {
    let [b'm', _, _, _, _, member @ ..] = part else { return None };
    (value.len() == size_of::<u64>()).then(|| [b"s", value, member].concat())
}

/// Whether a row is an entry of a sorted set's score index.
#[inline]
pub(crate) fn is_score_row(name: &[u8]) -> bool {
    name.get(PART_START) == Some(&b's') && name.starts_with(ELEMENTS)
}

/// The part of a member of a hash, set or sorted set: `m | hash (4) | member`.
pub fn member_part(member: &[u8]) -> Vec<u8> {
    [b"m", &member_hash(member).to_be_bytes()[..], member].concat()
}

/// The number by which members are ordered.
pub(crate) fn member_hash(member: &[u8]) -> u32 {
    (mixed(crc32c::crc32c(member).into()) >> 32) as u32
}

/// A bit mixer that maps 0 to 0.
pub fn mixed(number: u64) -> u64 {
    let number = (number ^ number >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let number = (number ^ number >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
    number ^ number >> 31
}

/// Whether a row does not count as a key. A collection counts once, through its header.
pub(crate) fn is_inner(name: &[u8], value: &[u8]) -> bool {
    is_internal(name)
        && (!name.starts_with(HEADERS) || value.first() == Some(&(Kind::String as u8)))
}
