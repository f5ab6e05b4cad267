//! Shell: Typed jobs, their results, and periodic jobs.

use pyo3::prelude::*;
use zmesh::__private::split_job_payload;
use zmesh::ErrorCode;
use zmesh::jobs::{self, PeriodicStatus, Timing};

use crate::convert::{Once, Seconds, seconds};
use crate::data::Data;
use crate::engine::Owned;
use crate::error::Failure;
use crate::log::{Delivery, Log, NewRecord, within};
use crate::operation::Operation;
use crate::payload::{Received, Value};
use crate::store::Store;

/// The jobs of one topic.
#[pyclass(frozen, module = "zmesh._native")]
struct TopicJobs(Owned<jobs::Jobs>);

/// The fields of a `zmesh.PeriodicJob`.
type PeriodicRow =
    (String, Option<f64>, Option<String>, Option<String>, bool, Option<f64>, u64, u64, u64);

impl TopicJobs {
    fn run<F, T>(&self, call: impl FnOnce(jobs::Jobs) -> F) -> PyResult<Operation>
    where
        F: Future<Output = Result<T, Failure>> + Send + 'static,
        T: for<'py> IntoPyObject<'py> + Send + 'static,
    {
        self.0.start(|jobs| call(jobs.clone()))
    }
}

#[pymethods]
impl TopicJobs {
    #[new]
    fn new(store: &Store, log: &Log, topic: &str, timeout: Option<Seconds>) -> PyResult<Self> {
        let kv = timeout.iter().fold(store.kv.get()?.clone(), |kv, it| kv.with_timeout(it.0));
        let jobs = jobs::Jobs::of(&kv, &within(log.log.get()?, timeout).topic(topic));
        Ok(Self(Owned::new(log.log.engine(), jobs)))
    }

    fn enqueue(&self, record: NewRecord, keep: Seconds, once: Option<Once>) -> PyResult<Operation> {
        self.run(|jobs| async move {
            let enqueue = jobs.enqueue_record(record.0).keep_result(keep.0);
            Ok(once.into_iter().fold(enqueue, |it, key| it.once(key.0)).await?.id())
        })
    }

    fn complete(&self, delivery: &Delivery, result: Data) -> PyResult<Operation> {
        let jobs = self.0.get()?.clone();
        delivery
            .with_job(|job| async move { Ok(jobs.complete(job.take().await?, result.0).await?) })
    }

    fn result(&self, id: String, wait: Seconds) -> PyResult<Operation> {
        self.run(|jobs| async move { Ok(Data(jobs.job(&id)?.result_bytes(wait.0).await?)) })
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
            jobs::Error::Failed(_) => {
                failure.next_step("fix the cause, and requeue the dead letter")
            }
            jobs::Error::Invalid(_) => failure.next_step("correct the argument"),
            jobs::Error::Log(error) => error.into(),
            jobs::Error::NoResult => failure.next_step("check `keep_result` and the worker"),
            jobs::Error::Store(error) => error.into(),
            jobs::Error::Timeout(_) => failure.next_step("wait again, or check that a worker runs"),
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
