//! The type and expiry of a key, and how a response carries them.
//!
//! Only a [logical](crate::kv::table::Logical) query returns them. Others see the rows that keys
//! are stored in, on which the dumps, mirrors and Redis ports of earlier releases depend.
//!
//! Pure.

use std::time::Duration;

use bytes::{Bytes, BytesMut};

use super::Kind;
use crate::codec::{Encoding, Malformed, NonDefault, Row, Wire};

/// The prefix of the rows that hold collections and expiry times, and of [`DATABASES`].
pub const RESERVED: &[u8] = b"\xffredis/";

/// The prefix of the keys of the Redis databases other than 0. They are ordinary keys, and sort
/// after all [internal](is_internal) rows.
pub const DATABASES: &[u8] = b"\xffredis/~db";

/// Whether a name is that of a row which is not a key.
#[inline]
pub fn is_internal(name: &[u8]) -> bool {
    // The first byte behind the prefix almost always decides.
    name.starts_with(RESERVED)
        && (name.get(RESERVED.len()) < DATABASES.get(RESERVED.len()) || name < DATABASES)
}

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
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq, Wire)]
pub struct LogTime {
    /// Milliseconds since the Unix epoch, or 0 while the store has no clock.
    pub now: u64,
    /// How far `now` is ahead of the wall clocks, because they were set back.
    pub ahead: u64,
}

/// The stored attributes of the entry at `position` in a response.
#[allow(missing_docs, reason = "described by `Attributes`")]
#[derive(Clone, Copy, Debug, Eq, PartialEq, Wire)]
pub struct Annotation {
    pub position: u32,
    pub kind: Kind,
    /// In log time.
    #[wire(with = NonDefault)]
    pub expiry: Option<u64>,
    pub length: u64,
}

/// What precedes the response to a logical query, if there is anything to add to it.
#[derive(Clone, Debug, Default, Eq, PartialEq, Wire)]
#[wire(tag = 12)]
pub struct Annotations {
    /// When the query ran.
    pub time: LogTime,
    /// In order of position. Strings without an expiry have none.
    pub entries: Vec<Annotation>,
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
}

impl Annotations {
    /// Encodes the annotations, and then the response to the query `R`.
    pub fn attach<R: Row>(&self, response: &R::Response) -> Bytes {
        let mut out = BytesMut::with_capacity(self.size() + R::Reply::size(response));
        self.write(&mut out);
        R::Reply::write(response, &mut out);
        out.freeze()
    }

    /// Removes the annotations from the front of a response. Without any, the time is unknown.
    ///
    /// # Errors
    ///
    /// They are truncated or invalid.
    pub fn detach(response: &mut Bytes) -> Result<Self, Malformed> {
        if response.starts_with(&[12]) { Self::read(response) } else { Ok(Self::default()) }
    }

    /// The attributes of the first `count` entries. `wall` supplies the time if the store has no
    /// clock.
    pub fn attributes(&self, count: usize, wall: impl Fn() -> u64) -> Vec<Attributes> {
        let mut all = vec![Attributes::default(); count];
        for &Annotation { position, kind, expiry, length } in &self.entries {
            let Some(place) = all.get_mut(position as usize) else { continue };
            let now = if self.time.now == 0 { wall() } else { self.time.now };
            let ttl = expiry.map(|expiry| Duration::from_millis(expiry.saturating_sub(now)));
            let expires_at = expiry.map(|expiry| self.time.to_wall(expiry));
            *place = Attributes { kind, length, ttl, expires_at };
        }
        all
    }
}
