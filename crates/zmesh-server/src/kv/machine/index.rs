//! What the store derives from its rows, to avoid scanning them.
//!
//! Pure. Invariant: the index depends only on the current rows, leases and eviction policy, so a
//! replica that restores a snapshot builds the same index as one that applied every command.

use std::collections::BTreeSet;

use super::key::Key;
use super::moment::Moment;
use super::store::Store;
use super::timers::{Timer, Timers};
use super::version::Version;
use crate::kv::command::{Eviction, KeyRange, Kind, RESERVED};
use crate::kv::layout::{EXPIRIES, GARBAGE, HEADERS, Header, TRIMS};

/// Counts and orders of the rows with the reserved prefix.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub(super) struct Index {
    /// Whether any [mirror marks](super::mirrors) exist.
    pub(super) has_mirrors: bool,
    /// The number of [inner](is_inner) rows.
    pub(super) inner_rows: usize,
    pub(super) headers: usize,
    pub(super) trims: usize,
    /// The number of rows that name something to reclaim.
    pub(super) garbage: usize,
    pub(super) timers: Timers,
    /// If eviction is on, the keys that have an expiry, by the revision of their header.
    pub(super) evictable: Option<BTreeSet<(u64, Key)>>,
}

impl Index {
    /// Builds the index of the rows. The timers of leases are not included.
    pub(super) fn of(store: &Store, eviction: Eviction) -> Self {
        let mut index = Self { has_mirrors: super::mirrors::any(store), ..Self::default() };
        store.range(&KeyRange::prefix(RESERVED)).for_each(|row| index.replaced(None, row));
        index.set_eviction(store, eviction);
        index
    }

    pub(super) fn set_eviction(&mut self, store: &Store, eviction: Eviction) {
        let headers = store.range(&KeyRange::prefix(HEADERS));
        let expiring = headers.filter_map(|row| Some((row.revision, expiry(row)?.1)));
        self.evictable = (eviction != Eviction::Off).then(|| expiring.collect());
    }

    /// Updates the index when a row gets a new version.
    pub(super) fn replaced(&mut self, before: Option<&Version>, after: &Version) {
        let name = after.key();
        if !name.starts_with(RESERVED) {
            return;
        }
        let after = Some(after).filter(|after| !after.is_clear());
        let count = |count: &mut usize, counts: &dyn Fn(&Version) -> bool| {
            *count += usize::from(after.is_some_and(counts));
            *count -= usize::from(before.is_some_and(counts));
        };
        count(&mut self.inner_rows, &|row| is_inner(name, row.value()));
        count(&mut self.headers, &|_| name.starts_with(HEADERS));
        count(&mut self.trims, &|_| name.starts_with(TRIMS));
        count(&mut self.garbage, &|_| is_garbage(name));
        if let Some((row, (time, key))) = before.and_then(|row| Some((row, expiry(row)?))) {
            self.evictable.as_mut().map(|keys| keys.remove(&(row.revision, key.clone())));
            self.timers.remove(time, Timer::Key(key));
        }
        if let Some((row, (time, key))) = after.and_then(|row| Some((row, expiry(row)?))) {
            self.evictable.as_mut().map(|keys| keys.insert((row.revision, key.clone())));
            self.timers.insert(time, Timer::Key(key));
        }
    }

    pub(super) fn eviction(&self) -> Eviction {
        if self.evictable.is_some() { Eviction::Expiring } else { Eviction::Off }
    }

    /// The keys that have expired, and that no tick has deleted yet.
    pub(super) fn expired(&self, moment: &Moment) -> impl Iterator<Item = &[u8]> {
        let keys = self.timers.due(moment.time.now).filter_map(|(expiry, timer)| match timer {
            Timer::Key(key) if moment.is_past(Some(*expiry)) => Some(key.bytes()),
            Timer::Key(_) | Timer::Lease(_) => None,
        });
        keys.filter(|key| !key.starts_with(RESERVED))
    }
}

/// The expiry and the key of a header row, if it has an expiry.
fn expiry(row: &Version) -> Option<(u64, Key)> {
    let key = row.key().strip_prefix(HEADERS)?;
    Some((Header::decode(row.value()).ok()?.expiry?, Key::new(key)))
}

/// Whether a row does not count as a key. A collection counts once, through its header.
pub(super) fn is_inner(name: &[u8], value: &[u8]) -> bool {
    name.starts_with(RESERVED)
        && (!name.starts_with(HEADERS) || value.first() == Some(&(Kind::String as u8)))
}

/// Whether a tick deletes this row, together with what it refers to.
pub(super) fn is_garbage(name: &[u8]) -> bool {
    [EXPIRIES, GARBAGE, TRIMS].iter().any(|prefix| name.starts_with(prefix))
}
