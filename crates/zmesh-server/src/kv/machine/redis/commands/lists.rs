//! List commands. Element keys are `l | number (8)`, numbered consecutively from the head.
//!
//! Pure.

use std::ops::Range;

use bytes::Bytes;
use zmesh_base::feature::Feature;

use super::super::args::{Args, positions};
use super::super::db::{Db, Kind, Object};
use super::super::reply::{Answer, Error, ListForm, OK, Reply, require};
use super::command::{Command, consume, read, shrink, write};
use super::pops::Pop;
use crate::kv::command::KeyRange;
use crate::kv::layout::Pack;
use crate::kv::machine::elements::ElementName;
use crate::kv::machine::merge::directed;
use ListSide::{Left, Right};

pub(super) const COMMANDS: &[Command] = &[
    write("lpush", -3, |db, args| push(db, args, Left, true)),
    write("rpush", -3, |db, args| push(db, args, Right, true)),
    write("lpushx", -3, |db, args| push(db, args, Left, false)),
    write("rpushx", -3, |db, args| push(db, args, Right, false)),
    shrink("lpop", -2, |db, args| pop(db, args, Left)),
    shrink("rpop", -2, |db, args| pop(db, args, Right)),
    write("blpop", -3, |db, args| pop_any(db, &Pop::one(args, false)?, only)),
    write("brpop", -3, |db, args| pop_any(db, &Pop::one(args, true)?, only)),
    write("lmpop", -4, |db, args| pop_any(db, &Pop::many(args, false, SIDES)?, Reply::array)),
    write("blmpop", -5, |db, args| pop_any(db, &Pop::many(args, true, SIDES)?, Reply::array)),
    consume("lmove", 5, move_element),
    consume("blmove", 6, move_element),
    consume("rpoplpush", 3, move_element),
    consume("brpoplpush", 4, move_element),
    write("lset", 4, set),
    write("linsert", 5, insert),
    shrink("lrem", 4, remove),
    shrink("ltrim", 4, trim),
    read("llen", 2, |db, args| Ok(open(db, args)?.length.into())),
    read("lindex", 3, get),
    read("lrange", 4, range),
    read("lpos", -3, position),
];

const SIDES: [&str; 2] = ["LEFT", "RIGHT"];

#[derive(Clone, Copy, Eq, PartialEq)]
enum ListSide {
    Left,
    Right,
}

impl ListSide {
    fn right_if(holds: bool) -> Self {
        if holds { Right } else { Left }
    }

    fn read(args: &mut Args<'_>) -> Answer<Self> {
        Ok(Self::right_if(args.option(&SIDES).ok_or(Error::SYNTAX)? == "RIGHT"))
    }
}

fn open(db: &mut Db<'_>, args: &mut Args<'_>) -> Answer<Object> {
    db.open(args.word()?, Kind::List)
}

fn number(list: &Object, at: usize) -> [u8; 8] {
    list.head.wrapping_add(at as u64).to_be_bytes()
}

fn values<'a, 'd>(
    db: &'a Db<'d>,
    list: &Object,
    at: Range<usize>,
    from: ListSide,
) -> impl Iterator<Item = &'a [u8]> + use<'a, 'd> {
    let pack = db.pack(list);
    let packed = pack.into_iter().flat_map(Pack::iter).skip(at.start).take(at.len());
    let packed = directed(Vec::from_iter(packed).into_iter(), from == Right);
    let rows = pack.is_none().then(|| {
        let range =
            KeyRange::between(number(list, at.start).to_vec(), number(list, at.end).to_vec());
        db.elements(list.element(&[b"l"]), &range, from == Right)
    });
    packed.chain(rows.into_iter().flatten()).map(|(_, value)| value).take(at.len())
}

/// The positions of `value` among the first `max` elements, counted from the side `from`.
fn find(
    db: &Db<'_>,
    list: &Object,
    value: &[u8],
    from: ListSide,
    max: usize,
) -> impl Iterator<Item = usize> {
    let values = values(db, list, 0..list.length, from).take(max).enumerate();
    values
        .filter(move |(_, it)| it.len() == value.len() && db.draft.visit(it.len()) && *it == value)
        .map(|(at, _)| at)
}

fn put(
    db: &mut Db<'_>,
    list: &mut Object,
    side: ListSide,
    values: impl IntoIterator<Item: AsRef<[u8]>>,
) {
    for value in values {
        list.head = list.head.wrapping_sub((side == Left).into());
        let name = number(list, if side == Left { 0 } else { list.length });
        db.put_element(list, &ElementName::of(&name), value.as_ref());
        list.length += 1;
    }
}

fn copies(db: &Db<'_>, list: &Object, side: ListSide, count: usize) -> Vec<Bytes> {
    values(db, list, 0..list.length, side).take(count).map(|it| db.copy(it)).collect()
}

/// Removes elements one by one, so that their numbers can be written again.
fn remove_each(db: &mut Db<'_>, list: &mut Object, side: ListSide, count: usize) {
    for _ in 0..count {
        list.shrink(1);
        let name = number(list, if side == Left { 0 } else { list.length });
        db.remove_element(list, &ElementName::of(&name));
        list.head = list.head.wrapping_add((side == Left).into());
    }
}

fn take(db: &mut Db<'_>, list: &mut Object, side: ListSide, count: usize) -> Vec<Bytes> {
    let taken = copies(db, list, side, count);
    remove_each(db, list, side, taken.len());
    taken
}

/// Like [`take`], but many elements leave with a trim.
fn take_popped(db: &mut Db<'_>, list: &mut Object, side: ListSide, count: usize) -> Vec<Bytes> {
    if !db.trims(count.min(list.length)) || !db.draft.supports(Feature::LargeRedis) {
        return take(db, list, side, count);
    }
    let taken = copies(db, list, side, count);
    drop_elements(db, list, side, taken.len());
    taken
}

pub(super) fn all(db: &Db<'_>, list: &Object) -> Vec<Bytes> {
    copies(db, list, Left, usize::MAX)
}

pub(super) fn append(db: &mut Db<'_>, list: &mut Object, values: impl IntoIterator<Item = Bytes>) {
    put(db, list, Right, values);
}

fn only(mut values: Vec<Bytes>) -> Reply {
    values.pop().into()
}

fn push(db: &mut Db<'_>, args: &mut Args<'_>, side: ListSide, creates: bool) -> Answer {
    let mut list = open(db, args)?;
    if creates || list.length > 0 {
        put(db, &mut list, side, args.rest());
        db.save(&list);
    }
    Ok(list.length.into())
}

fn pop(db: &mut Db<'_>, args: &mut Args<'_>, side: ListSide) -> Answer {
    let (key, count) = (args.word()?, args.optional(Args::count)?);
    args.end().map_err(|_| args.wrong_number())?;
    let Some(mut list) = db.existing(key, Kind::List)? else {
        return Ok(count.map(|_| Reply::NullArray).into());
    };
    let taken = take_popped(db, &mut list, side, count.unwrap_or(1));
    // Below feature level 5, a count of 0 writes too.
    if count != Some(0) || !db.draft.supports(Feature::LargeRedis) {
        db.save(&list);
    }
    Ok(if count.is_some() { Reply::array(taken) } else { only(taken) })
}

fn pop_any(db: &mut Db<'_>, pop: &Pop<'_>, reply: fn(Vec<Bytes>) -> Reply) -> Answer {
    let Some(mut list) = pop.source(db, Kind::List)? else { return Ok(Reply::NullArray) };
    let taken = take_popped(db, &mut list, ListSide::right_if(pop.is_last), pop.count);
    db.save(&list);
    Ok(Reply::pair(list.key, reply(taken)))
}

/// Runs `LMOVE`, `RPOPLPUSH` and their blocking forms. The arguments are
/// `source target [side side] [timeout]`.
fn move_element(db: &mut Db<'_>, args: &mut Args<'_>) -> Answer {
    let (source, target) = (args.word()?, args.word()?);
    let (from, to) =
        if args.len() > 1 { (ListSide::read(args)?, ListSide::read(args)?) } else { (Right, Left) };
    let timeout = args.optional(Args::timeout)?;
    let Some(mut list) = db.existing(source, Kind::List)? else {
        timeout.inspect(|millis| db.block(*millis, std::slice::from_ref(source), args.all));
        return Ok(Reply::Null);
    };
    let taken = take(db, &mut list, from, 1);
    if source != target {
        db.save(&list);
        list = db.open(target, Kind::List)?;
    }
    put(db, &mut list, to, &taken);
    db.save(&list);
    Ok(only(taken))
}

fn get(db: &mut Db<'_>, args: &mut Args<'_>) -> Answer {
    let (list, at) = (open(db, args)?, args.integer()?);
    Ok(positions(at, at, list.length)
        .next()
        .and_then(|at| db.get_element(&list, &ElementName::of(&number(&list, at))))
        .into())
}

fn range(db: &mut Db<'_>, args: &mut Args<'_>) -> Answer {
    let list = open(db, args)?;
    let at = positions(args.integer()?, args.integer()?, list.length);
    Ok(db
        .listed(ListForm::Array, values(db, &list, at, Left).filter(|it| db.draft.visit(it.len()))))
}

fn set(db: &mut Db<'_>, args: &mut Args<'_>) -> Answer {
    let (mut list, at) =
        (db.existing(args.word()?, Kind::List)?.ok_or(Error::NO_KEY)?, args.integer()?);
    let at = positions(at, at, list.length).next().ok_or("ERR index out of range")?;
    let name = number(&list, at);
    db.put_element(&mut list, &ElementName::of(&name), args.word()?);
    db.save(&list);
    Ok(OK)
}

/// Edits the elements in the range `at`, and renumbers the elements between that range and the
/// nearer end of the list.
fn edit(
    db: &mut Db<'_>,
    list: &mut Object,
    at: Range<usize>,
    change: impl FnOnce(&mut Vec<Bytes>),
) {
    let after = list.length - at.end;
    let side = ListSide::right_if(after < at.start);
    let outer = take(db, list, side, after.min(at.start));
    let mut inner = take(db, list, side, at.len());
    change(&mut inner);
    put(db, list, side, outer.into_iter().chain(inner).rev());
    db.save(list);
}

fn insert(db: &mut Db<'_>, args: &mut Args<'_>) -> Answer {
    let (key, place) = (args.word()?, args.option(&["BEFORE", "AFTER"]).ok_or(Error::SYNTAX)?);
    let Some(mut list) = db.existing(key, Kind::List)? else { return Ok(false.into()) };
    let Some(at) = find(db, &list, args.word()?, Left, usize::MAX).next() else {
        return Ok(Reply::Integer(-1));
    };
    let (at, value) = (at + usize::from(place == "AFTER"), args.word()?);
    edit(db, &mut list, at..at, |none| none.push(value.clone()));
    Ok(list.length.into())
}

/// Converts a count in which 0 means unlimited.
fn limit(count: u64) -> usize {
    usize::try_from(count).ok().filter(|count| *count > 0).unwrap_or(usize::MAX)
}

fn remove(db: &mut Db<'_>, args: &mut Args<'_>) -> Answer {
    let (mut list, count, value) = (open(db, args)?, args.integer()?, args.word()?);
    let found = find(db, &list, value, ListSide::right_if(count < 0), usize::MAX);
    let found: Vec<usize> = found.take(limit(count.unsigned_abs())).collect();
    if let Some((&first, &last)) = found.first().zip(found.last()) {
        let at =
            if count < 0 { list.length - last - 1..list.length - first } else { first..last + 1 };
        edit(db, &mut list, at, |values| values.retain(|it| it != value));
    }
    Ok(found.len().into())
}

fn trim(db: &mut Db<'_>, args: &mut Args<'_>) -> Answer {
    let mut list = open(db, args)?;
    let kept = positions(args.integer()?, args.integer()?, list.length);
    if kept.is_empty() {
        db.delete(&list.key);
        return Ok(OK);
    }
    for (side, count) in [(Left, kept.start), (Right, list.length - kept.end)] {
        drop_elements(db, &mut list, side, count);
    }
    db.save(&list);
    Ok(OK)
}

/// Like [`take`], without copying the elements.
fn drop_elements(db: &mut Db<'_>, list: &mut Object, side: ListSide, count: usize) {
    if !db.trims(count) {
        let found = values(db, list, 0..list.length, side).take(count);
        let count = found.filter(|it| db.draft.visit(it.len())).count();
        return remove_each(db, list, side, count);
    }
    let start = if side == Left { 0 } else { list.length - count };
    let [first, last] =
        [start, start + count - 1].map(|at| [&b"l"[..], &number(list, at)].concat());
    db.trim(list, &first, &last, count);
    if side == Left {
        list.head = list.head.wrapping_add(count as u64);
    }
}

fn position(db: &mut Db<'_>, args: &mut Args<'_>) -> Answer {
    let (list, value) = (open(db, args)?, args.word()?);
    let (mut rank, mut count, mut max) = (1, None, 0);
    while let Some(name) = args.option(&["RANK", "COUNT", "MAXLEN"]) {
        match name {
            "RANK" => rank = args.integer()?,
            "COUNT" => count = Some(args.at_least(0, "ERR COUNT can't be negative")?),
            _ => max = args.at_least(0, "ERR MAXLEN can't be negative")?,
        }
    }
    args.end()?;
    let zero = if db.draft.supports(Feature::ExtendedRedis) {
        "ERR RANK can't be zero: use 1 to start from the first match, 2 from the second ... or \
             use negative to start from the end of the list"
    } else {
        "ERR RANK can't be zero: use 1 to start from the first match, or -1 from the last"
    };
    require(rank != 0, zero)?;
    require(
        rank > i64::MIN || !db.draft.supports(Feature::ExtendedRedis),
        "ERR value is out of range",
    )?;
    let found = find(db, &list, value, ListSide::right_if(rank < 0), limit(max as u64));
    let mut found = found
        .skip(limit(rank.unsigned_abs()) - 1)
        .map(|at| if rank < 0 { list.length - at - 1 } else { at });
    Ok(match count {
        Some(count) => Reply::array(found.take(limit(count as u64))),
        None => found.next().into(),
    })
}
