//! How long the jobs of a topic have waited or run, and what has become of one.

use std::time::Duration;

use zmesh_base::erased;
use zmesh_base::feature::Feature;

use super::error::GroupError;
use crate::error::ErrorCode;
use crate::log::consumers::failure::{OldestJobs, RecordState};
use crate::log::consumers::table::{GetJobState, ListOldest};
use crate::log::health::TopicHealth;
use crate::log::table::GetHealth;
use crate::log::{Bookmark, Error, ReadLimits, Refusal, Topic, request};
use crate::protocol::headers::Headers;

/// The ages of a consumer group's oldest jobs, from [`Topic::group_ages`].
#[derive(Clone, Debug, Default, Eq, PartialEq)]
#[non_exhaustive]
pub struct GroupAges {
    /// The consumer group.
    pub group: String,
    /// The time since the first job that waits for a consumer was appended.
    pub waiting: Option<Duration>,
    /// The time since the oldest delivery in flight began.
    pub running: Option<Duration>,
}

impl Topic {
    pub(crate) async fn health(&self) -> Result<TopicHealth, Error> {
        let client = self.client().await?;
        let query = GetHealth { topic: self.valid_name()?, now: client.node().wall().unix_ms() };
        request::query(&client, query).await
    }

    /// Returns the ages of the oldest jobs of each consumer group; none below feature level 6.
    ///
    /// # Errors
    ///
    /// As [`groups`](Self::groups).
    ///
    /// # Cancel safety
    ///
    /// Dropping the future has no effect.
    #[erased]
    pub async fn group_ages(&self) -> Result<Vec<GroupAges>, GroupError> {
        let mut ages = Vec::new();
        if !self.has_job_control().await? {
            return Ok(ages);
        }
        let age = |time: u64| Duration::from_millis(self.unix_ms().saturating_sub(time));
        for OldestJobs { group, waiting, running_since } in self.query_groups(ListOldest {}).await?
        {
            let waiting = self.timestamp_of(waiting).await?.map(age);
            ages.push(GroupAges { group, waiting, running: running_since.map(age) });
        }
        Ok(ages)
    }

    async fn timestamp_of(&self, offset: Option<u64>) -> Result<Option<u64>, Error> {
        let Some(offset) = offset else { return Ok(None) };
        match self.read_of(None, offset, ReadLimits { records: 1, ..ReadLimits::default() }).await {
            Err(Error::Refused(Refusal::OffsetTooOld { .. })) => Ok(None),
            read => Ok(read?.1.records.first().map(|it| it.timestamp)),
        }
    }

    /// A job that is gone counts as finished. After a restore, or in a recreated topic, its offset may
    /// be that of another record, which `is_job` tells.
    pub(crate) async fn job_state(
        &self,
        job: Bookmark,
        is_job: impl Fn(&Headers) -> bool,
    ) -> Result<RecordState, GroupError> {
        let state = match self.query_groups(GetJobState { offset: job.offset }).await {
            Err(error) if error.code() == ErrorCode::TopicUnknown => RecordState::Finished,
            state => state?,
        };
        if !matches!(state, RecordState::Dead(_))
            || self.lookup(self.clock().now()).await?.0 == job.origin
        {
            return Ok(state);
        }
        let topic = self.log().topic(self.name());
        let one = ReadLimits { records: 1, ..ReadLimits::default() };
        let (_, headers) = topic.read_with_headers(job.offset, one).await?;
        Ok(if headers.first().is_some_and(is_job) { state } else { RecordState::Finished })
    }

    pub(crate) async fn has_job_control(&self) -> Result<bool, Error> {
        self.has(Feature::JobControl).await
    }
}
