//! A topic with a [subject index](crate::subjects): how its rows and its stored bytes stay in step.
//!
//! Pure and deterministic. Invariant: the topic's own retention options are unset, so bytes go only after
//! their rows.

use std::time::Duration;

use bytes::Bytes;
use zmesh_base::feature::LEVEL_MAX;

use super::TopicState;
use super::index_edit::IndexEdit;
use crate::consumers::Groups;
use crate::log::batch::Batch;
use crate::log::subjects::{SubjectFilter, SubjectOptions, SubjectRetention, SubjectStatus};
use crate::log::{AGE_MAX, AGE_MIN, Refusal, TopicOptions, WithHeaders, record};
use crate::position::HOLD;
use crate::replica::Logged;
use crate::subjects::{DelayedTrim, PurgeRule, SubjectIndex};
use zmesh_commands::internals::*;

/// How long the bytes of removed records stay at least.
pub const TRIM_DELAY_MS: u64 = 5_000;

impl TopicState {
    /// The offset of the oldest record that exists.
    pub(crate) fn start(&self) -> u64 {
        self.subjects.as_ref().map_or(self.first, |it| it.rows.first.unwrap_or_else(|| self.end()))
    }

    /// The offset from which a read finds nothing.
    pub(crate) fn read_end(&self) -> u64 {
        let Some(index) = &self.subjects else { return self.next };
        index.rows.keys(0..self.next).next_back().map_or_else(|| self.end(), |(last, _)| last + 1)
    }

    /// Whether the index is being restored. It lacks consumer groups then, so its retention could remove
    /// their records, and a new consumer group of a work queue could overlap with them.
    pub(crate) fn is_restoring(&self) -> bool {
        let is_marked = || self.is_mirror() || self.cursors.contains_key(HOLD.as_bytes());
        self.subjects.is_some() && self.origin.is_none() && is_marked()
    }

    pub(crate) fn edit(&mut self, wall: u64) -> Option<IndexEdit<'_>> {
        Some(IndexEdit::new(self.subjects.as_mut()?, &mut self.groups, wall))
    }

    /// Adds the rows of valid records, without conditions.
    pub(super) fn add_rows(&mut self, batch: &Batch, time: u64, wall: u64) {
        let Some(mut edit) = self.edit(wall) else { return };
        for (offset, record) in (batch.base..).zip(batch.decode_with_headers().unwrap_or_default())
        {
            edit.add(&edit.row_of(&record, offset, time));
        }
    }

    /// Changes the options of the index, and removes what they no longer allow.
    pub(crate) fn set_subject_options(&mut self, options: SubjectOptions, wall: u64) {
        let Some(mut edit) = self.edit(wall) else { return };
        let head = &mut edit.index.head;
        let old = std::mem::replace(&mut head.options, options);
        let new = &head.options;
        head.revision = head.revision.wrapping_add(1);
        let has_other_retention = new.retention != old.retention;
        // Scheduled records can have exceeded a limit that only refuses.
        let starts_to_replace = old.rejects_when_subject_full && !new.rejects_when_subject_full;
        let kept = old.subject_records.filter(|_| !starts_to_replace);
        if new.subject_records.is_some_and(|limit| kept.is_none_or(|kept| limit < kept)) {
            edit.purge(PurgeRule::Excess, SubjectFilter::default(), 0..u64::MAX);
        }
        if has_other_retention {
            edit.index.head.purges.retain(|it| it.rule != PurgeRule::Unneeded);
            // Without a consumer group, the records wait for the first one.
            if !self.groups.is_empty() {
                self.drop_unneeded(wall);
            }
        }
    }

    /// Removes the records in which the consumer groups have lost interest.
    pub(crate) fn drop_unneeded(&mut self, wall: u64) {
        let end = self.end();
        if let Some(mut edit) = self.edit(wall)
            && edit.index.head.options.retention == SubjectRetention::Interest
        {
            edit.purge(PurgeRule::Unneeded, SubjectFilter::default(), 0..end);
        }
    }

    /// Draws the consequences of any command. A standby gets them from its source.
    pub(crate) fn settle_index(&mut self, now: Logged) {
        let end = self.end();
        let wall = now.time - now.ahead;
        let is_own = self.origin.is_none();
        let Some(mut edit) = self.edit(wall).filter(|_| is_own) else { return };
        let finished = edit.groups.follow(&edit.index.rows, end, now);
        finished.into_iter().for_each(|offset| edit.remove_if_unneeded(offset));
        edit.expire();
        let group_ids = edit.groups.id_sum();
        let has_work = !edit.index.expired.is_empty() || edit.index.due().next().is_some();
        let head = &mut edit.index.head;
        let has_other_groups = std::mem::replace(&mut head.group_ids, group_ids) != group_ids;
        if std::mem::replace(&mut head.has_work, has_work) != has_work || has_other_groups {
            head.revision = head.revision.wrapping_add(1);
        }
        let count = edit.groups.len() as u64;
        if std::mem::replace(&mut head.group_count, count) >= count && has_other_groups {
            self.drop_unneeded(wall);
        }
        self.reclaim(now.time);
    }

    /// The log time at which [`settle_index`](Self::settle_index) or a tick has work to do.
    pub(crate) fn index_timer(&self, ahead: u64) -> Option<u64> {
        let index = self.subjects.as_ref().filter(|_| self.origin.is_none())?;
        let edit = index.next_edit().map(|wall| wall.saturating_add(ahead));
        let times = [edit, index.reclaim.map(|it| it.due), self.groups.next_change(ahead)];
        times.into_iter().flatten().min().map(|time| time.clamp(1, u64::MAX >> 17))
    }

    pub(crate) fn subject_status(&self, index: &SubjectIndex) -> SubjectStatus {
        let SubjectIndex { head, rows, .. } = index;
        let mut it = SubjectStatus::default();
        it.id = self.id;
        it.options = head.options.clone();
        it.created = head.created;
        it.first = self.start();
        it.next = self.end();
        it.last_time = head.last_time;
        it.first_time = rows.get(it.first).map_or(0, |row| row.time);
        it.records = rows.count;
        it.bytes = rows.bytes;
        it.subjects = rows.subject_count();
        it.groups = self.groups.len() as u64;
        it.is_purging = index.is_purging();
        it.is_restoring = self.is_restoring();
        it
    }

    /// The topic's options, with the limits of its index as far as they can express them.
    pub(crate) fn shown_options(&self) -> TopicOptions {
        let Some(index) = &self.subjects else { return self.options };
        let SubjectOptions { age, bytes, records, .. } = index.head.options;
        let age = age.map(|age| Duration::from_secs(age.as_secs()).clamp(AGE_MIN, AGE_MAX));
        let [bytes, records] = [bytes, records].map(|limit| limit.map(|it| it.max(1)));
        TopicOptions { age, bytes, records, ..self.options }
    }

    /// Refuses a record that alone exceeds the bytes of the index. Its sender gave it `sent_bytes`.
    pub(crate) fn check_size(
        &self,
        record: &WithHeaders,
        sent_bytes: usize,
    ) -> Result<(), Refusal> {
        let Some(index) = &self.subjects else { return Ok(()) };
        let limit = index.head.options.bytes.unwrap_or(u64::MAX);
        match index.counted_bytes(record).saturating_sub(limit) {
            0 => Ok(()),
            excess => Err(Refusal::TooLarge { limit: (sent_bytes as u64).saturating_sub(excess) }),
        }
    }

    /// Refuses an append unless the limits admit all of its records. Near a limit, it tries them on a
    /// copy of the index, because each may replace an earlier one.
    pub(crate) fn check_room(&self, records: &Bytes, count: u32) -> Result<(), Refusal> {
        let Some(index) = self.subjects.as_deref() else {
            return if self.is_full() { Err(Refusal::TopicFull) } else { Ok(()) };
        };
        let options = &index.head.options;
        let (free_records, free_bytes) = self.room();
        let overhead = u64::from(options.record_overhead) + options.default_subject.len() as u64;
        // Headers may count twice.
        let most = overhead.saturating_mul(count.into()).saturating_add(2 * records.len() as u64);
        if options.bytes.is_some_and(|limit| most > limit) {
            let mut fits = Ok(());
            record::walk(records, count, LEVEL_MAX, |it| {
                if let Err(refusal) = self.check_size(&it, it.bytes()) {
                    fits = Err(refusal);
                }
            })?;
            fits?;
        }
        if !options.rejects_when_subject_full && free_records >= count.into() && free_bytes >= most
        {
            return Ok(());
        }
        self.options.admit(records, count, LEVEL_MAX)?;
        let needs_groups = options.retention == SubjectRetention::Interest;
        let mut groups = if needs_groups { self.groups.clone() } else { Groups::new() };
        let mut copy = index.clone();
        let mut next = self.end();
        let time = index.head.last_time;
        let mut trial = IndexEdit::new(&mut copy, &mut groups, time);
        record::walk(records, count, LEVEL_MAX, |record| {
            next += u64::from(trial.add_if_room(&trial.row_of(&record, next, time)));
        })?;
        match next - self.end() {
            fitting if fitting == u64::from(count) => Ok(()),
            0 => Err(Refusal::TopicFull),
            _ => Err(Refusal::NoRoomForAll),
        }
    }

    /// The records and the bytes that the index takes before it refuses any.
    pub(crate) fn room(&self) -> (u64, u64) {
        let index = self.subjects.as_deref().filter(|it| it.head.options.rejects_when_full);
        let Some(SubjectIndex { head, rows, .. }) = index else { return (u64::MAX, u64::MAX) };
        let left = |limit: Option<u64>, used| limit.map_or(u64::MAX, |it| it.saturating_sub(used));
        (left(head.options.records, rows.count), left(head.options.bytes, rows.bytes))
    }

    /// Removes from the `count` records of a log entry those that were refused.
    pub(crate) fn accepted(&self, entry: u64, count: u32, records: Bytes) -> (u32, Bytes) {
        let all = self.subjects.iter().flat_map(|it| it.refused.range((entry, 0)..=(entry, count)));
        let mut refused = all.peekable();
        if refused.peek().is_none() {
            return (count, records);
        }
        let mut kept = 0;
        let mut out = Vec::with_capacity(records.len());
        for (place, span) in (0..count).zip(record_spans(&records)) {
            if refused.next_if(|it| it.1 == place).is_none() {
                kept += 1;
                out.extend_from_slice(&records[span]);
            }
        }
        (kept, out.into())
    }

    fn reclaim(&mut self, now: u64) {
        let due = self.subjects.as_mut().and_then(|it| it.reclaim.take_if(|it| it.due <= now));
        due.into_iter().for_each(|it| self.trim(it.before));
        let before = self.start();
        let floor = self.points.floor().unwrap_or(u64::MAX);
        let Some(SubjectIndex { reclaim, refused, .. }) = self.subjects.as_deref_mut() else {
            return;
        };
        if before.min(self.next) > self.first {
            reclaim.get_or_insert(DelayedTrim { before, due: now + TRIM_DELAY_MS });
        }
        Vec::from_iter(refused.range(..(floor, 0)).copied())
            .iter()
            .for_each(|it| refused.remove(it));
    }
}

/// Where each record lies in the bytes of a batch.
pub(crate) fn record_spans(records: &[u8]) -> impl Iterator<Item = std::ops::Range<usize>> {
    let mut end = 0;
    std::iter::from_fn(move || {
        let start = end;
        end += record::skim(&records[start..], 1, LEVEL_MAX, |_| ())?.0;
        Some(start..end)
    })
}
