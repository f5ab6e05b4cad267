//! Shell: What publishes and subscribes on a node: it hands the messages of other nodes to the two state
//! machines, and what these decide to the node.
//!
//! A task tells the publishers what this node wants. It runs from the first subscription on.
//!
//! Locks are taken in this order: that of the publisher, that of the subscriber, that of the node.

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
use super::subscriber::{Options, Question, Subscriber};
use super::wire::{Answer, BURST, Content, Envelope, INTEREST, Interest, MESSAGE};
use crate::error::ErrorCode;
use crate::id::{Incarnation, NodeId};
use crate::node::{
    Announced, Burst, Event, Events, HandlerError, Node, PUBLISH_LABEL, RequestError,
    SUBSCRIBES_LABEL, TickError, WeakNode,
};
use crate::protocol::envelope::Subject;
use crate::protocol::headers::Headers;
use crate::protocol::system::LABELS_MAX;
use crate::time::{Clock, Time};

/// How long a publisher may take to answer.
const ANSWER_MAX: Duration = Duration::from_secs(2);
/// How often a publisher looks for subscribers that are gone for good.
const LOOK_AFTER: Duration = Duration::from_secs(60);

/// See the [module](self).
pub(super) struct Service {
    own: NodeId,
    life: Incarnation,
    clock: Clock,
    publishing: Mutex<Publishing>,
    /// Subscribers came, went, or took something.
    changed: Notify,
    subscribing: Mutex<Subscribing>,
    /// There is something to do for the task.
    work: Notify,
    /// A publisher has answered.
    pub(super) answered: Notify,
    has_task: AtomicBool,
}

struct Publishing {
    table: Publisher,
    links: Arc<Links>,
    /// Who gets the last burst, whose messages the table has not counted yet.
    audience: Option<Audience>,
}

/// The linked nodes that understand us.
#[derive(Default)]
struct Links {
    /// As of this revision of the node's peers.
    revision: Option<u64>,
    looked: Time,
    nodes: BTreeMap<NodeId, Link>,
    announced: BTreeMap<NodeId, Announced>,
}

struct Subscribing {
    table: Subscriber,
    wakers: BTreeMap<u64, Waker>,
    /// When the task wakes up by itself.
    wakes_at: Option<Time>,
    has_stopped: bool,
}

impl Service {
    pub(super) fn new(node: &Node) -> Self {
        let (publisher, subscriber) = (Publisher::default(), Subscriber::default());
        Self {
            own: node.id().clone(),
            life: node.incarnation(),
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

    /// Finds out for whom a message is that a node has published. If another one has just been linked and
    /// will say what it wants, the error is until when to wait for that.
    pub(super) fn offer(
        &self,
        node: &Node,
        from: &NodeId,
        content: &Content,
    ) -> Result<Offer, Time> {
        let mut publishing = self.publishing.lock();
        let now = self.clock.now();
        self.look(node, now, &mut publishing);
        match publishing.table.expects_until(now) {
            Some(until) => Err(until),
            None => {
                let (subject, bytes) = (content.subject.as_str(), content.payload.len());
                Ok(publishing.table.offer(now, from, subject, bytes))
            }
        }
    }

    /// Waits until something has changed since `look` was called, or until the time that it returned.
    pub(super) async fn wait<T>(&self, mut look: impl FnMut() -> Result<T, Time>) -> T {
        loop {
            let mut changed = std::pin::pin!(self.changed.notified());
            // From here on no change is overlooked.
            changed.as_mut().enable();
            match look() {
                Ok(found) => return found,
                // Either way it is time to look again.
                Err(until) => {
                    drop(tokio::time::timeout_at(self.clock.instant(until), changed).await);
                }
            }
        }
    }

    /// Sends a message to all that have room for it. Returns until when to wait for the others.
    pub(super) fn serve(
        &self,
        node: &Node,
        from: &NodeId,
        content: &Content,
        offer: &mut Offer,
    ) -> Result<Option<Time>, TickError> {
        let mut publishing = self.publishing.lock();
        let now = self.clock.now();
        self.look(node, now, &mut publishing);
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
            let (spread, single) = match node.has_far() {
                true => batches.into_iter().partition(|batch| batch.node != self.own),
                false => (Vec::new(), batches),
            };
            for batch in single {
                let bytes = Envelope::encode(self.life, &batch.targets, from, content);
                let sent = self.send(node, links, &batch.node, bytes, &content.headers)?;
                table.settle(now, offer, batch, sent);
            }
            let sent = self.spread(node, links, &spread, from, content)?;
            for (batch, sent) in spread.into_iter().zip(sent) {
                table.settle(now, offer, batch, sent);
            }
        }
    }

    /// A burst that begins with this message; none if that has to travel alone, or is for this node too.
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

    /// Adds a message to the last burst if it can, and returns to how many subscriptions that goes, and how many
    /// messages it has.
    pub(super) fn extend_burst(&self, node: &Node, content: &Content) -> Option<(usize, usize)> {
        let (in_burst, bytes) = (content.bytes_in_burst()?, content.payload.len());
        let Publishing { table, audience, .. } = &mut *self.publishing.lock();
        let audience = audience.as_mut()?;
        let is_added = table.continues(audience, &self.own, &content.subject, bytes)
            && node.extend_burst(in_burst, |tail| content.put_in_burst(tail));
        is_added.then(|| (audience.len(), audience.add(bytes)))
    }

    /// What only one node gets of a message that goes to several.
    fn head(
        &self,
        links: &Links,
        batch: &Batch,
        from: Option<&NodeId>,
    ) -> Option<(NodeId, Announced, Bytes)> {
        let announced = links.announced.get(&batch.node)?.clone();
        Some((batch.node.clone(), announced, Envelope::head(self.life, &batch.targets, from)))
    }

    /// Sends a message to nodes of which some are in other sites, where it crosses each line once.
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

    /// What a linked node announces if it takes part.
    pub(super) fn announced(&self, node: &Node, who: &str) -> Option<Announced> {
        let mut publishing = self.publishing.lock();
        self.look(node, self.clock.now(), &mut publishing);
        publishing.links.announced.get(who).cloned()
    }

    /// Gives up those that have not got a message.
    pub(super) fn abandon(&self, offer: &mut Offer) {
        self.publishing.lock().table.abandon(offer);
    }

    /// Every subscription that this node serves.
    pub(super) fn subscribers(&self, node: &Node) -> Vec<SubscriberView> {
        let mut publishing = self.publishing.lock();
        self.look(node, self.clock.now(), &mut publishing);
        publishing.table.subscribers()
    }

    /// Brings the table up to date: with the last burst, and with the nodes that are linked.
    fn look(&self, node: &Node, now: Time, publishing: &mut Publishing) {
        let Publishing { table, links, audience } = publishing;
        audience.take().into_iter().for_each(|audience| table.count(audience));
        let is_same = links.revision == Some(node.peers_revision());
        if is_same && now.saturating_since(links.looked) < LOOK_AFTER {
            return;
        }
        let mut found = Links::of(node, now);
        found.nodes.insert(self.own.clone(), Link { life: self.life, subscribes: false });
        table.linked(now, &found.nodes);
        *links = Arc::new(found);
        self.changed.notify_waiters();
    }

    /// Takes what a linked node wants to hear.
    pub(super) fn apply(
        &self,
        node: &Node,
        from: &NodeId,
        interest: Interest,
    ) -> Result<Answer, HandlerError> {
        let mut publishing = self.publishing.lock();
        self.look(node, self.clock.now(), &mut publishing);
        let Publishing { table, links, .. } = &mut *publishing;
        let unknown =
            || HandlerError::new(ErrorCode::Busy, "its label _publish has not arrived yet");
        let link = links.nodes.get(from).ok_or_else(unknown)?;
        let answer = table.apply(from, link.life, interest);
        self.changed.notify_waiters();
        answer.map_err(|refusal| HandlerError::refused(refusal.to_string()))
    }

    // ---- subscribing -----------------------------------------------------------------------

    /// Adds a subscription, and returns its id; none if there are too many.
    pub(super) fn subscribe(self: &Arc<Self>, node: &Node, options: Options) -> Option<u64> {
        // Without it, publishers that join later may publish before they know what this node wants.
        if node.labels().len() < LABELS_MAX {
            node.set_system_label(SUBSCRIBES_LABEL, Some("1".to_owned()));
        }
        let id = self.subscribing.lock().table.subscribe(options)?;
        if !self.has_task.swap(true, Ordering::AcqRel) {
            tokio::spawn(Arc::clone(self).run(node.downgrade(), node.events()));
        }
        self.ask(node);
        Some(id)
    }

    pub(super) fn unsubscribe(&self, id: u64) {
        let mut subscribing = self.subscribing.lock();
        subscribing.table.unsubscribe(id);
        subscribing.wakers.remove(&id);
        drop(subscribing);
        self.work.notify_one();
    }

    /// The publishers that do not know of a subscription, and why one of them does not.
    pub(super) fn unaware(&self, id: u64) -> (Vec<NodeId>, Option<String>) {
        let subscribing = self.subscribing.lock();
        let unaware: Vec<_> = subscribing.table.unaware(id).collect();
        let reason = unaware.iter().find_map(|(_, reason)| *reason).map(str::to_owned);
        (unaware.into_iter().map(|(node, _)| node.clone()).collect(), reason)
    }

    /// The next message or loss of a subscription; none when it has ended.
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

    /// Takes published messages.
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
            let until = self.ask(&node);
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

    /// Tells publishers what they have to know, and returns when there is more to do.
    fn ask(self: &Arc<Self>, node: &Node) -> Option<Time> {
        let now = self.clock.now();
        let mut publishing = self.publishing.lock();
        self.look(node, now, &mut publishing);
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
            let question = self.subscribing.lock().table.poll_question(now);
            let Some(question) = question else { break };
            if question.node == self.own {
                let answer = self.apply(node, &self.own, question.interest.clone());
                self.take_answer(&question, answer.map_err(|error| error.message));
                continue;
            }
            let announced = links.announced.get(&question.node).cloned();
            let request = node.system_request(&question.node, INTEREST, question.interest.encode());
            let response = request.provided(announced).timeout(ANSWER_MAX).into_future();
            let service = Arc::clone(self);
            tokio::spawn(async move {
                let answer = response.await.map_err(|error: RequestError| error.to_string());
                let malformed = |_| "its answer is malformed".to_owned();
                let answer = answer.and_then(|bytes| Answer::decode(bytes).map_err(malformed));
                service.take_answer(&question, answer);
            });
        }
        let mut subscribing = self.subscribing.lock();
        subscribing.wakes_at = subscribing.table.poll_timeout();
        subscribing.wakes_at
    }

    fn take_answer(&self, question: &Question, answer: Result<Answer, String>) {
        self.subscribing.lock().table.answered(self.clock.now(), question, answer);
        self.answered.notify_waiters();
        self.work.notify_one();
    }
}

/// What a publisher makes of a tick that it has tried to send.
fn sent(result: Result<(), TickError>) -> Result<Sent, TickError> {
    match result {
        Ok(()) => Ok(Sent::Yes),
        Err(TickError::Full { .. }) => Ok(Sent::NoRoom),
        Err(
            TickError::NoHeaders { .. } | TickError::NoNodesMatchFilter | TickError::NoPeer { .. },
        ) => Ok(Sent::Gone),
        Err(error @ (TickError::Invalid(_) | TickError::Stopped)) => Err(error),
    }
}

impl Links {
    fn of(node: &Node, now: Time) -> Self {
        let (mut nodes, mut announced) = (BTreeMap::new(), BTreeMap::new());
        let revision = node.look_at_peers(|peer, labels| {
            let Some(value) = labels.get(PUBLISH_LABEL) else { return };
            // Later builds may say more behind it.
            let life = value.split(' ').next().unwrap_or_default();
            let Ok(life) = u64::from_str_radix(life, 16) else { return };
            let subscribes = labels.contains_key(SUBSCRIBES_LABEL);
            nodes.insert(peer.clone(), Link { life: Incarnation(life), subscribes });
            let label = PUBLISH_LABEL.into();
            announced.insert(peer.clone(), Announced { label, value: value.as_str().into() });
        });
        Self { revision: Some(revision), looked: now, nodes, announced }
    }
}

impl Subscribing {
    /// Whether the task has to wake up earlier than it would.
    fn is_due(&self) -> bool {
        self.table.is_due_before(self.wakes_at)
    }
}
