//! Shell: Dispatches messages to handlers, as their [queues](super::queue) permit.
//!
//! A handler's future is polled once when its message arrives, and becomes a task only if it has to
//! wait. Most handlers complete immediately, and so need no task. A handler that panics fails only
//! its own request. On a multi-thread runtime, the first poll of an application handler happens in
//! a [runner] and not in the driver.

mod addressed;
mod backpressure;
mod dropped_ticks;
mod handoff;
mod job;
mod runner;

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use bytes::Bytes;
use zmesh_base::error::ErrorCode;
use zmesh_base::{NodeId, RequestId, Time};
use zmesh_protocol::access::{self, Policy};
use zmesh_protocol::pattern::Verb;
use zmesh_protocol::payload::Format;
use zmesh_protocol::subject::Subject;

use self::dropped_ticks::{DROPPED_SUBJECT, Drops};
use self::handoff::Handoff;
use self::job::{HandlerJob, RunningHandler, TickAck, finish, reply};
use super::queue::{HandlerQueue, Held, Limits, Payloads, Pushed, QueuedMessage};
use super::registry::{Handler, Order, SHARED_QUEUE};
use super::shortcut::{self, Finish};
use super::unfinished::Hold;
use super::{Call, Middleware, Outcome};
use crate::core::Core;
use crate::error::HandlerError;
use crate::link::send_queue::QueueLimits;
use crate::mesh::Mesh;
use crate::message::flow_control::FLOW_CONTROL_SUBJECT;
use crate::message::{CALL_SUBJECT, CANCEL_SUBJECT, FLOW_CONTROL_PREFIX, Inbound, ReplyTo};
use crate::rights::permissions::Principal;
use crate::rights::permissions::cache::{CacheSlot, CheckCache};
use crate::shared::blocked_worker::{self, Requeue};
use crate::shared::{Shared, Ticket};
use crate::trace::Span;

/// Time between two checks of a queue that holds messages of different subjects.
const WATCH_INTERVAL: Duration = Duration::from_millis(250);
/// Time between two warnings about the queue of one peer.
const WARNING_INTERVAL: Duration = Duration::from_secs(10);

/// A larger reply does not wait for the end of the turn, so that it can hold back the next request.
const BATCHED_BYTES_MAX: usize = 16 << 10;

/// A message that waits for its handler. The order of the fields is their drop order.
struct QueuedJob {
    job: HandlerJob,
    held: Held,
    hold: Hold,
}

impl QueuedJob {
    /// Accounts for a message whose handler does not start immediately.
    #[inline(always)]
    fn new(shared: &Shared, payloads: &Payloads, job: HandlerJob) -> Self {
        let ReplyTo { route, request, .. } = job.reply_to;
        let hold = shared.unfinished.hold(route, request, job.is_system());
        Self { held: payloads.hold(job.held_bytes()), hold, job }
    }
}

/// A handler that has started and is pending.
struct StartedHandler {
    future: RunningHandler,
    reply_to: ReplyTo,
    held: Held,
    hold: Hold,
}

/// Identifies a queue by its number and, for per-peer queues, by peer.
type QueueId = (u64, Option<NodeId>);

/// A queue with its id.
type QueueWithId = (QueueId, Arc<HandlerQueue<QueuedJob>>);

/// Routes incoming messages to handlers and collects their outcomes.
pub(crate) struct Dispatcher {
    shared: Arc<Shared>,
    /// The weak handle that handlers get.
    node: Mesh,
    finish: Finish,
    /// The policy for the handlers that serve on behalf of others.
    pub(crate) policy: Arc<Policy>,
    queues: BTreeMap<QueueId, Arc<HandlerQueue<QueuedJob>>>,
    /// The queue that was used last. The next message probably uses it too, which saves a lookup.
    recent: Option<QueueWithId>,
    payloads: Payloads,
    payload_bytes_max: usize,
    backlog: BusyQueues,
    /// Set on a multi-thread runtime, where application messages go through runners.
    handoff: Option<Handoff>,
    /// Outcomes of handlers that completed immediately, not yet passed to the core.
    outcomes: Vec<(ReplyTo, Outcome)>,
    /// The subjects that senders were found to have the right to call.
    allowed: CheckCache<Principal>,
    /// Reused for the handlers of one message.
    found: Vec<Handler>,
    /// When the last request handler of this turn finished. Reused as the next handler's start time
    /// to save a clock read.
    ended: Option<Time>,
}

impl Dispatcher {
    pub(crate) fn new(node: Mesh, limits: QueueLimits, has_workers: bool) -> Self {
        let shared = Arc::clone(&node.handle.shared);
        let of_node = Arc::clone(&shared);
        let backlog = BusyQueues { shared: Arc::clone(&shared), drops: Arc::default() };
        Self {
            handoff: has_workers.then(|| Handoff::new(backlog.clone(), limits.total_bytes_max)),
            backlog,
            shared,
            payload_bytes_max: node.payload_bytes_max(),
            node,
            finish: Arc::new(move |to, outcome| finish(&of_node, to, outcome)),
            policy: Arc::default(),
            queues: BTreeMap::new(),
            recent: None,
            payloads: Payloads::new(limits),
            outcomes: Vec::new(),
            allowed: CheckCache::default(),
            found: Vec::new(),
            ended: None,
        }
    }

    /// False if the runners have to catch up before more messages are delivered.
    #[inline]
    pub(crate) fn has_capacity(&self) -> bool {
        self.handoff.as_ref().is_none_or(Handoff::has_capacity)
    }

    /// Ready when the dispatcher [has capacity](Self::has_capacity).
    pub(crate) fn poll_capacity(&self, cx: &Context<'_>) -> Poll<()> {
        self.handoff.as_ref().map_or(Poll::Ready(()), |handoff| handoff.poll_capacity(cx))
    }

    /// Passes the messages that were delivered in this turn to their runners.
    pub(crate) fn hand_off(&mut self) {
        if let Some(handoff) = &mut self.handoff {
            handoff.flush();
        }
    }

    /// Runs the handlers of one message.
    pub(crate) fn deliver(&mut self, mut delivery: Inbound) {
        let reply_to = delivery.reply_to();
        let mut verb = match delivery.request {
            RequestId::NONE => Verb::Tick,
            _ => Verb::Request,
        };
        let mut receipt = None;
        if delivery.subject.is_system() {
            if self.handle_control(&delivery) {
                return;
            }
            if verb == Verb::Request && delivery.subject.as_bytes() == CALL_SUBJECT.as_bytes() {
                return self.deliver_addressed(delivery);
            }
            if let Some(subject) = flow_controlled_subject(&delivery) {
                let shared = Arc::clone(&self.shared);
                let dropped = AtomicBool::new(false);
                receipt = Some(Arc::new(TickAck { shared, reply_to, dropped }));
                delivery.subject = subject;
                delivery.request = RequestId::NONE;
                verb = Verb::Tick;
                delivery.deadline = None;
            }
        } else if verb == Verb::Request && self.shared.refuses(&delivery.peer) {
            return self.outcomes.push((reply_to, Err(HandlerError::draining())));
        }
        let reply_to = delivery.reply_to();
        // Before the lookup, so that the error does not reveal which subjects are served.
        if !delivery.subject.is_system()
            && let Err(error) = self.admit(&delivery.sender, &delivery.subject)
        {
            if reply_to.request != RequestId::NONE {
                self.outcomes.push((reply_to, Err(error)));
            }
            return;
        }
        let middleware = self.find(verb, delivery.subject.as_str());
        if self.found.iter().any(|handler| handler.needs > delivery.sender.role()) {
            self.found.clear();
            return self.forbidden(reply_to, &delivery);
        }
        // The last handler, usually the only one, gets the message itself. The others get clones.
        let Some(last) = self.found.pop() else {
            return self.unhandled(reply_to, delivery.subject.as_str());
        };
        if let Some(shortcut) = &last.shortcut
            && !Span::is_wanted(&delivery.headers)
            && shortcut::offer(shortcut, &self.finish, &delivery)
        {
            return;
        }
        let deadline = delivery.deadline;
        let call = Call::new(&self.node, verb, delivery);
        while !self.found.is_empty() {
            let Handler { call: handler, order, .. } = self.found.remove(0);
            let call = call.clone();
            let middleware = middleware.clone();
            let receipt = receipt.clone();
            self.submit(
                order,
                HandlerJob { handler, call, middleware, reply_to, deadline, receipt },
            );
        }
        let handler = last.call;
        self.submit(
            last.order,
            HandlerJob { handler, call, middleware, reply_to, deadline, receipt },
        );
    }

    /// Answers a forwarded request with the outcome from the remote node.
    pub(crate) fn answer_forwarded(&mut self, to: ReplyTo, outcome: Outcome) {
        self.outcomes.push((to, outcome));
    }

    /// Handles cancellations, drop reports and flow-control probes. Returns false for any other
    /// message.
    fn handle_control(&mut self, delivery: &Inbound) -> bool {
        match delivery.subject.as_str() {
            CANCEL_SUBJECT => {
                if let Ok(id) = <[u8; 8]>::try_from(&delivery.payload[..]) {
                    let request = RequestId(u64::from_le_bytes(id));
                    self.shared.unfinished.cancel(delivery.route, request);
                }
            }
            DROPPED_SUBJECT => {
                if let Some(event) =
                    dropped_ticks::decode_report(delivery.peer.clone(), &delivery.payload)
                {
                    drop(self.shared.events.send(event));
                }
            }
            FLOW_CONTROL_SUBJECT if delivery.request != RequestId::NONE => {
                self.outcomes.push((delivery.reply_to(), Ok((Format::Raw, Bytes::new()))));
            }
            _ => return false,
        }
        true
    }

    /// Checks that a sender may call a subject, and charges its rate quota.
    #[inline]
    fn admit(&mut self, sender: &Principal, subject: &Subject) -> Result<(), HandlerError> {
        let guard = &self.shared.guard;
        let rights = sender.rights();
        let subject = subject.as_bytes();
        let charge = || Ok(guard.charge(rights, &[(access::Verb::Call, subject)])?);
        if rights.is_unrestricted() {
            return charge();
        }
        let slot = CacheSlot::of(&sender.address().to_le_bytes(), subject);
        if self.allowed.contains(slot, subject, |cached| cached.address() == sender.address()) {
            return charge();
        }
        guard.admit(rights, access::Verb::Call, subject)?;
        self.allowed.insert(slot, subject).clone_from(sender);
        Ok(())
    }

    /// Whether a handler that serves on behalf of others still may.
    #[inline]
    fn may_serve(&self, handler: &Handler, subject: &str) -> bool {
        let Some(behalf) = &handler.behalf else { return true };
        let checked = behalf.rights(&self.policy).check(access::Verb::Serve, subject);
        if let Err(denied) = &checked {
            self.shared.guard.denied(denied);
        }
        checked.is_ok()
    }

    /// Puts the handlers for a message into `found`, and returns their middleware.
    fn find(&mut self, verb: Verb, subject: &str) -> Option<Arc<[Arc<dyn Middleware>]>> {
        let registry = self.shared.registry.read();
        // Application middleware must not delay or reorder system handlers.
        let (table, middleware) = if subject.starts_with('_') {
            (&registry.system, None)
        } else {
            (&registry.handlers, Some(&registry.middleware))
        };
        let mut found = std::mem::take(&mut self.found);
        debug_assert!(found.is_empty(), "the previous message has used up its handlers");
        match verb {
            Verb::Request => {
                if let Some((_, handler)) = table.request_handler(subject) {
                    found.push(handler.clone());
                }
            }
            Verb::Tick => {
                for (_, handler) in table.tick_handlers(subject) {
                    found.push(handler.clone());
                }
            }
        }
        found.retain(|handler| self.may_serve(handler, subject));
        self.found = found;
        middleware.filter(|all| !all.is_empty()).cloned()
    }

    fn unhandled(&mut self, reply_to: ReplyTo, subject: &str) {
        if reply_to.request == RequestId::NONE {
            self.shared.with(|core, _| core.counters_mut().unhandled_ticks += 1);
            return;
        }
        let error = HandlerError::new(ErrorCode::NoHandler, format!("no handler for {subject}"));
        self.outcomes.push((reply_to, Err(error)));
    }

    fn forbidden(&mut self, reply_to: ReplyTo, delivery: &Inbound) {
        let Inbound { peer, sender, subject, .. } = delivery;
        let role = sender.role();
        let subject = subject.as_str();
        tracing::debug!(%peer, %role, subject, "refused a message that the sender's role does not permit");
        self.shared.with(|core, _| core.counters_mut().reject("role"));
        if reply_to.request != RequestId::NONE {
            let message = format!("a key with the role {role} may not call {subject}");
            self.outcomes.push((reply_to, Err(HandlerError::refused(message))));
        }
    }

    // Inlined because `HandlerJob` is large, and each call would copy it.
    #[inline(always)]
    fn submit(&mut self, order: Order, job: HandlerJob) {
        let bytes = job.held_bytes();
        if !self.payloads.has_capacity(bytes) || self.payloads.has_too_many() && !job.is_system() {
            return self.backlog.busy(&job);
        }
        let (id, queue) = self.queue(order, &job.call.peer.node);
        // Runners keep the application's handlers from blocking the driver. Ours need none.
        if let Some(handoff) = &mut self.handoff
            && !job.is_system()
        {
            handoff.push(order, &id, &queue, QueuedJob::new(&self.shared, &self.payloads, job));
        } else if queue.enter() {
            self.start(order, &queue, job);
        } else {
            self.wait(order, &queue, job);
        }
        self.recent = Some((id, queue));
    }

    /// Starts the handler of a message that holds a slot in its queue.
    #[inline(always)]
    fn start(&mut self, order: Order, queue: &Arc<HandlerQueue<QueuedJob>>, job: HandlerJob) {
        if backpressure::must_wait(&self.shared, &job) {
            let message = QueuedJob::new(&self.shared, &self.payloads, job);
            backpressure::pause(&self.shared, queue, message);
            return queue.leave();
        }
        let bytes = job.held_bytes();
        let reply_to = job.reply_to;
        let is_system = job.is_system();
        let subject = (order.queue == SHARED_QUEUE).then(|| job.call.peer.subject.clone());
        let mut future = job.start(&self.shared, self.ended.take());
        // A future that is not ready is polled again by its own task.
        match future.poll(&self.shared, &mut Context::from_waker(Waker::noop())) {
            Poll::Ready((outcome, ended)) => {
                self.ended = ended;
                let is_large =
                    outcome.as_ref().is_ok_and(|(_, reply)| reply.len() > BATCHED_BYTES_MAX);
                if reply_to.request != RequestId::NONE || outcome.is_err() {
                    self.outcomes.push((reply_to, outcome));
                }
                queue.leave();
                if is_large {
                    Arc::clone(&self.shared).with(|core, now| self.answer(core, now));
                }
            }
            Poll::Pending => {
                if let Some(subject) = subject {
                    queue.continues(subject);
                }
                // A system handler that supports cancellation has already registered for it during
                // the first poll.
                let request = if is_system { RequestId::NONE } else { reply_to.request };
                let hold = self.shared.unfinished.hold(reply_to.route, request, is_system);
                let started =
                    StartedHandler { future, reply_to, held: self.payloads.hold(bytes), hold };
                tokio::spawn(run_queue(Arc::clone(&self.shared), Arc::clone(queue), started));
            }
        }
    }

    /// Queues a message that found no free slot.
    fn wait(&mut self, order: Order, queue: &Arc<HandlerQueue<QueuedJob>>, job: HandlerJob) {
        let entered =
            self.backlog.push(order, queue, QueuedJob::new(&self.shared, &self.payloads, job));
        if let Some(QueuedJob { job, held, hold: _known }) = entered {
            drop(held);
            self.start(order, queue, job);
        }
    }

    fn queue(&mut self, order: Order, peer: &NodeId) -> QueueWithId {
        let peer = order.is_by_peer.then_some(peer);
        let is_wanted =
            |((number, of), _): &QueueWithId| (*number, of.as_ref()) == (order.queue, peer);
        if let Some(recent) = self.recent.take().filter(is_wanted) {
            return recent;
        }
        let id = (order.queue, peer.cloned());
        if let Some(queue) = self.queues.get(&id) {
            return (id, Arc::clone(queue));
        }
        // Peers and handlers change over time, so remove idle queues whenever the number of queues
        // doubles.
        if self.queues.len() >= 64 && self.queues.len().is_power_of_two() {
            if let Some(handoff) = &mut self.handoff {
                handoff.prune(|id| self.queues.get(id).is_some_and(|queue| queue.is_busy()));
            }
            let has_runner =
                |id: &QueueId| self.handoff.as_ref().is_some_and(|handoff| handoff.has_runner(id));
            self.queues.retain(|id, queue| has_runner(id) || queue.is_busy());
        }
        let limits = self.payloads.limits();
        let queue = Arc::new(HandlerQueue::new(Limits {
            running_max: order.running_max,
            messages_max: order.backlog.min(limits.messages_max),
            bytes_max: limits.bytes_max,
            keep: order.keep,
        }));
        self.queues.insert(id.clone(), Arc::clone(&queue));
        (id, queue)
    }

    pub(crate) fn has_answers(&self) -> bool {
        !self.outcomes.is_empty()
    }

    /// Passes the outcomes of handlers that completed immediately to the core.
    pub(crate) fn answer(&mut self, core: &mut Core<Ticket>, now: Time) {
        self.ended = None;
        for (reply_to, outcome) in self.outcomes.drain(..) {
            reply(core, now, reply_to, outcome);
        }
    }
}

/// Queues messages for busy handlers, and rejects those that do not fit.
#[derive(Clone)]
struct BusyQueues {
    shared: Arc<Shared>,
    drops: Arc<Drops>,
}

impl BusyQueues {
    /// Queues a message, which may evict others. Returns it if it got a slot in the meantime.
    fn push(
        &self,
        order: Order,
        queue: &Arc<HandlerQueue<QueuedJob>>,
        message: QueuedJob,
    ) -> Option<QueuedJob> {
        let job = &message.job;
        let peer = job.call.peer.node.clone();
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
                for message in &dropped {
                    self.busy(&message.job);
                }
            }
        }
        None
    }

    /// Rejects a message because its handler's queue is full.
    fn busy(&self, job: &HandlerJob) {
        if let Some(receipt) = &job.receipt {
            receipt.dropped.store(true, Ordering::Relaxed);
        }
        self.refuse(job);
        if job.reply_to.request == RequestId::NONE && !job.is_system() {
            let peer = &job.call.peer;
            self.drops.note(&self.shared, &peer.node, &peer.subject);
        }
    }

    fn refuse(&self, job: &HandlerJob) {
        self.shared.with(|core, now| {
            core.counters_mut().handlers_busy += 1;
            if job.reply_to.request != RequestId::NONE {
                let error = HandlerError::new(ErrorCode::Busy, "the handler queue is full");
                reply(core, now, job.reply_to, Err(error));
            }
        });
    }
}

/// The original subject of a flow-controlled tick, which arrives as a request with a system prefix
/// on its subject.
fn flow_controlled_subject(delivery: &Inbound) -> Option<Subject> {
    if delivery.request == RequestId::NONE {
        return None;
    }
    let subject = delivery.subject.as_bytes().strip_prefix(FLOW_CONTROL_PREFIX.as_bytes())?;
    let subject = Subject::new(str::from_utf8(subject).ok()?).ok()?;
    // Only the application sends such ticks, so the prefix must not lead to a system handler.
    if subject.is_system() { None } else { Some(subject) }
}

/// Drives a pending handler to completion, then runs the messages queued for its slot.
async fn run_queue(
    shared: Arc<Shared>,
    queue: Arc<HandlerQueue<QueuedJob>>,
    first: StartedHandler,
) {
    let mut next = Some(first);
    while let Some(started) = next {
        let waiting = complete(&shared, &queue, started, false).await;
        next = waiting.and_then(|waiting| start_next(&shared, &queue, waiting));
        // A long queue of handlers that complete immediately must not monopolize the runtime.
        tokio::task::consume_budget().await;
    }
}

/// Drives a handler to completion and replies. Returns the message that gets its slot. `may_block`
/// is set for application handlers on a multi-thread runtime.
async fn complete(
    shared: &Shared,
    queue: &HandlerQueue<QueuedJob>,
    StartedHandler { mut future, reply_to, held, hold }: StartedHandler,
    may_block: bool,
) -> Option<QueuedJob> {
    let mut requeue = Requeue::default();
    let polled = poll_fn(|cx| {
        if may_block {
            ready!(requeue.poll(cx));
            blocked_worker::in_handler(|| future.poll(shared, cx))
        } else {
            future.poll(shared, cx)
        }
    });
    let (outcome, _) = polled.await;
    drop(future);
    drop(held);
    // Free the slot before the caller gets its reply and can send the next request.
    let waiting = queue.pop();
    finish(shared, reply_to, outcome);
    drop(hold);
    waiting
}

/// Starts the first message, from `first` on, that is not expired, cancelled or held back.
fn start_next(
    shared: &Arc<Shared>,
    queue: &Arc<HandlerQueue<QueuedJob>>,
    first: QueuedJob,
) -> Option<StartedHandler> {
    let mut next = Some(first);
    while let Some(QueuedJob { job, held, hold }) = next {
        let reply_to = job.reply_to;
        let expired = job.deadline.is_some_and(|deadline| deadline <= shared.clock.now());
        let cancelled = reply_to.request != RequestId::NONE
            && shared.unfinished.is_cancelled(reply_to.route, reply_to.request);
        if expired || cancelled {
            let outcome = expire(shared);
            if !cancelled {
                finish(shared, reply_to, outcome);
            }
        } else if backpressure::must_wait(shared, &job) {
            backpressure::pause(shared, queue, QueuedJob { job, held, hold });
        } else {
            return Some(StartedHandler { future: job.start(shared, None), reply_to, held, hold });
        }
        next = queue.pop();
    }
    None
}

/// Warns while messages of one peer are blocked by a handler of another subject.
async fn watch_queue(shared: Arc<Shared>, queue: Arc<HandlerQueue<QueuedJob>>, peer: NodeId) {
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

fn expire(shared: &Shared) -> Outcome {
    shared.with(|core, _| core.counters_mut().expired += 1);
    Err(HandlerError::new(ErrorCode::Expired, "the deadline passed before the handler was started"))
}
