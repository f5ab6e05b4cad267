//! List commands. Element keys are `l | number (8)`, numbered upwards from the head.
//!
//! The numbers are consecutive, so that a position gives a row's name. Only `LREM` leaves gaps, where
//! closing them would rewrite many rows. The store's tree then finds a position.
//!
//! Pure. Invariant: a list has elements at its first and last number, and a packed one has no gaps.

use std::ops::Range;

use bytes::Bytes;
use zmesh_base::feature::Feature;

use super::super::args::{Args, positions};
use super::super::db::{Db, Kind, Object};
use super::super::reply::{Answer, Error, ListForm, OK, Reply, require};
use super::command::{Command, EventRule, consume, read, shrink, write};
use super::needs::{MOVE, READ, UPDATE, UPDATE_COUNTED, WRITE};
use super::pops::{POP_ANY, POP_COUNTED, POP_REACH, Pop, end_of};
use crate::keys::elements::ElementName;
use crate::kv::command::KeyRange;
use crate::rows::layout::Pack;
use crate::rows::merge::directed;
use ListSide::{Left, Right};

pub(super) const COMMANDS: &[Command] = &[
    write("lpush", -3, WRITE, |db, args| push(db, args, Left, true)).quick(),
    write("rpush", -3, WRITE, |db, args| push(db, args, Right, true)).quick(),
    write("lpushx", -3, WRITE, |db, args| push(db, args, Left, false)).event("lpush"),
    write("rpushx", -3, WRITE, |db, args| push(db, args, Right, false)).event("rpush"),
    shrink("lpop", -2, UPDATE, |db, args| pop(db, args, Left)).bound(POP_REACH),
    shrink("rpop", -2, UPDATE, |db, args| pop(db, args, Right)).bound(POP_REACH),
    write("blpop", -3, POP_ANY, |db, args| pop_any(db, &Pop::one(args, false)?, only))
        .quick()
        .event("lpop"),
    write("brpop", -3, POP_ANY, |db, args| pop_any(db, &Pop::one(args, true)?, only))
        .quick()
        .event("rpop"),
    write("lmpop", -4, UPDATE_COUNTED, |db, args| {
        pop_any(db, &Pop::many(args, false, SIDES)?, Reply::array)
    })
    .events(EventRule::Chosen(pop_event)),
    write("blmpop", -5, POP_COUNTED, |db, args| {
        pop_any(db, &Pop::many(args, true, SIDES)?, Reply::array)
    })
    .events(EventRule::Chosen(pop_event)),
    consume("lmove", 5, MOVE, move_element).quick().events(EventRule::Transfer(move_events)),
    consume("blmove", 6, MOVE, move_element).quick().events(EventRule::Transfer(move_events)),
    consume("rpoplpush", 3, MOVE, move_element).quick().events(EventRule::Transfer(move_events)),
    consume("brpoplpush", 4, MOVE, move_element).quick().events(EventRule::Transfer(move_events)),
    write("lset", 4, WRITE, set).quick(),
    write("linsert", 5, WRITE, insert),
    shrink("lrem", 4, WRITE, remove),
    shrink("ltrim", 4, WRITE, trim),
    read("llen", 2, READ, |db, args| Ok(open(db, args)?.length.into())).quick(),
    read("lindex", 3, READ, get).quick(),
    read("lrange", 4, READ, range),
    read("lpos", -3, READ, position),
];

const SIDES: [&str; 2] = ["LEFT", "RIGHT"];
/// The most elements that `LREM` renumbers.
const RENUMBERED_MAX: usize = 256;
/// The span from which it always does, because a header has 32 bits for that.
const SPAN_MAX: usize = 1 << 31;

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

/// The name that is `offset` numbers after the head.
fn name_at(list: &Object, offset: usize) -> [u8; 8] {
    list.head.wrapping_add(offset as u64).to_be_bytes()
}

/// The offset of the element at a position. That of the position after the last is the span.
fn offset(db: &Db<'_>, list: &Object, at: usize) -> usize {
    match at {
        _ if list.gaps == 0 || at == 0 => at,
        _ if at >= list.length => list.span(),
        _ if at <= list.length / 2 => search(db, list, Left, at),
        _ => search(db, list, Right, list.length - 1 - at),
    }
}

/// The offset of the row that follows `skip` others, counted from a side.
fn search(db: &Db<'_>, list: &Object, from: ListSide, skip: usize) -> usize {
    let [start, end] = [0, list.span()].map(|it| list.element(&[b"l", &name_at(list, it)]));
    let row = db.draft.nth(&KeyRange::between(start, end), from == Right, skip);
    let number = row.and_then(|row| row.last_chunk().copied()).map(u64::from_be_bytes);
    number.and_then(|it| usize::try_from(it.wrapping_sub(list.head)).ok()).unwrap_or(0)
}

/// The name of the element at a position.
fn number(db: &Db<'_>, list: &Object, at: usize) -> [u8; 8] {
    name_at(list, offset(db, list, at))
}

/// Drops the gaps that a removal has left at one end.
fn close_end(db: &Db<'_>, list: &mut Object, side: ListSide) {
    if list.gaps == 0 || list.length == 0 {
        list.gaps = 0;
        return;
    }
    let outermost = search(db, list, side, 0);
    let unused = if side == Left { outermost } else { list.span().saturating_sub(outermost + 1) };
    list.gaps = list.gaps.saturating_sub(unused);
    if side == Left {
        list.head = list.head.wrapping_add(unused as u64);
    }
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
        let [start, end] = [at.start, at.end].map(|at| number(db, list, at).to_vec());
        let range = KeyRange::between(start, end);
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
        let name = name_at(list, if side == Left { 0 } else { list.span() });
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
        let name = name_at(list, if side == Left { 0 } else { list.span() });
        db.remove_element(list, &ElementName::of(&name));
        list.head = list.head.wrapping_add((side == Left).into());
        close_end(db, list, side);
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
    let key = args.word()?;
    let count = args.optional(Args::count)?;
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
    let source = args.word()?;
    let target = args.word()?;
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

/// `RPOPLPUSH` and `BRPOPLPUSH` name no sides.
fn move_events(words: &[Bytes]) -> [&'static str; 2] {
    let [_, _, _, from, to, ..] = words else { return ["rpop", "lpush"] };
    let pop = if from.eq_ignore_ascii_case(b"LEFT") { "lpop" } else { "rpop" };
    let push = if to.eq_ignore_ascii_case(b"LEFT") { "lpush" } else { "rpush" };
    [pop, push]
}

fn pop_event(words: &[Bytes]) -> &'static str {
    if end_of(words).eq_ignore_ascii_case(b"LEFT") { "lpop" } else { "rpop" }
}

fn get(db: &mut Db<'_>, args: &mut Args<'_>) -> Answer {
    let list = open(db, args)?;
    let at = args.integer()?;
    Ok(positions(at, at, list.length)
        .next()
        .and_then(|at| db.get_element(&list, &ElementName::of(&number(db, &list, at))))
        .into())
}

fn range(db: &mut Db<'_>, args: &mut Args<'_>) -> Answer {
    let list = open(db, args)?;
    let at = positions(args.integer()?, args.integer()?, list.length);
    Ok(db
        .listed(ListForm::Array, values(db, &list, at, Left).filter(|it| db.draft.visit(it.len()))))
}

fn set(db: &mut Db<'_>, args: &mut Args<'_>) -> Answer {
    let mut list = db.existing(args.word()?, Kind::List)?.ok_or(Error::NO_KEY)?;
    let at = args.integer()?;
    let at = positions(at, at, list.length).next().ok_or("ERR index out of range")?;
    let name = number(db, &list, at);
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
    let key = args.word()?;
    let place = args.option(&["BEFORE", "AFTER"]).ok_or(Error::SYNTAX)?;
    let Some(mut list) = db.existing(key, Kind::List)? else { return Ok(false.into()) };
    let Some(at) = find(db, &list, args.word()?, Left, usize::MAX).next() else {
        return Ok(Reply::Integer(-1));
    };
    let at = at + usize::from(place == "AFTER");
    let value = args.word()?;
    edit(db, &mut list, at..at, |none| none.push(value.clone()));
    Ok(list.length.into())
}

/// Converts a count in which 0 means unlimited.
fn limit(count: u64) -> usize {
    usize::try_from(count).ok().filter(|count| *count > 0).unwrap_or(usize::MAX)
}

fn remove(db: &mut Db<'_>, args: &mut Args<'_>) -> Answer {
    let mut list = open(db, args)?;
    let count = args.integer()?;
    let value = args.word()?;
    let found = find(db, &list, value, ListSide::right_if(count < 0), usize::MAX);
    let found: Vec<usize> = found.take(limit(count.unsigned_abs())).collect();
    let Some((&first, &last)) = found.first().zip(found.last()) else { return Ok(0_u64.into()) };
    let length = list.length;
    let at = if count < 0 { length - last - 1..length - first } else { first..last + 1 };
    let renumbered = at.start.min(length - at.end) + at.len() - found.len();
    if renumbered > RENUMBERED_MAX && list.span() < SPAN_MAX && db.draft.supports(Feature::ListGaps)
    {
        let positions = found.iter().map(|at| if count < 0 { length - at - 1 } else { *at });
        leave_gaps(db, &mut list, positions);
    } else {
        edit(db, &mut list, at, |values| values.retain(|it| it != value));
    }
    Ok(found.len().into())
}

/// Removes some of the elements, and leaves the others where they are.
fn leave_gaps(db: &mut Db<'_>, list: &mut Object, positions: impl Iterator<Item = usize>) {
    let names = Vec::from_iter(positions.map(|at| number(db, list, at)));
    for name in &names {
        db.remove_element(list, &ElementName::of(name));
    }
    list.shrink(names.len());
    list.gaps += names.len();
    [Left, Right].into_iter().for_each(|side| close_end(db, list, side));
    db.save(list);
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
    let offsets = [start, start + count - 1].map(|at| offset(db, list, at));
    let [first, last] = offsets.map(|it| [&b"l"[..], &name_at(list, it)].concat());
    db.trim(list, &first, &last, count);
    let span = (offsets[1] + 1).saturating_sub(offsets[0]);
    list.gaps = list.gaps.saturating_sub(span.saturating_sub(count));
    if side == Left {
        list.head = list.head.wrapping_add(span as u64);
    }
    close_end(db, list, side);
}

fn position(db: &mut Db<'_>, args: &mut Args<'_>) -> Answer {
    let list = open(db, args)?;
    let value = args.word()?;
    let mut rank = 1;
    let mut count = None;
    let mut max = 0;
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
