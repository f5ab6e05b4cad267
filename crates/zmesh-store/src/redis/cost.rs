//! Decides which batches of Redis commands need a trial to tell whether they are slow.
//!
//! Slowness is counted: a batch runs on a draft until it has done `SLOW_STEPS`. That doubles its
//! cost, so this module spares the batches that cannot do as much. A command that it does not know is
//! assumed to visit all that it names.
//!
//! Every batch is examined on every replica, so most are recognized without being decoded.
//!
//! Pure. A wrong estimate changes only where and when a batch runs.

use std::convert::identity;

use bytes::{Buf, Bytes};
use zmesh_base::limit::SLOW_ROWS;

use super::batch::RedisBatch;
use super::commands::RECORD;
use super::scripts::ScriptRecord;
use crate::codec::Wire;
use crate::kv::command::{KeyRange, Kind};
use crate::mvcc::KeyStore;
use crate::rows::layout::{Header, element_row, header_row, stored_key};

/// The work from which a batch is slow. Visiting a row with its name and value takes about two steps.
pub(crate) const SLOW_STEPS: usize = 2 * SLOW_ROWS;
/// The longest name that [`reach_of`] knows.
const NAME_BYTES_MAX: usize = 24;
/// The bytes of a batch before its watched keys: the time, the seed and the mode.
const PREFIX_BYTES: usize = 17;

/// What is known about the work of a batch before it runs.
pub(crate) enum BatchCost {
    Quick,
    Slow,
    Unknown(RedisBatch),
}

/// What bounds the work of a command.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum CommandReach {
    /// Its own size, and that of one value.
    Arguments,
    /// The rows of the collections that it names.
    Collections,
    /// The size of a payload, which is decoded before any work is counted.
    Payload,
    Unbounded,
}

/// Examines an encoded batch, without its opcode.
pub(crate) fn estimate(store: &KeyStore, batch: &Bytes) -> BatchCost {
    let skimmed = SkimmedBatch::of(batch).unwrap_or_default();
    if skimmed.words > SLOW_ROWS {
        return BatchCost::Slow;
    }
    let decoded = skimmed.reaches_further.then(|| RedisBatch::from_bytes(batch.clone()));
    let Some(Ok(batch)) = decoded else { return BatchCost::Quick };
    let database = batch.database.unwrap_or(0);
    let mut rows = 0_usize;
    for words in batch.commands.iter().flat_map(|words| calls_of(words)) {
        rows = rows.saturating_add(match reach(&words) {
            CommandReach::Arguments => 0,
            CommandReach::Collections => {
                words.iter().skip(1).filter_map(|word| rows_of(store, database, word)).sum()
            }
            CommandReach::Payload if words.iter().any(|word| word.len() > SLOW_ROWS) => {
                return BatchCost::Slow;
            }
            CommandReach::Payload => words.iter().map(Bytes::len).sum(),
            CommandReach::Unbounded => usize::MAX,
        });
    }
    if rows > SLOW_ROWS { BatchCost::Unknown(batch) } else { BatchCost::Quick }
}

/// Whether a command may be slow in some state of the store.
pub fn may_be_slow(words: &[Bytes]) -> bool {
    words.len() > SLOW_ROWS || reach(words) != CommandReach::Arguments
}

/// The calls of a script's record, or else the command itself.
fn calls_of(words: &[Bytes]) -> Vec<Vec<Bytes>> {
    let [name, record] = words else { return vec![words.to_vec()] };
    match (name == RECORD).then(|| ScriptRecord::decode(record.clone())) {
        Some(Ok(record)) => record.calls().map(|(words, _)| words).collect(),
        Some(Err(_)) | None => vec![words.to_vec()],
    }
}

/// The rows of the collection with this name, if there is one.
fn rows_of(store: &KeyStore, database: u8, name: &[u8]) -> Option<usize> {
    let header = store.get(&header_row(&stored_key(database, name)))?;
    let header = Header::decode(header.value()).ok().filter(Header::is_collection)?;
    if header.kind != Kind::Stream {
        return Some(header.length);
    }
    // The length of a stream leaves out its pending entries.
    let rows = KeyRange::prefix(element_row(header.id, &[]));
    let position = |row: &[u8]| store.order_of(&rows.start).position(row).unwrap_or_else(identity);
    Some(position(&rows.end).saturating_sub(position(&rows.start)))
}

/// What a batch and the records of its scripts consist of.
#[derive(Default)]
struct SkimmedBatch {
    words: usize,
    /// Whether the work of any command depends on more than its arguments.
    reaches_further: bool,
}

impl SkimmedBatch {
    fn of(batch: &[u8]) -> Option<Self> {
        let mut input = batch.get(PREFIX_BYTES..)?;
        let mut skimmed = Self::default();
        if input.try_get_u8().ok()? != 0 {
            for _ in 0..input.try_get_u32_le().ok()? {
                input.try_get_u64_le().ok()?;
                value(&mut input)?;
            }
        }
        for _ in 0..input.try_get_u32_le().ok()? {
            let [name, first, _] = skimmed.add_command(&mut input)?;
            if name == Some(RECORD.as_bytes()) {
                skimmed.add_record(first?)?;
            }
        }
        Some(skimmed)
    }

    /// Returns the first three words.
    fn add_command<'a>(&mut self, input: &mut &'a [u8]) -> Option<[Option<&'a [u8]>; 3]> {
        let count = input.try_get_u32_le().ok()? as usize;
        let mut first = [None; 3];
        for at in 0..count {
            let word = value(input)?;
            first.get_mut(at).into_iter().for_each(|place| *place = Some(word));
        }
        self.words += count;
        self.reaches_further |= reach_of(first[0]?, first[2]) != CommandReach::Arguments;
        Some(first)
    }

    fn add_record(&mut self, mut input: &[u8]) -> Option<()> {
        value(&mut input)?;
        if input.try_get_u8().ok()? != 0 {
            input.try_get_u8().ok()?;
            value(&mut input)?;
        }
        for _ in 0..input.try_get_u32_le().ok()? {
            self.add_command(&mut input)?;
            value(&mut input)?;
        }
        Some(())
    }
}

fn value<'a>(input: &mut &'a [u8]) -> Option<&'a [u8]> {
    let length = input.try_get_u32_le().ok()?;
    input.split_off(..length as usize)
}

fn reach(words: &[Bytes]) -> CommandReach {
    let word = |at: usize| words.get(at).map(|word| &word[..]);
    reach_of(word(0).unwrap_or_default(), word(2))
}

/// The reach of a command with this name and second argument.
fn reach_of(name: &[u8], second: Option<&[u8]>) -> CommandReach {
    let mut buffer = [0; NAME_BYTES_MAX];
    let Some(lower) = buffer.get_mut(..name.len()) else { return CommandReach::Collections };
    lower.iter_mut().zip(name).for_each(|(lower, letter)| *lower = letter.to_ascii_lowercase());
    match &*lower {
        b"append" | b"bitcount" | b"bitfield" | b"blmove" | b"blpop" | b"brpop" | b"brpoplpush"
        | b"bzpopmax" | b"bzpopmin" | b"decr" | b"decrby" | b"del" | b"eval" | b"evalsha"
        | b"exists" | b"expire" | b"expireat" | b"get" | b"getbit" | b"getdel" | b"getex"
        | b"getrange" | b"getset" | b"hdel" | b"hexists" | b"hget" | b"hincrby" | b"hlen"
        | b"hmget" | b"hmset" | b"hset" | b"hsetnx" | b"incr" | b"incrby" | b"incrbyfloat"
        | b"lindex" | b"llen" | b"lmove" | b"lpush" | b"lset" | b"mget" | b"mset" | b"persist"
        | b"pexpire" | b"pexpireat" | b"pfadd" | b"psetex" | b"pttl" | b"publish"
        | b"rpoplpush" | b"rpush" | b"sadd" | b"scard" | b"set" | b"setbit" | b"setex"
        | b"setnx" | b"setrange" | b"sismember" | b"srem" | b"strlen" | b"time" | b"ttl"
        | b"type" | b"unlink" | b"xack" | b"xdel" | b"xlen" | b"zadd" | b"zcard" | b"zincrby"
        | b"zrank" | b"zrem" | b"zscore" | b"_publish" | b"_record" | b"_watch" => {
            CommandReach::Arguments
        }
        // A page has a limit of its own, and a trial would build the index of the first scan.
        b"scan" | b"_scan" => CommandReach::Arguments,
        // Without a count, and without a trim.
        b"lpop" | b"rpop" | b"spop" | b"zpopmax" | b"zpopmin" if second.is_none() => {
            CommandReach::Arguments
        }
        b"xadd" if second == Some(b"*") => CommandReach::Arguments,
        b"restore" => CommandReach::Payload,
        b"dbsize" | b"flushall" | b"flushdb" | b"hrandfield" | b"keys" | b"lcs" | b"select"
        | b"srandmember" | b"swapdb" | b"zrandmember" => CommandReach::Unbounded,
        _ => CommandReach::Collections,
    }
}
