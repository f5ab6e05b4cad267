//! One command's changes to a subject index: admitting, adding and removing records.
//!
//! The consumer groups learn of each row. A command visits a bounded number of rows, and leaves the rest
//! to ticks.
//!
//! Pure and deterministic.

use std::ops::Range;

use bytes::Bytes;
use zmesh_protocol::internals::*;

use crate::consumers::Groups;
use crate::log::WithHeaders;
use crate::log::subjects::{
    AppendOutcome, AppendTerms, DUE_HEADER, HEADER_BYTES_HEADER, ID_HEADER, MARKER_HEADER,
    RecordCause, Rollup, SubjectFilter, SubjectRetention, TTL_HEADER,
};
use crate::subjects::{
    IdHash, IndexRow, PendingPurge, PurgeRule, RowLifetime, StoredSubject, SubjectIndex, millis,
};

/// The rows that one edit visits for purges and limits: a few milliseconds of work.
const STEP_ROWS: usize = 8_192;
/// Expired subjects are forgotten if no port has appended a marker for this long.
const UNMARKED_MS: u64 = 600_000;
/// Ids are forgotten this much later than they end, so that one tick takes many.
const ID_SLACK_MS: u64 = 1_000;
/// With more of an id, the outcomes of the largest batch would not fit into a response.
const SHOWN_ID_BYTES: usize = 100;

pub(crate) struct IndexEdit<'a> {
    pub(crate) index: &'a mut SubjectIndex,
    pub(crate) groups: &'a mut Groups,
    /// The wall time.
    now: u64,
    budget: usize,
}

/// A record as the index sees it.
pub(crate) struct NewRow<'a> {
    subject: Bytes,
    id: Option<(&'a str, IdHash)>,
    row: IndexRow,
}

impl NewRow<'_> {
    /// Counts a value that the record has come without.
    pub(crate) fn with_value(mut self, bytes: u32) -> Self {
        self.row.bytes = (self.row.bytes + u64::from(bytes)).min(u32::MAX.into());
        self
    }
}

impl<'a> IndexEdit<'a> {
    pub(crate) fn new(index: &'a mut SubjectIndex, groups: &'a mut Groups, now: u64) -> Self {
        Self { index, groups, now, budget: STEP_ROWS }
    }

    /// Describes a record that gets this offset, and this time unless that is out of order.
    pub(crate) fn row_of<'r>(&self, found: &'r WithHeaders, offset: u64, time: u64) -> NewRow<'r> {
        let WithHeaders { record, headers } = found;
        let head = &self.index.head;
        let number = |name| headers.get(name).and_then(|it| it.parse::<u64>().ok());
        let subject = record.key.as_ref().unwrap_or(&head.options.default_subject).clone();
        let lifetime = match number(TTL_HEADER) {
            Some(ttl) => RowLifetime::new(ttl, headers.get(MARKER_HEADER).is_some()),
            None if headers.get(TTL_HEADER) == Some("never") => RowLifetime::FOREVER,
            None => RowLifetime::default(),
        };
        let row = IndexRow {
            offset,
            subject: 0,
            bytes: self.index.counted_bytes(found),
            time: time.min(self.now).max(head.last_time),
            lifetime,
            due: number(DUE_HEADER).map_or(0, |due| due.max(1)),
        };
        NewRow { subject, id: headers.get(ID_HEADER).map(|id| (id, IdHash::of(id))), row }
    }

    /// Adds a record if its terms and the limits allow it.
    pub(crate) fn offer(&mut self, new: &NewRow<'_>, terms: &AppendTerms) -> AppendOutcome {
        if let Some(RecordCause::Unusable { offset }) = terms.cause {
            self.dismiss(offset);
        }
        if let Some(refusal) = self.unmet(new, terms).or_else(|| self.excess(new, terms)) {
            return refusal;
        }
        self.cancelled(terms).and_then(|row| self.remove(row.offset));
        match terms.cause {
            Some(RecordCause::Due { offset, next: Some(next), .. }) => {
                self.index.rows.set_due(offset, next.max(1));
            }
            Some(RecordCause::Due { offset, .. }) => drop(self.remove(offset)),
            Some(RecordCause::Expiry) => self.index.head.unmarked_since = self.now,
            Some(RecordCause::Unusable { .. }) | None => {}
        }
        self.add(new);
        if let Some(rollup) = terms.rollup {
            let filter = SubjectFilter::new((rollup == Rollup::Subject).then_some(&new.subject));
            self.purge(PurgeRule::Replaced, filter, 0..new.row.offset);
        }
        AppendOutcome::Stored(new.row.offset)
    }

    /// Adds a record if the limits allow it, whatever its id.
    pub(crate) fn add_if_room(&mut self, new: &NewRow<'_>) -> bool {
        let has_room = self.excess(new, &AppendTerms::default()).is_none();
        if has_room {
            self.add(new);
        }
        has_room
    }

    /// Adds a record, and removes those that it displaces.
    pub(crate) fn add(&mut self, new: &NewRow<'_>) {
        let NewRow { subject, id, row } = new;
        let index = &mut *self.index;
        let subject_id = index.rows.push(subject, *row);
        index.head.last_time = row.time;
        index.head.last_id =
            id.map_or_else(Bytes::new, |it| Bytes::copy_from_slice(it.0.as_bytes()));
        id.iter().for_each(|(_, hash)| index.ids.push(hash.seen(row.offset, row.time)));
        if !index.expired.is_empty() {
            index.expired.remove(&StoredSubject(subject[..].into()));
        }
        let is_needed = self.groups.row_added(row.offset, subject) || row.due > 0;
        // The limit can have been lowered since the record was scheduled. It would then displace all
        // others, unless the topic refuses records instead.
        let limit = index.head.options.bytes.filter(|_| !index.head.options.rejects_when_full);
        let is_too_large = limit.is_some_and(|limit| row.bytes > limit);
        if is_too_large || !is_needed && index.head.options.retention == SubjectRetention::Interest
        {
            self.remove(row.offset);
        } else if !index.head.options.rejects_when_subject_full && self.has_excess(subject_id) {
            self.index
                .rows
                .oldest_of(subject_id)
                .and_then(|oldest| self.remove_row(oldest, Some(self.now)));
        }
        self.budget += 1;
        self.keep_limits();
    }

    pub(crate) fn remove(&mut self, offset: u64) -> Option<(IndexRow, StoredSubject)> {
        self.remove_row(offset, None)
    }

    fn remove_row(
        &mut self,
        offset: u64,
        replaced_at: Option<u64>,
    ) -> Option<(IndexRow, StoredSubject)> {
        let SubjectIndex { head, rows, .. } = &mut *self.index;
        let is_gap = rows.first != Some(offset);
        let (row, subject) = rows.remove(offset)?;
        head.gap_bytes = head.gap_bytes.wrapping_add(if is_gap { row.bytes } else { 0 });
        self.groups.row_removed(row, &subject.0, replaced_at);
        Some((row, subject))
    }

    pub(crate) fn remove_if_unneeded(&mut self, offset: u64) {
        let SubjectIndex { head, rows, .. } = &*self.index;
        let is_unneeded = |row: IndexRow| !self.groups.need(offset, rows.name(row.subject));
        if head.options.retention != SubjectRetention::Limits
            && rows.get(offset).is_some_and(is_unneeded)
        {
            self.remove(offset);
        }
    }

    /// Starts a purge, and leaves to later commands what exceeds the budget.
    pub(crate) fn purge(&mut self, rule: PurgeRule, filter: SubjectFilter, offsets: Range<u64>) {
        let found = self.index.rows.matching(&filter, offsets.clone());
        let mut found = Vec::from_iter(found.take(self.budget + 1));
        let rest = found.drain(found.len().min(self.budget)..).next();
        self.budget -= found.len();
        for (offset, subject) in found {
            match rule {
                PurgeRule::Excess if !self.has_excess(subject) => {}
                PurgeRule::All | PurgeRule::Excess => drop(self.remove(offset)),
                PurgeRule::Replaced => drop(self.remove_row(offset, Some(self.now))),
                PurgeRule::Unneeded if self.index.rows.get(offset).is_some_and(|it| it.due > 0) => {
                }
                PurgeRule::Unneeded => self.remove_if_unneeded(offset),
            }
        }
        if let Some((from, _)) = rest {
            // An explicit purge may cover the rest before its turn comes, so no watcher gets it.
            let rule = if rule == PurgeRule::Replaced { PurgeRule::All } else { rule };
            let purges = &mut self.index.head.purges;
            purges.retain(|it| {
                (it.rule, &it.filter) != (rule, &filter) || it.offsets.end > offsets.end
            });
            purges.push(PendingPurge { rule, filter, offsets: from..offsets.end });
        }
    }

    /// Removes what has expired or exceeds a limit.
    pub(crate) fn expire(&mut self) {
        while let Some((_, offset)) = self.index.next_expiry().filter(|it| it.0 <= self.now)
            && self.spend()
        {
            if self.index.rows.get(offset).is_some_and(|row| row.lifetime == RowLifetime::FOREVER) {
                self.index.head.aged_from = offset + 1;
            } else if let Some((row, subject)) = self.remove(offset) {
                self.note_expiry(&row, subject);
            }
        }
        self.keep_limits();
        let now = self.now;
        let SubjectIndex { head, rows, ids, .. } = &mut *self.index;
        let window = millis(head.options.id_window);
        let mut steps = 0..STEP_ROWS;
        ids.forget(|id| id.time.saturating_add(window) <= now && steps.next().is_some());
        if !rows.dues.is_empty() {
            head.due_until = now;
        }
    }

    /// Does a step of the purges that earlier commands have left.
    pub(crate) fn continue_purges(&mut self) {
        while !self.index.head.purges.is_empty() && self.spend() {
            let PendingPurge { rule, filter, offsets } = self.index.head.purges.remove(0);
            self.purge(rule, filter, offsets);
        }
    }

    /// Makes a record that is due an ordinary one.
    fn dismiss(&mut self, offset: u64) {
        if self.index.rows.get(offset).is_some_and(|row| (1..=self.now).contains(&row.due)) {
            self.index.rows.set_due(offset, 0);
            if self.index.head.options.retention == SubjectRetention::Interest {
                self.remove_if_unneeded(offset);
            }
        }
    }

    fn cancelled(&self, terms: &AppendTerms) -> Option<IndexRow> {
        let rows = &self.index.rows;
        let subject = terms.cancels.as_ref()?;
        rows.get(rows.last_matching(&SubjectFilter::new([subject]))?)
    }

    fn note_expiry(&mut self, row: &IndexRow, subject: StoredSubject) {
        let SubjectIndex { head, rows, expired, .. } = &mut *self.index;
        if head.options.marks_expiry && !row.lifetime.is_marker() && rows.count_of(row.subject) == 0
        {
            if expired.is_empty() || head.unmarked_since.saturating_add(UNMARKED_MS) < self.now {
                *expired = Default::default();
                head.unmarked_since = self.now;
            }
            expired.insert(subject);
        }
    }

    fn keep_limits(&mut self) {
        while self.index.exceeds_limits() && self.spend() {
            self.index.rows.first.and_then(|first| self.remove(first));
        }
    }

    fn spend(&mut self) -> bool {
        self.budget.checked_sub(1).inspect(|left| self.budget = *left).is_some()
    }

    fn has_excess(&self, subject: u64) -> bool {
        let limit = self.index.head.options.subject_records;
        limit.is_some_and(|limit| self.index.rows.count_of(subject) > limit)
    }

    /// The first condition that does not hold. The id comes first, so that a retry learns of its success.
    fn unmet(&self, new: &NewRow<'_>, terms: &AppendTerms) -> Option<AppendOutcome> {
        let SubjectIndex { head, rows, ids, expired, .. } = &*self.index;
        if let Some(seen) = new.id.and_then(|(_, hash)| ids.get(hash))
            && seen.time.saturating_add(millis(head.options.id_window)) > self.now
        {
            return Some(AppendOutcome::Duplicate(seen.offset));
        }
        if let Some(expected) = terms.subject_end {
            let filter = SubjectFilter::new([terms.end_of.as_ref().unwrap_or(&new.subject)]);
            let end = rows.last_matching(&filter).map_or(0, |last| last + 1);
            if end != expected {
                return Some(AppendOutcome::WrongSubjectEnd(end));
            }
        }
        if terms.offset.is_some_and(|expected| expected != new.row.offset) {
            return Some(AppendOutcome::WrongOffset(new.row.offset));
        }
        if terms.last_id.as_ref().is_some_and(|expected| !head.has_last_id(expected)) {
            let shown = head.last_id.slice(..head.last_id.len().min(SHOWN_ID_BYTES));
            return Some(AppendOutcome::WrongLastId(shown));
        }
        if self.cancelled(terms).is_some_and(|row| row.due == 0) {
            return Some(AppendOutcome::NotCancellable);
        }
        let is_open = match terms.cause? {
            RecordCause::Unusable { .. } => false,
            RecordCause::Due { offset, due, .. } => {
                due > 0 && rows.get(offset).is_some_and(|row| row.due == due)
            }
            RecordCause::Expiry => {
                let subject = StoredSubject(new.subject[..].into());
                expired.range(&subject..=&subject).next().is_some()
            }
        };
        (!is_open).then_some(AppendOutcome::Needless)
    }

    /// The limit that refuses a record. One that replaces another of its subject needs less room.
    fn excess(&mut self, new: &NewRow<'_>, terms: &AppendTerms) -> Option<AppendOutcome> {
        let options = &self.index.head.options;
        let rows = &mut self.index.rows;
        if options.bytes.is_some_and(|limit| new.row.bytes > limit) {
            return Some(AppendOutcome::TooManyBytes);
        }
        if !options.rejects_when_full && !options.rejects_when_subject_full {
            return None;
        }
        let is_full = |id: &u64| options.subject_records.is_some_and(|it| rows.count_of(*id) >= it);
        let full = rows.id(&new.subject).filter(is_full);
        if full.is_some() && options.rejects_when_subject_full && terms.rollup.is_none() {
            return Some(AppendOutcome::SubjectFull);
        }
        let replaced = full.and_then(|id| rows.oldest_of(id)).and_then(|offset| rows.get(offset));
        let growth = new.row.bytes.saturating_sub(replaced.map_or(0, |row| row.bytes));
        if !options.rejects_when_full {
            None
        } else if replaced.is_none() && options.records.is_some_and(|limit| rows.count >= limit) {
            Some(AppendOutcome::TooManyRecords)
        } else if growth > 0 && options.bytes.is_some_and(|limit| rows.bytes + growth > limit) {
            Some(AppendOutcome::TooManyBytes)
        } else {
            None
        }
    }
}

impl SubjectIndex {
    /// What a record counts against the limit on bytes.
    pub(crate) fn counted_bytes(&self, found: &WithHeaders) -> u64 {
        let WithHeaders { record, headers } = found;
        let options = &self.head.options;
        let subject = record.key.as_ref().unwrap_or(&options.default_subject);
        let claimed = headers.get(HEADER_BYTES_HEADER).and_then(|it| it.parse::<u64>().ok());
        // A false size must not displace the other records.
        let stored = headers.as_bytes().len() as u64;
        let headers = claimed.map_or(stored, |claimed| claimed.min(2 * stored));
        let content = (subject.len() + record.value.len()) as u64;
        (headers + content + u64::from(options.record_overhead)).min(u32::MAX.into())
    }

    /// The wall time at which an edit has work to do.
    pub(crate) fn next_edit(&self) -> Option<u64> {
        if self.is_purging() {
            return Some(0);
        }
        let window = millis(self.head.options.id_window).saturating_add(ID_SLACK_MS);
        let id = self.ids.oldest().map(|id| id.time.saturating_add(window));
        let due = self.rows.dues.range((self.head.due_until, u64::MAX)..).next().map(|it| it.0);
        [self.next_expiry().map(|it| it.0), id, due].into_iter().flatten().min()
    }

    pub(crate) fn is_purging(&self) -> bool {
        !self.head.purges.is_empty() || self.exceeds_limits()
    }

    /// Whether the oldest record must go. A topic that refuses new records keeps those that it has.
    fn exceeds_limits(&self) -> bool {
        let Self { head, rows, .. } = self;
        !head.options.rejects_when_full
            && (head.options.records.is_some_and(|limit| rows.count > limit)
                || head.options.bytes.is_some_and(|limit| rows.bytes > limit))
    }

    /// The time and offset of the record that expires next.
    fn next_expiry(&self) -> Option<(u64, u64)> {
        let by_age = self.head.options.age.and_then(|age| {
            let (offset, _) = self.rows.keys(self.head.aged_from..u64::MAX).next()?;
            Some((self.rows.get(offset)?.time.saturating_add(millis(age)), offset))
        });
        by_age.into_iter().chain(self.rows.expiries.iter().next().copied()).min()
    }
}
