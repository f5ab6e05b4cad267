//! Sorted set commands. [`scores`] maintains the order.
//!
//! Pure.

use std::borrow::Cow;

use bytes::Bytes;
use zmesh_base::feature::Feature;

use super::super::args::{Args, float};
use super::super::db::{Db, Kind, Object};
use super::super::reply::{Answer, Error, ListForm, Reply, double, require};
use super::command::{Command, EventRule, read, shrink, write};
use super::members;
use super::needs::{
    Counted, Keys, Next, READ, READ_COUNTED, Read, UPDATE, UPDATE_COUNTED, UpdateIf, Uses, WRITE,
    Write,
};
use super::pops::{POP_ANY, POP_COUNTED, POP_REACH, Pop, end_of};
use super::scores::{self, By, ScoreRange};
use super::sets::Combination::{self, Difference, Intersection, Union};
use super::sets::limited;
use crate::keys::elements::ElementName;

pub(super) const COMMANDS: &[Command] = &[
    write("zadd", -4, ADD, |db, args| add(db, args, false))
        .quick()
        .events(EventRule::Chosen(add_event)),
    write("zincrby", 4, UPDATE, |db, args| add(db, args, true)).quick().event("zincr"),
    shrink("zrem", -3, WRITE, |db, args| {
        open(db, args).map(|set| members::change_each(db, set, args.rest(), scores::remove))
    })
    .quick(),
    shrink("zremrangebyrank", 4, WRITE, |db, args| remove_range(db, args, By::Rank)),
    shrink("zremrangebyscore", 4, WRITE, |db, args| remove_range(db, args, By::Score)),
    shrink("zremrangebylex", 4, WRITE, |db, args| remove_range(db, args, By::Member)),
    shrink("zpopmin", -2, UPDATE, |db, args| pop(db, args, false)).bound(POP_REACH),
    shrink("zpopmax", -2, UPDATE, |db, args| pop(db, args, true)).bound(POP_REACH),
    write("bzpopmin", -3, POP_ANY, |db, args| pop_any(db, &Pop::one(args, false)?, flat))
        .quick()
        .event("zpopmin"),
    write("bzpopmax", -3, POP_ANY, |db, args| pop_any(db, &Pop::one(args, true)?, flat))
        .quick()
        .event("zpopmax"),
    write("zmpop", -4, UPDATE_COUNTED, |db, args| {
        pop_any(db, &Pop::many(args, false, ENDS)?, nested)
    })
    .events(EventRule::Chosen(pop_event)),
    write("bzmpop", -5, POP_COUNTED, |db, args| pop_any(db, &Pop::many(args, true, ENDS)?, nested))
        .events(EventRule::Chosen(pop_event)),
    read("zcard", 2, READ, |db, args| Ok(open(db, args)?.length.into())).quick(),
    read("zscore", 3, READ, |db, args| Ok(score_each(db, args)?.pop().into())).quick(),
    read("zmscore", -3, READ, |db, args| score_each(db, args).map(Reply::array)),
    read("zrank", -3, READ, |db, args| rank(db, args, false)).quick(),
    read("zrevrank", -3, READ, |db, args| rank(db, args, true)),
    read("zcount", 4, READ, |db, args| count(db, args, By::Score)),
    read("zlexcount", 4, READ, |db, args| count(db, args, By::Member)),
    read("zrange", -4, READ, |db, args| range(db, args, None).map(FoundMembers::reply)),
    read("zrevrange", -4, READ, |db, args| {
        range(db, args, Some((By::Rank, true))).map(FoundMembers::reply)
    }),
    read("zrangebyscore", -4, READ, |db, args| {
        range(db, args, Some((By::Score, false))).map(FoundMembers::reply)
    }),
    read("zrevrangebyscore", -4, READ, |db, args| {
        range(db, args, Some((By::Score, true))).map(FoundMembers::reply)
    }),
    read("zrangebylex", -4, READ, |db, args| {
        range(db, args, Some((By::Member, false))).map(FoundMembers::reply)
    }),
    read("zrevrangebylex", -4, READ, |db, args| {
        range(db, args, Some((By::Member, true))).map(FoundMembers::reply)
    }),
    read("zunion", -3, READ_COUNTED, |db, args| combine(db, args, Union).map(FoundMembers::reply)),
    read("zinter", -3, READ_COUNTED, |db, args| {
        combine(db, args, Intersection).map(FoundMembers::reply)
    }),
    read("zdiff", -3, READ_COUNTED, |db, args| {
        combine(db, args, Difference).map(FoundMembers::reply)
    }),
    read("zintercard", -3, READ_COUNTED, |db, args| {
        sources(db, args).and_then(|sets| limited(Intersection.of(db, &sets).len(), args))
    }),
    write("zrangestore", -5, Keys(&[(Next, Write), (Next, Read)]), |db, args| {
        store(args.word()?, range(db, args, None)?.owned()?, db)
    }),
    write("zunionstore", -4, STORE, |db, args| {
        store(args.word()?, combine(db, args, Union)?.owned()?, db)
    }),
    write("zinterstore", -4, STORE, |db, args| {
        store(args.word()?, combine(db, args, Intersection)?.owned()?, db)
    }),
    write("zdiffstore", -4, STORE, |db, args| {
        store(args.word()?, combine(db, args, Difference)?.owned()?, db)
    }),
    read("zrandmember", -2, READ, |db, args| {
        members::random(db, args, Kind::SortedSet, &["WITHSCORES"], |it| scores::decode(&it).into())
    })
    .unbounded(),
    read("zscan", -3, READ, |db, args| {
        members::scan(db, args, Kind::SortedSet, "NOSCORES", |it| {
            Some(double(scores::decode(&it)).into())
        })
    }),
];

const ADD: Uses = Keys(&[(Next, UpdateIf(&["CH", "GT", "INCR", "LT", "NX", "XX"]))]);
const STORE: Uses = Keys(&[(Next, Write), (Counted, Read)]);
const ENDS: [&str; 2] = ["MIN", "MAX"];

type Scored = Vec<(Bytes, f64)>;

/// The members that a command has selected.
struct FoundMembers<'a, 'd> {
    db: &'a Db<'d>,
    members: Vec<(&'a [u8], f64)>,
    with_scores: bool,
}

impl FoundMembers<'_, '_> {
    fn reply(self) -> Reply {
        if self.with_scores {
            with_scores(self.db, self.members)
        } else {
            self.db.listed(ListForm::Array, self.members.into_iter().map(|(member, _)| member))
        }
    }

    fn owned(self) -> Answer<Scored> {
        require(!self.with_scores, Error::SYNTAX).map(|()| scores::owned(self.db, self.members))
    }
}

fn open(db: &mut Db<'_>, args: &mut Args<'_>) -> Answer<Object> {
    db.open(args.word()?, Kind::SortedSet)
}

fn with_scores<'a>(db: &Db<'_>, members: impl IntoIterator<Item = (&'a [u8], f64)>) -> Reply {
    let both = |(member, score)| [Cow::Borrowed(member), Cow::Owned(double(score).into_bytes())];
    db.listed(ListForm::Scored, members.into_iter().flat_map(both))
}

fn flat(found: Scored) -> Vec<Reply> {
    found.into_iter().flat_map(|(member, score)| [member.into(), score.into()]).collect()
}

fn nested(found: Scored) -> Vec<Reply> {
    vec![Reply::array(found.into_iter().map(|(member, score)| Reply::pair(member, score)))]
}

fn add(db: &mut Db<'_>, args: &mut Args<'_>, increments: bool) -> Answer {
    const OPTIONS: [&str; 6] = ["NX", "XX", "GT", "LT", "CH", "INCR"];
    let key = args.word()?;
    let mut options = [false; OPTIONS.len()];
    options[OPTIONS.len() - 1] = increments;
    while !args.is_at_number()
        && let Some(given) = args.option(&OPTIONS)
    {
        options.iter_mut().zip(OPTIONS).for_each(|(is_set, name)| *is_set |= name == given);
    }
    let [only_new, only_old, greater, less, counts_changes, adds] = options;
    let pairs = args.pairs().map_err(|_| Error::SYNTAX)?;
    require(!(only_new && only_old), "ERR XX and NX options at the same time are not compatible")?;
    let exclusive = u8::from(only_new) + u8::from(greater) + u8::from(less);
    require(exclusive < 2, "ERR GT, LT, and/or NX options at the same time are not compatible")?;
    require(!adds || pairs.len() == 1, "ERR INCR option supports a single increment-element pair")?;
    let mut set = db.open(key, Kind::SortedSet)?;
    let mut added = 0_usize;
    let mut changed = 0;
    let mut last = None;
    for [score, member] in pairs {
        let member = ElementName::of(member);
        let old = db.get_element(&set, &member).map(scores::decode);
        let new = float(score)? + old.filter(|_| adds && !only_new).unwrap_or(0.0);
        require(!new.is_nan(), "ERR resulting score is not a number (NaN)")?;
        if old.map_or(only_old, |old| only_new || greater && new <= old || less && new >= old) {
            continue;
        }
        last = Some(new);
        if old != last {
            scores::replace(db, &mut set, &member, old, new);
            added += usize::from(old.is_none());
            changed += 1;
        }
    }
    if changed > 0 {
        db.save(&set);
    }
    Ok(if adds { last.into() } else { if counts_changes { changed } else { added }.into() })
}

fn score_each(db: &mut Db<'_>, args: &mut Args<'_>) -> Answer<Vec<Option<f64>>> {
    let set = open(db, args)?;
    Ok(args.rest().iter().map(|member| scores::get(db, &set, member)).collect())
}

fn rank(db: &mut Db<'_>, args: &mut Args<'_>, is_reverse: bool) -> Answer {
    let set = open(db, args)?;
    let member = args.word()?;
    let with_score = args.flag("WITHSCORE");
    args.end()?;
    let Some(score) = scores::get(db, &set, member) else {
        return Ok(with_score.then_some(Reply::NullArray).into());
    };
    let rank = scores::rank(db, &set, member, score, is_reverse);
    Ok(if with_score { Reply::pair(rank, score) } else { rank.into() })
}

fn count(db: &mut Db<'_>, args: &mut Args<'_>, by: By) -> Answer {
    let set = open(db, args)?;
    let ends = [args.word()?, args.word()?];
    Ok(ScoreRange::between(db, &set, by, ends, false)?.len(db, &set).into())
}

/// Selects a range. `fixed` is its kind and direction, for commands whose name implies them.
fn range<'a, 'd>(
    db: &'a mut Db<'d>,
    args: &mut Args<'_>,
    fixed: Option<(By, bool)>,
) -> Answer<FoundMembers<'a, 'd>> {
    let set = open(db, args)?;
    let ends = [args.word()?, args.word()?];
    let (mut by, mut is_reverse) = fixed.unwrap_or((By::Rank, false));
    let mut limit = None;
    let mut with_scores = false;
    while let Some(name) = args.option(&["WITHSCORES", "LIMIT", "REV", "BYSCORE", "BYLEX"]) {
        match name {
            "WITHSCORES" => with_scores = true,
            "LIMIT" => limit = Some([args.integer()?, args.integer()?]),
            _ if fixed.is_some() => return Err(Error::SYNTAX),
            "REV" => is_reverse = true,
            "BYSCORE" => by = By::Score,
            _ => by = By::Member,
        }
    }
    args.end()?;
    require(
        !with_scores || by != By::Member,
        "ERR syntax error, WITHSCORES does not go with BYLEX",
    )?;
    let mut selection = ScoreRange::between(db, &set, by, ends, is_reverse)?;
    if let Some(limit) = limit {
        require(by != By::Rank, "ERR syntax error, LIMIT needs BYSCORE or BYLEX")?;
        [selection.skip, selection.count] = limit.map(|it| it.try_into().unwrap_or(usize::MAX));
    }
    Ok(FoundMembers { db, members: selection.of(db, &set), with_scores })
}

fn take(db: &mut Db<'_>, mut set: Object, selection: &ScoreRange) -> Scored {
    let found = scores::owned(db, selection.of(db, &set));
    let trims = db.trims(found.len()) && db.draft.supports(Feature::LargeRedis);
    if trims && selection.trim(db, &mut set).is_some() {
        db.save(&set);
        return found;
    }
    let names: Vec<Bytes> = found.iter().map(|(member, _)| member.clone()).collect();
    members::change_each(db, set, &names, scores::remove);
    found
}

fn remove_range(db: &mut Db<'_>, args: &mut Args<'_>, by: By) -> Answer {
    let mut set = open(db, args)?;
    let selection = ScoreRange::between(db, &set, by, [args.word()?, args.word()?], false)?;
    if let Some(count) = selection.trim(db, &mut set) {
        db.save(&set);
        return Ok(count.into());
    }
    Ok(take(db, set, &selection).len().into())
}

fn pop(db: &mut Db<'_>, args: &mut Args<'_>, is_last: bool) -> Answer {
    let key = args.word()?;
    let count = args.optional(Args::count)?;
    args.end()?;
    let set = db.open(key, Kind::SortedSet)?;
    let taken = take(db, set, &ScoreRange::first(count.unwrap_or(1), is_last));
    Ok(match count {
        Some(_) => with_scores(db, taken.iter().map(|(member, score)| (&member[..], *score))),
        None => Reply::Array(flat(taken)),
    })
}

fn pop_any(db: &mut Db<'_>, pop: &Pop<'_>, shape: fn(Scored) -> Vec<Reply>) -> Answer {
    let Some(set) = pop.source(db, Kind::SortedSet)? else { return Ok(Reply::NullArray) };
    let mut reply = vec![Reply::from(&set.key)];
    reply.extend(shape(take(db, set, &ScoreRange::first(pop.count, pop.is_last))));
    Ok(Reply::Array(reply))
}

/// Parses and opens the source keys, which may be sorted or plain sets.
fn sources(db: &mut Db<'_>, args: &mut Args<'_>) -> Answer<Vec<Object>> {
    if args.clone().integer()? < 1 {
        return Err(
            format!("ERR at least 1 input key is needed for '{}' command", args.name()).into()
        );
    }
    args.keys()?
        .iter()
        .map(|key| db.open(key, Kind::SortedSet).or_else(|_| db.open(key, Kind::Set)))
        .collect()
}

fn combine<'a, 'd>(
    db: &'a mut Db<'d>,
    args: &mut Args<'_>,
    how: Combination,
) -> Answer<FoundMembers<'a, 'd>> {
    let sets = sources(db, args)?;
    let mut weights = vec![1.0; sets.len()];
    let mut aggregate = "SUM";
    let mut with_scores = false;
    while let Some(name) = args.option(&["WITHSCORES", "WEIGHTS", "AGGREGATE"]) {
        match name {
            "WITHSCORES" => with_scores = true,
            _ if how == Difference => return Err(Error::SYNTAX),
            "WEIGHTS" => {
                let given: Answer<_> =
                    args.words(sets.len())?.iter().map(|word| float(word)).collect();
                weights = given.map_err(|_| "ERR weight value is not a float")?;
            }
            _ => aggregate = args.option(&["SUM", "MIN", "MAX"]).ok_or(Error::SYNTAX)?,
        }
    }
    args.end()?;
    let number = |score: f64| if score.is_nan() { 0.0 } else { score + 0.0 };
    let scored = how.of(db, &sets).into_iter().map_while(|member| {
        let all = sets
            .iter()
            .zip(&weights)
            .filter_map(|(set, weight)| Some(number(scores::get(db, set, member)? * weight)));
        let score = all.reduce(|one, other| match aggregate {
            "SUM" => number(one + other),
            "MIN" => one.min(other),
            _ => one.max(other),
        });
        Some((member, score?))
    });
    let mut members = Vec::from_iter(scored);
    members.sort_by(|one, other| one.1.total_cmp(&other.1));
    Ok(FoundMembers { db, members, with_scores })
}

fn store(key: &Bytes, found: Scored, db: &mut Db<'_>) -> Answer {
    db.delete(key);
    let mut set = db.empty(key, Kind::SortedSet);
    found.iter().for_each(|(member, score)| scores::put(db, &mut set, member, *score));
    db.save(&set);
    Ok(set.length.into())
}

/// The options of `ZADD` are between its key and its first score.
fn add_event(words: &[Bytes]) -> &'static str {
    let mut options = words.iter().skip(2).take_while(|word| float(word).is_err());
    if options.any(|word| word.eq_ignore_ascii_case(b"INCR")) { "zincr" } else { "zadd" }
}

fn pop_event(words: &[Bytes]) -> &'static str {
    if end_of(words).eq_ignore_ascii_case(b"MIN") { "zpopmin" } else { "zpopmax" }
}
