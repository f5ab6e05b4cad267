//! Shell: Typed jobs, their results, and periodic jobs.

use std::time::Duration;

use pyo3::prelude::*;
use zmesh::ErrorCode;
use zmesh::jobs::{self, BatchProgress, PeriodicStatus, Rate, Timing};
use zmesh::kv::Kv;
use zmesh::log::groups::Group;
use zmesh_client::internals::*;
use zmesh_client::jobs::{QueuePolicy, workers_of};
use zmesh_commands::log::consumers::JobPolicy;
use zmesh_commands::log::typed::split as split_job_payload;

use crate::convert::{Seconds, seconds};
use crate::data::{Data, Unsigned};
use crate::engine::Owned;
use crate::error::Failure;
use crate::job_rows::{batch_rows, job_row};
use crate::log::{Backoff, Delivery, Log, NewRecord, ServedGroup, Supervisor, within};
use crate::new_jobs::{Enqueueing, NewJobs};
use crate::operation::Operation;
use crate::payload::{Received, Value};
use crate::store::Store;

/// How much longer than its timeout a wait for a result may take, to learn why the job is late.
const REASON_TIME: Duration = Duration::from_millis(250);

/// The jobs of one topic.
#[pyclass(frozen, module = "zmesh._native")]
pub(crate) struct TopicJobs {
    jobs: Owned<jobs::Jobs>,
    clients: Owned<(Kv, zmesh::log::Log)>,
    is_queue: bool,
}

/// One of the queues of a worker, with its consumer group, its time limit, its priority and its policy.
type LaneRow = (Py<TopicJobs>, Option<String>, Option<Seconds>, i32, Policy);

/// A `zmesh._lanes.Policy`.
#[derive(FromPyObject)]
struct Policy {
    tries: Option<Unsigned<u32>>,
    backoff: Option<Backoff>,
    rate: Option<RateRow>,
    key_rate: Option<RateRow>,
    key_concurrency: Option<Unsigned<u32>>,
    has_hook: bool,
}

/// A `zmesh.Rate`.
#[derive(FromPyObject)]
struct RateRow {
    jobs: Unsigned<u32>,
    per: Seconds,
}

/// The fields of a `zmesh.PeriodicJob`.
type PeriodicRow =
    (String, Option<f64>, Option<String>, Option<String>, bool, Option<f64>, u64, u64, u64);

impl From<Policy> for QueuePolicy {
    fn from(it: Policy) -> Self {
        let rate = |it: RateRow| Rate::new(it.jobs.0, it.per.0);
        let jobs = JobPolicy {
            rate: it.rate.map(rate),
            key_rate: it.key_rate.map(rate),
            key_concurrency: it.key_concurrency.map(|it| it.0),
            announces_deaths: it.has_hook,
        };
        Self { tries: it.tries.map(|it| it.0), backoff: it.backoff.map(|it| it.0), jobs }
    }
}

impl TopicJobs {
    fn run<F, T>(&self, call: impl FnOnce(jobs::Jobs) -> F) -> PyResult<Operation>
    where
        F: Future<Output = Result<T, Failure>> + Send + 'static,
        T: for<'py> IntoPyObject<'py> + Send + 'static,
    {
        self.jobs.start(|jobs| call(jobs.clone()))
    }

    /// The consumer group of its workers. That of a queue needs no name.
    async fn workers(&self, name: Option<String>, policy: QueuePolicy) -> Result<Group, Failure> {
        let stopped = |_| Failure::new(ErrorCode::ShuttingDown, "the node is closed");
        let jobs = self.jobs.get().map_err(stopped)?.clone();
        match name {
            Some(name) if !self.is_queue => Ok(jobs.topic().group(name)),
            name => Ok(workers_of(&jobs, name.as_deref(), policy).await?),
        }
    }
}

#[pymethods]
impl TopicJobs {
    /// Starts a worker for several queues. `crash` is empty, or says how its predecessor has died.
    #[staticmethod]
    fn worker(
        log: &Log,
        lanes: Vec<LaneRow>,
        name: String,
        concurrency: Unsigned<usize>,
        supervisor: Option<&Supervisor>,
        crash: String,
    ) -> PyResult<Operation> {
        let own_name = name.clone();
        let groups = async move {
            let mut groups = Vec::new();
            for (jobs, group, time_limit, priority, policy) in lanes {
                let has_hook = policy.has_hook;
                let group = jobs.get().workers(group, policy.into()).await?;
                if !crash.is_empty() {
                    // Otherwise the join returns those jobs, with a general error.
                    let _optional = group.report_crash(own_name.clone(), crash.clone()).await;
                }
                let time_limit = time_limit.map(|it| it.0);
                groups.push(ServedGroup { group, time_limit, priority, has_hook });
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
        let timed = within(log.log.get()?, timeout);
        let jobs = jobs::Jobs::of(&kv, &timed.topic(topic));
        let jobs = if is_queue { jobs.into_queue() } else { jobs };
        let engine = log.log.engine();
        Ok(Self {
            jobs: Owned::new(engine, jobs),
            clients: Owned::new(engine, (kv, timed)),
            is_queue,
        })
    }

    /// Returns the id of each job, and whether it is a duplicate.
    fn enqueue(&self, new: NewJobs) -> PyResult<Operation> {
        let (kv, log) = self.clients.get()?;
        let enqueueing = new.enqueueing(kv, log)?;
        self.run(|_| async move {
            let handles = match enqueueing {
                Enqueueing::One(job) => vec![job.await?],
                Enqueueing::Many(jobs) => jobs.await?,
            };
            Ok(Vec::from_iter(handles.iter().map(|job| (job.id(), job.is_duplicate()))))
        })
    }

    /// Acknowledges a job with its result.
    fn complete(&self, delivery: &Delivery, result: Data) -> PyResult<Operation> {
        let jobs = self.jobs.get()?.clone();
        delivery.with_job(|job| async move {
            let delivery = job.take().await?;
            match job.completion.clone() {
                Some(completion) => Ok(completion.commit(&jobs, delivery, result.0).await?),
                None => Ok(delivery.ack().await?),
            }
        })
    }

    /// The same for a job that its handler has acknowledged.
    fn finish(&self, delivery: &Delivery, result: Option<Data>) -> PyResult<Operation> {
        let jobs = self.jobs.get()?.clone();
        delivery.with_job(|job| async move {
            let Some(completion) = job.completion.clone() else { return Ok(()) };
            Ok(completion.finish(&jobs, result.map(|it| it.0)).await?)
        })
    }

    fn result(&self, id: String, wait: Seconds) -> PyResult<Operation> {
        self.run(|jobs| async move {
            let job = jobs.job(&id)?;
            let timeout = match job.result_bytes(wait.0).await {
                Err(timeout @ jobs::Error::Timeout(_)) => timeout,
                result => return Ok(Data(result?)),
            };
            // A caller that checks once has no use for the reason.
            let status =
                (!wait.0.is_zero()).then(|| tokio::time::timeout(REASON_TIME, job.status()));
            let failure = match status {
                Some(status) => status.await.ok().and_then(|it| it.ok()?.failure),
                None => None,
            };
            let Some(failure) = failure else { return Err(timeout.into()) };
            let message = format!("{timeout}; its last attempt has failed: {}", failure.error);
            let failure = Failure::new(timeout.code(), message).effect(timeout.effect());
            Err(failure.retry(true).next_step("wait again, or fix the cause and requeue the job"))
        })
    }

    fn stop(&self, id: String) -> PyResult<Operation> {
        self.run(|jobs| async move { Ok(jobs.job(&id)?.stop().await?) })
    }

    /// The counts of the batch that a job follows.
    fn progress(&self, id: String) -> PyResult<Operation> {
        self.run(|jobs| async move {
            let BatchProgress { total, waiting, running, retrying, done, dead, cancelled, .. } =
                jobs.job(&id)?.batch().await?.progress().await?;
            Ok([total, waiting, running, retrying, done, dead, cancelled])
        })
    }

    /// The jobs of that batch.
    fn batch(&self, id: String) -> PyResult<Operation> {
        self.run(|jobs| async move { batch_rows(jobs.job(&id)?.batch().await?).await })
    }

    fn status(&self, id: String) -> PyResult<Operation> {
        self.run(|jobs| async move { Ok(job_row(jobs.job(&id)?.status().await?)) })
    }

    fn cancel(&self, id: String) -> PyResult<Operation> {
        self.run(|jobs| async move { Ok(jobs.job(&id)?.cancel().await?) })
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

#[pyfunction]
fn hook_queue(queue: &str, group: Option<&str>) -> String {
    zmesh_client::jobs::hook_queue(queue, group)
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
    module.add_function(wrap_pyfunction!(hook_queue, module)?)?;
    module.add_class::<TopicJobs>()
}
