//! One message for one handler, from the handler's start to the reply.

use std::any::Any;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use zmesh_base::{RequestId, Time};

use super::receipts::Receipt;
use crate::error::HandlerError;
use crate::handler::context::Context as Inherited;
use crate::handler::{Call, HandlerFn, HandlerFuture, Middleware, Next, Outcome};
use crate::lifecycle::panic_message;
use crate::message::ReplyTo;
use crate::shared::Shared;
use crate::trace::Span;

/// A handler that takes less than this delays nothing else noticeably.
pub(super) const QUICK: Duration = Duration::from_micros(150);
/// Quick tick handlers may cost less than a reading of the clock, so this many are timed together.
pub(super) const TIMED_EVERY: u32 = 8;

/// A handler with its middleware.
#[derive(Clone)]
pub(super) struct Callee {
    pub(super) handler: HandlerFn,
    pub(super) middleware: Option<Arc<[Arc<dyn Middleware>]>>,
}

impl Callee {
    #[inline]
    pub(super) fn is(
        &self,
        handler: &HandlerFn,
        middleware: Option<&Arc<[Arc<dyn Middleware>]>>,
    ) -> bool {
        let address = |all: &Arc<[_]>| Arc::as_ptr(all).addr();
        Arc::ptr_eq(&self.handler, handler)
            && self.middleware.as_ref().map(address) == middleware.map(address)
    }

    #[inline(always)]
    fn call(&self, shared: &Shared, call: Call) -> HandlerFuture {
        let handler = &self.handler;
        let Some(all) = &self.middleware else {
            // A handler may also panic before it returns its future.
            return catch_unwind(AssertUnwindSafe(|| handler(call))).unwrap_or_else(|panic| {
                Box::pin(std::future::ready(note_panic(shared, panic.as_ref())))
            });
        };
        // The middleware runs inside the poll, where panics are caught.
        let next = Next::new(Arc::clone(all), Arc::clone(handler));
        Box::pin(async { next.run(call).await })
    }
}

/// A message for a handler.
pub(super) struct HandlerJob {
    pub(super) call: Call,
    /// Set for a flow-controlled tick.
    pub(super) receipt: Option<Receipt>,
}

/// How far a handler has got at its first poll.
pub(super) enum Progress {
    /// It has completed. The time is known only for an application's request.
    Done(Outcome, Option<Time>),
    Pending(RunningHandler),
}

impl HandlerJob {
    /// The bytes that count against the total limit. System handlers have their own limits, and a
    /// slow application must not starve them.
    #[inline]
    pub(super) fn held_bytes(&self) -> usize {
        if self.is_system() { 0 } else { self.call.payload.len() }
    }

    #[inline]
    pub(super) fn is_system(&self) -> bool {
        self.call.peer.subject.is_system()
    }

    #[inline]
    pub(super) fn is_tick(&self) -> bool {
        self.call.peer.request == RequestId::NONE
    }

    #[inline]
    pub(super) fn reply_to(&self) -> ReplyTo {
        let peer = &self.call.peer;
        let is_system = self.is_system();
        // An addressed call has arrived in a system message.
        let system = is_system || peer.stream.is_some();
        ReplyTo { route: peer.origin.route, request: peer.request, system, is_paced: !is_system }
    }

    /// Makes the receipt independent of who drops the job.
    pub(super) fn guard_receipt(&mut self, shared: &Arc<Shared>) {
        if let Some(receipt) = &mut self.receipt {
            receipt.guard(shared, self.call.peer.origin.route);
        }
    }

    /// Takes the id to acknowledge, unless the receipt is sent by itself.
    #[inline]
    pub(super) fn take_due_receipt(&mut self) -> Option<RequestId> {
        let Some(Receipt::Due(id)) = self.receipt else { return None };
        self.receipt = None;
        Some(id)
    }

    /// Runs the handler until its first await. If it is pending, a task has to poll it again.
    #[inline(always)]
    pub(super) fn start(self, callee: &Callee, shared: &Shared, now: Option<Time>) -> Progress {
        debug_assert!(!matches!(self.receipt, Some(Receipt::Due(_))), "the caller has taken it");
        let is_system = self.is_system();
        let is_counted = !self.is_tick() && !is_system;
        let began = is_counted.then(|| now.unwrap_or_else(|| shared.clock.now()));
        let span = Span::handler(&self.call);
        // System handlers pass nothing on: the services have timeouts of their own.
        let peer = &self.call.peer;
        let has_context = !is_system && Inherited::is_any(peer.deadline, peer.headers());
        let context = has_context.then(|| peer.context());
        let Self { call, receipt } = self;
        drop(receipt);
        let (future, polled) = Inherited::enter(context.as_ref(), || {
            let future = span.within(|| callee.call(shared, call));
            let mut future = span.around(future);
            let polled = poll_caught(shared, &mut future, &mut Context::from_waker(Waker::noop()));
            (future, polled)
        });
        match polled {
            Poll::Ready(outcome) => {
                let ended = began.map(|began| record(shared, began, &outcome));
                Progress::Done(outcome, ended)
            }
            Poll::Pending => Progress::Pending(RunningHandler { future, began, context }),
        }
    }
}

/// A handler that has started.
pub(super) struct RunningHandler {
    future: HandlerFuture,
    /// The start time; set only for application requests.
    began: Option<Time>,
    context: Option<Inherited>,
}

impl RunningHandler {
    pub(super) fn poll(&mut self, shared: &Shared, cx: &mut Context<'_>) -> Poll<Outcome> {
        let poll = || poll_caught(shared, &mut self.future, cx);
        let outcome = ready!(Inherited::enter(self.context.as_ref(), poll));
        if let Some(began) = self.began {
            record(shared, began, &outcome);
        }
        Poll::Ready(outcome)
    }
}

/// Polls a handler, and converts a panic into an error.
#[inline]
fn poll_caught(shared: &Shared, future: &mut HandlerFuture, cx: &mut Context<'_>) -> Poll<Outcome> {
    // A future that panicked is never polled again, so `AssertUnwindSafe` cannot expose its broken
    // state.
    catch_unwind(AssertUnwindSafe(|| future.as_mut().poll(cx)))
        .unwrap_or_else(|panic| Poll::Ready(note_panic(shared, panic.as_ref())))
}

/// Records the duration and the outcome of a request, and returns the time.
#[inline]
fn record(shared: &Shared, began: Time, outcome: &Outcome) -> Time {
    let now = shared.clock.now();
    shared.handled.record(now - began);
    if outcome.is_err() {
        shared.handler_errors.fetch_add(1, Ordering::Relaxed);
    }
    now
}

#[cold]
fn note_panic(shared: &Shared, panic: &(dyn Any + Send)) -> Outcome {
    shared.with(|core, _| core.counters_mut().handler_panics += 1);
    Err(HandlerError::failed(format!("the handler panicked: {}", panic_message(panic))))
}
