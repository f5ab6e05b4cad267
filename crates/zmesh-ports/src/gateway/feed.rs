//! Shell: The one watch on the store from which all [watchers](super::watchers) of a gateway are fed.
//!
//! Everything here runs on the thread of the gateway, so a task that is aborted feeds nothing more.

use std::convert::Infallible;
use std::future::poll_fn;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::task::AbortHandle;
use tokio::time::sleep;

use super::watchers::{Backlog, Keys, Watchers};
use crate::kv::{
    Error, EventQuery, KeyRange, Kv, PAGE_BYTES_MAX, PAGE_LIMIT_MAX, Position, Revision,
};

/// Time between an answer and the next question, in which changes gather. One after a quiet time comes at once.
const GATHERING: Duration = Duration::from_millis(20);
/// Time after an error.
const PAUSE: Duration = Duration::from_millis(200);

/// See the [module](self).
#[derive(Debug)]
pub(super) struct Feed {
    kv: Kv,
    watchers: Mutex<Watchers>,
    task: Mutex<Option<AbortHandle>>,
}

/// A watcher that is fed until this is dropped.
#[derive(Debug)]
pub(super) struct Fed {
    feed: Arc<Feed>,
    id: u64,
}

impl Feed {
    pub(super) fn new(kv: Kv) -> Self {
        Self { kv, watchers: Mutex::default(), task: Mutex::default() }
    }

    pub(super) fn watch(self: &Arc<Self>, keys: Keys) -> Fed {
        Fed { feed: Arc::clone(self), id: self.change(|watchers| watchers.add(keys)) }
    }

    /// Changes the watchers, and follows the keys that they want then.
    fn change<T>(self: &Arc<Self>, change: impl FnOnce(&mut Watchers) -> T) -> T {
        let mut watchers = self.watchers.lock();
        let before = watchers.prefix.clone();
        let result = change(&mut watchers);
        if watchers.prefix != before {
            let start = |prefix| tokio::spawn(Arc::clone(self).run(KeyRange::prefix(prefix)));
            let task = watchers.prefix.clone().map(|prefix| start(prefix).abort_handle());
            std::mem::replace(&mut *self.task.lock(), task).inspect(AbortHandle::abort);
        }
        result
    }

    async fn run(self: Arc<Self>, range: KeyRange) {
        let mut seen = self.watchers.lock().seen;
        loop {
            let Err(error) = self.follow(&range, seen).await;
            tracing::debug!(%error, "HTTP: watchers wait for the store");
            // If changes are gone, or the cluster is, each watcher finds out what that means for it.
            seen = self.watchers.lock().seen.filter(|_| error.is_retryable());
            sleep(PAUSE).await;
        }
    }

    async fn follow(&self, range: &KeyRange, after: Option<Revision>) -> Result<Infallible, Error> {
        let after = match after {
            Some(after) => after,
            None => {
                let now = present(&self.kv).await?;
                self.watchers.lock().begin(now);
                now
            }
        };
        let (kv, mut from, mut events) =
            (self.kv.of_revision(after), Position::after(after.number), Vec::new());
        loop {
            let found = kv.next_changes(page(range.clone(), from, PAGE_BYTES_MAX)).await?;
            from = found.next;
            events.extend(found.events);
            // A page may end within a revision.
            let whole = events.partition_point(|event| event.revision < from.revision);
            let seen = Revision { number: from.revision.saturating_sub(1), ..after };
            self.watchers.lock().feed(events.drain(..whole).as_slice(), seen);
            if found.revision <= seen.number {
                sleep(GATHERING).await;
            }
        }
    }
}

impl Fed {
    /// Waits until there is something to take.
    pub(super) async fn news(&self) {
        poll_fn(|cx| match self.feed.watchers.lock().has_news(self.id, cx.waker()) {
            true => Poll::Ready(()),
            false => Poll::Pending,
        })
        .await;
    }

    /// See [`Watchers::take`].
    pub(super) fn take(&self) -> Option<(Backlog, Revision)> {
        self.feed.watchers.lock().take(self.id)
    }
}

impl Drop for Fed {
    fn drop(&mut self) {
        self.feed.change(|watchers| watchers.remove(self.id));
    }
}

/// The revision of the store now.
pub(super) async fn present(kv: &Kv) -> Result<Revision, Error> {
    let kv = kv.pinned().await?;
    Ok(Revision { number: kv.state().await?.revision, cluster: kv.client().cluster() })
}

/// The question for a page of changes.
pub(super) fn page(range: KeyRange, from: Position, bytes_max: u32) -> EventQuery {
    EventQuery { range, from, limit: PAGE_LIMIT_MAX, bytes_max, wants_previous: false }
}
