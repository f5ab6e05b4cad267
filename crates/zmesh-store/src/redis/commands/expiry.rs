//! Commands that set and read key expiry.
//!
//! Pure.

use std::collections::BTreeSet;

use super::super::args::Args;
use super::super::db::Db;
use super::super::reply::{Answer, Reply, require, shown};
use super::command::{Command, EventRule, read, transient, write};
use super::legacy;
use super::needs::{NOTHING, READ, WRITE};

pub(super) const COMMANDS: &[Command] = &[
    transient("expire", -3, WRITE, |db, args| expire(db, args, "EX")).quick().events(EXPIRE),
    transient("pexpire", -3, WRITE, |db, args| expire(db, args, "PX")).quick().events(EXPIRE),
    transient("expireat", -3, WRITE, |db, args| expire(db, args, "EXAT")).quick().events(EXPIRE),
    transient("pexpireat", -3, WRITE, |db, args| expire(db, args, "PXAT")).quick().events(EXPIRE),
    write("persist", 2, WRITE, persist).quick().events(EventRule::Generic("persist")),
    read("ttl", 2, READ, |db, args| time(db, args, "EX")).quick(),
    read("pttl", 2, READ, |db, args| time(db, args, "PX")).quick(),
    read("expiretime", 2, READ, |db, args| time(db, args, "EXAT")),
    read("pexpiretime", 2, READ, |db, args| time(db, args, "PXAT")),
    read("_sweep", 1, NOTHING, |db, _| Ok(legacy::sweep(db).into())),
];

const EXPIRE: EventRule = EventRule::Generic("expire");

/// The expiry formats: seconds or milliseconds, either relative or since the Unix epoch.
pub(super) const FORMS: &[&str] = &["EX", "PX", "EXAT", "PXAT"];

/// The unit and origin of an expiry format, in milliseconds.
fn scale(db: &Db<'_>, form: &str) -> (u32, u64) {
    let origin = if form.ends_with("AT") { db.reading.time.to_log(0) } else { db.now };
    (if form.starts_with('E') { 1_000 } else { 1 }, origin)
}

/// Parses a time in the expiry format `form` and converts it to log time.
/// Rejects a time below `least`.
pub(super) fn parse_expiry(
    db: &Db<'_>,
    args: &mut Args<'_>,
    form: &str,
    least: i64,
) -> Answer<u64> {
    let (unit, start) = scale(db, form);
    let time = Some(args.integer()?).filter(|time| *time >= least);
    match time.and_then(|time| time.checked_mul(unit.into())?.checked_add_unsigned(start)) {
        Some(expiry) => Ok(expiry.try_into().unwrap_or(0)),
        None => Err(format!("ERR invalid expire time in '{}' command", args.name()).into()),
    }
}

fn expire(db: &mut Db<'_>, args: &mut Args<'_>, form: &str) -> Answer {
    let key = args.word()?;
    let new = parse_expiry(db, args, form, i64::MIN)?;
    let conditions: BTreeSet<_> =
        std::iter::from_fn(|| args.option(&["NX", "XX", "GT", "LT"])).collect();
    if let Ok(other) = args.word() {
        return Err(format!("ERR Unsupported option {}", shown(other)).into());
    }
    let has = |name| conditions.contains(name);
    require(
        !has("NX") || conditions.len() == 1,
        "ERR NX and XX, GT or LT options at the same time are not compatible",
    )?;
    require(!has("GT") || !has("LT"), "ERR GT and LT options at the same time are not compatible")?;
    let found = db.find(key).filter(|object| {
        conditions.iter().all(|condition| match *condition {
            "NX" => object.expiry.is_none(),
            "XX" => object.expiry.is_some(),
            "GT" => object.expiry.is_some_and(|old| new > old),
            _ => object.expiry.is_none_or(|old| new < old),
        })
    });
    Ok(found.map(|object| db.expire(object, Some(new))).is_some().into())
}

fn persist(db: &mut Db<'_>, args: &mut Args<'_>) -> Answer {
    let found = db.find(args.word()?).filter(|object| object.expiry.is_some());
    Ok(found.map(|object| db.expire(object, None)).is_some().into())
}

fn time(db: &mut Db<'_>, args: &mut Args<'_>, form: &str) -> Answer {
    let (unit, start) = scale(db, form);
    Ok(match db.find(args.word()?).map(|object| object.expiry) {
        None => Reply::Integer(-2),
        Some(None) => Reply::Integer(-1),
        Some(Some(expiry)) => (expiry.saturating_sub(start).saturating_add((unit / 2).into())
            / u64::from(unit))
        .into(),
    })
}
