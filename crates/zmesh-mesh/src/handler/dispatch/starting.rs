//! Shell: Starts the handler of a message, queues the message, or passes it to a runner.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::task::{Context, Poll};

use zmesh_base::{RequestId, Time};

use super::handoff::Handoff;
use super::job::{Callee, HandlerJob, Progress, QUICK, TIMED_EVERY};
use super::receipts::Receipts;
use super::replies::reply;
use super::waiting::{
    BUSY_MAX, BusyQueues, Queue, QueueId, QueuedJob, StartedHandler, Work, is_held_back, pause,
    run_queue,
};
use crate::core::Core;
use crate::handler::Outcome;
use crate::handler::queue::Limits;
use crate::handler::registry::{Order, SHARED_QUEUE};
use crate::message::ReplyTo;
use crate::shared::{Shared, Ticket};

/// A larger reply does not wait for the end of the turn, so that it can hold back the next request.
const BATCHED_BYTES_MAX: usize = 16 << 10;

/// The handler queues of a node, and what feeds them.
pub(super) struct Starter {
    backlog: BusyQueues,
    queues: BTreeMap<QueueId, Arc<Queue>>,
    /// The queue that was used last. The next message probably uses it too, which saves a lookup.
    recent: Option<(QueueId, Arc<Queue>)>,
    /// Set on a multi-thread runtime, where application messages go through runners.
    handoff: Option<Handoff>,
    pub(super) answers: Answers,
}

/// What the core has to send at the end of the turn.
#[derive(Default)]
pub(super) struct Answers {
    pub(super) outcomes: Vec<(ReplyTo, Outcome)>,
    pub(super) receipts: Receipts,
    /// When the last request handler of this turn finished. Reused as the next handler's start time
    /// to save a clock read.
    ended: Option<Time>,
    /// The number of this turn's flow-controlled ticks, and when the first started.
    ticks: u32,
    ticks_began: Time,
}

impl Starter {
    pub(super) fn new(shared: Arc<Shared>, has_workers: bool) -> Self {
        let backlog = BusyQueues::new(shared);
        Self {
            handoff: has_workers.then(|| Handoff::new(backlog.clone())),
            backlog,
            queues: BTreeMap::new(),
            recent: None,
            answers: Answers::default(),
        }
    }

    #[inline]
    pub(super) fn has_capacity(&self) -> bool {
        self.handoff.as_ref().is_none_or(Handoff::has_capacity)
    }

    pub(super) fn poll_capacity(&self, cx: &Context<'_>) -> Poll<()> {
        self.handoff.as_ref().map_or(Poll::Ready(()), |handoff| handoff.poll_capacity(cx))
    }

    pub(super) fn hand_off(&mut self) {
        if let Some(handoff) = &mut self.handoff {
            handoff.flush();
        }
    }

    // Inlined because `HandlerJob` is large, and each call would copy it.
    #[inline(always)]
    pub(super) fn submit(&mut self, order: Order, callee: &Callee, job: HandlerJob) {
        let payloads = &self.backlog.shared.payloads;
        let is_system = job.is_system();
        if !payloads.has_capacity(job.held_bytes()) || payloads.has_too_many() && !is_system {
            return self.backlog.busy(job);
        }
        let peer = order.is_by_peer.then_some(&job.call.peer.origin.node);
        let is_wanted = |((number, of), _): &(QueueId, _)| {
            *number == order.queue && of.as_ref().cmp(&peer).is_eq()
        };
        if !self.recent.as_ref().is_some_and(is_wanted) {
            self.select(order, (order.queue, peer.cloned()));
        }
        let (id, queue) = self.recent.as_ref().expect("a queue is selected");
        // Runners keep the application's handlers from blocking the driver. Ours need none.
        if !is_system && let Some(handoff) = &mut self.handoff {
            return handoff.push(order, id, queue, callee, job);
        }
        let shared = &self.backlog.shared;
        if queue.enter() {
            return self.answers.start(shared, order, queue, callee, job);
        }
        if let Some(entered) = self.backlog.push(order, queue, QueuedJob::new(shared, callee, job))
        {
            self.answers.start_entered(shared, order, queue, entered);
        }
    }

    /// Makes a queue the recent one.
    fn select(&mut self, order: Order, id: QueueId) {
        if let Some(queue) = self.queues.get(&id) {
            self.recent = Some((id, Arc::clone(queue)));
            return;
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
        let limits = self.backlog.shared.payloads.limits();
        let queue = Arc::new(Queue::new(Limits {
            running_max: order.running_max,
            messages_max: order.backlog.min(limits.messages_max),
            bytes_max: limits.bytes_max,
            keep: order.keep,
        }));
        self.queues.insert(id.clone(), Arc::clone(&queue));
        self.recent = Some((id, queue));
    }
}

impl Answers {
    /// Starts the handler of a message that holds a slot in its queue.
    #[inline(always)]
    fn start(
        &mut self,
        shared: &Arc<Shared>,
        order: Order,
        queue: &Arc<Queue>,
        callee: &Callee,
        mut job: HandlerJob,
    ) {
        if is_held_back(shared, &job) {
            pause(shared, queue, QueuedJob::new(shared, callee, job));
            return queue.leave();
        }
        if job.receipt.is_some() && order.running_max == 1 && self.is_overdue(shared) {
            // The rest of the window is queued behind it.
            job.guard_receipt(shared);
            let work = Work::Waiting(QueuedJob::new(shared, callee, job));
            tokio::spawn(run_queue(Arc::clone(shared), Arc::clone(queue), work));
            return;
        }
        let bytes = job.held_bytes();
        let reply_to = job.reply_to();
        let subject = (order.queue == SHARED_QUEUE).then(|| job.call.peer.subject.clone());
        self.receipts.add(reply_to.route, job.take_due_receipt());
        match job.start(callee, shared, self.ended.take()) {
            Progress::Done(outcome, ended) => {
                self.ended = ended;
                queue.leave();
                if reply_to.request != RequestId::NONE || outcome.is_err() {
                    self.add(shared, reply_to, outcome);
                }
            }
            Progress::Pending(future) => {
                if let Some(subject) = subject {
                    queue.continues(subject);
                }
                let work = Work::Pending(StartedHandler::new(shared, future, reply_to, bytes));
                tokio::spawn(run_queue(Arc::clone(shared), Arc::clone(queue), work));
            }
        }
    }

    /// Counts a flow-controlled tick, and returns whether those of this turn have taken too long.
    /// Their window may have widened before the handler became slow.
    #[inline]
    fn is_overdue(&mut self, shared: &Shared) -> bool {
        self.ticks += 1;
        if self.ticks == 1 {
            self.ticks_began = shared.clock.now();
        }
        self.ticks.is_multiple_of(TIMED_EVERY)
            && shared.clock.now() - self.ticks_began > BUSY_MAX.max(QUICK * self.ticks)
    }

    /// Like [`start`](Self::start), for a message that got its slot when it was about to be queued.
    #[cold]
    fn start_entered(
        &mut self,
        shared: &Arc<Shared>,
        order: Order,
        queue: &Arc<Queue>,
        QueuedJob { job, held, claim }: QueuedJob,
    ) {
        drop(held);
        self.start(shared, order, queue, &claim.callee, job);
    }

    #[inline]
    fn add(&mut self, shared: &Shared, to: ReplyTo, outcome: Outcome) {
        let is_large = outcome.as_ref().is_ok_and(|(_, reply)| reply.len() > BATCHED_BYTES_MAX);
        self.outcomes.push((to, outcome));
        if is_large {
            shared.send(|core, now| self.send(core, now));
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.outcomes.is_empty() && self.receipts.is_empty()
    }

    pub(super) fn send(&mut self, core: &mut Core<Ticket>, now: Time) {
        self.ended = None;
        self.ticks = 0;
        self.receipts.send(core, now);
        for (reply_to, outcome) in self.outcomes.drain(..) {
            reply(core, now, reply_to, outcome);
        }
    }
}
