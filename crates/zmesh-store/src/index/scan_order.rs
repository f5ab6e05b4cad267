//! The keys in the order of their hashes, which gives `SCAN` a numeric cursor.
//!
//! A cursor is a hash, so it means the same on every replica and at any time. Most stores are never
//! scanned, so a replica builds this index only when a scan needs it, and maintains it from then on.
//! It is smaller than the rows, and uses the memory that a member keeps for a second copy of them.
//!
//! Pure. Invariant: the index holds exactly the keys whose rows sort before `unread`. A complete
//! index depends only on the rows.

use std::sync::{Mutex, MutexGuard, PoisonError};

use bytes::Bytes;

use crate::cow::{Map, SortKey};
use crate::kv::command::KeyRange;
use crate::mvcc::KeyStore;
use crate::rows::key::Key;
use crate::rows::layout::{ELEMENTS, Row, around, is_inner, mixed, split_key};
use crate::rows::version::Version;

/// The size of the names after which a page ends.
const PAGE_BYTES: usize = 1 << 20;

/// The index. Queries extend it, hence the lock.
#[derive(Debug)]
pub(crate) struct ScanOrder(Mutex<ScanState>);

#[derive(Clone, Debug)]
struct ScanState {
    /// The row that stands for each key.
    rows: Map<(ScanPlace, Key), ()>,
    /// The first row that has not been indexed, or `None` if the index is complete.
    unread: Option<Bytes>,
}

/// Where a scan finds a key.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(crate) struct ScanPlace {
    pub(crate) database: u8,
    /// Never 0, which starts and ends a scan.
    pub(crate) cursor: u32,
}

impl ScanOrder {
    /// Updates the index when a row gets a new version.
    pub(crate) fn replaced(&mut self, after: &Version) {
        let state = self.0.get_mut().unwrap_or_else(PoisonError::into_inner);
        if state.unread.as_ref().is_none_or(|unread| after.key() < unread) {
            state.update(after);
        }
    }

    /// Frees the index, before a snapshot needs its memory. The next scan builds it again.
    pub(crate) fn release(&mut self) {
        *self = Self::default();
    }

    /// Indexes up to `max` more rows. Returns whether the index is complete.
    pub(crate) fn build(&self, store: &KeyStore, max: usize) -> bool {
        let mut state = self.lock();
        let Some(unread) = state.unread.take() else { return true };
        let ranges = around(&KeyRange::between(unread, ""), KeyRange::prefix(ELEMENTS));
        let mut rows = ranges.iter().flat_map(|range| store.range(range));
        rows.by_ref().take(max).for_each(|row| state.update(row));
        state.unread = rows.next().map(|row| Bytes::copy_from_slice(row.key()));
        state.unread.is_none()
    }

    /// About `count` keys of a database, and the cursor of the rest. The index must be complete.
    /// Keys that are not shown affect neither.
    pub(crate) fn page(
        &self,
        from: ScanPlace,
        count: usize,
        is_shown: impl Fn(&[u8]) -> bool,
    ) -> (Vec<Bytes>, Option<u32>) {
        let state = self.lock();
        let mut keys = Vec::new();
        let mut bytes = 0;
        let mut last = None;
        let rows = state.rows.range((from, Key::new(b""))..).map(|(entry, ())| entry);
        for (place, row) in rows.take_while(|(place, _)| place.database == from.database) {
            let Some((_, key)) = ScanPlace::of(row.bytes()).filter(|(_, key)| is_shown(key)) else {
                continue;
            };
            // A cursor cannot point between keys with the same hash.
            if last.replace(place) != Some(place) && (keys.len() >= count || bytes > PAGE_BYTES) {
                return (keys, Some(place.cursor));
            }
            bytes += row.bytes().len();
            keys.push(Bytes::copy_from_slice(key));
        }
        (keys, None)
    }

    fn lock(&self) -> MutexGuard<'_, ScanState> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl ScanState {
    fn update(&mut self, row: &Version) {
        let Some((place, _)) = ScanPlace::of(row.key()) else { return };
        let entry = (place, row.key.clone());
        if row.is_clear() || is_inner(row.key(), row.value()) {
            self.rows.remove(&entry);
        } else if !self.rows.contains_key(&entry) {
            self.rows.insert(entry, ());
        }
    }
}

impl ScanPlace {
    /// The place of the key whose string or header this row is, and its name in its database.
    pub(crate) fn of(row: &[u8]) -> Option<(Self, &[u8])> {
        let (database, key) = split_key(Row::of(row).key()?)?;
        let hash = (mixed(crc32c::crc32c(key).into()) >> 32) as u32;
        Some((Self { database, cursor: hash.max(1) }, key))
    }
}

impl SortKey for ScanPlace {
    fn sort_bytes(&self) -> impl AsRef<[u8]> {
        let [a, b, c, d] = self.cursor.to_be_bytes();
        [self.database, a, b, c, d]
    }
}

impl Clone for ScanOrder {
    fn clone(&self) -> Self {
        Self(Mutex::new(self.lock().clone()))
    }
}

impl Default for ScanOrder {
    fn default() -> Self {
        Self(Mutex::new(ScanState { rows: Map::default(), unread: Some(Bytes::new()) }))
    }
}

impl Eq for ScanOrder {}

/// How much of the index a replica has built is not part of its state.
impl PartialEq for ScanOrder {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}
