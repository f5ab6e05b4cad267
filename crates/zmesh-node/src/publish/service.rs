//! Shell: Pub/sub on a node: feeds messages from other nodes into the publisher and subscriber
//! state machines, and sends their output.
//!
//! A task, started by the first subscription, sends this node's subscriptions to the publishers.
//!
//! Lock order: publisher, subscriber, node.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::message::{Loss, Message};
use super::publisher::{Audience, Batch, Link, Offer, Publisher, Sent, SubscriberView};
use super::subscriber::{Options, Subscriber, Update};
use super::wire::{Answer, BURST, Content, Envelope, INTEREST, Interest, MESSAGE};
use crate::error::ErrorCode;
use crate::id::{Incarnation, NodeId};
use crate::node::{
    Burst, Event, Events, HandlerError, Node, PUBLISH_LABEL, RequestError, RequiredLabel,
    SUBSCRIBES_LABEL, TickError, WeakNode,
};
use crate::protocol::envelope::Subject;
use crate::protocol::headers::Headers;
use crate::protocol::system::LABELS_MAX;
use crate::time::{Clock, Time};

/// How long a publisher may take to answer.
const INTEREST_TIMEOUT: Duration = Duration::from_secs(2);
/// How often a publisher checks for subscribers that are permanently gone.
const REFRESH_INTERVAL: Duration = Duration::from_secs(60);

/// The pub/sub service of one node.
pub(super) struct Service {
    own: NodeId,
    incarnation: Incarnation,
    clock: Clock,
    publishing: Mutex<Publishing>,
    /// Notified when subscribers join, leave or consume messages.
    changed: Notify,
    subscribing: Mutex<Subscribing>,
    /// Wakes the background task.
    work: Notify,
    /// Notified when a publisher responds.
    pub(super) answered: Notify,
    has_task: AtomicBool,
}

struct Publishing {
    table: Publisher,
    links: Arc<Links>,
    /// The recipients of the last burst, whose messages the table has not counted yet.
    audience: Option<Audience>,
}

/// The linked nodes that support pub/sub.
#[derive(Default)]
struct Links {
    /// The revision of the node's peer table from which these links were read.
    revision: Option<u64>,
    refreshed: Time,
    nodes: BTreeMap<NodeId, Link>,
    announced: BTreeMap<NodeId, RequiredLabel>,
}

struct Subscribing {
    table: Subscriber,
    wakers: BTreeMap<u64, Waker>,
    /// When the task's timer fires.
    wakes_at: Option<Time>,
    has_stopped: bool,
}

impl Service {
    pub(super) fn new(node: &Node) -> Self {
        let (publisher, subscriber) = (Publisher::default(), Subscriber::default());
        Self {
            own: node.id().clone(),
            incarnation: node.incarnation(),
            clock: node.clock(),
            publishing: Mutex::new(Publishing {
                table: publisher,
                links: Arc::default(),
                audience: None,
            }),
            changed: Notify::new(),
            subscribing: Mutex::new(Subscribing {
                table: subscriber,
                wakers: BTreeMap::new(),
                wakes_at: None,
                has_stopped: false,
            }),
            work: Notify::new(),
            answered: Notify::new(),
            has_task: AtomicBool::new(false),
        }
    }

    pub(super) fn of(node: &Node) -> Arc<Self> {
        node.attached().expect("every node gets a service when it starts")
    }

    // ---- publishing ------------------------------------------------------------------------

    /// Finds the recipients of a message published by `from`. If a newly linked node has not sent
    /// its subscriptions yet, returns `Err` with the deadline for waiting on them.
    pub(super) fn offer(
        &self,
        node: &Node,
        from: &NodeId,
        content: &Content,
    ) -> Result<Offer, Time> {
        let mut publishing = self.publishing.lock();
        let now = self.clock.now();
        self.refresh(node, now, &mut publishing);
        match publishing.table.expects_until(now) {
            Some(until) => Err(until),
            None => {
                let (subject, bytes) = (content.subject.as_str(), content.payload.len());
                Ok(publishing.table.offer(now, from, subject, bytes))
            }
        }
    }

    /// Retries `attempt` until it succeeds. Each retry follows a notification on `changed`, or the
    /// deadline that the last attempt returned.
    pub(super) async fn wait<T>(&self, mut attempt: impl FnMut() -> Result<T, Time>) -> T {
        loop {
            let mut changed = std::pin::pin!(self.changed.notified());
            // Register before the attempt, so that no notification is missed.
            changed.as_mut().enable();
            match attempt() {
                Ok(found) => return found,
                // Retry after either a change or the timeout.
                Err(until) => {
                    drop(tokio::time::timeout_at(self.clock.instant(until), changed).await);
                }
            }
        }
    }

    /// Sends a message to all recipients with capacity. Returns the deadline for waiting on the
    /// remaining recipients, if any.
    pub(super) fn serve(
        &self,
        node: &Node,
        from: &NodeId,
        content: &Content,
        offer: &mut Offer,
    ) -> Result<Option<Time>, TickError> {
        let mut publishing = self.publishing.lock();
        let now = self.clock.now();
        self.refresh(node, now, &mut publishing);
        let Publishing { table, links, audience } = &mut *publishing;
        loop {
            let batches = table.batches(offer);
            if batches.is_empty() {
                return Ok(table.wait_until(now, offer));
            }
            if offer.is_done()
                && offer.sent == 0
                && let Some(mut found) = table.audience(from, &content.subject, &batches)
                && self.burst(links, &batches, from, content).is_some_and(|it| node.begin_burst(it))
            {
                found.add(content.payload.len());
                offer.sent = audience.insert(found).len();
                return Ok(None);
            }
            let from = (*from != self.own).then_some(from);
            let (spread, single) = match node.has_remote() {
                true => batches.into_iter().partition(|batch| batch.node != self.own),
                false => (Vec::new(), batches),
            };
            for batch in single {
                let bytes = Envelope::encode(self.incarnation, &batch.targets, from, content);
                let sent = self.send(node, links, &batch.node, bytes, &content.headers)?;
                table.settle(now, offer, batch, sent);
            }
            let sent = self.spread(node, links, &spread, from, content)?;
            for (batch, sent) in spread.into_iter().zip(sent) {
                table.settle(now, offer, batch, sent);
            }
        }
    }

    /// Builds a burst that starts with this message. Returns `None` if the message must be sent
    /// unbatched, or if this node is among its recipients.
    fn burst(
        &self,
        links: &Links,
        batches: &[Batch],
        from: &NodeId,
        content: &Content,
    ) -> Option<Burst> {
        let mut tail = BytesMut::with_capacity(content.bytes_in_burst()?);
        content.put_in_burst(&mut tail);
        let from = (*from != self.own).then_some(from);
        let heads = batches.iter().map(|batch| self.head(links, batch, from));
        Some(Burst { subject: BURST, heads: heads.collect::<Option<_>>()?, tail })
    }

    /// Appends a message to the last burst if possible. Returns the number of subscriptions that
    /// get the burst, and the number of messages in it.
    pub(super) fn extend_burst(&self, node: &Node, content: &Content) -> Option<(usize, usize)> {
        let (in_burst, bytes) = (content.bytes_in_burst()?, content.payload.len());
        let Publishing { table, audience, .. } = &mut *self.publishing.lock();
        let audience = audience.as_mut()?;
        let is_added = table.continues(audience, &self.own, &content.subject, bytes)
            && node.extend_burst(in_burst, |tail| content.put_in_burst(tail));
        is_added.then(|| (audience.len(), audience.add(bytes)))
    }

    /// The per-node head of a message for several nodes.
    fn head(
        &self,
        links: &Links,
        batch: &Batch,
        from: Option<&NodeId>,
    ) -> Option<(NodeId, RequiredLabel, Bytes)> {
        let announced = links.announced.get(&batch.node)?.clone();
        Some((
            batch.node.clone(),
            announced,
            Envelope::head(self.incarnation, &batch.targets, from),
        ))
    }

    /// Sends a message to several nodes, which may be in other sites. The message crosses each
    /// inter-site link only once.
    fn spread(
        &self,
        node: &Node,
        links: &Links,
        batches: &[Batch],
        from: Option<&NodeId>,
        content: &Content,
    ) -> Result<Vec<Sent>, TickError> {
        if batches.is_empty() {
            return Ok(Vec::new());
        }
        let heads: Vec<_> =
            batches.iter().filter_map(|batch| self.head(links, batch, from)).collect();
        let subject = Subject::new(MESSAGE).map_err(|_| TickError::Stopped)?;
        let mut results =
            node.system_spread(&subject, heads, &content.encode(), &content.headers).into_iter();
        let sent = |batch: &Batch| match links.announced.contains_key(&batch.node) {
            true => sent(results.next().unwrap_or(Err(TickError::Stopped))),
            false => Ok(Sent::Gone),
        };
        batches.iter().map(sent).collect()
    }

    fn send(
        &self,
        node: &Node,
        links: &Links,
        to: &NodeId,
        bytes: Bytes,
        headers: &Headers,
    ) -> Result<Sent, TickError> {
        if *to == self.own {
            let taken = Envelope::decode(bytes, headers).map(|envelope| self.receive(to, envelope));
            return Ok(taken.map_or(Sent::Gone, |()| Sent::Yes));
        }
        let Some(announced) = links.announced.get(to) else { return Ok(Sent::Gone) };
        sent(node.system_tick_with(to, MESSAGE, &bytes, headers, Some(announced)))
    }

    /// The pub/sub label of a linked node, if it supports pub/sub.
    pub(super) fn announced(&self, node: &Node, peer: &str) -> Option<RequiredLabel> {
        let mut publishing = self.publishing.lock();
        self.refresh(node, self.clock.now(), &mut publishing);
        publishing.links.announced.get(peer).cloned()
    }

    /// Drops a message for the recipients that have not received it.
    pub(super) fn abandon(&self, offer: &mut Offer) {
        self.publishing.lock().table.abandon(offer);
    }

    /// Every subscription that this node serves.
    pub(super) fn subscribers(&self, node: &Node) -> Vec<SubscriberView> {
        let mut publishing = self.publishing.lock();
        self.refresh(node, self.clock.now(), &mut publishing);
        publishing.table.subscribers()
    }

    /// Updates the table with the last burst and the currently linked nodes.
    fn refresh(&self, node: &Node, now: Time, publishing: &mut Publishing) {
        let Publishing { table, links, audience } = publishing;
        audience.take().into_iter().for_each(|audience| table.count(audience));
        let is_same = links.revision == Some(node.peers_revision());
        if is_same && now.saturating_since(links.refreshed) < REFRESH_INTERVAL {
            return;
        }
        let mut found = Links::of(node, now);
        found
            .nodes
            .insert(self.own.clone(), Link { incarnation: self.incarnation, subscribes: false });
        table.linked(now, &found.nodes);
        *links = Arc::new(found);
        self.changed.notify_waiters();
    }

    /// Applies the subscription changes of a linked node.
    pub(super) fn apply(
        &self,
        node: &Node,
        from: &NodeId,
        interest: Interest,
    ) -> Result<Answer, HandlerError> {
        let mut publishing = self.publishing.lock();
        self.refresh(node, self.clock.now(), &mut publishing);
        let Publishing { table, links, .. } = &mut *publishing;
        let unknown = || {
            HandlerError::new(ErrorCode::Busy, "the sender's _publish label has not arrived yet")
        };
        let link = links.nodes.get(from).ok_or_else(unknown)?;
        let answer = table.apply(from, link.incarnation, interest);
        self.changed.notify_waiters();
        answer.map_err(|refusal| HandlerError::refused(refusal.to_string()))
    }

    // ---- subscribing -----------------------------------------------------------------------

    /// Adds a subscription, and returns its id; `None` if there are too many.
    pub(super) fn subscribe(self: &Arc<Self>, node: &Node, options: Options) -> Option<u64> {
        // Without this label, publishers that join later may publish before they know the
        // subscriptions.
        if node.labels().len() < LABELS_MAX {
            node.set_system_label(SUBSCRIBES_LABEL, Some("1".to_owned()));
        }
        let id = self.subscribing.lock().table.subscribe(options)?;
        self.subscribing.lock().table.charge(id, node.memory().limited());
        if !self.has_task.swap(true, Ordering::AcqRel) {
            tokio::spawn(Arc::clone(self).run(node.downgrade(), node.events()));
        }
        self.send_updates(node);
        Some(id)
    }

    pub(super) fn unsubscribe(&self, id: u64) {
        let mut subscribing = self.subscribing.lock();
        subscribing.table.unsubscribe(id);
        subscribing.wakers.remove(&id);
        drop(subscribing);
        self.work.notify_one();
    }

    /// The publishers that have not confirmed a subscription, and the error from one of them.
    pub(super) fn unaware(&self, id: u64) -> (Vec<NodeId>, Option<String>) {
        let subscribing = self.subscribing.lock();
        let unaware: Vec<_> = subscribing.table.unaware(id).collect();
        let reason = unaware.iter().find_map(|(_, reason)| *reason).map(str::to_owned);
        (unaware.into_iter().map(|(node, _)| node.clone()).collect(), reason)
    }

    /// The next message or loss of a subscription; `None` when it has ended.
    pub(super) fn poll(&self, cx: &Context<'_>, id: u64) -> Poll<Option<Result<Message, Loss>>> {
        let mut subscribing = self.subscribing.lock();
        let taken = subscribing.table.take(|| self.clock.now(), id);
        if taken.is_none() && !subscribing.has_stopped && !subscribing.table.has_ended(id) {
            subscribing.wakers.insert(id, cx.waker().clone());
            return Poll::Pending;
        }
        let is_due = subscribing.is_due();
        drop(subscribing);
        if is_due {
            self.work.notify_one();
        }
        Poll::Ready(taken)
    }

    /// Delivers received messages to the local subscriptions.
    pub(super) fn receive(&self, from: &NodeId, envelope: Envelope) {
        let mut subscribing = self.subscribing.lock();
        let taken = subscribing.table.receive(self.clock.now(), from, envelope);
        let wakers: Vec<Waker> =
            taken.iter().filter_map(|id| subscribing.wakers.remove(id)).collect();
        let is_due = subscribing.is_due();
        drop(subscribing);
        wakers.into_iter().for_each(Waker::wake);
        if is_due {
            self.work.notify_one();
        }
    }

    // ---- the task --------------------------------------------------------------------------

    async fn run(self: Arc<Self>, node: WeakNode, mut events: Events) {
        while let Some(node) = node.upgrade().filter(|node| !node.is_stopped()) {
            let until = self.send_updates(&node);
            drop(node);
            let sleep = async {
                match until {
                    Some(until) => tokio::time::sleep_until(self.clock.instant(until)).await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                event = events.next() => match event {
                    Ok(Some(Event::PeerJoined { peer, .. })) => {
                        self.subscribing.lock().table.joined(Some(&peer.node));
                    }
                    Ok(Some(Event::NodeReachable { node, .. })) => {
                        self.subscribing.lock().table.joined(Some(&node));
                    }
                    Err(_lagged) => self.subscribing.lock().table.joined(None),
                    Ok(_) => {}
                },
                () = self.work.notified() => {}
                () = sleep => {}
            }
        }
        let mut subscribing = self.subscribing.lock();
        subscribing.has_stopped = true;
        let wakers = std::mem::take(&mut subscribing.wakers);
        drop(subscribing);
        wakers.into_values().for_each(Waker::wake);
        self.answered.notify_waiters();
    }

    /// Sends the due interest updates to publishers, and returns the next wake-up time.
    fn send_updates(self: &Arc<Self>, node: &Node) -> Option<Time> {
        let now = self.clock.now();
        let mut publishing = self.publishing.lock();
        self.refresh(node, now, &mut publishing);
        let links = Arc::clone(&publishing.links);
        drop(publishing);
        let mut subscribing = self.subscribing.lock();
        subscribing.table.linked(now, &links.nodes);
        let late = subscribing.table.handle_timeout(now);
        let wakers: Vec<Waker> =
            late.iter().filter_map(|id| subscribing.wakers.remove(id)).collect();
        drop(subscribing);
        wakers.into_iter().for_each(Waker::wake);
        loop {
            let update = self.subscribing.lock().table.poll_update(now);
            let Some(update) = update else { break };
            if update.node == self.own {
                let answer = self.apply(node, &self.own, update.interest.clone());
                self.take_answer(&update, answer.map_err(|error| error.message));
                continue;
            }
            let announced = links.announced.get(&update.node).cloned();
            let request = node.system_request(&update.node, INTEREST, update.interest.encode());
            let response = request.provided(announced).timeout(INTEREST_TIMEOUT).into_future();
            let service = Arc::clone(self);
            tokio::spawn(async move {
                let answer = response.await.map_err(|error: RequestError| error.to_string());
                let malformed = |_| "malformed response".to_owned();
                let answer = answer.and_then(|bytes| Answer::decode(bytes).map_err(malformed));
                service.take_answer(&update, answer);
            });
        }
        let mut subscribing = self.subscribing.lock();
        subscribing.wakes_at = subscribing.table.poll_timeout();
        subscribing.wakes_at
    }

    fn take_answer(&self, update: &Update, answer: Result<Answer, String>) {
        self.subscribing.lock().table.answered(self.clock.now(), update, answer);
        self.answered.notify_waiters();
        self.work.notify_one();
    }
}

/// Maps the result of sending a tick to the publisher's [`Sent`].
fn sent(result: Result<(), TickError>) -> Result<Sent, TickError> {
    match result {
        Ok(()) => Ok(Sent::Yes),
        Err(TickError::Full { .. }) => Ok(Sent::Full),
        Err(
            TickError::NoHeaders { .. } | TickError::NoNodesMatchFilter | TickError::NoPeer { .. },
        ) => Ok(Sent::Gone),
        Err(error @ (TickError::Invalid(_) | TickError::Stopped)) => Err(error),
    }
}

impl Links {
    fn of(node: &Node, now: Time) -> Self {
        let (mut nodes, mut announced) = (BTreeMap::new(), BTreeMap::new());
        let revision = node.for_each_peer(|peer, labels| {
            let Some(value) = labels.get(PUBLISH_LABEL) else { return };
            // Later builds may append fields.
            let incarnation = value.split(' ').next().unwrap_or_default();
            let Ok(incarnation) = u64::from_str_radix(incarnation, 16) else { return };
            let subscribes = labels.contains_key(SUBSCRIBES_LABEL);
            nodes.insert(peer.clone(), Link { incarnation: Incarnation(incarnation), subscribes });
            let label = PUBLISH_LABEL.into();
            announced.insert(peer.clone(), RequiredLabel { label, value: value.as_str().into() });
        });
        Self { revision: Some(revision), refreshed: now, nodes, announced }
    }
}

impl Subscribing {
    /// Whether the task has to wake before its timer fires.
    fn is_due(&self) -> bool {
        self.table.is_due_before(self.wakes_at)
    }
}
