//! Stream entry ids, and the arguments of stream reads.
//!
//! Pure.

use bytes::Bytes;

use super::super::args::{Args, parsed};
use super::super::reply::{Answer, Error, Reply, require};
use crate::kv::command::KeyRange;

const INVALID: Error = Error::new("ERR Invalid stream ID specified as stream command argument");

/// The id of a stream entry, written as `TIME-SEQUENCE`.
#[derive(Clone, Copy, Debug, Default, Eq, Ord, PartialEq, PartialOrd)]
pub struct Id {
    pub time: u64,
    pub sequence: u64,
}

impl Id {
    pub(crate) const MIN: Self = Self { time: 0, sequence: 0 };
    pub(crate) const MAX: Self = Self { time: u64::MAX, sequence: u64::MAX };

    /// Parses an id, using `sequence` if the sequence part is omitted.
    fn parse_or(word: &[u8], sequence: u64) -> Answer<Self> {
        let mut parts =
            word.splitn(2, |byte| *byte == b'-').map(|part| parsed(part).ok_or(INVALID));
        Ok(Self {
            time: parts.next().ok_or(INVALID)??,
            sequence: parts.next().unwrap_or(Ok(sequence))?,
        })
    }

    pub fn parse(word: &[u8]) -> Answer<Self> {
        Self::parse_or(word, 0)
    }

    /// Parses the start or end bound of a range.
    pub(crate) fn bound(word: &[u8], is_last: bool) -> Answer<Self> {
        let parse = |word| Self::parse_or(word, if is_last { u64::MAX } else { 0 });
        match word {
            b"-" => Ok(Self::MIN),
            b"+" => Ok(Self::MAX),
            [b'(', id @ ..] if is_last => {
                Ok(parse(id)?.plus(-1).ok_or("ERR invalid end ID for the interval")?)
            }
            [b'(', id @ ..] => {
                Ok(parse(id)?.plus(1).ok_or("ERR invalid start ID for the interval")?)
            }
            id => parse(id),
        }
    }

    pub fn plus(self, steps: i128) -> Option<Self> {
        Some(Self::decode(
            &u128::from_be_bytes(self.encode()).checked_add_signed(steps)?.to_be_bytes(),
        ))
    }

    pub(super) fn encode(self) -> [u8; 16] {
        (u128::from(self.time) << 64 | u128::from(self.sequence)).to_be_bytes()
    }

    pub(super) fn decode(bytes: &[u8]) -> Self {
        let [time, sequence] = numbers(bytes);
        Self { time, sequence }
    }

    /// The key range from this id to `last`, inclusive.
    pub(super) fn to(self, last: Self) -> KeyRange {
        KeyRange::between(self.encode().to_vec(), [&last.encode()[..], &[0]].concat())
    }

    /// The key range after this id.
    pub(super) fn later(self) -> KeyRange {
        KeyRange::between(self.to(self).end, Bytes::new())
    }

    pub(crate) fn text(self) -> Bytes {
        format!("{}-{}", self.time, self.sequence).into()
    }
}

impl From<Id> for Reply {
    fn from(id: Id) -> Self {
        id.text().into()
    }
}

/// Decodes big-endian numbers from the start of `bytes`. Missing numbers are 0.
pub(super) fn numbers<const COUNT: usize>(bytes: &[u8]) -> [u64; COUNT] {
    std::array::from_fn(|at| {
        bytes.as_chunks().0.get(at).map_or(0, |bytes| u64::from_be_bytes(*bytes))
    })
}

/// Encodes numbers in the format that [`numbers`] reads, followed by `rest`.
pub(super) fn packed(numbers: &[u64], rest: &[u8]) -> Bytes {
    numbers.iter().flat_map(|number| number.to_be_bytes()).chain(rest.iter().copied()).collect()
}

/// Reads the arguments `from to [COUNT count]` of `XRANGE` or `XREVRANGE`. Returns the lowest id,
/// the highest id and the count.
pub fn interval(args: &mut Args<'_>, is_reverse: bool) -> Answer<(Id, Id, usize)> {
    let from = Id::bound(args.word()?, is_reverse)?;
    let to = Id::bound(args.word()?, !is_reverse)?;
    let count =
        if args.flag("COUNT") { args.integer()?.try_into().unwrap_or(0) } else { usize::MAX };
    args.end().map(|()| if is_reverse { (to, from, count) } else { (from, to, count) })
}

/// The arguments of `XREAD` and `XREADGROUP`.
#[derive(Default)]
pub struct Reading<'a> {
    /// The consumer group and the consumer.
    pub group: Option<(&'a Bytes, &'a Bytes)>,
    pub count: usize,
    /// The `BLOCK` timeout in milliseconds; 0 waits forever.
    pub timeout: Option<u64>,
    pub needs_ack: bool,
    pub keys: &'a [Bytes],
    pub ids: &'a [Bytes],
}

impl<'a> Reading<'a> {
    pub fn read(args: &mut Args<'a>) -> Answer<Self> {
        let mut reading = Self { count: usize::MAX, needs_ack: true, ..Self::default() };
        while let Some(name) = args.option(&["GROUP", "COUNT", "BLOCK", "NOACK"]) {
            match name {
                "GROUP" => reading.group = Some((args.word()?, args.word()?)),
                "COUNT" => {
                    reading.count =
                        args.integer()?.try_into().ok().filter(|it| *it > 0).unwrap_or(usize::MAX)
                }
                "BLOCK" => {
                    reading.timeout =
                        Some(args.integer()?.try_into().map_err(|_| "ERR timeout is negative")?)
                }
                _ => reading.needs_ack = false,
            }
        }
        let name = args.name();
        require(
            args.flag("STREAMS") && reading.group.is_some() == (name == "xreadgroup"),
            Error::SYNTAX,
        )?;
        if args.is_empty() || args.len() % 2 == 1 {
            let sign = if reading.group.is_some() { '>' } else { '$' };
            let rule = format!("for each stream key an ID or '{sign}' must be specified.");
            return Err(format!("ERR Unbalanced '{name}' list of streams: {rule}").into());
        }
        Ok(Self { keys: args.words(args.len() / 2)?, ids: args.rest(), ..reading })
    }
}
