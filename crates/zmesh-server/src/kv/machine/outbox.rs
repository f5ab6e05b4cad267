//! The outbox: records and acknowledgements that are committed with keys, and wait for the log.
//!
//! Entries are [rows](crate::kv::outbox), queued per topic in the order of their revisions. The
//! [relay](crate::relay) reads them, and confirms what the log has accepted.
//!
//! Pure. Invariant: an entry is removed only by a confirmation or by an operator, and neither needs
//! free space.

mod processed;

use bytes::Bytes;

use super::capacity::Priority;
use super::draft::{Access, Draft};
use super::moment::Moment;
use super::restricted::denied;
use super::{KvMachine, failed};
use crate::kv::command::edit::Edit;
use crate::kv::command::outbox::{
    Entry, Item, Lane, OutboxCommand, OutboxQuery, OutboxResponse, Output,
};
use crate::kv::command::{Failure, KeyRange, LogTime, Response};
use crate::kv::outbox::{
    BLOCKED, RESTORED, SOURCE, encode_entry, entry_of, entry_row, entry_rows, lane_row, number,
};
use crate::log::relayed::{Parcel, Run, sequence};
use crate::mutant::store_forgets_processed;
use crate::replica::Effects;

/// Maximum entries that a query returns, and that a command removes.
const ENTRIES_MAX: usize = 1_024;
/// Maximum records and bytes that a query returns, unless its first entry is larger.
const RECORDS_MAX: u64 = 16_384;
const BYTES_MAX: usize = 1 << 20;

/// What a transaction adds to the outbox.
#[derive(Clone, Copy, Debug)]
pub(super) struct Outputs<'a> {
    source: u64,
    /// For `then` and for `otherwise`.
    branches: &'a [Output; 2],
}

impl Outputs<'_> {
    /// Writes the entries of the branch that ran, and returns how much of the reserve they may use.
    pub(super) fn write(self, draft: &mut Draft<'_>, stamp: Stamp, is_met: bool) -> Priority {
        let Output { parcels, jobs } = &self.branches[usize::from(!is_met)];
        for (ordinal, parcel) in (0..).zip(parcels) {
            draft.adopt_source(self.source);
            draft.enqueue(stamp, ordinal, Item::Records(parcel.clone()));
        }
        for (ordinal, job) in (0..).zip(jobs) {
            let run = Run { epoch: job.epoch, offsets: job.offset..job.offset.saturating_add(1) };
            processed::insert(draft, &job.group, &run);
            draft.enqueue(stamp, ordinal, Item::Ack(job.clone()));
        }
        if parcels.is_empty() { Priority::Consumer } else { Priority::Ordinary }
    }
}

/// The revision of a command, and its time in milliseconds since the Unix epoch.
#[derive(Clone, Copy, Debug)]
pub(super) struct Stamp {
    revision: u64,
    time: u64,
}

impl Stamp {
    pub(super) fn new(revision: u64, time: LogTime) -> Self {
        Self { revision, time: time.to_wall(time.now) }
    }

    /// The row and value of an entry.
    pub(super) fn entry(self, ordinal: u64, item: Item) -> (Bytes, Bytes) {
        let lane = match &item {
            Item::Records(parcel) | Item::Change(parcel) => Lane::records(parcel.topic.clone()),
            Item::Ack(job) => Lane { topic: job.group.topic.clone(), is_acks: true },
        };
        let row = entry_row(&lane, sequence(self.revision, ordinal));
        (row, encode_entry(&Entry { time: self.time, item }))
    }
}

impl Draft<'_> {
    /// Gives the store its id in the log, unless it has one.
    pub(super) fn adopt_source(&mut self, source: u64) {
        if !self.has(SOURCE) {
            self.put(SOURCE.into(), Bytes::copy_from_slice(&source.to_le_bytes()));
        }
    }

    pub(super) fn enqueue(&mut self, stamp: Stamp, ordinal: u64, item: Item) {
        let (row, value) = stamp.entry(ordinal, item);
        self.put(row, value);
    }

    /// Removes a lane's first entries, up to a sequence number. Returns the number of records.
    fn dequeue(&mut self, lane: &Lane, through: u128) -> u64 {
        let end = entry_row(lane, through.saturating_add(1));
        let (store, mut records) = (self.store, 0);
        for row in store.range(&KeyRange::between(entry_row(lane, 0), end)).take(ENTRIES_MAX) {
            records += Entry::count(row.value());
            self.change(Bytes::copy_from_slice(row.key()), None);
        }
        if records > 0 {
            self.remove(lane_row(BLOCKED, lane).freeze());
        }
        records
    }
}

impl KvMachine {
    pub(super) fn change_outbox(
        &mut self,
        revision: u64,
        command: OutboxCommand,
        effects: &Effects,
    ) -> Bytes {
        let (stamp, moment) = (Stamp::new(revision, self.time), Moment::new(self.time, None));
        let mut draft = Draft::new(&self.store, &self.index, self.features(), Access::Upkeep);
        let removed = match command {
            OutboxCommand::Transact { source, checked, edit, outputs } => {
                let outputs = Outputs { source, branches: &outputs };
                let response = self.transact_once(revision, checked, &edit, outputs, effects);
                return response.map_or_else(|failure| failure.encode(), OutboxResponse::encode);
            }
            OutboxCommand::CheckFeed { feed } => draft.check_feed(&feed).map(|_| 0),
            OutboxCommand::CreateFeed { source, feed } => draft.create_feed(source, &feed),
            OutboxCommand::DeleteFeed { name } if !self.may_delete_feed(&name) => {
                return denied(Failure::FeedExists).encode();
            }
            OutboxCommand::DeleteFeed { name } => Ok(draft.delete_feed(&name)),
            OutboxCommand::CopyKeys { topic } => {
                draft.copy_keys(self.view(&moment), stamp, &topic);
                Ok(0)
            }
            OutboxCommand::Confirm { lane, through, settled } => {
                for (group, runs) in &settled {
                    // A deposed relay must not bring back a part of what was forgotten.
                    if processed::is_known(&draft, group) {
                        runs.iter().for_each(|run| processed::insert(&mut draft, group, run));
                    }
                    if store_forgets_processed::is_planted() {
                        processed::forget(&mut draft, group, revision);
                    }
                }
                Ok(draft.dequeue(&lane, through))
            }
            OutboxCommand::Forget { group } => Ok(processed::forget(&mut draft, &group, revision)),
            OutboxCommand::Processed { group, runs } => {
                runs.iter().for_each(|run| processed::insert(&mut draft, &group, run));
                Ok(0)
            }
            OutboxCommand::Block { lane, reason } => {
                if self.index.backlogs.has(&lane) {
                    draft.put(lane_row(BLOCKED, &lane).freeze(), reason.into());
                }
                Ok(0)
            }
            OutboxCommand::Discard { topic, revision } => {
                Ok(draft.dequeue(&Lane::records(topic), sequence(revision, u64::MAX)))
            }
            OutboxCommand::Restore { source, origin, sequence, parcel } => {
                restore(&mut draft, stamp, source, origin, sequence, parcel);
                Ok(0)
            }
        };
        let drafted = draft.finish();
        self.commit_draft(revision, drafted);
        removed.map_or_else(|it| failed(it).encode(), |it| OutboxResponse::Removed(it).encode())
    }

    pub(super) fn answer_outbox(&self, query: &OutboxQuery) -> OutboxResponse {
        match query {
            OutboxQuery::Backlogs { after } => OutboxResponse::Backlogs {
                revision: self.revision(),
                backlogs: self.backlogs(*after),
            },
            OutboxQuery::Entries { lane, after } => OutboxResponse::Entries {
                source: self.source(),
                is_copying: !lane.is_acks && self.index.feeds.copying(&lane.topic).is_some(),
                reason: self.blocked(lane).unwrap_or_default(),
                entries: self.entries(lane, *after),
            },
            OutboxQuery::Feeds => OutboxResponse::Feeds(self.index.feeds.list()),
            OutboxQuery::Groups => OutboxResponse::Groups(processed::groups(&self.store)),
        }
    }

    /// Runs a transaction, unless one of its jobs was processed before.
    fn transact_once(
        &mut self,
        revision: u64,
        checked: u64,
        edit: &Edit,
        outputs: Outputs<'_>,
        effects: &Effects,
    ) -> Result<OutboxResponse, Response> {
        let jobs = (0..).zip(outputs.branches.iter().flat_map(|output| &output.jobs));
        if !jobs.clone().all(|(_, job)| processed::is_checked(&self.store, &job.group, checked)) {
            return Ok(OutboxResponse::Unchecked { revision: self.revision() });
        }
        let repeated =
            Vec::from_iter(jobs.filter(|(_, job)| processed::contains(&self.store, job)));
        if repeated.is_empty() {
            let settled = self.transact_with(revision, edit, Some(outputs), effects)?;
            return Ok(OutboxResponse::Committed { source: self.source(), settled });
        }
        // A recovery of the log may have lost the first acknowledgement.
        let (stamp, moment) = (Stamp::new(revision, self.time), Moment::new(self.time, None));
        let mut keys = self.keyspace(&moment, Access::Native);
        for (position, job) in &repeated {
            keys.draft.enqueue(stamp, u64::from(*position), Item::Ack((*job).clone()));
        }
        if keys.make_fit(0, Priority::Consumer) {
            let drafted = keys.draft.finish();
            self.commit_draft(revision, drafted);
        }
        let positions = repeated.into_iter().map(|(position, _)| position).collect();
        Ok(OutboxResponse::Processed { revision: self.revision(), positions })
    }

    fn source(&self) -> u64 {
        number(self.store.get(SOURCE).map(|row| row.value()))
    }

    pub(super) fn blocked(&self, lane: &Lane) -> Option<String> {
        let row = self.store.get(&lane_row(BLOCKED, lane))?;
        // Corrupt rows may have any length.
        let reason = &row.value()[..row.value().len().min(4_096)];
        Some(String::from_utf8_lossy(reason).into_owned())
    }

    fn entries(&self, lane: &Lane, after: u128) -> Vec<(u128, Entry)> {
        let (mut entries, mut records, mut bytes) = (Vec::new(), 0, 0);
        for row in self.store.range(&entry_rows(lane, after)) {
            records += Entry::count(row.value());
            bytes += row.value().len();
            let is_full =
                entries.len() == ENTRIES_MAX || records > RECORDS_MAX || bytes > BYTES_MAX;
            if is_full && !entries.is_empty() {
                break;
            }
            let entry = Entry::read(&mut Bytes::copy_from_slice(row.value())).ok();
            entries.extend(entry_of(row.key()).map(|(_, sequence)| sequence).zip(entry));
        }
        entries
    }
}

/// Adds a parcel of a dump, unless an earlier restore has added it. `origin` is the store that it
/// comes from, and `sequence` its number there.
fn restore(
    draft: &mut Draft<'_>,
    stamp: Stamp,
    source: u64,
    origin: u64,
    sequence: u128,
    parcel: Parcel,
) {
    let row = Bytes::from([RESTORED, &origin.to_be_bytes(), &parcel.topic[..]].concat());
    let last = draft.get(&row).and_then(|value| value.try_into().ok()).map(u128::from_le_bytes);
    if last.is_none_or(|last| sequence > last) {
        draft.put(row, Bytes::copy_from_slice(&sequence.to_le_bytes()));
        draft.adopt_source(source);
        draft.enqueue(stamp, 0, Item::Records(parcel));
    }
}
