//! Keeps the latest changes of watched keys when the history drops them.
//!
//! A few large values, or one large deletion, can displace the whole history between two polls of a
//! watch. So before the history drops changes that are only moments old, those of the ranges that
//! were polled lately are copied here. Only traffic on its own keys can then outrun a watch.
//!
//! Pure. This is a cache of one replica, not part of the replicated state. Invariant: a buffer has
//! every change of its range after its own revision, up to the revision that was carried.

use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;

use super::events::{RowOwners, size};
use crate::kv::command::{Event, EventQuery, Events, KeyRange, PAGE_BYTES_MAX, Position};
use crate::mvcc::KeyStore;
use crate::rows::ReadMode;
use crate::rows::layout::Row;

/// How long a range stays watched after a poll, in milliseconds: usually, while there are many, and
/// if its buffer has lost what was asked for, so that a watch that has ended causes no more copies.
const WATCHED_FOR: u64 = 10 * 60 * 1_000;
const CROWDED_FOR: u64 = 60_000;
const OVERFLOWING_FOR: u64 = 10_000;
/// The memory for the ranges themselves, and what each takes besides its bounds. Further watches
/// depend on the history alone.
const RANGE_BYTES_MAX: usize = zmesh_base::limit::WATCHED_RANGE_BYTES;
const RANGE_BYTES: usize = 200;
/// The buffers that have changes share this memory equally, up to a page each.
const SHARED_BYTES: usize = zmesh_base::limit::WATCHED_CHANGE_BYTES;
const BUFFER_BYTES_MAX: usize = PAGE_BYTES_MAX as usize;
/// The memory for latest revisions that exceed their share: enough to replace the largest value.
const EXCESS_BYTES: usize = 2 * zmesh_base::limit::VALUE_BYTES;

/// The watched ranges. A clone has none, because it may go on with other commands.
#[derive(Debug, Default)]
pub(crate) struct WatchedRanges(Arc<SharedRanges>);

#[derive(Debug, Default)]
struct SharedRanges {
    /// The revision up to which changes were carried, plus one. It is 0 while nothing is watched.
    guard: AtomicU64,
    /// The log time at which the ranges that are no longer watched are next removed.
    sweep_due: AtomicU64,
    /// The memory of the ranges, as of the last sweep and with those added since.
    range_bytes: AtomicUsize,
    ranges: Mutex<BTreeMap<WatchedRange, CarriedChanges>>,
}

type WatchedRange = (ReadMode, Bytes, Bytes);

/// The log time of a poll, and the first revision that it asked for.
#[derive(Clone, Copy, Debug, Default)]
struct LastPoll {
    at: u64,
    from: u64,
}

#[derive(Debug, Default)]
struct CarriedChanges {
    poll: LastPoll,
    /// The revision after which the buffer is complete.
    after: u64,
    events: VecDeque<Event>,
    bytes: usize,
}

impl WatchedRanges {
    /// The same ranges, for a fork that will replace this state machine.
    pub(crate) fn shared(&self) -> Self {
        Self(Arc::clone(&self.0))
    }

    /// The first revision that must be [carried](Self::carry) before it is dropped, if any.
    pub(crate) fn guard(&self) -> Option<u64> {
        Some(self.0.guard.load(Ordering::Relaxed)).filter(|guard| *guard > 0)
    }

    /// Records that a watch has polled at the log time `now`.
    pub(crate) fn polled(&self, query: &EventQuery, read_mode: ReadMode, now: u64) {
        let range = &query.range;
        let poll = LastPoll { at: now, from: query.from.revision };
        let mut ranges = self.lock();
        if let Some(buffer) = ranges.get_mut(&(read_mode, range.start.clone(), range.end.clone())) {
            buffer.poll = poll;
            return;
        }
        if self.0.sweep_due.load(Ordering::Relaxed) <= now {
            self.0.sweep_due.store(now + OVERFLOWING_FOR, Ordering::Relaxed);
            let is_crowded = self.0.range_bytes.load(Ordering::Relaxed) > RANGE_BYTES_MAX / 2;
            let age = if is_crowded { CROWDED_FOR } else { WATCHED_FOR };
            ranges.retain(|_, buffer| buffer.poll.at + age > now);
            let bytes = ranges.keys().map(|(_, start, end)| RANGE_BYTES + start.len() + end.len());
            self.0.range_bytes.store(bytes.sum(), Ordering::Relaxed);
        }
        if self.0.range_bytes.load(Ordering::Relaxed) < RANGE_BYTES_MAX {
            let bytes = RANGE_BYTES + range.start.len() + range.end.len();
            self.0.range_bytes.fetch_add(bytes, Ordering::Relaxed);
            let after = self.0.guard.fetch_max(1, Ordering::Relaxed).saturating_sub(1);
            // The query is a slice of a frame, which must not stay in memory.
            let [start, end] = [&range.start, &range.end].map(|it| Bytes::copy_from_slice(it));
            let buffer = CarriedChanges { poll, after, ..CarriedChanges::default() };
            ranges.insert((read_mode, start, end), buffer);
        }
    }

    /// Copies the watched changes of a store whose history is about to drop them.
    pub(crate) fn carry(&self, store: &KeyStore, now: u64) {
        let Some(carried) = self.guard().map(|guard| guard - 1) else { return };
        let mut ranges = self.lock();
        let after = carried.max(store.first);
        let first = store.events.position_of(after + 1);
        let last = store.events.len();
        let changed = (first..).zip(store.events.range(first, last));
        let changed = changed.flat_map(|(at, it)| names_of(it.key()).map(move |name| (name, at)));
        let mut changed = Vec::from_iter(changed);
        changed.sort_unstable();
        let changes_of = |(read_mode, start, end): &WatchedRange| {
            let below = |bound: &[u8]| changed.partition_point(|(name, _)| *name < bound);
            let from = below(start);
            match read_mode {
                // The rows of elements are not named after their keys.
                ReadMode::RowsOfKeys => &changed[..],
                ReadMode::Keys | ReadMode::Rows if end.is_empty() => &changed[from..],
                ReadMode::Keys | ReadMode::Rows => &changed[from..below(end).max(from)],
            }
        };
        let busy =
            ranges.iter().filter(|(range, it)| it.bytes > 0 || !changes_of(range).is_empty());
        let share = (SHARED_BYTES / busy.count().max(1)).min(BUFFER_BYTES_MAX);
        let mut excess = EXCESS_BYTES;
        ranges.retain(|range, buffer| {
            if after > carried {
                buffer.reset(after);
            }
            buffer.read(store, range, changes_of(range), share, excess);
            buffer.trim(share);
            match excess.checked_sub(buffer.bytes.saturating_sub(share)) {
                Some(left) => excess = left,
                None => {
                    // Otherwise every further range could be read up to the same size.
                    excess /= 2;
                    buffer.reset(store.revision);
                }
            }
            let has_overflowed = buffer.after >= buffer.poll.from;
            buffer.poll.at + if has_overflowed { OVERFLOWING_FOR } else { WATCHED_FOR } > now
        });
        let guard = if ranges.is_empty() { 0 } else { store.revision + 1 };
        self.0.guard.store(guard, Ordering::Relaxed);
    }

    /// The memory of the ranges and their buffers.
    pub(crate) fn bytes(&self) -> u64 {
        let buffers = self.lock().values().map(|buffer| buffer.bytes).sum::<usize>();
        (buffers + self.0.range_bytes.load(Ordering::Relaxed)) as u64
    }

    /// Passes over a revision that deletes keys of a range, and leaves no history of that.
    pub(crate) fn pass_purge(&self, revision: u64, purged: &KeyRange) {
        let mut ranges = self.lock();
        for ((read_mode, start, end), buffer) in ranges.iter_mut() {
            let ends_before = |end: &[u8], start: &[u8]| !end.is_empty() && end <= start;
            let is_apart = ends_before(end, &purged.start) || ends_before(&purged.end, start);
            if *read_mode != ReadMode::Keys || !is_apart {
                buffer.reset(revision);
            }
        }
        self.0.guard.store(if ranges.is_empty() { 0 } else { revision + 1 }, Ordering::Relaxed);
    }

    /// The changes from a position that the history has dropped, if they are all here.
    pub(crate) fn events(
        &self,
        store: &KeyStore,
        query: &EventQuery,
        read_mode: ReadMode,
    ) -> Option<Events> {
        let EventQuery { range, from, wants_previous, .. } = query;
        let ranges = self.lock();
        let carried = self.guard()? - 1;
        let buffer = ranges.get(&(read_mode, range.start.clone(), range.end.clone()))?;
        if carried < store.first || from.revision <= buffer.after {
            return None;
        }
        let all = buffer.events.iter().filter(|event| event.revision >= from.revision);
        let mut events = Vec::from_iter(all.cloned());
        // Within a revision, a position counts rows that are gone.
        if from.ordinal > 0 && events.first().is_some_and(|it| it.revision == from.revision) {
            return None;
        }
        events.iter_mut().filter(|_| !wants_previous).for_each(|event| event.previous = None);
        // A response must fit into a message, and can end only between two revisions.
        let mut bytes = 0;
        let mut next = Position::after(carried);
        let over = events.iter().position(|event| {
            bytes += size(event);
            bytes > BUFFER_BYTES_MAX
        });
        if let Some(over) = over.map(|it| it.max(1)).filter(|over| *over < events.len()) {
            let revision = events[over].revision;
            events.retain(|event| event.revision < revision);
            next = Some(Position { revision, ordinal: 0 }).filter(|_| !events.is_empty())?;
        }
        Some(Events { events, next, revision: store.revision })
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<WatchedRange, CarriedChanges>> {
        self.0.ranges.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Clone for WatchedRanges {
    fn clone(&self) -> Self {
        Self::default()
    }
}

impl CarriedChanges {
    fn reset(&mut self, after: u64) {
        *self = Self { poll: self.poll, after, ..Self::default() };
    }

    /// Appends the newest of these `changes` of the history. It stops between two revisions once it
    /// has read its share, and anywhere beyond the excess.
    fn read(
        &mut self,
        store: &KeyStore,
        range: &WatchedRange,
        changes: &[(&[u8], usize)],
        share: usize,
        excess: usize,
    ) {
        let (read_mode, start, end) = range;
        if changes.is_empty() {
            return;
        }
        let mut positions = Vec::from_iter(changes.iter().map(|(_, position)| *position));
        positions.sort_unstable();
        positions.dedup();
        let range = KeyRange::between(start.clone(), end.clone());
        let from = Position::after(0);
        let query = EventQuery { range, from, limit: 0, bytes_max: 0, wants_previous: true };
        let mut newest = Vec::<Event>::new();
        let mut bytes = 0;
        let mut owners = RowOwners::default();
        let changes = positions.iter().rev().filter_map(|position| store.events.get(*position));
        for change in changes.filter(|change| read_mode.may_match(&query.range, change.key())) {
            let is_earlier = newest.last().is_some_and(|it| it.revision > change.revision());
            if bytes > share + excess || (bytes > share && is_earlier) {
                self.reset(change.revision());
                break;
            }
            let events = store.events_of(change, &query, *read_mode, &mut owners);
            bytes += events.iter().map(size).sum::<usize>();
            newest.extend(events.into_iter().rev());
        }
        self.bytes += bytes;
        self.events.extend(newest.into_iter().rev());
    }

    /// Drops the oldest revisions beyond its share, except the latest.
    fn trim(&mut self, share: usize) {
        let last = self.events.back().map(|event| event.revision);
        while let Some(oldest) = self.events.front().filter(|it| Some(it.revision) != last) {
            if self.bytes <= share && oldest.revision > self.after {
                break;
            }
            self.after = self.after.max(oldest.revision);
            self.bytes -= size(oldest);
            self.events.pop_front();
        }
    }
}

/// The names under which a watch of rows, and one of keys, sees a row.
fn names_of(row: &[u8]) -> impl Iterator<Item = &[u8]> {
    [row].into_iter().chain(Row::of(row).key().filter(|key| key.len() != row.len()))
}
