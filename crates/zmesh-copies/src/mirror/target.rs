//! Shell: The operations on topics that only a mirror or a restore needs.

use std::ops::Range;

use zmesh_base::erased;
use zmesh_client::internals::*;
use zmesh_mesh::Mesh;
use zmesh_protocol::headers::Headers;

use super::OPERATION_TIMEOUT;
use crate::id::NodeId;
use crate::log::batch::Batch;
use crate::log::control::{self, MARK, MirrorAction, MirrorControl};
use crate::log::groups::{GroupError, GroupStatus};
use crate::log::record::{self, InvalidRecord, WithHeaders};
use crate::log::table::CopyRecords;
use crate::log::{
    Cursor, Error, Log, ReadLimits, Records, Refusal, Stored, Topic, TopicView, request,
};
use crate::replica::Applied;

/// Reads the records that a topic retains in a range of offsets.
pub(super) struct RecordPages<'a> {
    topic: &'a Topic,
    left: Range<u64>,
}

impl<'a> RecordPages<'a> {
    pub(super) fn new(topic: &'a Topic, offsets: Range<u64>) -> Self {
        Self { topic, left: offsets }
    }

    /// Returns the next page, which has at least one record.
    pub(super) async fn next(&mut self) -> Result<Option<Records>, Error> {
        while !self.left.is_empty() {
            match self.topic.read(self.left.start, ReadLimits::PAGE).await {
                Err(Error::Refused(Refusal::OffsetTooOld { first })) => self.left.start = first,
                page => {
                    let mut page = page?;
                    page.records.retain(|record| record.offset < self.left.end);
                    let Some(last) = page.records.last() else { break };
                    self.left.start = last.offset + 1;
                    return Ok(Some(page));
                }
            }
        }
        Ok(None)
    }

    /// Ends the range at `end`, if it is longer.
    pub(super) fn end_at(&mut self, end: u64) {
        self.left.end = self.left.end.min(end);
    }
}

/// Returns a handle with the mirror's timeout.
pub(super) fn topic(node: &Mesh, name: &str) -> Topic {
    Log::new(node).with_timeout(OPERATION_TIMEOUT).topic(name)
}

/// Returns the state of a topic, if it exists.
pub(crate) async fn view(topic: &Topic) -> Result<Option<TopicView>, Error> {
    match topic.view().await {
        Err(Error::Refused(Refusal::TopicUnknown)) => Ok(None),
        view => view.map(Some),
    }
}

/// Returns the state of a topic that has had a record, or has a scheduled one.
pub(super) async fn used(topic: &Topic) -> Result<Option<TopicView>, Error> {
    let Some(view) = view(topic).await? else { return Ok(None) };
    Ok((view.next > 0 || topic.scheduled_count().await? > 0).then_some(view))
}

/// Lists all cursors but the mark.
pub(super) async fn cursors(topic: &Topic) -> Result<Vec<(String, u64)>, Error> {
    let mut all = topic.cursors("", None).await?;
    all.retain(|(name, _)| name.as_bytes() != MARK);
    Ok(all)
}

/// Lists the consumer groups.
pub(super) async fn groups(topic: &Topic) -> Result<Vec<GroupStatus>, Error> {
    match topic.groups().await {
        Ok(groups) => Ok(groups),
        Err(GroupError::Log(error)) => Err(error),
        // The query names no consumer group or consumer that could be refused.
        Err(_) => Err(Refusal::Invalid.into()),
    }
}

/// The cursor that marks the topic as a mirror.
pub(crate) fn mark(topic: &Topic) -> Cursor {
    topic.cursor(String::from_utf8_lossy(MARK))
}

/// Submits an action that is answered with a topic.
pub(super) async fn change(
    topic: &Topic,
    id: u64,
    action: MirrorAction,
) -> Result<TopicView, Error> {
    request::decode(submit(topic, id, action).await?, control::view)
}

/// Submits an action that is answered with a number.
pub(crate) async fn count(topic: &Topic, id: u64, action: MirrorAction) -> Result<u64, Error> {
    request::decode(submit(topic, id, action).await?, control::count)
}

async fn submit(topic: &Topic, id: u64, action: MirrorAction) -> Result<(NodeId, Applied), Error> {
    let control = MirrorControl { topic: topic.name_bytes(), id, action };
    Ok(topic.client().await?.command(control.encode()).await?)
}

/// Appends records, preserving offsets and timestamps, to the topic with this id, provided
/// that its next offset is still `next`. Returns the new next offset.
#[erased]
pub(crate) async fn copy(
    topic: &Topic,
    id: u64,
    next: u64,
    records: &[(Stored, Headers)],
) -> Result<u64, Error> {
    let batches = batches(records)?;
    let copy = CopyRecords { topic: topic.name_bytes().try_into()?, id, next, batches };
    Ok(request::command(&*topic.client().await?, copy).await?.next)
}

/// Groups consecutive records with equal timestamps into batches.
fn batches(records: &[(Stored, Headers)]) -> Result<Vec<Batch>, InvalidRecord> {
    let together = |(one, _): &(Stored, Headers), (next, _): &(Stored, Headers)| {
        (one.offset + 1, one.timestamp) == (next.offset, next.timestamp)
    };
    let batch = |records: &[(Stored, Headers)]| {
        let base = records[0].0.offset;
        let timestamp = records[0].0.timestamp;
        let count = u32::try_from(records.len()).map_err(|_| InvalidRecord::Count)?;
        let whole = |(stored, headers): &(Stored, Headers)| {
            stored.record.clone().with_headers(headers.clone())
        };
        let records: Vec<WithHeaders> = records.iter().map(whole).collect();
        Ok(Batch { base, timestamp, count, records: record::encode(&records)? })
    };
    records.chunk_by(together).map(batch).collect()
}
