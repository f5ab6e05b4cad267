//! `DELIFEQ`, and the commands that the ports of earlier releases send for the scripts of lock
//! libraries. A lock is a string that holds its owner's token.
//!
//! The arguments are a key count, the keys, the token, and any further arguments of the script.
//!
//! Pure.

use bytes::Bytes;

use super::super::args::Args;
use super::super::db::Db;
use super::super::reply::{Answer, Error, Reply};
use super::command::{Command, transient, write};
use super::expiry::parse_expiry;
use super::needs::{UPDATE, UPDATE_COUNTED};

pub(super) const COMMANDS: &[Command] = &[
    write("delifeq", 3, UPDATE, |db, args| release(db, args.words(1)?, args.word()?)),
    transient("_lock.acquire", -5, UPDATE_COUNTED, acquire),
    write("_lock.release", -4, UPDATE_COUNTED, |db, args| release(db, args.keys()?, args.word()?)),
    write("_lock.release-or-gone", -4, UPDATE_COUNTED, release_or_gone),
    transient("_lock.renew", -5, UPDATE_COUNTED, renew),
    transient("_lock.extend", -5, UPDATE_COUNTED, extend),
];

/// Acquires all of the locks or none.
fn acquire(db: &mut Db<'_>, args: &mut Args<'_>) -> Answer {
    let keys = args.keys()?;
    let token = args.word()?;
    let until = parse_expiry(db, args, "PX", 1)?;
    if keys.iter().any(|key| db.find(key).is_some()) {
        return Ok(false.into());
    }
    keys.iter().for_each(|key| db.set(key, token, Some(until)));
    Ok(keys.len().into())
}

fn release(db: &mut Db<'_>, keys: &[Bytes], token: &[u8]) -> Answer {
    let mut released = 0;
    for key in keys {
        released += usize::from(db.string(key)? == Some(token) && db.delete(key));
    }
    Ok(released.into())
}

/// Like [`release`], but replies -1 if the lock is not held by anyone.
fn release_or_gone(db: &mut Db<'_>, args: &mut Args<'_>) -> Answer {
    match args.keys()? {
        [key] if db.find(key).is_none() => Ok(Reply::Integer(-1)),
        keys => release(db, keys, args.word()?),
    }
}

/// Resets the expiry of all of the locks or none.
fn renew(db: &mut Db<'_>, args: &mut Args<'_>) -> Answer {
    let keys = args.keys()?;
    let token = args.word()?;
    let until = parse_expiry(db, args, "PX", i64::MIN)?;
    for key in keys {
        if db.string(key)? != Some(token) {
            return Ok(false.into());
        }
    }
    keys.iter().for_each(|key| db.set(key, token, Some(until)));
    Ok(keys.len().into())
}

/// Extends a lock as redis-py does. If the last argument is `0`, the time is added to the remaining
/// TTL; otherwise it replaces the TTL. A resulting expiry in the past changes nothing.
fn extend(db: &mut Db<'_>, args: &mut Args<'_>) -> Answer {
    let ([key], token, millis) = (args.keys()?, args.word()?, args.integer()?) else {
        return Err(Error::SYNTAX);
    };
    let is_held = db.string(key)? == Some(token);
    let Some(lock) = db.find(key).filter(|_| is_held) else { return Ok(false.into()) };
    let start = match (args.option(&["0", "1"]), lock.expiry) {
        (Some(_), None) => return Ok(false.into()),
        (Some("0"), Some(expiry)) => expiry,
        _ => db.now,
    };
    let until = start.saturating_add_signed(millis);
    if until > db.now {
        db.expire(lock, Some(until));
    }
    Ok(true.into())
}
