//! Shell: Asks the log which unprocessed jobs a command would discard.
//!
//! Every client and port sends such commands through [`Topic`], which asks first. Released programs
//! must keep working, so the result is a warning and not a refusal.

use zmesh_base::erased;
use zmesh_base::feature::Feature;

use super::Topic;
use super::consumers::group::encode;
use super::discarding::Discarding;
use crate::codec::Row;
use crate::log::consumers::table::{DeleteGroup, MoveGroup};
use crate::log::groups::GroupError;
use crate::log::jobs::DiscardedJobs;
use crate::log::normalized::Normalized;
use crate::log::table::{
    ChangeGroups, ConfigureQueue, ConfigureTopic, CountDiscards, DeleteTopic, TrimTopic,
};
use crate::log::{Error, TopicOptions, request};

/// Returns a handle that does not warn, for a caller that reports discarded jobs itself.
pub fn discarding(mut topic: Topic) -> Topic {
    topic.may_discard = true;
    topic
}

/// Returns the unprocessed jobs that a command would discard.
///
/// # Errors
///
/// The log is unreachable. Any other cause fails the command too, which reports it better.
#[erased]
pub async fn discarded_by(
    topic: &Topic,
    command: Discarding,
) -> Result<Vec<DiscardedJobs>, GroupError> {
    let counted = if topic.has(Feature::JobQueues).await? {
        topic.count_discards(command).await.map_err(GroupError::from)
    } else {
        topic.estimate_discards(command).await
    };
    counted.or_else(|error| if error.is_retryable() { Err(error) } else { Ok(Vec::new()) })
}

impl Topic {
    /// Returns a handle for the command, with the rest of the timeout.
    ///
    /// Fails only if the log is unreachable, so that the command does not wait for it again.
    #[erased]
    pub(crate) async fn warn_of(&self, command: Discarding) -> Result<Self, Error> {
        let began = self.clock().now();
        if !self.may_discard && self.has(Feature::JobQueues).await? {
            let counted = self.with_time_left(began).await?.count_discards(command).await;
            for jobs in
                counted.or_else(|it| if it.is_retryable() { Err(it) } else { Ok(Vec::new()) })?
            {
                tracing::warn!(topic = self.name(), "discarding {jobs}");
            }
        }
        self.with_time_left(began).await
    }

    async fn count_discards(&self, command: Discarding) -> Result<Vec<DiscardedJobs>, Error> {
        let topic = self.valid_name()?;
        let command = match command {
            Discarding::Configure(options) => {
                ConfigureTopic { topic, options: options.normalized() }.request()
            }
            Discarding::ConfigureQueue(options) => {
                ConfigureQueue { topic, must_exist: true, options }.request()
            }
            Discarding::Delete => DeleteTopic { topic }.request(),
            Discarding::DeleteGroup(group) => {
                ChangeGroups { topic, command: encode(&DeleteGroup { group }) }.request()
            }
            Discarding::MoveGroup(group, start) => {
                ChangeGroups { topic, command: encode(&MoveGroup { group, start }) }.request()
            }
            Discarding::Trim(before) => TrimTopic { topic, before }.request(),
        };
        let query = CountDiscards { topic: self.valid_name()?, command: command? };
        request::query(&*self.client().await?, query).await
    }

    /// Below feature level 7, all unprocessed jobs of the affected consumer groups are an upper bound.
    async fn estimate_discards(
        &self,
        command: Discarding,
    ) -> Result<Vec<DiscardedJobs>, GroupError> {
        let mut groups = self.groups().await?;
        groups.retain(|it| match &command {
            Discarding::Configure(options) => *options != TopicOptions::default(),
            Discarding::ConfigureQueue(options) => !options.rejects_when_full,
            Discarding::Delete => true,
            Discarding::DeleteGroup(name) | Discarding::MoveGroup(name, _) => *name == it.name,
            Discarding::Trim(before) => it.floor < *before || it.dead > 0,
        });
        let bounds = groups.into_iter().filter(|it| it.lag + it.dead > 0).map(|it| DiscardedJobs {
            group: it.name,
            jobs: it.lag,
            dead: it.dead,
            scheduled: 0,
            is_bound: true,
        });
        Ok(bounds.collect())
    }
}
