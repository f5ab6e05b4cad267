//! The outbox: records and acknowledgements that are committed with keys, and wait for the log.
//!
//! The store and the log are separate Raft groups, so no command changes both, and a client that
//! writes to one after the other may crash in between. A transaction therefore stores what the log
//! is to receive in the same revision as its keys.
//!
//! Entries are [rows](crate::rows::outbox), queued per topic in the order of their revisions. The
//! relay in `zmesh-server` reads them, and confirms what the log has accepted.
//!
//! # Example
//!
//! A worker handles offset 7 of the topic `orders`. Its transaction sets `stock`, and appends a
//! record to `invoices`.
//!
//! 1. Revision 40 commits the key, an entry with the record, an entry with the acknowledgement,
//!    and offset 7 as [`processed`]. The sequence numbers of the entries start with the revision.
//! 2. The relay appends the record, and its node fails before it confirms. The log remembers the
//!    sequence number, so the relay of the next leader adds no second record.
//! 3. The log has no acknowledgement yet, and redelivers offset 7. That worker's transaction finds
//!    it processed: it changes no key, and only queues the acknowledgement again.
//! 4. The relay confirms the entries, which removes them. Offset 7 stays processed, because
//!    another worker may still hold it.
//!
//! Pure. Invariant: an entry is removed only by a confirmation or by an operator, and neither needs
//! free space.

pub(crate) mod delayed;
pub mod due_times;
pub(crate) mod feeds;
pub(crate) mod processed;
mod schedules;

use bytes::Bytes;

use crate::capacity::SpacePriority;
use crate::clock::ClockReading;
use crate::codec::Wire;
use crate::draft::{Draft, DraftAccess};
use crate::kv::command::outbox::{
    DelayedParcel, Feed, GroupId, Lane, LaneEntry, LaneItem, LanePage, OutboxResponse, Output,
    Transacted,
};
use crate::kv::command::{Failure, KeyRange, LogTime, Response};
use crate::kv::table::{
    AddFeed, AddProcessed, BlockLane, ConfirmEntries, DiscardRecords, RestoreParcel, TransactJobs,
    TransactOutbox,
};
use crate::log::relayed::{Run, sequence};
use crate::log::schedule::Due;
use crate::mutant::store_forgets_processed;
use crate::replica::Effects;
use crate::restricted::denied;
use crate::rows::outbox::{
    BLOCKED, RESTORED, SOURCE, entry_of, entry_row, entry_rows, lane_row, number,
};
use crate::{KvMachine, failed};

/// Maximum entries that a query returns, and that a command removes.
const ENTRIES_MAX: usize = 1_024;
/// Maximum records and bytes that a query returns, unless its first entry is larger.
const RECORDS_MAX: u64 = 16_384;
const BYTES_MAX: usize = 1 << 20;

type Maintained = Result<OutboxResponse, Response>;

/// What a transaction adds to the outbox.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Outputs<'a> {
    source: u64,
    /// For `then` and for `otherwise`.
    branches: &'a [Output; 2],
    delayed: &'a [Vec<DelayedParcel>; 2],
    revocations: &'a [(GroupId, u64)],
}

impl Outputs<'_> {
    /// Writes the entries of the branch that ran, and returns how much of the reserve they may use.
    pub(crate) fn write(
        self,
        draft: &mut Draft<'_>,
        stamp: EntryStamp,
        is_met: bool,
    ) -> SpacePriority {
        let Output { parcels, jobs } = &self.branches[usize::from(!is_met)];
        for (ordinal, parcel) in (0..).zip(parcels) {
            draft.adopt_source(self.source);
            draft.enqueue(stamp, ordinal, LaneItem::Records(parcel.clone()));
        }
        for (ordinal, job) in (0..).zip(jobs) {
            let run = Run { epoch: job.epoch, offsets: job.offset..job.offset.saturating_add(1) };
            processed::fence_predecessors(draft, &job.group, stamp.revision);
            processed::insert(draft, &job.group, &run);
            draft.enqueue(stamp, ordinal, LaneItem::Ack(job.clone()));
        }
        for (group, count) in self.revocations {
            processed::note_revocations(draft, group, *count);
        }
        let delayed = &self.delayed[usize::from(!is_met)];
        for (ordinal, parcel) in (0..).zip(delayed) {
            draft.adopt_source(self.source);
            draft.delay(stamp, ordinal, parcel.clone());
        }
        if parcels.is_empty() && delayed.is_empty() {
            SpacePriority::Consumer
        } else {
            SpacePriority::Ordinary
        }
    }
}

/// The revision of a command, and its time.
#[derive(Clone, Copy, Debug)]
pub(crate) struct EntryStamp {
    revision: u64,
    time: LogTime,
}

impl EntryStamp {
    pub(crate) fn new(revision: u64, time: LogTime) -> Self {
        Self { revision, time }
    }

    /// The row and value of an entry.
    pub(crate) fn entry(self, ordinal: u64, item: LaneItem) -> (Bytes, Bytes) {
        let lane = match &item {
            LaneItem::Records(parcel) | LaneItem::Change(parcel) => {
                Lane::records(parcel.topic.clone())
            }
            LaneItem::Ack(job) => Lane { topic: job.group.topic.clone(), is_acks: true },
        };
        let row = entry_row(&lane, sequence(self.revision, ordinal));
        (row, LaneEntry { time: self.time.to_wall(self.time.now), item }.to_bytes())
    }
}

impl Draft<'_> {
    /// Gives the store its id in the log, unless it has one.
    pub(crate) fn adopt_source(&mut self, source: u64) {
        if !self.has(SOURCE) {
            self.put(SOURCE, &source.to_le_bytes());
        }
    }

    pub(crate) fn enqueue(&mut self, stamp: EntryStamp, ordinal: u64, item: LaneItem) {
        let (row, value) = stamp.entry(ordinal, item);
        self.put(&row, &value);
    }

    /// Removes a lane's first entries, up to a sequence number. Returns the number of records.
    fn dequeue(&mut self, lane: &Lane, through: u128) -> u64 {
        debug_assert_eq!(self.access, DraftAccess::Upkeep, "no transaction removes an entry");
        let end = entry_row(lane, through.saturating_add(1));
        let store = self.store;
        let mut records = 0;
        for row in store.range(&KeyRange::between(entry_row(lane, 0), end)).take(ENTRIES_MAX) {
            records += LaneEntry::count(row.value());
            self.clear(row.key());
        }
        if records > 0 {
            self.remove(&lane_row(BLOCKED, lane));
        }
        records
    }
}

impl KvMachine {
    pub(crate) fn add_feed(&mut self, revision: u64, command: &AddFeed) -> Maintained {
        self.maintain(revision, |_, draft| draft.create_feed(command.source, &command.feed))
    }

    pub(crate) fn check_feed(&mut self, revision: u64, feed: &Feed) -> Maintained {
        self.maintain(revision, |_, draft| draft.check_feed(feed).map(|_| 0))
    }

    pub(crate) fn delete_feed(&mut self, revision: u64, name: &[u8]) -> Maintained {
        if !self.may_delete_feed(name) {
            return Err(denied(Failure::FeedExists));
        }
        self.maintain(revision, |_, draft| Ok(draft.delete_feed(name)))
    }

    pub(crate) fn copy_keys(&mut self, revision: u64, topic: &[u8]) -> Maintained {
        let stamp = EntryStamp::new(revision, self.time);
        let reading = ClockReading::new(self.time, None);
        self.maintain(revision, |machine, draft| {
            draft.copy_keys(machine.view(&reading), stamp, topic);
            Ok(0)
        })
    }

    pub(crate) fn confirm(&mut self, revision: u64, command: &ConfirmEntries) -> Maintained {
        self.maintain(revision, |_, draft| {
            for (group, runs) in &command.settled {
                // A deposed relay must not bring back a part of what was forgotten.
                if processed::is_known(draft, group) {
                    runs.iter().for_each(|run| processed::insert(draft, group, run));
                }
                if store_forgets_processed::is_planted() {
                    // With the revision, a late worker would know to ask the log.
                    processed::forget(draft, group, 0);
                }
            }
            Ok(draft.dequeue(&command.lane, command.through))
        })
    }

    pub(crate) fn block(&mut self, revision: u64, command: BlockLane) -> Maintained {
        self.maintain(revision, |machine, draft| {
            if machine.index.backlogs.has(&command.lane) {
                draft.put(&lane_row(BLOCKED, &command.lane), command.reason.as_bytes());
            }
            Ok(0)
        })
    }

    pub(crate) fn forget(&mut self, revision: u64, group: &GroupId) -> Maintained {
        self.maintain(revision, |_, draft| Ok(processed::forget(draft, group, revision)))
    }

    pub(crate) fn fence_group(&mut self, revision: u64, group: &GroupId) -> Maintained {
        self.maintain(revision, |_, draft| Ok(processed::fence(draft, group, revision)))
    }

    pub(crate) fn discard(&mut self, revision: u64, command: DiscardRecords) -> Maintained {
        let lane = Lane::records(command.topic);
        let through = sequence(command.revision, u64::MAX);
        self.maintain(revision, |_, draft| Ok(draft.dequeue(&lane, through)))
    }

    /// Restores records that wait for their topic, or until they are `due`.
    pub(crate) fn restore_parcel(
        &mut self,
        revision: u64,
        command: RestoreParcel,
        due: Option<u64>,
    ) -> Maintained {
        let RestoreParcel { source, origin, sequence, parcel } = command;
        let stamp = EntryStamp::new(revision, self.time);
        let row = Bytes::from([RESTORED, &origin.to_be_bytes(), &parcel.topic[..]].concat());
        self.maintain(revision, |_, draft| {
            let last = draft.get(&row).and_then(|it| it.try_into().ok()).map(u128::from_le_bytes);
            if last.is_none_or(|last| sequence > last) {
                draft.put(&row, &sequence.to_bytes());
                draft.adopt_source(source);
                match due {
                    Some(due) => draft.delay(stamp, 0, DelayedParcel { due: Due::At(due), parcel }),
                    None => draft.enqueue(stamp, 0, LaneItem::Records(parcel)),
                }
            }
            Ok(0)
        })
    }

    pub(crate) fn add_processed(&mut self, revision: u64, command: &AddProcessed) -> Maintained {
        self.maintain(revision, |_, draft| {
            command.runs.iter().for_each(|run| processed::insert(draft, &command.group, run));
            Ok(0)
        })
    }

    pub(crate) fn read_lane(&self, lane: &Lane, after: u128) -> LanePage {
        if self.standby.is_some() {
            let (reason, entries) = Default::default();
            return LanePage { source: self.source(), is_copying: false, reason, entries };
        }
        LanePage {
            source: self.source(),
            is_copying: !lane.is_acks && self.index.feeds.copying(&lane.topic).is_some(),
            reason: self.blocked(lane).unwrap_or_default(),
            entries: self.entries(lane, after),
        }
    }

    /// Commits a change that needs no free space, and that returns how much it has removed.
    fn maintain(
        &mut self,
        revision: u64,
        change: impl FnOnce(&Self, &mut Draft<'_>) -> Result<u64, Failure>,
    ) -> Maintained {
        let mut draft = Draft::new(&self.store, &self.index, self.features(), DraftAccess::Upkeep);
        let removed = change(self, &mut draft);
        debug_assert_eq!(draft.limit(), None, "no limit keeps the outbox from draining");
        let drafted = draft.finish();
        self.commit_draft(revision, drafted);
        Ok(OutboxResponse { removed: removed.map_err(failed)? })
    }

    /// Runs a transaction, unless one of its jobs was processed before.
    pub(crate) fn transact_once(
        &mut self,
        revision: u64,
        command: &TransactJobs,
        effects: &Effects,
    ) -> Result<Transacted, Response> {
        let TransactJobs { revocations, delayed, base } = command;
        let TransactOutbox { source, checked, ref edit, ref outputs } = *base;
        let outputs = Outputs { source, branches: outputs, delayed, revocations };
        let jobs = (0..).zip(outputs.branches.iter().flat_map(|output| &output.jobs));
        if !jobs.clone().all(|(_, job)| processed::is_checked(&self.store, &job.group, checked)) {
            return Ok(Transacted::Unchecked { revision: self.revision() });
        }
        let repeated =
            Vec::from_iter(jobs.filter(|(_, job)| processed::contains(&self.store, job)));
        if repeated.is_empty() {
            let is_overtaken =
                |(group, count): &_| processed::is_overtaken(&self.store, group, *count, checked);
            if revocations.iter().any(is_overtaken) {
                return Ok(Transacted::Unchecked { revision: self.revision() });
            }
            let settled = self.transact(revision, edit, Some(outputs), effects)?;
            return Ok(Transacted::Committed { source: self.source(), settled });
        }
        // A recovery of the log may have lost the first acknowledgement.
        let stamp = EntryStamp::new(revision, self.time);
        let reading = ClockReading::new(self.time, None);
        let mut keys = self.keyspace(&reading, DraftAccess::Native);
        for (position, job) in &repeated {
            keys.draft.enqueue(stamp, u64::from(*position), LaneItem::Ack((*job).clone()));
        }
        if keys.make_fit(0, SpacePriority::Consumer) {
            let drafted = keys.draft.finish();
            self.commit_draft(revision, drafted);
        }
        let positions = repeated.into_iter().map(|(position, _)| position).collect();
        Ok(Transacted::Processed { revision: self.revision(), positions })
    }

    fn source(&self) -> u64 {
        number(self.store.get(SOURCE).map(|row| row.value()))
    }

    pub(crate) fn blocked(&self, lane: &Lane) -> Option<String> {
        let row = self.store.get(&lane_row(BLOCKED, lane))?;
        // Corrupt rows may have any length.
        let reason = &row.value()[..row.value().len().min(4_096)];
        Some(String::from_utf8_lossy(reason).into_owned())
    }

    fn entries(&self, lane: &Lane, after: u128) -> Vec<(u128, LaneEntry)> {
        let mut entries = Vec::new();
        let mut records = 0;
        let mut bytes = 0;
        for row in self.store.range(&entry_rows(lane, after)) {
            records += LaneEntry::count(row.value());
            bytes += row.value().len();
            let is_full =
                entries.len() == ENTRIES_MAX || records > RECORDS_MAX || bytes > BYTES_MAX;
            if is_full && !entries.is_empty() {
                break;
            }
            let entry = LaneEntry::read(&mut Bytes::copy_from_slice(row.value())).ok();
            entries.extend(entry_of(row.key()).map(|(_, sequence)| sequence).zip(entry));
        }
        entries
    }
}
