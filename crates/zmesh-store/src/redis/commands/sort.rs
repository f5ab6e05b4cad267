//! `SORT` and `SORT_RO`. `ALPHA` compares bytes, because replicas may have different locales.
//!
//! Pure.

use bytes::Bytes;
use zmesh_protocol::access::Verb;

use super::super::args::{Args, float};
use super::super::db::{Db, Kind, WRONG_TYPE};
use super::super::reply::{Answer, Error, Reply, require};
use super::command::{Command, read, write};
use super::needs::{AfterStore, Custom, Need, Next};
use super::scores::{ScoreRange, sortable};
use super::{lists, members};
use crate::draft::STEP;

pub(super) const COMMANDS: &[Command] = &[
    write("sort", -2, Custom(&[Next, AfterStore], needs), |db, args| sort(db, args, true))
        .event("sortstore")
        .extended(),
    read("sort_ro", -2, Custom(&[Next], needs), |db, args| sort(db, args, false)).extended(),
];

const NOT_NUMBER: Error = Error::new("ERR One or more scores can't be converted into double");

/// Where `BY` or `GET` finds the value for an element.
#[derive(Clone, Copy, Default)]
enum SortPattern<'a> {
    #[default]
    Element,
    /// A pattern without `*`, which finds nothing.
    Constant,
    /// The string `prefix*suffix`, or a field of that hash.
    Key { prefix: &'a [u8], suffix: &'a [u8], field: Option<&'a [u8]> },
}

#[derive(Default)]
struct SortOptions<'a> {
    by: SortPattern<'a>,
    gets: Vec<SortPattern<'a>>,
    is_alpha: bool,
    is_descending: bool,
    offset: usize,
    count: Option<usize>,
    target: Option<&'a Bytes>,
}

impl<'a> SortPattern<'a> {
    fn new(pattern: &'a [u8]) -> Self {
        let Some(star) = pattern.iter().position(|byte| *byte == b'*') else {
            return Self::Constant;
        };
        let prefix = &pattern[..star];
        let rest = &pattern[star + 1..];
        // A trailing `->` is part of the key.
        match rest.windows(3).position(|it| it.starts_with(b"->")) {
            Some(at) => Self::Key { prefix, suffix: &rest[..at], field: Some(&rest[at + 2..]) },
            None => Self::Key { prefix, suffix: rest, field: None },
        }
    }

    fn value(self, db: &mut Db<'_>, element: &Bytes) -> Option<Bytes> {
        if !db.draft.spend(STEP + element.len()) {
            return None;
        }
        let (key, field): (Bytes, _) = match self {
            Self::Element => return Some(element.clone()),
            Self::Constant => return None,
            Self::Key { prefix, suffix, field } => {
                ([prefix, element, suffix].concat().into(), field)
            }
        };
        let value = match field {
            None => db.string(&key).ok()?,
            Some(field) => {
                let hash = db.existing(&key, Kind::Hash).ok()??;
                members::get(db, &hash, field)
            }
        };
        value.map(Bytes::copy_from_slice)
    }
}

impl<'a> SortOptions<'a> {
    fn read(args: &mut Args<'a>, may_store: bool) -> Answer<Self> {
        let mut options = Self::default();
        while let Some(name) = args.option(&["ALPHA", "ASC", "BY", "DESC", "GET", "LIMIT", "STORE"])
        {
            match name {
                "ALPHA" => options.is_alpha = true,
                "ASC" | "DESC" => options.is_descending = name == "DESC",
                "BY" => options.by = SortPattern::new(args.word()?),
                "GET" if args.flag("#") => options.gets.push(SortPattern::Element),
                "GET" => options.gets.push(SortPattern::new(args.word()?)),
                "LIMIT" => {
                    options.offset = args.integer()?.max(0).try_into().unwrap_or(usize::MAX);
                    options.count = args.integer()?.try_into().ok();
                }
                _ => options.target = Some(args.word()?),
            }
        }
        require(may_store || options.target.is_none(), Error::SYNTAX)?;
        if options.gets.is_empty() {
            options.gets.push(SortPattern::Element);
        }
        args.end().map(|()| options)
    }

    /// Elements of equal weight are ordered by their bytes, but with `ALPHA` they keep their order.
    fn sorted(&self, db: &mut Db<'_>, mut elements: Vec<Bytes>) -> Answer<Vec<Bytes>> {
        if matches!(self.by, SortPattern::Constant) {
            if self.is_descending {
                elements.reverse();
            }
            return Ok(elements);
        }
        let weighted = elements.into_iter().map(|element| {
            let weight = self.by.value(db, &element);
            if self.is_alpha {
                return Ok(((0, weight), element));
            }
            let number = weight.filter(|it| !it.is_empty()).map_or(Ok(0.0), |it| float(&it));
            Ok(((sortable(number.map_err(|_| NOT_NUMBER)?), Some(element.clone())), element))
        });
        let mut weighted = weighted.collect::<Answer<Vec<_>>>()?;
        weighted.sort_by(|(a, _), (b, _)| if self.is_descending { b.cmp(a) } else { a.cmp(b) });
        Ok(weighted.into_iter().map(|(_, element)| element).collect())
    }
}

/// It writes its target, and reads its source and all keys that a pattern can find.
fn needs<'a>(args: &mut Args<'a>) -> Answer<Vec<Need<'a>>> {
    let source = args.word()?;
    let SortOptions { by, gets, target, .. } = SortOptions::read(args, true)?;
    let mut needs = Vec::from_iter(target.map(|target| Need::Key(Verb::Write, target)));
    needs.push(Need::Key(Verb::Read, source));
    for pattern in gets.into_iter().chain([by]) {
        if let SortPattern::Key { prefix, .. } = pattern {
            needs.push(Need::Prefix(Verb::Read, prefix));
        }
    }
    Ok(needs)
}

/// The elements of a collection, in its own order.
fn elements(db: &mut Db<'_>, key: &Bytes) -> Answer<Vec<Bytes>> {
    let Some(object) = db.find(key) else { return Ok(Vec::new()) };
    Ok(match object.kind {
        Kind::List => lists::all(db, &object),
        Kind::Set => members::names(db, &object),
        Kind::SortedSet => {
            let scored = ScoreRange::first(usize::MAX, false).of(db, &object);
            scored.into_iter().map(|(member, _)| db.owned(member)).collect()
        }
        Kind::Hash | Kind::Stream | Kind::String | _ => return Err(WRONG_TYPE),
    })
}

fn sort(db: &mut Db<'_>, args: &mut Args<'_>, may_store: bool) -> Answer {
    let key = args.word()?;
    let options = SortOptions::read(args, may_store)?;
    let sorted = elements(db, key).and_then(|elements| options.sorted(db, elements))?;
    let mut values = Vec::new();
    for element in sorted.iter().skip(options.offset).take(options.count.unwrap_or(usize::MAX)) {
        values.extend(options.gets.iter().map(|pattern| pattern.value(db, element)));
        if db.draft.limit().is_some() {
            break;
        }
    }
    let Some(target) = options.target else { return Ok(Reply::array(values)) };
    db.delete(target);
    let mut list = db.empty(target, Kind::List);
    lists::append(db, &mut list, values.into_iter().map(Option::unwrap_or_default));
    db.save(&list);
    Ok(list.length.into())
}
