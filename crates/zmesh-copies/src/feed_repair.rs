//! Shell: Appends tombstones for the keys that disappeared while their feed could not report it.
//!
//! A restore omits leased and expired keys, and a mirror's target expires keys while its feeds are
//! inactive. Without a repair, the feed's topic would keep those keys for good.
//!
//! Invariant: a tombstone is appended only while its key is absent, so repeating is safe.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use zmesh_base::erased;
use zmesh_client::internals::*;
use zmesh_protocol::headers::Headers;

use crate::kv::command::outbox::Lane;
use crate::kv::outbox::entry_rows;
use crate::kv::whole::{KeyRows, PinnedView, concurrently};
use crate::kv::{Condition, Error, Feed, Kv, lane_entry};
use crate::log::{self, Log, ReadLimits, Record, Refusal, Topic};

/// The header by which the records of a feed are known.
const CHANGE: &str = "zmesh-change";
/// The number of keys that are looked up together.
const LOOKUP_KEYS: usize = 1_024;

/// The keys with a prefix whose last record is no tombstone.
struct ReportedKeys<'a> {
    prefix: &'a [u8],
    keys: BTreeSet<Bytes>,
}

/// Appends a tombstone for each key that the feed has reported and that the store lacks.
#[erased]
pub(crate) async fn repair(kv: &Kv, log: &Log, feed: &Feed) -> Result<(), Error> {
    let (view, pin) = PinnedView::pinned(kv).await?;
    let topic = log.topic(feed.topic.clone()).existing();
    let gone = find_gone(&view, &topic, feed).await;
    pin.release().await;
    let revision = view.revision.number.to_string();
    let headers = Headers::from_pairs([(CHANGE, "expire"), ("zmesh-revision", &revision)]);
    let headers = headers.expect("the names and values are valid");
    for keys in gone?.chunks(LOOKUP_KEYS) {
        let report = |key: &Bytes| {
            let tombstone = Record::with_key(key.clone(), "").with_headers(headers.clone());
            kv.txn()
                .when(Condition::absent(key.clone()))
                .then_append(&topic, tombstone)
                .into_future()
        };
        concurrently(Vec::from_iter(keys.iter().map(report))).await?;
    }
    Ok(())
}

async fn find_gone(view: &PinnedView, topic: &Topic, feed: &Feed) -> Result<Vec<Bytes>, Error> {
    let mut reported = ReportedKeys { prefix: &feed.prefix, keys: BTreeSet::new() };
    reported.read_topic(topic).await?;
    // The outbox is read after the topic. An entry that left the outbox before the view was taken
    // has already been read from the topic.
    let mut rows = view.rows([entry_rows(&Lane::records(topic.name_bytes()), 0)]);
    while let Some(row) = rows.next().await? {
        if let Some(parcel) = lane_entry(&row)?.parcel() {
            let records = parcel.decode_records().map_err(log::Error::from)?;
            records.iter().for_each(|it| reported.add(&it.record, &it.headers));
        }
    }
    let mut gone = Vec::new();
    for keys in Vec::from_iter(reported.keys).chunks(LOOKUP_KEYS) {
        let wanted = BTreeMap::from_iter(keys.iter().map(|key| (key.clone(), KeyRows::default())));
        let found = view.find(wanted).await?.into_iter();
        gone.extend(found.filter(|(_, key)| key.is_none()).map(|(name, _)| name));
    }
    Ok(gone)
}

impl ReportedKeys<'_> {
    async fn read_topic(&mut self, topic: &Topic) -> Result<(), log::Error> {
        let mut offset = 0;
        let mut end = u64::MAX;
        while offset < end {
            let (page, headers) = match topic.read_with_headers(offset, ReadLimits::PAGE).await {
                Err(log::Error::Refused(Refusal::OffsetTooOld { first })) => {
                    offset = first;
                    continue;
                }
                Err(log::Error::Refused(Refusal::TopicUnknown)) => break,
                read => read?,
            };
            page.records
                .iter()
                .zip(&headers)
                .for_each(|(it, headers)| self.add(&it.record, headers));
            end = end.min(page.end);
            offset = page.records.last().map_or(end, |last| last.offset + 1);
        }
        Ok(())
    }

    fn add(&mut self, record: &Record, headers: &Headers) {
        let key = record.key.as_ref().filter(|key| key.starts_with(self.prefix));
        let Some(key) = key.filter(|_| headers.get(CHANGE).is_some()) else { return };
        if record.value.is_empty() {
            self.keys.remove(key);
        } else if !self.keys.contains(key) {
            self.keys.insert(Bytes::copy_from_slice(key));
        }
    }
}
