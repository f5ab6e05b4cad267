//! Hash commands. Fields are stored as [members](super::members).
//!
//! Pure.

use std::collections::BTreeSet;

use super::super::args::{Args, float, integer};
use super::super::db::{Db, Kind, Object};
use super::super::reply::{Answer, ListForm, OK, Reply, require};
use super::command::{Command, read, shrink, write};
use super::needs::{READ, UPDATE, WRITE};
use super::{members, strings};

pub(super) const COMMANDS: &[Command] = &[
    write("hset", -4, WRITE, set).quick(),
    write("hmset", -4, WRITE, |db, args| set(db, args).map(|_| OK)).quick().event("hset"),
    write("hsetnx", 4, UPDATE, |db, args| {
        if field(db, &mut args.clone())?.is_none() { set(db, args) } else { Ok(false.into()) }
    })
    .quick()
    .event("hset"),
    shrink("hdel", -3, WRITE, delete).quick(),
    write("hgetdel", -5, UPDATE, get_and_delete).event("hdel"),
    write("hincrby", 4, UPDATE, add).quick(),
    write("hincrbyfloat", 4, UPDATE, add_float),
    read("hget", 3, READ, |db, args| Ok(field(db, args)?.into())).quick(),
    read("hexists", 3, READ, |db, args| Ok(field(db, args)?.is_some().into())).quick(),
    read("hstrlen", 3, READ, |db, args| Ok(field(db, args)?.map_or(0, <[u8]>::len).into())),
    read("hmget", -3, READ, get_many).quick(),
    read("hlen", 2, READ, |db, args| Ok(open(db, args)?.length.into())).quick(),
    read("hkeys", 2, READ, |db, args| all(db, args, ListForm::Array, |[field, _]| [field])),
    read("hvals", 2, READ, |db, args| all(db, args, ListForm::Array, |[_, value]| [value])),
    read("hgetall", 2, READ, |db, args| all(db, args, ListForm::Map, |both| both)),
    read("hrandfield", -2, READ, |db, args| {
        members::random(db, args, Kind::Hash, &["WITHVALUES"], Reply::Bulk)
    })
    .unbounded(),
    read("hscan", -3, READ, |db, args| {
        members::scan(db, args, Kind::Hash, "NOVALUES", |it| Some(it.into()))
    }),
];

fn open(db: &mut Db<'_>, args: &mut Args<'_>) -> Answer<Object> {
    db.open(args.word()?, Kind::Hash)
}

fn field<'a>(db: &'a mut Db<'_>, args: &mut Args<'_>) -> Answer<Option<&'a [u8]>> {
    let hash = open(db, args)?;
    Ok(members::get(db, &hash, args.word()?))
}

/// Replies with the `parts` of each field and its value.
fn all<const COUNT: usize>(
    db: &mut Db<'_>,
    args: &mut Args<'_>,
    listing: ListForm,
    parts: fn([&[u8]; 2]) -> [&[u8]; COUNT],
) -> Answer {
    let hash = open(db, args)?;
    Ok(db.listed(listing, members::all(db, &hash).into_iter().flat_map(|it| parts(it.into()))))
}

fn get_many(db: &mut Db<'_>, args: &mut Args<'_>) -> Answer {
    let hash = open(db, args)?;
    Ok(Reply::array(args.rest().iter().map(|field| members::get(db, &hash, field))))
}

fn set(db: &mut Db<'_>, args: &mut Args<'_>) -> Answer {
    let key = args.word()?;
    let pairs = args.pairs()?;
    let mut hash = db.open(key, Kind::Hash)?;
    let new =
        pairs.iter().filter(|[field, value]| members::put(db, &mut hash, field, value)).count();
    db.save(&hash);
    Ok(new.into())
}

fn delete(db: &mut Db<'_>, args: &mut Args<'_>) -> Answer {
    open(db, args).map(|hash| members::change_each(db, hash, args.rest(), members::remove))
}

fn get_and_delete(db: &mut Db<'_>, args: &mut Args<'_>) -> Answer {
    let hash = open(db, args)?;
    require(args.flag("FIELDS"), "ERR syntax error")?;
    let error = "ERR numfields should be greater than 0 and match the provided number of fields";
    require(args.integer()?.try_into() == Ok(args.len()), error)?;
    let fields = args.rest();
    let mut seen = BTreeSet::new();
    let old = Reply::array(
        fields.iter().map(|it| members::get(db, &hash, it).filter(|_| seen.insert(it))),
    );
    members::change_each(db, hash, fields, members::remove);
    Ok(old)
}

fn add(db: &mut Db<'_>, args: &mut Args<'_>) -> Answer {
    let mut hash = open(db, args)?;
    let field = args.word()?;
    let delta = args.integer()?;
    let old = members::get(db, &hash, field).map_or(Ok(0), integer);
    let sum = strings::sum(old.map_err(|_| "ERR hash value is not an integer")?, delta)?;
    members::put(db, &mut hash, field, sum.to_string().as_bytes());
    db.save(&hash);
    Ok(sum.into())
}

fn add_float(db: &mut Db<'_>, args: &mut Args<'_>) -> Answer {
    let mut hash = open(db, args)?;
    let field = args.word()?;
    let delta = float(args.word()?)?;
    require(delta.is_finite(), "ERR value is NaN or Infinity")?;
    let old = members::get(db, &hash, field).map_or(Ok(0.0), float);
    let sum = strings::decimal_sum(old.map_err(|_| "ERR hash value is not a float")?, delta)?;
    members::put(db, &mut hash, field, &sum);
    db.save(&hash);
    Ok(sum.into())
}
