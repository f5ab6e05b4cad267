//! Polls for a condition with a deadline, instead of sleeping for a fixed time.

#![allow(clippy::disallowed_methods, reason = "measures the real waiting time")]

use std::time::{Duration, Instant};

use zmesh::replica::{ClientError, Replica};
use zmesh_member::internals::*;
use zmesh_replica::{Progress, Status};

/// A timeout that expires only if something is broken.
pub const DEADLINE: Duration = Duration::from_secs(60);

/// Calls `poll` until it returns a value. The pauses grow, so that polling does not take the CPU
/// from what it waits for.
pub async fn until<R>(what: &str, mut poll: impl AsyncFnMut() -> Option<R>) -> R {
    let end = Instant::now() + 2 * DEADLINE;
    let mut pause = Duration::from_millis(5);
    loop {
        if let Some(found) = poll().await {
            return found;
        }
        assert!(Instant::now() < end, "timed out waiting for the condition: {what}");
        tokio::time::sleep(pause).await;
        pause = (pause + pause / 4).min(Duration::from_millis(50));
    }
}

/// The status of a replica, if it is running.
pub async fn status(replica: &Replica) -> Option<Status> {
    match replica.status().await {
        Progress::Running(status) => Some(*status),
        Progress::Doubtful | Progress::Forming { .. } | Progress::Stopped(_) => None,
    }
}

/// Retries a membership change until it succeeds. A temporary rejection had no effect, and a lost
/// request is safe to repeat.
pub async fn change(what: &str, mut request: impl AsyncFnMut() -> Result<(), ClientError>) {
    until(what, async || match request().await {
        Ok(()) => Some(()),
        Err(error) => {
            assert!(error.is_retryable(), "{what}: {error}");
            None
        }
    })
    .await;
}
