//! Shell: Typed jobs, their results, and periodic jobs.

use std::time::UNIX_EPOCH;

use pyo3::prelude::*;
use zmesh::ErrorCode;
use zmesh::jobs::{self, JobStatus, PeriodicStatus, Timing};
use zmesh::log::groups::Group;
use zmesh_client::internals::*;
use zmesh_client::jobs::{RetryPolicy, workers_of};
use zmesh_commands::log::typed::split as split_job_payload;

use crate::convert::{Once, Seconds, seconds};
use crate::data::{Data, Unsigned};
use crate::engine::Owned;
use crate::error::Failure;
use crate::log::{Backoff, Delivery, Log, NewRecord, ServedGroup, Supervisor, within};
use crate::operation::Operation;
use crate::payload::{Received, Value};
use crate::store::Store;

/// The jobs of one topic.
#[pyclass(frozen, module = "zmesh._native")]
pub(crate) struct TopicJobs {
    jobs: Owned<jobs::Jobs>,
    is_queue: bool,
}

/// One of the queues of a worker, with its consumer group, its time limit, its priority, its attempts
/// and its backoff.
type LaneRow =
    (Py<TopicJobs>, Option<String>, Option<Seconds>, i32, Option<Unsigned<u32>>, Option<Backoff>);

/// The fields of a `zmesh.JobStatus`, with the payload and the result encoded.
type JobRow = (
    String,
    &'static str,
    u32,
    Option<f64>,
    Option<String>,
    Option<String>,
    Option<String>,
    Option<Data>,
    Option<Data>,
);

/// The fields of a `zmesh.PeriodicJob`.
type PeriodicRow =
    (String, Option<f64>, Option<String>, Option<String>, bool, Option<f64>, u64, u64, u64);

impl TopicJobs {
    fn run<F, T>(&self, call: impl FnOnce(jobs::Jobs) -> F) -> PyResult<Operation>
    where
        F: Future<Output = Result<T, Failure>> + Send + 'static,
        T: for<'py> IntoPyObject<'py> + Send + 'static,
    {
        self.jobs.start(|jobs| call(jobs.clone()))
    }

    /// The consumer group of its workers. That of a queue needs no name.
    async fn workers(&self, name: Option<String>, retries: RetryPolicy) -> Result<Group, Failure> {
        let stopped = |_| Failure::new(ErrorCode::ShuttingDown, "the node is closed");
        let jobs = self.jobs.get().map_err(stopped)?.clone();
        match name {
            Some(name) if !self.is_queue => Ok(jobs.topic().group(name)),
            name => Ok(workers_of(&jobs, name.as_deref(), retries).await?),
        }
    }
}

#[pymethods]
impl TopicJobs {
    /// Starts a worker for several queues.
    #[staticmethod]
    fn worker(
        log: &Log,
        lanes: Vec<LaneRow>,
        name: String,
        concurrency: Unsigned<usize>,
        supervisor: Option<&Supervisor>,
    ) -> PyResult<Operation> {
        let groups = async move {
            let mut groups = Vec::new();
            for (jobs, group, time_limit, priority, tries, backoff) in lanes {
                let retries =
                    RetryPolicy { tries: tries.map(|it| it.0), backoff: backoff.map(|it| it.0) };
                let group = jobs.get().workers(group, retries).await?;
                groups.push(ServedGroup { group, time_limit: time_limit.map(|it| it.0), priority });
            }
            Ok(groups)
        };
        log.start_worker(groups, name, concurrency.0, supervisor)
    }

    #[new]
    fn new(
        store: &Store,
        log: &Log,
        topic: &str,
        timeout: Option<Seconds>,
        is_queue: bool,
    ) -> PyResult<Self> {
        let kv = timeout.iter().fold(store.kv.get()?.clone(), |kv, it| kv.with_timeout(it.0));
        let jobs = jobs::Jobs::of(&kv, &within(log.log.get()?, timeout).topic(topic));
        let jobs = if is_queue { jobs.into_queue() } else { jobs };
        Ok(Self { jobs: Owned::new(log.log.engine(), jobs), is_queue })
    }

    /// Returns the ids of the jobs.
    fn enqueue(
        &self,
        records: Vec<NewRecord>,
        keep: Seconds,
        once: Option<Once>,
        after: Option<Seconds>,
        at: Option<Seconds>,
    ) -> PyResult<Operation> {
        let far = || Failure::new(ErrorCode::InvalidPayload, "the time is too far ahead");
        let at = at.map(|it| UNIX_EPOCH.checked_add(it.0).ok_or_else(far)).transpose()?;
        self.run(|jobs| async move {
            let enqueue = jobs
                .enqueue_records(records.into_iter().map(|it| it.0).collect())
                .keep_result(keep.0);
            let enqueue = after.into_iter().fold(enqueue, |it, delay| it.after(delay.0));
            let enqueue = at.into_iter().fold(enqueue, jobs::Enqueue::at);
            let handles = once.into_iter().fold(enqueue, |it, key| it.once(key.0)).await?;
            Ok(Vec::from_iter(handles.iter().map(jobs::JobHandle::id)))
        })
    }

    fn complete(&self, delivery: &Delivery, result: Data) -> PyResult<Operation> {
        let jobs = self.jobs.get()?.clone();
        delivery
            .with_job(|job| async move { Ok(jobs.complete(job.take().await?, result.0).await?) })
    }

    fn result(&self, id: String, wait: Seconds) -> PyResult<Operation> {
        self.run(|jobs| async move { Ok(Data(jobs.job(&id)?.result_bytes(wait.0).await?)) })
    }

    fn status(&self, id: String) -> PyResult<Operation> {
        self.run(|jobs| async move { Ok(job_row(jobs.job(&id)?.status().await?)) })
    }

    fn cancel(&self, id: String) -> PyResult<Operation> {
        self.run(|jobs| async move { Ok(jobs.job(&id)?.cancel().await?) })
    }

    fn is_cancelled(&self, id: String) -> PyResult<Operation> {
        self.run(|jobs| async move { Ok(jobs.job(&id)?.is_cancelled().await?) })
    }

    fn requeue(&self, id: String) -> PyResult<Operation> {
        self.run(|jobs| async move { Ok(jobs.job(&id)?.requeue().await?) })
    }

    /// A page of jobs, and the start of the next.
    fn list(&self, state: &str, start: Option<String>) -> PyResult<Operation> {
        let state = state.parse().map_err(pyo3::exceptions::PyValueError::new_err::<String>)?;
        self.run(|jobs| async move {
            let mut pages = jobs.list_pages(state, start.as_deref(), None);
            let page = pages.next_page().await?.unwrap_or_default();
            Ok((Vec::from_iter(page.into_iter().map(job_row)), pages.rest().map(str::to_owned)))
        })
    }

    fn declare(
        &self,
        name: String,
        record: NewRecord,
        every: Option<Seconds>,
        cron: &str,
        zone: &str,
        skips_overlap: bool,
    ) -> PyResult<Operation> {
        let timing = every.map_or_else(|| Timing::cron(cron, zone), |it| Timing::every(it.0));
        self.run(|jobs| async move {
            Ok(jobs.periodic_record(&name, timing, record.0).skip_overlap(skips_overlap).await?)
        })
    }

    fn delete(&self, name: String) -> PyResult<Operation> {
        self.run(|jobs| async move { Ok(jobs.delete_periodic(&name).await?) })
    }

    fn periodic(&self) -> PyResult<Operation> {
        self.run(|jobs| async move {
            Ok(Vec::from_iter(jobs.periodic_jobs().await?.into_iter().map(row)))
        })
    }
}

fn job_row(it: JobStatus) -> JobRow {
    (
        it.id,
        it.state.name(),
        it.tries,
        it.time.map(seconds),
        it.worker,
        it.failure.map(|it| it.error),
        it.traceback,
        it.record.map(|it| Data(it.record.value)),
        it.result.map(Data),
    )
}

fn row(it: PeriodicStatus) -> PeriodicRow {
    let every = if let Timing::Every { millis } = it.timing { Some(seconds(millis)) } else { None };
    let cron = if let Timing::Cron { expression, zone } = it.timing {
        Some((expression, zone))
    } else {
        None
    };
    let (cron, zone) = cron.unzip();
    (
        it.name,
        every,
        cron,
        zone,
        it.skips_overlap,
        it.next.map(seconds),
        it.runs,
        it.missed,
        it.skipped,
    )
}

#[pyfunction]
fn encode_job(value: &Bound<'_, PyAny>) -> PyResult<Data> {
    let encoded = jobs::encode(&Value::new(value));
    Ok(Data(encoded.map_err(|error| Failure::new(ErrorCode::InvalidPayload, error))?))
}

/// Unless `as_value`, what is not MessagePack stays raw.
#[pyfunction]
fn decode_job(data: Data, as_value: bool) -> Received {
    let (format, bytes) = split_job_payload(&data.0);
    Received::new(format, data.0.slice_ref(bytes)).expecting_value(as_value)
}

impl From<jobs::Error> for Failure {
    #[expect(clippy::wildcard_enum_match_arm, reason = "the others need no advice of their own")]
    fn from(error: jobs::Error) -> Self {
        let failure =
            Self::new(error.code(), &error).effect(error.effect()).retry(error.is_retryable());
        match error {
            jobs::Error::Cancelled => failure.next_step("enqueue it again if it is still needed"),
            jobs::Error::Failed(_) => failure.next_step("fix the cause, and requeue the job"),
            jobs::Error::Invalid(_) => failure.next_step("correct the argument"),
            jobs::Error::Log(error) => error.into(),
            jobs::Error::NoResult => failure.next_step("check `keep_result` and the worker"),
            jobs::Error::Store(error) => error.into(),
            jobs::Error::Timeout(_) => failure.next_step("wait again, or check that a worker runs"),
            jobs::Error::Unknown => failure.next_step("check the queue, the id and `keep_result`"),
            jobs::Error::Unstored(_) => failure.next_step("free space, or return a smaller result"),
            _ => failure,
        }
    }
}

/// Adds the class and the functions of jobs to the module.
pub(crate) fn register(module: &Bound<'_, PyModule>) -> PyResult<()> {
    module.add_function(wrap_pyfunction!(decode_job, module)?)?;
    module.add_function(wrap_pyfunction!(encode_job, module)?)?;
    module.add_class::<TopicJobs>()
}
