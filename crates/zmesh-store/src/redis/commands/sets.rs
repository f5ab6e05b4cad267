//! Set commands. A set stores [members](super::members) with empty values. Sorted sets share the
//! union, intersection and difference code.
//!
//! Pure.

use bytes::Bytes;
use zmesh_base::feature::Feature;

use super::super::args::Args;
use super::super::db::{Db, Kind, Object};
use super::super::reply::{Answer, ListForm, Reply, require};
use super::command::{Command, EventRule, read, shrink, write};
use super::members;
use super::needs::{
    Keys, MOVE, Next, READ, READ_ALL, READ_COUNTED, Read, Rest, UPDATE, Uses, WRITE, Write,
};
use super::pops::POP_REACH;
use Combination::{Difference, Intersection, Union};

pub(super) const COMMANDS: &[Command] = &[
    write("sadd", -3, WRITE, |db, args| {
        open(db, args).map(|set| members::change_each(db, set, args.rest(), add))
    })
    .quick(),
    shrink("srem", -3, WRITE, |db, args| {
        open(db, args).map(|set| members::change_each(db, set, args.rest(), members::remove))
    })
    .quick(),
    write("smove", 4, MOVE, move_member).events(EventRule::Transfer(|_| ["srem", "sadd"])),
    shrink("spop", -2, UPDATE, pop).bound(POP_REACH),
    read("scard", 2, READ, |db, args| Ok(open(db, args)?.length.into())).quick(),
    read("sismember", 3, READ, |db, args| Ok(has_each(db, args)?.pop().into())).quick(),
    read("smismember", -3, READ, |db, args| has_each(db, args).map(Reply::array)),
    read("smembers", 2, READ, |db, args| list(db, args, Union)),
    read("sunion", -2, READ_ALL, |db, args| list(db, args, Union)),
    read("sinter", -2, READ_ALL, |db, args| list(db, args, Intersection)),
    read("sdiff", -2, READ_ALL, |db, args| list(db, args, Difference)),
    write("sunionstore", -3, STORE, |db, args| store(db, args, Union)),
    write("sinterstore", -3, STORE, |db, args| store(db, args, Intersection)),
    write("sdiffstore", -3, STORE, |db, args| store(db, args, Difference)),
    read("sintercard", -3, READ_COUNTED, count_common),
    read("srandmember", -2, READ, |db, args| {
        members::random(db, args, Kind::Set, &[], Reply::Bulk)
    })
    .unbounded(),
    read("sscan", -3, READ, |db, args| members::scan(db, args, Kind::Set, "NOVALUES", |_| None)),
];

const STORE: Uses = Keys(&[(Next, Write), (Rest, Read)]);

/// How sets are combined.
#[derive(Clone, Copy, Eq, PartialEq)]
pub(super) enum Combination {
    Difference,
    Intersection,
    Union,
}

impl Combination {
    /// The members of the result, sorted.
    pub(super) fn of<'a>(self, db: &'a Db<'_>, sets: &[Object]) -> Vec<&'a [u8]> {
        let all = |set: &Object| members::all(db, set).into_iter().map(|(member, _)| member);
        let has = |set: &Object, member: &[u8]| members::get(db, set, member).is_some();
        match self {
            Union => {
                let mut members = Vec::from_iter(sets.iter().flat_map(all));
                members.sort();
                members.dedup();
                members
            }
            Intersection => {
                let fewest = sets.iter().min_by_key(|set| set.length).into_iter().flat_map(all);
                fewest.filter(|member| sets.iter().all(|set| has(set, member))).collect()
            }
            Difference => {
                let first = sets.iter().take(1).flat_map(all).take_while(|_| db.draft.visit(0));
                first.filter(|member| !sets[1..].iter().any(|set| has(set, member))).collect()
            }
        }
    }
}

/// Replies with `count`, capped by the `LIMIT` option.
pub(super) fn limited(count: usize, args: &mut Args<'_>) -> Answer {
    let limit =
        if args.flag("LIMIT") { args.at_least(0, "ERR LIMIT can't be negative")? } else { 0 };
    args.end()?;
    Ok(if limit == 0 { count } else { count.min(limit) }.into())
}

fn count_common(db: &mut Db<'_>, args: &mut Args<'_>) -> Answer {
    let count = args.at_least(1, "ERR numkeys should be greater than 0")?;
    let is_short = count > args.len() && db.draft.supports(Feature::ExtendedRedis);
    require(!is_short, "ERR Number of keys can't be greater than number of args")?;
    let sets = open_all(db, args.words(count)?)?;
    limited(Intersection.of(db, &sets).len(), args)
}

fn open(db: &mut Db<'_>, args: &mut Args<'_>) -> Answer<Object> {
    db.open(args.word()?, Kind::Set)
}

fn add(db: &mut Db<'_>, set: &mut Object, member: &[u8]) -> bool {
    members::get(db, set, member).is_none() && members::put(db, set, member, &[])
}

fn has_each(db: &mut Db<'_>, args: &mut Args<'_>) -> Answer<Vec<bool>> {
    let set = open(db, args)?;
    Ok(args.rest().iter().map(|member| members::get(db, &set, member).is_some()).collect())
}

fn move_member(db: &mut Db<'_>, args: &mut Args<'_>) -> Answer {
    let Some(from) = db.existing(args.word()?, Kind::Set)? else { return Ok(false.into()) };
    let to = open(db, args)?;
    let member = args.words(1)?;
    let has = members::get(db, &from, &member[0]).is_some();
    if has && from.key != to.key {
        members::change_each(db, from, member, members::remove);
        members::change_each(db, to, member, add);
    }
    Ok(has.into())
}

fn pop(db: &mut Db<'_>, args: &mut Args<'_>) -> Answer {
    let set = open(db, args)?;
    let count = args.optional(Args::count)?;
    args.end()?;
    let chosen = members::sample(db, &set, count.unwrap_or(1).try_into().unwrap_or(i64::MAX))?;
    let mut chosen: Vec<Bytes> = chosen.into_iter().map(|(member, _)| member).collect();
    members::change_each(db, set, &chosen, members::remove);
    Ok(if count.is_some() { db.listed(ListForm::Set, chosen) } else { chosen.pop().into() })
}

fn open_all(db: &mut Db<'_>, keys: &[Bytes]) -> Answer<Vec<Object>> {
    keys.iter().map(|key| db.open(key, Kind::Set)).collect()
}

fn list(db: &mut Db<'_>, args: &mut Args<'_>, how: Combination) -> Answer {
    let sets = open_all(db, args.rest())?;
    Ok(db.listed(ListForm::Set, how.of(db, &sets)))
}

fn store(db: &mut Db<'_>, args: &mut Args<'_>, how: Combination) -> Answer {
    let key = args.word()?;
    let sets = open_all(db, args.rest())?;
    let result = Vec::from_iter(how.of(db, &sets).into_iter().map(|member| db.owned(member)));
    db.delete(key);
    let set = db.empty(key, Kind::Set);
    Ok(members::change_each(db, set, &result, add))
}
