//! The score index of a sorted set, and range queries over it.
//!
//! Each [member](super::members) stores its score as its value, and has a second element,
//! `s | score (8) | member`, that orders it by score. A rank is the position of that row, which
//! takes logarithmic time. Without a clock, the rows are walked from the nearer end instead,
//! because replicas of feature level 3 end a batch by that work. A packed set has no index.
//!
//! Pure.

use bytes::Bytes;
use zmesh_base::feature::Feature;

use super::super::args::{float, integer, positions};
use super::super::db::{Db, Object, prefixed};
use super::super::reply::Answer;
use super::{legacy, members};
use crate::keys::elements::ElementName;
use crate::kv::command::KeyRange;
use crate::rows::layout::{ELEMENTS, PART_START, Pack, around, with_name};
use crate::rows::merge::directed;

const SIGN: u64 = 1 << 63;

/// Maps a score to an integer with the same ordering.
pub(super) fn sortable(score: f64) -> u64 {
    // Adding zero normalizes negative zero.
    let bits = (score + 0.0).to_bits();
    if bits & SIGN == 0 { bits | SIGN } else { !bits }
}

/// Decodes a score from the start of `bytes`. Members of a plain set have no score and count as 1.
pub(super) fn decode(bytes: &[u8]) -> f64 {
    let bits = bytes.first_chunk().map(|bytes| u64::from_be_bytes(*bytes));
    let score = bits.map(|bits| f64::from_bits(if bits & SIGN == 0 { !bits } else { bits ^ SIGN }));
    score.filter(|score| !score.is_nan()).unwrap_or(1.0)
}

fn sort_key(score: f64, member: &[u8]) -> Vec<u8> {
    [&sortable(score).to_be_bytes(), member].concat()
}

/// The row of a member in the index.
fn entry(set: &Object, score: f64, member: &[u8]) -> Bytes {
    set.element(&[b"s", &sortable(score).to_be_bytes(), member])
}

/// The rows of the index that have a range of sort keys.
fn entries(set: &Object, range: &KeyRange) -> KeyRange {
    prefixed(&set.element(&[b"s"]), range)
}

pub(super) fn get(db: &Db<'_>, set: &Object, member: &[u8]) -> Option<f64> {
    members::get(db, set, member).map(decode)
}

pub(super) fn put(db: &mut Db<'_>, set: &mut Object, member: &[u8], score: f64) {
    if db.draft.supports(Feature::LargeRedis) {
        let member = ElementName::of(member);
        let old = db.get_element(set, &member).map(decode);
        return replace(db, set, &member, old, score);
    }
    remove(db, set, member);
    members::put(db, set, member, &sort_key(score, &[]));
    db.draft.put(&entry(set, score, member), &[]);
}

/// Like [`put`], for a member whose `old` score is known.
pub(super) fn replace(
    db: &mut Db<'_>,
    set: &mut Object,
    name: &ElementName<'_>,
    old: Option<f64>,
    score: f64,
) {
    let member = name.bytes;
    if !db.draft.supports(Feature::LargeRedis) {
        return put(db, set, member, score);
    }
    let id = set.id.to_be_bytes();
    let score = sortable(score).to_be_bytes();
    if let Some(old) = old.filter(|_| !set.is_packed).map(|old| sortable(old).to_be_bytes()) {
        with_name([ELEMENTS, &id, b"s", &old, member], |row| db.draft.clear(row));
    }
    // A new score takes no more space, so only a new member can unpack the set.
    db.put_element(set, name, &score);
    set.length += usize::from(old.is_none());
    if !set.is_packed {
        with_name([ELEMENTS, &id, b"s", &score, member], |row| db.draft.put(row, &[]));
    }
}

/// Copies members, so that the command can go on to write.
pub(super) fn owned(db: &Db<'_>, found: Vec<(&[u8], f64)>) -> Vec<(Bytes, f64)> {
    found.into_iter().map(|(member, score)| (db.owned(member), score)).collect()
}

/// Removes a member. Returns whether it existed.
pub(super) fn remove(db: &mut Db<'_>, set: &mut Object, member: &[u8]) -> bool {
    let Some(score) = get(db, set, member) else { return false };
    if !set.is_packed {
        db.draft.remove(&entry(set, score, member));
    }
    members::remove(db, set, member)
}

fn ordered<'a, 'd>(
    db: &'a Db<'d>,
    set: &Object,
    range: &KeyRange,
    is_reverse: bool,
) -> impl Iterator<Item = (&'a [u8], f64)> + use<'a, 'd> {
    let pack = db.pack(set);
    let mut packed =
        Vec::from_iter(pack.into_iter().flat_map(Pack::iter).map(|(it, score)| (score, it)));
    packed.retain(|(score, member)| range.contains(&[*score, *member].concat()));
    packed.sort_unstable();
    let packed = directed(packed.into_iter(), is_reverse).map(|(score, it)| (it, decode(score)));
    let rows = pack.is_none().then(|| db.elements(set.element(&[b"s"]), range, is_reverse));
    packed
        .chain(rows.into_iter().flatten().filter_map(|(key, _)| Some((key.get(8..)?, decode(key)))))
}

/// Whether ranks are the positions of rows.
fn has_positions(db: &Db<'_>, set: &Object) -> bool {
    db.draft.supports(Feature::ExtendedRedis) && !set.is_packed
}

pub(super) fn rank(
    db: &Db<'_>,
    set: &Object,
    member: &[u8],
    score: f64,
    is_reverse: bool,
) -> Option<usize> {
    if set.is_packed {
        return ordered(db, set, &KeyRange::all(), is_reverse).position(|(it, _)| it == member);
    }
    if !has_positions(db, set) {
        let from =
            |is_reverse| ordered(db, set, &KeyRange::all(), is_reverse).map(|(it, _)| it == member);
        return legacy::rank(from(is_reverse), from(!is_reverse), set.length);
    }
    let own = KeyRange::key(entry(set, score, member));
    let [low, high] = around(&entries(set, &KeyRange::all()), own);
    let ranks = db.draft.count_both(&low, &high, set.length.saturating_sub(1));
    Some(ranks[usize::from(is_reverse)])
}

/// How the bounds of a range are interpreted.
#[derive(Clone, Copy, Eq, PartialEq)]
pub(super) enum By {
    Member,
    Rank,
    Score,
}

/// A range of members, in ascending or descending order.
pub(super) struct ScoreRange {
    range: KeyRange,
    is_reverse: bool,
    pub(super) skip: usize,
    pub(super) count: usize,
    /// Whether the members are read from the opposite end and then reversed.
    is_turned: bool,
}

impl ScoreRange {
    pub(super) fn first(count: usize, is_reverse: bool) -> Self {
        Self { range: KeyRange::all(), is_reverse, skip: 0, count, is_turned: false }
    }

    pub(super) fn between(
        db: &Db<'_>,
        set: &Object,
        by: By,
        [from, to]: [&Bytes; 2],
        is_reverse: bool,
    ) -> Answer<Self> {
        let (low, high) = if is_reverse { (to, from) } else { (from, to) };
        let range = match by {
            By::Score => KeyRange::between(score_bound(low, false)?, score_bound(high, true)?),
            By::Member => KeyRange::between(
                member_bound(db, set, low, false)?,
                member_bound(db, set, high, true)?,
            ),
            By::Rank => {
                let at = positions(integer(from)?, integer(to)?, set.length);
                let skip = at.start.min(set.length - at.end);
                let is_turned = skip < at.start;
                return Ok(Self {
                    skip,
                    is_turned,
                    ..Self::first(at.len(), is_reverse != is_turned)
                });
            }
        };
        Ok(Self { range, ..Self::first(usize::MAX, is_reverse) })
    }

    pub(super) fn of<'a>(&self, db: &'a Db<'_>, set: &Object) -> Vec<(&'a [u8], f64)> {
        let mut range = self.range.clone();
        let mut skip = self.skip;
        if has_positions(db, set) && skip > 0 {
            let Some([b's', first @ ..]) = self.part(db, set, 0) else { return Vec::new() };
            let first = KeyRange::key(Bytes::copy_from_slice(first));
            if self.is_reverse {
                range.end = first.end;
            } else {
                range.start = first.start;
            }
            skip = 0;
        }
        let found = ordered(db, set, &range, self.is_reverse).skip(skip).take(self.count);
        let mut found: Vec<_> = found.map(|(member, score)| (db.borrowed(member), score)).collect();
        if self.is_turned {
            found.reverse();
        }
        found
    }

    /// The number of selected members.
    pub(super) fn len(&self, db: &Db<'_>, set: &Object) -> usize {
        if !has_positions(db, set) {
            return self.of(db, set).len();
        }
        let rows = entries(set, &self.range);
        let max = self.skip.saturating_add(self.count);
        db.draft.count(&rows, self.is_reverse, max).saturating_sub(self.skip)
    }

    /// Deletes the selected members with a trim, if there are enough of them for one. Returns their
    /// number.
    pub(super) fn trim(&self, db: &mut Db<'_>, set: &mut Object) -> Option<usize> {
        if !db.trims(set.length) {
            return None;
        }
        let count = Some(self.len(db, set)).filter(|count| db.trims(*count))?;
        let first = self.part(db, set, 0)?;
        let last = self.part(db, set, count - 1)?;
        let [low, high] = [first.min(last), first.max(last)].map(<[u8]>::to_vec);
        db.trim(set, &low, &high, count);
        Some(count)
    }

    /// The part in the index of the selected member that is read after `at` others.
    fn part<'a>(&self, db: &'a Db<'_>, set: &Object, at: usize) -> Option<&'a [u8]> {
        let rows = entries(set, &self.range);
        let skip = self.skip.saturating_add(at);
        db.draft.nth(&rows, self.is_reverse, skip)?.get(PART_START..)
    }
}

fn score_bound(word: &[u8], is_high: bool) -> Answer<Vec<u8>> {
    let open = word.strip_prefix(b"(");
    let score = float(open.unwrap_or(word)).map_err(|_| "ERR min or max is not a float")?;
    Ok((sortable(score) + u64::from(open.is_some() != is_high)).to_be_bytes().to_vec())
}

fn member_bound(db: &Db<'_>, set: &Object, word: &[u8], is_high: bool) -> Answer<Vec<u8>> {
    let end = vec![0xff; 8];
    let least = match (word, is_high) {
        ([b'-'], _) => return Ok(vec![0]),
        ([b'+'], _) => return Ok(end),
        ([b'[', member @ ..], false) | ([b'(', member @ ..], true) => member.to_vec(),
        ([b'[' | b'(', member @ ..], _) => [member, &[0]].concat(),
        _ => return Err("ERR min or max not valid string range item".into()),
    };
    let all = |is_reverse| ordered(db, set, &KeyRange::all(), is_reverse);
    Ok(match all(false).next().zip(all(true).next()) {
        Some(((_, lowest), (_, highest))) if lowest == highest => sort_key(lowest, &least),
        // The scores differ. Redis defines lexicographic ranges only for equal scores, but they
        // also work there if score order and member order agree, so support that case.
        _ => {
            all(false).find(|(it, _)| **it >= *least).map_or(end, |(it, score)| sort_key(score, it))
        }
    })
}
