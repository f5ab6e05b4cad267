//! The scripts that `EVALSHA` can run. They are rows of the store, so every member has them.
//!
//! Pure. Invariant: the cache stays within its own limits, and is not charged to the store's quota.
//! It evicts the oldest scripts, those of `EVAL` first. Only `SCRIPT LOAD` evicts a loaded script.

use bytes::Bytes;
use zmesh_base::limit::CACHED_SCRIPTS;

use super::db::Db;
use super::reply::{Answer, Error};
use crate::draft::DraftAccess;
use crate::kv::command::KeyRange;
use crate::rows::layout::SCRIPTS;
use crate::rows::version::cost;

pub const NO_SCRIPT: Error = Error::new("NOSCRIPT No matching script. Please use EVAL.");

const TOO_LARGE: Error = Error::new(
    "ERR the script is larger than the script cache: use EVAL, or see `zmesh kv limits` (nothing was changed)",
);

/// A script in the cache.
#[derive(Debug)]
pub(super) struct CachedScript {
    /// Whether it came from `SCRIPT LOAD`.
    pub(super) is_loaded: bool,
    pub(super) source: Bytes,
}

/// The name of a script: its SHA-1 hash in hexadecimal.
pub fn name_of(source: &[u8]) -> String {
    sha1_smol::Sha1::from(source).digest().to_string()
}

pub(super) fn has(db: &Db<'_>, name: &[u8]) -> bool {
    db.draft.has(&row(name))
}

pub(super) fn source(db: &Db<'_>, name: &[u8]) -> Option<Bytes> {
    db.draft.get(&row(name))?.get(1..).map(Bytes::copy_from_slice)
}

#[cfg(feature = "lua")]
pub(super) fn is_loaded(db: &Db<'_>, name: &[u8]) -> bool {
    db.draft.get(&row(name)).is_some_and(|value| value.starts_with(&[1]))
}

pub(super) fn flush(db: &mut Db<'_>) {
    db.remove_all(SCRIPTS.into(), usize::MAX);
}

/// The number of cached scripts, and their size.
pub(super) fn usage(db: &Db<'_>) -> (usize, u64) {
    let rows = db.draft.range(&KeyRange::prefix(SCRIPTS), false);
    rows.fold((0, 0), |(count, bytes), (row, it)| (count + 1, bytes + cost(row.len(), it.len())))
}

/// Adds a script. If that fails, the caller must roll the draft back.
pub(super) fn insert(db: &mut Db<'_>, script: &CachedScript) -> Answer<()> {
    let mark = db.draft.mark();
    let own = row(name_of(&script.source).as_bytes());
    db.draft.access = DraftAccess::Redis;
    let bytes_max = (db.draft.store.limits.bytes_max / 8).clamp(256 << 10, 16 << 20);
    let age = |row| db.draft.store.get(row).map_or(u64::MAX, |version| version.revision);
    let others = db.draft.range(&KeyRange::prefix(SCRIPTS), false).filter(|(row, _)| *row != own);
    let mut others = Vec::from_iter(others.map(|(row, it)| {
        (it.starts_with(&[1]), age(row), Bytes::copy_from_slice(row), cost(row.len(), it.len()))
    }));
    others.sort_unstable();
    let value = [&[u8::from(script.is_loaded)], &script.source[..]].concat();
    let mut bytes = cost(own.len(), value.len()) + others.iter().map(|it| it.3).sum::<u64>();
    let mut count = 1 + others.len();
    let mut victims = others.into_iter().filter(|(is_loaded, ..)| script.is_loaded || !is_loaded);
    while count > CACHED_SCRIPTS || bytes > bytes_max {
        let (.., row, size) = victims.next().ok_or(TOO_LARGE)?;
        db.draft.remove(&row);
        count -= 1;
        bytes -= size;
    }
    db.draft.put(&own, &value);
    db.check(mark)
}

fn row(name: &[u8]) -> Bytes {
    [SCRIPTS, &name.to_ascii_lowercase()].concat().into()
}
