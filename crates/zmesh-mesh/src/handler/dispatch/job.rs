//! One message for one handler, from the handler's start to the reply.

use std::any::Any;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use zmesh_base::error::ErrorCode;
use zmesh_base::{RequestId, Time};
use zmesh_protocol::payload::Format;

use crate::core::Core;
use crate::error::HandlerError;
use crate::handler::context::Context as Inherited;
use crate::handler::{Call, HandlerFn, HandlerFuture, Middleware, Next, Outcome};
use crate::lifecycle::panic_message;
use crate::message::ReplyTo;
use crate::shared::{Shared, Ticket};
use crate::trace::Span;

/// A message for one handler.
pub(super) struct HandlerJob {
    pub(super) handler: HandlerFn,
    pub(super) call: Call,
    pub(super) middleware: Option<Arc<[Arc<dyn Middleware>]>>,
    pub(super) reply_to: ReplyTo,
    pub(super) deadline: Option<Time>,
    /// Acknowledges a flow-controlled tick on drop, which happens when the handler starts or the
    /// job is discarded.
    pub(super) receipt: Option<Arc<TickAck>>,
}

impl HandlerJob {
    /// The bytes that count against the total limit. System handlers have their own limits, and a
    /// slow application must not starve them.
    pub(super) fn held_bytes(&self) -> usize {
        if self.is_system() { 0 } else { self.call.payload.len() }
    }

    pub(super) fn is_system(&self) -> bool {
        self.call.peer.subject.is_system()
    }

    #[inline(always)]
    pub(super) fn start(self, shared: &Shared, now: Option<Time>) -> RunningHandler {
        let is_system = self.is_system();
        let is_counted = self.reply_to.request != RequestId::NONE && !is_system;
        let began = is_counted.then(|| now.unwrap_or_else(|| shared.clock.now()));
        let handler = self.handler;
        let span = Span::handler(&self.call);
        // System handlers pass nothing on: the services have timeouts of their own.
        let peer = &self.call.peer;
        let has_context = !is_system && (self.deadline.is_some() || !peer.headers().is_empty());
        let context = has_context.then(|| peer.context());
        let begin = || match self.middleware {
            // A handler may also panic before it returns its future.
            None => catch_unwind(AssertUnwindSafe(|| handler(self.call))).unwrap_or_else(|panic| {
                let outcome = note_panic(shared, panic.as_ref());
                Box::pin(std::future::ready(outcome))
            }),
            // The middleware runs inside the poll, where panics are caught.
            Some(all) => Box::pin(async { Next::new(all, handler).run(self.call).await }),
        };
        let future = span.within(|| Inherited::enter(context.as_ref(), begin));
        RunningHandler { future: span.around(future), began, context }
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
    /// Polls the handler and converts a panic into an error. Records a request's duration, and
    /// returns its end time.
    pub(super) fn poll(
        &mut self,
        shared: &Shared,
        cx: &mut Context<'_>,
    ) -> Poll<(Outcome, Option<Time>)> {
        let poll = || Inherited::enter(self.context.as_ref(), || self.future.as_mut().poll(cx));
        // A future that panicked is never polled again, so `AssertUnwindSafe` cannot expose its
        // broken state.
        let outcome = match catch_unwind(AssertUnwindSafe(poll)) {
            Ok(poll) => ready!(poll),
            Err(panic) => note_panic(shared, panic.as_ref()),
        };
        let ended = self.began.map(|began| {
            let now = shared.clock.now();
            shared.handled.record(now - began);
            if outcome.is_err() {
                shared.handler_errors.fetch_add(1, Ordering::Relaxed);
            }
            now
        });
        Poll::Ready((outcome, ended))
    }
}

fn note_panic(shared: &Shared, panic: &(dyn Any + Send)) -> Outcome {
    shared.with(|core, _| core.counters_mut().handler_panics += 1);
    Err(HandlerError::failed(format!("the handler panicked: {}", panic_message(panic))))
}

/// Acknowledges a flow-controlled tick once all its handlers have started.
pub(super) struct TickAck {
    pub(super) shared: Arc<Shared>,
    pub(super) reply_to: ReplyTo,
    pub(super) dropped: AtomicBool,
}

impl Drop for TickAck {
    fn drop(&mut self) {
        let outcome = if self.dropped.load(Ordering::Relaxed) {
            Err(HandlerError::new(ErrorCode::Busy, "the handler queue is full"))
        } else {
            Ok((Format::Raw, Bytes::new()))
        };
        finish(&self.shared, self.reply_to, outcome);
    }
}

pub(super) fn finish(shared: &Shared, reply_to: ReplyTo, outcome: Outcome) {
    shared.with(|core, now| reply(core, now, reply_to, outcome));
}

pub(super) fn reply(core: &mut Core<Ticket>, now: Time, to: ReplyTo, outcome: Outcome) {
    match (to.request, outcome) {
        (RequestId::NONE, Ok(_)) => {}
        (RequestId::NONE, Err(error)) => core.tick_failed(now, to.route, &error),
        (_, Ok((format, payload))) => core.reply(now, to, format, &payload),
        (request, Err(error)) => {
            core.reply_error(now, to.route, request, error.code, &error.message);
        }
    }
}
