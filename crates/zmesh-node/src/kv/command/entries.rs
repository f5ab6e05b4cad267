//! The query that reads several keys at one revision.
//!
//! ```text
//! query  15 | as of u64, 0 now | at least u64 | revision u64, 0 now | count u32 | key...  ENTRIES
//! ```
//!
//! The response is an [annotated](super::Annotated) page of the keys that exist, in the order of
//! the query. If the page is full, its next key is the first existing one that it lacks.
//!
//! Pure. See the [parent module](super) for the encoding of lengths and numbers.

use bytes::{BufMut, Bytes, BytesMut};

use super::{InvalidCommand, PAGE_LIMIT_MAX, check_key};
use crate::codec::{Reader, Writer};

/// Maximum keys per query.
pub const KEYS_MAX: usize = PAGE_LIMIT_MAX as usize;

/// The parameters of an entries query.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct EntriesQuery {
    /// As in [`Annotated::query`](super::Annotated::query).
    pub as_of: u64,
    /// As in [`Query::AtLeast`](super::Query::AtLeast).
    pub at_least: u64,
    /// The revision at which to read, or 0 for the current one.
    pub revision: u64,
    pub keys: Vec<Bytes>,
}

impl EntriesQuery {
    pub(super) fn check(&self) -> Result<(), InvalidCommand> {
        if self.keys.len() > KEYS_MAX {
            return Err(InvalidCommand::TooMany);
        }
        self.keys.iter().try_for_each(check_key)
    }

    pub(super) fn write(&self, out: &mut BytesMut) {
        out.reserve(3 * 8 + 4 + self.keys.iter().map(|key| 2 + key.len()).sum::<usize>());
        for number in [self.as_of, self.at_least, self.revision] {
            out.put_u64_le(number);
        }
        out.put_list(&self.keys, |out, key| out.put_key(key));
    }

    pub(super) fn read(mut input: Bytes) -> Result<Self, InvalidCommand> {
        let (as_of, at_least, revision) = (input.u64()?, input.u64()?, input.u64()?);
        // Checked first, because a decoded key may take many times its size on the wire.
        let count = input.u32()?;
        if count > PAGE_LIMIT_MAX {
            return Err(InvalidCommand::TooMany);
        }
        let keys = (0..count).map(|_| input.key()).collect::<Result<_, _>>()?;
        input.end()?;
        let query = Self { as_of, at_least, revision, keys };
        query.check().map(|()| query)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_complete_query_within_the_limits_is_decoded() {
        let encoded = |keys: Vec<Bytes>| {
            let (query, mut out) =
                (EntriesQuery { as_of: 1, at_least: 2, revision: 3, keys }, BytesMut::new());
            query.write(&mut out);
            (query, out.freeze())
        };
        let (query, bytes) = encoded(vec!["a".into(), "bc".into()]);
        assert_eq!(EntriesQuery::read(bytes.clone()), Ok(query));
        for end in 0..bytes.len() {
            assert_eq!(EntriesQuery::read(bytes.slice(..end)), Err(InvalidCommand::Truncated));
        }
        assert_eq!(EntriesQuery::read(encoded(vec![Bytes::new()]).1), Err(InvalidCommand::Key));
        let (_, too_many) = encoded(vec!["a".into(); KEYS_MAX + 1]);
        assert_eq!(EntriesQuery::read(too_many), Err(InvalidCommand::TooMany));
    }
}
