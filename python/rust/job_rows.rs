//! Shell: The status of a job, as Python receives it.

use zmesh::jobs::{self, JobStatus};

use crate::convert::seconds;
use crate::data::Data;
use crate::error::Failure;

/// The fields of a `zmesh.JobStatus`: its id, state, tries, worker, error and traceback; its times; and
/// its payload and result, encoded.
pub(crate) type JobRow = (
    (String, &'static str, u32, Option<String>, Option<String>, Option<String>),
    [Option<f64>; 3],
    [Option<Data>; 2],
);

pub(crate) async fn batch_rows(batch: jobs::Batch) -> Result<Vec<JobRow>, Failure> {
    Ok(batch.jobs().await?.into_iter().map(job_row).collect())
}

pub(crate) fn job_row(it: JobStatus) -> JobRow {
    let error = it.failure.map(|it| it.error);
    (
        (it.id, it.state.name(), it.tries, it.worker, error, it.traceback),
        [it.time, it.enqueued, it.started].map(|time| time.map(seconds)),
        [it.record.map(|it| Data(it.record.value)), it.result.map(Data)],
    )
}
