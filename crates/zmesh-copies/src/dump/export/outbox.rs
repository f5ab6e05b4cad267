//! Shell: The outbox in a dump: the feeds, and the records that have not reached their topics.
//!
//! The [cut](super::cut) decides which entries are pending.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Write;

use super::{Cut, ExportError};
use crate::codec::Wire;
use crate::dump::Writer;
use crate::dump::line::{Blob, FeedLine, Line, PendingLine, PeriodicLine, RecordLine};
use crate::kv::command::outbox::{Feed, Lane};
use crate::kv::command::schedules::{ScheduleId, StoredSchedule};
use crate::kv::outbox::{DELAYED, FEEDS, QUEUES, SCHEDULES, delayed_of, entry_of, entry_rows};
use crate::kv::whole::PinnedView;
use crate::kv::{KeyRange, lane_entry};
use crate::log::relayed::{revision_of, sequence};
use crate::log::{self, WithHeaders};
use crate::mirror::WaitingEntry;
use crate::undecodable;

/// The outbox at the revision of the dumped keys.
#[derive(Debug)]
pub(super) struct OutboxExport<'a> {
    view: PinnedView,
    cut: &'a Cut,
    feeds: Vec<Feed>,
    pub(super) has_schedules: bool,
    /// The lanes that have records at that revision.
    lanes: BTreeSet<Lane>,
    /// The records that are not due yet, and those that a standby holds for its topics.
    waiting: Vec<WaitingEntry>,
    /// By topic, the held records that have an offset.
    placed: BTreeMap<String, BTreeMap<u64, WithHeaders>>,
}

impl<'a> OutboxExport<'a> {
    /// Returns `None` if there are neither feeds nor waiting records.
    pub(super) async fn read(view: &PinnedView, cut: &'a Cut) -> Result<Option<Self>, ExportError> {
        let mut feeds = Vec::new();
        let mut rows = view.rows([KeyRange::prefix(FEEDS)]);
        while let Some(mut row) = rows.next().await? {
            feeds.push(Feed::read(&mut row.value).map_err(|_| undecodable(&row.key))?);
        }
        let mut lanes = BTreeSet::new();
        let mut rest = KeyRange::prefix(QUEUES);
        while let Some(row) = view.rows([rest.clone()]).next().await? {
            let (lane, _) = entry_of(&row.key).ok_or_else(|| undecodable(&row.key))?;
            rest.start = KeyRange::key(entry_rows(&lane, 0).end).end;
            if !lane.is_acks {
                lanes.insert(lane);
            }
        }
        let mut waiting = delayed(view, cut.source.unwrap_or(0)).await?;
        let mut placed = BTreeMap::new();
        for topic in cut.standby.held_topics(view).await? {
            let end = cut.topics.get(&topic).map_or(0, |(view, _)| view.next);
            let tail = cut.standby.tail(view, &topic, end).await?;
            waiting.extend(tail.waiting);
            placed.extend((!tail.placed.is_empty()).then_some((topic, tail.placed)));
        }
        let is_empty =
            feeds.is_empty() && lanes.is_empty() && waiting.is_empty() && placed.is_empty();
        let has_schedules = view.rows([KeyRange::prefix(SCHEDULES)]).next().await?.is_some();
        Ok((!is_empty || has_schedules).then(|| Self {
            view: view.clone(),
            cut,
            feeds,
            has_schedules,
            lanes,
            waiting,
            placed,
        }))
    }

    pub(super) fn has_delayed(&self) -> bool {
        self.waiting.iter().any(|entry| entry.due.is_some())
    }

    /// The records that follow those of a mirrored topic, by offset.
    pub(super) fn placed(&self, topic: &str) -> impl Iterator<Item = (&u64, &WithHeaders)> {
        self.placed.get(topic).into_iter().flatten()
    }

    /// Writes the lines that follow the topics. Feeds come last, so that a restore feeds nothing.
    pub(super) async fn write<W: Write>(self, writer: &mut Writer<W>) -> Result<(), ExportError> {
        self.waiting.iter().try_for_each(|entry| self.write_entry(entry, writer))?;
        for lane in &self.lanes {
            let mut rows = self.view.rows([entry_rows(lane, self.cut.mark(&lane.topic))]);
            while let Some(row) = rows.next().await? {
                let origin = self.cut.source.unwrap_or(0);
                let (_, sequence) = entry_of(&row.key).ok_or_else(|| undecodable(&row.key))?;
                if let Some(parcel) = lane_entry(&row)?.parcel().cloned() {
                    self.write_entry(
                        &WaitingEntry { origin, sequence, due: None, parcel },
                        writer,
                    )?;
                }
            }
        }
        for feed in self.feeds {
            let Feed { name, topic, prefix, record_bytes_max, copying, .. } = feed;
            let prefix = Blob::of(&prefix);
            let copying = copying.as_deref().map(Blob::of);
            writer.line(&Line::Feed(FeedLine {
                name,
                topic,
                prefix,
                record_bytes_max,
                copying,
            }))?;
        }
        let mut rows = self.view.rows([KeyRange::prefix(SCHEDULES)]);
        while let Some(row) = rows.next().await? {
            let schedule =
                StoredSchedule::from_bytes(row.value).map_err(|_| undecodable(&row.key))?;
            writer.line(&periodic_line(schedule).ok_or_else(|| undecodable(&row.key))?)?;
        }
        Ok(())
    }

    fn write_entry<W: Write>(
        &self,
        entry: &WaitingEntry,
        writer: &mut Writer<W>,
    ) -> Result<(), ExportError> {
        let WaitingEntry { origin, sequence: number, due, ref parcel } = *entry;
        let records = parcel.decode_records().map_err(log::Error::from)?;
        let records = records.into_iter().map(record_line);
        let topic = String::from_utf8_lossy(&parcel.topic).into_owned();
        let revision = revision_of(number);
        writer.tally.counts.records += u64::from(parcel.count);
        Ok(writer.line(&Line::Outbox(PendingLine {
            topic_id: self.cut.topics.get(&topic).map(|(view, _)| view.id),
            topic,
            existing: parcel.must_exist,
            store: format!("{origin:016x}"),
            due,
            revision,
            ordinal: u64::try_from(number - sequence(revision, 0)).unwrap_or(u64::MAX),
            records: records.collect(),
        }))?)
    }
}

/// The records that transactions have scheduled, in the order of their commits.
async fn delayed(view: &PinnedView, origin: u64) -> Result<Vec<WaitingEntry>, ExportError> {
    let mut rows = view.rows([KeyRange::prefix(DELAYED)]);
    let mut all = Vec::new();
    while let Some(row) = rows.next().await? {
        let (_, sequence) = delayed_of(&row.key).ok_or_else(|| undecodable(&row.key))?;
        let entry = lane_entry(&row)?;
        if let Some(parcel) = entry.parcel().cloned() {
            all.push(WaitingEntry { origin, sequence, due: Some(entry.time), parcel });
        }
    }
    all.sort_unstable_by_key(|entry| entry.sequence);
    Ok(all)
}

fn periodic_line(schedule: StoredSchedule) -> Option<Line> {
    let record = record_line(schedule.decoded()?);
    let skip_overlap = schedule.skips_overlap;
    let StoredSchedule { id: ScheduleId { topic, name }, timing, progress, .. } = schedule;
    Some(Line::Periodic(
        PeriodicLine { topic, name, timing, skip_overlap, record, progress }.into(),
    ))
}

fn record_line(it: WithHeaders) -> RecordLine {
    RecordLine::of(&it.record, &it.headers)
}
