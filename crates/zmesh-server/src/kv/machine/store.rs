//! The keys, and their earlier versions.
//!
//! Every change creates a [`Version`]. The newest one of each key is in `live`, or in `cleared` as long as
//! the clearing is remembered; the older ones are in the [`History`]. All of it shares its nodes with images
//! that are being written, so taking an image costs nothing.
//!
//! Compaction up to a revision drops the changes up to it and all versions that they replaced: every state
//! from that revision on can still be read, and every change after it.
//!
//! Pure. Invariants: an old version is kept exactly as long as the change that replaced it, and a clearing as
//! long as its own change. A key is in at most one of the two maps.

use std::ops::Bound;

use bytes::Bytes;

use super::super::command::{Failure, KeyRange, Limits, State};
use super::history::{Event, History, Latest};
use super::key::Key;
use super::version::{Numbers, Version};
use crate::cow::Map;

/// The most changes that one command drops beyond what makes room for itself, so that lower limits do not
/// hold up everything else.
const FORGET_MAX: usize = 10_000;

/// With fewer keys, the processor's cache has most of them.
const PREFETCH_FROM: usize = 4_096;

/// See the module.
#[derive(Clone, Debug, Default)]
pub(super) struct Store {
    pub(super) live: Map<Key, Latest>,
    pub(super) cleared: Map<Key, Latest>,
    pub(super) events: History,
    /// The revision of the last change.
    pub(super) revision: u64,
    /// The first revision that can be read.
    pub(super) first: u64,
    pub(super) limits: Limits,
    /// The size of the present versions.
    live_bytes: u64,
    /// The number of old versions, and their size.
    past_count: u64,
    past_bytes: u64,
}

/// The new value of a key.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(super) struct NewValue {
    pub(super) value: Bytes,
    /// 0 for none.
    pub(super) lease: u64,
}

impl Store {
    /// No keys, at a revision.
    pub(super) fn at(revision: u64, first: u64, limits: Limits) -> Self {
        Self { revision, first, limits, ..Self::default() }
    }

    pub(super) fn get(&self, key: &[u8]) -> Option<&Version> {
        self.live.get(&Key::new(key)).map(|latest| &latest.version)
    }

    /// Loads the present versions of these keys into the processor's cache, unless the store is small.
    pub(super) fn prefetch(&self, keys: impl Iterator<Item = Bytes>) {
        // For one key there is nothing to do side by side.
        if self.live.len() < PREFETCH_FROM || keys.size_hint().1.is_some_and(|most| most < 2) {
            return;
        }
        let keys: Vec<Key> = keys.map(|key| Key::new(&key)).collect();
        let found = self.live.get_many(&keys, |key| key.bytes().first().copied());
        found.into_iter().flatten().for_each(|latest| latest.version.prefetch());
    }

    /// The revision at which to answer a query, if that is possible; 0 means the present one.
    pub(super) fn readable(&self, revision: u64) -> Result<u64, Failure> {
        match revision {
            0 => Ok(self.revision),
            revision if revision > self.revision => {
                Err(Failure::Behind { revision: self.revision })
            }
            revision if revision < self.first => Err(Failure::Compacted { first: self.first }),
            revision => Ok(revision),
        }
    }

    /// What a key had at a [readable](Self::readable) revision.
    pub(super) fn get_at(&self, key: &[u8], revision: u64) -> Option<&Version> {
        let found = self.events.at(self.latest(key)?, revision);
        found.filter(|version| !version.is_clear())
    }

    fn latest(&self, key: &[u8]) -> Option<&Latest> {
        let key = Key::new(key);
        self.live.get(&key).or_else(|| self.cleared.get(&key))
    }

    /// The versions of a key that are known, after a revision, the oldest first.
    pub(super) fn versions(&self, key: &[u8], after: u64) -> impl Iterator<Item = &Version> {
        let versions = move |latest| self.events.versions(latest, after);
        self.latest(key).into_iter().flat_map(versions).filter(|version| self.knows(version))
    }

    /// Hands over all versions that are known, in the order of their keys and revisions.
    pub(super) fn try_for_each<E>(
        &self,
        mut take: impl FnMut(&Version) -> Result<(), E>,
    ) -> Result<(), E> {
        let (chains, mut versions) = (self.events.chains(), Vec::new());
        let (mut live, mut cleared) = (self.live.values(), self.cleared.values().peekable());
        let mut next = live.next();
        while next.is_some() || cleared.peek().is_some() {
            let cleared_first = cleared.next_if(|latest| {
                next.is_none_or(|next: &Latest| latest.version.key() < next.version.key())
            });
            let latest = cleared_first.or_else(|| std::mem::replace(&mut next, live.next()));
            latest.into_iter().for_each(|latest| chains.collect(latest, &mut versions));
            let known = versions.drain(..).rev().filter(|version| self.knows(version));
            known.into_iter().try_for_each(&mut take)?;
        }
        Ok(())
    }

    /// A clearing is forgotten with its change, although the next change of the key still refers to it.
    fn knows(&self, version: &Version) -> bool {
        !version.is_clear() || version.revision > self.first
    }

    /// The keys of a range that have a value, in order.
    pub(super) fn range(
        &self,
        range: &KeyRange,
    ) -> impl DoubleEndedIterator<Item = &Version> + use<'_> {
        self.live.range::<[u8]>(bounds(range)).map(|(_, latest)| &latest.version)
    }

    /// The first key of a range that has a value or had one, or the last.
    pub(super) fn any_key(&self, range: &KeyRange, is_last: bool) -> Option<&[u8]> {
        let mut live = self.live.range::<[u8]>(bounds(range)).map(|(key, _)| key.bytes());
        let mut cleared = self.cleared.range::<[u8]>(bounds(range)).map(|(key, _)| key.bytes());
        match is_last {
            true => live.next_back().max(cleared.next_back()),
            false => match (live.next(), cleared.next()) {
                (Some(live), Some(cleared)) => Some(live.min(cleared)),
                (live, cleared) => live.or(cleared),
            },
        }
    }

    /// Makes the changes of one command, at most one for each key and in the order of the keys. Passes the
    /// old and the new version of each key to `replaced`.
    pub(super) fn commit(
        &mut self,
        revision: u64,
        changes: impl IntoIterator<Item = (Bytes, Option<NewValue>)>,
        mut replaced: impl FnMut(Option<&Version>, &Version),
    ) {
        for (key, new) in changes {
            let event = match new {
                Some(new) => Some(self.put(&key, |before| next(revision, &key, before, &new))),
                None => self.clear(&key, |before| Version::cleared(before.key.clone(), revision)),
            };
            let Some(event) = event else { continue };
            replaced(event.replaced(), &event.now);
            self.revision = revision;
            self.remember(event);
        }
        self.trim();
    }

    /// Gives a key a new version, which depends on its present one.
    fn put(&mut self, key: &[u8], make: impl FnOnce(Option<&Version>) -> Version) -> Event {
        let number = self.events.next();
        if let Some(latest) = self.live.get_mut(&Key::new(key)) {
            let now = make(Some(&latest.version));
            return latest.change(now, number);
        }
        let now = make(None);
        let (latest, event) = match self.cleared.remove(key) {
            Some((_, mut latest)) => {
                let event = latest.change(now, number);
                (latest, event)
            }
            None => Latest::first(now, number),
        };
        self.live.insert(latest.version.key.clone(), latest);
        event
    }

    /// Clears a key, if it has a value.
    fn clear(&mut self, key: &[u8], make: impl FnOnce(&Version) -> Version) -> Option<Event> {
        let (key, mut latest) = self.live.remove(key)?;
        let event = latest.change(make(&latest.version), self.events.next());
        self.cleared.insert(key, latest);
        Some(event)
    }

    fn remember(&mut self, event: Event) {
        if let Some(before) = event.replaced() {
            self.live_bytes -= before.cost();
            self.count_past(before);
        }
        match event.now.is_clear() {
            true => self.count_past(&event.now),
            false => self.live_bytes += event.now.cost(),
        }
        self.events.push(event);
    }

    fn count_past(&mut self, version: &Version) {
        self.past_count += 1;
        self.past_bytes += version.cost();
    }

    /// Drops the history before a revision, as far as there is any.
    pub(super) fn compact(&mut self, revision: u64) {
        let revision = revision.min(self.revision);
        while let Some(event) = self.events.forget(revision) {
            event.replaced().into_iter().for_each(|before| self.uncount_past(before));
            if event.now.is_clear() {
                self.uncount_past(&event.now);
                let is_last = |latest: &Latest| latest.version.revision == event.revision();
                if self.cleared.get(event.key()).is_some_and(is_last) {
                    self.cleared.remove(event.key());
                }
            }
        }
        self.first = self.first.max(revision);
    }

    fn uncount_past(&mut self, version: &Version) {
        self.past_count -= 1;
        self.past_bytes -= version.cost();
    }

    /// Drops the oldest changes that exceed the limits, but never the last one.
    pub(super) fn trim(&mut self) {
        let least = self.events.len().saturating_sub(FORGET_MAX);
        while self.is_over() && self.events.len() > least {
            match self.events.oldest() {
                Some(event) if event.revision() < self.revision => self.compact(event.revision()),
                _ => break,
            }
        }
    }

    fn is_over(&self) -> bool {
        self.events.len() as u64 > self.limits.history_changes_max
            || self.past_bytes > self.limits.history_bytes_max
    }

    /// Whether the store may hold so many bytes more.
    pub(super) fn has_room(&self, added: u64, removed: u64) -> bool {
        let after = (self.live_bytes + added).saturating_sub(removed);
        added <= removed || after <= self.limits.bytes_max
    }

    pub(super) fn state(&self) -> State {
        State {
            revision: self.revision,
            first: self.first,
            keys: self.live.len() as u64,
            bytes: self.live_bytes,
            history_changes: self.events.len() as u64,
            history_bytes: self.past_bytes,
            limits: self.limits,
        }
    }

    /// Versions of all keys.
    pub(super) fn version_count(&self) -> u64 {
        self.live.len() as u64 + self.past_count
    }

    /// Adds a version from a snapshot whose change is not remembered. All of these come before the changes.
    pub(super) fn give(&mut self, version: Version) {
        self.live_bytes += version.cost();
        self.live.insert(version.key.clone(), Latest::given(version));
    }

    /// Repeats a change from a snapshot, in order; returns false if there was nothing to clear.
    pub(super) fn repeat(&mut self, version: Version) -> bool {
        let made = version.clone();
        let event = match version.is_clear() {
            true => self.clear(version.key(), |_| made),
            false => Some(self.put(version.key(), |_| made)),
        };
        let is_done = event.is_some();
        event.into_iter().for_each(|event| self.remember(event));
        is_done
    }
}

/// The version that follows one of a key, if it has any.
fn next(revision: u64, key: &[u8], before: Option<&Version>, new: &NewValue) -> Version {
    let (key, created, version) = match before {
        Some(before) => (before.key.clone(), before.created, before.version + 1),
        None => (Key::new(key), revision, 1),
    };
    Version::new(key, &new.value, Numbers { revision, created, version, lease: new.lease })
}

/// Equal states, however they were reached: after a snapshot, changes have other numbers.
impl PartialEq for Store {
    fn eq(&self, other: &Self) -> bool {
        let keys = |store: &Self| Vec::from_iter(store.live.values().map(|it| it.version.clone()));
        let changes = |event: &Event| (event.now.clone(), event.replaced().cloned());
        self.state() == other.state()
            && keys(self) == keys(other)
            && self.events.newest().map(changes).eq(other.events.newest().map(changes))
    }
}

impl Eq for Store {}

fn bounds(range: &KeyRange) -> (Bound<&[u8]>, Bound<&[u8]>) {
    let end = if range.end.is_empty() { Bound::Unbounded } else { Bound::Excluded(&range.end[..]) };
    (Bound::Included(&range.start[..]), end)
}
