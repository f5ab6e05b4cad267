//! Shell: Requests in flight: futures that resolve to a reply or a typed error.

use std::fmt;
use std::future::{Future, IntoFuture};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use serde::de::DeserializeOwned;
use smol_str::SmolStr;
use tokio::sync::oneshot;
use zmesh_base::{NodeId, internals};
use zmesh_protocol::payload::Format;
use zmesh_protocol::value;

use super::Reply;
use super::body::{Encoded, header_methods};
use super::failover::Failover;
use super::peer_choice::{Choice, Filter};
use super::stalls::RequestMark;
use crate::error::RequestError;
use crate::peers::RequiredLabel;
use crate::shared::{InFlight, Shared, Ticket};
use crate::trace::Span;

/// The recipient of a request.
pub(crate) enum RequestTarget {
    Any(Filter, Choice),
    Node(SmolStr),
}

/// A request that is sent when it is awaited. See [`Mesh::request`](crate::mesh::Mesh::request).
#[must_use = "a request is sent when it is awaited"]
pub struct Request<R> {
    pub(crate) shared: Arc<Shared>,
    pub(crate) target: RequestTarget,
    pub(crate) subject: SmolStr,
    pub(crate) body: Encoded,
    pub(crate) timeout: Duration,
    pub(crate) system: bool,
    pub(crate) provided: Option<RequiredLabel>,
    pub(crate) mark: Option<RequestMark>,
    pub(crate) decode: fn(Reply) -> Result<R, RequestError>,
}

#[internals]
impl<R> Request<R> {
    /// Waits for the reply at most this long [default: the node's request timeout].
    ///
    /// The remaining time is sent with the request. A node that receives the request too late does
    /// not run the handler.
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }

    header_methods!();

    /// Returns the reply without decoding it, whatever its format.
    pub fn undecoded(self) -> Request<Undecoded> {
        Request {
            shared: self.shared,
            target: self.target,
            subject: self.subject,
            body: self.body,
            timeout: self.timeout,
            system: self.system,
            provided: self.provided,
            mark: self.mark,
            decode: undecoded,
        }
    }

    /// Sends the request only if the peer currently has this label; otherwise the error is
    /// [`RequestError::NoNodesMatchFilter`]. Later incarnations of the peer refuse the request, so
    /// it reaches only the process that announced the label.
    #[internal]
    pub(crate) fn provided(mut self, announced: Option<RequiredLabel>) -> Self {
        self.provided = announced;
        self
    }

    /// Lets a watcher find the request among those in flight.
    #[internal]
    pub(crate) fn set_mark(&mut self, mark: RequestMark) {
        self.mark = Some(mark);
    }

    /// Sets how a matching node is chosen [default: the node with the fewest requests in flight
    /// from this node]. Has no effect on a request to a specific node.
    pub fn choose(mut self, by: Choice) -> Self {
        if let RequestTarget::Any(_, choice) = &mut self.target {
            *choice = by;
        }
        self
    }

    /// Sends the request and returns the future of its reply.
    fn send(self) -> Response<R> {
        let shared = self.shared;
        let decode = self.decode;
        let mut body = match self.body {
            Ok(body) => body,
            Err(invalid) => {
                let state = State::Failed(RequestError::Invalid(invalid));
                return Response { decode, state, failover: None, span: Span::default() };
            }
        };
        let system = self.system;
        let timeout = self.timeout;
        let span = Span::request(&self.subject, &mut body.headers);
        let to = match self.target {
            RequestTarget::Node(node) => node,
            RequestTarget::Any(filter, choice) => {
                let deadline = shared.clock.now() + timeout;
                let tried = Vec::new();
                let subject = self.subject;
                let mut failover = Box::new(Failover {
                    filter,
                    choice,
                    subject,
                    body,
                    system,
                    timeout,
                    deadline,
                    tried,
                });
                let state = match failover.send(&shared) {
                    Ok(in_flight) => State::Waiting(in_flight),
                    Err(error) => State::Failed(error),
                };
                return Response { decode, state, failover: Some(failover), span };
            }
        };
        let message = body.message(&self.subject, system);
        let (caller, receiver) = oneshot::channel();
        let ticket = match self.mark {
            Some(mark) => Ticket::Watched(caller, mark),
            None => Ticket::Caller(caller),
        };
        let sent = shared.send(|core, now| {
            // Checked under the same lock as the sending, so that the peer cannot change in between.
            if let Some(required) = &self.provided
                && core.peers().announces(&to, required) == Some(false)
            {
                return Err(RequestError::NoNodesMatchFilter);
            }
            let sent = core.request(now, &to, message, timeout, ticket);
            sent.map_err(|(_, error)| error)
        });
        let state = match sent {
            Ok(request) => State::Waiting(InFlight { shared, request, receiver }),
            Err(error) => State::Failed(error),
        };
        Response { decode, state, failover: None, span }
    }
}

impl<R> IntoFuture for Request<R> {
    type Output = Result<R, RequestError>;
    type IntoFuture = Response<R>;

    fn into_future(self) -> Response<R> {
        self.send()
    }
}

impl<R> fmt::Debug for Request<R> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Request").field("subject", &self.subject).finish_non_exhaustive()
    }
}

/// The future of a reply.
///
/// # Cancel safety
///
/// Dropping it drops the reply. The handler [is notified](crate::handler::Peer::cancelled) but not
/// stopped.
#[must_use = "futures do nothing unless they are awaited"]
pub struct Response<R> {
    decode: fn(Reply) -> Result<R, RequestError>,
    state: State,
    /// Set if the request may fail over to other nodes.
    failover: Option<Box<Failover>>,
    /// The request's span, which ends with the reply.
    span: Span,
}

enum State {
    Done,
    Failed(RequestError),
    Waiting(InFlight),
}

impl<R> Future for Response<R> {
    type Output = Result<R, RequestError>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        loop {
            let result = match &mut self.state {
                State::Waiting(in_flight) => {
                    match ready!(Pin::new(&mut in_flight.receiver).poll(cx)) {
                        Ok(result) => result,
                        Err(_closed) => Err(RequestError::Stopped),
                    }
                }
                State::Failed(_) | State::Done => Err(RequestError::Stopped),
            };
            let ended = std::mem::replace(&mut self.state, State::Done);
            let result = match (ended, result, &mut self.failover) {
                (State::Failed(error), _, _) => Err(error),
                (State::Waiting(last), Err(error), Some(failover)) => {
                    match failover.retry(&last.shared, error) {
                        Ok(next) => {
                            self.state = State::Waiting(next);
                            continue;
                        }
                        Err(error) => Err(error),
                    }
                }
                (_, result, _) => result,
            };
            let result = result.and_then(self.decode);
            let span = std::mem::take(&mut self.span);
            if let Err(error) = &result {
                span.failed(error);
            }
            return Poll::Ready(result);
        }
    }
}

impl<R> fmt::Debug for Response<R> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Response").finish_non_exhaustive()
    }
}

/// A reply that has not been decoded. See [`Request::undecoded`].
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Undecoded {
    /// The peer that replied.
    pub peer: NodeId,
    /// How the payload is encoded.
    pub format: Format,
    /// The payload.
    pub payload: Bytes,
}

/// The undecoded reply to one request, without failover.
impl Future for InFlight {
    type Output = Result<Undecoded, RequestError>;

    #[inline]
    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let result = ready!(Pin::new(&mut self.receiver).poll(cx));
        Poll::Ready(result.map_err(|_| RequestError::Stopped)?.and_then(undecoded))
    }
}

fn undecoded(reply: Reply) -> Result<Undecoded, RequestError> {
    Ok(Undecoded { peer: reply.peer, format: reply.format, payload: reply.payload })
}

/// Decodes a reply as a value.
pub(crate) fn typed<R: DeserializeOwned>(reply: Reply) -> Result<R, RequestError> {
    let decoded = value::decode(reply.format, &reply.payload);
    decoded.map_err(|error| RequestError::InvalidReply { peer: reply.peer, error })
}

/// Returns the bytes of a reply, whatever its format.
pub(crate) fn bytes(reply: Reply) -> Result<Bytes, RequestError> {
    Ok(reply.payload)
}

/// A request to every matching peer; awaiting it returns one result per peer, in the order of their
/// ids. See [`Mesh::request_all`](crate::mesh::Mesh::request_all).
#[must_use = "requests are sent when they are awaited"]
pub struct RequestAll<R> {
    pub(crate) requests: Vec<(NodeId, Request<R>)>,
}

impl<R> RequestAll<R> {
    /// Waits for each reply at most this long [default: the node's request timeout].
    pub fn timeout(self, timeout: Duration) -> Self {
        self.each(|request| request.timeout(timeout))
    }

    /// Sends a header with each request; see [`Request::header`].
    pub fn header(self, name: impl AsRef<str>, value: impl AsRef<str>) -> Self {
        self.each(|request| request.header(&name, &value))
    }

    fn each(mut self, change: impl Fn(Request<R>) -> Request<R>) -> Self {
        let requests = self.requests.into_iter();
        self.requests = requests.map(|(node, request)| (node, change(request))).collect();
        self
    }
}

impl<R: Send + 'static> IntoFuture for RequestAll<R> {
    type Output = Result<Vec<(NodeId, Result<R, RequestError>)>, RequestError>;
    type IntoFuture = Pin<Box<dyn Future<Output = Self::Output> + Send>>;

    fn into_future(self) -> Self::IntoFuture {
        // Send all requests before awaiting the first reply.
        let sent: Vec<_> =
            self.requests.into_iter().map(|(node, request)| (node, request.send())).collect();
        Box::pin(async move {
            if sent.is_empty() {
                return Err(RequestError::NoNodesMatchFilter);
            }
            let mut results = Vec::with_capacity(sent.len());
            for (node, response) in sent {
                results.push((node, response.await));
            }
            Ok(results)
        })
    }
}

impl<R> fmt::Debug for RequestAll<R> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RequestAll").field("peers", &self.requests.len()).finish_non_exhaustive()
    }
}
