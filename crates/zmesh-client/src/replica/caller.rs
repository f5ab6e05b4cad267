//! Shell: Ends the retries of an operation whose caller has left.
//!
//! A port cannot simply drop the operation: a client that has only shut down its sending side still
//! expects the reply, and so does a command that it sent just before closing.

use std::future::poll_fn;
use std::mem;
use std::pin::{Pin, pin};
use std::task::Poll;

use tokio::sync::oneshot;

tokio::task_local! {
    /// Set while an operation is polled whose caller may leave.
    static PRESENCE: CallerPresence;
}

/// What the caller of an operation still waits for.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(super) enum CallerPresence {
    Waits,
    /// It waits only for a write that may have been applied.
    WaitsIfUncertain,
    HasLeft,
}

/// Closes when the caller of a [delegated](delegate) operation has left.
pub(crate) type Departure = oneshot::Receiver<()>;

/// Runs `operation` to its end. Once `left` has completed, every store or log call that the
/// operation makes in this task fails instead of being retried. Dropping the future also counts as
/// leaving. `left` is only polled if the operation is woken without completing, so it costs nothing
/// while first attempts succeed.
pub async fn until_caller_leaves<T>(
    left: impl Future<Output = impl Sized>,
    operation: Pin<&mut impl Future<Output = T>>,
) -> T {
    changing_presence(pin!(left), CallerPresence::HasLeft, operation).await
}

/// Like [`until_caller_leaves`], but a write that may have been applied is still retried, because
/// only a retry returns its response. An outage extends its timeout.
pub async fn until_caller_gives_up<T>(
    given_up: impl Future<Output = impl Sized>,
    operation: Pin<&mut impl Future<Output = T>>,
) -> T {
    changing_presence(pin!(given_up), CallerPresence::WaitsIfUncertain, operation).await
}

async fn changing_presence<T>(
    mut change: Pin<&mut impl Future<Output = impl Sized>>,
    changed: CallerPresence,
    mut operation: Pin<&mut impl Future<Output = T>>,
) -> T {
    let mut was_pending = false;
    let first = poll_fn(|cx| {
        match PRESENCE.sync_scope(caller_presence(), || operation.as_mut().poll(cx)) {
            Poll::Ready(output) => Poll::Ready(Some(output)),
            Poll::Pending if mem::replace(&mut was_pending, true) => {
                change.as_mut().poll(cx).map(|_| None)
            }
            Poll::Pending => Poll::Pending,
        }
    });
    if let Some(output) = first.await {
        return output;
    }
    poll_fn(|cx| {
        PRESENCE.sync_scope(caller_presence().max(changed), || operation.as_mut().poll(cx))
    })
    .await
}

/// Waits for an operation that `submit` passes to another task. Within [`until_caller_leaves`],
/// that task gets the caller's [`Departure`].
pub(crate) async fn delegate<F: Future>(submit: impl FnOnce(Option<Departure>) -> F) -> F::Output {
    let may_leave = may_caller_leave();
    let (mut presence, departure) = may_leave.then(oneshot::channel).unzip();
    let mut result = pin!(submit(departure));
    let mut is_first = true;
    poll_fn(|cx| {
        if has_caller_left() {
            drop(presence.take());
        } else if may_leave && mem::take(&mut is_first) {
            // The other task's retries do not wake this one, so start watching the caller now.
            cx.waker().wake_by_ref();
        }
        result.as_mut().poll(cx)
    })
    .await
}

/// Whether the operation that is being polled runs [until its caller leaves](until_caller_leaves).
pub(super) fn may_caller_leave() -> bool {
    PRESENCE.try_with(|_| ()).is_ok()
}

/// Whether the caller of the operation that is being polled has left or given up.
pub fn has_caller_left() -> bool {
    caller_presence() != CallerPresence::Waits
}

pub(super) fn caller_presence() -> CallerPresence {
    PRESENCE.try_with(|presence| *presence).unwrap_or(CallerPresence::Waits)
}
