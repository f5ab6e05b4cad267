//! Shell: What a handler receives and returns, and how functions become handlers.

use std::fmt;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::core::Delivery;
use super::error::HandlerError;
use super::in_hand::InHand;
use crate::error::ErrorCode;
use crate::id::{NodeId, RequestId};
use crate::protocol::envelope::{Format, Subject};
use crate::protocol::handlers::Verb;
use crate::protocol::headers::Headers;
use crate::protocol::payload;
use crate::time::{Clock, Time};
use crate::transport::Route;

/// A handler of any payload type, with the decoding inside.
pub(crate) type HandlerFn = Arc<dyn Fn(Call) -> HandlerFuture + Send + Sync>;
/// A handler at work.
pub(crate) type HandlerFuture = Pin<Box<dyn Future<Output = Outcome> + Send>>;
/// The bytes of an outcome.
pub(crate) type Answer = (Format, Bytes);

/// The result of a handler: the encoded reply, or an error.
pub type Outcome = Result<Answer, HandlerError>;

/// The sender of a message, and how long it waits.
#[derive(Clone)]
pub struct Peer {
    pub(crate) node: NodeId,
    pub(crate) subject: Subject,
    pub(crate) deadline: Option<Time>,
    headers: Headers,
    pub(crate) clock: Clock,
    route: Route,
    request: RequestId,
    in_hand: Arc<InHand>,
}

impl Peer {
    /// The sender's id, as it was checked in the handshake.
    pub fn id(&self) -> &NodeId {
        &self.node
    }

    /// The subject of the message, with the words that `*` and `>` matched.
    pub fn subject(&self) -> &str {
        self.subject.as_str()
    }

    /// What the sender has put beside the payload. To pass it on with everything that the handler sends, use
    /// [`Node::with_headers`](crate::node::Node::with_headers).
    ///
    /// ```
    /// use zmesh::{HandlerError, Peer};
    ///
    /// async fn orders(from: Peer, _day: String) -> Result<Vec<u64>, HandlerError> {
    ///     match from.headers().get("tenant") {
    ///         Some("a") => Ok(vec![7]),
    ///         _ => Err(HandlerError::refused("no such tenant")),
    ///     }
    /// }
    /// ```
    pub fn headers(&self) -> &Headers {
        &self.headers
    }

    /// The time until the caller stops waiting for the reply; none for a tick without a deadline.
    pub fn time_left(&self) -> Option<Duration> {
        self.deadline.map(|deadline| deadline.saturating_since(self.clock.now()))
    }

    /// Completes when nobody waits for the reply any more: the deadline has passed, the caller has dropped its
    /// request, or the link to it is lost. Never for a tick. A caller with an earlier release of zmesh does not
    /// tell that it dropped its request.
    ///
    /// A handler is not stopped by itself, since it may be in the middle of something.
    ///
    /// # Cancel safety
    ///
    /// Safe to drop and to call again.
    ///
    /// # Examples
    ///
    /// ```
    /// # async fn render(_page: String) -> Vec<u8> { Vec::new() }
    /// use zmesh::{HandlerError, Peer};
    ///
    /// async fn preview(from: Peer, page: String) -> Result<Vec<u8>, HandlerError> {
    ///     tokio::select! {
    ///         image = render(page) => Ok(image),
    ///         () = from.cancelled() => Err(HandlerError::refused("nobody waits for it")),
    ///     }
    /// }
    /// ```
    pub async fn cancelled(&self) {
        let late = async {
            match self.deadline {
                Some(deadline) => tokio::time::sleep_until(self.clock.instant(deadline)).await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            () = self.in_hand.given_up(self.route, self.request) => {}
            () = late => {}
        }
    }
}

impl fmt::Debug for Peer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Peer").field("id", &self.node).field("subject", &self.subject()).finish()
    }
}

/// A message as it arrived, for raw handlers and middleware.
#[derive(Clone, Debug)]
pub struct Call {
    /// The sender.
    pub peer: Peer,
    /// Whether a reply is expected.
    pub verb: Verb,
    /// How the payload is encoded.
    pub format: Format,
    /// The payload; cheap to clone.
    pub payload: Bytes,
}

impl Call {
    pub(crate) fn new(clock: Clock, verb: Verb, delivery: Delivery, in_hand: &Arc<InHand>) -> Self {
        let peer = Peer {
            node: delivery.peer,
            subject: delivery.subject,
            deadline: delivery.deadline,
            headers: delivery.headers,
            clock,
            route: delivery.route,
            request: delivery.request,
            in_hand: Arc::clone(in_hand),
        };
        Self { peer, verb, format: delivery.format, payload: delivery.payload }
    }
}

/// Something that is wrapped around every handler of a node: it may look, refuse, or change.
///
/// Implemented by every `Fn(Call, Next) -> impl Future<Output = Outcome>`.
///
/// # Examples
///
/// ```
/// use zmesh::{Call, HandlerError, Next, Outcome};
///
/// async fn only_small(call: Call, next: Next) -> Outcome {
///     match call.payload.len() {
///         0..=1024 => next.run(call).await,
///         _ => Err(HandlerError::refused("at most 1 KiB here")),
///     }
/// }
/// ```
pub trait Middleware: Send + Sync + 'static {
    /// Handles `call`, usually by way of [`Next::run`].
    fn handle(&self, call: Call, next: Next) -> BoxedOutcome;
}

/// A boxed future of an [`Outcome`].
pub type BoxedOutcome = Pin<Box<dyn Future<Output = Outcome> + Send>>;

impl<F, Fut> Middleware for F
where
    F: Fn(Call, Next) -> Fut + Send + Sync + 'static,
    Fut: Future<Output = Outcome> + Send + 'static,
{
    fn handle(&self, call: Call, next: Next) -> BoxedOutcome {
        Box::pin(self(call, next))
    }
}

/// What a middleware stands in front of.
pub struct Next {
    middleware: Arc<[Arc<dyn Middleware>]>,
    position: usize,
    handler: HandlerFn,
}

impl Next {
    pub(crate) fn new(middleware: Arc<[Arc<dyn Middleware>]>, handler: HandlerFn) -> Self {
        Self { middleware, position: 0, handler }
    }

    /// Goes on to the next middleware or, after the last, to the handler.
    pub fn run(mut self, call: Call) -> BoxedOutcome {
        match self.middleware.get(self.position).cloned() {
            Some(middleware) => {
                self.position += 1;
                middleware.handle(call, self)
            }
            // Nothing of the handler runs before the middleware awaits it.
            None => Box::pin(async move { (self.handler)(call).await }),
        }
    }
}

impl fmt::Debug for Next {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Next").field("position", &self.position).finish_non_exhaustive()
    }
}

/// A handler of requests with payloads of its own types.
pub(crate) fn typed_request<P, R, E, F, Fut>(handler: F) -> HandlerFn
where
    F: Fn(Peer, P) -> Fut + Send + Sync + 'static,
    Fut: Future<Output = Result<R, E>> + Send + 'static,
    P: DeserializeOwned + Send + 'static,
    R: Serialize + Send + 'static,
    E: Into<HandlerError> + Send + 'static,
{
    Arc::new(move |call| {
        let handling = decode(&call).map(|payload| handler(call.peer, payload));
        Box::pin(async move { encode(&handling?.await.map_err(Into::into)?) }) as HandlerFuture
    })
}

/// A handler of ticks with payloads of its own type.
pub(crate) fn typed_tick<P, F, Fut>(handler: F) -> HandlerFn
where
    F: Fn(Peer, P) -> Fut + Send + Sync + 'static,
    Fut: Future<Output = ()> + Send + 'static,
    P: DeserializeOwned + Send + 'static,
{
    Arc::new(move |call| {
        let handling = decode(&call).map(|payload| handler(call.peer, payload));
        Box::pin(async move {
            handling?.await;
            Ok((Format::Raw, Bytes::new()))
        }) as HandlerFuture
    })
}

/// A handler of bytes.
pub(crate) fn raw<F, Fut>(handler: F) -> HandlerFn
where
    F: Fn(Call) -> Fut + Send + Sync + 'static,
    Fut: Future<Output = Result<Bytes, HandlerError>> + Send + 'static,
{
    Arc::new(move |call| {
        let handling = handler(call);
        Box::pin(async move { handling.await.map(|reply| (Format::Raw, reply)) }) as HandlerFuture
    })
}

fn decode<P: DeserializeOwned>(call: &Call) -> Result<P, HandlerError> {
    let invalid = |error: String| HandlerError::new(ErrorCode::InvalidPayload, error);
    match call.format {
        Format::MessagePack => {
            payload::decode(&call.payload).map_err(|error| invalid(error.to_string()))
        }
        Format::Raw => Err(invalid("the handler expects MessagePack, not raw bytes".to_owned())),
    }
}

fn encode<R: Serialize>(reply: &R) -> Outcome {
    match payload::encode(reply) {
        Ok(bytes) => Ok((Format::MessagePack, bytes.into())),
        Err(error) => Err(HandlerError::failed(format!("the reply cannot be encoded: {error}"))),
    }
}
