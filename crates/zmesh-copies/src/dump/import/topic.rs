//! Shell: Restores one topic.
//!
//! The dump states the offsets of [its records](super::placed), unless its version is below
//! 5. The topic's existing records are then compared with the dump and the rest are appended,
//! each at the offset given by its position in the dump.
//!
//! Invariant: until a topic has all of the dump's records, its options accept any record and drop
//! none. The options from the dump are applied last, because they might reject some of the records.
//! Scheduled records follow that, because one that is due takes the next offset.

use std::collections::{BTreeSet, VecDeque};
use std::ops::Range;

use zmesh_client::internals::*;
use zmesh_commands::log::ancestry::common_end;
use zmesh_log::payloads::id_in;
use zmesh_protocol::headers::Headers;

use super::error::ImportError;
use super::index_conflicts::GroupFilters;
use super::placed::PlacedTopic;
use super::record_copies::{BATCH_BYTES_MAX, BATCH_RECORDS_MAX};
use super::subjects::RestoredIndex;
use crate::dump::jobs::ancestry;
use crate::dump::line::TopicPlace;
use crate::dump::subjects::DumpedIndex;
use crate::log::position::HOLD;
use crate::log::subjects::details::IndexDetail;
use crate::log::table::{CopyScheduled, GetSkippedIds};
use crate::log::{
    self, Log, ReadLimits, Refusal, ScheduleCommand, Stored, Topic, TopicOptions, TopicView,
    WithHeaders, request,
};

/// The maximum size of a command with more than one scheduled record. The whole command is read
/// whenever one of them is due.
const SCHEDULED_BYTES_MAX: usize = 64 << 10;

/// Returns topic options that accept every record and drop none.
fn any_record() -> TopicOptions {
    let record_bytes_max = u32::try_from(log::RECORD_BYTES_MAX).unwrap_or(u32::MAX);
    TopicOptions { record_bytes_max, ..TopicOptions::default() }
}

/// The records written in one operation.
#[derive(Debug, Default)]
struct ImportBatch {
    items: Vec<WithHeaders>,
    bytes: usize,
}

impl ImportBatch {
    /// Returns whether `bytes` more fit. An empty batch accepts any item.
    fn has_room(&self, bytes: usize) -> bool {
        let fits = self.bytes + bytes <= BATCH_BYTES_MAX && self.items.len() < BATCH_RECORDS_MAX;
        fits || self.items.is_empty()
    }

    fn push(&mut self, item: WithHeaders, bytes: usize) {
        self.items.push(item);
        self.bytes += bytes;
    }

    fn take(&mut self) -> Vec<WithHeaders> {
        self.bytes = 0;
        std::mem::take(&mut self.items)
    }
}

/// A topic that is being restored.
#[derive(Debug)]
pub(super) struct Restored {
    pub(super) topic: Topic,
    id: u64,
    /// The options from the dump. `present` holds the topic's current options.
    options: TopicOptions,
    present: TopicOptions,
    /// The next record's position in the dump, which is also its offset. `end` is the topic's end
    /// offset before the import.
    place: u64,
    end: u64,
    /// Existing records that were read ahead, from offset `place` up to `found_to`.
    found: VecDeque<(Stored, Headers)>,
    found_to: u64,
    /// The records waiting to be appended.
    batch: ImportBatch,
    /// The scheduled records waiting to be written, and their size.
    scheduled: Vec<log::Batch>,
    scheduled_bytes: usize,
    /// The ids of the scheduled records that the topic has appended after the dump's records, as
    /// far as offset `appended_to`.
    appended: BTreeSet<u64>,
    appended_to: u64,
    /// The ids of scheduled records that the topic has passed without ever having them.
    skipped: Option<Range<u64>>,
    /// The lowest id that the topic still accepts for a scheduled record, once it is read.
    next_scheduled: Option<u64>,
    /// The records of the dump, so far, that the topic no longer has.
    pub(super) removed: u64,
    /// Whether an earlier run has restored those, so that they are not omitted.
    pub(super) is_resumed: bool,
    /// Whether the topic's own options stay, because it lacks nothing.
    pub(super) keeps_options: bool,
    pub(super) index: Option<RestoredIndex>,
    placed: Option<PlacedTopic>,
    /// The state of the topic before the import.
    view: TopicView,
}

impl Restored {
    /// Continues the topic, or creates it.
    pub(super) async fn begin(
        log: &Log,
        name: String,
        options: TopicOptions,
        is_merge: bool,
    ) -> Result<Self, ImportError> {
        if let Some(existing) = Self::existing(log, name.clone(), options, is_merge).await? {
            return Ok(existing);
        }
        let topic = log.topic(name);
        let view = topic.create(any_record()).await?;
        Ok(Self::new(topic, &view, options))
    }

    /// Continues the topic if it exists. Writes nothing.
    pub(super) async fn existing(
        log: &Log,
        name: String,
        options: TopicOptions,
        is_merge: bool,
    ) -> Result<Option<Self>, ImportError> {
        let topic = log.topic(name);
        let view = match topic.view().await {
            Err(log::Error::Refused(Refusal::TopicUnknown)) => return Ok(None),
            view => view?,
        };
        if !is_merge && (view.next > 0 || topic.list_schedule(0, 0, false).await?.next_id > 0) {
            return Err(ImportError::TopicInUse { topic: topic.name().to_owned() });
        }
        Ok(Some(Self::new(topic, &view, options)))
    }

    fn new(topic: Topic, view: &TopicView, options: TopicOptions) -> Self {
        Self {
            topic,
            id: view.id,
            options,
            present: view.options,
            place: 0,
            end: view.next,
            found: VecDeque::new(),
            found_to: view.first,
            batch: ImportBatch::default(),
            scheduled: Vec::new(),
            scheduled_bytes: 0,
            appended: BTreeSet::new(),
            appended_to: 0,
            skipped: None,
            next_scheduled: None,
            removed: 0,
            is_resumed: false,
            keeps_options: false,
            index: None,
            placed: None,
            view: *view,
        }
    }

    /// Whether the topic has ever had a record.
    pub(super) fn is_used(&self) -> bool {
        self.end > 0
    }

    /// Makes it a topic whose records come with their offsets. Writes nothing.
    pub(super) async fn set_place(&mut self, place: TopicPlace) -> Result<(), ImportError> {
        self.place = place.next();
        self.placed = Some(PlacedTopic::check(&self.topic, &self.view, place).await?);
        Ok(())
    }

    /// Whether the records that the topic has had are those of the dump's topic.
    pub(super) async fn descends_from(&self, place: &TopicPlace) -> Result<bool, log::Error> {
        Ok(common_end(&ancestry(&self.topic, &self.view).await?, &place.ancestry)
            >= self.end.min(place.next()))
    }

    /// Makes it a topic with a subject index, whose records come with their offsets.
    pub(super) fn set_index(
        &mut self,
        index: DumpedIndex,
        groups: GroupFilters,
        place: Option<TopicPlace>,
    ) {
        let topic = self.topic.clone();
        let record_bytes_max = self.options.record_bytes_max;
        let mut index =
            RestoredIndex::new(topic, self.id, self.end, index, record_bytes_max, groups);
        index.ancestry = place.map(|it| it.ancestry).unwrap_or_default();
        self.index = Some(index);
    }

    pub(super) async fn add_detail(&mut self, detail: IndexDetail) -> Result<(), ImportError> {
        let index = self.index.as_mut().expect("the reader rejects details without an index");
        index.add_detail(detail).await
    }

    /// Keeps consumers from reading the records, and producers from scheduling new ones. A topic
    /// that has had records is left alone, because it is either in use, or still held by an
    /// interrupted restore.
    pub(super) async fn hold(&self) -> Result<(), ImportError> {
        if self.end == 0 {
            self.topic.cursor(HOLD).store(0).await?;
        }
        Ok(())
    }

    /// Compares the next record with the topic's, and returns whether the topic reaches that far.
    /// Writes nothing.
    pub(super) async fn has(&mut self, record: &WithHeaders) -> Result<bool, ImportError> {
        if self.place >= self.end {
            return Ok(false);
        }
        self.compare(record).await?;
        self.place += 1;
        Ok(true)
    }

    /// Compares a record with the topic's existing record at the same offset, or adds it to the
    /// batch if it lies beyond the existing records. Returns how many more records are now known to
    /// be in the topic.
    pub(super) async fn add(&mut self, record: WithHeaders) -> Result<u64, ImportError> {
        if self.has(&record).await? {
            return Ok(1);
        }
        let bytes = record.bytes();
        let appended = if self.batch.has_room(bytes) { 0 } else { self.flush().await? };
        self.batch.push(record, bytes);
        Ok(appended)
    }

    /// Like [`has`](Self::has), for a record with an offset.
    pub(super) async fn has_indexed(
        &mut self,
        stored: &Stored,
        headers: &Headers,
    ) -> Result<bool, ImportError> {
        if self.placed.is_some() {
            // Beyond the last record that is gone, only a read would tell of those that are compacted.
            self.removed += u64::from(stored.offset < self.view.first);
            return Ok(stored.offset < self.end);
        }
        self.place = stored.offset;
        self.found.drain(..self.found.partition_point(|(it, _)| it.offset < stored.offset));
        self.has(&stored.record.clone().with_headers(headers.clone())).await
    }

    /// Like [`add`](Self::add), for a record with an offset.
    pub(super) async fn add_indexed(
        &mut self,
        stored: Stored,
        headers: &Headers,
    ) -> Result<u64, ImportError> {
        if self.has_indexed(&stored, headers).await? {
            return Ok(1);
        }
        if let Some(index) = &mut self.index {
            return index.add(stored, headers.clone()).await;
        }
        self.accept_any().await?;
        let placed =
            self.placed.as_mut().expect("the reader rejects offsets without an index or a place");
        placed.add(stored, headers.clone()).await
    }

    /// Adds a scheduled record. Returns how many more records are now known to be in the topic.
    pub(super) async fn schedule(&mut self, item: log::Batch) -> Result<u64, ImportError> {
        let is_full = self.scheduled_bytes + item.encoded_bytes() > SCHEDULED_BYTES_MAX;
        let written = if is_full { self.finish().await? } else { 0 };
        self.scheduled_bytes += item.encoded_bytes();
        self.scheduled.push(item);
        Ok(written)
    }

    /// Fails if a scheduled record would be mistaken for one that the topic has delivered. Writes nothing.
    async fn check_scheduled(&mut self, id: u64) -> Result<(), ImportError> {
        let skipped = match self.skipped.take() {
            Some(skipped) => skipped,
            None => skipped_ids(&self.topic).await?,
        };
        if self.skipped.insert(skipped).contains(&id) {
            return Err(ImportError::ScheduleDiffers { topic: self.topic.name().to_owned() });
        }
        Ok(())
    }

    /// Whether the topic has had a scheduled record. It never accepts such an id again, even if the
    /// record was delivered or cancelled.
    pub(super) async fn has_scheduled(&mut self, id: u64) -> Result<bool, ImportError> {
        self.check_scheduled(id).await?;
        let next = match self.next_scheduled {
            Some(next) => next,
            None => self.topic.list_schedule(0, 0, false).await?.next_id,
        };
        self.next_scheduled = Some(next);
        Ok(id < next)
    }

    /// Fails if the topic has a different record at this offset. A missing record is not a
    /// mismatch: retention or compaction removed it.
    async fn compare(&mut self, record: &WithHeaders) -> Result<(), ImportError> {
        while self.found_to <= self.place {
            let limits = ReadLimits::PAGE;
            let (read, headers) = match self.topic.read_with_headers(self.place, limits).await {
                Err(log::Error::Refused(Refusal::OffsetTooOld { first })) => {
                    self.found_to = first;
                    continue;
                }
                read => read?,
            };
            self.found_to = read.records.last().map_or(self.end, |last| last.offset + 1);
            self.found = read.records.into_iter().zip(headers).collect();
        }
        let is_next = |(stored, _): &(Stored, _)| stored.offset == self.place;
        let found =
            if self.found.front().is_some_and(is_next) { self.found.pop_front() } else { None };
        self.removed += u64::from(found.is_none());
        match found {
            Some((stored, headers))
                if (&stored.record, &headers) != (&record.record, &record.headers) =>
            {
                let topic = self.topic.name().to_owned();
                Err(ImportError::TopicDiffers { topic, offset: self.place })
            }
            Some(_) | None => Ok(()),
        }
    }

    async fn accept_any(&mut self) -> Result<(), log::Error> {
        if self.present != any_record() {
            self.present = self.topic.configure(any_record()).await?.options;
        }
        Ok(())
    }

    async fn flush(&mut self) -> Result<u64, ImportError> {
        let records = self.batch.take();
        if records.is_empty() {
            return Ok(0);
        }
        self.accept_any().await?;
        // The expected offset ensures that a retry after a lost response does not append the
        // records twice.
        let count = self.topic.append_at(self.place, &records).await?.count;
        self.place += count;
        Ok(count)
    }

    /// Writes the remaining records, the options from the dump and the waiting scheduled records.
    /// The options are left unchanged if the topic already had more records than the dump.
    pub(super) async fn finish(&mut self) -> Result<u64, ImportError> {
        let appended = match (&mut self.index, &mut self.placed) {
            (Some(index), _) => index.end_records().await?,
            (None, Some(placed)) => placed.end_records().await?,
            (None, None) => self.flush().await?,
        };
        let keeps_options = self.keeps_options || self.index.is_some() || self.place < self.end;
        if !keeps_options && self.present != self.options {
            self.topic.configure(self.options).await?;
            self.present = self.options;
        }
        let items = std::mem::take(&mut self.scheduled);
        let count = items.len() as u64;
        self.scheduled_bytes = 0;
        if count > 0 {
            let topic = self.topic.name_bytes().try_into().map_err(log::Error::InvalidCommand)?;
            let id = self.id;
            let ids = BTreeSet::from_iter(items.iter().map(|item| item.base));
            let copy = ScheduleCommand::Copy(CopyScheduled { topic, id, mirror_end: None, items });
            if self.topic.change_schedule(&copy).await? > 0 {
                // A producer may have got ahead since the dump was checked.
                for id in &ids {
                    self.check_scheduled(*id).await?;
                }
                self.removed += self.count_lost(ids).await?;
            }
        }
        Ok(appended + count)
    }

    /// Counts the scheduled records that are neither pending nor in the topic. The pending ones are
    /// listed first, so that a record that falls due meanwhile is still found.
    async fn count_lost(&mut self, mut ids: BTreeSet<u64>) -> Result<u64, ImportError> {
        let mut after = ids.first().map_or(0, |first| first.saturating_sub(1));
        while ids.last().is_some_and(|last| after < *last) {
            let pending = self.topic.scheduled(after, u16::MAX).await?;
            after = pending.last().map_or(u64::MAX, |last| last.id);
            pending.iter().for_each(|record| _ = ids.remove(&record.id));
        }
        let end = self.topic.view().await?.next;
        self.appended_to = self.appended_to.max(self.place);
        while self.appended_to < end {
            let limits = ReadLimits::PAGE;
            self.appended_to = match self.topic.read_with_headers(self.appended_to, limits).await {
                Err(log::Error::Refused(Refusal::OffsetTooOld { first })) => first,
                Err(error) => return Err(error.into()),
                Ok((read, headers)) => {
                    self.appended.extend(headers.iter().filter_map(id_in));
                    read.records.last().map_or(end, |last| last.offset + 1)
                }
            };
        }
        Ok(ids.difference(&self.appended).count() as u64)
    }
}

async fn skipped_ids(topic: &Topic) -> Result<Range<u64>, log::Error> {
    let client = topic.client().await?;
    let (start, end) =
        request::query(&client, GetSkippedIds { topic: topic.name_bytes().try_into()? }).await?;
    Ok(start..end)
}
