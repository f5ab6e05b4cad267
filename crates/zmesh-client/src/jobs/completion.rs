//! Shell: What the store gets when a job is done: its result, and what its status needs.
//!
//! Both commit with the acknowledgement. A store that is short of room gets less, in this order: the
//! result alone, the reason why there is none, or nothing. The job is acknowledged in any case,
//! because a further attempt would only repeat its effects.

use std::time::Duration;

use bytes::Bytes;
use zmesh_base::{Effect, erased};
use zmesh_commands::kv::{Condition, Operation};
use zmesh_commands::log::job_keys::{BatchName, EndedJob, ended_key, refusal_key, result_key};
use zmesh_commands::log::jobs::{JOB_HEADER, JobPlace, SMALL_RESULT_BYTES, token_and_keep};

use super::handle::is_empty_result;
use super::id::JobId;
use super::status::unstored;
use super::{Batch, Error, Jobs};
use crate::kv::OutboxTxn;
use crate::log::groups::Delivery;
use crate::log::{Claim, Topic};

/// What is to be done when a job has run. Unlike its delivery, it outlasts the acknowledgement.
#[derive(Clone, Debug)]
pub struct Completion {
    topic: Topic,
    claim: Claim,
    id: JobId,
    token: u128,
    /// 0 if the producer wants no result.
    keep_ms: u64,
    chosen_id: Option<String>,
    /// Without the time of its end.
    job: EndedJob,
}

impl Completion {
    /// `None` if the acknowledgement is all that the job needs.
    pub fn of(delivery: &Delivery) -> Option<Self> {
        let headers = delivery.headers();
        let (token, keep_ms) = token_and_keep(headers)?;
        let chosen_id = headers.get(JOB_HEADER).filter(|it| !it.is_empty()).map(str::to_owned);
        if keep_ms == 0 && chosen_id.is_none() && BatchName::of(headers).is_none() {
            return None;
        }
        let topic = delivery.group().topic().clone();
        let ago = delivery.started.map(|started| topic.clock().now().saturating_since(started));
        let ago = ago.and_then(|it| u64::try_from(it.as_millis()).ok());
        let mut job =
            EndedJob::default().with_record(delivery.record.clone().with_headers(headers.clone()));
        job.id = delivery.job_id();
        job.tries = delivery.tries;
        job.enqueued = delivery.timestamp;
        job.started = ago.map_or(0, |ago| topic.unix_ms().saturating_sub(ago));
        job.worker.clone_from(&delivery.group().consumer);
        let id = JobId::of(JobPlace::Offset(delivery.offset), headers);
        Some(Self { topic, claim: delivery.claim(), id, token, keep_ms, chosen_id, job })
    }

    /// Whether the producer wants a result.
    pub const fn wants_result(&self) -> bool {
        self.keep_ms > 0
    }

    /// Adds the result and the status to a transaction that acknowledges the job.
    pub fn add_to(&self, txn: OutboxTxn, result: Bytes) -> OutboxTxn {
        self.values(self.key(), result, true).fold(txn, |txn, value| self.set(txn, value))
    }

    /// Acknowledges the job, together with its result.
    ///
    /// # Errors
    ///
    /// As [`Jobs::complete`].
    #[erased]
    pub async fn commit(self, jobs: &Jobs, delivery: Delivery, result: Bytes) -> Result<(), Error> {
        let stored = self.store_what_fits(jobs, result, !delivery.is_processed()).await;
        if let Err(error) = &stored
            && !is_refusal(error)
        {
            let _retried_anyway = delivery.fail(unstored(error)).await;
            return stored;
        }
        delivery.ack().await?;
        self.release(jobs).await;
        stored
    }

    /// Like [`commit`](Self::commit), for a job that its handler has acknowledged. The `result` is
    /// `None` if the handler has stored that too.
    ///
    /// # Errors
    ///
    /// The result cannot be stored.
    #[erased]
    pub async fn finish(self, jobs: &Jobs, result: Option<Bytes>) -> Result<(), Error> {
        let stored = match result {
            Some(result) => self.store_what_fits(jobs, result, false).await,
            None => Ok(()),
        };
        self.release(jobs).await;
        stored
    }

    async fn store_what_fits(&self, jobs: &Jobs, result: Bytes, acks: bool) -> Result<(), Error> {
        // A transaction also finds a cancelled job processed.
        if !self.wants_result() || !acks && jobs.handle(self.id).is_cancelled().await? {
            return Ok(());
        }
        let mut stored = self.store(jobs, result.clone(), true, acks).await;
        if stored.as_ref().is_err_and(is_refusal) {
            stored = self.store(jobs, result, false, acks).await;
        }
        if let Some(error) = stored.as_ref().err().filter(|error| is_refusal(error)) {
            let mut reason = error.to_string();
            while reason.len() > SMALL_RESULT_BYTES {
                reason.pop();
            }
            let values = self.values(refusal_key(&self.key()), reason.into(), false);
            // Without room for the reason either, the job is done and unknown, as after its expiry.
            let _optional = values.fold(self.txn(jobs, acks), |txn, it| self.set(txn, it)).await;
        }
        stored
    }

    /// Stores a result, unless another consumer group has stored a value.
    async fn store(
        &self,
        jobs: &Jobs,
        result: Bytes,
        is_whole: bool,
        acks: bool,
    ) -> Result<(), Error> {
        let key = self.key();
        let absent = Condition::absent(key.clone());
        let mut condition = absent.clone();
        loop {
            let values = self.values(key.clone(), result.clone(), is_whole);
            let txn = values.fold(self.txn(jobs, acks), |txn, value| self.set(txn, value));
            if txn.when(condition).await?.unmet.is_none() {
                return Ok(());
            }
            condition = match jobs.kv.get(key.clone()).await? {
                Some(it) if is_empty_result(&it.value) => Condition::value(it.key, it.value),
                Some(_) => return Ok(()),
                None => absent.clone(),
            };
        }
    }

    /// Lets expire what was kept for this job. Otherwise that takes longer, so a failure is no error.
    async fn release(&self, jobs: &Jobs) {
        let released = async {
            if let Some(id) = &self.chosen_id {
                jobs.release_id(id, self.token, self.keep_ms).await?;
            }
            let Some(name) = BatchName::parse(&self.job.batch) else { return Ok(()) };
            Batch::new(jobs, name).release_results().await
        };
        if let Err(error) = released.await {
            let queue = self.topic.name();
            let id = &self.job.id;
            tracing::warn!(queue, id, %error, "the store keeps the keys of a finished job for longer");
        }
    }

    fn key(&self) -> String {
        result_key(self.topic.name(), self.token)
    }

    fn txn(&self, jobs: &Jobs, acks: bool) -> OutboxTxn {
        let txn = OutboxTxn::from(jobs.kv.txn());
        if acks { txn.then_claim(self.claim.clone()) } else { txn }
    }

    /// The value for a key, and the status beside it. Unless it `is_whole`, that has only the
    /// number of attempts, if there were several.
    fn values(
        &self,
        key: String,
        value: Bytes,
        is_whole: bool,
    ) -> impl Iterator<Item = (String, Bytes)> {
        let status = if is_whole {
            let mut job = self.job.clone();
            job.ended = self.topic.unix_ms();
            Some(job.encode())
        } else {
            (self.job.tries > 1).then(|| self.job.tries.to_string().into())
        };
        let status = status.map(|status| (ended_key(&key), status));
        let wants_result = self.wants_result();
        [(key, value)].into_iter().chain(status).filter(move |_| wants_result)
    }

    fn set(&self, txn: OutboxTxn, entry: (String, Bytes)) -> OutboxTxn {
        let key = Bytes::from(entry.0);
        let ttl = Duration::from_millis(self.keep_ms);
        txn.then(Operation::set(key.clone(), entry.1)).then_expire(key, Some(ttl))
    }
}

impl Jobs {
    /// Acknowledges a job, together with its [encoded](super::encode) result if the producer wants
    /// that. Of several attempts, the first one to commit decides the result.
    ///
    /// # Errors
    ///
    /// As [`OutboxTxn`]. If the store refuses the result, the job is acknowledged without it,
    /// because a further attempt would only repeat its effects.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the job is either complete or retried.
    pub async fn complete(&self, delivery: Delivery, result: Bytes) -> Result<(), Error> {
        match Completion::of(&delivery) {
            Some(completion) => completion.commit(self, delivery, result).await,
            None => Ok(delivery.ack().await?),
        }
    }
}

impl OutboxTxn {
    /// Like [`then_ack`](Self::then_ack), and stores the job's [encoded](super::encode) result if its
    /// producer wants that.
    pub fn then_result(self, delivery: &Delivery, result: Bytes) -> Self {
        let txn = self.then_ack(delivery);
        match Completion::of(delivery) {
            Some(completion) => completion.add_to(txn, result),
            None => txn,
        }
    }
}

/// Whether the store has refused for good, and has changed nothing.
fn is_refusal(error: &Error) -> bool {
    !error.is_retryable() && error.effect() == Effect::None
}
