//! Shell: Handlers with typed payloads, whose results commit with their acknowledgements.

use std::sync::Arc;

use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;
use zmesh_base::{Effect, erased};
use zmesh_commands::kv::{Condition, Operation};
use zmesh_commands::log::jobs::SMALL_RESULT_BYTES;
use zmesh_mesh::internals::*;

use super::results::{is_empty_result, refusal_key, tries_key};
use super::{Error, Jobs, ResultKey, encode};
use crate::kv::OutboxTxn;
use crate::log::JobHandler;
use crate::log::groups::{Delivery, Job, JobError};

/// Has a handler take the payload as a type, and stores what it returns.
pub(super) fn typed<H, F, T, R>(jobs: Jobs, handler: H) -> JobHandler
where
    H: Fn(Job, T) -> F + Send + Sync + 'static,
    F: Future<Output = Result<R, JobError>> + Send + 'static,
    T: DeserializeOwned + Send,
    R: Serialize,
{
    let shared = Arc::new((jobs, handler));
    Arc::new(move |mut job: Job| {
        let shared = Arc::clone(&shared);
        Box::pin(async move {
            let (jobs, handler) = &*shared;
            let payload = job.decode()?;
            if result_key(&job).is_none() {
                return handler(job, payload).await.map(drop);
            }
            let intercepted = job.intercept();
            let result = encode(&handler(job, payload).await?);
            let Some(delivery) = intercepted.take().await else { return Ok(()) };
            match result {
                Ok(result) => jobs.complete_in_background(delivery, result),
                Err(error) => delivery.bury_with(unstored(&error)).await?,
            }
            Ok(())
        })
    })
}

impl Jobs {
    /// Acknowledges a job, together with its [encoded](encode) result if the producer wants that. Of
    /// several attempts, the first one to commit decides the result.
    ///
    /// # Errors
    ///
    /// As [`OutboxTxn`]. If the store refuses the result, the job is acknowledged without it,
    /// because a further attempt would only repeat its effects.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the job is either complete or retried.
    #[erased]
    pub async fn complete(&self, delivery: Delivery, result: Bytes) -> Result<(), Error> {
        let Some(wanted) = result_key(&delivery) else { return Ok(delivery.ack().await?) };
        let Err(error) = self.store(&delivery, wanted.clone(), result).await else {
            return Ok(delivery.ack().await?);
        };
        if error.is_retryable() || error.effect() == Effect::Unknown {
            let _retried_anyway = delivery.fail(unstored(&error)).await;
            return Err(error);
        }
        let mut reason = error.to_string();
        while reason.len() > SMALL_RESULT_BYTES {
            reason.pop();
        }
        let note = ResultKey { key: refusal_key(&wanted.key), ..wanted };
        let txn = OutboxTxn::from(self.kv.txn());
        let txn = if delivery.is_processed() { txn } else { txn.then_ack(&delivery) };
        // Without room for the note either, the job is done and unknown, as after its expiry.
        let _optional = txn.then_store(note, reason.into(), delivery.tries).await;
        delivery.ack().await?;
        Err(error)
    }

    /// The next handler need not wait for the commit. A drain waits for the delivery.
    fn complete_in_background(&self, delivery: Delivery, result: Bytes) {
        let jobs = self.clone();
        self.topic.log().node.spawn_task(async move {
            let offset = delivery.offset;
            if let Err(error) = jobs.complete(delivery, result).await {
                tracing::warn!(topic = jobs.topic.name(), offset, %error, "cannot store the result of a job");
            }
        });
    }

    /// Stores a result with its acknowledgement, unless another consumer group has stored a value.
    async fn store(
        &self,
        delivery: &Delivery,
        wanted: ResultKey,
        result: Bytes,
    ) -> Result<(), Error> {
        // A transaction also finds a cancelled job processed.
        if delivery.is_processed() && self.job(&delivery.job_id())?.is_cancelled().await? {
            return Ok(());
        }
        let absent = Condition::absent(wanted.key.clone());
        let mut condition = absent.clone();
        loop {
            let txn = OutboxTxn::from(self.kv.txn()).when(condition);
            let txn = if delivery.is_processed() { txn } else { txn.then_ack(delivery) };
            if txn.then_store(wanted.clone(), result.clone(), delivery.tries).await?.unmet.is_none()
            {
                return Ok(());
            }
            condition = match self.kv.get(wanted.key.clone()).await? {
                Some(it) if is_empty_result(&it.value) => Condition::value(it.key, it.value),
                Some(_) => return Ok(()),
                None => absent.clone(),
            };
        }
    }
}

impl OutboxTxn {
    /// Like [`then_ack`](Self::then_ack), and stores the job's [encoded](encode) result if its
    /// producer wants that.
    pub fn then_result(self, delivery: &Delivery, result: Bytes) -> Self {
        match result_key(delivery) {
            Some(wanted) => self.then_ack(delivery).then_store(wanted, result, delivery.tries),
            None => self.then_ack(delivery),
        }
    }

    fn then_store(self, ResultKey { key, ttl }: ResultKey, result: Bytes, tries: u32) -> Self {
        let tries = (tries > 1).then(|| (tries_key(&key), tries.to_string().into()));
        [(key, result)].into_iter().chain(tries).fold(self, |txn, (key, value)| {
            txn.then(Operation::set(key.clone(), value)).then_expire(key, Some(ttl))
        })
    }
}

fn unstored(error: &impl std::fmt::Display) -> String {
    format!("the job has run, but its result cannot be stored: {error}")
}

fn result_key(delivery: &Delivery) -> Option<ResultKey> {
    ResultKey::of(delivery.group().topic().name(), delivery.headers())
}
