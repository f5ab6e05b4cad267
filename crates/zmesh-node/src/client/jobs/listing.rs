//! Shell: Lists the queues, and the jobs of one.

use std::collections::BTreeMap;

use bytes::Bytes;
use zmesh_base::erased;
use zmesh_base::feature::Feature;

use super::id::JobId;
use super::results::{key_of, tries_key};
use super::status::tries_of;
use super::{Error, JobState, JobStatus, Jobs, QueueSummary};
use crate::kv::KeyRange;
use crate::log::jobs::{RESULT_PREFIX, parse_token};
use crate::log::table::{ListJobs, ListQueues};
use crate::log::{self, Log, NamePrefix, PAGE_ROWS_MAX, request};

/// The size of payloads at which a page ends.
const PAGE_BYTES: usize = 4 << 20;

/// Some jobs of a queue.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
#[non_exhaustive]
pub struct JobPage {
    /// The jobs.
    pub jobs: Vec<JobStatus>,
    /// Where the next page starts, if there may be one.
    pub next: Option<String>,
}

impl Jobs {
    /// Lists up to `limit` jobs in a state, and at most 1,000. `from` is the [`next`](JobPage::next)
    /// of the previous page. The jobs are in the order of the queue, followed by the delayed ones.
    /// Those that are done are known by their results, and the newest come first.
    ///
    /// # Errors
    ///
    /// [`Error`]; it needs the right to consume the queue, and feature level 7.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future has no effect.
    #[erased]
    pub async fn list(
        &self,
        state: JobState,
        from: Option<&str>,
        limit: u16,
    ) -> Result<JobPage, Error> {
        self.require_level().await?;
        let from = from.map(str::parse::<JobId>).transpose()?;
        let limit = limit.clamp(1, PAGE_ROWS_MAX);
        if state == JobState::Done {
            return self.list_results(from.and_then(|it| it.token), limit).await;
        }
        let client = self.topic.client().await?;
        let mut next = Some(from.and_then(|it| it.place).unwrap_or_default());
        let mut jobs = Vec::<JobStatus>::new();
        let bytes = |it: &JobStatus| it.record.as_ref().map_or(0, |it| it.record.value.len());
        while let (Some(from), limit @ 1..) =
            (next, limit - u16::try_from(jobs.len()).unwrap_or(limit))
            && jobs.iter().map(bytes).sum::<usize>() < PAGE_BYTES
        {
            let topic = self.topic.valid_name().map_err(log::Error::from)?;
            let page = request::query(&client, ListJobs { topic, state, from, limit }).await?;
            jobs.extend(page.reports.into_iter().map(JobStatus::of));
            next = page.next;
        }
        let next = next.map(|_| JobId { token: None, place: next, bookmark: None }.to_string());
        Ok(JobPage { jobs, next })
    }

    /// Lists the jobs with a result whose tokens are below `before`.
    async fn list_results(&self, before: Option<u128>, limit: u16) -> Result<JobPage, Error> {
        let prefix = format!("{RESULT_PREFIX}{}/", self.topic.name());
        let mut range = KeyRange::prefix(prefix.clone());
        if let Some(token) = before {
            range.end = key_of(self.topic.name(), token).into();
        }
        let page = self.kv.list(range).reverse().limit(2 * u32::from(limit)).await?;
        let values = BTreeMap::from_iter(page.entries.iter().map(|it| (&it.key[..], &it.value)));
        let mut found = page.entries.iter().filter_map(|entry| {
            let key = str::from_utf8(&entry.key).ok()?;
            let id = key.strip_prefix(&prefix).filter(|it| parse_token(it).is_some())?.to_owned();
            let tries = tries_of(values.get(tries_key(key).as_bytes()).copied().cloned());
            Some(JobStatus { id, tries, result: Some(entry.value.clone()), ..JobStatus::done() })
        });
        let jobs = Vec::from_iter(found.by_ref().take(limit.into()));
        let has_more = found.next().is_some() || page.next.is_some();
        Ok(JobPage { next: jobs.last().filter(|_| has_more).map(|it| it.id.clone()), jobs })
    }
}

impl Log {
    /// Returns the numbers of jobs in each queue, and in each other topic with a consumer group, sorted
    /// by name.
    ///
    /// # Errors
    ///
    /// [`Error`](log::Error), also below feature level 7; the call has no side effects.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future has no effect.
    #[erased]
    pub async fn queues(&self) -> Result<Vec<QueueSummary>, log::Error> {
        let mut all = Vec::<QueueSummary>::new();
        for group in 0..self.group_count().await? {
            let client = self.client(group).pinned().await?;
            if !Feature::JobQueues.is_enabled_at(client.agreed_level()) {
                return Err(log::Refusal::Outdated.into());
            }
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
