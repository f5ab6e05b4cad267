//! Shell: The subscribing side of the service. A task, started by the first subscription, sends
//! this node's subscriptions to the publishers.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use parking_lot::MutexGuard;
use zmesh_base::memory::Priority;
use zmesh_base::{Incarnation, NodeId, Time, watch};
use zmesh_mesh::internals::*;
use zmesh_mesh::lifecycle::Participant;
use zmesh_mesh::link::identity::LeaveReason;
use zmesh_mesh::peers::SUBSCRIBES_LABEL;
use zmesh_mesh::rights::permissions::Behalf;
use zmesh_mesh::{Event, Events, Lagged, Mesh, RequestError};
use zmesh_protocol::access::{Denied, Verb};
use zmesh_protocol::labels::LABELS_MAX;

use super::Service;
use crate::publish::OnSlow;
use crate::publish::error::{SubscribeError, names};
use crate::publish::inbox::MESSAGE_BYTES;
use crate::publish::message::{Loss, Message};
use crate::publish::screening::Screening;
use crate::publish::subscriber::{InterestUpdate, Options, PATTERNS_PER_TIMEOUT, Subscriber};
use crate::publish::wire::{
    Acknowledgement, Answer, INTEREST, Interest, PublishEnvelope, TickPosition,
};

/// How long a change of the subscriptions waits for a publisher's confirmation by default.
pub(in crate::publish) const CONFIRM_TIMEOUT: Duration = Duration::from_secs(1);
/// The number of publishers that can fill a blocking subscription within the memory budget.
const BLOCKED_FEEDS: usize = 4;

#[derive(Default)]
pub(super) struct Subscribing {
    pub(super) table: Subscriber,
    wakers: BTreeMap<u64, Waker>,
    /// The subscriptions that end when they lose their right, and whom each acts for.
    guarded: BTreeMap<u64, Option<Behalf>>,
    /// Why a subscription has ended, until its reader has been notified.
    denied: BTreeMap<u64, Denied>,
    /// When the task's timer fires.
    wakes_at: Option<Time>,
    has_stopped: bool,
    /// The value of [`SUBSCRIBES_LABEL`], or 0 for its first.
    announced_size: usize,
}

impl Subscribing {
    pub(super) fn within(message_bytes: usize) -> Self {
        Self { table: Subscriber::within(message_bytes), ..Self::default() }
    }
}

impl Service {
    /// Lowers the bytes by which publishers wait, since what they have sent is kept whatever the budget.
    pub(super) fn blocking_window(node: &Mesh, bytes: usize) -> usize {
        let budget = node.memory().limited();
        budget.map_or(bytes, |it| bytes.min(it.largest(Priority::Subscription) / BLOCKED_FEEDS))
    }

    /// Adds a subscription, and returns its id.
    pub(in crate::publish) fn subscribe(
        self: &Arc<Self>,
        node: &Mesh,
        mut options: Options,
    ) -> Result<u64, SubscribeError> {
        if let OnSlow::Block(_) = options.on_slow {
            options.bytes_max = Self::blocking_window(node, options.bytes_max);
            // Publishers count only the content, so a number has to limit the smallest messages.
            if options.messages_max == usize::MAX {
                options.messages_max = options.bytes_max / MESSAGE_BYTES + 1;
            }
        }
        // Without this label, publishers that join later may publish before they know the
        // subscriptions.
        let labels = node.labels();
        if labels.len() < LABELS_MAX && !labels.contains_key(SUBSCRIBES_LABEL) {
            node.set_system_label(SUBSCRIBES_LABEL, Some("1".to_owned()));
        }
        let mut subscribing = self.subscribing.lock();
        if subscribing.table.has_left_groups() && !options.group.is_empty() {
            return Err(SubscribeError::Stopped);
        }
        let id = subscribing.table.subscribe(options).ok_or(SubscribeError::TooMany)?;
        subscribing.table.charge(id, node.memory().limited());
        drop(subscribing);
        if !self.has_task.swap(true, Ordering::AcqRel) {
            node.spawn_task(SubscribingTask(Arc::clone(self)).run(
                node.bare(),
                node.events(),
                node.rights_changes(),
            ));
        }
        Ok(id)
    }

    /// Makes a subscription end as soon as `node` may not have one of its patterns. The caller
    /// checks each pattern after it has added it, so that no change of the policy falls in between.
    pub(in crate::publish) fn guard(&self, node: &Mesh, subscription: u64) {
        self.subscribing.lock().guarded.insert(subscription, node.acts_for().cloned());
    }

    /// Ends the subscriptions that have lost their right.
    fn end_denied(&self, node: &Mesh) {
        let own = node.own_rights();
        if own.is_pending() {
            // The publishers check them meanwhile.
            return;
        }
        let mut subscribing = self.subscribing.lock();
        let Subscribing { table, guarded, denied, .. } = &mut *subscribing;
        let mut ended = Vec::new();
        guarded.retain(|id, behalf| {
            let rights = own.of(behalf.as_ref());
            let checked = table.patterns(*id).try_for_each(|it| rights.check(Verb::Subscribe, it));
            let Err(denial) = checked else { return true };
            node.guard().denied(&denial);
            table.unsubscribe(*id);
            denied.insert(*id, denial);
            ended.push(*id);
            false
        });
        self.release(subscribing, &ended);
    }

    /// Adds a pattern to a subscription, and returns its id.
    pub(in crate::publish) fn add(
        &self,
        subscription: u64,
        pattern: &str,
        prefix: &str,
    ) -> Result<u64, SubscribeError> {
        let Subscribing { table, guarded, .. } = &mut *self.subscribing.lock();
        self.work.notify_one();
        if table.is_withdrawn(subscription) || !guarded.contains_key(&subscription) {
            Err(SubscribeError::Stopped)
        } else {
            table.add(subscription, pattern, prefix, None).ok_or(SubscribeError::TooMany)
        }
    }

    /// Sends new patterns to the publishers, and waits for those that respond within `timeout`.
    pub(in crate::publish) async fn establish(
        self: &Arc<Self>,
        node: &Mesh,
        ids: &[u64],
        timeout: Duration,
    ) -> Result<(), SubscribeError> {
        let Some(&id) = ids.iter().max() else { return Ok(()) };
        if !timeout.is_zero() {
            node.routes_learned().await;
        }
        self.register(node, id, timeout).await;
        if node.is_stopped() {
            return Err(SubscribeError::Stopped);
        }
        let table = &mut self.subscribing.lock().table;
        ids.iter().for_each(|id| table.establish(self.clock.now(), *id));
        let nodes: Vec<NodeId> = table.unaware(id).map(|(node, _)| node.clone()).collect();
        if !nodes.is_empty() {
            let reason = table.unaware(id).find_map(|(_, reason)| reason).unwrap_or("no response");
            tracing::warn!(
                nodes = names(&nodes),
                reason,
                "subscribed without confirmation: these nodes send nothing until they respond"
            );
        }
        Ok(())
    }

    /// Sends the subscriptions to the publishers, and waits until those have
    /// [confirmed](Self::confirmed) a revision.
    pub(super) async fn register(self: &Arc<Self>, node: &Mesh, revision: u64, timeout: Duration) {
        // A node that has just begun to publish must be known here, or else know of this one.
        let is_known = self.is_known_to_relays.load(Ordering::Acquire);
        let caught_up = (!is_known).then(|| node.catch_up_with_relays()).flatten();
        self.send_updates(node);
        if let Some(caught_up) = caught_up
            && tokio::time::timeout(timeout, caught_up).await.is_ok()
        {
            self.is_known_to_relays.store(true, Ordering::Release);
            self.send_updates(node);
        }
        self.confirmed(revision, timeout).await;
    }

    /// Waits until each linked publisher has confirmed a revision or been silent for `timeout`.
    pub(super) async fn confirmed(&self, revision: u64, timeout: Duration) {
        let began = self.clock.now();
        self.wait_for(|table| {
            let until = table.awaited_until(revision, began, timeout)?;
            Some(until.saturating_since(self.clock.now())).filter(|left| !left.is_zero())
        })
        .await;
    }

    /// Waits until `time_left` returns `None` or the node stops. It is called again after any
    /// progress, and after the time that it returned.
    pub(super) async fn wait_for(&self, time_left: impl Fn(&Subscriber) -> Option<Duration>) {
        loop {
            let mut progressed = std::pin::pin!(self.progressed.notified());
            // Register before checking, so that no notification is missed.
            progressed.as_mut().enable();
            let left = {
                let subscribing = self.subscribing.lock();
                time_left(&subscribing.table).filter(|_| !subscribing.has_stopped)
            };
            let Some(left) = left else { return };
            drop(tokio::time::timeout(left, progressed).await);
        }
    }

    pub(in crate::publish) fn remove(&self, subscription: u64, ids: &[u64]) {
        // This node's own messages so far are still delivered.
        self.send_batch();
        self.subscribing.lock().table.remove(subscription, ids);
        self.work.notify_one();
    }

    pub(in crate::publish) fn unsubscribe(&self, subscription: u64) {
        let mut subscribing = self.subscribing.lock();
        subscribing.table.unsubscribe(subscription);
        subscribing.wakers.remove(&subscription);
        subscribing.guarded.remove(&subscription);
        subscribing.denied.remove(&subscription);
        drop(subscribing);
        self.work.notify_one();
        self.progressed.notify_waiters();
    }

    /// The linked publishers that have not confirmed all patterns of a subscription.
    pub(in crate::publish) fn unconfirmed(&self, subscription: u64) -> Vec<NodeId> {
        let table = &self.subscribing.lock().table;
        let unaware = table.unaware(table.newest(subscription).unwrap_or(0));
        unaware.map(|(node, _)| node.clone()).collect()
    }

    /// The next message or loss of a subscription; `None` when it has ended.
    pub(in crate::publish) fn poll(
        &self,
        cx: &Context<'_>,
        id: u64,
    ) -> Poll<Option<Result<Message, Loss>>> {
        let (mut subscribing, taken) = self.take_next(id);
        if taken.is_none() && !subscribing.has_stopped && !subscribing.table.has_ended(id) {
            subscribing.wakers.insert(id, cx.waker().clone());
            return Poll::Pending;
        }
        let taken = taken.or_else(|| Some(Err(Loss::Denied(subscribing.denied.remove(&id)?))));
        self.unlock(subscribing);
        Poll::Ready(taken)
    }

    /// Takes the next message or loss of a subscription, and leaves the state locked. What this
    /// node has published counts as queued.
    #[inline(always)]
    pub(super) fn take_next(
        &self,
        id: u64,
    ) -> (MutexGuard<'_, Subscribing>, Option<Result<Message, Loss>>) {
        self.send_own_batch();
        let mut subscribing = self.subscribing.lock();
        let taken = subscribing.table.take(|| self.clock.now(), id);
        (subscribing, taken)
    }

    /// Delivers received messages, or the losses of a notice, to the local subscriptions.
    pub(in crate::publish) fn receive(
        &self,
        from: &NodeId,
        envelope: PublishEnvelope,
        screening: &Screening,
    ) {
        let mut subscribing = self.subscribing.lock();
        let taken = subscribing.table.receive(self.clock.now(), from, envelope, screening);
        self.release(subscribing, &taken);
    }

    /// Handles the last tick of a node that stops, which ends its messages and its subscriptions.
    pub(in crate::publish) fn finished(&self, from: &NodeId, envelope: PublishEnvelope) {
        self.sealed(&mut self.publishing.lock()).stopped(from, envelope.origin);
        self.changed.notify_waiters();
        let mut subscribing = self.subscribing.lock();
        let woken = subscribing.table.finished(self.clock.now(), from, envelope);
        self.release(subscribing, &woken);
    }

    /// The reply to a publisher that asks what has arrived of its ticks up to `sent`.
    pub(in crate::publish) fn acknowledge(
        &self,
        node: &Mesh,
        from: &NodeId,
        origin: Incarnation,
        sent: TickPosition,
    ) -> Acknowledgement {
        let bytes_max = Some(node.system_bytes_max() as u64);
        let reply = self.subscribing.lock().table.acknowledge(from, origin, sent);
        Acknowledgement { bytes_max, ..reply }
    }

    /// Unlocks the state, and wakes these subscriptions' readers and whoever else has work.
    pub(super) fn release(&self, mut subscribing: MutexGuard<'_, Subscribing>, woken: &[u64]) {
        let wakers: Vec<Waker> =
            woken.iter().filter_map(|id| subscribing.wakers.remove(id)).collect();
        self.unlock(subscribing);
        wakers.into_iter().for_each(Waker::wake);
    }

    /// Unlocks the state, and wakes the task and a drain if they have work.
    fn unlock(&self, subscribing: MutexGuard<'_, Subscribing>) {
        let is_due = subscribing.table.is_due_before(subscribing.wakes_at);
        let is_draining = subscribing.table.has_left_groups();
        drop(subscribing);
        if is_due {
            self.work.notify_one();
        }
        if is_draining {
            self.progressed.notify_waiters();
        }
    }

    /// Sends the due interest updates to publishers, and returns the next wake-up time.
    pub(in crate::publish) fn send_updates(self: &Arc<Self>, node: &Mesh) -> Option<Time> {
        let now = self.clock.now();
        let mut publishing = self.publishing.lock();
        self.refresh(node, now, &mut publishing);
        let links = Arc::clone(&publishing.links);
        // Locking first keeps a concurrent call from applying newer links before these.
        let mut subscribing = self.subscribing.lock();
        drop(publishing);
        subscribing.table.linked(now, &links.nodes);
        subscribing.table.report_vanished(now);
        // Each change of the label is sent on every link, so it only doubles.
        let size =
            (subscribing.table.pattern_count() / PATTERNS_PER_TIMEOUT + 1).next_power_of_two();
        let is_new_size = std::mem::replace(&mut subscribing.announced_size, size).max(1) != size;
        drop(subscribing);
        if is_new_size && node.labels().contains_key(SUBSCRIBES_LABEL) {
            node.set_system_label(SUBSCRIBES_LABEL, Some(size.to_string()));
        }
        loop {
            let update = self.subscribing.lock().table.poll_update(now);
            let Some(update) = update else { break };
            if update.node == self.own {
                // Its own messages cannot be lost in transit, so the node need not keep them.
                let interest = Interest { supports_bursts: false, ..update.interest.clone() };
                let answer = self.apply(node, &self.own, interest);
                self.take_answer(&update, answer.map_err(|error| error.message));
                continue;
            }
            let announced = links.announced.get(&update.node).cloned();
            let request =
                node.itself().system_request(&update.node, INTEREST, update.interest.encode());
            let response = request.provided(announced).timeout(update.timeout).into_future();
            let service = Arc::clone(self);
            node.spawn_task(async move {
                let answer = response.await.map_err(|error: RequestError| error.to_string());
                let malformed = |_| "malformed response".to_owned();
                let answer = answer.and_then(|bytes| Answer::decode(bytes).map_err(malformed));
                service.take_answer(&update, answer);
            });
        }
        let mut subscribing = self.subscribing.lock();
        let wakes_at = subscribing.table.poll_timeout();
        let woken = subscribing.table.take_woken();
        subscribing.wakes_at = wakes_at;
        self.release(subscribing, &woken);
        self.progressed.notify_waiters();
        wakes_at
    }

    /// Records a response. The task then wakes the readers and waiters that it concerns.
    fn take_answer(&self, update: &InterestUpdate, answer: Result<Answer, String>) {
        self.subscribing.lock().table.answered(self.clock.now(), &self.own, update, answer);
        self.work.notify_one();
    }

    fn take_event(&self, event: Result<Event, Lagged>) {
        let table = &mut self.subscribing.lock().table;
        let Ok(event) = &event else { return table.joined(None) };
        if let Event::PeerJoined { peer, .. } = event {
            table.joined(Some(&peer.node));
        } else if let Event::NodeReachable { node, .. } = event {
            table.joined(Some(node));
        } else if let Event::PeerLeft { peer, incarnation, reason: LeaveReason::Goodbye, .. } =
            event
        {
            table.said_goodbye(peer, *incarnation);
        }
    }
}

/// The background task. Dropping it ends the subscriptions, also if the runtime ends first.
struct SubscribingTask(Arc<Service>);

impl SubscribingTask {
    async fn run(self, node: Mesh, mut events: Events, mut rights: watch::Receiver<()>) {
        let service = &self.0;
        loop {
            let wakes_at = service.send_updates(&node);
            let sleep = async {
                match wakes_at {
                    Some(at) => tokio::time::sleep_until(service.clock.instant(at)).await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                biased;
                changed = rights.changed() => match changed {
                    Ok(()) => service.end_denied(&node),
                    Err(_closed) => return,
                },
                is_running = events.take_all(|event| service.take_event(event)) => {
                    if !is_running {
                        return;
                    }
                }
                () = service.work.notified() => {}
                () = sleep => {}
            }
        }
    }
}

impl Drop for SubscribingTask {
    fn drop(&mut self) {
        let mut subscribing = self.0.subscribing.lock();
        subscribing.has_stopped = true;
        let readers: Vec<u64> = subscribing.wakers.keys().copied().collect();
        self.0.release(subscribing, &readers);
        self.0.progressed.notify_waiters();
    }
}
