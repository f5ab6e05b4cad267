//! Shell: Subjects that are declared together with the types of their payloads and replies.

use std::fmt;
use std::marker::PhantomData;
use std::time::Duration;

use serde::Serialize;
use serde::de::DeserializeOwned;
use zmesh_base::NodeId;
use zmesh_client::jobs::{self, Enqueue, JobHandle, Jobs, QueueWorker};
use zmesh_client::log::groups::{Job, JobError};
use zmesh_mesh::call::{Calling, Replies, Sender};
use zmesh_mesh::message::peer_choice::Filter;
use zmesh_mesh::{
    Any, AsMesh, HandlerError, HandlerId, On, Peer, RegisterError, Request, RequestAll,
    RequestError, TickError, TickOutcome, TickWait,
};
use zmesh_protocol::payload::PayloadError;

use crate::Node;
use crate::publish::{Loss, Message, Publish, Subscribe, SubscribeError, Subscription};

/// A name whose payloads are `P`, and whose replies or results are `R`. It serves calls, ticks,
/// publications and jobs. Declare it in a crate that both sides share.
///
/// The error of its handlers has a fixed type, so that a closure needs no annotation. `?` converts
/// any error to that.
///
/// # Examples
///
/// ```
/// # async fn example(node: zmesh::Node) -> Result<(), Box<dyn std::error::Error>> {
/// use zmesh::call::Subject;
///
/// const DOUBLE: Subject<u32, u64> = Subject::new("math.double");
/// const DOUBLED: Subject<u64> = Subject::new("math.doubled");
///
/// DOUBLE.serve(&node, async |_from, n| Ok(2 * u64::from(n)))?;
/// let doubled = DOUBLE.call(&node, &21).idempotent().await?;
/// DOUBLED.publish(&node, &doubled).await?;
/// # Ok(()) }
/// ```
///
/// A sender with another type does not compile:
///
/// ```compile_fail,E0308
/// # fn example(node: zmesh::Node) {
/// # const DOUBLE: zmesh::call::Subject<u32, u64> = zmesh::call::Subject::new("math.double");
/// let call = DOUBLE.call(&node, &"21");
/// # }
/// ```
///
/// Neither does such a handler:
///
/// ```compile_fail
/// # fn example(node: zmesh::Node) {
/// # const DOUBLE: zmesh::call::Subject<u32, u64> = zmesh::call::Subject::new("math.double");
/// let id = DOUBLE.serve(&node, async |_from, n| Ok(n));
/// # }
/// ```
pub struct Subject<P, R = (), const IS_STREAM: bool = false> {
    name: &'static str,
    types: PhantomData<fn(P) -> R>,
}

/// A [`Subject`] whose replies are a stream of `R`.
pub type StreamSubject<P, R> = Subject<P, R, true>;

impl<P, R, const IS_STREAM: bool> Subject<P, R, IS_STREAM> {
    /// Declares a subject. Its name is checked when it is used.
    pub const fn new(name: &'static str) -> Self {
        Self { name, types: PhantomData }
    }

    /// The subject's name.
    pub const fn as_str(&self) -> &'static str {
        self.name
    }
}

/// Calls and requests.
impl<P, R> Subject<P, R> {
    /// See [`Mesh::call`](zmesh_mesh::Mesh::call).
    pub fn call(&self, node: &impl AsMesh, request: &P) -> Calling<R>
    where
        P: Serialize,
        R: DeserializeOwned,
    {
        node.as_mesh().call(self.name, request)
    }

    /// See [`Mesh::request`](zmesh_mesh::Mesh::request).
    pub fn request(&self, node: &impl AsMesh, to: impl AsRef<str>, request: &P) -> Request<R>
    where
        P: Serialize,
        R: DeserializeOwned,
    {
        node.as_mesh().request(to, self.name, request)
    }

    /// Asks one of the peers that [`Mesh::any`](zmesh_mesh::Mesh::any) has selected.
    pub fn request_any(&self, peers: &Any, request: &P) -> Request<R>
    where
        P: Serialize,
        R: DeserializeOwned,
    {
        peers.request(self.name, request)
    }

    /// See [`Mesh::request_all`](zmesh_mesh::Mesh::request_all).
    pub fn request_all(&self, node: &impl AsMesh, filter: &Filter, request: &P) -> RequestAll<R>
    where
        P: Serialize,
        R: DeserializeOwned,
    {
        node.as_mesh().request_all(filter, self.name, request)
    }

    /// See [`Mesh::serve`](zmesh_mesh::Mesh::serve).
    ///
    /// # Errors
    ///
    /// [`RegisterError`]: nothing was registered.
    pub fn serve<F, Fut>(&self, node: &impl AsMesh, handler: F) -> Result<HandlerId, RegisterError>
    where
        F: FnOnce(Peer, P) -> Fut + Clone + Send + Sync + 'static,
        Fut: Future<Output = Result<R, HandlerError>> + Send + 'static,
        P: DeserializeOwned + Send + 'static,
        R: Serialize + Send + 'static,
    {
        node.as_mesh().serve(self.name, handler)
    }

    /// Like [`serve`](Self::serve), with the `options` of [`Mesh::on`](zmesh_mesh::Mesh::on).
    ///
    /// # Errors
    ///
    /// [`RegisterError`]: nothing was registered.
    pub fn serve_with<F, Fut>(
        &self,
        node: &impl AsMesh,
        options: impl FnOnce(On<'_>) -> On<'_>,
        handler: F,
    ) -> Result<HandlerId, RegisterError>
    where
        F: FnOnce(Peer, P) -> Fut + Clone + Send + Sync + 'static,
        Fut: Future<Output = Result<R, HandlerError>> + Send + 'static,
        P: DeserializeOwned + Send + 'static,
        R: Serialize + Send + 'static,
    {
        options(node.as_mesh().on(self.name)).request(handler)
    }
}

/// Ticks.
impl<P> Subject<P> {
    /// See [`Mesh::tick`](zmesh_mesh::Mesh::tick).
    ///
    /// # Errors
    ///
    /// [`TickError`]: nothing was sent.
    pub fn tick(&self, node: &impl AsMesh, to: impl AsRef<str>, tick: &P) -> Result<(), TickError>
    where
        P: Serialize,
    {
        node.as_mesh().tick(to, self.name, tick)
    }

    /// See [`Mesh::tick_wait`](zmesh_mesh::Mesh::tick_wait).
    pub fn tick_wait(&self, node: &impl AsMesh, to: impl AsRef<str>, tick: &P) -> TickWait
    where
        P: Serialize,
    {
        node.as_mesh().tick_wait(to, self.name, tick)
    }

    /// Sends a tick to one of the peers that [`Mesh::any`](zmesh_mesh::Mesh::any) has selected.
    ///
    /// # Errors
    ///
    /// [`TickError`]: nothing was sent.
    pub fn tick_any(&self, peers: &Any, tick: &P) -> Result<NodeId, TickError>
    where
        P: Serialize,
    {
        peers.tick(self.name, tick)
    }

    /// See [`Mesh::tick_all`](zmesh_mesh::Mesh::tick_all).
    ///
    /// # Errors
    ///
    /// [`TickError`]: nothing was sent.
    pub fn tick_all(
        &self,
        node: &impl AsMesh,
        filter: &Filter,
        tick: &P,
    ) -> Result<usize, TickError>
    where
        P: Serialize,
    {
        node.as_mesh().tick_all(filter, self.name, tick)
    }

    /// See [`Mesh::on_tick`](zmesh_mesh::Mesh::on_tick).
    ///
    /// # Errors
    ///
    /// [`RegisterError`]: nothing was registered.
    pub fn on_tick<F, Fut>(
        &self,
        node: &impl AsMesh,
        handler: F,
    ) -> Result<HandlerId, RegisterError>
    where
        F: FnOnce(Peer, P) -> Fut + Clone + Send + Sync + 'static,
        Fut: Future<Output: TickOutcome> + Send + 'static,
        P: DeserializeOwned + Send + 'static,
    {
        node.as_mesh().on_tick(self.name, handler)
    }

    /// Like [`on_tick`](Self::on_tick), with the `options` of [`Mesh::on`](zmesh_mesh::Mesh::on).
    ///
    /// # Errors
    ///
    /// [`RegisterError`]: nothing was registered.
    pub fn on_tick_with<F, Fut>(
        &self,
        node: &impl AsMesh,
        options: impl FnOnce(On<'_>) -> On<'_>,
        handler: F,
    ) -> Result<HandlerId, RegisterError>
    where
        F: FnOnce(Peer, P) -> Fut + Clone + Send + Sync + 'static,
        Fut: Future<Output: TickOutcome> + Send + 'static,
        P: DeserializeOwned + Send + 'static,
    {
        options(node.as_mesh().on(self.name)).tick(handler)
    }
}

/// Publications.
impl<P> Subject<P> {
    /// See [`Node::publish`].
    pub fn publish(&self, node: &Node, payload: &P) -> Publish
    where
        P: Serialize,
    {
        node.publish(self.name, payload)
    }

    /// See [`Node::subscribe`].
    ///
    /// # Errors
    ///
    /// [`SubscribeError`]: nothing is subscribed.
    pub async fn subscribe(&self, node: &Node) -> Result<TypedSubscription<P>, SubscribeError> {
        self.subscribe_with(node, |subscribe| subscribe).await
    }

    /// Like [`subscribe`](Self::subscribe), with the options that `options` sets.
    ///
    /// # Errors
    ///
    /// [`SubscribeError`]: nothing is subscribed.
    pub async fn subscribe_with(
        &self,
        node: &Node,
        options: impl FnOnce(Subscribe) -> Subscribe,
    ) -> Result<TypedSubscription<P>, SubscribeError> {
        let messages = options(node.subscribe(self.name)).await?;
        Ok(TypedSubscription { messages, payloads: PhantomData })
    }
}

/// Jobs, whose queue has the name of the subject.
impl<P, R> Subject<P, R> {
    /// See [`Jobs::enqueue`].
    pub fn enqueue(&self, node: &impl AsMesh, payload: &P) -> Enqueue
    where
        P: Serialize,
    {
        Jobs::queue(node, self.name).enqueue(payload)
    }

    /// See [`Jobs::enqueue_many`].
    pub fn enqueue_many(
        &self,
        node: &impl AsMesh,
        payloads: impl IntoIterator<Item = P>,
    ) -> Enqueue<Vec<JobHandle>>
    where
        P: Serialize,
    {
        Jobs::queue(node, self.name).enqueue_many(payloads)
    }

    /// Waits for the result of one of its jobs.
    ///
    /// # Errors
    ///
    /// As [`JobHandle::result`].
    pub async fn result(&self, job: &JobHandle, wait: Duration) -> Result<R, jobs::Error>
    where
        R: DeserializeOwned,
    {
        job.result(wait).await
    }

    /// See [`Jobs::work`]. [`QueueWorker::beside`] joins the workers of several subjects.
    pub fn work<F, Fut>(&self, node: &impl AsMesh, handler: F) -> QueueWorker
    where
        F: FnOnce(Job, P) -> Fut + Clone + Send + Sync + 'static,
        Fut: Future<Output = Result<R, JobError>> + Send + 'static,
        P: DeserializeOwned + Send,
        R: Serialize,
    {
        Jobs::queue(node, self.name).work(handler)
    }
}

/// Streams.
impl<P, R> StreamSubject<P, R> {
    /// Sends a call with the default options; see [`Calling::stream`].
    ///
    /// # Errors
    ///
    /// [`RequestError`]: the call could not be sent to any server.
    pub async fn call(&self, node: &impl AsMesh, request: &P) -> Result<Replies<R>, RequestError>
    where
        P: Serialize,
        R: DeserializeOwned,
    {
        self.call_with(node, request, |call| call).await
    }

    /// Like [`call`](Self::call), with the options that `options` sets.
    ///
    /// # Errors
    ///
    /// The same as for [`call`](Self::call).
    pub async fn call_with(
        &self,
        node: &impl AsMesh,
        request: &P,
        options: impl FnOnce(Calling<R>) -> Calling<R>,
    ) -> Result<Replies<R>, RequestError>
    where
        P: Serialize,
        R: DeserializeOwned,
    {
        options(node.as_mesh().call(self.name, request)).stream().await
    }

    /// See [`Mesh::serve_stream`](zmesh_mesh::Mesh::serve_stream).
    ///
    /// # Errors
    ///
    /// [`RegisterError`]: nothing was registered.
    pub fn serve<F, Fut>(&self, node: &impl AsMesh, handler: F) -> Result<HandlerId, RegisterError>
    where
        F: FnOnce(Peer, P, Sender<R>) -> Fut + Clone + Send + Sync + 'static,
        Fut: Future<Output = Result<(), HandlerError>> + Send + 'static,
        P: DeserializeOwned + Send + 'static,
        R: Serialize + 'static,
    {
        node.as_mesh().serve_stream(self.name, handler)
    }

    /// Like [`serve`](Self::serve), with the `options` of [`Mesh::on`](zmesh_mesh::Mesh::on).
    ///
    /// # Errors
    ///
    /// [`RegisterError`]: nothing was registered.
    pub fn serve_with<F, Fut>(
        &self,
        node: &impl AsMesh,
        options: impl FnOnce(On<'_>) -> On<'_>,
        handler: F,
    ) -> Result<HandlerId, RegisterError>
    where
        F: FnOnce(Peer, P, Sender<R>) -> Fut + Clone + Send + Sync + 'static,
        Fut: Future<Output = Result<(), HandlerError>> + Send + 'static,
        P: DeserializeOwned + Send + 'static,
        R: Serialize + 'static,
    {
        options(node.as_mesh().on(self.name)).stream(handler)
    }
}

impl<P, R, const IS_STREAM: bool> Clone for Subject<P, R, IS_STREAM> {
    fn clone(&self) -> Self {
        *self
    }
}

impl<P, R, const IS_STREAM: bool> Copy for Subject<P, R, IS_STREAM> {}

impl<P, R, const IS_STREAM: bool> fmt::Debug for Subject<P, R, IS_STREAM> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Subject").field(&self.name).finish()
    }
}

/// The [`Subscription`] of a [`Subject`].
#[derive(Debug)]
pub struct TypedSubscription<P> {
    messages: Subscription,
    payloads: PhantomData<fn() -> P>,
}

/// Why a [`TypedSubscription`] has no payload to return. It continues after either error.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ReceiveError {
    /// Messages were lost, or may have been.
    #[error(transparent)]
    Loss(#[from] Loss),
    /// A publisher has sent another type.
    #[error(transparent)]
    Payload(#[from] PayloadError),
}

impl<P: DeserializeOwned> TypedSubscription<P> {
    /// Waits for the next payload; `None` once the subscription has ended.
    ///
    /// # Errors
    ///
    /// [`ReceiveError`].
    ///
    /// # Cancel safety
    ///
    /// Safe to drop and to call again.
    pub async fn next(&mut self) -> Result<Option<P>, ReceiveError> {
        Ok(self.next_message().await?.map(|(payload, _)| payload))
    }

    /// Like [`next`](Self::next), and also returns the message, which has the sender and the headers.
    ///
    /// # Errors
    ///
    /// [`ReceiveError`].
    pub async fn next_message(&mut self) -> Result<Option<(P, Message)>, ReceiveError> {
        let Some(message) = self.messages.next().await? else { return Ok(None) };
        Ok(Some((message.decode()?, message)))
    }
}
