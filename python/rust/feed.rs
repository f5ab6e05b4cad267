//! Shell: The iteration that watches, tails, consumers and document changes share.
//!
//! Invariant: an iteration ends by its timeout only after the cluster has confirmed that no item is
//! pending. An outage is an error, and is never mistaken for the end.

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use pyo3::prelude::*;
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep, timeout};

use crate::engine::Engine;
use crate::error::Failure;
use crate::source::{Items, Source, if_ready};

/// The delay before a retry, and between two checks for pending items.
pub(crate) const PAUSE: Duration = Duration::from_millis(50);

/// Items that come from the replicas.
pub(crate) trait Feed: Send + Sized + 'static {
    type Item: for<'py> IntoPyObject<'py> + Send + 'static;

    /// How long an iteration keeps retrying once it has found the cluster unreachable.
    const OUTAGE_MAX: Duration = Duration::from_secs(20);

    /// Waits for the next item, or returns `None` at the end. Must be cancel safe.
    fn next(&mut self) -> impl Future<Output = Result<Option<Self::Item>, Failure>> + Send;

    /// Asks the leader whether `next` is about to return an item. `overdue` is how long the
    /// iteration has outlasted its timeout.
    fn has_backlog(
        &mut self,
        overdue: Duration,
    ) -> impl Future<Output = Result<bool, Failure>> + Send;

    /// Makes the source that Python iterates over.
    fn into_source(self, engine: &'static Engine) -> Source {
        Source::new(engine, Confirmed(self))
    }
}

/// Lets a consumer leave while Python iterates over its records.
impl<F: Feed> Feed for Arc<Mutex<F>> {
    type Item = F::Item;

    /// Like a worker, a consumer outlasts any outage.
    const OUTAGE_MAX: Duration = Duration::MAX;

    async fn next(&mut self) -> Result<Option<F::Item>, Failure> {
        self.lock().await.next().await
    }

    async fn has_backlog(&mut self, overdue: Duration) -> Result<bool, Failure> {
        self.lock().await.has_backlog(overdue).await
    }
}

/// A feed as the items of a source.
struct Confirmed<F>(F);

impl<F: Feed> Items for Confirmed<F> {
    type Item = F::Item;

    async fn next(&mut self) -> PyResult<Option<F::Item>> {
        self.next_within(Duration::MAX).await
    }

    fn take_ready(&mut self) -> PyResult<Option<F::Item>> {
        match if_ready(self.0.next()) {
            Some(Err(failure)) if failure.is_retryable() => Ok(None),
            next => Ok(next.transpose()?.flatten()),
        }
    }

    async fn next_within(&mut self, wait: Duration) -> PyResult<Option<F::Item>> {
        Ok(next(&mut self.0, wait).await?)
    }
}

async fn next<F: Feed>(feed: &mut F, wait: Duration) -> Result<Option<F::Item>, Failure> {
    let began = Instant::now();
    let mut unreachable_since = None;
    let mut left = wait;
    loop {
        match timeout(left, feed.next()).await {
            Ok(Err(failure)) if failure.is_retryable() => sleep(PAUSE).await,
            Ok(next) => return next,
            Err(_elapsed) => {}
        }
        let overdue = began.elapsed().checked_sub(wait);
        match feed.has_backlog(overdue.unwrap_or_default()).await {
            Ok(false) if overdue.is_some() => return Ok(None),
            Ok(_) => unreachable_since = None,
            Err(failure) => {
                let outage = unreachable_since.get_or_insert_with(Instant::now).elapsed();
                if !failure.is_retryable() || overdue.is_some() || outage > F::OUTAGE_MAX {
                    return Err(failure);
                }
            }
        }
        left = wait.saturating_sub(began.elapsed()).max(PAUSE);
    }
}
