//! Shell: The server's end of a stream of replies.
//!
//! The call stays in flight for the whole stream, so cancellation, a lost link and a drain treat it
//! like any request. Replies travel in batches, one batch at a time, which keeps them in order on
//! any route. A server holds at most two batches of a stream.

use std::fmt;
use std::marker::PhantomData;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use serde::Serialize;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use zmesh_base::error::ErrorCode;
use zmesh_base::limit::STREAM_BATCH_BYTES;
use zmesh_protocol::access::Verb;
use zmesh_protocol::internals::*;

use super::reply::Answer;
use super::wire::{self, REPLIES};
use crate::error::HandlerError;
use crate::handler::{Peer, catch_panic, encode as encode_reply};

/// What a reply counts in addition to its size, which limits the number of small replies.
const REPLY_WEIGHT: usize = 128;
/// The delay before a batch that could not be sent is sent again.
const RETRY_DELAY: Duration = Duration::from_millis(20);
/// For how long a batch is sent again.
const RETRY_LIMIT: Duration = Duration::from_secs(30);

/// A running handler. It returns its only reply, or `None` after it has sent a stream.
pub(super) type Answering =
    Pin<Box<dyn Future<Output = Result<Option<Answer>, HandlerError>> + Send>>;

/// A reply with its share of the next batch, or the error that ends the stream.
type QueuedReply = Result<(Answer, OwnedSemaphorePermit), HandlerError>;

/// Sends the replies of a stream. See [`Mesh::serve_stream`](crate::mesh::Mesh::serve_stream).
pub struct Sender<R> {
    queue: mpsc::UnboundedSender<QueuedReply>,
    capacity: Arc<Semaphore>,
    payload_bytes_max: usize,
    replies: PhantomData<fn(R)>,
}

impl<R> Sender<R> {
    /// Sends a reply. Waits while the caller is too far behind.
    ///
    /// # Errors
    ///
    /// [`HandlerError`]: the stream has ended, or the reply cannot be encoded or is too large.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the reply is not sent.
    pub fn send<'a>(
        &'a self,
        reply: &R,
    ) -> impl Future<Output = Result<(), HandlerError>> + Send + use<'a, R>
    where
        R: Serialize,
    {
        let encoded = encode_reply(reply).map(|(format, payload)| Answer::new(format, payload));
        async move { self.push(encoded?).await }
    }

    async fn push(&self, answer: Answer) -> Result<(), HandlerError> {
        check_size(&answer, self.payload_bytes_max)?;
        let weight = REPLY_WEIGHT + answer.payload.len() + answer.headers.as_bytes().len();
        let weight = u32::try_from(weight).unwrap_or(u32::MAX).min(STREAM_BATCH_BYTES);
        let share = Arc::clone(&self.capacity).acquire_many_owned(weight).await;
        self.queue.send(Ok((answer, share.map_err(|_| ended())?))).map_err(|_| ended())
    }
}

impl Sender<Answer> {
    /// Like [`send`](Self::send), for a reply that is already encoded.
    ///
    /// # Errors
    ///
    /// [`HandlerError`]: the stream has ended, or the reply is too large.
    pub async fn send_raw(&self, answer: Answer) -> Result<(), HandlerError> {
        self.push(answer).await
    }
}

impl<R> fmt::Debug for Sender<R> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Sender").finish_non_exhaustive()
    }
}

/// Starts a handler, and returns the future that runs it and sends its replies. A caller that
/// expects one reply is refused, since it would take a part for the whole.
pub(super) fn run<R, Fut>(
    caller: Peer,
    payload_bytes_max: usize,
    start: impl FnOnce(Sender<R>) -> Fut,
) -> Answering
where
    Fut: Future<Output = Result<(), HandlerError>> + Send + 'static,
{
    let Some(stream) = caller.stream.filter(|stream| *stream != 0) else {
        return Box::pin(std::future::ready(Err(needs_stream(caller.subject()))));
    };
    let (queue, mut queued) = mpsc::unbounded_channel();
    let errors = queue.clone();
    let capacity = Arc::new(Semaphore::new(STREAM_BATCH_BYTES as usize));
    let handling = start(Sender { queue, capacity, payload_bytes_max, replies: PhantomData });
    Box::pin(async move {
        let mut panicked = None;
        let producing = async {
            let result = catch_panic(handling).await.unwrap_or_else(|panic| {
                panicked = Some(panic);
                Err(ended())
            });
            if let Err(error) = result {
                drop(errors.send(Err(error)));
            }
            drop(errors);
            std::future::pending().await
        };
        let node = caller.mesh();
        let may_call =
            || node.resolve(caller.sender()).rights().check(Verb::Call, caller.subject());
        let outcome = tokio::select! {
            biased;
            never = producing => never,
            outcome = send_all(&caller, stream, &mut queued) => outcome.map(|()| None),
            () = caller.cancelled() => Err(ended()),
            // The handler has run, so the code of a denial, "not applied", would be wrong.
            denied = node.until_denied(may_call) => Err(interrupted(&denied)),
        };
        // The earlier replies have been sent, so the dispatcher may now report the panic.
        panicked.map_or(outcome, |panic| std::panic::resume_unwind(panic))
    })
}

async fn send_all(
    caller: &Peer,
    stream: u64,
    queued: &mut mpsc::UnboundedReceiver<QueuedReply>,
) -> Result<(), HandlerError> {
    let mut taken = Vec::new();
    while queued.recv_many(&mut taken, usize::MAX).await > 0 {
        let replies = taken.iter().map_while(|queued| Some(&queued.as_ref().ok()?.0));
        let batch = taken[0].is_ok().then(|| wire::encode_batch(stream, replies));
        // This also frees the capacity for the next batch.
        let error = taken.drain(..).find_map(Result::err);
        if let Some(batch) = batch {
            send_batch(caller, batch).await?;
        }
        error.map_or(Ok(()), Err)?;
    }
    Ok(())
}

/// Sends a batch, and waits until the caller begins to read it.
async fn send_batch(caller: &Peer, batch: Bytes) -> Result<(), HandlerError> {
    use ErrorCode::{Busy, NodeNotFound, ProtocolNotReady, WouldBlock};
    let node = caller.mesh();
    let until = node.clock().now() + RETRY_LIMIT;
    loop {
        let request = node.system_request(caller.id(), REPLIES, batch.clone());
        let Err(error) = request.timeout(Duration::MAX).await else { return Ok(()) };
        let is_unsent = matches!(error.code(), Busy | NodeNotFound | ProtocolNotReady | WouldBlock);
        if !is_unsent || node.clock().now() >= until {
            return Err(interrupted(&error));
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

/// Checks a reply against the node's limit for payloads.
pub(super) fn check_size(answer: &Answer, max: usize) -> Result<(), HandlerError> {
    let bytes = answer.payload.len();
    if bytes <= max {
        return Ok(());
    }
    Err(HandlerError::failed(format!("reply of {bytes} bytes is over the limit of {max}")))
}

fn needs_stream(subject: &str) -> HandlerError {
    HandlerError::refused(format!(
        "{subject} replies with a stream, so its handler was not run: read it with `stream` in Rust \
         or Python, `zmesh call --stream`, or the NATS header `Zmesh-Stream: true`"
    ))
}

fn interrupted(cause: &impl fmt::Display) -> HandlerError {
    HandlerError::failed(format!("the stream was interrupted: {cause}"))
}

fn ended() -> HandlerError {
    HandlerError::failed("the stream has ended: its caller reads no more replies")
}
