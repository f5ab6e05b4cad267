//! Shell: Keeps the order of publications that have to wait before they can be sent.
//!
//! Waiting tasks resume in any order, and a later publication may find that it need not wait at all.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::Poll;

use tokio::sync::Mutex;

/// A queue of publications.
#[derive(Debug, Default)]
pub struct Turns {
    /// Tokio's mutex is fair.
    queue: Mutex<()>,
    unsent: AtomicUsize,
}

impl Turns {
    /// Whether a publication that need not wait can be sent without a turn.
    pub fn is_free(&self) -> bool {
        self.unsent.load(Ordering::Acquire) == 0
    }

    /// Awaits `ready` after the earlier callers have begun to send, and then `send`. That must hand
    /// its message over when it is first polled.
    pub async fn run<R, F: Future>(
        &self,
        ready: impl Future<Output = R>,
        send: impl FnOnce(R) -> F,
    ) -> F::Output {
        self.unsent.fetch_add(1, Ordering::AcqRel);
        let unsent = Unsent(&self.unsent);
        // A task that yields for its budget would lose its place.
        let turn = tokio::task::unconstrained(self.queue.lock()).await;
        let mut sending = pin!(send(ready.await));
        let first = poll_fn(|context| Poll::Ready(sending.as_mut().poll(context)));
        let first = tokio::task::unconstrained(first).await;
        drop((unsent, turn));
        match first {
            Poll::Pending => sending.await,
            Poll::Ready(output) => {
                // Callers that publish in a loop would never let the queue become empty, so none
                // returns before those behind it have sent.
                if !self.is_free() {
                    drop(self.queue.lock().await);
                }
                output
            }
        }
    }
}

struct Unsent<'a>(&'a AtomicUsize);

impl Drop for Unsent<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::AcqRel);
    }
}
