//! Shell: Asks the log which unprocessed jobs a command would discard.
//!
//! Every client and port sends such commands through [`Topic`], which asks first. The result is a
//! warning and not a refusal.

use zmesh_base::erased;
use zmesh_commands::log::consumers::table::{DeleteGroup, MoveGroup};
use zmesh_commands::log::jobs::DiscardedJobs;
use zmesh_commands::log::table::{
    ChangeGroups, ConfigureQueue, ConfigureTopic, CountDiscards, DeleteTopic, TrimTopic,
};
use zmesh_protocol::codec::Row;

use super::consumers::group::encode;
use super::{Discarding, Topic};
use crate::log::groups::GroupError;
use crate::log::normalized::Normalized;
use crate::log::{Error, request};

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
    Ok(topic.discarded_by(command).await?)
}

impl Topic {
    /// Returns a handle for the command, with the rest of the timeout.
    ///
    /// Fails only if the log is unreachable, so that the command does not wait for it again.
    #[erased]
    pub(crate) async fn warn_of(&self, command: Discarding) -> Result<Self, Error> {
        let began = self.clock().now();
        if !self.may_discard {
            for jobs in self.with_time_left(began).await?.discarded_by(command).await? {
                tracing::warn!(topic = self.name(), "discarding {jobs}");
            }
        }
        self.with_time_left(began).await
    }

    async fn discarded_by(&self, command: Discarding) -> Result<Vec<DiscardedJobs>, Error> {
        match self.count_discards(command).await {
            // The command fails for the same reason, and reports it better.
            Err(error) if !error.is_retryable() => Ok(Vec::new()),
            counted => counted,
        }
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
}
