//! Shell: Jobs whose producers choose their ids.
//!
//! A key maps the id to the token of its last job, and changes only in the transaction that enqueues
//! the next. Whether the last job has finished is asked of the log, which knows that however the job
//! has ended. Each job has a new token, so that it never shows the result of an earlier one.
//!
//! Invariant: of the jobs with one id, at most one is unfinished.

use std::time::Duration;

use bytes::Bytes;
use zmesh_base::erased;
use zmesh_base::feature::Feature;
use zmesh_commands::kv::{Condition, Operation, StepResult};
use zmesh_commands::log::job_keys::id_key;
use zmesh_commands::log::jobs::parse_token;

use super::enqueue::NewJobs;
use super::id::{JobId, check_chosen};
use super::{Error, JobHandle, JobState, Jobs};

/// How long the key of an id stays if no worker and no cancellation ends its job. It outlasts the
/// longest delay.
const ID_TTL: Duration = Duration::from_secs(400 * 86_400);

impl NewJobs {
    pub(super) async fn enqueue_unique(self, id: String) -> Result<JobHandle, Error> {
        check_chosen(&id)?;
        if self.once.is_some() || self.batch.is_some() {
            return Err(Error::invalid(
                "a job with a chosen id takes no idempotency key, and follows no batch",
            ));
        }
        let jobs = self.jobs.clone();
        let key = id_key(jobs.topic.name(), &id);
        let prepared = self.prepare(&id).await?;
        let new = prepared.jobs()[0].clone();
        let mut condition = Condition::absent(key.clone());
        loop {
            let txn = jobs.kv.txn().when(condition).otherwise(Operation::get(key.clone()));
            let txn = txn.then(Operation::set(key.clone(), new.id()));
            let committed =
                txn.then_expire(key.clone(), Some(ID_TTL)).then_enqueue(&prepared).await?;
            if committed.unmet.is_none() {
                return Ok(JobHandle { chosen: Some(id), ..new });
            }
            condition = Condition::absent(key.clone());
            let [StepResult::Got(Some(entry))] = &committed.results[..] else { continue };
            let last = token_in(&entry.value).map(|token| jobs.handle(JobId::of_token(token)));
            if let Some(last) = last
                && !last.gives_way().await?
            {
                return Ok(JobHandle { chosen: Some(id), is_duplicate: true, ..last });
            }
            condition = Condition::value(key.clone(), entry.value.clone());
        }
    }
}

impl JobHandle {
    /// Whether it has finished. A dead job could still be requeued, so it is discarded.
    async fn gives_way(&self) -> Result<bool, Error> {
        match self.status().await.map(|status| status.state) {
            Ok(JobState::Dead) if self.cancel().await? => Ok(true),
            // It has been requeued, or a late attempt has committed.
            Ok(JobState::Dead) => Box::pin(self.gives_way()).await,
            Ok(state) => Ok(state.is_over()),
            Err(Error::Unknown) => Ok(true),
            Err(error) => Err(error),
        }
    }

    /// The handle of the job for which its id stands now. A text such as `17` can be both a chosen
    /// id and a generated one, and the chosen one counts.
    #[erased]
    pub(super) async fn resolved(&self) -> Result<Self, Error> {
        let Some(text) = self.chosen.as_ref().filter(|_| !self.is_resolved) else {
            return Ok(self.clone());
        };
        let kv = &self.jobs.kv;
        let found = match kv.get(id_key(self.jobs.topic.name(), text)).await {
            // An earlier release grants no right to that key.
            Err(error) if !error.is_retryable() && !self.jobs.has_pipelines() => None,
            found => found?,
        };
        let id = found.and_then(|it| token_in(&it.value)).map_or(self.id, JobId::of_token);
        let job = Self { id, is_resolved: true, ..self.clone() };
        if id == JobId::default() { Err(Error::Unknown) } else { Ok(job) }
    }
}

impl Jobs {
    /// Lets an id expire with the status of its job, unless another job has it by now.
    pub(super) async fn release_id(
        &self,
        id: &str,
        token: u128,
        keep_ms: u64,
    ) -> Result<(), Error> {
        let key = id_key(self.topic.name(), id);
        let is_own = Condition::value(key.clone(), JobId::of_token(token).to_string());
        let txn = self.kv.txn().when(is_own);
        match keep_ms {
            0 => txn.then(Operation::clear(key)).await?,
            _ => txn.then_expire(key, Some(Duration::from_millis(keep_ms))).await?,
        };
        Ok(())
    }

    /// Whether the store was at feature level 8 when it last answered.
    pub(super) fn has_pipelines(&self) -> bool {
        Feature::JobPipelines.is_enabled_at(self.kv.client().agreed_level())
    }
}

fn token_in(value: &Bytes) -> Option<u128> {
    parse_token(str::from_utf8(value).ok()?)
}
