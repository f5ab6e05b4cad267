//! Shell: A watch as a feed.

use std::time::Duration;

use zmesh::kv::{self, Event, KeyRange, Kv, Position, Revision};
use zmesh_client::internals::*;
use zmesh_commands::kv::{EventQuery, PAGE_BYTES_MAX};

use super::entry::{Entry, cluster_of};
use crate::data::Key;
use crate::error::Failure;
use crate::feed::Feed;

/// The changes in a key range.
pub(super) struct Watch {
    kv: Kv,
    range: KeyRange,
    watch: kv::Watch,
    /// The event whose types are being looked up, so that a cancellation does not lose it.
    current: Option<Event>,
}

impl Watch {
    pub(super) async fn start(
        kv: Kv,
        range: KeyRange,
        after: Option<Revision>,
        wants_previous: bool,
    ) -> Result<Self, kv::Error> {
        let watch = after.into_iter().fold(kv.watch(range.clone()), kv::WatchFrom::after);
        let watch = if wants_previous { watch.with_previous() } else { watch }.await?;
        Ok(Self { kv, range, watch, current: None })
    }

    /// A handle that is pinned to the cluster of the watch.
    fn pinned(&self) -> Kv {
        self.kv.of_revision(self.watch.revision())
    }
}

impl Feed for Watch {
    /// The key, the revision and its cluster, the entry and the previous entry.
    type Item = (Key, (u64, Option<String>), Option<Entry>, Option<Entry>);

    async fn next(&mut self) -> Result<Option<Self::Item>, Failure> {
        let Event { revision, key, entry, previous } = match &self.current {
            Some(event) => event.clone(),
            None => self.current.insert(self.watch.next().await?).clone(),
        };
        let kv = self.pinned();
        let entry = Entry::typed(&kv, entry, revision).await;
        let previous = Entry::typed(&kv, previous, revision).await;
        self.current = None;
        Ok(Some((Key(key), (revision, cluster_of(&kv)), entry, previous)))
    }

    async fn has_backlog(&mut self, _: Duration) -> Result<bool, Failure> {
        let kv = self.pinned();
        let mut from = Position::after(self.watch.seen());
        while self.current.is_none() {
            let range = self.range.clone();
            let bytes_max = PAGE_BYTES_MAX;
            let query = EventQuery { range, from, limit: 1, bytes_max, wants_previous: false };
            let found = kv.changes(query).await?;
            if !found.events.is_empty() {
                break;
            }
            if found.next.revision > found.revision {
                return Ok(false);
            }
            from = found.next;
        }
        Ok(true)
    }
}
