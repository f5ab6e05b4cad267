//! Shell: The single store watch that feeds all [watchers](super::watchers) of a gateway.
//!
//! Everything here runs on the gateway's thread, so an aborted task delivers no further changes.

use std::convert::Infallible;
use std::future::poll_fn;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::task::AbortHandle;
use tokio::time::sleep;
use zmesh_base::future::boxed;
use zmesh_client::internals::*;

use super::output::ReplyBudget;
use super::watchers::{ChangeBacklog, WatchedKeys, Watchers};
use crate::kv::{
    Error, EventQuery, KeyRange, Kv, PAGE_BYTES_MAX, PAGE_LIMIT_MAX, Position, Revision,
};

/// The delay after an error.
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// The watchers of a gateway and the task that feeds them.
#[derive(Debug)]
pub(super) struct WatchFeed {
    kv: Kv,
    replies: ReplyBudget,
    watchers: Mutex<Watchers>,
    task: Mutex<Option<AbortHandle>>,
}

/// A registered watcher. Dropping it unregisters the watcher.
#[derive(Debug)]
pub(super) struct WatcherHandle {
    feed: Arc<WatchFeed>,
    id: u64,
}

impl WatchFeed {
    pub(super) fn new(kv: Kv, replies: ReplyBudget) -> Self {
        Self { kv, replies, watchers: Mutex::default(), task: Mutex::default() }
    }

    pub(super) fn watch(self: &Arc<Self>, keys: WatchedKeys) -> WatcherHandle {
        WatcherHandle { feed: Arc::clone(self), id: self.change(|watchers| watchers.add(keys)) }
    }

    /// Modifies the watchers, and restarts the task if their common prefix has changed.
    fn change<T>(self: &Arc<Self>, change: impl FnOnce(&mut Watchers) -> T) -> T {
        let mut watchers = self.watchers.lock();
        let before = watchers.prefix.clone();
        let result = change(&mut watchers);
        if watchers.prefix != before {
            let start =
                |prefix| tokio::spawn(boxed(Arc::clone(self).run(KeyRange::prefix(prefix))));
            let task = watchers.prefix.clone().map(|prefix| start(prefix).abort_handle());
            std::mem::replace(&mut *self.task.lock(), task).inspect(AbortHandle::abort);
        }
        result
    }

    async fn run(self: Arc<Self>, range: KeyRange) {
        let mut seen = self.watchers.lock().seen;
        loop {
            let Err(error) = self.follow(&range, seen).await;
            tracing::debug!(%error, "HTTP: store watch failed; retrying");
            // After a compaction or a cluster change, restart from the current revision. Each
            // watcher then catches up from its own position.
            seen = self.watchers.lock().seen.filter(|_| error.is_retryable());
            sleep(RETRY_DELAY).await;
        }
    }

    async fn follow(&self, range: &KeyRange, after: Option<Revision>) -> Result<Infallible, Error> {
        let after = match after {
            Some(after) => after,
            None => {
                let now = current_revision(&self.kv).await?;
                self.watchers.lock().begin(now);
                now
            }
        };
        let kv = self.kv.of_revision(after);
        let mut from = Position::after(after.number);
        let mut events = Vec::new();
        loop {
            let found = kv.next_changes(page(range.clone(), from, PAGE_BYTES_MAX)).await?;
            from = found.next;
            events.extend(found.events);
            // A page may end in the middle of a revision.
            let whole = events.partition_point(|event| event.revision < from.revision);
            let seen = Revision { number: from.revision.saturating_sub(1), ..after };
            self.watchers.lock().feed(events.drain(..whole).as_slice(), seen, &self.replies);
            // The watchers write first, so that many of them make the next page larger.
            tokio::task::yield_now().await;
        }
    }
}

impl WatcherHandle {
    /// Waits until there is a backlog to take.
    pub(super) async fn changed(&self) {
        poll_fn(|cx| {
            if self.feed.watchers.lock().has_update(self.id, cx.waker()) {
                Poll::Ready(())
            } else {
                Poll::Pending
            }
        })
        .await;
    }

    /// Takes this watcher's backlog; see [`Watchers::take`].
    pub(super) fn take(&self) -> Option<(ChangeBacklog, Revision)> {
        self.feed.watchers.lock().take(self.id)
    }
}

impl Drop for WatcherHandle {
    fn drop(&mut self) {
        self.feed.change(|watchers| watchers.remove(self.id));
    }
}

/// Returns the store's current revision.
pub(super) async fn current_revision(kv: &Kv) -> Result<Revision, Error> {
    let kv = kv.pinned().await?;
    Ok(Revision { number: kv.state().await?.revision, cluster: kv.client().cluster() })
}

/// Builds the query for one page of changes.
pub(super) fn page(range: KeyRange, from: Position, bytes_max: u32) -> EventQuery {
    EventQuery { range, from, limit: PAGE_LIMIT_MAX, bytes_max, wants_previous: false }
}
