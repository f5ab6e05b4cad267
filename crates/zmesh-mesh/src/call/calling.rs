//! A call that is about to be sent, and its options.

use std::fmt;
use std::future::{Future, IntoFuture};
use std::pin::Pin;
use std::task::{Context as TaskContext, Poll, ready};
use std::time::Duration;

use zmesh_protocol::headers::Headers;

use super::reply::{DecodeReply, Reply};
use super::retry::{Attempts, Flight, Options, SendAttempt};
use super::stream_receiver::Replies;
use crate::error::RequestError;
use crate::handler::context::Context;
use crate::mesh::Mesh;
use crate::message::body::{Encoded, MessageBody, set_header};
use crate::trace::Span;

/// A call that is sent when it is awaited. See [`Mesh::call`].
#[must_use = "a call is sent when it is awaited"]
pub struct Calling<R> {
    node: Mesh,
    body: Encoded,
    options: Options,
    decode: DecodeReply<R>,
}

impl<R> Calling<R> {
    #[inline]
    pub(super) fn new(node: &Mesh, subject: &str, body: Encoded, decode: DecodeReply<R>) -> Self {
        let options = Options { subject: subject.into(), ..Options::default() };
        Self { node: node.weak(), body, options, decode }
    }

    /// The subject of the call.
    pub fn subject(&self) -> &str {
        &self.options.subject
    }

    /// Waits for the reply at most this long, including all retries. An inherited deadline that is
    /// earlier still applies. For a [stream](Self::stream), this limits the wait for each reply.
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.options.timeout = Some(timeout);
        self
    }

    /// Adds a header, as [`Request::header`](crate::message::request::Request::header) does.
    pub fn header(mut self, name: impl AsRef<str>, value: impl AsRef<str>) -> Self {
        set_header(&mut self.body, name.as_ref(), value.as_ref());
        self
    }

    /// Replaces all headers that were set so far.
    pub fn headers(mut self, headers: Headers) -> Self {
        self.body = self.body.map(|body| MessageBody { headers, ..body });
        self
    }

    /// Declares that the request may be handled more than once.
    ///
    /// If its server is lost, the call goes to another one immediately. If its server has not
    /// replied after 1 s or a third of the timeout, whichever is shorter, a second one gets the
    /// call too, and the first reply wins. An error that a handler returns is final.
    pub fn idempotent(mut self) -> Self {
        self.options.is_idempotent = true;
        self
    }

    /// Never sends the call to an offer with this [tag](super::OfferOptions::tag).
    pub fn except(mut self, tag: &str) -> Self {
        self.options.except = Some(tag.into());
        self
    }

    /// Inherits from `context` instead of from the handler that awaits the call. With
    /// `Context::default()`, the call inherits nothing.
    pub fn context(mut self, context: Context) -> Self {
        self.options.context = Some(Box::new(context));
        self
    }

    /// Returns the reply without decoding it, with its headers and the node that sent it.
    pub fn undecoded(self) -> Calling<Reply> {
        let Self { node, body, options, decode: _ } = self;
        Calling { node, body, options, decode: Ok }
    }

    /// Sends the call, and returns the stream of its replies. A server that does not
    /// [stream](Mesh::serve_stream) sends one reply.
    ///
    /// Until the first reply arrives, the call goes elsewhere as any call does. After that it
    /// stays with its server. Only an inherited deadline limits the duration of the whole stream.
    ///
    /// # Errors
    ///
    /// [`RequestError`]: the call could not be sent to any server. Errors of the server are
    /// returned by [`Replies::next`].
    ///
    /// # Cancel safety
    ///
    /// Dropping the future cancels the call.
    pub async fn stream(self) -> Result<Replies<R>, RequestError> {
        let options = Options { is_stream: true, ..self.options };
        Replies::open(Attempts::new(self.node, self.body, options)?, self.decode).await
    }
}

impl<R> Clone for Calling<R> {
    fn clone(&self) -> Self {
        let Self { node, body, options, decode } = self;
        Self { node: node.clone(), body: body.clone(), options: options.clone(), decode: *decode }
    }
}

/// The tower service that sends a [`Calling`], of any node and subject. Put the caller's layers
/// around it.
#[derive(Clone, Copy, Debug, Default)]
pub struct CallService;

impl<R> tower_service::Service<Calling<R>> for CallService {
    type Response = R;
    type Error = RequestError;
    type Future = Called<R>;

    fn poll_ready(&mut self, _: &mut TaskContext<'_>) -> Poll<Result<(), RequestError>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, call: Calling<R>) -> Called<R> {
        call.into_future()
    }
}

impl<R> IntoFuture for Calling<R> {
    type Output = Result<R, RequestError>;
    type IntoFuture = Called<R>;

    /// Sends the call immediately if a server is known.
    #[inline]
    fn into_future(self) -> Called<R> {
        Called { stage: Stage::begin(self.node, self.body, self.options), decode: self.decode }
    }
}

/// The future of a [`Calling`].
#[must_use = "dropping the future cancels the call"]
pub struct Called<R> {
    stage: Stage,
    decode: DecodeReply<R>,
}

#[expect(clippy::large_enum_variant, reason = "the large one is the usual one")]
enum Stage {
    /// The first attempt is in flight. Most calls get no further, and so need no allocation here.
    Sent(Attempts, Flight),
    /// The call waits for a server, hedges, or fails over.
    Continued(Pin<Box<dyn Future<Output = Completed> + Send>>),
    Ended,
}

/// The result of a call, and the span on which a failure is noted.
type Completed = (Result<Reply, RequestError>, Span);

impl Stage {
    #[inline]
    fn begin(node: Mesh, body: Encoded, options: Options) -> Self {
        let mut attempts = match Attempts::new(node, body, options) {
            Ok(attempts) => attempts,
            Err(error) => {
                return Self::Continued(Box::pin(async { (Err(error), Span::default()) }));
            }
        };
        match attempts.try_send_first() {
            Ok(SendAttempt::Now(flight)) if !attempts.may_hedge(&flight) => {
                Self::Sent(attempts, flight)
            }
            Ok(SendAttempt::Now(flight)) => Self::continued(attempts, Ok(Some(flight))),
            Ok(SendAttempt::Later(_)) => Self::continued(attempts, Ok(None)),
            Err(error) => Self::continued(attempts, Err(error)),
        }
    }

    #[cold]
    fn continued(mut attempts: Attempts, next: Result<Option<Flight>, RequestError>) -> Self {
        Self::Continued(Box::pin(async move { (attempts.reply(next).await, attempts.span) }))
    }

    /// Continues after the first attempt has failed.
    #[cold]
    fn fail_over(&mut self, error: RequestError) {
        if let Self::Sent(mut attempts, flight) = std::mem::replace(self, Self::Ended) {
            let next = attempts.failed(&flight.server, error).map(|()| None);
            *self = Self::continued(attempts, next);
        }
    }
}

impl<R> Future for Called<R> {
    type Output = Result<R, RequestError>;

    #[inline]
    fn poll(self: Pin<&mut Self>, cx: &mut TaskContext<'_>) -> Poll<Self::Output> {
        let Self { stage, decode } = self.get_mut();
        let result = loop {
            match stage {
                Stage::Sent(attempts, flight) => match ready!(flight.poll(cx)) {
                    Ok(reply) => {
                        let result = flight.only_reply(reply).and_then(*decode);
                        break result.inspect_err(|error| attempts.span.failed(error));
                    }
                    Err(error) => stage.fail_over(error),
                },
                Stage::Continued(rest) => {
                    let (reply, span) = ready!(rest.as_mut().poll(cx));
                    break reply.and_then(*decode).inspect_err(|error| span.failed(error));
                }
                Stage::Ended => panic!("a future is not polled after its end"),
            }
        };
        *stage = Stage::Ended;
        Poll::Ready(result)
    }
}

impl<R> fmt::Debug for Called<R> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Called").finish_non_exhaustive()
    }
}

impl<R> fmt::Debug for Calling<R> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Calling").field("subject", &self.options.subject).finish_non_exhaustive()
    }
}
