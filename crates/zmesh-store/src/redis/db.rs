//! The execution context of a Redis command: the [keys](Keyspace), randomness and blocking.
//!
//! Pure.

use std::cell::Cell;
use std::ops::{Deref, DerefMut};

use bytes::Bytes;
use zmesh_base::feature::Feature;
use zmesh_base::limit::REDIS_BLOCKING_BYTES;
use zmesh_commands::restriction::within;
use zmesh_protocol::access::Ranges;

use super::LookupCounter;
use super::batch::{BatchEnd, Blocked, size};
use super::glob::Glob;
use super::reply::{Answer, Error, ListForm, ListedStrings, Reply, require};
use crate::capacity::SpacePriority;
use crate::draft::{DraftLimit, STEP};
pub(super) use crate::keys::keyspace::Object;
use crate::keys::keyspace::{Keyspace, REMOVED_MAX, is_reserved};
pub(super) use crate::kv::command::Kind;
use crate::kv::command::{KeyRange, RESERVED, VALUE_BYTES_MAX};
use crate::rows::is_of_system;
use crate::rows::layout::{
    CHUNKED_BYTES_MIN, HEADERS, Header, LIST_HEAD, Pack, Row, around, header_row, is_inner, mixed,
    split_key, stored_key,
};
use crate::rows::merge::merged;

/// The memory of an element without its bytes: while a command refers to it, in a copy with its
/// [`Reply`], and in RESP.
const BORROWED_BYTES: usize = 32;
const COPIED_BYTES: usize = 96;
const ENCODED_BYTES: usize = 8;

pub(super) const WRONG_TYPE: Error =
    Error::new("WRONGTYPE Operation against a key holding the wrong kind of value");

/// The execution context of a command.
pub(crate) struct Db<'a> {
    pub(super) keyspace: Keyspace<'a>,
    pub(super) seed: Cell<u64>,
    /// How much of the reserve the running command may use.
    pub(super) priority: SpacePriority,
    pub(super) numbered: Vec<(u64, Bytes)>,
    pub(super) end: BatchEnd,
    /// Whether only one replica runs the batch.
    pub(super) is_query: bool,
    /// Whether the batch has reached a script for which the leader had no free memory.
    pub(super) awaits_memory: bool,
    /// The database of a flush that has ended with [`BatchEnd::Again`], unless it is of all
    /// databases.
    pub(super) flushed: Option<u8>,
    pub(super) lookups: LookupCounter,
    /// The last string that was read from its chunks.
    assembled: Vec<u8>,
}

impl<'a> Db<'a> {
    pub(super) fn new(keyspace: Keyspace<'a>, seed: u64) -> Self {
        Self {
            keyspace,
            seed: Cell::new(seed),
            priority: SpacePriority::Ordinary,
            numbered: Vec::new(),
            end: BatchEnd::Done,
            is_query: false,
            awaits_memory: false,
            flushed: None,
            lookups: LookupCounter::default(),
            assembled: Vec::new(),
        }
    }

    /// Runs `work` with another database selected.
    pub(super) fn within<T>(&mut self, database: u8, work: impl FnOnce(&mut Self) -> T) -> T {
        let selected = std::mem::replace(&mut self.draft.database, database);
        let result = work(self);
        self.draft.database = selected;
        result
    }

    /// Fails if a limit was reached, or the changes since `mark` do not fit.
    pub(super) fn check(&mut self, mark: usize) -> Answer<()> {
        let fits = if self.draft.supports(Feature::LogicalKeys) {
            // Eviction uses stored names.
            self.draft.limit().is_some()
                || self.within(0, |db| db.keyspace.make_fit(mark, db.priority))
        } else {
            self.draft.fits_quota()
        };
        if !fits {
            self.draft.fail(DraftLimit::Full);
        }
        self.draft.limit().map_or(Ok(()), |limit| Err(self.error(limit)))
    }

    /// Returns the next pseudo-random number from SplitMix64. The generator is implemented here
    /// because a library's may change, and all releases must produce the same sequence.
    pub(super) fn random(&self) -> u64 {
        self.seed.set(self.seed.get().wrapping_add(0x9e37_79b9_7f4a_7c15));
        mixed(self.seed.get())
    }

    pub(super) fn random_below(&self, bound: usize) -> usize {
        usize::try_from(self.random() % bound.max(1) as u64).unwrap_or(0)
    }

    pub(super) fn matches(&self, glob: &Glob, text: &[u8]) -> bool {
        let mut steps = 0;
        glob.matches(text, &mut steps) & self.draft.visit(steps)
    }

    /// Blocks the client until one of the keys changes, and then retries `words`.
    pub(super) fn block(&mut self, millis: u64, keys: &[Bytes], words: &[Bytes]) {
        if size(words) > REDIS_BLOCKING_BYTES {
            return self.draft.fail(DraftLimit::BlockedSize);
        }
        let keys = keys.iter().map(|key| self.draft.scoped(key.clone())).collect();
        self.end = BatchEnd::Blocked(Blocked { millis, keys, words: words.to_vec(), index: 0 });
    }

    /// Like [`Keyspace::find`], and counts the lookup.
    pub(super) fn find(&mut self, key: &Bytes) -> Option<Object> {
        let found = self.keyspace.find(key);
        self.lookups.count(key, found.is_some());
        found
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

    /// Creates an empty collection, which exists once it is [saved](Keyspace::save).
    pub(super) fn empty(&mut self, key: &Bytes, kind: Kind) -> Object {
        let header = Header { kind, id: self.random(), head: LIST_HEAD, ..Header::default() };
        let is_packed = Pack::may_hold(kind, 0) && self.draft.supports(Feature::LargeRedis);
        Object { key: key.clone(), header, is_packed }
    }

    pub(super) fn string(&mut self, key: &Bytes) -> Answer<Option<&[u8]>> {
        let header = self.header(key);
        require(header.as_ref().is_none_or(|it| it.kind == Kind::String), WRONG_TYPE)?;
        if let Some(string) = header.filter(|it| it.has_chunks()).and_then(|_| self.chunked(key)) {
            self.assembled = self.read_chunks(&string, 0..usize::MAX);
            return Ok(Some(&self.assembled));
        }
        let value = self.keyspace.draft.get(key);
        self.lookups.count(key, value.is_some());
        Ok(value)
    }

    /// Like [`Keyspace::chunked`], and counts a hit.
    pub(super) fn chunked(&mut self, key: &Bytes) -> Option<Object> {
        self.keyspace.chunked(key).inspect(|_| self.lookups.count(key, true))
    }

    /// Writes the edited value of a string that is missing or was read. A large one gets chunks.
    pub(super) fn put_edited(&mut self, key: &Bytes, value: Vec<u8>) {
        let is_large = (CHUNKED_BYTES_MIN..=VALUE_BYTES_MAX).contains(&value.len());
        if !is_large || !self.draft.supports(Feature::LargeRedis) {
            return self.draft.put(key, &value);
        }
        let string = self.chunked(key).unwrap_or_else(|| {
            let expiry = self.header(key).and_then(|string| string.expiry);
            Object::new(key.clone(), Header { expiry, id: self.random(), ..Header::default() })
        });
        self.write_chunks(string, 0, &value);
    }

    /// Whether so many consecutive elements are deleted by a trim, rather than one by one.
    pub(super) fn trims(&self, count: usize) -> bool {
        self.draft.supports(Feature::LogicalKeys) && count > REMOVED_MAX
    }

    /// Deletes `count` consecutive elements from the part `first` through the part `last`.
    pub(super) fn trim(&mut self, object: &mut Object, first: &[u8], last: &[u8], count: usize) {
        self.draft.trim(object.id, first, &[last, &[0]].concat());
        object.shrink(count);
    }

    /// Iterates over the elements whose rows are `prefix` followed by a suffix in `range`. Yields
    /// the suffixes.
    pub(super) fn elements(
        &self,
        prefix: Bytes,
        range: &KeyRange,
        is_reverse: bool,
    ) -> impl Iterator<Item = (&[u8], &[u8])> + use<'_, 'a> {
        let found = self.draft.range(&prefixed(&prefix, range), is_reverse);
        found.map(move |(row, value)| (row.get(prefix.len()..).unwrap_or_default(), value))
    }

    /// Counts reading an element that the command keeps a reference to.
    pub(super) fn borrowed<'e>(&self, bytes: &'e [u8]) -> &'e [u8] {
        self.draft.hold(BORROWED_BYTES);
        self.draft.visit(bytes.len());
        bytes
    }

    /// Copies an element whose reading is counted. Beyond a limit, the copy is empty.
    pub(super) fn owned(&self, bytes: &[u8]) -> Bytes {
        let fits = self.draft.hold(COPIED_BYTES + bytes.len());
        if fits { Bytes::copy_from_slice(bytes) } else { Bytes::new() }
    }

    /// Counts reading an element, and copies it.
    pub(super) fn copy(&self, bytes: &[u8]) -> Bytes {
        self.draft.visit(bytes.len());
        self.owned(bytes)
    }

    /// Replies with elements whose reading is counted. Each is in memory twice while the reply is
    /// encoded.
    pub(super) fn listed(
        &self,
        listing: ListForm,
        elements: impl IntoIterator<Item: AsRef<[u8]>>,
    ) -> Reply {
        let fits = |bytes: &[u8]| self.draft.hold(2 * (ENCODED_BYTES + bytes.len()));
        let mut strings = ListedStrings::default();
        for element in elements.into_iter().take_while(|it| fits(it.as_ref())) {
            strings.push(element.as_ref());
        }
        Reply::Listed(listing, strings)
    }

    /// Iterates over the selected database's keys in a range, with their types. The type is `None`
    /// for keys hidden from all clients. Those that the caller may not read are left out.
    pub(super) fn keys(
        &self,
        range: &KeyRange,
    ) -> impl Iterator<Item = (&[u8], Option<Kind>)> + use<'_, 'a> {
        let parts = match self.readable() {
            Some(readable) => within(readable, range),
            None => vec![range.clone()],
        };
        parts.into_iter().flat_map(move |part| self.all_keys(&part))
    }

    /// The keys that the caller may read, unless that is all.
    pub(super) fn readable(&self) -> Option<&'a Ranges> {
        self.draft.restriction.map(|it| &it.readable).filter(|keys| !keys.covers(b"", b""))
    }

    fn all_keys(
        &self,
        range: &KeyRange,
    ) -> impl Iterator<Item = (&[u8], Option<Kind>)> + use<'_, 'a> {
        let prefix = stored_key(self.draft.database, b"");
        let is_own = prefix.is_empty();
        let is_hidden = move |key: &[u8]| is_own && is_reserved(key);
        let [before, after] = around(range, KeyRange::prefix(RESERVED));
        let headers = |range| self.elements(header_row(&prefix), range, false);
        let headers = headers(&before).chain(headers(&after)).map(move |(key, header)| {
            let header = Header::decode(header).ok().filter(|it| !self.reading.is_past(it.expiry));
            (
                key,
                header
                    .filter(|_| !(self.draft.supports(Feature::LogicalKeys) && is_hidden(key)))
                    .map(|it| it.kind),
            )
        });
        let strings = self.elements(prefix.clone(), range, false);
        let strings = strings.take_while(|(key, _)| *key < RESERVED);
        let strings = strings.chain(self.elements(prefix.clone(), &after, false));
        let strings = strings.map(move |(key, _)| (key, (!is_hidden(key)).then_some(Kind::String)));
        merged(headers, strings, false)
    }

    /// The number of keys in the selected database. Without a clock, it includes expired ones that
    /// have not been swept.
    pub(super) fn size(&self) -> usize {
        if self.readable().is_some() {
            return self.keys(&KeyRange::all()).filter(|(_, kind)| kind.is_some()).count();
        }
        let draft = &self.draft;
        let store = draft.store;
        let index = draft.index;
        let changes = &draft.changes;
        draft.visit(changes.len() * STEP);
        let is_selected = |key: &[u8]| split_key(key).is_some_and(|it| it.0 == draft.database);
        let counts = |row: &[u8], value: &[u8]| {
            !is_inner(row, value) && Row::of(row).key().is_none_or(is_selected)
        };
        let added = changes.iter().filter(|(row, new)| new.is_some_and(|it| counts(row, it.value)));
        let removed =
            changes.rows().filter(|row| store.get(row).is_some_and(|it| counts(row, it.value())));
        let (stored, mut hidden) = match draft.database {
            0 => (store.live.len(), index.inner_rows + index.foreign_keys + self.system_keys()),
            database => (index.databases[usize::from(database)].keys, 0),
        };
        if draft.supports(Feature::LogTime) {
            let is_unchanged = |key| changes.is_empty() || !draft.is_changed(&header_row(key));
            let expired = index.expired(self.reading).filter(|key| is_selected(key));
            hidden += expired.filter(|key| !is_of_system(key) && is_unchanged(*key)).count();
        }
        (stored + added.count()).saturating_sub(hidden + removed.count())
    }

    /// The number of locks and notes of mirrors.
    fn system_keys(&self) -> usize {
        let draft = &self.draft;
        let strings = ["_lock/", "_mirror"].map(|it| draft.range(&KeyRange::prefix(it), false));
        let mut count = strings.into_iter().flatten().filter(|(key, _)| is_reserved(key)).count();
        if draft.supports(Feature::LogicalKeys) {
            count += draft
                .range(&KeyRange::prefix(header_row(b"_mirror")), false)
                .filter(|(row, it)| !is_inner(row, it) && is_reserved(&row[HEADERS.len()..]))
                .count();
        }
        count
    }
}

/// The rows that are `prefix` followed by a suffix in `range`.
pub(super) fn prefixed(prefix: &Bytes, range: &KeyRange) -> KeyRange {
    let end = if range.end.is_empty() {
        KeyRange::prefix(prefix.clone()).end
    } else {
        [&prefix[..], &range.end].concat().into()
    };
    KeyRange::between([&prefix[..], &range.start].concat(), end)
}

impl<'a> Deref for Db<'a> {
    type Target = Keyspace<'a>;

    fn deref(&self) -> &Keyspace<'a> {
        &self.keyspace
    }
}

impl DerefMut for Db<'_> {
    fn deref_mut(&mut self) -> &mut Self::Target {
        &mut self.keyspace
    }
}

impl Db<'_> {
    /// The error of a command that has reached a limit.
    pub(super) fn error(&self, limit: DraftLimit) -> Error {
        let is_large = self.draft.supports(Feature::LargeRedis);
        Error::new(match limit {
            DraftLimit::BlockedSize => {
                "ERR a command that blocks has at most 1 MiB: name fewer keys"
            }
            DraftLimit::Full => {
                "OOM the store has reached its limit: delete keys, or see `zmesh kv limits`"
            }
            DraftLimit::KeySize if is_large => {
                "ERR a key has 1 to 4000 bytes, and a field with its value at most 8 MiB"
            }
            DraftLimit::KeySize => {
                "ERR a key has 1 to 4000 bytes, a field or a member at most 4000"
            }
            DraftLimit::Memory => {
                "ERR too much work for the members' memory: use SCAN, COUNT or smaller parts, or raise \
                 --memory-max"
            }
            DraftLimit::Mirrored => {
                "READONLY the key is a mirror of one in another cluster: write it there"
            }
            DraftLimit::Reserved => "ERR keys with this prefix belong to zmesh",
            DraftLimit::ValueSize => "ERR string exceeds maximum allowed size (8 MiB)",
            DraftLimit::Work if is_large => {
                "ERR too much work for one command or transaction: use SCAN, COUNT or smaller parts, or \
                 raise the limit with CONFIG SET work-limit"
            }
            DraftLimit::Work => {
                "ERR too much work for one command or transaction: use SCAN, COUNT or smaller parts"
            }
        })
    }
}
