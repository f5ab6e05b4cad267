//! Shell: Describes and requeues a job.
//!
//! The log knows a job until it is finished, and the store has its result from just before that. So
//! the log is read first, and a result then decides.

use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde_json::json;
use zmesh_base::erased;
use zmesh_base::feature::Feature;
use zmesh_commands::log::consumers::table::RetryNow;
use zmesh_commands::log::consumers::{Outcome, Refusal as GroupRefusal};
use zmesh_commands::log::groups::JobFailure;
use zmesh_commands::log::job_keys::{BatchName, EndedJob, ended_key, refusal_key};
use zmesh_commands::log::jobs::{JobPlace, JobReport};
use zmesh_commands::log::{WithHeaders, typed};
use zmesh_protocol::json;
use zmesh_protocol::payload::Format;

use super::id::{JobId, text_of};
use super::locate::Location;
use super::{Error, JobHandle, JobState};
use crate::log::groups::Delivery;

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
    /// attempt of a retrying one is due; or when a job was done, has died or was cancelled.
    pub time: Option<u64>,
    /// When it entered its queue, or until then when it was committed.
    pub enqueued: Option<u64>,
    /// When the attempt started that is running, or that has finished the job.
    pub started: Option<u64>,
    /// The worker of that attempt.
    pub worker: Option<String>,
    /// The last attempt that has failed, until the job is done.
    pub failure: Option<JobFailure>,
    /// The traceback of that attempt, if its worker has reported one.
    pub traceback: Option<String>,
    /// The record with the [encoded](super::encode) payload. Once the queue has discarded it, only one
    /// of up to 1 KiB is known.
    pub record: Option<WithHeaders>,
    /// The [encoded](super::encode) result, until it expires.
    pub result: Option<Bytes>,
    pub(super) batch: Option<BatchName>,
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
        let status = self.resolved().await?.own_status().await?;
        Ok(JobStatus { id: self.id(), ..status })
    }

    async fn own_status(&self) -> Result<JobStatus, Error> {
        let report = match self.locate(true).await? {
            Location::Held(held) => return Ok(held.status()),
            Location::Log(report) => Some(report),
            Location::Nowhere => None,
        };
        let result = self.stored_now().await?;
        let is_shared = report.as_ref().is_some_and(|it| it.is_shared);
        let found = report
            .map(JobStatus::of)
            .filter(|it| it.state != JobState::Done || it.record.is_some());
        let state = found.as_ref().map(|it| it.state);
        let may_be_done = state.is_none_or(|it| it == JobState::Done);
        let is_refused = result.is_none() && may_be_done && self.refusal().await?.is_some();
        // A cancellation that was interrupted may not have noticed the commit.
        let is_decided = is_shared && !may_be_done && state != Some(JobState::Cancelled);
        if let (Some(token), Some(key)) = (self.id.token, self.key())
            && (result.is_some() || is_refused)
            && !is_decided
        {
            let key = if is_refused { refusal_key(&key) } else { key };
            let ended = self.jobs.kv.get(ended_key(&key)).await?.map(|it| it.value);
            let stored = JobStatus::stored(token, result, ended.as_ref());
            return Ok(JobStatus {
                record: found.and_then(|it| it.record).or(stored.record),
                ..stored
            });
        }
        let lacks_record = |it: &JobStatus| it.state == JobState::Cancelled && it.record.is_none();
        let cancelled =
            if found.as_ref().is_none_or(lacks_record) { self.cancellation().await? } else { None };
        Ok(JobStatus { result, ..cancelled.or(found).ok_or(Error::Unknown)? })
    }

    /// Has a job run now: a dead one with all its attempts, and a retrying one without the rest of its
    /// delay. Returns false for any other.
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
        let Location::Log(report) = self.resolved().await?.locate(false).await? else {
            return self.status().await.map(|_| false);
        };
        let (JobState::Dead | JobState::Retrying, Some(offset)) = (report.state, report.offset)
        else {
            return Ok(false);
        };
        if report.state == JobState::Retrying {
            self.jobs.kv.require(Feature::JobPipelines).await?;
            let group = self.jobs.topic.group(report.group.clone());
            // If it no longer waits, its time has just come.
            group.command(RetryNow { group: report.group, offset }).await?;
            return Ok(true);
        }
        match self.jobs.topic.group(report.group).requeue(&[offset]).await?[..] {
            [Outcome::Full] => Err(Error::Log(GroupRefusal::Full.into())),
            [outcome] => Ok(outcome == Outcome::Done),
            _ => Ok(false),
        }
    }
}

impl JobStatus {
    pub(super) fn done() -> Self {
        Self { state: JobState::Done, ..Self::default() }
    }

    /// A job that is done, from its result and the value at its [`ended_key`].
    pub(super) fn stored(token: u128, result: Option<Bytes>, ended: Option<&Bytes>) -> Self {
        let ended = EndedJob::decode(ended.unwrap_or(&Bytes::new()));
        Self { result, ..Self::ended(JobState::Done, token, ended) }
    }

    pub(super) fn ended(state: JobState, token: u128, job: EndedJob) -> Self {
        let known = |time: u64| (time > 0).then_some(time);
        Self {
            state,
            tries: job.tries,
            time: known(job.ended),
            enqueued: known(job.enqueued),
            started: known(job.started),
            record: job.record(),
            batch: BatchName::parse(&job.batch),
            worker: Some(job.worker).filter(|it| !it.is_empty()),
            id: if job.id.is_empty() { JobId::of_token(token).to_string() } else { job.id },
            ..Self::default()
        }
    }

    /// Whether the job follows a [batch](JobHandle::batch).
    pub const fn follows_batch(&self) -> bool {
        self.batch.is_some()
    }

    /// Decodes the result of a job that is done.
    ///
    /// # Errors
    ///
    /// As [`JobHandle::result`], with [`Error::NoResult`] for a job that is unfinished.
    pub fn decode_result<T: DeserializeOwned>(&self) -> Result<T, Error> {
        match (&self.result, self.state) {
            (Some(result), _) => Ok(typed::decode(result)?),
            (None, JobState::Cancelled) => Err(Error::Cancelled),
            (None, JobState::Dead) => Err(Error::Failed(self.failure.clone().unwrap_or_default())),
            (None, _) => Err(Error::NoResult),
        }
    }

    pub(super) fn of(report: JobReport) -> Self {
        let JobReport {
            state, place, offset, tries, time, consumer, attempt, record: batch, ..
        } = report;
        let record = batch.as_ref().and_then(|it| it.decode_with_headers().ok()?.pop());
        let headers = record.as_ref().map(|it| it.headers.clone()).unwrap_or_default();
        let (failure, traceback) = attempt.map(|it| (it.failure, it.traceback)).unzip();
        let died = failure.as_ref().filter(|_| state == JobState::Dead).map(|it| it.time);
        // The timestamp of a scheduled record is its due time.
        let enqueued = batch.map(|it| it.timestamp).filter(|_| offset.is_some());
        let appended = enqueued.filter(|_| state == JobState::Waiting);
        Self {
            id: text_of(place, &headers),
            state,
            tries,
            time: time.or(died).or(appended),
            enqueued,
            started: time.filter(|_| state == JobState::Running),
            batch: BatchName::of(&headers),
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
            "enqueued": self.enqueued, "started": self.started,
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

impl Delivery {
    /// The id of its job, for [`Jobs::job`](super::Jobs::job).
    pub fn job_id(&self) -> String {
        text_of(JobPlace::Offset(self.offset), self.headers())
    }
}
