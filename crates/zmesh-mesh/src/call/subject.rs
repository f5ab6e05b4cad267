//! Subjects that are declared together with the types of their requests and replies.

use std::fmt;
use std::marker::PhantomData;

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::calling::Calling;
use super::stream_receiver::Replies;
use super::stream_sender::Sender;
use crate::HandlerId;
use crate::error::{HandlerError, RequestError};
use crate::handler::Peer;
use crate::handler::register::RegisterError;
use crate::mesh::AsMesh;

/// A subject whose requests are `P` and whose replies are `R`. Declare it in a crate that servers
/// and callers share.
///
/// # Examples
///
/// ```
/// # async fn example(node: zmesh::Node) -> Result<(), Box<dyn std::error::Error>> {
/// use zmesh::{HandlerError, call::Subject};
///
/// const DOUBLE: Subject<u32, u64> = Subject::new("math.double");
///
/// DOUBLE.serve(&node, |_from, n| async move { Ok::<_, HandlerError>(2 * u64::from(n)) })?;
/// assert_eq!(DOUBLE.call(&node, &21).await?, 42);
/// # Ok(()) }
/// ```
///
/// A caller with another type does not compile:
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
/// ```compile_fail,E0308
/// # fn example(node: zmesh::Node) {
/// # const DOUBLE: zmesh::call::Subject<u32, u64> = zmesh::call::Subject::new("math.double");
/// let id = DOUBLE.serve(&node, |_, n| std::future::ready(Ok::<u64, zmesh::HandlerError>(n)));
/// # }
/// ```
pub struct Subject<P, R> {
    name: &'static str,
    types: PhantomData<fn(P) -> R>,
}

impl<P, R> Subject<P, R> {
    /// Declares a subject. Its name is checked when it is served or called.
    pub const fn new(name: &'static str) -> Self {
        Self { name, types: PhantomData }
    }

    /// The subject's name.
    pub const fn as_str(&self) -> &'static str {
        self.name
    }

    /// See [`Mesh::call`](crate::Mesh::call).
    pub fn call(&self, node: &impl AsMesh, request: &P) -> Calling<R>
    where
        P: Serialize,
        R: DeserializeOwned,
    {
        node.as_mesh().call(self.name, request)
    }

    /// See [`Mesh::serve`](crate::Mesh::serve).
    ///
    /// # Errors
    ///
    /// [`RegisterError`]: nothing was registered.
    pub fn serve<E, F, Fut>(
        &self,
        node: &impl AsMesh,
        handler: F,
    ) -> Result<HandlerId, RegisterError>
    where
        F: Fn(Peer, P) -> Fut + Send + Sync + 'static,
        Fut: Future<Output = Result<R, E>> + Send + 'static,
        P: DeserializeOwned + Send + 'static,
        R: Serialize + Send + 'static,
        E: Into<HandlerError> + Send + 'static,
    {
        node.as_mesh().serve(self.name, handler)
    }
}

impl<P, R> Clone for Subject<P, R> {
    fn clone(&self) -> Self {
        *self
    }
}

impl<P, R> Copy for Subject<P, R> {}

impl<P, R> fmt::Debug for Subject<P, R> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Subject").field(&self.name).finish()
    }
}

/// Like [`Subject`], for a subject whose replies are a stream of `R`.
pub struct StreamSubject<P, R>(Subject<P, R>);

impl<P, R> StreamSubject<P, R> {
    /// Declares a subject. Its name is checked when it is served or called.
    pub const fn new(name: &'static str) -> Self {
        Self(Subject::new(name))
    }

    /// The subject's name.
    pub const fn as_str(&self) -> &'static str {
        self.0.name
    }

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
        options(self.0.call(node.as_mesh(), request)).stream().await
    }

    /// See [`Mesh::serve_stream`](crate::Mesh::serve_stream).
    ///
    /// # Errors
    ///
    /// [`RegisterError`]: nothing was registered.
    pub fn serve<E, F, Fut>(
        &self,
        node: &impl AsMesh,
        handler: F,
    ) -> Result<HandlerId, RegisterError>
    where
        F: Fn(Peer, P, Sender<R>) -> Fut + Send + Sync + 'static,
        Fut: Future<Output = Result<(), E>> + Send + 'static,
        P: DeserializeOwned + Send + 'static,
        R: Serialize + 'static,
        E: Into<HandlerError> + Send + 'static,
    {
        node.as_mesh().serve_stream(self.0.name, handler)
    }
}

impl<P, R> Clone for StreamSubject<P, R> {
    fn clone(&self) -> Self {
        *self
    }
}

impl<P, R> Copy for StreamSubject<P, R> {}

impl<P, R> fmt::Debug for StreamSubject<P, R> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("StreamSubject").field(&self.0.name).finish()
    }
}
