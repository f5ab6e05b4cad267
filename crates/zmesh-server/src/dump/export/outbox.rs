//! Shell: The outbox in a dump: the feeds, and the records that have not reached their topics.
//!
//! A dump reads its keys first and its topics later. A record that waits at the revision of the
//! keys is therefore in the dump either as a record of its topic, or as a pending record after the
//! topics. The log reports a topic's end together with what it has received, which decides that.
//!
//! Invariant: every record of a dumped transaction is in the dump exactly once.

use std::collections::BTreeMap;
use std::io::Write;

use super::ExportError;
use crate::dump::Writer;
use crate::dump::line::{Blob, FeedLine, Line, PendingLine, RecordLine};
use crate::kv::KeyRange;
use crate::kv::command::outbox::{Entry, Feed, Lane};
use crate::kv::outbox::{FEEDS, QUEUES, SOURCE, entry_of, entry_rows, number};
use crate::kv::whole::View;
use crate::log::relayed::Parcel;
use crate::log::{self, Log, TopicView};

/// The outbox at the revision of the dumped keys.
#[derive(Debug)]
pub(super) struct Outbox {
    view: View,
    source: u64,
    feeds: Vec<Feed>,
    /// The topics with waiting records, each with the last sequence number that the dump has as a
    /// record of the topic.
    through: BTreeMap<String, u128>,
}

impl Outbox {
    /// Returns `None` if there are neither feeds nor waiting records. Call it before the topics are
    /// listed.
    pub(super) async fn read(view: &View, log: &Log) -> Result<Option<Self>, ExportError> {
        let source = view.rows([KeyRange::key(SOURCE)]).next().await?;
        let Some(source) = source.map(|row| number(Some(&row.value))) else { return Ok(None) };
        let (mut feeds, mut rows) = (Vec::new(), view.rows([KeyRange::prefix(FEEDS)]));
        while let Some(mut row) = rows.next().await? {
            feeds.extend(Feed::read(&mut row.value).ok());
        }
        let (mut through, mut rest) = (BTreeMap::new(), KeyRange::prefix(QUEUES));
        while let Some(row) = view.rows([rest.clone()]).next().await? {
            let Some((lane, _)) = entry_of(&row.key) else {
                rest.start = KeyRange::key(row.key).end;
                continue;
            };
            rest.start = KeyRange::key(entry_rows(&lane, 0).end).end;
            if !lane.is_acks {
                let name = String::from_utf8_lossy(&lane.topic).into_owned();
                through.insert(name.clone(), log.topic(name).intake(source).await?.through);
            }
        }
        let is_empty = feeds.is_empty() && through.is_empty();
        Ok((!is_empty).then(|| Self { view: view.clone(), source, feeds, through }))
    }

    /// Returns the state up to which a listed topic is to be exported.
    pub(super) async fn end_of(
        &mut self,
        log: &Log,
        name: &str,
        listed: TopicView,
    ) -> Result<TopicView, log::Error> {
        let Some(through) = self.through.get_mut(name) else { return Ok(listed) };
        let intake = log.topic(name).intake(self.source).await?;
        *through = intake.through;
        Ok(intake.view.unwrap_or(listed))
    }

    /// Writes the lines that follow the topics. Feeds come last, so that a restore feeds nothing.
    pub(super) async fn write<W: Write>(self, writer: &mut Writer<W>) -> Result<(), ExportError> {
        for (topic, through) in self.through {
            let mut rows = self.view.rows([entry_rows(&Lane::records(topic.into()), through)]);
            while let Some(mut row) = rows.next().await? {
                let entry = Entry::read(&mut row.value).ok();
                if let Some(parcel) = entry.as_ref().and_then(Entry::parcel) {
                    writer.line(&Line::Outbox(pending_line(parcel)?))?;
                }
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
}

fn pending_line(parcel: &Parcel) -> Result<PendingLine, log::Error> {
    let records = parcel.decode_records()?.into_iter().map(|it| RecordLine {
        key: it.record.key.as_deref().map(Blob::of),
        value: Blob::of(&it.record.value),
        headers: it.headers,
    });
    let topic = String::from_utf8_lossy(&parcel.topic).into_owned();
    Ok(PendingLine { topic, existing: parcel.must_exist, records: records.collect() })
}
