//! Shell: Pub/sub on a node: feeds messages from other nodes into the publisher and subscriber
//! state machines, and sends their output.
//!
//! This file has the publishing side; `delivery`, `subscribing`, `bridging` and `drain` have the rest.
//!
//! Lock order: publisher, subscriber, node.

use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use parking_lot::Mutex;
use tokio::sync::{Notify, Semaphore};
use zmesh_base::error::ErrorCode;
use zmesh_base::{Clock, Incarnation, NodeId, Time, earliest};
use zmesh_mesh::message::burst::Burst;
use zmesh_mesh::message::distance::{Distance, Reach};
use zmesh_mesh::peers::{PUBLISH_LABEL, RequiredLabel, SUBSCRIBES_LABEL};
use zmesh_mesh::rights::guard::POLICY_WAIT;
use zmesh_mesh::rights::permissions::{OwnRights, Principal};
use zmesh_mesh::{HandlerError, Mesh, TickError};
use zmesh_protocol::access::Verb;
use zmesh_protocol::headers::Headers;
use zmesh_protocol::subject::Subject;

use super::counters::{Publications, ReceivedTotals};
use super::path::{PublishPath, RELAYED_MAX, needed_relay};
use super::publisher::{
    BurstAudience, HoldFor, LinkedNode, NodeBatch, OfferedMessage, Publisher, SentBatch,
    SubscriberView, TickContent, pool_bytes,
};
use super::screening::Screening;
use super::turns::Turns;
use super::wire::{Answer, BURST, Interest, MESSAGE, Publication, PublishEnvelope};

mod bridging;
mod delivery;
mod drain;
mod subscribing;

pub(super) use subscribing::CONFIRM_TIMEOUT;
use subscribing::Subscribing;
use zmesh_base::SmallMap;
use zmesh_mesh::internals::*;
use zmesh_mesh::peers::REFUSES_LABEL;
use zmesh_protocol::internals::*;

use crate::publish::wire::LOOKUP;

/// How often a publisher checks for subscribers that are permanently gone.
const REFRESH_INTERVAL: Duration = Duration::from_secs(60);
/// How often messages for clients check for a node's first copy of the policy.
const POLICY_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// How often messages and subscriptions check for the first routes of a relay.
const ROUTES_POLL_INTERVAL: Duration = Duration::from_millis(2);

/// The pub/sub service of one node.
pub(super) struct Service {
    own: NodeId,
    incarnation: Incarnation,
    clock: Clock,
    publishing: Mutex<Publishing>,
    /// Notified when subscribers join, leave or consume messages.
    changed: Notify,
    /// Wakes the task that sends what had to wait.
    deliverable: Notify,
    /// The number of publications that have begun and are waiting.
    pending: AtomicUsize,
    pub(super) turns: Turns,
    /// Limits the messages that a peer is publishing for this node, so that it refuses none.
    pub(super) relaying: Semaphore,
    subscribing: Mutex<Subscribing>,
    /// Wakes the background task.
    work: Notify,
    /// Notified when a publisher responds or leaves, and at every step of a drain.
    progressed: Notify,
    has_task: AtomicBool,
}

struct Publishing {
    table: Publisher,
    links: Arc<LinkedNodes>,
    /// The recipients of the last burst, whose messages the table has not counted yet.
    audience: Option<BurstAudience>,
    /// Since when messages wait for the policy.
    awaits_policy: Option<Time>,
    has_task: bool,
    /// When that task's timer fires.
    wakes_at: Option<Time>,
}

/// The linked nodes that support pub/sub.
#[derive(Default)]
struct LinkedNodes {
    /// The revision of the node's peer table from which these links were read.
    revision: Option<u64>,
    refreshed: Time,
    nodes: SmallMap<NodeId, LinkedNode>,
    announced: SmallMap<NodeId, RequiredLabel>,
    own: OwnRights,
    /// Until when further nodes may become reachable through a relay.
    awaits_relay: Option<Time>,
    needed_relay: OnceLock<Option<NodeId>>,
}

impl Service {
    pub(super) fn new(node: &Mesh) -> Self {
        Self {
            own: node.id().clone(),
            incarnation: node.incarnation(),
            clock: node.clock(),
            publishing: Mutex::new(Publishing {
                table: Publisher::new(node.incarnation().0),
                links: Arc::default(),
                audience: None,
                awaits_policy: None,
                has_task: false,
                wakes_at: None,
            }),
            changed: Notify::new(),
            deliverable: Notify::new(),
            pending: AtomicUsize::new(0),
            turns: Turns::default(),
            relaying: Semaphore::new(RELAYED_MAX / 2),
            subscribing: Mutex::new(Subscribing::within(node.system_bytes_max())),
            work: Notify::new(),
            progressed: Notify::new(),
            has_task: AtomicBool::new(false),
        }
    }

    pub(super) fn of(node: &Mesh) -> Arc<Self> {
        node.attached().expect("every node gets a service when it starts")
    }

    /// Finds the recipients of a message published by `from`. If a newly linked node has not sent
    /// its subscriptions yet, returns `Err` with the deadline for waiting on them.
    pub(super) fn offer(
        &self,
        node: &Mesh,
        from: &NodeId,
        content: &Publication,
        hold_for: HoldFor,
        is_skipped: impl Fn(Option<u64>, &str) -> bool,
    ) -> Result<OfferedMessage, Time> {
        let mut publishing = self.publishing.lock();
        let now = self.clock.now();
        self.refresh(node, now, &mut publishing);
        publishing.check_ready(node, now)?;
        let subject = content.subject.as_str();
        let bytes = content.payload.len() + content.headers.as_bytes().len();
        Ok(publishing.table.offer_except(now, from, subject, bytes, hold_for, is_skipped))
    }

    /// Like [`retry`](Self::retry), for a publication, which a drain waits for.
    pub(super) async fn wait<T>(&self, attempt: impl FnMut() -> Result<T, Time>) -> T {
        let _pending = self.pending();
        self.retry(attempt).await
    }

    /// Retries `attempt` until it succeeds. Each retry follows a notification on `changed`, or the
    /// deadline that the last attempt returned.
    async fn retry<T>(&self, mut attempt: impl FnMut() -> Result<T, Time>) -> T {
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
        node: &Mesh,
        from: &NodeId,
        content: &Publication,
        offer: &mut OfferedMessage,
    ) -> Result<Option<Time>, TickError> {
        let mut publishing = self.publishing.lock();
        let now = self.clock.now();
        self.refresh(node, now, &mut publishing);
        let served = self.send_batches(node, now, &mut publishing, from, content, offer);
        publishing.table.limit_pool();
        self.schedule_delivery(&mut publishing);
        served
    }

    fn send_batches(
        &self,
        node: &Mesh,
        now: Time,
        publishing: &mut Publishing,
        from: &NodeId,
        content: &Publication,
        offer: &mut OfferedMessage,
    ) -> Result<Option<Time>, TickError> {
        let Publishing { table, links, audience, .. } = publishing;
        let relayed_for = (*from != self.own).then_some(from);
        let tick = |tail| TickContent {
            subject: MESSAGE,
            from: relayed_for.cloned(),
            tail,
            headers: content.headers.clone(),
            messages: 1,
        };
        let mut shared = None;
        loop {
            let batches = table.batches(offer);
            if batches.is_empty() {
                return Ok(table.wait_until(now, offer));
            }
            if offer.is_done()
                && shared.is_none()
                && offer.sent == 0
                && let Some(mut found) = table.audience(now, from, &content.subject, &batches)
                && self.burst(links, &batches, from, content).is_some_and(|it| node.begin_burst(it))
            {
                found.add(content);
                found.set_batches(batches, relayed_for.cloned());
                offer.sent = audience.insert(found).len();
                table.expect_acknowledgements(now);
                return Ok(None);
            }
            let (spread, single) = if node.has_remote() {
                batches.into_iter().partition(|batch| batch.node != self.own && !batch.is_held)
            } else {
                (Vec::new(), batches)
            };
            for batch in single {
                let NodeBatch { position, targets, .. } = &batch;
                let encode = || {
                    PublishEnvelope::encode(
                        self.incarnation,
                        *position,
                        targets,
                        relayed_for,
                        content,
                    )
                };
                let bytes = (!batch.is_held).then(encode);
                let tail = |bytes: &Bytes| bytes.slice(bytes.len() - content.len()..);
                let shared = shared.get_or_insert_with(|| {
                    table.pool.share(tick(bytes.as_ref().map_or_else(|| content.encode(), tail)))
                });
                let sent = match bytes {
                    Some(bytes) => self.send(node, links, &batch.node, bytes, &content.headers)?,
                    None => SentBatch::Yes,
                };
                table.settle(now, offer, batch, sent, shared);
            }
            if !spread.is_empty() {
                let shared = shared.get_or_insert_with(|| table.pool.share(tick(content.encode())));
                let sent = self.spread(node, links, &spread, &shared.content)?;
                for (batch, sent) in spread.into_iter().zip(sent) {
                    table.settle(now, offer, batch, sent, shared);
                }
            }
        }
    }

    /// Builds a burst that starts with this message. Returns `None` if the message must be sent
    /// unbatched, or if this node is among its recipients.
    fn burst(
        &self,
        links: &LinkedNodes,
        batches: &[NodeBatch],
        from: &NodeId,
        content: &Publication,
    ) -> Option<Burst> {
        let mut tail = BytesMut::with_capacity(content.bytes_in_burst()?);
        content.put_in_burst(&mut tail);
        let from = (*from != self.own).then_some(from);
        let heads = batches.iter().filter(|it| !it.is_held).map(|it| self.head(links, it, from));
        let heads: Vec<_> = heads.collect::<Option<_>>()?;
        (!heads.is_empty()).then_some(Burst { subject: BURST, heads, tail })
    }

    /// Appends a message to the last burst if possible. Returns the number of subscriptions that
    /// get the burst, and the number of messages in it. A message that is not allowed, or that
    /// counts against a rate quota, is never appended.
    pub(super) fn extend_burst(
        &self,
        node: &Mesh,
        content: &Publication,
    ) -> Option<(usize, usize)> {
        let in_burst = content.bytes_in_burst()?;
        let bytes = content.payload.len();
        let Publishing { table, links, audience, .. } = &mut *self.publishing.lock();
        let audience = audience.as_mut()?;
        // A change of the policy ends the burst, so these rights are current.
        let rights = links.own.of(node.acts_for());
        let is_added = rights.allows(Verb::Publish, content.subject.as_bytes())
            && !rights.has_rate_quota()
            && table.continues(audience, &self.own, &content.subject, bytes)
            && node.extend_burst(in_burst, |tail| content.put_in_burst(tail));
        is_added.then(|| (audience.len(), audience.add(content)))
    }

    /// The per-node head of a message for several nodes.
    fn head(
        &self,
        links: &LinkedNodes,
        batch: &NodeBatch,
        from: Option<&NodeId>,
    ) -> Option<(NodeId, RequiredLabel, Bytes)> {
        let announced = links.announced.get(&batch.node)?.clone();
        Some((
            batch.node.clone(),
            announced,
            PublishEnvelope::head(self.incarnation, batch.position, &batch.targets, from),
        ))
    }

    /// Sends a message to several nodes, which may be in other sites. The message crosses each
    /// inter-site link only once.
    fn spread(
        &self,
        node: &Mesh,
        links: &LinkedNodes,
        batches: &[NodeBatch],
        content: &TickContent,
    ) -> Result<Vec<SentBatch>, TickError> {
        let from = content.from.as_ref();
        let heads: Vec<_> =
            batches.iter().filter_map(|batch| self.head(links, batch, from)).collect();
        let subject = Subject::new(MESSAGE).map_err(|_| TickError::Stopped)?;
        let mut results =
            node.system_spread(&subject, heads, &content.tail, &content.headers).into_iter();
        let sent = |batch: &NodeBatch| {
            if links.announced.contains_key(&batch.node) {
                sent(results.next().unwrap_or(Err(TickError::Stopped)))
            } else {
                Ok(SentBatch::Gone)
            }
        };
        batches.iter().map(sent).collect()
    }

    fn send(
        &self,
        node: &Mesh,
        links: &LinkedNodes,
        to: &NodeId,
        bytes: Bytes,
        headers: &Headers,
    ) -> Result<SentBatch, TickError> {
        if *to == self.own {
            let receive = |envelope| self.receive(to, envelope, &Screening::default());
            let taken = PublishEnvelope::decode(bytes, headers).map(receive);
            return Ok(taken.map_or(SentBatch::Gone, |()| SentBatch::Yes));
        }
        let Some(announced) = links.announced.get(to) else { return Ok(SentBatch::Gone) };
        sent(node.system_tick_with(to, MESSAGE, &bytes, headers, Some(announced)))
    }

    /// The pub/sub label of a linked node, if it supports pub/sub.
    pub(super) fn announced(&self, node: &Mesh, peer: &str) -> Option<RequiredLabel> {
        let mut publishing = self.publishing.lock();
        self.refresh(node, self.clock.now(), &mut publishing);
        publishing.links.announced.get(peer).cloned()
    }

    /// The [path](super::path) on which a message reaches all subscribers.
    pub(super) fn path(&self, node: &Mesh) -> PublishPath {
        let mut publishing = self.publishing.lock();
        if publishing.links.revision != Some(node.peers_revision()) {
            self.refresh(node, self.clock.now(), &mut publishing);
        }
        match publishing.links.needed_relay.get_or_init(|| needed_relay(node)) {
            Some(relay) => PublishPath::Via(relay.as_str().into()),
            None if publishing.table.has_published() => PublishPath::Direct,
            None => PublishPath::Undecided,
        }
    }

    /// Whether a direct message need not wait for routes, subscriptions or the policy.
    pub(super) fn is_ready(&self, node: &Mesh) -> bool {
        let mut publishing = self.publishing.lock();
        let now = self.clock.now();
        self.refresh(node, now, &mut publishing);
        publishing.check_ready(node, now).is_ok()
    }

    /// Waits until a message can be sent, and returns the peer that must publish it.
    pub(super) async fn choose_relay(&self, node: &Mesh, path: PublishPath) -> Option<Box<str>> {
        if let PublishPath::Via(peer) = path {
            return Some(peer);
        }
        self.wait(|| {
            let mut publishing = self.publishing.lock();
            let now = self.clock.now();
            self.refresh(node, now, &mut publishing);
            publishing.check_ready(node, now)?;
            if matches!(path, PublishPath::Direct) || publishing.table.has_published() {
                return Ok(None);
            }
            Ok(needed_relay(node).map(|peer| peer.as_str().into()))
        })
        .await
    }

    /// Drops a message for the recipients that have not received it.
    pub(super) fn abandon(&self, offer: &mut OfferedMessage) {
        let mut publishing = self.publishing.lock();
        publishing.counted().abandon(self.clock.now(), offer);
        self.schedule_delivery(&mut publishing);
    }

    /// Every subscription that this node serves.
    pub(super) fn subscribers(&self, node: &Mesh) -> Vec<SubscriberView> {
        let mut publishing = self.publishing.lock();
        self.refresh(node, self.clock.now(), &mut publishing);
        publishing.table.subscribers()
    }

    /// The totals of this node.
    pub(super) fn publications(&self) -> Publications {
        let totals = self.publishing.lock().counted().totals;
        let ReceivedTotals { messages, missed, gaps } = self.subscribing.lock().table.received();
        Publications { received: messages, missed, gaps, ..totals }
    }

    /// Updates the table with the last burst and the currently linked nodes.
    fn refresh(&self, node: &Mesh, now: Time, publishing: &mut Publishing) {
        publishing.counted();
        let Publishing { table, links, .. } = publishing;
        let is_same = links.revision == Some(node.peers_revision());
        if is_same && now.saturating_since(links.refreshed) < REFRESH_INTERVAL {
            return;
        }
        let (mut found, restricted) = LinkedNodes::of(node, now);
        let incarnation = self.incarnation;
        let distance = Distance::default();
        let own = LinkedNode { incarnation, subscribes: 0, distance };
        found.nodes.insert(self.own.clone(), own);
        table.pool.bytes_max = Self::blocking_window(node, pool_bytes(node.queue_total()));
        table.stall_timeout = node.ghost_timeout();
        table.linked(now, &found.nodes);
        table.restrict(restricted);
        table.take_denials().iter().for_each(|denied| node.guard().denied(denied));
        *links = Arc::new(found);
        self.schedule_delivery(publishing);
        self.changed.notify_waiters();
    }

    /// Applies the subscription changes of a linked node.
    pub(super) fn apply(
        &self,
        node: &Mesh,
        from: &NodeId,
        interest: Interest,
    ) -> Result<Answer, HandlerError> {
        let mut publishing = self.publishing.lock();
        let now = self.clock.now();
        self.refresh(node, now, &mut publishing);
        let Publishing { table, links, .. } = &mut *publishing;
        let unknown = || {
            HandlerError::new(ErrorCode::Busy, "the sender's _publish label has not arrived yet")
        };
        let link = links.nodes.get(from).ok_or_else(unknown)?;
        let answer = table.apply(now, from, *link, interest);
        table.take_denials().iter().for_each(|denied| node.guard().denied(denied));
        Self::start_delivery(node, &mut publishing);
        self.schedule_delivery(&mut publishing);
        self.changed.notify_waiters();
        answer.map_err(|refusal| HandlerError::refused(refusal.to_string()))
    }
}

impl Publishing {
    /// Returns when to check again, while a message must wait for routes, subscriptions or the policy.
    fn check_ready(&mut self, node: &Mesh, now: Time) -> Result<(), Time> {
        while let Some(silent) = self.table.poll_lookup(now) {
            if let Some(&link) = self.links.nodes.get(&silent) {
                node.spawn_task(look_up(node.weak().itself(), silent, link));
            }
        }
        let interests = || earliest(self.table.expects_until(now), self.table.next_lookup());
        let routes =
            self.links.awaits_relay.filter(|until| now < *until).and_then(|_| node.awaits_relay());
        let until = routes.map(|_| now + ROUTES_POLL_INTERVAL).or_else(interests);
        until.or_else(|| self.awaits_policy(now)).map_or(Ok(()), Err)
    }

    /// When to check again, if a subscriber would miss a message only because the policy has not
    /// arrived yet.
    fn awaits_policy(&mut self, now: Time) -> Option<Time> {
        if !self.links.own.is_pending() || !self.table.has_restricted_subscriber() {
            return None;
        }
        let since = *self.awaits_policy.get_or_insert(now);
        (now < since + POLICY_WAIT).then(|| now + POLICY_POLL_INTERVAL)
    }

    /// Ends the last burst, and returns the table with its messages counted.
    fn counted(&mut self) -> &mut Publisher {
        if let Some(audience) = self.audience.take() {
            self.table.count(audience);
        }
        &mut self.table
    }
}

/// Maps the result of sending a tick to the publisher's [`SentBatch`].
fn sent(result: Result<(), TickError>) -> Result<SentBatch, TickError> {
    match result {
        Ok(()) => Ok(SentBatch::Yes),
        Err(TickError::Full { .. }) => Ok(SentBatch::Full),
        Err(TickError::NoNodesMatchFilter | TickError::NoPeer { .. }) => Ok(SentBatch::Gone),
        Err(error) => Err(error),
    }
}

impl LinkedNodes {
    /// Reads the links, and the nodes that the policy limits.
    fn of(node: &Mesh, now: Time) -> (Self, SmallMap<NodeId, Principal>) {
        let mut restricted = Vec::new();
        let mut nodes = Vec::new();
        let mut announced = Vec::new();
        let revision = node.for_each_reachable(|peer, labels, Reach { distance, .. }, sender| {
            restricted.extend(sender.map(|sender| (peer.clone(), sender)));
            let Some(value) = labels.get(PUBLISH_LABEL) else { return };
            // Later builds may append fields.
            let incarnation = value.split(' ').next().unwrap_or_default();
            let Ok(incarnation) = u64::from_str_radix(incarnation, 16) else { return };
            let subscribes = labels.get(SUBSCRIBES_LABEL).map_or(0, |it| it.parse().unwrap_or(1));
            let incarnation = Incarnation(incarnation);
            nodes.push((peer.clone(), LinkedNode { incarnation, subscribes, distance }));
            let label = PUBLISH_LABEL.into();
            announced.push((peer.clone(), RequiredLabel { label, value: value.as_str().into() }));
        });
        let links = Self {
            revision: Some(revision),
            refreshed: now,
            nodes: nodes.into_iter().collect(),
            announced: announced.into_iter().collect(),
            own: node.own_rights(),
            awaits_relay: node.awaits_relay(),
            needed_relay: OnceLock::new(),
        };
        (links, restricted.into_iter().collect())
    }
}

const LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);

/// Looks up the subscriptions of `silent`, and wakes the messages that wait for them.
async fn look_up(node: Mesh, silent: NodeId, link: LinkedNode) {
    let found = ask_relay(&node, &silent, link).await;
    let service = Service::of(&node);
    let mut publishing = service.publishing.lock();
    let now = service.clock.now();
    service.refresh(&node, now, &mut publishing);
    let Publishing { table, links, .. } = &mut *publishing;
    let current = links.nodes.get(&silent);
    if let Some(current) = current.filter(|it| it.incarnation == link.incarnation) {
        table.looked_up(now, &silent, *current, found);
        Service::start_delivery(&node, &mut publishing);
        service.schedule_delivery(&mut publishing);
    }
    service.changed.notify_waiters();
}

/// A node that pauses completes no handshake, so it is reached through a relay.
async fn ask_relay(node: &Mesh, silent: &NodeId, link: LinkedNode) -> Option<Interest> {
    let mut routes = node.reachable().into_iter();
    let route = routes.find(|it| it.node == *silent && !it.labels.contains_key(REFUSES_LABEL))?;
    let incarnation = Bytes::copy_from_slice(&link.incarnation.0.to_le_bytes());
    let request = node.system_request(&route.via, LOOKUP, incarnation).timeout(LOOKUP_TIMEOUT);
    Interest::decode(request.await.ok()?).ok()
}
