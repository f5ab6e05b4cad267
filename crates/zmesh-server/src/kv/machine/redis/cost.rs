//! Estimates whether a batch of Redis commands is slow, without running it.
//!
//! Every batch is examined on every replica, so most are recognized by the names of their commands,
//! without being decoded.
//!
//! Pure. A wrong estimate changes only where and when a batch runs.

use bytes::{Buf, Bytes};
use zmesh_base::limit::SLOW_ROWS;

use super::super::store::KeyStore;
use super::batch::RedisBatch;
use crate::codec::Wire;
use crate::kv::layout::{Header, header_row, stored_key};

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
    /// The elements of its first key, if it asks for an open range without a count.
    OpenRange,
    /// The elements of the smallest collection that it names.
    FewestElements,
    /// The product of the lengths of two strings.
    Pairs,
    /// The rows of the store.
    Store,
}

/// Whether an encoded batch, without its opcode, is slow.
pub(in crate::kv::machine) fn is_slow(store: &KeyStore, batch: &Bytes) -> bool {
    let Some((words, may_be_slow)) = skim(batch) else { return false };
    if words > SLOW_ROWS || !may_be_slow {
        return words > SLOW_ROWS;
    }
    RedisBatch::from_bytes(batch.clone()).is_ok_and(|batch| {
        let rows = |words: &Vec<Bytes>| rows_of(store, batch.database.unwrap_or(0), words);
        batch.commands.iter().filter_map(rows).fold(0, usize::saturating_add) > SLOW_ROWS
    })
}

/// Counts the words of a batch, and finds whether any command has a [`WorkMeasure`].
fn skim(batch: &[u8]) -> Option<(usize, bool)> {
    fn value<'a>(input: &mut &'a [u8]) -> Option<&'a [u8]> {
        let length = input.try_get_u32_le().ok()?;
        input.split_off(..length as usize)
    }
    let mut input = batch.get(PREFIX_BYTES..)?;
    if input.try_get_u8().ok()? != 0 {
        for _ in 0..input.try_get_u32_le().ok()? {
            input.try_get_u64_le().ok()?;
            value(&mut input)?;
        }
    }
    let (mut words, mut has_measure) = (0, false);
    for _ in 0..input.try_get_u32_le().ok()? {
        for position in 0..input.try_get_u32_le().ok()? {
            let word = value(&mut input)?;
            has_measure |= position == 0 && measure_of(word).is_some();
            words += 1;
        }
    }
    Some((words, has_measure))
}

fn measure_of(name: &[u8]) -> Option<WorkMeasure> {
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
        b"lrange" | b"xrange" | b"xrevrange" | b"zrange" | b"zrangebyscore" | b"zrevrange"
        | b"zrevrangebyscore" => WorkMeasure::OpenRange,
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
    let length = |key: Bytes| {
        let header = Header::decode(store.get(&header_row(&key))?.value()).ok()?;
        header.is_collection().then_some(header.length)
    };
    match measure_of(name)? {
        WorkMeasure::AllElements => Some(keys.filter_map(length).fold(0, usize::saturating_add)),
        WorkMeasure::OpenRange => {
            let is = |word: &Bytes, all: &[&str]| {
                all.iter().any(|it| word.eq_ignore_ascii_case(it.as_bytes()))
            };
            let (bounds, options) = arguments.get(1..)?.split_at_checked(2)?;
            let is_open =
                bounds.iter().all(|it| is(it, &["0", "-1", "-", "+", "-inf", "+inf", "inf"]));
            let has_count = options.iter().any(|it| is(it, &["count", "limit"]));
            keys.take(1)
                .filter(|_| is_open && bounds[0] != bounds[1] && !has_count)
                .find_map(length)
        }
        WorkMeasure::FewestElements => keys.filter_map(length).min(),
        WorkMeasure::Pairs => {
            let lengths = keys.take(2).filter_map(|key| Some(store.get(&key)?.value().len()));
            Some(lengths.fold(1, usize::saturating_mul) / PAIRS_PER_ROW)
        }
        WorkMeasure::Store => Some(store.live.len()),
    }
}
