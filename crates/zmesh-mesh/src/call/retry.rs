//! Shell: Sends one call to one server after another, until one has answered.
//!
//! Invariant: unless the call is idempotent, it is sent again only after an attempt without effect,
//! or to one handler beside a queue group that may only listen.

use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::task::{Context as TaskContext, Poll, ready};
use std::time::Duration;

use smol_str::SmolStr;
use zmesh_base::error::ErrorCode;
use zmesh_base::limit::HEDGE_DELAY;
use zmesh_base::{Effect, NodeId, Time};
use zmesh_protocol::access::Verb;
use zmesh_protocol::payload::PayloadError;

use super::directory::{Chosen, Query, Tried};
use super::reply::{Answer, Reply};
use super::service::{FoundServer, Service};
use super::stream_inboxes::StreamInbox;
use super::wire;
use crate::call::served::Addressee;
use crate::error::RequestError;
use crate::handler::context::Context;
use crate::mesh::Mesh;
use crate::message::body::{Encoded, MessageBody};
use crate::message::failover::may_fail_over;
use crate::message::request::Undecoded;
use crate::shared::InFlight;
use crate::trace::Span;

/// What the caller has chosen.
#[derive(Clone, Default)]
pub(super) struct Options {
    pub(super) subject: SmolStr,
    pub(super) timeout: Option<Duration>,
    pub(super) except: Option<Box<str>>,
    pub(super) context: Option<Box<Context>>,
    pub(super) is_idempotent: bool,
    pub(super) is_stream: bool,
}

/// The state of one call.
pub(super) struct Attempts {
    node: Mesh,
    options: Options,
    body: MessageBody,
    pub(super) span: Span,
    began: Time,
    /// The time for finding a server and getting its first reply.
    pub(super) timeout: Duration,
    /// When the deadline that servers are given ends, counted from `began`.
    limit: Duration,
    tried: Vec<Tried>,
    /// Whether the call has found a server absent since it last waited, and has given it a second
    /// chance.
    has_rerouted: bool,
    /// The error to return if no other server is left.
    error: Option<Box<RequestError>>,
}

/// One attempt in flight; dropping it cancels the attempt.
pub(super) struct Flight {
    pub(super) server: Chosen,
    request: InFlight,
    /// Set if the server may send a stream.
    pub(super) inbox: Option<Box<StreamInbox>>,
}

/// The result of trying to send a call without waiting.
pub(super) enum SendAttempt {
    /// Not yet: try again when the known servers change, or at this time.
    Later(Time),
    Now(Flight),
}

impl Attempts {
    #[inline]
    pub(super) fn new(
        node: Mesh,
        body: Encoded,
        mut options: Options,
    ) -> Result<Self, RequestError> {
        let mut body = body.map_err(RequestError::Invalid)?;
        let context = options.context.take().map_or_else(Context::current, |context| *context);
        let inherited = context.time_left();
        if inherited == Some(Duration::ZERO) {
            return Err(RequestError::Expired);
        }
        context.propagate(&mut body.headers);
        let span = Span::request(&options.subject, &mut body.headers);
        let limit = inherited.unwrap_or(Duration::MAX);
        let timeout = options.timeout.or(inherited).unwrap_or_else(|| node.request_timeout());
        let timeout = timeout.min(limit);
        let began = node.clock().now();
        let limit = if options.is_stream { limit } else { timeout };
        Ok(Self {
            node,
            options,
            body,
            span,
            began,
            timeout,
            limit,
            tried: Vec::new(),
            has_rerouted: false,
            error: None,
        })
    }

    /// Sends the call to the best server, as soon as it is created.
    #[inline]
    pub(super) fn try_send_first(&mut self) -> Result<SendAttempt, RequestError> {
        self.try_send(self.began, false)
    }

    /// Sends the call to the best server that has not been tried.
    #[inline(always)]
    fn try_send(
        &mut self,
        mut now: Time,
        needs_handler: bool,
    ) -> Result<SendAttempt, RequestError> {
        loop {
            // The first attempt needs no arithmetic.
            let elapsed = if now == self.began { Duration::ZERO } else { now - self.began };
            let is_over = elapsed >= self.timeout;
            if is_over && !self.tried.is_empty() {
                return Err(self.exhausted());
            }
            let Options { subject, except, .. } = &self.options;
            let except = except.as_deref();
            let tried = &self.tried;
            let query = Query { subject, except, tried, needs_handler };
            // Half of the time is left for the server.
            let may_wait = !is_over && (elapsed.is_zero() || elapsed < self.timeout - elapsed);
            let service = Service::on(&self.node);
            let server = match service.find(&self.node, now, query, may_wait) {
                FoundServer::Server(server) => server,
                FoundServer::Later(until) if !is_over => {
                    self.check()?;
                    self.has_rerouted = false;
                    let limit = self.began + if may_wait { self.timeout / 2 } else { self.timeout };
                    return Ok(SendAttempt::Later(until.min(limit)));
                }
                FoundServer::Later(_) | FoundServer::Nobody => return Err(self.exhausted()),
            };
            let streams = self.options.is_stream && server.offer.is_some();
            let inbox =
                streams.then(|| Box::new(service.inboxes.open(&self.node, &server.node, subject)));
            let addressee = server.offer.map(|offer| Addressee {
                incarnation: server.incarnation,
                offer,
                stream: inbox.as_ref().map_or(0, |inbox| inbox.id()),
            });
            let to = &server.node;
            let left = self.limit.saturating_sub(elapsed);
            match self.node.attempt(now, to, addressee, &self.options.subject, &self.body, left) {
                Ok(request) => return Ok(SendAttempt::Now(Flight { server, request, inbox })),
                Err(error) => self.failed(&server, error)?,
            }
            now = self.node.clock().now();
        }
    }

    /// Like [`try_send`](Self::try_send), but waits while servers may still become known.
    pub(super) async fn send(&mut self) -> Result<Flight, RequestError> {
        let service = Service::of(&self.node);
        loop {
            let mut changed = pin!(service.changed.notified());
            // Register before the attempt, so that no notification is missed.
            changed.as_mut().enable();
            match self.try_send(self.node.clock().now(), false)? {
                SendAttempt::Later(until) => {
                    drop(tokio::time::timeout_at(self.node.clock().instant(until), changed).await);
                }
                SendAttempt::Now(flight) => return Ok(flight),
            }
        }
    }

    /// Whether a second server may get the call while this attempt is in flight.
    #[inline]
    pub(super) fn may_hedge(&self, flight: &Flight) -> bool {
        self.options.is_idempotent || flight.server.may_only_listen
    }

    /// Completes a call that expects one reply. `next` is the attempt in flight, if there is one.
    pub(super) async fn reply(
        &mut self,
        next: Result<Option<Flight>, RequestError>,
    ) -> Result<Reply, RequestError> {
        let mut next = next?;
        loop {
            let mut flight = match next.take() {
                Some(flight) => flight,
                None => self.send().await?,
            };
            let result = if self.may_hedge(&flight) {
                self.hedged(&mut flight, &mut next, Flight::poll).await
            } else {
                poll_fn(|cx| flight.poll(cx)).await
            };
            match result {
                Ok(reply) => return flight.only_reply(reply),
                Err(error) => self.failed(&flight.server, error)?,
            }
        }
    }

    /// Waits for `flight`, and involves a second server if that takes long. The flight that ends
    /// first is left in `flight`, and the other one in `other`.
    pub(super) async fn hedged<T>(
        &mut self,
        flight: &mut Flight,
        other: &mut Option<Flight>,
        poll: fn(&mut Flight, &mut TaskContext<'_>) -> Poll<T>,
    ) -> T {
        let after = HEDGE_DELAY.min(self.timeout / 3);
        if let Ok(result) = tokio::time::timeout(after, poll_fn(|cx| poll(flight, cx))).await {
            return result;
        }
        if self.options.is_idempotent {
            Service::on(&self.node).suspect(&self.node, &flight.server.node);
        }
        self.tried.push(flight.server.tried(true));
        // All queue groups have got the call already.
        let needs_handler = !self.options.is_idempotent;
        let Ok(SendAttempt::Now(second)) = self.try_send(self.node.clock().now(), needs_handler)
        else {
            return poll_fn(|cx| poll(flight, cx)).await;
        };
        self.tried.push(second.server.tried(true));
        let second = other.insert(second);
        poll_fn(|cx| {
            if let Poll::Ready(result) = poll(flight, cx) {
                return Poll::Ready(result);
            }
            let result = ready!(poll(second, cx));
            std::mem::swap(flight, second);
            Poll::Ready(result)
        })
        .await
    }

    /// Records a failed attempt. Returns the error unless the call may go to another server.
    pub(super) fn failed(
        &mut self,
        server: &Chosen,
        error: RequestError,
    ) -> Result<(), RequestError> {
        let code = error.code();
        let is_absent = matches!(code, ErrorCode::NodeNotFound | ErrorCode::ProtocolNotReady);
        let is_lost = matches!(code, ErrorCode::PeerLost | ErrorCode::RequestTimeout);
        if is_absent || is_lost {
            Service::on(&self.node).suspect(&self.node, &server.node);
        }
        if let RequestError::Timeout { peer, .. } = error {
            // The attempt had only the remaining time.
            return Err(RequestError::Timeout { peer, after: self.timeout });
        }
        if !(is_absent || may_fail_over(&error) || is_lost && self.options.is_idempotent) {
            return Err(error);
        }
        // A relay may take the place of the link that has just ended.
        if is_absent && !std::mem::replace(&mut self.has_rerouted, true) {
            return Ok(());
        }
        let tried = server.tried(matches!(code, ErrorCode::Busy | ErrorCode::WouldBlock));
        self.tried.retain(|other| !other.is_same_server(&tried));
        self.tried.push(tried);
        let weight = |error: &RequestError| {
            (error.effect() == Effect::Unknown, error.code() != ErrorCode::NoHandler)
        };
        if !is_absent && self.error.as_ref().is_none_or(|kept| weight(kept) < weight(&error)) {
            self.error = Some(Box::new(error));
        }
        Ok(())
    }

    /// Checks what an attempt would have checked, for a call that has no server.
    fn check(&self) -> Result<(), RequestError> {
        if self.node.is_stopped() {
            return Err(RequestError::Stopped);
        }
        let subject = &self.options.subject;
        self.node.check(subject, &self.body.payload).map_err(RequestError::Invalid)?;
        self.node
            .check_own(Verb::Call, subject)
            .map_err(|denied| RequestError::Invalid(denied.into()))
    }

    /// The error of a call that has no server left.
    fn exhausted(&self) -> RequestError {
        let not_served = || RequestError::NotServed { subject: self.options.subject.to_string() };
        self.error.as_deref().cloned().or_else(|| self.check().err()).unwrap_or_else(not_served)
    }
}

impl Flight {
    /// The reply to a call that is no stream.
    #[inline]
    pub(super) fn only_reply(&self, reply: Option<Reply>) -> Result<Reply, RequestError> {
        reply.ok_or_else(|| malformed(self.server.node.clone()))
    }

    /// The outcome of the attempt: its only reply, or `None` at the end of a stream.
    #[inline]
    pub(super) fn poll(
        &mut self,
        cx: &mut TaskContext<'_>,
    ) -> Poll<Result<Option<Reply>, RequestError>> {
        let Undecoded { peer, format, mut payload } = ready!(Pin::new(&mut self.request).poll(cx))?;
        Poll::Ready(match self.server.offer {
            None => Ok(Some(Reply::new(peer, Answer::new(format, payload)))),
            Some(_) => read_reply(&peer, &mut payload),
        })
    }
}

/// Takes the next reply from a batch; `None` if it is empty.
pub(super) fn read_reply(
    peer: &NodeId,
    batch: &mut bytes::Bytes,
) -> Result<Option<Reply>, RequestError> {
    let answer = wire::read_answer(batch).map_err(|_| malformed(peer.clone()))?;
    Ok(answer.map(|answer| Reply::new(peer.clone(), answer)))
}

fn malformed(peer: NodeId) -> RequestError {
    let error = PayloadError::Decode("malformed, see docs/internals/calls.md".to_owned());
    RequestError::InvalidReply { peer, error }
}
