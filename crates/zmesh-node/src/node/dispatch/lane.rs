//! Shell: Starts application handlers away from the driver, on a multi-thread runtime.
//!
//! Each handler queue has a lane: a task that starts its messages in arrival order, as the driver
//! does on a current-thread runtime. Handlers that complete immediately therefore keep their order,
//! occupy no slot and slow down a sender that floods them, none of which a task per message would
//! do. If a handler blocks, a new task takes over the lane. While the lane's handlers are slow on
//! average, each gets a task of its own, so that they run in parallel.
//!
//! The replies of a burst reach the driver together. One by one, each would cost a wake-up and a
//! write to the socket.
//!
//! Invariant: only the task of the current generation takes messages from a lane.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use parking_lot::Mutex;

use super::{Backlog, Hold, Outcome, Queued, ReplyTo, Started, reply, run_queue, start_next};
use crate::id::RequestId;
use crate::node::handler_queue::HandlerQueue;
use crate::node::registry::{Order, SHARED_QUEUE};
use crate::node::worker;
use crate::time::Time;

/// The longest time that a handler blocks its lane before another task takes over.
const TAKEOVER_AFTER: Duration = Duration::from_millis(10);
/// Above this average time until their first await, handlers get tasks of their own.
const SLOW: Duration = Duration::from_micros(500);
/// The weight of the past in that average. One start counts as at most this many times [`SLOW`], so
/// a single preempted handler does not make a lane slow.
const AVERAGE_OF: u32 = 8;
/// A reply that has waited this long is sent without waiting for the next handler.
const LINGER: Duration = Duration::from_micros(100);
/// How long after a quick handler a full queue applies backpressure to ticks instead of dropping
/// them. A thread that the system has preempted looks like a blocked handler, but resumes soon.
const PREEMPTION_MAX: Duration = Duration::from_millis(500);
/// The driver stops reading while the messages in all lanes weigh more than this many bytes.
const WEIGHT_MAX: usize = 1 << 20;
/// The weight of a message in addition to its payload.
const MESSAGE_WEIGHT: usize = 4 << 10;

/// The messages of one handler queue that have arrived, and are neither started nor queued yet.
pub(super) struct Lane {
    backlog: Backlog,
    arrivals: Arc<Arrivals>,
    order: Order,
    queue: Arc<HandlerQueue<Queued>>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    messages: VecDeque<Queued>,
    /// Whether a task is taking the messages.
    is_running: bool,
    /// Whether a task is checking for a blocked handler.
    is_watched: bool,
    generation: u64,
    /// How many handlers the lane's tasks have started.
    starts: u64,
    /// Whether the current task is inside a handler.
    in_handler: bool,
    /// The moving average of the time until a handler's first await.
    average: Duration,
    /// When a handler last completed quickly, unless another has awaited since.
    quick_at: Option<Time>,
    /// The replies that wait for the rest of their burst, oldest first.
    replies: Vec<Reply>,
}

struct Reply {
    /// When its handler started.
    began: Time,
    to: ReplyTo,
    outcome: Outcome,
    /// Keeps a drain waiting until the reply is sent.
    hold: Hold,
}

impl Lane {
    pub(super) fn new(
        backlog: Backlog,
        arrivals: Arc<Arrivals>,
        order: Order,
        queue: Arc<HandlerQueue<Queued>>,
    ) -> Self {
        Self { backlog, arrivals, order, queue, state: Mutex::default() }
    }

    /// Whether messages are on their way to the handler queue.
    pub(super) fn is_busy(&self) -> bool {
        self.state.lock().is_running
    }

    /// Adds a message, and starts the lane's tasks unless they are running.
    pub(super) fn push(self: &Arc<Self>, message: Queued) {
        self.arrivals.weight.fetch_add(weight(&message), Ordering::SeqCst);
        let mut state = self.state.lock();
        state.messages.push_back(message);
        if std::mem::replace(&mut state.is_running, true) {
            return;
        }
        let (generation, was_watched) = (state.generation, state.is_watched);
        state.is_watched = true;
        drop(state);
        tokio::spawn(Arc::clone(self).run(generation));
        if !was_watched {
            tokio::spawn(Arc::clone(self).watch());
        }
    }

    /// Takes messages until none is left or another task has taken over.
    async fn run(self: Arc<Self>, generation: u64) {
        // Whether this worker may have woken a task, which must not wait for a handler.
        let mut has_woken = true;
        while let Some(message) = self.take() {
            if has_woken {
                self.flush();
                worker::requeue().await;
            }
            let has_slot = self.queue.enter();
            while !has_slot && self.must_wait(&message) {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
            self.arrivals.remove(weight(&message));
            let entered = match has_slot {
                true => Some(message),
                false => self.backlog.push(self.order, &self.queue, message),
            };
            has_woken = true;
            let Some(message) = entered else { continue };
            if !self.begin_unless_slow() {
                self.start_in_task(message);
                continue;
            }
            has_woken = self.start(message);
            if !self.end(generation) {
                break;
            }
            tokio::task::consume_budget().await;
        }
        self.flush();
    }

    /// Takes the next message. If there is none, the task must end.
    fn take(&self) -> Option<Queued> {
        let mut state = self.state.lock();
        state.is_running = !state.messages.is_empty();
        state.messages.pop_front()
    }

    /// Whether a tick would be dropped although its handler is quick.
    fn must_wait(&self, Queued { job, .. }: &Queued) -> bool {
        let quick_at = self.state.lock().quick_at;
        job.reply_to.request == RequestId::NONE
            && quick_at.is_some_and(|at| self.backlog.shared.clock.now() < at + PREEMPTION_MAX)
            && self.queue.is_full(&job.call.peer.node, job.call.payload.len())
    }

    /// Records that the lane's task enters a handler, unless the handlers are too slow for that.
    fn begin_unless_slow(&self) -> bool {
        let mut state = self.state.lock();
        state.starts += 1;
        state.in_handler = state.average <= SLOW;
        state.in_handler
    }

    /// Records that a task has left its handler, and returns whether it is still the lane's task.
    fn end(&self, generation: u64) -> bool {
        let mut state = self.state.lock();
        let is_current = state.generation == generation;
        state.in_handler &= !is_current;
        is_current
    }

    fn start_in_task(self: &Arc<Self>, message: Queued) {
        let lane = Arc::clone(self);
        tokio::spawn(async move {
            worker::requeue().await;
            lane.start(message);
            lane.flush();
        });
    }

    /// Runs the handler of a message that holds a slot until its first await. Returns whether that
    /// may have woken another task, or replies are due. The caller flushes them.
    fn start(self: &Arc<Self>, message: Queued) -> bool {
        let (shared, queue) = (&self.backlog.shared, &self.queue);
        if self.order.queue == SHARED_QUEUE {
            queue.continues(message.job.call.peer.subject.clone());
        }
        let began = shared.clock.now();
        let polled = worker::in_handler(|| {
            let mut started = start_next(shared, queue, message)?;
            let poll = started.future.poll(shared, &mut Context::from_waker(Waker::noop()));
            Some((started, poll))
        });
        let now = shared.clock.now();
        match polled {
            Some((Started { future, reply_to, held, hold }, Poll::Ready((outcome, _)))) => {
                drop((future, held));
                // Free the slot before the caller gets its reply and can send the next request.
                let waiting = queue.pop();
                let is_answered = reply_to.request != RequestId::NONE || outcome.is_err();
                let reply = is_answered.then(|| Reply { began, to: reply_to, outcome, hold });
                let mut state = self.state.lock();
                state.record(now - began);
                if now - began <= SLOW {
                    state.quick_at = Some(now);
                }
                state.replies.extend(reply);
                let is_due = state.replies.first().is_some_and(|first| now - first.began > LINGER);
                drop(state);
                let Some(next) = waiting else { return is_due };
                self.flush();
                self.start_in_task(next);
            }
            Some((started, Poll::Pending)) => {
                let mut state = self.state.lock();
                state.record(now - began);
                state.quick_at = None;
                drop(state);
                self.flush();
                tokio::spawn(run_queue(Arc::clone(shared), Arc::clone(queue), started, true));
            }
            None => {}
        }
        true
    }

    /// Passes the waiting replies to the driver.
    fn flush(&self) {
        let replies = std::mem::take(&mut self.state.lock().replies);
        let (replies, holds): (Vec<_>, Vec<_>) =
            replies.into_iter().map(|it| ((it.to, it.outcome), it.hold)).unzip();
        if !replies.is_empty() {
            self.backlog.shared.with(|core, now| {
                replies.into_iter().for_each(|(to, outcome)| reply(core, now, to, outcome));
            });
        }
        drop(holds);
    }

    /// Replaces the lane's task whenever it stays in one handler for too long.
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
                (state.generation, state.in_handler) = (state.generation + 1, false);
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
    fn record(&mut self, took: Duration) {
        self.average = (self.average * (AVERAGE_OF - 1) + took.min(SLOW * AVERAGE_OF)) / AVERAGE_OF;
    }
}

/// The total weight of the messages in a node's lanes, which applies backpressure to its driver.
#[derive(Debug, Default)]
pub(super) struct Arrivals {
    weight: AtomicUsize,
    driver: Mutex<Option<Waker>>,
}

impl Arrivals {
    /// Ready while the lanes can accept more messages.
    pub(super) fn poll_capacity(&self, cx: &Context<'_>) -> Poll<()> {
        let has_capacity = || self.weight.load(Ordering::SeqCst) <= WEIGHT_MAX;
        if has_capacity() {
            return Poll::Ready(());
        }
        *self.driver.lock() = Some(cx.waker().clone());
        if has_capacity() { Poll::Ready(()) } else { Poll::Pending }
    }

    fn remove(&self, weight: usize) {
        let before = self.weight.fetch_sub(weight, Ordering::SeqCst);
        if before > WEIGHT_MAX && before - weight <= WEIGHT_MAX {
            let driver = self.driver.lock().take();
            // A handler is about to run on this worker.
            let wake = |driver| worker::wake_driver(driver, &tokio::runtime::Handle::current());
            worker::in_handler(|| driver.map(wake));
        }
    }
}

fn weight(message: &Queued) -> usize {
    MESSAGE_WEIGHT + message.job.call.payload.len()
}
