//! The store of a standby: it accepts changes only from its source, and runs no timers.
//!
//! Both clusters must have equal rows, so expiry times stay in the source's log time until the
//! promotion.
//!
//! Pure and deterministic. Invariant: the revision never decreases.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use zmesh_base::account::STORE_COPIES;
use zmesh_commands::internals::*;
use zmesh_protocol::replica::copy::{CLOCK_SHIFT_MIN, CopyVerdict};
use zmesh_replica::__private::Copying;

use super::{CopiedRow, ListedRow, StoreChange};
use crate::clock::ClockReading;
use crate::codec::{Encoding, List, Plain, Repeated, Value, Wire};
use crate::draft::RowChanges;
use crate::kv::command::{Eviction, KeyRange, Limits, LogTime};
use crate::leases::{LEASE_TTL_MIN, LeaseTiming};
use crate::mvcc::NewValue;
use crate::replica::{AppliedLog, Effects};
use crate::rows::key::Key;
use crate::rows::layout::{ELEMENTS, HEADERS, Header, NOTIFIED, TRIMS, WORK_LIMIT, is_score_row};
use crate::rows::outbox::{DELAYED, OUTBOX, delayed_of, delayed_row};
use crate::rows::version::Version;
use crate::rows::{SET_ASIDE, SET_ASIDE_FOR};
use crate::{KvMachine, mirrors};

/// The number of differences after which a commit drops the history that they have added.
const DIFFERENCES_MAX: usize = 4_096;

/// The prefixes of the rows that an undo restores from here, because they are not keys and no
/// client can write them back.
const OWN_PREFIXES: [&[u8]; 3] = [NOTIFIED, OUTBOX, WORK_LIMIT];

/// The state that a store has only while it is a standby.
#[derive(Clone, Debug, Default, Eq, PartialEq, Wire)]
pub(crate) struct StoreStandby {
    /// How far the source's log time is ahead of the wall clocks.
    ahead: u64,
    /// The log time at which `aside` is dropped.
    aside_until: u64,
    /// The rows of the keys that a replacement has set aside. They are kept here because the first
    /// copy deletes every row that the source lacks. The promotion writes them back.
    #[wire(with = List<(Value, Value)>)]
    aside: Vec<(Bytes, Bytes)>,
    /// The settings and the rows of [`OWN_PREFIXES`] from before the store became a standby. They
    /// are kept for as long as `aside`.
    former_settings: Option<StoreChange>,
    #[wire(with = List<(Value, Value)>)]
    former_rows: Vec<(Bytes, Bytes)>,
}

/// The progress of a commit.
#[derive(Default)]
struct CommitProgress {
    /// The last event. Further events of its revision may follow.
    last_event: Option<Version>,
    /// The number of changes since the history was last trimmed.
    untrimmed: usize,
    /// Whether some of those changes are differences, which no watcher may see.
    has_differences: bool,
    leases: BTreeSet<u64>,
}

impl StoreStandby {
    pub(crate) fn bytes(&self) -> u64 {
        self.size() as u64
    }
}

impl Copying for KvMachine {
    fn pin(&self) -> Box<dyn Copying> {
        let store = self.store.clone();
        let leases = self.leases.without_keys();
        let index = self.index.clone();
        let policy = Arc::clone(&self.policy);
        let Self { time, level, .. } = *self;
        let standby = self.standby.clone();
        Box::new(Self { store, leases, time, index, policy, level, standby, ..Self::default() })
    }

    fn query_pinned(&self, query: &Bytes, _: &dyn AppliedLog) -> Bytes {
        let reading = ClockReading::new(self.shown_time(), None);
        self.answer(query, &reading).unwrap_or_else(|refusal| refusal.encode())
    }

    fn stand_by(&mut self) {
        let aside = self.rows_set_aside();
        let aside_until = self.time.now + SET_ASIDE_FOR.as_secs() * 1_000;
        let ahead = self.time.ahead;
        let former_settings = Some(self.settings());
        let former_rows = self.own_rows();
        self.set_standby(Some(StoreStandby {
            ahead,
            aside_until,
            aside,
            former_settings,
            former_rows,
        }));
    }

    fn stage_changes(
        &mut self,
        _: u64,
        changes: &Bytes,
        staged: u64,
    ) -> Result<Bytes, CopyVerdict> {
        // Staged changes may use the memory that is planned for a transient copy of the store.
        let exceeds = |ceiling: u64| {
            let bytes = self.store.bytes();
            bytes.max(staged) > ceiling && bytes + staged > ceiling.saturating_mul(STORE_COPIES)
        };
        if self.store.ceiling.is_some_and(|it| exceeds(it.bytes)) {
            return Err(CopyVerdict::Full);
        }
        let mut residue = BytesMut::new();
        for change in
            Repeated::<Plain>::decode(changes.clone()).map_err(|_| CopyVerdict::Mismatch)?
        {
            if let StoreChange::Listing { after, is_last, rows } = change {
                let write = |row| StoreChange::Difference { row }.write(&mut residue);
                self.compare_listing(&after, is_last, rows, write)?;
            } else {
                change.write(&mut residue);
            }
        }
        Ok(residue.freeze())
    }

    fn commit_changes(
        &mut self,
        parts: &mut dyn Iterator<Item = (u64, Bytes)>,
        effects: &mut Effects,
    ) -> bool {
        let mut replay = CommitProgress::default();
        for (_, mut residue) in parts {
            while let Ok(change) = StoreChange::read(&mut residue) {
                self.take_change(change, &mut replay, effects);
            }
        }
        self.trim_replayed(&mut replay);
        // The lease of every key must exist. Only an incomplete first copy can lack one, and gets a
        // placeholder.
        for id in replay.leases {
            if self.leases.keys(id) > 0 && !self.leases.open.contains_key(&id) {
                self.copy_lease(id, 0, LEASE_TTL_MIN, effects);
            }
        }
        let now = self.time.now;
        if let Some(standby) = self.standby.as_mut().filter(|it| it.aside_until < now) {
            *standby = Arc::new(StoreStandby {
                ahead: standby.ahead,
                aside_until: u64::MAX,
                ..StoreStandby::default()
            });
        }
        self.update_gauge();
        true
    }

    fn promote(&mut self, index: u64, is_undo: bool, effects: &mut Effects) {
        let Some(standby) = self.standby.clone() else { return };
        self.set_standby(None);
        self.level = effects.level();
        self.leases.restart(LeaseTiming {
            now: self.time.now,
            timers: &mut self.index.timers,
            effects,
        });
        // The keys that the source had set aside were copied like any others. They are deleted,
        // because the source's replacement cannot be undone in this cluster.
        let mut changes = RowChanges::default();
        self.rows_set_aside().iter().for_each(|(row, _)| changes.insert(row, None));
        let shift = self.time.ahead.cast_signed() - standby.ahead.cast_signed();
        let is_shifted = shift.unsigned_abs() >= CLOCK_SHIFT_MIN;
        if is_shifted {
            self.shift_expiry(shift, &mut changes);
        }
        if let Some(settings) = standby.former_settings.clone().filter(|_| is_undo) {
            self.take_change(settings, &mut CommitProgress::default(), effects);
            self.own_rows().iter().for_each(|(row, _)| changes.insert(row, None));
            let former = standby.former_rows.iter();
            former.for_each(|(row, value)| changes.insert(row, Some(NewValue::of(value))));
        } else if is_shifted {
            self.shift_delays(shift, &mut changes);
        }
        standby
            .aside
            .iter()
            .for_each(|(row, value)| changes.insert(row, Some(NewValue::of(value))));
        let revision = effects.number(index);
        self.commit_unfed(revision, changes.iter(), self.commit_mode());
    }
}

impl KvMachine {
    /// The time by which keys expire for readers. A standby uses its source's log time, as its rows
    /// do.
    pub(crate) fn shown_time(&self) -> LogTime {
        let ahead = self.standby.as_ref().map_or(self.time.ahead, |it| it.ahead);
        LogTime { now: self.time.now - self.time.ahead + ahead, ahead }
    }

    pub(crate) fn set_standby(&mut self, standby: Option<StoreStandby>) {
        self.store.is_standby = standby.is_some();
        self.standby = standby.map(Arc::new);
        self.index.has_mirrors = mirrors::any(&self.store);
    }

    /// Calls `differs` with each change that makes this store's rows equal to those of a listing.
    fn compare_listing(
        &self,
        after: &[u8],
        is_last: bool,
        rows: Vec<ListedRow>,
        mut differs: impl FnMut(CopiedRow),
    ) -> Result<(), CopyVerdict> {
        let mut own = self.store.rows_after(after).peekable();
        for listed in rows {
            while let Some((name, _)) = own.next_if(|(name, _)| *name < &listed.name()[..]) {
                differs(CopiedRow::deletion(name));
            }
            let found = own.next_if(|(name, _)| *name == &listed.name()[..]).map(|it| it.1);
            match (listed, found) {
                (ListedRow::Known { .. }, Some(Some(_))) => {}
                (ListedRow::Known { .. }, _) => return Err(CopyVerdict::Mismatch),
                (ListedRow::Whole { row }, Some(None)) if row.is_unversioned => {}
                (ListedRow::Whole { row }, Some(Some(own)))
                    if !row.is_unversioned && *own == row.to_version() => {}
                (ListedRow::Whole { row }, _) => differs(row),
            }
        }
        own.take_while(|_| is_last).for_each(|(name, _)| differs(CopiedRow::deletion(name)));
        Ok(())
    }

    fn take_change(
        &mut self,
        change: StoreChange,
        replay: &mut CommitProgress,
        effects: &mut Effects,
    ) {
        match change {
            StoreChange::Settings { bytes_max, history_max, eviction, ahead } => {
                let [history_changes_max, history_bytes_max] = history_max;
                let limits = Limits { bytes_max, history_changes_max, history_bytes_max };
                self.trim_replayed(replay);
                self.store.limit(limits, self.store.ceiling);
                let eviction = Eviction::from_number(eviction).unwrap_or_default();
                if eviction != self.index.eviction() {
                    self.index.set_eviction(&self.store, eviction);
                }
                if let Some(standby) = self.standby.as_mut().filter(|it| it.ahead != ahead) {
                    Arc::make_mut(standby).ahead = ahead.min(1 << 47);
                }
            }
            StoreChange::Lease { id, owner, ttl } => self.copy_lease(id, owner, ttl, effects),
            StoreChange::Event { row } => self.take_event(&row, replay),
            StoreChange::Leap { revision } => {
                // The revision always rises, so that even a watcher that had caught up learns that
                // it has missed changes.
                self.store.revision = revision.min(u64::MAX / 2).max(self.store.revision + 1);
                replay.last_event = None;
                replay.has_differences = true;
            }
            StoreChange::Difference { row } => self.take_difference(&row, replay),
            StoreChange::Listing { .. } => {}
            StoreChange::NoLeases { ids } if ids.is_empty() => {}
            StoreChange::NoLeases { ids } => {
                for id in Vec::from_iter(self.leases.open.range(ids).map(|(id, _)| *id)) {
                    let timing =
                        LeaseTiming { now: self.time.now, timers: &mut self.index.timers, effects };
                    drop(self.leases.end(id, timing));
                    replay.leases.insert(id);
                }
            }
        }
    }

    fn copy_lease(&mut self, id: u64, owner: u64, ttl: std::time::Duration, effects: &mut Effects) {
        let now = self.time.now;
        let timers = &mut self.index.timers;
        if id > 0 {
            drop(self.leases.end(id, LeaseTiming { now, timers, effects }));
            self.leases.grant(id, owner, ttl, LeaseTiming { now, timers, effects }).ok();
        }
    }

    fn take_event(&mut self, row: &CopiedRow, replay: &mut CommitProgress) {
        let is_next = |last: &Version| last.revision == row.revision && last.key() < &row.name[..];
        if row.revision > self.store.revision {
            self.trim_replayed(replay);
        } else if !replay.last_event.as_ref().is_some_and(is_next) {
            // The event would not advance the history, so it is applied as a difference. That
            // happens if the source is a standby too, with lower revisions than this store has had.
            return self.take_difference(row, replay);
        }
        self.store.revision = row.revision;
        let version = row.to_version();
        replay.last_event = Some(version.clone());
        self.put_copied(version, row.is_unversioned, replay);
    }

    fn take_difference(&mut self, row: &CopiedRow, replay: &mut CommitProgress) {
        replay.last_event = None;
        replay.has_differences = true;
        self.store.revision = self.store.revision.max(row.revision);
        let has_versions = self.store.get(&row.name).is_some();
        let is_entry = !has_versions && self.store.scores.contains(&row.name);
        let changes_kind = is_score_row(&row.name) && is_entry != row.is_unversioned;
        if (has_versions || is_entry) && (row.version == 0 || changes_kind) {
            let tombstone = Version::cleared(Key::new(&row.name), self.store.revision);
            self.put_copied(tombstone, is_entry, replay);
        }
        if row.version > 0 {
            self.put_copied(row.to_version(), row.is_unversioned, replay);
        }
        if replay.untrimmed >= DIFFERENCES_MAX {
            self.trim_replayed(replay);
        }
    }

    fn put_copied(&mut self, version: Version, is_unversioned: bool, replay: &mut CommitProgress) {
        let Self { store, leases, index, meter, .. } = self;
        replay.leases.extend(Some(version.lease).filter(|lease| *lease != 0));
        replay.untrimmed += 1;
        store.put_copied(version, is_unversioned, |event| {
            index.changed(event);
            leases.replaced(event.replaced(), &event.now);
            meter.changed(event);
        });
    }

    fn trim_replayed(&mut self, replay: &mut CommitProgress) {
        let added = std::mem::take(&mut replay.untrimmed);
        if std::mem::take(&mut replay.has_differences) {
            self.store.archive = None;
            self.store.compact(self.store.revision);
            self.watched = Default::default();
        } else if let Some(before) = self.store.trim_guarding(self.watched.guard(), added) {
            self.watched.carry(&before, self.time.now);
        }
    }

    fn rows_under(&self, prefix: Vec<u8>) -> Vec<(Bytes, Bytes)> {
        let rows = self.store.rows(&KeyRange::prefix(prefix), false);
        rows.map(|(row, value)| (row.to_vec().into(), value.to_vec().into())).collect()
    }

    fn own_rows(&self) -> Vec<(Bytes, Bytes)> {
        OWN_PREFIXES.map(|prefix| self.rows_under(prefix.to_vec())).concat()
    }

    /// All rows of the keys that a replacement has set aside.
    fn rows_set_aside(&self) -> Vec<(Bytes, Bytes)> {
        let under = |prefix| self.rows_under(prefix);
        let mut rows: Vec<(Bytes, Bytes)> = Vec::new();
        for prefix in SET_ASIDE {
            rows.extend(under(prefix.to_vec()));
            let headers = under([HEADERS, prefix].concat());
            let ids = headers.iter().filter_map(|(_, value)| Header::decode(value).ok());
            for id in ids.map(|header| header.id).filter(|id| *id != 0) {
                rows.extend(
                    [ELEMENTS, TRIMS].map(|it| under([it, &id.to_be_bytes()].concat())).concat(),
                );
            }
            rows.extend(headers);
        }
        rows
    }

    /// Adds `shift` to the expiry times of keys, which converts them to this cluster's log time.
    fn shift_expiry(&self, shift: i64, changes: &mut RowChanges) {
        let shifted = |time: u64| time.saturating_add_signed(shift).max(1);
        for row in self.store.range(&KeyRange::prefix(HEADERS)) {
            if let Ok(header @ Header { expiry: Some(expiry), .. }) = Header::decode(row.value())
                && !changes.contains(row.key())
            {
                let value = Header { expiry: Some(shifted(expiry)), ..header }.encode();
                changes
                    .insert(row.key(), Some(NewValue { lease: row.lease, ..NewValue::of(&value) }));
            }
        }
    }

    /// Adds `shift` to the due times of delayed records.
    fn shift_delays(&self, shift: i64, changes: &mut RowChanges) {
        let shifted = |time: u64| time.saturating_add_signed(shift).max(1);
        for row in self.store.range(&KeyRange::prefix(DELAYED)) {
            let Some((due, sequence)) = delayed_of(row.key()) else { continue };
            changes.insert(row.key(), None);
            changes.insert(&delayed_row(shifted(due), sequence), Some(NewValue::of(row.value())));
        }
    }
}
