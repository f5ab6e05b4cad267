//! What only the Redis commands of feature level 3 need. That level has no replicated clock, and so
//! no ticks.
//!
//! Pure. Invariant: nothing here changes its effect, its reply or its work.

use bytes::Bytes;
use zmesh_base::feature::Feature;

use super::super::args::Args;
use super::super::db::Db;
use super::super::reply::{Answer, Reply};
use super::keys::unprotected;
use super::members::{ScanOptions, is_wanted};
use crate::keys::keyspace::is_reserved;
use crate::kv::command::KeyRange;
use crate::rows::layout::{EXPIRIES, header_row, mixed};

/// Maximum keys, and maximum elements of deleted collections, that one sweep deletes.
const SWEPT_MAX: usize = 2_048;
/// Maximum keys that one step of a flush deletes.
const FLUSHED_MAX: usize = 4_096;

/// Deletes a bounded number of expired keys and elements of deleted collections, and returns
/// whether there were any. With a clock, ticks do that instead.
pub(super) fn sweep(db: &mut Db<'_>) -> bool {
    if db.draft.supports(Feature::LogTime) {
        return false;
    }
    let mark = db.draft.mark();
    let due = KeyRange::between(EXPIRIES, [EXPIRIES, &db.now.to_be_bytes()].concat());
    for entry in db.first_rows(&due, SWEPT_MAX) {
        if db.draft.has_done_enough() {
            return true;
        }
        let key = entry.slice(entry.len().min(EXPIRIES.len() + size_of::<u64>())..);
        if !is_reserved(&key) && !db.draft.is_mirrored(&key) {
            db.header(&key);
        }
        db.draft.remove(&entry);
    }
    db.reclaim_collection(SWEPT_MAX);
    db.draft.mark() > mark
}

/// Deletes some keys. Returns whether keys may remain.
pub(super) fn flush_step(db: &mut Db<'_>) -> bool {
    let keys: Vec<Bytes> = unprotected(db).take(FLUSHED_MAX).collect();
    let deleted =
        keys.iter().take_while(|key| db.delete(key) && !db.draft.has_done_enough()).count();
    deleted < keys.len() || deleted == FLUSHED_MAX
}

/// A `SCAN` that takes the key to resume from. The Redis port translates the
/// client's cursor to that key.
pub(super) fn scan(db: &mut Db<'_>, args: &mut Args<'_>) -> Answer {
    let from = args.word()?;
    let scan = ScanOptions::read(args, "TYPE")?;
    let mut range = KeyRange::prefix(scan.glob.prefix());
    range.start = range.start.max(from.clone());
    let mut keys = db.keys(&range);
    let found = keys.by_ref().take(scan.count);
    let found = found.filter(|(key, kind)| is_wanted(db, &scan, key, *kind));
    let found = Reply::array(found.map(|(key, _)| key));
    let next = { keys }.next().map(|(key, _)| Bytes::copy_from_slice(key));
    // Some clients store the cursor in a double, so it must fit in 53 bits.
    let cursor = next.as_ref().map_or(0, |_| (db.random() >> 12) + 1);
    db.numbered.extend(next.map(|key| (cursor, key)));
    Ok(Reply::pair(cursor.to_string(), found))
}

/// Finds a rank by walking a sorted set of `length` members from both ends. Each iterator says
/// whether a member is the wanted one.
pub(super) fn rank(
    near: impl Iterator<Item = bool>,
    far: impl Iterator<Item = bool>,
    length: usize,
) -> Option<usize> {
    near.zip(far).enumerate().find_map(|(at, found)| match found {
        (true, _) => Some(at),
        (_, true) => length.checked_sub(at + 1),
        _ => None,
    })
}

/// The version of a key for `WATCH`, which depends only on the key's current rows.
pub(in crate::redis) fn version(db: &mut Db<'_>, key: &Bytes) -> u64 {
    let store = db.draft.store;
    let revision = |row: &[u8]| store.get(row).map_or(0, |version| version.revision);
    db.find(key).map_or(0, |_| revision(key) ^ mixed(revision(&header_row(key))))
}
