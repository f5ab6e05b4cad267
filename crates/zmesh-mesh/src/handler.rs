//! Shell: What a handler receives and returns, and how functions become handlers.

pub(crate) mod context;
pub(crate) mod dispatch;
pub mod matching;
pub(crate) mod middleware;
pub(crate) mod queue;
pub(crate) mod register;
pub(crate) mod registry;
pub(crate) mod replicas;
pub mod shortcut;
pub mod tick_outcome;
pub(crate) mod unfinished;

use std::any::Any;
use std::fmt;
use std::future::{Future, poll_fn};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::Pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;
use zmesh_base::error::ErrorCode;
use zmesh_base::{Clock, NodeId, RequestId, Time, internals};
use zmesh_protocol::access::{Identity, Rights};
use zmesh_protocol::headers::Headers;
use zmesh_protocol::pattern::Verb;
use zmesh_protocol::payload::{self, Format};
use zmesh_protocol::subject::Subject;
use zmesh_protocol::value;
use zmesh_transport::transport::Route;

use self::context::Context;
pub use self::middleware::{BoxedOutcome, HandlerService, Middleware, Next};
use self::tick_outcome::TickOutcome;
use crate::error::HandlerError;
use crate::mesh::{Extends, Handle, Mesh};
use crate::message::{Inbound, LOOPBACK};
use crate::rights::permissions::Principal;

/// A type-erased handler, which decodes its own payload.
pub type HandlerFn = Arc<dyn Fn(Call) -> HandlerFuture + Send + Sync>;
/// The future of a running handler.
pub(crate) type HandlerFuture = Pin<Box<dyn Future<Output = Outcome> + Send>>;
/// An encoded reply.
pub(crate) type Answer = (Format, Bytes);

/// The result of a handler: the encoded reply, or an error.
pub type Outcome = Result<Answer, HandlerError>;

/// The sender of a message, with the message's subject, headers and deadline.
#[derive(Clone)]
pub struct Peer {
    pub(crate) origin: Arc<Origin>,
    pub(crate) subject: Subject,
    pub(crate) deadline: Option<Time>,
    headers: Headers,
    pub(crate) request: RequestId,
    /// For an addressed call, the caller's id for the stream of replies, or 0.
    pub(crate) stream: Option<u64>,
}

/// What the consecutive messages of one sender have in common.
#[derive(Clone)]
pub(crate) struct Origin {
    pub(crate) node: NodeId,
    sender: Principal,
    pub(crate) route: Route,
    /// The weak handle of the receiving node.
    receiver: Arc<Handle>,
    /// What middleware has added. A message that has any does not share its origin.
    extensions: Vec<Arc<dyn Any + Send + Sync>>,
}

impl Origin {
    fn new(receiver: &Mesh, node: NodeId, sender: Principal, route: Route) -> Arc<Self> {
        let receiver = Arc::clone(&receiver.handle);
        Arc::new(Self { node, sender, route, receiver, extensions: Vec::new() })
    }

    #[inline]
    fn has_sent(&self, delivery: &Inbound) -> bool {
        self.route == delivery.route
            && self.sender.address() == delivery.sender.address()
            && self.node.cmp(&delivery.peer).is_eq()
    }
}

#[internals]
impl Peer {
    /// The sender of a publication, which expects no reply.
    #[internal]
    pub(crate) fn publisher(
        receiver: &Mesh,
        node: NodeId,
        sender: Principal,
        subject: Subject,
        headers: Headers,
    ) -> Self {
        let origin = Origin::new(receiver, node, sender, LOOPBACK);
        Self { origin, subject, deadline: None, headers, request: RequestId::NONE, stream: None }
    }

    /// The sender's id, as it was checked in the handshake.
    pub fn id(&self) -> &NodeId {
        &self.origin.node
    }

    /// The sender's authenticated identity: the owner of its key, or whom a gateway with the role
    /// `peer` or `admin` sent the message [on behalf of](Mesh::on_behalf_of). Unlike the
    /// [id](Self::id), the sender cannot choose it.
    ///
    /// `None` if the sender is this node, if this node has no keys, or if it has no allow-list and
    /// the policy does not name the sender's key.
    pub fn identity(&self) -> Option<&Identity> {
        self.origin.sender.identity()
    }

    /// What the sender was allowed to do when the message arrived.
    pub fn rights(&self) -> &Rights {
        self.origin.sender.rights()
    }

    #[internal]
    pub(crate) fn sender(&self) -> &Principal {
        &self.origin.sender
    }

    /// A [weak](Mesh::weak) handle to the `Node` that received the message.
    pub fn node<N>(&self) -> N
    where
        Mesh: Extends<N>,
    {
        self.mesh().extend()
    }

    /// A weak handle to the mesh of that node.
    #[internal]
    pub(crate) fn mesh(&self) -> Mesh {
        Mesh { handle: Arc::clone(&self.origin.receiver), headers: Headers::new(), behalf: None }
    }

    fn clock(&self) -> Clock {
        self.origin.receiver.shared.clock
    }

    /// The actual subject of the message, not the pattern that matched it.
    pub fn subject(&self) -> &str {
        self.subject.as_str()
    }

    /// The headers of the message. To propagate them with everything that the handler sends, use
    /// [`Mesh::with_headers`](crate::mesh::Mesh::with_headers).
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

    /// Adds a value for the later middleware and the handler, such as the user whom a middleware has
    /// authenticated. It stays in this process.
    pub fn extend<T: Send + Sync + 'static>(&mut self, value: T) {
        Arc::make_mut(&mut self.origin).extensions.push(Arc::new(value));
    }

    /// The last value of this type that a middleware has [added](Self::extend).
    pub fn extension<T: 'static>(&self) -> Option<&T> {
        self.origin.extensions.iter().rev().find_map(|value| value.downcast_ref())
    }

    /// The time until the caller stops waiting for the reply; `None` for a tick without a deadline.
    pub fn time_left(&self) -> Option<Duration> {
        self.deadline.map(|deadline| deadline.saturating_since(self.clock().now()))
    }

    /// What the handler's calls inherit. Pass it to those that run in other tasks.
    pub fn context(&self) -> Context {
        Context::of(self.clock(), self.deadline, self.headers.clone())
    }

    /// Completes when the request is cancelled: the deadline has passed, the caller has dropped its
    /// request, or the link to the caller is lost. Never completes for a tick.
    ///
    /// A handler is not stopped automatically, since it may be in the middle of an operation.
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
    ///         () = from.cancelled() => Err(HandlerError::refused("the request was cancelled")),
    ///     }
    /// }
    /// ```
    pub async fn cancelled(&self) {
        let late = async {
            match self.deadline {
                Some(deadline) => tokio::time::sleep_until(self.clock().instant(deadline)).await,
                None => std::future::pending().await,
            }
        };
        let Origin { receiver, route, .. } = &*self.origin;
        tokio::select! {
            biased;
            () = receiver.shared.unfinished.cancelled(*route, self.request) => {}
            () = late => {}
        }
    }
}

impl fmt::Debug for Peer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Peer").field("id", self.id()).field("subject", &self.subject()).finish()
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

// A call is moved several times, and a larger value would be moved by a call of `memcpy`.
const _: () = assert!(size_of::<Call>() <= 128);

impl Call {
    /// `last` is the origin of the previous call, which this one shares or replaces.
    #[inline(always)]
    pub(crate) fn new(
        receiver: &Mesh,
        last: &mut Option<Arc<Origin>>,
        verb: Verb,
        delivery: Inbound,
    ) -> Self {
        let origin = match last {
            Some(origin) if origin.has_sent(&delivery) => origin,
            _ => last.insert(Origin::new(receiver, delivery.peer, delivery.sender, delivery.route)),
        };
        let peer = Peer {
            origin: Arc::clone(origin),
            subject: delivery.subject,
            deadline: delivery.deadline,
            headers: delivery.headers,
            request: delivery.request,
            stream: None,
        };
        Self { peer, verb, format: delivery.format, payload: delivery.payload }
    }
}

/// Wraps a request handler with typed payloads.
pub(crate) fn typed_request<P, R, E, F, Fut>(handler: F) -> HandlerFn
where
    F: FnOnce(Peer, P) -> Fut + Clone + Send + Sync + 'static,
    Fut: Future<Output = Result<R, E>> + Send + 'static,
    P: DeserializeOwned + Send + 'static,
    R: Serialize + Send + 'static,
    E: Into<HandlerError> + Send + 'static,
{
    Arc::new(move |call| {
        let handling = decode(&call).map(|payload| handler.clone()(call.peer, payload));
        Box::pin(async move { encode(&handling?.await.map_err(Into::into)?) }) as HandlerFuture
    })
}

/// Wraps a tick handler with a typed payload.
pub(crate) fn typed_tick<P, F, Fut>(handler: F) -> HandlerFn
where
    F: FnOnce(Peer, P) -> Fut + Clone + Send + Sync + 'static,
    Fut: Future<Output: TickOutcome> + Send + 'static,
    P: DeserializeOwned + Send + 'static,
{
    Arc::new(move |call| {
        let handling = decode(&call).map(|payload| handler.clone()(call.peer, payload));
        Box::pin(async move {
            handling?.await.into_error().map_or(Ok((Format::Raw, Bytes::new())), Err)
        }) as HandlerFuture
    })
}

/// Wraps a handler of raw bytes.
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

/// Runs application code, and returns its panic instead of unwinding.
///
/// # Errors
///
/// The payload of the panic.
pub async fn catch_panic<F: Future>(future: F) -> std::thread::Result<F::Output> {
    let mut future = Box::pin(future);
    // A future that has panicked is never polled again.
    poll_fn(|cx| match catch_unwind(AssertUnwindSafe(|| future.as_mut().poll(cx))) {
        Ok(poll) => poll.map(Ok),
        Err(panic) => Poll::Ready(Err(panic)),
    })
    .await
}

#[inline]
pub(crate) fn decode<P: DeserializeOwned>(call: &Call) -> Result<P, HandlerError> {
    value::decode(call.format, &call.payload)
        .map_err(|error| HandlerError::new(ErrorCode::InvalidPayload, error.to_string()))
}

pub(crate) fn encode<R: Serialize>(reply: &R) -> Outcome {
    match payload::encode_message(reply) {
        Ok(bytes) => Ok((Format::MessagePack, bytes)),
        Err(error) => Err(HandlerError::failed(format!("the reply cannot be encoded: {error}"))),
    }
}
