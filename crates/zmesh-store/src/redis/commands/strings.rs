//! Strings and counters.
//!
//! Pure.

use std::ops::Range;

use bytes::Bytes;

use super::super::args::{Args, float, integer, positions};
use super::super::db::Db;
use super::super::reply::{Answer, Error, OK, Reply, require};
use super::command::{Command, EventRule, read, write};
use super::expiry::{FORMS, parse_expiry};
use super::needs::{
    CountedPairs, Keys, Pair, Pairs, READ, READ_ALL, UPDATE, Update, UpdateIf, WRITE, Write,
};
use crate::capacity::SpacePriority;
use crate::draft::DraftLimit;
use crate::kv::command::VALUE_BYTES_MAX;

pub(super) const COMMANDS: &[Command] = &[
    read("get", 2, READ, |db, args| Ok(db.string(args.word()?)?.into())).quick(),
    read("mget", -2, READ_ALL, get_many).quick(),
    read("strlen", 2, READ, |db, args| length(db, args.word()?)).quick(),
    read("getrange", 4, READ, get_range).quick(),
    read("substr", 4, READ, get_range),
    write("set", -3, Keys(&[(Pair, UpdateIf(&["GET", "IFEQ", "IFNE", "NX", "XX"]))]), set).quick(),
    write("setex", 4, WRITE, |db, args| set_for(db, args, "EX")).quick().event("set"),
    write("psetex", 4, WRITE, |db, args| set_for(db, args, "PX")).quick().event("set"),
    write("mset", -3, Keys(&[(Pairs, Write)]), set_many).quick().event("set"),
    write("msetex", -4, Keys(&[(CountedPairs, UpdateIf(&["NX", "XX"]))]), set_many_for)
        .event("set"),
    write("setnx", 3, UPDATE, set_if_absent).quick().event("set"),
    write("msetnx", -3, Keys(&[(Pairs, Update)]), set_if_absent).event("set"),
    write("getset", 3, UPDATE, get_and_set).quick().event("set"),
    write("getdel", 2, UPDATE, get_and_delete).quick().events(EventRule::Generic("del")),
    write("getex", -2, UPDATE, get_and_expire).quick().events(EventRule::Expiry),
    write("append", 3, WRITE, |db, args| splice(db, args.word()?, None, args.word()?)).quick(),
    write("setrange", 4, WRITE, set_range).quick(),
    write("incr", 2, UPDATE, |db, args| add(db, args.word()?, 1)).quick().event("incrby"),
    write("decr", 2, UPDATE, |db, args| add(db, args.word()?, -1)).quick().event("incrby"),
    write("incrby", 3, UPDATE, |db, args| add(db, args.word()?, args.integer()?)).quick(),
    write("decrby", 3, UPDATE, |db, args| {
        add(db, args.word()?, args.integer()?.checked_neg().ok_or("ERR decrement would overflow")?)
    })
    .quick()
    .event("incrby"),
    write("incrbyfloat", 3, UPDATE, add_float).quick(),
];

/// The longest value with which `SET NX` and an expiry count as taking a lock.
const TOKEN_BYTES_MAX: usize = 256;

fn get_many(db: &mut Db<'_>, args: &mut Args<'_>) -> Answer {
    Ok(Reply::array(args.rest().iter().map(|key| Reply::from(db.string(key).ok().flatten()))))
}

fn length(db: &mut Db<'_>, key: &Bytes) -> Answer {
    match db.chunked(key) {
        Some(string) => Ok(string.length.into()),
        None => Ok(db.string(key)?.map_or(0, <[u8]>::len).into()),
    }
}

fn get_range(db: &mut Db<'_>, args: &mut Args<'_>) -> Answer {
    let key = args.word()?;
    let first = args.integer()?;
    let last = args.integer()?;
    if let Some(string) = db.chunked(key) {
        return Ok(Reply::Bulk(db.read_chunks(&string, part(first, last, string.length)).into()));
    }
    let value = db.string(key)?.unwrap_or_default();
    Ok(value[part(first, last, value.len())].into())
}

/// Like [`positions`], but for strings: an end index that lies before the start of the string is
/// clamped to the first byte.
pub(super) fn part(first: i64, last: i64, length: usize) -> Range<usize> {
    if first < 0 && first > last {
        0..0
    } else {
        positions(first, last.max(0_i64.saturating_sub_unsigned(length as u64)), length)
    }
}

fn set(db: &mut Db<'_>, args: &mut Args<'_>) -> Answer {
    let key = args.word()?;
    let value = args.word()?;
    let mut condition = None;
    let mut expected = None;
    let mut form = None;
    let mut until = None;
    let mut wants_old = false;
    let once =
        |given: &mut Option<_>, name| require(*given.get_or_insert(name) == name, Error::SYNTAX);
    while !args.is_empty() {
        if let Some(name) = args.option(&["NX", "XX", "IFEQ", "IFNE"]) {
            once(&mut condition, name)?;
            expected = name.starts_with("IF").then(|| args.word()).transpose()?.map(|it| &it[..]);
        } else if let Some(name) = args.option(FORMS) {
            once(&mut form, name)?;
            until = Some(parse_expiry(db, args, name, 1)?);
        } else if args.flag("KEEPTTL") {
            once(&mut form, "KEEPTTL")?;
            until = db.header(key).and_then(|object| object.expiry);
        } else {
            require(args.flag("GET"), Error::SYNTAX)?;
            wants_old = true;
        }
    }
    let holds = match condition {
        None => true,
        Some("NX") => db.find(key).is_none(),
        Some("XX") => db.find(key).is_some(),
        Some(name) => (db.string(key)? == expected) == (name == "IFEQ"),
    };
    let reply = if wants_old { db.string(key)?.into() } else { holds.then_some(OK).into() };
    if condition == Some("NX") && until.is_some() && value.len() <= TOKEN_BYTES_MAX {
        db.priority = SpacePriority::Transient;
    }
    if holds {
        db.set(key, value, until);
    }
    Ok(reply)
}

fn set_for(db: &mut Db<'_>, args: &mut Args<'_>, form: &str) -> Answer {
    let key = args.word()?;
    let until = parse_expiry(db, args, form, 1)?;
    db.set(key, args.word()?, Some(until));
    Ok(OK)
}

fn set_many(db: &mut Db<'_>, args: &mut Args<'_>) -> Answer {
    args.pairs()?.iter().for_each(|[key, value]| db.set(key, value, None));
    Ok(OK)
}

fn set_many_for(db: &mut Db<'_>, args: &mut Args<'_>) -> Answer {
    let count = args.at_least(1, "ERR invalid numkeys value or out of range")?;
    let (pairs, _) = args.words(count.saturating_mul(2))?.as_chunks();
    let condition = args.option(&["NX", "XX"]);
    let until = args.option(FORMS).map(|form| parse_expiry(db, args, form, 1)).transpose()?;
    let keeps = until.is_none() && args.flag("KEEPTTL");
    let must_exist = condition.or_else(|| args.option(&["NX", "XX"])).map(|name| name == "XX");
    args.end()?;
    if must_exist.is_some_and(|must| pairs.iter().any(|[key, _]| db.find(key).is_some() != must)) {
        return Ok(false.into());
    }
    for [key, value] in pairs {
        let until = if keeps { db.header(key).and_then(|object| object.expiry) } else { until };
        db.set(key, value, until);
    }
    Ok(true.into())
}

fn set_if_absent(db: &mut Db<'_>, args: &mut Args<'_>) -> Answer {
    if args.clone().pairs()?.iter().all(|[key, _]| db.find(key).is_none()) {
        set_many(db, args).map(|_| true.into())
    } else {
        Ok(false.into())
    }
}

fn get_and_set(db: &mut Db<'_>, args: &mut Args<'_>) -> Answer {
    let old = db.string(args.clone().word()?)?.into();
    set_many(db, args).map(|_| old)
}

fn get_and_delete(db: &mut Db<'_>, args: &mut Args<'_>) -> Answer {
    let key = args.word()?;
    let old = db.string(key)?.into();
    db.delete(key);
    Ok(old)
}

fn get_and_expire(db: &mut Db<'_>, args: &mut Args<'_>) -> Answer {
    let key = args.word()?;
    let until = args.option(FORMS).map(|form| parse_expiry(db, args, form, 1)).transpose()?;
    let changes = until.is_some() || args.flag("PERSIST");
    args.end()?;
    let value = db.string(key)?.into();
    if let Some(object) = db.find(key).filter(|_| changes) {
        db.expire(object, until);
    }
    Ok(value)
}

fn set_range(db: &mut Db<'_>, args: &mut Args<'_>) -> Answer {
    let key = args.word()?;
    let at = args.at_least(0, "ERR offset is out of range")?;
    match &args.word()?[..] {
        [] => length(db, key),
        bytes => splice(db, key, Some(at), bytes),
    }
}

/// Overwrites bytes at position `at`, or appends them.
fn splice(db: &mut Db<'_>, key: &Bytes, at: Option<usize>, bytes: &[u8]) -> Answer {
    let chunked = db.chunked(key);
    let mut value =
        if chunked.is_some() { Vec::new() } else { db.string(key)?.unwrap_or_default().to_vec() };
    let old_length = chunked.as_ref().map_or(value.len(), |string| string.length);
    let start = at.unwrap_or(old_length);
    let length = old_length.max(start.saturating_add(bytes.len()));
    require(length <= VALUE_BYTES_MAX, db.error(DraftLimit::ValueSize))?;
    if let Some(string) = chunked {
        db.write_chunks(string, start, bytes);
    } else {
        value.resize(length, 0);
        value[start..][..bytes.len()].copy_from_slice(bytes);
        db.put_edited(key, value);
    }
    Ok(length.into())
}

fn add(db: &mut Db<'_>, key: &Bytes, delta: i64) -> Answer {
    let sum = sum(db.string(key)?.map_or(Ok(0), integer)?, delta)?;
    db.draft.put(key, itoa::Buffer::new().format(sum).as_bytes());
    Ok(sum.into())
}

fn add_float(db: &mut Db<'_>, args: &mut Args<'_>) -> Answer {
    let key = args.word()?;
    let sum = decimal_sum(db.string(key)?.map_or(Ok(0.0), float)?, float(args.word()?)?)?;
    db.draft.put(key, &sum);
    Ok(sum.into())
}

pub(super) fn sum(old: i64, delta: i64) -> Answer<i64> {
    Ok(old.checked_add(delta).ok_or("ERR increment or decrement would overflow")?)
}

/// Adds two floats and rounds to the operands' decimal places, so that 0.1 + 0.2 is 0.3, as with
/// Redis's long doubles.
pub(super) fn decimal_sum(old: f64, delta: f64) -> Answer<Bytes> {
    require((old + delta).is_finite(), "ERR increment would produce NaN or Infinity")?;
    let decimals =
        |it: f64| it.to_string().split_once('.').map_or(0, |(_, decimals)| decimals.len());
    let rounded = format!("{:.*}", decimals(old).max(decimals(delta)).min(17), old + delta);
    // Adding zero normalizes negative zero.
    Ok((float(rounded.as_bytes())? + 0.0).to_string().into())
}
