//! The keys of Redis, their types and their deadlines, as keys of the store.
//!
//! A string is the key of the same name. Everything else is behind the prefix `\xffredis/`:
//!
//! ```text
//! e | id | part | ...     an element of a collection
//! g | id                  a deleted collection whose elements are still to be removed
//! h | key                 the header of a collection, or of a string that expires:
//!                         kind u8 | deadline u64, 0 none | id u64 | length u64 | head u64
//! t | deadline | key      the keys by their deadlines
//! ```
//!
//! Numbers in keys are big endian, so that they sort. A restore writes keys in their order, and so a header
//! after all that belongs to it. Any client of the store can write these keys: damaged ones may give wrong
//! replies, but no panic and no more work.
//!
//! Pure. Invariant: every change of a collection, except deliveries to a consumer group, writes its header.
//! That is what `WATCH` and blocked clients look at.

use bytes::{BufMut, Bytes};

use super::super::store::Store;
use super::batch::{Blocked, End, size};
use super::draft::{Draft, merged};
use super::glob::Glob;
use super::reply::{Answer, Error, require};
use crate::codec::{Malformed, Reader};
use crate::kv::command::KeyRange;
use crate::kv::mirror;

const PREFIX: &[u8] = b"\xffredis/";
const ELEMENTS: &[u8] = b"\xffredis/e";
const GARBAGE: &[u8] = b"\xffredis/g";
#[doc(hidden)]
pub const HEADERS: &[u8] = b"\xffredis/h";
const DEADLINES: &[u8] = b"\xffredis/t";
/// Elements that go together with their collection. [`Db::sweep`] removes the others.
const REMOVED_MAX: usize = 256;
/// Bytes of a command that waits. It travels back in the outcome, with its keys.
const BLOCKED_BYTES_MAX: usize = 1 << 20;

pub(super) const WRONG_TYPE: Error =
    Error::new("WRONGTYPE Operation against a key holding the wrong kind of value");

/// The type of a key.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub(super) enum Kind {
    #[default]
    String = 0,
    Hash = 1,
    List = 2,
    Set = 3,
    SortedSet = 4,
    Stream = 5,
}

impl Kind {
    const ALL: [Self; 6] =
        [Self::String, Self::Hash, Self::List, Self::Set, Self::SortedSet, Self::Stream];
    pub(super) const NAMES: [&str; 6] = ["string", "hash", "list", "set", "zset", "stream"];

    pub(super) fn name(self) -> &'static str {
        Self::NAMES[self as usize]
    }
}

/// A key with its header.
#[derive(Clone, Debug, Default)]
pub(super) struct Object {
    pub(super) key: Bytes,
    pub(super) kind: Kind,
    /// In milliseconds since 1970.
    pub(super) deadline: Option<u64>,
    id: u64,
    pub(super) length: usize,
    /// The number of the first element of a list.
    pub(super) head: u64,
}

impl Object {
    fn decode(key: Bytes, mut header: &[u8]) -> Result<Self, Malformed> {
        let kind = *Kind::ALL.get(usize::from(header.u8()?)).ok_or(Malformed)?;
        let (deadline, id) = (Some(header.u64()?).filter(|it| *it > 0), header.u64()?);
        let length = u32::try_from(header.u64()?).map_err(|_| Malformed)? as usize;
        Ok(Self { key, kind, deadline, id, length, head: header.u64()? })
    }

    fn encode(&self) -> Bytes {
        let mut out = vec![self.kind as u8];
        for number in [self.deadline.unwrap_or(0), self.id, self.length as u64, self.head] {
            out.put_u64_le(number);
        }
        out.into()
    }

    /// The key of an element in the store.
    pub(super) fn element(&self, parts: &[&[u8]]) -> Bytes {
        joined(&[ELEMENTS, &self.id.to_be_bytes(), &parts.concat()])
    }

    pub(super) fn shrink(&mut self, by: usize) {
        self.length = self.length.saturating_sub(by);
    }

    fn by_deadline(&self) -> Option<Bytes> {
        Some(joined(&[DEADLINES, &self.deadline?.to_be_bytes(), &self.key]))
    }
}

/// What a command works on.
pub(crate) struct Db<'a> {
    pub(super) draft: Draft<'a>,
    /// Milliseconds since 1970.
    pub(super) now: u64,
    seed: u64,
    pub(super) numbered: Vec<(u64, Bytes)>,
    pub(super) end: End,
}

impl<'a> Db<'a> {
    pub(super) fn new(draft: Draft<'a>, now: u64, seed: u64) -> Self {
        Self { draft, now, seed, numbered: Vec::new(), end: End::Done }
    }

    /// SplitMix64. The generator of a library may change, and replicas of all builds must draw the same.
    pub(super) fn random(&mut self) -> u64 {
        self.seed = self.seed.wrapping_add(0x9e37_79b9_7f4a_7c15);
        mixed(self.seed)
    }

    pub(super) fn random_below(&mut self, bound: usize) -> usize {
        usize::try_from(self.random() % bound.max(1) as u64).unwrap_or(0)
    }

    pub(super) fn matches(&self, glob: &Glob, text: &[u8]) -> bool {
        let mut steps = 0;
        glob.matches(text, &mut steps) & self.draft.spend(steps)
    }

    /// Lets the client wait until one of the keys changes, and then try `words`.
    pub(super) fn block(&mut self, millis: u64, keys: &[Bytes], words: &[Bytes]) {
        if size(words) > BLOCKED_BYTES_MAX {
            return self
                .draft
                .fail("ERR a command that blocks has at most 1 MiB: name fewer keys".into());
        }
        self.end = End::Blocked(Blocked { millis, keys: keys.to_vec(), words: words.to_vec() });
    }

    /// The header of a key. A key whose time is over is deleted here, so that no slower clock finds it again.
    pub(super) fn header(&mut self, key: &Bytes) -> Option<Object> {
        if is_reserved(key) {
            self.draft.fail("ERR keys with this prefix belong to zmesh".into());
        }
        let object = Object::decode(key.clone(), self.draft.get(&[HEADERS, key].concat())?).ok()?;
        if self.is_over(&object) {
            self.remove(&object);
            return None;
        }
        Some(object)
    }

    fn is_over(&self, object: &Object) -> bool {
        object.deadline.is_some_and(|deadline| deadline < self.now)
    }

    pub(super) fn find(&mut self, key: &Bytes) -> Option<Object> {
        self.header(key).or_else(|| {
            self.draft.has(key).then(|| Object { key: key.clone(), ..Object::default() })
        })
    }

    pub(super) fn existing(&mut self, key: &Bytes, kind: Kind) -> Answer<Option<Object>> {
        self.find(key)
            .map(|found| require(found.kind == kind, WRONG_TYPE).map(|()| found))
            .transpose()
    }

    /// The collection of this name, or an empty one.
    pub(super) fn open(&mut self, key: &Bytes, kind: Kind) -> Answer<Object> {
        Ok(self.existing(key, kind)?.unwrap_or_else(|| self.empty(key, kind)))
    }

    /// A collection that exists once it is [saved](Self::save).
    pub(super) fn empty(&mut self, key: &Bytes, kind: Kind) -> Object {
        Object {
            key: key.clone(),
            kind,
            deadline: None,
            id: self.random(),
            length: 0,
            head: 1 << 63,
        }
    }

    /// Writes a header. A collection without elements ends, unless it is a stream.
    pub(super) fn save(&mut self, object: &Object) {
        let is_needed = match object.kind {
            Kind::String => object.deadline.is_some(),
            Kind::Stream => true,
            Kind::Hash | Kind::List | Kind::Set | Kind::SortedSet => object.length > 0,
        };
        match is_needed {
            true => self.draft.put(joined(&[HEADERS, &object.key]), object.encode()),
            false => self.remove_header(object),
        }
    }

    pub(super) fn string(&mut self, key: &Bytes) -> Answer<Option<&[u8]>> {
        require(self.header(key).is_none_or(|it| it.kind == Kind::String), WRONG_TYPE)?;
        Ok(self.draft.get(key))
    }

    /// Replaces whatever a key has.
    pub(super) fn set(&mut self, key: &Bytes, value: Bytes, deadline: Option<u64>) {
        self.header(key).inspect(|former| self.remove(former));
        self.draft.put(key.clone(), value);
        if deadline.is_some() {
            self.expire(Object { key: key.clone(), ..Object::default() }, deadline);
        }
    }

    /// Saves an object with another deadline.
    pub(super) fn expire(&mut self, mut object: Object, deadline: Option<u64>) {
        if deadline.is_some_and(|deadline| deadline <= self.now) {
            return self.remove(&object);
        }
        object.by_deadline().map(|key| self.draft.remove(key));
        object.deadline = deadline;
        if let Some(key) = object.by_deadline() {
            self.draft.put(key, Bytes::new());
        }
        self.save(&object);
    }

    /// Returns whether the key was there.
    pub(super) fn delete(&mut self, key: &Bytes) -> bool {
        self.find(key).inspect(|object| self.remove(object)).is_some()
    }

    fn remove(&mut self, object: &Object) {
        self.remove_header(object);
        if object.kind == Kind::String {
            self.draft.remove(object.key.clone());
        } else if self.remove_all(object.element(&[]), REMOVED_MAX) == REMOVED_MAX {
            self.draft.put(joined(&[GARBAGE, &object.id.to_be_bytes()]), Bytes::new());
        }
    }

    pub(super) fn remove_header(&mut self, object: &Object) {
        self.draft.remove(joined(&[HEADERS, &object.key]));
        object.by_deadline().map(|key| self.draft.remove(key));
    }

    /// Removes up to `max` keys of the store, and returns their number.
    pub(super) fn remove_all(&mut self, prefix: Bytes, max: usize) -> usize {
        let keys = self.first_keys(&KeyRange::prefix(prefix), max);
        keys.into_iter().filter(|key| self.draft.remove(key.clone())).count()
    }

    fn first_keys(&self, range: &KeyRange, max: usize) -> Vec<Bytes> {
        self.draft
            .range(range, false)
            .take(max)
            .map(|(key, _)| Bytes::copy_from_slice(key))
            .collect()
    }

    /// The elements whose keys begin with `prefix`, and go on with something in `range`; without the prefix.
    pub(super) fn elements(
        &self,
        prefix: Bytes,
        range: &KeyRange,
        is_reverse: bool,
    ) -> impl Iterator<Item = (&[u8], &[u8])> + use<'_, 'a> {
        let end = match range.end.is_empty() {
            true => KeyRange::prefix(prefix.clone()).end,
            false => joined(&[&prefix, &range.end]),
        };
        let found =
            self.draft.range(&KeyRange::between(joined(&[&prefix, &range.start]), end), is_reverse);
        found.map(move |(key, value)| (key.get(prefix.len()..).unwrap_or_default(), value))
    }

    /// A copy of what [`elements`](Self::elements) has found, which counts as work.
    pub(super) fn copy(&self, bytes: &[u8]) -> Bytes {
        if self.draft.spend(bytes.len()) { Bytes::copy_from_slice(bytes) } else { Bytes::new() }
    }

    /// The keys of a range in their order, each with its type; none if clients do not see it.
    pub(super) fn keys(
        &self,
        range: &KeyRange,
    ) -> impl Iterator<Item = (&[u8], Option<Kind>)> + use<'_, 'a> {
        let headers = self.elements(HEADERS.into(), range, false).map(|(key, header)| {
            let object = Object::decode(Bytes::new(), header).ok();
            (key, object.filter(|it| !self.is_over(it)).map(|it| it.kind))
        });
        let before = self.draft.range(range, false).take_while(|(key, _)| *key < PREFIX);
        let start = KeyRange::prefix(PREFIX).end.max(range.start.clone());
        let strings =
            before.chain(self.draft.range(&KeyRange::between(start, range.end.clone()), false));
        merged(
            headers,
            strings.map(|(key, _)| (key, (!is_reserved(key)).then_some(Kind::String))),
            false,
        )
    }

    /// The number of keys, with those that are over and not swept yet.
    pub(super) fn size(&self) -> usize {
        let Draft { store, changes, inner_keys, .. } = &self.draft;
        self.draft.spend(changes.len() * super::draft::STEP);
        let added =
            changes.iter().filter(|(key, new)| new.as_ref().is_some_and(|new| !is_inner(key, new)));
        let removed = changes
            .keys()
            .filter(|key| store.get(key).is_some_and(|old| !is_inner(key, old.value())));
        let system =
            ["_lock/", "_mirror"].map(|prefix| self.draft.range(&KeyRange::prefix(prefix), false));
        let system = system.into_iter().flatten().filter(|(key, _)| is_reserved(key));
        (store.live.len() + added.count())
            .saturating_sub(inner_keys + removed.count() + system.count())
    }

    /// A number that differs after every change of a key; 0 if there is no such key.
    pub(super) fn version(&mut self, key: &Bytes) -> u64 {
        let store = self.draft.store;
        let revision = |key: &[u8]| store.get(key).map_or(0, |version| version.revision);
        self.find(key).map_or(0, |_| revision(key) ^ mixed(revision(&[HEADERS, key].concat())))
    }

    /// Deletes some keys whose time is over, and elements of deleted collections. Returns whether there were any.
    pub(super) fn sweep(&mut self) -> bool {
        let mark = self.draft.mark();
        let due = KeyRange::between(DEADLINES, joined(&[DEADLINES, &self.now.to_be_bytes()]));
        for entry in self.first_keys(&due, 2_048) {
            if self.draft.has_done_enough() {
                return true;
            }
            let key = entry.slice(entry.len().min(DEADLINES.len() + size_of::<u64>())..);
            if !is_reserved(&key) && !self.draft.is_mirrored(&key) {
                self.header(&key);
            }
            self.draft.remove(entry);
        }
        for entry in self.first_keys(&KeyRange::prefix(GARBAGE), 1) {
            if self.remove_all(joined(&[ELEMENTS, &entry[GARBAGE.len()..]]), 2_048) < 2_048 {
                self.draft.remove(entry);
            }
        }
        self.draft.mark() > mark
    }
}

fn joined(parts: &[&[u8]]) -> Bytes {
    parts.concat().into()
}

/// Spreads the bits of a number; 0 stays 0.
pub(super) fn mixed(number: u64) -> u64 {
    let number = (number ^ number >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let number = (number ^ number >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
    number ^ number >> 31
}

fn is_reserved(key: &[u8]) -> bool {
    key.starts_with(PREFIX) || mirror::is_of_system(key)
}

/// Whether a key of the store is only a part of a key of Redis. A collection is counted by its header.
pub(in crate::kv::machine) fn is_inner(key: &[u8], value: &[u8]) -> bool {
    key.starts_with(PREFIX)
        && (!key.starts_with(HEADERS) || value.first() == Some(&(Kind::String as u8)))
}

/// The number of inner keys.
pub(in crate::kv::machine) fn count_inner(store: &Store) -> usize {
    store.range(&KeyRange::prefix(PREFIX)).filter(|it| is_inner(it.key(), it.value())).count()
}

/// The key that has the deadline of a string, if the string exists and has one.
pub(in crate::kv::machine) fn deadline_key(store: &Store, key: &[u8]) -> Option<Bytes> {
    let header = joined(&[HEADERS, key]);
    (is_inner(&header, store.get(&header)?.value()) && store.get(key).is_some()).then_some(header)
}
