//! Shell: Appends records copied from another cluster to a mirror topic.

use crate::log::batch::Batch;
use crate::log::command::answer::Answer;
use crate::log::copy::{Copy, LEVEL, MARK};
use crate::log::record::{self, InvalidRecord, WithHeaders};
use crate::log::{Cursor, Error, Stored, Topic, TopicView, decode_answer, unexpected_answer};
use crate::protocol::headers::Headers;

/// The cursor that marks the topic as a mirror.
pub(super) fn mark(topic: &Topic) -> Cursor {
    topic.cursor(String::from_utf8_lossy(MARK))
}

/// Whether the agreed feature level supports mirrors.
pub(super) async fn may_mirror(topic: &Topic) -> Result<bool, Error> {
    Ok(topic.client().await?.agreed_level() >= LEVEL)
}

/// Appends records, preserving offsets and timestamps, to the topic identified by `view`, provided
/// that its next offset is still `next`. Returns the new next offset.
pub(super) async fn copy(
    topic: &Topic,
    view: &TopicView,
    next: u64,
    records: &[(Stored, Headers)],
) -> Result<u64, Error> {
    let batches = batches(records)?;
    let copy = Copy { topic: topic.name_bytes(), id: view.id, next, batches };
    match decode_answer(topic.client().await?.command(copy.encode()).await?)? {
        (_, Answer::Appended { next, .. }) => Ok(next),
        (node, _) => Err(unexpected_answer(node)),
    }
}

/// Groups consecutive records with equal timestamps into batches.
fn batches(records: &[(Stored, Headers)]) -> Result<Vec<Batch>, InvalidRecord> {
    let together = |(one, _): &(Stored, Headers), (next, _): &(Stored, Headers)| {
        (one.offset + 1, one.timestamp) == (next.offset, next.timestamp)
    };
    let batch = |records: &[(Stored, Headers)]| {
        let (base, timestamp) = (records[0].0.offset, records[0].0.timestamp);
        let count = u32::try_from(records.len()).map_err(|_| InvalidRecord::Count)?;
        let whole = |(stored, headers): &(Stored, Headers)| {
            stored.record.clone().with_headers(headers.clone())
        };
        let records: Vec<WithHeaders> = records.iter().map(whole).collect();
        Ok(Batch { base, timestamp, count, records: record::encode(&records)? })
    };
    records.chunk_by(together).map(batch).collect()
}
