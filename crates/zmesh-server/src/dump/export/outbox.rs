//! Shell: The outbox in a dump: the feeds, and the records that have not reached their topics.
//!
//! The [cut](super::cut) decides which entries are pending.

use std::collections::BTreeSet;
use std::io::Write;

use bytes::Bytes;

use super::{Cut, ExportError};
use crate::codec::Wire;
use crate::dump::Writer;
use crate::dump::line::{Blob, FeedLine, Line, PendingLine, RecordLine};
use crate::kv::KeyRange;
use crate::kv::command::outbox::{Feed, Lane, LaneEntry};
use crate::kv::outbox::{FEEDS, QUEUES, entry_of, entry_rows};
use crate::kv::whole::PinnedView;
use crate::log;
use crate::log::relayed::{revision_of, sequence};

/// The outbox at the revision of the dumped keys.
#[derive(Debug)]
pub(super) struct OutboxExport<'a> {
    view: PinnedView,
    cut: &'a Cut,
    source: u64,
    feeds: Vec<Feed>,
    /// The lanes that have records at that revision.
    lanes: BTreeSet<Lane>,
}

impl<'a> OutboxExport<'a> {
    /// Returns `None` if there are neither feeds nor waiting records.
    pub(super) async fn read(view: &PinnedView, cut: &'a Cut) -> Result<Option<Self>, ExportError> {
        let Some(source) = cut.source else { return Ok(None) };
        let (mut feeds, mut rows) = (Vec::new(), view.rows([KeyRange::prefix(FEEDS)]));
        while let Some(mut row) = rows.next().await? {
            feeds.extend(Feed::read(&mut row.value).ok());
        }
        let (mut lanes, mut rest) = (BTreeSet::new(), KeyRange::prefix(QUEUES));
        while let Some(row) = view.rows([rest.clone()]).next().await? {
            let Some((lane, _)) = entry_of(&row.key) else {
                rest.start = KeyRange::key(row.key).end;
                continue;
            };
            rest.start = KeyRange::key(entry_rows(&lane, 0).end).end;
            if !lane.is_acks {
                lanes.insert(lane);
            }
        }
        let is_empty = feeds.is_empty() && lanes.is_empty();
        Ok((!is_empty).then(|| Self { view: view.clone(), cut, source, feeds, lanes }))
    }

    /// Writes the lines that follow the topics. Feeds come last, so that a restore feeds nothing.
    pub(super) async fn write<W: Write>(self, writer: &mut Writer<W>) -> Result<(), ExportError> {
        for lane in &self.lanes {
            let mut rows = self.view.rows([entry_rows(lane, self.cut.mark(&lane.topic))]);
            while let Some(row) = rows.next().await? {
                self.write_entry(&row.key, row.value, writer)?;
            }
        }
        for feed in self.feeds {
            let Feed { name, topic, prefix, record_bytes_max, copying, .. } = feed;
            let (prefix, copying) = (Blob::of(&prefix), copying.as_deref().map(Blob::of));
            writer.line(&Line::Feed(FeedLine {
                name,
                topic,
                prefix,
                record_bytes_max,
                copying,
            }))?;
        }
        Ok(())
    }

    fn write_entry<W: Write>(
        &self,
        row: &[u8],
        mut value: Bytes,
        writer: &mut Writer<W>,
    ) -> Result<(), ExportError> {
        let entry = LaneEntry::read(&mut value).ok();
        let (Some((_, number)), Some(parcel)) =
            (entry_of(row), entry.as_ref().and_then(LaneEntry::parcel))
        else {
            return Ok(());
        };
        let records = parcel.decode_records().map_err(log::Error::from)?;
        let records = records.into_iter().map(|it| RecordLine {
            key: it.record.key.as_deref().map(Blob::of),
            value: Blob::of(&it.record.value),
            headers: it.headers,
        });
        let topic = String::from_utf8_lossy(&parcel.topic).into_owned();
        let revision = revision_of(number);
        writer.tally.counts.records += u64::from(parcel.count);
        Ok(writer.line(&Line::Outbox(PendingLine {
            topic_id: self.cut.topics.get(&topic).map(|(view, _)| view.id),
            topic,
            existing: parcel.must_exist,
            store: format!("{:016x}", self.source),
            revision,
            ordinal: u64::try_from(number - sequence(revision, 0)).unwrap_or(u64::MAX),
            records: records.collect(),
        }))?)
    }
}
