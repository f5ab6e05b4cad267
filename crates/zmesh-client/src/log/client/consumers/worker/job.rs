//! Shell: A delivery that is lent to the handler of a worker.
//!
//! Invariant: a delivery that the handler has not taken returns to the worker when the job is
//! dropped, so that the handler's result decides its verdict.

use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::oneshot;
use zmesh_base::internals;

use super::lease::{HandlerReturn, JobLease};
use crate::log::client::consumers::delivery::Delivery;
use crate::log::client::consumers::error::GroupError;

/// Why the handler of a [`Worker`](super::Worker) failed. `?` converts any error to it.
pub type JobError = zmesh_mesh::BoxError;

/// A record for the handler of a [`Worker`](super::Worker). It dereferences to its [`Delivery`].
///
/// Unless the handler settles the job, the worker does so when the handler has returned and the job
/// is dropped.
#[derive(Debug)]
pub struct Job {
    /// The delivery and its way back to the worker; `None` once it is taken.
    lent: Option<(Delivery, oneshot::Sender<Delivery>)>,
    lease: Arc<JobLease>,
}

#[internals]
impl Job {
    pub(super) fn new(
        delivery: Delivery,
        lease: Arc<JobLease>,
    ) -> (Self, oneshot::Receiver<Delivery>) {
        let (back, returned) = oneshot::channel();
        (Self { lent: Some((delivery, back)), lease }, returned)
    }

    /// Requests a retry after this delay instead of the consumer group's backoff.
    ///
    /// # Errors
    ///
    /// As [`Delivery::nack`].
    ///
    /// # Cancel safety
    ///
    /// As [`Delivery::nack`].
    pub async fn nack(self, after: Duration) -> Result<(), GroupError> {
        self.into_delivery().nack(after).await
    }

    /// Has the job run again after this delay, without using up an attempt.
    ///
    /// # Errors
    ///
    /// As [`Delivery::postpone`].
    ///
    /// # Cancel safety
    ///
    /// As [`Delivery::postpone`].
    pub async fn postpone(self, after: Duration) -> Result<(), GroupError> {
        self.into_delivery().postpone(after).await
    }

    /// Makes the record a dead letter without further attempts.
    ///
    /// # Errors
    ///
    /// As [`Delivery::bury`].
    ///
    /// # Cancel safety
    ///
    /// As [`Delivery::bury`].
    pub async fn bury(self) -> Result<(), GroupError> {
        self.into_delivery().bury().await
    }

    /// Takes the delivery, which the handler must then settle, for example in a transaction. The
    /// worker still extends its ack timeout until the handler returns.
    #[expect(clippy::missing_panics_doc, reason = "only consuming the job takes its delivery")]
    pub fn into_delivery(mut self) -> Delivery {
        self.lent.take().expect("a job has its delivery until it is consumed").0
    }

    /// Whether the job was stopped, or another consumer may have received it: the consumer group has
    /// rejected an extension, or none was confirmed in time. The handler is not cancelled, but should stop.
    pub fn is_lost(&self) -> bool {
        self.lease.is_lost()
    }

    /// Waits until the job [is lost](Self::is_lost).
    ///
    /// # Cancel safety
    ///
    /// Safe to drop and to call again.
    pub async fn lost(&self) {
        self.lease.lost().await;
    }

    /// Has the delivery return to the caller first, who may keep it from the worker.
    pub(crate) fn intercept(&mut self) -> InterceptedJob {
        let (back, returned) = oneshot::channel();
        let worker = self.lent.as_mut().map(|(_, worker)| std::mem::replace(worker, back));
        InterceptedJob { returned, worker }
    }

    #[internal]
    pub(crate) fn handler_return(&self) -> HandlerReturn {
        HandlerReturn(Arc::clone(&self.lease))
    }

    #[internal]
    pub(crate) fn lost_owned(&self) -> impl Future<Output = ()> + Send + use<> {
        let lease = Arc::clone(&self.lease);
        async move { lease.lost().await }
    }
}

/// See [`Job::intercept`]. Dropping it passes the delivery on to the worker.
pub(crate) struct InterceptedJob {
    returned: oneshot::Receiver<Delivery>,
    worker: Option<oneshot::Sender<Delivery>>,
}

impl InterceptedJob {
    /// The delivery, unless the handler has taken it.
    pub(crate) async fn take(mut self) -> Option<Delivery> {
        (&mut self.returned).await.ok()
    }
}

impl Drop for InterceptedJob {
    fn drop(&mut self) {
        if let (Ok(delivery), Some(worker)) = (self.returned.try_recv(), self.worker.take()) {
            drop(worker.send(delivery));
        }
    }
}

impl Deref for Job {
    type Target = Delivery;

    fn deref(&self) -> &Delivery {
        &self.lent.as_ref().expect("a job has its delivery until it is consumed").0
    }
}

impl Drop for Job {
    fn drop(&mut self) {
        if let Some((delivery, back)) = self.lent.take() {
            // After an abort nothing waits for it, and dropping it reports the failure.
            drop(back.send(delivery));
        }
    }
}
