//! Redis command batches, their outcomes, and their encoding.
//!
//! ```text
//! batch     10 | now u64 | seed u64 | mode u8 | transaction u8 | if so: numbered | list of words
//! mode      RESP3 + 2 * (0, or 1 + database) + 64 if it commits messages + 128 if it allows spooling
//! outcome   11 | replies: words | numbered | end | published: list of words | lookups | 1 | revision u64
//!           or, if that is in the spool: 29 | id u64 | bytes u64 | nothing, or the outcome
//! lookups   hits u32 | misses u32
//! end       0 done | 1 writes | 2 again | 3 conflict | 4 error: value | 5 ms u64 | keys: words | words
//! words     list of values
//! numbered  list of: u64 | value
//! ```
//!
//! A list begins with its count (4 bytes), a value with its length (4 bytes). An outcome with
//! nothing published, no lookups and no revision stops after its end. A revision of 0 is left out, with its tag.
//! Pure.

use bytes::{BufMut, Bytes, BytesMut};

use super::reply::Error;
pub use super::spool::PART_BYTES;
use crate::codec::{
    Contents, Encoding, List, Malformed, Optional, Plain, Reader, Rest, Row, Tagged, Value, Wire,
    Writer,
};
use crate::kv::table::{RunBatch, RunScripted};
use crate::rows::layout::DATABASE_COUNT;

/// A command and its arguments, or other byte strings.
pub(super) type Words = List<Value>;
type Numbered = List<(Plain, Value)>;

const OUTCOME: u8 = 11;
const REVISION: u8 = 1;
const SPOOLED: u8 = 29;
const COMMITS_MESSAGES: u8 = 64;
const ALLOWS_SPOOLING: u8 = 128;

/// Commands from one connection, in order.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct RedisBatch {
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
    /// Whether the port can read a [`SpooledOutcome`]. It is refused below feature level 5.
    pub allows_spooling: bool,
    /// Whether the store keeps the [messages](super::messages) that the batch publishes. It is
    /// refused below feature level 6.
    pub commits_messages: bool,
}

/// The response for a large [`Outcome`], which stays in the spool until the port removes it.
#[derive(Clone, Debug, Eq, PartialEq, Wire)]
pub struct SpooledOutcome {
    pub id: u64,
    pub bytes: u64,
    /// The outcome, unless it is larger than a message or this answers a retry.
    #[wire(with = Rest)]
    pub whole: Bytes,
}

impl SpooledOutcome {
    pub(crate) fn encode(&self) -> Bytes {
        Tagged::<SPOOLED>::encode(self)
    }

    pub fn decode(input: &Bytes) -> Option<Self> {
        input.starts_with(&[SPOOLED]).then(|| Tagged::<SPOOLED>::decode(input.clone()).ok())?
    }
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
    pub end: BatchEnd,
    /// The `PUBLISH` commands of scripts, for the port to run.
    pub published: Vec<Vec<Bytes>>,
    /// How many keys the reading commands found, and missed. Only for a batch with a database.
    pub lookups: [u32; 2],
    /// The revision that has the [messages](super::messages) of the batch, or 0 if none has.
    pub messages_revision: u64,
}

/// Why a batch stopped.
#[derive(Clone, Debug, Default, Eq, PartialEq, Wire)]
pub enum BatchEnd {
    /// All commands ran, or the batch reached its work limit.
    #[default]
    #[wire(tag = 0)]
    Done,
    /// The batch ran as a query, and the next command writes.
    #[wire(tag = 1)]
    Writes,
    /// The next command must be resent. At feature level 3, it is a `FLUSHALL` that ran partially.
    /// From level 5 on, it had no effect, because other replies take the space or memory that it needs.
    #[wire(tag = 2)]
    Again,
    /// A watched key has changed.
    #[wire(tag = 3)]
    Conflict,
    /// The batch had no effect: a transaction reached a limit, or the leader has no Lua.
    #[wire(tag = 4)]
    Failed(#[wire(with = Value)] Error),
    /// The last command that ran is blocked. Its entry in `replies` is sent only if it times out.
    #[wire(tag = 5)]
    Blocked(Blocked),
}

/// What a blocked command waits for.
#[derive(Clone, Debug, Eq, PartialEq, Wire)]
pub struct Blocked {
    /// The timeout in milliseconds; 0 waits forever.
    pub millis: u64,
    /// The keys, by their names in the store.
    #[wire(with = Words)]
    pub keys: Vec<Bytes>,
    /// The command to retry when one of the keys changes.
    #[wire(with = Words)]
    pub words: Vec<Bytes>,
    /// The log index at which the command blocked. It is not encoded: the Redis port fills it in.
    #[wire(skip)]
    pub index: u64,
}

impl RedisBatch {
    /// Encodes the batch as a command or query.
    pub fn encode(&self) -> Bytes {
        self.encode_after(&[])
    }

    /// Encodes the batch as a command that the leader prepares.
    pub fn encode_scripted(&self) -> Bytes {
        self.encode_after(RunScripted::OPCODE)
    }

    /// Reverses [`encode`](Self::encode).
    pub(crate) fn decode(input: Bytes) -> Result<Self, Malformed> {
        Tagged::<{ RunBatch::OPCODE[0] }>::decode(input)
    }

    pub(crate) fn encode_after(&self, opcode: &[u8]) -> Bytes {
        let mut out = BytesMut::with_capacity(opcode.len() + 2 + self.size());
        out.extend_from_slice(opcode);
        out.extend_from_slice(RunBatch::OPCODE);
        self.write(&mut out);
        out.freeze()
    }

    /// Passes each command of an encoded batch to `visit`, with the database in which the batch
    /// starts. Unlike decoding, this allocates nothing for a command.
    pub(super) fn visit_commands(
        mut input: Bytes,
        mut visit: impl FnMut(u8, EncodedWords<'_>),
    ) -> Result<(), Malformed> {
        let database = Self::read_head(&mut input)?.database.unwrap_or(0);
        let mut input = &input[..];
        for _ in 0..input.u32()? {
            visit(database, EncodedWords::read(&mut input)?);
        }
        input.end()
    }

    /// Reads all that precedes the commands.
    fn read_head(input: &mut Bytes) -> Result<Self, Malformed> {
        let now = input.u64()?;
        let seed = input.u64()?;
        let mode = input.u8()?;
        let allows_spooling = mode >= ALLOWS_SPOOLING;
        let mode = mode % ALLOWS_SPOOLING;
        let commits_messages = mode >= COMMITS_MESSAGES;
        let mode = mode % COMMITS_MESSAGES;
        let is_resp3 = mode % 2 == 1;
        let database = (mode / 2).checked_sub(1);
        if now >= 1 << 47 || database >= Some(DATABASE_COUNT) {
            return Err(Malformed);
        }
        let watched = Optional::<Numbered>::read(input)?;
        Ok(Self {
            now,
            seed,
            is_resp3,
            database,
            watched,
            commands: Vec::new(),
            allows_spooling,
            commits_messages,
        })
    }
}

impl Wire for RedisBatch {
    type Error = Malformed;

    fn size(&self) -> usize {
        17 + Optional::<Numbered>::size(&self.watched) + List::<Words>::size(&self.commands)
    }

    fn write(&self, out: &mut BytesMut) {
        [self.now, self.seed].write(out);
        let mode = u8::from(self.is_resp3) + 2 * self.database.map_or(0, |it| 1 + it);
        let mode = mode + u8::from(self.commits_messages) * COMMITS_MESSAGES;
        out.put_u8(mode + u8::from(self.allows_spooling) * ALLOWS_SPOOLING);
        Optional::<Numbered>::write(&self.watched, out);
        List::<Words>::write(&self.commands, out);
    }

    fn read(input: &mut Bytes) -> Result<Self, Malformed> {
        let head = Self::read_head(input)?;
        Ok(Self { commands: List::<Words>::read(input)?, ..head })
    }
}

impl Outcome {
    pub(crate) fn encode(&self) -> Bytes {
        let mut out = BytesMut::with_capacity(20 + size(&self.replies));
        Tagged::<OUTCOME, Words>::write(&self.replies, &mut out);
        Numbered::write(&self.numbered, &mut out);
        self.end.write(&mut out);
        if !self.published.is_empty() || self.lookups != [0; 2] || self.messages_revision > 0 {
            List::<Words>::write(&self.published, &mut out);
            self.lookups.write(&mut out);
        }
        if self.messages_revision > 0 {
            Tagged::<REVISION>::write(&self.messages_revision, &mut out);
        }
        out.freeze()
    }

    pub fn decode(mut input: Bytes) -> Result<Self, Malformed> {
        let replies = Tagged::<OUTCOME, Words>::read(&mut input)?;
        let numbered = Numbered::read(&mut input)?;
        let end = BatchEnd::read(&mut input)?;
        let (published, lookups) = if input.is_empty() {
            Default::default()
        } else {
            <(List<Words>, Plain)>::read(&mut input)?
        };
        let messages_revision =
            if input.is_empty() { 0 } else { Tagged::<REVISION>::decode(input)? };
        Ok(Self { replies, numbered, end, published, lookups, messages_revision })
    }
}

impl AsRef<[u8]> for Error {
    fn as_ref(&self) -> &[u8] {
        self.text().as_bytes()
    }
}

impl Contents for Error {
    fn of(text: Bytes) -> Result<Self, Malformed> {
        // The encoding has no class, and the store has only this error of another one.
        let error = Self::from(String::from_utf8_lossy(&text).into_owned());
        Ok(if error.text() == Self::EXPIRED.text() { Self::EXPIRED } else { error })
    }
}

/// [`Words`] that are borrowed from their encoding.
#[derive(Clone, Copy)]
pub(super) struct EncodedWords<'a> {
    pub(super) count: usize,
    values: &'a [u8],
}

impl<'a> EncodedWords<'a> {
    pub(super) fn read(input: &mut &'a [u8]) -> Result<Self, Malformed> {
        let count = input.u32()? as usize;
        let values = *input;
        (0..count).try_for_each(|_| borrow_value(input).map(drop))?;
        Ok(Self { count, values })
    }

    pub(super) fn iter(mut self) -> impl Iterator<Item = &'a [u8]> {
        (0..self.count).map_while(move |_| borrow_value(&mut self.values).ok())
    }
}

pub(super) fn borrow_value<'a>(input: &mut &'a [u8]) -> Result<&'a [u8], Malformed> {
    let length = input.u32()? as usize;
    input.split_off(..length).ok_or(Malformed)
}

/// The encoded size of `words` in a batch.
pub fn size(words: &[Bytes]) -> usize {
    4 + words.iter().map(|word| 4 + word.len()).sum::<usize>()
}

pub(super) fn put_words(out: &mut BytesMut, words: &[Bytes]) {
    out.put_list(words, |out, word| out.put_value(word));
}
