//! The rows of the store, overlaid with the uncommitted changes of one command.
//!
//! Every access is counted as work. For Redis clients, the draft also enforces limits: once one is
//! reached, reads find nothing and writes are ignored, so the command ends quickly. The caller then
//! finds the [limit](Draft::limit) and rolls the command back.
//!
//! While a Redis database other than 0 is selected, the draft adds its prefix to the name of every
//! string and header that is read or written singly, so commands use the names that clients use.
//! Ranges and `changes` have the stored names.
//!
//! Pure. Without a clock, the work of every access must stay as it is: replicas of feature level 3
//! end a batch by it.

use std::borrow::Cow;
use std::cell::{Cell, OnceCell};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use bytes::{Bytes, BytesMut};
use zmesh_base::feature::Feature;

use super::features::StoreFeatures;
use super::index::{StoreIndex, is_garbage};
use super::key::Key;
use super::merge::{directed, merged};
use super::mirrors;
use super::notifications::Notification;
use super::score_index;
use super::store::{KeyStore, NewValue};
use super::version::{Version, charge};
use crate::kv::command::{KEY_BYTES_MAX, KeyRange, RESERVED, VALUE_BYTES_MAX, is_internal};
use crate::kv::layout::{
    ELEMENTS, HEADERS, LONG_ROW_BYTES_MAX, ROW_BYTES_MAX, Row, TRIMS, header_row, is_score_row,
    stored_key, with_name,
};
use crate::restriction::Restriction;

mod budget;
mod folding;
mod notices;
mod positions;
mod trims;

use budget::WorkBudget;
#[cfg(feature = "lua")]
pub(super) use budget::memory_max;
pub(super) use budget::{LOOKUP, STEP};
pub(super) use notices::KeyChange;

/// The size of the buffers that names and values share, and the most that one takes of them.
const SHARED_BYTES: usize = 1_000;
const SHORT_BYTES_MAX: usize = SHARED_BYTES / 8;

/// New values by row; `None` deletes the row.
pub(super) type RowChanges = BTreeMap<Bytes, Option<NewValue>>;

/// The store with uncommitted changes, an undo log and a work budget.
pub(super) struct Draft<'a> {
    pub(super) store: &'a KeyStore,
    pub(super) index: &'a StoreIndex,
    features: StoreFeatures,
    pub(super) access: DraftAccess,
    /// Limits the keys that Redis commands find by themselves, and the calls of scripts.
    pub(super) restriction: Option<&'a Restriction>,
    /// The selected Redis database.
    pub(super) database: u8,
    pub(super) changes: RowChanges,
    undo: Vec<Undo>,
    /// The stored row that was found last. A write usually looks at it again.
    last_found: Cell<Option<&'a Version>>,
    /// Whether any header is stored, or was written.
    has_headers: bool,
    /// The buffer that short names and values [share](Self::copied).
    shared: BytesMut,
    /// The total size written, not counting what was replaced.
    written: u64,
    /// A mark, and the growth up to it.
    measured: (usize, i128),
    budget: WorkBudget,
    /// A copy of the store with the changes, once ranges pass over too many of those.
    folded: Option<KeyStore>,
    /// How many changes they have passed over.
    passed: Cell<usize>,
    limit: OnceCell<DraftLimit>,
    has_trims: bool,
    /// The rows of keys that have expired or were evicted. A write to one starts a new key.
    pub(super) ended: BTreeSet<Bytes>,
    /// The evicted keys, each with the mark after its eviction.
    evicted: Vec<(usize, (u64, Key))>,
    /// The keyspace notifications, each with the mark after its change.
    notices: Vec<(usize, Notification)>,
    /// The ids of the mirrored collections that were opened.
    pub(super) mirrored: BTreeSet<u64>,
    /// A purge that follows the changes. No command may run on the draft after it.
    pub(super) purge: Option<Purge>,
}

/// On whose behalf the draft is used.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum DraftAccess {
    /// A Redis command, to which all limits apply.
    Redis,
    /// A Redis command that deletes data. It has no work budget, so that it works at any size.
    Shrinking,
    /// A native command, which checks its own limits.
    Native,
    /// The store itself, which deletes what has expired. That does not count as a write.
    Upkeep,
}

/// Why a Redis command cannot complete.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum DraftLimit {
    BlockedSize,
    Full,
    KeySize,
    Memory,
    Mirrored,
    Reserved,
    ValueSize,
    Work,
}

/// The keys that a [purge](super::purge) deletes.
#[derive(Debug)]
pub(super) enum Purge {
    Range(KeyRange),
    /// The keys of one Redis database or of all, except locks and mirrors.
    Unprotected(Option<u8>),
}

/// A mark, and the work up to it.
#[cfg(feature = "lua")]
#[derive(Clone)]
pub(super) struct Savepoint {
    mark: usize,
    budget: WorkBudget,
}

/// A changed row with the entry that it had in `changes` before.
struct Undo {
    row: Bytes,
    before: Option<Option<NewValue>>,
    is_upkeep: bool,
}

impl<'a> Draft<'a> {
    pub(super) fn new(
        store: &'a KeyStore,
        index: &'a StoreIndex,
        features: StoreFeatures,
        access: DraftAccess,
    ) -> Self {
        Self {
            store,
            index,
            features,
            access,
            restriction: None,
            database: 0,
            changes: RowChanges::new(),
            undo: Vec::new(),
            last_found: Cell::new(None),
            has_headers: index.headers > 0,
            shared: BytesMut::new(),
            written: 0,
            measured: (0, 0),
            budget: WorkBudget::new(store, index, features),
            folded: None,
            passed: Cell::new(0),
            limit: OnceCell::new(),
            has_trims: features.has(Feature::LogicalKeys) && index.trims > 0,
            ended: BTreeSet::new(),
            evicted: Vec::new(),
            notices: Vec::new(),
            mirrored: BTreeSet::new(),
            purge: None,
        }
    }

    pub(super) fn supports(&self, feature: Feature) -> bool {
        self.features.has(feature)
    }

    #[cfg(feature = "lua")]
    pub(super) fn savepoint(&self) -> Savepoint {
        Savepoint { mark: self.mark(), budget: self.budget.clone() }
    }

    /// Rolls back, and also forgets the work and the limit that was reached since.
    #[cfg(feature = "lua")]
    pub(super) fn restore(&mut self, savepoint: Savepoint) {
        self.roll_back(savepoint.mark);
        (self.budget, self.limit) = (savepoint.budget, OnceCell::new());
    }

    /// Ends a Redis command. Other commands are not affected.
    pub(super) fn fail(&self, limit: DraftLimit) {
        if matches!(self.access, DraftAccess::Redis | DraftAccess::Shrinking) {
            self.limit.get_or_init(|| limit);
        }
    }

    /// The first limit that was reached.
    pub(super) fn limit(&self) -> Option<DraftLimit> {
        self.limit.get().copied()
    }

    /// Whether the changes fit the quota even if they replace nothing.
    pub(super) fn fits_easily(&self) -> bool {
        self.store.fits_quota(self.written, 0)
    }

    /// By how many bytes all changes grow the store.
    pub(super) fn growth(&mut self) -> i128 {
        let (mark, growth) = self.measured;
        self.measured = (self.mark(), growth + self.growth_since(mark));
        self.measured.1
    }

    /// By how many bytes the changes since `mark` grow the store, with the records of feeds. Rows
    /// that mark garbage and the records of deletions do not count, so that a deletion always fits.
    pub(super) fn growth_since(&self, mark: usize) -> i128 {
        let pays_feeds = self.supports(Feature::Outbox)
            && matches!(self.access, DraftAccess::Native | DraftAccess::Redis);
        let (mut seen, is_compact) = (BTreeSet::new(), self.supports(Feature::LargeRedis));
        let first =
            self.undo[mark..].iter().filter(|it| !is_garbage(&it.row) && seen.insert(&it.row));
        let growth = first.map(|Undo { row, before, .. }| {
            let before = match before {
                Some(before) => size(row, before.as_ref(), is_compact),
                None => self.store.charge_of(row),
            };
            let new = self.changes.get(row).and_then(Option::as_ref);
            let fed = new.filter(|_| pays_feeds).map(|it| self.index.feeds.cost(row, &it.value));
            let after = size(row, new, is_compact) + fed.unwrap_or(0);
            i128::from(after) - i128::from(before)
        });
        growth.sum()
    }

    /// The stored name of a key or row in the selected database. A stored name maps to itself.
    #[inline]
    pub(super) fn scoped(&self, row: Bytes) -> Bytes {
        self.renamed(&row).unwrap_or(row)
    }

    #[inline]
    pub(super) fn scoped_slice<'r>(&self, row: &'r [u8]) -> Cow<'r, [u8]> {
        self.renamed(row).map_or(Cow::Borrowed(row), |row| Cow::Owned(row.into()))
    }

    #[inline]
    fn renamed(&self, row: &[u8]) -> Option<Bytes> {
        if self.database == 0 { None } else { self.in_database(row) }
    }

    fn in_database(&self, row: &[u8]) -> Option<Bytes> {
        let kind = Row::of(row);
        let key = stored_key(self.database, kind.key().filter(|it| !it.starts_with(RESERVED))?);
        Some(if matches!(kind, Row::Header { .. }) { header_row(&key) } else { key })
    }

    /// The value of a row, even if it is trimmed.
    fn stored(&self, row: &[u8]) -> Option<&[u8]> {
        let row = &*self.scoped_slice(row);
        self.visit(LOOKUP + row.len()).then(|| self.peek_stored(row))?
    }

    /// Makes space for the changes of some commands.
    pub(super) fn expect_commands(&mut self, count: usize) {
        self.undo.reserve(count.min(1_024) * 2);
    }

    /// Like [`stored`](Self::stored), without counting work.
    pub(super) fn peek(&self, row: &[u8]) -> Option<&[u8]> {
        self.peek_stored(&self.scoped_slice(row))
    }

    fn peek_stored(&self, row: &[u8]) -> Option<&[u8]> {
        match self.changes.get(row) {
            Some(changed) => changed.as_ref().map(|new| &new.value[..]),
            None if is_score_row(row) => self.store.value(row),
            None => self.version(row).map(Version::value),
        }
    }

    fn version(&self, row: &[u8]) -> Option<&'a Version> {
        let known = self.last_found.get().filter(|last| last.key() == row);
        known.or_else(|| self.store.get(row).inspect(|found| self.last_found.set(Some(found))))
    }

    /// The value of a key's header row.
    pub(super) fn header(&self, key: &[u8]) -> Option<&[u8]> {
        if !self.has_headers && self.database == 0 {
            self.visit(LOOKUP + HEADERS.len() + key.len());
            return None;
        }
        with_name([HEADERS, key], |row| self.get(row))
    }

    fn look_up(&self, row: &[u8]) -> Option<&[u8]> {
        self.stored(row).filter(|value| !self.is_trimmed(row, value))
    }

    pub(super) fn has(&self, row: &[u8]) -> bool {
        self.look_up(row).is_some()
    }

    pub(super) fn get(&self, row: &[u8]) -> Option<&[u8]> {
        self.look_up(row).filter(|value| self.spend(value.len()))
    }

    /// The lease of a row, or 0.
    pub(super) fn lease(&self, row: &[u8]) -> u64 {
        let row = &*self.scoped_slice(row);
        match self.changes.get(row) {
            Some(changed) => changed.as_ref().map_or(0, |new| new.lease),
            None => self.version(row).map_or(0, |version| version.lease),
        }
    }

    pub(super) fn is_changed(&self, row: &[u8]) -> bool {
        self.changes.contains_key(&*self.scoped_slice(row))
    }

    /// Iterates over the rows in a range, even if they are trimmed.
    fn stored_range(
        &self,
        range: &KeyRange,
        is_reverse: bool,
    ) -> impl Iterator<Item = (&[u8], &[u8])> + use<'_, 'a> {
        let end = if range.end.is_empty() {
            Bound::Unbounded
        } else {
            Bound::Excluded((&range.end[..]).max(&range.start[..]))
        };
        let (store, changes) = self.layers();
        let changed = changes.range::<[u8], _>((Bound::Included(&range.start[..]), end));
        let changed = directed(changed, is_reverse)
            .map(|(row, new)| (&row[..], new.as_ref().map(|new| &new.value[..])));
        let stored = store.rows(range, is_reverse).map(|(row, value)| (row, Some(value)));
        let all = merged(changed, stored, is_reverse)
            .take_while(move |(row, _)| self.visit(STEP + row.len()));
        all.filter_map(move |(row, value)| {
            self.passed.set(self.passed.get() + usize::from(value.is_none()));
            Some((row, value?))
        })
    }

    /// Copies a name or a value that is about to be written. Allocating each would cost more than the
    /// change itself.
    pub(super) fn copied(&mut self, bytes: &[u8]) -> Bytes {
        if bytes.len() > SHORT_BYTES_MAX {
            return Bytes::copy_from_slice(bytes);
        }
        if self.shared.capacity() < bytes.len() {
            self.shared = BytesMut::with_capacity(SHARED_BYTES);
        }
        self.shared.extend_from_slice(bytes);
        self.shared.split().freeze()
    }

    /// Changes the value of a row. With a clock, the row keeps its lease.
    pub(super) fn put(&mut self, row: Bytes, value: Bytes) {
        let keeps_lease = self.supports(Feature::LogicalKeys) && !is_internal(&row);
        let lease = if keeps_lease { self.lease(&row) } else { 0 };
        self.put_leased(row, value, lease);
    }

    /// Sets the value and the lease of a row.
    pub(super) fn put_leased(&mut self, row: Bytes, value: Bytes, lease: u64) {
        let row = self.scoped(row);
        let is_logical = self.supports(Feature::LogicalKeys);
        let may_be_long =
            row.len().max(value.len()) > KEY_BYTES_MAX && self.supports(Feature::LargeRedis);
        let (name, bytes_max) = match row.strip_prefix(HEADERS) {
            Some(key) if is_logical => (key, KEY_BYTES_MAX),
            None if may_be_long && row.starts_with(ELEMENTS) => {
                (&row[..], LONG_ROW_BYTES_MAX - value.len().min(VALUE_BYTES_MAX))
            }
            // Its value is the name of an element too.
            None if may_be_long && row.starts_with(TRIMS) => (&row[..], LONG_ROW_BYTES_MAX + 1),
            None if is_logical && is_internal(&row) => (&row[..], ROW_BYTES_MAX),
            Some(_) | None => (&row[..], KEY_BYTES_MAX),
        };
        // Feature level 3 accepted a collection without a name. An existing one stays writable.
        let is_unnamed = name.is_empty() && self.store.get(&row).is_none();
        if is_unnamed || name.len() > bytes_max {
            self.fail(DraftLimit::KeySize);
        } else if value.len() > VALUE_BYTES_MAX && !row.starts_with(TRIMS) {
            self.fail(DraftLimit::ValueSize);
        }
        self.written += charge(&row, value.len());
        self.visit(value.len());
        self.split_trim(&row);
        let is_new = self.ended.contains(&row);
        self.change(row, Some(NewValue { value, lease, is_new }));
    }

    /// Deletes a row. Returns whether it existed.
    pub(super) fn remove(&mut self, row: Bytes) -> bool {
        self.has(&row).then(|| self.change(row, None)).is_some()
    }

    /// Deletes a row, even if it is trimmed.
    pub(super) fn remove_stored(&mut self, row: Bytes) {
        if self.stored(&row).is_some() {
            self.change(row, None);
        }
    }

    pub(super) fn is_mirrored(&self, key: &[u8]) -> bool {
        self.index.has_mirrors && mirrors::is_marked(self.store, &self.scoped_slice(key))
    }

    /// Whether a row belongs to a mirrored key.
    fn is_row_mirrored(&self, row: &[u8]) -> bool {
        match Row::of(row) {
            _ if !self.supports(Feature::LogicalKeys) => self.is_mirrored(row),
            Row::String { key } | Row::Header { key } => self.is_mirrored(key),
            Row::Element { id, .. } | Row::Trim { id, .. } => self.mirrored.contains(&id),
            Row::Other => false,
        }
    }

    /// Records a change, whether or not the row exists.
    pub(super) fn change(&mut self, row: Bytes, new: Option<NewValue>) {
        let row = self.scoped(row);
        if self.index.has_mirrors && self.is_row_mirrored(&row) {
            self.fail(DraftLimit::Mirrored);
        }
        if self.spend_on_change(&row, new.as_ref()) {
            self.fold(&row, new.as_ref().map(|new| &new.value[..]));
            self.has_headers |= row.starts_with(HEADERS);
            let before = self.changes.insert(row.clone(), new);
            self.undo.push(Undo { row, before, is_upkeep: self.access == DraftAccess::Upkeep });
        }
    }

    /// A savepoint for [`roll_back`](Self::roll_back): the number of changes so far.
    pub(super) fn mark(&self) -> usize {
        self.undo.len()
    }

    /// Whether a client has changed anything since `mark`.
    pub(super) fn has_written_since(&self, mark: usize) -> bool {
        self.undo[mark..].iter().any(|undo| !undo.is_upkeep)
    }

    pub(super) fn roll_back(&mut self, mark: usize) {
        for Undo { row, before, .. } in self.undo.drain(mark..).rev() {
            if let Some(folded) = &mut self.folded {
                let stored = || self.store.value(&row);
                let drafted = before.as_ref().map(|it| it.as_ref().map(|new| &new.value[..]));
                folded.overwrite(&row, drafted.unwrap_or_else(stored));
            }
            match before {
                Some(before) => self.changes.insert(row, before),
                None => self.changes.remove(&row),
            };
        }
        self.evicted.retain(|(after, _)| *after <= mark);
        self.notices.truncate(self.notices.partition_point(|(after, _)| *after <= mark));
        if self.measured.0 > mark {
            self.measured = (0, 0);
        }
    }

    pub(super) fn note_evicted(&mut self, candidate: (u64, Key)) {
        self.evicted.push((self.mark(), candidate));
    }

    pub(super) fn last_evicted(&self) -> Option<(u64, Key)> {
        self.evicted.last().map(|(_, candidate)| candidate.clone())
    }

    pub(super) fn finish(mut self) -> Drafted {
        self.write_notices();
        let was_rejected = self.limit() == Some(DraftLimit::Full);
        let evicted = self.evicted.len() as u64;
        let is_ended = |row: &&Bytes| {
            matches!(Row::of(row), Row::Header { .. }) && self.changes.contains_key(*row)
        };
        let expired = (self.ended.iter().filter(is_ended).count() as u64).saturating_sub(evicted);
        let was_limited = matches!(self.limit(), Some(DraftLimit::Memory | DraftLimit::Work));
        let (changes, purge) = (self.changes, self.purge);
        Drafted { changes, purge, evicted, expired, was_rejected, was_limited }
    }
}

/// The changes to commit, and what the operators should learn.
#[derive(Debug, Default)]
pub(super) struct Drafted {
    pub(super) changes: RowChanges,
    pub(super) purge: Option<Purge>,
    pub(super) evicted: u64,
    pub(super) expired: u64,
    /// Whether a write was rejected for lack of space.
    pub(super) was_rejected: bool,
    /// Whether a command has reached the limit of work or of memory.
    pub(super) was_limited: bool,
}

/// What a new value counts towards the quota, in a store whose score index `is_compact` or not.
pub(super) fn size(row: &[u8], new: Option<&NewValue>, is_compact: bool) -> u64 {
    match new {
        Some(_) if is_compact && is_score_row(row) => score_index::charge(row),
        Some(new) => charge(row, new.value.len()),
        None => 0,
    }
}
