//! The payload of `DUMP` and `RESTORE`: one value in the format of Redis's RDB files.
//!
//! ```text
//! payload   type (1) | value | RDB version (2) | CRC-64 (8)
//! ```
//!
//! Reads the types that Redis 6 to 8 and Valkey write, and writes the oldest type that holds the
//! value. The RDB crates parse whole files and trust the lengths in them, so they do not fit.
//!
//! Pure. Invariant: decoding counts work before it allocates, so its memory is bounded although a
//! payload is compressed and untrusted.

mod packed;
mod scalars;
mod stream;

use bytes::{BufMut, Bytes};
use crc::{CRC_64_REDIS, Crc};

use super::super::args::float;
use super::super::reply::{Answer, Error, require};
use packed::{intset, listpack, ziplist};
use scalars::{BAD, Output, RdbInput, Spend};
pub(super) use stream::{RdbConsumer, RdbGroup, RdbStream};

const STRING: u8 = 0;
const LIST: u8 = 1;
const SET: u8 = 2;
const HASH: u8 = 4;
const SORTED_SET: u8 = 5;
const SET_INTSET: u8 = 11;
const SORTED_SET_ZIPLIST: u8 = 12;
const HASH_ZIPLIST: u8 = 13;
const LIST_ZIPLISTS: u8 = 14;
const STREAM_1: u8 = 15;
const HASH_LISTPACK: u8 = 16;
const SORTED_SET_LISTPACK: u8 = 17;
const LIST_LISTPACKS: u8 = 18;
const STREAM_2: u8 = 19;
const SET_LISTPACK: u8 = 20;
const STREAM_3: u8 = 21;
// From here on, Redis and Valkey give the same numbers to different types.
const VALKEY_HASH_EXPIRING: u8 = 22;
const REDIS_HASH_EXPIRING: u8 = 24;
const REDIS_HASH_LISTPACK_EXPIRING: u8 = 25;
const REDIS_STREAM_4: u8 = 26;
const REDIS_STREAM_5: u8 = 27;

const REDIS_5_VERSION: u16 = 9;
const REDIS_7_2_VERSION: u16 = 11;
const VALKEY_9_VERSION: u16 = 80;

static CHECKSUM: Crc<u64> = Crc::<u64>::new(&CRC_64_REDIS);

const DAMAGED: Error = Error::new("ERR DUMP payload version or checksum are wrong");
const FIELD_EXPIRY: Error =
    Error::new("ERR hash fields cannot expire: remove their expiry with HPERSIST before DUMP");

/// The content of a key.
#[derive(Debug, PartialEq)]
pub(super) enum RdbValue {
    Hash(Vec<(Bytes, Bytes)>),
    List(Vec<Bytes>),
    Set(Vec<Bytes>),
    SortedSet(Vec<(Bytes, f64)>),
    Stream(RdbStream),
    String(Bytes),
}

impl RdbValue {
    /// Decodes a payload. `spend` counts work, and ends the decoding by returning false.
    pub(super) fn decode(payload: &Bytes, spend: Spend<'_>) -> Answer<Self> {
        let (checked, checksum) = payload.split_last_chunk().ok_or(DAMAGED)?;
        let (body, version) = checked.split_last_chunk().ok_or(DAMAGED)?;
        let version = u16::from_le_bytes(*version);
        let is_intact = || CHECKSUM.checksum(checked) == u64::from_le_bytes(*checksum);
        require(version <= VALKEY_9_VERSION && spend(payload.len()) && is_intact(), DAMAGED)?;
        let mut input = RdbInput::new(payload.slice(..body.len()), spend);
        let value = Self::read(&mut input, version)?;
        require(input.is_empty() && value.is_valid(), BAD).map(|()| value)
    }

    fn read(input: &mut RdbInput<'_>, version: u16) -> Answer<Self> {
        let is_redis = version < VALKEY_9_VERSION;
        let field =
            |input: &mut RdbInput<'_>| -> Answer<_> { Ok((input.string()?, input.string()?)) };
        Ok(match input.byte()? {
            STRING => Self::String(input.string()?),
            LIST => Self::List(input.list(RdbInput::string)?),
            LIST_ZIPLISTS => Self::List(input.list(ziplist)?.into_iter().flatten().collect()),
            LIST_LISTPACKS => Self::List(input.list(list_node)?.into_iter().flatten().collect()),
            SET => Self::Set(input.list(RdbInput::string)?),
            SET_INTSET => Self::Set(intset(input)?),
            SET_LISTPACK => Self::Set(listpack(input)?),
            SORTED_SET => Self::SortedSet(
                input.list(|input| Ok((input.string()?, f64::from_le_bytes(input.array()?))))?,
            ),
            SORTED_SET_ZIPLIST => Self::SortedSet(grouped(&ziplist(input)?, scored)?),
            SORTED_SET_LISTPACK => Self::SortedSet(grouped(&listpack(input)?, scored)?),
            HASH => Self::Hash(input.list(field)?),
            HASH_ZIPLIST => Self::Hash(grouped(&ziplist(input)?, |[it, value]| Ok((it, value)))?),
            HASH_LISTPACK => Self::Hash(grouped(&listpack(input)?, |[it, value]| Ok((it, value)))?),
            // A hash keeps these three types after its fields have lost their expiry.
            VALKEY_HASH_EXPIRING if !is_redis => Self::Hash(input.list(|input| {
                let field = field(input)?;
                require(i64::from_le_bytes(input.array()?) == -1, FIELD_EXPIRY).map(|()| field)
            })?),
            REDIS_HASH_EXPIRING if is_redis => {
                let _first_expiry = input.take(8)?;
                Self::Hash(input.list(|input| {
                    require(input.number()? == 0, FIELD_EXPIRY).and_then(|()| field(input))
                })?)
            }
            REDIS_HASH_LISTPACK_EXPIRING if is_redis => {
                let _first_expiry = input.take(8)?;
                Self::Hash(grouped(&listpack(input)?, |[field, value, expiry]| {
                    require(expiry == "0", FIELD_EXPIRY).map(|()| (field, value))
                })?)
            }
            STREAM_1 => Self::Stream(RdbStream::read(input, 1)?),
            STREAM_2 => Self::Stream(RdbStream::read(input, 2)?),
            STREAM_3 => Self::Stream(RdbStream::read(input, 3)?),
            REDIS_STREAM_4 if is_redis => Self::Stream(RdbStream::read(input, 4)?),
            REDIS_STREAM_5 if is_redis => Self::Stream(RdbStream::read(input, 5)?),
            other => {
                let known = "only strings, lists, sets, hashes, sorted sets and streams";
                let found = format!("type {other} of RDB version {version}");
                return Err(
                    format!("ERR Bad data format: RESTORE reads {known}, not {found}").into()
                );
            }
        })
    }

    fn is_valid(&self) -> bool {
        match self {
            Self::Hash(fields) => !fields.is_empty(),
            Self::List(all) | Self::Set(all) => !all.is_empty(),
            Self::SortedSet(all) => !all.is_empty() && all.iter().all(|(_, it)| !it.is_nan()),
            Self::Stream(stream) => stream.is_valid(),
            Self::String(_) => true,
        }
    }

    pub(super) fn encode(&self) -> Bytes {
        let mut out = Vec::new();
        let mut version = REDIS_5_VERSION;
        match self {
            Self::Hash(fields) => {
                out.push(HASH);
                out.put_counted(fields, |out, (field, value)| {
                    out.put_string(field);
                    out.put_string(value);
                });
            }
            Self::List(all) | Self::Set(all) => {
                out.push(if matches!(self, Self::List(_)) { LIST } else { SET });
                out.put_counted(all, |out, element| out.put_string(element));
            }
            Self::SortedSet(all) => {
                out.push(SORTED_SET);
                out.put_counted(all, |out, (member, score)| {
                    out.put_string(member);
                    out.put_f64_le(*score);
                });
            }
            Self::Stream(stream) => {
                out.push(STREAM_3);
                stream.write(&mut out);
                version = REDIS_7_2_VERSION;
            }
            Self::String(value) => {
                out.push(STRING);
                out.put_string(value);
            }
        }
        out.put_u16_le(version);
        sealed(out)
    }
}

/// Appends the checksum.
fn sealed(mut checked: Vec<u8>) -> Bytes {
    let checksum = CHECKSUM.checksum(&checked);
    checked.put_u64_le(checksum);
    checked.into()
}

/// Reads a node of a list, which holds one large element or a listpack.
fn list_node(input: &mut RdbInput<'_>) -> Answer<Vec<Bytes>> {
    match input.number()? {
        1 => Ok(vec![input.string()?]),
        2 => listpack(input),
        _ => Err(BAD),
    }
}

/// Converts each `COUNT` consecutive items to one.
fn grouped<const COUNT: usize, T>(
    items: &[Bytes],
    convert: fn([Bytes; COUNT]) -> Answer<T>,
) -> Answer<Vec<T>> {
    let (groups, []) = items.as_chunks::<COUNT>() else { return Err(BAD) };
    groups.iter().cloned().map(convert).collect()
}

fn scored([member, score]: [Bytes; 2]) -> Answer<(Bytes, f64)> {
    Ok((member, float(&score).map_err(|_| BAD)?))
}

#[cfg(test)]
mod tests;
