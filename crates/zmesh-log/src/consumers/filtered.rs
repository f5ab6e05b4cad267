//! How consumer groups follow a subject index: which records they need, and how many wait.
//!
//! The topic reports each row that it adds or removes. So the count is exact, and a consumer group with
//! nothing to do never searches.
//!
//! Pure and deterministic. Invariant: a record in flight, available, delayed or dead has a row. The
//! queues of an ordered consumer group drop a removed record only when its turn comes.

use super::Groups;
use super::group::GroupState;
use super::keys::{SCAN_RECORDS_MAX, ScannedKeys};
use super::order::KeyOrder;
use super::selection::GroupSelection;
use crate::log::subjects::SubjectFilter;
use crate::position::hash;
use crate::replica::Logged;
use crate::subjects::{IndexRow, IndexRows, millis};

/// A port reports when the last subscriber of a consumer group leaves. One that has fallen silent may
/// only pause, and its subscribers would never learn of the deletion.
const SILENT_PORT_MS: u64 = 60_000;

impl Groups {
    /// Counts a new row, and returns whether some consumer group needs it.
    pub(crate) fn row_added(&mut self, offset: u64, subject: &[u8]) -> bool {
        let mut is_needed = false;
        let awaits = |group: &GroupState| group.awaits(offset, subject);
        self.groups.change_near(subject, awaits, |group| {
            group.next = group.unread(offset);
            let it = group.selection_mut();
            it.waiting = it.waiting.saturating_add(1);
            it.matched_end = offset.saturating_add(1);
            is_needed = true;
        });
        is_needed
    }

    /// Forgets a row. If a newer one has replaced it, `replaced_at` is the wall time.
    pub(crate) fn row_removed(&mut self, row: IndexRow, subject: &[u8], replaced_at: Option<u64>) {
        let offset = row.offset;
        let needs = |group: &GroupState| group.needs(offset, subject);
        self.groups.change_near(subject, needs, |group| {
            if group.withdraw(offset).is_some() {
                group.add_skipped(1);
                group.release_key(offset);
            } else {
                let is_kept = replaced_at.is_some_and(|wall| group.keep_replaced(row.into(), wall));
                group.add_skipped(u64::from(!is_kept));
                let selection = group.selection_mut();
                selection.waiting = selection.waiting.saturating_sub(1);
                selection.backlog.remove(&offset);
            }
        });
    }

    pub(crate) fn need(&self, offset: u64, subject: &[u8]) -> bool {
        self.groups.near(subject).any(|(_, group)| group.needs(offset, subject))
    }

    /// Ends a command on a topic that ends at `end`, and returns the offsets that it has finished.
    pub(crate) fn follow(&mut self, rows: &IndexRows, end: u64, now: Logged) -> Vec<u64> {
        let mut finished = Vec::new();
        let due = self.groups.summary().unfollowed.up_to(now.time - now.ahead);
        let due = Vec::from_iter(due.cloned());
        self.groups.change_each(&due, |group| finished.append(&mut group.follow(rows, end, now)));
        finished
    }

    /// Reports the offsets that a purge has emptied as delivered and finished. No record that passes
    /// `filter` is left before `start`, and none at all before `first`.
    pub(crate) fn pass_purged(&mut self, filter: &SubjectFilter, start: u64, first: u64) {
        let overlaps = |group: &GroupState| {
            group.selection.as_ref().is_some_and(|it| filter.overlaps(&it.terms.filter))
        };
        self.groups.change_where(overlaps, |_, group| {
            let is_idle = group.pending() == 0;
            let deliveries = group.deliveries;
            let it = group.selection_mut();
            let passed = if filter.covers(&it.terms.filter) { start } else { first };
            it.delivered_end = it.delivered_end.max(passed);
            it.finished_end = it.finished_end.max(passed);
            if is_idle {
                it.finished_deliveries = deliveries;
                it.finished_end = it.delivered_end;
            }
        });
    }

    /// The log time at which a pause or an idle timeout ends next.
    pub(crate) fn next_change(&self, ahead: u64) -> Option<u64> {
        let summary = self.groups.summary();
        let resumption = summary.resumptions.least().map(|wall| wall.saturating_add(ahead));
        resumption.into_iter().chain(summary.idle.least()).min()
    }

    /// Deletes the consumer groups whose idle timeout has passed, and returns their number.
    pub(crate) fn forget_idle(&mut self, now: u64) -> usize {
        let names = Vec::from_iter(self.groups.summary().idle.up_to(now).cloned());
        names.iter().for_each(|name| self.forget(name));
        names.len()
    }
}

impl GroupState {
    pub(super) fn selection_mut(&mut self) -> &mut GroupSelection {
        self.selection.get_or_insert_default()
    }

    /// Like [`Groups::follow`], for one consumer group.
    pub(super) fn follow(&mut self, rows: &IndexRows, end: u64, now: Logged) -> Vec<u64> {
        let wall = now.time - now.ahead;
        if self.selection.is_none() {
            let new = GroupSelection { created: wall, ..GroupSelection::default() };
            self.selection = Some(new.moved(self.next));
            let oldest = self.available.keys().next().copied();
            self.selection_mut().finished_end = oldest.unwrap_or(self.next);
        }
        if !self.selection_mut().is_counted {
            self.recount(rows, end);
        }
        let holds_any = self.pending() > 0 || !self.dead.is_empty();
        let selection = self.selection_mut();
        selection.has_strays &= holds_any;
        if selection.is_paused {
            selection.active_at = now.time;
        }
        selection.is_paused = selection.terms.paused_until > wall;
        self.next = self.unread(end);
        self.expire_replaced(wall);
        std::mem::take(&mut self.selection_mut().finished)
    }

    /// The offset from which it reads on in a topic that ends at `end`. While no record waits, `next`
    /// stays behind, so that appends of other subjects need not move it.
    pub(super) fn unread(&self, end: u64) -> u64 {
        let is_idle = self.selection.as_ref().is_some_and(|it| it.is_counted && it.waiting == 0);
        if is_idle && self.order.is_none() { self.next.max(end) } else { self.next }
    }

    /// Gives the queues of an ordered consumer group the keys that they ask for.
    pub(super) fn read_keys(&mut self, rows: &IndexRows, end: u64) {
        let (Some(order), Some(selection)) = (&self.order, &self.selection) else { return };
        let scans = Vec::from_iter(order.scans(self.next, end).map(|from| {
            let found = rows.matching(&selection.terms.filter, from..end).take(SCAN_RECORDS_MAX);
            let records = Vec::from_iter(found.map(|(offset, id)| (offset, hash(rows.name(id)))));
            let last = records.get(SCAN_RECORDS_MAX - 1);
            let until = last.map_or_else(|| end.max(self.next), |(offset, _)| offset + 1);
            ScannedKeys { from, until: until.max(from), records }
        }));
        scans.iter().for_each(|keys| self.pass_gaps(false, |group| group.learn(keys)));
    }

    /// The next record that was never delivered.
    pub(super) fn next_waiting(&mut self, rows: &IndexRows) -> Option<u64> {
        let GroupSelection { terms, backlog, .. } = &**self.selection.as_ref()?;
        let Some(order) = &mut self.order else {
            let later = || Some(rows.matching(&terms.filter, self.next..u64::MAX).next()?.0);
            return backlog.first().copied().or_else(later);
        };
        loop {
            let offset = order.next_ready()?;
            if rows.get(offset).is_some_and(|row| terms.filter.matches(rows.name(row.subject))) {
                return Some(offset);
            }
            order.take_ready();
            order.finish(offset);
        }
    }

    /// Takes the record that [`next_waiting`](Self::next_waiting) has found.
    pub(super) fn take_waiting(&mut self, offset: u64) {
        self.order.as_mut().and_then(KeyOrder::take_ready);
        self.next = self.next.max(offset + 1);
        let selection = self.selection_mut();
        selection.backlog.remove(&offset);
        selection.waiting = selection.waiting.saturating_sub(1);
        selection.delivered_end = selection.delivered_end.max(offset + 1);
    }

    /// Advances the part in which all is finished, after a record has left.
    pub(super) fn advance_finished(&mut self, offset: u64) {
        if self.selection.is_none() {
            return;
        }
        let firsts = [
            self.in_flight.keys().next(),
            self.available.keys().next(),
            self.delayed.keys().next(),
        ];
        let oldest = firsts.into_iter().flatten().min().copied();
        let oldest = oldest.and_then(|offset| Some((offset, self.last_delivery(offset)?)));
        let deliveries = self.deliveries;
        let it = self.selection_mut();
        it.first_deliveries.remove(&offset);
        let finished = oldest.map_or((deliveries, it.delivered_end), |(offset, last)| {
            (it.first_deliveries.get(&offset).unwrap_or(&last).saturating_sub(1), offset)
        });
        if finished.0 > it.finished_deliveries {
            (it.finished_deliveries, it.finished_end) = finished;
        }
    }

    pub(super) fn idle_at(&self) -> Option<u64> {
        let it = self.selection.as_ref().filter(|it| !it.is_paused && self.members.is_empty())?;
        let idle_at = it.active_at.saturating_add(millis(it.terms.idle_timeout?));
        if it.terms.pushes_to.is_empty() {
            // A worker does not pull while it works.
            return (self.in_flight.is_empty() && self.delayed.is_empty()).then_some(idle_at);
        }
        Some(idle_at.saturating_add(if it.is_bound { SILENT_PORT_MS } else { 0 }))
    }

    fn needs(&self, offset: u64, subject: &[u8]) -> bool {
        self.awaits(offset, subject) || self.last_delivery(offset).is_some()
    }

    /// Whether a record has yet to be delivered for the first time.
    fn awaits(&self, offset: u64, subject: &[u8]) -> bool {
        let Some(selection) = &self.selection else { return false };
        let is_queued = |order: &KeyOrder| order.queues(offset, hash(subject));
        (offset >= self.next
            || selection.backlog.contains(&offset)
            || self.order.as_ref().is_some_and(is_queued))
            && selection.terms.filter.matches(subject)
    }

    fn recount(&mut self, rows: &IndexRows, end: u64) {
        self.skip_replaced(|_| true);
        let placed = self.available.keys().chain(self.dead.keys()).copied();
        for offset in Vec::from_iter(placed.filter(|offset| rows.get(*offset).is_none())) {
            self.withdraw(offset);
            self.release_key(offset);
        }
        let filter = self.selection_mut().terms.filter.clone();
        let from = self.order.as_ref().and_then(KeyOrder::oldest).unwrap_or(self.next);
        let read = rows.matching(&filter, from..self.next);
        let queued = read.filter(|(offset, id)| self.awaits(*offset, rows.name(*id))).count();
        let unread = rows.count_matching(&filter, self.next..u64::MAX);
        let it = self.selection_mut();
        it.matched_end = end;
        it.has_strays = true;
        it.backlog
            .retain(|at| rows.get(*at).is_some_and(|row| filter.matches(rows.name(row.subject))));
        it.waiting = unread + (queued + it.backlog.len()) as u64;
        it.is_counted = true;
    }
}
