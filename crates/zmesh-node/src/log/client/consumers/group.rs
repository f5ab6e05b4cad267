//! Shell: The handle to a consumer group. It works on any node that is linked to a replica.

use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use zmesh_base::feature::Feature;

use super::error::GroupError;
use crate::id::NodeId;
use crate::log::consumers::extended::ExtendedCommand;
use crate::log::consumers::{BATCH_MAX, GROUPS_MAX, GroupOptions, GroupPolicy, Start};
use crate::log::consumers::{GroupCommand, GroupQuery, Settlement, Verdict};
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

/// What a consumer reports about a delivery.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Report {
    /// A failure, after which the consumer group's backoff applies.
    Retry,
    Verdict(Verdict),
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

    /// Creates the consumer group with the default [policy](GroupPolicy), and the topic if it does
    /// not exist. If the consumer group already exists with the same options and policy, this
    /// succeeds and leaves its position unchanged.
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
        self.create_with(start, options, GroupPolicy::default()).await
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
        decode_answer(self.propose(command.encode()).await?)
    }

    /// Proposes an encoded consumer group command.
    pub(super) async fn propose(&self, command: Bytes) -> Result<(NodeId, Applied), Error> {
        let command = Command::Group { topic: self.topic.name_bytes(), command }.encode()?;
        Ok(self.topic.client().await?.command(command).await?)
    }

    /// Settles deliveries of the consumer `member`.
    pub(super) async fn report(
        &self,
        member: u64,
        report: Report,
        deliveries: Vec<Settlement>,
    ) -> Result<Vec<Outcome>, GroupError> {
        let group = self.name.clone();
        let verdict = match report {
            Report::Retry if self.has_policies().await? => {
                let retry = ExtendedCommand::Retry { group, member, deliveries };
                return outcomes(decode_answer(self.propose(retry.encode()).await?)?);
            }
            Report::Retry => Verdict::Again { after: Duration::ZERO },
            Report::Verdict(verdict) => verdict,
        };
        self.settled(&GroupCommand::Settle { group, member, verdict, deliveries }).await
    }

    /// Reports deliveries whose records were compacted away, and a range without any record. Does
    /// nothing until every member understands that.
    pub(super) async fn skip(
        &self,
        member: u64,
        deliveries: Vec<Settlement>,
        gap: Range<u64>,
    ) -> Result<(), GroupError> {
        if self.has_policies().await? {
            let skip = ExtendedCommand::Skip { group: self.name.clone(), member, deliveries, gap };
            decode_answer(self.propose(skip.encode()).await?)?;
        }
        Ok(())
    }

    async fn has_policies(&self) -> Result<bool, Error> {
        Ok(Feature::ConsumerPolicies.is_enabled_at(self.topic.client().await?.agreed_level()))
    }

    pub(crate) async fn done(&self, command: &GroupCommand) -> Result<(), GroupError> {
        match self.command(command).await? {
            (_, GroupResponse::Done) => Ok(()),
            (node, _) => Err(invalid(node)),
        }
    }

    pub(crate) async fn settled(&self, command: &GroupCommand) -> Result<Vec<Outcome>, GroupError> {
        outcomes(self.command(command).await?)
    }

    /// Waits until a record is available for the consumer, or until shortly before the timeout.
    /// Returns the log index at which a replica has seen one.
    pub(crate) async fn ready(&self, member: u64) -> Result<Option<u64>, GroupError> {
        let query = self.wrap(&GroupQuery::Ready { group: self.name.clone(), member })?;
        let answer = self.topic.client().await?.wait(query).await.map_err(Error::from)?;
        let index = answer.1.index;
        match decode_answer(answer)? {
            (_, GroupResponse::Ready(is_ready)) => Ok(is_ready.then_some(index)),
            (node, _) => Err(invalid(node)),
        }
    }

    pub(super) async fn query(
        &self,
        query: &GroupQuery,
    ) -> Result<(NodeId, GroupResponse), GroupError> {
        decode_answer(
            self.topic.client().await?.query(self.wrap(query)?).await.map_err(Error::from)?,
        )
    }

    fn wrap(&self, query: &GroupQuery) -> Result<Bytes, GroupError> {
        let query = Query::Group { topic: self.topic.name_bytes(), query: query.encode() };
        Ok(query.encode().map_err(Error::from)?)
    }
}

/// Decodes the consumer group's response, turning a refusal into an error.
pub(super) fn decode_answer(
    (node, applied): (NodeId, Applied),
) -> Result<(NodeId, GroupResponse), GroupError> {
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

fn outcomes(answer: (NodeId, GroupResponse)) -> Result<Vec<Outcome>, GroupError> {
    match answer {
        (_, GroupResponse::Settled(outcomes)) => Ok(outcomes),
        (node, _) => Err(invalid(node)),
    }
}

pub(crate) fn invalid(node: NodeId) -> GroupError {
    Error::from(ClientError::InvalidAnswer { node }).into()
}
