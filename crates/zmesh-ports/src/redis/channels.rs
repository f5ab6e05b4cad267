//! Shell: Redis publish/subscribe. A channel maps to the mesh subject of the same name.
//! Keyspace [notifications] come from the store instead, and so do the messages of scripts and
//! transactions, which must keep the order of their commits. Events of [`sentinel`] come from the port.
//!
//! The port subscribes as the node and checks the client's rights itself, because a shard channel
//! is named like a plain one in rules, and a notification needs only the right to read its key.

mod message_order;

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::future::pending;
use std::ops::ControlFlow;
use std::pin::pin;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll, Waker};

use bytes::Bytes;
use message_order::{CommittedFeed, HeldMessage, MessageOrder, OrderStep};
use tokio::sync::broadcast;
use tokio::time::sleep;
use zmesh_base::limit::REDIS_LAG_BYTES;
use zmesh_node::Node;
use zmesh_node::internals::*;

use super::notifications::{self, DeliveredBy, FeedMessage, FeedSource, Notifications};
use super::primary::SentinelEvent;
use super::sentinel;
use super::shared::Shared;
use crate::access::{Rights, Verb};
use crate::error::Effect;
use crate::kv::messages::is_shard;
use crate::kv::redis::args::Args;
use crate::kv::redis::glob::Glob;
use crate::kv::redis::reply::{Answer, Reply};
use crate::memory::Priority;
use crate::port::caller::Caller;
use crate::port::charge::Charge;
use crate::port::credentials::{Credentials, rights_of};
use crate::port::payload;
use crate::port::problem::Problem;
use crate::port::subject::{escape, unescape};
use crate::publish::{Bridge, Loss, Message, OnSlow, PatternId, SubscribeError, Subscription};
use crate::time::Time;

/// The memory of a subscription, apart from its name and its messages.
const SUBSCRIPTION_BYTES: usize = 1 << 10;

/// The start of the subject of a shard channel. No wildcard matches it, and no channel maps to it.
const SHARDS: &str = "%port.shard.";

/// The header of a message that the store has too: `CLUSTER/REVISION/SUBJECT`. Sites have different
/// stores, and a program may forward a message to another subject with its headers.
const COMMIT_HEADER: &str = "zmesh-commit";

/// What a subscription is to.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(super) enum Kind {
    Channel,
    Pattern,
    Shard,
}

/// The subscriptions of one connection. They share one queue, which keeps each publisher's order.
#[derive(Default)]
pub(super) struct Channels {
    messages: Option<Subscription>,
    ids: BTreeMap<(Kind, Bytes), PatternId>,
    names: BTreeMap<PatternId, Subscribed>,
    shards: usize,
    unconfirmed: Vec<PatternId>,
    notifications: Option<Box<Notifications>>,
    committed: Option<Box<Notifications>>,
    order: MessageOrder<Message>,
    /// A loss that is reported after the messages in `order`, which precede it.
    loss: Option<Box<Loss>>,
    events: Option<broadcast::Receiver<SentinelEvent>>,
    /// The messages for the last event that are still to be sent.
    announced: VecDeque<Reply>,
    /// The memory of the subscriptions, and its reservation.
    memory: usize,
    charge: Charge,
}

pub(super) struct Subscribed {
    kind: Kind,
    name: Bytes,
    glob: Option<Glob>,
    /// The pattern to which the client must have the right. Without one, the subscription gets
    /// only notifications and events.
    required: Option<String>,
    /// Whether it was made for Sentinel's events, and whether it gets them.
    pub(super) is_for_sentinel: bool,
    gets_events: bool,
}

/// The subscriptions of the whole mesh, with the number of subscribers.
#[derive(Default)]
pub(super) struct Census {
    pub(super) channels: BTreeMap<Bytes, usize>,
    pub(super) patterns: BTreeSet<String>,
    pub(super) shards: BTreeMap<Bytes, usize>,
}

impl Kind {
    /// The kind that a command which subscribes or unsubscribes is about.
    pub(super) fn of(command: &str) -> Self {
        match command {
            "psubscribe" | "punsubscribe" => Self::Pattern,
            "ssubscribe" | "sunsubscribe" => Self::Shard,
            _ => Self::Channel,
        }
    }

    fn subject(self, channel: &[u8]) -> Cow<'_, str> {
        if self == Self::Shard {
            format!("{SHARDS}{}", escape(channel)).into()
        } else {
            escape(channel)
        }
    }
}

impl Channels {
    pub(super) fn len(&self) -> usize {
        self.ids.len()
    }

    /// The number in a confirmation. Shard channels are counted separately, as in Redis.
    pub(super) fn count(&self, kind: Kind) -> usize {
        if kind == Kind::Shard { self.shards } else { self.len() - self.shards }
    }

    pub(super) fn names(&self, kind: Kind) -> Vec<Bytes> {
        self.ids.keys().filter(|name| name.0 == kind).map(|name| name.1.clone()).collect()
    }

    /// Waits until the linked publishers have registered the subscriptions.
    pub(super) async fn confirm(&mut self) -> Answer<()> {
        let unconfirmed = std::mem::take(&mut self.unconfirmed);
        let Some(messages) = &mut self.messages else { return Ok(()) };
        let confirmed = zmesh_node::__private::confirm(messages, &unconfirmed).await;
        Ok(confirmed.map_err(|it| Problem::new(it.code(), Effect::None, it.to_string()))?)
    }

    /// Subscribes. That is in effect once it is [confirmed](Self::confirm).
    pub(super) async fn subscribe(
        &mut self,
        port: &Shared,
        caller: &Caller,
        kind: Kind,
        name: &Bytes,
    ) -> Answer<()> {
        if self.ids.contains_key(&(kind, name.clone())) {
            return Ok(());
        }
        let mut subscribed = Subscribed::new(&caller.credentials(), kind, name)?;
        let notified = subscribed.notified();
        let mut started = None;
        if let Some(is_required) = notified.filter(|_| self.notifications.is_none()) {
            let source =
                if is_required { FeedSource::Keyspace } else { FeedSource::KeyspaceIfAvailable };
            started = Some(Box::new(port.notifications.join(&port.store.kv, source).await?));
        }
        let (kv, feeds) = &*port.messages;
        let mut committed = None;
        // A node with limited rights cannot read the store's messages, and delivers their copies.
        if self.committed.is_none() && zmesh_node::__private::is_unrestricted(&port.node) {
            committed = Some(Box::new(feeds.join(kv, FeedSource::Messages).await?));
        }
        let memory = self.memory + memory_of(name);
        self.charge.set(caller, Priority::Subscription, memory)?;
        let subjects =
            subscribed.glob.as_ref().map_or_else(|| kind.subject(name).into_owned(), subjects);
        let added = self.add(&port.node, &subjects).await;
        if added.is_ok() {
            self.memory = memory;
        }
        self.settle(caller);
        let id = added.map_err(|it| Problem::new(it.code(), Effect::None, it.to_string()))?;
        self.notifications = self.notifications.take().or(started);
        if let Some(notifications) = self.notifications.as_mut().filter(|_| notified.is_some()) {
            notifications.add(id, false, &subscribed.name, subscribed.glob.as_ref());
        }
        self.committed = self.committed.take().or(committed);
        if let Some(committed) = &mut self.committed {
            committed.add(id, kind == Kind::Shard, &subscribed.name, subscribed.glob.as_ref());
        }
        // Sentinel clients also subscribe to `*`, but the other clients of Redis get no events there.
        subscribed.gets_events |= subscribed.glob.is_some()
            && name == "*"
            && port.health.has_sentinel_clients.load(Ordering::Relaxed);
        if subscribed.gets_events && self.events.is_none() {
            self.events = Some(port.sentinel.subscribe());
        }
        self.ids.insert((kind, subscribed.name.clone()), id);
        self.names.insert(id, subscribed);
        self.shards += usize::from(kind == Kind::Shard);
        Ok(())
    }

    pub(super) fn unsubscribe(&mut self, caller: &Caller, kind: Kind, name: &Bytes) {
        let Some(id) = self.ids.remove(&(kind, name.clone())) else { return };
        self.names.remove(&id);
        self.shards -= usize::from(kind == Kind::Shard);
        self.notifications.take_if(|it| it.remove(id));
        self.committed.take_if(|it| it.remove(id));
        self.announced.clear();
        match &mut self.messages {
            Some(messages) if !self.ids.is_empty() => messages.remove(id),
            Some(_) | None => {
                (self.messages, self.order, self.loss, self.events) = Default::default()
            }
        }
        self.memory -= memory_of(name);
        self.settle(caller);
    }

    /// Fails if the client has lost the right to one of its subscriptions.
    pub(super) fn check(&mut self, credentials: &Credentials) -> Answer<()> {
        let rights = credentials.rights();
        for subscribed in self.names.values_mut() {
            if subscribed.name.starts_with(b"__key") || subscribed.is_for_sentinel {
                subscribed.required.take_if(|it| !rights.allows(Verb::Subscribe, it));
            }
            if let Some(pattern) = &subscribed.required {
                credentials.require(Verb::Subscribe, pattern.as_bytes())?;
            }
        }
        Ok(())
    }

    /// Waits for the next message. After an error, messages are lost. Cancel safe.
    pub(super) async fn next(&mut self, caller: &Caller) -> Answer {
        loop {
            if let Some(push) = self.announced.pop_front() {
                return Ok(push);
            }
            let until = match self.step(caller) {
                ControlFlow::Break(Some(push)) => return push,
                ControlFlow::Break(None) => continue,
                ControlFlow::Continue(until) => until,
            };
            let Some(messages) = &mut self.messages else { return pending().await };
            let is_held = !self.order.is_empty();
            if let Some(loss) = self.loss.take_if(|_| !is_held) {
                return Err(format!("ERR {loss}").into());
            }
            let received = tokio::select! {
                biased;
                received = messages.next(), if !self.order.is_full() && self.loss.is_none() => received,
                message = next_of(self.notifications.as_deref()) => {
                    match self.push_fed(message?, false) {
                        Some(push) => return Ok(push),
                        None => continue,
                    }
                }
                () = change_of(self.committed.as_deref_mut(), is_held, until, caller) => continue,
                event = next_event(&mut self.events) => {
                    self.announce(event);
                    continue;
                }
            };
            match received {
                Ok(Some(message)) => {
                    let revision = self.revision_of(&message);
                    if is_held || revision.is_some() {
                        let from = message.from.clone();
                        let arrived = caller.clock().now();
                        let bytes = size_of::<Message>() + message.payload.len();
                        self.order.push(from, HeldMessage { message, revision, arrived, bytes });
                    } else if let Some(push) = self.push(caller, message) {
                        return push;
                    }
                }
                Ok(None) => return Err("ERR the node has stopped".into()),
                // A publisher vanished. Redis does not report that either.
                Err(loss) if loss.is_possible_gap() => {}
                Err(loss @ Loss::TooSlow { .. }) => {
                    let limit = format!(
                        "a subscriber may lag by {} MiB, within the node's memory budget for \
                         subscriptions (--memory-max)",
                        REDIS_LAG_BYTES >> 20,
                    );
                    return Err(format!("ERR {loss}; {limit}").into());
                }
                Err(loss @ Loss::Missed { .. }) => self.loss = Some(Box::new(loss)),
                Err(loss) => return Err(format!("ERR {loss}").into()),
            }
        }
    }

    /// The revision at which this connection's feed has a message, if it is a copy.
    fn revision_of(&self, message: &Message) -> Option<u64> {
        let (cluster, rest) = message.headers.get(COMMIT_HEADER)?.split_once('/')?;
        let (revision, _) = rest.split_once('/').filter(|it| it.1 == message.subject())?;
        let own = self.committed.as_ref()?.cluster()?;
        revision.parse().ok().filter(|_| cluster.parse() == Ok(own))
    }

    /// Takes the next message that is in [order](message_order). Otherwise it returns when to
    /// try again at the latest.
    fn step(&mut self, caller: &Caller) -> ControlFlow<Option<Answer>, Option<Time>> {
        let Some(feed) = self.committed.as_deref() else { return ControlFlow::Continue(None) };
        if self.order.is_empty() && feed.first().is_none() {
            return ControlFlow::Continue(None);
        }
        ControlFlow::Break(match self.order.step(caller.clock().now(), feed) {
            OrderStep::Committed => {
                feed.take().map(|message| self.push_fed(message?, true)).transpose()
            }
            OrderStep::Mesh(message) => self.push(caller, message),
            OrderStep::Wait(until) => return ControlFlow::Continue(until),
        })
    }

    /// The first and the last revision of the committed messages that wait for the store.
    pub(super) fn held(&self) -> Option<(u64, u64)> {
        self.order.revisions()
    }

    /// Returns the reply for a message of a feed, unless the client has unsubscribed or lacks the right.
    fn push_fed(&self, message: FeedMessage, needs_right: bool) -> Option<Reply> {
        let subscribed = self.names.get(&message.id);
        let subscribed = subscribed.filter(|it| !needs_right || it.required.is_some())?;
        Some(subscribed.push(message.channel, message.payload))
    }

    fn announce(&mut self, SentinelEvent { channel, payload }: SentinelEvent) {
        let all = self.names.values().filter(|it| it.gets_events);
        let matching = all.filter(|it| it.matches(channel.as_bytes()) || it.name == channel);
        self.announced.extend(matching.map(|it| it.push(channel.into(), payload.clone())));
    }

    /// Waits for the next message, unless no copy up to the revision `last` is held any more.
    pub(super) async fn next_held(&mut self, caller: &Caller, last: u64) -> Option<Answer> {
        loop {
            self.held().filter(|(first, _)| *first <= last)?;
            match self.step(caller) {
                ControlFlow::Break(Some(push)) => return Some(push),
                ControlFlow::Break(None) => {}
                // The step may have dropped the last copy.
                ControlFlow::Continue(None) => return None,
                ControlFlow::Continue(until) => {
                    change_of(self.committed.as_deref_mut(), true, until, caller).await;
                }
            }
        }
    }

    /// Like [`next`](Self::next), but does not wait.
    pub(super) fn try_next(&mut self, caller: &Caller) -> Option<Answer> {
        match pin!(self.next(caller)).poll(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(answer) => Some(answer),
            Poll::Pending => None,
        }
    }

    async fn add(&mut self, node: &Node, subjects: &str) -> Result<PatternId, SubscribeError> {
        if let Some(messages) = &mut self.messages {
            let added = zmesh_node::__private::add_unconfirmed(messages, subjects, "");
            return added.inspect(|id| self.unconfirmed.push(*id));
        }
        let first = node.itself().subscribe(subjects).echo().on_slow(OnSlow::Fail);
        self.messages = Some(first.queue(usize::MAX, REDIS_LAG_BYTES).await?);
        Ok(PatternId::FIRST)
    }

    /// Releases the memory that no subscription uses.
    fn settle(&mut self, caller: &Caller) {
        let _shrinks = self.charge.set(caller, Priority::Subscription, self.memory);
    }

    /// Returns the reply for a message, unless the client has unsubscribed or its glob differs.
    fn push(&self, caller: &Caller, message: Message) -> Option<Answer> {
        let subscribed = self.names.get(&message.pattern).filter(|it| it.required.is_some())?;
        let channel = if subscribed.kind == Kind::Pattern {
            Some(unescape(message.subject())).filter(|it| subscribed.matches(it))?
        } else {
            subscribed.name.clone()
        };
        let payload = payload::for_client(caller, message.format, message.payload);
        Some(payload.map(|payload| subscribed.push(channel, payload)).map_err(Into::into))
    }
}

impl Subscribed {
    /// Checks a name, and the client's right to it.
    pub(super) fn new(credentials: &Credentials, kind: Kind, name: &[u8]) -> Answer<Self> {
        let glob = (kind == Kind::Pattern).then(|| Glob::new(name)).transpose()?;
        let required = glob.as_ref().map_or_else(|| escape(name).into_owned(), subjects);
        let is_for_sentinel = kind != Kind::Shard && sentinel::is_for_events(name, glob.as_ref());
        let name = Bytes::copy_from_slice(name);
        let gets_events = is_for_sentinel;
        let mut it = Self { kind, name, glob, required: None, is_for_sentinel, gets_events };
        let needs_right = !is_for_sentinel && it.notified() != Some(true);
        if needs_right || credentials.rights().allows(Verb::Subscribe, &required) {
            credentials.require(Verb::Subscribe, required.as_bytes())?;
            it.required = Some(required);
        } else if !is_for_sentinel && !credentials.rights().overlaps_range(Verb::Read, b"", b"") {
            credentials.require(Verb::Read, b"*")?;
        }
        Ok(it)
    }

    /// If it can match a notification, whether it was made for those, unlike a pattern such as `*`.
    fn notified(&self) -> Option<bool> {
        let prefix = self.glob.as_ref().map_or_else(|| self.name.clone(), Glob::prefix);
        (self.kind != Kind::Shard
            && !self.is_for_sentinel
            && notifications::may_match(&prefix, self.glob.is_some()))
        .then(|| prefix.starts_with(b"__key"))
    }

    fn matches(&self, channel: &[u8]) -> bool {
        self.glob.as_ref().is_some_and(|glob| glob.matches(channel, &mut 0))
    }

    fn push(&self, channel: Bytes, payload: Bytes) -> Reply {
        let label = |text: &'static str| Reply::Bulk(text.into());
        let channel = channel.into();
        let payload = payload.into();
        Reply::Push(match self.kind {
            Kind::Channel => vec![label("message"), channel, payload],
            Kind::Pattern => vec![label("pmessage"), (&self.name).into(), channel, payload],
            Kind::Shard => vec![label("smessage"), channel, payload],
        })
    }
}

impl CommittedFeed for Notifications {
    fn first(&self) -> Option<(u64, Time)> {
        self.first()
    }

    fn decide(&self, revision: u64, is_late: bool) -> Option<DeliveredBy> {
        self.decide(revision, is_late)
    }
}

impl Census {
    /// Counts the subscriptions that the caller of `node` may publish or subscribe to.
    pub(super) fn of(node: &Node) -> Self {
        let mut census = Self::default();
        let rights = rights_of(node);
        for subscriber in node.subscribers().into_iter().filter(|it| it.linked) {
            let subject = subscriber.pattern;
            match subject.strip_prefix(SHARDS) {
                channel if !may_use(&rights, channel.unwrap_or(&subject)) => {}
                Some(channel) => *census.shards.entry(unescape(channel)).or_default() += 1,
                None if Bridge::is_mailbox(&subject) => {}
                None if subject.contains(['*', '>']) => census.patterns.extend([subject]),
                None => *census.channels.entry(unescape(&subject)).or_default() += 1,
            }
        }
        census
    }
}

fn may_use(rights: &Rights, pattern: &str) -> bool {
    rights.allows(Verb::Subscribe, pattern) || rights.allows(Verb::Publish, pattern)
}

/// Returns the memory of a subscription: its name is also kept as a glob and as a subject.
fn memory_of(name: &[u8]) -> usize {
    SUBSCRIPTION_BYTES + 4 * name.len()
}

async fn next_of(feed: Option<&Notifications>) -> Answer<FeedMessage> {
    match feed {
        Some(feed) => feed.next().await,
        None => pending().await,
    }
}

/// Waits until the feed of committed messages has changed, or until a time.
async fn change_of(
    feed: Option<&mut Notifications>,
    is_held: bool,
    until: Option<Time>,
    caller: &Caller,
) {
    let Some(feed) = feed else { return pending().await };
    let Some(until) = until else { return feed.changed(is_held).await };
    tokio::select! {
        () = feed.changed(is_held) => {}
        () = Box::pin(sleep(until.saturating_since(caller.clock().now()))) => {}
    }
}

async fn next_event(events: &mut Option<broadcast::Receiver<SentinelEvent>>) -> SentinelEvent {
    loop {
        let Some(receiver) = events else { return pending().await };
        match receiver.recv().await {
            Ok(event) => return event,
            // The latest events name the current primary.
            Err(broadcast::error::RecvError::Lagged(_)) => {}
            Err(broadcast::error::RecvError::Closed) => *events = None,
        }
    }
}

/// Runs `PUBLISH` or `SPUBLISH`. Unless `revision` is 0, the store has the message there.
pub(super) async fn publish(port: &Shared, words: &[Bytes], revision: u64) -> Answer {
    let node = &port.node;
    let kind = if is_shard(words) { Kind::Shard } else { Kind::Channel };
    let mut args = Args::new(words);
    let subject = kind.subject(args.word()?);
    let payload = Bytes::copy_from_slice(args.word()?);
    let mut publish = match subject.strip_prefix(SHARDS) {
        None => node.publish_raw(&subject, payload),
        Some(channel) => {
            let admitted = node.access().admit(&rights_of(node), Verb::Publish, channel.as_bytes());
            admitted.map_err(Problem::from)?;
            node.itself().publish_raw(&subject, payload)
        }
    };
    if let Some(cluster) = (revision > 0).then(|| port.store.kv.client().cluster()).flatten() {
        publish = publish.header(COMMIT_HEADER, format!("{cluster}/{revision}/{subject}"));
    }
    let sent = publish.await;
    Ok(sent.map_err(|error| Problem::new(error.code(), error.effect(), error.to_string()))?.into())
}

/// Runs `PUBSUB`.
pub(super) fn describe(node: &Node, args: &mut Args<'_>) -> Answer {
    let known = ["CHANNELS", "NUMSUB", "NUMPAT", "SHARDCHANNELS", "SHARDNUMSUB"];
    let name = args.option(&known).ok_or_else(|| args.unknown_subcommand())?;
    let census = Census::of(node);
    let channels = if name.starts_with("SHARD") { census.shards } else { census.channels };
    Ok(match name.trim_start_matches("SHARD") {
        "CHANNELS" => {
            let glob = args.word().map_or(Ok(Glob::ALL), |it| Glob::new(it))?;
            Reply::array(channels.keys().filter(|name| glob.matches(name, &mut 0)))
        }
        "NUMSUB" => {
            Reply::array(args.rest().iter().flat_map(|name| {
                [Reply::from(name), channels.get(name).map_or(0, |it| *it).into()]
            }))
        }
        _ => census.patterns.len().into(),
    })
}

/// Returns a subject pattern that covers every channel that `glob` matches.
fn subjects(glob: &Glob) -> String {
    let prefix = glob.prefix();
    prefix
        .iter()
        .rposition(|byte| *byte == b'.')
        .map_or_else(|| ">".to_owned(), |dot| escape(&prefix[..dot]).into_owned() + ".>")
}
