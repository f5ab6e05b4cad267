//! Shell: The jobs of a batch: their counts, their outcomes, and whether all have finished.
//!
//! Nothing is written for a batch when one of its jobs ends. The log knows the unfinished jobs by
//! their consecutive tokens, so its answer holds however they end: by a handler, a crash, a
//! cancellation or an operator.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use serde::Serialize;
use tokio::sync::Notify;
use tokio::time::timeout;
use zmesh_base::limit::OPERATIONS;
use zmesh_base::{Clock, erased, internals};
use zmesh_commands::kv::KeyRange;
use zmesh_commands::log::job_keys::{BatchName, ended_key, refusal_key, result_key};
use zmesh_commands::log::jobs::{BATCH_PAGE_JOBS, BatchJobs, JobPlace};
use zmesh_commands::log::table::{AwaitJob, ListBatchJobs};

use super::handle::RESULT_LAG;
use super::id::JobId;
use super::status::unstored;
use super::{Error, JobHandle, JobState, JobStatus, Jobs};
use crate::log::groups::Delivery;
use crate::log::{self, request};

/// The jobs that another job [follows](super::Enqueue::then).
#[derive(Clone, Debug)]
pub struct Batch {
    jobs: Jobs,
    name: BatchName,
}

/// How many jobs of a [`Batch`] are in each state.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq, Serialize)]
#[non_exhaustive]
#[allow(missing_docs, reason = "described by `JobState`")]
pub struct BatchProgress {
    pub total: u32,
    pub waiting: u32,
    pub running: u32,
    pub retrying: u32,
    pub done: u32,
    pub dead: u32,
    pub cancelled: u32,
}

/// A job of a batch that has not finished.
#[derive(Debug)]
pub struct OpenJob {
    jobs: Jobs,
    query: AwaitJob,
}

impl JobHandle {
    /// Returns the batch that this job follows.
    ///
    /// # Errors
    ///
    /// As [`status`](Self::status), and [`Error::Invalid`] if it follows none.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future has no effect.
    pub async fn batch(&self) -> Result<Batch, Error> {
        let name = self.status().await?.batch.ok_or_else(follows_nothing)?;
        Ok(Batch::new(&self.jobs, name))
    }
}

impl Delivery {
    /// Returns the batch that its job follows.
    ///
    /// # Errors
    ///
    /// [`Error::Invalid`] if it follows none.
    pub fn batch(&self) -> Result<Batch, Error> {
        let name = BatchName::of(self.headers()).ok_or_else(follows_nothing)?;
        Ok(Batch::new(&Jobs::beside(self.group().topic()), name))
    }
}

#[internals]
impl Batch {
    pub(super) fn new(follower: &Jobs, name: BatchName) -> Self {
        Self { jobs: follower.sibling(name.topic.clone()), name }
    }

    /// Counts its jobs. One that was discarded with its queue's records counts as done.
    ///
    /// # Errors
    ///
    /// [`Error`]; it needs any right on the queue of the batch.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future has no effect.
    #[erased]
    pub async fn progress(&self) -> Result<BatchProgress, Error> {
        self.jobs.await_relay().await?;
        let total = self.name.count;
        let mut progress = BatchProgress { total, done: total, ..BatchProgress::default() };
        for page in self.pages() {
            for (_, state) in self.not_done(&page).await?.jobs {
                progress.done -= 1;
                *match state {
                    JobState::Cancelled => &mut progress.cancelled,
                    JobState::Dead => &mut progress.dead,
                    JobState::Retrying => &mut progress.retrying,
                    JobState::Running => &mut progress.running,
                    JobState::Done | JobState::Waiting | _ => &mut progress.waiting,
                } += 1;
            }
        }
        Ok(progress)
    }

    /// Returns the status of each job, with its result or its failure, in the order of the payloads.
    ///
    /// # Errors
    ///
    /// [`Error`]; it needs the right to consume the queue of the batch.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future has no effect.
    #[erased]
    pub async fn jobs(&self) -> Result<Vec<JobStatus>, Error> {
        self.jobs.await_relay().await?;
        let mut all = Vec::new();
        let mut clock = None;
        for page in self.pages() {
            // In this order, because a result is stored before the log learns of its acknowledgement.
            let not_done = BTreeMap::from_iter(self.not_done(&page).await?.jobs);
            let mut done = self.done(&page).await?;
            let is_missing = |done: &BTreeMap<u128, JobStatus>, number: u32| {
                !not_done.contains_key(&(number - page.start))
                    && !done.contains_key(&self.name.token(number))
            };
            // Unless a handler has acknowledged its job itself, and returns the result after that.
            while self.name.keep_ms > 0
                && let Some(number) = page.clone().find(|number| is_missing(&done, *number))
            {
                let waited = clock.get_or_insert_with(Clock::start).now().since_start();
                let job = self.jobs.handle(JobId::of_token(self.name.token(number)));
                let stored =
                    timeout(RESULT_LAG.saturating_sub(waited), job.stored(&Notify::new())).await;
                done = self.done(&page).await?;
                match stored {
                    Ok(stored) => drop(stored?),
                    Err(_) => break,
                }
            }
            for number in page.clone() {
                let job = self.jobs.handle(JobId::of_token(self.name.token(number)));
                let mut without_result = JobStatus { id: job.id(), ..JobStatus::done() };
                if self.name.keep_ms > 0 {
                    without_result = without_result.without_result(&Error::NoResult.to_string());
                }
                all.push(match done.remove(&self.name.token(number)) {
                    Some(status) => status,
                    None if !not_done.contains_key(&(number - page.start)) => without_result,
                    None => match job.status().await {
                        Err(Error::Unknown) => without_result,
                        status => status?,
                    },
                });
            }
        }
        Ok(all)
    }

    /// Returns the last job that has not finished. Jobs tend to finish in order, so few calls and
    /// waits reach the end of a batch. With `is_final`, it misses no job that is still in the outbox.
    #[internal]
    pub(crate) async fn last_open(&self, is_final: bool) -> Result<Option<OpenJob>, Error> {
        if is_final {
            self.jobs.await_relay().await?;
        }
        for page in self.pages().rev() {
            let BatchJobs { topic_id: id, jobs } = self.not_done(&page).await?;
            if let Some((at, _)) = jobs.into_iter().rfind(|(_, state)| !state.is_over()) {
                let topic = self.jobs.topic.valid_name().map_err(log::Error::from)?;
                let place = JobPlace::of_token(self.name.token(page.start + at));
                let query = AwaitJob { topic, id, place, key_hash: self.name.key_hash };
                return Ok(Some(OpenJob { jobs: self.jobs.clone(), query }));
            }
        }
        Ok(None)
    }

    /// Has the results expire as their producer has asked, now that no job waits for them.
    #[erased]
    pub(super) async fn release_results(&self) -> Result<(), Error> {
        let ttl = Duration::from_millis(self.name.keep_ms);
        if ttl.is_zero() {
            return Ok(());
        }
        let kv = &self.jobs.kv;
        // One list would be read at one revision, which these writes push out of the history.
        for page in self.pages() {
            for entries in
                kv.list(self.results(&page)).keys_only().await?.entries.chunks(OPERATIONS)
            {
                let keys = entries.iter().map(|entry| entry.key.clone());
                keys.fold(kv.txn(), |txn, key| txn.then_expire(key, Some(ttl))).await?;
            }
        }
        Ok(())
    }

    /// The numbers of the jobs, in parts that one query covers.
    fn pages(&self) -> impl DoubleEndedIterator<Item = Range<u32>> + use<> {
        let count = self.name.count;
        let page = move |start: u32| start..start.saturating_add(BATCH_PAGE_JOBS).min(count);
        (0..count).step_by(BATCH_PAGE_JOBS as usize).map(page)
    }

    async fn not_done(&self, page: &Range<u32>) -> Result<BatchJobs, log::Error> {
        let query = ListBatchJobs {
            topic: self.jobs.topic.valid_name()?,
            first: self.name.token(page.start),
            count: page.end - page.start,
            key_hash: self.name.key_hash,
        };
        request::query(&*self.jobs.topic.client().await?, query).await
    }

    /// The jobs that have stored a result, or why they could not, by token.
    async fn done(&self, page: &Range<u32>) -> Result<BTreeMap<u128, JobStatus>, Error> {
        let entries = self.jobs.kv.list(self.results(page)).await?.entries;
        let values = BTreeMap::from_iter(entries.into_iter().map(|it| (it.key, it.value)));
        let status = |number| {
            let token = self.name.token(number);
            let key = result_key(&self.name.topic, token);
            let ended = |key: &str| values.get(ended_key(key).as_bytes());
            if let Some(result) = values.get(key.as_bytes()) {
                return Some((token, JobStatus::stored(token, Some(result.clone()), ended(&key))));
            }
            let key = refusal_key(&key);
            let reason = String::from_utf8_lossy(values.get(key.as_bytes())?);
            Some((
                token,
                JobStatus::stored(token, None, ended(&key)).without_result(&unstored(&reason)),
            ))
        };
        Ok(page.clone().filter_map(status).collect())
    }

    fn results(&self, numbers: &Range<u32>) -> KeyRange {
        let key = |number| result_key(&self.name.topic, self.name.token(number));
        KeyRange::between(key(numbers.start), key(numbers.end))
    }
}

impl OpenJob {
    /// Waits until it has finished, or for about `wait`.
    ///
    /// # Errors
    ///
    /// The log has failed.
    pub async fn until_over(self, wait: Duration) -> Result<(), Error> {
        let over = self.jobs.until_over(self.query, wait);
        timeout(wait, over).await.unwrap_or(Ok(false)).map(drop)
    }
}

fn follows_nothing() -> Error {
    Error::invalid("the job follows no batch")
}
