//! Shell: Pub/sub on a node: feeds messages from other nodes into the publisher and subscriber
//! state machines, and sends their output.
//!
//! This file has the publishing side; `delivery`, `subscribing`, `bridging` and `drain` have the rest.
//!
//! Lock order: publisher, subscriber, node.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::{Notify, Semaphore};
use zmesh_base::error::ErrorCode;
use zmesh_base::{Clock, Incarnation, NodeId, Time, earliest};
use zmesh_mesh::message::distance::{Distance, Reach};
use zmesh_mesh::peers::{
    PUBLISH_LABEL, PUBLISHES_LABEL, RequiredLabel, SUBSCRIBES_LABEL, has_batches,
    has_never_published,
};
use zmesh_mesh::rights::guard::POLICY_WAIT;
use zmesh_mesh::rights::permissions::{OwnRights, Principal};
use zmesh_mesh::{HandlerError, Mesh};

use super::counters::{Publications, ReceivedTotals};
use super::error::PublishError;
use super::path::{PublishPath, RELAYED_MAX, needed_relay};
use super::publisher::{
    LinkedNode, Offered, OfferedMessage, Origin, Publisher, SubscriberView, pool_bytes,
};
use super::turns::Turns;
use super::wire::{Answer, Interest, Publication};

mod bridging;
mod delivery;
mod drain;
mod subscribing;

pub(super) use subscribing::CONFIRM_TIMEOUT;
use subscribing::Subscribing;
use zmesh_base::{SmallMap, SmallSet};
use zmesh_mesh::internals::*;

use crate::publish::wire::LOOKUP;

/// How often a publisher checks for subscribers that are permanently gone.
const REFRESH_INTERVAL: Duration = Duration::from_secs(60);

/// The pub/sub service of one node.
pub(super) struct Service {
    own: NodeId,
    incarnation: Incarnation,
    clock: Clock,
    publishing: Mutex<Publishing>,
    /// Whether a batch is open, which spares the readers of subscriptions that lock.
    has_batch: AtomicBool,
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
    /// Whether the relays are known to have the label that says that this node subscribes.
    is_known_to_relays: AtomicBool,
}

struct Publishing {
    table: Publisher,
    links: Arc<LinkedNodes>,
    /// Set while the table has an open batch: the node that will send it.
    batch_sender: Option<Mesh>,
    /// Whether messages wait until the relays know that this node publishes.
    is_announcing: bool,
    /// The nodes that have asked for this node's subscriptions, whose label may be held up at a
    /// relay.
    askers: SmallSet<NodeId>,
    /// Since when messages wait for the policy.
    awaits_policy: Option<Time>,
    /// Whether a task will wake the messages that wait for links, routes or the policy.
    has_watcher: bool,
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
    /// Whether this node has the label of pub/sub, and whether its labels say that it has never
    /// published.
    has_label: bool,
    seems_idle: bool,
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
                batch_sender: None,
                is_announcing: false,
                askers: SmallSet::default(),
                awaits_policy: None,
                has_watcher: false,
                has_task: false,
                wakes_at: None,
            }),
            has_batch: AtomicBool::new(false),
            changed: Notify::new(),
            deliverable: Notify::new(),
            pending: AtomicUsize::new(0),
            turns: Turns::default(),
            relaying: Semaphore::new(RELAYED_MAX / 2),
            subscribing: Mutex::new(Subscribing::within(node.system_bytes_max())),
            work: Notify::new(),
            progressed: Notify::new(),
            has_task: AtomicBool::new(false),
            is_known_to_relays: AtomicBool::new(false),
        }
    }

    pub(super) fn of(node: &Mesh) -> Arc<Self> {
        node.attached().expect("every node gets a service when it starts")
    }

    /// Like [`of`](Self::of), but borrows the service.
    #[inline]
    pub(super) fn on(node: &Mesh) -> &Self {
        node.attached_ref().expect("every node gets a service when it starts")
    }

    /// Publishes a message to the recipients that have capacity. Returns `Err` with the time of the
    /// next attempt while the message has to wait for routes, subscriptions or the policy.
    #[inline]
    pub(super) fn offer(
        &self,
        node: &Mesh,
        content: &Publication,
        origin: &Origin<'_>,
    ) -> Result<Result<Offered, PublishError>, Time> {
        let publishing = &mut *self.publishing.lock();
        let is_current = publishing.links.revision == Some(node.peers_revision());
        let mut offered =
            match is_current.then(|| publishing.table.offer(content, origin)).flatten() {
                Some(offered) => offered,
                None if node.is_stopped() => return Ok(Err(PublishError::Stopped)),
                None => self.begin_batch(node, publishing, content, origin)?,
            };
        if let Offered::Waiting(offer) = &mut offered {
            let now = self.clock.now();
            offer.begin(now);
            // If the others are not worth waiting for, the batch stays open.
            if publishing.table.wait_until(now, offer).is_none() {
                offered = Offered::Sent(offer.sent);
            }
            self.schedule_delivery(publishing);
        }
        let has_no_label = matches!(offered, Offered::Sent(0)) && !publishing.links.has_label;
        Ok(if has_no_label { Err(PublishError::NoLabel) } else { Ok(offered) })
    }

    /// Sends the open batch, and starts the next one with a message.
    #[inline(never)]
    fn begin_batch(
        &self,
        node: &Mesh,
        publishing: &mut Publishing,
        content: &Publication,
        origin: &Origin<'_>,
    ) -> Result<Offered, Time> {
        let now = self.clock.now();
        self.check_ready(node, now, publishing)?;
        let table = &mut publishing.table;
        table.begin(now, origin.from);
        let offered = table.offer(content, origin).expect("a new batch takes any message");
        if table.has_batch() {
            // The message was checked for whom it is published. Subscribers check this node.
            publishing.batch_sender = Some(node.bare());
            self.has_batch.store(true, Ordering::Release);
            node.begin_batch();
        } else {
            table.seal(now, &self.own);
        }
        Ok(offered)
    }

    /// Sends the open batch, if there is one, and returns the table with its messages counted.
    fn sealed<'a>(&self, publishing: &'a mut Publishing) -> &'a mut Publisher {
        if let Some(node) = publishing.batch_sender.take() {
            self.seal_and_send(&node, self.clock.now(), publishing);
            self.has_batch.store(false, Ordering::Release);
            node.end_batch();
        }
        &mut publishing.table
    }

    /// Sends the open batch if this node is among its recipients.
    #[inline]
    fn send_own_batch(&self) {
        if !self.has_batch.load(Ordering::Acquire) {
            return;
        }
        let mut publishing = self.publishing.lock();
        if publishing.table.has_batch_for(&self.own) {
            self.sealed(&mut publishing);
        }
    }

    fn seal_and_send(&self, node: &Mesh, now: Time, publishing: &mut Publishing) {
        let Publishing { table, links, .. } = publishing;
        let ready = table.seal(now, &self.own);
        table.send_ticks(now, ready, |ticks| self.send_alike(node, links, ticks));
        table.limit_pool();
        self.schedule_delivery(publishing);
    }

    /// Retries `attempt` until it succeeds. Each retry follows a notification on `changed`, or the
    /// deadline that the last attempt returned.
    pub(super) async fn retry<T>(&self, mut attempt: impl FnMut() -> Result<T, Time>) -> T {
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

    /// Sends a message that has waited to the recipients that have capacity now. Returns `Err` with
    /// the deadline for waiting on the others.
    pub(super) fn serve(
        &self,
        node: &Mesh,
        from: &NodeId,
        content: &Publication,
        offer: &mut OfferedMessage,
    ) -> Result<Result<(), PublishError>, Time> {
        if node.is_stopped() {
            return Ok(Err(PublishError::Stopped));
        }
        let publishing = &mut *self.publishing.lock();
        let now = self.clock.now();
        self.refresh(node, now, publishing);
        publishing.table.offer_again(now, from, content, offer);
        self.seal_and_send(node, now, publishing);
        let until = publishing.table.wait_until(now, offer);
        self.schedule_delivery(publishing);
        until.map_or(Ok(Ok(())), Err)
    }

    /// Lets the subscribers behind relays know that this node needs their subscriptions.
    pub(super) fn announce(&self, node: &Mesh) {
        self.announce_locked(node, self.clock.now(), &mut self.publishing.lock());
    }

    fn announce_locked(&self, node: &Mesh, now: Time, publishing: &mut Publishing) {
        self.refresh(node, now, publishing);
        if !publishing.links.seems_idle {
            return;
        }
        node.set_system_label(PUBLISHES_LABEL, Some("1".to_owned()));
        self.refresh(node, now, publishing);
        publishing.table.announced(now, &publishing.links.nodes);
        // A subscription that has returned must be known here, or else know of this node.
        let Some(caught_up) = node.catch_up_with_relays() else { return };
        publishing.is_announcing = true;
        let own = node.bare();
        node.spawn_task(async move {
            caught_up.await;
            let service = Self::on(&own);
            let publishing = &mut *service.publishing.lock();
            let now = service.clock.now();
            service.refresh(&own, now, publishing);
            publishing.table.announced(now, &publishing.links.nodes);
            publishing.is_announcing = false;
            service.changed.notify_waiters();
        });
    }

    /// Returns when to check again, while a message must wait for routes, subscriptions or the
    /// policy.
    fn check_ready(&self, node: &Mesh, now: Time, publishing: &mut Publishing) -> Result<(), Time> {
        // Checked before the links are read, which then include the first.
        let is_first = !publishing.table.has_published();
        let revision = is_first.then(|| node.peers_revision());
        let unlinked = revision.and_then(|revision| Some((revision, node.awaits_first_link(now)?)));
        self.announce_locked(node, now, publishing);
        if let Some((revision, until)) = unlinked {
            return Err(publishing.wake_at(node, MeshChange::Peers(revision), until));
        }
        publishing.check_ready(node, now)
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

    /// Waits until a message can be sent, and returns the peer that must publish it.
    pub(super) async fn choose_relay(&self, node: &Mesh, path: PublishPath) -> Option<Box<str>> {
        if let PublishPath::Via(peer) = path {
            return Some(peer);
        }
        self.retry(|| {
            let mut publishing = self.publishing.lock();
            self.check_ready(node, self.clock.now(), &mut publishing)?;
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
        self.sealed(&mut publishing).abandon(self.clock.now(), offer);
        self.schedule_delivery(&mut publishing);
    }

    /// Every subscription that this node serves.
    pub(super) fn subscribers(&self, node: &Mesh) -> Vec<SubscriberView> {
        let mut publishing = self.publishing.lock();
        self.announce_locked(node, self.clock.now(), &mut publishing);
        publishing.table.subscribers()
    }

    /// The totals of this node.
    pub(super) fn publications(&self) -> Publications {
        let totals = self.sealed(&mut self.publishing.lock()).totals;
        let ReceivedTotals { messages, missed, gaps } = self.subscribing.lock().table.received();
        Publications { received: messages, missed, gaps, ..totals }
    }

    /// Sends the open batch, and updates the table with the currently linked nodes.
    fn refresh(&self, node: &Mesh, now: Time, publishing: &mut Publishing) {
        self.sealed(publishing);
        let Publishing { table, links, askers, .. } = publishing;
        let is_same = links.revision == Some(node.peers_revision());
        if is_same && now.saturating_since(links.refreshed) < REFRESH_INTERVAL {
            return;
        }
        let (mut found, restricted) = LinkedNodes::of(node, now);
        *askers = SmallSet::from_iter(askers.iter().filter(|it| found.is_idle(it)).cloned());
        for asker in askers.iter() {
            found.nodes.get_mut(asker).into_iter().for_each(|link| link.is_idle = false);
        }
        let incarnation = self.incarnation;
        let distance = Distance::default();
        let own = LinkedNode {
            incarnation,
            subscribes: 0,
            distance,
            takes_batches: true,
            is_idle: false,
        };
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

    /// The subscriptions of an incarnation, for the publisher `asker`.
    pub(super) fn interest_of(
        &self,
        node: &Mesh,
        asker: &NodeId,
        of: Incarnation,
    ) -> Option<Interest> {
        let found = self.inspect(node, |table| table.interest_of(of));
        if of != self.incarnation {
            return found;
        }
        let publishing = &mut *self.publishing.lock();
        publishing.askers.insert(asker.clone());
        self.sealed(publishing);
        // The links have to be read again, although their revision is the same.
        publishing.links = Arc::default();
        self.refresh(node, self.clock.now(), publishing);
        self.work.notify_one();
        Some(Interest { supports_bursts: true, ..found? })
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

/// What a message waits for while its node starts.
enum MeshChange {
    /// Another revision of the peer table, which also changes with the policy.
    Peers(u64),
    Routes,
}

async fn watch(node: Mesh, change: MeshChange, until: Time) {
    let changed = async {
        match change {
            MeshChange::Peers(known) => node.peers_changed(known).await,
            MeshChange::Routes => node.routes_learned().await,
        }
    };
    let service = Service::on(&node);
    drop(tokio::time::timeout_at(service.clock.instant(until), changed).await);
    service.publishing.lock().has_watcher = false;
    service.changed.notify_waiters();
}

impl Publishing {
    fn check_ready(&mut self, node: &Mesh, now: Time) -> Result<(), Time> {
        while let Some(silent) = self.table.poll_lookup(now) {
            if let Some(&link) = self.links.nodes.get(&silent) {
                node.spawn_task(look_up(node.weak().itself(), silent, link));
            }
        }
        if self.is_announcing {
            return Err(self.table.next_lookup().unwrap_or(now + CONFIRM_TIMEOUT));
        }
        let routes =
            self.links.awaits_relay.filter(|until| now < *until).and_then(|_| node.awaits_relay());
        if let Some(until) = routes {
            let until = self.wake_at(node, MeshChange::Routes, until);
            return Err(self.table.next_lookup().map_or(until, |lookup| lookup.min(until)));
        }
        if let Some(until) = earliest(self.table.expects_until(now), self.table.next_lookup()) {
            return Err(until);
        }
        let Some(until) = self.awaits_policy(now) else { return Ok(()) };
        Err(self.wake_at(node, MeshChange::Peers(self.links.revision.unwrap_or(0)), until))
    }

    /// Wakes the messages that wait at a change or at `until`, which it returns.
    fn wake_at(&mut self, node: &Mesh, change: MeshChange, until: Time) -> Time {
        if !std::mem::replace(&mut self.has_watcher, true) {
            node.spawn_task(watch(node.bare(), change, until));
        }
        until
    }

    /// Until when to wait, if a subscriber would miss a message only because the policy has not
    /// arrived yet.
    fn awaits_policy(&mut self, now: Time) -> Option<Time> {
        if !self.links.own.is_pending() || !self.table.has_restricted_subscriber() {
            return None;
        }
        let since = *self.awaits_policy.get_or_insert(now);
        Some(since + POLICY_WAIT).filter(|until| now < *until)
    }
}

impl LinkedNodes {
    fn is_idle(&self, node: &NodeId) -> bool {
        self.nodes.get(node).is_some_and(|link| link.is_idle)
    }

    /// Reads the links, and the nodes that the policy limits.
    fn of(node: &Mesh, now: Time) -> (Self, SmallMap<NodeId, Principal>) {
        let mut restricted = Vec::new();
        let mut nodes = Vec::new();
        let mut announced = Vec::new();
        // Read first, so that a change of this node's labels during the scan causes another one.
        let revision = node.peers_revision();
        let own_labels = node.labels();
        // Without that label, a node that starts to publish would not wait for this one.
        let is_expected = own_labels.contains_key(SUBSCRIBES_LABEL);
        let label: Arc<str> = PUBLISH_LABEL.into();
        node.for_each_reachable(|peer, labels, Reach { distance, is_relayed, .. }, sender| {
            restricted.extend(sender.map(|sender| (peer.clone(), sender)));
            let Some(value) = labels.get(PUBLISH_LABEL) else { return };
            // Later builds may append fields.
            let incarnation = value.split(' ').next().unwrap_or_default();
            let Ok(incarnation) = u64::from_str_radix(incarnation, 16) else { return };
            let subscribes = labels.get(SUBSCRIBES_LABEL).map_or(0, |it| it.parse().unwrap_or(1));
            let incarnation = Incarnation(incarnation);
            let takes_batches = has_batches(labels);
            let is_idle = is_relayed && is_expected && has_never_published(labels);
            nodes.push((
                peer.clone(),
                LinkedNode { incarnation, subscribes, distance, takes_batches, is_idle },
            ));
            let label = Arc::clone(&label);
            announced.push((peer.clone(), RequiredLabel { label, value: value.as_str().into() }));
        });
        let links = Self {
            revision: Some(revision),
            refreshed: now,
            nodes: nodes.into_iter().collect(),
            announced: announced.into_iter().collect(),
            own: node.own_rights(),
            has_label: own_labels.contains_key(PUBLISH_LABEL),
            seems_idle: has_never_published(&own_labels),
            awaits_relay: node.awaits_relay(),
            needed_relay: OnceLock::new(),
        };
        (links, restricted.into_iter().collect())
    }
}

const LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);
/// How long only the relay is asked, because asking the node itself takes a tunnel.
const RELAY_PRECEDENCE: Duration = Duration::from_millis(300);

/// Looks up the subscriptions of `silent`, and wakes the messages that wait for them.
async fn look_up(node: Mesh, silent: NodeId, link: LinkedNode) {
    let found = find_interest(&node, &silent, link).await;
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

/// A node that pauses completes no handshake, so it is reached through a relay, which has its
/// subscriptions. If that relay hangs instead, the node has not learned that this one publishes.
async fn find_interest(node: &Mesh, silent: &NodeId, link: LinkedNode) -> Option<Interest> {
    let ask = async |whom: &NodeId| {
        let incarnation = Bytes::copy_from_slice(&link.incarnation.0.to_le_bytes());
        let request = node.system_request(whom, LOOKUP, incarnation).timeout(LOOKUP_TIMEOUT);
        Interest::decode(request.await.ok()?).ok()
    };
    let relay = node.relay_of(silent)?;
    let ask_itself = async {
        tokio::time::sleep(RELAY_PRECEDENCE).await;
        // A node without batches registers unasked.
        if link.takes_batches { ask(silent).await } else { None }
    };
    tokio::select! {
        biased;
        Some(found) = ask(&relay) => Some(found),
        Some(found) = ask_itself => Some(found),
        else => None,
    }
}
