//! What the store derives from its rows, to avoid scanning them.
//!
//! Pure. Invariant: the index depends only on the current rows, leases and eviction policy, so a
//! replica that restores a snapshot builds the same index as one that applied every command.

pub(crate) mod backlogs;
pub(crate) mod feeds;
pub(crate) mod scan_order;

use crate::clock::ClockReading;
use crate::cow::SortedSet;
use crate::history::HistoryEvent;
use crate::kv::command::{Eviction, KeyRange, RESERVED, is_internal};
use crate::mvcc::KeyStore;
use crate::notifications::Flags;
use crate::rows::key::Key;
use crate::rows::layout::{
    DATABASE_COUNT, ELEMENTS, EXPIRIES, GARBAGE, HEADERS, Header, NOTIFIED, Row, TRIMS, WORK_LIMIT,
    is_inner, split_key,
};
use crate::rows::outbox::OUTBOX;
use crate::rows::version::Version;
use crate::timers::{ExpiryTimer, ExpiryTimers};
use backlogs::{Backlogs, DelayedSizes};
use feeds::Feeds;
use scan_order::ScanOrder;

/// Counts and orders of the rows with the reserved prefix.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub(crate) struct StoreIndex {
    /// Whether any [mirror marks](crate::mirrors) exist.
    pub(crate) has_mirrors: bool,
    /// The number of [inner](is_inner) rows.
    pub(crate) inner_rows: usize,
    pub(crate) headers: usize,
    pub(crate) trims: usize,
    /// The number of rows that name something to reclaim.
    pub(crate) garbage: usize,
    /// The number of keys outside Redis database 0.
    pub(crate) foreign_keys: usize,
    pub(crate) databases: [DatabaseTally; DATABASE_COUNT as usize],
    /// Which keyspace notifications are on.
    pub(crate) notified: Flags,
    work_limit: Option<u32>,
    pub(crate) scan_order: ScanOrder,
    pub(crate) timers: ExpiryTimers,
    pub(crate) backlogs: Backlogs,
    pub(crate) delayed: DelayedSizes,
    pub(crate) feeds: Feeds,
    /// If eviction is on, the keys that have an expiry, by the revision of their header.
    pub(crate) evictable: Option<SortedSet<(u64, Key)>>,
}

/// The totals of one Redis database, including expired keys that no tick has deleted yet.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub(crate) struct DatabaseTally {
    /// Not counted for database 0, whose strings bypass the index.
    pub(crate) keys: usize,
    /// The number of keys that have an expiry, and the sum of those times.
    pub(crate) expiring: usize,
    pub(crate) expiries: u128,
}

impl StoreIndex {
    /// Builds the index of the rows. The timers of leases are not included.
    pub(crate) fn of(store: &KeyStore, eviction: Eviction) -> Self {
        let mut index = Self { has_mirrors: crate::mirrors::any(store), ..Self::default() };
        store.range(&KeyRange::prefix(RESERVED)).for_each(|row| index.replaced(None, row));
        index.set_eviction(store, eviction);
        index
    }

    pub(crate) fn set_eviction(&mut self, store: &KeyStore, eviction: Eviction) {
        let headers = store.range(&KeyRange::prefix(HEADERS));
        let expiring = headers.filter_map(|row| Some((row.revision, expiry(row)?.1)));
        self.evictable = (eviction != Eviction::Off).then(|| expiring.collect());
    }

    /// Updates the index when a row changes.
    #[inline]
    pub(crate) fn changed(&mut self, event: &HistoryEvent) {
        if !event.is_unversioned() {
            self.replaced(event.replaced(), &event.now);
        }
    }

    fn replaced(&mut self, before: Option<&Version>, after: &Version) {
        let name = after.key();
        if name.starts_with(ELEMENTS) {
            self.inner_rows += usize::from(!after.is_clear());
            self.inner_rows -= usize::from(before.is_some());
            return;
        }
        self.scan_order.replaced(after);
        if !name.starts_with(RESERVED) {
            return;
        }
        if name == NOTIFIED {
            self.notified = Flags::parse(after.value()).unwrap_or_default();
        }
        if name == WORK_LIMIT {
            self.work_limit = after.value().try_into().ok().map(u32::from_le_bytes);
        }
        let after = Some(after).filter(|after| !after.is_clear());
        if name.starts_with(OUTBOX) {
            self.backlogs.replaced(name, before, after);
            self.delayed.replaced(name, before, after);
            self.feeds.replaced(name, after);
        }
        let count = |count: &mut usize, counts: &dyn Fn(&Version) -> bool| {
            *count += usize::from(after.is_some_and(counts));
            *count -= usize::from(before.is_some_and(counts));
        };
        count(&mut self.inner_rows, &|row| is_inner(name, row.value()));
        count(&mut self.headers, &|_| name.starts_with(HEADERS));
        count(&mut self.trims, &|_| name.starts_with(TRIMS));
        count(&mut self.garbage, &|_| is_garbage(name));
        if let Some(key) = Row::of(name).key().filter(|key| key.starts_with(RESERVED)) {
            let is_key = |row: &Version| !is_inner(name, row.value());
            count(&mut self.foreign_keys, &is_key);
            self.tally(key).into_iter().for_each(|tally| count(&mut tally.keys, &is_key));
        }
        if let Some((row, (time, key))) = before.and_then(|row| Some((row, expiry(row)?))) {
            self.evictable.iter_mut().for_each(|keys| keys.remove(&(row.revision, key.clone())));
            if let Some(tally) = self.tally(key.bytes()) {
                tally.expiring -= 1;
                tally.expiries -= u128::from(time);
            }
            self.timers.remove(time, ExpiryTimer::Key(key));
        }
        if let Some((row, (time, key))) = after.and_then(|row| Some((row, expiry(row)?))) {
            self.evictable.iter_mut().for_each(|keys| keys.insert((row.revision, key.clone())));
            if let Some(tally) = self.tally(key.bytes()) {
                tally.expiring += 1;
                tally.expiries += u128::from(time);
            }
            self.timers.insert(time, ExpiryTimer::Key(key));
        }
    }

    fn tally(&mut self, key: &[u8]) -> Option<&mut DatabaseTally> {
        self.databases.get_mut(usize::from(split_key(key)?.0))
    }

    /// The work that a batch of Redis commands may do, in millions of steps.
    pub(crate) fn work_limit(&self) -> u32 {
        self.work_limit.unwrap_or(zmesh_base::limit::REDIS_WORK_MILLIONS)
    }

    pub(crate) fn eviction(&self) -> Eviction {
        if self.evictable.is_some() { Eviction::Expiring } else { Eviction::Off }
    }

    /// The keys that have expired, and that no tick has deleted yet.
    pub(crate) fn expired(&self, reading: &ClockReading) -> impl Iterator<Item = &[u8]> {
        let due = self.timers.due_keys(reading.time.now);
        let keys = due.filter(|(expiry, _)| reading.is_past(Some(*expiry))).map(|(_, key)| key);
        keys.filter(|key| !is_internal(key))
    }
}

/// The expiry and the key of a header row, if it has an expiry.
fn expiry(row: &Version) -> Option<(u64, Key)> {
    let key = row.key().strip_prefix(HEADERS)?;
    Some((Header::decode(row.value()).ok()?.expiry?, Key::new(key)))
}

/// Whether a tick deletes this row, together with what it refers to.
pub(crate) fn is_garbage(name: &[u8]) -> bool {
    [EXPIRIES, GARBAGE, TRIMS].iter().any(|prefix| name.starts_with(prefix))
}
