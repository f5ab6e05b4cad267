//! The execution context of a Redis command: the [keys](Keyspace), randomness and blocking.
//!
//! Pure.

use std::ops::{Deref, DerefMut};

use bytes::Bytes;

use super::super::capacity::Priority;
use super::super::draft::{Limit, STEP};
use super::super::index::is_inner;
pub(super) use super::super::keyspace::Object;
use super::super::keyspace::{Keyspace, REMOVED_MAX, is_reserved};
use super::super::merge::merged;
use super::batch::{Blocked, End, size};
use super::glob::Glob;
use super::reply::{Answer, Error, require};
pub(super) use crate::kv::command::Kind;
use crate::kv::command::{KeyRange, RESERVED};
use crate::kv::layout::{EXPIRIES, HEADERS, Header, LIST_HEAD, header_row, mixed};

/// Maximum size of a blocking command. It is limited because the outcome includes the command and
/// its keys.
const BLOCKED_BYTES_MAX: usize = 1 << 20;
/// Maximum keys, and maximum elements of deleted collections, that one sweep deletes.
const SWEPT_MAX: usize = 2_048;

pub(super) const WRONG_TYPE: Error =
    Error::new("WRONGTYPE Operation against a key holding the wrong kind of value");

/// The execution context of a command.
pub(crate) struct Db<'a> {
    pub(super) keyspace: Keyspace<'a>,
    seed: u64,
    /// How much of the reserve the running command may use.
    pub(super) priority: Priority,
    pub(super) numbered: Vec<(u64, Bytes)>,
    pub(super) end: End,
}

impl<'a> Db<'a> {
    pub(super) fn new(keyspace: Keyspace<'a>, seed: u64) -> Self {
        Self { keyspace, seed, priority: Priority::Ordinary, numbered: Vec::new(), end: End::Done }
    }

    /// Fails if a limit was reached, or the changes since `mark` do not fit.
    pub(super) fn check(&mut self, mark: usize) -> Answer<()> {
        let fits = match self.draft.has_clock {
            true => self.draft.limit().is_some() || self.keyspace.make_fit(mark, self.priority),
            false => self.draft.fits_quota(),
        };
        if !fits {
            self.draft.fail(Limit::Full);
        }
        self.draft.limit().map_or(Ok(()), |limit| Err(limit.error()))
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
            return self.draft.fail(Limit::BlockedSize);
        }
        self.end = End::Blocked(Blocked { millis, keys: keys.to_vec(), words: words.to_vec() });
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
        let header = Header { kind, expiry: None, id: self.random(), length: 0, head: LIST_HEAD };
        Object { key: key.clone(), header }
    }

    pub(super) fn string(&mut self, key: &Bytes) -> Answer<Option<&[u8]>> {
        require(self.header(key).is_none_or(|it| it.kind == Kind::String), WRONG_TYPE)?;
        Ok(self.draft.get(key))
    }

    /// Whether so many consecutive elements are deleted by a trim, rather than one by one.
    pub(super) fn trims(&self, count: usize) -> bool {
        self.draft.has_clock && count > REMOVED_MAX
    }

    /// Deletes `count` consecutive elements from the part `first` through the part `last`.
    pub(super) fn trim(&mut self, object: &mut Object, [first, last]: [&[u8]; 2], count: usize) {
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
        let end = match range.end.is_empty() {
            true => KeyRange::prefix(prefix.clone()).end,
            false => [&prefix[..], &range.end].concat().into(),
        };
        let rows = KeyRange::between([&prefix[..], &range.start].concat(), end);
        let found = self.draft.range(&rows, is_reverse);
        found.map(move |(row, value)| (row.get(prefix.len()..).unwrap_or_default(), value))
    }

    /// Copies bytes returned by [`elements`](Self::elements), counting them as work.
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
            let header = Header::decode(header).ok().filter(|it| !self.moment.is_past(it.expiry));
            (key, header.filter(|_| !(self.draft.has_clock && is_reserved(key))).map(|it| it.kind))
        });
        let before = self.draft.range(range, false).take_while(|(key, _)| *key < RESERVED);
        let start = KeyRange::prefix(RESERVED).end.max(range.start.clone());
        let strings =
            before.chain(self.draft.range(&KeyRange::between(start, range.end.clone()), false));
        merged(
            headers,
            strings.map(|(key, _)| (key, (!is_reserved(key)).then_some(Kind::String))),
            false,
        )
    }

    /// The number of keys. Without a clock, it includes expired ones that have not been swept.
    pub(super) fn size(&self) -> usize {
        let draft = &self.draft;
        let (store, changes) = (draft.store, &draft.changes);
        draft.spend(changes.len() * STEP);
        let added = changes
            .iter()
            .filter(|(row, new)| new.as_ref().is_some_and(|it| !is_inner(row, &it.value)));
        let removed = changes
            .keys()
            .filter(|row| store.get(row).is_some_and(|it| !is_inner(row, it.value())));
        let system = ["_lock/", "_mirror"].map(|it| draft.range(&KeyRange::prefix(it), false));
        let system = system.into_iter().flatten().filter(|(key, _)| is_reserved(key));
        let mut hidden = draft.index.inner_rows + removed.count() + system.count();
        if draft.has_clock {
            let is_unchanged = |key| changes.is_empty() || !draft.is_changed(&header_row(key));
            let expired = draft.index.expired(self.moment);
            hidden += expired.filter(|key| !is_reserved(key) && is_unchanged(*key)).count();
            let system = draft.range(&KeyRange::prefix(header_row(b"_mirror")), false);
            hidden += system
                .filter(|(row, it)| !is_inner(row, it) && is_reserved(&row[HEADERS.len()..]))
                .count();
        }
        (store.live.len() + added.count()).saturating_sub(hidden)
    }

    /// Deletes a bounded number of expired keys and elements of deleted collections, and returns
    /// whether there were any. With a clock, ticks do that instead.
    pub(super) fn sweep(&mut self) -> bool {
        if self.draft.has_clock {
            return false;
        }
        let mark = self.draft.mark();
        let due = KeyRange::between(EXPIRIES, [EXPIRIES, &self.now.to_be_bytes()].concat());
        for entry in self.first_rows(&due, SWEPT_MAX) {
            if self.draft.has_done_enough() {
                return true;
            }
            let key = entry.slice(entry.len().min(EXPIRIES.len() + size_of::<u64>())..);
            if !is_reserved(&key) && !self.draft.is_mirrored(&key) {
                self.header(&key);
            }
            self.draft.remove(entry);
        }
        self.reclaim_collection(SWEPT_MAX);
        self.draft.mark() > mark
    }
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

impl Limit {
    pub(super) const fn error(self) -> Error {
        Error::new(match self {
            Self::BlockedSize => "ERR a command that blocks has at most 1 MiB: name fewer keys",
            Self::Full => {
                "OOM the store has reached its limit: delete keys, or see `zmesh kv limits`"
            }
            Self::KeySize => "ERR a key has 1 to 4000 bytes, a field or a member at most 4000",
            Self::Mirrored => {
                "READONLY the key is a mirror of one in another cluster: write it there"
            }
            Self::Reserved => "ERR keys with this prefix belong to zmesh",
            Self::ValueSize => "ERR string exceeds maximum allowed size (8 MiB)",
            Self::Work => {
                "ERR too much work for one command or transaction: use SCAN, COUNT or smaller parts"
            }
        })
    }
}
