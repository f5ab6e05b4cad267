//! Shell: The jobs that a call or a transaction enqueues.

use std::time::UNIX_EPOCH;

use pyo3::prelude::*;
use zmesh::ErrorCode;
use zmesh::jobs::{self, Enqueue, Prepared};
use zmesh::kv::Kv;

use crate::convert::{Once, Seconds};
use crate::error::Failure;
use crate::log::NewRecord;

/// A `zmesh._jobs.NewJobs`: the arguments of one call that enqueues.
#[derive(FromPyObject)]
pub(crate) struct NewJobs {
    queue: String,
    records: Vec<NewRecord>,
    keep_result: Seconds,
    once: Option<Once>,
    after: Option<Seconds>,
    at: Option<Seconds>,
    id: Option<String>,
    /// The queue and the record of the job that follows them.
    follower: Option<(String, NewRecord)>,
}

/// Jobs that are about to be enqueued.
pub(crate) enum Enqueueing {
    One(Enqueue),
    Many(Enqueue<Vec<jobs::JobHandle>>),
}

impl NewJobs {
    /// Makes the jobs ready for a transaction.
    pub(crate) async fn prepare(self, kv: &Kv, log: &zmesh::log::Log) -> Result<Prepared, Failure> {
        Ok(match self.enqueueing(kv, log)? {
            Enqueueing::One(job) => job.prepare().await?,
            Enqueueing::Many(jobs) => jobs.prepare().await?,
        })
    }

    pub(crate) fn enqueueing(
        mut self,
        kv: &Kv,
        log: &zmesh::log::Log,
    ) -> Result<Enqueueing, Failure> {
        let queue = |name: &str| jobs::Jobs::of(kv, &log.topic(name)).into_queue();
        let mut records = Vec::from_iter(self.records.drain(..).map(|it| it.0));
        let own = queue(&self.queue);
        if let Some((name, NewRecord(follower))) = self.follower.take() {
            let batch = own.enqueue_records(records).keep_result(self.keep_result.0);
            // The caller follows the batch through that job, so it has a status in any case.
            let follower = queue(&name).enqueue_record(follower);
            let follower = if self.keep_result.0.is_zero() {
                follower
            } else {
                follower.keep_result(self.keep_result.0)
            };
            let job = batch.then(follower);
            return Ok(Enqueueing::One(self.once.into_iter().fold(job, |it, key| it.once(key.0))));
        }
        Ok(match self.id.take().and_then(|id| Some((id, records.pop()?))) {
            Some((id, record)) => {
                Enqueueing::One(self.with_options(own.enqueue_record(record).id(id))?)
            }
            None => Enqueueing::Many(self.with_options(own.enqueue_records(records))?),
        })
    }

    fn with_options<H>(self, jobs: Enqueue<H>) -> Result<Enqueue<H>, Failure> {
        let far = || Failure::new(ErrorCode::InvalidPayload, "the time is too far ahead");
        let at = self.at.map(|it| UNIX_EPOCH.checked_add(it.0).ok_or_else(far)).transpose()?;
        let jobs = jobs.keep_result(self.keep_result.0);
        let jobs = self.after.into_iter().fold(jobs, |it, delay| it.after(delay.0));
        let jobs = at.into_iter().fold(jobs, Enqueue::at);
        Ok(self.once.into_iter().fold(jobs, |it, key| it.once(key.0)))
    }
}
