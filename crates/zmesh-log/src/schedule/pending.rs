//! The scheduled records of one topic: ids, due times and locations in the Raft log.
//!
//! A pending record stays in the Raft log entry that scheduled it. So that it does not keep the log
//! from being truncated, a sweep relocates the records in id order. It covers only those that
//! existed when it began, so it ends however fast new ones arrive.
//!
//! Pure. Invariants: `by_due` and `bytes` agree with `by_id`, whose ids are below `next_id`. The
//! records before the rest of the sweep are in log order, and so are those after it.

use std::ops::{Bound, Range};

use crate::cow::Map;

/// The bytes that precede each record in a relocation.
const ITEM_BYTES: u64 = 24;

/// The scheduled records of a topic. Clones share memory.
#[derive(Clone, Debug, Default)]
pub(crate) struct TopicSchedule {
    by_id: Map<u64, ScheduleEntry>,
    /// Due times with ids, in the order of delivery.
    by_due: Map<(u64, u64), ()>,
    bytes: u64,
    /// The topic has had no id from this one on.
    pub(crate) next_id: u64,
    /// The ids that the topic skipped when it first assigned one. A copy with such an id comes from
    /// another topic, whereas one with any other id below `next_id` may have been delivered here.
    pub(crate) skipped: Range<u64>,
    pub(crate) sweep: ScheduleSweep,
    /// The number of records that were ever cancelled. A mirror process watches it.
    pub(crate) cancelled: u64,
    /// Whether a tick has found a record due, so that the topic waits for the leader instead of a
    /// timer.
    pub(crate) is_due: bool,
}

/// The rest of the last sweep.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub(crate) struct ScheduleSweep {
    /// The ids from `from` up to `until` have yet to be relocated.
    pub(crate) from: u64,
    pub(crate) until: u64,
    /// A lower bound on the log indexes of those records.
    pub(crate) floor: u64,
}

/// A record that has not been appended yet.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) struct ScheduleEntry {
    /// In log time. The record is due once the clock has passed it, because stamps are rounded down.
    pub(crate) due: u64,
    /// The log index of the entry that holds the record.
    pub(crate) index: u64,
    /// The distance from the start of the record to the end of that entry's command.
    pub(crate) from_end: u32,
    /// The size of the record [as it is delivered](super::payloads::delivered), and below its CRC32C.
    pub(crate) bytes: u32,
    pub(crate) checksum: u32,
}

impl TopicSchedule {
    /// Adds a record whose id is above all others.
    pub(crate) fn push(&mut self, id: u64, pending: ScheduleEntry) {
        let former = self.by_id.insert(id, pending);
        assert!(former.is_none(), "an id is used once");
        self.by_due.insert((pending.due, id), ());
        self.bytes += ITEM_BYTES + u64::from(pending.bytes);
        self.next_id = self.next_id.max(id + 1);
    }

    /// Removes a record, and returns whether it was pending.
    pub(crate) fn remove(&mut self, id: u64) -> bool {
        let Some((_, pending)) = self.by_id.remove(&id) else { return false };
        self.by_due.remove(&(pending.due, id));
        self.bytes -= ITEM_BYTES + u64::from(pending.bytes);
        true
    }

    /// Points a record at its copy in the entry `index`, if it is next in the sweep.
    pub(crate) fn relocate(&mut self, id: u64, record: &[u8], index: u64, from_end: u32) {
        let is_next = self.unswept().next().is_some_and(|(next, _)| *next == id);
        let Some(&pending) = self.get(id).filter(|it| is_next && it.is(record)) else { return };
        if !self.is_sweeping() {
            self.sweep =
                ScheduleSweep { from: id, until: self.next_id, floor: self.floor().unwrap_or(0) };
        }
        self.by_id.insert(id, ScheduleEntry { index, from_end, ..pending });
        self.sweep.from = id + 1;
    }

    /// Moves all due times by some milliseconds.
    pub(crate) fn shift(&mut self, shift: i64) {
        for (id, pending) in Vec::from_iter(self.after(0).copied().take_while(|_| shift != 0)) {
            self.remove(id);
            self.push(
                id,
                ScheduleEntry { due: pending.due.saturating_add_signed(shift), ..pending },
            );
        }
    }

    pub(crate) fn get(&self, id: u64) -> Option<&ScheduleEntry> {
        self.by_id.get(&id)
    }

    /// The number of pending records.
    pub(crate) fn count(&self) -> u64 {
        self.by_id.len() as u64
    }

    /// The bytes that the pending records need in the Raft log.
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// The records with ids above `id`.
    pub(crate) fn after(&self, id: u64) -> impl Iterator<Item = &(u64, ScheduleEntry)> {
        self.by_id.range((Bound::Excluded(id), Bound::Unbounded))
    }

    /// The records that are due at `now`, in the order of delivery.
    pub(crate) fn due(&self, now: u64) -> impl Iterator<Item = (u64, ScheduleEntry)> {
        let ids = self.by_due.range(..(now, 0)).map(|((_, id), ())| *id);
        ids.filter_map(|id| Some((id, *self.get(id)?)))
    }

    /// The first log time at which a record is due.
    pub(crate) fn first_due(&self) -> Option<u64> {
        self.by_due.iter().next().map(|((due, _), ())| due + 1)
    }

    /// The rest of the sweep, or all records if it is complete.
    pub(crate) fn unswept(&self) -> impl Iterator<Item = &(u64, ScheduleEntry)> {
        let ScheduleSweep { from, until, .. } = self.sweep;
        self.by_id.range(if self.is_sweeping() { from..until } else { 0..u64::MAX })
    }

    /// The low-water mark: no pending record is in an earlier log entry.
    pub(crate) fn floor(&self) -> Option<u64> {
        if self.by_id.is_empty() {
            return None;
        }
        let firsts = [self.by_id.iter().next(), self.by_id.range(self.sweep.until..).next()];
        let indexes = firsts.into_iter().flatten().map(|(_, pending)| pending.index);
        indexes.chain(self.is_sweeping().then_some(self.sweep.floor)).min()
    }

    fn is_sweeping(&self) -> bool {
        self.by_id.range(self.sweep.from..).next().is_some_and(|(id, _)| *id < self.sweep.until)
    }
}

impl PartialEq for TopicSchedule {
    fn eq(&self, other: &Self) -> bool {
        let state = |it: &Self| (it.next_id, it.skipped.clone(), it.sweep, it.cancelled, it.is_due);
        state(self) == state(other) && self.by_id.iter().eq(other.by_id.iter())
    }
}

impl Eq for TopicSchedule {}

impl ScheduleEntry {
    /// Whether these bytes are the record as it is delivered.
    pub(crate) fn is(&self, record: &[u8]) -> bool {
        record.len() == self.bytes as usize && crc32c::crc32c(record) == self.checksum
    }
}
