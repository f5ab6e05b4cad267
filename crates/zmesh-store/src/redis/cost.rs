//! Decides which batches of Redis commands need a trial to tell whether they are slow.
//!
//! Slowness is counted: a batch runs on a draft until it has done `SLOW_STEPS`. That doubles its
//! cost, so this module spares the batches that cannot do as much, by each command's `WorkBound`.
//!
//! Every batch is examined on every replica, so only those that need a trial are decoded.
//!
//! Pure. A wrong estimate changes only where and when a batch runs.

use std::convert::identity;

use bytes::Bytes;
use zmesh_base::limit::SLOW_ROWS;

use super::batch::{EncodedWords, RedisBatch};
use super::commands::{self, RECORD, WorkBound};
use super::scripts::ScriptRecord;
use crate::codec::Wire;
use crate::kv::command::{KeyRange, Kind};
use crate::mvcc::KeyStore;
use crate::rows::layout::{Header, element_row, header_row, stored_key};

/// The work from which a batch is slow. Visiting a row with its name and value takes about two steps.
pub(crate) const SLOW_STEPS: usize = 2 * SLOW_ROWS;

/// What is known about the work of a batch before it runs.
pub(crate) enum BatchCost {
    Quick,
    Slow,
    Unknown(RedisBatch),
}

/// Examines an encoded batch, without its opcode.
pub(crate) fn estimate(store: &KeyStore, batch: &Bytes) -> BatchCost {
    let mut tally = WorkTally::default();
    let visited = RedisBatch::visit_commands(batch.clone(), |database, words| {
        tally.add(store, database, words);
        if let Some(record) = record_of(batch, words) {
            record.encoded_calls().for_each(|call| tally.add(store, database, call));
        }
    });
    match visited {
        _ if tally.is_slow => BatchCost::Slow,
        Ok(()) if tally.rows > SLOW_ROWS => {
            RedisBatch::from_bytes(batch.clone()).map_or(BatchCost::Quick, BatchCost::Unknown)
        }
        // A malformed batch is refused before any of its commands runs.
        Ok(()) | Err(_) => BatchCost::Quick,
    }
}

/// Whether a command may be slow in some state of the store.
pub fn may_be_slow(words: &[Bytes]) -> bool {
    words.len() > SLOW_ROWS
        || !matches!(bound(words.iter().map(|it| &it[..])), WorkBound::Arguments)
}

/// An upper bound on the work of some commands.
#[derive(Default)]
struct WorkTally {
    words: usize,
    rows: usize,
    /// Whether decoding alone is too much work, so that even a trial would be slow.
    is_slow: bool,
}

impl WorkTally {
    fn add(&mut self, store: &KeyStore, database: u8, words: EncodedWords<'_>) {
        self.words += words.count;
        self.is_slow |= self.words > SLOW_ROWS;
        if self.is_slow {
            return;
        }
        let rows = match bound(words.iter()) {
            WorkBound::Arguments => 0,
            WorkBound::ArgumentsIf(_) | WorkBound::Collections => {
                words.iter().skip(1).filter_map(|word| rows_of(store, database, word)).sum()
            }
            WorkBound::Payload => {
                self.is_slow = words.iter().any(|word| word.len() > SLOW_ROWS);
                words.iter().map(<[u8]>::len).sum()
            }
            WorkBound::Unbounded => usize::MAX,
        };
        self.rows = self.rows.saturating_add(rows);
    }
}

/// What bounds the work of a command with these words. One that the store does not have visits no rows.
fn bound<'a>(mut words: impl Iterator<Item = &'a [u8]>) -> WorkBound {
    match words.next().and_then(commands::named).map(|command| command.bound) {
        Some(WorkBound::ArgumentsIf(holds)) if holds(words.nth(1)) => WorkBound::Arguments,
        Some(bound) => bound,
        None => WorkBound::Arguments,
    }
}

/// The record of a script, if that is what this command of `batch` is.
fn record_of(batch: &Bytes, words: EncodedWords<'_>) -> Option<ScriptRecord> {
    let mut words = words.iter();
    if words.next()? != RECORD.as_bytes() {
        return None;
    }
    ScriptRecord::decode(batch.slice_ref(words.next()?)).ok()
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
