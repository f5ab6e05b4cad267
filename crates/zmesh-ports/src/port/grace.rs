//! Shell: What a stopping port of any protocol does with the requests in flight.

use std::future::poll_fn;
use std::pin::pin;
use std::task::Poll;
use std::time::Duration;

use tokio::sync::watch;
use tokio::task::coop::unconstrained;
use tokio::time::sleep;
use zmesh_base::limit::STOP_GRACE;

use super::problem::Problem;
use crate::error::{Effect, ErrorCode};

/// When all connections are closed. The time after [`STOP_GRACE`] is for sending the errors.
pub(super) const CLOSE_TIMEOUT: Duration = STOP_GRACE.saturating_add(Duration::from_millis(300));

/// Returns the error for a request that is not started because the port has stopped.
pub(crate) fn refusal() -> Problem {
    Problem::new(ErrorCode::ShuttingDown, Effect::None, "the node is stopping: use another one")
}

/// Waits until `grace` after the port has stopped, and returns the error for a request in flight.
/// The future must stay in one task.
pub(crate) async fn cut_off(stop: &watch::Receiver<()>, grace: Duration) -> Problem {
    changed(stop).await;
    sleep(grace).await;
    refusal().in_part()
}

/// Waits until a channel has changed or closed, without marking that as seen. The future must stay
/// in one task.
pub(super) async fn changed(channel: &watch::Receiver<()>) {
    let mut own = channel.clone();
    let mut changed = pin!(own.changed());
    let mut is_registered = false;
    // Polling `changed` takes a lock, which a busy connection would do for each request.
    let changed = poll_fn(|cx| {
        let is_unchanged = matches!(channel.has_changed(), Ok(false));
        if std::mem::replace(&mut is_registered, true) && is_unchanged {
            Poll::Pending
        } else {
            changed.as_mut().poll(cx).map(drop)
        }
    });
    // A task that has used up its turn would not be registered.
    unconstrained(changed).await;
}

#[cfg(test)]
mod tests {
    use tokio::time::{Instant, timeout};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn the_grace_period_begins_when_the_port_stops() {
        let (stop, stopping) = watch::channel(());
        let mut cut = pin!(cut_off(&stopping, STOP_GRACE));
        assert!(timeout(10 * STOP_GRACE, &mut cut).await.is_err());
        let stopped = Instant::now();
        drop(stop);
        assert_eq!((cut.await.effect, stopped.elapsed()), (Effect::Unknown, STOP_GRACE));
    }
}
