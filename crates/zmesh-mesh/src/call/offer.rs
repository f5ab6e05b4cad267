//! Servers that calls address by id: offers, and handlers that send a stream.
//!
//! Their replies can have headers, and are sent in the format of a batch. Middleware sees them
//! before that encoding.

use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use serde::Serialize;
use serde::de::DeserializeOwned;
use zmesh_base::internals;
use zmesh_base::limit::HANDLER_REQUESTS;
use zmesh_protocol::payload::Format;

use super::reply::Answer;
use super::stream_sender::{self, Answering, Sender};
use super::wire;
use crate::HandlerId;
use crate::call::served::ServerTerms;
use crate::error::HandlerError;
use crate::handler::register::{On, RegisterError};
use crate::handler::{Call, HandlerFn, Next, Outcome, Peer, decode as decode_request};
use crate::mesh::Mesh;

impl Mesh {
    /// Serves `pattern` until the result is dropped. This is for ports and bindings, which serve
    /// subjects on behalf of others; most programs use [`serve`](Self::serve).
    ///
    /// Any number of offers may have the same pattern, and each is a server of its own. An offer
    /// is reached only by [calls](Self::call), not by requests to this node. If the handler
    /// [declines](HandlerError::declined), the call goes to another server. Other nodes learn of
    /// the offer in the background: see [`announced`](Self::announced).
    ///
    /// # Errors
    ///
    /// [`RegisterError`]: the pattern is malformed or reserved for the system, or a limit is
    /// exceeded.
    ///
    /// # Examples
    ///
    /// ```
    /// # async fn example(node: zmesh::Node) -> Result<(), zmesh::RegisterError> {
    /// use zmesh::{Call, call::{Answer, OfferOptions}};
    ///
    /// let echo = node.offer("echo.>", OfferOptions::new(), |call: Call| async move {
    ///     Ok(Answer::new(call.format, call.payload).with_headers(call.peer.headers().clone()))
    /// })?;
    /// node.announced().await;
    /// # Ok(()) }
    /// ```
    pub fn offer<F, Fut>(
        &self,
        pattern: &str,
        options: OfferOptions,
        handler: F,
    ) -> Result<Offer, RegisterError>
    where
        F: Fn(Call) -> Fut + Send + Sync + 'static,
        Fut: Future<Output = Result<Answer, HandlerError>> + Send + 'static,
    {
        let max = self.payload_bytes_max();
        self.add_offer(pattern, options, move |call| {
            let handling = handler(call);
            Box::pin(async move {
                let answer = handling.await?;
                stream_sender::check_size(&answer, max).map(|()| Some(answer))
            })
        })
    }

    /// Like [`offer`](Self::offer), for a handler that sends a stream, as described for
    /// [`serve_stream`](Self::serve_stream). It can decline only before its first reply.
    ///
    /// # Errors
    ///
    /// The same as for [`offer`](Self::offer).
    pub fn offer_stream<F, Fut>(
        &self,
        pattern: &str,
        options: OfferOptions,
        handler: F,
    ) -> Result<Offer, RegisterError>
    where
        F: Fn(Call, Sender<Answer>) -> Fut + Send + Sync + 'static,
        Fut: Future<Output = Result<(), HandlerError>> + Send + 'static,
    {
        let max = self.payload_bytes_max();
        self.add_offer(pattern, options, move |call| {
            stream_sender::run(call.peer.clone(), max, |replies| handler(call, replies))
        })
    }

    /// Like [`serve`](Self::serve), for a handler that sends any number of replies. Callers read
    /// them with [`Calling::stream`](super::Calling::stream); any other caller is refused.
    ///
    /// The stream ends when the handler has returned and its [`Sender`] is dropped. If the handler
    /// returns an error, the caller gets it after the earlier replies. If the caller stops reading
    /// or is lost, the handler's future is dropped.
    ///
    /// A [drain](Self::drain) waits for open streams, so an endless one should end when the node is
    /// [draining](Self::draining).
    ///
    /// # Errors
    ///
    /// The same as for [`serve`](Self::serve).
    ///
    /// # Examples
    ///
    /// ```
    /// # async fn example(node: zmesh::Node) -> Result<(), Box<dyn std::error::Error>> {
    /// use zmesh::{HandlerError, Peer, call::Sender};
    ///
    /// async fn count(_from: Peer, to: u32, replies: Sender<u32>) -> Result<(), HandlerError> {
    ///     for number in 1..=to {
    ///         replies.send(&number).await?;
    ///     }
    ///     Ok(())
    /// }
    ///
    /// node.serve_stream("math.count", count)?;
    /// let mut numbers = node.call::<_, u32>("math.count", &3).stream().await?;
    /// while let Some(number) = numbers.next().await? {
    ///     println!("{number}");
    /// }
    /// # Ok(()) }
    /// ```
    pub fn serve_stream<P, R, E, F, Fut>(
        &self,
        pattern: &str,
        handler: F,
    ) -> Result<HandlerId, RegisterError>
    where
        F: FnOnce(Peer, P, Sender<R>) -> Fut + Clone + Send + Sync + 'static,
        Fut: Future<Output = Result<(), E>> + Send + 'static,
        P: DeserializeOwned + Send + 'static,
        R: Serialize + 'static,
        E: Into<HandlerError> + Send + 'static,
    {
        self.on(pattern).concurrent(HANDLER_REQUESTS).backlog(usize::MAX).stream(handler)
    }

    fn add_offer(
        &self,
        pattern: &str,
        options: OfferOptions,
        handler: impl Fn(Call) -> Answering + Send + Sync + 'static,
    ) -> Result<Offer, RegisterError> {
        let on = self.on(pattern).concurrent(options.concurrent).backlog(options.backlog);
        Ok(Offer { id: on.offer(options.terms, addressed(handler))?, node: self.weak() })
    }
}

impl On<'_> {
    /// Handles requests with a stream of replies; see [`Mesh::serve_stream`]. A stream occupies
    /// its handler until it ends.
    ///
    /// # Errors
    ///
    /// [`RegisterError`]: nothing was registered.
    pub fn stream<P, R, E, F, Fut>(self, handler: F) -> Result<HandlerId, RegisterError>
    where
        F: FnOnce(Peer, P, Sender<R>) -> Fut + Clone + Send + Sync + 'static,
        Fut: Future<Output = Result<(), E>> + Send + 'static,
        P: DeserializeOwned + Send + 'static,
        R: Serialize + 'static,
        E: Into<HandlerError> + Send + 'static,
    {
        let max = self.node().payload_bytes_max();
        self.addressed(addressed(move |call| {
            stream_sender::run(call.peer.clone(), max, |replies| {
                let handling = decode_request(&call)
                    .map(|request| handler.clone()(call.peer, request, replies));
                async move { handling?.await.map_err(Into::into) }
            })
        }))
    }
}

/// Wraps a handler, so that it replies in the format that its caller expects.
fn addressed(handler: impl Fn(Call) -> Answering + Send + Sync + 'static) -> HandlerFn {
    let handler = Arc::new(handler);
    Arc::new(move |call: Call| {
        if call.peer.stream.is_none() {
            let answering = handler(call);
            return Box::pin(async move { answering.await.map(outcome) });
        }
        let answering = match call.peer.mesh().middleware() {
            None => handler(call),
            Some(middleware) => {
                // An outcome has no place for headers, or for the absence of a reply.
                let headers = Arc::new(Mutex::new(Some(Default::default())));
                let handler = Arc::clone(&handler);
                let kept = Arc::clone(&headers);
                let inner: HandlerFn = Arc::new(move |call| {
                    let answering = handler(call);
                    let kept = Arc::clone(&kept);
                    Box::pin(async move {
                        let answer = answering.await?;
                        *kept.lock() = answer.as_ref().map(|answer| answer.headers.clone());
                        Ok(outcome(answer))
                    })
                });
                Box::pin(async move {
                    let (format, payload) = Next::new(middleware, inner).run(call).await?;
                    let headers = headers.lock().take();
                    Ok(headers.map(|headers| Answer { format, payload, headers }))
                })
            }
        };
        Box::pin(async move {
            let answer = answering.await?;
            Outcome::Ok((Format::Raw, wire::encode_answer(answer.as_ref())))
        })
    })
}

fn outcome(answer: Option<Answer>) -> (Format, Bytes) {
    answer.map_or((Format::Raw, Bytes::new()), |answer| (answer.format, answer.payload))
}

/// The options of [`Mesh::offer`].
#[derive(Clone, Debug)]
#[must_use]
pub struct OfferOptions {
    terms: ServerTerms,
    concurrent: usize,
    backlog: usize,
}

#[internals]
impl OfferOptions {
    /// The defaults: no tag, and the limits of [`Mesh::serve`].
    pub fn new() -> Self {
        Self { terms: ServerTerms::default(), concurrent: HANDLER_REQUESTS, backlog: usize::MAX }
    }

    /// Gets a call only if all other servers of its subject are fallbacks too, have declined or are
    /// gone. A server that is merely overloaded does not pass its calls to a fallback.
    pub fn fallback(mut self) -> Self {
        self.terms.is_fallback = true;
        self
    }

    #[internal]
    pub(crate) fn listening(mut self) -> Self {
        self.terms.may_only_listen = true;
        self
    }

    /// Sets a name of at most 255 bytes by which callers can [exclude](super::Calling::except) the
    /// offer.
    pub fn tag(mut self, tag: &str) -> Self {
        self.terms.tag = tag.into();
        self
    }

    /// Handles up to `max` calls concurrently [default: 1,024]. Each node's calls start in order.
    pub fn concurrent(mut self, max: usize) -> Self {
        self.concurrent = max;
        self
    }

    /// Sets how many further calls of one node may be queued [default: the node's limit]. Calls
    /// beyond that go to other servers, or fail with `BUSY`.
    pub fn backlog(mut self, calls: usize) -> Self {
        self.backlog = calls;
        self
    }
}

impl Default for OfferOptions {
    fn default() -> Self {
        Self::new()
    }
}

/// A server of a pattern; see [`Mesh::offer`]. It does not keep its node running.
///
/// Dropping it withdraws the offer. Calls that have already arrived are still handled, and those in
/// transit go to other servers.
#[derive(Debug)]
#[must_use = "dropping an offer withdraws it"]
pub struct Offer {
    node: Mesh,
    id: u64,
}

impl Drop for Offer {
    fn drop(&mut self) {
        self.node.withdraw(self.id);
    }
}
