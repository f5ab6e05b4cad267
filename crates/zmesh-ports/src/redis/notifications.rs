//! Shell: Distributes keyspace notifications to the subscribers of one identity.
//!
//! They share one [reader], so a subscriber costs only the messages that it matches. Each has an
//! inbox, so a slow one delays no other.

mod reader;

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Weak};

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::task::{JoinSet, yield_now};

use self::reader::{NotificationReader, NotificationRow, attempt, last_revision};
use crate::kv::Kv;
use crate::kv::redis::glob::Glob;
use crate::kv::redis::reply::{Answer, Error};
use crate::memory::{Budget, Priority, Reservation};
use crate::port::charge::FREE_BYTES;
use crate::publish::PatternId;

/// The size of the messages by which a connection may lag. It is Redis's 32 MB, plus a margin for
/// the overhead that a queue counts for each message.
pub(super) const LAG_BYTES_MAX: usize = 40 << 20;
const MESSAGE_BYTES: usize = 128;
/// After how many messages the subscribers get a turn.
const TURN_MESSAGES: usize = 256;
/// How the channels of notifications start.
const PREFIXES: [&[u8]; 2] = [b"__keyevent@", b"__keyspace@"];
const TOO_SLOW: Error = Error::new(
    "ERR keyspace notifications are missing: a subscriber may lag by 40 MiB, within the node's \
     memory budget for subscriptions (--memory-max)",
);

/// The feeds of an identity: for patterns such as `*`, and for subscriptions that need the store.
#[derive(Default)]
pub(super) struct NotificationFeeds([Mutex<Weak<NotificationFeed>>; 2]);

/// A reader's task, which ends with its last subscriber.
struct NotificationFeed {
    routes: Arc<Mutex<NotificationRoutes>>,
    _task: JoinSet<()>,
}

/// The subscriptions to one name, by the number of their connection.
type Receivers = BTreeMap<u64, (Arc<NotificationInbox>, PatternId)>;

#[derive(Default)]
struct NotificationRoutes {
    channels: BTreeMap<Bytes, Receivers>,
    patterns: BTreeMap<Bytes, (Glob, Receivers)>,
    connections: u64,
    /// Whether the reader has ended, and why.
    end: Option<Answer<()>>,
}

struct NotificationInbox {
    /// The revision of the last notification before the connection subscribed.
    after: u64,
    queue: Mutex<NotificationQueue>,
    arrival: Notify,
}

#[derive(Default)]
struct NotificationQueue {
    messages: VecDeque<(PatternId, Bytes, Bytes, Option<Reservation>)>,
    bytes: usize,
    /// Why the messages after these are missing.
    error: Option<Error>,
}

/// The subscriptions of one connection that can match a notification.
pub(super) struct Notifications {
    feed: Arc<NotificationFeed>,
    number: u64,
    inbox: Arc<NotificationInbox>,
    /// The name of each, and whether it is a pattern.
    names: BTreeMap<PatternId, (Bytes, bool)>,
}

/// Whether a channel, or a pattern with this literal prefix, can match a notification.
pub(super) fn may_match(prefix: &[u8], is_pattern: bool) -> bool {
    PREFIXES.iter().any(|it| prefix.starts_with(it) || is_pattern && it.starts_with(prefix))
}

impl NotificationFeeds {
    /// Starts at the current revision. Unless `is_required`, that works without the store.
    pub(super) async fn join(&self, kv: &Kv, is_required: bool) -> Answer<Notifications> {
        let slot = &self.0[usize::from(is_required)];
        let running = || slot.lock().upgrade().filter(|it| it.routes.lock().end.is_none());
        let started = match running() {
            Some(feed) => Ok(feed),
            None => Err(Box::new(NotificationReader::start(kv, is_required).await?)),
        };
        // Another connection may have started a feed meanwhile.
        let (feed, after) = match started.or_else(|reader| running().ok_or(reader)) {
            Ok(feed) => (feed, attempt(is_required, last_revision(&kv.rows())).await?.unwrap_or(0)),
            Err(reader) => {
                let (routes, mut task) = (Arc::<Mutex<_>>::default(), JoinSet::new());
                let budget = kv.client().node().budget().clone();
                task.spawn(distribute(*reader, Arc::clone(&routes), budget));
                let feed = Arc::new(NotificationFeed { routes, _task: task });
                *slot.lock() = Arc::downgrade(&feed);
                (feed, 0)
            }
        };
        let number = {
            let mut routes = feed.routes.lock();
            routes.connections += 1;
            routes.connections
        };
        let inbox = NotificationInbox { after, queue: Mutex::default(), arrival: Notify::new() };
        Ok(Notifications { feed, number, inbox: Arc::new(inbox), names: BTreeMap::new() })
    }
}

async fn distribute(
    mut reader: NotificationReader,
    routes: Arc<Mutex<NotificationRoutes>>,
    budget: Budget,
) {
    let end = loop {
        let NotificationRow { revision, messages } = match reader.next().await {
            Ok(Some(row)) => row,
            ended => break ended.map(drop),
        };
        for turn in messages.chunks(TURN_MESSAGES) {
            for (channel, payload) in turn {
                let routes = routes.lock();
                let patterns = routes.patterns.values().filter(|it| it.0.matches(channel, &mut 0));
                let all = routes.channels.get(channel).into_iter().chain(patterns.map(|it| &it.1));
                for (inbox, id) in
                    all.flat_map(Receivers::values).filter(|it| it.0.after < revision)
                {
                    inbox.push(*id, channel, payload, &budget);
                }
            }
            yield_now().await;
        }
    };
    let mut routes = routes.lock();
    if let Err(error) = &end {
        let all = routes.channels.values().chain(routes.patterns.values().map(|it| &it.1));
        all.flat_map(Receivers::values).for_each(|(inbox, _)| inbox.fail(error));
    }
    routes.end = Some(end);
}

impl NotificationInbox {
    fn push(&self, id: PatternId, channel: &Bytes, payload: &Bytes, budget: &Budget) {
        let (mut queue, bytes) = (self.queue.lock(), size(channel, payload));
        if queue.error.is_some() {
            return;
        }
        let is_charged = queue.bytes + bytes > FREE_BYTES;
        match is_charged.then(|| budget.try_reserve(bytes, Priority::Subscription)).transpose() {
            Ok(reserved) if queue.bytes + bytes <= LAG_BYTES_MAX => {
                queue.bytes += bytes;
                // The copy does not keep the whole row alive.
                let payload = Bytes::copy_from_slice(payload);
                queue.messages.push_back((id, channel.clone(), payload, reserved));
            }
            Ok(_) | Err(_) => queue.error = Some(TOO_SLOW),
        }
        self.arrival.notify_one();
    }

    fn fail(&self, error: &Error) {
        self.queue.lock().error.get_or_insert_with(|| error.clone());
        self.arrival.notify_one();
    }
}

fn size(channel: &[u8], payload: &[u8]) -> usize {
    MESSAGE_BYTES + channel.len() + payload.len()
}

impl Notifications {
    pub(super) fn add(&mut self, id: PatternId, name: &Bytes, glob: Option<&Glob>) {
        let routes = &mut *self.feed.routes.lock();
        let receivers = match glob.cloned() {
            Some(glob) => {
                &mut routes.patterns.entry(name.clone()).or_insert((glob, Receivers::new())).1
            }
            None => routes.channels.entry(name.clone()).or_default(),
        };
        receivers.insert(self.number, (Arc::clone(&self.inbox), id));
        self.names.insert(id, (name.clone(), glob.is_some()));
        if let Some(Err(error)) = &routes.end {
            self.inbox.fail(error);
        }
    }

    /// Removes a subscription if it is one of these, and returns whether none is left.
    pub(super) fn remove(&mut self, id: PatternId) -> bool {
        if let Some((name, is_pattern)) = self.names.remove(&id) {
            let NotificationRoutes { channels, patterns, .. } = &mut *self.feed.routes.lock();
            let was_last =
                |all: &mut Receivers| all.remove(&self.number).is_some() && all.is_empty();
            if is_pattern && patterns.get_mut(&name).is_some_and(|it| was_last(&mut it.1)) {
                patterns.remove(&name);
            } else if !is_pattern && channels.get_mut(&name).is_some_and(was_last) {
                channels.remove(&name);
            }
        }
        self.names.is_empty()
    }

    /// Waits for the next subscription, channel and payload. After an error, some are lost. Cancel
    /// safe.
    pub(super) async fn next(&mut self) -> Answer<(PatternId, Bytes, Bytes)> {
        loop {
            {
                let mut queue = self.inbox.queue.lock();
                while let Some((id, channel, payload, _reserved)) = queue.messages.pop_front() {
                    queue.bytes -= size(&channel, &payload);
                    if self.names.contains_key(&id) {
                        return Ok((id, channel, payload));
                    }
                }
                queue.messages.shrink_to(FREE_BYTES / MESSAGE_BYTES);
                queue.error.clone().map_or(Ok(()), Err)?;
            }
            self.inbox.arrival.notified().await;
        }
    }
}

impl Drop for Notifications {
    fn drop(&mut self) {
        while let Some(id) = self.names.keys().next().copied() {
            self.remove(id);
        }
    }
}
