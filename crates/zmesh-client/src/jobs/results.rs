//! Shell: Waits for the result of a job, or for its last error.
//!
//! The result is a key, which the record names in a header. A worker that crashes stores nothing, so
//! the error comes from the dead letter. Of several consumer groups, the first that returns a value
//! decides, so an empty result or an error counts only when all are done.

use std::time::Duration;

use bytes::Bytes;
use serde::de::DeserializeOwned;
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};
use zmesh_base::backoff::ExponentialBackoff;
use zmesh_base::erased;
use zmesh_base::error::ErrorCode;
use zmesh_commands::kv::KeyRange;
use zmesh_commands::log::consumers::failure::RecordState;
use zmesh_commands::log::jobs::JobReport;
use zmesh_commands::log::table::AwaitJob;
use zmesh_protocol::codec::Row;

use super::handle::{RESULT_LAG, is_empty_result};
use super::locate::{Location, RelayWait};
use super::{Error, JobHandle, JobState, Jobs, decode};
use crate::kv;
use crate::log::{self, request};

/// The longest time for which a replica holds the question whether a job is over.
const AWAIT_MAX: Duration = Duration::from_secs(30);
/// The pause between two checks for a dead letter.
const CHECKS: ExponentialBackoff = ExponentialBackoff::from_millis(100, 1_000);

/// What a check has found.
enum JobOutlook {
    Result(Bytes),
    /// With the query that waits until the job is over, if its place is known.
    Unfinished(Option<AwaitJob>),
}

impl Jobs {
    /// Waits for a limited time, and returns whether a job is over. The deletion of its queue also ends
    /// the wait, so the caller has to look for the job again.
    #[erased]
    pub(super) async fn until_over(&self, query: AwaitJob, wait: Duration) -> Result<bool, Error> {
        let topic = &self.topic;
        let client = topic.client().await?.into_owned();
        let client = client.with_timeout(wait.min(AWAIT_MAX).max(topic.log().timeout));
        let query = query.request().map_err(log::Error::from)?;
        let answer = client.wait(query).await.map_err(log::Error::from)?;
        Ok(request::decode(answer, AwaitJob::response)?)
    }
}

impl JobHandle {
    /// Waits for the result, also through retries and outages. With a `wait` of zero, it checks once.
    ///
    /// # Errors
    ///
    /// - [`Error::Failed`]: the job is a dead letter.
    /// - [`Error::Cancelled`]: it was cancelled.
    /// - [`Error::Timeout`]: it is unfinished.
    /// - [`Error::NoResult`]: it is finished, but the store has no result.
    /// - [`Error::Unstored`]: it is done, but the store had no room for its result.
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
    pub async fn result_bytes(&self, wait: Duration) -> Result<Bytes, Error> {
        self.resolved().await?.own_result(wait).await
    }

    #[erased]
    async fn own_result(&self, wait: Duration) -> Result<Bytes, Error> {
        let is_absent = Notify::new();
        let watched = async {
            let result = self.stored(&is_absent).await?;
            if !is_empty_result(&result) {
                return Ok(result);
            }
            self.outcome(wait).await
        };
        let polled = async {
            if wait > CHECKS.first {
                let outcome = async {
                    // The log is not asked about a job whose result is there already.
                    drop(timeout(CHECKS.first, is_absent.notified()).await);
                    self.outcome(wait).await
                };
                return timeout(wait, outcome).await.map_err(|_| Error::Timeout(wait))?;
            }
            // A short wait would end before the cluster has answered.
            sleep(wait).await;
            match self.check(RelayWait::None).await? {
                JobOutlook::Result(result) => Ok(result),
                JobOutlook::Unfinished(_) => Err(Error::Timeout(wait)),
            }
        };
        tokio::select! {
            biased;
            result = Box::pin(watched) => result,
            result = Box::pin(polled) => result,
        }
    }

    /// Waits until the store has the result, and notifies `is_absent` if it has to.
    pub(super) async fn stored(&self, is_absent: &Notify) -> Result<Bytes, Error> {
        let kv = &self.jobs.kv;
        let Some(key) = self.key() else {
            is_absent.notify_one();
            return std::future::pending().await;
        };
        let range = KeyRange::key(key);
        loop {
            let found = async {
                let mut page = kv.list(range.clone()).await?;
                match page.entries.pop() {
                    None => {
                        is_absent.notify_one();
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

    /// Waits for the outcome in the log.
    async fn outcome(&self, wait: Duration) -> Result<Bytes, Error> {
        let mut repeats = 0_u32;
        loop {
            let waited = match self.check(RelayWait::Timeout).await {
                Ok(JobOutlook::Result(result)) => return Ok(result),
                Ok(JobOutlook::Unfinished(Some(query))) => self.jobs.until_over(query, wait).await,
                Ok(JobOutlook::Unfinished(None)) => Ok(true),
                Err(error) => Err(error),
            };
            match waited {
                Err(error) if !error.is_retryable() => return Err(error),
                Ok(false) => repeats = 0,
                Ok(true) if repeats == 0 => repeats = 1,
                // The replica that has answered may lag behind a requeue.
                Ok(true) | Err(_) => {
                    repeats = repeats.saturating_add(1);
                    sleep(CHECKS.delay(repeats, 0.0)).await;
                }
            }
        }
    }

    #[erased]
    async fn check(&self, relay: RelayWait) -> Result<JobOutlook, Error> {
        // In this order, because a result is stored before the log learns of its acknowledgement.
        let state = self.state(relay).await;
        let result = self.stored_now().await?;
        if let Some(result) = result.clone().filter(|it| !is_empty_result(it)) {
            return Ok(JobOutlook::Result(result));
        }
        match (state?, result) {
            ((RecordState::Dead(failure), _), _) => Err(Error::Failed(failure)),
            ((RecordState::Finished, _), None) => {
                if let Some(reason) = self.refusal().await? {
                    return Err(Error::Unstored(reason));
                }
                sleep(RESULT_LAG).await;
                self.stored_now().await?.ok_or(Error::NoResult).map(JobOutlook::Result)
            }
            ((RecordState::Finished | RecordState::Unfinished, _), Some(result)) => {
                Ok(JobOutlook::Result(result))
            }
            ((RecordState::PartlyUnfinished | RecordState::Unfinished, query), _) => {
                Ok(JobOutlook::Unfinished(query))
            }
        }
    }

    /// The state, and the query that waits for its end.
    async fn state(&self, relay: RelayWait) -> Result<(RecordState, Option<AwaitJob>), Error> {
        let topic = &self.jobs.topic;
        let report = match self.locate_within(false, relay).await {
            Ok(Location::Log(report)) => report,
            Ok(Location::Held(_)) | Err(Error::Store(kv::Error::NotRelayed { .. })) => {
                return Ok((RecordState::Unfinished, None));
            }
            Ok(Location::Nowhere) if self.is_of_other_cluster().await? => {
                return Ok((RecordState::Unfinished, None));
            }
            Ok(Location::Nowhere) if self.cancellation().await?.is_some() => {
                return Err(Error::Cancelled);
            }
            Ok(Location::Nowhere) => return Ok((RecordState::Finished, None)),
            Err(error) => return Err(error),
        };
        let JobReport { topic_id: id, place, key_hash, .. } = report;
        let state = match report.state {
            JobState::Cancelled => return Err(Error::Cancelled),
            JobState::Dead => RecordState::Dead(report.attempt.unwrap_or_default().failure),
            JobState::Done => RecordState::Finished,
            JobState::Retrying | JobState::Running | JobState::Waiting | _ if report.is_shared => {
                RecordState::PartlyUnfinished
            }
            JobState::Retrying | JobState::Running | JobState::Waiting | _ => {
                RecordState::Unfinished
            }
        };
        let topic = topic.valid_name().map_err(log::Error::from)?;
        Ok((state, Some(AwaitJob { topic, id, place, key_hash })))
    }

    /// Whether the job was enqueued before a restore. A restore may have renumbered the
    /// records, so the job may wait at another offset.
    pub(super) async fn is_of_other_cluster(&self) -> Result<bool, log::Error> {
        let Some(bookmark) = self.id.bookmark else { return Ok(false) };
        Ok(self.jobs.topic.client().await?.pinned().await?.cluster() != Some(bookmark.cluster()))
    }
}
