//! Shell: Blocked clients: the single watch that wakes them, and the announcements by which ports
//! agree on [their order](lines).

mod lines;

use std::collections::BTreeSet;
use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use lines::{LineName, LinePlace, WaitLines};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout};
use zmesh_client::internals::*;
use zmesh_node::Node;

use crate::kv::layout::HEADERS;
use crate::kv::redis::batch::Blocked;
use crate::kv::redis::reply::{Error, ErrorClass};
use crate::kv::{KeyRange, Kv};
use crate::publish::Bridge;

/// The memory that a waiter needs for each of its keys, without the key itself.
pub(super) const KEY_BYTES: usize = 768;
/// How long the watch stays open without any waiters.
const LINGER: Duration = Duration::from_secs(10);
/// The delay after the watch fails.
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// All blocked clients.
#[derive(Default)]
pub(super) struct Waiters {
    lines: Mutex<WaitLines>,
    numbers: AtomicU64,
    joined: Notify,
    /// Notified when there may be something to announce.
    moved: Notify,
    /// Notified when the watch has found no replica that could report a change.
    unavailable: Notify,
}

/// A blocked client. Dropping it unregisters the client.
pub(super) struct Waiter<'a> {
    all: &'a Waiters,
    names: Vec<LineName>,
    place: LinePlace,
    /// The positions in `names` of the lines whose keys it has to look at.
    changed: BTreeSet<usize>,
    /// Notified when a key or the order may have changed.
    pub(super) woken: Arc<Notify>,
}

impl Waiters {
    pub(super) fn join(&self, blocked: &Blocked) -> Waiter<'_> {
        let number = self.numbers.fetch_add(1, Ordering::Relaxed);
        let place = LinePlace { index: blocked.index, number };
        let names = lines::names(blocked, number);
        let woken = Arc::default();
        let mut lines = self.lines.lock();
        names.iter().for_each(|name| lines.join(name, place, &woken));
        self.joined.notify_one();
        self.moved.notify_one();
        Waiter { all: self, names, place, changed: BTreeSet::new(), woken }
    }

    /// See [`WaitLines::keys`].
    pub(super) fn keys(&self) -> [usize; 2] {
        self.lines.lock().keys()
    }

    /// Exchanges announcements with the other Redis ports.
    pub(super) async fn coordinate(&self, node: &Node) {
        let bridge = match Bridge::open(node, "redis") {
            Ok(bridge) => Some(bridge),
            Err(error) => {
                tracing::warn!(%error, "blocked Redis clients are served in order only per node");
                None
            }
        };
        let send = async {
            loop {
                self.moved.notified().await;
                while let Some(announcement) = self.announcement() {
                    if let Some(bridge) = &bridge {
                        let _may_be_lost = bridge.send(None, announcement).await;
                    }
                }
            }
        };
        let receive = async {
            let Some(bridge) = &bridge else { return };
            while let Some(received) = poll_fn(|cx| bridge.poll(cx)).await {
                if let Ok(message) = received {
                    let _ignored = self.lines.lock().receive(message.from, message.payload);
                    self.moved.notify_one();
                }
            }
        };
        tokio::join!(send, receive);
    }

    fn announcement(&self) -> Option<Bytes> {
        self.lines.lock().announcement()
    }

    /// Watches all Redis keys for changes while any client is blocked. The clients outlast an outage
    /// for `delay`.
    pub(super) async fn watch(&self, kv: &Kv, delay: Duration) {
        let mut last_worked = Instant::now();
        loop {
            while self.lines.lock().is_empty() {
                self.joined.notified().await;
                last_worked = Instant::now();
            }
            tokio::select! {
                failed = self.follow(kv, &mut last_worked) => {
                    // After other errors, such as a replaced cluster, a new watch succeeds.
                    let is_outage = failed.is_err_and(|error| error.is_retryable());
                    if is_outage && last_worked.elapsed() >= delay {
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
        let text = "TRYAGAIN NO_QUORUM: no replica is in contact with a leader (nothing was done)";
        Error::classified(ErrorClass::Unavailable, text)
    }

    async fn all_left(&self) {
        while timeout(LINGER, self.joined.notified()).await.is_ok() || !self.lines.lock().is_empty()
        {
        }
    }

    async fn follow(&self, kv: &Kv, last_worked: &mut Instant) -> Result<(), crate::kv::Error> {
        let mut watch = kv.rows().watch(KeyRange::prefix(HEADERS)).await?;
        // Changes may have been missed before the watch started.
        self.lines.lock().change_all();
        loop {
            let events = watch.next_batch().await.inspect_err(|_| *last_worked = Instant::now())?;
            let mut lines = self.lines.lock();
            for event in events.iter().filter(|event| event.key.starts_with(HEADERS)) {
                lines.change(event.key.slice(HEADERS.len()..));
            }
        }
    }
}

impl Waiter<'_> {
    /// Whether a key may have changed, and this client is the first here to look at it.
    pub(super) fn has_change(&mut self) -> bool {
        let mut lines = self.all.lines.lock();
        let names = self.names.iter().enumerate();
        let changed = names.filter(|(_, name)| lines.take_change(name, self.place));
        self.changed.extend(changed.map(|(at, _)| at));
        !self.changed.is_empty()
    }

    /// Records that the keys had nothing to take.
    pub(super) fn found_nothing(&mut self) {
        self.changed.clear();
    }

    /// The log index of a client of another port that is served first, unless this client is the
    /// oldest for one of its changed keys.
    pub(super) fn ahead(&self) -> Option<u64> {
        let lines = self.all.lines.lock();
        self.changed.iter().map(|at| lines.ahead(&self.names[*at], self.place.index)).min()?
    }

    /// Stops deferring to the client that was [ahead](Self::ahead).
    pub(super) fn overtake(&self, index: u64) {
        let mut lines = self.all.lines.lock();
        self.names.iter().for_each(|name| lines.overtake(name, index));
    }
}

impl Drop for Waiter<'_> {
    fn drop(&mut self) {
        let mut lines = self.all.lines.lock();
        self.names.iter().for_each(|name| lines.leave(name, self.place));
        self.all.moved.notify_one();
    }
}
