//! Shell: Starts application handlers away from the driver, on a multi-thread runtime.
//!
//! Each handler queue has a runner: a task that starts its messages in arrival order, as the driver
//! does on a current-thread runtime. Handlers that complete immediately therefore keep their order,
//! occupy no slot and slow down a sender that floods them, none of which a task per message would
//! do. If a handler blocks, a new task takes over the runner. While the runner's handlers are slow on
//! average, each gets a task of its own, so that they run in parallel.
//!
//! A task starts many handlers in a row, and passes its slot in the queue from one to the next. It
//! yields only between such runs, because each yield wakes another worker.
//!
//! The replies of a burst reach the driver together. One by one, each would cost a wake-up and a
//! write to the socket.
//!
//! Invariant: only the task of the current generation takes messages from a runner.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use parking_lot::Mutex;
use zmesh_base::limit::UNACKNOWLEDGED_TICKS_MAX;
use zmesh_base::{RequestId, Time};

use super::job::{HandlerJob, Progress, QUICK, TIMED_EVERY};
use super::receipts::Receipts;
use super::replies::reply;
use super::waiting::{
    BusyQueues, Claim, Queue, QueuedJob, StartedHandler, Work, may_start, put_aside,
};
use crate::handler::Outcome;
use crate::handler::registry::{Order, SHARED_QUEUE};
use crate::message::ReplyTo;
use crate::shared::blocked_worker;

/// The longest time that a handler blocks its runner before another task takes over.
const TAKEOVER_AFTER: Duration = Duration::from_millis(10);
/// Above this average time until their first await, handlers get tasks of their own.
const SLOW: Duration = Duration::from_micros(500);
/// The weight of the past in that average. One start counts as at most this many times [`SLOW`], so
/// a single preempted handler does not make a runner slow.
const AVERAGE_OF: u32 = 8;
/// How long a task starts one handler after another before it yields.
const RUN_MAX: Duration = Duration::from_millis(4);
/// How many it starts at most. Their senders get new capacity only at the end of the run.
const RUN_HANDLERS_MAX: u32 = UNACKNOWLEDGED_TICKS_MAX / 4;
/// A reply that has waited this long is sent without waiting for the next handler.
const LINGER: Duration = Duration::from_micros(100);
/// A reply costs more than a quick handler, so this many wait for each other in any case.
const QUICK_REPLIES: usize = 32;
/// How long after a quick handler a full queue applies backpressure to ticks instead of dropping
/// them. A thread that the system has preempted looks like a blocked handler, but resumes soon.
const PREEMPTION_MAX: Duration = Duration::from_millis(500);
/// The driver stops delivering while the messages in all runners weigh more than this many bytes.
const WEIGHT_MAX: usize = 1 << 20;
/// A smaller batch is copied behind the waiting messages, because its buffer may be mostly empty.
const MOVED_WHOLE_MIN: usize = 64;
/// The weight of a message in addition to its payload.
const MESSAGE_WEIGHT: usize = size_of::<QueuedJob>();
const _: () = assert!(MESSAGE_WEIGHT <= crate::memory::QUEUED_MESSAGE_BYTES);

/// The messages of one handler queue that have arrived, and are neither started nor queued yet.
pub(super) struct HandlerRunner {
    backlog: BusyQueues,
    arrivals: Arc<Arrivals>,
    order: Order,
    queue: Arc<Queue>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// The batch whose messages are being taken, and those that follow it. None of those is empty.
    messages: VecDeque<QueuedJob>,
    later: VecDeque<VecDeque<QueuedJob>>,
    /// The weight of the messages that were taken, but still count as [`Arrivals`].
    taken: usize,
    /// Whether a task is taking the messages.
    is_running: bool,
    /// Whether a task is checking for a blocked handler.
    is_watched: bool,
    generation: u64,
    /// How many handlers the runner's tasks have started.
    starts: u64,
    /// Whether the current task is inside a handler.
    in_handler: bool,
    /// The moving average of the time until a handler's first await.
    average: Duration,
    /// When a handler last completed quickly, unless another has awaited since.
    quick_at: Option<Time>,
    /// The replies that wait for the rest of their burst, oldest first.
    replies: Vec<Reply>,
    receipts: Receipts,
}

struct Reply {
    /// When its handler started.
    began: Time,
    to: ReplyTo,
    outcome: Outcome,
    /// Keeps a drain waiting until the reply is sent.
    claim: Arc<Claim>,
}

impl HandlerRunner {
    pub(super) fn new(
        backlog: BusyQueues,
        arrivals: Arc<Arrivals>,
        order: Order,
        queue: Arc<Queue>,
    ) -> Self {
        Self { backlog, arrivals, order, queue, state: Mutex::default() }
    }

    /// Whether messages are on their way to the handler queue.
    pub(super) fn is_busy(&self) -> bool {
        self.state.lock().is_running
    }

    pub(super) fn feeds(&self, queue: &Arc<Queue>) -> bool {
        Arc::ptr_eq(&self.queue, queue)
    }

    /// Adds messages of this total weight, and starts the runner's tasks unless they are running.
    pub(super) fn append(self: &Arc<Self>, messages: &mut VecDeque<QueuedJob>, weight: usize) {
        self.arrivals.weight.fetch_add(weight, Ordering::SeqCst);
        let mut state = self.state.lock();
        if state.is_empty() {
            std::mem::swap(&mut state.messages, messages);
        } else if messages.len() < MOVED_WHOLE_MIN {
            let State { messages: current, later, .. } = &mut *state;
            later.back_mut().unwrap_or(current).append(messages);
        } else {
            let next = VecDeque::with_capacity(messages.len());
            state.later.push_back(std::mem::replace(messages, next));
        }
        if std::mem::replace(&mut state.is_running, true) {
            return;
        }
        let generation = state.generation;
        let was_watched = state.is_watched;
        state.is_watched = true;
        drop(state);
        tokio::spawn(Arc::clone(self).run(generation));
        if !was_watched {
            tokio::spawn(Arc::clone(self).watch());
        }
    }

    /// Takes messages until none is left or another task has taken over.
    async fn run(self: Arc<Self>, generation: u64) {
        while let Some(mut message) = self.take(generation) {
            // The flush ends the cover of the runner's own limit.
            message.held = Some(self.backlog.shared.payloads.hold(message.job.held_bytes()));
            self.flush();
            // The tasks that this worker has woken must not wait for a handler.
            blocked_worker::requeue().await;
            let has_slot = self.queue.enter();
            while !has_slot && self.must_wait(&message) {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
            let entered = if has_slot {
                Some(message)
            } else {
                self.backlog.push(self.order, &self.queue, message)
            };
            let Some(message) = entered else { continue };
            let (rest, is_current) = if self.begin_unless_slow() {
                (self.start(message, Some(generation)), self.end(generation))
            } else {
                (Some(Work::Waiting(message)), true)
            };
            if let Some(rest) = rest {
                tokio::spawn(Arc::clone(&self).keep_slot(rest));
            }
            if !is_current {
                break;
            }
        }
        self.flush();
    }

    /// Takes the next message. If there is none, the task must end.
    fn take(&self, generation: u64) -> Option<QueuedJob> {
        let mut state = self.state.lock();
        debug_assert_eq!(state.generation, generation, "a task that was replaced takes no message");
        state.is_running = !state.is_empty();
        state.take()
    }

    /// Whether a tick would be dropped although its handler is quick.
    fn must_wait(&self, QueuedJob { job, .. }: &QueuedJob) -> bool {
        let quick_at = self.state.lock().quick_at;
        job.is_tick()
            && quick_at.is_some_and(|at| self.backlog.shared.clock.now() < at + PREEMPTION_MAX)
            && self.queue.is_full(&job.call.peer.origin.node, job.call.payload.len())
    }

    /// Records that the runner's task enters a handler, unless the handlers are too slow for that.
    fn begin_unless_slow(&self) -> bool {
        let mut state = self.state.lock();
        state.starts += 1;
        state.in_handler = state.average <= SLOW;
        state.in_handler
    }

    /// Records that a task has left its handler, and returns whether it is still the runner's task.
    fn end(&self, generation: u64) -> bool {
        let mut state = self.state.lock();
        let is_current = state.generation == generation;
        // Otherwise the flag belongs to the task that has taken over.
        if is_current {
            state.in_handler = false;
        }
        is_current
    }

    /// Does the rest of a slot's work away from the runner's task, until no message waits for it.
    async fn keep_slot(self: Arc<Self>, first: Work) {
        let mut next = Some(first);
        while let Some(rest) = next {
            next = match rest {
                Work::Pending(started) => {
                    let waiting = started.complete(&self.backlog.shared, &self.queue, true);
                    waiting.await.map(Work::Waiting)
                }
                Work::Waiting(message) => {
                    blocked_worker::requeue().await;
                    let rest = self.start(message, None);
                    self.flush();
                    rest
                }
            };
        }
    }

    /// Runs the handler of a message that holds a slot until its first await, and the handlers of
    /// further messages while they complete immediately. The runner's task passes its `generation`.
    /// The caller flushes afterwards.
    fn start(&self, mut message: QueuedJob, generation: Option<u64>) -> Option<Work> {
        let shared = &self.backlog.shared;
        let queue = &self.queue;
        let mut began = shared.clock.now();
        let until = began + RUN_MAX;
        let mut last_subject = None;
        let mut handlers_left = RUN_HANDLERS_MAX;
        // How many handlers are timed together, and how many of those have completed.
        let mut stride = 1;
        let mut untimed = 0;
        loop {
            if !may_start(shared, &message.job, began) {
                put_aside(shared, queue, message, began);
                message = queue.pop()?;
                continue;
            }
            let QueuedJob { mut job, held, claim } = message;
            let subject = &job.call.peer.subject;
            if self.order.queue == SHARED_QUEUE && last_subject.as_ref() != Some(subject) {
                queue.continues(subject.clone());
                last_subject = Some(subject.clone());
            }
            let receipt = job.take_due_receipt();
            let reply_to = job.reply_to();
            let bytes = job.held_bytes();
            let start = || job.start(&claim.callee, shared, Some(began));
            let (outcome, ended) = match blocked_worker::in_handler(start) {
                Progress::Done(outcome, ended) => (outcome, ended),
                Progress::Pending(future) => {
                    let started = StartedHandler::new(shared, future, reply_to, bytes);
                    let mut state = self.state.lock();
                    state.record(shared.clock.now() - began);
                    state.quick_at = None;
                    state.receipts.add(reply_to.route, receipt);
                    return Some(Work::Pending(started));
                }
            };
            drop(held);
            handlers_left -= 1;
            untimed += 1;
            let ended = ended.or_else(|| (untimed == stride).then(|| shared.clock.now()));
            let is_answered = reply_to.request != RequestId::NONE || outcome.is_err();
            let reply = is_answered.then(move || Reply { began, to: reply_to, outcome, claim });
            let mut state = self.state.lock();
            state.receipts.add(reply_to.route, receipt);
            if let Some(now) = ended {
                state.completed(began, now, std::mem::take(&mut untimed));
                began = now;
                let is_quick = state.average < QUICK && state.replies.is_empty() && !is_answered;
                stride = if is_quick { TIMED_EVERY } else { 1 };
            }
            // Without budget, the next handler would be pending at its first await.
            let continues =
                began < until && handlers_left > 0 && tokio::task::coop::has_budget_remaining();
            let oldest = state.replies.first().or(reply.as_ref());
            let may_be_due = state.average >= QUICK || state.replies.len() >= QUICK_REPLIES;
            let is_due = may_be_due && oldest.is_some_and(|oldest| began - oldest.began > LINGER);
            // No message waits in the queue while the runner's task holds a slot that it found free.
            let keeps_slot = continues && !is_due && generation == Some(state.generation);
            if keeps_slot && let Some(next) = state.begin_next() {
                reply.into_iter().for_each(|reply| state.replies.push(reply));
                message = next;
                continue;
            }
            drop(state);
            // Free the slot before the caller gets its reply and can send the next request.
            match (queue.pop(), reply) {
                (Some(waiting), None) if continues => message = waiting,
                (waiting, reply) => {
                    self.state.lock().replies.extend(reply);
                    return waiting.map(Work::Waiting);
                }
            }
        }
    }

    /// Passes the waiting replies to the driver, and frees the capacity of the messages that were
    /// taken. Either may wake the driver on this worker, so the caller yields before any handler.
    fn flush(&self) {
        let mut state = self.state.lock();
        let replies = Vec::from_iter(state.replies.drain(..));
        let mut receipts = std::mem::take(&mut state.receipts);
        let taken = std::mem::take(&mut state.taken);
        drop(state);
        self.arrivals.remove(taken);
        if replies.is_empty() && receipts.is_empty() {
            return;
        }
        // The claims end after the core is unlocked, and only once it has the replies.
        let mut claims = Vec::with_capacity(replies.len());
        self.backlog.shared.send(|core, now| {
            receipts.send(core, now);
            for Reply { to, outcome, claim, .. } in replies {
                reply(core, now, to, outcome);
                claims.push(claim);
            }
        });
        drop(claims);
    }

    /// Replaces the runner's task whenever it stays in one handler for too long.
    async fn watch(self: Arc<Self>) {
        let mut seen = None;
        loop {
            tokio::time::sleep(TAKEOVER_AFTER / 2).await;
            let mut state = self.state.lock();
            if !state.is_running {
                state.is_watched = false;
                return;
            }
            let handler = state.in_handler.then_some(state.starts);
            if handler.is_some() && handler == seen {
                state.generation += 1;
                state.in_handler = false;
                state.record(TAKEOVER_AFTER);
                let generation = state.generation;
                drop(state);
                tokio::spawn(Arc::clone(&self).run(generation));
            }
            seen = handler;
        }
    }
}

impl State {
    fn is_empty(&self) -> bool {
        self.messages.is_empty() && self.later.is_empty()
    }

    #[inline(always)]
    fn take(&mut self) -> Option<QueuedJob> {
        if self.messages.is_empty() {
            self.messages = self.later.pop_front()?;
        }
        let message = self.messages.pop_front()?;
        self.taken += weight(&message.job);
        Some(message)
    }

    /// Takes the next message for a task that has just left a handler, unless handlers are slow.
    #[inline(always)]
    fn begin_next(&mut self) -> Option<QueuedJob> {
        self.starts += 1;
        if self.average <= SLOW { self.take() } else { None }
    }

    /// Records handlers that completed in a row without waiting.
    fn completed(&mut self, began: Time, now: Time, handlers: u32) {
        let took = if handlers == 1 { now - began } else { (now - began) / handlers };
        self.record(took);
        if took <= SLOW {
            self.quick_at = Some(now);
        }
    }

    fn record(&mut self, took: Duration) {
        // All values are far below a second, and dividing a `Duration` is slow.
        let took = took.min(SLOW * AVERAGE_OF).subsec_nanos();
        let average = (self.average.subsec_nanos() * (AVERAGE_OF - 1) + took) / AVERAGE_OF;
        self.average = Duration::new(0, average);
    }
}

/// The total weight of the messages in a node's runners, which applies backpressure to its driver.
#[derive(Debug)]
pub(super) struct Arrivals {
    weight: AtomicUsize,
    weight_max: usize,
    driver: Mutex<Option<Waker>>,
}

impl Arrivals {
    /// Stays well below `payload_bytes_max`, at which messages would be dropped instead.
    pub(super) fn new(payload_bytes_max: usize) -> Self {
        let weight_max = WEIGHT_MAX.min(payload_bytes_max / 2);
        Self { weight: AtomicUsize::new(0), weight_max, driver: Mutex::new(None) }
    }

    /// Whether the runners can accept more messages after some of this weight.
    #[inline]
    pub(super) fn has_capacity(&self, weight: usize) -> bool {
        self.weight.load(Ordering::SeqCst) + weight <= self.weight_max
    }

    /// Ready while the runners can accept more messages.
    pub(super) fn poll_capacity(&self, cx: &Context<'_>) -> Poll<()> {
        if self.has_capacity(0) {
            return Poll::Ready(());
        }
        *self.driver.lock() = Some(cx.waker().clone());
        if self.has_capacity(0) { Poll::Ready(()) } else { Poll::Pending }
    }

    fn remove(&self, weight: usize) {
        let before = self.weight.fetch_sub(weight, Ordering::SeqCst);
        if before > self.weight_max && before - weight <= self.weight_max {
            let driver = self.driver.lock().take();
            if let Some(driver) = driver {
                driver.wake();
            }
        }
    }
}

#[inline]
pub(super) fn weight(job: &HandlerJob) -> usize {
    MESSAGE_WEIGHT + job.call.payload.len()
}
