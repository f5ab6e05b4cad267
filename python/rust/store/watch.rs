//! Shell: A watch as a feed.

use std::time::Duration;

use pyo3::intern;
use pyo3::prelude::*;
use zmesh::kv::{self, Event, KeyRange, Kv, Position, Revision};
use zmesh_client::internals::*;
use zmesh_commands::kv::{EventQuery, PAGE_BYTES_MAX};

use super::entry::{Cluster, Entry, cluster_of};
use crate::data::Key;
use crate::dataclass::dataclass;
use crate::error::Failure;
use crate::feed::Feed;

/// The changes in a key range.
pub(super) struct Watch {
    kv: Kv,
    is_pinned: bool,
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
        Ok(Self { kv, is_pinned: false, range, watch, current: None })
    }

    /// Pins the handle to the cluster of the watch, once that is known.
    fn pin(&mut self) {
        if !self.is_pinned {
            let revision = self.watch.revision();
            self.kv = self.kv.of_revision(revision);
            self.is_pinned = revision.cluster.is_some();
        }
    }
}

/// A `zmesh.Change`.
pub(super) struct Change {
    key: Key,
    revision: (u64, Cluster),
    entry: Option<Entry>,
    previous: Option<Entry>,
}

impl<'py> IntoPyObject<'py> for Change {
    type Target = PyAny;
    type Output = Bound<'py, PyAny>;
    type Error = PyErr;

    fn into_pyobject(self, py: Python<'py>) -> PyResult<Self::Output> {
        let entry = self.entry.map(|entry| entry.into_pyobject(py)).transpose()?;
        Ok(dataclass!(
            py,
            "zmesh._entries",
            Change {
                key: self.key,
                value: entry
                    .as_ref()
                    .map(|entry| entry.getattr(intern!(py, "value")))
                    .transpose()?,
                entry: entry,
                previous: self.previous,
                _revision: self.revision,
            }
        ))
    }
}

impl Feed for Watch {
    type Item = Change;

    async fn next(&mut self) -> Result<Option<Self::Item>, Failure> {
        let Event { revision, key, entry, previous } = match &self.current {
            Some(event) => event.clone(),
            None => self.current.insert(self.watch.next().await?).clone(),
        };
        self.pin();
        let entry = Entry::typed(&self.kv, entry, revision).await;
        let previous = Entry::typed(&self.kv, previous, revision).await;
        self.current = None;
        let revision = (revision, cluster_of(&self.kv));
        Ok(Some(Change { key: Key(key), revision, entry, previous }))
    }

    async fn has_backlog(&mut self, _: Duration) -> Result<bool, Failure> {
        self.pin();
        let mut from = Position::after(self.watch.seen());
        while self.current.is_none() {
            let range = self.range.clone();
            let bytes_max = PAGE_BYTES_MAX;
            let query = EventQuery { range, from, limit: 1, bytes_max, wants_previous: false };
            let found = self.kv.changes(query).await?;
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
