//! Redis command batches, their outcomes, and their encoding.
//!
//! ```text
//! batch     10 | now u64 | seed u64 | mode u8 | transaction u8 | if so: numbered | list of words
//! mode      RESP3 + 2 * (0, or 1 + database)
//! outcome   11 | replies: words | numbered | end | published: list of words | lookups
//! lookups   hits u32 | misses u32
//! end       0 done | 1 writes | 2 again | 3 conflict | 4 error: value | 5 ms u64 | keys: words | words
//! words     list of values
//! numbered  list of: u64 | value
//! ```
//!
//! A list begins with its count (4 bytes), a value with its length (4 bytes). An outcome with
//! nothing published and no lookups stops after its end. Pure.

use bytes::{BufMut, Bytes, BytesMut};

use super::reply::Error;
use crate::codec::{Malformed, Reader, Writer};
use crate::kv::layout::DATABASE_COUNT;

/// The first byte of a batch, as a command and as a query.
pub(crate) const BATCH: u8 = 10;
const OUTCOME: u8 = 11;
/// The byte before a batch that has scripts, and before its prepared form.
pub const SCRIPTED: u8 = 21;
pub(crate) const PREPARED: u8 = 22;
/// The query that ends the running script.
pub const KILL: &[u8] = &[SCRIPTED];

/// Commands from one connection, in order.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct Batch {
    /// The port's wall clock, in milliseconds since the Unix epoch. A store that has its own clock
    /// ignores it.
    pub now: u64,
    pub seed: u64,
    pub is_resp3: bool,
    /// The database in which the batch starts. With one, it is refused below feature level 4.
    /// Without one, it starts in database 0.
    pub database: Option<u8>,
    /// For a transaction, the versions that the watched keys must still have.
    pub watched: Option<Vec<(u64, Bytes)>>,
    pub commands: Vec<Vec<Bytes>>,
}

/// The result of running a batch.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct Outcome {
    /// The RESP replies, one for each command that ran. Any later commands of the batch have not
    /// run.
    pub replies: Vec<Bytes>,
    /// State for the Redis port (the RESP listener) to keep: `WATCH` versions or, at feature level
    /// 3, `SCAN` cursors, each with its key.
    pub numbered: Vec<(u64, Bytes)>,
    pub end: End,
    /// The `PUBLISH` commands of scripts, for the port to run.
    pub published: Vec<Vec<Bytes>>,
    /// How many keys the reading commands found, and missed. Only for a batch with a database.
    pub lookups: [u32; 2],
}

/// Why a batch stopped.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub enum End {
    /// All commands ran, or the batch reached its work limit.
    #[default]
    Done,
    /// The batch ran as a query, and the next command writes.
    Writes,
    /// The next command, a `FLUSHALL` at feature level 3, ran partially and continues when it is
    /// resent.
    Again,
    /// A watched key has changed.
    Conflict,
    /// The batch had no effect: a transaction reached a limit, or the leader has no Lua.
    Failed(Error),
    /// The last command that ran is blocked. Its entry in `replies` is sent only if it times out.
    Blocked(Blocked),
}

/// What a blocked command waits for.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Blocked {
    /// The timeout in milliseconds; 0 waits forever.
    pub millis: u64,
    /// The keys, by their names in the store.
    pub keys: Vec<Bytes>,
    /// The command to retry when one of the keys changes.
    pub words: Vec<Bytes>,
    /// The log index at which the command blocked. It is not encoded: the Redis port fills it in.
    pub index: u64,
}

impl Batch {
    pub fn encode(&self) -> Bytes {
        let bytes: usize = self.commands.iter().map(|words| size(words)).sum();
        let mut out = BytesMut::with_capacity(32 + bytes);
        out.put_u8(BATCH);
        out.put_u64_le(self.now);
        out.put_u64_le(self.seed);
        out.put_u8(u8::from(self.is_resp3) + 2 * self.database.map_or(0, |it| 1 + it));
        out.put_u8(self.watched.is_some().into());
        self.watched.iter().for_each(|watched| put_numbered(&mut out, watched));
        out.put_list(&self.commands, |out, words| put_words(out, words));
        out.freeze()
    }

    /// Encodes the batch behind the byte `kind`.
    pub fn encode_as(&self, kind: u8) -> Bytes {
        [&[kind], &self.encode()[..]].concat().into()
    }

    pub(crate) fn decode(mut input: Bytes) -> Result<Self, Malformed> {
        let (BATCH, now @ 0..=0x7fff_ffff_ffff) = (input.u8()?, input.u64()?) else {
            return Err(Malformed);
        };
        let (seed, mode) = (input.u64()?, input.u8()?);
        let (is_resp3, database) = (mode % 2 == 1, (mode / 2).checked_sub(1));
        if database >= Some(DATABASE_COUNT) {
            return Err(Malformed);
        }
        let watched = input.flag()?.then(|| numbered(&mut input)).transpose()?;
        let commands = input.list(words)?;
        input.end().map(|()| Self { now, seed, is_resp3, database, watched, commands })
    }
}

impl Outcome {
    pub(crate) fn encode(&self) -> Bytes {
        let mut out = BytesMut::with_capacity(20 + size(&self.replies));
        out.put_u8(OUTCOME);
        put_words(&mut out, &self.replies);
        put_numbered(&mut out, &self.numbered);
        match &self.end {
            End::Done => out.put_u8(0),
            End::Writes => out.put_u8(1),
            End::Again => out.put_u8(2),
            End::Conflict => out.put_u8(3),
            End::Failed(error) => {
                out.put_u8(4);
                out.put_value(error.text().as_bytes());
            }
            End::Blocked(Blocked { millis, keys, words, .. }) => {
                out.put_u8(5);
                out.put_u64_le(*millis);
                put_words(&mut out, keys);
                put_words(&mut out, words);
            }
        }
        if !self.published.is_empty() || self.lookups != [0; 2] {
            out.put_list(&self.published, |out, words| put_words(out, words));
            self.lookups.into_iter().for_each(|count| out.put_u32_le(count));
        }
        out.freeze()
    }

    pub fn decode(mut input: Bytes) -> Result<Self, Malformed> {
        let OUTCOME = input.u8()? else { return Err(Malformed) };
        let (replies, numbered) = (words(&mut input)?, numbered(&mut input)?);
        let end = match input.u8()? {
            0 => End::Done,
            1 => End::Writes,
            2 => End::Again,
            3 => End::Conflict,
            4 => End::Failed(String::from_utf8_lossy(&input.value()?).into_owned().into()),
            5 => End::Blocked(Blocked {
                millis: input.u64()?,
                keys: words(&mut input)?,
                words: words(&mut input)?,
                index: 0,
            }),
            _ => return Err(Malformed),
        };
        let (published, lookups) = if input.is_empty() {
            Default::default()
        } else {
            (input.list(words)?, [input.u32()?, input.u32()?])
        };
        input.end().map(|()| Self { replies, numbered, end, published, lookups })
    }
}

/// The encoded size of `words` in a batch.
pub fn size(words: &[Bytes]) -> usize {
    4 + words.iter().map(|word| 4 + word.len()).sum::<usize>()
}

pub(super) fn put_words(out: &mut BytesMut, words: &[Bytes]) {
    out.put_list(words, |out, word| out.put_value(word));
}

pub(super) fn words(input: &mut Bytes) -> Result<Vec<Bytes>, Malformed> {
    input.list(Reader::value)
}

fn put_numbered(out: &mut BytesMut, numbered: &[(u64, Bytes)]) {
    out.put_list(numbered, |out, (number, key)| {
        out.put_u64_le(*number);
        out.put_value(key);
    });
}

fn numbered(input: &mut Bytes) -> Result<Vec<(u64, Bytes)>, Malformed> {
    input.list(|input| Ok((input.u64()?, input.value()?)))
}
