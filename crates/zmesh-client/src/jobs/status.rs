//! Shell: Describes and requeues a job.
//!
//! The log knows a job until it is finished, and the store has its result from just before that. So
//! the log is read first, and a result then decides.

use bytes::Bytes;
use serde_json::json;
use zmesh_base::erased;
use zmesh_commands::log::consumers::{Outcome, Refusal as GroupRefusal};
use zmesh_commands::log::groups::JobFailure;
use zmesh_commands::log::jobs::{JobPlace, JobReport};
use zmesh_commands::log::table::GetJob;
use zmesh_commands::log::{Refusal, WithHeaders, typed};
use zmesh_protocol::json;
use zmesh_protocol::payload::Format;

use super::id::JobId;
use super::results::{refusal_key, tries_key};
use super::{Error, JobHandle, JobState};
use crate::log::groups::Delivery;
use crate::log::{self, request};

/// What a job is doing, or what has become of it. Times are milliseconds since the Unix epoch.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
#[non_exhaustive]
pub struct JobStatus {
    /// The text for [`Jobs::job`](super::Jobs::job).
    pub id: String,
    /// The state. Of several consumer groups, the one that is furthest from done counts.
    pub state: JobState,
    /// The number of attempts so far, including one that is running.
    pub tries: u32,
    /// When a waiting job has become due, or will; when a running one has started; when the next
    /// attempt of a retrying one is due; or when a job has died or was cancelled.
    pub time: Option<u64>,
    /// The worker that runs it.
    pub worker: Option<String>,
    /// The last attempt that has failed, until the job is done.
    pub failure: Option<JobFailure>,
    /// The traceback of that attempt, if its worker has reported one.
    pub traceback: Option<String>,
    /// The record with the [encoded](super::encode) payload, until the queue discards it.
    pub record: Option<WithHeaders>,
    /// The [encoded](super::encode) result, until it expires.
    pub result: Option<Bytes>,
}

impl JobHandle {
    /// Returns what the job is doing, or what has become of it.
    ///
    /// # Errors
    ///
    /// [`Error::Unknown`] if it is no longer known.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future has no effect.
    #[erased]
    pub async fn status(&self) -> Result<JobStatus, Error> {
        let report = self.report(true).await?;
        let result = self.stored_now().await?;
        let is_shared = report.as_ref().is_some_and(|it| it.is_shared);
        let found = report
            .map(JobStatus::of)
            .filter(|it| it.state != JobState::Done || it.record.is_some());
        let may_be_done = found.as_ref().is_none_or(|it| it.state == JobState::Done);
        let is_refused = result.is_none() && may_be_done && self.refusal().await?.is_some();
        let has_ended = result.is_some() || is_refused;
        let found = found.or_else(|| has_ended.then(JobStatus::done));
        let status = JobStatus { id: self.id(), result, ..found.ok_or(Error::Unknown)? };
        // A cancellation that was interrupted may not have noticed the commit.
        let is_decided = is_shared && !matches!(status.state, JobState::Cancelled | JobState::Done);
        let Some(key) = self.key().filter(|_| has_ended && !is_decided) else {
            return Ok(status);
        };
        let key = if is_refused { refusal_key(&key) } else { key };
        let tries = tries_of(self.jobs.kv.get(tries_key(&key)).await?.map(|it| it.value));
        let JobStatus { id, record, result, .. } = status;
        Ok(JobStatus { id, tries, record, result, ..JobStatus::done() })
    }

    /// Has a dead job run again, with all its attempts. Returns false if it is not dead.
    ///
    /// # Errors
    ///
    /// As [`cancel`](Self::cancel). It needs the right to consume the queue.
    ///
    /// # Cancel safety
    ///
    /// As [`cancel`](Self::cancel).
    #[erased]
    pub async fn requeue(&self) -> Result<bool, Error> {
        let Some(report) = self.report(false).await? else {
            return self.status().await.map(|_| false);
        };
        let (JobState::Dead, Some(offset)) = (report.state, report.offset) else {
            return Ok(false);
        };
        match self.jobs.topic.group(report.group).requeue(&[offset]).await?[..] {
            [Outcome::Full] => Err(Error::Log(GroupRefusal::Full.into())),
            [outcome] => Ok(outcome == Outcome::Done),
            _ => Ok(false),
        }
    }

    /// What the log knows, unless it does not have the job.
    #[erased]
    pub(super) async fn report(&self, with_record: bool) -> Result<Option<JobReport>, log::Error> {
        let JobId { token, place: Some(place), .. } = self.id else { return Ok(None) };
        let topic = &self.jobs.topic;
        let query = GetJob { topic: topic.valid_name()?, place, token, with_record };
        let report = match request::query(&*topic.client().await?, query).await {
            Err(log::Error::Refused(Refusal::TopicUnknown)) => None,
            report => report?,
        };
        // Without its record, only the offset says that this is the job.
        let is_guess =
            report.as_ref().is_some_and(|it| it.state == JobState::Done && it.keep_ms == 0);
        Ok(if is_guess && self.is_of_other_cluster().await? { None } else { report })
    }
}

impl JobStatus {
    pub(super) fn done() -> Self {
        Self { state: JobState::Done, ..Self::default() }
    }

    pub(super) fn of(report: JobReport) -> Self {
        let JobReport { state, place, tries, time, consumer, attempt, record: batch, .. } = report;
        let record = batch.as_ref().and_then(|it| it.decode_with_headers().ok()?.pop());
        let headers = record.as_ref().map(|it| it.headers.clone()).unwrap_or_default();
        let (failure, traceback) = attempt.map(|it| (it.failure, it.traceback)).unzip();
        let died = failure.as_ref().filter(|_| state == JobState::Dead).map(|it| it.time);
        let appended = batch.filter(|_| state == JobState::Waiting).map(|it| it.timestamp);
        Self {
            id: JobId::of(place, &headers).to_string(),
            state,
            tries,
            time: time.or(died).or(appended),
            worker: Some(consumer).filter(|it| !it.is_empty()),
            failure,
            traceback: traceback.filter(|it| !it.is_empty()),
            record,
            result: None,
        }
    }

    /// The line of JSON that `zmesh job --json` and the HTTP API use. It omits what is not known.
    pub fn to_json(&self) -> String {
        let record = self.record.as_ref().map(|it| &it.record);
        let key = record.and_then(|it| it.key.as_deref()).map(|it| json::to_json(Format::Raw, it));
        let mut fields = json!({
            "id": self.id, "state": self.state, "tries": self.tries, "time": self.time,
            "worker": self.worker, "failure": self.failure, "traceback": self.traceback, "key": key,
        });
        fields.as_object_mut().into_iter().for_each(|it| it.retain(|_, value| !value.is_null()));
        let mut text = fields.to_string();
        for (name, value) in
            [("payload", record.map(|it| &it.value)), ("result", self.result.as_ref())]
        {
            if let Some(value) = value {
                text.insert_str(text.len() - 1, &format!(",\"{name}\":{}", payload_to_json(value)));
            }
        }
        text
    }
}

/// Converts an [encoded](super::encode) payload or result to a line of JSON. Text that is not JSON
/// within the limits of a payload becomes a string, and other bytes become an object with `base64`.
pub fn payload_to_json(bytes: &[u8]) -> String {
    let (format, bytes) = typed::split(bytes);
    let is_json =
        |text: &&str| format == Format::Raw && json::Shape::check(text.as_bytes()).is_ok();
    match str::from_utf8(bytes).ok().filter(is_json) {
        // A tree would round large numbers. Valid JSON has line breaks only between its tokens,
        // and likewise the tabs that start the marks of typed text.
        Some(text) => text.replace(['\n', '\r'], " ").split('\t').map(str::trim_start).collect(),
        None => String::from_utf8_lossy(&json::to_text(format, bytes)).into_owned(),
    }
}

/// The number of attempts of a job that is done, from the value at its [`tries_key`].
pub(super) fn tries_of(value: Option<Bytes>) -> u32 {
    value.and_then(|it| str::from_utf8(&it).ok()?.parse().ok()).unwrap_or(1)
}

impl Delivery {
    /// The id of its job, for [`Jobs::job`](super::Jobs::job).
    pub fn job_id(&self) -> String {
        JobId::of(JobPlace::Offset(self.offset), self.headers()).to_string()
    }
}
