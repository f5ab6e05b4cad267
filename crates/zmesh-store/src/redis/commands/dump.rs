//! `DUMP` and `RESTORE`, which copy a key to and from Redis in its [payload format](super::rdb).
//!
//! Pure.

use bytes::Bytes;

use super::super::args::Args;
use super::super::db::{Db, Kind, Object};
use super::super::reply::{Answer, OK, Reply, require};
use super::command::{Command, EventRule, WorkBound, read, write};
use super::groups::{PendingEntry, StreamGroup};
use super::needs::{READ, WRITE};
use super::rdb::{self, RdbValue};
use super::scores::ScoreRange;
use super::stream_id::numbers;
use super::streams::{RedisStream, admit_name};
use super::{lists, members, scores};
use crate::kv::command::KeyRange;

pub(super) const COMMANDS: &[Command] = &[
    read("dump", 2, READ, dump).extended(),
    write("restore", -4, WRITE, restore)
        .bound(WorkBound::Payload)
        .events(EventRule::Generic("restore"))
        .extended(),
];

fn dump(db: &mut Db<'_>, args: &mut Args<'_>) -> Answer {
    let key = args.word()?;
    let Some(object) = db.find(key) else { return Ok(Reply::Null) };
    let value = match object.kind {
        Kind::Hash => {
            let fields = members::all(db, &object).into_iter();
            RdbValue::Hash(fields.map(|(it, value)| (db.owned(it), db.owned(value))).collect())
        }
        Kind::List => RdbValue::List(lists::all(db, &object)),
        Kind::Set => RdbValue::Set(members::names(db, &object)),
        Kind::SortedSet => RdbValue::SortedSet(scores::owned(
            db,
            ScoreRange::first(usize::MAX, false).of(db, &object),
        )),
        Kind::Stream => RdbValue::Stream(export_stream(db, key)?),
        Kind::String | _ => RdbValue::String(db.copy(&db.value_of(key))),
    };
    Ok(db.draft.limit().is_none().then(|| value.encode()).into())
}

fn export_stream(db: &mut Db<'_>, key: &Bytes) -> Answer<rdb::RdbStream> {
    let stream = RedisStream::open(db, key)?;
    let ids = stream.ids(db, &KeyRange::all(), false);
    let entries = ids.filter_map(|id| Some((id, stream.fields(db, id)?))).collect();
    let groups =
        StreamGroup::names(db, &stream).into_iter().map(|name| export_group(db, key, name));
    let groups = groups.collect::<Answer<_>>()?;
    let RedisStream { last, last_deleted, added, .. } = stream;
    Ok(rdb::RdbStream { entries, last, last_deleted, added, groups })
}

fn export_group(db: &mut Db<'_>, key: &Bytes, name: Bytes) -> Answer<rdb::RdbGroup> {
    let group = StreamGroup::existing(db, key, &name)?;
    let clock = db.reading.time;
    let consumers = group.consumers(db).map(|(name, times)| {
        let [seen, active] = numbers(times).map(|time| clock.to_wall(time));
        rdb::RdbConsumer { name: db.copy(name), seen, active: (active > 0).then_some(active) }
    });
    let pending = group.pending(db, &KeyRange::all());
    Ok(rdb::RdbGroup {
        name,
        last: group.last(db).unwrap_or_default(),
        read: group.read(db),
        consumers: consumers.collect(),
        pending: pending.map(|it| PendingEntry { time: clock.to_wall(it.time), ..it }).collect(),
    })
}

fn restore(db: &mut Db<'_>, args: &mut Args<'_>) -> Answer {
    let key = args.word()?;
    let ttl = args.integer()?;
    let payload = args.word()?;
    let mut replaces = false;
    let mut origin = db.now;
    while let Some(name) = args.option(&["ABSTTL", "FREQ", "IDLETIME", "REPLACE"]) {
        match name {
            "ABSTTL" => origin = db.reading.time.to_log(0),
            "REPLACE" => replaces = true,
            // Hints for Redis's eviction.
            _ => require(args.integer()? >= 0, format!("ERR Invalid {name} value, must be >= 0"))?,
        }
    }
    args.end()?;
    require(replaces || db.find(key).is_none(), "BUSYKEY Target key name already exists.")?;
    require(ttl >= 0, "ERR Invalid TTL value, must be >= 0")?;
    let expiry = (ttl > 0).then(|| ttl.saturating_add_unsigned(origin).unsigned_abs());
    let value = RdbValue::decode(payload, &|work| db.draft.spend(work))?;
    if matches!(value, RdbValue::Stream(_)) {
        admit_name(db, Kind::Stream, key)?;
    }
    db.delete(key);
    if expiry.is_none_or(|expiry| expiry > db.now) {
        let object = import(db, key, value)?;
        db.expire(object, expiry);
    }
    Ok(OK)
}

/// Writes the content of a missing key. The caller saves the returned header.
fn import(db: &mut Db<'_>, key: &Bytes, value: RdbValue) -> Answer<Object> {
    Ok(match value {
        RdbValue::Hash(fields) => {
            filled(db, key, Kind::Hash, fields, |db, hash, (field, value)| {
                members::put(db, hash, &field, &value);
            })
        }
        RdbValue::List(values) => filled(db, key, Kind::List, values, |db, list, value| {
            lists::append(db, list, [value]);
        }),
        RdbValue::Set(all) => filled(db, key, Kind::Set, all, |db, set, member| {
            members::put(db, set, &member, &[]);
        }),
        RdbValue::SortedSet(all) => {
            filled(db, key, Kind::SortedSet, all, |db, set, (it, score)| {
                scores::put(db, set, &it, score);
            })
        }
        RdbValue::Stream(rdb::RdbStream { entries, last, last_deleted, added, groups }) => {
            let object = db.empty(key, Kind::Stream);
            let mut stream = RedisStream { object, last, last_deleted, added };
            entries.iter().for_each(|(id, fields)| stream.put(db, *id, fields));
            stream.save(db);
            groups.into_iter().try_for_each(|group| import_group(db, key, group))?;
            stream.object
        }
        RdbValue::String(value) => {
            db.set(key, &value, None);
            Object::string(key)
        }
    })
}

fn import_group(db: &mut Db<'_>, key: &Bytes, saved: rdb::RdbGroup) -> Answer<()> {
    let group = StreamGroup::named(db, key, &saved.name)?;
    let clock = db.reading.time;
    group.set_last(db, saved.last, saved.read);
    for rdb::RdbConsumer { name, seen, active } in saved.consumers {
        let active = active.map_or(0, |time| clock.to_log(time));
        group.put_consumer(db, &name, [clock.to_log(seen), active]);
    }
    for pending in saved.pending {
        group.put(db, PendingEntry { time: clock.to_log(pending.time), ..pending });
    }
    Ok(())
}

fn filled<T>(
    db: &mut Db<'_>,
    key: &Bytes,
    kind: Kind,
    elements: Vec<T>,
    put: fn(&mut Db<'_>, &mut Object, T),
) -> Object {
    let mut object = db.empty(key, kind);
    elements.into_iter().for_each(|element| put(db, &mut object, element));
    object
}
