//! Shell: Tells a client that has closed only its sending side from one that has gone.
//!
//! TCP shows both as the end of the input. A client that still wants its response, such as `nc`,
//! closes right after its request; a client that gives up has waited first. So an early end is
//! hidden from hyper, and the response is sent. A later one cancels the request.

use std::io;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::time::{Clock, Time};

/// How long after a request the end of the input is a half-close.
const WINDOW: Duration = Duration::from_millis(250);

/// What the end of a connection's input means.
#[derive(Debug)]
pub(super) struct HalfClose {
    clock: Clock,
    opened: Time,
    /// The end of the window, in milliseconds after `opened`.
    until: AtomicU64,
    has_happened: AtomicBool,
}

impl HalfClose {
    pub(super) fn new(clock: Clock) -> Self {
        Self { clock, opened: clock.now(), until: 0.into(), has_happened: false.into() }
    }

    /// A request has begun. Its reader checks [`has_happened`](Self::has_happened) itself.
    pub(super) fn expect(&self) {
        self.until.store(u64::MAX, Relaxed);
    }

    /// The request is complete.
    pub(super) fn expect_briefly(&self) {
        self.until.store(self.milliseconds(WINDOW), Relaxed);
    }

    /// From now on, the end of the input cancels the request.
    pub(super) fn rule_out(&self) {
        self.until.store(0, Relaxed);
    }

    /// Returns whether the input has ended without hyper knowing.
    pub(super) fn has_happened(&self) -> bool {
        self.has_happened.load(Relaxed)
    }

    /// Wraps the connection's stream.
    pub(super) fn watch<S>(&self, stream: S) -> HalfClosable<'_, S> {
        HalfClosable { stream, state: self }
    }

    fn milliseconds(&self, later: Duration) -> u64 {
        let time = self.clock.now().saturating_since(self.opened) + later;
        u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
    }
}

/// A stream whose input stays pending after a half-close.
#[derive(Debug)]
pub(super) struct HalfClosable<'a, S> {
    stream: S,
    state: &'a HalfClose,
}

impl<S: AsyncRead + Unpin> AsyncRead for HalfClosable<'_, S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let state = self.state;
        let space = buffer.remaining();
        if !state.has_happened() {
            ready!(Pin::new(&mut self.stream).poll_read(cx, buffer))?;
            let has_ended = space > 0 && buffer.remaining() == space;
            if !has_ended || state.milliseconds(Duration::ZERO) >= state.until.load(Relaxed) {
                return Poll::Ready(Ok(()));
            }
            state.has_happened.store(true, Relaxed);
            // Whoever reads the body or owns the connection must look again.
            cx.waker().wake_by_ref();
        }
        Poll::Pending
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for HalfClosable<'_, S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(cx, parts)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncReadExt;
    use tokio::time::{advance, timeout};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_an_early_end_is_hidden() {
        for (waited, is_hidden) in [(Duration::ZERO, true), (WINDOW, false)] {
            let state = HalfClose::new(Clock::start());
            state.expect_briefly();
            advance(waited).await;
            let read = timeout(WINDOW, state.watch(tokio::io::empty()).read(&mut [0; 1])).await;
            assert_eq!((read.is_err(), state.has_happened()), (is_hidden, is_hidden));
        }
    }
}
