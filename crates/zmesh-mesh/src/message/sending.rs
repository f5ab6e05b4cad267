//! Shell: The future of a one-way message, which allocates only if the message has to wait.

use std::cell::Cell;
use std::fmt;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::task::coop;

/// This many bytes take a unit of tokio's cooperative budget. A task that sends in a loop thus lets
/// the driver run after 256 KiB, which are still in the processor's cache.
const UNIT_BYTES: usize = 2 << 10;
/// What a message counts besides its payload.
const MESSAGE_BYTES: usize = 128;
/// The whole budget of a task.
const UNPAID_BYTES_MAX: usize = 128 * UNIT_BYTES;

thread_local! {
    /// The bytes for which no unit has been taken yet.
    static UNPAID_BYTES: Cell<usize> = const { Cell::new(0) };
}

/// A one-way message that can usually be sent immediately.
pub trait SendsOnce: Send + Unpin + 'static {
    /// The result of sending it.
    type Output;

    /// The size of its payload.
    fn bytes(&self) -> usize;

    /// Sends it; `None` if it has to wait.
    fn attempt(&mut self) -> Option<Self::Output>;

    /// Sends it after an attempt that returned `None`.
    fn wait(self) -> impl Future<Output = Self::Output> + Send;
}

/// The future of a tick or a publication.
#[must_use = "futures do nothing unless they are awaited"]
pub struct Sending<M: SendsOnce> {
    message: Option<M>,
    waiting: Option<Pin<Box<dyn Future<Output = M::Output> + Send>>>,
}

impl<M: SendsOnce> Sending<M> {
    /// The future of a message that is sent when it is first polled.
    #[inline]
    pub fn new(message: M) -> Self {
        Self { message: Some(message), waiting: None }
    }
}

impl<M: SendsOnce> Future for Sending<M> {
    type Output = M::Output;

    #[inline]
    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<M::Output> {
        if let Some(message) = &mut self.message {
            ready!(poll_budget(cx, message.bytes()));
            if let Some(output) = message.attempt() {
                self.message = None;
                return Poll::Ready(output);
            }
            self.waiting =
                self.message.take().map(|message| Box::pin(message.wait()) as Pin<Box<_>>);
        }
        self.waiting.as_mut().expect("a future is not polled after its end").as_mut().poll(cx)
    }
}

impl<M: SendsOnce> fmt::Debug for Sending<M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Sending").finish_non_exhaustive()
    }
}

/// Lets other tasks run if this one has sent enough, and then counts a message of this size.
#[inline]
pub fn poll_budget(cx: &mut Context<'_>, bytes: usize) -> Poll<()> {
    while let Some(rest) = UNPAID_BYTES.get().checked_sub(UNIT_BYTES) {
        ready!(coop::poll_proceed(cx)).made_progress();
        UNPAID_BYTES.set(rest);
    }
    UNPAID_BYTES.set(UNPAID_BYTES.get() + MESSAGE_BYTES + bytes.min(UNPAID_BYTES_MAX));
    Poll::Ready(())
}
