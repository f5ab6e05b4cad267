//! Shell: Connects the [`SessionHub`] with the mesh: announces its interests, and exchanges
//! messages.
//!
//! A message that nobody outside the port subscribes to never leaves the hub.
//!
//! Lock order: hub, and then bridge or mailboxes.

mod handover;
mod mailboxes;

use std::collections::{BTreeMap, VecDeque};
use std::future::poll_fn;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
pub(super) use handover::{QueueMembership, RECONNECT_TIMEOUT};
pub(super) use mailboxes::{MailboxAddress, PortMail, PortMailbox};
use parking_lot::Mutex;
use tokio::sync::{Notify, mpsc};
use tokio::task::yield_now;
use tokio::time::timeout;
use zmesh_base::erased;
use zmesh_node::Node;

use super::decoder::Message;
use super::hub::{HubOutcome, QueueChooser, SessionHub};
use super::inboxes::is_inbox;
use super::outboxes::Pause;
use super::subscriptions::{Audience, ClientId, InterestId};
use super::{frame, headers};
use crate::call::Offer;
use crate::error::Effect;
use crate::port::output::Output;
use crate::port::problem::Problem;
use crate::port::subject::{escape, escape_pattern};
use crate::publish::{self, Bridge, Loss, PatternId, Revision};

/// How long a publisher waits for a congested client. It waits again only after the client has
/// caught up with its previous output.
const STALL_TIMEOUT: Duration = Duration::from_millis(250);
/// The same for the queue from the mesh, which holds the messages of all other clients too.
const SHARED_STALL_TIMEOUT: Duration = Duration::from_millis(10);
/// The most that waits to be passed on to the other ports, counting this much for each message.
const STRAY_BYTES_MAX: usize = 16 << 20;
const STRAY_BYTES: usize = 128;
/// The most messages that are taken from the mesh's queue to empty it, which may never happen.
const DRAIN_MAX: usize = 1 << 16;
/// The number of messages from the mesh after which clients get a turn.
const BATCH_MAX: usize = 512;

pub(super) struct Router {
    pub(super) node: Node,
    bridge: Bridge,
    state: Mutex<State>,
    mailboxes: Mutex<BTreeMap<PatternId, mpsc::UnboundedSender<PortMail>>>,
    /// Notified when the subscriptions of a client, or its rights, have changed.
    pub(super) resubscribed: Notify,
    /// Notified when an interest is withdrawn.
    withdrawn: Notify,
    /// Notified when a congested client takes its outbox, or disconnects.
    relieved: Notify,
    /// The messages whose recipient has left this port, and their size.
    strays: Mutex<(VecDeque<StrayMessage>, usize)>,
    /// Notified when there is such a message.
    strayed: Notify,
    /// Whether the mesh may know queue group members that the hub no longer has.
    stands_in: AtomicBool,
    has_settled: AtomicBool,
}

struct State {
    hub: SessionHub,
    announced: BTreeMap<InterestId, Announced>,
    /// The interests and mailboxes whose withdrawal is not confirmed yet.
    withdrawn: Vec<(Option<InterestId>, PatternId)>,
    /// The interests that stay announced although their queue group member has left.
    held: BTreeMap<InterestId, Announced>,
    /// The revision of the latest announcement or withdrawal.
    revision: Revision,
}

/// An interest as the mesh knows it: a pattern for publications, and an offer for calls.
struct Announced {
    pattern: PatternId,
    /// `None` until one of its subscribers may serve it.
    offer: Option<Offer>,
}

/// A message for an inbox, or for a queue group, that nobody at this port took.
struct StrayMessage {
    message: publish::Message,
    group: Option<String>,
}

/// Where a message has to go, apart from the port's own clients.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Destinations {
    /// To the port of the inbox's owner.
    Inbox,
    Mesh,
    Port,
}

impl Router {
    pub(super) fn new(node: &Node, bridge: Bridge, hub: SessionHub) -> Self {
        let (announced, withdrawn, held, revision) = Default::default();
        let state = Mutex::new(State { hub, announced, withdrawn, held, revision });
        Self {
            node: node.clone(),
            bridge,
            state,
            mailboxes: Mutex::default(),
            resubscribed: Notify::new(),
            withdrawn: Notify::new(),
            relieved: Notify::new(),
            strays: Mutex::default(),
            strayed: Notify::new(),
            stands_in: AtomicBool::new(false),
            has_settled: AtomicBool::new(false),
        }
    }

    /// Runs `act` on the hub, and then withdraws the interests that have ended.
    pub(super) fn with<T>(&self, act: impl FnOnce(&mut SessionHub) -> T) -> T {
        let mut state = self.state.lock();
        let result = act(&mut state.hub);
        if !(state.hub.outboxes.evicted.is_empty() && state.hub.table.retired.is_empty()) {
            let offers = self.withdraw(&mut state);
            drop(state);
            drop(offers);
            self.resubscribed.notify_one();
        }
        result
    }

    /// Adds a subscription with a valid pattern. It is in effect after [`settle`](Self::settle).
    /// Returns its interest, if the mesh knows that.
    pub(super) fn subscribe(
        &self,
        client: ClientId,
        sid: &[u8],
        pattern: &[u8],
        group: Option<&[u8]>,
    ) -> Result<Option<InterestId>, Problem> {
        let added = self.with(|hub| hub.table.subscribe(client, sid, pattern, group));
        let Some((id, is_new)) = added.filter(|_| !is_inbox(pattern)) else { return Ok(None) };
        let announced = if is_new { self.announce(id, pattern, group) } else { Ok(()) };
        announced.inspect_err(|_| self.with(|hub| hub.table.unsubscribe(client, sid, 0)))?;
        Ok(Some(id))
    }

    /// Gives an announced interest an offer, unless it has one. `create` learns whether the
    /// interest is a member of a queue group.
    pub(super) fn offer(
        &self,
        id: InterestId,
        create: impl FnOnce(bool) -> Result<Offer, Problem>,
    ) -> Result<(), Problem> {
        if self.state.lock().announced.get(&id).is_none_or(|it| it.offer.is_some()) {
            return Ok(());
        }
        // An offer is created and dropped outside the lock.
        let mut offer = Some(create(self.is_member(id))?);
        if let Some(announced) = self.state.lock().announced.get_mut(&id) {
            std::mem::swap(&mut announced.offer, &mut offer);
        }
        Ok(())
    }

    /// Withdraws the offer of a queue group member. That of a plain interest may serve others.
    pub(super) fn withdraw_member(&self, id: InterestId) {
        if self.is_member(id) {
            let offer = self.state.lock().announced.get_mut(&id).and_then(|it| it.offer.take());
            drop(offer);
        }
    }

    /// Ends a subscription. Returns whether the mesh must be notified.
    pub(super) fn unsubscribe(&self, client: ClientId, sid: &[u8], after: u64) -> bool {
        let before = self.state.lock().revision;
        self.with(|hub| hub.table.unsubscribe(client, sid, after));
        self.state.lock().revision != before
    }

    /// Waits until the mesh knows the current subscriptions and the port knows the served subjects,
    /// and delivers what the mesh has sent so far.
    pub(super) async fn settle(&self) {
        let revision = self.state.lock().revision;
        if revision != Revision::default() {
            // Without its links, a node that has just started would ask no publisher.
            zmesh_node::__private::linked(&self.node).await;
        }
        tokio::join!(
            self.bridge.confirmed(revision),
            self.node.announced(),
            self.node.learn_subjects()
        );
        self.deliver_queued(DRAIN_MAX).await;
        self.has_settled.store(true, Ordering::Relaxed);
    }

    pub(super) fn has_settled(&self) -> bool {
        self.has_settled.load(Ordering::Relaxed)
    }

    /// Finds out where the messages of a valid subject have to go.
    pub(super) fn reach(&self, subject: &[u8]) -> Destinations {
        if is_inbox(subject) {
            Destinations::Inbox
        } else if self.stands_in.load(Ordering::Relaxed) || self.bridge.has_others(&escape(subject))
        {
            Destinations::Mesh
        } else {
            Destinations::Port
        }
    }

    /// Sends a message to all its subscribers. After an error, those at this port may have it.
    pub(super) async fn publish(
        &self,
        message: &Message<'_>,
        audience: Audience,
        reach: Destinations,
    ) -> Result<HubOutcome, Problem> {
        if reach == Destinations::Mesh {
            return self.publish_to_mesh(message, audience, false).await;
        }
        let mut delivered = self.with(|hub| hub.publish(message, audience, QueueChooser::Hub));
        if reach == Destinations::Inbox && !delivered.is_owned {
            delivered.count += self.mail(message).await?;
        }
        Ok(delivered)
    }

    /// Like [`publish`](Self::publish), for a sender that learns if nobody gets its request.
    pub(super) async fn request(
        &self,
        message: &Message<'_>,
        audience: Audience,
        reach: Destinations,
    ) -> Result<HubOutcome, Problem> {
        if reach == Destinations::Mesh && !message.reply.is_empty() {
            return self.publish_to_mesh(message, audience, true).await;
        }
        self.publish(message, audience, reach).await
    }

    /// Exchanges a client's outbox for `empty`. Returns whether the client was evicted.
    pub(super) fn exchange(&self, client: ClientId, empty: &mut Output) -> bool {
        self.with(|hub| {
            if hub.outboxes.get(client).is_some_and(|it| it.is_congested()) {
                self.relieved.notify_waiters();
            }
            hub.outboxes.exchange(client, empty)
        })
    }

    /// Removes a client whose connection has ended.
    pub(super) fn disconnect(&self, client: ClientId) {
        self.with(|hub| {
            hub.dismiss(client);
            hub.outboxes.close(client);
        });
        self.relieved.notify_waiters();
    }

    /// Lets the clients write what a publisher has given them.
    pub(super) async fn pause(&self, pause: Pause) {
        self.pause_within(pause, STALL_TIMEOUT).await;
    }

    async fn pause_within(&self, pause: Pause, limit: Duration) {
        let Pause::For(client) = pause else { return yield_now().await };
        let relieved = async {
            loop {
                let mut relieved = pin!(self.relieved.notified());
                // Register before checking, so that no notification is missed.
                relieved.as_mut().enable();
                if !self.with(|hub| hub.outboxes.get(client).is_some_and(|it| it.is_congested())) {
                    return;
                }
                relieved.await;
            }
        };
        if timeout(limit, relieved).await.is_err() {
            self.with(|hub| hub.outboxes.stall_congested());
        }
    }

    /// Delivers the messages from the mesh until the node stops.
    pub(super) async fn receive(&self) {
        let next = || {
            poll_fn(|cx| {
                self.with(|hub| self.bridge.poll(cx).map(|it| Some(self.deliver(hub, it?))))
            })
        };
        while let Some(pause) = next().await {
            if let Some(pause) = pause {
                self.pause_within(pause, SHARED_STALL_TIMEOUT).await;
            }
            if !self.deliver_queued(BATCH_MAX).await {
                yield_now().await;
            }
        }
    }

    /// Forgets the withdrawn interests once nothing is in transit for them.
    pub(super) async fn forget_withdrawn(&self) {
        loop {
            self.withdrawn.notified().await;
            let withdrawn = std::mem::take(&mut self.state.lock().withdrawn);
            self.settle().await;
            self.bridge.remove_all(withdrawn.iter().map(|(_, pattern)| *pattern));
            for (id, pattern) in withdrawn {
                self.mailboxes.lock().remove(&pattern);
                let Some(id) = id else { continue };
                self.with(|hub| {
                    hub.by_pattern.remove(&pattern);
                    hub.table.forget(id);
                });
            }
        }
    }

    /// Sends each stray message to another member of its queue group, or to all the ports that its
    /// inbox may have moved to.
    pub(super) async fn pass_on_strays(&self) {
        loop {
            self.strayed.notified().await;
            self.pass_on_queued().await;
        }
    }

    #[erased]
    async fn pass_on_queued(&self) {
        let (strays, _) = std::mem::take(&mut *self.strays.lock());
        let mut dropped = 0_u64;
        for stray in strays {
            let Some(group) = &stray.group else {
                let _has_stopped = self.bridge.send(None, stray.message.payload).await;
                continue;
            };
            if !self.bridge.pass_on(stray.message.clone(), group).await {
                let State { hub, held, .. } = &mut *self.state.lock();
                if held.values().any(|it| it.pattern == stray.message.pattern) {
                    self.queue_stray(hub, stray);
                } else {
                    hub.outboxes.totals.dropped += 1;
                    dropped += 1;
                }
            }
        }
        if dropped > 0 {
            tracing::warn!(
                dropped,
                "NATS: the last member of a queue group has left messages behind"
            );
        }
    }

    /// Whether nobody but this queue group would get a message.
    pub(super) fn is_alone(&self, subject: &[u8], group: &[u8]) -> bool {
        self.bridge.is_alone(&escape(subject), &String::from_utf8_lossy(group))
    }

    /// Delivers a message from the mesh, or reports a loss.
    fn deliver(&self, hub: &mut SessionHub, next: Result<publish::Message, Loss>) -> Option<Pause> {
        let message = match next {
            Ok(message) if Bridge::is_mailbox(message.subject()) => message,
            Ok(message) => {
                let delivered = hub.receive(&message)?;
                if delivered.count == 0
                    && let Some(group) = hub.group_left(message.pattern)
                {
                    self.keep_stray(hub, StrayMessage { message, group: Some(group) });
                }
                return delivered.pause;
            }
            Err(loss) if loss.is_possible_gap() => return None,
            Err(loss) => {
                let disconnected = hub.report_loss(&self.bridge.take_missed());
                tracing::warn!(%loss, disconnected, "NATS: subscribers have missed messages");
                return None;
            }
        };
        if self.sort_mail(hub, &message) {
            return None;
        }
        let delivered = hub.receive_mail(&message)?;
        // The first pattern is the shared mailbox, whose messages all ports have got.
        if !delivered.is_owned && message.pattern != PatternId::FIRST {
            self.keep_stray(hub, StrayMessage { message, group: None });
        }
        delivered.pause
    }

    fn keep_stray(&self, hub: &mut SessionHub, stray: StrayMessage) {
        self.queue_stray(hub, stray);
        self.strayed.notify_one();
    }

    fn queue_stray(&self, hub: &mut SessionHub, stray: StrayMessage) {
        let (strays, bytes) = &mut *self.strays.lock();
        if *bytes < STRAY_BYTES_MAX {
            *bytes += STRAY_BYTES + stray.message.payload.len();
            strays.push_back(stray);
        } else {
            hub.outboxes.totals.dropped += 1;
        }
    }

    /// Delivers up to `limit` messages from the mesh. Returns whether that emptied its queue.
    async fn deliver_queued(&self, limit: usize) -> bool {
        for _ in 0..limit {
            // Taking and delivering are one step, so that concurrent callers keep the order.
            match self.with(|hub| self.bridge.take().map(|it| self.deliver(hub, it))) {
                Some(Some(pause)) => self.pause_within(pause, SHARED_STALL_TIMEOUT).await,
                Some(None) => {}
                None => return true,
            }
        }
        false
    }

    fn announce(
        &self,
        id: InterestId,
        pattern: &[u8],
        group: Option<&[u8]>,
    ) -> Result<(), Problem> {
        let pattern = escape_pattern(pattern);
        let group = group.map(String::from_utf8_lossy);
        // Messages for the pattern must not arrive before the hub knows it.
        let state = &mut *self.state.lock();
        if state.hub.table.interest(id).is_none() {
            // Another thread has evicted the client meanwhile.
            return Ok(());
        }
        let added = self.bridge.add(&pattern, group.as_deref());
        let (pattern, revision) =
            added.map_err(|it| Problem::new(it.code(), Effect::None, it.to_string()))?;
        state.hub.by_pattern.insert(pattern, id);
        state.announced.insert(id, Announced { pattern, offer: None });
        state.revision = revision;
        Ok(())
    }

    fn is_member(&self, id: InterestId) -> bool {
        self.with(|hub| hub.table.interest(id).is_some_and(|it| it.group.is_some()))
    }

    async fn publish_to_mesh(
        &self,
        message: &Message<'_>,
        audience: Audience,
        wants_status: bool,
    ) -> Result<HubOutcome, Problem> {
        let headers = headers::of_publication(message);
        let chooser = if headers.is_ok() { QueueChooser::Mesh } else { QueueChooser::Hub };
        let mut delivered = self.with(|hub| hub.publish(message, audience, chooser));
        let headers = headers.map_err(|error| {
            Problem::invalid(format!("only this port's clients got the message: {error}")).in_part()
        })?;
        let excluded = match audience {
            Audience::Except(client) if delivered.has_members => self.patterns_of(client),
            Audience::All | Audience::Except(_) | Audience::Only(_) => Vec::new(),
        };
        let subject = escape(message.subject);
        let payload = Bytes::copy_from_slice(message.payload);
        let may_be_refused =
            delivered.count == 0 && wants_status && !self.node.is_served(&subject, None);
        delivered.count += if may_be_refused {
            self.bridge.request(&subject, payload, headers, &excluded).await?
        } else {
            self.bridge.publish(&subject, payload, headers, &excluded).await?
        };
        Ok(delivered)
    }

    /// Sends a message to the port from which its inbox came, or else to all other ports.
    async fn mail(&self, message: &Message<'_>) -> Result<usize, Problem> {
        let origin = self.with(|hub| hub.origins.get(message.subject).cloned());
        let encoded = frame::publication(message);
        if let Some(origin) = origin
            && self.bridge.send(Some(&origin), encoded.clone()).await? > 0
        {
            return Ok(1);
        }
        Ok(self.bridge.send(None, encoded).await?)
    }

    fn patterns_of(&self, client: ClientId) -> Vec<PatternId> {
        let state = self.state.lock();
        let announced = |id| state.announced.get(&id).map(|it| it.pattern);
        state.hub.table.interests_of(client).filter_map(announced).collect()
    }

    /// Withdraws the retired interests, and returns their offers to be dropped outside the lock.
    fn withdraw(&self, state: &mut State) -> Vec<Offer> {
        while let Some(client) = state.hub.outboxes.evicted.pop() {
            state.hub.dismiss(client);
        }
        let mut offers = Vec::new();
        while let Some(id) = state.hub.table.retired.pop() {
            let Some(Announced { pattern, offer }) = state.announced.remove(&id) else {
                if !state.held.contains_key(&id) {
                    state.hub.table.forget(id);
                }
                continue;
            };
            state.revision = self.bridge.withdraw(pattern);
            state.withdrawn.push((Some(id), pattern));
            self.withdrawn.notify_one();
            offers.extend(offer);
        }
        offers
    }
}
