//! Shell: Records that are assigned to a consumer, until they are settled.
//!
//! The library takes a dropped delivery for a failure. Python drops objects implicitly, so a
//! delivery that it forgets stays assigned until its time is up.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use pyo3::prelude::*;
use tokio::sync::{Mutex, watch};
use tokio::time::{Instant, timeout, timeout_at};
use zmesh::ErrorCode;
use zmesh::log::Stored;
use zmesh::log::groups::{self, GroupError};
use zmesh_client::internals::*;
use zmesh_client::jobs::{Batch, Completion, DeadJob};
use zmesh_client::log::Claim;
use zmesh_commands::log::consumers::TIMEOUT_MAX;
use zmesh_mesh::internals::*;
use zmesh_node::__private::fail_job;

use super::rows::{Record, record};
use crate::convert::Seconds;
use crate::engine::{Engine, Owned};
use crate::error::Failure;
use crate::job_rows::batch_rows;
use crate::operation::Operation;

/// A record that is assigned to the consumer.
pub(crate) struct Job {
    record: Record,
    id: String,
    tries: u32,
    pub(crate) claim: Claim,
    pub(crate) completion: Option<Completion>,
    batch: Result<Batch, zmesh::jobs::Error>,
    dead: Option<DeadJob>,
    /// `None` once it is settled.
    delivery: Mutex<Option<groups::Delivery>>,
    /// Whether Python has received it. If not, dropping it does not count as an attempt.
    is_seen: AtomicBool,
    /// Whether Python has begun to process it.
    has_started: AtomicBool,
    /// `None` for the job of a worker, which extends it and reports its loss.
    ack_timeout: Option<Duration>,
    /// When another consumer may receive the record, if that is known.
    expires: watch::Sender<Option<Instant>>,
}

impl Job {
    pub(super) fn new(delivery: groups::Delivery, ack_timeout: Option<Duration>) -> Arc<Self> {
        let offset = delivery.offset;
        let timestamp = delivery.timestamp;
        let tries = delivery.tries;
        let stored = Stored { offset, timestamp, record: delivery.record.clone() };
        let record = record(stored, delivery.headers());
        let completion = Completion::of(&delivery);
        let batch = delivery.batch();
        let dead = delivery.dead_job();
        let id = delivery.job_id();
        let claim = delivery.claim();
        let delivery = Some(delivery).into();
        let expires = watch::Sender::new(ack_timeout.map(|time| Instant::now() + time));
        let is_seen = false.into();
        let has_started = false.into();
        Arc::new(Self {
            record,
            id,
            tries,
            claim,
            completion,
            batch,
            dead,
            delivery,
            is_seen,
            has_started,
            ack_timeout,
            expires,
        })
    }

    pub(super) fn has_started(&self) -> bool {
        self.has_started.load(Ordering::SeqCst)
    }

    pub(super) fn lose(&self) {
        self.expires.send_replace(Some(Instant::now()));
    }

    fn is_lost(&self) -> bool {
        self.expires.borrow().is_some_and(|expires| expires <= Instant::now())
    }

    async fn lost(&self) {
        let mut changes = self.expires.subscribe();
        while !self.is_lost() {
            let expires = *changes.borrow_and_update();
            match expires {
                Some(expires) => drop(timeout_at(expires, changes.changed()).await),
                None => drop(changes.changed().await),
            }
        }
    }

    pub(super) fn is_settled(&self) -> bool {
        self.delivery.try_lock().is_ok_and(|delivery| delivery.is_none())
    }

    pub(super) async fn extend(&self) -> Result<(), GroupError> {
        let sent = Instant::now();
        let delivery = self.delivery.lock().await;
        let extended = delivery.as_ref().ok_or_else(|| self.stale())?.extend().await;
        match (&extended, self.ack_timeout) {
            (Ok(()), Some(time)) => drop(self.expires.send_replace(Some(sent + time))),
            (Err(GroupError::Stale { .. }), _) => self.lose(),
            _ => {}
        }
        extended
    }

    /// Takes the right to settle the record.
    pub(crate) async fn take(&self) -> Result<groups::Delivery, GroupError> {
        self.delivery.lock().await.take().ok_or_else(|| self.stale())
    }

    /// Returns the record because its consumer leaves. That is no failure, so it skips the backoff.
    pub(super) async fn give_back(self: Arc<Self>) {
        if let Ok(delivery) = self.take().await {
            self.lose();
            let _redelivered_anyway = delivery.nack(Duration::ZERO).await;
        }
    }

    /// Lets go of the delivery if a transaction has acknowledged it.
    pub(crate) async fn forget_if_processed(&self) {
        if self.claim.is_processed() {
            drop(self.take().await);
        }
    }

    fn stale(&self) -> GroupError {
        GroupError::Stale { offset: self.record.offset() }
    }
}

impl Drop for Job {
    fn drop(&mut self) {
        if let Some(delivery) = self.delivery.get_mut().take()
            && !*self.is_seen.get_mut()
        {
            delivery.release();
        }
    }
}

/// What the jobs of one consumer share.
#[derive(Clone)]
pub(super) struct Membership {
    pub(super) node: zmesh::Node,
    pub(super) ack_timeout: Duration,
    /// Closes or becomes true when the consumer leaves.
    pub(super) left: watch::Receiver<bool>,
}

impl Membership {
    /// Waits until the consumer leaves or its node drains. Does not keep the node running.
    pub(super) fn ending(&self) -> impl Future<Output = ()> + Send + use<> {
        let mut left = self.left.clone();
        let draining = self.node.draining();
        async move {
            tokio::select! {
                _ = left.wait_for(|left| *left) => {}
                () = draining => {}
            }
        }
    }
}

/// A job that Python has received.
#[pyclass(frozen, module = "zmesh._native")]
pub(crate) struct Delivery(Owned<Seen>);

struct Seen(Arc<Job>, Membership);

impl Drop for Seen {
    fn drop(&mut self) {
        let Self(job, membership) = self;
        if !job.is_settled() {
            let job = Arc::clone(job);
            let time = membership.ack_timeout;
            let ending = membership.ending();
            membership.node.spawn(async move {
                if timeout(time, ending).await.is_ok() {
                    job.give_back().await;
                }
            });
        }
    }
}

impl Delivery {
    pub(super) fn new(engine: &'static Engine, job: Arc<Job>, membership: Membership) -> Self {
        job.is_seen.store(true, Ordering::SeqCst);
        Self(Owned::new(engine, Seen(job, membership)))
    }

    pub(crate) fn job(&self) -> PyResult<Arc<Job>> {
        Ok(Arc::clone(&self.0.get()?.0))
    }

    pub(crate) fn with_job<F>(&self, call: impl FnOnce(Arc<Job>) -> F) -> PyResult<Operation>
    where
        F: Future<Output = Result<(), Failure>> + Send + 'static,
    {
        self.0.start(|seen| call(Arc::clone(&seen.0)))
    }
}

#[pymethods]
impl Delivery {
    /// The record, and the number of its deliveries.
    fn content(&self) -> PyResult<(Record, u32)> {
        let job = &self.0.get()?.0;
        job.has_started.store(true, Ordering::SeqCst);
        Ok((job.record.clone(), job.tries))
    }

    fn id(&self) -> PyResult<String> {
        Ok(self.0.get()?.0.id.clone())
    }

    fn ack(&self) -> PyResult<Operation> {
        self.with_job(|job| async move { Ok(job.take().await?.ack().await?) })
    }

    /// Whether a transaction has acknowledged it.
    fn is_processed(&self) -> PyResult<bool> {
        Ok(self.0.get()?.0.claim.is_processed())
    }

    /// A forked child has no job of its parent.
    fn is_lost(&self) -> bool {
        self.0.get().map_or(true, |seen| seen.0.is_lost() && !seen.0.claim.is_processed())
    }

    /// Returns whether the job was lost within `wait`.
    fn lost(&self, wait: Option<Seconds>) -> PyResult<Operation> {
        let job = self.job()?;
        let wait = wait.map_or(Duration::MAX, |wait| wait.0);
        self.0.start(|_| async move { Ok(timeout(wait, job.lost()).await.is_ok()) })
    }

    /// Without a delay, the consumer group's backoff applies.
    fn nack(&self, after: Option<Seconds>) -> PyResult<Operation> {
        let Some(Seconds(after)) = after else {
            return self.with_job(|job| async move { Ok(job.take().await?.retry().await?) });
        };
        check_delay(after)?;
        self.with_job(move |job| async move { Ok(job.take().await?.nack(after).await?) })
    }

    fn postpone(&self, after: Seconds) -> PyResult<Operation> {
        check_delay(after.0)?;
        self.with_job(move |job| async move { Ok(job.take().await?.postpone(after.0).await?) })
    }

    fn fail(&self, error: String, traceback: String, buries: bool) -> PyResult<Operation> {
        self.with_job(move |job| async move {
            Ok(fail_job(job.take().await?, &error, &traceback, buries).await?)
        })
    }

    /// `None` if its acknowledgement is all that the job needs.
    fn wants_result(&self) -> PyResult<Option<bool>> {
        Ok(self.0.get()?.0.completion.as_ref().map(Completion::wants_result))
    }

    /// The jobs of the batch that it follows.
    fn batch(&self) -> PyResult<Operation> {
        let batch = self.0.get()?.0.batch.clone().map_err(Failure::from)?;
        self.0.start(|_| batch_rows(batch))
    }

    /// In a hook, the id and the error of the job that has died.
    fn dead(&self) -> PyResult<Option<(String, String)>> {
        Ok(self.0.get()?.0.dead.clone().map(|it| (it.id, it.error)))
    }

    fn bury(&self) -> PyResult<Operation> {
        self.with_job(|job| async move { Ok(job.take().await?.bury().await?) })
    }

    fn extend(&self) -> PyResult<Operation> {
        self.with_job(|job| async move { Ok(job.extend().await?) })
    }
}

fn check_delay(after: Duration) -> Result<(), Failure> {
    let message = "a record can be delayed by at most one day";
    if after > TIMEOUT_MAX { Err(Failure::new(ErrorCode::InvalidPayload, message)) } else { Ok(()) }
}
