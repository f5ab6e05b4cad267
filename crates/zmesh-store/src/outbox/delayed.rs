//! The records that transactions have scheduled.
//!
//! They wait in the store and not in the log's schedule, so that they are part of the same state as
//! the keys in every copy. A tick moves them to their lane, as a transaction of its revision would.
//!
//! Pure.

use bytes::Bytes;

use super::{BYTES_MAX, ENTRIES_MAX, EntryStamp, Maintained};
use crate::KvMachine;
use crate::codec::Wire;
use crate::draft::Draft;
use crate::index::backlogs::topic_of;
use crate::kv::command::outbox::{DelayedParcel, LaneEntry, LaneItem};
use crate::kv::command::{KeyRange, LogTime};
use crate::log::SCHEDULE_DELAY_MAX;
use crate::log::relayed::sequence;
use crate::log::schedule::Due;
use crate::rows::outbox::{DELAYED, delayed_of, delayed_row};
use crate::rows::version::Version;

impl Draft<'_> {
    pub(super) fn delay(&mut self, stamp: EntryStamp, ordinal: u64, delayed: DelayedParcel) {
        let time = stamp.time;
        let delay = match delayed.due {
            Due::After(delay) => delay,
            Due::At(at) => time.to_log(at).saturating_sub(time.now),
        };
        let longest = u64::try_from(SCHEDULE_DELAY_MAX.as_millis()).unwrap_or(u64::MAX);
        // A stamp is rounded down.
        let due = time.now + delay.min(longest) + 1;
        let entry = LaneEntry { time: time.to_wall(due), item: LaneItem::Records(delayed.parcel) };
        self.put(&delayed_row(due, sequence(stamp.revision, ordinal)), &entry.to_bytes());
    }

    /// Moves the first entries that are due to their lanes.
    pub(crate) fn release_due(&mut self, revision: u64, time: LogTime) {
        let store = self.store;
        let mut bytes = 0;
        let due = KeyRange::between(DELAYED, delayed_row(time.now + 1, 0));
        for (ordinal, row) in (0..).zip(store.range(&due).take(ENTRIES_MAX)) {
            self.clear(row.key());
            if let Ok(entry) = LaneEntry::from_bytes(Bytes::copy_from_slice(row.value())) {
                self.enqueue(EntryStamp::new(revision, time), ordinal, entry.item);
            }
            bytes += row.value().len();
            if bytes > BYTES_MAX {
                break;
            }
        }
    }
}

impl KvMachine {
    /// The first time later than `after` at which an entry is due.
    pub(crate) fn next_delayed(&self, after: u64) -> Option<u64> {
        self.index.delayed.iter().next()?;
        let later = KeyRange::between(
            delayed_row(after.saturating_add(1), 0),
            KeyRange::prefix(DELAYED).end,
        );
        self.store.range(&later).find_map(|row| delayed_of(row.key())).map(|(due, _)| due)
    }

    pub(crate) fn discard_delayed(&mut self, revision: u64, topic: &[u8]) -> Maintained {
        self.maintain(revision, |machine, draft| {
            let rows = machine.store.range(&KeyRange::prefix(DELAYED));
            let discard = |row: &Version| {
                draft.clear(row.key());
                LaneEntry::count(row.value())
            };
            Ok(rows
                .filter(|row| topic_of(row.value()) == topic)
                .take(ENTRIES_MAX)
                .map(discard)
                .sum())
        })
    }
}
