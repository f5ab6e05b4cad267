//! The type and expiry of a key, and the logical queries that return them.
//!
//! ```text
//! query       12 | as of u64, 0 now | query                         LOGICAL
//! response    12 | clock | count u32 | attributes... | response     if there is anything to add
//! clock       log time u64, 0 unknown | ahead u64
//! attributes  position of the entry u32 | kind u8 | expiry u64, 0 none | length u64
//! ```
//!
//! A query without this envelope sees the rows that keys are stored in, as it did in the releases
//! that had no envelope. Their dumps, mirrors and Redis ports depend on that.
//!
//! Pure. See the [parent module](super) for the encoding of lengths and numbers.

use std::time::Duration;

use bytes::{BufMut, Bytes, BytesMut};

use super::{InvalidResponse, Kind, Response};
use crate::codec::{Malformed, Reader, Writer};

/// The prefix of the rows that hold collections and expiry times, and of [`DATABASES`].
#[doc(hidden)]
pub const RESERVED: &[u8] = b"\xffredis/";

/// The prefix of the keys of the Redis databases other than 0. They are ordinary keys, and sort
/// after all [internal](is_internal) rows.
#[doc(hidden)]
pub const DATABASES: &[u8] = b"\xffredis/~db";

/// Whether a name is that of a row which is not a key.
#[doc(hidden)]
pub fn is_internal(name: &[u8]) -> bool {
    name.starts_with(RESERVED) && name < DATABASES
}

const LOGICAL: u8 = 12;

/// What a key has besides its [`Entry`](super::Entry).
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
#[non_exhaustive]
pub struct Attributes {
    /// The type.
    pub kind: Kind,
    /// The number of elements of a collection; 0 for a string.
    pub length: u64,
    /// The time until the key expires, if it has an expiry. A lease is not an expiry.
    pub ttl: Option<Duration>,
    /// When the key expires, in milliseconds since the Unix epoch.
    pub expires_at: Option<u64>,
}

/// A reading of the store's replicated clock.
#[doc(hidden)]
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct LogTime {
    /// Milliseconds since the Unix epoch, or 0 while the store has no clock.
    pub now: u64,
    /// How far `now` is ahead of the wall clocks, because they were set back.
    pub ahead: u64,
}

/// The stored attributes of the entry at `position` in a response.
#[doc(hidden)]
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Annotation {
    pub position: u32,
    pub kind: Kind,
    /// In log time.
    pub expiry: Option<u64>,
    pub length: u64,
}

/// The response to a logical query.
#[doc(hidden)]
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Annotated {
    pub time: LogTime,
    /// In order of position. Strings without an expiry have none.
    pub annotations: Vec<Annotation>,
    pub response: Response,
}

impl LogTime {
    /// Converts a log time to wall-clock time.
    pub const fn to_wall(self, time: u64) -> u64 {
        time.saturating_sub(self.ahead)
    }

    /// Converts a wall-clock time to log time.
    pub const fn to_log(self, time: u64) -> u64 {
        time.saturating_add(self.ahead)
    }

    /// Whether a key with this expiry, in log time, has expired.
    pub const fn is_past(self, expiry: u64) -> bool {
        expiry < self.now
    }

    pub(super) fn write(self, out: &mut BytesMut) {
        out.put_u64_le(self.now);
        out.put_u64_le(self.ahead);
    }

    pub(super) fn read(input: &mut Bytes) -> Result<Self, Malformed> {
        Ok(Self { now: input.u64()?, ahead: input.u64()? })
    }
}

#[doc(hidden)]
impl Annotated {
    /// Wraps an encoded query. Keys that expired before the log time `as_of` are absent from a past
    /// revision.
    pub fn query(as_of: u64, query: &[u8]) -> Bytes {
        [&[LOGICAL][..], &as_of.to_le_bytes(), query].concat().into()
    }

    /// Reverses [`query`](Self::query), or returns `None` if the query is not logical.
    pub fn split_query(query: &Bytes) -> Option<(u64, Bytes)> {
        let (as_of, _) = query.strip_prefix(&[LOGICAL])?.split_first_chunk()?;
        Some((u64::from_le_bytes(*as_of), query.slice(1 + as_of.len()..)))
    }

    pub fn encode(&self) -> Bytes {
        let has_next_page = matches!(&self.response, Response::Page(page) if page.next.is_some());
        if self.annotations.is_empty() && !has_next_page {
            return self.response.encode();
        }
        let mut out = BytesMut::new();
        out.put_u8(LOGICAL);
        self.time.write(&mut out);
        out.put_list(&self.annotations, |out, it| {
            out.put_u32_le(it.position);
            out.put_u8(it.kind as u8);
            out.put_u64_le(it.expiry.unwrap_or(0));
            out.put_u64_le(it.length);
        });
        self.response.write(&mut out);
        out.freeze()
    }

    pub fn decode(bytes: &Bytes) -> Result<Self, InvalidResponse> {
        if bytes.first() != Some(&LOGICAL) {
            let response = Response::decode(bytes)?;
            return Ok(Self { time: LogTime::default(), annotations: Vec::new(), response });
        }
        let mut input = bytes.slice(1..);
        let time = LogTime::read(&mut input)?;
        let annotations = input.list(|input| {
            let (position, kind) = (input.u32()?, Kind::from_number(input.u8()?)?);
            let expiry = Some(input.u64()?).filter(|expiry| *expiry > 0);
            Ok(Annotation { position, kind, expiry, length: input.u64()? })
        })?;
        Ok(Self { time, annotations, response: Response::decode(&input)? })
    }

    /// The attributes of the first `count` entries. `wall` supplies the time if the store has no
    /// clock.
    pub fn attributes(&self, count: usize, wall: impl Fn() -> u64) -> Vec<Attributes> {
        let mut all = vec![Attributes::default(); count];
        for &Annotation { position, kind, expiry, length } in &self.annotations {
            let Some(place) = all.get_mut(position as usize) else { continue };
            let now = if self.time.now == 0 { wall() } else { self.time.now };
            let ttl = expiry.map(|expiry| Duration::from_millis(expiry.saturating_sub(now)));
            let expires_at = expiry.map(|expiry| self.time.to_wall(expiry));
            *place = Attributes { kind, length, ttl, expires_at };
        }
        all
    }
}
