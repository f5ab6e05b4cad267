//! Shell: Buffered I/O for one connection, within the memory budget and the timeouts.
//!
//! An idle connection holds two small buffers and no reservation.

use std::future::poll_fn;
use std::io;
use std::pin::{Pin, pin};
use std::task::{Context, Poll, Waker, ready};

use bytes::BytesMut;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite};
use tokio::time::timeout_at;

use super::caller::Caller;
use super::input::Input;
use super::output::Output;
use super::problem::Problem;
use super::{REQUEST_TIMEOUT, Stream};
use crate::codec::Sink;
use crate::time::Time;

/// The largest buffer for requests that arrive while the client does not read its replies.
const BACKLOG_BYTES_MAX: usize = 64 << 20;
/// The largest buffer for requests that are read only to see a disconnect behind them.
const LOOKAHEAD_BYTES_MAX: usize = 1 << 20;

/// A client's stream and its buffers.
pub(crate) struct Socket<'a, S = Stream> {
    stream: &'a mut S,
    caller: &'a Caller,
    input: Input,
    output: Output,
    /// The deadline for receiving the rest of a partial request.
    deadline: Option<Time>,
}

impl<'a, S: AsyncRead + AsyncWrite + Unpin> Socket<'a, S> {
    pub(crate) fn new(stream: &'a mut S, caller: &'a Caller) -> Self {
        Self { stream, caller, input: Input::default(), output: Output::default(), deadline: None }
    }

    /// Returns the received bytes. A decoder removes only complete requests from them.
    pub(crate) fn input(&mut self) -> &mut BytesMut {
        &mut self.input.bytes
    }

    /// Notes that a request is complete, so that the next one gets its own timeout.
    pub(crate) fn end_request(&mut self) {
        self.deadline = None;
    }

    /// Waits for more of a request of at least `wants` bytes. Earlier requests must be done.
    /// Cancel safe.
    pub(crate) async fn fill(&mut self, wants: usize) -> Result<(), Ended> {
        if self.input.bytes.is_empty() {
            return self.read(wants).await;
        }
        let clock = self.caller.clock();
        let deadline = *self.deadline.get_or_insert_with(|| clock.now() + REQUEST_TIMEOUT);
        timeout_at(clock.instant(deadline), self.read(wants)).await.map_err(|_late| {
            Problem::invalid(format!("the request was not complete within {REQUEST_TIMEOUT:?}"))
        })?
    }

    /// Reads the rest of a pipeline that did not fit into a small buffer, without waiting. Returns
    /// whether there was more.
    pub(crate) fn fill_now(&mut self, wants: usize) -> bool {
        self.input.grow_for_pipeline(self.caller, wants)
            && self.poll_read(&mut Context::from_waker(Waker::noop())) == Poll::Ready(true)
    }

    /// Waits until the client has closed the connection, or its sending side. Requests that arrive
    /// meanwhile are buffered; behind more than can be buffered, the end is not seen. Cancel safe.
    pub(crate) async fn closed(&mut self) {
        while self.input.grow_for_backlog(self.caller, LOOKAHEAD_BYTES_MAX) {
            if !poll_fn(|cx| self.poll_read(cx)).await {
                return;
            }
        }
        std::future::pending().await
    }

    /// Buffers a reply, or nothing if the memory budget is exhausted. A reply of a few KiB always
    /// fits after a [`flush`](Self::flush). `encode` must write the same each time it is called.
    pub(crate) fn put(&mut self, encode: impl Fn(&mut dyn Sink)) -> Result<(), Problem> {
        Ok(self.output.put(self.caller, encode)?)
    }

    /// Returns the size of the buffered replies.
    pub(crate) fn unsent(&self) -> usize {
        self.output.len()
    }

    /// Sends the buffered replies. Keeps reading, because some clients read nothing until their
    /// whole pipeline is sent. Only progress in writing defers the stream's write timeout.
    pub(crate) async fn flush(&mut self) -> Result<(), Ended> {
        let mut may_read = true;
        poll_fn(|cx| {
            let flushed = self.poll_flush(cx);
            while flushed.is_pending() && may_read {
                may_read = self.input.grow_for_backlog(self.caller, BACKLOG_BYTES_MAX)
                    && ready!(self.poll_read(cx));
            }
            flushed.map_err(|_| Ended::Gone)
        })
        .await
    }

    async fn read(&mut self, wants: usize) -> Result<(), Ended> {
        self.input.fit(self.caller, wants).await?;
        if poll_fn(|cx| self.poll_read(cx)).await { Ok(()) } else { Err(Ended::Gone) }
    }

    /// Reads into the free part of the buffer. Returns `false` at the end of the stream.
    fn poll_read(&mut self, cx: &mut Context<'_>) -> Poll<bool> {
        pin!(self.stream.read_buf(&mut self.input.bytes)).poll(cx).map(|it| matches!(it, Ok(1..)))
    }

    fn poll_flush(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while self.output.len() > 0 {
            let stream = Pin::new(&mut *self.stream);
            let sent = ready!(match self.output.contiguous() {
                Some(bytes) => stream.poll_write(cx, bytes),
                None => stream.poll_write_vectored(cx, &self.output.slices()),
            })?;
            if sent == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            self.output.advance(sent);
        }
        Pin::new(&mut *self.stream).poll_flush(cx)
    }
}

/// Why a connection cannot continue.
#[derive(Debug, Eq, PartialEq)]
pub(crate) enum Ended {
    /// The client has disconnected, or has stopped reading.
    Gone,
    /// The client should get this error before the connection closes.
    Refused(Problem),
}

impl From<Problem> for Ended {
    fn from(problem: Problem) -> Self {
        Self::Refused(problem)
    }
}

#[cfg(test)]
mod tests;
