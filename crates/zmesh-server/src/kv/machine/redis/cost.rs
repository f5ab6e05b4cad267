//! Estimates whether a batch of Redis commands is slow, without running it.
//!
//! Every batch is examined on every replica, so most are recognized by the names of their commands,
//! without being decoded.
//!
//! Pure. A wrong estimate changes only where and when a batch runs.

use bytes::{Buf, Bytes};
use zmesh_base::limit::SLOW_ROWS;

use super::super::store::KeyStore;
use super::args::{parsed, positions};
use super::batch::RedisBatch;
use super::commands::{RECORD, sortable};
use super::scripts::ScriptRecord;
use crate::codec::Wire;
use crate::kv::command::Kind;
use crate::kv::layout::{Header, element_row, header_row, stored_key};

/// The longest name of a command whose work is not proportional to its own size.
const NAME_BYTES_MAX: usize = 16;
/// The bytes of a batch before its watched keys: the time, the seed and the mode.
const PREFIX_BYTES: usize = 17;
/// The pairs of characters that `LCS` compares in the time that a row takes.
const PAIRS_PER_ROW: usize = 128;

/// What the work of a command is proportional to, beyond its own size.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum WorkMeasure {
    /// The elements of all collections that it names.
    AllElements,
    /// The number of elements that it asks for.
    Count,
    /// The size of a payload, which may have an element for each byte.
    Payload,
    /// The elements of its first key that lie in a range.
    Range,
    /// The elements of the smallest collection that it names.
    FewestElements,
    /// The product of the lengths of two strings.
    Pairs,
    /// The rows of the store.
    Store,
}

/// Whether an encoded batch, without its opcode, is slow.
pub(in crate::kv::machine) fn is_slow(store: &KeyStore, batch: &Bytes) -> bool {
    let Some(SkimmedBatch { words, has_measure }) = SkimmedBatch::of(batch) else { return false };
    if words > SLOW_ROWS || !has_measure {
        return words > SLOW_ROWS;
    }
    RedisBatch::from_bytes(batch.clone()).is_ok_and(|batch| {
        let commands = batch.commands.into_iter().flat_map(calls_of);
        let rows = commands.filter_map(|words| rows_of(store, batch.database.unwrap_or(0), &words));
        rows.fold(0, usize::saturating_add) > SLOW_ROWS
    })
}

/// Whether a command may be slow in some state of the store.
pub fn may_be_slow(words: &[Bytes]) -> bool {
    words.len() > SLOW_ROWS
        || words.first().is_some_and(|name| measure_of(name, words.len()).is_some())
}

/// The calls of a script's record, or else the command itself.
fn calls_of(words: Vec<Bytes>) -> Vec<Vec<Bytes>> {
    let [name, record] = &words[..] else { return vec![words] };
    match (name == RECORD).then(|| ScriptRecord::decode(record.clone())) {
        Some(Ok(record)) => record.calls().map(|(words, _)| words).collect(),
        Some(Err(_)) | None => vec![words],
    }
}

/// What a batch and the records of its scripts consist of.
#[derive(Default)]
struct SkimmedBatch {
    words: usize,
    /// Whether any command has a [`WorkMeasure`].
    has_measure: bool,
}

impl SkimmedBatch {
    fn of(batch: &[u8]) -> Option<Self> {
        let (mut input, mut skimmed) = (batch.get(PREFIX_BYTES..)?, Self::default());
        if input.try_get_u8().ok()? != 0 {
            for _ in 0..input.try_get_u32_le().ok()? {
                input.try_get_u64_le().ok()?;
                value(&mut input)?;
            }
        }
        for _ in 0..input.try_get_u32_le().ok()? {
            let (name, last) = skimmed.add_command(&mut input)?;
            if name == RECORD.as_bytes() {
                skimmed.add_record(last)?;
            }
        }
        Some(skimmed)
    }

    /// Returns the first and the last word.
    fn add_command<'a>(&mut self, input: &mut &'a [u8]) -> Option<(&'a [u8], &'a [u8])> {
        let count = input.try_get_u32_le().ok().filter(|count| *count > 0)?;
        let name = value(input)?;
        self.words += count as usize;
        self.has_measure |= measure_of(name, count as usize).is_some();
        Some((name, (1..count).try_fold(name, |_, _| value(input))?))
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

fn measure_of(name: &[u8], words: usize) -> Option<WorkMeasure> {
    let mut buffer = [0; NAME_BYTES_MAX];
    let lower = buffer.get_mut(..name.len())?;
    lower.iter_mut().zip(name).for_each(|(lower, letter)| *lower = letter.to_ascii_lowercase());
    Some(match &*lower {
        b"copy" | b"dump" | b"hgetall" | b"hkeys" | b"hvals" | b"linsert" | b"sdiff"
        | b"sdiffstore" | b"smembers" | b"sort" | b"sort_ro" | b"sunion" | b"sunionstore"
        | b"zdiff" | b"zdiffstore" | b"zrangestore" | b"zunion" | b"zunionstore" | b"lrem" => {
            WorkMeasure::AllElements
        }
        b"sinter" | b"sintercard" | b"sinterstore" | b"zinter" | b"zintercard" | b"zinterstore" => {
            WorkMeasure::FewestElements
        }
        b"lrange" | b"xrange" | b"xrevrange" | b"zrange" | b"zrangebylex" | b"zrangebyscore"
        | b"zrevrange" | b"zrevrangebylex" | b"zrevrangebyscore" => WorkMeasure::Range,
        b"hrandfield" | b"lmpop" | b"lpop" | b"rpop" | b"spop" | b"srandmember" | b"zmpop"
        | b"zpopmax" | b"zpopmin" | b"zrandmember"
            if words > 2 =>
        {
            WorkMeasure::Count
        }
        b"restore" => WorkMeasure::Payload,
        b"lcs" => WorkMeasure::Pairs,
        b"flushall" | b"flushdb" | b"keys" | b"swapdb" => WorkMeasure::Store,
        _ => return None,
    })
}

/// About how many rows a command visits.
fn rows_of(store: &KeyStore, database: u8, words: &[Bytes]) -> Option<usize> {
    let (name, arguments) = words.split_first()?;
    // Unless it removes all matches, `LREM` usually finds its element near an end.
    if name.eq_ignore_ascii_case(b"lrem") && arguments.get(1).is_some_and(|count| count != "0") {
        return None;
    }
    // The first argument of these is their destination, whose old elements are not visited.
    let stores = name.len() > 5 && name[name.len() - 5..].eq_ignore_ascii_case(b"store");
    let keys = arguments.iter().skip(stores.into()).map(|word| stored_key(database, word));
    let header = |key: Bytes| {
        Header::decode(store.get(&header_row(&key))?.value()).ok().filter(Header::is_collection)
    };
    let length = |key: Bytes| header(key).map(|it| it.length);
    match measure_of(name, words.len())? {
        WorkMeasure::AllElements => Some(keys.filter_map(length).fold(0, usize::saturating_add)),
        WorkMeasure::Count => {
            let count = arguments.iter().skip(1).rev().find_map(|word| parsed::<isize>(word))?;
            let available = if count < 0 { usize::MAX } else { keys.filter_map(length).max()? };
            Some(count.unsigned_abs().min(available))
        }
        WorkMeasure::Payload => arguments.get(2).map(Bytes::len),
        WorkMeasure::Range => rows_in_range(store, &keys.take(1).find_map(header)?, words),
        WorkMeasure::FewestElements => keys.filter_map(length).min(),
        WorkMeasure::Pairs => {
            let lengths = keys.take(2).filter_map(|key| Some(store.get(&key)?.value().len()));
            Some(lengths.fold(1, usize::saturating_mul) / PAIRS_PER_ROW)
        }
        WorkMeasure::Store => Some(store.live.len()),
    }
}

/// About how many elements of a collection a command with two bounds returns.
fn rows_in_range(store: &KeyStore, header: &Header, words: &[Bytes]) -> Option<usize> {
    let [name, _, first, last, options @ ..] = words else { return None };
    let is = |word: &[u8], other: &str| word.eq_ignore_ascii_case(other.as_bytes());
    let has_order = |order: &str| {
        is(&name[name.len().saturating_sub(order.len())..], order)
            || options.iter().any(|option| is(option, order))
    };
    let has_limit = options.iter().any(|option| is(option, "count") || is(option, "limit"));
    let limit = options.iter().rev().find_map(|word| parsed::<i64>(word)).filter(|_| has_limit);
    let rows = if header.length <= SLOW_ROWS {
        header.length
    } else if has_order("byscore") {
        let position = |bound: &Bytes| {
            let score = sortable(parsed(bound.strip_prefix(b"(").unwrap_or(bound))?);
            let row = element_row(header.id, &[&b"s"[..], &score.to_be_bytes()].concat());
            Some(store.order_of(&row).position(&row).unwrap_or_else(|position| position))
        };
        position(first)?.abs_diff(position(last)?)
    } else if has_order("bylex") || header.kind == Kind::Stream {
        let is_open = [first, last].iter().any(|bound| matches!(&bound[..], b"-" | b"+"));
        if is_open { header.length } else { 0 }
    } else {
        positions(parsed(first)?, parsed(last)?, header.length).len()
    };
    Some(limit.and_then(|limit| usize::try_from(limit).ok()).map_or(rows, |limit| rows.min(limit)))
}
