//! Shell: Distributes what the store's history has for subscribers: the keyspace notifications of one
//! identity, or the messages of scripts and transactions.
//!
//! They share one [reader], so a subscriber costs only the messages that it matches. Each has an
//! inbox, so a slow one delays no other.

mod coverage;
mod reader;

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Weak};

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::task::{JoinSet, yield_now};
use uuid::Uuid;
use zmesh_base::erased;
use zmesh_base::future::boxed;
use zmesh_base::limit::REDIS_LAG_BYTES;
use zmesh_client::internals::*;
use zmesh_mesh::internals::*;

pub(super) use self::coverage::DeliveredBy;
use self::coverage::FeedCoverage;
pub(super) use self::reader::FeedSource;
use self::reader::{FeedItem, NotificationReader, attempt, last_revision};
use crate::kv::Kv;
use crate::kv::messages::ChannelMessage;
use crate::kv::redis::glob::Glob;
use crate::kv::redis::reply::{Answer, Error};
use crate::memory::{Budget, Priority, Reservation};
use crate::port::charge::FREE_BYTES;
use crate::publish::PatternId;
use crate::time::{Clock, Time};

const MESSAGE_BYTES: usize = 128;
/// After how many messages the subscribers get a turn.
const TURN_MESSAGES: usize = 256;
/// How the channels of notifications start.
const PREFIXES: [&[u8]; 2] = [b"__keyevent@", b"__keyspace@"];
const TOO_SLOW: Error = Error::new(
    "ERR messages are missing: a subscriber may lag by 40 MiB, within the node's \
     memory budget for subscriptions (--memory-max)",
);

/// The feeds of an identity, one for each [`FeedSource`].
#[derive(Default)]
pub(super) struct NotificationFeeds([Mutex<Weak<NotificationFeed>>; 3]);

/// A reader's task, which ends with its last subscriber.
struct NotificationFeed {
    routes: Arc<Mutex<NotificationRoutes>>,
    /// Changes with the coverage.
    progress: watch::Sender<()>,
    kv: Kv,
    _task: JoinSet<()>,
}

/// The subscriptions to one name, by the number of their connection.
type Receivers = BTreeMap<u64, (Arc<NotificationInbox>, PatternId)>;

#[derive(Default)]
struct NotificationRoutes {
    /// Channels, and shard channels.
    channels: [BTreeMap<Bytes, Receivers>; 2],
    coverage: FeedCoverage,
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
    messages: VecDeque<(FeedMessage, Option<Reservation>)>,
    bytes: usize,
    /// Why the messages after these are missing.
    error: Option<Error>,
}

/// A message for one subscription.
pub(super) struct FeedMessage {
    pub(super) id: PatternId,
    pub(super) channel: Bytes,
    pub(super) payload: Bytes,
    revision: u64,
    arrived: Time,
}

/// The subscriptions of one connection to a feed.
pub(super) struct Notifications {
    feed: Arc<NotificationFeed>,
    number: u64,
    inbox: Arc<NotificationInbox>,
    progress: watch::Receiver<()>,
    /// The name of each, whether it is a pattern, and whether it is a shard channel.
    names: BTreeMap<PatternId, (Bytes, bool, bool)>,
}

/// Whether a channel, or a pattern with this literal prefix, can match a notification.
pub(super) fn may_match(prefix: &[u8], is_pattern: bool) -> bool {
    PREFIXES.iter().any(|it| prefix.starts_with(it) || is_pattern && it.starts_with(prefix))
}

impl NotificationFeeds {
    /// Starts at the current revision. Only [`FeedSource::Keyspace`] fails without the store.
    #[erased]
    pub(super) async fn join(&self, kv: &Kv, source: FeedSource) -> Answer<Notifications> {
        let slot = &self.0[source as usize];
        let running = || slot.lock().upgrade().filter(|it| it.routes.lock().end.is_none());
        let started = match running() {
            Some(feed) => Ok(feed),
            None => Err(Box::new(NotificationReader::start(kv, source).await?)),
        };
        // Another connection may have started a feed meanwhile.
        let (feed, after) = match started.or_else(|reader| running().ok_or(reader)) {
            Ok(feed) => {
                (feed, attempt(kv, source, last_revision(&kv.rows(), source)).await?.unwrap_or(0))
            }
            Err(reader) => {
                let feed = Arc::new(NotificationFeed::start(*reader, kv));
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
        let inbox = Arc::new(inbox);
        let progress = feed.progress.subscribe();
        Ok(Notifications { feed, number, inbox, progress, names: BTreeMap::new() })
    }
}

impl NotificationFeed {
    fn start(reader: NotificationReader, kv: &Kv) -> Self {
        let mut routes = NotificationRoutes::default();
        let mut task = JoinSet::new();
        reader.position().into_iter().for_each(|after| routes.coverage.resume(after));
        let routes = Arc::new(Mutex::new(routes));
        let progress = watch::Sender::new(());
        let budget = kv.client().node().budget().clone();
        let clock = kv.client().node().clock();
        task.spawn(boxed(distribute(reader, Arc::clone(&routes), progress.clone(), budget, clock)));
        Self { routes, progress, kv: kv.clone(), _task: task }
    }
}

#[erased]
async fn distribute(
    mut reader: NotificationReader,
    routes: Arc<Mutex<NotificationRoutes>>,
    progress: watch::Sender<()>,
    budget: Budget,
    clock: Clock,
) {
    let is_committed = reader.source == FeedSource::Messages;
    let end = loop {
        match reader.next().await {
            Ok(Some(FeedItem::Resumed { after })) => routes.lock().coverage.resume(after),
            Ok(Some(FeedItem::Row { revision, messages })) => {
                if is_committed && !routes.lock().coverage.admits(revision) {
                    continue;
                }
                for turn in messages.chunks(TURN_MESSAGES) {
                    let now = clock.now();
                    turn.iter().for_each(|it| routes.lock().deliver(revision, it, now, &budget));
                    yield_now().await;
                }
                routes.lock().coverage.delivered(revision);
            }
            ended => break ended.map(drop),
        }
        progress.send_replace(());
    };
    let mut routes = routes.lock();
    if let Err(error) = &end {
        let channels = routes.channels.iter().flat_map(BTreeMap::values);
        let all = channels.chain(routes.patterns.values().map(|it| &it.1));
        all.flat_map(Receivers::values).for_each(|(inbox, _)| inbox.fail(error));
    }
    routes.end = Some(end);
    progress.send_replace(());
}

impl NotificationRoutes {
    fn deliver(&self, revision: u64, message: &ChannelMessage, arrived: Time, budget: &Budget) {
        let ChannelMessage { is_shard, channel, payload } = message;
        let patterns =
            self.patterns.values().filter(|it| !is_shard && it.0.matches(channel, &mut 0));
        let named = self.channels[usize::from(*is_shard)].get(channel);
        let all = named.into_iter().chain(patterns.map(|it| &it.1)).flat_map(Receivers::values);
        // The copy does not keep the whole row alive.
        let mut shared = None;
        for (inbox, id) in all.filter(|it| it.0.after < revision) {
            let payload = shared.get_or_insert_with(|| Bytes::copy_from_slice(payload)).clone();
            inbox.push(
                FeedMessage { id: *id, channel: channel.clone(), payload, revision, arrived },
                budget,
            );
        }
    }
}

impl NotificationInbox {
    fn push(&self, message: FeedMessage, budget: &Budget) {
        let mut queue = self.queue.lock();
        let bytes = message.size();
        if queue.error.is_some() {
            return;
        }
        let is_charged = queue.bytes + bytes > FREE_BYTES;
        match is_charged.then(|| budget.try_reserve(bytes, Priority::Subscription)).transpose() {
            Ok(reserved) if queue.bytes + bytes <= REDIS_LAG_BYTES => {
                queue.bytes += bytes;
                queue.messages.push_back((message, reserved));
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

impl FeedMessage {
    fn size(&self) -> usize {
        MESSAGE_BYTES + self.channel.len() + self.payload.len()
    }
}

impl Notifications {
    pub(super) fn add(&mut self, id: PatternId, is_shard: bool, name: &Bytes, glob: Option<&Glob>) {
        let routes = &mut *self.feed.routes.lock();
        let receivers = match glob.cloned() {
            Some(glob) => {
                &mut routes.patterns.entry(name.clone()).or_insert((glob, Receivers::new())).1
            }
            None => routes.channels[usize::from(is_shard)].entry(name.clone()).or_default(),
        };
        receivers.insert(self.number, (Arc::clone(&self.inbox), id));
        self.names.insert(id, (name.clone(), glob.is_some(), is_shard));
        if let Some(Err(error)) = &routes.end {
            self.inbox.fail(error);
        }
    }

    /// The cluster whose revisions the feed has.
    pub(super) fn cluster(&self) -> Option<Uuid> {
        self.feed.kv.client().cluster()
    }

    /// Removes a subscription if it is one of these, and returns whether none is left.
    pub(super) fn remove(&mut self, id: PatternId) -> bool {
        if let Some((name, is_pattern, is_shard)) = self.names.remove(&id) {
            let NotificationRoutes { channels, patterns, .. } = &mut *self.feed.routes.lock();
            let channels = &mut channels[usize::from(is_shard)];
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

    /// Waits for the next message. After an error, some are lost. Cancel safe.
    pub(super) async fn next(&self) -> Answer<FeedMessage> {
        loop {
            if let Some(message) = self.take()? {
                return Ok(message);
            }
            self.inbox.arrival.notified().await;
        }
    }

    /// Takes the next message, if there is one.
    pub(super) fn take(&self) -> Answer<Option<FeedMessage>> {
        let mut queue = self.inbox.queue.lock();
        if let Some((message, _reserved)) = queue.messages.pop_front() {
            queue.bytes -= message.size();
            return Ok(Some(message));
        }
        queue.messages.shrink_to(FREE_BYTES / MESSAGE_BYTES);
        queue.error.clone().map_or(Ok(None), Err)
    }

    /// The revision of the next message, and when it arrived. A loss counts as one that is overdue.
    pub(super) fn first(&self) -> Option<(u64, Time)> {
        let queue = self.inbox.queue.lock();
        let first = queue.messages.front().map(|(it, _)| (it.revision, it.arrived));
        first.or_else(|| queue.error.is_some().then_some((0, Time::ZERO)))
    }

    /// [Decides](coverage) who delivers a revision, unless its copy should wait.
    pub(super) fn decide(&self, revision: u64, is_late: bool) -> Option<DeliveredBy> {
        let mut routes = self.feed.routes.lock();
        if routes.end.is_some() {
            return Some(DeliveredBy::Copy);
        }
        if is_late {
            routes.coverage.give_up(revision);
        }
        routes.coverage.decide(revision)
    }

    /// Waits until a message has arrived or, if a copy `is_held`, until more is decided. Cancel safe.
    pub(super) async fn changed(&mut self, is_held: bool) {
        tokio::select! {
            () = self.inbox.arrival.notified() => {}
            _ = self.progress.changed(), if is_held => {}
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
