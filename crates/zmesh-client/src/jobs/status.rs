//! The status of a job, from what the log or the store knows, and as JSON.
//!
//! Pure.

use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde_json::json;
use zmesh_commands::log::groups::JobFailure;
use zmesh_commands::log::job_keys::{BatchName, EndedJob};
use zmesh_commands::log::jobs::{JobPlace, JobReport};
use zmesh_commands::log::{WithHeaders, typed};
use zmesh_protocol::json;
use zmesh_protocol::payload::Format;

use super::id::{JobId, text_of};
use super::{Error, JobState};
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
    /// The worker of that attempt, or of the last one of a dead job.
    pub worker: Option<String>,
    /// The last attempt that has failed, until the job is done; then why its result was not stored.
    pub failure: Option<JobFailure>,
    /// The traceback of that attempt, if its worker has reported one.
    pub traceback: Option<String>,
    /// The record with the [encoded](super::encode) payload. Once the queue has discarded it, only one
    /// of up to 1 KiB is known.
    pub record: Option<WithHeaders>,
    /// The [encoded](super::encode) result, until it expires.
    pub result: Option<Bytes>,
    pub(super) batch: Option<BatchName>,
    /// Whether it has yet to enter its queue, because it waits for its time or its batch.
    pub(super) is_delayed: bool,
}

impl JobStatus {
    pub(super) fn done() -> Self {
        Self { state: JobState::Done, ..Self::default() }
    }

    /// A job that is done, from its result and the [`EndedJob`] beside that.
    pub(super) fn stored(token: u128, result: Option<Bytes>, ended: Option<&Bytes>) -> Self {
        let ended = EndedJob::decode(ended.unwrap_or(&Bytes::new()));
        Self { result, ..Self::ended(JobState::Done, token, ended) }
    }

    /// Says why a job that is done has no result.
    pub(super) fn without_result(self, reason: &str) -> Self {
        Self { failure: Some(JobFailure::new(reason, "", 0)), ..self }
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

    /// Whether the job follows a [batch](super::JobHandle::batch).
    pub const fn follows_batch(&self) -> bool {
        self.batch.is_some()
    }

    /// Decodes the result of a job that is done.
    ///
    /// # Errors
    ///
    /// As [`result`](super::JobHandle::result), with [`Error::NoResult`] for a job that is unfinished.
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
        let last_worker = failure.as_ref().filter(|_| state == JobState::Dead);
        let worker = last_worker.map_or(consumer, |it| it.consumer.clone());
        Self {
            id: text_of(place, &headers),
            state,
            tries,
            time: time.or(died).or(appended),
            enqueued,
            started: time.filter(|_| state == JobState::Running),
            batch: BatchName::of(&headers),
            worker: Some(worker).filter(|it| !it.is_empty()),
            failure,
            traceback: traceback.filter(|it| !it.is_empty()),
            record,
            result: None,
            is_delayed: state == JobState::Waiting && offset.is_none(),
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
            "delayed": self.is_delayed.then_some(true),
            "follows_batch": self.follows_batch().then_some(true),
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

/// Returns the JSON of a value that is an [encoded](super::encode) payload in MessagePack, and any
/// other value as it is.
pub fn readable(value: &Bytes) -> Bytes {
    let (format, packed) = typed::split(value);
    let mut text = Vec::new();
    if format == Format::Raw || json::write(format, packed, &mut text).is_err() {
        return value.clone();
    }
    text.into()
}

impl Delivery {
    /// The id of its job, for [`Jobs::job`](super::Jobs::job).
    pub fn job_id(&self) -> String {
        text_of(JobPlace::Offset(self.offset), self.headers())
    }
}

pub(super) fn unstored(error: &impl std::fmt::Display) -> String {
    format!("the job has run, but its result cannot be stored: {error}")
}
