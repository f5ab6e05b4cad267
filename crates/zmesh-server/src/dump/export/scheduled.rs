//! Shell: Exports the pending scheduled records of a topic.
//!
//! The topic's records are written up to its end at the time of the first page of pending records.
//! A record that falls due between two pages is missing from both, so it is taken from the topic,
//! where a header names its id, and written as pending. Each record is thus in the dump once.

use std::collections::BTreeMap;
use std::io::Write;

use super::{ExportError, read_range};
use crate::dump::Writer;
use crate::log::schedule::payloads::id_in;
use crate::log::schedule::{IDS_MAX, Listing};
use crate::log::{self, Refusal, Stored, Topic, record};
use crate::protocol::headers::Headers;

/// Reads the page after the id `after`, or returns `None` if the topic with this id was deleted or
/// never had a scheduled record.
pub(super) async fn page(
    topic: &Topic,
    id: u64,
    after: u64,
) -> Result<Option<Listing>, ExportError> {
    match topic.list_schedule(after, IDS_MAX, true).await {
        Ok(page) if page.next_id == 0 && after == 0 => Ok(None),
        Ok(page) if page.topic_id == id => Ok(Some(page)),
        Ok(_) => Err(ExportError::TopicRemade { topic: topic.name().to_owned() }),
        Err(log::Error::Refused(Refusal::TopicUnknown)) => Ok(None),
        Err(error) => Err(error.into()),
    }
}

/// Writes the records that were pending at the time of the first page, unless they are cancelled
/// meanwhile. Returns how many records retention removed before they could be examined.
pub(super) async fn write<W: Write>(
    topic: &Topic,
    mut listing: Listing,
    writer: &mut Writer<W>,
) -> Result<u64, ExportError> {
    let (last_id, mut pending, mut removed) = (listing.next_id - 1, BTreeMap::new(), 0);
    loop {
        let (through, end) = (listing.through().min(last_id), listing.end);
        for item in &listing.items {
            let record = record::first(&item.records).map_err(log::Error::from)?;
            pending.insert(item.base, (item.timestamp, record));
        }
        let later = pending.split_off(&(through + 1));
        for (id, (due, record)) in std::mem::replace(&mut pending, later) {
            writer.write_scheduled(id, due, &record)?;
        }
        if through == last_id {
            return Ok(removed);
        }
        let Some(next) = page(topic, listing.topic_id, through).await? else { return Ok(removed) };
        let mut keep = |Stored { timestamp, record, .. }: Stored, headers: &Headers| {
            if let Some(id) = id_in(headers).filter(|id| *id > through) {
                pending.insert(id, (timestamp, record.with_headers(headers.clone())));
            }
            Ok(())
        };
        removed += read_range(topic, end..next.end, &mut |_, _, _| {}, &mut keep).await?;
        listing = next;
    }
}
