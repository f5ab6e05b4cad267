//! Shell: Enqueues a job, and waits for its result or its last error.
//!
//! The result is a key, which the record names in a header. A worker that crashes stores nothing, so
//! the error comes from the dead letter. Of several consumer groups, the first that returns a value
//! decides, so an empty result or an error counts only when all are done.

use std::pin::Pin;
use std::time::Duration;

use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::time::{sleep, timeout};
use zmesh_base::backoff::ExponentialBackoff;
use zmesh_base::erased;

use super::{Error, Jobs, decode, encode};
use crate::error::ErrorCode;
use crate::kv::KeyRange;
use crate::log::consumers::failure::JobState;
use crate::log::{Bookmark, Record, WithHeaders};
use crate::protocol::headers::Headers;
use crate::replica::session::IdempotencyKey;

/// Holds a token in hexadecimal, a space, and the milliseconds for which the result is kept.
const RESULT_HEADER: &str = "zmesh-result";
const KEEP_RESULT: Duration = Duration::from_secs(3_600);
/// The result must outlast the time between two checks, and its expiry must be valid.
const KEEP_RANGE: std::ops::RangeInclusive<u64> = 1_000..=366 * 86_400_000;
/// When a waiting producer checks for a dead letter.
const CHECKS: ExponentialBackoff = ExponentialBackoff::from_millis(100, 1_000);
/// How long a result may lag behind an acknowledgement that the handler has sent itself.
const RESULT_LAG: Duration = Duration::from_secs(2);

/// A job that is appended when it is awaited. See [`Jobs::enqueue`].
#[derive(Debug)]
#[must_use = "nothing is enqueued until this is awaited"]
pub struct Enqueue {
    jobs: Jobs,
    record: Result<WithHeaders, Error>,
    keep: Duration,
    once: Option<IdempotencyKey>,
}

/// A job whose result can be awaited, by any number of programs.
#[derive(Clone, Debug)]
pub struct JobHandle {
    jobs: Jobs,
    token: u128,
    place: Option<Bookmark>,
}

/// Where the result of a job belongs.
#[derive(Clone, Debug, Eq, PartialEq)]
#[non_exhaustive]
pub struct ResultKey {
    /// The key, under `_result/TOPIC/`.
    pub key: String,
    /// How long it is kept.
    pub ttl: Duration,
}

impl Jobs {
    /// Appends a job whose worker stores a result. Await it for the [`JobHandle`].
    ///
    /// A job that needs no result is any record, such as `Record::new(jobs::encode(&payload)?)`.
    ///
    /// # Errors
    ///
    /// [`Error::Payload`], or as [`Topic::append`](crate::log::Topic::append).
    pub fn enqueue<T: Serialize + ?Sized>(&self, payload: &T) -> Enqueue {
        let record = encode(payload).map(|it| Record::new(it).into()).map_err(Error::from);
        Enqueue { jobs: self.clone(), record, keep: KEEP_RESULT, once: None }
    }

    /// Like [`enqueue`](Self::enqueue), for a record with its own encoding, key or headers.
    pub fn enqueue_record(&self, record: impl Into<WithHeaders>) -> Enqueue {
        Enqueue { jobs: self.clone(), record: Ok(record.into()), keep: KEEP_RESULT, once: None }
    }

    /// Returns the handle that has this [id](JobHandle::id).
    ///
    /// # Errors
    ///
    /// [`Error::Invalid`] if the text is no such id.
    pub fn job(&self, id: &str) -> Result<JobHandle, Error> {
        let invalid = || Error::Invalid(format!("{id:?} is not the id of a job"));
        let mut parts = id.trim().splitn(2, '.');
        let token = parts.next().and_then(parse_token).ok_or_else(invalid)?;
        let place = parts.next().map(str::parse).transpose().map_err(|_| invalid())?;
        Ok(JobHandle { jobs: self.clone(), token, place })
    }
}

impl Enqueue {
    /// Sets how long the store keeps the result [default: an hour; from a second to a year].
    pub fn keep_result(self, keep: Duration) -> Self {
        Self { keep, ..self }
    }

    /// Makes the call idempotent: a repetition gets the handle of the same job.
    pub fn once(self, key: IdempotencyKey) -> Self {
        Self { once: Some(key), ..self }
    }

    async fn run(self) -> Result<JobHandle, Error> {
        let Self { jobs, record, keep, once } = self;
        let mut record = record?;
        let log = jobs.topic.log();
        let keep = u64::try_from(keep.as_millis()).ok().filter(|it| KEEP_RANGE.contains(it));
        let keep = keep.ok_or_else(|| Error::invalid("a result is kept for a second to a year"))?;
        let random = || u128::from(log.node.unique_id()) << 64 | u128::from(log.node.unique_id());
        let token = once.map_or_else(random, IdempotencyKey::digest);
        let header = format!("{token:032x} {keep}");
        record.headers.insert(RESULT_HEADER, &header).map_err(Error::invalid)?;
        // An older handle may still be bound to a topic that has been recreated.
        let topic = log.topic(jobs.topic.name());
        let topic = if jobs.topic.must_exist() { topic.existing() } else { topic };
        let appended = match once {
            Some(key) => topic.append_once(key, None, &[record]).await?,
            None => topic.append(record).await?,
        };
        Ok(JobHandle { place: topic.bookmark(appended.first), jobs, token })
    }
}

impl IntoFuture for Enqueue {
    type Output = Result<JobHandle, Error>;
    type IntoFuture = Pin<Box<dyn Future<Output = Self::Output> + Send>>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.run())
    }
}

impl JobHandle {
    /// The text with which another program gets this handle from [`Jobs::job`].
    pub fn id(&self) -> String {
        let place = self.place.map(|place| format!(".{place}")).unwrap_or_default();
        format!("{:032x}{place}", self.token)
    }

    /// Waits for the result, also through retries and outages. With a `wait` of zero, it checks once.
    ///
    /// # Errors
    ///
    /// - [`Error::Failed`]: the job is a dead letter.
    /// - [`Error::Timeout`]: it is unfinished.
    /// - [`Error::NoResult`]: it is finished, but the store has no result.
    /// - [`Error::Payload`]: the result is not a `T`.
    ///
    /// # Cancel safety
    ///
    /// Safe to drop and to call again.
    pub async fn result<T: DeserializeOwned>(&self, wait: Duration) -> Result<T, Error> {
        Ok(decode(&self.result_bytes(wait).await?)?)
    }

    /// Like [`result`](Self::result), without decoding it.
    ///
    /// # Errors
    ///
    /// As [`result`](Self::result).
    ///
    /// # Cancel safety
    ///
    /// Safe to drop and to call again.
    #[erased]
    pub async fn result_bytes(&self, wait: Duration) -> Result<Bytes, Error> {
        let watched = async {
            let result = self.stored().await?;
            if !is_empty_result(&result) {
                return Ok(result);
            }
            self.poll(Duration::ZERO).await
        };
        let polled = async {
            if wait > CHECKS.first {
                return timeout(wait, self.poll(CHECKS.first))
                    .await
                    .map_err(|_| Error::Timeout(wait))?;
            }
            // A short wait would end before the cluster has answered.
            sleep(wait).await;
            self.check().await?.ok_or(Error::Timeout(wait))
        };
        tokio::select! {
            biased;
            result = Box::pin(watched) => result,
            result = Box::pin(polled) => result,
        }
    }

    fn key(&self) -> String {
        key_of(self.jobs.topic.name(), self.token)
    }

    /// Waits until the store has the result.
    async fn stored(&self) -> Result<Bytes, Error> {
        let kv = &self.jobs.kv;
        let range = KeyRange::key(self.key());
        loop {
            let found = async {
                let mut page = kv.list(range.clone()).await?;
                match page.entries.pop() {
                    None => {
                        Ok(kv.watch(range.clone()).after(page.revision).await?.next().await?.entry)
                    }
                    entry => Ok::<_, Error>(entry),
                }
            };
            let is_outdated = |code| matches!(code, ErrorCode::Compacted | ErrorCode::OtherCluster);
            match found.await {
                Ok(Some(entry)) => return Ok(entry.value),
                Err(error) if !error.is_retryable() && !is_outdated(error.code()) => {
                    return Err(error);
                }
                Ok(None) | Err(_) => sleep(CHECKS.first).await,
            }
        }
    }

    /// Checks for the outcome until there is one.
    async fn poll(&self, after: Duration) -> Result<Bytes, Error> {
        if !after.is_zero() {
            sleep(after).await;
        }
        for check in 1..u32::MAX {
            match self.check().await {
                Ok(Some(result)) => return Ok(result),
                Err(error) if !error.is_retryable() => return Err(error),
                Ok(None) | Err(_) => sleep(CHECKS.delay(check, 0.0)).await,
            }
        }
        Err(Error::NoResult)
    }

    /// Returns `None` while the job is unfinished.
    #[erased]
    async fn check(&self) -> Result<Option<Bytes>, Error> {
        let get = async || Ok::<_, Error>(self.jobs.kv.get(self.key()).await?.map(|it| it.value));
        // In this order, because a result is stored before the log learns of its acknowledgement.
        let state = self.state().await;
        let result = get().await?;
        if result.as_ref().is_some_and(|it| !is_empty_result(it)) {
            return Ok(result);
        }
        match state? {
            JobState::Dead(failure) => Err(Error::Failed(failure)),
            JobState::Finished if result.is_none() => {
                sleep(RESULT_LAG).await;
                get().await?.ok_or(Error::NoResult).map(Some)
            }
            JobState::Finished | JobState::Unfinished => Ok(result),
            JobState::PartlyUnfinished => Ok(None),
        }
    }

    async fn state(&self) -> Result<JobState, Error> {
        let topic = &self.jobs.topic;
        let is_job =
            |it: &Headers| ResultKey::of(topic.name(), it).is_some_and(|it| it.key == self.key());
        match self.place {
            Some(place) if topic.has_job_control().await? => {
                Ok(topic.job_state(place, is_job).await?)
            }
            _ => Ok(JobState::Unfinished),
        }
    }
}

/// Whether a handler or a command has returned nothing.
pub(super) fn is_empty_result(result: &[u8]) -> bool {
    matches!(result, b"" | b"null")
}

impl ResultKey {
    /// Returns the key for a record with these headers, if its producer wants a result.
    pub fn of(topic: &str, headers: &Headers) -> Option<Self> {
        let (token, keep) = headers.get(RESULT_HEADER)?.split_once(' ')?;
        let keep = keep.parse().ok().filter(|it| KEEP_RANGE.contains(it))?;
        Some(Self { key: key_of(topic, parse_token(token)?), ttl: Duration::from_millis(keep) })
    }
}

fn key_of(topic: &str, token: u128) -> String {
    format!("_result/{topic}/{token:032x}")
}

fn parse_token(text: &str) -> Option<u128> {
    u128::from_str_radix(text, 16).ok().filter(|_| text.len() == 32)
}
