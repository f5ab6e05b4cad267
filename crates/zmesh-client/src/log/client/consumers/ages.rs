//! How long the jobs of a topic have waited or run, and what has become of one.

use std::time::Duration;

use zmesh_base::{erased, internals};
use zmesh_commands::log::consumers::failure::OldestJobs;
use zmesh_commands::log::consumers::table::ListOldest;
use zmesh_commands::log::table::GetHealth;
use zmesh_commands::log::{Refusal, TopicHealth};
use zmesh_mesh::internals::*;

use super::error::GroupError;
use crate::log::{Error, ReadLimits, Topic, request};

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

#[internals]
impl Topic {
    #[internal]
    pub(crate) async fn health(&self) -> Result<TopicHealth, Error> {
        let client = self.client().await?;
        let query = GetHealth { topic: self.valid_name()?, now: client.node().wall().unix_ms() };
        request::query(&client, query).await
    }

    /// Returns the ages of the oldest jobs of each consumer group.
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
}
