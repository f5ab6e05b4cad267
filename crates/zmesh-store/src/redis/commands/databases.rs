//! Commands for whole databases, and between them.
//!
//! Database 0 is the store itself. A command that names no key must therefore leave what other
//! clients wrote there, and tells that by the [`ValueWriter`].
//!
//! Pure.

use bytes::Bytes;
use zmesh_base::feature::Feature;
use zmesh_protocol::access::Verb;

use super::super::args::{Args, parsed};
use super::super::batch::BatchEnd;
use super::super::db::Db;
use super::super::reply::{Answer, Error, OK, Reply, require};
use super::command::{Command, EventRule, consume, read, shrink, write};
use super::keys::{SAME_KEY, database, relocate, unprotected, visible};
use super::legacy;
use super::needs::{ADMINISTRATOR, Fixed, LISTING, NOTHING, Need, UPDATE, Uses};
use crate::index::DatabaseTally;
use crate::keys::purge;
use crate::kv::command::ValueWriter;
use crate::rows::layout::{DATABASE_COUNT, KEEPS_OLDER_KEYS, split_key};

pub(super) const COMMANDS: &[Command] = &[
    read("select", 2, NOTHING, select).unbounded().extended(),
    write("move", 3, UPDATE, move_key)
        .events(EventRule::Rename(["move_from", "move_to"]))
        .extended(),
    write("swapdb", 3, SWAP, swap).unbounded().events(EventRule::None).extended(),
    read("dbsize", 1, LISTING, |db, _| Ok(db.size().into())).unbounded(),
    shrink("flushall", -1, FLUSH, |db, args| flush(db, args, None))
        .unbounded()
        .events(EventRule::None),
    shrink("flushdb", -1, FLUSH, |db, args| flush(db, args, Some(db.draft.database)))
        .unbounded()
        .events(EventRule::None),
    read("_keyspace", 1, LISTING, describe).extended(),
    consume("_flush.keep", 2, ADMINISTRATOR, keep_older_keys).extended(),
];

const FLUSH: Uses = Fixed(&[Need::Prefix(Verb::Write, b"")]);
const SWAP: Uses =
    Fixed(&[Need::Prefix(Verb::Write, b""), Need::Prefix(Verb::Read, b""), Need::Listing]);

/// The memory of a key that `SWAPDB` has taken out, without its name and value.
const TAKEN_BYTES: usize = 192;

/// The refusal of a command that [would take other keys](takes_database_0) at an earlier level.
pub const FLUSH_NEEDS_LEVEL: Error = Error::new(
    "ERR below feature level 8, this command would also take the keys of other clients than Redis \
     clients: finish the upgrade of all members, or delete keys by name",
);
const UNKNOWN_WRITER: Error = Error::new(
    "ERR database 0 has strings from before feature level 8, which other clients than Redis clients \
     may have written: delete those of Redis clients by name, as with `zmesh kv clear --prefix`, and \
     then have the rest kept with `CONFIG SET flush-keeps-older-keys yes`",
);
const NAME_IN_USE: Error = Error::new(
    "ERR a key would replace one in database 0 that no Redis client wrote: rename or delete either",
);

/// Whether a command flushes or swaps database 0, if it runs with this one selected.
pub fn takes_database_0(words: &[Bytes], selected: u8) -> bool {
    let Some((name, args)) = words.split_first() else { return false };
    let is_zero = |word: &Bytes| parsed::<i64>(word) == Some(0);
    name.eq_ignore_ascii_case(b"flushall")
        || (name.eq_ignore_ascii_case(b"flushdb") && selected == 0)
        || (name.eq_ignore_ascii_case(b"swapdb") && args.iter().any(is_zero))
}

/// Selects a database for the rest of the batch.
fn select(db: &mut Db<'_>, args: &mut Args<'_>) -> Answer {
    db.draft.database = database(args)?;
    Ok(OK)
}

fn move_key(db: &mut Db<'_>, args: &mut Args<'_>) -> Answer {
    let key = args.word()?;
    let target = database(args)?;
    require(target != db.draft.database, SAME_KEY)?;
    let source = db.find(key).filter(|_| db.within(target, |db| db.find(key).is_none()));
    Ok(source.map(|source| relocate(db, source, target, key)).is_some().into())
}

/// `SWAPDB` moves every key, so the work budget limits the size of the databases.
fn swap(db: &mut Db<'_>, args: &mut Args<'_>) -> Answer {
    let mut numbers = args.clone();
    numbers.integer().map_err(|_| "ERR invalid first DB index")?;
    numbers.integer().map_err(|_| "ERR invalid second DB index")?;
    let first = database(args)?;
    let second = database(args)?;
    if first == second {
        return Ok(OK);
    }
    if first == 0 || second == 0 {
        require_known_writers(db)?;
    }
    let taken = [first, second].map(|database| {
        db.within(database, |db| {
            let keys = visible(db).filter(|key| !is_spared(db, key));
            let keys =
                Vec::from_iter(keys.take_while(|key| db.draft.hold(TAKEN_BYTES + key.len())));
            Vec::from_iter(keys.iter().filter_map(|key| {
                let object = db.find(key)?;
                let string = db.draft.get(key).filter(|_| !object.is_collection());
                let string = string.map(|value| (db.copy(value), db.draft.lease(key)));
                db.remove_header(&object);
                db.draft.remove(key);
                Some((object, string))
            }))
        })
    });
    for (database, keys) in [second, first].into_iter().zip(taken) {
        db.within(database, |db| -> Answer<()> {
            for (object, string) in keys {
                // This also deletes an expired key of the same name.
                db.header(&object.key);
                require(!is_spared(db, &object.key), NAME_IN_USE)?;
                if let Some((value, lease)) = string {
                    db.draft.put_leased(&object.key, &value, lease);
                }
                db.save(&object);
            }
            Ok(())
        })?;
    }
    Ok(OK)
}

/// Flushes one database, or all.
fn flush(db: &mut Db<'_>, args: &mut Args<'_>, only: Option<u8>) -> Answer {
    args.option(&["SYNC", "ASYNC"]);
    args.end()?;
    // Its caller may write all keys, even those that it may not read.
    let restriction = db.draft.restriction.take();
    let has_more = if db.draft.supports(Feature::ExtendedRedis) {
        flush_whole(db, only)
    } else {
        Ok(legacy::flush_step(db))
    };
    db.draft.restriction = restriction;
    if has_more? {
        db.end = BatchEnd::Again;
        db.flushed = only;
    }
    Ok(OK)
}

/// Deletes all keys, or none if that takes a purge. Returns whether keys remain.
fn flush_whole(db: &mut Db<'_>, only: Option<u8>) -> Answer<bool> {
    if only.is_none_or(|only| only == 0) {
        require_known_writers(db)?;
    }
    let threshold = purge::threshold(db.draft.store);
    let mut keys = Vec::new();
    for database in only.map_or(0..DATABASE_COUNT, |only| only..only + 1) {
        let most = (threshold - keys.len()).saturating_add(1);
        db.within(database, |db| {
            let flushed = unprotected(db).filter(|key| !is_spared(db, key));
            keys.extend(flushed.take(most).map(|key| (database, key)));
        });
        if keys.len() > threshold {
            return Ok(true);
        }
    }
    for (database, key) in keys {
        db.within(database, |db| db.delete(&key));
    }
    Ok(false)
}

/// Whether flushes and swaps leave a key of the selected database where it is.
fn is_spared(db: &Db<'_>, key: &[u8]) -> bool {
    db.draft.supports(Feature::SparingFlush) && db.draft.writer(key) != ValueWriter::Redis
}

/// Fails if database 0 has a key that it would be a guess both to take and to leave.
fn require_known_writers(db: &mut Db<'_>) -> Answer<()> {
    if !db.draft.supports(Feature::SparingFlush) || db.draft.peek(KEEPS_OLDER_KEYS).is_some() {
        return Ok(());
    }
    let has_unknown =
        db.within(0, |db| unprotected(db).any(|key| db.draft.writer(&key) == ValueWriter::Unknown));
    require(!has_unknown, UNKNOWN_WRITER)
}

/// Changes the setting `flush-keeps-older-keys`.
fn keep_older_keys(db: &mut Db<'_>, args: &mut Args<'_>) -> Answer {
    require(db.draft.supports(Feature::SparingFlush), super::unknown(args.all))?;
    if args.option(&["YES", "NO"]).ok_or(Error::SYNTAX)? == "YES" {
        db.draft.put(KEEPS_OLDER_KEYS, &[]);
    } else {
        db.draft.remove(KEEPS_OLDER_KEYS);
    }
    Ok(OK)
}

/// The lines of `INFO keyspace`.
fn describe(db: &mut Db<'_>, _: &mut Args<'_>) -> Answer {
    let index = db.draft.index;
    let mut lines = String::new();
    let mut tallies = index.databases;
    for (expiry, key) in index.timers.due_keys(db.now) {
        if let Some((database, _)) = split_key(key) {
            tallies[usize::from(database)].expiring -= 1;
            tallies[usize::from(database)].expiries -= u128::from(expiry);
        }
    }
    for (database, tally) in (0..).zip(tallies) {
        let is_unused = database != 0 && tally.keys == 0;
        let keys = if is_unused { 0 } else { db.within(database, |db| db.size()) };
        if keys > 0 {
            let tally = if db.readable().is_some() {
                db.within(database, |db| tally_readable(db))
            } else {
                tally
            };
            let mean = tally.expiries.checked_div(tally.expiring as u128).unwrap_or(0);
            let expires = tally.expiring;
            let ttl = mean.saturating_sub(db.now.into());
            lines += &format!("db{database}:keys={keys},expires={expires},avg_ttl={ttl}\n");
        }
    }
    Ok(Reply::from(lines))
}

/// The expiry times of the keys that the caller may read.
fn tally_readable(db: &Db<'_>) -> DatabaseTally {
    let expiries = Vec::from_iter(visible(db).filter_map(|key| db.stored_header(&key)?.expiry));
    let sum = expiries.iter().copied().map(u128::from).sum();
    DatabaseTally { expiring: expiries.len(), expiries: sum, ..DatabaseTally::default() }
}
