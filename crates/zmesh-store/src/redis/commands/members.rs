//! Member storage shared by hashes, sets and sorted sets. Each member has a value.
//!
//! A member's element key is `m | hash (4) | member`. Ordering by hash gives scans a numeric cursor
//! and finds a random member in one lookup.
//!
//! Pure.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::super::args::{Args, parsed};
use super::super::db::{Db, Kind, Object};
use super::super::glob::Glob;
use super::super::reply::{Answer, Reply, require};
use crate::draft::STEP;
use crate::keys::elements::ElementName;
use crate::kv::command::{KeyRange, VALUE_BYTES_MAX};
use crate::rows::layout::{Pack, member_hash};

/// The largest collection that a scan returns in one step, and for which random selection is always
/// uniform.
const FEW: usize = 512;
/// Maximum items examined per scan step.
const SCANNED_MAX: usize = 10_000;

pub(super) fn get<'a>(db: &'a Db<'_>, object: &Object, member: &[u8]) -> Option<&'a [u8]> {
    db.get_element(object, &ElementName::of(member))
}

/// Sets a member's value. Returns whether the member is new.
pub(super) fn put(db: &mut Db<'_>, object: &mut Object, member: &[u8], value: &[u8]) -> bool {
    let member = ElementName::of(member);
    let is_new = !db.has_element(object, &member);
    db.put_element(object, &member, value);
    object.length += usize::from(is_new);
    is_new
}

/// Removes a member. Returns whether it existed.
pub(super) fn remove(db: &mut Db<'_>, object: &mut Object, member: &[u8]) -> bool {
    db.remove_element(object, &ElementName::of(member)).then(|| object.shrink(1)).is_some()
}

/// Applies `change` for each item, and replies with the number that changed the collection.
pub(super) fn change_each(
    db: &mut Db<'_>,
    mut object: Object,
    items: &[Bytes],
    change: impl Fn(&mut Db<'_>, &mut Object, &[u8]) -> bool,
) -> Reply {
    let changed = items.iter().filter(|item| change(db, &mut object, item)).count();
    if changed > 0 {
        db.save(&object);
    }
    changed.into()
}

/// Iterates over `(hash, member, value)`, starting at `hash`. Only a pack, which is always read whole,
/// has them in another order.
fn from<'a, 'd>(
    db: &'a Db<'d>,
    object: &Object,
    hash: u32,
) -> impl Iterator<Item = (u32, &'a [u8], &'a [u8])> + use<'a, 'd> {
    let pack = db.pack(object);
    let packed =
        pack.into_iter().flat_map(Pack::iter).map(|(it, value)| (member_hash(it), it, value));
    let rows = pack.is_none().then(|| {
        let range = KeyRange::between(hash.to_be_bytes().to_vec(), Bytes::new());
        db.elements(object.element(&[b"m"]), &range, false)
    });
    let rows = rows.into_iter().flatten().filter_map(|(key, value)| {
        let (hash, member) = key.split_first_chunk()?;
        Some((u32::from_be_bytes(*hash), member, value))
    });
    packed.filter(move |(own, ..)| *own >= hash).chain(rows)
}

/// All members with their values, sorted.
pub(super) fn all<'a>(db: &'a Db<'_>, object: &Object) -> Vec<(&'a [u8], &'a [u8])> {
    let all = from(db, object, 0).take_while(|_| db.draft.visit(2 * STEP));
    let all = all.map(|(_, member, value)| (db.borrowed(member), value));
    let mut all = Vec::from_iter(all.inspect(|(_, value)| _ = db.draft.visit(value.len())));
    all.sort_unstable();
    // A member is there twice only if its rows are corrupt.
    all.dedup_by_key(|(member, _)| *member);
    all
}

/// Copies of all members, sorted.
pub(super) fn names(db: &Db<'_>, object: &Object) -> Vec<Bytes> {
    all(db, object).into_iter().map(|(member, _)| db.owned(member)).collect()
}

/// Picks up to `count` distinct members. A negative `count` picks that many, with repetition.
pub(super) fn sample(db: &Db<'_>, object: &Object, count: i64) -> Answer<Vec<(Bytes, Bytes)>> {
    require(count > i64::MIN / 2, "ERR value is out of range")?;
    let wanted = usize::try_from(count.unsigned_abs()).unwrap_or(usize::MAX);
    let is_loaded = object.length <= FEW || wanted > object.length / 4;
    let mut pool = if is_loaded { all(db, object) } else { Vec::new() };
    let mut chosen = Vec::new();
    let mut seen = BTreeSet::new();
    while chosen.len() < wanted && !(is_loaded && pool.is_empty()) {
        let at = db.random_below(pool.len());
        let hash = (db.random() >> 32) as u32;
        let (member, value) = match (is_loaded, count < 0) {
            (true, true) => pool[at],
            (true, false) => pool.swap_remove(at),
            // A member that follows a large gap between hashes is more likely to be found. Skipping
            // a few members reduces that bias.
            (false, _) => {
                match from(db, object, hash).chain(from(db, object, 0)).nth(hash as usize % 8) {
                    Some((_, member, value)) => (db.borrowed(member), db.borrowed(value)),
                    None => break,
                }
            }
        };
        if !db.draft.visit(STEP + member.len() + value.len()) {
            break;
        }
        if count < 0 || is_loaded || seen.insert(member) {
            chosen.push((db.owned(member), db.owned(value)));
        }
    }
    Ok(chosen)
}

/// Runs `SRANDMEMBER`, `HRANDFIELD` and `ZRANDMEMBER`. `with` names the option that adds the values
/// to the reply.
pub(super) fn random(
    db: &mut Db<'_>,
    args: &mut Args<'_>,
    kind: Kind,
    with: &[&'static str],
    value: fn(Bytes) -> Reply,
) -> Answer {
    let key = args.word()?;
    let count = args.optional(Args::integer)?;
    let with = args.option(with);
    args.end()?;
    let object = db.open(key, kind)?;
    let mut chosen = sample(db, &object, count.unwrap_or(1))?.into_iter();
    Ok(match (count, with) {
        (None, _) => chosen.next().map(|(member, _)| member).into(),
        (_, None) => Reply::array(chosen.map(|(member, _)| member)),
        (_, Some(_)) => {
            Reply::Pairs(chosen.map(|(member, it)| (member.into(), value(it))).collect())
        }
    })
}

/// The options of a scan.
pub(super) struct ScanOptions {
    pub(super) glob: Glob,
    pub(super) count: usize,
    pub(super) kind: Option<&'static str>,
    wants_values: bool,
}

impl ScanOptions {
    /// Parses the options. `own` names the option that is specific to this command.
    pub(super) fn read(args: &mut Args<'_>, own: &'static str) -> Answer<Self> {
        let mut scan = Self { glob: Glob::ALL, count: 100, kind: None, wants_values: true };
        while let Some(name) = args.option(&["MATCH", "COUNT", own]) {
            match name {
                "MATCH" => scan.glob = Glob::new(args.word()?)?,
                "COUNT" => scan.count = args.at_least(1, "ERR syntax error")?.min(SCANNED_MAX),
                "TYPE" => {
                    scan.kind = Some(args.option(&Kind::NAMES).ok_or("ERR unknown type name")?)
                }
                _ => scan.wants_values = false,
            }
        }
        args.end().map(|()| scan)
    }
}

/// Runs `SSCAN`, `HSCAN` and `ZSCAN`. `without` names the option that omits the values from the
/// reply.
pub(super) fn scan(
    db: &mut Db<'_>,
    args: &mut Args<'_>,
    kind: Kind,
    without: &'static str,
    value: fn(Bytes) -> Option<Reply>,
) -> Answer {
    let key = args.word()?;
    let cursor = parsed(args.word()?).ok_or("ERR invalid cursor")?;
    let object = db.open(key, kind)?;
    let scan = ScanOptions::read(args, without)?;
    let mut found = BTreeMap::new();
    let mut last = None;
    let mut next = 0;
    let mut bytes = 0;
    for (number, (hash, member, value)) in from(db, &object, cursor).enumerate() {
        let is_enough = number >= scan.count && object.length > FEW || bytes > VALUE_BYTES_MAX / 8;
        // A cursor cannot point between members with the same hash.
        if last.replace(hash) != Some(hash) && is_enough {
            next = hash;
            break;
        }
        if db.matches(&scan.glob, member) && db.draft.hold(member.len()) {
            bytes += member.len() + value.len();
            found.insert(member, scan.wants_values.then(|| db.copy(value)));
        }
    }
    let found =
        found.into_iter().flat_map(|(member, it)| [Some(member.into()), it.and_then(value)]);
    Ok(Reply::pair(next.to_string(), Reply::array(found.flatten())))
}

/// Whether a scan of keys returns this one. A hidden key has no `kind`.
pub(super) fn is_wanted(db: &Db<'_>, scan: &ScanOptions, key: &[u8], kind: Option<Kind>) -> bool {
    kind.is_some_and(|kind| scan.kind.is_none_or(|name| name == kind.name()))
        && db.matches(&scan.glob, key)
}
