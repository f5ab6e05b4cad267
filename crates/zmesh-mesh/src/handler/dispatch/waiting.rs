//! Shell: Messages that wait in a handler queue, and handlers that are pending.
//!
//! Whoever holds a slot of a queue passes it from one piece of [work](Work) to the next, until no
//! message waits.

use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::ready;
use std::time::Duration;

use zmesh_base::error::ErrorCode;
use zmesh_base::future::boxed;
use zmesh_base::{NodeId, RequestId, Time};

use super::dropped_ticks::Drops;
use super::job::{Callee, HandlerJob, Progress, RunningHandler};
use super::replies::{finish, reply};
use crate::error::HandlerError;
use crate::handler::queue::{HandlerQueue, Held, Pushed, QueuedMessage};
use crate::handler::registry::{Order, SHARED_QUEUE};
use crate::handler::unfinished::{BatchHold, Hold};
use crate::message::ReplyTo;
use crate::shared::Shared;
use crate::shared::blocked_worker::{self, Requeue};

/// How long handlers that complete immediately may keep the driver of their thread from running.
pub(super) const BUSY_MAX: Duration = Duration::from_millis(50);
/// Time between two checks of a queue that holds messages of different subjects.
const WATCH_INTERVAL: Duration = Duration::from_millis(250);
/// Time between two warnings about the queue of one peer.
const WARNING_INTERVAL: Duration = Duration::from_secs(10);

pub(super) type Queue = HandlerQueue<QueuedJob>;
/// Identifies a queue by its number and, for per-peer queues, by peer.
pub(super) type QueueId = (u64, Option<NodeId>);

/// A message that waits for its handler. The order of the fields is their drop order.
pub(super) struct QueuedJob {
    pub(super) job: HandlerJob,
    /// `None` while a runner's own limit covers the payload.
    pub(super) held: Option<Held>,
    pub(super) claim: Arc<Claim>,
}

/// What the messages of a batch share, and a message in a queue has for itself.
pub(super) struct Claim {
    pub(super) callee: Callee,
    pub(super) tracking: Tracking,
}

/// Keeps a drain waiting, and remembers a cancellation.
pub(super) enum Tracking {
    Batch(BatchHold),
    Own { _hold: Hold },
}

impl QueuedJob {
    /// Accounts for a message whose handler does not start immediately.
    pub(super) fn new(shared: &Shared, callee: &Callee, job: HandlerJob) -> Self {
        let peer = &job.call.peer;
        let _hold = shared.unfinished.hold(peer.origin.route, peer.request, job.is_system());
        let claim = Arc::new(Claim { callee: callee.clone(), tracking: Tracking::Own { _hold } });
        Self { held: Some(shared.payloads.hold(job.held_bytes())), claim, job }
    }

    /// Takes a message out of its batch, which must not be kept for it.
    pub(super) fn alone(self, shared: &Shared) -> Self {
        match self.claim.tracking {
            Tracking::Batch(_) => Self::new(shared, &self.claim.callee, self.job),
            Tracking::Own { .. } => self,
        }
    }
}

/// A handler that has started and is pending.
pub(super) struct StartedHandler {
    future: RunningHandler,
    reply_to: ReplyTo,
    held: Held,
    hold: Hold,
}

impl StartedHandler {
    /// Accounts for the handler of a message with a payload of `bytes`.
    pub(super) fn new(
        shared: &Shared,
        future: RunningHandler,
        reply_to: ReplyTo,
        bytes: usize,
    ) -> Self {
        let is_system = !reply_to.is_paced;
        // A system handler that supports cancellation has registered for it during the first poll.
        let request = if is_system { RequestId::NONE } else { reply_to.request };
        let hold = shared.unfinished.hold(reply_to.route, request, is_system);
        Self { future, reply_to, held: shared.payloads.hold(bytes), hold }
    }

    /// Drives the handler to completion and replies. Returns the message that gets its slot.
    /// `may_block` is set for application handlers on a multi-thread runtime.
    pub(super) async fn complete(
        self,
        shared: &Shared,
        queue: &Queue,
        may_block: bool,
    ) -> Option<QueuedJob> {
        let Self { mut future, reply_to, held, hold } = self;
        let mut requeue = Requeue::default();
        let polled = poll_fn(|cx| {
            if may_block {
                ready!(requeue.poll(cx));
                blocked_worker::in_handler(|| future.poll(shared, cx))
            } else {
                future.poll(shared, cx)
            }
        });
        let outcome = polled.await;
        drop(future);
        drop(held);
        // Free the slot before the caller gets its reply and can send the next request.
        let waiting = queue.pop();
        finish(shared, reply_to, outcome);
        drop(hold);
        waiting
    }
}

/// The work that is left for the holder of a slot.
pub(super) enum Work {
    /// A handler that has to wait.
    Pending(StartedHandler),
    /// A message whose handler has not started.
    Waiting(QueuedJob),
}

/// Does the work of a slot, until no message waits for it.
pub(super) async fn run_queue(shared: Arc<Shared>, queue: Arc<Queue>, first: Work) {
    let mut next = Some(first);
    let mut yielded = shared.clock.now();
    while let Some(work) = next {
        next = match work {
            Work::Pending(started) => {
                started.complete(&shared, &queue, false).await.map(Work::Waiting)
            }
            Work::Waiting(message) => {
                // A long queue of handlers that complete immediately must not monopolize the
                // runtime.
                tokio::task::consume_budget().await;
                if shared.clock.now() - yielded > BUSY_MAX {
                    tokio::task::yield_now().await;
                    yielded = shared.clock.now();
                }
                start(&shared, &queue, message)
            }
        };
    }
}

fn start(shared: &Arc<Shared>, queue: &Arc<Queue>, message: QueuedJob) -> Option<Work> {
    let now = shared.clock.now();
    if !may_start(shared, &message.job, now) {
        put_aside(shared, queue, message, now);
        return queue.pop().map(Work::Waiting);
    }
    let QueuedJob { job, held, claim } = message;
    let reply_to = job.reply_to();
    let bytes = job.held_bytes();
    match job.start(&claim.callee, shared, Some(now)) {
        Progress::Pending(future) => {
            Some(Work::Pending(StartedHandler::new(shared, future, reply_to, bytes)))
        }
        Progress::Done(outcome, _) => {
            drop(held);
            // Free the slot before the caller gets its reply and can send the next request.
            let waiting = queue.pop();
            finish(shared, reply_to, outcome);
            waiting.map(Work::Waiting)
        }
    }
}

/// Whether a message that has waited is neither expired, nor cancelled, nor held back.
#[inline]
pub(super) fn may_start(shared: &Shared, job: &HandlerJob, now: Time) -> bool {
    !is_expired(job, now) && !is_cancelled(shared, job) && !is_held_back(shared, job)
}

/// Disposes of a message that may not start. The caller still has to give up the slot.
#[cold]
pub(super) fn put_aside(shared: &Arc<Shared>, queue: &Arc<Queue>, message: QueuedJob, now: Time) {
    let is_cancelled = is_cancelled(shared, &message.job);
    if !is_cancelled && !is_expired(&message.job, now) {
        return pause(shared, queue, message.alone(shared));
    }
    shared.with(|core, _| core.counters_mut().expired += 1);
    if !is_cancelled {
        let reason = "the deadline passed before the handler was started";
        finish(shared, message.job.reply_to(), Err(HandlerError::new(ErrorCode::Expired, reason)));
    }
}

#[inline]
fn is_expired(job: &HandlerJob, now: Time) -> bool {
    job.call.peer.deadline.is_some_and(|deadline| deadline <= now)
}

#[inline]
fn is_cancelled(shared: &Shared, job: &HandlerJob) -> bool {
    !job.is_tick()
        && shared.unfinished.is_cancelled(job.call.peer.origin.route, job.call.peer.request)
}

/// Whether a request has to wait because replies to its sender wait for their link. It then stays
/// in its queue, and leaves the slots to other peers.
#[inline]
pub(super) fn is_held_back(shared: &Shared, job: &HandlerJob) -> bool {
    shared.holds_replies.load(Ordering::Relaxed)
        && !job.is_tick()
        && !job.is_system()
        && shared.read(|core| core.holds_replies_for(job.call.peer.origin.route))
}

/// Puts a message back, and pauses its sender. The caller still has to give up the slot.
#[cold]
pub(super) fn pause(shared: &Arc<Shared>, queue: &Arc<Queue>, message: QueuedJob) {
    let peer = message.job.call.peer.origin.node.clone();
    let route = message.job.call.peer.origin.route;
    if !queue.pause(&peer, message) {
        return;
    }
    let shared = Arc::clone(shared);
    let queue = Arc::clone(queue);
    tokio::spawn(boxed(async move {
        shared.until(|core, _| (!core.holds_replies_for(route)).then_some(())).await;
        for message in queue.resume(&peer) {
            let work = Work::Waiting(message);
            tokio::spawn(run_queue(Arc::clone(&shared), Arc::clone(&queue), work));
        }
    }));
}

/// Queues messages for busy handlers, and rejects those that do not fit.
#[derive(Clone)]
pub(super) struct BusyQueues {
    pub(super) shared: Arc<Shared>,
    drops: Arc<Drops>,
}

impl BusyQueues {
    pub(super) fn new(shared: Arc<Shared>) -> Self {
        Self { shared, drops: Arc::default() }
    }

    /// Queues a message, which may evict others. Returns it if it got a slot in the meantime.
    pub(super) fn push(
        &self,
        order: Order,
        queue: &Arc<Queue>,
        message: QueuedJob,
    ) -> Option<QueuedJob> {
        let mut message = message.alone(&self.shared);
        message.job.guard_receipt(&self.shared);
        let job = &message.job;
        let peer = job.call.peer.origin.node.clone();
        let subject = job.call.peer.subject.clone();
        let is_watched = order.queue == SHARED_QUEUE && !job.is_system();
        let waiting = QueuedMessage {
            subject: subject.clone(),
            bytes: job.call.payload.len(),
            since: self.shared.clock.now(),
            is_flow_controlled: job.receipt.is_some(),
            job: message,
        };
        match queue.push(&peer, waiting) {
            Pushed::Entered(message) => return Some(message),
            Pushed::Kept => {
                if is_watched && queue.wants_watch(&subject) {
                    tokio::spawn(watch_queue(Arc::clone(&self.shared), Arc::clone(queue), peer));
                }
            }
            Pushed::Replaced(older) => self.refuse(&older.job),
            Pushed::Dropped(dropped) => {
                for message in dropped {
                    self.busy(message.job);
                }
            }
        }
        None
    }

    /// Rejects a message because its handler's queue is full.
    #[cold]
    pub(super) fn busy(&self, mut job: HandlerJob) {
        job.guard_receipt(&self.shared);
        if let Some(receipt) = &job.receipt {
            receipt.refuse();
        }
        self.refuse(&job);
        if job.is_tick() && !job.is_system() {
            let peer = &job.call.peer;
            self.drops.note(&self.shared, &peer.origin.node, &peer.subject);
        }
    }

    fn refuse(&self, job: &HandlerJob) {
        self.shared.with(|core, now| {
            core.counters_mut().handlers_busy += 1;
            if !job.is_tick() {
                let error = HandlerError::new(ErrorCode::Busy, "the handler queue is full");
                reply(core, now, job.reply_to(), Err(error));
            }
        });
    }
}

/// Warns while messages of one peer are blocked by a handler of another subject.
async fn watch_queue(shared: Arc<Shared>, queue: Arc<Queue>, peer: NodeId) {
    while queue.is_watched() {
        tokio::time::sleep(WATCH_INTERVAL).await;
        if let Some((waiting, running)) = queue.held_up(shared.clock.now()) {
            tracing::warn!(
                %peer, %waiting, %running,
                "messages are blocked by the handler of another subject: register requests with Node::serve, \
                 which handles them concurrently, and ticks with Node::on(..).ordered()"
            );
            tokio::time::sleep(WARNING_INTERVAL).await;
        }
    }
}
