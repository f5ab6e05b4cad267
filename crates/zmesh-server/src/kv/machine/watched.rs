//! Keeps the latest changes of watched keys when the history drops them.
//!
//! A few large values, or one large deletion, can displace the whole history between two polls of a
//! watch. So before the history drops changes that are only moments old, those of the ranges that
//! were polled lately are copied here. Only traffic on its own keys can then outrun a watch.
//!
//! Pure. This is a cache of one replica, not part of the replicated state. Invariant: a buffer has
//! every change of its range after its own revision, up to the revision that was carried.

use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;

use super::events::{Lens, size};
use super::store::KeyStore;
use crate::kv::command::{
    Event, EventQuery, Events, KeyRange, PAGE_BYTES_MAX, PAGE_LIMIT_MAX, Position,
};
use crate::kv::layout::Row;

/// How long a range stays watched after a poll, in milliseconds. If its buffer overflows, the second
/// applies, so that a watch that has ended causes no more copies.
const WATCHED_FOR: u64 = 10 * 60 * 1_000;
const OVERFLOWING_FOR: u64 = 10_000;
/// Maximum number of ranges. Further watches depend on the history alone.
const RANGES_MAX: usize = 16_384;
/// The size of the changes that one buffer keeps besides its latest revision, and of all buffers.
const BUFFER_BYTES_MAX: usize = PAGE_BYTES_MAX as usize;
const TOTAL_BYTES_MAX: usize = 20 << 20;
/// Maximum number of pages that are read for all ranges together, each time.
const PAGES_MAX: usize = 256;

/// The watched ranges. A clone has none, because it may go on with other commands.
#[derive(Debug, Default)]
pub(super) struct WatchedRanges(Arc<SharedRanges>);

#[derive(Debug, Default)]
struct SharedRanges {
    /// The revision up to which changes were carried, plus one. It is 0 while nothing is watched.
    guard: AtomicU64,
    /// The log time at which the ranges that are no longer watched are next removed.
    sweep_due: AtomicU64,
    ranges: Mutex<BTreeMap<WatchedRange, CarriedChanges>>,
}

type WatchedRange = (Lens, Bytes, Bytes);

#[derive(Debug, Default)]
struct CarriedChanges {
    polled_at: u64,
    /// The revision after which the buffer is complete.
    after: u64,
    events: VecDeque<Event>,
    bytes: usize,
}

impl WatchedRanges {
    /// The same ranges, for a fork that will replace this state machine.
    pub(super) fn shared(&self) -> Self {
        Self(Arc::clone(&self.0))
    }

    /// The first revision that must be [carried](Self::carry) before it is dropped, if any.
    pub(super) fn guard(&self) -> Option<u64> {
        Some(self.0.guard.load(Ordering::Relaxed)).filter(|guard| *guard > 0)
    }

    /// Records that a watch has polled at the log time `now`.
    pub(super) fn polled(&self, range: &KeyRange, lens: Lens, now: u64) {
        let mut ranges = self.lock();
        if let Some(buffer) = ranges.get_mut(&(lens, range.start.clone(), range.end.clone())) {
            buffer.polled_at = now;
            return;
        }
        if self.0.sweep_due.load(Ordering::Relaxed) <= now {
            self.0.sweep_due.store(now + OVERFLOWING_FOR, Ordering::Relaxed);
            ranges.retain(|_, buffer| buffer.polled_at + WATCHED_FOR > now);
        }
        if ranges.len() < RANGES_MAX {
            let after = self.0.guard.fetch_max(1, Ordering::Relaxed).saturating_sub(1);
            // The query is a slice of a frame, which must not stay in memory.
            let [start, end] = [&range.start, &range.end].map(|it| Bytes::copy_from_slice(it));
            let buffer = CarriedChanges { polled_at: now, after, ..CarriedChanges::default() };
            ranges.insert((lens, start, end), buffer);
        }
    }

    /// Copies the watched changes of a store whose history is about to drop them.
    pub(super) fn carry(&self, store: &KeyStore, now: u64) {
        let Some(carried) = self.guard().map(|guard| guard - 1) else { return };
        let mut ranges = self.lock();
        let after = carried.max(store.first);
        let changed = store.events.range(store.events.position_of(after + 1), store.events.len());
        let mut changed = Vec::from_iter(changed.map(|event| event.key()).flat_map(names_of));
        changed.sort_unstable();
        let (mut pages, mut total) = (0, 0);
        ranges.retain(|(lens, start, end), buffer| {
            let range = KeyRange::between(start.clone(), end.clone());
            if after > carried {
                buffer.reset(after);
            }
            let first = changed.get(changed.partition_point(|name| *name < &start[..]));
            let is_hit = *lens == Lens::RowsOfKeys || first.is_some_and(|it| range.contains(it));
            let is_whole = !is_hit || buffer.read(store, range, *lens, after, &mut pages);
            let has_overflowed = buffer.trim() || !is_whole;
            if !is_whole || total + buffer.bytes > TOTAL_BYTES_MAX {
                buffer.reset(store.revision);
            }
            total += buffer.bytes;
            buffer.polled_at + if has_overflowed { OVERFLOWING_FOR } else { WATCHED_FOR } > now
        });
        let guard = if ranges.is_empty() { 0 } else { store.revision + 1 };
        self.0.guard.store(guard, Ordering::Relaxed);
    }

    /// Passes over a revision that deletes keys of a range, and leaves no history of that.
    pub(super) fn pass_purge(&self, revision: u64, purged: &KeyRange) {
        let mut ranges = self.lock();
        for ((lens, start, end), buffer) in ranges.iter_mut() {
            let ends_before = |end: &[u8], start: &[u8]| !end.is_empty() && end <= start;
            let is_apart = ends_before(end, &purged.start) || ends_before(&purged.end, start);
            if *lens != Lens::Keys || !is_apart {
                buffer.reset(revision);
            }
        }
        self.0.guard.store(if ranges.is_empty() { 0 } else { revision + 1 }, Ordering::Relaxed);
    }

    /// The changes from a position that the history has dropped, if they are all here.
    pub(super) fn events(
        &self,
        store: &KeyStore,
        query: &EventQuery,
        lens: Lens,
    ) -> Option<Events> {
        let EventQuery { range, from, wants_previous, .. } = query;
        let ranges = self.lock();
        let carried = self.guard()? - 1;
        let buffer = ranges.get(&(lens, range.start.clone(), range.end.clone()))?;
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
        let (mut bytes, mut next) = (0, Position::after(carried));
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
        *self = Self { polled_at: self.polled_at, after, ..Self::default() };
    }

    /// Appends the changes after a revision. Returns false if that takes too many `pages`.
    fn read(
        &mut self,
        store: &KeyStore,
        range: KeyRange,
        lens: Lens,
        after: u64,
        pages: &mut usize,
    ) -> bool {
        let (from, limit, bytes_max) = (Position::after(after), PAGE_LIMIT_MAX, PAGE_BYTES_MAX);
        let mut query = EventQuery { range, from, limit, bytes_max, wants_previous: true };
        while query.from < Position::after(store.revision) {
            *pages += 1;
            let page = (*pages <= PAGES_MAX && self.bytes <= TOTAL_BYTES_MAX)
                .then(|| store.events(&query, lens, |_| true));
            let Some(Ok(page)) = page else { return false };
            self.bytes += page.events.iter().map(size).sum::<usize>();
            self.events.extend(page.events);
            query.from = page.next;
        }
        true
    }

    /// Drops the oldest revisions beyond the limit. Returns whether there were any.
    fn trim(&mut self) -> bool {
        let (before, last) = (self.after, self.events.back().map(|event| event.revision));
        while let Some(oldest) = self.events.front().filter(|it| Some(it.revision) != last) {
            if self.bytes <= BUFFER_BYTES_MAX && oldest.revision > self.after {
                break;
            }
            (self.after, self.bytes) = (oldest.revision, self.bytes - size(oldest));
            self.events.pop_front();
        }
        self.after != before
    }
}

/// The names under which a watch of rows, and one of keys, sees a row.
fn names_of(row: &[u8]) -> impl Iterator<Item = &[u8]> {
    [row].into_iter().chain(Row::of(row).key().filter(|key| key.len() != row.len()))
}
