//! Shell: The consumer groups, cursors, feeds and pending records of a dump, as they are read and restored.

use bytes::Bytes;
use zmesh_base::erased;
use zmesh_client::internals::*;
use zmesh_commands::internals::*;
use zmesh_mesh::internals::*;

use super::group::DumpedGroup;
use super::line::{
    Blob, CursorLine, FeedLine, JobsLine, PendingLine, PeriodicLine, QueueLine, RecordLine,
};
use super::pending::{EntryOrigin, PresentEntries};
use crate::codec::{Row, Wire};
use crate::feed_repair;
use crate::kv::command::outbox::Feed;
use crate::kv::command::schedules::{ScheduleId, StoredSchedule};
use crate::kv::table::{AddFeed, DeclareSchedule};
use crate::kv::{self, Kv, OutboxCommand};
use crate::log::positions::note_deleted;
use crate::log::relayed::{Parcel, sequence};
use crate::log::{self, Log, QueueOptions, Record, Refusal, TopicOptions, is_name};
use crate::replica::ClientError;

/// A part of the outbox, as it is restored.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(super) enum OutboxPart {
    Cursor(CursorLine),
    Feed(Feed),
    Group(Box<DumpedGroup>),
    Jobs(JobsLine),
    Pending(Parcel, EntryOrigin),
    Periodic(Box<StoredSchedule>),
    Queue(QueueLine),
}

impl OutboxPart {
    pub(super) fn of_cursor(line: CursorLine) -> Result<Self, String> {
        let are_names = is_name(line.topic.as_bytes()) && is_name(line.name.as_bytes());
        are_names.then_some(Self::Cursor(line)).ok_or_else(|| "a name is invalid".to_owned())
    }

    pub(super) fn of_feed(line: FeedLine) -> Result<Self, String> {
        let mut feed =
            Feed::new(line.name, line.topic, line.prefix.bytes()?, line.record_bytes_max);
        feed.copying = line.copying.map(Blob::bytes).transpose()?;
        feed.check().map(|()| Self::Feed(feed)).map_err(|error| error.to_string())
    }

    pub(super) fn of_periodic(line: PeriodicLine) -> Result<Self, String> {
        let PeriodicLine { topic, name, timing, skip_overlap, record, progress } = line;
        let id = Some(ScheduleId { topic, name })
            .filter(ScheduleId::is_valid)
            .ok_or("a name is invalid")?;
        let record = log::record::encode(&[record_of(record)?]).map_err(|it| it.to_string())?;
        Ok(Self::Periodic(
            StoredSchedule { id, timing, skips_overlap: skip_overlap, record, progress }.into(),
        ))
    }

    pub(super) fn of_queue(line: QueueLine) -> Result<Self, String> {
        let are_names =
            line.deleted_groups.iter().chain([&line.topic]).all(|it| is_name(it.as_bytes()));
        let limits =
            TopicOptions { bytes: line.bytes, records: line.records, ..TopicOptions::default() };
        limits.check().map_err(|error| error.to_string())?;
        are_names.then_some(Self::Queue(line)).ok_or_else(|| "a name is invalid".to_owned())
    }

    pub(super) fn of_pending(line: PendingLine) -> Result<Self, String> {
        if !is_name(line.topic.as_bytes()) {
            return Err("the topic name is invalid".to_owned());
        }
        let store = u64::from_str_radix(&line.store, 16).map_err(|_| "the store id is invalid")?;
        let sequence = sequence(line.revision, line.ordinal);
        let origin = EntryOrigin { store, sequence, topic_id: line.topic_id, due: line.due };
        let records = line.records.into_iter().map(record_of).collect::<Result<Vec<_>, _>>()?;
        let parcel = Parcel::new(Bytes::from(line.topic), line.existing, &records);
        parcel.map(|parcel| Self::Pending(parcel, origin)).map_err(|error| error.to_string())
    }

    /// The topic to which the part belongs. Feeds and periodic jobs outlast the deletion of theirs.
    pub(super) fn topic(&self) -> Option<&str> {
        match self {
            Self::Cursor(CursorLine { topic, .. })
            | Self::Jobs(JobsLine { topic, .. })
            | Self::Queue(QueueLine { topic, .. }) => Some(topic),
            Self::Feed(_) | Self::Periodic(_) => None,
            Self::Group(group) => Some(&group.topic),
            Self::Pending(parcel, _) => str::from_utf8(&parcel.topic).ok(),
        }
    }

    pub(super) fn set_topic(&mut self, name: &str) {
        match self {
            Self::Cursor(CursorLine { topic, .. })
            | Self::Jobs(JobsLine { topic, .. })
            | Self::Queue(QueueLine { topic, .. }) => name.clone_into(topic),
            Self::Feed(_) | Self::Periodic(_) => {}
            Self::Group(group) => name.clone_into(&mut group.topic),
            Self::Pending(parcel, _) => parcel.topic = name.to_owned().into(),
        }
    }

    /// Estimates the bytes that the part takes in a store.
    pub(super) fn cost(&self) -> u64 {
        let bytes = match self {
            Self::Feed(feed) => feed.prefix.len() + feed.topic.len() + 2 * feed.name.len(),
            Self::Group(group) => group.processed.len() * 4 + group.topic.len(),
            Self::Cursor(_) | Self::Jobs(_) | Self::Queue(_) => return 0,
            Self::Periodic(schedule) => schedule.size() + schedule.id.size(),
            Self::Pending(parcel, _) => parcel.records.len() + 2 * parcel.topic.len(),
        };
        bytes as u64 + 150
    }

    /// Restores the part, and returns the number of its records. Repeating that changes nothing.
    /// A consumer group that keeps its own position is added to `kept`, as its topic and name.
    #[erased]
    pub(super) async fn restore(
        self,
        kv: &Kv,
        log: &Log,
        kept: &mut Vec<(String, String)>,
        present: &mut PresentEntries,
    ) -> Result<u64, kv::Error> {
        let source = kv.client().node().unique_id();
        match self {
            Self::Cursor(CursorLine { topic, name, offset }) => {
                // A merge keeps the position of a reader that is running.
                match log.topic(topic).cursor(name).store_if(None, offset).await {
                    Err(log::Error::Refused(Refusal::CursorMismatch { .. })) => {}
                    stored => stored?,
                }
            }
            Self::Feed(feed) => {
                kv.change_outbox(&OutboxCommand::AddFeed(AddFeed { source, feed: feed.clone() }))
                    .await?;
                feed_repair::repair(kv, log, &feed).await?;
            }
            Self::Group(group) => {
                let names = (group.topic.clone(), group.position.name.clone());
                if !group.restore(kv, log).await? && kept.last() != Some(&names) {
                    kept.push(names);
                }
            }
            Self::Jobs(line)
                if kept
                    .iter()
                    .any(|(topic, group)| (topic, group) == (&line.topic, &line.group)) => {}
            Self::Jobs(line) => {
                let topic = log.topic(&line.topic);
                line.restore(&topic).await?;
            }
            Self::Pending(parcel, entry) => {
                let count = parcel.count;
                if !present.has(kv, log, &parcel, entry).await? {
                    let waiting = entry.restored(log, parcel).await?;
                    kv.change_outbox(&waiting.into_command(source)).await?;
                }
                return Ok(count.into());
            }
            Self::Periodic(schedule) => {
                let command = DeclareSchedule { source, is_restored: true, schedule: *schedule };
                let (node, applied) = kv.client().command(command.request()?).await?;
                if DeclareSchedule::response(&applied.response).is_none() {
                    let error = kv::error_in(&applied.response);
                    return Err(error.unwrap_or_else(|| ClientError::InvalidAnswer { node }.into()));
                }
            }
            Self::Queue(line) => restore_queue(log, line).await?,
        }
        Ok(0)
    }
}

async fn restore_queue(log: &Log, line: QueueLine) -> Result<(), kv::Error> {
    let QueueLine { topic, until_consumed, rejects_when_full, bytes, records, deleted_groups } =
        line;
    let topic = log.topic(topic);
    let queue = QueueOptions::default().until_consumed(until_consumed);
    if until_consumed || rejects_when_full {
        topic.configure_queue(queue.rejects_when_full(rejects_when_full)).await?;
        // A merge leaves the limits of a topic that has more records than the dump.
        let options = topic.view().await?.options;
        if options.bytes.or(options.records).is_none() && bytes.or(records).is_some() {
            topic.configure(TopicOptions { bytes, records, ..options }).await?;
        }
    }
    for group in deleted_groups {
        note_deleted(&topic, group).await?;
    }
    Ok(())
}

fn record_of(
    RecordLine { key, value, headers, .. }: RecordLine,
) -> Result<log::WithHeaders, String> {
    Ok(Record { key: key.map(Blob::bytes).transpose()?, value: value.bytes()? }
        .with_headers(headers))
}
