//! Shell: Drives one node: moves events from the transport into the core and effects out of it.
//!
//! The driver is a single future on the user's runtime, either current-thread or multi-thread. A
//! dedicated thread would cost two wake-ups for every message. The driver works in turns of limited
//! size and yields between them, so that a flood of messages does not starve other tasks.

mod busy_poll;
mod closing;

use std::collections::VecDeque;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use bytes::Bytes;
use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::time::Sleep;
use zmesh_base::{Time, buffers, watch};
use zmesh_transport::transport::{self, Route, Transport};

use self::busy_poll::BusyPoll;
use self::closing::{Closing, Transit};
use crate::core::Output;
use crate::event::Event;
use crate::handler::dispatch::Dispatcher;
use crate::lifecycle::pending_count::Counted;
use crate::link::send_queue::Outbound;
use crate::mesh::Mesh;
use crate::shared::{Shared, Ticket};

/// Transport events per turn. Kept small, so that the replies to the first events of a batch are
/// sent while the next are handled.
const EVENTS_PER_TURN: usize = 32;
/// Frames passed to the transport per lock acquisition.
const FRAMES_PER_TURN: usize = 256;
/// How many turns the driver runs before it yields to other tasks.
const TURNS_BEFORE_YIELD: usize = 8;
/// How long a stop may take when a peer does not read its goodbye.
const STOP_LIMIT: Duration = Duration::from_secs(1);
/// How long the end of a runtime may take while the peers keep reading.
const EXIT_LIMIT: Duration = Duration::from_secs(5);
/// How long the buffers of large messages are kept for reuse.
const BUFFERS_KEPT: Duration = Duration::from_secs(2);

/// Performs a node's I/O.
pub(crate) struct Driver {
    shared: Arc<Shared>,
    transport: Box<dyn Transport>,
    dispatcher: Dispatcher,
    incoming: Vec<transport::Event>,
    reports: Vec<transport::Report>,
    /// Empty between turns, unless the dispatcher had no capacity for all of them.
    outputs: VecDeque<Output<Ticket>>,
    /// Keeps a drain waiting while outputs are left.
    undelivered: Option<Counted>,
    timer: Pin<Box<Sleep>>,
    timer_due: Option<Time>,
    /// The deadline for exiting, once the node is stopped.
    end: Option<Time>,
    transit: Transit,
    /// Set once the driver only closes the transport.
    closing: Option<Closing>,
    finished: watch::Sender<bool>,
    /// After how many replies in a turn the driver yields, so that the callers' next messages are
    /// sent sooner, and together. On a multi-thread runtime a single reply is not enough, because
    /// the yield would wake another worker. Several callers do that anyway, and would each wake the
    /// driver for a write of their own.
    yields_from: usize,
    /// How many callers got a reply in this turn.
    resolved: usize,
    /// Whether the last poll ended by yielding to callers, which may have queued new requests.
    callers_ran: bool,
    /// Whether a message was delivered to a handler and nothing was sent since. If so, another task
    /// probably has work.
    delivered: bool,
    busy_poll: BusyPoll,
    buffers_freed: Time,
}

impl Driver {
    pub(crate) fn new(
        node: Mesh,
        transport: Box<dyn Transport>,
        busy_poll: Duration,
        finished: watch::Sender<bool>,
    ) -> Self {
        let shares_one_thread = Handle::current().runtime_flavor() == RuntimeFlavor::CurrentThread;
        Self {
            shared: Arc::clone(&node.handle.shared),
            dispatcher: Dispatcher::new(node, !shares_one_thread),
            transport,
            incoming: Vec::with_capacity(EVENTS_PER_TURN),
            reports: Vec::new(),
            outputs: VecDeque::new(),
            undelivered: None,
            timer: Box::pin(tokio::time::sleep(Duration::ZERO)),
            timer_due: None,
            end: None,
            transit: Transit::default(),
            closing: None,
            finished,
            yields_from: if shares_one_thread { 1 } else { 2 },
            resolved: 0,
            callers_ran: false,
            delivered: false,
            buffers_freed: Time::ZERO,
            // Never busy-poll on a multi-thread runtime, where another thread owns tokio's I/O
            // driver and sleeps in it.
            busy_poll: BusyPoll::new(if shares_one_thread { busy_poll } else { Duration::ZERO }),
        }
    }

    /// Runs one turn with at most `events_max` events; returns whether anything happened.
    fn turn(&mut self, cx: &mut Context<'_>, events_max: usize) -> bool {
        let mut busy = false;
        // While the handlers are behind, nothing more is read, which slows the senders down.
        if self.outputs.is_empty() {
            self.receive(cx, events_max);
            busy = !self.incoming.is_empty();
            self.advance();
        }
        busy |= !self.outputs.is_empty();
        self.perform();
        if busy {
            self.shared.moved();
        }
        let has_sent = self.flush();
        busy || has_sent
    }

    /// Polls the transport, which also makes it write what it has accepted.
    fn receive(&mut self, cx: &mut Context<'_>, events_max: usize) {
        while self.incoming.len() < events_max {
            match self.transport.poll_event(cx) {
                Poll::Ready(event) => self.incoming.push(event),
                Poll::Pending => break,
            }
        }
        while let Some(report) = self.transport.next_report() {
            self.reports.push(report);
        }
    }

    /// Feeds events to the core and takes its outputs.
    fn advance(&mut self) {
        let mut state = self.shared.lock();
        // Waking a running task would reschedule it, and wake another worker.
        state.waker = None;
        let now = self.shared.clock.now();
        state.read_at = now;
        for event in self.incoming.drain(..) {
            state.core.handle_transport(now, event);
        }
        for report in self.reports.drain(..) {
            state.core.handle_report(now, report);
            self.shared.moved();
        }
        // Timers come after the messages, or a pause of this process would make the peers ghosts.
        if state.core.poll_timeout().is_some_and(|due| due <= now) {
            state.core.handle_timeout(now);
            if now >= self.buffers_freed + BUFFERS_KEPT {
                self.buffers_freed = now;
                buffers::free_spare();
            }
        }
        self.shared.copy_from(&state.core);
        debug_assert!(self.outputs.is_empty(), "a swap would reorder the outputs that are left");
        state.core.swap_outputs(&mut self.outputs);
        if let Some(pause) = state.pause.take() {
            self.busy_poll.expect_pause(pause, self::now);
        }
    }

    /// Performs the core's outputs in order, as far as the dispatcher has capacity.
    fn perform(&mut self) {
        let is_any = !self.outputs.is_empty();
        while self.dispatcher.has_capacity()
            && let Some(output) = self.outputs.pop_front()
        {
            match output {
                Output::Allow(list) => self.transport.allow(list),
                Output::Answer(to, outcome) => self.dispatcher.answer_with(to, outcome),
                Output::AnswerLookups(name, keys) => self.transport.answer_lookups(&name, keys),
                Output::Deliver(delivery) => {
                    self.delivered = true;
                    self.dispatcher.deliver(delivery);
                }
                Output::Denied(denied) => self.shared.guard.denied(&denied),
                Output::Dial { link, address, routing_id, is_uplink } => {
                    let dialed = if is_uplink {
                        self.transport.dial_eagerly(link, &address, routing_id)
                    } else {
                        self.transport.dial(link, &address, routing_id)
                    };
                    if let Err(error) = dialed {
                        let reason = error.to_string();
                        self.incoming.push(transport::Event::Closed { link, reason });
                    }
                }
                Output::Event(event) => self.publish(event),
                Output::HangUp(link) => self.transport.hang_up(link),
                Output::Interrupted(nodes) => {
                    for participant in self.shared.lifecycle.participants() {
                        participant.interrupted(&nodes);
                    }
                }
                Output::Lost { node, was_silent } => {
                    for participant in self.shared.lifecycle.participants() {
                        participant.lost(&node, was_silent);
                    }
                }
                Output::ReplaceKeys(keys) => self.transport.replace_keys(*keys),
                Output::Resolve(ticket, result) => {
                    self.resolved += 1;
                    ticket.resolve(result);
                }
                Output::RightsChanged(policy) => {
                    self.dispatcher.policy = policy;
                    self.shared.rights_changed.send_replace(());
                }
                Output::RouteClosed => self.cancel_unanswerable(),
                // Every turn with an output notifies those who wait.
                Output::WindowOpened => {}
            }
        }
        if is_any {
            let is_any_left = !self.outputs.is_empty();
            self.undelivered = is_any_left.then(|| self.shared.unfinished.hold_undelivered());
            self.dispatcher.hand_off();
        }
    }

    /// Cancels the requests whose link has ended.
    fn cancel_unanswerable(&mut self) {
        self.dispatcher.hand_off();
        let reaches = |route| self.shared.with(|core, _| core.reaches(route));
        self.shared.unfinished.left(reaches);
        self.shared.moved();
    }

    fn publish(&mut self, event: Event) {
        if let Event::PeerLeft { .. } | Event::Stopped = event {
            self.cancel_unanswerable();
        }
        // Having no subscriber is not an error.
        drop(self.shared.events.send(event));
    }

    /// Passes replies to the core and messages to the transport; returns whether any were sent.
    fn flush(&mut self) -> bool {
        self.shared.send_batch();
        let mut state = self.shared.lock();
        if !self.dispatcher.has_answers() && !state.core.has_work() {
            return false;
        }
        let now = self.shared.clock.now();
        self.dispatcher.answer(&mut state.core, now);
        let mut sent = 0;
        let mut bytes = 0;
        for _ in 0..FRAMES_PER_TURN {
            let Some(outbound) = state.core.poll_send(now) else { break };
            let Outbound { route, frame, tail, .. } = &outbound;
            let result = if tail.is_empty() {
                self.transport.send(*route, frame)
            } else {
                self.transport.send_pieces(*route, frame, tail)
            };
            sent += outbound.messages().max(1);
            bytes += frame.len() + tail.len();
            state.core.sent(now, outbound, result);
        }
        self.shared.copy_from(&state.core);
        drop(state);
        if sent > 0 {
            self.transit.add(now, sent, bytes);
            self.delivered = false;
            self.shared.moved();
        }
        sent > 0
    }

    /// Registers all wakers; returns whether the driver is still idle.
    fn sleep(&mut self, cx: &mut Context<'_>) -> bool {
        *self.shared.transport.lock() = self.transport.counters();
        let mut state = self.shared.lock();
        if state.core.has_work() || self.shared.has_batch() {
            return false;
        }
        state.waker = Some(cx.waker().clone());
        let due = state.core.poll_timeout();
        state.wakes_at = due;
        drop(state);
        // A stopped node waits only for its goodbyes.
        self.arm(self.end.or(due));
        self.timer_due.is_none() || self.timer.as_mut().poll(cx).is_pending()
    }

    /// Sets the timer, unless it already fires early enough: resetting it costs more than an
    /// occasional idle turn.
    fn arm(&mut self, due: Option<Time>) {
        let Some(due) = due else {
            self.timer_due = None;
            return;
        };
        let fired = self.timer.is_elapsed();
        if fired || self.timer_due.is_none_or(|armed| due < armed) {
            self.timer.as_mut().reset(self.shared.clock.instant(due));
            self.timer_due = Some(due);
        }
    }

    /// Whether the node is stopped and its goodbyes have been sent or have timed out.
    fn is_finished(&mut self) -> bool {
        let state = self.shared.lock();
        if !state.core.is_stopped() {
            return false;
        }
        let now = self.shared.clock.now();
        let end = *self.end.get_or_insert(now + STOP_LIMIT);
        now >= end || state.core.is_drained()
    }

    /// Closes the transport of a stopped node, by the deadline for exiting.
    fn poll_close(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        loop {
            let now = self.shared.clock.now();
            let left = self.end.map_or(Duration::ZERO, |end| end - now);
            let closing =
                self.closing.get_or_insert_with(|| Closing::after_goodbyes(now, self.transit));
            if closing.step(now, self.transport.as_mut(), left) || left.is_zero() {
                self.end = Some(now);
                return Poll::Ready(());
            }
            self.timer.as_mut().reset(self.shared.clock.instant(now + closing::STEP));
            ready!(self.timer.as_mut().poll(cx));
        }
    }

    /// Sends the last frames and closes the transport while the runtime shuts down. This blocks,
    /// because the process may exit as soon as it returns.
    fn close_blocking(&mut self, unsent: Vec<(Route, Bytes)>) {
        let start = self.shared.clock.now();
        let began = now();
        let is_over = self.closing.is_some() && self.end.is_some_and(|end| end <= start);
        // Transports need the runtime's context, and only sockets have to be waited for.
        if is_over || Handle::try_current().is_err() || !self.transport.has_sockets() {
            return;
        }
        let closing = self.closing.get_or_insert_with(|| Closing::new(start, unsent, self.transit));
        loop {
            // The runtime's clock may be paused.
            let at = start + now().duration_since(began);
            let left = (closing.progress_at + STOP_LIMIT).min(start + EXIT_LIMIT) - at;
            if closing.step(at, self.transport.as_mut(), left) || left.is_zero() {
                return;
            }
            #[expect(clippy::disallowed_methods, reason = "the runtime's timers have stopped")]
            std::thread::sleep(closing::STEP);
        }
    }
}

impl Future for Driver {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        let driver = &mut *self;
        if driver.closing.is_some() {
            return driver.poll_close(cx);
        }
        // Usually only one message is waiting, so the first turn reads just one event. Its reply is
        // then sent before the extra transport poll that finds nothing. If callers have just run,
        // the first turn reads no event, so that their messages are sent first.
        let mut events_max = if std::mem::take(&mut driver.callers_ran) { 0 } else { 1 };
        for _ in 0..TURNS_BEFORE_YIELD {
            ready!(driver.dispatcher.poll_capacity(cx));
            let busy = driver.turn(cx, events_max);
            if driver.is_finished() {
                return driver.poll_close(cx);
            }
            if busy {
                driver.busy_poll.found(now);
            }
            if std::mem::take(&mut driver.resolved) >= driver.yields_from {
                driver.callers_ran = true;
                break;
            }
            if !busy && events_max > 0 {
                if driver.busy_poll.keeps_polling(now) {
                    // A message sent in the meantime wakes the driver ahead of tasks that have
                    // yielded.
                    driver.shared.lock().waker = Some(cx.waker().clone());
                    // Yield the CPU only when this process has no work left.
                    if !std::mem::take(&mut driver.delivered) && driver.busy_poll.yields() {
                        let from = now();
                        std::thread::yield_now();
                        driver.busy_poll.yielded(from, now());
                    }
                    reschedule(cx);
                    return Poll::Pending;
                }
                if driver.sleep(cx) {
                    return Poll::Pending;
                }
            }
            events_max = EVENTS_PER_TURN;
        }
        cx.waker().wake_by_ref();
        Poll::Pending
    }
}

/// Reschedules the task to run after other tasks and after the runtime has polled the sockets.
fn reschedule(cx: &mut Context<'_>) {
    // The first poll registers the deferred wake-up with the runtime.
    let _ = std::pin::pin!(tokio::task::yield_now()).poll(cx);
}

/// The real clock, for measuring CPU time even if a test controls the runtime's clock.
#[expect(clippy::disallowed_methods, reason = "a shell reads the clock")]
fn now() -> Instant {
    Instant::now()
}

impl Drop for Driver {
    fn drop(&mut self) {
        // The runtime may shut down before the node is stopped. The accepted messages are then sent
        // without a goodbye, because the program may have been interrupted. Waiting callers and
        // event subscribers must still be notified. The core's other outputs need a runtime, so they
        // are discarded.
        let unsent = self.shared.send(|core, now| {
            self.dispatcher.answer(core, now);
            let unsent = core.take_unsent(now);
            core.stop(now);
            unsent
        });
        self.shared.stop();
        let earlier = std::mem::take(&mut self.outputs);
        self.advance();
        for output in earlier.into_iter().chain(std::mem::take(&mut self.outputs)) {
            match output {
                Output::Event(event) => self.publish(event),
                Output::Resolve(ticket, result) => ticket.resolve(result),
                Output::Allow(_)
                | Output::Denied(_)
                | Output::Interrupted(_)
                | Output::Lost { .. }
                | Output::RightsChanged(_)
                | Output::Answer(..)
                | Output::AnswerLookups(..)
                | Output::Deliver(_)
                | Output::Dial { .. }
                | Output::HangUp(_)
                | Output::ReplaceKeys(_)
                | Output::RouteClosed
                | Output::WindowOpened => {}
            }
        }
        self.close_blocking(unsent);
        // Drop the handlers to break reference cycles: they often hold a handle to their node.
        let registry = self.shared.registry.write().close();
        drop(registry);
        self.finished.send_replace(true);
    }
}
