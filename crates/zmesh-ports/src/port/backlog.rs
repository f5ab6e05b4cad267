//! Shell: Requests that arrive while their client does not read its replies.
//!
//! Many clients send a whole pipeline before they read. If the port stopped reading, both sides
//! would wait for each other. So it keeps what fits into the memory budget. If there is more, and
//! the client still reads nothing, the rest is discarded: the client then gets the replies to the
//! requests that were kept, and an error.

use std::collections::VecDeque;
use std::pin::{Pin, pin};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Buf, BytesMut};
use tokio::io::{AsyncRead, AsyncReadExt, ReadBuf};
use tokio::time::{Sleep, sleep};
use zmesh_base::limit::PIPELINE_BACKLOG_BYTES;

use super::caller::Caller;
use super::charge::{Charge, FREE_BYTES};
use super::problem::Problem;
use crate::memory::Priority;

const CHUNK_BYTES: usize = 128 << 10;
/// How long a client with a full backlog may read nothing before its input is discarded.
const STALL_MAX: Duration = Duration::from_secs(2);

/// Received bytes that follow those in the input buffer.
#[derive(Debug, Default)]
pub(super) struct InputBacklog {
    /// Only the last chunk can be empty.
    chunks: VecDeque<BytesMut>,
    charge: Charge,
    /// Runs while the backlog is full and no reply is sent.
    stall: Option<Pin<Box<Sleep>>>,
    /// Whether any input was discarded. Nothing after it may be decoded.
    has_overflowed: bool,
}

impl InputBacklog {
    /// Whether the next input comes from here, and not from the stream.
    pub(super) fn is_next(&self) -> bool {
        self.has_overflowed || self.has_bytes()
    }

    /// Notes that the client has read something.
    pub(super) fn end_stall(&mut self) {
        self.stall = None;
    }

    /// Reads from the stream once. Returns `false` at its end.
    pub(super) fn poll_fill(
        &mut self,
        cx: &mut Context<'_>,
        stream: &mut (impl AsyncRead + Unpin),
        caller: &Caller,
    ) -> Poll<bool> {
        if !self.has_overflowed {
            if let Some(chunk) = self.chunk_with_space(caller) {
                return pin!(stream.read_buf(chunk)).poll(cx).map(|it| matches!(it, Ok(1..)));
            }
            ready!(self.stall.get_or_insert_with(|| Box::pin(sleep(STALL_MAX))).as_mut().poll(cx));
        }
        let mut discarded = [0; FREE_BYTES];
        let mut discarded = ReadBuf::new(&mut discarded);
        let read = ready!(Pin::new(stream).poll_read(cx, &mut discarded));
        let has_more = read.is_ok() && !discarded.filled().is_empty();
        self.has_overflowed |= has_more;
        Poll::Ready(has_more)
    }

    /// Moves bytes into the free part of `input`. Returns whether there were any.
    pub(super) fn take(&mut self, caller: &Caller, input: &mut BytesMut) -> bool {
        let Some(chunk) = self.chunks.front_mut() else { return false };
        let bytes = chunk.len().min(input.capacity() - input.len());
        input.extend_from_slice(&chunk[..bytes]);
        chunk.advance(bytes);
        if chunk.is_empty() {
            self.chunks.pop_front();
            self.trim(caller);
        }
        bytes > 0
    }

    /// Releases the memory that holds no input.
    pub(super) fn trim(&mut self, caller: &Caller) {
        if self.chunks.back().is_some_and(BytesMut::is_empty) {
            self.chunks.pop_back();
        }
        let _shrinks = self.charge.set(caller, Priority::Request, self.chunks.len() * CHUNK_BYTES);
    }

    /// The error for the client, once all input before the discarded part was taken.
    pub(super) fn overflow(&self) -> Option<Problem> {
        (self.has_overflowed && !self.has_bytes()).then(|| {
            Problem::busy(
                "the pipeline does not fit into the node's memory budget, and its requests from \
                 here on were not run: send shorter pipelines, or read replies while sending",
            )
        })
    }

    fn has_bytes(&self) -> bool {
        self.chunks.front().is_some_and(|chunk| !chunk.is_empty())
    }

    fn chunk_with_space(&mut self, caller: &Caller) -> Option<&mut BytesMut> {
        if self.chunks.back().is_none_or(|chunk| chunk.len() == chunk.capacity()) {
            // The rest of the share is for decoding these requests, and for other clients.
            let share = caller.budget().largest(caller.priority(Priority::Request));
            let bytes = (self.chunks.len() + 1) * CHUNK_BYTES;
            if bytes > PIPELINE_BACKLOG_BYTES.min(share / 4 * 3) {
                return None;
            }
            self.charge.set(caller, Priority::Request, bytes).ok()?;
            self.chunks.push_back(BytesMut::with_capacity(CHUNK_BYTES));
        }
        self.chunks.back_mut()
    }
}
