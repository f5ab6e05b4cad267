//! Shell: Blocked clients, and the single watch that wakes them.
//!
//! If several clients are blocked on the same command, a change wakes only the first. The next is
//! woken when the first stops waiting. Pushing one job to a hundred blocked workers therefore
//! causes only a few attempts, and the job goes to the worker that has waited longest.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};

use crate::kv::layout::HEADERS;
use crate::kv::redis::batch::Blocked;
use crate::kv::redis::reply::Error;
use crate::kv::{KeyRange, Kv};

/// The memory that a waiter needs for each of its keys, without the key itself.
pub(super) const KEY_BYTES: usize = 384;
/// How long the watch stays open without any waiters.
const LINGER: Duration = Duration::from_secs(10);
/// The delay after the watch fails.
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// The waiters for one key in arrival order, each with the hash of its command.
type Queue = BTreeMap<u64, (u64, Arc<Notify>)>;

/// All blocked clients.
#[derive(Default)]
pub(super) struct Waiters {
    by_key: Mutex<BTreeMap<Bytes, Queue>>,
    numbers: AtomicU64,
    hasher: RandomState,
    joined: Notify,
    /// Notified when the watch has found no replica that could report a change.
    unavailable: Notify,
}

/// A blocked client. Dropping it unregisters the client.
pub(super) struct Waiter<'a> {
    all: &'a Waiters,
    keys: &'a [Bytes],
    number: u64,
    /// Notified when a key may have changed.
    pub(super) woken: Arc<Notify>,
}

impl Waiters {
    pub(super) fn join<'a>(&'a self, blocked: &'a Blocked) -> Waiter<'a> {
        let (number, woken) = (self.numbers.fetch_add(1, Ordering::Relaxed), Arc::default());
        let command = self.hasher.hash_one(&blocked.words);
        for key in &blocked.keys {
            self.by_key
                .lock()
                .entry(Bytes::copy_from_slice(key))
                .or_default()
                .insert(number, (command, Arc::clone(&woken)));
        }
        self.joined.notify_one();
        Waiter { all: self, keys: &blocked.keys, number, woken }
    }

    /// Watches all Redis keys for changes while any client is blocked.
    pub(super) async fn watch(&self, kv: &Kv) {
        loop {
            while self.by_key.lock().is_empty() {
                self.joined.notified().await;
            }
            tokio::select! {
                failed = self.follow(kv) => {
                    // After other errors, such as a replaced cluster, a new watch succeeds.
                    if failed.is_err_and(|error| error.is_retryable()) {
                        self.unavailable.notify_waiters();
                    }
                    sleep(RETRY_DELAY).await;
                }
                () = self.all_left() => {}
            }
        }
    }

    /// Waits until changes can no longer be noticed. Returns the error for a blocked client.
    pub(super) async fn failed(&self) -> Error {
        self.unavailable.notified().await;
        Error::new("TRYAGAIN NO_QUORUM: no replica is in contact with a leader (nothing was done)")
    }

    async fn all_left(&self) {
        while timeout(LINGER, self.joined.notified()).await.is_ok()
            || !self.by_key.lock().is_empty()
        {}
    }

    async fn follow(&self, kv: &Kv) -> Result<(), crate::kv::Error> {
        let mut watch = kv.rows().watch(KeyRange::prefix(HEADERS)).await?;
        // Changes may have been missed before the watch started.
        self.by_key.lock().values().for_each(wake);
        loop {
            let events = watch.next_batch().await?;
            let by_key = self.by_key.lock();
            events
                .iter()
                .filter_map(|event| by_key.get(event.key.strip_prefix(HEADERS)?))
                .for_each(wake);
        }
    }
}

fn wake(queue: &Queue) {
    let mut commands = BTreeSet::new();
    queue
        .values()
        .filter(|(command, _)| commands.insert(*command))
        .for_each(|(_, woken)| woken.notify_one());
}

impl Drop for Waiter<'_> {
    fn drop(&mut self) {
        let mut by_key = self.all.by_key.lock();
        for key in self.keys {
            let Some(queue) = by_key.get_mut(key) else { continue };
            let own = queue.remove(&self.number).map(|(command, _)| command);
            queue
                .values()
                .find(|(command, _)| Some(*command) == own)
                .inspect(|(_, next)| next.notify_one());
            if queue.is_empty() {
                by_key.remove(key);
            }
        }
    }
}
