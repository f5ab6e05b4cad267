//! Shell: Ends the retries of an operation whose caller has left.
//!
//! A port cannot simply drop the operation: a client that has only shut down its sending side still
//! expects the reply, and so does a command that it sent just before closing.

use std::future::poll_fn;
use std::mem;
use std::pin::{Pin, pin};
use std::task::Poll;

tokio::task_local! {
    /// Set while an operation is polled whose caller has left.
    static HAS_LEFT: ();
}

/// Runs `operation` to its end. Once `left` has completed, every store or log call that the
/// operation makes in this task fails instead of being retried. `left` is only polled if the
/// operation is woken without completing, so it costs nothing while first attempts succeed.
pub async fn until_caller_leaves<T>(
    left: impl Future<Output = impl Sized>,
    mut operation: Pin<&mut impl Future<Output = T>>,
) -> T {
    let (mut left, mut was_pending) = (pin!(left), false);
    let first = poll_fn(|cx| match operation.as_mut().poll(cx) {
        Poll::Ready(output) => Poll::Ready(Some(output)),
        Poll::Pending if mem::replace(&mut was_pending, true) => {
            left.as_mut().poll(cx).map(|_| None)
        }
        Poll::Pending => Poll::Pending,
    });
    if let Some(output) = first.await {
        return output;
    }
    HAS_LEFT.scope((), operation).await
}

/// Whether the caller of the operation that is being polled has left.
pub(super) fn has_caller_left() -> bool {
    HAS_LEFT.try_with(|()| ()).is_ok()
}
