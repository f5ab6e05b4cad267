//! The state machine's handling of scheduled records: adding, cancelling, copying and listing them.
//!
//! Pure. Invariant: a record is checked against the topic's options when it is scheduled, and never
//! again, so an accepted record is always appended.

mod delivery;

use std::collections::BTreeSet;

use bytes::Bytes;
use zmesh_base::feature::Feature;

use super::timers::LogTimer;
use super::{LogMachine, page};
use crate::log::batch::Batch;
use crate::log::command::answer::NamedPage;
use crate::log::command::query::PAGE_ROWS_MAX;
use crate::log::command::refusal::Refusal;
use crate::log::options::TopicOptions;
use crate::log::record::{self, WithHeaders};
use crate::log::table::{
    CancelScheduled, CopyScheduled, CountScheduled, ListScheduled, ScheduleRecords,
};
use crate::log::{SCHEDULE_DELAY_MAX, SCHEDULED_MAX};
use crate::replica::AppliedLog;
use crate::schedule::payloads::{self, ScheduledPayloads};
use crate::schedule::pending::{ScheduleEntry, TopicSchedule};
use crate::schedule::{Due, FirstScheduled, IDS_MAX, Listing};
use zmesh_commands::internals::*;

/// Ids start from the time, so that a restored cluster or a promoted mirror does not repeat those of
/// its source. With this many per millisecond, they are exact in JSON until the year 2248.
const IDS_PER_MS: u64 = 1_024;
/// Maximum record bytes per listing, unless a single record is larger.
const LISTING_BYTES: usize = 256 << 10;

/// What the state machine knows about the scheduled records of all topics.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub(super) struct Schedules {
    /// No id from this one on was assigned, so a recreated topic does not repeat any.
    pub(super) next_id: u64,
    /// The number of pending records, and below their bytes. Both are derived from the topics.
    count: u64,
    bytes: u64,
    /// The topics that are [due](TopicSchedule::is_due), also derived.
    due: BTreeSet<Bytes>,
}

impl Schedules {
    /// Counts the records of a topic.
    pub(super) fn add(&mut self, schedule: &TopicSchedule) {
        self.count += schedule.count();
        self.bytes += schedule.bytes();
    }

    /// Reverses [`add`](Self::add).
    pub(super) fn remove(&mut self, schedule: &TopicSchedule) {
        self.count -= schedule.count();
        self.bytes -= schedule.bytes();
    }

    /// The bytes that all pending records need in the Raft log.
    pub(super) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// The number of pending records.
    pub(super) fn count(&self) -> u64 {
        self.count
    }

    fn check_capacity(&self, more: usize, level: u32) -> Result<(), Refusal> {
        if Feature::UncountedState.is_enabled_at(level) || self.count + more as u64 <= SCHEDULED_MAX
        {
            Ok(())
        } else {
            Err(Refusal::ScheduleFull { limit: SCHEDULED_MAX })
        }
    }
}

impl LogMachine {
    /// Derives a topic's timer, and whether it is among the due topics.
    pub(super) fn update_schedule_timer(&mut self, name: &Bytes) {
        // Use the stored name: `name` may be a slice that would keep a whole frame alive.
        let (name, due, is_due) = match self.topics.get_key_value(name) {
            Some((name, topic)) if topic.origin.is_some() => (name, None, false),
            Some((_, topic)) if topic.schedule.next_id == 0 => return,
            Some((name, topic)) => (name, topic.schedule.first_due(), topic.schedule.is_due),
            None => (name, None, false),
        };
        self.timers.set(LogTimer::Scheduled(name.clone()), due.filter(|_| !is_due));
        if is_due {
            self.schedules.due.insert(name.clone())
        } else {
            self.schedules.due.remove(name)
        };
    }

    /// Changes the scheduled records of a topic, and updates the derived fields.
    pub(super) fn with_schedule<T>(
        &mut self,
        name: &Bytes,
        change: impl FnOnce(&mut TopicSchedule) -> T,
    ) -> Result<T, Refusal> {
        let now = self.time.time;
        self.schedules.remove(&self.topics.get(name).ok_or(Refusal::TopicUnknown)?.schedule);
        let changed = self.with(name, |topic| {
            let changed = change(&mut topic.schedule);
            topic.schedule.is_due &= topic.schedule.first_due().is_some_and(|due| due <= now);
            changed
        })?;
        self.schedules.add(&self.topics[name].schedule);
        self.update_schedule_timer(name);
        Ok(changed)
    }

    /// Removes the pending records of a mirror that its source has appended as these batches. This
    /// is atomic with copying them, so a promotion neither loses nor repeats one.
    pub(super) fn forget_delivered(&mut self, name: &Bytes, batches: &[Batch]) {
        if self.topics.get(name).is_none_or(|topic| topic.schedule.count() == 0) {
            return;
        }
        let records = batches.iter().flat_map(|it| it.decode_with_headers().unwrap_or_default());
        let forget = |schedule: &mut TopicSchedule| {
            for record in records {
                if let Some(id) = payloads::id_in(&record.headers)
                    && let Some(pending) = schedule.get(id)
                    && payloads::delivered(record, id).is_ok_and(|record| pending.is(&record))
                {
                    schedule.remove(id);
                }
            }
        };
        self.with_schedule(name, forget).ok();
    }

    pub(super) fn schedule(
        &mut self,
        index: u64,
        command: &ScheduleRecords,
        agreed: u32,
    ) -> Result<FirstScheduled, Refusal> {
        let ScheduleRecords { topic: ref name, must_exist, due, count, ref records } = *command;
        self.check_writable(name, Feature::Mirrors.level())?;
        // A new id would pass those that the restore has yet to add.
        if Feature::Subjects.is_enabled_at(agreed) && self.is_held(name) {
            return Err(Refusal::Restoring);
        }
        let topic = self.topics.get(&**name);
        let (options, next_id) = match topic {
            Some(topic) => (topic.options, topic.schedule.next_id),
            None if must_exist => return Err(Refusal::TopicUnknown),
            None => (TopicOptions::default(), 0),
        };
        let due = self.log_time_of(due)?;
        let first = next_id.max(self.schedules.next_id).max(self.time.time * IDS_PER_MS);
        let mut decoded = Vec::new();
        let mut from_end = records.len();
        let level = Feature::ScheduledRecords.level();
        options.admit(records, count, level)?;
        record::walk(records, count, level, |record| decoded.push(record))?;
        self.schedules.check_capacity(decoded.len(), agreed)?;
        let mut added = Vec::with_capacity(decoded.len());
        for (id, record) in (first..).zip(decoded) {
            if let Some(topic) = topic.filter(|it| it.subjects.is_some()) {
                topic.check_size(&payloads::with_id(record.clone(), id)?, record.bytes())?;
            }
            let bytes = record.encoded_bytes();
            added.push((id, pending(record, id, due, index, from_end)?));
            from_end -= bytes;
        }
        if !self.topics.contains_key(&**name) {
            self.insert(index, name, options)?;
        }
        self.push_scheduled(name, added)?;
        let is_first = next_id < first && self.topics[&**name].schedule.skipped.is_empty();
        if is_first && Feature::Subjects.is_enabled_at(agreed) {
            self.with_schedule(name, |schedule| schedule.skipped = next_id..first)?;
        }
        self.schedules.next_id = first + u64::from(count);
        Ok(FirstScheduled { id: first, due: due.saturating_sub(self.time.ahead) })
    }

    /// Converts a due time to log time. A time in the past becomes the present.
    fn log_time_of(&self, due: Due) -> Result<u64, Refusal> {
        let now = self.time.time;
        let delay = match due {
            Due::After(delay) => delay,
            Due::At(time) => time.saturating_add(self.time.ahead).saturating_sub(now),
        };
        if u128::from(delay) <= SCHEDULE_DELAY_MAX.as_millis() {
            Ok(now + delay)
        } else {
            Err(Refusal::ScheduleTooFar)
        }
    }

    /// Returns how many of the records were pending.
    pub(super) fn cancel(&mut self, command: &CancelScheduled) -> Result<u64, Refusal> {
        let CancelScheduled { topic: ref name, mirror, ref ids } = *command;
        if mirror != 0 {
            self.mirror(name, mirror)?;
        } else if self.existing(name).is_ok_and(|topic| topic.is_restoring()) {
            return Err(Refusal::Restoring);
        } else if self.topics.get(&**name).is_some_and(|topic| topic.is_mirror()) {
            return Err(Refusal::Mirror);
        }
        self.with_schedule(name, |schedule| {
            let cancelled = ids.iter().filter(|id| schedule.remove(**id)).count() as u64;
            schedule.cancelled = schedule.cancelled.wrapping_add(cancelled);
            cancelled
        })
    }

    /// Returns how many of the records were skipped and are not pending.
    pub(super) fn copy_scheduled(
        &mut self,
        index: u64,
        command: &CopyScheduled,
        agreed: u32,
    ) -> Result<u64, Refusal> {
        let CopyScheduled { topic: ref name, id, mirror_end, ref items } = *command;
        let topic = self.identified(name, id)?;
        match (mirror_end, topic.is_mirror()) {
            (None, true) => return Err(Refusal::Mirror),
            (Some(_), false) => return Err(Refusal::CursorMissing),
            // Another process has copied records, among which may be one of these.
            (Some(end), true) if end != topic.end() => {
                return Err(Refusal::OffsetMismatch { current: topic.end() });
            }
            (None, false) | (Some(_), true) => {}
        }
        let (passed, new) =
            items.split_at(items.partition_point(|it| it.base < topic.schedule.next_id));
        let gone = passed.iter().filter(|item| topic.schedule.get(item.base).is_none()).count();
        self.schedules.check_capacity(new.len(), agreed)?;
        let mut left: usize = new.iter().map(Batch::encoded_bytes).sum();
        let mut added = Vec::with_capacity(new.len());
        for item in new {
            left -= item.encoded_bytes();
            let record = item.decode_with_headers()?.pop().ok_or(Refusal::Records)?;
            let due = item.timestamp + self.time.ahead;
            let from_end = left + item.records.len();
            added.push((item.base, pending(record, item.base, due, index, from_end)?));
        }
        self.push_scheduled(name, added)?;
        Ok(gone as u64)
    }

    fn push_scheduled(
        &mut self,
        name: &Bytes,
        added: Vec<(u64, ScheduleEntry)>,
    ) -> Result<(), Refusal> {
        self.with_schedule(name, |schedule| {
            added.into_iter().for_each(|(id, pending)| schedule.push(id, pending));
        })
    }

    pub(super) fn skipped_ids(&self, name: &Bytes) -> Result<(u64, u64), Refusal> {
        let skipped = &self.existing(name)?.schedule.skipped;
        Ok((skipped.start, skipped.end))
    }

    pub(super) fn count_scheduled(
        &self,
        query: &CountScheduled,
        is_listed: impl Fn(&Bytes) -> bool,
    ) -> NamedPage<u64> {
        page(&self.topics, &[], &query.after, PAGE_ROWS_MAX, |name, topic| {
            Some(topic.schedule.count()).filter(|count| *count > 0 && is_listed(name))
        })
    }

    pub(super) fn list_scheduled(
        &self,
        query: &ListScheduled,
        past: &dyn AppliedLog,
    ) -> Result<Listing, Refusal> {
        let ListScheduled { topic: ref name, after, limit, with_records } = *query;
        let topic = self.existing(name)?;
        let schedule = &topic.schedule;
        let ahead = self.time.ahead;
        let records = schedule.after(after).copied().take(limit.min(IDS_MAX) as usize);
        let items: Vec<Batch> = match with_records.then_some(past) {
            Some(past) => ScheduledPayloads::new(past, ahead).read(records, LISTING_BYTES)?,
            None => records.map(|(id, pending)| payloads::item(id, &pending, ahead)).collect(),
        };
        Ok(Listing {
            topic_id: topic.id,
            end: topic.end(),
            count: schedule.count(),
            next_id: schedule.next_id,
            cancelled: schedule.cancelled,
            more: schedule.after(items.last().map_or(after, |last| last.base)).next().is_some(),
            items,
        })
    }
}

/// Describes a record that starts `from_end` bytes before the end of the command at `index`.
fn pending(
    record: WithHeaders,
    id: u64,
    due: u64,
    index: u64,
    from_end: usize,
) -> Result<ScheduleEntry, Refusal> {
    let delivered = payloads::delivered(record, id)?;
    let size = |bytes: usize| u32::try_from(bytes).map_err(|_| Refusal::Records);
    let from_end = size(from_end)?;
    let bytes = size(delivered.len())?;
    Ok(ScheduleEntry { due, index, from_end, bytes, checksum: crc32c::crc32c(&delivered) })
}
