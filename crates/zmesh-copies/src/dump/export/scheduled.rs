//! Shell: Exports the pending scheduled records of a topic.
//!
//! They follow the topic's records, and are read in pages. A record that falls due before its page
//! is read is missing from both, so it is taken from the topic, where a header names its id, and
//! written as pending. Each record is thus in the dump once.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Write;

use zmesh_client::internals::*;
use zmesh_log::payloads::id_in;
use zmesh_protocol::headers::Headers;

use super::{ExportError, read_range};
use crate::dump::Writer;
use crate::log::schedule::{IDS_MAX, Listing};
use crate::log::{self, Refusal, Stored, Topic, record};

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

/// Writes the records that were pending when the topic ended at the offset `end`, unless they are
/// cancelled meanwhile or their ids are `held`. `listing` is the first page. Returns how many records
/// retention removed before they could be examined.
pub(super) async fn write<W: Write>(
    topic: &Topic,
    mut end: u64,
    mut listing: Listing,
    held: &BTreeSet<u64>,
    writer: &mut Writer<W>,
) -> Result<u64, ExportError> {
    let last_id = listing.next_id - 1;
    let mut pending = BTreeMap::new();
    let mut written = 0;
    let mut removed = 0;
    loop {
        let keep = |Stored { timestamp, record, .. }: Stored, headers: &Headers| {
            if let Some(id) = id_in(headers).filter(|id| *id > written) {
                pending.insert(id, (timestamp, record.with_headers(headers.clone())));
            }
            Ok(())
        };
        removed += read_range(topic, end..listing.end, &mut |_, _, _| {}, keep).await?;
        for item in &listing.items {
            let record = record::first(&item.records).map_err(log::Error::from)?;
            pending.insert(item.base, (item.timestamp, record));
        }
        written = listing.through().min(last_id);
        end = listing.end;
        let later = pending.split_off(&(written + 1));
        pending.retain(|id, _| !held.contains(id));
        for (id, (due, record)) in std::mem::replace(&mut pending, later) {
            writer.write_scheduled(id, due, &record)?;
        }
        if written == last_id {
            return Ok(removed);
        }
        let Some(next) = page(topic, listing.topic_id, written).await? else { return Ok(removed) };
        listing = next;
    }
}
