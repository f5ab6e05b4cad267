//! The store's [feeds](crate::outbox::feeds), derived from their rows.
//!
//! Pure.

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::codec::Wire;
use crate::kv::command::outbox::Feed;
use crate::rows::is_of_system;
use crate::rows::layout::Row;
use crate::rows::outbox::FEEDS;
use crate::rows::version::{Version, cost};

/// About what an entry adds to the key and value of its record, besides twice the topic's name.
const ENTRY_BYTES: usize = 100;

/// The feeds by row.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub(crate) struct Feeds(BTreeMap<Bytes, RunningFeed>);

#[derive(Clone, Debug, Eq, PartialEq)]
struct RunningFeed {
    feed: Feed,
    /// The revision of the feed's creation.
    created: u64,
}

impl Feeds {
    /// Updates the feeds when a row is written or deleted.
    pub(crate) fn replaced(&mut self, name: &[u8], after: Option<&Version>) {
        if !name.starts_with(FEEDS) {
            return;
        }
        self.0.remove(name);
        if let Some(row) = after
            && let Ok(feed) = Feed::read(&mut Bytes::copy_from_slice(row.value()))
        {
            self.0.insert(Bytes::copy_from_slice(name), RunningFeed { feed, created: row.created });
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn len(&self) -> usize {
        self.0.len()
    }

    /// The feed that a row holds.
    pub(crate) fn get(&self, row: &[u8]) -> Option<&Feed> {
        self.0.get(row).map(|running| &running.feed)
    }

    pub(crate) fn list(&self) -> Vec<Feed> {
        self.0.values().map(|running| running.feed.clone()).collect()
    }

    /// A feed that still copies keys to this topic, with the revision of its creation.
    pub(crate) fn copying(&self, topic: &[u8]) -> Option<(&Feed, u64)> {
        let mut all = self.0.values().filter(|it| it.feed.copying.is_some());
        all.find(|it| it.feed.topic.as_bytes() == topic).map(|it| (&it.feed, it.created))
    }

    /// The topics of the feeds that were created after a revision, and still copy keys.
    pub(crate) fn copying_after(&self, revision: u64) -> impl Iterator<Item = &[u8]> {
        let new = self.0.values().filter(move |it| it.created > revision);
        new.filter(|it| it.feed.copying.is_some()).map(|it| it.feed.topic.as_bytes())
    }

    /// About how many bytes the records take if this row is written.
    pub(crate) fn cost(&self, row: &[u8], value: &[u8]) -> u64 {
        let Some(key) = Row::of(row).key() else { return 0 };
        let bytes = |feed: &Feed| cost(key.len() + 2 * feed.topic.len() + ENTRY_BYTES, value.len());
        self.of(key).map(bytes).sum()
    }

    /// The feeds that a key belongs to. Locks and the notes of mirrors belong to none.
    pub(crate) fn of<'a>(&'a self, key: &'a [u8]) -> impl Iterator<Item = &'a Feed> {
        let feeds = self.0.values().map(|running| &running.feed);
        feeds.filter(|feed| key.starts_with(&feed.prefix) && !is_of_system(key))
    }
}
