//! The records that a watcher still gets although newer ones have replaced them.
//!
//! A watcher is a consumer group that pushes without acknowledgements. With one record per subject, the
//! next append often removes a row before the watcher's exchange commits. The bytes outlast the row, so
//! the watcher keeps what it needs to deliver them. One that falls behind gets only the records that exist.
//!
//! Clients list a bucket by counting the records that existed when their watcher was created. A key is
//! missing from that count unless all of those are kept, however old they are.
//!
//! Pure and deterministic. Invariant: a replaced record has no row, and does not count as waiting.

use std::ops::Range;

use super::Groups;
use super::group::GroupState;
use super::selection::DeliverableRow;
use crate::log::subjects::{AckMode, SubjectFilter};

/// The age up to which a replaced record is handed out. The rest of the trim's delay is left for the read.
const REPLACED_AGE_MS: u64 = 3_000;
/// The most replaced records of one watcher.
const REPLACED_MAX: usize = 256;

impl Groups {
    /// The offset from which a compaction round must leave the bytes.
    pub(crate) fn first_replaced(&self) -> Option<u64> {
        self.groups.values().filter_map(|group| Some(group.replaced().first()?.offset)).min()
    }

    /// Drops the replaced records that a purge may cover, and those before `first`, whose bytes are gone.
    pub(crate) fn purge_replaced(
        &mut self,
        filter: &SubjectFilter,
        offsets: &Range<u64>,
        first: u64,
    ) {
        let has_replaced = |group: &GroupState| !group.replaced().is_empty();
        self.groups.change_where(has_replaced, |_, group| {
            let overlaps = filter.overlaps(&group.selection_mut().terms.filter);
            group.skip_replaced(|row| {
                row.offset < first || overlaps && offsets.contains(&row.offset)
            });
        });
    }
}

impl GroupState {
    pub(super) fn replaced(&self) -> &[DeliverableRow] {
        self.selection.as_ref().map_or(&[], |it| &it.replaced)
    }

    /// Keeps a waiting record that was replaced at this wall time, and returns whether it could.
    pub(super) fn keep_replaced(&mut self, row: DeliverableRow, wall: u64) -> bool {
        let keeps = self.is_watching()
            && wall < expiry(&row, self.kept_since())
            && self.replaced().len() < REPLACED_MAX;
        if keeps {
            let replaced = &mut self.selection_mut().replaced;
            replaced.insert(replaced.partition_point(|it| it.offset < row.offset), row);
        }
        keeps
    }

    /// The oldest replaced record, if one may be delivered.
    pub(super) fn next_replaced(&self) -> Option<DeliverableRow> {
        self.replaced()
            .first()
            .copied()
            .filter(|_| self.pending() < u64::from(self.options.pending_max))
    }

    /// Takes the record that [`next_replaced`](Self::next_replaced) has found.
    pub(super) fn take_replaced(&mut self, offset: u64) {
        self.next = self.next.max(offset + 1);
        let it = self.selection_mut();
        it.delivered_end = it.delivered_end.max(offset + 1);
        it.drop_replaced(|row| row.offset == offset);
    }

    /// The wall time from which [`expire_replaced`](Self::expire_replaced) drops a record.
    pub(super) fn replaced_until(&self) -> Option<u64> {
        let oldest = self.replaced().first()?;
        Some(if self.is_watching() { expiry(oldest, self.kept_since()) } else { 0 })
    }

    /// Drops the replaced records that are too old, or all if nobody watches any more.
    pub(super) fn expire_replaced(&mut self, wall: u64) {
        let Some(oldest) = self.replaced().first() else { return };
        let since = self.kept_since();
        if !self.is_watching() {
            self.skip_replaced(|_| true);
        } else if expiry(oldest, since) <= wall {
            self.skip_replaced(|row| expiry(row, since) <= wall);
        }
    }

    pub(super) fn skip_replaced(&mut self, is_skipped: impl Fn(&DeliverableRow) -> bool) {
        if let Some(selection) = &mut self.selection {
            let skipped = selection.drop_replaced(is_skipped);
            self.add_skipped(skipped);
        }
    }

    /// The wall time from which the age of an older record counts. Below feature level 7, a consumer
    /// group has no notes, and the age counts from the append.
    fn kept_since(&self) -> u64 {
        self.notes.as_ref().and(self.selection.as_ref()).map_or(0, |it| it.created)
    }

    fn is_watching(&self) -> bool {
        let Some(it) = &self.selection else { return false };
        // A client subscribes before it creates a temporary watcher, and may append before its first exchange.
        let is_starting = it.asked_at == 0 && it.terms.idle_timeout.is_some();
        it.terms.acks == AckMode::None
            && !it.terms.pushes_to.is_empty()
            && (it.is_bound || is_starting)
            && !it.is_paused
            && self.order.is_none()
            && self.members.is_empty()
    }
}

fn expiry(row: &DeliverableRow, kept_since: u64) -> u64 {
    row.time.max(kept_since).saturating_add(REPLACED_AGE_MS)
}
