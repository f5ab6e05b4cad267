//! Shell: Ends the retries of an operation whose caller has left.
//!
//! A port cannot simply drop the operation: a client that has only shut down its sending side still
//! expects the reply, and so does a command that it sent just before closing.

use std::pin::pin;

tokio::task_local! {
    /// Set while an operation is polled whose caller has left.
    static HAS_LEFT: ();
}

/// Runs `operation` to its end. Once `left` has completed, every store or log call that the
/// operation makes in this task fails instead of being retried.
pub async fn until_caller_leaves<T>(
    left: impl Future<Output = ()>,
    operation: impl Future<Output = T>,
) -> T {
    let mut operation = pin!(operation);
    tokio::select! {
        biased;
        output = &mut operation => return output,
        () = left => {}
    }
    HAS_LEFT.scope((), operation).await
}

/// Whether the caller of the operation that is being polled has left.
pub(super) fn has_caller_left() -> bool {
    HAS_LEFT.try_with(|()| ()).is_ok()
}
