//! Shell: The outbox in a dump: the records that have not reached their topics, the feeds and the
//! periodic jobs.
//!
//! The [cut](super::cut) decides which entries are pending. Suppose that the lane of a topic has the
//! entries 7, 8 and 9 at the dumped revision, and that the topic's mark is 8. The dump has 7 and 8
//! as records of the topic, so only 9 is written here.
//!
//! Invariant: a row that cannot be decoded fails the dump. A backup that silently omits a record,
//! a feed or a periodic job is worse than one that fails.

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
use crate::kv::{self, Entry, KeyRange, lane_entry};
use crate::log::relayed::{self, revision_of};
use crate::log::{self, WithHeaders};
use crate::mirror::WaitingEntry;
use crate::undecodable;

/// The mark of a topic that has received no entry, so that all entries of its lane follow it.
const NO_MARK: u128 = 0;

/// The outbox at the revision of the dumped keys.
#[derive(Debug)]
pub(super) struct OutboxExport<'a> {
    view: PinnedView,
    cut: &'a Cut,
    /// The id by which the log knows the store.
    store_id: u64,
    feeds: Vec<Feed>,
    /// The lanes that have records at that revision. The records are read as they are written,
    /// because a backlog may be as large as the store.
    lanes: BTreeSet<Lane>,
    /// The records that are not due yet, and those that a standby holds for its topics.
    waiting: Vec<WaitingEntry>,
    /// By topic, the held records that have an offset.
    placed: BTreeMap<String, BTreeMap<u64, WithHeaders>>,
}

impl<'a> OutboxExport<'a> {
    /// Returns `None` if the outbox adds nothing to the dump, so that the view is not needed for it.
    pub(super) async fn read(view: &PinnedView, cut: &'a Cut) -> Result<Option<Self>, ExportError> {
        // A store gets its id with its first entry, so one without an id has no entry to name.
        let store_id = cut.source.unwrap_or(0);
        let feeds = feeds(view).await?;
        let lanes = lanes(view).await?;
        let mut waiting = delayed(view, store_id).await?;
        let mut placed = BTreeMap::new();

        // Mirrored keys may depend on records that the mirror of their topic has yet to copy.
        for topic in cut.standby.held_topics(view).await? {
            let dumped_end = cut.topics.get(&topic).map_or(0, |(topic_view, _)| topic_view.next);
            let tail = cut.standby.tail(view, &topic, dumped_end).await?;
            waiting.extend(tail.waiting);
            if !tail.placed.is_empty() {
                placed.insert(topic, tail.placed);
            }
        }

        let has_records = !(lanes.is_empty() && waiting.is_empty() && placed.is_empty());
        let has_schedules = view.rows([KeyRange::prefix(SCHEDULES)]).next().await?.is_some();
        if !has_records && !has_schedules && feeds.is_empty() {
            return Ok(None);
        }
        Ok(Some(Self { view: view.clone(), cut, store_id, feeds, lanes, waiting, placed }))
    }

    /// The records that follow those of a mirrored topic, by offset.
    pub(super) fn placed(&self, topic: &str) -> impl Iterator<Item = (&u64, &WithHeaders)> {
        self.placed.get(topic).into_iter().flatten()
    }

    /// Writes the lines that follow the topics.
    pub(super) async fn write<W: Write>(self, writer: &mut Writer<W>) -> Result<(), ExportError> {
        for entry in &self.waiting {
            self.write_entry(entry, writer)?;
        }
        for lane in &self.lanes {
            self.write_lane(lane, writer).await?;
        }
        // Feeds and periodic jobs append as soon as they are restored, so they follow all records.
        for feed in self.feeds {
            writer.line(&Line::Feed(feed_line(feed)))?;
        }
        let mut rows = self.view.rows([KeyRange::prefix(SCHEDULES)]);
        while let Some(row) = rows.next().await? {
            let line = periodic_line(row)?;
            writer.line(&Line::Periodic(Box::new(line)))?;
        }
        Ok(())
    }

    /// Writes the entries of a lane that its dumped topic lacks.
    async fn write_lane<W: Write>(
        &self,
        lane: &Lane,
        writer: &mut Writer<W>,
    ) -> Result<(), ExportError> {
        debug_assert!(!lane.is_acks, "acknowledgements are dumped as processed jobs");
        let mark = self.cut.mark(&lane.topic);
        let mut rows = self.view.rows([entry_rows(lane, mark)]);
        while let Some(row) = rows.next().await? {
            let (_, sequence) = entry_of(&row.key).ok_or_else(|| undecodable(&row.key))?;
            debug_assert!(sequence > mark, "the dumped topic has this entry too");
            // Only an acknowledgement has no records, and it belongs in another lane.
            let Some(parcel) = lane_entry(&row)?.parcel().cloned() else {
                return Err(undecodable(&row.key).into());
            };
            let entry = WaitingEntry { origin: self.store_id, sequence, due: None, parcel };
            self.write_entry(&entry, writer)?;
        }
        Ok(())
    }

    fn write_entry<W: Write>(
        &self,
        entry: &WaitingEntry,
        writer: &mut Writer<W>,
    ) -> Result<(), ExportError> {
        let parcel = &entry.parcel;
        let records = parcel.decode_records().map_err(log::Error::from)?;
        let topic = String::from_utf8_lossy(&parcel.topic).into_owned();
        // With the two ids, a restore into the dumped cluster recognizes an entry that it still has.
        let topic_id = self.cut.topics.get(&topic).map(|(topic_view, _)| topic_view.id);
        let store = format!("{:016x}", entry.origin);
        // A sequence number has 128 bits, which JSON readers would round, so it is written in halves.
        let revision = revision_of(entry.sequence);
        let ordinal = u64::try_from(entry.sequence - relayed::sequence(revision, 0))
            .expect("the ordinal is the lower half of a sequence number");
        let line = PendingLine {
            topic,
            topic_id,
            existing: parcel.must_exist,
            store,
            due: entry.due,
            revision,
            ordinal,
            records: records.iter().map(record_line).collect(),
        };
        writer.tally.counts.records += u64::from(parcel.count);
        Ok(writer.line(&Line::Outbox(line))?)
    }
}

async fn feeds(view: &PinnedView) -> Result<Vec<Feed>, kv::Error> {
    let mut rows = view.rows([KeyRange::prefix(FEEDS)]);
    let mut feeds = Vec::new();
    while let Some(mut row) = rows.next().await? {
        let feed = Feed::read(&mut row.value).map_err(|_| undecodable(&row.key))?;
        feeds.push(feed);
    }
    Ok(feeds)
}

/// Finds the lanes that have records, by reading the first row of each.
async fn lanes(view: &PinnedView) -> Result<BTreeSet<Lane>, kv::Error> {
    let mut lanes = BTreeSet::new();
    let mut unread = KeyRange::prefix(QUEUES);
    while let Some(row) = view.rows([unread.clone()]).next().await? {
        let (lane, _) = entry_of(&row.key).ok_or_else(|| undecodable(&row.key))?;
        let lane_end = entry_rows(&lane, NO_MARK).end;
        unread.start = KeyRange::key(lane_end).end;
        debug_assert!(row.key < unread.start, "the search must pass the lane");
        // The jobs that an acknowledgement names are dumped as processed, with their consumer group.
        if !lane.is_acks {
            lanes.insert(lane);
        }
    }
    Ok(lanes)
}

/// The records that transactions have scheduled, in the order of their commits.
async fn delayed(view: &PinnedView, store_id: u64) -> Result<Vec<WaitingEntry>, kv::Error> {
    let mut rows = view.rows([KeyRange::prefix(DELAYED)]);
    let mut entries = Vec::new();
    while let Some(row) = rows.next().await? {
        let (_, sequence) = delayed_of(&row.key).ok_or_else(|| undecodable(&row.key))?;
        let entry = lane_entry(&row)?;
        // Only records are ever delayed.
        let parcel = entry.parcel().ok_or_else(|| undecodable(&row.key))?.clone();
        entries.push(WaitingEntry { origin: store_id, sequence, due: Some(entry.time), parcel });
    }
    // The rows are ordered by due time.
    entries.sort_unstable_by_key(|entry| entry.sequence);
    Ok(entries)
}

fn feed_line(feed: Feed) -> FeedLine {
    let Feed { name, topic, prefix, record_bytes_max, copying, .. } = feed;
    let prefix = Blob::of(&prefix);
    let copying = copying.as_deref().map(Blob::of);
    FeedLine { name, topic, prefix, record_bytes_max, copying }
}

fn periodic_line(row: Entry) -> Result<PeriodicLine, kv::Error> {
    let schedule = StoredSchedule::from_bytes(row.value).map_err(|_| undecodable(&row.key))?;
    let record = schedule.decoded().ok_or_else(|| undecodable(&row.key))?;
    let StoredSchedule { id: ScheduleId { topic, name }, timing, skips_overlap, progress, .. } =
        schedule;
    let record = record_line(&record);
    Ok(PeriodicLine { topic, name, timing, skip_overlap: skips_overlap, record, progress })
}

fn record_line(record: &WithHeaders) -> RecordLine {
    RecordLine::of(&record.record, &record.headers)
}
