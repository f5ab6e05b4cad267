//! Shell: The handle to a consumer group. It works on any node that is linked to a replica.

use std::time::Duration;

use bytes::Bytes;

use super::error::GroupError;
use crate::id::NodeId;
use crate::log::consumers::{BATCH_MAX, GROUPS_MAX, GroupOptions, Start, TIMEOUT_MAX};
use crate::log::consumers::{GroupCommand, GroupQuery};
use crate::log::consumers::{GroupResponse, GroupStatus, MemberStatus, Outcome};
use crate::log::{Answer, Command, Error, Query, Topic};
use crate::replica::{Applied, ClientError};

/// Maximum rows per response.
#[expect(clippy::cast_possible_truncation, reason = "it is a small constant")]
const PAGE: u32 = BATCH_MAX as u32;

/// A handle to a consumer group, created by [`Topic::group`]. Clones are cheap.
#[derive(Clone, Debug)]
pub struct Group {
    topic: Topic,
    name: String,
}

impl Topic {
    /// Returns a handle to a consumer group of this topic, which need not exist. If the name is
    /// invalid, every operation fails.
    pub fn group(&self, name: impl Into<String>) -> Group {
        Group::new(self.clone(), name.into())
    }

    /// Returns the status of all consumer groups, sorted by name.
    ///
    /// # Errors
    ///
    /// [`GroupError`]; the call has no side effects.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future has no effect.
    pub async fn groups(&self) -> Result<Vec<GroupStatus>, GroupError> {
        Group::all(self).await
    }
}

impl Group {
    fn new(topic: Topic, name: String) -> Self {
        Self { topic, name }
    }

    /// The topic that the consumer group reads.
    pub fn topic(&self) -> &Topic {
        &self.topic
    }

    /// Lists all consumer groups of a topic.
    async fn all(topic: &Topic) -> Result<Vec<GroupStatus>, GroupError> {
        let any = Self::new(topic.clone(), String::new());
        // All consumer groups of a topic fit in one page.
        const _: () = assert!(GROUPS_MAX <= BATCH_MAX);
        match any.query(&GroupQuery::Groups { after: String::new(), max: PAGE }).await? {
            (_, GroupResponse::Groups(groups)) => Ok(groups),
            (node, _) => Err(invalid(node)),
        }
    }

    /// The name of the consumer group.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Creates the consumer group, and the topic if it does not exist. If the consumer group
    /// already exists with the same options, this succeeds and leaves its position unchanged.
    ///
    /// # Errors
    ///
    /// [`GroupError`]; [`Refusal::Differs`](crate::log::consumers::Refusal::Differs) if it exists
    /// with different options.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future does not cancel the operation, which may still take effect.
    pub async fn create(&self, start: Start, options: GroupOptions) -> Result<(), GroupError> {
        let group = self.name.clone();
        let longest = |timeout| if timeout == Duration::MAX { TIMEOUT_MAX } else { timeout };
        let (ack_timeout, session_timeout) =
            (longest(options.ack_timeout), longest(options.session_timeout));
        let options = GroupOptions { ack_timeout, session_timeout, ..options };
        self.done(&GroupCommand::Create { group, start, options }).await
    }

    /// Deletes the consumer group and its state, but not the records. Succeeds if it does not
    /// exist.
    ///
    /// # Errors
    ///
    /// [`GroupError`].
    ///
    /// # Cancel safety
    ///
    /// Dropping the future does not cancel the operation, which may still take effect.
    pub async fn delete(&self) -> Result<(), GroupError> {
        self.done(&GroupCommand::Delete { group: self.name.clone() }).await
    }

    /// Returns the status of the consumer group.
    ///
    /// # Errors
    ///
    /// [`GroupError`]; the call has no side effects.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future has no effect.
    pub async fn status(&self) -> Result<GroupStatus, GroupError> {
        match self.query(&GroupQuery::Status { group: self.name.clone() }).await? {
            (_, GroupResponse::Status(status)) => Ok(*status),
            (node, _) => Err(invalid(node)),
        }
    }

    /// Lists the consumers, in join order.
    ///
    /// # Errors
    ///
    /// [`GroupError`]; the call has no side effects.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future has no effect.
    pub async fn members(&self) -> Result<Vec<MemberStatus>, GroupError> {
        let mut members: Vec<MemberStatus> = Vec::new();
        loop {
            let from = members.last().map_or(0, |last| last.id + 1);
            let group = self.name.clone();
            match self.query(&GroupQuery::Members { group, from, max: PAGE }).await? {
                (_, GroupResponse::Members(page)) if page.is_empty() => return Ok(members),
                (_, GroupResponse::Members(page)) => members.extend(page),
                (node, _) => return Err(invalid(node)),
            }
        }
    }

    /// Returns a handle pinned to the current cluster.
    pub(crate) async fn pinned(&self) -> Result<Self, GroupError> {
        Ok(Self { topic: self.topic.pinned().await?, name: self.name.clone() })
    }

    pub(crate) async fn command(
        &self,
        command: &GroupCommand,
    ) -> Result<(NodeId, GroupResponse), GroupError> {
        let command = Command::Group { topic: self.topic.name_bytes(), command: command.encode() };
        let bytes = command.encode().map_err(Error::from)?;
        decode_answer(self.topic.client().await?.command(bytes).await)
    }

    pub(crate) async fn done(&self, command: &GroupCommand) -> Result<(), GroupError> {
        match self.command(command).await? {
            (_, GroupResponse::Done) => Ok(()),
            (node, _) => Err(invalid(node)),
        }
    }

    pub(crate) async fn settled(&self, command: &GroupCommand) -> Result<Vec<Outcome>, GroupError> {
        match self.command(command).await? {
            (_, GroupResponse::Settled(outcomes)) => Ok(outcomes),
            (node, _) => Err(invalid(node)),
        }
    }

    /// Waits until a record is available for the consumer, or until shortly before the timeout.
    pub(crate) async fn ready(&self, member: u64) -> Result<bool, GroupError> {
        let query = self.wrap(&GroupQuery::Ready { group: self.name.clone(), member })?;
        match decode_answer(self.topic.client().await?.wait(query).await)? {
            (_, GroupResponse::Ready(is_ready)) => Ok(is_ready),
            (node, _) => Err(invalid(node)),
        }
    }

    pub(super) async fn query(
        &self,
        query: &GroupQuery,
    ) -> Result<(NodeId, GroupResponse), GroupError> {
        decode_answer(self.topic.client().await?.query(self.wrap(query)?).await)
    }

    fn wrap(&self, query: &GroupQuery) -> Result<Bytes, GroupError> {
        let query = Query::Group { topic: self.topic.name_bytes(), query: query.encode() };
        Ok(query.encode().map_err(Error::from)?)
    }
}

/// Decodes the consumer group's response, turning a refusal into an error.
fn decode_answer(
    answer: Result<(NodeId, Applied), ClientError>,
) -> Result<(NodeId, GroupResponse), GroupError> {
    let (node, applied) = answer.map_err(Error::from)?;
    match Answer::decode(&applied.response) {
        Ok(Answer::Group(response)) => match GroupResponse::decode(&response) {
            Ok(GroupResponse::Refused(refusal)) => Err(refusal.into()),
            Ok(response) => Ok((node, response)),
            Err(_) => Err(invalid(node)),
        },
        Ok(Answer::Refused(refusal)) => Err(Error::from(refusal).into()),
        Ok(_) | Err(_) => Err(invalid(node)),
    }
}

pub(crate) fn invalid(node: NodeId) -> GroupError {
    Error::from(ClientError::InvalidAnswer { node }).into()
}
