//! Commands for keys of any type.
//!
//! Pure.

use bytes::Bytes;
use zmesh_base::feature::Feature;

use super::super::args::{Args, parsed};
use super::super::db::{Db, Kind, Object};
use super::super::glob::Glob;
use super::super::reply::{Answer, Error, ListForm, OK, Reply, require};
use super::command::{Command, EventRule, consume, read, shrink, write};
use super::needs::{
    ADMINISTRATOR, Keys, LISTING, MOVE, NOTHING, Next, READ, READ_ALL, Read, Rest, Second, Write,
};
use super::streams::admit_name;
use crate::kv::command::{KeyRange, ValueWriter};
use crate::rows::layout::{DATABASE_COUNT, PART_START, WORK_LIMIT};
use crate::rows::version::cost;

pub(super) const COMMANDS: &[Command] = &[
    shrink("del", -2, Keys(&[(Rest, Write)]), delete).quick().events(EventRule::Generic("del")),
    shrink("unlink", -2, Keys(&[(Rest, Write)]), delete).quick().events(EventRule::Generic("del")),
    read("exists", -2, READ_ALL, exists).quick(),
    read("touch", -2, READ_ALL, exists),
    read("type", 2, READ, |db, args| {
        Ok(Reply::Status(db.find(args.word()?).map_or("none", |it| it.kind.name())))
    })
    .quick(),
    write("rename", 3, MOVE, |db, args| rename(db, args, true).map(|_| OK)).events(RENAMED),
    write("renamenx", 3, MOVE, |db, args| rename(db, args, false)).events(RENAMED),
    write("copy", -3, Keys(&[(Next, Read), (Next, Write)]), copy)
        .events(EventRule::Generic("copy_to")),
    read("keys", 2, LISTING, keys).unbounded(),
    read("memory", -2, Keys(&[(Second, Read)]), memory),
    read("randomkey", 1, LISTING, random),
    read("_watch", -2, READ_ALL, watch).quick(),
    read("_work.get", 1, NOTHING, |db, _| Ok(db.draft.index.work_limit().to_string().into()))
        .extended(),
    consume("_work.set", 2, ADMINISTRATOR, set_work_limit).extended(),
];

const RENAMED: EventRule = EventRule::Rename(["rename_from", "rename_to"]);

const OUT_OF_RANGE: Error = Error::new("ERR DB index is out of range");
pub(super) const SAME_KEY: Error = Error::new("ERR source and destination objects are the same");

/// Parses the number of a database.
pub fn database(args: &mut Args<'_>) -> Answer<u8> {
    u8::try_from(args.integer()?).ok().filter(|it| *it < DATABASE_COUNT).ok_or(OUT_OF_RANGE)
}

/// Maximum keys that `RANDOMKEY` chooses from.
const KEYS_MAX: usize = 4_096;
/// How many elements `COPY` reads before it writes them.
const COPY_STEP: usize = 1_024;

fn delete(db: &mut Db<'_>, args: &mut Args<'_>) -> Answer {
    Ok(args.rest().iter().filter(|key| db.delete(key)).count().into())
}

fn exists(db: &mut Db<'_>, args: &mut Args<'_>) -> Answer {
    Ok(args.rest().iter().filter_map(|key| db.find(key)).count().into())
}

fn rename(db: &mut Db<'_>, args: &mut Args<'_>, replaces: bool) -> Answer {
    let from = args.word()?;
    let to = args.word()?;
    let object = db.find(from).ok_or(Error::NO_KEY)?;
    if from == to || !replaces && db.find(to).is_some() {
        return Ok(false.into());
    }
    admit_name(db, object.kind, to)?;
    let selected = db.draft.database;
    relocate(db, object, selected, to);
    Ok(true.into())
}

/// Moves a key of the selected database to the key `to` of `database`, with its expiry, lease and
/// writer.
pub(super) fn relocate(db: &mut Db<'_>, mut object: Object, database: u8, to: &Bytes) {
    if object.kind == Kind::String {
        duplicate(db, &object, database, to);
        let lease = db.draft.lease(&object.key);
        let writer = db.draft.writer(&object.key);
        let keeps_lease = lease != 0 && db.draft.supports(Feature::LogicalKeys);
        let keeps_writer = writer != ValueWriter::Redis && db.draft.supports(Feature::SparingFlush);
        if keeps_lease || keeps_writer {
            let value = db.copy(&db.value_of(&object.key));
            db.within(database, |db| db.draft.put_as(to, &value, lease, writer));
        }
        db.delete(&object.key);
    } else {
        db.within(database, |db| db.delete(to));
        db.remove_header(&object);
        object.key = to.clone();
        let expiry = object.expiry;
        db.within(database, |db| db.expire(object, expiry));
    }
}

fn copy(db: &mut Db<'_>, args: &mut Args<'_>) -> Answer {
    let from = args.word()?;
    let to = args.word()?;
    let mut replaces = false;
    let mut target = db.draft.database;
    while let Some(name) = args.option(&["REPLACE", "DB"]) {
        match name {
            "REPLACE" => replaces = true,
            _ => target = database(args)?,
        }
        require(target == 0 || db.draft.supports(Feature::ExtendedRedis), OUT_OF_RANGE)?;
    }
    args.end()?;
    require(from != to || target != db.draft.database, SAME_KEY)?;
    let source =
        db.find(from).filter(|_| replaces || db.within(target, |db| db.find(to).is_none()));
    source.iter().try_for_each(|source| admit_name(db, source.kind, to))?;
    Ok(source.inspect(|source| duplicate(db, source, target, to)).is_some().into())
}

/// Copies a key of the selected database to the key `to` of `database`.
fn duplicate(db: &mut Db<'_>, source: &Object, database: u8, to: &Bytes) {
    if source.kind == Kind::String {
        let value = db.copy(&db.value_of(&source.key));
        return db.within(database, |db| db.set(to, &value, source.expiry));
    }
    db.within(database, |db| db.delete(to));
    let mut target = db.empty(to, source.kind);
    target.length = source.length;
    target.head = source.head;
    target.gaps = source.gaps;
    let mut rest = KeyRange::all();
    loop {
        let elements = db.elements(source.element(&[]), &rest, false).take(COPY_STEP);
        let elements = elements
            .filter(|(part, value)| db.draft.hold(part.len()) && db.draft.spend(value.len()));
        let elements =
            Vec::from_iter(elements.map(|(part, it)| (target.element(&[part]), it.to_vec())));
        elements.iter().for_each(|(row, value)| db.draft.put(row, value));
        let Some((last, _)) = elements.get(COPY_STEP - 1) else { break };
        rest.start = KeyRange::key(last.slice(PART_START..)).end;
    }
    db.within(database, |db| db.expire(target, source.expiry));
}

fn keys(db: &mut Db<'_>, args: &mut Args<'_>) -> Answer {
    let glob = Glob::new(args.word()?)?;
    let keys = db.keys(&KeyRange::prefix(glob.prefix()));
    let keys = keys.filter(|(key, kind)| kind.is_some() && db.matches(&glob, key));
    Ok(db.listed(ListForm::Array, keys.map(|(key, _)| key)))
}

/// `MEMORY USAGE`: the bytes that a key counts against the store's limit.
fn memory(db: &mut Db<'_>, args: &mut Args<'_>) -> Answer {
    require(args.flag("USAGE"), args.unknown_subcommand())?;
    let Some(object) = db.find(args.word()?) else { return Ok(Reply::Null) };
    let range = if object.kind == Kind::String && !object.has_chunks() {
        KeyRange::key(db.draft.scoped(object.key))
    } else {
        KeyRange::prefix(object.element(&[]))
    };
    Ok(db
        .draft
        .range(&range, false)
        .map(|(key, value)| cost(key.len(), value.len()))
        .sum::<u64>()
        .into())
}

/// The keys of the selected database.
pub(super) fn visible(db: &Db<'_>) -> impl Iterator<Item = Bytes> {
    db.keys(&KeyRange::all()).filter_map(|(key, kind)| kind.map(|_| Bytes::copy_from_slice(key)))
}

fn random(db: &mut Db<'_>, _: &mut Args<'_>) -> Answer {
    let keys: Vec<Bytes> = visible(db).take(KEYS_MAX).collect();
    Ok(keys.get(db.random_below(keys.len())).into())
}

fn watch(db: &mut Db<'_>, args: &mut Args<'_>) -> Answer {
    db.numbered =
        args.rest().iter().map(|key| (db.version(key), db.draft.scoped(key.clone()))).collect();
    Ok(OK)
}

fn set_work_limit(db: &mut Db<'_>, args: &mut Args<'_>) -> Answer {
    require(db.draft.supports(Feature::LargeRedis), super::unknown(args.all))?;
    let millions = parsed::<u32>(args.word()?).filter(|it| *it > 0).ok_or(Error::SYNTAX)?;
    db.draft.put(WORK_LIMIT, &millions.to_le_bytes());
    Ok(OK)
}

/// The keys of the selected database, without those of mirrors.
pub(super) fn unprotected(db: &Db<'_>) -> impl Iterator<Item = Bytes> {
    visible(db).filter(|key| !db.draft.is_mirrored(key))
}
