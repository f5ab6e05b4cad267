//! Shell: Lists the queues, and the jobs of one.

use std::collections::BTreeMap;

use bytes::Bytes;
use zmesh_base::erased;
use zmesh_base::feature::Feature;
use zmesh_base::limit::OPERATIONS;
use zmesh_commands::kv::{Entry, KeyRange};
use zmesh_commands::log::job_keys::{EndedJob, cancelled_key, ended_key, held_key, result_key};
use zmesh_commands::log::jobs::{RESULT_PREFIX, parse_token, token_and_keep};
use zmesh_commands::log::table::{ListJobs, ListQueues};
use zmesh_commands::log::{NamePrefix, PAGE_ROWS_MAX};

use super::id::JobId;
use super::{Error, Held, JobState, JobStatus, Jobs, QueueSummary};
use crate::log::{self, Log, request};
use crate::paged::page_size;

/// Some jobs of a queue.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
#[non_exhaustive]
pub struct JobPage {
    /// The jobs.
    pub jobs: Vec<JobStatus>,
    /// Where the jobs that a limit has left out start, if there may be any.
    pub next: Option<String>,
}

/// The pages of a list of jobs, created by [`Jobs::list_pages`].
#[derive(Clone, Debug)]
pub struct JobPages {
    jobs: Jobs,
    state: JobState,
    next: Option<String>,
    /// The number of jobs that the caller still wants; 0 after the last page.
    wanted: usize,
}

impl Jobs {
    /// Lists the jobs in a state: all of them, or the first `limit`. `from` is the
    /// [`next`](JobPage::next) of an earlier call. The jobs are in the order of the queue, followed
    /// by the delayed ones and those that follow a batch. Those that are done or cancelled are known by
    /// their stored status, and of those that are done the newest come first.
    ///
    /// # Errors
    ///
    /// [`Error`]; it needs the right to consume the queue.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future has no effect.
    pub async fn list(
        &self,
        state: JobState,
        from: Option<&str>,
        limit: impl Into<Option<u16>>,
    ) -> Result<JobPage, Error> {
        let mut pages = self.list_pages(state, from, limit.into().map(usize::from));
        let mut jobs = Vec::new();
        while let Some(page) = pages.next_page().await? {
            jobs.extend(page);
        }
        Ok(JobPage { jobs, next: pages.next })
    }

    /// Like [`list`](Self::list), for a caller that handles the jobs page by page.
    pub fn list_pages(
        &self,
        state: JobState,
        from: Option<&str>,
        limit: Option<usize>,
    ) -> JobPages {
        let next = from.map(str::to_owned);
        JobPages { jobs: self.clone(), state, next, wanted: limit.unwrap_or(usize::MAX) }
    }

    #[erased]
    pub(super) async fn page(
        &self,
        state: JobState,
        from: Option<&str>,
        limit: u16,
    ) -> Result<JobPage, Error> {
        let from = from.map(str::parse::<JobId>).transpose()?;
        if state == JobState::Done {
            return self.result_page(from.and_then(|it| it.token), limit).await;
        }
        if let Some(JobId { token: Some(token), place: None, .. }) = from {
            return self.stored_page(state, token, limit.into()).await;
        }
        let from = from.and_then(|it| it.place).unwrap_or_default();
        let topic = self.topic.valid_name().map_err(log::Error::from)?;
        let client = self.topic.client().await?;
        let page = request::query(&client, ListJobs { topic, state, from, limit }).await?;
        let next = page.next.map(|place| JobId { place: Some(place), ..JobId::default() });
        let mut jobs = Vec::from_iter(page.reports.into_iter().map(JobStatus::of));
        let has_pipelines = Feature::JobPipelines.is_enabled_at(client.agreed_level());
        if has_pipelines && state == JobState::Cancelled {
            jobs = self.without_stored(jobs).await?;
        }
        let is_in_store = has_pipelines && matches!(state, JobState::Cancelled | JobState::Waiting);
        if next.is_some() || !is_in_store {
            return Ok(JobPage { jobs, next: next.map(|id| id.to_string()) });
        }
        let stored =
            self.stored_page(state, 0, usize::from(limit).saturating_sub(jobs.len())).await?;
        jobs.extend(stored.jobs);
        Ok(JobPage { jobs, ..stored })
    }

    /// Removes the cancelled jobs that the store lists, and those of which the log has only the place.
    async fn without_stored(&self, mut jobs: Vec<JobStatus>) -> Result<Vec<JobStatus>, Error> {
        jobs.retain(|job| job.record.is_some());
        let key = |job: &JobStatus| {
            let token = job.record.as_ref().and_then(|it| token_and_keep(&it.headers));
            cancelled_key(self.topic.name(), token.map_or(0, |(token, _)| token))
        };
        let mut stored = Vec::new();
        for jobs in jobs.chunks(OPERATIONS) {
            stored.extend(self.kv.get_many(jobs.iter().map(key)).await?);
        }
        Ok(jobs.into_iter().zip(stored).filter(|it| it.1.is_none()).map(|it| it.0).collect())
    }

    /// Lists some of the waiting or cancelled jobs that the store has, from a token on.
    async fn stored_page(
        &self,
        state: JobState,
        from: u128,
        limit: usize,
    ) -> Result<JobPage, Error> {
        let key = if state == JobState::Cancelled { cancelled_key } else { held_key };
        let [start, end] = [from, u128::MAX].map(|token| key(self.topic.name(), token));
        let keys = u32::try_from(limit + 1).unwrap_or(u32::MAX);
        let mut pages = self.kv.list(KeyRange::between(start, end)).limit(keys).pages();
        let Some(mut page) = pages.next().await? else { return Ok(JobPage::default()) };
        let next = page.entries.get(limit).map(|it| it.key.clone()).or(page.next);
        page.entries.truncate(limit);
        let token =
            |key: &Bytes| parse_token(str::from_utf8(key).ok()?.rsplit('/').next()?.get(..32)?);
        let status = |entry: Entry| {
            if state == JobState::Waiting {
                return Held::of(self, entry).ok().map(|it| it.status());
            }
            Some(JobStatus::ended(state, token(&entry.key)?, EndedJob::decode(&entry.value)))
        };
        let next = next.as_ref().and_then(token).map(|it| JobId::of_token(it).to_string());
        Ok(JobPage { jobs: page.entries.into_iter().filter_map(status).collect(), next })
    }

    /// Lists some jobs with a result whose tokens are below `before`.
    async fn result_page(&self, before: Option<u128>, limit: u16) -> Result<JobPage, Error> {
        let prefix = format!("{RESULT_PREFIX}{}/", self.topic.name());
        let mut range = KeyRange::prefix(prefix.clone());
        if let Some(token) = before {
            range.end = result_key(self.topic.name(), token).into();
        }
        let token_of =
            |entry: &Entry| parse_token(str::from_utf8(&entry.key).ok()?.strip_prefix(&prefix)?);
        let mut pages = self.kv.list(range).reverse().limit(2 * u32::from(limit)).pages();
        let mut entries = Vec::new();
        let mut has_more = false;
        // A page can end between the status of a job and its result.
        while !entries.iter().any(|entry| token_of(entry).is_some())
            && let Some(page) = pages.next().await?
        {
            entries.extend(page.entries);
            has_more = page.next.is_some();
        }
        let values = BTreeMap::from_iter(entries.iter().map(|it| (&it.key[..], &it.value)));
        let mut found = entries.iter().filter_map(|entry| Some((token_of(entry)?, entry)));
        let listed = Vec::from_iter(found.by_ref().take(limit.into()));
        has_more |= found.next().is_some();
        let status = |(token, entry): &(u128, &Entry)| {
            let ended = ended_key(&result_key(self.topic.name(), *token));
            JobStatus::stored(
                *token,
                Some(entry.value.clone()),
                values.get(ended.as_bytes()).copied(),
            )
        };
        let next = listed.last().filter(|_| has_more).map(|it| JobId::of_token(it.0).to_string());
        Ok(JobPage { jobs: listed.iter().map(status).collect(), next })
    }
}

impl JobPages {
    /// Reads the next jobs, of which there is at least one. Returns `None` after the last.
    ///
    /// # Errors
    ///
    /// As [`Jobs::list`].
    ///
    /// # Cancel safety
    ///
    /// Dropping the future does not skip a page.
    pub async fn next_page(&mut self) -> Result<Option<Vec<JobStatus>>, Error> {
        while self.wanted > 0 {
            let limit = page_size(self.wanted, PAGE_ROWS_MAX);
            let JobPage { jobs, next } =
                self.jobs.page(self.state, self.next.as_deref(), limit).await?;
            self.wanted = if next.is_some() { self.wanted.saturating_sub(jobs.len()) } else { 0 };
            self.next = next;
            if !jobs.is_empty() {
                return Ok(Some(jobs));
            }
        }
        Ok(None)
    }

    /// Where the jobs that follow the last page start, if there may be any.
    pub fn rest(&self) -> Option<&str> {
        self.next.as_deref()
    }
}

impl Log {
    /// Returns the numbers of jobs in each queue, and in each other topic with a consumer group, sorted
    /// by name.
    ///
    /// # Errors
    ///
    /// [`Error`](log::Error); the call has no side effects.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future has no effect.
    #[erased]
    pub async fn queues(&self) -> Result<Vec<QueueSummary>, log::Error> {
        let mut all = Vec::<QueueSummary>::new();
        for group in 0..self.group_count().await? {
            let client = self.client(group).pinned().await?;
            let mut next = Some(NamePrefix::EMPTY);
            while let Some(after) = next {
                let page = request::query(&client, ListQueues { after }).await?;
                let last = page.last().filter(|_| page.len() == usize::from(PAGE_ROWS_MAX));
                next = last.map(|it| Bytes::from(it.queue.clone()).try_into()).transpose()?;
                all.extend(page);
            }
        }
        all.sort_unstable_by(|one, other| one.queue.cmp(&other.queue));
        Ok(all)
    }
}
