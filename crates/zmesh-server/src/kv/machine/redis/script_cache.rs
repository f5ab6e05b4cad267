//! The scripts that `EVALSHA` can run. They are rows of the store, so every member has them.
//!
//! Pure. Invariant: the cache stays within its limits. It evicts the oldest scripts, those of `EVAL`
//! before those of `SCRIPT LOAD`.

use bytes::Bytes;

use super::super::capacity::Priority;
use super::super::draft::Access;
use super::db::Db;
use super::reply::{Answer, Error};
use crate::kv::command::KeyRange;
use crate::kv::layout::SCRIPTS;

pub const NO_SCRIPT: Error = Error::new("NOSCRIPT No matching script. Please use EVAL.");

/// A full store accepts scripts, because clients release locks with them.
pub(super) const PRIORITY: Priority = Priority::Leased;
const SCRIPTS_MAX: usize = 2_048;
const BYTES_MAX: usize = 16 << 20;

/// A script in the cache.
#[derive(Debug)]
pub(super) struct Script {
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

/// Adds a script. If that fails, the caller must roll the draft back.
pub(super) fn insert(db: &mut Db<'_>, script: &Script) -> Answer<()> {
    let (mark, own) = (db.draft.mark(), row(name_of(&script.source).as_bytes()));
    (db.priority, db.draft.access) = (PRIORITY, Access::Redis);
    let age = |row| db.draft.store.get(row).map_or(u64::MAX, |version| version.revision);
    let others = db.draft.range(&KeyRange::prefix(SCRIPTS), false).filter(|(row, _)| *row != own);
    let mut others = Vec::from_iter(others.map(|(row, value)| {
        (value.first().copied(), age(row), Bytes::copy_from_slice(row), value.len())
    }));
    others.sort_unstable();
    let mut bytes = script.source.len() + others.iter().map(|it| it.3).sum::<usize>();
    for (count, (.., row, size)) in (1..=others.len()).rev().zip(others) {
        if count < SCRIPTS_MAX && bytes <= BYTES_MAX {
            break;
        }
        db.draft.remove(row);
        bytes -= size;
    }
    db.draft.put(own, [&[u8::from(script.is_loaded)], &script.source[..]].concat().into());
    db.check(mark)
}

fn row(name: &[u8]) -> Bytes {
    [SCRIPTS, &name.to_ascii_lowercase()].concat().into()
}
