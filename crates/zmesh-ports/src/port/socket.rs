//! Shell: Buffered I/O for one connection, within the memory budget and the timeouts.
//!
//! An idle connection holds two small buffers and no reservation.

use std::future::poll_fn;
use std::io;
use std::pin::{Pin, pin};
use std::task::{Context, Poll, Waker, ready};

use bytes::BytesMut;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::time::timeout_at;
use zmesh_base::limit::PORT_REQUEST_TIMEOUT;

use super::ClientStream;
use super::backlog::InputBacklog;
use super::caller::Caller;
use super::charge::WAIT_MAX;
use super::input::Input;
use super::output::Output;
use super::problem::Problem;
use crate::codec::Sink;
use crate::error::ErrorCode;
use crate::time::Time;

/// The largest input buffer for requests that are read before the earlier ones are done.
const LOOKAHEAD_BYTES_MAX: usize = 1 << 20;

/// A client's stream and its buffers.
pub(crate) struct Socket<'a, S = ClientStream> {
    stream: &'a mut S,
    caller: &'a Caller,
    input: Input,
    backlog: InputBacklog,
    output: Output,
    /// The deadline for receiving the rest of a partial request.
    deadline: Option<Time>,
    /// Whether the sending side is closed, so that replies are discarded.
    is_half_closed: bool,
}

impl<'a, S: AsyncRead + AsyncWrite + Unpin> Socket<'a, S> {
    pub(crate) fn new(stream: &'a mut S, caller: &'a Caller) -> Self {
        let (input, backlog, output) = Default::default();
        Self { stream, caller, input, backlog, output, deadline: None, is_half_closed: false }
    }

    /// Returns the received bytes. A decoder removes only complete requests from them.
    pub(crate) fn input(&mut self) -> &mut BytesMut {
        &mut self.input.bytes
    }

    /// Notes that a request is complete, so that the next one gets its own timeout.
    pub(crate) fn end_request(&mut self) {
        self.deadline = None;
        self.input.end_request();
    }

    /// Notes that the last request waits indefinitely, so that its buffer is not charged to the
    /// share of requests.
    pub(crate) fn park(&mut self) -> Result<(), Problem> {
        self.input.park(self.caller)
    }

    /// Waits for more of a request of at least `wants` bytes. Earlier requests must be done.
    /// Cancel safe.
    pub(crate) async fn fill(&mut self, wants: usize) -> Result<(), Ended> {
        if self.input.bytes.is_empty() {
            return self.read(wants).await;
        }
        let clock = self.caller.clock();
        let deadline = *self.deadline.get_or_insert_with(|| clock.now() + PORT_REQUEST_TIMEOUT);
        timeout_at(clock.instant(deadline), self.read(wants)).await.map_err(|_late| {
            Problem::invalid(format!(
                "the request was not complete within {PORT_REQUEST_TIMEOUT:?}"
            ))
        })?
    }

    /// Like [`fill`](Self::fill), but waits for memory until the request times out. That suits clients
    /// which do not reconnect after an error. Cancel safe.
    pub(crate) async fn fill_with_backpressure(&mut self, wants: usize) -> Result<(), Ended> {
        let clock = self.caller.clock();
        self.input.has_backpressure = true;
        loop {
            let began = clock.now();
            let filled = self.fill(wants).await;
            let is_busy = matches!(&filled, Err(Ended::Refused(it)) if it.code == ErrorCode::Busy);
            // An immediate refusal prevents a deadlock.
            if !is_busy || clock.now() < began + WAIT_MAX / 2 {
                return filled;
            }
        }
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
            if self.backlog.overflow().is_some() {
                // The rest of the input is discarded anyway.
                let _ended = tokio::io::copy(self.stream, &mut tokio::io::sink()).await;
                return;
            }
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

    /// Returns the buffered replies, so that a port can exchange them for a buffer of its own.
    pub(crate) fn output(&mut self) -> &mut Output {
        &mut self.output
    }

    /// Returns the size of the buffered replies.
    pub(crate) fn unsent(&self) -> usize {
        self.output.len()
    }

    /// Sends the buffered replies. Keeps reading, because some clients read nothing until their
    /// whole pipeline is sent. Only progress in writing defers the stream's write timeout.
    pub(crate) async fn flush(&mut self) -> Result<(), Ended> {
        let mut may_read = true;
        let mut has_backlog = false;
        let flushed = poll_fn(|cx| {
            let flushed = self.poll_flush(cx);
            while flushed.is_pending() && may_read {
                let fits = !self.backlog.is_next()
                    && self.input.grow_for_backlog(self.caller, LOOKAHEAD_BYTES_MAX);
                has_backlog |= !fits;
                may_read = ready!(if fits {
                    self.poll_read(cx)
                } else {
                    self.backlog.poll_fill(cx, self.stream, self.caller)
                });
            }
            flushed.map_err(|_| Ended::Gone)
        })
        .await;
        if has_backlog {
            self.backlog.trim(self.caller);
        }
        flushed
    }

    /// Closes the sending side. The client sees the end, and what it has sent by then can be read.
    pub(crate) async fn half_close(&mut self) -> Result<(), Ended> {
        self.is_half_closed = true;
        self.stream.shutdown().await.map_err(|_| Ended::Gone)
    }

    async fn read(&mut self, wants: usize) -> Result<(), Ended> {
        self.backlog.overflow().map_or(Ok(()), Err)?;
        let has_more = loop {
            self.input.fit(self.caller, wants).await?;
            let late_at = self.input.late_at(self.caller).map(|it| self.caller.clock().instant(it));
            let read = poll_fn(|cx| self.poll_read(cx));
            let Some(late_at) = late_at else { break read.await };
            let read = timeout_at(late_at, read).await;
            match read {
                Ok(has_more) => break has_more,
                Err(_late) => self.input.handle_delay(self.caller)?,
            }
        };
        if has_more { Ok(()) } else { Err(Ended::Gone) }
    }

    /// Reads into the free part of the buffer. Returns `false` at the end of the input.
    fn poll_read(&mut self, cx: &mut Context<'_>) -> Poll<bool> {
        if self.backlog.is_next() {
            return Poll::Ready(self.backlog.take(self.caller, &mut self.input.bytes));
        }
        pin!(self.stream.read_buf(&mut self.input.bytes)).poll(cx).map(|it| matches!(it, Ok(1..)))
    }

    fn poll_flush(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.is_half_closed {
            self.output.advance(self.output.len());
            return Poll::Ready(Ok(()));
        }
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
            self.backlog.end_stall();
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
