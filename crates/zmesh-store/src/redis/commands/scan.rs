//! `SCAN`, which visits keys in the [order of their hashes](crate::index::scan_order).
//!
//! Pure.

use std::collections::BTreeSet;

use bytes::Bytes;

use super::super::args::{Args, parsed};
use super::super::db::Db;
use super::super::reply::{Answer, Reply};
use super::command::{Command, read};
use super::legacy;
use super::members::{ScanOptions, is_wanted};
use super::needs::LISTING;
use crate::draft::STEP;
use crate::index::scan_order::ScanPlace;
use crate::kv::command::KeyRange;
use crate::rows::is_of_system;

/// They are quick because a page has a limit of its own, and a trial would build the index of the
/// first scan.
pub(super) const COMMANDS: &[Command] = &[
    read("scan", -2, LISTING, scan).quick().extended(),
    read("_scan", -2, LISTING, legacy::scan).quick(),
];

/// The number of rows that one query adds to an incomplete index.
const INDEXED_MAX: usize = 16_384;
/// The number of keys up to which those with a pattern's literal prefix are returned in one step.
const FEW: usize = 1_000;

fn scan(db: &mut Db<'_>, args: &mut Args<'_>) -> Answer {
    let cursor: u32 = parsed(args.word()?).ok_or("ERR invalid cursor")?;
    let scan = ScanOptions::read(args, "TYPE")?;
    if cursor == 0
        && let Some(all) = all_of_few(db, &scan)
    {
        return Ok(Reply::pair("0", all));
    }
    let order = &db.draft.index.scan_order;
    let from = ScanPlace { database: db.draft.database, cursor: cursor.max(1) };
    // The reply to a replicated command must not depend on the replica's progress with the index.
    if !order.build(db.draft.store, if db.is_query { INDEXED_MAX } else { usize::MAX }) {
        return Ok(Reply::pair(from.cursor.to_string(), Reply::Array(Vec::new())));
    }
    let readable = db.readable();
    let is_shown = |key: &[u8]| readable.is_none_or(|keys| keys.contains(key));
    let (stored, next) = order.page(from, scan.count, is_shown);
    db.draft.spend(db.draft.changes.len() * STEP);
    let drafted = db.draft.changes.rows().filter_map(ScanPlace::of).filter(|(place, _)| {
        place.database == from.database && *place >= from && next.is_none_or(|it| place.cursor < it)
    });
    let mut keys: BTreeSet<Bytes> =
        drafted.map(|(_, key)| Bytes::copy_from_slice(key)).chain(stored).collect();
    keys.retain(|key| {
        let is_hidden = from.database == 0 && is_of_system(key) || !is_shown(key);
        let kind = if is_hidden { None } else { db.find(key) };
        is_wanted(db, &scan, key, kind.map(|it| it.kind))
    });
    Ok(Reply::pair(next.unwrap_or(0).to_string(), Reply::array(keys)))
}

/// The whole result, if the pattern's literal prefix leaves few keys to examine.
fn all_of_few(db: &Db<'_>, scan: &ScanOptions) -> Option<Reply> {
    let prefix = scan.glob.prefix();
    let few = if prefix.is_empty() && db.readable().is_none() { scan.count.min(FEW) } else { FEW };
    let keys: Vec<_> = db.keys(&KeyRange::prefix(prefix)).take(few + 1).collect();
    let wanted = keys.iter().filter(|(key, kind)| is_wanted(db, scan, key, *kind));
    (keys.len() <= few).then(|| Reply::array(wanted.map(|(key, _)| *key)))
}
