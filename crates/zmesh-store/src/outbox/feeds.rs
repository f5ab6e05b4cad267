//! Feeds: every change of the keys with a prefix becomes a record in the [outbox](crate::outbox).
//!
//! The records are derived from the rows that a command commits, so no kind of change can bypass
//! them. They are never refused: a write has paid for its record when it was checked against the
//! limit, and deletions are bounded by the number of keys.
//!
//! Pure. Invariant: a change and its record are in the same revision.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use bytes::{Bytes, BytesMut};
use zmesh_base::feature::Feature;
use zmesh_commands::internals::*;
use zmesh_protocol::headers::Headers;

use super::EntryStamp;
use crate::codec::Wire;
use crate::draft::{Draft, RowChanges};
use crate::keys::view::KeyView;
use crate::kv::command::outbox::{FEEDS_MAX, Feed, Lane, LaneItem, OUTPUTS_MAX};
use crate::kv::command::{Failure, KeyRange, Kind};
use crate::log::relayed::{Parcel, sequence};
use crate::log::{RECORD_BYTES_MAX, Record, WithHeaders};
use crate::mvcc::NewValue;
use crate::rows::layout::{Header, Row, header_row, read_chunks};
use crate::rows::outbox::{FEEDS, entry_of, entry_rows};
use crate::rows::version::Version;
use crate::rows::{TOPIC_MARKS, is_of_system};
use crate::{KvMachine, mirrors};

/// The first ordinal of a feed's records within a revision. Those of the transaction come first.
const FIRST_ORDINAL: u64 = OUTPUTS_MAX as u64;
/// The keys and bytes after which one step of the initial copy ends.
const COPIED_KEYS: usize = 1_024;
const COPIED_BYTES: usize = 1 << 20;

/// What happened to a key.
#[derive(Debug)]
struct FedChange<'a> {
    key: &'a [u8],
    revision: u64,
    kind: &'static str,
    /// `None` if the key was deleted.
    content: Option<FedContent<'a>>,
}

#[derive(Debug)]
enum FedContent<'a> {
    String(Cow<'a, [u8]>),
    Collection(Header),
}

impl Draft<'_> {
    /// Checks that a feed can be created, and returns whether it is new.
    pub(crate) fn check_feed(&self, feed: &Feed) -> Result<bool, Failure> {
        let feeds = &self.index.feeds;
        match feeds.get(&row(feed.name.as_bytes())) {
            Some(known) if (&known.prefix, &known.topic) == (&feed.prefix, &feed.topic) => {
                Ok(false)
            }
            Some(_) => Err(Failure::FeedExists),
            None if feeds.len() >= FEEDS_MAX => Err(Failure::FeedsFull),
            None => Ok(true),
        }
    }

    /// Returns 0, the number of feeds removed.
    pub(crate) fn create_feed(&mut self, source: u64, feed: &Feed) -> Result<u64, Failure> {
        if self.check_feed(feed)? {
            self.adopt_source(source);
            self.put_feed(feed);
        }
        Ok(0)
    }

    /// Returns the number of feeds removed.
    pub(crate) fn delete_feed(&mut self, name: &[u8]) -> u64 {
        u64::from(self.remove(&row(name)))
    }

    /// Runs one step of the initial copy. It needs no free space, because the relay asks for the
    /// next only when the topic has accepted a batch.
    pub(crate) fn copy_keys(&mut self, view: KeyView<'_>, stamp: EntryStamp, topic: &[u8]) {
        let index = self.index;
        let Some((feed, created)) = index.feeds.copying(topic) else { return };
        let mut rest = KeyRange::prefix(feed.prefix.clone());
        rest.start = rest.start.max(feed.copying.clone().unwrap_or_default());
        let mut feed = feed.clone();
        let mut bytes = 0;
        feed.copying = None;
        for (number, (key, found)) in view.range(&rest, false).enumerate() {
            if number >= COPIED_KEYS || bytes >= COPIED_BYTES {
                feed.copying = Some(Bytes::copy_from_slice(key));
                break;
            }
            // A later change has its own record.
            let Some(found) = found.filter(|it| it.row.revision < created && !is_of_system(key))
            else {
                continue;
            };
            let content =
                view.value(found).map_or(FedContent::Collection(found.header), FedContent::String);
            let revision = found.row.revision;
            let change = FedChange { key, revision, kind: "initial", content: Some(content) };
            bytes += view.size(found);
            if let Some(item) = change.item(&feed) {
                self.enqueue(stamp, FIRST_ORDINAL + number as u64, item);
            }
        }
        self.put_feed(&feed);
    }

    fn put_feed(&mut self, feed: &Feed) {
        let mut value = BytesMut::new();
        feed.write(&mut value);
        self.put(&row(feed.name.as_bytes()), &value);
    }
}

impl KvMachine {
    /// Adds the entries for the keys that `changes` are about to change.
    pub(crate) fn feed(&self, revision: u64, changes: &mut RowChanges) {
        let feeds = &self.index.feeds;
        let stamp = EntryStamp::new(revision, self.time);
        let keys = changes.rows().filter_map(|row| Row::of(row).key());
        let keys = BTreeSet::from_iter(keys.filter(|key| feeds.of(key).next().is_some()));
        let mut ordinals = BTreeMap::new();
        let mut entries = Vec::new();
        for change in keys.into_iter().filter_map(|key| self.change_of(revision, key, changes)) {
            for feed in feeds.of(change.key).filter(|it| !self.is_fed_by_mirror(it, change.key)) {
                let first = || self.next_ordinal(feed, revision);
                let ordinal = ordinals.entry(&feed.topic).or_insert_with(first);
                entries.extend(change.item(feed).map(|item| stamp.entry(*ordinal, item)));
                *ordinal += 1;
            }
        }
        for (row, value) in entries {
            changes.insert(&row, Some(NewValue { is_new: true, ..NewValue::of(&value) }));
        }
    }

    /// Whether the key and the feed's topic are both mirrors, so that the source's feed reports it.
    fn is_fed_by_mirror(&self, feed: &Feed, key: &[u8]) -> bool {
        self.index.has_mirrors
            && Feature::JobTransactions.is_enabled_at(self.level)
            && self.store.get(&[TOPIC_MARKS, feed.topic.as_bytes()].concat()).is_some()
            && mirrors::is_marked(&self.store, key)
    }

    /// A purge commits one revision in several parts, so the lane may have entries of it already.
    fn next_ordinal(&self, feed: &Feed, revision: u64) -> u64 {
        let lane = Lane::records(feed.topic.clone().into());
        let start = sequence(revision, 0);
        let last = self.store.range(&entry_rows(&lane, start)).next_back();
        let last = last.and_then(|row| u64::try_from(entry_of(row.key())?.1 - start).ok());
        last.map_or(0, |last| last.saturating_add(1)).clamp(FIRST_ORDINAL, u64::MAX / 2)
    }

    /// What `changes` do to a key. A change of its expiry alone is none, unless it is a collection.
    fn change_of<'a>(
        &'a self,
        revision: u64,
        key: &'a [u8],
        changes: &'a RowChanges,
    ) -> Option<FedChange<'a>> {
        let stored = |row: &[u8]| self.store.get(row).map(Version::value);
        let after = |row: &[u8]| match changes.get(row) {
            Some(new) => new.map(|new| new.value),
            None => stored(row),
        };
        let [former, header] = [stored(&header_row(key)), after(&header_row(key))]
            .map(|value| Header::decode(value?).ok());
        let was_collection = former.is_some_and(|former| former.is_collection());
        let (kind, content) = match (header.filter(Header::is_collection), after(key)) {
            (Some(header), _) => ("set", Some(FedContent::Collection(header))),
            (None, Some(value)) if changes.contains(key) || was_collection => {
                let chunks = header.filter(|it| it.has_chunks() && value.is_empty());
                let chunks = chunks.map(|it| read_chunks(&it, 0..usize::MAX, after));
                ("set", Some(FedContent::String(chunks.map_or(Cow::Borrowed(value), Cow::Owned))))
            }
            (None, None) if was_collection || stored(key).is_some() => {
                let expiry = former.and_then(|former| former.expiry);
                let has_expired = expiry.is_some_and(|expiry| self.time.is_past(expiry));
                (if has_expired { "expire" } else { "delete" }, None)
            }
            (None, _) => return None,
        };
        Some(FedChange { key, revision, kind, content })
    }
}

impl FedChange<'_> {
    /// The entry for a feed. Only a collection without a name, from an earlier release, has none.
    fn item(&self, feed: &Feed) -> Option<LaneItem> {
        let revision = self.revision.to_string();
        let pairs = [("zmesh-change", self.kind), ("zmesh-revision", revision.as_str())];
        let headers = Headers::from_pairs(pairs).ok()?;
        let mut record =
            Record::with_key(Bytes::copy_from_slice(self.key), "").with_headers(headers);
        let limit = (feed.record_bytes_max as usize).min(RECORD_BYTES_MAX);
        match &self.content {
            None => {}
            // An empty value would be a tombstone.
            Some(FedContent::String(value))
                if !value.is_empty() && record.bytes() + value.len() <= limit =>
            {
                record.record.value = Bytes::copy_from_slice(value);
            }
            Some(FedContent::String(value)) => describe(&mut record, Kind::String, value.len())?,
            Some(FedContent::Collection(header)) => {
                describe(&mut record, header.kind, header.length)?
            }
        }
        Parcel::new(feed.topic.clone().into(), true, &[record]).ok().map(LaneItem::Change)
    }
}

fn describe(record: &mut WithHeaders, kind: Kind, length: usize) -> Option<()> {
    record.record.value = kind.describe(length as u64);
    record.headers.insert("zmesh-length", &length.to_string()).ok()?;
    record.headers.insert("zmesh-type", kind.name()).ok()
}

fn row(name: &[u8]) -> Bytes {
    [FEEDS, name].concat().into()
}
