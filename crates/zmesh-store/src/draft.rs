//! The rows of the store, overlaid with the uncommitted changes of one command.
//!
//! A command must read its own writes, and may fail after some of them. So it never changes the
//! store: it appends to a list of changes, which reads consult first. A *mark* is a length of that
//! list, and a rollback truncates the list to a mark.
//!
//! Every access is counted as work. For Redis clients, the draft also enforces limits: once one is
//! reached, reads find nothing and writes are ignored, so the command ends quickly. The caller then
//! finds the [limit](Draft::limit) and rolls the command back.
//!
//! While a Redis database other than 0 is selected, the draft adds its prefix to the name of every
//! string and header that is read or written singly, so commands use the names that clients use.
//! Ranges and `changes` have the stored names.
//!
//! # Example
//!
//! The store has `a = 1` and `b = 2`. The second command of a batch fails:
//!
//! ```text
//!                             changes                reads see
//! first    put(a, 5)          a=5                    a=5  b=2
//! second   mark() returns 1
//!          put(a, 6)          a=5, a=6               a=6  b=2
//!          clear(b)           a=5, a=6, b deleted    a=6
//!          roll_back(1)       a=5                    a=5  b=2
//! ```
//!
//! After [`Draft::finish`], the last change of each row is committed, all in one revision: here
//! only `a = 5`. The work of the second command still counts against the [`budget`].
//!
//! Pure. Without a clock, the work of every access must stay as it is: replicas of feature level 3
//! end a batch by it.

use std::borrow::Cow;
use std::cell::{Cell, OnceCell};
use std::collections::BTreeSet;

use bytes::Bytes;
use zmesh_base::feature::Feature;
use zmesh_commands::restriction::Restriction;

use crate::cow::MapPath;
use crate::features::StoreFeatures;
use crate::index::{StoreIndex, is_garbage};
use crate::kv::command::{
    KEY_BYTES_MAX, KeyRange, RESERVED, VALUE_BYTES_MAX, ValueWriter, is_internal,
};
use crate::mirrors;
use crate::mvcc::{KeyStore, NewValue};
use crate::notifications::Notification;
use crate::rows::key::Key;
use crate::rows::layout::{
    ELEMENTS, HEADERS, LONG_ROW_BYTES_MAX, ROW_BYTES_MAX, Row, TRIMS, header_row, is_score_row,
    stored_key, with_name,
};
use crate::rows::merge::{directed, merged};
use crate::rows::score_index;
use crate::rows::version::{Version, charge};

mod budget;
mod changes;
mod folding;
mod notices;
mod positions;
mod trims;
mod writers;

use budget::WorkBudget;
#[cfg(test)]
pub(crate) use budget::probe::Counted;
pub(crate) use budget::{LOOKUP, STEP};
use changes::PastChange;
pub(crate) use changes::RowChanges;
pub(crate) use notices::KeyChange;

/// The store with uncommitted changes and a work budget.
pub(crate) struct Draft<'a> {
    pub(crate) store: &'a KeyStore,
    pub(crate) index: &'a StoreIndex,
    features: StoreFeatures,
    pub(crate) access: DraftAccess,
    /// Limits the keys that Redis commands find by themselves, and the calls of scripts.
    pub(crate) restriction: Option<&'a Restriction>,
    /// The selected Redis database.
    pub(crate) database: u8,
    pub(crate) changes: RowChanges,
    /// The stored row that was found last. A write usually looks at it again.
    last_found: Cell<Option<(&'a Version, MapPath)>>,
    /// Whether any header is stored, or was written.
    has_headers: bool,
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
    pub(crate) ended: BTreeSet<Bytes>,
    /// The evicted keys, each with the mark after its eviction.
    evicted: Vec<(usize, (u64, Key))>,
    /// The keyspace notifications, each with the mark after its change.
    notices: Vec<(usize, Notification)>,
    /// The ids of the mirrored collections that were opened.
    pub(crate) mirrored: BTreeSet<u64>,
    /// A purge that follows the changes. No command may run on the draft after it.
    pub(crate) purge: Option<Purge>,
}

/// On whose behalf the draft is used.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum DraftAccess {
    /// A Redis command, to which all limits apply.
    Redis,
    /// A Redis command that deletes data. Its work has no limit, so that it works at any size.
    Shrinking,
    /// A native command, which checks its own limits.
    Native,
    /// The store itself, which deletes what has expired. That does not count as a write.
    Upkeep,
}

/// Why a Redis command cannot complete.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum DraftLimit {
    BlockedSize,
    Full,
    KeySize,
    Memory,
    Mirrored,
    Reserved,
    ValueSize,
    Work,
}

/// The keys that a [purge](crate::keys::purge) deletes.
#[derive(Debug)]
pub(crate) enum Purge {
    Range(KeyRange),
    /// The keys of one Redis database or of all, except those that a flush spares.
    Unprotected(Option<u8>),
}

/// A mark, and the work up to it.
#[cfg(feature = "lua")]
#[derive(Clone)]
pub(crate) struct Savepoint {
    mark: usize,
    budget: WorkBudget,
}

impl<'a> Draft<'a> {
    pub(crate) fn new(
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
            last_found: Cell::new(None),
            has_headers: index.headers > 0,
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

    pub(crate) fn supports(&self, feature: Feature) -> bool {
        self.features.has(feature)
    }

    #[cfg(feature = "lua")]
    pub(crate) fn savepoint(&self) -> Savepoint {
        Savepoint { mark: self.mark(), budget: self.budget.clone() }
    }

    /// Rolls back, and also forgets the work and the limit that was reached since.
    #[cfg(feature = "lua")]
    pub(crate) fn restore(&mut self, savepoint: Savepoint) {
        self.roll_back(savepoint.mark);
        self.budget = savepoint.budget;
        self.limit = OnceCell::new();
    }

    /// Ends a Redis command. Other commands are not affected.
    pub(crate) fn fail(&self, limit: DraftLimit) {
        if matches!(self.access, DraftAccess::Redis | DraftAccess::Shrinking) {
            self.limit.get_or_init(|| limit);
        }
    }

    /// The first limit that was reached.
    pub(crate) fn limit(&self) -> Option<DraftLimit> {
        self.limit.get().copied()
    }

    /// Whether the changes fit the quota even if they replace nothing.
    pub(crate) fn fits_easily(&self) -> bool {
        self.store.fits_quota(self.written, 0)
    }

    /// By how many bytes all changes grow the store.
    pub(crate) fn growth(&mut self) -> i128 {
        let (mark, growth) = self.measured;
        debug_assert!(mark <= self.mark(), "the growth includes changes that were rolled back");
        self.measured = (self.mark(), growth + self.growth_since(mark));
        self.measured.1
    }

    /// By how many bytes the changes since `mark` grow the store, with the records of feeds. Rows
    /// that mark garbage and the records of deletions do not count, so that a deletion always fits.
    pub(crate) fn growth_since(&self, mark: usize) -> i128 {
        let pays_feeds = self.supports(Feature::Outbox)
            && matches!(self.access, DraftAccess::Native | DraftAccess::Redis);
        let is_compact = self.supports(Feature::LargeRedis);
        // Each row counts once: its latest size, less its size before the first of these changes.
        let first = self.changes.since(mark).filter(|it| it.is_first && !is_garbage(it.row));
        let growth = first.map(|PastChange { row, before, .. }| {
            let before = match before {
                Some(before) => size(row, before, is_compact),
                None => self.store.charge_of(row),
            };
            let new = self.changes.get(row).flatten();
            let fed = new.filter(|_| pays_feeds).map(|it| self.index.feeds.cost(row, it.value));
            let after = size(row, new, is_compact) + fed.unwrap_or(0);
            i128::from(after) - i128::from(before)
        });
        growth.sum()
    }

    /// The stored name of a key or row in the selected database. A stored name maps to itself.
    #[inline]
    pub(crate) fn scoped(&self, row: Bytes) -> Bytes {
        self.renamed(&row).unwrap_or(row)
    }

    #[inline]
    pub(crate) fn scoped_slice<'r>(&self, row: &'r [u8]) -> Cow<'r, [u8]> {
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
    pub(crate) fn expect_commands(&mut self, count: usize) {
        self.changes.reserve(count.min(1_024) * 4);
    }

    /// Like [`stored`](Self::stored), without counting work.
    pub(crate) fn peek(&self, row: &[u8]) -> Option<&[u8]> {
        self.peek_stored(&self.scoped_slice(row))
    }

    fn peek_stored(&self, row: &[u8]) -> Option<&[u8]> {
        match self.changes.get(row) {
            Some(changed) => changed.map(|new| new.value),
            None if is_score_row(row) => self.store.value(row),
            None => self.version(row).map(Version::value),
        }
    }

    fn version(&self, row: &[u8]) -> Option<&'a Version> {
        let known = self.last_found.get().filter(|(last, _)| last.key() == row);
        let found = known.or_else(|| self.store.find(row))?;
        self.last_found.set(Some(found));
        Some(found.0)
    }

    /// The value of a key's header row.
    pub(crate) fn header(&self, key: &[u8]) -> Option<&[u8]> {
        if !self.has_headers && self.database == 0 {
            self.visit(LOOKUP + HEADERS.len() + key.len());
            return None;
        }
        with_name([HEADERS, key], |row| self.get(row))
    }

    fn look_up(&self, row: &[u8]) -> Option<&[u8]> {
        self.stored(row).filter(|value| !self.is_trimmed(row, value))
    }

    pub(crate) fn has(&self, row: &[u8]) -> bool {
        self.look_up(row).is_some()
    }

    pub(crate) fn get(&self, row: &[u8]) -> Option<&[u8]> {
        self.look_up(row).filter(|value| self.spend(value.len()))
    }

    /// The lease of a row, or 0.
    pub(crate) fn lease(&self, row: &[u8]) -> u64 {
        let row = &*self.scoped_slice(row);
        match self.changes.get(row) {
            Some(changed) => changed.map_or(0, |new| new.lease),
            None => self.version(row).map_or(0, |version| version.lease),
        }
    }

    pub(crate) fn is_changed(&self, row: &[u8]) -> bool {
        self.changes.contains(&self.scoped_slice(row))
    }

    /// Iterates over the rows in a range, even if they are trimmed.
    fn stored_range(
        &self,
        range: &KeyRange,
        is_reverse: bool,
    ) -> impl Iterator<Item = (&[u8], &[u8])> + use<'_, 'a> {
        let (store, changes) = self.layers();
        let changed = directed(changes.range(&range.start, &range.end), is_reverse)
            .map(|(row, new)| (row, new.map(|new| new.value)));
        let stored = store.rows(range, is_reverse).map(|(row, value)| (row, Some(value)));
        let all = merged(changed, stored, is_reverse)
            .take_while(move |(row, _)| self.visit(STEP + row.len()));
        all.filter_map(move |(row, value)| {
            self.passed.set(self.passed.get() + usize::from(value.is_none()));
            Some((row, value?))
        })
    }

    /// Edits the value of a row. With a clock, the row keeps its lease.
    pub(crate) fn put(&mut self, row: &[u8], value: &[u8]) {
        let keeps_lease = self.supports(Feature::LogicalKeys) && !is_internal(row);
        let lease = if keeps_lease { self.lease(row) } else { 0 };
        self.put_as(row, value, lease, self.writer_after_edit(row));
    }

    /// Like [`put`](Self::put), but from feature level 5 on, it does not repeat the row's last change.
    /// Notifications need each.
    pub(crate) fn put_once(&mut self, row: &[u8], value: &[u8]) {
        let last = || self.changes.get(&self.scoped_slice(row)).flatten();
        let may_skip = self.supports(Feature::LargeRedis) && !self.is_notifying();
        if !(may_skip && last().is_some_and(|last| last.value == value)) {
            self.put(row, value);
        }
    }

    /// Replaces the value and the lease of a row.
    pub(crate) fn put_leased(&mut self, row: &[u8], value: &[u8], lease: u64) {
        self.put_as(row, value, lease, self.own_writer());
    }

    /// Like [`put_leased`](Self::put_leased), for a value that another client may have written.
    pub(crate) fn put_as(&mut self, row: &[u8], value: &[u8], lease: u64, writer: ValueWriter) {
        let row = &*self.scoped_slice(row);
        let writer = if self.records_writer(row) { writer } else { ValueWriter::Unknown };
        if row.is_empty() || row == HEADERS || row.len() + value.len() > KEY_BYTES_MAX {
            self.check_size(row, value);
        }
        self.written += charge(row, value.len());
        self.visit(value.len());
        if self.has_trims {
            self.split_trim(row);
        }
        let is_new = self.ended.contains(row);
        let path = self.last_found.get().filter(|(last, _)| last.key() == row).map(|it| it.1);
        self.change_stored(
            row,
            Some(NewValue { value, lease, writer, is_new, path, is_bare: false }),
        );
    }

    fn check_size(&self, row: &[u8], value: &[u8]) {
        let is_logical = self.supports(Feature::LogicalKeys);
        let may_be_long =
            row.len().max(value.len()) > KEY_BYTES_MAX && self.supports(Feature::LargeRedis);
        let (name, bytes_max) = match row.strip_prefix(HEADERS) {
            Some(key) if is_logical => (key, KEY_BYTES_MAX),
            None if may_be_long && row.starts_with(ELEMENTS) => {
                (row, LONG_ROW_BYTES_MAX - value.len().min(VALUE_BYTES_MAX))
            }
            // Its value is the name of an element too.
            None if may_be_long && row.starts_with(TRIMS) => (row, LONG_ROW_BYTES_MAX + 1),
            None if is_logical && is_internal(row) => (row, ROW_BYTES_MAX),
            Some(_) | None => (row, KEY_BYTES_MAX),
        };
        // Feature level 3 accepted a collection without a name. An existing one stays writable.
        let is_unnamed = name.is_empty() && self.store.get(row).is_none();
        if is_unnamed || name.len() > bytes_max {
            self.fail(DraftLimit::KeySize);
        } else if value.len() > VALUE_BYTES_MAX && !row.starts_with(TRIMS) {
            self.fail(DraftLimit::ValueSize);
        }
    }

    /// Deletes a row. Returns whether it existed.
    pub(crate) fn remove(&mut self, row: &[u8]) -> bool {
        self.has(row).then(|| self.clear(row)).is_some()
    }

    /// Deletes a row, even if it is trimmed.
    pub(crate) fn remove_stored(&mut self, row: &[u8]) {
        if self.stored(row).is_some() {
            self.clear(row);
        }
    }

    pub(crate) fn is_mirrored(&self, key: &[u8]) -> bool {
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

    /// Records a deletion, whether or not the row exists.
    pub(crate) fn clear(&mut self, row: &[u8]) {
        self.change_stored(&self.scoped_slice(row), None);
    }

    fn change_stored(&mut self, row: &[u8], new: Option<NewValue<'_>>) {
        if self.index.has_mirrors && self.is_row_mirrored(row) {
            self.fail(DraftLimit::Mirrored);
        }
        if self.visit_change(row) {
            self.fold(row, new.map(|new| new.value));
            self.has_headers |= row.starts_with(HEADERS);
            let is_first = self.changes.push(row, new, self.access == DraftAccess::Upkeep);
            self.hold_change(new.map_or(0, |new| row.len() + new.value.len()), is_first);
        }
    }

    /// A savepoint for [`roll_back`](Self::roll_back): the number of changes so far.
    pub(crate) fn mark(&self) -> usize {
        self.changes.mark()
    }

    /// Whether a client has changed anything since `mark`.
    pub(crate) fn has_written_since(&self, mark: usize) -> bool {
        self.changes.since(mark).any(|change| !change.is_upkeep)
    }

    pub(crate) fn roll_back(&mut self, mark: usize) {
        debug_assert!(mark <= self.mark(), "an earlier rollback has passed this mark");
        // The folded copy has the changes too. Undo them there, newest first.
        if let Some(folded) = &mut self.folded {
            for PastChange { row, before, .. } in self.changes.since(mark).rev() {
                let drafted = before.map(|it| it.map(|new| new.value));
                folded.overwrite(row, drafted.unwrap_or_else(|| self.store.value(row)));
            }
        }
        (mark..self.mark()).for_each(|_| self.changes.pop());
        self.evicted.retain(|(after, _)| *after <= mark);
        self.notices.truncate(self.notices.partition_point(|(after, _)| *after <= mark));
        if self.measured.0 > mark {
            self.measured = (0, 0);
        }
    }

    pub(crate) fn note_evicted(&mut self, candidate: (u64, Key)) {
        self.evicted.push((self.mark(), candidate));
    }

    pub(crate) fn last_evicted(&self) -> Option<(u64, Key)> {
        self.evicted.last().map(|(_, candidate)| candidate.clone())
    }

    pub(crate) fn finish(mut self) -> Drafted {
        self.write_notices();
        #[cfg(test)]
        self.budget.probe_totals();
        let was_rejected = self.limit() == Some(DraftLimit::Full);
        let evicted = self.evicted.len() as u64;
        let is_ended =
            |row: &&Bytes| matches!(Row::of(row), Row::Header { .. }) && self.changes.contains(row);
        let expired = (self.ended.iter().filter(is_ended).count() as u64).saturating_sub(evicted);
        let was_limited = matches!(self.limit(), Some(DraftLimit::Memory | DraftLimit::Work));
        let changes = self.changes;
        let purge = self.purge;
        let steps = self.budget.steps();
        Drafted { changes, purge, steps, evicted, expired, was_rejected, was_limited }
    }
}

/// The changes to commit, and what the operators should learn.
#[derive(Debug, Default)]
pub(crate) struct Drafted {
    pub(crate) changes: RowChanges,
    pub(crate) purge: Option<Purge>,
    /// The work, in units of [`STEP`].
    pub(crate) steps: u64,
    pub(crate) evicted: u64,
    pub(crate) expired: u64,
    /// Whether a write was rejected for lack of space.
    pub(crate) was_rejected: bool,
    /// Whether a command has reached the limit of work or of memory.
    pub(crate) was_limited: bool,
}

/// What a new value counts towards the quota, in a store whose score index `is_compact` or not.
pub(crate) fn size(row: &[u8], new: Option<NewValue<'_>>, is_compact: bool) -> u64 {
    match new {
        Some(_) if is_compact && is_score_row(row) => score_index::charge(row),
        Some(new) => charge(row, new.value.len()),
        None => 0,
    }
}
