//! The multi-version key store.
//!
//! A read in several pages must see one state while writes continue, and a watch must resume where
//! it stopped. So a write keeps what it replaces, and a reader names the revision that it wants.
//!
//! Every change creates a [`Version`]. A key's newest version is in `live`, or in `cleared` if it
//! is a tombstone that is still in the history. Older versions are in the [`RowHistory`]. All of
//! these share their nodes with snapshots in progress, so taking a snapshot costs nothing.
//!
//! Compacting to a revision drops the changes up to it and all versions that they replaced. Every
//! state from that revision on, and every change after it, remains readable. The [`Archive`] extends
//! that for the keys that Redis clients do not write.
//!
//! The entries of the [`ScoreIndex`] are rows too, but most have no versions. See [`rows`].
//!
//! # Example
//!
//! `a@5` is the version of `a` from revision 5:
//!
//! ```text
//! revision   command     live       cleared   added to the history
//! 5          set a = x   a@5                  a@5
//! 6          set b = y   a@5  b@6             b@6
//! 7          set a = z   a@7  b@6             a@7, which replaces a@5
//! 8          delete b    a@7        b@8       the tombstone b@8, which replaces b@6
//! ```
//!
//! A read of `a` at revision 6 finds `a@7`, which is too new, and follows its change back to `a@5`.
//! A read of `b` starts in `cleared`, and reaches `b@6` in the same way.
//!
//! Compacting to 7 drops the first three changes, and with them `a@5`, so revision 6 is no longer
//! readable. `b@6` stays, because the last change holds it. Compacting to 8 leaves only `a@7`.
//!
//! Pure. Invariants: an old version is retained exactly as long as the change that replaced it, and
//! a tombstone as long as its own change. A key is in at most one of the two maps. No bare key in
//! `live` has a header there.

pub(crate) mod pins;
mod rows;

use crate::cow::{Map, MapPath};
use crate::history::archive::Archive;
use crate::history::key_spans::KeySpans;
use crate::history::{ChangedRow, HistoryEvent, LatestChange, RowHistory};
use crate::kv::command::ceiling::Ceiling;
use crate::kv::command::{Failure, KeyRange, Limits, Position, State, ValueWriter, is_internal};
use crate::rows::ReadMode;
use crate::rows::key::{Key, bounds};
use crate::rows::layout::{HEADERS, Row, with_name};
use crate::rows::merge::{directed, merged};
use crate::rows::score_index::ScoreIndex;
use crate::rows::version::{Version, VersionNumbers};

/// Maximum history changes that one command drops, unless the store exceeds its ceiling. This keeps
/// a large reduction of the history limits from stalling other commands.
const FORGET_MAX: usize = 10_000;

/// The number of changes within which a watch that keeps up has its position. A waiting one is moved
/// on after a third of these.
const RECENT_CHANGES: usize = 12_288;

/// The row count from which prefetching pays for its second lookup. Smaller stores mostly fit in
/// the CPU's last cache.
const PREFETCH_FROM: usize = 65_536;

/// The current keys, their history and the size accounting.
#[derive(Clone, Debug, Default)]
pub(crate) struct KeyStore {
    pub(crate) live: Map<Key, LatestChange>,
    pub(crate) cleared: Map<Key, LatestChange>,
    pub(crate) scores: ScoreIndex,
    pub(crate) events: RowHistory,
    pub(crate) archive: Option<Archive>,
    /// The latest revision.
    pub(crate) revision: u64,
    /// The oldest readable revision.
    pub(crate) first: u64,
    /// The limits in force: the configured ones, under the ceiling.
    pub(crate) limits: Limits,
    pub(crate) configured: Limits,
    pub(crate) ceiling: Option<Ceiling>,
    /// Whether all keys are [marked](crate::mirrors), because the store is a standby.
    pub(crate) is_standby: bool,
    /// The size of the current versions.
    pub(crate) live_bytes: u64,
    /// The number of old versions, and their size.
    pub(crate) past_count: u64,
    pub(crate) past_bytes: u64,
    /// The size of all versions that this replica has dropped. It is not replicated.
    pub(crate) dropped_bytes: u64,
}

/// The new value of a key.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct NewValue<'a> {
    pub(crate) value: &'a [u8],
    /// The lease to attach, or 0 for none.
    pub(crate) lease: u64,
    pub(crate) writer: ValueWriter,
    /// Whether the key counts as created now, because its earlier value has expired.
    pub(crate) is_new: bool,
    /// Where the command has found the key.
    pub(crate) path: Option<MapPath>,
    /// Whether the command has found that the key has no header.
    pub(crate) is_bare: bool,
}

impl<'a> NewValue<'a> {
    pub(crate) fn of(value: &'a [u8]) -> Self {
        Self { value, ..Self::default() }
    }
}

/// The current rows of a key.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RowsOfKey<'a> {
    pub(crate) own: Option<&'a Version>,
    /// Where its own row is.
    pub(crate) path: Option<MapPath>,
    pub(crate) header: Option<&'a Version>,
}

/// How a command's changes are committed.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct CommitMode {
    /// Whether the deletion of a key that does not exist is recorded. Such a tombstone tells `WATCH`
    /// of a key that one command created and deleted.
    pub(crate) leaves_traces: bool,
    /// Whether new entries of the score index get no versions.
    pub(crate) is_compact: bool,
    /// Whether the archive counts them as changes of a Redis client. The first of those starts it.
    pub(crate) is_of_redis: bool,
}

impl KeyStore {
    /// Creates an empty store at the given revision.
    pub(crate) fn at(revision: u64, first: u64, limits: Limits) -> Self {
        Self { revision, first, limits, configured: limits, ..Self::default() }
    }

    /// Changes the limits, and starts to drop the history that exceeds them.
    pub(crate) fn limit(&mut self, configured: Limits, ceiling: Option<Ceiling>) {
        self.configured = configured;
        self.ceiling = ceiling;
        self.limits = ceiling.map_or(configured, |ceiling| ceiling.fit(configured));
        self.trim();
    }

    pub(crate) fn get(&self, key: &[u8]) -> Option<&Version> {
        self.live.get(key).map(|latest| &latest.version)
    }

    pub(crate) fn find(&self, key: &[u8]) -> Option<(&Version, MapPath)> {
        self.live.find(key).map(|(latest, path)| (&latest.version, path))
    }

    /// Looks up a key's own row and its header. For a bare key, that takes one lookup.
    #[inline]
    pub(crate) fn rows_of(&self, key: &[u8]) -> RowsOfKey<'_> {
        let found = self.live.find(key);
        let is_bare = found.is_some_and(|(latest, _)| latest.is_bare);
        debug_assert!(!is_bare || self.header(key).is_none());
        RowsOfKey {
            own: found.map(|(latest, _)| &latest.version),
            path: found.map(|(_, path)| path),
            header: if is_bare { None } else { self.header(key) },
        }
    }

    fn header(&self, key: &[u8]) -> Option<&Version> {
        with_name([HEADERS, key], |row| self.get(row))
    }

    /// Keeps the key of a new row from being bare, if that row is its header.
    fn note_new_row(&mut self, row: &[u8]) {
        if let Some(key) = row.strip_prefix(HEADERS)
            && let Some((_, path)) = self.live.find(key).filter(|(latest, _)| latest.is_bare)
            && let Some(latest) = self.live.get_mut_at(path, key)
        {
            latest.is_bare = false;
        }
    }

    /// Makes a version current without a change in the history.
    fn give(&mut self, version: Version, is_bare: bool) {
        self.note_new_row(version.key());
        let mut latest = LatestChange::given(version);
        latest.is_bare = is_bare;
        self.live.insert(latest.version.key.clone(), latest);
    }

    /// Whether a row is a key without a header. Internal rows are not looked up as keys.
    fn lacks_header(&self, row: &[u8]) -> bool {
        !is_internal(row) && self.header(row).is_none()
    }

    /// Prefetches the current versions of these keys into the CPU cache, unless the store is small.
    pub(crate) fn prefetch(&self, keys: impl Iterator<Item: AsRef<[u8]>>) {
        if self.live.len() < PREFETCH_FROM {
            return;
        }
        let keys = Vec::from_iter(keys);
        // Prefetching helps by overlapping the cache misses of several keys.
        if keys.len() < 2 {
            return;
        }
        let found = self.live.get_many::<[u8]>(keys.iter().map(|key| key.as_ref()));
        found.into_iter().flatten().for_each(|latest| latest.version.prefetch());
    }

    /// Resolves a requested revision, where 0 means the current one, and checks that it is
    /// readable.
    pub(crate) fn readable(&self, revision: u64) -> Result<u64, Failure> {
        match revision {
            0 => Ok(self.revision),
            revision if revision > self.revision => {
                Err(Failure::Behind { revision: self.revision })
            }
            revision if revision < self.first => Err(Failure::Compacted { first: self.first }),
            revision => Ok(revision),
        }
    }

    /// The archive, if it has every change of these ranges that has left the history.
    pub(crate) fn archive_of(&self, ranges: &[KeyRange], read_mode: ReadMode) -> Option<&Archive> {
        self.archive.as_ref().filter(|it| ranges.iter().all(|range| it.covers(range, read_mode)))
    }

    /// A clone in which some ranges are readable at a revision that has left the history.
    pub(crate) fn rewound(
        &self,
        ranges: &[KeyRange],
        read_mode: ReadMode,
        revision: u64,
    ) -> Result<Self, Failure> {
        let archive = self.archive_of(ranges, read_mode);
        let first = archive.map_or(self.first, |archive| archive.first);
        let archive = archive.filter(|_| revision >= first).ok_or(Failure::Compacted { first })?;
        let start = ranges.iter().map(|it| &it.start).min();
        let end = ranges.iter().map(|it| &it.end).max_by_key(|end| (end.is_empty(), *end));
        let [start, end] = [start, end].map(|bound| bound.cloned().unwrap_or_default());
        let all = KeyRange::between(start, end);
        let mut store = self.clone();
        // Undo the archived changes, newest first.
        for event in archive.since(Position::after(revision)).rev().map(|it| &it.event) {
            let row = event.key();
            if all.contains(row) || Row::of(row).key().is_some_and(|key| all.contains(key)) {
                store.cleared.remove(row);
                match event.replaced() {
                    Some(before) => store.give(before.clone(), false),
                    None => drop(store.live.remove(row)),
                }
            }
        }
        store.first = revision;
        Ok(store)
    }

    /// A key's version at a [readable](Self::readable) revision.
    pub(crate) fn get_at(&self, key: &[u8], revision: u64) -> Option<&Version> {
        let found = self.events.at(self.latest(key)?, revision);
        found.filter(|version| !version.is_clear())
    }

    fn latest(&self, key: &[u8]) -> Option<&LatestChange> {
        self.live.get(key).or_else(|| self.cleared.get(key))
    }

    /// Like [`versions`](Self::versions), with those in the archive.
    pub(crate) fn all_versions(&self, key: &[u8], after: u64) -> impl Iterator<Item = &Version> {
        let archived = self.archive.as_ref().map(|it| it.versions(key, after)).unwrap_or_default();
        let after = archived.last().map_or(after, |last| last.revision);
        archived.into_iter().chain(self.versions(key, after))
    }

    /// A key's versions in the history after a revision, oldest first.
    pub(crate) fn versions(&self, key: &[u8], after: u64) -> impl Iterator<Item = &Version> {
        let versions = move |latest| self.events.versions(latest, after);
        self.latest(key).into_iter().flat_map(versions).filter(|version| self.retains(version))
    }

    /// Visits all retained versions, ordered by key and revision.
    pub(crate) fn try_for_each<E>(
        &self,
        mut take: impl FnMut(&Version) -> Result<(), E>,
    ) -> Result<(), E> {
        let chains = self.events.chains();
        let mut versions = Vec::new();
        let mut live = self.live.values();
        let mut cleared = self.cleared.values().peekable();
        let mut next = live.next();
        while next.is_some() || cleared.peek().is_some() {
            let cleared_first = cleared.next_if(|latest| {
                next.is_none_or(|next: &LatestChange| latest.version.key() < next.version.key())
            });
            let latest = cleared_first.or_else(|| std::mem::replace(&mut next, live.next()));
            latest.into_iter().for_each(|latest| chains.collect(latest, &mut versions));
            let known = versions.drain(..).rev().filter(|version| self.retains(version));
            known.into_iter().try_for_each(&mut take)?;
        }
        Ok(())
    }

    /// Whether a version is retained. A tombstone counts as dropped once its own change is
    /// compacted, even though the key's next change still refers to it.
    fn retains(&self, version: &Version) -> bool {
        !version.is_clear() || version.revision > self.first
    }

    /// The current versions of the keys in a range, in order.
    pub(crate) fn range(
        &self,
        range: &KeyRange,
    ) -> impl DoubleEndedIterator<Item = &Version> + use<'_> {
        self.live.range::<[u8]>(bounds(range)).map(|(_, latest)| &latest.version)
    }

    /// The keys in a range with their versions at a [readable](Self::readable) revision. Keys that
    /// exist only at another revision have `None`, so that the caller can bound its work.
    pub(crate) fn range_at<'a>(
        &'a self,
        range: &KeyRange,
        revision: u64,
        is_reverse: bool,
    ) -> impl Iterator<Item = (&'a [u8], Option<&'a Version>)> + use<'a> {
        let at = move |(key, latest): &'a (Key, LatestChange)| {
            (key.bytes(), self.events.at(latest, revision).filter(|it| !it.is_clear()))
        };
        let of = |map: &'a Map<Key, LatestChange>, is_wanted: bool| {
            let rows = (is_wanted && !range.is_empty()).then(|| map.range::<[u8]>(bounds(range)));
            directed(rows.into_iter().flatten(), is_reverse).map(at)
        };
        merged(of(&self.live, true), of(&self.cleared, revision < self.revision), is_reverse)
    }

    /// Commits one command's changes, which must be in key order with at most one per key, and passes
    /// each to `changed`. The caller then [trims](Self::trim) the history.
    pub(crate) fn commit<'c>(
        &mut self,
        revision: u64,
        changes: impl IntoIterator<Item = (&'c [u8], Option<NewValue<'c>>)>,
        mode: CommitMode,
        mut changed: impl FnMut(&HistoryEvent),
    ) {
        let mut previous: Option<&[u8]> = None;
        for (key, new) in changes {
            debug_assert!(previous < Some(key), "changes are in key order, one for each key");
            previous = Some(key);
            let event = match new {
                _ if self.is_unversioned(key, mode.is_compact) => {
                    self.change_unversioned(key, new.is_some(), revision)
                }
                Some(mut new) => {
                    // A native transaction that has not found the key is probably creating it.
                    let is_unknown = !new.is_bare && new.path.is_none() && !mode.is_of_redis;
                    new.is_bare |= is_unknown && self.lacks_header(key);
                    Some(self.put(key, &new, |before| next(revision, key, before, &new)))
                }
                None => self
                    .clear(key, |before| Version::cleared(before.key.clone(), revision))
                    .or_else(|| {
                        (mode.leaves_traces && Row::of(key).key().is_some())
                            .then(|| self.trace(Version::cleared(Key::new(key), revision)))
                    }),
            };
            let Some(mut event) = event else { continue };
            if event.kind == ChangedRow::Ordinary && self.is_of_redis(&event, mode.is_of_redis) {
                event.kind = ChangedRow::OfRedis;
            }
            changed(&event);
            self.revision = revision;
            self.record(event);
        }
    }

    /// Shows the archive the next change, and returns whether it is known not to keep it.
    fn is_of_redis(&mut self, event: &HistoryEvent, is_of_redis: bool) -> bool {
        if is_of_redis && self.archive.is_none() {
            let mut archive = Archive::new(self.first, KeySpans::default());
            let past = self.events.newest().filter_map(HistoryEvent::replaced);
            let headers = self.range(&KeyRange::prefix(HEADERS));
            for version in headers.chain(past).chain(event.replaced()) {
                archive.observe(version, false);
            }
            self.archive = Some(archive);
        }
        let Some(archive) = &mut self.archive else { return false };
        self.events.before(event).is_some_and(|it| it.kind == ChangedRow::OfRedis)
            || archive.observe(&event.now, is_of_redis)
    }

    /// Stores a new version of a key, built by `make` from the current one.
    fn put(
        &mut self,
        key: &[u8],
        new: &NewValue<'_>,
        make: impl FnOnce(Option<&Version>) -> Version,
    ) -> HistoryEvent {
        let number = self.events.next();
        let cleared = &mut self.cleared;
        let mut event = None;
        if let Some(latest) = new.path.and_then(|path| self.live.get_mut_at(path, key)) {
            latest.is_bare |= new.is_bare;
            return latest.change(make(Some(&latest.version)), number);
        }
        let rows = self.live.len();
        self.live.upsert(key, |found| {
            if let Some(latest) = found {
                latest.is_bare |= new.is_bare;
                event = Some(latest.change(make(Some(&latest.version)), number));
                return None;
            }
            // A recreated key continues the chain of its tombstone, so its past stays readable.
            let (mut latest, change) = match cleared.remove(key) {
                Some((_, mut latest)) => {
                    let change = latest.change(make(None), number);
                    (latest, change)
                }
                None => LatestChange::first(make(None), number),
            };
            latest.is_bare = new.is_bare;
            event = Some(change);
            Some((latest.version.key.clone(), latest))
        });
        if self.live.len() > rows {
            self.note_new_row(key);
        }
        event.expect("the map calls the function")
    }

    /// Deletes a key, if it exists.
    fn clear(
        &mut self,
        key: &[u8],
        make: impl FnOnce(&Version) -> Version,
    ) -> Option<HistoryEvent> {
        debug_assert!(
            self.cleared.get(key).is_none() || self.get(key).is_none(),
            "a key is in at most one map"
        );
        let (key, mut latest) = self.live.remove(key)?;
        let event = latest.change(make(&latest.version), self.events.next());
        self.cleared.insert(key, latest);
        Some(event)
    }

    /// Stores a tombstone for a key that does not exist.
    fn trace(&mut self, tombstone: Version) -> HistoryEvent {
        debug_assert!(self.get(tombstone.key()).is_none(), "a key is in at most one map");
        let number = self.events.next();
        if let Some(latest) = self.cleared.get_mut(tombstone.key()) {
            return latest.change(tombstone, number);
        }
        let (latest, event) = LatestChange::first(tombstone, number);
        self.cleared.insert(latest.version.key.clone(), latest);
        event
    }

    /// Adds a change to the history. Unless it is unversioned, it has changed the current version.
    pub(crate) fn record(&mut self, event: HistoryEvent) {
        if event.is_unversioned() {
            self.past_bytes += event.now.cost();
            return self.events.push(event);
        }
        debug_assert_eq!(
            self.latest(event.key()).map(|latest| latest.version.revision),
            Some(event.revision()),
            "the newest change of a key has its newest version"
        );
        self.scores.replaced(event.replaced(), &event.now);
        if let Some(before) = event.replaced() {
            self.live_bytes -= before.charge();
            self.count_past(before);
        }
        if event.now.is_clear() {
            self.count_past(&event.now);
        } else {
            self.live_bytes += event.now.charge();
        }
        self.events.push(event);
    }

    fn count_past(&mut self, version: &Version) {
        self.past_count += 1;
        self.past_bytes += version.cost();
    }

    /// Drops any history before `revision`, also from the archive.
    pub(crate) fn compact(&mut self, revision: u64) {
        self.retire(revision);
        self.archive.iter_mut().for_each(|archive| archive.compact(revision.min(self.revision)));
    }

    /// Drops the history before `revision`, and offers its changes to the archive.
    pub(crate) fn retire(&mut self, revision: u64) {
        let revision = revision.min(self.revision);
        let mut last = Position::after(0);
        while let Some(event) = self.events.forget(revision) {
            if let Some(archive) = &mut self.archive {
                let ordinal = if last.revision == event.revision() { last.ordinal } else { 0 };
                archive.offer(&event, ordinal);
                last = Position { revision: event.revision(), ordinal: ordinal.saturating_add(1) };
            }
            event.replaced().into_iter().for_each(|before| self.uncount_past(before));
            if event.is_unversioned() {
                self.past_bytes -= event.now.cost();
                self.dropped_bytes += event.now.cost();
            } else if event.now.is_clear() {
                self.uncount_past(&event.now);
                // The key may have been recreated and deleted again. That later tombstone stays.
                let is_last = |latest: &LatestChange| latest.version.revision == event.revision();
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
        self.dropped_bytes += version.cost();
    }

    /// Drops the oldest changes that exceed the history limits, but never the latest revision.
    pub(crate) fn trim(&mut self) {
        self.trim_guarding(None, 0);
    }

    /// Like [`trim`](Self::trim), after a command has `added` changes. If that drops a recent
    /// revision from `guard` on, it returns the store as it was before.
    pub(crate) fn trim_guarding(&mut self, guard: Option<u64>, added: usize) -> Option<Self> {
        let mut steps = 0;
        let mut before = None;
        while self.exceeds_history_limits() && (steps < FORGET_MAX || self.exceeds_ceiling()) {
            if self.archive.as_mut().is_some_and(|archive| archive.shrink(self.limits)) {
                continue;
            }
            let oldest = self.events.oldest().map(HistoryEvent::revision);
            let Some(oldest) = oldest.filter(|oldest| *oldest < self.revision) else { break };
            let is_guarded = guard.is_some_and(|guard| oldest >= guard);
            if is_guarded && before.is_none() && self.events.len() <= RECENT_CHANGES + added {
                before = Some(self.clone());
            }
            let retained = self.events.len();
            self.retire(oldest);
            steps += retained - self.events.len();
        }
        before
    }

    fn exceeds_ceiling(&self) -> bool {
        self.ceiling.is_some_and(|ceiling| self.live_bytes + self.history_bytes() > ceiling.bytes)
    }

    fn exceeds_history_limits(&self) -> bool {
        self.history_changes() > self.limits.history_changes_max
            || self.history_bytes() > self.limits.history_bytes_max
    }

    fn history_changes(&self) -> u64 {
        (self.events.len() + self.archive.as_ref().map_or(0, Archive::len)) as u64
    }

    fn history_bytes(&self) -> u64 {
        self.past_bytes + self.archive.as_ref().map_or(0, Archive::bytes)
    }

    /// Whether a write that adds `added` bytes and removes `removed` bytes is allowed: it must stay
    /// within the quota, or at least not grow the store.
    pub(crate) fn fits_quota(&self, added: u64, removed: u64) -> bool {
        let after = (self.live_bytes + added).saturating_sub(removed);
        added <= removed || after <= self.limits.bytes_max
    }

    /// The size of the current versions.
    pub(crate) fn bytes(&self) -> u64 {
        self.live_bytes
    }

    pub(crate) fn state(&self) -> State {
        State {
            revision: self.revision,
            first: self.first,
            keys: self.live.len() as u64,
            bytes: self.live_bytes,
            history_changes: self.history_changes(),
            history_bytes: self.history_bytes(),
            limits: self.limits,
        }
    }

    /// The number of versions across all keys.
    pub(crate) fn version_count(&self) -> u64 {
        self.live.len() as u64 + self.past_count
    }

    /// Restores a snapshot version whose change is no longer in the history. Must be called before
    /// any changes are replayed.
    pub(crate) fn restore_base(&mut self, version: Version) {
        self.live_bytes += version.charge();
        self.scores.replaced(None, &version);
        let is_bare = self.lacks_header(version.key());
        self.give(version, is_bare);
    }

    /// Replays the next change from a snapshot. Returns false if it deletes a key that does not
    /// exist.
    pub(crate) fn replay(&mut self, version: Version) -> bool {
        self.replay_with(version, |_| {})
    }

    /// Makes a change of another cluster, and passes it to `changed`.
    pub(crate) fn put_copied(
        &mut self,
        version: Version,
        is_unversioned: bool,
        changed: impl FnOnce(&HistoryEvent),
    ) {
        if !is_unversioned {
            self.replay_with(version, changed);
        } else if let Some(event) =
            self.change_unversioned(version.key(), !version.is_clear(), version.revision)
        {
            changed(&event);
            self.record(event);
        }
    }

    fn replay_with(&mut self, version: Version, changed: impl FnOnce(&HistoryEvent)) -> bool {
        let made = version.clone();
        let event = if version.is_clear() {
            self.clear(version.key(), |_| made)
        } else {
            let new = NewValue { is_bare: self.lacks_header(version.key()), ..NewValue::default() };
            Some(self.put(version.key(), &new, |_| made))
        };
        let has_existed = event.is_some();
        let event = event.unwrap_or_else(|| self.trace(version));
        changed(&event);
        self.record(event);
        has_existed
    }
}

/// Builds the version that follows `before`, or a key's first version.
fn next(revision: u64, key: &[u8], before: Option<&Version>, new: &NewValue<'_>) -> Version {
    let (key, created, version) = match before.filter(|_| !new.is_new) {
        Some(before) => (before.key.clone(), before.created, before.version() + 1),
        None => (Key::new(key), revision, 1),
    };
    let version = new.writer.mark(version);
    Version::new(key, new.value, VersionNumbers { revision, created, version, lease: new.lease })
}

/// Compares logical state only, because changes are renumbered when a snapshot is restored.
impl PartialEq for KeyStore {
    fn eq(&self, other: &Self) -> bool {
        let keys = |store: &Self| Vec::from_iter(store.live.values().map(|it| it.version.clone()));
        let changes = |event: &HistoryEvent| (event.now.clone(), event.replaced().cloned());
        self.state() == other.state()
            && (self.configured, self.ceiling) == (other.configured, other.ceiling)
            && self.archive == other.archive
            && keys(self) == keys(other)
            && self.scores.entries.iter().eq(other.scores.entries.iter())
            && self.events.newest().map(changes).eq(other.events.newest().map(changes))
    }
}

impl Eq for KeyStore {}
