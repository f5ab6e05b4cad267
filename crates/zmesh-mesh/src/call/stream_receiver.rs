//! Shell: The caller's end of a stream of replies.

use std::fmt;
use std::future::poll_fn;
#[cfg(feature = "stream")]
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use zmesh_base::pending::Pending;

use super::reply::{DecodeReply, Reply};
use super::retry::{Attempts, Flight, read_reply};
use crate::error::RequestError;

/// The replies to a call, in the order in which the server sent them. See
/// [`Calling::stream`](super::Calling::stream).
///
/// The server waits while the replies are not read. Dropping the stream cancels its handler.
pub struct Replies<R> {
    /// `None` while a receive is pending, and after the end.
    stream: Option<Box<ReplyStream>>,
    waiting: Pending<(Box<ReplyStream>, ReceivedBatch)>,
    has_ended: bool,
    decode: DecodeReply<R>,
}

type ReceivedBatch = Result<Option<Reply>, RequestError>;

struct ReplyStream {
    attempts: Attempts,
    flight: Flight,
    /// The unread replies of the last batch.
    batch: Bytes,
    /// Whether a reply has arrived, after which the call cannot go elsewhere.
    has_begun: bool,
    /// Whether the server has finished.
    is_complete: bool,
}

impl<R> Replies<R> {
    pub(super) async fn open(
        mut attempts: Attempts,
        decode: DecodeReply<R>,
    ) -> Result<Self, RequestError> {
        let flight = attempts.send().await.inspect_err(|error| attempts.span.failed(error))?;
        let batch = Bytes::new();
        let has_begun = false;
        let is_complete = false;
        let stream =
            Some(Box::new(ReplyStream { attempts, flight, batch, has_begun, is_complete }));
        Ok(Self { stream, waiting: Pending::default(), has_ended: false, decode })
    }

    /// Returns the next reply; `None` once the server has sent all of them.
    ///
    /// # Errors
    ///
    /// [`RequestError`]: the handler failed, the server was lost, no reply arrived within the
    /// call's timeout, or a reply has the wrong type. All earlier replies were returned, and the
    /// stream has ended.
    ///
    /// # Cancel safety
    ///
    /// No reply is lost if the future is dropped.
    pub async fn next(&mut self) -> Result<Option<R>, RequestError> {
        poll_fn(|cx| self.poll_reply(cx)).await
    }

    fn poll_reply(&mut self, cx: &mut Context<'_>) -> Poll<Result<Option<R>, RequestError>> {
        if self.has_ended {
            return Poll::Ready(Ok(None));
        }
        let (stream, received) = match self.stream.take_if(|stream| !stream.batch.is_empty()) {
            Some(mut stream) => {
                let received = stream.read();
                (stream, received)
            }
            None => ready!(self.waiting.poll(cx, || {
                let stream = self.stream.take();
                async move {
                    let mut stream = stream.expect("it is present unless a receive is pending");
                    let received = stream.receive().await;
                    (stream, received)
                }
            })),
        };
        let result = received.and_then(|reply| reply.map(self.decode).transpose());
        if let Err(error) = &result {
            stream.attempts.span.failed(error);
        }
        self.has_ended = !matches!(result, Ok(Some(_)));
        self.stream = (!self.has_ended).then_some(stream);
        Poll::Ready(result)
    }
}

impl ReplyStream {
    fn read(&mut self) -> ReceivedBatch {
        read_reply(&self.flight.server.node, &mut self.batch)
    }

    /// Waits for the next batch or the end.
    async fn receive(&mut self) -> ReceivedBatch {
        let mut other = None;
        while !self.is_complete {
            let Self { attempts, flight, has_begun, .. } = self;
            let after = attempts.timeout;
            let part = tokio::time::timeout(after, async {
                if flight.server.may_only_listen && !*has_begun {
                    Box::pin(attempts.hedged(flight, &mut other, poll_part)).await
                } else {
                    poll_fn(|cx| poll_part(flight, cx)).await
                }
            });
            let part = part.await;
            let peer = self.flight.server.node.clone();
            match part.unwrap_or(Err(RequestError::Timeout { peer, after })) {
                Ok(StreamPart::Batch(batch)) => {
                    self.batch = batch;
                    self.has_begun = true;
                    return self.read();
                }
                Ok(StreamPart::Last(reply)) => {
                    self.is_complete = true;
                    return Ok(reply);
                }
                Err(error) if self.has_begun => return Err(error),
                Err(error) => {
                    self.attempts.failed(&self.flight.server, error)?;
                    self.flight = match other.take() {
                        Some(other) => other,
                        None => self.attempts.send().await?,
                    };
                }
            }
        }
        Ok(None)
    }
}

/// What a server sends next.
enum StreamPart {
    Batch(Bytes),
    Last(Option<Reply>),
}

fn poll_part(flight: &mut Flight, cx: &mut Context<'_>) -> Poll<Result<StreamPart, RequestError>> {
    if let Some(Poll::Ready(batch)) = flight.inbox.as_mut().map(|inbox| inbox.poll(cx)) {
        return Poll::Ready(Ok(StreamPart::Batch(batch)));
    }
    flight.poll(cx).map_ok(StreamPart::Last)
}

#[cfg(feature = "stream")]
impl<R> futures_core::Stream for Replies<R> {
    type Item = Result<R, RequestError>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.poll_reply(cx).map(Result::transpose)
    }
}

impl<R> fmt::Debug for Replies<R> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Replies").field("has_ended", &self.has_ended).finish_non_exhaustive()
    }
}
