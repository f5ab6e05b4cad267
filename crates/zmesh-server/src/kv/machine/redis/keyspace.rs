//! Maps Redis keys, their types and their expiry onto store keys.
//!
//! A string is stored under its own name. Everything else is under the prefix `\xffredis/`:
//!
//! ```text
//! e | id | part | ...     an element of a collection
//! g | id                  a deleted collection whose elements are still to be removed
//! h | key                 the header of a collection, or of a string that expires:
//!                         kind u8 | expiry u64, 0 none | id u64 | length u64 | head u64
//! t | expiry | key        the index of keys by expiry time
//! ```
//!
//! Numbers in keys are big endian, so that they sort numerically. Restoring a dump writes keys in
//! order, and therefore writes each header after its elements. Any store client can write these
//! keys, so they may be corrupt. That may cause wrong replies, but never a panic or extra work.
//!
//! Pure. Invariant: every change to a collection rewrites its header, because `WATCH` and blocked
//! clients observe only the header. Deliveries to a consumer group are the exception.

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
pub const HEADERS: &[u8] = b"\xffredis/h";
const EXPIRIES: &[u8] = b"\xffredis/t";
/// Maximum elements deleted together with their collection. [`Db::sweep`] deletes the rest.
const REMOVED_MAX: usize = 256;
/// Maximum size of a blocking command. It is limited because the outcome includes the command and
/// its keys.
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
    /// The expiry time, in milliseconds since the Unix epoch.
    pub(super) expiry: Option<u64>,
    id: u64,
    pub(super) length: usize,
    /// The number of the first element of a list.
    pub(super) head: u64,
}

impl Object {
    fn decode(key: Bytes, mut header: &[u8]) -> Result<Self, Malformed> {
        let kind = *Kind::ALL.get(usize::from(header.u8()?)).ok_or(Malformed)?;
        let (expiry, id) = (Some(header.u64()?).filter(|it| *it > 0), header.u64()?);
        let length = u32::try_from(header.u64()?).map_err(|_| Malformed)? as usize;
        Ok(Self { key, kind, expiry, id, length, head: header.u64()? })
    }

    fn encode(&self) -> Bytes {
        let mut out = vec![self.kind as u8];
        for number in [self.expiry.unwrap_or(0), self.id, self.length as u64, self.head] {
            out.put_u64_le(number);
        }
        out.into()
    }

    /// The store key of an element.
    pub(super) fn element(&self, parts: &[&[u8]]) -> Bytes {
        joined(&[ELEMENTS, &self.id.to_be_bytes(), &parts.concat()])
    }

    pub(super) fn shrink(&mut self, by: usize) {
        self.length = self.length.saturating_sub(by);
    }

    fn expiry_index_key(&self) -> Option<Bytes> {
        Some(joined(&[EXPIRIES, &self.expiry?.to_be_bytes(), &self.key]))
    }
}

/// The execution context of a command.
pub(crate) struct Db<'a> {
    pub(super) draft: Draft<'a>,
    /// Milliseconds since the Unix epoch.
    pub(super) now: u64,
    seed: u64,
    pub(super) numbered: Vec<(u64, Bytes)>,
    pub(super) end: End,
}

impl<'a> Db<'a> {
    pub(super) fn new(draft: Draft<'a>, now: u64, seed: u64) -> Self {
        Self { draft, now, seed, numbered: Vec::new(), end: End::Done }
    }

    /// Returns the next pseudo-random number from SplitMix64. The generator is implemented here
    /// because a library's may change, and all releases must produce the same sequence.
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

    /// Blocks the client until one of the keys changes, and then retries `words`.
    pub(super) fn block(&mut self, millis: u64, keys: &[Bytes], words: &[Bytes]) {
        if size(words) > BLOCKED_BYTES_MAX {
            return self
                .draft
                .fail("ERR a command that blocks has at most 1 MiB: name fewer keys".into());
        }
        self.end = End::Blocked(Blocked { millis, keys: keys.to_vec(), words: words.to_vec() });
    }

    /// Reads a key's header. An expired key is deleted here, so that a client with a slower clock
    /// cannot see it again.
    pub(super) fn header(&mut self, key: &Bytes) -> Option<Object> {
        if is_reserved(key) {
            self.draft.fail("ERR keys with this prefix belong to zmesh".into());
        }
        let object = Object::decode(key.clone(), self.draft.get(&[HEADERS, key].concat())?).ok()?;
        if self.is_expired(&object) {
            self.remove(&object);
            return None;
        }
        Some(object)
    }

    fn is_expired(&self, object: &Object) -> bool {
        object.expiry.is_some_and(|expiry| expiry < self.now)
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

    /// Returns the collection with this name, or a new empty one.
    pub(super) fn open(&mut self, key: &Bytes, kind: Kind) -> Answer<Object> {
        Ok(self.existing(key, kind)?.unwrap_or_else(|| self.empty(key, kind)))
    }

    /// Creates an empty collection, which exists once it is [saved](Self::save).
    pub(super) fn empty(&mut self, key: &Bytes, kind: Kind) -> Object {
        Object { key: key.clone(), kind, expiry: None, id: self.random(), length: 0, head: 1 << 63 }
    }

    /// Writes a header. An empty collection is deleted, unless it is a stream.
    pub(super) fn save(&mut self, object: &Object) {
        let is_needed = match object.kind {
            Kind::String => object.expiry.is_some(),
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

    /// Sets a string, replacing any existing value of any type.
    pub(super) fn set(&mut self, key: &Bytes, value: Bytes, expiry: Option<u64>) {
        self.header(key).inspect(|former| self.remove(former));
        self.draft.put(key.clone(), value);
        if expiry.is_some() {
            self.expire(Object { key: key.clone(), ..Object::default() }, expiry);
        }
    }

    /// Saves an object with a new expiry.
    pub(super) fn expire(&mut self, mut object: Object, expiry: Option<u64>) {
        if expiry.is_some_and(|expiry| expiry <= self.now) {
            return self.remove(&object);
        }
        object.expiry_index_key().map(|key| self.draft.remove(key));
        object.expiry = expiry;
        if let Some(key) = object.expiry_index_key() {
            self.draft.put(key, Bytes::new());
        }
        self.save(&object);
    }

    /// Deletes a key. Returns whether it existed.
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
        object.expiry_index_key().map(|key| self.draft.remove(key));
    }

    /// Deletes up to `max` store keys with this prefix, and returns their number.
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

    /// Iterates over the elements whose keys are `prefix` followed by a suffix in `range`. Yields
    /// keys without the prefix.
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

    /// Copies bytes returned by [`elements`](Self::elements), charging them as work.
    pub(super) fn copy(&self, bytes: &[u8]) -> Bytes {
        if self.draft.spend(bytes.len()) { Bytes::copy_from_slice(bytes) } else { Bytes::new() }
    }

    /// Iterates over the keys in a range with their types. The type is `None` for keys hidden from
    /// clients.
    pub(super) fn keys(
        &self,
        range: &KeyRange,
    ) -> impl Iterator<Item = (&[u8], Option<Kind>)> + use<'_, 'a> {
        let headers = self.elements(HEADERS.into(), range, false).map(|(key, header)| {
            let object = Object::decode(Bytes::new(), header).ok();
            (key, object.filter(|it| !self.is_expired(it)).map(|it| it.kind))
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

    /// The number of keys, including expired ones that have not been swept.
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

    /// A number that changes with every modification of a key, or 0 if the key does not exist.
    pub(super) fn version(&mut self, key: &Bytes) -> u64 {
        let store = self.draft.store;
        let revision = |key: &[u8]| store.get(key).map_or(0, |version| version.revision);
        self.find(key).map_or(0, |_| revision(key) ^ mixed(revision(&[HEADERS, key].concat())))
    }

    /// Deletes a bounded number of expired keys and elements of deleted collections. Returns
    /// whether there were any.
    pub(super) fn sweep(&mut self) -> bool {
        let mark = self.draft.mark();
        let due = KeyRange::between(EXPIRIES, joined(&[EXPIRIES, &self.now.to_be_bytes()]));
        for entry in self.first_keys(&due, 2_048) {
            if self.draft.has_done_enough() {
                return true;
            }
            let key = entry.slice(entry.len().min(EXPIRIES.len() + size_of::<u64>())..);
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

/// A bit mixer that maps 0 to 0.
pub(super) fn mixed(number: u64) -> u64 {
    let number = (number ^ number >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let number = (number ^ number >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
    number ^ number >> 31
}

fn is_reserved(key: &[u8]) -> bool {
    key.starts_with(PREFIX) || mirror::is_of_system(key)
}

/// Whether a store key only supports another Redis key, and so does not count as a Redis key
/// itself. A collection counts once, through its header.
pub(in crate::kv::machine) fn is_inner(key: &[u8], value: &[u8]) -> bool {
    key.starts_with(PREFIX)
        && (!key.starts_with(HEADERS) || value.first() == Some(&(Kind::String as u8)))
}

/// The number of inner keys.
pub(in crate::kv::machine) fn count_inner(store: &Store) -> usize {
    store.range(&KeyRange::prefix(PREFIX)).filter(|it| is_inner(it.key(), it.value())).count()
}

/// The store key that holds a string's expiry, if the string exists and has one.
pub(in crate::kv::machine) fn expiry_key(store: &Store, key: &[u8]) -> Option<Bytes> {
    let header = joined(&[HEADERS, key]);
    (is_inner(&header, store.get(&header)?.value()) && store.get(key).is_some()).then_some(header)
}
