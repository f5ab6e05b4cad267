//! Shell: Topics with a subject index.

use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;
use zmesh::ErrorCode;
use zmesh::log::subjects::{AppendOutcome, AppendTerms, PurgeRange, SubjectFilter};
use zmesh::log::subjects::{SubjectOptions, SubjectRetention, SubjectStatus};
use zmesh::log::{Error, Refusal, Topic};

use super::Log;
use super::rows::{NewRecord, record};
use crate::convert::Seconds;
use crate::data::{Key, Unsigned};
use crate::error::Failure;
use crate::operation::Operation;

/// The subject index of one topic.
#[pyclass(frozen, module = "zmesh._native")]
pub(super) struct TopicSubjects {
    log: Py<Log>,
    topic: String,
    timeout: Option<Seconds>,
}

/// A `zmesh.SubjectOptions`. A limit of 0 is no limit.
#[derive(FromPyObject)]
struct ChosenSubjectOptions {
    retention: String,
    max_age: Option<Seconds>,
    max_bytes: Option<Unsigned>,
    max_records: Option<Unsigned>,
    max_per_subject: Option<Unsigned>,
    rejects_when_full: bool,
    id_window: Seconds,
}

/// The fields of `zmesh.SubjectStatus`, whose options are a tuple too.
type SubjectStatusRow = (SubjectOptionsRow, u64, u64, u64, u64, u64);
type SubjectOptionsRow =
    (&'static str, Option<f64>, Option<u64>, Option<u64>, Option<u64>, bool, f64);

impl TopicSubjects {
    fn run<F, T>(&self, call: impl FnOnce(Topic) -> F) -> PyResult<Operation>
    where
        F: Future<Output = Result<T, Failure>> + Send + 'static,
        T: for<'py> IntoPyObject<'py> + Send + 'static,
    {
        self.log.get().on_topic(&self.topic, self.timeout, call)
    }
}

#[pymethods]
impl TopicSubjects {
    #[new]
    fn new(log: Py<Log>, topic: String, timeout: Option<Seconds>) -> Self {
        Self { log, topic, timeout }
    }

    /// Keeps the options that Python does not have, such as those of a NATS stream.
    fn configure(&self, chosen: ChosenSubjectOptions) -> PyResult<Operation> {
        let retention = match chosen.retention.as_str() {
            "interest" => SubjectRetention::Interest,
            "limits" => SubjectRetention::Limits,
            "work_queue" => SubjectRetention::WorkQueue,
            _ => {
                return Err(PyValueError::new_err(
                    "retention must be limits, interest or work_queue",
                ));
            }
        };
        self.run(|topic| async move {
            let mut options = match topic.subject_status().await {
                Err(Error::Refused(Refusal::NoSubjects | Refusal::TopicUnknown)) => {
                    SubjectOptions::default()
                }
                status => status?.options,
            };
            let limit = |limit: Option<Unsigned>| limit.map(|it| it.0).filter(|it| *it > 0);
            options.retention = retention;
            options.age = chosen.max_age.map(|it| it.0).filter(|it| !it.is_zero());
            options.bytes = limit(chosen.max_bytes);
            options.records = limit(chosen.max_records);
            options.subject_records = limit(chosen.max_per_subject);
            options.rejects_when_full = chosen.rejects_when_full;
            options.id_window = chosen.id_window.0;
            Ok(status_row(&topic.configure_subjects(options).await?))
        })
    }

    fn status(&self) -> PyResult<Operation> {
        self.run(|topic| async move { Ok(status_row(&topic.subject_status().await?)) })
    }

    fn counts(&self, pattern: String) -> PyResult<Operation> {
        self.run(|topic| async move {
            let counts = topic.subject_counts(SubjectFilter::new([pattern])).await?.into_iter();
            Ok(Vec::from_iter(counts.map(|(subject, records)| (Key(subject), records))))
        })
    }

    fn last(&self, pattern: String) -> PyResult<Operation> {
        self.run(|topic| async move {
            Ok(topic.last_of(&pattern).await?.map(|(stored, headers)| record(stored, &headers)))
        })
    }

    /// Returns the offset of the record, or of the earlier one with its id.
    fn append(&self, record: NewRecord, subject_end: Option<Unsigned>) -> PyResult<Operation> {
        let mut terms = AppendTerms::default();
        terms.subject_end = subject_end.map(|it| it.0);
        self.run(|topic| async move {
            match topic.append_each(vec![(record.0, terms)]).await?[..] {
                [AppendOutcome::Duplicate(offset) | AppendOutcome::Stored(offset)] => Ok(offset),
                [AppendOutcome::WrongSubjectEnd(0)] => {
                    Err(Failure::new(ErrorCode::OffsetMismatch, "the subject has no record"))
                }
                [AppendOutcome::WrongSubjectEnd(end)] => {
                    let message = format!("the last record of the subject has offset {}", end - 1);
                    Err(Failure::new(ErrorCode::OffsetMismatch, message).detail(end - 1))
                }
                _ => Err(Error::from(Refusal::TopicFull).into()),
            }
        })
    }

    fn purge(
        &self,
        pattern: String,
        before: Option<Unsigned>,
        keep: Unsigned,
    ) -> PyResult<Operation> {
        let range = before.map_or(PurgeRange::Keep(keep.0), |it| PurgeRange::Before(it.0));
        self.run(
            |topic| async move { Ok(topic.purge(SubjectFilter::new([pattern]), range).await?) },
        )
    }

    fn remove(&self, offset: Unsigned) -> PyResult<Operation> {
        let range = PurgeRange::At(offset.0);
        self.run(|topic| async move { Ok(topic.purge(SubjectFilter::default(), range).await? > 0) })
    }
}

fn status_row(status: &SubjectStatus) -> SubjectStatusRow {
    let it = &status.options;
    let retention = match it.retention {
        SubjectRetention::Interest => "interest",
        SubjectRetention::Limits => "limits",
        SubjectRetention::WorkQueue => "work_queue",
    };
    let age = it.age.map(|age| age.as_secs_f64());
    let id_window = it.id_window.as_secs_f64();
    let options =
        (retention, age, it.bytes, it.records, it.subject_records, it.rejects_when_full, id_window);
    (options, status.first, status.next, status.records, status.bytes, status.subjects)
}
